"""The lease keeper alone: its requests, its promises, and the orders that its watchdog gets."""

import asyncio
import errno
import math
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any, Final, cast

import pytest
from msgspec.structs import replace

from host_agent.core.control.journal_state import AgentStarted
from host_agent.core.control.lease import PROMISE_LEAD_S, PeerRequest, PeerResponse
from host_agent.core.control.storage_heartbeat import HeartbeatRecord
from host_agent.shell.lease.loop import (
    ARRIVAL_QUERY_TIMEOUT_S,
    LEASE_REPORT_INTERVAL_S,
    MEMBERSHIP_CHECK_INTERVAL_S,
    RESTART_GRACE_TIMEOUT_S,
    LeaseKeeper,
)
from host_agent.shell.lease.self_fencing import AGENT_TIMEOUT_S, SelfFencing
from host_agent.shell.lease.storage_heartbeat import HOSTS_MAX
from host_agent.shell.ports.metrics import Metrics
from host_agent.shell.ports.watchdog import FencingOptions
from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from shared.hardware.host_conditions import Dependency, Failure, HostCondition
from shared.messaging.bus import BusUnavailable
from shared.process.event_loop import loop_time
from shared.protocol.codec import decode, encode
from shared.protocol.fencing_exemptions import ALL_VMS, UnboundGuests
from shared.protocol.machine import MachineIdentity
from shared.protocol.messages import FORGOTTEN, REPLACED, LeaseGranted, LeaseRefused, LeaseRequest
from shared.protocol.peers import addresses_digest, peers_digest
from shared.protocol.version import PROTOCOL_VERSION
from shared.settings.ha_timeout import PLANNED_RESTART_S
from tests.support.agents import VM, domain
from vmpool.simulator.memory.journal import MemoryJournal, MemoryJournalDisk, open_memory_journal
from vmpool.simulator.world.virtual_time import virtual

PEERS: Final = {"a": "address of a", "b": "address of b"}
GRANT: Final = LeaseGranted(
    term=1,
    lease_s=6.0,
    fence_s=3.0,
    extra_s=14.0,
    peers=PEERS,
    may_thaw=True,
    unbound=UnboundGuests(version=(1, 1), vms=("spared",)),
    protocol=PROTOCOL_VERSION,
)
NO_LEASE: Final = PeerResponse(host="b", has_lease=False, promise_s_max=900.0)
HAS_LEASE: Final = replace(NO_LEASE, has_lease=True)
SOON_S: Final = 0.01
OTHER_VM: Final = "22222222-2222-2222-2222-222222222222"
NO_DESCRIPTOR: Final = OSError(errno.EMFILE, "Too many open files")


