"""A writing guest with disks on Ceph and in a file is copied to every target, whatever happens.

The expected content is read from the storage, with `rbd export` and qemu-img.
"""

import base64
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from bench.real_hosts import real_hosts
from deploy.lab.ceph import Ceph
from deploy.lab.guest import real_guests_unavailable_reason
from deploy.lab.network import LabNetwork
from shared.images.formats.blocks import Blocks
from shared.images.formats.qcow2 import Qcow2Layout
from shared.settings.definitions import SITE_REPLICA_RETENTION
from tests.e2e.sdk.devices import a_disk, does, plugged
from tests.e2e.sdk.transfers import get
from tests.support.cli import vmpool
from tests.support.http import short_directory
from tests.support.lab.backups import BLOCK, content_of, digest
from tests.support.lab.ceph import needs_ceph, running_ceph
from tests.support.lab.ceph_disks import bytes_read, change_image, create_ceph_sr, run_rbd
from tests.support.lab.guests import FAST_TICKS, MIB, LabPool
from tests.support.pool import RunningPool, until
from tests.support.s3 import create_repository
from vmpool.backup.file_restore.files import disks_in_guest_order
from vmpool.backup.restore.vm import restore
from vmpool.backup.site.replication import SiteReplicator, replicas_of
from vmpool.backup.store.description import Backup
from vmpool.backup.store.directory import Store
from vmpool.backup.targets.s3_store import S3Store
from vmpool.backup.transfer.rate_limit import RateLimit
from vmpool.backup.transfer.run import Writer, copy_vm
from vmpool.backup.transfer.snapshots import disks_by_device, find_working_snapshots
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.progress import BackgroundProgress
from vmpool.client.settings import options_from_directory, resolve_target

REASON: Final = real_guests_unavailable_reason()
pytestmark = [
    needs_ceph,
    pytest.mark.lab,
    pytest.mark.libvirt,
    pytest.mark.nats,
    pytest.mark.nightly,
    pytest.mark.timeout(1_800),
    pytest.mark.skipif(REASON is not None, reason=str(REASON)),
]
QUIET: Final = BackgroundProgress()
SIZE: Final = 32 * MIB
# This is no multiple of the size of Ceph's objects.
FILE_SIZE: Final = 5 * MIB


@dataclass
class Site:
    """A lab pool whose default SR is on its own Ceph cluster."""

    lab: LabPool
    client: PoolClient
    ceph: Ceph
    sr: str

    def read(self, vdi: str) -> bytes:
        if self.lab.api.VDI.get_SR(vdi) != self.sr:
            return content_of(self.lab, vdi)
        return run_rbd(self.ceph, "export", self.lab.api.VDI.get_location(vdi), "-")

    def digests(self, vm: str) -> list[str]:
        return [digest(self.read(vdi)) for vdi in disks_of(self.client, vm)]


def disks_of(client: PoolClient, vm: str) -> list[str]:
    return [vbd["VDI"] for _, vbd in sorted(disks_by_device(client, vm).items())]


