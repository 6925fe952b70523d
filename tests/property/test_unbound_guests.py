"""The event log never counts a guest as stopped while its host would keep it running.

A host, its leaders and the event log update their lists of guests that outlive a lease. Messages
are delayed, reordered or lost, leaders change midway, and users change which VMs are protected.
"""

from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, cast

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from host_agent.core.control.lease import LeaseGuard
from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import HaDisabled, HaEnabled
from pool_master.core.state.pool import Pool
from pool_master.core.state.savepoint import decode_pool, encode_pool
from pool_master.shell.hosts.unbound_lists import UnboundLists
from pool_master.shell.log.writer import Proposal, Writer
from shared.protocol.fencing_exemptions import ALL_VMS
from shared.protocol.messages import LeaseGranted, LeaseRequest
from tests.support.facts import (
    HOST,
    OTHER_VM,
    OTHER_VM_UUID,
    POOL,
    VM,
    VM_UUID,
    a_pool,
    host_uuid,
    running,
)
from tests.support.spec import Example, given

GUESTS = {VM: VM_UUID, OTHER_VM: OTHER_VM_UUID}


class LateWriter:
    """A writer that decides what it is given only when it is told to."""

    def __init__(self, example: Example, term: int) -> None:
        self.example = example
        self.pool = example.pool
        self.term = term
        self.waiting: list[tuple[Callable[[Pool], list[ev.Event]], Future[Any]]] = []

    def fall_behind(self) -> None:
        """Read no more of the log: another master leads, though this one has not noticed."""
        self.pool = decode_pool(encode_pool(self.pool))
        self.waiting.clear()

    @property
    def tail(self) -> Any:
        return SimpleNamespace(position=self.pool.sequence)

    def enqueue(self, proposal: Proposal) -> Future[Any]:
        written: Future[Any] = Future()
        self.waiting.append((proposal.decide, written))
        return written

    def commit(self) -> None:
        decide, written = self.waiting.pop(0)
        self.example.record(decide(self.pool))
        written.set_result(None)


@dataclass(frozen=True)
class Sent:
    """A lease on its way to the host, for the request that was sent then."""

    grant: LeaseGranted
    sent_at: float


class Lists(RuleBasedStateMachine):
    """One host and its leaders."""

    def __init__(self) -> None:
        super().__init__()
        self.example = given(*a_pool(1), *running(), *running(OTHER_VM))
        self.guard = LeaseGuard(host=host_uuid(1), lease_s=6.0, fence_s=3.0, run_until=0.0)
        self.under_way: list[Sent] = []
        self.now = 0.0
        self.leaders: list[tuple[LateWriter, UnboundLists]] = []
        self.lead(1)

    def lead(self, term: int) -> None:
        self.writer = LateWriter(self.example, term)
        self.leaders.append((self.writer, UnboundLists(cast("Writer", self.writer))))

    @rule(is_former=st.booleans(), may_bind=st.booleans())
    def ask(self, *, is_former: bool, may_bind: bool = True) -> None:
        """The host asks for a lease, and a leader answers, perhaps a former one; the answer may arrive late, or never."""
        writer, lists = self.leaders[-2 if is_former and len(self.leaders) > 1 else -1]
        self.now += 1.0
        request = LeaseRequest(
            host=host_uuid(1),
            journal="j",
            epoch=1,
            host_epoch=self.guard.host_epoch,
            unbound_known=self.guard.unbound.version,
        )
        host = writer.pool.hosts[HOST]
        unbound = lists.list_for_lease(host, request, may_bind=may_bind)
        grant = LeaseGranted(
            term=writer.term, lease_s=6.0, fence_s=3.0, unbound=unbound, host_epoch=host.lost_count
        )
        self.under_way.append(Sent(grant, self.now))

    @rule()
    def renew(self) -> None:
        """All goes well for a moment."""
        self.ask(is_former=False)
        self.receive(self.under_way.pop())
        while self.writer.waiting:
            self.writer.commit()

    @precondition(lambda self: self.under_way)
    @rule(data=st.data())
    def arrive(self, data: st.DataObject) -> None:
        self.receive(self.under_way.pop(data.draw(st.integers(0, len(self.under_way) - 1))))

    def receive(self, sent: Sent) -> None:
        self.guard = self.guard.with_grant(sent.grant, sent_at=sent.sent_at)

    @precondition(lambda self: self.writer.waiting)
    @rule()
    def commit(self) -> None:
        self.writer.commit()

    @rule(vm=st.sampled_from(tuple(GUESTS)), priority=st.sampled_from(("restart", "")))
    def protect(self, vm: Any, priority: str) -> None:
        self.example.when_called("VM.set_ha_restart_priority", vm, priority).then_apply()

    @rule()
    def switch(self) -> None:
        is_on = self.example.pool.record.ha_enabled
        self.example.record([HaDisabled(pool=POOL) if is_on else HaEnabled(pool=POOL)])

    @rule()
    def change_leader(self) -> None:
        """Change the leader.

        The old leader's unwritten events are lost, and it may continue to grant leases.
        """
        self.writer.fall_behind()
        self.lead(self.writer.term + 1)

    @precondition(lambda self: not self.writer.waiting)
    @rule()
    def declare_dead(self) -> None:
        """An operator declares the host dead with all its guests, although it still runs."""
        self.example.record([ev.HostDeclaredDead(host=HOST, evidence="an operator")])

    @invariant()
    def the_log_knows_who_would_run_on(self) -> None:
        if self.guard.host_epoch < self.example.host().lost_count:
            return  # The host gets no guests until it has learned that it was declared dead.
        known = self.example.host().unbound
        kept = [vm_uuid for vm_uuid in GUESTS.values() if vm_uuid in self.guard.unbound]
        assert ALL_VMS in known or not [vm_uuid for vm_uuid in kept if vm_uuid not in known]


