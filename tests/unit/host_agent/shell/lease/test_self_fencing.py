"""Self-fencing freezes guests, and kills them if they may block a restart or run elsewhere."""

import asyncio
import errno
import math
from collections.abc import Collection
from dataclasses import dataclass, replace

import pytest

from host_agent.core.control.lease import LeaseGuard
from host_agent.shell.lease.self_fencing import AGENT_TIMEOUT_S, SelfFencing
from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from shared.protocol.fencing_exemptions import UnboundGuests
from shared.protocol.messages import GuestsThawed, LeaseGranted
from tests.support.agents import VM, domain
from vmpool.simulator.world.virtual_time import run_virtual

NOW = 1_000.0
GUARD = LeaseGuard(host="a", lease_s=3.5, fence_s=1.5, grace_s=67.0, run_until=0.0, host_epoch=0)
RECENTLY, LONG_AGO = NOW - 60.0, NOW - 80.0


@dataclass(frozen=True)
class Case:
    responding_since: dict[str, float]
    is_killed: bool
    heartbeat_worked_at: float = -math.inf
    no_peer_had_lease_at: float = -math.inf
    share_with_heartbeat: str = ""


CASES = {
    "no shared storage responds": Case({}, is_killed=False),
    "the heartbeat works": Case({"/pool": LONG_AGO}, is_killed=False, heartbeat_worked_at=NOW),
    "the heartbeat fails": Case({"/pool": LONG_AGO}, is_killed=True, heartbeat_worked_at=LONG_AGO),
    "other storage responds": Case({"/other": LONG_AGO}, is_killed=True, heartbeat_worked_at=NOW),
    "other storage has just returned": Case({"/other": RECENTLY}, is_killed=False),
    "no peer has a lease": Case({"/other": LONG_AGO}, is_killed=False, no_peer_had_lease_at=NOW),
    "the timeout has just ended": Case({"/other": NOW - GUARD.tolerated_outage_s}, is_killed=True),
    "the share has a heartbeat": Case({"/a": LONG_AGO}, is_killed=False, share_with_heartbeat="/a"),
    "only one share has a heartbeat": Case(
        {"/a": LONG_AGO, "/b": LONG_AGO}, is_killed=True, share_with_heartbeat="/a"
    ),
}


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
async def test_a_frozen_guest_is_killed_only_if_its_storage_responds_without_a_heartbeat(
    case: Case,
) -> None:
    hypervisor = SimulatedHypervisor(SimulatedFabric(), "a")
    await hypervisor.start(domain(), paused=False)
    fencing = SelfFencing(
        hypervisor,
        responding_storage=lambda vms: dict.fromkeys(vms, case.responding_since),
        heartbeat_directory="/pool/storage",
    )
    fencing.heartbeat_worked_at = case.heartbeat_worked_at
    fencing.no_peer_had_lease_at = case.no_peer_had_lease_at
    fencing.share_heartbeats.worked_at[case.share_with_heartbeat] = NOW

    await fencing.fence(GUARD, NOW)

    assert fencing.unreported_kills == ([VM] if case.is_killed else [])
    assert await hypervisor.frozen_guests() == (() if case.is_killed else (VM,))


async def test_guests_are_killed_instead_of_frozen_while_the_machine_shuts_down() -> None:
    hypervisor = SimulatedHypervisor(SimulatedFabric(), "a")
    await hypervisor.start(domain(), paused=False)
    fencing = SelfFencing(hypervisor, responding_storage=lambda _: {}, heartbeat_directory="")
    await fencing.fence(GUARD, NOW)

    fencing.is_freezing_enabled = False
    await fencing.fence(GUARD, NOW)

    assert fencing.unreported_kills == [VM]
    assert fencing.watchdog_kill_at(GUARD, NOW) == -math.inf


UNBOUND, LATE = "22222222-2222-2222-2222-222222222222", "33333333-3333-3333-3333-333333333333"
SPARING = replace(GUARD, unbound=UnboundGuests(vms=(UNBOUND,)))


class Host(SimulatedHypervisor):
    """A host with a bound and an unbound guest. A guest in `stubborn` resists one freeze or kill."""

    def __init__(self) -> None:
        self.fabric, self.stubborn = SimulatedFabric(), set[str]()
        super().__init__(self.fabric, "a")
        self.fencing = SelfFencing(self, responding_storage=lambda _: {}, heartbeat_directory="")

    async def boot(self, *vms: str) -> Host:
        for vm in vms or (VM, UNBOUND):
            await self.start(domain(vm), paused=False)
        return self

    async def freeze_guests(self, unbound: UnboundGuests) -> tuple[str, ...]:
        return await super().freeze_guests(UnboundGuests(vms=(*unbound.vms, *self.stubborn)))

    async def destroy_frozen(self, vm_uuids: Collection[str]) -> tuple[str, ...]:
        missed, self.stubborn = self.stubborn, set()
        return await super().destroy_frozen(set(vm_uuids) - missed)

    def running(self) -> list[str]:
        return [guest.vm_uuid for guest in self.fabric.running_guests()]


def grant(*, host_epoch: int = 0, may_thaw: bool = True) -> LeaseGranted:
    return LeaseGranted(term=1, lease_s=3.5, fence_s=1.5, host_epoch=host_epoch, may_thaw=may_thaw)


@pytest.mark.parametrize("frozen", [(), (LATE,)])
async def test_a_bound_guest_that_cannot_be_frozen_is_killed(frozen: tuple[str, ...]) -> None:
    host = await Host().boot(VM, UNBOUND, *frozen)
    host.stubborn = {VM}
    await host.fencing.fence(SPARING, NOW)
    assert (host.running(), host.fencing.unreported_kills) == ([UNBOUND], [VM])
    assert await host.frozen_guests() == frozen


