"""A host is declared dead only on proof: its timeout has expired, or an operator has confirmed it."""

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import pytest

from pool_master.core.ha.restart_throttle import SIMULTANEOUS_WINDOW_S
from pool_master.core.hosts.membership import destroy as destroy_host
from pool_master.core.leases.authority import Predecessor
from pool_master.core.leases.lease import LeaseTable
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.events import Actor, ActorKind
from pool_master.core.log.ha_events import (
    HaEnabled,
    HostAdmitted,
    HostBecameUnreachable,
    HostWatchdogChanged,
)
from pool_master.core.log.hash_chain import Tail
from pool_master.core.reconciler.host_death import decide_lease_lost
from pool_master.core.reconciler.restored import decide_pool_restore
from pool_master.core.recovery.reset import power_state_reset
from pool_master.core.recovery.restore_report import get_restore_report
from pool_master.core.rules.alerts import ALERTS_BY_NAME
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.shell.hosts import failure_detector
from pool_master.shell.hosts.failure_detector import (
    POLL_INTERVAL_S,
    RESTORE_SILENCE_TIMEOUT_S,
    FailureDetector,
)
from pool_master.shell.hosts.fencing import NO_FENCING
from pool_master.shell.log.writer import Commit, Proposal, ProposalDropped, Writer
from shared.process.event_loop import loop_time
from shared.protocol.codec import datetime_from_us
from shared.xenapi.enums import PowerState
from shared.xenapi.errors import HostIsLive
from shared.xenapi.refs import HostRef
from tests.support.facts import (
    HOST,
    HOST_2,
    HOST_3,
    MASTER,
    POOL,
    VM,
    a_pool,
    condition_began,
    host_uuid,
    running,
)
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords
from vmpool.simulator.world.candidacy import COMPRESSED_TIMES
from vmpool.simulator.world.virtual_time import virtual

pytestmark = pytest.mark.usefixtures("internal_errors")

TIMES = COMPRESSED_TIMES
NOW_US = 1_713_614_400 * 1_000_000
OPERATOR = Context(
    command_id="word",
    now=datetime_from_us(NOW_US),
    actor=Actor(ActorKind.USER, "root"),
    label="host.declare_dead",
)


@dataclass
class Stage:
    """A leader that watches two hosts; the second always has its lease, unless it is taken away."""

    writer: Writer
    leases: LeaseTable
    detector: FailureDetector
    lost: list[tuple[float, str]] = field(default_factory=list)
    is_second_alive: bool = True
    may_grant: bool = True
    verdicts: list[ev.HostDeclaredDead | HostBecameUnreachable] = field(default_factory=list)
    discarded: list[str] = field(default_factory=list)
    # For each commit that declares a host dead, whether the host was refused leases meanwhile.
    was_refused: list[bool] = field(default_factory=list)
    # The actor, the cause and the first part of the command ID of each verdict.
    audit_log: list[tuple[Actor, str, str]] = field(default_factory=list)

    def internal_errors(self) -> list[str]:
        return [x.about for x in ALERTS_BY_NAME.find(self.writer.pool, "INTERNAL_ERROR")]

    def told(self, commit: Commit) -> None:
        now = asyncio.get_running_loop().time()
        for recorded in commit.events:
            if isinstance(recorded.event, ev.HostDeclaredDead | HostBecameUnreachable):
                self.verdicts.append(recorded.event)
                kind = recorded.command_id.partition("/")[0]
                self.audit_log.append((recorded.actor, recorded.cause, kind))
            if isinstance(recorded.event, ev.HostDeclaredDead):
                self.lost.append((now, recorded.event.evidence))
                uuid = self.writer.pool.hosts[recorded.event.host].uuid
                self.was_refused.append(self.detector.refuses_lease(uuid))

    async def record(self, *facts: ev.Event) -> None:
        await self.writer.submit(Proposal(lambda _: list(facts), MASTER, "more facts", "facts"))

    async def renew(self) -> None:
        while True:
            if self.is_second_alive:
                self.leases.grant(host_uuid(2), asyncio.get_running_loop().time())
            await asyncio.sleep(1.0)


