"""A host is given up on a proof alone: its lease and fence time, its power switched off, or an operator's recorded word."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import pytest

from pool_master.core.ha.restart_throttle import awaited
from pool_master.core.hosts.membership import destroy as destroy_host
from pool_master.core.leases.authority import Predecessor
from pool_master.core.leases.lease import LeaseTable
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.events import Actor, ActorKind
from pool_master.core.log.ha_events import HaEnabled, HostWatchdogSeen
from pool_master.core.log.hash_chain import Tail
from pool_master.core.recovery.reset import power_state_reset
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.shell.hosts.failure_detector import FENCE_AGAIN_S, WATCH_S, FailureDetector
from pool_master.shell.hosts.fencing import FenceDevice, Fencing
from pool_master.shell.log.writer import Commit, Proposal, Writer
from shared.protocol.codec import moment_from_us
from shared.xenapi.enums import PowerState
from shared.xenapi.errors import HostIsLive, OperationNotAllowed
from simulator.memory.log import MemoryLog, MemoryRecords
from simulator.world.candidacy import FIXED_TIMES
from simulator.world.virtual_time import virtual
from tests.support.facts import HOST, HOST_2, HOST_3, MASTER, POOL, VM, a_pool, host_uuid, running

TIMES = FIXED_TIMES
NOW_US = 1_713_614_400 * 1_000_000
OPERATOR = Context(
    command_id="word",
    now=moment_from_us(NOW_US),
    actor=Actor(ActorKind.USER, "root"),
    label="host.declare_dead",
)


class FakeFencing(Fencing):
    """A device for host 1, which takes a second."""

    def __init__(self, evidence: str) -> None:
        super().__init__({host_uuid(1): FenceDevice(agent="fake", parameters={})}, wait_s_max=1.0)
        self.evidence = evidence
        self.shots: list[float] = []

    async def power_off(self, _host_uuid: str) -> str:
        self.shots.append(asyncio.get_running_loop().time())
        await asyncio.sleep(1.0)
        return self.evidence

    async def power_on(self, _host_uuid: str) -> bool:
        return bool(self.evidence)


@dataclass
class Stage:
    """A leader that watches two hosts; the second always has its lease, unless it is taken away."""

    writer: Writer
    leases: LeaseTable
    detector: FailureDetector
    lost: list[tuple[float, str]] = field(default_factory=list)
    is_second_alive: bool = True

    def told(self, commit: Commit) -> None:
        now = asyncio.get_running_loop().time()
        for recorded in commit.events:
            if isinstance(recorded.event, ev.HostLost):
                self.lost.append((now, recorded.event.evidence))

    async def renew(self) -> None:
        while True:
            if self.is_second_alive:
                self.leases.grant(host_uuid(2), asyncio.get_running_loop().time())
            await asyncio.sleep(1.0)


@asynccontextmanager
async def stage(fencing: Fencing, *, grace_s: float = 0.0, hosts: int = 2) -> AsyncIterator[Stage]:
    loop = asyncio.get_running_loop()
    writer = Writer(
        MemoryLog(MemoryRecords()), Pool(), Tail(), term=1, wall_clock_us=lambda: NOW_US
    )
    leases = LeaseTable(TIMES, since=loop.time(), predecessor=Predecessor(loop.time() + grace_s))
    detector = FailureDetector(
        writer,
        leases,
        fencing,
        may_grant=lambda: True,
        forget=lambda _: None,
    )
    made = Stage(writer, leases, detector)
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
async def test_a_host_whose_power_is_cut_is_lost_as_soon_as_its_lease_is_over() -> None:
    fencing = FakeFencing("fence_fake has switched its power off, in 1.0 s")
    async with stage(fencing) as pool:
        began = asyncio.get_running_loop().time()
        await asyncio.sleep(TIMES.lease_s - WATCH_S)
        assert fencing.shots == []
        await asyncio.sleep(2 * WATCH_S + 0.5)
        # Its agent may ask, and gets nothing, while the power is being cut.
        assert pool.detector.refuses(host_uuid(1))
        await asyncio.sleep(1.0)
        ((lost_at, evidence),) = pool.lost
        assert evidence == fencing.evidence
        assert lost_at - began < TIMES.lease_s + 1.0 + 2 * WATCH_S < TIMES.dead_after_s()
        assert not pool.detector.refuses(host_uuid(1))
        await asyncio.sleep(60.0)
        assert len(fencing.shots) == len(pool.lost) == 1


@virtual
async def test_no_host_is_declared_dead_while_older_masters_could_extend_its_lease() -> None:
    async with stage(Fencing({}, wait_s_max=1.0)) as pool:
        pool.leases.may_be_extended = lambda: True
        await asyncio.sleep(60.0)
        assert pool.lost == []
        assert pool.writer.pool.hosts[HOST].is_silent
        pool.leases.may_be_extended = lambda: False
        await asyncio.sleep(1.0)
        ((_, evidence),) = pool.lost
        assert evidence.startswith("no lease since 60."), "the real time is reported"


@virtual
async def test_nobody_is_looked_at_while_all_hold_leases() -> None:
    looks, look = 0, FailureDetector._suspects

    def counted(detector: FailureDetector) -> list[Host]:
        nonlocal looks
        looks += 1
        return look(detector)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(FailureDetector, "_suspects", counted)
        async with stage(FakeFencing("")):
            await asyncio.sleep(TIMES.lease_s - WATCH_S)
            assert looks == 0
            await asyncio.sleep(2 * WATCH_S)
            assert looks > 0


@virtual
async def test_a_fence_agent_that_fails_changes_nothing_of_the_lease() -> None:
    fencing = FakeFencing("")
    async with stage(fencing) as pool:
        began = asyncio.get_running_loop().time()
        await asyncio.sleep(TIMES.dead_after_s() + 2 * WATCH_S)
        ((lost_at, evidence),) = pool.lost
        assert lost_at - began >= TIMES.dead_after_s()
        assert "no lease since" in evidence
        assert len(fencing.shots) == 1


@virtual
async def test_hosts_that_are_waited_for_are_given_up_together_and_shot_until_they_are_off() -> (
    None
):
    """Their VMs wait for a better proof than silence, and the fence agent may have it at its next try."""
    fencing = FakeFencing("")
    async with stage(fencing, hosts=3) as pool:
        state = pool.writer.pool
        await asyncio.sleep(1.0)
        pool.leases.grant(host_uuid(3), asyncio.get_running_loop().time())
        await asyncio.sleep(TIMES.dead_after_s() + 2 * WATCH_S)
        assert len(pool.lost) == 2
        assert len({at for at, _ in pool.lost}) == 1
        await pool.writer.submit(Proposal(awaited, MASTER, "storm", "ha"))
        assert state.record.ha_awaited_hosts == (HOST, HOST_3)
        fencing.evidence = "off"
        await asyncio.sleep(FENCE_AGAIN_S)
        assert len(fencing.shots) == 2
        await pool.writer.submit(Proposal(awaited, MASTER, "calm", "ha"))
        assert not state.pools[POOL].ha_awaited_hosts
        await asyncio.sleep(60.0)
        assert len(fencing.shots) == 2


@virtual
async def test_nobody_is_shot_where_every_host_is_silent() -> None:
    fencing = FakeFencing("off")
    async with stage(fencing) as pool:
        pool.is_second_alive = False
        await asyncio.sleep(60.0)
        assert fencing.shots == []
        assert pool.lost == []


@virtual
async def test_hosts_are_silent_and_not_lost_while_no_host_holds_a_lease() -> None:
    """Alone, or without a lease like all others, they keep their guests: nobody may reset those, or forget them."""
    async with stage(Fencing({}, wait_s_max=1.0)) as pool:
        state = pool.writer.pool
        pool.is_second_alive = False
        await asyncio.sleep(60.0)
        assert pool.lost == []
        for host in (HOST, HOST_2):
            assert state.hosts[host].is_silent
            assert not state.host_metrics[state.hosts[host].metrics].live
            with pytest.raises(HostIsLive):
                destroy_host(state, state.hosts[host])
        with pytest.raises(HostIsLive):
            power_state_reset(state, OPERATOR, state.vms[VM])
        pool.is_second_alive = True
        await asyncio.sleep(TIMES.dead_after_s())
        assert pool.lost == []
        await asyncio.sleep(1.0 + 2 * WATCH_S)
        assert len(pool.lost) == 1
        assert power_state_reset(state, OPERATOR, state.vms[VM])


@virtual
async def test_the_silence_of_a_host_without_a_watchdog_proves_nothing() -> None:
    """Its agent may be frozen, and its guests run on: somebody who knows must say so."""
    async with stage(Fencing({}, wait_s_max=1.0)) as pool:
        facts: list[ev.Event] = [HostWatchdogSeen(host=HOST, has_watchdog=False)]
        await pool.writer.submit(Proposal(lambda _: facts, MASTER, "watchdog", "lease"))
        await asyncio.sleep(60.0)
        assert pool.lost == []
        assert pool.writer.pool.hosts[HOST].is_silent
        with pytest.raises(HostIsLive):
            power_state_reset(pool.writer.pool, OPERATOR, pool.writer.pool.vms[VM])
        await pool.detector.declare_dead(HOST, "I have pulled its plug", OPERATOR)
        assert len(pool.lost) == 1
        assert pool.writer.pool.vms[VM].power_state is PowerState.HALTED


@virtual
async def test_power_is_cut_where_there_is_no_watchdog_and_is_the_proof() -> None:
    fencing = FakeFencing("off")
    async with stage(fencing) as pool:
        facts: list[ev.Event] = [HostWatchdogSeen(host=HOST, has_watchdog=False)]
        await pool.writer.submit(Proposal(lambda _: facts, MASTER, "watchdog", "lease"))
        await asyncio.sleep(60.0)
        assert [evidence for _, evidence in pool.lost] == ["off"]


@virtual
async def test_only_a_host_that_does_not_respond_and_has_an_agent_is_switched_on() -> None:
    async with stage(FakeFencing("works")) as pool:
        with pytest.raises(HostIsLive):
            await pool.detector.power_on(HOST)
        await asyncio.sleep(TIMES.lease_s)
        await pool.detector.power_on(HOST)
    for fencing, why in (
        (FakeFencing(""), "has failed"),
        (Fencing({}, wait_s_max=1.0), "no fence agent"),
    ):
        async with stage(fencing) as pool:
            await asyncio.sleep(TIMES.lease_s)
            with pytest.raises(OperationNotAllowed, match=why):
                await pool.detector.power_on(HOST)


@virtual
async def test_nobody_is_shot_because_he_fell_silent_a_moment_before_all_others() -> None:
    """Then it is the leader that is cut off, though the others' last leases have not run out yet."""
    fencing = FakeFencing("off")
    async with stage(fencing) as pool:
        await asyncio.sleep(1.5)
        pool.is_second_alive = False
        await asyncio.sleep(60.0)
        assert fencing.shots == []