TestUnboundLists = Lists.TestCase


def a_protected_pool() -> Lists:
    """High availability is on, protects nothing yet, and the host knows that."""
    lists = Lists()
    lists.switch()
    for _ in range(4):
        lists.renew()
    assert lists.example.host().unbound == lists.guard.unbound.vms == (VM_UUID, OTHER_VM_UUID)
    return lists


def test_a_guest_counts_as_stopped_only_once_its_host_has_confirmed_that_it_will_stop_it() -> None:
    lists = a_protected_pool()
    lists.protect(VM, "restart")
    lists.ask(is_former=False)  # and gets no answer
    while lists.writer.waiting:
        lists.commit()
    lists.the_log_knows_who_would_run_on()
    for _ in range(2):
        lists.renew()
    assert lists.example.host().unbound == (OTHER_VM_UUID,)


def test_the_wildcard_is_replaced_with_all_guests_that_the_host_would_keep() -> None:
    lists = Lists()
    lists.renew()
    lists.renew()
    lists.switch()
    lists.ask(is_former=False)
    lists.switch()  # The pending write now adds no guest to the log.
    lists.renew()
    lists.switch()
    lists.ask(is_former=False)
    lists.protect(VM, "restart")
    lists.commit()
    assert lists.guard.unbound.vms == (VM_UUID, OTHER_VM_UUID)
    assert {*lists.example.host().unbound} == {VM_UUID, OTHER_VM_UUID}


def test_the_list_of_a_former_leader_does_not_replace_a_newer_one() -> None:
    lists = a_protected_pool()
    lists.change_leader()
    lists.protect(VM, "restart")
    for _ in range(3):
        lists.renew()
    lists.ask(is_former=True)
    lists.receive(lists.under_way.pop())
    assert VM_UUID not in lists.guard.unbound


def test_a_guest_is_bound_although_no_event_follows_the_announcement_of_the_grace_period() -> None:
    lists = a_protected_pool()
    lists.change_leader()
    lists.protect(VM, "restart")
    lists.ask(is_former=False, may_bind=False)
    lists.receive(lists.under_way.pop())
    assert VM_UUID in lists.guard.unbound
    lists.renew()
    assert VM_UUID not in lists.guard.unbound
