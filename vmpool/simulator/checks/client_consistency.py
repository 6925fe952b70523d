"""Checks that the API responses about each VM are linearizable (I11).

The history of a run is converted into operations on each VM, and `linearizability` searches for a
valid order of them.

- Changes that no client requested are taken from the event log as separate operations. Examples are
  a guest that powers itself off, an HA restart, and the partial effect of a failed call. Such an
  operation lasts from the time it was written until the leader is known to have applied it.
- A call without a response may take effect at any later time, or never. A retry of that call may
  receive the result of the first attempt.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from pool_master.core.apply.control_domain import control_domain_of
from pool_master.core.log import events as ev
from pool_master.core.rules.allowed.vm_operations import ALLOWED_POWER_STATES
from shared.xenapi.enums import PowerState, VmOperation
from shared.xenapi.refs import TaskRef, VmRef
from vmpool.simulator.checks.linearizability import Operation, Verdict, check
from vmpool.simulator.checks.log_checks import LogChecks
from vmpool.simulator.checks.vm_model import (
    HALTED,
    MODELLED_METHODS,
    OVERLAPPING_SHUTDOWN,
    PAUSED,
    RUNNING,
    SHUTDOWNS,
    SUSPENDED,
    State,
    Transition,
    create_vm,
    destroy_vm,
    effect_of,
    halt_vm,
    maybe,
    observe,
    observe_absent,
    observe_present,
    transition,
)
from vmpool.simulator.world.history import CallRecord, History

LINEARIZABLE: Final = "11 API calls are linearizable"
# Clients retry after these errors, although the call may have been executed.
INDETERMINATE_ERRORS: Final = (
    "HOST_IS_SLAVE",
    "HOST_STILL_BOOTING",
    "SESSION_INVALID",
    "INTERNAL_ERROR",
)
FINAL_STATUSES: Final = ("success", "failure", "cancelled")
LIST_METHODS: Final = ("VM.get_all", "VM.get_all_records")
STATES: Final = {"halted": HALTED, "running": RUNNING, "paused": PAUSED, "suspended": SUSPENDED}
REPORTED_OPERATIONS_MAX: Final = 8
# The event that each client operation causes.
EFFECTS: Final[dict[VmOperation, type]] = {
    VmOperation.START: ev.VmStarted,
    VmOperation.START_ON: ev.VmStarted,
    VmOperation.CLEAN_REBOOT: ev.VmStarted,
    VmOperation.HARD_REBOOT: ev.VmStarted,
    VmOperation.PAUSE: ev.VmPaused,
    VmOperation.UNPAUSE: ev.VmUnpaused,
    VmOperation.CLEAN_SHUTDOWN: ev.VmHalted,
    VmOperation.HARD_SHUTDOWN: ev.VmHalted,
    VmOperation.SHUTDOWN: ev.VmHalted,
    VmOperation.SUSPEND: ev.VmSuspended,
    VmOperation.RESUME: ev.VmResumed,
    VmOperation.RESUME_ON: ev.VmResumed,
    VmOperation.POOL_MIGRATE: ev.VmMigrated,
    VmOperation.MIGRATE_SEND: ev.VmMigrated,
}


@dataclass(slots=True)
class ConsistencyResult:
    """The result of the linearizability check for all VMs of a run.

    Attributes:
        violations: One description for each VM whose operations have no valid order.
        operations: The number of operations that were checked.
        steps: The total number of search steps.
        aborted_searches: The number of VMs whose search was aborted at the step limit.
    """

    violations: list[str] = field(default_factory=list)
    operations: int = 0
    steps: int = 0
    aborted_searches: int = 0


def check_consistency(checks: LogChecks) -> ConsistencyResult:
    """Check that the operations on each VM have a valid sequential order."""
    consistency = ConsistencyResult()
    for vm, operations in operations_of(checks).items():
        result = check(operations, checks.initial_states.get(vm))
        consistency.operations += len(operations)
        consistency.steps += result.steps
        if result.verdict is Verdict.ABORTED:
            consistency.aborted_searches += 1
        if result.verdict is Verdict.NOT_LINEARIZABLE:
            before = "; ".join(result.before[-REPORTED_OPERATIONS_MAX:]) or "nothing"
            stuck = "; ".join(result.stuck[:REPORTED_OPERATIONS_MAX])
            consistency.violations.append(
                f"{vm}: after {before}, none of these operations is possible: {stuck}"
            )
    return consistency


def operations_of(checks: LogChecks) -> dict[str, list[Operation[State]]]:
    """Return the operations of clients and of the pool, keyed by VM reference."""
    found: dict[str, list[Operation[State]]] = {}
    clients = _ClientOperations(checks.history)
    pool_operations = _PoolOperations(checks, clients.created_vms)
    for vm, called_at, responded_at, after, text in (
        *clients.operations(),
        *pool_operations.operations(),
    ):
        when = (
            f"{called_at:.3f} to {responded_at:.3f}"
            if responded_at < math.inf
            else f"{called_at:.3f} to ?"
        )
        operation = Operation(called_at, responded_at, after, f"{text} ({when})")
        found.setdefault(vm, []).append(operation)
    return found


# An operation: VM reference, start time, end time, state transition and description.
_OperationRow = tuple[str, float, float, Transition, str]


class _ClientOperations:
    """Converts the clients' calls and their responses into operations on VMs."""

    def __init__(self, history: History) -> None:
        self._calls = history.calls
        # For each task, the first `task.get_status` call that returned a final status.
        self._final_status: dict[str, CallRecord] = {}
        self.created_vms: dict[str, None] = {}
        self._shutdowns: dict[str, list[CallRecord]] = {}
        # Keyed by method and parameters: the start times of the calls with an unknown outcome, and
        # the master of each call that has succeeded.
        self._unanswered: dict[str, list[float]] = {}
        self._successes: dict[str, list[str]] = {}
        for record in self._calls:
            if record.method.removeprefix("Async.") in SHUTDOWNS:
                self._shutdowns.setdefault(record.parameters[0], []).append(record)
            if record.method == "task.get_status" and record.value in FINAL_STATUSES:
                self._final_status.setdefault(record.parameters[0], record)
            if record.method == "VM.create" and record.is_success:
                self.created_vms[record.value] = None
            if has_unknown_outcome(record):
                self._unanswered.setdefault(_call_key(record), []).append(record.called)

    def operations(self) -> Iterator[_OperationRow]:
        """Yield the operations that the clients' calls imply."""
        yield from self._list_observations()
        for record in self._calls:
            method = record.method.removeprefix("Async.")
            if record.method == "VM.create" and record.is_success:
                yield record.value, record.called, record.answered, create_vm, "VM.create"
            elif method.startswith("VM.") and method not in {*LIST_METHODS, "VM.create"}:
                yield from self._call_operations(record, method)

    def _list_observations(self) -> Iterator[_OperationRow]:
        """Yield the observations in which a VM enters or leaves the list of all VMs.

        These are the listings on both sides of each change, and the first and last listing. The
        listings in between add no information, so they are skipped.
        """
        lists = [
            (record, frozenset(record.value))
            for record in self._calls
            if record.method in LIST_METHODS and record.is_success
        ]
        for number, (record, listed) in enumerate(lists):
            earlier = lists[number - 1][1] if number else frozenset()
            later = lists[number + 1][1] if number + 1 < len(lists) else frozenset()
            for vm in sorted(listed - (earlier & later)):
                yield (
                    vm,
                    record.called,
                    record.answered,
                    observe_present,
                    f"{record.method} includes the VM",
                )
            for vm in sorted((earlier | later) - listed):
                yield (
                    vm,
                    record.called,
                    record.answered,
                    observe_absent,
                    f"{record.method} omits the VM",
                )

    def _call_operations(self, record: CallRecord, method: str) -> Iterator[_OperationRow]:
        """Yield the state transition or observation that a call about a single VM implies.

        `method` is the call's method without the prefix `Async.`. The transition is optional if the
        outcome is unknown or the result may be a repeated one. A call that definitely failed yields
        at most an observation.
        """
        vm, *values = record.parameters
        effect = (
            OVERLAPPING_SHUTDOWN
            if self._overlaps_other_shutdown(record)
            else effect_of(method, values)
        )
        description = _describe_call(method, values)
        # The response to a retry may describe the state at the time of the first attempt.
        called = min(record.called, *self._unanswered.get(_call_key(record), [math.inf]))
        if effect is None:
            if record.is_success and (observation := _observation(method, record.value)):
                yield vm, record.called, record.answered, *observation
        elif record.is_success and method != record.method:
            yield from self._task_operations(record, effect, record.value)
        elif record.is_success:
            after = maybe(effect) if self._may_be_repeated_result(record) else effect
            yield vm, called, record.answered, after, f"{description} succeeds"
        elif has_unknown_outcome(record):
            yield vm, record.called, math.inf, maybe(effect), f"{description} gets no response"
        if refused := _refusal_observation(record.failure, vm, method):
            text = f"{description} fails with {' '.join(record.failure[:1] + record.failure[2:])}"
            yield vm, called, record.answered, refused, text

    def _may_be_repeated_result(self, record: CallRecord) -> bool:
        """Count this success, and return whether another client may have got the same result.

        That happens if two clients make the same call after one without a response. Each new leader
        answers one of them, because it cannot know whether an earlier leader's response has arrived.
        """
        unanswered = self._unanswered.get(key := _call_key(record), ())
        masters = self._successes.setdefault(key, [])
        masters.append(record.master)
        if len(masters) == 1 or not unanswered:
            return False
        return len(masters) <= len(unanswered) or record.master != masters[-2]

    def _overlaps_other_shutdown(self, record: CallRecord) -> bool:
        """Return whether this call is a shutdown that overlaps another one of the same VM."""
        shutdowns = self._shutdowns.get(record.parameters[0], ())
        if record not in shutdowns:
            return False
        ends_at = self._ends_at(record)
        return any(
            other is not record
            and other.called <= ends_at
            and record.called <= self._ends_at(other)
            for other in shutdowns
        )

    def _ends_at(self, record: CallRecord) -> float:
        """Return when the call or its task was seen to finish, or infinity if it never was."""
        if record.method.startswith("Async.") and record.is_success:
            final = self._final_status.get(record.value)
            return final.answered if final is not None else math.inf
        return record.answered

    def _task_operations(
        self, record: CallRecord, effect: Transition, task: str
    ) -> Iterator[_OperationRow]:
        """Yield the operation of an asynchronous call, unless its task failed or was cancelled.

        If no client has seen `task` finish, the operation never ends, and its `effect` is optional.
        """
        vm, final = record.parameters[0], self._final_status.get(task)
        text = _describe_call(record.method, record.parameters[1:])
        if final is None:
            yield vm, record.called, math.inf, maybe(effect), f"{text} is still pending"
        elif final.value == "success":
            yield vm, record.called, final.answered, effect, f"{text} succeeds"


