"""The agent's lease: timely self-fencing, failsafe, promises, and effects on commands."""

from collections.abc import Callable
from typing import Any

import anyio
import pytest
from msgspec import structs

from host_agent.core.control.journal_state import ValueStored
from host_agent.core.control.lease import PeerRequest
from host_agent.shell.commands.pending_command import PendingCommand
from host_agent.shell.lease.lease_journal import LONGEST_PROMISE, PROMISES_KEY
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from host_agent.shell.simulated.machine import SimulatedTimings
from host_agent.shell.simulated.storage import SimulatedStorage
from pool_master.core.leases.lease import LeaseTimes
from shared.protocol.codec import encode
from shared.protocol.fencing_exemptions import ALL_VMS, UnboundGuests
from shared.protocol.messages import (
    OTHER_BOOT,
    CommandFailed,
    CommandSucceeded,
    DomainChange,
    DomainChanged,
    StartDomain,
)
from shared.protocol.migration import IncomingVmPermit
from shared.protocol.storage import StorageConfig
from tests.contract.storage.chains import a_chain
from tests.support.agents import (
    FENCE_S,
    HOST,
    LEASE_S,
    START,
    VM,
    AgentTestBed,
    agent_test_bed,
    bodies,
    command,
    domain,
    host_uuid,
    pool_of,
    seconds_until_fenced,
)
from tests.support.commands import runner_on
from vmpool.simulator.memory.journal import MemoryJournal, MemoryJournalDisk, open_memory_journal
from vmpool.simulator.world.virtual_time import virtual

pytestmark = pytest.mark.usefixtures("internal_errors")


@virtual
async def test_an_isolated_host_kills_its_guests_in_time() -> None:
    async with pool_of(3) as pool:
        pool.isolate(1)
        # Cut between two requests: the last lease was asked for at most a heartbeat before.
        assert LEASE_S - 1.0 <= await seconds_until_fenced(pool) < LEASE_S + FENCE_S * 2 / 3
        assert pool.watchdogs[1].kills == 0
        pool.reconnect()
        await anyio.sleep(10.0)
        changes = bodies(await pool.leader.reports(), DomainChanged)
        assert [change.change for change in changes] == [DomainChange.FENCED]
        assert changes[0].observation.incarnation == 1


