"""The contract of backup and replication targets, with a complete pool.

The targets are a directory, S3, another pool, and an SR, whose replicas are driven by the event
log. To add a target, add a class here and a line in `target`.
"""

import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from threading import Barrier
from typing import Any, Final, Protocol

import pytest

from shared.backup.resume_point import ResumePoint
from shared.settings.definitions import SITE_REPLICA_RETENTION
from shared.xenapi.errors import OtherOperationInProgress
from tests.e2e.replicated_vms import written
from tests.e2e.sdk.transfers import CONTENT, MIB, SIZE, attach, get, new_disk, put
from tests.support.cli import vmpool
from tests.support.pool import RunningPool, until
from tests.support.s3 import create_repository
from vmpool.backup.file_restore.files import disks_in_guest_order
from vmpool.backup.restore.vm import restore
from vmpool.backup.site.replication import SiteReplicator, replicas_of
from vmpool.backup.store.description import Backup
from vmpool.backup.store.directory import Store
from vmpool.backup.targets.s3_store import S3Store
from vmpool.backup.targets.target import BackupTarget
from vmpool.backup.transfer.parallel import MonitorFactory
from vmpool.backup.transfer.rate_limit import RateLimit
from vmpool.backup.transfer.run import Writer, copy_vm
from vmpool.backup.transfer.snapshots import SnapshotDisk, disks_by_device
from vmpool.client.disks import destroy_with_disks
from vmpool.client.errors import ApiError, OperationError, Unreachable
from vmpool.client.lookup import find_by_uuid
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.progress import BackgroundProgress, TransferCallback
from vmpool.client.settings import options_from_directory, resolve_target

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")
QUIET: Final = BackgroundProgress()
DISKS: Final = 2
WRITERS: Final = ("folder", "s3", "pool")
# Each run of restic is slow, so CI runs only the first test with S3.
with_writers: Final = pytest.mark.parametrize(
    "target",
    [pytest.param(x, marks=pytest.mark.nightly if x == "s3" else ()) for x in WRITERS],
    indirect=True,
)

Write = Callable[[SnapshotDisk, ResumePoint, MonitorFactory], None]


@dataclass(frozen=True)
class Source:
    """A VM with two disks."""

    pool: RunningPool
    client: PoolClient
    vm: str

    def write(self, number: int) -> list[bytes]:
        """Change the disks, and return what they hold."""
        contents = [written(DISKS * number + device) for device in range(DISKS)]
        for device, vbd in disks_by_device(self.client, self.vm).items():
            assert put(self.pool, contents[int(device)], vdi=vbd["VDI"]) == (200, b"")
        return [content.ljust(SIZE, b"\0") for content in contents]

    def snapshots(self) -> list[str]:
        return list(self.client.call("VM.get_snapshots", self.vm))


def contents_of(pool: RunningPool, client: PoolClient, vm: str) -> list[bytes]:
    devices = sorted(disks_by_device(client, vm).items())
    return [get(pool, vdi=vbd["VDI"])[1] for _, vbd in devices]


class Target(Protocol):
    """Gets copies of the source."""

    def copy(self) -> None:
        """Make one."""

    def last(self) -> list[bytes]:
        """Return what the disks of the last complete one hold."""

    def bases(self) -> list[str]:
        """Return the snapshots that the source's pool keeps to compare the next one with."""


@dataclass
class Written:
    """A target that has a writer."""

    source: Source
    writer: Callable[[], Writer[object]]
    last: Callable[[], list[bytes]]

    def copy(self, instead: Callable[..., None] = lambda write, *asked: write(*asked)) -> None:
        """Make a copy; `instead` gets each call of the writer's `write`, after that function."""
        writer: Any = self.writer()
        copy_vm(self.source.client, QUIET, self.source.vm, Tapped(writer, instead))

    def bases(self) -> list[str]:
        return self.source.snapshots()


class Tapped:
    """A writer whose disks pass through a test."""

    def __init__(self, writer: Writer[object], instead: Callable[..., None]) -> None:
        self._writer, self.write = writer, partial(instead, writer.write)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._writer, name)


