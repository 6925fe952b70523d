"""Given / when / then tests of the master's functional core.

A test gives the existing events, makes an API call or a host report, and asserts which events
follow. As in a master, every given or decided event passes through the codec and is applied. No
test can therefore depend on a state that no event log could produce.

A chain can continue after `then`, with the resulting state. The command IDs are "c1", "c2"... in
the order of the `when` calls, so a test can refer to their tasks as `task(1)` and so on.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

from pool_master.core.api.accessors import AccessorRequest
from pool_master.core.api.classes import method_table
from pool_master.core.api.guards.size_limits import assert_within_limits
from pool_master.core.apply.transaction import Transaction
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.reconciler.commands import plan_all_commands
from pool_master.core.reconciler.host_death import decide_lease_lost
from pool_master.core.reconciler.reports import decide_report, decide_unsendable_command
from pool_master.core.schema.datamodel import ApiMethod
from pool_master.core.schema.streaming import collect, finish
from pool_master.core.state.alert import AlertRaised
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from pool_master.shell.api.requests import parse_request
from shared.protocol import messages
from shared.protocol.codec import datetime_from_us, decode, encode
from shared.protocol.messages import DomainObservation, HostReport, ReportBody
from shared.xenapi.enums import PowerState
from shared.xenapi.errors import XenApiError
from shared.xenapi.refs import NULL_HOST, HostRef, VmRef
from tests.support.facts import (
    ALICE,
    BEGINNING_US,
    HOST,
    VM,
    host_ref,
    host_uuid,
    task,
)
from tests.support.refusals import assert_documented


@functools.cache
def _methods() -> dict[type | None, str]:
    """Return the name of the API method for each request type, except for accessors."""
    return {
        message.request: method
        for method, (_, message) in method_table().items()
        if message.request is not AccessorRequest
    }


def bind(method: str, *arguments: Any) -> tuple[ApiMethod, Any]:
    """Return the API method, and the request that is parsed from these wire values."""
    message = method_table()[method][1]
    return message, parse_request(method, message, list(arguments))


def request_for(method: str, **parameters: Any) -> Any:
    """Return the request object of an API method, built from Python values."""
    request = method_table()[method][1].request
    assert request is not None
    return request(**parameters)


class Example:
    """An event log and the pool state that it produces."""

    def __init__(self, events: Sequence[ev.Event]) -> None:
        self.actor = ALICE
        self.pool = Pool()
        self.log: list[ev.RecordedEvent] = []
        self._commands = 0
        self._reports: dict[str, int] = {}
        self._elapsed_s = 0.0
        self.record(events)

    # --- given

    @property
    def now_us(self) -> int:
        """The current virtual time, in microseconds since the Unix epoch."""
        return BEGINNING_US + int(self._elapsed_s * 1_000_000)

    def after(self, seconds: float) -> Example:
        """Advance the virtual time by `seconds`."""
        self._elapsed_s += seconds
        return self

    def and_given(self, *events: ev.Event) -> Example:
        """Append and apply more events."""
        self.record(events)
        return self

    def record(
        self,
        events: Sequence[ev.Event],
        actor: ev.Actor = ALICE,
        command_id: str = "given",
        cause: str = "test",
    ) -> None:
        """Encode, append and apply events, as a master does, each in its own transaction."""
        for event in events:
            stored = decode(encode(event), type(event))
            transaction = Transaction(self.pool, term=1, now_us=self.now_us)
            self.log += transaction.record(
                [stored], actor=actor, command_id=command_id, cause=cause
            )
            transaction.commit()

    # --- current state

    @property
    def guests(self) -> dict[VmRef, Vm]:
        """All VMs except the hosts' control domains."""
        return {ref: vm for ref, vm in self.pool.vms.items() if not vm.is_control_domain}

    def vm(self, ref: VmRef = VM) -> Vm:
        """Return the current record of a VM."""
        return self.pool.vms[ref]

    def host(self, ref: HostRef = HOST) -> Host:
        """Return the current record of a host."""
        return self.pool.hosts[ref]

    def operation(self, number: int = 1) -> Operation:
        """Return the operation in progress under the task of command `number`."""
        return self.pool.in_flight(Operation)[task(number)]

    # --- when

    def next_context(self, label: str) -> Context:
        """Return the context of the next command: a new command ID, the time, and `actor`."""
        self._commands += 1
        return Context(
            command_id=f"c{self._commands}",
            now=datetime_from_us(self.now_us),
            actor=self.actor,
            label=label,
        )

    def skip_commands(self, count: int) -> Example:
        """Give the next command the number `count` + 1, and return this example.

        Use this if given events have used the earlier tasks, or to simulate a client's retry.
        """
        self._commands = count
        return self

    def when(self, request: object) -> Outcome:
        """Run the decision for an API request object or a HostReport, without applying it."""
        if isinstance(request, HostReport):
            return self._outcome(lambda c: decide_report(self.pool, request, c), "report")
        method = _methods()[type(request)]
        message = method_table()[method][1]
        decide = message.decide
        assert decide is not None

        def decide_and_answer(context: Context) -> list[ev.Event]:
            events = decide(self.pool, request, context)
            if message.result is not None:
                message.result(self.pool, request, context)
            return events

        return self._outcome(decide_and_answer, method)

    def when_called(self, method: str, *arguments: Any) -> Outcome:
        """Decide a call of an API method with these wire values, omitting the session."""

        def decide(context: Context) -> list[ev.Event]:
            message, request = bind(method, *arguments)
            assert message.decide is not None
            events = message.decide(self.pool, request, context)
            assert_within_limits(self.pool, events, ALICE.name)
            return events

        return self._outcome(decide, method)

    def answer(self, method: str, *arguments: Any) -> Any:
        """Return the result of a read-only API method for these wire values."""
        message, request = bind(method, *arguments)
        assert message.evaluate is not None
        try:
            result = message.evaluate(self.pool, request)
            return finish(result if message.has_steps else collect(result))
        except XenApiError as refusal:
            assert_documented(method, refusal.wire_code)
            raise

    def when_lost(
        self,
        host: HostRef = HOST,
        evidence: str = "lease expired",
        *,
        silence_us: int | None = None,
    ) -> Outcome:
        """Decide the consequences of declaring a host dead."""
        return self._outcome(
            lambda _c: decide_lease_lost(self.pool, host, evidence, silence_us=silence_us), "lost"
        )

    def when_host_reports(
        self,
        body: ReportBody,
        *,
        number: int = 1,
        journal: str = "j1",
        epoch: int = 1,
        sequence: int | None = None,
    ) -> Outcome:
        """Decide a report of host `number`. `sequence` defaults to the next one in its journal."""
        uuid = host_uuid(number)
        last = self._reports.get(f"{uuid}/{journal}", 0)
        sequence = last + 1 if sequence is None else sequence
        self._reports[f"{uuid}/{journal}"] = max(last, sequence)
        return self.when(
            HostReport(
                host=uuid, journal=journal, epoch=epoch, sequence=sequence, time_us=0, body=body
            )
        )

    def when_done(
        self,
        operation: int = 1,
        observation: DomainObservation | None = None,
        *,
        command_id: str = "",
        number: int | None = None,
    ) -> Outcome:
        """Decide a report that the current step of command `operation` has succeeded.

        By default, the report comes from the host that executes the step. `number` selects another
        host.
        """
        running = self.operation(operation)
        vm = self.pool.vms[running.vm]
        body = messages.CommandSucceeded(
            command_id=command_id or running.command_id,
            task=running.task,
            vm_uuid=vm.uuid,
            incarnation=running.incarnation,
            observation=observation,
        )
        return self.when_host_reports(body, number=number or self._number_of(running.host))

    def when_failed(
        self,
        operation: int = 1,
        code: str = "INTERNAL_ERROR",
        *parameters: str,
        observation: DomainObservation | None = None,
        was_started: bool = True,
    ) -> Outcome:
        """Decide a report that the current step of command `operation` has failed with `code`."""
        running = self.operation(operation)
        vm = self.pool.vms[running.vm]
        body = messages.CommandFailed(
            command_id=running.command_id,
            task=running.task,
            vm_uuid=vm.uuid,
            incarnation=running.incarnation,
            code=code,
            parameters=parameters,
            observation=observation,
            was_started=was_started,
        )
        return self.when_host_reports(body, number=self._number_of(running.host))

    def when_unsendable(self, error: XenApiError) -> Outcome:
        """Decide the consequences if the only pending host command fails to be sent with `error`."""
        ((host, command),) = plan_all_commands(self.pool)
        return self._outcome(
            lambda c: decide_unsendable_command(self.pool, host, command, error, c), "unsendable"
        )

    def _number_of(self, host: HostRef) -> int:
        return next(number for number in range(1, 100) if host_ref(number) == host)

    def _outcome(self, decide: Callable[[Context], list[ev.Event]], label: str) -> Outcome:
        context = self.next_context(label)
        try:
            return Outcome(self, decide(context), None, label)
        except XenApiError as refusal:
            if label in method_table():
                assert_documented(label, refusal.wire_code)
            return Outcome(self, [], refusal)