class Subject:
    """A guest that writes to two disks, and the events between its backups."""

    def __init__(self, site: Site, directory: Path) -> None:
        self.site, self.api = site, site.lab.api
        self.guest = site.lab.guest("copied")
        self.vm = self.guest.vm
        for sr, size in ((site.sr, SIZE), (site.lab.sr, FILE_SIZE)):
            plugged(self.api, self.vm, a_disk(self.api, sr, virtual_size=str(size)))
        # Ceph would list the zeros before the first write to a new object too.
        (noise := directory / "noise").write_bytes(os.urandom(SIZE))
        self._change(f"write -s {noise} 0 {SIZE}")
        self.api.VDI.enable_cbt(self.disk)
        self._first = self.api.VM.snapshot(self.vm, "first", [])

    @property
    def disk(self) -> str:
        return disks_of(self.site.client, self.vm)[0]

    def _change(self, *commands: str) -> None:
        change_image(self.site.ceph, self.api.VDI.get_location(self.disk), *commands)

    def write(self) -> None:
        """Start the guest unless it runs, and wait until it has written more."""
        if self.api.VM.get_power_state(self.vm) == "Halted":
            mark = f"vmpool.mark=after{len(self.guest.ticks())}"  # Each boot writes other data.
            self.api.VM.set_PV_args(self.vm, f"{FAST_TICKS} {mark} vmpool.spread=1")
            self.api.VM.start(self.vm, False, False)
        count = len(self.guest.ticks())
        until(lambda: len(self.guest.ticks()) > count + 2, what="the guest writes", timeout_s=300)

    def migrate(self) -> None:
        """Migrate the guest, if the site has a second host."""
        here = self.api.VM.get_resident_on(self.vm)
        for other in {*self.api.host.get_all()} - {here}:
            self.api.VM.pool_migrate(self.vm, other, {})

    def kill_agent(self) -> None:
        pool = self.site.lab.pool
        host = self.api.host.get_name_label(self.api.VM.get_resident_on(self.vm))
        killed = pool.pids[host]
        pool.kill(host)
        until(lambda: pool.pids.get(host, killed) != killed, what="the agent is restarted")

    def revert(self) -> None:
        self.api.VM.revert(self._first)

    def discard(self) -> None:
        """Discard a whole object, the end of an object, and the middle of another one."""
        self.api.VM.hard_shutdown(self.vm)
        self._change("discard 20M 4M", "discard 19M 1M", "discard 13M 128k")

    def resize(self) -> None:
        self.api.VM.hard_shutdown(self.vm)
        self.api.VDI.resize(self.disk, str(SIZE + 4 * MIB))

    def move(self) -> None:
        self.api.VM.hard_shutdown(self.vm)
        self.move_live()

    def move_live(self) -> None:
        """Move the first disk out of Ceph, or back, without stopping the guest."""
        is_on_ceph = self.api.VDI.get_SR(self.disk) == self.site.sr
        self.api.VDI.pool_migrate(self.disk, self.site.lab.sr if is_on_ceph else self.site.sr, {})

    def nothing(self) -> None:
        """Only let the guest write."""


FATES: Final[tuple[Callable[[Subject], None], ...]] = (
    *(Subject.nothing, Subject.nothing, Subject.migrate, Subject.kill_agent, Subject.revert),
    *(Subject.discard, Subject.resize, Subject.move_live, Subject.move, Subject.nothing),
)
# The fates that change what a target receives: a delta, holes, another size and another format.
TARGET_FATES: Final[tuple[Callable[[Subject], None], ...]] = (
    *(Subject.nothing, Subject.nothing, Subject.revert),
    *(Subject.discard, Subject.resize, Subject.move_live),
)


def copy_after_each(
    subject: Subject,
    create_writer: Callable[[], Writer[object]],
    *,
    fates: tuple[Callable[[Subject], None], ...] = FATES,
) -> list[list[str]]:
    """Copy the VM after each fate, and return the digests that each copy's disks must have."""
    site, expected, sent = subject.site, list[list[str]](), list[int]()
    ticks = list[int]()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RateLimit, "wait", lambda _self, _client, count: sent.append(count))
        for number, fate in enumerate(fates):
            fate(subject)
            subject.write()
            sent.clear()
            ticks.append(len(subject.guest.ticks()))
            copy_vm(site.client, QUIET, subject.vm, writer := create_writer())
            (base,) = find_working_snapshots(site.client, subject.vm, writer.working_snapshot)
            expected.append(site.digests(base))
            is_reverted = Subject.revert in fates[: number + 1]
            if number > 0 and not is_reverted and fate is not Subject.move_live:
                # The guest writes one block per tick, and a few more to its small second disk.
                written = (len(subject.guest.ticks()) - ticks[-2]) * BLOCK
                assert sum(sent) < written + 2 * MIB, fate.__name__
    subject.api.VM.hard_shutdown(subject.vm)
    assert len({digests[0] for digests in expected}) == len(fates)
    return expected


@pytest.fixture
def site(request: pytest.FixtureRequest) -> Iterator[Site]:
    """A site with one host, or as many as the test's parameter says."""
    with a_site("cephcopy", hosts=getattr(request, "param", 1)) as created:
        yield created


