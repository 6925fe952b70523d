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
from tests.contract.storage.test_lvm import (
    check_cleanup_after_failure,
    check_idempotence,
    check_snapshot_size,
    check_snapshot_without_space,
    check_volume_in_use_elsewhere,
)
from tests.contract.storage.test_machine_luns import SR, check_preemption
from tests.support.volume_groups import MIB, CheckingCoordinator, GroupHost
from vmpool.simulator.memory import lvm
from vmpool.simulator.memory.luns import MemoryLuns
from vmpool.simulator.memory.lvm import MemoryLvm, MemoryVolumeImages
from vmpool.simulator.memory.san import PORTALS, Initiator, MemorySan

SCSI_ID: Final = SR.device_config["SCSIid"]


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
        await self.luns.connect(SR)
        await self.luns.register(SR, key)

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
    await check_preemption(hosts)


@pytest.mark.parametrize(
    "contract",
    [
        lambda host: check_idempotence(host, "qcow2"),
        lambda host: check_idempotence(host, "raw"),
        check_snapshot_size,
        check_snapshot_without_space,
        check_cleanup_after_failure,
        check_volume_in_use_elsewhere,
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