def has_unknown_outcome(record: CallRecord) -> bool:
    """Return whether the client cannot know if the call was executed.

    That is the case if the call got no response, or failed with one of INDETERMINATE_ERRORS.
    """
    return not record.is_success and (
        not record.failure or record.failure[0] in INDETERMINATE_ERRORS
    )


def _call_key(record: CallRecord) -> str:
    return f"{record.method} {record.parameters}"


def _observation(method: str, value: Any) -> tuple[Transition, str] | None:
    """Return a transition that requires the power state in a getter's result, and its description.

    The result is None unless `method` is VM.get_power_state or VM.get_record.
    """
    match method:
        case "VM.get_power_state":
            return observe(value), f"power_state is {value}"
        case "VM.get_record":
            return observe(
                value["power_state"]
            ), f"the record has the power state {value['power_state']}"
        case _:
            return None


def _refusal_observation(description: list[str], vm: str, method: str) -> Transition | None:
    """Return the observation of the VM's state that an error of `method` implies, if any.

    `description` is the XenAPI error code followed by its parameters.
    """
    match description:
        case ["HANDLE_INVALID", "VM", named] if named == vm:
            return observe_absent
        # Hosts use the same error code, but with other expected power states.
        case ["VM_BAD_POWER_STATE", named, wanted, actual] if named == vm:
            return observe(STATES[actual]) if wanted == _expected_states(method) else None
        case _:
            return None


