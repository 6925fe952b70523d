"""A live snapshot that fails after the event log has recorded the overlay."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Final

import anyio
import pytest

from host_agent.shell.commands.live_snapshots import (
    SWITCH_RETRY_DELAY_S,
    SWITCH_TIMEOUT_S,
    snapshot_live,
)
from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from host_agent.shell.simulated.storage import SimulatedStorage
from shared.images.control import CommandControl
from shared.protocol.storage import DiskConfig, DiskSpec, SnapshotLiveDisks, StorageConfig
from shared.storage.sr_types import LVM_HBA
from shared.xenapi.errors import HostNotLive, SrBackendFailure, TaskCancelled
from tests.contract.hypervisors import config
from tests.support.cleanups import next_report
from tests.support.commands import pending_for, runner_on
from vmpool.simulator.world.virtual_time import virtual

SR: Final = StorageConfig(sr_uuid="sr", type=LVM_HBA)
BASE: Final = DiskConfig(device="vda", source="/dev/sr/base", storage=SR)
OVERLAY: Final = DiskConfig(device="vda", source="/dev/sr/top", layers=("base",), storage=SR)
FAILOVER_S: Final = 180.0


class FailingSan(SimulatedStorage):
    """Storage that activates no volume during its first `outage_s` seconds."""

    def __init__(self, outage_s: float) -> None:
        super().__init__({}, "host")
        self._is_back_at = anyio.current_time() + outage_s

    @asynccontextmanager
    async def activate(
        self, storage: StorageConfig, volumes: Mapping[str, bool], *, is_exclusive: bool = False
    ) -> AsyncIterator[None]:
        if anyio.current_time() < self._is_back_at:
            raise SrBackendFailure("", "", "no path works")
        yield


async def failed_snapshot(
    outage_s: float, *, is_running: bool = True, is_cancelled: bool = False
) -> tuple[list[str], float]:
    """Return the images that the guest writes to after the snapshot, and the command's duration."""
    hypervisor, guest = SimulatedHypervisor(SimulatedFabric(), "host"), config(disks=(BASE,))
    if is_running:
        await hypervisor.start(guest, paused=False)
    action = SnapshotLiveDisks(vm_uuid=guest.vm_uuid, incarnation=1, overlays=(OVERLAY,), specs=())
    started_at = anyio.current_time()
    control = CommandControl(
        lambda _: None, lambda: is_cancelled and anyio.current_time() > started_at
    )
    with pytest.raises(SrBackendFailure, match="no path works"):
        await snapshot_live(FailingSan(outage_s), hypervisor, action, control)
    duration_s, seen = anyio.current_time() - started_at, await hypervisor.observe(guest.vm_uuid)
    return [disk.source for disk in (seen and seen.disks) or ()], duration_s


@virtual
async def test_the_guest_switches_to_its_overlay_after_a_controller_failover() -> None:
    assert (await failed_snapshot(FAILOVER_S))[0] == [OVERLAY.source]


@virtual
async def test_the_retries_end_with_a_timeout_a_cancellation_or_the_guest() -> None:
    sources, duration_s = await failed_snapshot(2 * SWITCH_TIMEOUT_S)
    assert sources == [BASE.source]
    assert duration_s < SWITCH_TIMEOUT_S + 2 * SWITCH_RETRY_DELAY_S
    for ending in ({"is_cancelled": True}, {"is_running": False}):
        assert (await failed_snapshot(FAILOVER_S, **ending))[1] < 2 * SWITCH_RETRY_DELAY_S


@virtual
async def test_a_guest_that_was_not_switched_is_reported_until_it_stops() -> None:
    hypervisor, guest = SimulatedHypervisor(SimulatedFabric(), "host"), config(disks=(BASE,))
    await hypervisor.start(guest, paused=False)
    action = SnapshotLiveDisks(vm_uuid=guest.vm_uuid, incarnation=1, overlays=(OVERLAY,), specs=())
    control = CommandControl(lambda _: None, lambda: False)
    with pytest.raises(SrBackendFailure):
        await snapshot_live(FailingSan(2 * SWITCH_TIMEOUT_S), hypervisor, action, control)
    assert await next_report(hypervisor.cleanups) == ("switch_disks", True)
    await hypervisor.destroy(guest.vm_uuid, 1)
    assert await next_report(hypervisor.cleanups) == ("switch_disks", False)


@virtual
async def test_a_guest_whose_snapshot_is_refused_without_a_lease_is_reported() -> None:
    hypervisor, guest = SimulatedHypervisor(SimulatedFabric(), "host"), config(disks=(BASE,))
    await hypervisor.start(guest, paused=False)
    action = SnapshotLiveDisks(vm_uuid=guest.vm_uuid, incarnation=1, overlays=(OVERLAY,), specs=())
    await runner_on(hypervisor, FailingSan(0)).refuse(pending_for(action), HostNotLive())
    assert await next_report(hypervisor.cleanups) == ("switch_disks", True)


@virtual
async def test_a_cancelled_checkpoint_deletes_the_images_of_an_earlier_agent() -> None:
    hypervisor, storage = SimulatedHypervisor(SimulatedFabric(), "host"), FailingSan(0)
    disk, memory = (DiskSpec(storage=SR, name=x, size=1, format="raw") for x in ("disk", "memory"))
    await storage.attach(SR, is_new=True)
    await storage.create_disks((disk, memory), CommandControl(lambda _: None, lambda: False))
    action = SnapshotLiveDisks(
        vm_uuid="vm", incarnation=1, overlays=(OVERLAY,), specs=(disk,), memory=memory
    )
    cancelled = CommandControl(lambda _: None, lambda: True)
    with pytest.raises(TaskCancelled):
        await snapshot_live(storage, hypervisor, action, cancelled, is_resumed=True)
    assert [await storage.has_all((x,)) for x in (disk, memory)] == [False, False]