class Host:
    """The leader, the peer "b", the storage and the watchdog of the host "a"."""

    keeper: LeaseKeeper
    address = PEERS["a"]
    heartbeat_s, leader_timeout_s, peer_timeout_s = 1.0, 2.0, 0.5
    time_us, is_start_postponed = 7, False

    def __init__(self) -> None:
        self.reply: Any = GRANT
        self.peer: PeerResponse | None = None
        self.record: HeartbeatRecord | None = None
        self.deadline: float | None = None
        self.requests, self.replies = list[LeaseRequest](), list[object]()
        self.questions, self.written = list[tuple[PeerRequest, Any]](), list[HeartbeatRecord]()
        self.options, self.is_enabled, self.is_broken = FencingOptions(), True, False
        self.disk, self.fabric = MemoryJournalDisk("journal"), SimulatedFabric()
        self.has_acknowledged = True
        self.conditions: tuple[HostCondition, ...] = ()
        self.hypervisor, self.metrics = SimulatedHypervisor(self.fabric, "a"), Metrics()

    @asynccontextmanager
    async def agent(self, boot_id: str = "boot") -> AsyncIterator[LeaseKeeper]:
        ports: dict[str, Any] = dict.fromkeys(("bus", "peers", "watchdog", "heartbeat_store"), self)
        journal, time_us = await open_memory_journal(self.disk), self.time_us
        if self.is_start_postponed:
            self.disk.full_faults = 1
            journal.write_behind(AgentStarted(journal="journal", epoch=99))
        self.keeper = LeaseKeeper(
            host="a",
            machine=MachineIdentity(boot_id=boot_id),
            topic="topic",
            journal=journal,
            metrics=self.metrics,
            clock=loop_time,
            wall_clock_us=lambda: time_us,
            heartbeat_s=self.heartbeat_s,
            first_lease_s=4.0,
            first_fence_s=1.5,
            fencing=SelfFencing(
                self.hypervisor, responding_storage=lambda _: {}, heartbeat_directory=""
            ),
            on_reply=self.replies.append,
            conditions=lambda: self.conditions,
            wants_dependencies=lambda: True,
            **ports,
        )
        await self.keeper.prepare()
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(self.keeper.run())
            await asyncio.sleep(SOON_S)
            yield self.keeper
            running.cancel()

    async def wait(self, seconds: float, **state: object) -> None:
        vars(self).update(state)
        await asyncio.sleep(seconds)

    def running(self) -> list[str]:
        return [guest.vm_uuid for guest in self.fabric.running_guests()]

    @property
    def left_s(self) -> float:
        """The time until the watchdog's deadline."""
        return round(cast("float", self.deadline) - loop_time(), 1)

    async def request(self, topic: str, data: bytes, *, timeout_s: float) -> bytes:
        assert (topic, timeout_s) == ("topic", self.leader_timeout_s)
        self.requests.append(decode(data, LeaseRequest))
        if self.reply is None:
            raise BusUnavailable("no leader")
        return self.reply if isinstance(self.reply, bytes) else encode(self.reply)

    async def ask(self, address: str, question: PeerRequest, *, timeout_s: float) -> Any:
        assert (address, question.asker, timeout_s) == (PEERS["b"], "a", self.peer_timeout_s)
        self.questions.append((question, self.deadline))
        return self.peer

    async def exchange(self, mine: bytes, others: Iterable[str]) -> dict[str, bytes]:
        self.written.append(decode(mine, HeartbeatRecord))
        if self.record is None:
            return {}
        answers = {"a": self.written[-1].question} if self.record.answers else {}
        record = replace(self.record, question=f"b/{len(self.written)}", answers=answers)
        return dict.fromkeys(others, encode(record))

    async def start(self) -> float | None:
        return self.deadline

    async def set_deadline(self, deadline: float, options: FencingOptions) -> None:
        self.deadline, self.options = deadline if self.is_enabled else None, options

    def is_up_to_date(self) -> bool:
        return self.has_acknowledged

    def has_failed(self) -> bool:
        return self.is_broken


@virtual
async def test_a_request_describes_the_host_and_only_its_durable_knowledge() -> None:
    async with (host := Host()).agent() as keeper:
        host.disk.stall.begin()
        await host.wait(1.0, reply=replace(GRANT, peers={**PEERS, "c": "new"}))
        known = LeaseRequest(
            host="a",
            journal="journal",
            epoch=1,
            peer_address=PEERS["a"],
            machine=MachineIdentity(boot_id="boot"),
            time_us=7,
            protocol=PROTOCOL_VERSION,
            conditions=(),
            log_mark_age_s=math.inf,
        )
        assert host.requests[1] == replace(
            known,
            peers_known=peers_digest(["b"]),
            addresses_known=addresses_digest(PEERS),
            has_watchdog=True,
            host_epoch=0,
            unbound_known=(1, 1),
            answers_heard=1,
            wants_dependencies=True,
            may_have_guests=True,
        )
        await host.wait(1.0, reply=None)
        first, _, third = host.requests
        assert (first.is_lease_expired, first.host_epoch, first.answers_heard) == (True, -1, 0)
        assert (third.peers_known, third.addresses_known) == (peers_digest(()), "")
        assert (third.answers_heard, len(host.replies)) == (2, 2)
        await keeper.report_conditions(())
        assert host.requests[-1] == replace(known, is_report_only=True)


@virtual
async def test_the_conditions_of_disks_stay_out_of_the_field_that_an_older_leader_decodes() -> None:
    kinds = (Dependency.DISK, Dependency.MEMORY)
    disk, memory = (HostCondition(dependency=x, failure=Failure.LOW) for x in kinds)
    (host := Host()).conditions = disk, memory
    async with host.agent() as keeper:
        await keeper.report_conditions(host.conditions)
        assert [x.conditions for x in host.requests] == [(memory,)] * 2
        assert host.requests[0].disk_conditions == (disk,)


