"""An offline merge writes only while its host has a lease, and only to images that the pool knows."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import Any, Final

import pytest
from msgspec import structs

from host_agent.shell.commands.merges import DELAY_S_MAX
from host_agent.shell.ports.hypervisor import MergeDisk
from host_agent.shell.ports.storage import MergeWrite
from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from host_agent.shell.simulated.storage import SimulatedStorage
from shared.images.control import Cancelled, CommandControl
from shared.protocol.messages import CommandFailed
from shared.protocol.storage import DiskSpec, MergeImages, StorageConfig, StorageObservation
from shared.storage.disk_names import boot_image
from shared.xenapi.errors import SrBackendFailure, SrFull
from tests.contract.storage.chains import a_chain, overlay
from tests.contract.storage.srs import calm
from tests.support.commands import host_on, pending_for, runner_for
from vmpool.simulator.world.virtual_time import virtual

SR: Final = StorageConfig(sr_uuid="sr", type="file", device_config={"location": "/sr"})


class WatchedStorage(SimulatedStorage):
    """Records the claims, and the lease that a merge is given. `on_merge` runs as a merge begins."""

    def __init__(self) -> None:
        super().__init__({}, "host1")
        self.claims: list[object] = []
        self.leases_s, self.is_full = list[float](), False
        self.on_merge: Callable[[], object] = lambda: None

    @asynccontextmanager
    async def claim_space(
        self, storage: StorageConfig, write: Any, control: CommandControl
    ) -> AsyncIterator[CommandControl]:
        self.claims.append(write)
        if self.is_full:
            raise SrFull("1", "0")
        async with super().claim_space(storage, write, control) as guarded:
            yield guarded

    async def merge(
        self,
        storage: StorageConfig,
        merge: MergeImages,
        control: CommandControl,
        lease_left_s: Callable[[], float],
    ) -> StorageObservation:
        self.on_merge()
        self.leases_s.append(lease_left_s())
        control.on_progress(0.25)
        return await super().merge(storage, merge, control, lease_left_s)


class Guests(SimulatedHypervisor):
    """Records the block jobs, each with whether it was cancelled, and fails them."""

    def __init__(self) -> None:
        super().__init__(SimulatedFabric(), "host1")
        self.jobs: list[tuple[object, ...]] = []

    async def run_disk_job(self, *arguments: Any) -> None:
        self.jobs.append((*arguments[:-1], arguments[-1].is_cancelled()))
        raise Cancelled


@dataclass
class Host:
    storage: WatchedStorage = field(default_factory=WatchedStorage)
    lease_left_s: float = 0.5
    lease_losses: int = 0
    hypervisor: Guests = field(default_factory=Guests)
    shares: list[object] = field(default_factory=list)

    async def create_chain(self) -> MergeImages:
        await self.storage.attach(SR, is_new=True)
        return await a_chain(self.storage, SR, has_data=False)

    async def run(
        self, merge: MergeImages, *, is_cancelled: bool = False, is_resumed: bool = False
    ) -> str:
        """Run the command, and return its error code, or "" after a success."""
        host = replace(
            host_on(self.hypervisor, self.storage),
            lease_left_s=lambda: self.lease_left_s,
            lease_losses=lambda: self.lease_losses,
            on_progress=lambda _command, share: self.shares.append(share),
        )
        pending = replace(pending_for(merge), is_resumed=is_resumed)
        if is_cancelled:
            self.storage.on_merge = pending.cancel
        outcome = await runner_for(host).run(pending)
        return outcome.code if isinstance(outcome, CommandFailed) else ""

    async def is_merged(self, merge: MergeImages) -> bool:
        disks = (await self.storage.scan(SR)).disks
        return next(x.backing for x in disks if x.location == merge.above) == merge.base


@pytest.mark.parametrize("is_pull", [False, True])
@virtual
async def test_a_merge_claims_its_images_and_is_given_the_rest_of_the_lease(is_pull: bool) -> None:
    merge = await (host := Host()).create_chain()
    sibling = await overlay(host.storage, SR, merge.top)
    merge = structs.replace(merge, siblings=(sibling,), is_pull=is_pull)
    host.storage.claims.clear()

    assert await host.run(merge) == ""

    assert await host.is_merged(merge)
    assert host.storage.leases_s == [host.lease_left_s]
    assert host.shares == [0.25]
    exclusive = (merge.above, merge.target, sibling)
    assert host.storage.claims == [
        MergeWrite(above=merge.above, source=merge.top, target=merge.target, exclusive=exclusive)
    ]


@pytest.mark.parametrize("has_begun", [False, True])
@pytest.mark.parametrize("loss", [("lease_left_s", 0.0), ("lease_losses", 1)], ids=lambda x: x[0])
@virtual
async def test_a_merge_stops_when_the_lease_is_lost_even_if_a_new_one_has_come(
    loss: tuple[str, float], has_begun: bool
) -> None:
    merge = await (host := Host()).create_chain()
    host.storage.on_merge = lambda: setattr(host, *loss)
    if not has_begun:
        setattr(host, *loss)

    assert await host.run(merge) == "HOST_NOT_LIVE"

    assert not await host.is_merged(merge)
    assert host.storage.leases_s == ([0.0] if has_begun else [])


@pytest.mark.parametrize("error", [SrBackendFailure("-9", "", ""), OSError()], ids=repr)
@virtual
async def test_the_error_of_a_killed_tool_is_reported_as_a_lost_lease(error: Exception) -> None:
    merge = await (host := Host()).create_chain()

    def fail() -> None:
        host.lease_left_s = 0.0
        raise error

    host.storage.on_merge = fail
    assert await host.run(merge) == "HOST_NOT_LIVE"


@pytest.mark.parametrize("has_begun", [False, True])
@virtual
async def test_a_cancelled_merge_does_not_wait_for_its_delay(has_begun: bool) -> None:
    merge, loop = await (host := Host()).create_chain(), asyncio.get_running_loop()
    pending, began = pending_for(structs.replace(merge, delay_s=DELAY_S_MAX)), loop.time()
    if has_begun:
        loop.call_later(0.5, pending.cancel)
    else:
        pending.cancel()
    await runner_for(host_on(host.hypervisor, host.storage)).run(pending)
    assert loop.time() - began < 1.0
    assert not await host.is_merged(merge)


@virtual
async def test_a_leftover_boot_overlay_does_not_prevent_a_merge() -> None:
    merge = await (host := Host()).create_chain()
    name, top = boot_image(merge.top), merge.top
    spec = DiskSpec(storage=SR, name=name, size=1 << 20, source=top, source_storage=SR, base=top)
    await host.storage.create_disks((spec,), calm())
    assert await host.run(merge) == ""


@virtual
async def test_a_cancelled_merge_stops() -> None:
    merge = await (host := Host()).create_chain()
    assert await host.run(merge, is_cancelled=True) == "TASK_CANCELLED"
    assert not await host.is_merged(merge)


@pytest.mark.parametrize("is_pull", [False, True])
@virtual
async def test_only_a_pull_may_run_while_an_unknown_image_depends_on_the_base(
    is_pull: bool,
) -> None:
    merge = structs.replace(await (host := Host()).create_chain(), is_pull=is_pull)
    await overlay(host.storage, SR, merge.base)
    assert await host.run(merge) == ("" if is_pull else "SR_BACKEND_FAILURE")
    assert await host.is_merged(merge) is is_pull


@pytest.mark.parametrize("delay_s", [0.0, 2.0, 3_600.0])
@virtual
async def test_a_merge_waits_for_its_delay_up_to_a_limit(delay_s: float) -> None:
    merge, now = await (host := Host()).create_chain(), asyncio.get_running_loop().time
    began = now()
    assert await host.run(structs.replace(merge, delay_s=delay_s)) == ""
    assert now() - began == pytest.approx(min(delay_s, DELAY_S_MAX), abs=0.5)


@pytest.mark.parametrize(
    ("is_full", "is_resumed", "cancelled"),
    [(False, False, [False]), (True, False, []), (True, True, [True])],
)
@virtual
async def test_a_live_merge_runs_in_its_guest_and_only_under_a_space_claim(
    is_full: bool, is_resumed: bool, cancelled: list[bool]
) -> None:
    merge = await (host := Host()).create_chain()
    merge = structs.replace(merge, vm_uuid="vm", incarnation=3, device="vda")
    host.storage.claims, host.storage.is_full = [], is_full

    assert await host.run(merge, is_resumed=is_resumed) == (
        "SR_FULL" if is_full else "TASK_CANCELLED"
    )

    job = MergeDisk(device="vda", top=merge.top, base=merge.base, is_pull=False)
    assert host.hypervisor.jobs == [("vm", 3, job, x) for x in cancelled]
    assert host.storage.claims == [
        MergeWrite(above=merge.above, source=merge.top, target=merge.base)
    ]
