"""Checksums of backups, with the real QEMU tools: damage is found, named, and never spread."""

import asyncio
import json
import os
import shutil
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from shared.images import space_claims
from shared.images.formats.blocks import BLOCK_BYTES
from tests.support.backup_store import (
    SIZE,
    BackedUpVm,
    backup_of,
    blocks_of,
    drop_block,
    export_qcow2,
    flip_guest_byte,
    l2_entry,
)
from vmpool.backup.file_restore.files import run_with_nbd_disks
from vmpool.backup.store import prune, recording
from vmpool.backup.store.checksums import MANIFEST, DamagedFile, read_manifest, write_manifest
from vmpool.backup.store.damage import DamagedBackup, take_inventory
from vmpool.backup.store.description import DESCRIPTION, Backup
from vmpool.backup.store.directory import IncompletePrune, Store
from vmpool.backup.store.images import backing_image, commit_to_backing
from vmpool.client.errors import OperationError

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")


class Killed(BaseException):
    """The process terminates here."""


@pytest.fixture
def vm(tmp_path: Path) -> BackedUpVm:
    """A VM with a full backup and two incremental ones. The last one overwrites block 1."""
    made = BackedUpVm(Store(tmp_path / "backups"))
    made.store.initialize()
    for writes in ({0: 1, 1: 1, 2: 1}, {2: 2, 3: 2}, {1: 3, 4: 3}):
        made.back_up(writes)
    return made


def backups_of(vm: BackedUpVm) -> list[Backup]:
    return [backup for backup, _ in vm.history]


def summary(vm: BackedUpVm) -> list[tuple[int, list[int]]]:
    """Return the index of each damaged backup, with those of the affected restore points."""
    index = [backup.made for backup in backups_of(vm)].index
    return [(index(x.backup), [*map(index, x.affected)]) for x in vm.store.damage(vm.uuid)]


def edit_description(directory: Path, edit: Callable[[dict[str, Any]], object]) -> None:
    description = json.loads((directory / DESCRIPTION).read_bytes())
    edit(description)
    (directory / DESCRIPTION).write_text(json.dumps(description))


@pytest.mark.parametrize(
    "damage",
    [
        lambda image: os.truncate(image, image.stat().st_size - 512),
        Path.unlink,
        lambda image: image.write_bytes(bytes(4) + image.read_bytes()[4:]),
        lambda image: image.write_bytes(image.read_bytes().replace(b"01-01T", b"01-03T")),
        lambda image: image.write_bytes(b"QFI\xfb\0\0\0\3" + bytes(8) + image.read_bytes()[16:]),
    ],
    ids=["truncated", "missing", "magic", "cycle", "no backing file"],
)
def test_visible_damage_is_named_and_the_next_backup_is_full(
    vm: BackedUpVm, damage: Callable[[Path], object]
) -> None:
    damage(vm.image(backups_of(vm)[1]))
    assert summary(vm)[0] == (1, [1, 2])
    new = vm.back_up({5: 4})
    assert backing_image(vm.image(new)) is None
    assert vm.restored_blocks(new) == vm.expected_blocks(new)


def test_a_loop_of_backing_files_is_found_without_manifests(vm: BackedUpVm) -> None:
    image = vm.image(backups_of(vm)[1])
    image.write_bytes(image.read_bytes().replace(b"01-01T", b"01-03T"))
    for backup in backups_of(vm):
        (vm.store.path(backup) / MANIFEST).unlink()
    assert "wrong backing file" in take_inventory(image.parents[1]).faults[image]


