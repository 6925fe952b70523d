"""A real QEMU opens its domain's disks, and locks them against other writers."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from host_agent.shell.commands.live_snapshots import resize_disk
from shared.protocol.messages import AttachDisk
from shared.protocol.storage import DiskConfig, ResizeDisk
from shared.xenapi.errors import OperationNotAllowed, VdiMissing, VmBadPowerState
from tests.contract.guests.devices import writes
from tests.contract.hypervisors import EMBEDDED, config, running_hypervisor
from tests.contract.storage.srs import FILES, MIB, an_sr, calm, empty_disk, needs_qemu


@pytest.mark.libvirt
async def test_a_missing_disk_is_named_in_the_error_and_nothing_is_left(tmp_path: Path) -> None:
    path = str(tmp_path / "gone.qcow2")
    disk = DiskConfig(device="vda", source=path, format="qcow2")
    async with running_hypervisor(EMBEDDED) as hypervisor:
        with pytest.raises(VdiMissing) as refused:
            await hypervisor.start(config(disks=(disk,)), paused=False)
        assert refused.value.parameters == ("", path)
        assert await hypervisor.inventory() == ()

        guest = config()
        await hypervisor.start(guest, paused=False)
        with pytest.raises(VdiMissing):
            await hypervisor.change(guest.vm_uuid, 1, AttachDisk(disk=disk))


@needs_qemu
@pytest.mark.libvirt
async def test_a_guest_holds_its_disks_while_it_runs(tmp_path: Path) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr), running_hypervisor(EMBEDDED) as hypervisor:
        disk, second = [await empty_disk(storage, sr) for _ in range(2)]
        folder = tmp_path / "sr"
        disks = (
            DiskConfig(device="vda", source=str(folder / disk), format="qcow2", is_shared=True),
            DiskConfig(device="vdb", source=str(folder / second), format="qcow2", read_only=True),
            DiskConfig(device="hdc", source="", read_only=True, is_cdrom=True),
        )
        guest = config(disks=disks)

        await hypervisor.start(guest, paused=True)

        assert not writes(folder / disk)
        await hypervisor.destroy(guest.vm_uuid, 1)
        assert writes(folder / disk)


@needs_qemu
@pytest.mark.libvirt
async def test_a_disk_grows_while_its_guest_runs(tmp_path: Path) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr), running_hypervisor(EMBEDDED) as hypervisor:
        name = await empty_disk(storage, sr)
        disk = DiskConfig(device="vda", source=str(tmp_path / "sr" / name), format="qcow2")
        guest = config(disks=(disk,))
        await hypervisor.start(guest, paused=False)
        action = ResizeDisk(
            storage=sr,
            location=name,
            format="qcow2",
            size=16 * MIB,
            vm_uuid=guest.vm_uuid,
            incarnation=1,
            device="vda",
        )
        # It may be repeated, as commands are.
        for _ in range(2):
            (seen,) = (await resize_disk(storage, hypervisor, action, calm())).disks
            assert (seen.location, seen.virtual_size) == (name, 16 * MIB)
        with pytest.raises(OperationNotAllowed, match="no disk vdb"):
            await resize_disk(storage, hypervisor, replace(action, device="vdb"), calm())
        await hypervisor.destroy(guest.vm_uuid, 1)
        with pytest.raises(VmBadPowerState):
            await resize_disk(storage, hypervisor, replace(action, size=32 * MIB), calm())
