"""A miniature pool for random tests: a master's core without its shell, and model hosts.

Like the writer and the host link, each step decides on a fork, encodes, applies and plans. It is
applied to the live pool, to a fork and to a replay, and all three must agree.
"""

from collections import Counter
from collections.abc import Callable
from itertools import chain
from typing import Any, Final

from hypothesis.stateful import (
    RuleBasedStateMachine,
)

from pool_master.core.api.classes import CLASS_BY_NAME, RECORD_BUILDERS
from pool_master.core.apply.record import apply_record
from pool_master.core.apply.transaction import Transaction
from pool_master.core.log import events as ev
from pool_master.core.log.codec import event_from_bytes, event_to_plain
from pool_master.core.log.context import Context
from pool_master.core.reconciler.commands import plan_all_commands, plan_commands
from pool_master.core.reconciler.host_death import decide_host_lost
from pool_master.core.reconciler.reports import decide_report
from pool_master.core.state.pool import TABLE_OF_CLASS, TABLE_TYPES, Pool
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.state.task import Task
from pool_master.core.vm.creation import CONSTRUCTOR_MEMBERS
from pool_master.core.vm.reverting import decide_reverts
from shared.protocol.codec import datetime_from_us, encode
from shared.protocol.messages import HostCommand, HostReport
from shared.xenapi.errors import XenApiError
from shared.xenapi.refs import NULL_HOST, HostRef, TaskRef, VmRef
from tests.property.hypervisors import Hypervisor, carry_out, is_starting
from tests.support.facts import ALICE, BEGINNING_US, GIB, config, host_ref
from tests.support.refusals import assert_documented
from tests.support.spec import bind

HOSTS: Final = 3
MEMORY: Final = 4 * GIB