def _expected_states(method: str) -> str:
    """Return the expected power states as the master's VM_BAD_POWER_STATE lists them.

    The result is "" if `method` is not a VM operation.
    """
    try:
        operation = VmOperation(method.removeprefix("VM."))
    except ValueError:
        return ""
    return ", ".join(state.value.lower() for state in ALLOWED_POWER_STATES[operation])


def _describe_call(method: str, values: list[Any]) -> str:
    words = [value[-4:] for value in values if isinstance(value, str) and value]
    return " ".join((method, *words))


class _PoolOperations:
    """Converts logged changes that no successful client call explains into operations."""

    def __init__(self, checks: LogChecks, created_vms: dict[str, None]) -> None:
        self._history = checks.history
        self._checks = checks
        self._created_vms = created_vms
        self._requested: dict[TaskRef, type] = {}
        self._vms: dict[TaskRef, VmRef] = {}
        ends = (each.event for each in checks.recorded)
        self._succeeded = {end.task: None for end in ends if isinstance(end, ev.TaskSucceeded)}

    def operations(self) -> Iterator[_OperationRow]:
        """Yield the operations that the pool or a guest initiated."""
        recorded = self._checks.recorded
        for first, last in self._command_ranges():
            group = recorded[first:last]
            requested = self._requested_effects(group)
            position, written = self._checks.origins[first]
            for vm in self._vms_stopped_during_start(group):
                ended = "the guest stopped before its start was confirmed"
                yield vm, written, self._history.applied_at(position), halt_vm, ended
            for each in group:
                if (type(each.event), getattr(each.event, "vm", None)) not in requested:
                    yield from self._event_operations(
                        each.event, written, self._history.applied_at(position)
                    )

    def _command_ranges(self) -> Iterator[tuple[int, int]]:
        """Yield (start, end) for each run of consecutive recorded events with one command ID."""
        recorded, first = self._checks.recorded, 0
        for number in range(1, len(recorded) + 1):
            is_end = number == len(recorded)
            if is_end or recorded[number].command_id != recorded[first].command_id:
                yield first, number
                first = number

    def _requested_effects(self, group: list[ev.RecordedEvent]) -> list[tuple[type, VmRef]]:
        """Return the event type and VM of each effect of a successful, modelled client call.

        No client requested the other events of the group, such as a crash that was detected during
        a migration. Accepted operations are remembered for later calls, so pass the groups in log
        order.
        """
        effects: list[tuple[type, VmRef]] = []
        for each in group:
            is_client_event = is_caused_by_client(each, self._history)
            match each.event:
                case ev.OperationAccepted(task=task, operation=kind) if is_client_event:
                    if is_modelled(each):
                        self._requested[task] = EFFECTS[kind]
                        self._vms[task] = each.event.vm
                case ev.TaskSucceeded(task=task) if task in self._requested:
                    effects.append((self._requested[task], self._vms[task]))
                # A guest is resumed one step before its operation finishes.
                case ev.OperationAdvanced(task=task) if task in self._requested:
                    effect = self._requested[task], self._vms[task]
                    effects += [effect] if task in self._succeeded else []
                case ev.VmDestroyed(vm=vm) | ev.VmPowerStateReset(vm=vm) if (
                    is_client_event and is_modelled(each)
                ):
                    effects.append((type(each.event), vm))
                case _:
                    pass
        return effects

    def _vms_stopped_during_start(self, group: list[ev.RecordedEvent]) -> Iterator[VmRef]:
        """Yield the VMs whose start succeeded although their guest had already stopped."""
        started = {each.event.vm for each in group if isinstance(each.event, ev.VmStarted)}
        for each in group:
            if not isinstance(each.event, ev.TaskSucceeded):
                continue
            task = each.event.task
            if self._requested.get(task) is ev.VmStarted and self._vms[task] not in started:
                yield self._vms[task]

    def _event_operations(
        self, event: ev.Event, written_at: float, applied_at: float
    ) -> Iterator[_OperationRow]:
        """Yield the operation by which an event changes a VM in the model, if it does.

        The operation lasts from `written_at`, when the event was written to the log, until
        `applied_at`, when the leader is known to have applied it.
        """
        after: Transition
        match event:
            case ev.VmCreated(vm=vm) if vm not in self._created_vms:
                after = create_vm
            case ev.HostJoined(host=host):
                vm, after = control_domain_of(host), create_vm
            case ev.VmDestroyed(vm=vm):
                after = destroy_vm
            case ev.VmStarted(vm=vm, host=host, power_state=PowerState.PAUSED):
                after = transition(HALTED, RUNNING, PAUSED, to=PAUSED, host=host)
            case ev.VmStarted(vm=vm, host=host):
                after = transition(HALTED, RUNNING, PAUSED, to=RUNNING, host=host)
            case ev.VmHalted(vm=vm) | ev.VmPowerStateReset(vm=vm):
                after = halt_vm
            case ev.VmSuspended(vm=vm) | ev.VmMemoryImageSet(vm=vm):
                before = RUNNING if isinstance(event, ev.VmSuspended) else HALTED
                after = transition(before, to=SUSPENDED)
            case ev.VmResumed(vm=vm, host=host, power_state=power_state):
                after = transition(SUSPENDED, to=power_state.value, host=host)
            case ev.VmPaused(vm=vm):
                after = transition(RUNNING, PAUSED, to=PAUSED)
            case ev.VmUnpaused(vm=vm):
                after = transition(RUNNING, PAUSED, to=RUNNING)
            case ev.VmMigrated(vm=vm, host=host):
                after = _migration(host, is_restored=self._checks.is_restored)
            case _:
                return
        yield vm, written_at, applied_at, after, f"{type(event).__name__} without a client call"


def _migration(host: str, *, is_restored: bool) -> Transition:
    """Return the move of a running VM. A restored pool can also find a paused VM on another host."""
    states = (RUNNING, PAUSED) if is_restored else (RUNNING,)
    moves = [transition(x, to=x, host=host) for x in states]
    return lambda state: tuple(after for move in moves for after in move(state))


def is_caused_by_client(recorded: ev.RecordedEvent, history: History) -> bool:
    """Return whether a user caused the event after the beginning of the history."""
    return recorded.actor.kind is ev.ActorKind.USER and recorded.sequence > history.begins_after


def is_modelled(recorded: ev.RecordedEvent) -> bool:
    """Return whether the event was caused by an API method that the VM model covers."""
    return recorded.cause.removeprefix("Async.") in MODELLED_METHODS
