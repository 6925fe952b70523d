"""The sweep of idle volumes, and the holds for guests that are about to arrive."""

from collections import Counter
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Final

import anyio

from host_agent.shell.ports.cleanups import Cleanups
from host_agent.shell.simulated.storage import SimulatedStorage
from host_agent.shell.storage.guest_volumes import (
    ARRIVAL_CHECK_INTERVAL_S,
    ARRIVAL_CHECKS_MISSED_MAX,
    FIRST_SWEEP_DELAY_S,
    SWEEP_INTERVAL_S_MAX,
    GuestVolumes,
)
from shared.protocol.migration import IncomingVmPermit
from shared.protocol.storage import DiskConfig, StorageConfig
from shared.storage.sr_types import LVM_HBA
from tests.support.cleanups import next_report
from vmpool.simulator.world.virtual_time import virtual

SR: Final = StorageConfig(sr_uuid="sr", type=LVM_HBA)
DISK: Final = DiskConfig(device="vda", source="/dev/sr/top", layers=("base",), storage=SR)
EXPIRY_S: Final = ARRIVAL_CHECK_INTERVAL_S * ARRIVAL_CHECKS_MISSED_MAX + 1


class Host(SimulatedStorage):
    """The mappings of one host, and the leader's permits for it."""

    def __init__(self) -> None:
        super().__init__({}, "host")
        self.mapped: dict[str, bool] = {}
        self.opened, self._held = set[str](), Counter[str]()
        self.permits: tuple[IncomingVmPermit, ...] = ()
        self.cleanups, self.is_failing = Cleanups(), False
        self.volumes = GuestVolumes(self, self.cleanups)

    @asynccontextmanager
    async def activate(
        self, storage: StorageConfig, volumes: Mapping[str, bool], *, is_exclusive: bool = False
    ) -> AsyncIterator[None]:
        self.mapped |= volumes
        self._held.update(volumes.keys())
        yield
        self._held.subtract(volumes.keys())

    async def deactivate_idle(self) -> bool:
        if self.is_failing:
            raise OSError("device-mapper does not respond")
        self.mapped = {x: w for x, w in self.mapped.items() if self._held[x] or x in self.opened}
        return bool(self.mapped)

    async def query_arrivals(self, _vm_uuid: str) -> tuple[IncomingVmPermit, ...]:
        return self.permits


@asynccontextmanager
async def running_host() -> AsyncIterator[Host]:
    host = Host()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(host.volumes.sweep_idle)
        tasks.start_soon(host.volumes.expire_arrivals, host.query_arrivals)
        yield host
        tasks.cancel_scope.cancel()


@virtual
async def test_a_volume_of_an_earlier_agent_is_deactivated_once_it_is_closed() -> None:
    async with running_host() as host:
        host.mapped, host.opened = {"idle": True, "queued": True}, {"queued"}
        await anyio.sleep(FIRST_SWEEP_DELAY_S + 600)
        assert list(host.mapped) == ["queued"]
        host.opened.clear()  # No event announces that the last write has ended.
        await anyio.sleep(2 * SWEEP_INTERVAL_S_MAX)
        assert host.mapped == {}


@virtual
async def test_the_volumes_of_an_incoming_guest_are_held_while_the_leader_expects_it() -> None:
    async with running_host() as host:
        host.permits = (IncomingVmPermit(vm_uuid="vm", source="other"),)
        await host.volumes.expect("vm", (DISK,))
        await anyio.sleep(600)
        assert host.mapped == {"top": True, "base": False}
        host.permits = ()
        await anyio.sleep(EXPIRY_S)
        assert host.mapped == {}


@virtual
async def test_a_repeated_activation_is_released_by_one_deletion_of_the_new_disk() -> None:
    async with running_host() as host:
        await anyio.sleep(FIRST_SWEEP_DELAY_S + 1)
        await host.volumes.expect("vm", (DISK,))
        await host.volumes.expect("vm", (DISK,))
        await host.volumes.abandon_arrival(DISK.location)
        await anyio.sleep(0.01)
        assert host.mapped == {}


@virtual
async def test_a_sweep_that_keeps_failing_is_reported() -> None:
    async with running_host() as host:
        for is_failing in (True, False):
            host.is_failing = is_failing
            assert await next_report(host.cleanups) == ("release_volumes", is_failing)