@dataclass
class OtherSr:
    """Replicas on another host."""

    source: Source
    host: str

    def copy(self) -> None:
        vmpool(self.source.pool, "vm", "replicate", self.source.vm, "--to", self.host, "--wait")

        def is_tidy() -> bool:
            disks = self.source.client.call("VDI.get_all_records").values()
            is_busy = any(disk["current_operations"] for disk in disks)
            return len(self.source.snapshots()) == len(("base", "replica")) and not is_busy

        until(is_tidy, what="the last replica is deleted")

    def last(self) -> list[bytes]:
        (replica,) = {*self.source.snapshots()} - {*self.bases()}

        def export_when_idle() -> list[bytes]:
            # The pool clones each disk for the next replica in the background, and no field
            # announces that.
            contents = contents_of(self.source.pool, self.source.client, replica)
            is_busy = any(x.startswith(OtherOperationInProgress.code.encode()) for x in contents)
            return [] if is_busy else contents

        return until(export_when_idle, what="the replica's disks are idle")

    def bases(self) -> list[str]:
        name_of = partial(self.source.client.call, "VM.get_name_label")
        return [ref for ref in self.source.snapshots() if name_of(ref).endswith("for its replica")]


@pytest.fixture
def source(pool: RunningPool, xenapi: Any, homes: dict[str, str], make_vm: Any) -> Iterator[Source]:
    vm = make_vm("copied")
    for device in range(DISKS):
        attach(xenapi, vm, new_disk(xenapi, sr=next(iter(homes.values()))), device)
    with open_client(resolve_target(options_from_directory(pool.data))) as client:
        yield Source(pool, client, vm)
        if client.call("VM.get_replication", vm):
            vmpool(pool, "vm", "replicate", vm, "--stop", "--destroy-replica", "--yes")
            until(
                lambda: not client.call("VM.get_replication", vm),
                what="the VM's replicas are deleted",
            )
        destroy_with_disks(client, [*client.call("VM.get_snapshots", vm), vm])


@pytest.fixture
def target(
    request: pytest.FixtureRequest, source: Source, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Target]:
    match request.param:
        case "folder":
            yield backups_in(source, Store(tmp_path / "backups"))
        case "s3":
            if shutil.which("restic") is None:
                pytest.skip("there is no restic")
            monkeypatch.setenv("RESTIC_PASSWORD", "secret")
            monkeypatch.setenv("RESTIC_CACHE_DIR", str(tmp_path / "cache"))
            create_repository(tmp_path / "repository")
            yield backups_in(source, S3Store(str(tmp_path / "repository"), tmp_path / "here"))
        case "pool":
            # Simulated storage writes a difference into the file that a disk shares with its
            # snapshots.
            yield from replicas_in(source, request.getfixturevalue("embedded_pool"))
        case _:
            yield OtherSr(source, [*request.getfixturevalue("homes")][-1])


def backups_in(source: Source, target: BackupTarget) -> Written:
    def read(store: Store, backup: Backup) -> list[bytes]:
        if isinstance(target, S3Store):
            vm = restore(source.client, QUIET, store, backup)
            contents = contents_of(source.pool, source.client, vm)
            destroy_with_disks(source.client, [vm])
            return contents
        raw, contents = store.directory / ".raw", []
        for disk in disks_in_guest_order(backup):
            subprocess.run(["qemu-img", "convert", store.image(backup, disk), raw], check=True)
            contents.append(raw.read_bytes())
        return contents

    target.initialize()
    writer = partial(target.create_writer, source.client, QUIET)
    return Written(source, writer, lambda: target.with_local_backup(target.backups()[-1], read))


def replicas_in(source: Source, other: RunningPool) -> Iterator[Written]:
    uuid = source.client.call("VM.get_uuid", source.vm)
    # As in `vmpool vm replicate`: the pool deletes the working snapshots of a VM that it does not
    # replicate.
    source.client.call("VM.replicate_to_pool", source.vm, "attic")
    with open_client(resolve_target(options_from_directory(other.data))) as there:
        # Otherwise that pool would delete old replicas concurrently with this test.
        (own,) = there.call("pool.get_all")
        there.set_other_config_key("pool", own, SITE_REPLICA_RETENTION.key, "1")

        def last() -> list[bytes]:
            replica = replicas_of(there, find_by_uuid(there, "VM", uuid))[0]
            return contents_of(other, there, replica["ref"])

        writer = partial(SiteReplicator, source.client, there, QUIET, source.vm, "home", "attic")
        yield Written(source, writer, last)
        there.set_other_config_key("pool", own, SITE_REPLICA_RETENTION.key, "")
    vmpool(other, "vm", "destroy", uuid, "--disks", "--yes")