@virtual
async def test_the_watchdogs_deadline_moves_only_with_a_grant() -> None:
    async with (host := Host()).agent() as keeper:
        timeout_s, losses = keeper.guard.hardware_timeout_s, keeper.losses()
        assert GRANT.unbound is not None
        expected = FencingOptions(last_s=1.0, unbound=GRANT.unbound, device_timeout_s=timeout_s)
        assert (host.left_s, host.options, keeper.host_epoch()) == (22.0, expected, 0)
        refusal = LeaseRefused(term=1, reason="other", protocol=PROTOCOL_VERSION)
        for reply in (b"garbage", b"", refusal, None):
            await host.wait(2.0, reply=reply)
        assert (host.left_s, host.replies[1:]) == (14.0, [refusal] * 2)
        assert host.options.kill_at - loop_time() == pytest.approx(AGENT_TIMEOUT_S, abs=1.0)
        assert (keeper.must_fence(), keeper.losses()) == (False, losses)
        await host.wait(16.0)
        assert (keeper.must_fence(), keeper.losses()) == (True, losses + 1)
        host.deadline = None
        await host.wait(1.0, reply=GRANT, is_broken=True)
        assert (host.left_s, keeper.may_start()) == (-3.0, False)
        await host.wait(1.0, is_broken=False)
        await host.wait(1.0, is_broken=True, deadline=None)
        assert host.left_s == 21.0, "the order lets the watchdog be replaced"


@pytest.mark.parametrize(
    ("state", "left_s"),
    [
        ({"deadline": None}, 8.0),
        ({"deadline": math.inf}, 8.0),
        ({}, 17.0),
        ({"is_enabled": True, "had_watchdog": False}, 8.0),
        ({"is_enabled": False, "had_watchdog": False}, 22.0),
        ({"is_enabled": False, "deadline": None}, 8.0),
    ],
    ids=str,
)
@virtual
async def test_a_new_agent_inherits_the_deadline_or_allows_one_lease(
    state: dict[str, Any], left_s: float
) -> None:
    host = Host()
    host.is_enabled = state.get("had_watchdog", True)
    async with host.agent():
        pass
    await host.wait(5.0, reply=None, **state)
    async with host.agent() as keeper:
        assert keeper.guard.watchdog_at - loop_time() == pytest.approx(left_s, abs=0.1)
        assert host.deadline == (keeper.guard.watchdog_at if host.is_enabled else None)
    if state.get("is_enabled"):
        await host.wait(0.0, is_enabled=False, deadline=None)
        async with host.agent() as keeper:
            assert keeper.guard.watchdog_at - loop_time() < 9.0, "the pool may know the watchdog"


@pytest.mark.parametrize("boot_id", ["boot", "next boot"])
@virtual
async def test_a_new_agent_needs_promises_and_reports_frozen_guests_only_in_the_same_boot(
    boot_id: str,
) -> None:
    async with (host := Host()).agent():
        pass
    await host.wait(0.0, reply=None, deadline=None)
    async with host.agent(boot_id):
        await host.wait(2.0)
        assert any(x.promise_s for x, _ in host.questions) is (boot_id == "boot")
        assert host.requests[-1].has_frozen_guests is (boot_id == "boot")


@virtual
async def test_a_new_agent_releases_the_promises_that_its_predecessor_may_have_obtained() -> None:
    async with (host := Host()).agent():
        await host.wait(2.0, peer=HAS_LEASE)
        assert host.questions == []
    async with host.agent():
        await host.wait(3.0)
    assert [x.is_release for x, _ in host.questions].count(True) == 1


@virtual
async def test_promises_are_requested_late_and_released_after_the_watchdog_has_dropped_them() -> (
    None
):
    async with (host := Host()).agent() as keeper:
        await host.wait(20.0 - PROMISE_LEAD_S - 0.1, reply=None, peer=NO_LEASE)
        assert [x.promise_s for x, _ in host.questions] == [0.0] * round(
            4.0 / MEMBERSHIP_CHECK_INTERVAL_S
        )
        await host.wait(20.0)
        assert 21.0 <= host.left_s <= 22.0
        assert keeper.fencing.no_peer_had_lease_at == pytest.approx(loop_time(), abs=0.5)
        assert len(host.questions) < 50

        await host.wait(3.0, reply=replace(GRANT, extra_s=0.0, lease_s=9.0), questions=[])
        await host.wait(0.0, reply=replace(GRANT, extra_s=2.0, lease_s=9.0))
        releases = [(x, at) for x, at in host.questions if x.is_release]
        assert 4 <= len(releases) <= 7, "a peer without a lease may promise again"
        assert {x.promise_s for x, _ in releases} == {0.0}
        assert all(at <= keeper.guard.granted_until + 2.0 for _, at in releases)
        await host.wait(1.0, peer=HAS_LEASE)
        await host.wait(3.0, questions=[])
        assert host.questions == []