@asynccontextmanager
async def stage(*, hosts: int = 2) -> AsyncIterator[Stage]:
    loop = asyncio.get_running_loop()
    writer = Writer(
        MemoryLog(MemoryRecords()), Pool(), Tail(), term=1, wall_clock_us=lambda: NOW_US
    )
    leases = LeaseTable(TIMES, since=loop.time(), predecessor=Predecessor(loop.time()))
    discarded: list[str] = []
    detector = FailureDetector(
        writer,
        leases,
        NO_FENCING,
        may_grant=lambda: made.may_grant,
        discard_inventory=discarded.append,
    )
    made: Stage = Stage(writer, leases, detector, discarded=discarded)
    writer.listeners.append(made.told)
    work = [asyncio.create_task(each) for each in (writer.run(), made.renew())]
    facts = [*a_pool(hosts), *running(ha_restart_priority="restart"), HaEnabled(pool=POOL)]
    await writer.submit(Proposal(lambda _: facts, MASTER, "facts", "facts"))
    for number in range(1, hosts + 1):
        leases.grant(host_uuid(number), loop.time())
    work.append(asyncio.create_task(detector.watch()))
    try:
        yield made
    finally:
        for each in work:
            each.cancel()
        await asyncio.gather(*work, return_exceptions=True)


@virtual
async def test_the_evidence_states_how_long_the_host_really_had_no_lease() -> None:
    async with stage() as pool:
        await asyncio.sleep(2.0)
        pool.leases.grant(host_uuid(1), began_at := asyncio.get_running_loop().time())
        pool.is_second_alive = False
        await asyncio.sleep(60.0)
        pool.is_second_alive = True
        await asyncio.sleep(60.0)
        ((lost_at, evidence),) = pool.lost
        assert evidence == f"no lease for {lost_at - began_at:.1f} s"


@pytest.mark.parametrize("is_confirmed", [False, True])
@virtual
async def test_a_host_gets_no_lease_while_it_is_declared_dead_and_must_report_again(
    is_confirmed: bool,
) -> None:
    async with stage() as pool:
        due_at = pool.leases.surely_dead_at(host_uuid(1))
        if is_confirmed:
            await asyncio.sleep(TIMES.lease_s)
            await pool.detector.declare_dead(HOST, "the rack burns", OPERATOR)
        await asyncio.sleep(TIMES.dead_after_s() + 10.0)
        assert is_confirmed or pool.lost[0][0] == pytest.approx(due_at, abs=0.01)
        assert (pool.was_refused, pool.discarded) == ([True], [host_uuid(1)])
        assert not pool.detector.refuses_lease(host_uuid(1))