@dataclasses.dataclass(frozen=True)
class Outcome:
    """The result of a decision: its events, which are not yet applied, or its refusal."""

    example: Example
    events: list[ev.Event]
    refusal: XenApiError | None
    label: str = "test"

    def then(self, *events: ev.Event) -> Example:
        """Assert that exactly these events follow, ignoring bookkeeping events, and apply them."""
        assert self.refusal is None, self.refusal
        assert self.main_events() == list(events)
        return self.then_apply()

    def then_refused(self, code: str, *parameters: str) -> Example:
        """Assert that the request is refused with this error code and these parameters."""
        assert self.refusal is not None, (
            f"the request should have been refused, but produced {self.events}"
        )
        assert self.refusal.description == [code, *parameters]
        return self.example

    def then_refused_with(self, code: str) -> Example:
        """Assert a refusal with this code, whatever its parameters are."""
        assert self.refusal is not None, self.events
        return self.then_refused(code, *self.refusal.description[1:])

    def then_nothing_new(self) -> Example:
        """Assert that the request succeeds without any events, not even bookkeeping events."""
        assert self.refusal is None, self.refusal
        assert self.events == []
        return self.example

    def then_apply(self) -> Example:
        """Assert that there is no refusal and no internal error alert, and apply the events."""
        assert self.refusal is None, self.refusal
        alerts = [event.body for event in self.events if isinstance(event, AlertRaised)]
        assert not [body for body in alerts if "internal error" in body], alerts
        self.example.record(self.events, cause=self.label)
        return self.example

    def main_events(self) -> list[ev.Event]:
        """Return the events without the bookkeeping events HostReportsRecorded and HostAgentStarted."""
        return [
            event
            for event in self.events
            if not isinstance(event, ev.HostReportsRecorded | ev.HostAgentStarted)
        ]


def given(*events: ev.Event) -> Example:
    """Return an example whose event log contains these events."""
    return Example(events)


def assert_halted(example: Example, vm: VmRef = VM) -> None:
    """Assert that the VM is halted, with no trace of its domain."""
    record = example.pool.vms[vm]
    assert record.power_state is PowerState.HALTED
    assert (record.resident_on, record.domid, record.incarnation) == (NULL_HOST, -1, 0)
    assert record.consoles == ()