@pytest.mark.parametrize("peer", [None, HAS_LEASE])
@virtual
async def test_a_peer_that_is_silent_or_has_a_lease_proves_nothing(
    peer: PeerResponse | None,
) -> None:
    async with (host := Host()).agent() as keeper:
        await host.wait(20.0, reply=None, peer=peer)
        assert (host.left_s, keeper.fencing.no_peer_had_lease_at) == (2.0, -math.inf)
        await host.wait(keeper.guard.promise_s + 2.0, reply=GRANT, peer=None)
        await host.wait(3.0, questions=[])
        assert host.questions == [], "any promise has expired"


@virtual
async def test_a_release_is_journaled_before_it_is_confirmed() -> None:
    async with (host := Host()).agent() as keeper:
        await host.wait(7.0, reply=None)
        await keeper.answer_peer(PeerRequest(asker="b", promise_s=0.5))
        assert host.disk.synced_values
        await keeper.answer_peer(PeerRequest(asker="b", promise_s=60.0))
        await host.wait(1.0, reply=GRANT)
        assert (round(host.requests[-1].promised_s), keeper.may_start()) == (59, False)
        host.disk.stall.begin()
        release = PeerRequest(asker="b", promise_s=0.0, is_release=True)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(keeper.answer_peer(release), 1.0)
        assert (host.requests[-1].promised_s, keeper.may_start()) == (0.0, True)


@pytest.mark.parametrize("dead", ["b", "c"])
@virtual
async def test_a_promise_ends_when_its_peer_is_declared_dead(dead: str) -> None:
    async with (host := Host()).agent() as keeper:
        await host.wait(7.0, reply=None)
        await keeper.answer_peer(PeerRequest(asker="b", promise_s=60.0))
        await host.wait(1.0, reply=replace(GRANT, dead_hosts={dead: 1}))
        assert keeper.may_start() is (dead == "b")
        keeper.fencing.unreported_kills.append(VM)
        assert not keeper.may_start()


@virtual
async def test_promises_are_exchanged_through_the_storage_while_renewals_are_overdue() -> None:
    async with (host := Host()).agent() as keeper:
        record = HeartbeatRecord(
            question="", promise_s=30.0, answers={"a": ""}, promise_s_max=900.0
        )
        await host.wait(4 * LEASE_REPORT_INTERVAL_S, record=record)
        assert (3 <= len(host.written) <= 5, keeper.guard.promises) == (True, {})
        assert host.written[-1].leased_s > 5.0
        assert host.written[-1].question.startswith("journal/1/")

        await host.wait(24.0, reply=None)

        assert 21.5 <= host.left_s <= 22.0
        assert keeper.guard.promises["b"] - loop_time() == pytest.approx(30.0, abs=0.3)
        assert keeper.fencing.heartbeat_worked_at == pytest.approx(loop_time(), abs=0.3)
        assert (bool(host.disk.synced_values), "b" in host.written[-1].answers) == (True, True)
        await host.wait(1.0, record=None)
        assert keeper.fencing.heartbeat_worked_at < loop_time() - 0.9
        await host.wait(0.3, record=HeartbeatRecord(question="", dead_hosts={"a": 1}))
        assert (host.left_s <= 2.0, host.options.kill_at) == (True, -math.inf)


@pytest.mark.parametrize(
    "grant",
    [
        replace(GRANT, peers={}),
        replace(GRANT, unbound=UnboundGuests(version=(1, 1), vms=(ALL_VMS,))),
    ],
)
@virtual
async def test_a_host_that_never_self_fences_needs_no_heartbeat_and_no_restart_grace(
    grant: LeaseGranted,
) -> None:
    (host := Host()).reply = grant
    async with host.agent() as keeper:
        await host.wait(5.0)
        await keeper.request_restart_grace()
        assert (host.written, [x for x in host.requests if x.returns]) == ([], [])


