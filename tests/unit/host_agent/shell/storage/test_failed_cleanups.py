"""A storage cleanup that cannot be retried is reported, and does not change its command's result."""

import errno
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import pytest
from msgspec.structs import replace

from host_agent.shell.ports.cleanups import Cleanups
from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from host_agent.shell.simulated.storage import SimulatedStorage
from host_agent.shell.storage.shares import NfsMounts, unmount
from host_agent.shell.transfers.disks import DiskTransfers
from shared.images.control import CommandControl
from shared.images.options import ImageOptions
from shared.protocol.cleanups import Cleanup, CleanupKind
from shared.protocol.messages import CommandSucceeded
from shared.protocol.storage import DetachStorage, DiskSpec, ImportDisk, StorageConfig
from shared.storage.disk_images import RAW
from shared.storage.luns import LunError, LunFault
from shared.xenapi.errors import SrBackendFailure, SrNotEmpty
from tests.contract.storage.simulated_san import SCSI_ID, MemoryGroupHost, memory_san
from tests.support.cleanups import next_report, reports_within
from tests.support.commands import pending_for, runner_on
from tests.support.nfs import CAN_MOUNT, fake_nfs_mount
from vmpool.simulator.memory.luns import MemoryLuns
from vmpool.simulator.memory.lvm import MemoryLvm
from vmpool.simulator.world.virtual_time import virtual

SR_UUID: Final = "5e1f0000-0000-4000-8000-000000000001"
SAN: Final = StorageConfig(sr_uuid=SR_UUID, type="lvmohba", device_config={"SCSIid": SCSI_ID})


def overdue(kind: CleanupKind) -> list[tuple[Cleanup, bool]]:
    """Return the reports of one failed cleanup in the SR."""
    return [(Cleanup(kind=kind, sr_uuid=SR_UUID), True)]


class BusyLuns(MemoryLuns):
    """LUNs whose sessions cannot be closed."""

    async def disconnect(self, storage: StorageConfig) -> None:
        raise LunError(LunFault.LOGOUT, "The LUN is in use")


class FullRunDirectory(MemoryLvm):
    """LVM on a host that cannot record that it only reads a volume."""

    async def record_access(self, group_name: str, volumes: Mapping[str, bool]) -> None:
        if not any(volumes.values()):
            raise OSError(errno.ENOSPC, "No space left on device")
        await super().record_access(group_name, volumes)


def san_host(
    *, lvm: type[MemoryLvm] = MemoryLvm, luns: type[MemoryLuns] = MemoryLuns
) -> MemoryGroupHost:
    initiator = memory_san().add_host("host")
    return MemoryGroupHost(SAN, lvm(initiator), luns(initiator), initiator=initiator)


@pytest.mark.parametrize(
    ("luns", "expected"), [(BusyLuns, overdue(CleanupKind.DISCONNECT_SR)), (MemoryLuns, [])]
)
@virtual
async def test_a_lun_that_stays_connected_after_a_failed_plug_is_reported(
    luns: type[MemoryLuns], expected: list[tuple[Cleanup, bool]]
) -> None:
    host = san_host(luns=luns)
    with pytest.raises(SrBackendFailure, match="not the SR"):
        await host.storage.attach(SAN, is_new=False)
    assert await reports_within(host.groups.cleanups) == expected


@virtual
async def test_a_lun_that_stays_connected_after_a_refused_destroy_is_reported() -> None:
    host = san_host()
    await host.storage.attach(SAN, is_new=True)
    await host.create()
    await host.storage.detach(SAN, is_final=False)
    host.luns = BusyLuns(host.initiator)
    host.restart_agent()
    with pytest.raises(SrNotEmpty):
        await host.storage.detach(SAN, is_final=True)
    assert await reports_within(host.groups.cleanups) == overdue(CleanupKind.DISCONNECT_SR)


@virtual
async def test_write_access_that_cannot_be_given_up_is_reported() -> None:
    host = san_host(lvm=FullRunDirectory)
    await host.storage.attach(SAN, is_new=True)
    name = await host.create()
    # The volume is active but not held, as after a guest has switched to its overlay.
    await host.lvm.activate(await host.groups.group(SAN), [name])
    await host.storage.shrink(SAN, name)
    assert await reports_within(host.groups.cleanups) == overdue(CleanupKind.END_WRITES)


@pytest.mark.skipif(not CAN_MOUNT, reason="nothing can be mounted here")
async def test_a_share_that_stays_mounted_after_an_unplug_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_nfs_mount(tmp_path / "server", monkeypatch)
    (tmp_path / "server" / tmp_path.name).mkdir(parents=True)
    config = {"server": "nas", "serverpath": f"/{tmp_path.name}"}
    sr = replace(SAN, type="nfs", device_config=config)
    hypervisor, directory = SimulatedHypervisor(SimulatedFabric(), "host"), Path(sr.location)
    runner = runner_on(hypervisor, SimulatedStorage({}, "host"))
    await NfsMounts().plug(sr)
    try:
        with (directory / "busy").open("w"):
            result = await runner.run(pending_for(DetachStorage(storage=sr)))
    finally:
        unmount(directory)
        directory.rmdir()  # noqa: ASYNC240
    assert isinstance(result, CommandSucceeded)
    assert await next_report(hypervisor.cleanups) == ("disconnect_sr", True)


class UnreachableStorage(SimulatedStorage):
    """Storage whose disks cannot be emptied. The error counts the attempts."""

    attempts = 0

    async def empty(self, disk: DiskSpec, control: CommandControl) -> ImageOptions:
        self.attempts += 1
        raise OSError(errno.EIO, f"attempt {self.attempts}")


@virtual
async def test_a_failed_import_that_cannot_be_discarded_is_reported(tmp_path: Path) -> None:
    cleanups, sr = Cleanups(), replace(SAN, type="file", device_config={"location": "/disks"})
    transfers = DiskTransfers(UnreachableStorage({}, "host"), tmp_path, cleanups=cleanups)
    action = ImportDisk(storage=sr, location="disk.raw", format=RAW, size=1, content=RAW)
    with pytest.raises(OSError, match="attempt 1"):
        await transfers.run("one", action, CommandControl(lambda _: None, lambda: False), lambda: 1)
    assert await reports_within(cleanups) == overdue(CleanupKind.DISCARD_IMPORT)
