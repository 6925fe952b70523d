"""The saga of an accepted VM operation: the steps that hosts execute one after another.

Each kind of operation defines its `Saga` in the module of its API method, and reconciler/sagas.py
drives it. A step is recorded in the event log before its command is sent, and the meaning of a
result is decided from the log alone (I21). A new leader can therefore continue at the recorded
step.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.rules.domains import events_after_success
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from pool_master.core.vm.deferred_shutdowns import release_waiting
from shared.protocol.messages import CommandFailed, CommandSucceeded, DomainObservation, HostAction
from shared.xenapi.enums import VmOperation
from shared.xenapi.errors import HostOffline

CommandResult = CommandSucceeded | CommandFailed

SAGAS: Final[dict[VmOperation, Saga]] = {}


def fail_on_host_loss(
    pool: Pool, operation: Operation, vm: Vm, *cleanup: ev.Event
) -> list[ev.Event]:
    """Return the events that fail an operation whose host has been declared dead.

    `cleanup` are additional events that deal with anything that the host may have left behind.

    The task fails with HOST_OFFLINE. If the VM does not reside on that host, the operations that
    waited for this one are released.
    """
    error = (HostOffline.code, operation.host)
    failed = ev.TaskFailed(task=operation.task, error_info=error)
    if vm.resident_on == operation.host:
        return [failed, *cleanup]
    # Operations that waited for this one continue on the guest's host.
    return [failed, *cleanup, *release_waiting(pool, operation, vm, vm.resident_on)]


def _no_events(*_: object) -> list[ev.Event]:
    return []


@dataclass(frozen=True, slots=True, kw_only=True)
class Saga:
    """The steps of a kind of VM operation, and the handling of their results.

    A new instance registers itself in SAGAS. Omitted callbacks use the default behavior.

    Attributes:
        operations: the kinds of operation for which the saga is registered.
        steps: one function per step, which returns the host action, or None if there is nothing to
            send. The last function also serves all later steps.
        step_of: returns the index of the current step.
        on_result: returns the events that start the next step, or that end the operation in a
            special way. If it returns no events, the operation ends normally.
        effect: at a normal end, returns the state changes of a success, given the domain that the
            host observed.
        cleanup: at a normal end, returns the events for the resources that the operation used,
            given the events of its effect.
        on_host_lost: returns all events that follow when the host is declared dead.
        result: returns the task's result.
    """

    operations: tuple[VmOperation, ...] = ()
    steps: tuple[Callable[[Pool, Operation, Vm], HostAction | None], ...]
    step_of: Callable[[Operation], int] = lambda operation: operation.step
    on_result: Callable[[Pool, Operation, Vm, CommandResult], list[ev.Event]] = _no_events
    effect: Callable[[Operation, Vm, DomainObservation | None], list[ev.Event]] = (
        events_after_success
    )
    cleanup: Callable[[Pool, Operation, Vm, CommandResult, list[ev.Event]], list[ev.Event]] = (
        _no_events
    )
    on_host_lost: Callable[[Pool, Operation, Vm], list[ev.Event]] = fail_on_host_loss
    result: Callable[[Operation], str] = lambda _operation: ""

    def __post_init__(self) -> None:
        assert SAGAS.keys().isdisjoint(self.operations), (
            f"one of {self.operations} already has a saga"
        )
        SAGAS.update(dict.fromkeys(self.operations, self))

    def action(self, pool: Pool, operation: Operation, vm: Vm) -> HostAction | None:
        """Return the host action for the current step, or None if there is nothing to send."""
        step = min(self.step_of(operation), len(self.steps) - 1)
        return self.steps[step](pool, operation, vm)
