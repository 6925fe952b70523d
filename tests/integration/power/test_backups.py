"""VM backups, exports and restored files survive a power cut."""

from functools import partial
from typing import IO

import pytest
from msgspec.structs import replace

from shared.xenapi.enums import BackupCompression
from tests.contract.storage.srs import needs_qemu
from tests.integration.power.cuts import State, assert_durable, assert_files_durable
from tests.support.backup_store import NOISE, BackedUpVm
from tests.support.linux.power import PluggedDisk
from vmpool.backup.file_restore.files import write_new_file
from vmpool.backup.store.directory import Store
from vmpool.cli.log.destinations import FileDestination
from vmpool.cli.log.resume import ExportPosition, save_position
from vmpool.client.transfers import atomic_output

COMPRESSIONS = pytest.mark.parametrize("compression", list(BackupCompression))


def a_vm(disk: PluggedDisk, compression: BackupCompression = BackupCompression.NONE) -> BackedUpVm:
    store = Store(disk.mount_point / "store")
    store.initialize()
    return BackedUpVm(store, compression=compression)


def restore_points(vm: BackedUpVm) -> State:
    """Restore every listed backup and compare its data. Return the items, by name."""
    listing = vm.store.listing()
    assert not listing.problems
    assert not vm.store.damage(vm.uuid)
    for backup in listing.backups:
        assert vm.restored_blocks(backup) == vm.expected_blocks(backup)
    return {item.made: (item.backup, item.is_pinned) for item in listing.items}


@pytest.mark.nightly
def test_a_new_store_survives_or_can_be_created_again(disk: PluggedDisk) -> None:
    store = Store(disk.mount_point / "store")

    def read() -> State:
        existed = store.exists
        store.initialize()
        assert (store.directory / "README.txt").read_text()
        return {"identity": existed and store.identity}

    assert_durable(disk, store.initialize, read)


@needs_qemu
@pytest.mark.nightly
@COMPRESSIONS
def test_a_backup_is_complete_or_absent(disk: PluggedDisk, compression: BackupCompression) -> None:
    vm = a_vm(disk, compression)

    def back_up(number: int) -> None:
        del vm.history[number:]
        vm.back_up({0: 1 + number, 1 + number: NOISE + 8})

    for number in range(2):  # a full backup, and an incremental one
        assert_durable(disk, partial(back_up, number), partial(restore_points, vm))


@needs_qemu
@pytest.mark.nightly
@COMPRESSIONS
def test_a_prune_preserves_the_other_backups(
    disk: PluggedDisk, compression: BackupCompression
) -> None:
    vm = a_vm(disk, compression)
    first = vm.back_up(dict.fromkeys(range(16), NOISE + 8))
    vm.back_up(dict.fromkeys(range(4, 24), NOISE + 9))

    def read() -> State:
        found = restore_points(vm)
        vm.store.remove([])  # The next prune completes an interrupted one.
        assert restore_points(vm) == found
        return found

    assert_durable(disk, partial(vm.store.remove, [first]), read)


@needs_qemu
@pytest.mark.nightly
def test_a_pin_and_a_changed_description_survive(disk: PluggedDisk) -> None:
    vm = a_vm(disk)
    backup = vm.back_up({0: 1})
    (item,) = vm.store.listing().items

    assert_files_durable(disk, partial(vm.store.pin, item, is_pinned=True))
    assert_files_durable(disk, partial(vm.store.write_description, replace(backup, name="db2")))


def test_an_export_replaces_the_earlier_one(disk: PluggedDisk) -> None:
    file = disk.mount_point / "vm.xva"
    file.write_bytes(b"earlier")

    def export() -> None:
        with atomic_output(file) as output:
            output.write(b"export")

    assert_files_durable(disk, export, file.name)


@pytest.mark.nightly
def test_a_restored_file_survives(disk: PluggedDisk) -> None:
    def write(file: IO[bytes]) -> str:
        file.write(b"restored")
        return "file"

    assert_files_durable(disk, partial(write_new_file, disk.mount_point, write))


@pytest.mark.nightly
def test_exported_events_and_their_position_survive(disk: PluggedDisk) -> None:
    file = disk.mount_point / "events"
    destination = FileDestination(str(file), append=True)
    destination.write([b"event"])
    destination.close()
    disk.restart(disk.capture())
    assert file.read_bytes() == b"event\n"

    position = ExportPosition(record=1, hash="00")
    assert_files_durable(disk, partial(save_position, disk.mount_point / "position", position))