async def test_a_thaw_reports_the_time_since_the_first_freeze_of_this_outage() -> None:
    host = await Host().boot()
    for began in (0.0, 2_000.0):
        await host.fencing.fence(replace(SPARING, run_until=began), began + 1.0)
        if not began:
            await host.boot(LATE)
        await host.fencing.fence(replace(SPARING, run_until=began + 5.0), began + 6.0)
        await host.fencing.thaw(began + 10.5)
        assert not host.fencing.may_have_frozen_guests
    assert [*host.fencing.unreported_thaws] == [
        GuestsThawed(vm_uuids=(VM, LATE), frozen_s=10.0)
    ] * 2


@pytest.mark.parametrize(("now", "frozen_s"), [(NOW, NOW + 0.5), (-NOW, 1.0)])
async def test_a_new_agent_finds_the_frozen_guests(now: float, frozen_s: float) -> None:
    host = await Host().boot()
    await host.fencing.find_frozen_guests(GUARD, now)
    assert not host.fencing.must_kill_before(GUARD, grant(may_thaw=False))
    await host.freeze_guests(SPARING.unbound)

    await host.fencing.find_frozen_guests(GUARD, now)

    assert host.fencing.must_kill_before(GUARD, grant(may_thaw=False))
    assert not host.fencing.must_kill_before(GUARD, grant())
    await host.fencing.thaw(now + 1.0)
    assert [x.frozen_s for x in host.fencing.unreported_thaws] == [frozen_s]


@pytest.mark.parametrize("is_missed", [False, True])
async def test_a_guest_that_may_run_elsewhere_is_never_thawed(is_missed: bool) -> None:
    host = await Host().boot()
    await host.fencing.fence(SPARING, NOW)
    host.stubborn = {VM} if is_missed else set()

    await host.fencing.kill_outdated_guests(SPARING, grant(may_thaw=False))
    assert host.fencing.unreported_kills == ([] if is_missed else [VM])
    await host.fencing.thaw(NOW)

    assert (host.running(), host.fencing.unreported_kills) == ([UNBOUND], [VM])
    await host.boot(LATE)
    await host.fencing.fence(SPARING, NOW)
    await host.fencing.thaw(NOW)
    assert LATE in host.running(), "the refusal does not apply to the next outage"


def test_a_failed_kill_of_a_missed_guest_is_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail() -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    async def run() -> None:
        host = await Host().boot()
        await host.fencing.fence(SPARING, NOW)
        host.stubborn = {VM}
        await host.fencing.kill_outdated_guests(SPARING, grant(may_thaw=False))

        with monkeypatch.context() as patch:
            patch.setattr(SimulatedHypervisor, "frozen_guests", lambda _: fail())
            with pytest.raises(OSError, match="Too many"):
                await host.fencing.thaw(NOW)
        assert host.fencing.may_have_frozen_guests
        await host.fencing.thaw(NOW)

        assert (host.running(), host.fencing.unreported_kills) == ([UNBOUND], [VM])

    run_virtual(run())


@pytest.mark.parametrize("host_epoch", [0, 1])
async def test_running_guests_are_outdated_only_if_the_host_was_declared_dead(
    host_epoch: int,
) -> None:
    host = await Host().boot()
    assert host.fencing.must_kill_before(SPARING, grant(host_epoch=host_epoch)) is bool(host_epoch)
    await host.fencing.kill_outdated_guests(SPARING, grant(host_epoch=host_epoch))
    assert host.fencing.unreported_kills == [VM] * host_epoch
    assert UNBOUND in host.running()


async def test_a_frozen_guest_is_killed_in_a_failover_even_if_it_is_no_longer_bound() -> None:
    host = await Host().boot()
    await host.fencing.fence(GUARD, NOW)
    await host.fencing.fence(replace(SPARING, must_kill=True), NOW)
    assert host.fencing.unreported_kills == [VM, UNBOUND]
    assert not host.fencing.may_have_frozen_guests


def test_the_watchdog_may_freeze_only_without_a_lease_and_the_agent_expects_that() -> None:
    fencing, guard = Host().fencing, replace(GUARD, valid_until=10.0, run_until=100.0)
    assert fencing.watchdog_kill_at(guard, 9.0) == -math.inf
    assert fencing.watchdog_kill_at(guard, 10.0) == 10.0 + AGENT_TIMEOUT_S
    assert not fencing.may_have_frozen_guests
    fencing.watchdog_kill_at(guard, guard.fence_at - AGENT_TIMEOUT_S)
    fencing.watchdog_kill_at(guard, 10.0)
    assert fencing.may_have_frozen_guests


async def test_a_kill_and_a_thaw_wake_the_reporter() -> None:
    host = await Host().boot()
    await host.fencing.fence(GUARD, NOW)
    for change in (host.fencing.thaw(NOW), host.fencing.fence(replace(GUARD, must_kill=True), NOW)):
        waiting = asyncio.create_task(host.fencing.changed.wait())
        await asyncio.sleep(0)
        await change
        await asyncio.wait_for(waiting, 60.0)


async def test_a_failed_kill_of_a_guest_that_cannot_be_frozen_is_repeated() -> None:
    async def fail(*_arguments: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    host = await Host().boot(VM, LATE)
    host.stubborn = {VM}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SimulatedHypervisor, "destroy_all_fast", fail)
        with pytest.raises(OSError, match="Too many"):
            await host.fencing.fence(GUARD, NOW)
    await host.fencing.fence(GUARD, NOW)
    assert (host.running(), host.fencing.unreported_kills) == ([], [VM])