@pytest.mark.parametrize("reply", [None, GRANT, replace(GRANT, extra_s=PLANNED_RESTART_S)])
@virtual
async def test_a_restart_waits_for_a_longer_grace_period_for_a_limited_time(reply: Any) -> None:
    async with (host := Host()).agent() as keeper:
        host.reply, began = reply, loop_time()
        await keeper.request_restart_grace()
        is_granted = host.left_s > PLANNED_RESTART_S
        assert loop_time() - began == pytest.approx(0.0 if is_granted else RESTART_GRACE_TIMEOUT_S)
        assert is_granted is (reply not in (None, GRANT))
        assert sum(x.returns for x in host.requests) in ((1,) if is_granted else range(8, 20))


@pytest.mark.parametrize(("reason", "left_s"), [(FORGOTTEN, -1.0), (REPLACED, 7.0)])
@pytest.mark.parametrize("term", [0, 1])
@virtual
async def test_only_the_current_leaders_refusal_cuts_the_deadline_short(
    reason: str, left_s: float, term: int
) -> None:
    async with (host := Host()).agent():
        await host.hypervisor.start(domain(), paused=False)
        await host.wait(
            1.0, reply=LeaseRefused(term=term, reason=reason, protocol=PROTOCOL_VERSION)
        )
        assert host.left_s == (left_s if term else 21.0)
        assert bool(host.fabric.running_guests()) is not (term == 1 and reason == FORGOTTEN)


@virtual
async def test_no_grant_counts_and_no_guest_thaws_while_outdated_guests_are_being_killed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with (host := Host()).agent() as keeper:
        await host.hypervisor.start(domain(), paused=False)
        await host.wait(22.0, reply=None)
        kill = keeper.fencing.kill_outdated_guests

        async def kill_slowly(*arguments: Any) -> None:
            host.reply = GRANT
            await asyncio.sleep(3.5)
            await kill(*arguments)

        monkeypatch.setattr(keeper.fencing, "kill_outdated_guests", kill_slowly)
        await host.wait(4.0, reply=replace(GRANT, may_thaw=False))
        assert (keeper.must_fence(), host.fabric.running_guests()) == (True, [])
        await host.wait(1.0)
        assert (host.left_s, keeper.fencing.unreported_kills) == (22.0, [VM])


@virtual
async def test_the_next_agent_kills_a_guest_that_was_frozen_during_a_refused_thaw() -> None:
    async with (host := Host()).agent():
        await host.wait(22.0, reply=None, has_acknowledged=False)
        await host.wait(1.0, reply=replace(GRANT, may_thaw=False))
    await host.hypervisor.start(domain(), paused=False)
    await host.hypervisor.freeze_guests(UnboundGuests())

    await host.wait(0.0, reply=GRANT, has_acknowledged=True)
    async with host.agent() as keeper:
        await host.wait(1.0)
        assert (host.fabric.running_guests(), keeper.fencing.unreported_kills) == ([], [VM])
        await host.hypervisor.start(domain(OTHER_VM), paused=False)
        await host.wait(22.0, reply=None)

    await host.wait(0.0, reply=GRANT)
    async with host.agent():
        await host.wait(1.0)
        assert host.running() == [OTHER_VM], "the refusal does not apply to the next outage"


@contextmanager
def descriptor_shortage() -> Iterator[None]:
    """Make every search for the guests' processes fail."""

    async def fail(*_arguments: object) -> None:
        raise NO_DESCRIPTOR

    with pytest.MonkeyPatch.context() as patch:
        for name in ("freeze_guests", "frozen_guests", "thaw_guests", "destroy_all_fast"):
            patch.setattr(SimulatedHypervisor, name, fail)
        yield


@virtual
async def test_the_watchdog_may_kill_the_guests_of_an_agent_that_cannot_find_them() -> None:
    async with (host := Host()).agent() as keeper:
        await host.hypervisor.start(domain(), paused=False)
        with descriptor_shortage():
            await host.wait(23.0 + AGENT_TIMEOUT_S, reply=None)
            assert -math.inf < host.options.kill_at < loop_time()
        await host.wait(2.0)
        assert await host.hypervisor.frozen_guests() == (VM,)
        assert host.options.kill_at > loop_time()
        with descriptor_shortage():
            await keeper.disable_freezing()
        await host.wait(1.0)
        assert keeper.fencing.unreported_kills == [VM]


