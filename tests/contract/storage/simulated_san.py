"""A host with a volume group on the simulator's SAN."""

from dataclasses import dataclass
from typing import Final

from host_agent.shell.storage.lvm.driver import LvmStorage
from host_agent.shell.storage.lvm.volume_groups import VolumeGroups
from host_agent.shell.storage.router import StorageRouter
from shared.storage.sr_types import SrDriver
from tests.contract.storage.lun_hosts import SR
from tests.support.volume_groups import MIB, CheckingCoordinator, GroupHost
from vmpool.simulator.memory.lvm import MemoryVolumeImages
from vmpool.simulator.memory.san import Initiator, MemorySan

SCSI_ID: Final = SR.device_config["SCSIid"]


def memory_san() -> MemorySan:
    san = MemorySan({})
    san.add_lun(SCSI_ID).size = 512 * MIB
    return san


@dataclass(kw_only=True)
class MemoryGroupHost(GroupHost):
    initiator: Initiator

    def restart_agent(self) -> None:
        self.coordinator = CheckingCoordinator(self.luns, self.lvm)
        self.groups = VolumeGroups(self.lvm, self.luns, self.coordinator)
        images = MemoryVolumeImages(self.initiator)
        self.storage = StorageRouter({SrDriver.LVM: lambda x: LvmStorage(self.groups, images, x)})

    async def io(self, name: str, *commands: str) -> None:
        """Activate the disk as for these commands. Simulated images have no bytes to compare."""
        writes = any(command.startswith("write") for command in commands)
        async with self.storage.activate(self.sr, {name: writes}):
            pass