@contextmanager
def a_site(name: str, *, hosts: int) -> Iterator[Site]:
    with (
        short_directory() as directory,
        real_hosts(directory, name, hosts=hosts) as lab,
        running_ceph(LabNetwork(lab.pool.name).gateway, size=4 << 30) as ceph,
        client_of(lab.pool) as client,
    ):
        sr = create_ceph_sr(lab.api, ceph)
        lab.api.pool.set_default_SR(lab.api.pool.get_all()[0], sr)
        yield Site(lab, client, ceph, sr)


def client_of(pool: RunningPool) -> AbstractContextManager[PoolClient]:
    return open_client(resolve_target(options_from_directory(pool.data)))


def restored(site: Site, target: Store | S3Store, backup: Backup) -> list[str]:
    """Restore a backup to Ceph, and return the digests of its disks."""
    vm = target.with_local_backup(backup, partial(restore, site.client, QUIET, sr=site.sr))
    return site.digests(vm)


def converted(store: Store, backup: Backup, raw: Path) -> list[str]:
    digests = []
    for disk in disks_in_guest_order(backup):
        subprocess.run(["qemu-img", "convert", store.image(backup, disk), raw], check=True)
        digests.append(digest(raw.read_bytes()))
    return digests


def retained_replicas(client: PoolClient) -> Callable[[str], list[str]]:
    """Make a pool retain all replicas, and return a function that lists a VM's, the oldest first."""
    (pool,) = client.call("pool.get_all")
    client.set_other_config_key("pool", pool, SITE_REPLICA_RETENTION.key, "1")
    return lambda uuid: [
        x["ref"] for x in reversed(replicas_of(client, client.call("VM.get_by_uuid", uuid)))
    ]


@pytest.mark.parametrize("site", [2], indirect=True)
def test_ten_backups_in_a_directory_are_equal_to_the_byte(site: Site, tmp_path: Path) -> None:
    store = Store(tmp_path / "backups")
    store.initialize()
    writer = partial(store.create_writer, site.client, QUIET)

    expected = copy_after_each(Subject(site, tmp_path), writer)

    assert [converted(store, x, tmp_path / "raw") for x in store.backups()] == expected
    assert restored(site, store, store.backups()[-1]) == expected[-1]