@virtual
async def test_an_offline_merge_may_write_only_until_its_host_must_self_fence(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    leases: list[Callable[[], float]] = []

    async def merge_forever(*arguments: Any) -> None:
        leases.append(arguments[-1])
        await anyio.sleep_forever()

    monkeypatch.setattr(SimulatedStorage, "merge", merge_forever)
    async with pool_of(3) as pool:
        storage = SimulatedStorage(pool.storage, "host1")
        sr = StorageConfig(sr_uuid="sr", type="file", device_config={"location": "/sr"})
        await storage.attach(sr, is_new=True)
        merge = await a_chain(storage, sr, has_data=False)
        await pool.leader.send(HOST, command("merge", merge, vm_uuid="", incarnation=0))
        await anyio.sleep(2.0)
        pool.isolate(1)
        left_s = leases[0]()

        assert left_s == pytest.approx(await seconds_until_fenced(pool), abs=0.1)

        assert leases[0]() <= 0.0


@virtual
async def test_a_host_has_no_lease_while_its_watchdog_has_failed() -> None:
    async with pool_of(3) as pool:
        pool.watchdogs[1].is_broken = True
        await anyio.sleep(LEASE_S + FENCE_S)
        assert pool.running() == []

        pool.watchdogs[1].is_broken = False
        await anyio.sleep(10.0)
        start = StartDomain(config=domain(incarnation=2))
        await pool.leader.send(HOST, command("again", start, incarnation=2))
        assert isinstance(await pool.leader.outcome("again"), CommandSucceeded)


@virtual
async def test_an_unbound_guest_keeps_running_without_a_lease() -> None:
    async with pool_of(3) as pool:
        await told_of(pool, ALL_VMS)
        pool.isolate(1)
        await anyio.sleep(600.0)
        assert pool.running() == [VM]
        pool.reconnect()
        await anyio.sleep(10.0)
        assert pool.running() == [VM]


@virtual
async def test_the_watchdog_kills_only_the_bound_guests_of_a_frozen_agent() -> None:
    async with pool_of(3) as pool:
        await told_of(pool, ALL_VMS)
        pool.watchdogs[1]._fire()
        assert pool.running() == [VM]
        await told_of(pool)
        pool.watchdogs[1]._fire()
        assert pool.running() == []


@virtual
async def test_a_guest_ends_where_others_hold_leases_of_a_pool_that_does_not_know_its_host() -> (
    None
):
    """That pool was restored from an older backup, or has removed the host: it may start the guest elsewhere."""
    async with pool_of(3) as pool:
        await told_of(pool, ALL_VMS)
        pool.isolate(1)
        await anyio.sleep(60.0)
        assert pool.running() == [VM]
        pool.leader.peers = {uuid: to for uuid, to in pool.leader.peers.items() if uuid != HOST}
        await anyio.sleep(3.0)
        assert pool.running() == []


@virtual
async def test_a_host_that_was_declared_dead_keeps_only_guests_that_are_still_unbound() -> None:
    async with pool_of(3) as pool:
        await told_of(pool, ALL_VMS)
        pool.leader.host_epoch += 1
        await anyio.sleep(3.0)
        assert pool.running() == [VM]
        pool.leader.host_epoch += 1
        await told_of(pool)
        assert pool.running() == []


async def told_of(pool: AgentTestBed, *unbound: str) -> None:
    """Let all hosts know which guests outlive their leases."""
    known = pool.leader.unbound
    number = 1 if known is None else known.version[1] + 1
    pool.leader.unbound = UnboundGuests(version=(1, number), vms=unbound)
    await anyio.sleep(3.0)


@virtual
async def test_a_lease_is_kept_by_any_request_that_is_answered_in_its_time() -> None:
    """Each is asked beside those whose answers are lost."""
    async with pool_of(3) as pool:
        pool.network.reaches = lambda *_: False
        for _ in range(10):
            pool.leader.is_silent = True
            await anyio.sleep(LEASE_S - 1.5)
            pool.leader.is_silent = False
            await anyio.sleep(1.1)
        assert pool.running() == [VM]


@virtual
async def test_guests_survive_where_no_host_of_the_pool_has_a_lease() -> None:
    async with pool_of(3) as pool:
        pool.leader.is_silent = True
        await anyio.sleep(120.0)
        assert pool.running() == [VM]
        assert all(watchdog.kills == 0 for watchdog in pool.watchdogs.values())


@virtual
async def test_guests_stop_where_no_host_has_a_lease_but_one_does_not_answer() -> None:
    async with pool_of(3) as pool:
        pool.network.reaches = lambda _, answerer: answerer != "host3"
        pool.leader.is_silent = True
        assert await seconds_until_fenced(pool) < LEASE_S + FENCE_S * 2 / 3


@virtual
async def test_the_messaging_systems_return_fences_nobody() -> None:
    async with pool_of(3) as pool:
        for _ in range(5):
            pool.broker.stop()
            await anyio.sleep(23.7)
            pool.broker.start()
            await anyio.sleep(20.3)
        assert pool.running() == [VM]


@virtual
async def test_failsafe_ends_when_another_host_gets_a_lease() -> None:
    async with pool_of(3) as pool:
        pool.leader.is_silent = True
        await anyio.sleep(30.0)
        pool.leader.is_silent = False
        pool.leader.refused = {HOST}
        assert await seconds_until_fenced(pool) < LEASE_S + FENCE_S


@virtual
async def test_a_peer_that_vouched_starts_nothing_while_the_other_relies_on_it() -> None:
    """The leader comes back on one side: what it starts there must wait until the other side is dead."""
    async with pool_of(2) as pool:
        pool.leader.is_silent = True
        await anyio.sleep(30.0)
        assert pool.running() == [VM]
        pool.leader.is_silent = False
        pool.leader.refused = {HOST}
        again = command("elsewhere", StartDomain(config=domain(incarnation=2)), incarnation=2)
        await pool.leader.send(host_uuid(2), again)
        for _ in range(3_000):
            assert len(pool.running()) <= 1
            await anyio.sleep(0.01)
        assert [guest.host for guest in pool.fabric.running_guests()] == ["host2"]


@virtual
async def test_a_promise_outlives_the_agent_that_gave_it() -> None:
    async with agent_test_bed() as pool:
        pool.leader.peers = {host_uuid(each): f"host{each}" for each in (1, 2)}
        async with pool.agent(1):
            async with pool.agent(2):
                await anyio.sleep(2.0)
                await pool.leader.send(HOST, START)
                await pool.leader.outcome("start")
                pool.leader.is_silent = True
                await anyio.sleep(30.0)
            pool.leader.is_silent = False
            pool.leader.refused = {HOST}
            async with pool.agent(2):
                again = StartDomain(config=domain(incarnation=2))
                await pool.leader.send(host_uuid(2), command("again", again, incarnation=2))
                for _ in range(3_000):
                    assert len(pool.running()) <= 1
                    await anyio.sleep(0.01)
                assert [guest.host for guest in pool.fabric.running_guests()] == ["host2"]


@virtual
async def test_the_only_host_of_a_pool_keeps_its_guests_and_starts_nothing() -> None:
    async with pool_of(1) as pool:
        pool.leader.is_silent = True
        await anyio.sleep(60.0)
        other = "22222222-2222-2222-2222-222222222222"
        await pool.leader.send(
            HOST, command("other", StartDomain(config=domain(other)), vm_uuid=other)
        )
        outcome = await pool.leader.outcome("other", within_s=60.0)
        assert isinstance(outcome, CommandFailed)
        assert outcome.code == "HOST_NOT_LIVE"
        assert pool.running() == [VM]


@virtual
async def test_a_start_outlasts_a_gap_in_the_lease() -> None:
    async with pool_of(2) as pool:
        pool.leader.is_silent = True
        await anyio.sleep(6.2)
        other = "22222222-2222-2222-2222-222222222222"
        await pool.leader.send(
            HOST, command("other", StartDomain(config=domain(other)), vm_uuid=other)
        )
        await anyio.sleep(5.0)
        assert pool.running() == [VM]
        pool.leader.is_silent = False
        assert isinstance(await pool.leader.outcome("other", within_s=15.0), CommandSucceeded)


@virtual
async def test_a_start_that_waited_while_its_host_was_declared_dead_never_runs() -> None:
    async with pool_of(2) as pool:
        starts: list[str] = []
        pool.faults = lambda point: starts.append(point) if point == "start" else None
        pool.leader.is_silent = True
        await anyio.sleep(6.5)
        other = "22222222-2222-2222-2222-222222222222"
        await pool.leader.send(
            HOST, command("other", StartDomain(config=domain(other)), vm_uuid=other)
        )
        await anyio.sleep(5.0)
        pool.leader.host_epoch = 1
        pool.leader.is_silent = False
        await anyio.sleep(45.0)
        assert starts == []


@virtual
async def test_promises_are_released_when_the_lease_returns() -> None:
    async with pool_of(3) as pool:
        pool.leader.is_silent = True
        await anyio.sleep(30.0)
        pool.leader.is_silent = False
        await anyio.sleep(2.0)
        other = "22222222-2222-2222-2222-222222222222"
        await pool.leader.send(
            HOST, command("other", StartDomain(config=domain(other)), vm_uuid=other)
        )
        assert isinstance(await pool.leader.outcome("other", within_s=1.0), CommandSucceeded)


@virtual
async def test_a_guest_that_was_created_while_the_lease_was_lost_is_removed() -> None:
    async with agent_test_bed() as pool:
        pool.timings = SimulatedTimings(start_s=15.0)
        pool.leader.peers = {host_uuid(each): f"host{each}" for each in (1, 2)}
        async with pool.agent(1), pool.agent(2):
            await anyio.sleep(2.0)
            await pool.leader.send(HOST, START)
            await anyio.sleep(1.0)
            pool.isolate(1)
            await anyio.sleep(20.0)
            assert pool.running() == []
            pool.reconnect()
            outcome = await pool.leader.outcome("start")
            assert isinstance(outcome, CommandFailed)
            assert outcome.code == "HOST_NOT_LIVE"


@virtual
async def test_an_agent_that_restarts_keeps_the_guests_and_the_deadline_of_its_predecessor() -> (
    None
):
    async with agent_test_bed() as pool:
        pool.leader.peers = {host_uuid(each): f"host{each}" for each in (1, 2)}
        async with pool.agent(1):
            await anyio.sleep(2.0)
            await pool.leader.send(HOST, START)
            await pool.leader.outcome("start")
        await anyio.sleep(2.0)
        async with pool.agent(1):
            await anyio.sleep(20.0)
            assert pool.running() == [VM]
        pool.isolate(1)
        await anyio.sleep(3.0)
        began = anyio.current_time()
        async with pool.agent(1):
            await seconds_until_fenced(pool)
            assert anyio.current_time() - began < LEASE_S


@virtual
async def test_the_watchdog_kills_for_an_agent_that_is_gone() -> None:
    async with agent_test_bed() as pool:
        pool.leader.peers = {host_uuid(each): f"host{each}" for each in (1, 2)}
        async with pool.agent(1):
            await anyio.sleep(2.0)
            await pool.leader.send(HOST, START)
            await pool.leader.outcome("start")
        assert pool.running() == [VM]
        assert await seconds_until_fenced(pool) < LEASE_S + FENCE_S
        assert pool.watchdogs[1].kills == 1


@virtual
async def test_the_only_host_keeps_its_guests_until_it_hears_that_it_was_forgotten() -> None:
    async with pool_of(1) as pool:
        pool.leader.is_silent = True
        await anyio.sleep(120.0)
        assert pool.running() == [VM]
        pool.leader.is_silent = False
        pool.leader.refused = {HOST}
        await anyio.sleep(60.0)
        assert pool.running() == [VM]
        pool.leader.refusal = "forgotten"
        await anyio.sleep(2.0)
        assert pool.running() == []


@virtual
async def test_an_agent_answers_no_requests_until_its_boot_is_accepted() -> None:
    """It may run on a clone of the host."""
    pool = AgentTestBed()
    await pool.leader.serve()
    pool.leader.refused = {HOST}
    async with pool.agent() as agent:
        for reason in ("no_authority", OTHER_BOOT, "no_authority"):
            pool.leader.refusal = reason
            await anyio.sleep(10.0)
            assert not agent.lease.may_answer()
        pool.leader.refused = set()
        await anyio.sleep(10.0)
        assert agent.lease.may_answer()
    pool.leader.refused = {HOST}
    async with pool.agent() as agent:
        assert agent.lease.may_answer(), "a new agent of the same boot needs no new lease"


@virtual
async def test_a_former_leader_cannot_make_a_host_forgotten() -> None:
    async with pool_of(1) as pool:
        pool.leader.term = 3
        await anyio.sleep(2.0)
        pool.leader.term, pool.leader.refused, pool.leader.refusal = 2, {HOST}, "forgotten"
        await anyio.sleep(30.0)
        assert pool.running() == [VM]


@virtual
async def test_an_agent_reports_whether_it_has_a_watchdog() -> None:
    async with pool_of(1) as pool:
        assert all(request.has_watchdog for request in pool.leader.requests)
        pool.watchdogs[1].is_enabled = False
        await anyio.sleep(2.0)
        assert not pool.leader.requests[-1].has_watchdog


@virtual
async def test_an_agent_asks_about_incoming_guests_until_a_leader_responds() -> None:
    async with agent_test_bed() as pool, pool.agent() as agent:
        await anyio.sleep(2.0)
        pool.leader.arrivals = (arrival := IncomingVmPermit(vm_uuid=VM, source="10.0.0.1"),)
        assert await agent.lease.query_arrivals(VM) == (arrival,)
        pool.leader.refused = {HOST}
        assert await agent.lease.query_arrivals(VM) is None
        assert {request.arriving for request in pool.leader.requests} == {"", VM}


@virtual
async def test_a_guest_on_its_way_waits_for_the_successor_of_a_leader_that_fails() -> None:
    """Without a leader, the messaging system may say so at once, as often as it is asked."""
    async with agent_test_bed() as pool, pool.agent() as agent, anyio.create_task_group() as group:
        await anyio.sleep(2.0)
        pool.leader.refused = {HOST}
        pool.leader.arrivals = (arrival := IncomingVmPermit(vm_uuid=VM, source="10.0.0.1"),)

        async def be_elected() -> None:
            await anyio.sleep(12.0)
            pool.leader.refused = set()

        group.start_soon(be_elected)
        assert await agent.lease.query_arrivals(VM) == (arrival,)


GRACE_S = 64.0


async def starts_within(pool: AgentTestBed, seconds: float) -> bool:
    """Return whether the first host starts another guest within this time."""
    other = "22222222-2222-2222-2222-222222222222"
    await pool.leader.send(HOST, command("other", StartDomain(config=domain(other)), vm_uuid=other))
    await anyio.sleep(seconds)
    return other in pool.running()


@virtual
async def test_a_release_that_is_lost_is_repeated() -> None:
    async with pool_of(3) as pool:
        pool.leader.extra_s = GRACE_S
        await anyio.sleep(2.0)
        pool.leader.is_silent = True
        await anyio.sleep(100.0)
        answerers = dict(pool.network.handlers)
        pool.network.handlers.clear()
        pool.leader.is_silent = False
        await anyio.sleep(5.0)
        assert not await starts_within(pool, 1.0), "the promises are still in force"
        pool.network.handlers.update(answerers)
        await anyio.sleep(3.0)
        assert len(pool.running()) == 2


@virtual
async def test_an_outage_within_the_grace_period_causes_no_promise() -> None:
    """A peer that dies at the end of the outage could not release it, and starts would wait."""
    async with pool_of(3) as pool:
        pool.leader.extra_s = GRACE_S
        await anyio.sleep(2.0)
        pool.leader.is_silent = True
        await anyio.sleep(55.0)
        pool.isolate(2)
        pool.leader.is_silent = False
        assert await starts_within(pool, 3.0)


@virtual
async def test_a_promise_from_before_a_reboot_blocks_starts_only_for_its_own_length() -> None:
    """The clock restarts at a reboot, so the stored end of the promise is far in the future."""
    async with agent_test_bed() as pool:
        disk = pool.disks[1] = MemoryJournalDisk("journal1")
        stored = encode({host_uuid(2): anyio.current_time() + 1e6, LONGEST_PROMISE: 8.0})
        journal = await open_memory_journal(disk)
        await journal.write(ValueStored(name=PROMISES_KEY, value=stored.hex()))
        async with pool.agent() as agent:
            await anyio.sleep(7.0)
            assert not agent.lease.may_start()
            await anyio.sleep(2.0)
            assert agent.lease.may_start()
        async with pool.agent() as agent:
            await anyio.sleep(2.0)
            assert agent.lease.may_start(), "the expired promise was removed from the journal"


@virtual
async def test_a_host_that_a_restored_pool_does_not_know_self_fences_within_seconds() -> None:
    async with pool_of(3) as pool:
        pool.leader.extra_s = 600.0
        await anyio.sleep(2.0)
        pool.leader.is_silent = True
        await anyio.sleep(20.0)
        del pool.leader.peers[HOST]
        pool.leader.is_silent, pool.leader.refused = False, {HOST}
        assert await seconds_until_fenced(pool) < LeaseTimes().promised_dead_after_s


@virtual
async def test_a_promise_survives_a_power_failure() -> None:
    async with agent_test_bed() as pool:
        pool.leader.is_silent = True
        async with pool.agent() as agent:
            await agent.lease.answer_peer(PeerRequest(asker=host_uuid(2), promise_s=60.0))
        pool.disks[1].named_values = dict(pool.disks[1].synced_values)
        pool.leader.is_silent = False
        async with pool.agent() as agent:
            await anyio.sleep(55.0)
            assert not agent.lease.may_start()
            await anyio.sleep(10.0)
            assert agent.lease.may_start()


@virtual
async def test_a_slow_sync_delays_only_a_new_or_longer_promise(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sync = MemoryJournal.sync

    async def slow_sync(journal: MemoryJournal) -> None:
        await anyio.sleep(3.0)
        await sync(journal)

    monkeypatch.setattr(MemoryJournal, "sync", slow_sync)
    async with agent_test_bed() as pool:
        pool.leader.is_silent = True
        async with pool.agent() as agent:

            async def responds(peer: int, promise_s: float) -> bool:
                request = PeerRequest(
                    asker=host_uuid(peer), promise_s=promise_s, is_release=not promise_s
                )
                with anyio.move_on_after(0.5) as timeout:
                    await agent.lease.answer_peer(request)
                await anyio.sleep(4.0)
                return not timeout.cancelled_caught

            for peer, promise_s in ((2, 60.0), (3, 60.0), (2, 120.0)):
                assert [await responds(peer, promise_s) for _ in range(3)] == [False, True, True]
            assert await responds(2, 0.0), "a release needs no sync"
            assert not await responds(2, 120.0), "the disk may have the release"


@pytest.mark.parametrize("adopts", [False, True])
@virtual
async def test_a_repeated_start_after_a_lease_loss_never_destroys_an_adopted_guest(
    adopts: bool,
) -> None:
    pool = AgentTestBed()
    hypervisor = SimulatedHypervisor(pool.fabric, "host1", timings=pool.timings)
    await hypervisor.start(domain(), paused=True)
    start = command("start", StartDomain(config=structs.replace(domain(), adopts=adopts)))
    pending = PendingCommand(
        command=start, arrived_at=0.0, lease_losses=-1, was_guest_released=True
    )
    outcome = await runner_on(hypervisor, SimulatedStorage({}, "host1")).run(pending)
    assert isinstance(outcome, CommandSucceeded if adopts else CommandFailed)
    assert pool.running() == ([VM] if adopts else [])
