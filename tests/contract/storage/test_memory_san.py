"""The simulator's SAN passes the contract tests of real LUNs and LVM that need no real bytes."""

import uuid
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final

import pytest

from host_agent.shell.storage.lvm.driver import LvmStorage
from host_agent.shell.storage.lvm.volume_groups import VolumeGroups
from host_agent.shell.storage.router import StorageRouter
from shared.protocol.storage import StorageConfig
from shared.storage.sr_types import SrDriver
from tests.contract.storage import test_lvm, test_machine_luns
from tests.support.volume_groups import MIB, CheckingCoordinator, GroupHost
from vmpool.simulator.memory import lvm
from vmpool.simulator.memory.luns import MemoryLuns
from vmpool.simulator.memory.lvm import MemoryLvm, MemoryVolumeImages
from vmpool.simulator.memory.san import PORTALS, Initiator, MemorySan

SCSI_ID: Final = test_machine_luns.SR.device_config["SCSIid"]


def memory_san() -> MemorySan:
    san = MemorySan({})
    san.add_lun(SCSI_ID).size = 512 * MIB
    return san


@dataclass
class MemoryLunHost:
    initiator: Initiator

    @property
    def luns(self) -> MemoryLuns:
        return MemoryLuns(self.initiator)

    async def join(self, key: int) -> None:
        await self.luns.connect(test_machine_luns.SR)
        await self.luns.register(test_machine_luns.SR, key)

    def writable_paths(self) -> int:
        return len(PORTALS) * self.initiator.san.luns[SCSI_ID].accepts(self.initiator.name)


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


async def test_a_preempted_host_writes_again_only_with_a_new_key() -> None:
    san = memory_san()
    hosts: Any = tuple(MemoryLunHost(san.add_host(name)) for name in ("first", "second"))
    await test_machine_luns.test_a_preempted_host_writes_again_only_with_a_new_key(hosts)


@pytest.mark.parametrize(
    "contract",
    [
        lambda host: test_lvm.test_every_operation_is_idempotent(host, "qcow2"),
        lambda host: test_lvm.test_every_operation_is_idempotent(host, "raw"),
        test_lvm.test_a_snapshot_occupies_only_what_the_disk_holds,
        test_lvm.test_a_snapshot_that_does_not_fit_names_its_size_and_leaves_nothing,
        test_lvm.test_nothing_is_left_after_a_failure_or_a_cancellation,
        test_lvm.test_a_volume_that_another_host_uses_is_not_changed,
    ],
)
async def test_the_lvm_driver_behaves_as_on_a_real_volume_group(
    contract: Callable[[GroupHost], Awaitable[None]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lvm, "CHANGE_DELAY_S", 0.0)
    monkeypatch.setattr(lvm, "COPY_DELAY_S", 0.0)
    initiator = memory_san().add_host("host")
    sr = StorageConfig(sr_uuid=str(uuid.uuid4()), type="lvmohba", device_config={"SCSIid": SCSI_ID})
    host = MemoryGroupHost(sr, MemoryLvm(initiator), MemoryLuns(initiator), initiator=initiator)
    await host.storage.attach(sr, is_new=True)

    await contract(host)

    assert not await host.storage.deactivate_idle()