@pytest.mark.parametrize("may_thaw", [False, True])
@virtual
async def test_a_thaw_or_kill_is_repeated_after_a_descriptor_shortage(may_thaw: bool) -> None:
    async with (host := Host()).agent() as keeper:
        await host.hypervisor.start(domain(), paused=False)
        await host.wait(22.0, reply=None)
        with descriptor_shortage():
            await host.wait(3.0, reply=replace(GRANT, may_thaw=may_thaw))
            assert keeper.may_start() is may_thaw, "a grant takes effect only after its kill"
        await host.wait(2.0, reply=GRANT)
        assert host.running() == [VM] * may_thaw
        assert await host.hypervisor.frozen_guests() == ()


@pytest.mark.parametrize("error", [NO_DESCRIPTOR, RuntimeError("can't start new thread")])
@virtual
async def test_a_promise_waits_for_the_resources_of_its_sync(error: Exception) -> None:
    async def fail(_journal: MemoryJournal) -> None:
        raise error

    async with (host := Host()).agent() as keeper:
        await host.wait(7.0, reply=None)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(MemoryJournal, "sync", fail)
            answer = asyncio.create_task(keeper.answer_peer(PeerRequest(asker="b", promise_s=60.0)))
            await host.wait(3.0, reply=replace(GRANT, unbound=UnboundGuests(version=(1, 2))))
            assert not answer.done()
            assert host.requests[-1].unbound_known == (1, 2), "other changes are still flushed"
        await answer
        assert "promises" in host.disk.synced_values


@virtual
async def test_a_shutdown_kills_the_frozen_guests_and_forbids_the_watchdog_to_freeze() -> None:
    async with (host := Host()).agent() as keeper:
        await host.hypervisor.start(domain(), paused=False)
        await host.wait(22.0, reply=None)
        await keeper.disable_freezing()
        assert (host.options.kill_at, keeper.fencing.unreported_kills) == (-math.inf, [VM])


@virtual
async def test_waiters_wake_for_a_change_of_the_lease_but_not_for_a_renewal() -> None:
    async with (host := Host()).agent() as keeper:

        async def wakes_after_s(**state: object) -> float:
            vars(host).update(state)
            began = loop_time()
            await keeper.changed.wait(timeout_s=3.0)
            return round(loop_time() - began)

        assert await wakes_after_s() == 3
        assert await wakes_after_s(reply=replace(GRANT, extra_s=60.0)) == 1
        await host.wait(4.5, reply=None)
        assert await wakes_after_s(reply=replace(GRANT, extra_s=60.0)) <= 1


@virtual
async def test_a_newly_enabled_watchdog_is_journaled_before_the_agent_continues() -> None:
    (host := Host()).is_enabled = False
    async with host.agent():
        pass

    def stall() -> None:
        host.disk.stall.begin()

    host.is_enabled, host.disk.on_flushed = True, stall
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(5.0), host.agent():
            pass


@virtual
async def test_an_arrival_is_queried_often_and_for_a_limited_time() -> None:
    async with (host := Host()).agent() as keeper:
        assert await keeper.query_arrivals(VM) == ()
        host.reply, began = None, loop_time()
        assert await keeper.query_arrivals(VM) is None
        assert loop_time() - began == pytest.approx(ARRIVAL_QUERY_TIMEOUT_S, abs=0.6)
        assert sum(x.arriving == VM for x in host.requests) > ARRIVAL_QUERY_TIMEOUT_S


@virtual
async def test_an_expired_promise_does_not_return_after_a_reboot() -> None:
    async with (host := Host()).agent() as keeper:
        await host.wait(7.0, reply=None)
        await keeper.answer_peer(PeerRequest(asker="b", promise_s=5.0))
        await host.wait(4.9, reply=GRANT)
        assert "b" in keeper.guard.promises
        await host.wait(0.2)
    async with host.agent("next boot") as keeper:
        assert keeper.guard.promises == {}


@pytest.mark.parametrize(("peers", "exchanges"), [(HOSTS_MAX - 1, 20), (HOSTS_MAX, 2)])
@virtual
async def test_a_large_pool_reads_the_storage_less_often(peers: int, exchanges: int) -> None:
    host = Host()
    host.reply = replace(GRANT, lease_s=30.0, peers={str(x): "peer" for x in range(peers)})
    async with host.agent():
        await host.wait(10.1, reply=None)
        await host.wait(4.0, written=[])
        assert len(host.written) == exchanges