@virtual
async def test_nobody_is_shot_whom_the_predecessor_may_have_given_a_lease() -> None:
    fencing = FakeFencing("off")
    async with stage(fencing, grace_s=12.0) as pool:
        await asyncio.sleep(12.0 + TIMES.lease_s - WATCH_S)
        assert (fencing.shots, pool.lost) == ([], [])
        await asyncio.sleep(2 * WATCH_S + 1.0)
        assert [evidence for _, evidence in pool.lost] == ["off"]


@virtual
async def test_an_operators_word_counts_once_the_lease_is_over_and_is_kept() -> None:
    async with stage(Fencing({}, wait_s_max=1.0)) as pool:
        with pytest.raises(HostIsLive):
            await pool.detector.declare_dead(HOST, "the rack burns", OPERATOR)
        await asyncio.sleep(TIMES.lease_s)
        await pool.detector.declare_dead(HOST, "the rack burns", OPERATOR)
        ((_, evidence),) = pool.lost
        assert evidence == "root declares it dead: the rack burns"
        vm = pool.writer.pool.vms[VM]
        assert vm.power_state is PowerState.HALTED
        assert not pool.writer.pool.hosts[HOST].enabled
        await pool.detector.declare_dead(HOST, "again", OPERATOR)
        assert len(pool.lost) == 1