class PoolInMiniature(RuleBasedStateMachine):
    """A pool of three hosts, with everything that it needs to make progress."""

    def __init__(self) -> None:
        super().__init__()
        self.pool = Pool()
        self.replayed = Pool()
        self.log: list[bytes] = []
        self.commands = 0
        self.now_us = BEGINNING_US
        self.ends: Counter[TaskRef] = Counter()
        self.finished: dict[TaskRef, Task] = {}
        self.wire = wire_records(self.pool)
        self.told: dict[str, tuple[HostRef, type, str, int]] = {}
        self.hosts = {number: Hypervisor(number, MEMORY) for number in range(1, HOSTS + 1)}
        self.by_uuid = {host.uuid: host for host in self.hosts.values()}

    def submit(
        self, decide: Callable[[Pool, Context], list[ev.Event]], label: str
    ) -> XenApiError | None:
        self.commands += 1
        context = Context(
            command_id=f"c{self.commands}",
            now=datetime_from_us(self.now_us),
            actor=ALICE,
            label=label,
        )
        transaction = self.begin_transaction()
        try:
            events = decide(transaction.pool, context)
        except XenApiError as refusal:
            return refusal
        self.write(events, transaction)
        return None

    def begin_transaction(self) -> Transaction:
        return Transaction(self.pool, term=1, now_us=self.now_us)

    def write(self, events: list[ev.Event], transaction: Transaction) -> None:
        before = self.wire
        copied = []
        for recorded in transaction.record(events, actor=ALICE, command_id="id", cause="cause"):
            data = encode(event_to_plain(recorded))
            self.log.append(data)
            copied.append(event_from_bytes(data, sequence=recorded.sequence, term=1))
            self.note(recorded.event)
        apply_record(self.replayed, copied)
        transaction.commit()
        touched = set(chain.from_iterable(transaction.touched))
        assert tables_of(self.pool) == tables_of(self.replayed), "a fork went another way"
        self.wire = after = wire_records(self.pool) if events else before
        changed = [ref for ref in {**before, **after} if before.get(ref) != after.get(ref)]
        assert [ref for ref in changed if ref not in {ref for _, ref in touched}] == [], (
            "a change that no feed tells"
        )
        self.send(events)

    def note(self, event: ev.Event) -> None:
        match event:
            case ev.TaskSucceeded() | ev.TaskFailed():
                self.ends[event.task] += 1
            case ev.OperationAccepted():
                assert event.task not in self.finished
                assert self.ends[event.task] == 0
            case _:
                pass

    def send(self, events: list[ev.Event]) -> None:
        tasks = [
            event.task
            for event in events
            if isinstance(event, ev.OperationAccepted | ev.OperationAdvanced | ev.CancelRequested)
        ]
        for host, command in plan_commands(self.pool, tasks):
            self.tell(host, command)

    def tell(self, host: HostRef, command: HostCommand) -> None:
        # The config in it is the VM's as it is now; host, deed and incarnation are for ever.
        action = (host, type(command.action), command.vm_uuid, command.incarnation)
        assert self.told.setdefault(command.command_id, action) == action, "one id for two commands"
        self.hypervisor(host).receive(command)

    def hypervisor(self, host: HostRef) -> Hypervisor:
        return next(h for h in self.hosts.values() if host_ref(h.number) == host)

    def pick_vm(self, number: int) -> VmRef:
        return list(self.pool.vms)[number % len(self.pool.vms)]

    def make(self, *, gib: int, **more: Any) -> None:
        size = gib * GIB
        wanted = config(
            memory_static_max=size, memory_dynamic_max=size, memory_dynamic_min=size, **more
        )
        members = {name: getattr(wanted, name) for name in CONSTRUCTOR_MEMBERS}
        members["tags"] = list(members["tags"])
        self.call("VM.create", members)

    def call(self, method: str, *arguments: Any) -> XenApiError | None:
        try:
            message, request = bind(method, *arguments)
        except XenApiError as refusal:
            return refusal
        decide = message.decide
        assert decide is not None
        outcome = self.submit(lambda pool, context: decide(pool, request, context), method)
        if outcome is not None:
            assert_documented(method, outcome.wire_code)
        return outcome

    def work_on(self, host: Hypervisor, *, goes_well: bool) -> bool:
        """Let a host carry out one command, if it may: what its lease allows is what the log says of it."""
        command = host.next_command()
        assert command is not None
        record = self.pool.hosts[host_ref(host.number)]
        if command.host_epoch < record.lost_count:
            del host.waiting[command.command_id]
            return True
        if is_starting(command) and not self.pool.may_run_guests(record.ref):
            return False
        carry_out(host, command, self.by_uuid, goes_well=goes_well)
        return True

    def take(self, report: HostReport) -> None:
        self.submit(lambda pool, context: decide_report(pool, report, context), "report")

    def hear(self, host: Hypervisor) -> None:
        """Take the oldest report of a host."""
        report = host.outbox.pop(0)
        host.delivered.append(report)
        self.take(report)

    def give_up(self, ref: HostRef) -> None:
        """A host dies, if it has not, and is declared lost."""
        if ref != NULL_HOST:
            self.hypervisor(ref).crash()
            self.submit(lambda pool, _c: decide_host_lost(pool, ref, "no lease"), "lost")

    def recover(self) -> None:
        for host, command in plan_all_commands(self.pool):
            self.tell(host, command)
        for _ in range(200):
            if self.pool.in_flight(StorageOperationRecord):
                self.submit(decide_reverts, "VM.revert")  # as the leader does
            waiting = [each for each in self.hosts.values() if each.waiting]
            working = [each for each in waiting if self.work_on(each, goes_well=True)]
            speaking = [each for each in self.hosts.values() if each.outbox]
            for speaker in speaking:
                self.take(speaker.outbox.pop(0))
            if not working and not speaking:
                return
        raise AssertionError("it does not recover")


def wire_records(pool: Pool) -> dict[str, Any]:
    """Return every object as clients see it."""
    return {
        ref: RECORD_BUILDERS[name](pool, record)
        for name in TABLE_OF_CLASS
        if name in CLASS_BY_NAME
        for ref, record in getattr(pool, TABLE_OF_CLASS[name]).items()
    }


def tables_of(pool: Pool) -> dict[str, list[tuple[Any, Any]]]:
    """Return all of a pool's records, with their order: deciders iterate."""
    return {name: list(getattr(pool, name).items()) for name in TABLE_TYPES}