def test_a_scrub_reads_shared_images_once_and_names_only_the_affected_points(
    vm: BackedUpVm,
) -> None:
    first, second, third = backups_of(vm)
    reads: list[int] = []
    assert vm.store.last_scrub_time(first) is None
    assert vm.store.scrub(vm.uuid, reads.append) == []
    assert sum(reads) == 7 * BLOCK_BYTES
    assert vm.store.last_scrub_time(first) is not None

    flip_guest_byte(vm.image(first), BLOCK_BYTES)
    assert summary(vm) == []
    assert vm.store.scrub(vm.uuid) == vm.store.damage(vm.uuid)
    assert summary(vm) == [(0, [0, 1])], "the third backup has overwritten the block"
    assert vm.restored_blocks(third) == vm.expected_blocks(third)

    flip_guest_byte(vm.image(first), BLOCK_BYTES)
    drop_block(vm.image(second), 2)
    vm.store.scrub(vm.uuid)
    assert summary(vm) == [(1, [1, 2])], "the first image was repaired"
    assert backing_image(vm.image(vm.back_up({}))) is None


def test_a_scrub_does_not_read_trimmed_blocks(vm: BackedUpVm) -> None:
    trimmed, reads = vm.back_up({0: 0, 1: 0}), list[int]()
    assert vm.store.scrub(vm.uuid, reads.append) == []
    assert sum(reads) == 7 * BLOCK_BYTES
    assert vm.restored_blocks(trimmed) == vm.expected_blocks(trimmed)


def test_a_backup_that_was_written_during_a_scrub_inherits_its_result(vm: BackedUpVm) -> None:
    flip_guest_byte(vm.image(backups_of(vm)[0]), 0)

    def back_up_once(_size: int) -> None:
        if len(vm.history) == 3:
            with ThreadPoolExecutor() as threads:
                threads.submit(vm.back_up, {}).result()

    vm.store.scrub(vm.uuid, back_up_once)
    assert summary(vm) == [(0, [0, 1, 2, 3])]


def test_a_backup_does_not_adopt_the_hidden_damage_of_its_base(vm: BackedUpVm) -> None:
    first = backups_of(vm)[0]
    flip_guest_byte(vm.image(first), 0)
    new = vm.back_up({5: 4})
    vm.store.remove(backups_of(vm)[:-1])
    with pytest.raises(DamagedBackup, match="checksum mismatch"):
        vm.restored_blocks(new)


@pytest.mark.parametrize(
    "damage", [lambda x: flip_guest_byte(x, 2 * BLOCK_BYTES), lambda x: drop_block(x, 2)]
)
def test_a_prune_does_not_merge_damage_into_the_last_intact_backup(
    vm: BackedUpVm, damage: Callable[[Path], None]
) -> None:
    first, second, third = backups_of(vm)
    damage(vm.image(second))
    with pytest.raises(IncompletePrune, match=f"backup {second.made} is damaged"):
        vm.store.remove([first, second])
    assert vm.restored_blocks(first) == vm.expected_blocks(first)
    assert summary(vm) == [(1, [1, 2])]

    new = vm.back_up({})
    vm.store.remove([first, second, third])
    assert [path.name for path in (vm.store.directory / vm.uuid).iterdir()] == [new.made]


def test_a_prune_keeps_an_intact_chain_if_the_full_backup_after_it_is_damaged(
    vm: BackedUpVm,
) -> None:
    old, new = backups_of(vm), vm.back_up({}, full=True)
    flip_guest_byte(vm.image(new), 0)
    with pytest.raises(IncompletePrune, match=f"backup {new.made} is damaged"):
        vm.store.remove(old)
    assert vm.restored_blocks(old[-1]) == vm.expected_blocks(old[-1])