@pytest.mark.parametrize("has_watchdog", [True, False])
@virtual
async def test_nothing_is_recorded_about_a_host_that_returns_while_the_log_stalls(
    has_watchdog: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with stage() as pool:
        submit = pool.writer.submit
        facts: list[ev.Event] = [HostWatchdogChanged(host=HOST, has_watchdog=has_watchdog)]
        await submit(Proposal(lambda _: facts, MASTER, "watchdog", "lease"))

        async def submit_late(proposal: Proposal) -> object:
            pool.leases.grant(host_uuid(1), asyncio.get_running_loop().time())
            return await submit(proposal)

        monkeypatch.setattr(pool.writer, "submit", submit_late)
        await asyncio.sleep(TIMES.dead_after_s() + 1.0)
        assert pool.discarded == [host_uuid(1)]
        assert pool.writer.pool.is_reachable(HOST)


@virtual
async def test_a_leader_that_may_be_isolated_first_declares_a_host_only_unreachable() -> None:
    async with stage() as pool:
        pool.leases.postponed_until = until = asyncio.get_running_loop().time() + 60.0
        await asyncio.sleep(TIMES.dead_after_s() - POLL_INTERVAL_S)
        assert pool.writer.pool.is_reachable(HOST)
        await asyncio.sleep(2 * POLL_INTERVAL_S + 0.01)
        assert (pool.writer.pool.hosts[HOST].is_unreachable, pool.lost) == (True, [])
        await asyncio.sleep(60.0)
        assert pool.lost[0][0] == pytest.approx(until, abs=POLL_INTERVAL_S)
        assert pool.discarded == [host_uuid(1)] * 2


@virtual
async def test_no_host_is_examined_while_all_hold_leases() -> None:
    looks, look = 0, FailureDetector._suspects

    def counted(detector: FailureDetector) -> list[Host]:
        nonlocal looks
        looks += 1
        return look(detector)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(FailureDetector, "_suspects", counted)
        async with stage():
            await asyncio.sleep(TIMES.lease_s - POLL_INTERVAL_S)
            assert looks == 0
            await asyncio.sleep(2 * POLL_INTERVAL_S)
            assert looks > 0


@virtual
async def test_hosts_that_fail_together_are_declared_lost_together() -> None:
    async with stage(hosts=3) as pool:
        await asyncio.sleep(1.0)
        pool.leases.grant(host_uuid(3), asyncio.get_running_loop().time())
        await asyncio.sleep(TIMES.dead_after_s() + 2 * POLL_INTERVAL_S)
        assert len(pool.lost) == 2
        assert len({at for at, _ in pool.lost}) == 1


@virtual
async def test_hosts_are_silent_and_not_lost_while_no_host_holds_a_lease() -> None:
    """A host keeps its guests if it is alone or no host has a lease.

    Those VMs must not be reset or forgotten.
    """
    async with stage() as pool:
        state = pool.writer.pool
        pool.is_second_alive = False
        await asyncio.sleep(60.0)
        assert pool.lost == []
        for host in (HOST, HOST_2):
            assert state.hosts[host].is_unreachable
            assert not state.host_metrics[state.hosts[host].metrics].live
            with pytest.raises(HostIsLive):
                destroy_host(state, state.hosts[host])
        with pytest.raises(HostIsLive):
            power_state_reset(state, OPERATOR, state.vms[VM])
        pool.is_second_alive = True
        await asyncio.sleep(TIMES.dead_after_s())
        assert pool.lost == []
        await asyncio.sleep(1.0 + 2 * POLL_INTERVAL_S)
        assert len(pool.lost) == 1
        assert power_state_reset(state, OPERATOR, state.vms[VM])


@virtual
async def test_the_silence_of_a_host_without_a_watchdog_proves_nothing() -> None:
    """Its agent may be frozen while its guests keep running.

    An administrator must declare it dead.
    """
    async with stage() as pool:
        facts: list[ev.Event] = [HostWatchdogChanged(host=HOST, has_watchdog=False)]
        await pool.writer.submit(Proposal(lambda _: facts, MASTER, "watchdog", "lease"))
        await asyncio.sleep(60.0)
        assert pool.lost == []
        assert pool.writer.pool.hosts[HOST].is_unreachable
        with pytest.raises(HostIsLive):
            power_state_reset(pool.writer.pool, OPERATOR, pool.writer.pool.vms[VM])
        await pool.detector.declare_dead(HOST, "I have pulled its plug", OPERATOR)
        assert len(pool.lost) == 1
        assert pool.writer.pool.vms[VM].power_state is PowerState.HALTED


@virtual
async def test_an_operators_confirmation_counts_once_the_lease_expires_and_is_retained() -> None:
    async with stage() as pool:
        with pytest.raises(HostIsLive):
            await pool.detector.declare_dead(HOST, "the rack burns", OPERATOR)
        await asyncio.sleep(TIMES.lease_s)
        await pool.detector.declare_dead(HOST, "the rack burns", OPERATOR)
        ((_, evidence),) = pool.lost
        assert evidence == "root declares it dead: the rack burns"
        assert pool.audit_log == [(OPERATOR.actor, OPERATOR.label, OPERATOR.command_id)]
        vm = pool.writer.pool.vms[VM]
        assert vm.power_state is PowerState.HALTED
        assert not pool.writer.pool.hosts[HOST].enabled
        await pool.detector.declare_dead(HOST, "again", OPERATOR)
        assert len(pool.lost) == 1


@pytest.mark.parametrize(
    ("facts", "reason"),
    [
        ([], ""),
        ([HostWatchdogChanged(host=HOST, has_watchdog=False)], ", and it has no watchdog"),
        ([HostAdmitted(host=HOST_2, is_provisional=True)], ", and it may not know about a new"),
    ],
)
@virtual
async def test_a_timeout_is_recorded_with_its_evidence_and_only_by_a_leader_with_authority(
    facts: list[ev.Event], reason: str
) -> None:
    async with stage() as pool:
        await pool.record(*facts)
        pool.may_grant = False
        await asyncio.sleep(29.9)
        assert (pool.writer.pool.is_reachable(HOST), pool.discarded) == (True, [])
        pool.may_grant = True
        await asyncio.sleep(30.0)
        (event,) = pool.verdicts
        assert isinstance(event, HostBecameUnreachable if reason else ev.HostDeclaredDead)
        assert event.evidence.startswith(f"no lease for 30.0 s{reason}")
        assert (event.host, event.silence_us) == (HOST, 30_000_000)
        leader = Actor(ActorKind.MASTER, pool.writer.pool.master)
        cause, kind = ("no lease", "silent") if reason else ("lease expired", "lost")
        assert pool.audit_log == [(leader, cause, kind)]


@pytest.mark.parametrize("has_watchdog", [True, False])
@pytest.mark.parametrize("is_drained", [True, False])
@virtual
async def test_only_a_drained_host_gets_no_grace_period(
    has_watchdog: bool, is_drained: bool
) -> None:
    async with stage(hosts=3) as pool:
        await pool.record(HostWatchdogChanged(host=HOST_3, has_watchdog=has_watchdog))
        if is_drained:
            await pool.record(ev.HostDisabled(host=HOST_3))
            pool.leases.postponed_until = math.inf
        pool.leases.grant(host_uuid(3), loop_time(), 60.0)
        await asyncio.sleep(TIMES.dead_after_s() + 1.0)
        assert pool.writer.pool.is_reachable(HOST_3) is not is_drained
        assert pool.writer.pool.is_lost(HOST_3) is (is_drained and has_watchdog)


@pytest.mark.parametrize(
    ("later_s", "has_watchdog", "delay_s"),
    [(4.0, True, 4.0), (SIMULTANEOUS_WINDOW_S + 0.5, True, 0.0), (4.0, False, 0.0)],
)
@virtual
async def test_a_death_waits_only_for_hosts_that_will_soon_be_proven_dead_too(
    later_s: float, has_watchdog: bool, delay_s: float
) -> None:
    async with stage(hosts=3) as pool:
        await pool.record(HostWatchdogChanged(host=HOST_3, has_watchdog=has_watchdog))
        pool.leases.dead_at[host_uuid(3)] += later_s
        due_at = pool.leases.surely_dead_at(host_uuid(1))
        await asyncio.sleep(30.0)
        assert pool.lost[0][0] == pytest.approx(due_at + delay_s, abs=0.01)


@virtual
async def test_a_failed_write_is_repeated_and_leases_are_refused_until_the_last_write_ends(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def drop_slowly(_: Proposal) -> None:
        await asyncio.sleep(4.0)
        raise ProposalDropped

    async with stage() as pool:
        with monkeypatch.context() as patch:
            patch.setattr(pool.writer, "submit", drop_slowly)
            await asyncio.sleep(TIMES.dead_after_s() - 2.0)
            with pytest.raises(ProposalDropped):
                await pool.detector.declare_dead(HOST, "the rack burns", OPERATOR)
        assert (pool.detector.refuses_lease(host_uuid(1)), pool.lost) == (True, [])
        await asyncio.sleep(3.0)
        assert (pool.detector.refuses_lease(host_uuid(1)), len(pool.lost)) == (False, 1)


@pytest.mark.parametrize("has_watchdog", [True, False])
@pytest.mark.parametrize("is_removed", [False, True])
@virtual
async def test_a_timeout_is_judged_by_the_hosts_record_at_the_time_of_the_write(
    has_watchdog: bool, is_removed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    facts: list[ev.Event] = [HostWatchdogChanged(host=HOST_3, has_watchdog=not has_watchdog)]
    if is_removed:
        facts = [ev.HostForgotten(host=HOST_3)]
    async with stage(hosts=3) as pool:
        await pool.record(HostWatchdogChanged(host=HOST_3, has_watchdog=has_watchdog))
        pool.leases.grant(host_uuid(1), loop_time(), 600.0)

        async def submit_late(proposal: Proposal) -> object:
            monkeypatch.undo()
            await pool.record(*facts)
            return await pool.writer.submit(proposal)

        monkeypatch.setattr(pool.writer, "submit", submit_late)
        await asyncio.sleep(30.0)
        expected = HostBecameUnreachable if has_watchdog else ev.HostDeclaredDead
        assert [type(x) for x in pool.verdicts] == ([] if is_removed else [expected])
        assert pool.internal_errors() == []


@virtual
async def test_an_internal_error_about_one_host_does_not_delay_the_failover_of_another(
    monkeypatch: pytest.MonkeyPatch, internal_errors: list[BaseException]
) -> None:
    def decide(state: Pool, host: HostRef, evidence: str, *, silence_us: int) -> list[ev.Event]:
        assert host != HOST
        return decide_lease_lost(state, host, evidence, silence_us=silence_us)

    monkeypatch.setattr(failure_detector, "decide_lease_lost", decide)
    async with stage(hosts=3) as pool:
        await asyncio.sleep(TIMES.dead_after_s() + POLL_INTERVAL_S)
        assert [x.host for x in pool.verdicts] == [HOST_3]
        assert pool.internal_errors() == [f"loss of {pool.writer.pool.hosts[HOST].name_label}"]
    internal_errors.clear()


@virtual
async def test_a_new_leader_waits_for_a_whole_timeout_before_a_host_is_unreachable() -> None:
    async with stage() as pool:
        await pool.record(HostWatchdogChanged(host=HOST, has_watchdog=False))
        pool.leases.predecessor = Predecessor(loop_time() - 50.0, last_seen_at=loop_time() - 60.34)
        del pool.leases.granted_at[host_uuid(1)], pool.leases.dead_at[host_uuid(1)]
        await asyncio.sleep(30.0)
        (event,) = pool.verdicts
        assert event.evidence.startswith("no lease for 70.3 s, since the last leader change began")
        assert event.silence_us == 70_300_000


@virtual
async def test_an_operator_is_advised_to_recover_a_stalled_host_that_still_has_a_lease() -> None:
    async with stage() as pool:
        await pool.record(condition_began(HOST))
        with pytest.raises(HostIsLive, match="vmpool host recover"):
            await pool.detector.declare_dead(HOST, "it hangs", OPERATOR)


@virtual
async def test_a_provisional_member_delays_a_death_until_a_full_member_is_steady() -> None:
    async with stage(hosts=3) as pool:
        await pool.record(HostAdmitted(host=HOST_3, is_provisional=True))
        pool.leases.steady_since[host_uuid(2)] = loop_time() + 5.0
        await asyncio.sleep(TIMES.promised_dead_after_s + 4.0)
        assert not pool.writer.pool.is_lost(HOST)
        await asyncio.sleep(1.0 + 2 * POLL_INTERVAL_S)
        assert pool.writer.pool.is_lost(HOST)


@virtual
async def test_a_restored_pool_offers_to_declare_only_a_long_silent_host_dead() -> None:
    async with stage() as pool:

        def offered() -> list[str]:
            report = get_restore_report(pool.writer.pool)
            return [entry["uuid"] for entry in report if "declare-dead" in entry["text"]]

        await pool.record(*decide_pool_restore(pool.writer.pool))
        await asyncio.sleep(RESTORE_SILENCE_TIMEOUT_S - 1)
        assert offered() == []
        await asyncio.sleep(60.0)
        assert (offered(), len(pool.verdicts)) == ([host_uuid(1)], 1)
        await pool.record(*decide_pool_restore(pool.writer.pool))
        assert offered() == []