@pytest.mark.parametrize("target", [*WRITERS, "sr"], indirect=True)
def test_a_copy_matches_the_disks_even_if_its_base_was_destroyed(
    source: Source, target: Target
) -> None:
    for number in range(3):
        if number == 2:
            destroy_with_disks(source.client, target.bases())
        held = source.write(number)
        target.copy()
        source.write(9)
        assert target.last() == held
        assert len(target.bases()) <= 1


@pytest.mark.parametrize("target", ["folder"], indirect=True)
def test_a_base_that_a_user_has_taken_over_and_changed_is_not_used(
    source: Source, target: Written
) -> None:
    source.write(0)
    target.copy()
    (base,) = target.bases()
    source.client.call("VM.set_name_label", base, "mine")
    for vbd in disks_by_device(source.client, base).values():
        source.client.call("VDI.set_read_only", vbd["VDI"], False)
    Source(source.pool, source.client, base).write(1)
    held = source.write(1)
    target.copy()
    assert target.last() == held


@with_writers
def test_only_what_has_changed_is_sent_and_all_of_it_under_the_rate_limit(
    source: Source, target: Written, monkeypatch: pytest.MonkeyPatch
) -> None:
    paced = list[int]()
    monkeypatch.setattr(RateLimit, "wait", lambda _self, _client, sent: paced.append(sent))
    source.write(0)
    target.copy()
    whole = sum(paced)
    paced.clear()
    target.copy()
    assert whole > DISKS * (len(CONTENT) - MIB)
    assert sum(paced) < whole / 4


@with_writers
def test_a_partial_copy_does_not_count_and_the_next_one_removes_it(
    source: Source, target: Written
) -> None:
    def fail_second(
        write: Write, disk: SnapshotDisk, held: ResumePoint, watch: MonitorFactory
    ) -> None:
        write(disk, held, watch)
        if disk.device == "1":
            raise OperationError("the target is full")

    first = source.write(0)
    target.copy()
    second = source.write(1)
    with pytest.raises(OperationError, match="full"):
        target.copy(fail_second)
    assert target.last() == first
    target.copy()
    assert (target.last(), len(target.bases()) <= 1) == (second, True)


@pytest.mark.parametrize("target", ["folder"], indirect=True)
def test_a_change_of_leader_repeats_only_the_disk_whose_request_it_interrupts(
    source: Source, target: Written, monkeypatch: pytest.MonkeyPatch
) -> None:
    requested = list[str]()

    def lose_leader_once(write: Write, disk: SnapshotDisk, *arguments: Any) -> None:
        requested.append(disk.device)
        if disk.device == "1" and requested.count("1") == 1:
            path = f"/export_raw_vdi?vdi={disk.uuid}&session_id={source.pool.log_in()}"
            with closing(HTTPConnection(source.pool.server.removeprefix("http://"))) as connection:
                connection.request("GET", path)
                assert connection.getresponse().status == 302  # Nobody fetches this export.
            raise Unreachable("the leader does not respond")
        write(disk, *arguments)

    monkeypatch.setattr(source.client, "repeats_reads", True)
    held = source.write(0)
    target.copy(lose_leader_once)
    assert (target.last(), requested.count("0")) == (held, 1)

    def lose_leader(_write: Write, disk: SnapshotDisk, *_arguments: Any) -> None:
        requested.append(disk.device)
        raise Unreachable("the leader does not respond")

    requested.clear()
    with pytest.raises(Unreachable):
        target.copy(lose_leader)
    assert max(map(requested.count, "01")) == 2


class InterruptedTransfer(Exception):
    pass


@with_writers
def test_disks_are_sent_concurrently_and_resent_if_a_host_interrupts_the_transfer(
    source: Source, target: Written
) -> None:
    together, broken = Barrier(DISKS, timeout=120.0), set[str]()

    def break_once(
        write: Write, disk: SnapshotDisk, held: ResumePoint, watch: MonitorFactory
    ) -> None:
        def breaking() -> TransferCallback:
            def moved(_got: int, _size: int) -> None:
                broken.add(disk.uuid)
                together.wait()
                raise InterruptedTransfer

            return moved

        try:
            write(disk, held, watch if disk.uuid in broken else breaking)
        except InterruptedTransfer:
            # The host takes the closed connection for a cancellation, so its error is not used.
            raise ApiError(["VDI_IO_ERROR", "the transfer broke off"]) from None

    held = source.write(0)
    target.copy(break_once)
    assert (target.last(), len(broken)) == (held, DISKS)