@virtual
async def test_the_metrics_show_the_lease_and_count_each_self_fencing_once() -> None:
    def metrics() -> list[float | None]:
        names = ("lease_valid", "fencings_total", "undecodable_messages_total")
        return [host.metrics.registry.get_sample_value(f"vmpool_agent_{x}") for x in names]

    async with (host := Host()).agent():
        await host.wait(5.0, reply=b"garbage")
        assert metrics() == [1, 0, 5]
        await host.wait(25.0, reply=None)
        assert metrics() == [0, 1, 5]


@virtual
async def test_a_wait_ends_at_its_timeout_or_exactly_when_the_status_changes() -> None:
    async with (host := Host()).agent() as keeper:
        host.reply, granted_at = None, keeper.guard.valid_until - GRANT.lease_s
        for timeout_s, ends_s in ((0.25, 0.25 + SOON_S), (60.0, 4.0), (60.0, 6.0)):
            await keeper.wait_changed(timeout_s=timeout_s)
            assert loop_time() - granted_at == pytest.approx(ends_s, abs=0.001)


@virtual
async def test_a_release_and_a_reported_failover_wake_the_waiters_immediately() -> None:
    async with (host := Host()).agent() as keeper:
        await host.wait(4.2, reply=None)
        await keeper.answer_peer(PeerRequest(asker="b", promise_s=60.0))
        waiter = asyncio.create_task(keeper.changed.wait())
        await host.wait(SOON_S)
        await keeper.answer_peer(PeerRequest(asker="b", promise_s=0.0, is_release=True))
        await asyncio.wait_for(waiter, SOON_S)
        host.record = HeartbeatRecord(question="", dead_hosts={"a": 1})
        await asyncio.wait_for(keeper.changed.wait(), 0.5)
        assert host.deadline == keeper.guard.valid_until + 2.0


@virtual
async def test_each_outage_polls_the_peers_twice_per_heartbeat_and_ends_with_a_release() -> None:
    async with (host := Host()).agent():
        for _ in range(2):
            await host.wait(12.1, reply=None, peer=NO_LEASE)
            await host.wait(4.0, questions=[])
            assert len(host.questions) == 8
            await host.wait(3.0, reply=GRANT, peer=HAS_LEASE)
            assert sum(x.is_release for x, _ in host.questions) == 1


@virtual
async def test_a_promise_from_slow_storage_does_not_count_after_a_new_lease(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The peers have been released in the meantime."""

    async def exchange_slowly(mine: bytes, others: Iterable[str]) -> dict[str, bytes]:
        await host.wait(2.0, reply=replace(GRANT, extra_s=0.0))
        return await Host.exchange(host, mine, others)

    async with (host := Host()).agent() as keeper:
        await host.wait(12.0, reply=None, peer=HAS_LEASE)
        host.record = HeartbeatRecord(question="", answers={"a": ""}, promise_s_max=900.0)
        monkeypatch.setattr(host, "exchange", exchange_slowly)
        await host.wait(3.0)
        assert keeper.guard.run_until == keeper.guard.granted_until


@pytest.mark.parametrize("times_s", [(0.25, 2.0, 0.5), (3.0, 6.0, 1.5)], ids=str)
@virtual
async def test_timeouts_grow_with_the_heartbeat_interval_and_have_a_minimum(
    times_s: tuple[float, float, float],
) -> None:
    host = Host()
    host.heartbeat_s, host.leader_timeout_s, host.peer_timeout_s = times_s
    async with host.agent():
        await host.wait(18.0, reply=None, requests=[])
        assert len(host.requests) == 18.0 / host.heartbeat_s
        assert host.questions


@virtual
async def test_agents_with_the_same_epoch_never_repeat_a_request_for_a_promise() -> None:
    host, questions = Host(), list[set[str]]()
    async with host.agent():
        await host.wait(1.0)
    for time_us in (8, 9):
        host.disk.full_faults = 0
        await host.wait(0.0, time_us=time_us, is_start_postponed=True, reply=None, written=[])
        async with host.agent():
            await host.wait(30.0)
        questions.append({record.question for record in host.written if record.question})
    assert all(questions)
    assert questions[0].isdisjoint(questions[1])
