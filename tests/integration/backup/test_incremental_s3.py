"""Chains of images in a real restic repository: every way to read them, prune, and failures."""

import asyncio
import hashlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Final

import pytest
from msgspec import structs

from shared.images.formats.blocks import BLOCK_BYTES
from tests.integration.backup.s3_backups import VM, VmOnS3, send_clusters, stand_in_for_restic
from tests.support.backup_store import SIZE, BackedUpVm, blocks_of, export_qcow2
from tests.support.pool import until
from tests.support.s3 import PASSWORD, create_repository
from vmpool.backup.errors import BackupError
from vmpool.backup.file_restore.files import run_with_nbd_disks
from vmpool.backup.store.damage import DamagedBackup
from vmpool.backup.store.description import Backup
from vmpool.backup.store.directory import Store
from vmpool.backup.store.space import NoSpace
from vmpool.backup.targets import image_chains, image_streams, observations, restic
from vmpool.backup.targets.bucket import Bucket
from vmpool.backup.targets.image_chains import Layer
from vmpool.backup.targets.restic import run_restic

pytestmark = pytest.mark.skipif(
    not (shutil.which("restic") and shutil.which("qemu-nbd")), reason="needs restic and qemu-nbd"
)
NEEDS_FUSE: Final = pytest.mark.skipif(
    not (shutil.which("fusermount") and os.access("/dev/fuse", os.W_OK)), reason="needs FUSE"
)
MIB: Final = 1 << 20
SERVE: Final = """
import pathlib, sys
from vmpool.backup.file_restore.files import export_disks
from vmpool.backup.targets.bucket import Bucket
bucket = Bucket(sys.argv[1], pathlib.Path(sys.argv[2]))
ready = lambda *_: print(flush=True)
serve = lambda *both: export_disks(*both, duration_s=60, on_ready=ready)
bucket.with_local_backup(bucket.backups()[-1], serve)
"""


@pytest.fixture
def vm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> VmOnS3:
    monkeypatch.setenv("RESTIC_PASSWORD", PASSWORD)
    monkeypatch.setenv("RESTIC_CACHE_DIR", str(tmp_path / "cache"))
    create_repository(tmp_path / "repository")
    return VmOnS3(Bucket(str(tmp_path / "repository"), tmp_path / "staging"))


def three_backups(vm: VmOnS3) -> list[Backup]:
    """Add a chain in which blocks are overwritten and discarded, and the disk grows."""
    return [
        vm.back_up({0: 1, 1: 1, 2: 1, 9: 1}),
        vm.back_up({0: 0, 2: 2, 3: 2}),
        vm.back_up({1: 3, 64: 3}, size=SIZE + 512),
    ]


def chain_of(vm: VmOnS3, backup: Backup) -> list[Layer]:
    vm.bucket.listing()
    return vm.bucket.chains(backup)["disk"]


def image_count(vm: VmOnS3) -> int:
    return run_restic(vm.bucket.name, "snapshots", "--no-lock").count(f'"image={VM}"')


def blocks_in(raw: Path) -> dict[int, bytes]:
    with raw.open("rb") as file:
        blocks = enumerate(iter(partial(file.read, BLOCK_BYTES), b""))
        return {number: block for number, block in blocks if block.strip(b"\0")}


def served_blocks(vm: VmOnS3, backup: Backup, raw: Path) -> dict[int, bytes]:
    """Return the blocks with data that an NBD client reads, as in a file restore."""

    async def convert(sockets: list[str], _is_damaged: Callable[[], bool]) -> None:
        words = ("qemu-img", "convert", "-f", "raw", f"nbd+unix:///?socket={sockets[0]}", raw)
        await asyncio.to_thread(subprocess.run, words, check=False)

    vm.bucket.with_local_backup(backup, lambda x, y: run_with_nbd_disks(x, y, convert))
    return blocks_in(raw)


