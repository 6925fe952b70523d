"""The simulator's SAN passes the contract tests of real LUNs and LVM that need no real bytes."""

import uuid
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import pytest

from shared.protocol.storage import StorageConfig
from tests.contract.storage.lun_hosts import SR, check_preemption
from tests.contract.storage.lvm_checks import (
    check_cleanup_after_failure,
    check_idempotence,
    check_snapshot_size,
    check_snapshot_without_space,
    check_volume_in_use_elsewhere,
)
from tests.contract.storage.simulated_san import SCSI_ID, MemoryGroupHost, memory_san
from tests.support.volume_groups import GroupHost
from vmpool.simulator.memory import lvm
from vmpool.simulator.memory.luns import MemoryLuns
from vmpool.simulator.memory.lvm import MemoryLvm
from vmpool.simulator.memory.san import PORTALS, Initiator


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