def test_a_prune_that_is_killed_or_lacks_space_leaves_the_rest_intact(
    vm: BackedUpVm, monkeypatch: pytest.MonkeyPatch
) -> None:
    last = vm.back_up({0: 0, 70: 4}, size=2 * SIZE)

    def killed_after(image: Path) -> None:
        commit_to_backing(image)
        raise Killed

    with monkeypatch.context() as patched:
        patched.setattr(space_claims, "reserve_bytes", lambda *_: 1 << 60)
        with pytest.raises(IncompletePrune, match="not enough free space"):
            vm.store.remove(backups_of(vm)[:-1])
    with monkeypatch.context() as patched:
        patched.setattr(prune, "commit_to_backing", killed_after)
        with pytest.raises(Killed):
            vm.store.remove([])
    assert vm.store.scrub(vm.uuid) == []
    vm.store.remove([])
    assert vm.store.scrub(vm.uuid) == []
    assert [path.name for path in (vm.store.directory / vm.uuid).iterdir()] == [last.made]
    assert vm.restored_blocks(last) == vm.expected_blocks(last)


def test_checksums_survive_a_prune_and_a_boot_check_by_an_earlier_build(vm: BackedUpVm) -> None:
    first, second, third = backups_of(vm)
    commit_to_backing(vm.image(third))
    vm.image(second).replace(vm.image(third))
    shutil.rmtree(vm.store.path(second))
    edit_description(vm.store.path(third), lambda x: x.pop("sequence"))
    edit_description(vm.store.path(third), lambda x: x.update(failed="2020-02-01T00:00:00Z"))
    assert vm.store.scrub(vm.uuid) == []
    assert backing_image(vm.image(vm.back_up({}))) == vm.image(third)
    flip_guest_byte(vm.image(first), 0)
    with pytest.raises(DamagedBackup, match=f"backup {first.made} is damaged"):
        vm.restored_blocks(vm.store.backups()[1])


@pytest.mark.parametrize(
    "edit",
    [
        lambda x: x.pop("format"),
        lambda x: x.update(name="db3"),
        lambda x: x["record"].update(memory_static_max="1073741825"),
        lambda x: x["disks"][0].update(size=512),
    ],
)
def test_an_altered_description_is_used_only_by_force(
    vm: BackedUpVm, edit: Callable[[dict[str, Any]], object]
) -> None:
    last = backups_of(vm)[-1]
    edit_description(vm.store.path(last), edit)
    with pytest.raises(OperationError, match="does not match its checksum"):
        backup_of(vm.store, vm.name)
    assert backup_of(vm.store, vm.name, force=True).made == last.made
    assert summary(vm) == [(2, [2])]


def test_a_backup_without_checksums_is_restored_but_not_built_on(vm: BackedUpVm) -> None:
    directory = vm.store.path(backups_of(vm)[-1])
    for path in (directory / MANIFEST, directory / "disk.sums"):
        path.unlink()
    with pytest.raises(DamagedBackup, match="is missing"):
        vm.restored_blocks(vm.store.backups()[-1])

    edit_description(directory, lambda x: x.update(format=1))
    old = vm.store.backups()[-1]
    assert (old.has_checksums, vm.store.scrub(vm.uuid)) == (False, [])
    assert vm.restored_blocks(old) == vm.expected_blocks(old)
    assert backing_image(vm.image(vm.back_up({}))) is None


def remove_checksums(vm: BackedUpVm, backup: Backup) -> Backup:
    """Convert a backup to the format of earlier builds, and return its new description."""
    directory = vm.store.path(backup)
    for path in (directory / MANIFEST, *directory.glob("*.sums")):
        path.unlink()
    edit_description(directory, lambda x: x.update(format=1))
    return replace(backup, format=1)


def test_a_backup_without_checksums_inherits_the_damage_of_its_base(vm: BackedUpVm) -> None:
    first, _, third = backups_of(vm)
    old = remove_checksums(vm, third)
    flip_guest_byte(vm.image(first), BLOCK_BYTES)
    assert vm.restored_blocks(old) == vm.expected_blocks(old), "it has overwritten that block"
    flip_guest_byte(vm.image(first), 0)
    with pytest.raises(DamagedBackup, match="checksum mismatch"):
        vm.restored_blocks(old)
    vm.store.scrub(vm.uuid)
    assert summary(vm) == [(0, [0, 1, 2])]