def test_a_chain_is_restored_by_vmpool_and_by_restic_and_qemu_img_alone(
    vm: VmOnS3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    *_, last = three_backups(vm)
    # Repeated chunks must not change the result.
    monkeypatch.setattr(image_streams, "KEEPALIVE_INTERVAL_S", 0)
    assert len(chain_of(vm, last)) == 3
    assert vm.restored_blocks(last) == vm.expected_blocks(last)
    # The record of damage is a later snapshot with the same key as the image.
    vm.bucket._record_image(VM, vm.bucket.chains(last)["disk"][1].ref, "since repaired")

    monkeypatch.setenv("RESTIC_REPOSITORY", vm.bucket.name)
    (manual := tmp_path / "manual").mkdir()
    script = f"restic dump latest --tag vm={VM},made={last.made} /README.txt | grep '^ ' | sh -e"
    subprocess.run(("sh", "-ec", script), cwd=manual, check=True)
    assert blocks_in(manual / "disk.raw") == vm.expected_blocks(last)


@pytest.mark.nightly
@pytest.mark.parametrize("has_fuse", [pytest.param(True, marks=NEEDS_FUSE), False])
def test_a_chain_is_served_with_and_without_fuse(
    vm: VmOnS3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, has_fuse: bool
) -> None:
    *_, last = three_backups(vm)
    if not has_fuse:
        stand_in_for_restic(tmp_path, monkeypatch, mount="exit 1")
    assert served_blocks(vm, last, tmp_path / "raw") == vm.expected_blocks(last)
    assert vm.wrong_blocks_after_force(last) == set()
    assert not [path for path in vm.bucket.directory.iterdir() if path.is_dir()]


@pytest.mark.nightly
def test_a_prune_deletes_exactly_the_images_that_no_remaining_backup_needs(
    vm: VmOnS3, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(image_chains, "FIRST_INCREMENTS_MIN", 2)
    monkeypatch.setattr(image_chains, "FULL_INTERVAL", 1)
    first, second, third = three_backups(vm)
    fourth = vm.back_up({5: 4}, size=SIZE + 512)
    assert len(chain_of(vm, fourth)) == 1
    for deleted, left, images in (([first, third], [second, fourth], 3), ([second], [fourth], 1)):
        vm.bucket.remove(deleted)
        assert [x.made for x in vm.bucket.backups()] == [x.made for x in left]
        assert image_count(vm) == images
        assert all(vm.restored_blocks(x) == vm.expected_blocks(x) for x in left)


@pytest.mark.nightly
def test_a_prune_on_another_machine_spares_a_running_backup_or_makes_it_fail(
    vm: VmOnS3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = Bucket(vm.bucket.name, tmp_path / "other")
    first = vm.back_up({1: 1})
    running, image = vm.send_image({2: 2})
    other.remove([first])
    vm.publish(running, image)
    assert vm.restored_blocks(running) == vm.expected_blocks(running)

    abandoned, image = vm.send_image({3: 3})
    monkeypatch.setattr(observations, "UPLOAD_GRACE_PERIOD", timedelta())
    other.listing()
    other.remove([])
    assert image_count(vm) == 2
    with pytest.raises(DamagedBackup, match="missing"):
        vm.publish(abandoned, image)


@pytest.mark.nightly
def test_a_read_that_a_concurrent_prune_disturbs_marks_nothing_as_damaged(
    vm: VmOnS3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    backup, once = vm.back_up({1: 1}), tmp_path / "once"
    # A prune replaces the index, and moves data to packs that a running reader does not know.
    prune = f"restic rebuild-index -r {vm.bucket.name} --read-all-packs >/dev/null"
    script = f'mkdir {once} || exec restic "$@"; {prune}; echo key does not exist >&2; exit 1'
    stand_in_for_restic(tmp_path, monkeypatch, dump=script)
    assert vm.bucket.scrub(VM, is_suspect=True) == []
    once.rmdir()
    with pytest.raises(BackupError, match="Try again"):
        vm.restored_blocks(backup)
    assert (len(vm.bucket.backups()), vm.bucket.damage(VM)) == (1, [])


@pytest.mark.nightly
def test_a_lost_image_damages_the_later_backups_and_ends_the_chain(vm: VmOnS3) -> None:
    first, second, third = three_backups(vm)
    run_restic(vm.bucket.name, "forget", chain_of(vm, second)[0].id)
    vm.bucket.listing()
    assert [x.affected for x in vm.bucket.damage(VM)] == [(second.made, third.made)]
    with pytest.raises(DamagedBackup, match="missing"):
        vm.restored_blocks(third)
    assert vm.wrong_blocks_after_force(third) == {2, 3, 9}
    new = vm.back_up({4: 4})
    assert len(chain_of(vm, new)) == 1
    vm.bucket.remove([first])
    assert image_count(vm) == 3, "the first image is retained for a repair"


@pytest.mark.nightly
def test_an_image_that_differs_from_its_reference_is_not_restored(vm: VmOnS3) -> None:
    vm.back_up({1: 1})
    for change in ({"checksum": "0"}, {"length": 9 * BLOCK_BYTES}):
        backup, image = vm.send_image({2: 2})
        vm.publish(backup, structs.replace(image, **change))
        with pytest.raises(DamagedBackup, match=f"backup {backup.made} is damaged"):
            vm.restored_blocks(backup)
        assert backup.made in vm.bucket.damage(VM)[-1].affected
        vm.bucket.remove([backup])


def back_up_random_data(vm: VmOnS3) -> tuple[Backup, bytes]:
    """Add the VM's only backup, which restic splits into several blobs, and return its image too."""
    described, _ = vm.send_image({}, size=16 * MIB)
    data = os.urandom(16 * MIB)
    tables = export_qcow2(dict.fromkeys(range(len(data) // BLOCK_BYTES), 1), len(data))
    content = tables[: -len(data)] + data
    send = partial(send_clusters, content)
    image = vm.bucket.add_image(
        described, described.disks[0], send=send, previous=None, is_incremental=False
    )
    vm.publish(described, image)
    return described, content


def data_blob(vm: VmOnS3, image: bytes) -> tuple[Path, int]:
    """Return the pack and the offset of the largest blob of an image, except for its first blob."""
    found = []
    for index in run_restic(vm.bucket.name, "list", "index").split():
        for pack in json.loads(run_restic(vm.bucket.name, "cat", "index", index))["packs"]:
            path = Path(vm.bucket.name, "data", pack["id"][:2], pack["id"])
            found += [
                (blob["length"], path, blob["offset"])
                for blob in pack["blobs"]
                if blob["id"] != hashlib.sha256(image[: blob["uncompressed_length"]]).hexdigest()
            ]
    return max(found)[1:]


@pytest.mark.nightly
@NEEDS_FUSE
def test_a_damaged_blob_fails_every_read_but_a_forced_restore_loses_only_its_blocks(
    vm: VmOnS3, tmp_path: Path
) -> None:
    backup, image = back_up_random_data(vm)
    (pack, offset), data = data_blob(vm, image), image[-backup.disks[0].size :]
    count = len(data) // BLOCK_BYTES
    content = bytearray(pack.read_bytes())
    content[offset + 100] ^= 1
    pack.unlink()
    pack.write_bytes(content)

    def salvage(store: Store, found: Backup) -> None:
        disk = store.checked_disk(found, found.disks[0])
        with disk.salvage() as readable:
            blocks = blocks_of(readable)
        ranges = disk.bad_ranges(len(data))
        bad = {x for a, b in ranges for x in range(a // BLOCK_BYTES, b // BLOCK_BYTES)}
        assert 0 < len(bad) < count
        assert blocks == {x: data[x * BLOCK_BYTES :][:BLOCK_BYTES] for x in {*range(count)} - bad}

    vm.bucket.with_local_backup(backup, salvage, force=True)
    with pytest.raises(DamagedBackup):
        served_blocks(vm, backup, tmp_path / "raw")
    assert [x.affected for x in vm.bucket.damage(VM)] == [(backup.made,)]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("exec sleep 600", "no progress"),
        ("kill -KILL $$", "signal"),
        ("echo dial tcp: connection refused >&2; exit 1", "refused"),
        ("echo cannot dump file: 502 Bad Gateway >&2; exit 1", "502"),
    ],
)
def test_a_restic_that_hangs_or_fails_publishes_nothing_and_marks_nothing_as_damaged(
    vm: VmOnS3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str, message: str
) -> None:
    backup = vm.back_up({1: 1})
    monkeypatch.setattr(restic, "STALL_TIMEOUT_S", 0.2 if "sleep" in script else 60)
    stand_in_for_restic(tmp_path, monkeypatch, dump=script, backup=script)
    with pytest.raises(BackupError, match=message):
        vm.restored_blocks(backup)
    with pytest.raises(BackupError, match=message):
        vm.back_up(dict.fromkeys(range(40), 2))
    assert (len(vm.bucket.backups()), vm.bucket.damage(VM)) == (1, [])


@pytest.mark.nightly
def test_a_silent_command_may_run_for_as_long_as_it_reads_data(
    vm: VmOnS3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restic, "STALL_TIMEOUT_S", 2.0)
    script = "for _ in $(seq 30); do head -c 1M /dev/zero >/dev/null; sleep 0.1; done"
    stand_in_for_restic(tmp_path, monkeypatch, check=script)
    assert run_restic(vm.bucket.name, "check") == ""


@pytest.mark.nightly
@NEEDS_FUSE
def test_a_mount_may_be_idle_but_a_read_that_hangs_fails_and_marks_nothing_as_damaged(
    vm: VmOnS3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    backup, image = back_up_random_data(vm)
    monkeypatch.setattr(restic, "STALL_TIMEOUT_S", 3.0)
    monkeypatch.setattr(restic, "STOP_TIMEOUT_S", 0.5)
    pack, _ = data_blob(vm, image)

    async def read(sockets: list[str], _is_damaged: Callable[[], bool]) -> None:
        await asyncio.sleep(restic.STALL_TIMEOUT_S + 1)
        words = ("qemu-io", "-r", "-f", "raw", f"nbd+unix:///?socket={sockets[0]}", "-c")
        await asyncio.to_thread(subprocess.run, (*words, "read 0 1"), check=True)
        pack.unlink()
        os.mkfifo(pack)  # Opening this file blocks forever.
        await asyncio.to_thread(subprocess.run, (*words, "read 0 16M"), check=False)

    with pytest.raises(BackupError, match="no progress"):
        vm.bucket.with_local_backup(backup, lambda x, y: run_with_nbd_disks(x, y, read))
    with pytest.raises(BackupError, match="no progress"):
        vm.wrong_blocks_after_force(backup)
    assert (len(vm.bucket.backups()), vm.bucket.damage(VM)) == (1, [])


@pytest.mark.nightly
@NEEDS_FUSE
def test_the_mount_of_a_killed_reader_blocks_no_prune_and_is_removed(
    vm: VmOnS3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = vm.back_up({1: 1}), vm.back_up({2: 2})
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    words = (sys.executable, "-c", SERVE, vm.bucket.name, vm.bucket.directory)
    with subprocess.Popen(words, stdout=subprocess.PIPE, start_new_session=True) as reader:
        assert reader.stdout is not None
        assert reader.stdout.readline()
        os.killpg(reader.pid, signal.SIGKILL)
    (mount_point,) = mounts(tmp_path)
    until(lambda: not os.access(mount_point / "ids", os.F_OK), what="restic has exited")
    vm.bucket.remove([first])
    assert vm.wrong_blocks_after_force(second) == set()
    assert not mounts(tmp_path)


def mounts(directory: Path) -> list[Path]:
    """Return the mount points below a directory."""
    paths = (Path(line.split()[1]) for line in Path("/proc/mounts").read_text().splitlines())
    return [path for path in paths if path.is_relative_to(directory)]


@pytest.mark.nightly
def test_an_upload_is_repeated_after_a_prune_has_released_its_lock(
    vm: VmOnS3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    once = f'mkdir {tmp_path}/once || exec restic "$@"; echo already locked >&2; exit 1'
    stand_in_for_restic(tmp_path, monkeypatch, backup=once)
    monkeypatch.setattr(restic, "LOCK_RETRY_DELAY_S", 0)
    backup = vm.back_up(dict.fromkeys(range(40), 2))
    assert vm.restored_blocks(backup) == vm.expected_blocks(backup)


@pytest.fixture
def small(tmp_path: Path) -> Iterator[Path]:
    """A file system of 4 MiB."""
    (directory := tmp_path / "small").mkdir()
    mount = ("mount", "-t", "tmpfs", "-o", "size=4M", "vmpool-test", directory)
    if subprocess.run(mount, check=False).returncode:
        pytest.skip("cannot mount a tmpfs")
    yield directory
    subprocess.run(("umount", "--lazy", directory), check=True)


@pytest.mark.nightly
@NEEDS_FUSE
def test_a_disk_that_is_larger_than_the_staging_space_is_backed_up_and_read(
    vm: VmOnS3, small: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    vm = replace(vm, bucket=Bucket(vm.bucket.name, small / "staging"))
    writes = {block: block % 255 + 1 for block in range(256)}
    with pytest.raises(NoSpace):
        vm.back_up(writes, size=1 << 40)
    # This data is compressible, so restic's packs are small.
    monkeypatch.setattr(image_streams, "STAGING_BYTES_MAX", MIB)
    backup = vm.back_up(writes, size=32 * MIB)

    free = shutil.disk_usage(small).free
    (small / "ballast").write_bytes(bytes(free - MIB // 8))
    monkeypatch.setenv("RESTIC_CACHE_DIR", str(small / "cache"))
    assert vm.restored_blocks(backup) == vm.expected_blocks(backup)
    assert served_blocks(vm, backup, tmp_path / "raw") == vm.expected_blocks(backup)
    assert not (small / "cache").exists(), "restic's cache may not use the reserve"


@pytest.mark.nightly
@pytest.mark.parametrize("is_from_earlier_build", [True, False])
def test_a_download_that_does_not_fit_is_refused_before_it_starts(
    vm: VmOnS3,
    small: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    is_from_earlier_build: bool,
) -> None:
    writes = dict.fromkeys(range(60), 1)
    if is_from_earlier_build:
        with vm.bucket.staging_store() as store:
            vm.bucket.upload(store, BackedUpVm(store).back_up(writes), {})
    else:
        vm.back_up(writes)
        stand_in_for_restic(tmp_path, monkeypatch, mount="exit 1")
    vm = replace(vm, bucket=Bucket(vm.bucket.name, small / "staging"))
    (backup,) = vm.bucket.backups()
    with pytest.raises(NoSpace):
        served_blocks(vm, backup, tmp_path / "raw")
    assert (vm.bucket.backups(), vm.bucket.damage(backup.vm)) == ([backup], [])