@pytest.mark.skipif(shutil.which("restic") is None, reason="there is no restic")
def test_backups_on_s3_are_equal_to_the_byte(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RESTIC_PASSWORD", "secret")
    monkeypatch.setenv("RESTIC_CACHE_DIR", str(tmp_path / "cache"))
    create_repository(tmp_path / "repository")
    bucket = S3Store(str(tmp_path / "repository"), tmp_path / "staging")
    bucket.initialize()
    writer = partial(bucket.create_writer, site.client, QUIET)

    expected = copy_after_each(Subject(site, tmp_path), writer, fates=TARGET_FATES)

    assert [restored(site, bucket, x) for x in bucket.backups()] == expected


def test_replicas_at_another_site_are_equal_to_the_byte(
    site: Site, embedded_pool: RunningPool, tmp_path: Path
) -> None:
    subject = Subject(site, tmp_path)
    site.client.call("VM.replicate_to_pool", subject.vm, "attic")
    with client_of(embedded_pool) as attic:
        replicas = retained_replicas(attic)
        writer = partial(SiteReplicator, site.client, attic, QUIET, subject.vm, "home", "attic")

        expected = copy_after_each(subject, writer, fates=TARGET_FATES)

        assert expected == [
            [digest(get(embedded_pool, vdi=x)[1]) for x in disks_of(attic, replica)]
            for replica in replicas(subject.api.VM.get_uuid(subject.vm))
        ]


def test_replicas_from_ceph_to_ceph_are_incremental_again_after_live_moves(
    site: Site, tmp_path: Path
) -> None:
    subject = Subject(site, tmp_path)
    site.client.call("VM.replicate_to_pool", subject.vm, "attic")
    fates = (*[Subject.nothing] * 2, *[Subject.move_live] * 2, Subject.nothing)
    with a_site("cephattic", hosts=1) as attic:
        replicas = retained_replicas(attic.client)
        writer = partial(
            SiteReplicator, site.client, attic.client, QUIET, subject.vm, "home", "attic"
        )

        expected = copy_after_each(subject, writer, fates=fates)

        received = replicas(subject.api.VM.get_uuid(subject.vm))
        assert [attic.digests(replica) for replica in received] == expected
        assert attic.lab.api.VDI.get_SR(disks_of(attic.client, received[-1])[0]) == attic.sr


def test_a_site_with_ceph_receives_only_the_changes(site: Site, embedded_pool: RunningPool) -> None:
    hardware = ("--memory", "64MiB", "--network", "none", "--disk", f"{FILE_SIZE // MIB}MiB")
    uuid = vmpool(embedded_pool, "vm", "create", "in-a-file", *hardware).stdout.strip()
    replicas, content = retained_replicas(site.client), os.urandom(FILE_SIZE)
    # The last version has a hole, which the delta must carry.
    versions = [content, b"x" + content[1:], bytes(BLOCK) + content[BLOCK:]]
    sent = list[int]()
    with client_of(embedded_pool) as home:
        vm = home.call("VM.get_by_uuid", uuid)
        home.call("VM.replicate_to_pool", vm, "attic")
        for version in versions:
            chunk = version[: BLOCK if sent else FILE_SIZE]
            location = home.call("VDI.get_location", disks_of(home, vm)[0])
            (path,) = embedded_pool.data.rglob(location)
            (file := embedded_pool.data / "chunk").write_bytes(chunk)
            assert does(path, f"write -s {file} 0 {len(chunk)}")
            replicator = SiteReplicator(home, site.client, QUIET, vm, "home", "attic")
            home.call("VM.start", vm, False, False)  # The pool must know that the disk has changed.
            home.call("VM.hard_shutdown", vm)
            replicator.run()
            sent.append(replicator.sent_bytes)

    assert [site.digests(x) for x in replicas(uuid)] == [[digest(x)] for x in versions]
    (changed := Blocks(FILE_SIZE)).add(0, BLOCK)
    assert [size - Qcow2Layout(changed).metadata_bytes for size in sent[1:]] == [BLOCK, BLOCK]


def test_a_backup_of_two_percent_of_scattered_changes_reads_at_most_four(
    site: Site, tmp_path: Path
) -> None:
    size, store = 8 * SIZE, Store(tmp_path / "backups")
    store.initialize()
    vm, vdi = site.lab.guest("halted").vm, a_disk(site.lab.api, site.sr, virtual_size=str(size))
    plugged(site.lab.api, vm, vdi)
    change = partial(change_image, site.ceph, site.lab.api.VDI.get_location(vdi))
    change(f"write -P 1 0 {size}")
    copy_vm(site.client, QUIET, vm, store.create_writer(site.client, QUIET))
    change(*(f"write -P 2 {offset} {BLOCK}" for offset in range(0, size, 50 * BLOCK)))
    before = bytes_read(site.ceph)

    copy_vm(site.client, QUIET, vm, store.create_writer(site.client, QUIET))

    assert 0.02 <= (bytes_read(site.ceph) - before) / size <= 0.04


def test_changed_block_tracking_lists_the_written_blocks_and_survives_a_revert(
    site: Site, tmp_path: Path
) -> None:
    subject, api = Subject(site, tmp_path), site.lab.api
    subject.write()
    base = api.VDI.snapshot(subject.disk, {})
    before = site.read(base)
    api.VDI.data_destroy(base)
    counts = []

    for fate in (Subject.nothing, Subject.revert):
        fate(subject)
        subject.write()
        snapshot = api.VDI.snapshot(subject.disk, {})
        after, bitmap = site.read(snapshot), api.VDI.list_changed_blocks(base, snapshot)
        bits = "".join(f"{byte:08b}" for byte in base64.b64decode(bitmap))
        listed = {number * BLOCK for number, bit in enumerate(bits) if bit == "1"}
        starts = range(0, SIZE, BLOCK)
        changed = {x for x in starts if before[x : x + BLOCK] != after[x : x + BLOCK]}
        assert set() < changed <= listed
        counts.append((len(changed), len(listed)))

    assert counts[0][0] == counts[0][1]
    api.VM.hard_shutdown(subject.vm)