def test_a_scrub_reads_the_data_of_backups_without_checksums(vm: BackedUpVm) -> None:
    first, _, _ = (remove_checksums(vm, backup) for backup in backups_of(vm))
    reads: list[int] = []
    assert vm.store.scrub(vm.uuid, reads.append) == []
    assert sum(reads) == 7 * BLOCK_BYTES

    # QEMU reports a corrupt compressed cluster like an unreadable sector.
    image, packed = vm.image(first), vm.store.directory / "packed"
    subprocess.run(["qemu-img", "convert", "-c", "-O", "qcow2", image, packed], check=True)
    packed.replace(image)
    with image.open("r+b") as file:
        os.pwrite(file.fileno(), b"\xff" * 8, l2_entry(image, 1) & 0xFFFF_FFFF)
    (damage,) = vm.store.scrub(vm.uuid)
    assert "read error" in damage.reason
    assert summary(vm) == [(0, [0, 1])], "the third backup has overwritten the block"


def test_an_interrupted_merge_does_not_make_a_backup_without_checksums_damaged(
    vm: BackedUpVm, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second, third = (remove_checksums(vm, backup) for backup in backups_of(vm))

    def killed_before_linking(image: Path) -> None:
        commit_to_backing(image)
        drop_block(vm.image(first), 3)
        raise Killed

    with monkeypatch.context() as patched:
        patched.setattr(prune, "commit_to_backing", killed_before_linking)
        with pytest.raises(Killed):
            vm.store.remove([first, second])
    vm.store.remove([])
    assert vm.restored_blocks(third) == vm.expected_blocks(third)


def test_deleting_all_damaged_backups_keeps_those_that_are_intact(vm: BackedUpVm) -> None:
    first, _, third = backups_of(vm)
    flip_guest_byte(vm.image(first), BLOCK_BYTES)
    with pytest.raises(DamagedBackup):
        vm.restored_blocks(first)
    assert summary(vm) == [(0, [0, 1, 2])], "the third backup is presumed to be damaged"
    with pytest.raises(IncompletePrune, match=f"{third.made} .* intact"):
        vm.store.remove(backups_of(vm))
    assert (vm.store.backups(), summary(vm)) == ([third], [])
    assert vm.restored_blocks(third) == vm.expected_blocks(third)


def test_a_prune_verifies_the_new_disk_of_the_only_remaining_backup(vm: BackedUpVm) -> None:
    *older, last = backups_of(vm)
    other = BackedUpVm(vm.store, "other")
    source, directory = vm.store.path(other.back_up({0: 9})), vm.store.path(last)
    for suffix in ("qcow2", "sums"):
        (source / f"disk.{suffix}").rename(directory / f"new.{suffix}")
    own, new = read_manifest(directory), read_manifest(source)
    assert own
    assert new
    last = replace(last, disks=(*last.disks, replace(last.disks[0], vdi="new")))
    vm.store.write_description(last)
    write_manifest(directory, last, {**own.disks, "new.qcow2": new.disks["disk.qcow2"]})
    flip_guest_byte(directory / "new.qcow2", 0)
    with pytest.raises(IncompletePrune, match="checksum mismatch"):
        vm.store.remove(older)
    assert vm.restored_blocks(older[-1]) == vm.expected_blocks(older[-1])


def test_an_image_that_another_process_has_locked_is_not_damaged(vm: BackedUpVm) -> None:
    first, _, third = backups_of(vm)
    argv = ["qemu-io", "-f", "qcow2", str(vm.image(first))]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
        assert writer.stdout
        assert writer.stdout.read(1), "the prompt shows that the image is open"
        with pytest.raises(OperationError, match="another process"):
            vm.restored_blocks(third)
        writer.communicate()
    assert summary(vm) == []


def test_a_forced_restore_reads_around_a_missing_image(vm: BackedUpVm) -> None:
    _, second, third = backups_of(vm)
    vm.image(second).unlink()
    disk = vm.store.checked_disk(third, third.disks[0])
    with disk.salvage() as content:
        found = blocks_of(content)
    assert disk.bad_ranges(SIZE) == [(2 * BLOCK_BYTES, 4 * BLOCK_BYTES)]
    assert [
        block for block, data in vm.expected_blocks(third).items() if found.get(block) != data
    ] == [
        2,
        3,
    ]


def test_a_large_sparse_disk_has_small_checksums(tmp_path: Path) -> None:
    vm, size = BackedUpVm(Store(tmp_path)), (20 << 40) + 512
    vm.store.initialize()
    vm.back_up({7: 1}, size=12 << 40)
    last = vm.back_up({size // BLOCK_BYTES: 2}, size=size)
    assert vm.image(last).with_suffix(".sums").stat().st_size < 5_000
    assert vm.restored_blocks(last) == vm.expected_blocks(last)
    assert vm.store.scrub(vm.uuid) == []


def test_a_served_disk_refuses_to_read_bad_blocks(vm: BackedUpVm) -> None:
    first, _, third = backups_of(vm)
    flip_guest_byte(vm.image(first), 0)
    commands = ["read -P 2 140000 100000", "read -P 0 1M 1M", "read 100 1"]

    async def read(sockets: list[str], _is_damaged: Callable[[], bool]) -> str:
        options = [word for command in commands for word in ("-c", command)]
        argv = ["qemu-io", "-r", "-f", "raw", *options, f"nbd+unix:///?socket={sockets[0]}"]
        done = await asyncio.to_thread(subprocess.run, argv, capture_output=True, text=True)
        output.append(done.stdout)
        return ""

    output: list[str] = []
    with pytest.raises(DamagedBackup, match=f"backup {first.made} is damaged"):
        run_with_nbd_disks(vm.store, third, read)
    assert "read 100000/100000" in output[0]
    assert "read 1048576/1048576" in output[0]
    assert "verification failed" not in output[0]
    assert "read failed: Input/output error" in output[0]


@pytest.mark.parametrize("cause", ["damaged table", "shrunk disk", "long chain"])
def test_the_next_backup_is_full_if_the_last_one_is_no_safe_base(
    vm: BackedUpVm, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recording, "LAYERS_MAX", 3 if cause == "long chain" else 4)
    if cause == "damaged table":
        table = vm.image(backups_of(vm)[2]).with_suffix(".sums")
        table.write_bytes(table.read_bytes()[::-1])
    new = vm.back_up({}, size=SIZE // 2 if cause == "shrunk disk" else SIZE)
    assert backing_image(vm.image(new)) is None
    assert summary(vm) == ([(2, [2])] if cause == "damaged table" else [])


def test_an_image_whose_tables_the_storage_has_changed_is_not_published(tmp_path: Path) -> None:
    image, data = tmp_path / "disk.qcow2", export_qcow2({0: 1}, SIZE)

    def write() -> None:
        with recording.record_checksums(image, None, {}) as sink:
            for start in range(0, len(data), BLOCK_BYTES):
                sink.write(data[start : start + BLOCK_BYTES])
            sink.truncate(len(data))
            (draft,) = tmp_path.iterdir()
            with draft.open("r+b") as file:
                os.pwrite(file.fileno(), b"!", BLOCK_BYTES - 1)

    with pytest.raises(DamagedFile, match="read back"):
        write()


def test_a_prune_keeps_all_older_images_below_a_broken_one_without_checksums(
    vm: BackedUpVm,
) -> None:
    """Neither a header nor a manifest says on which of them the broken image is based."""
    first, second, _ = (remove_checksums(vm, backup) for backup in backups_of(vm))
    vm.back_up({}, full=True)
    vm.image(second).write_bytes(b"")
    with pytest.raises(IncompletePrune, match="may depend on them"):
        vm.store.remove([first])
    assert vm.restored_blocks(first) == vm.expected_blocks(first)
