"""The hypervisor contract for hot-plugging disks and changing media."""

from pathlib import Path

import pytest

from shared.protocol.messages import AttachDisk, AttachedDisk, ChangeMedium, DetachDisk
from shared.protocol.storage import DiskConfig
from shared.xenapi.errors import OperationNotAllowed, VmBadPowerState
from tests.contract.guests.booting import booted
from tests.contract.guests.devices import DRIVE, a_cd, a_disk, writes
from tests.contract.hypervisors import (
    ALL,
    EMBEDDED,
    PLUGGING,
    TEST_DRIVER,
    config,
    running_hypervisor,
)
from tests.contract.storage.srs import needs_qemu


@needs_qemu
@pytest.mark.parametrize("is_paused", [False, True])
@pytest.mark.parametrize("kind", PLUGGING)
async def test_a_disk_is_attached_once_to_a_running_or_paused_domain(
    kind: str, is_paused: bool, tmp_path: Path
) -> None:
    disk = a_disk(tmp_path)
    async with running_hypervisor(kind) as hypervisor:
        guest = config()
        started = await hypervisor.start(guest, paused=is_paused)
        assert started.disks == ()

        for _ in range(2):
            seen = await hypervisor.change(guest.vm_uuid, 1, AttachDisk(disk=disk))
            assert seen.disks == (AttachedDisk(device="vdb", source=disk.source),)

        other = AttachDisk(disk=DiskConfig(device="vdb", source=f"{disk.source}.other"))
        with pytest.raises(OperationNotAllowed):
            await hypervisor.change(guest.vm_uuid, 1, other)


@needs_qemu
@pytest.mark.parametrize("kind", PLUGGING)
async def test_a_medium_is_put_into_a_drive_and_taken_out(kind: str, tmp_path: Path) -> None:
    cd = a_cd(tmp_path)
    async with running_hypervisor(kind) as hypervisor:
        guest = config(disks=(DRIVE,))
        await hypervisor.start(guest, paused=False)

        for medium in (cd, cd, DRIVE, DRIVE):
            change = ChangeMedium(disk=medium)
            seen = await hypervisor.change(guest.vm_uuid, 1, change)
            assert seen.disks == (AttachedDisk(device="hdc", source=medium.source),)


@pytest.mark.parametrize("kind", PLUGGING)
async def test_a_guest_without_a_drive_gets_no_medium(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        guest = config()
        await hypervisor.start(guest, paused=False)

        with pytest.raises(OperationNotAllowed):
            await hypervisor.change(guest.vm_uuid, 1, ChangeMedium(disk=DRIVE))


@pytest.mark.parametrize("kind", ALL)
async def test_disk_operations_for_an_absent_incarnation_change_nothing(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        guest = config(2, disks=(DRIVE,))
        await hypervisor.start(guest, paused=False)

        gone = DetachDisk(device="hdc", timeout_s=20.0)
        with pytest.raises(VmBadPowerState):
            await hypervisor.change(guest.vm_uuid, 1, gone)

        seen = await hypervisor.observe(guest.vm_uuid)
        assert seen is not None
        assert seen.disks == (AttachedDisk(device="hdc"),)


@pytest.mark.libvirt
async def test_an_operation_that_the_driver_does_not_support_is_reported(tmp_path: Path) -> None:
    async with running_hypervisor(TEST_DRIVER) as hypervisor:
        guest = config(disks=(DRIVE,))
        await hypervisor.start(guest, paused=False)
        with pytest.raises(OperationNotAllowed):
            await hypervisor.change(guest.vm_uuid, 1, ChangeMedium(disk=a_cd(tmp_path)))


@needs_qemu
@pytest.mark.libvirt
async def test_a_guest_sees_a_plugged_disk_and_releases_it(tmp_path: Path) -> None:
    disk = a_disk(tmp_path, "vda")
    async with booted() as guest:
        vm_uuid = guest.config.vm_uuid
        await guest.hypervisor.change(vm_uuid, 1, AttachDisk(disk=disk))
        await guest.says(r"blocks=vda ")
        assert not writes(Path(disk.source))
        before = guest.said
        away = DetachDisk(device="vda", timeout_s=20.0)
        await guest.hypervisor.change(vm_uuid, 1, away)
        await guest.says(r"blocks=- ", after=before)
        # Asked again, for instance by an agent that has not lived to report it.
        seen = await guest.hypervisor.change(vm_uuid, 1, away)
        assert seen.disks == ()
        assert writes(Path(disk.source))


@needs_qemu
@pytest.mark.libvirt
async def test_a_suspended_guest_comes_back_with_the_disk_that_was_plugged_in(
    tmp_path: Path,
) -> None:
    disk = a_disk(tmp_path, "vda")
    async with running_hypervisor(EMBEDDED) as hypervisor:
        guest = config()
        await hypervisor.start(guest, paused=False)
        await hypervisor.change(guest.vm_uuid, 1, AttachDisk(disk=disk))
        await hypervisor.suspend(guest.vm_uuid, 1, "image")

        seen = await hypervisor.resume(guest.vm_uuid, 2, "image")

        assert seen.disks == (AttachedDisk(device="vda", source=disk.source),)
