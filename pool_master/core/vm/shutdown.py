"""VM.clean_shutdown, VM.hard_shutdown and VM.shutdown.

A clean shutdown asks the guest to shut down, and a hard shutdown destroys its domain. VM.shutdown
tries a clean shutdown, and falls back to a hard one. Before a host stops, that shutdown begins by
unpausing a paused guest.

For a suspended VM, VM.hard_shutdown and VM.shutdown delete the memory image. If the image is in an
SR, the VM is Halted immediately, and a separate operation deletes the image. If it is in the hosts'
suspend_directory, a host deletes it before the VM is Halted.
"""

from typing import Final

from pool_master.core.ha.desired_state import decide_always_run_for_operation
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.halt_causes import describe_halt
from pool_master.core.rules.alerts import active_alerts
from pool_master.core.rules.allowed.host_operations import recovery_advice
from pool_master.core.rules.allowed.vm_operations import operation_error
from pool_master.core.rules.calls import call
from pool_master.core.rules.domains import (
    HALT_CAUSES,
    halt_cause,
    halt_events,
    is_current_target,
    is_halted,
)
from pool_master.core.rules.host_conditions import reachable_hosts
from pool_master.core.rules.vm_traits import Trait, operations_with
from pool_master.core.schema.datamodel import operation
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.suspend_images import discard_saved_memory
from pool_master.core.vm.operations import (
    accept,
    advance_operation,
    cancel_preempted,
    host_for_operation,
)
from pool_master.core.vm.pause import UNPAUSE
from pool_master.core.vm.saga import CommandResult, Saga, fail_on_host_loss
from shared.alerts import catalog
from shared.protocol.messages import (
    CommandFailed,
    DestroyDomain,
    DiscardImage,
    DomainChange,
    DomainObservation,
    HostAction,
    ShutdownDomain,
)
from shared.xenapi.enums import PowerState, Role, VmOperation
from shared.xenapi.errors import NoHostsAvailable, OperationNotAllowed, TaskCancelled
from shared.xenapi.refs import HostRef

IMAGE_DISCARDING_OPERATIONS: Final = operations_with(Trait.DISCARDS_IMAGE)
# xapi's domain_shutdown_total_timeout.
SHUTDOWN_TIMEOUT_S: Final = 1200.0
# The steps of VM.shutdown. It begins at the second one unless it unpauses the guest.
_UNPAUSE_STEP, _CLEAN_STEP, _HARD_STEP = range(3)


@call(
    operation,
    operation=VmOperation.CLEAN_SHUTDOWN,
    role=Role.VM_OPERATOR,
    errors=("VM_SHUTDOWN_TIMEOUT",),
)
def clean_shutdown(pool: Pool, context: Context, vm: Vm) -> list[ev.Event]:
    """Attempt to cleanly shut down the specified Running VM.

    The guest agent is asked if it responds, and otherwise the power button is pressed every 5 s.
    The VM is Halted when the guest has powered off. After 1200 s, the call fails with
    VM_SHUTDOWN_TIMEOUT, and the guest keeps running.
    """
    kind = VmOperation.CLEAN_SHUTDOWN
    accepted = accept(vm, kind, context, host=host_for_operation(pool, vm, kind))
    return [accepted, *decide_always_run_for_operation(vm, kind)]


@call(operation, operation=VmOperation.HARD_SHUTDOWN, role=Role.VM_OPERATOR)
def hard_shutdown(pool: Pool, context: Context, vm: Vm) -> list[ev.Event]:
    """Stop executing the specified VM without attempting a clean shutdown.

    The memory image of a suspended VM is deleted.

    The call cancels a `clean_shutdown`, `shutdown`, `clean_reboot`, `hard_reboot`, `pool_migrate`
    or `migrate_send` that is in progress. It begins only when a conflicting migration or reboot has
    ended, because only then is the guest's host known. If the guest has stopped in the meantime,
    the call succeeds. It waits for a suspend or resume, which cannot be cancelled.
    """
    kind = VmOperation.HARD_SHUTDOWN
    _assert_not_stuck(pool, vm)
    host = _host_for_shutdown(pool, vm, kind)
    if _is_suspended_to_sr(vm):
        return _halt_and_delete_image(pool, vm, kind, context)
    accepted = accept(vm, kind, context, host=host)
    return [*cancel_preempted(pool, vm, kind), accepted, *decide_always_run_for_operation(vm, kind)]


@call(operation, operation=VmOperation.SHUTDOWN, role=Role.VM_OPERATOR)
def shutdown(pool: Pool, context: Context, vm: Vm) -> list[ev.Event]:
    """Attempt a clean shutdown of the VM, and perform a hard shutdown if that fails.

    A Paused or Suspended VM is stopped immediately.
    """
    kind = VmOperation.SHUTDOWN
    host = _host_for_shutdown(pool, vm, kind)
    if _is_suspended_to_sr(vm):
        return _halt_and_delete_image(pool, vm, kind, context)
    arguments = args.Shutdown(tries_clean_shutdown=vm.power_state is PowerState.RUNNING)
    accepted = accept(vm, kind, context, host=host, arguments=arguments)
    return [accepted, *decide_always_run_for_operation(vm, kind)]


def unpause_and_shut_down(pool: Pool, context: Context, vm: Vm) -> list[ev.Event]:
    """Return the events of a VM.shutdown that unpauses a paused guest, so that it can save its data.

    A guest stays paused, and is powered off, if a disk error has paused it or VM.unpause is refused.
    """
    events = shutdown(pool, context, vm)
    if operation_error(vm, VmOperation.UNPAUSE) or any(
        alert.obj_uuid == vm.uuid for alert in active_alerts(pool, catalog.VM_DISK_ERROR)
    ):
        return events
    arguments = args.Shutdown(unpauses=True)
    return [
        with_changes(x, arguments=arguments) if isinstance(x, ev.OperationAccepted) else x
        for x in events
    ]


def _assert_not_stuck(pool: Pool, vm: Vm) -> None:
    """Raise OperationNotAllowed if an operation on an impaired host prevents a hard shutdown."""
    for running in pool.operations_of(vm):
        advice = recovery_advice(pool, running.host)
        if advice and operation_error(vm, VmOperation.HARD_SHUTDOWN):
            raise OperationNotAllowed(
                f"{vm.config.name_label} waits for the operation {running.kind.value}: {advice}"
            )


def _is_suspended_to_sr(vm: Vm) -> bool:
    """Return whether the VM is suspended with its memory image in an SR."""
    return vm.power_state is PowerState.SUSPENDED and not vm.suspend_image


def _halt_and_delete_image(
    pool: Pool, vm: Vm, kind: VmOperation, context: Context
) -> list[ev.Event]:
    """Return the events that halt a VM that is suspended to an SR, and end the task.

    Halting the VM needs no host. A separate operation deletes the memory image.

    The events also clear `ha_always_run`.
    """
    return [
        *discard_saved_memory(pool, vm, context.command_id),
        _halt_suspended(vm, kind),
        ev.TaskSucceeded(task=context.task),
        *decide_always_run_for_operation(vm, kind),
    ]


def _halt_suspended(vm: Vm, kind: VmOperation) -> ev.VmHalted:
    return ev.VmHalted(vm=vm.ref, reason=f"{kind.value} of a suspended VM")


def _host_for_shutdown(pool: Pool, vm: Vm, kind: VmOperation) -> HostRef:
    """Check that the operation is allowed, and return the host that executes it.

    For a running VM, this is the VM's host. Any host can delete the image of a suspended VM from
    the suspend_directory.

    The result is NULL_HOST for a VM that is suspended to an SR.

    Raises:
        HostOffline: the VM's host is offline.
        NoHostsAvailable: no host is reachable to delete the image.
    """
    host = host_for_operation(pool, vm, kind)
    if vm.power_state is not PowerState.SUSPENDED or not vm.suspend_image:
        return host
    if reachable := reachable_hosts(pool, pool.hosts):
        return reachable[0]
    raise NoHostsAvailable()


# --- Host actions


def _clean_shutdown_action(*_: object) -> ShutdownDomain:
    return ShutdownDomain(timeout_s=SHUTDOWN_TIMEOUT_S)


def hard_shutdown_action(_pool: Pool, _operation: Operation, vm: Vm) -> HostAction:
    """Return the host action that destroys the VM's domain, or deletes its memory image."""
    return DiscardImage(image=vm.suspend_image) if vm.suspend_image else DestroyDomain()


def _shutdown_action(pool: Pool, operation: Operation, vm: Vm) -> HostAction:
    """Return the first stop of VM.shutdown: clean if the guest can respond, and otherwise hard."""
    assert isinstance(operation.arguments, args.Shutdown)
    is_clean = operation.arguments.tries_clean_shutdown and not vm.suspend_image
    return _clean_shutdown_action() if is_clean else hard_shutdown_action(pool, operation, vm)


def _shutdown_step(operation: Operation) -> int:
    assert isinstance(operation.arguments, args.Shutdown)
    return operation.step + (_UNPAUSE_STEP if operation.arguments.unpauses else _CLEAN_STEP)


# --- Results from the host


def _advance_shutdown(
    _pool: Pool, operation: Operation, vm: Vm, result: CommandResult
) -> list[ev.Event]:
    """Return the events that continue VM.shutdown after an unpause, or a failed clean shutdown.

    After a failure, there are none if the shutdown was cancelled, or if its domain is no longer the
    VM's current domain. The clean shutdown of a guest that is still paused fails at once.
    """
    step, advanced = _shutdown_step(operation), advance_operation(operation, operation.host)
    if not isinstance(result, CommandFailed):
        is_unpaused = step == _UNPAUSE_STEP
        return [*UNPAUSE.effect(operation, vm, result.observation), advanced] if is_unpaused else []
    should_escalate = result.code != TaskCancelled.code and is_current_target(operation, vm)
    return [advanced] if should_escalate and step < _HARD_STEP else []


def _on_success(
    operation: Operation, vm: Vm, observation: DomainObservation | None
) -> list[ev.Event]:
    """Return the event that halts the VM, whose domain the host has removed.

    The host sends an `observation` if the guest has ended without powering off (I16).
    """
    halted = halt_events(operation, vm, observation, reason=operation.kind.value)
    end = observation.ended if observation else None
    if observation and end in HALT_CAUSES and end is not DomainChange.POWERED_OFF:
        cause = halt_cause(end, observation)
        halted = [with_changes(x, cause=cause, reason=describe_halt(cause)) for x in halted]
    return [with_changes(x, incarnation_left=0) for x in halted]


def _on_forced_success(
    operation: Operation, vm: Vm, observation: DomainObservation | None
) -> list[ev.Event]:
    if vm.power_state is PowerState.SUSPENDED:
        return [_halt_suspended(vm, operation.kind)]
    return _on_success(operation, vm, observation)


def _complete_other_shutdowns(pool: Pool, operation: Operation, vm: Vm) -> list[ev.Event]:
    """Return the events that complete the other shutdowns of the same suspended VM."""
    if vm.power_state is not PowerState.SUSPENDED:
        return []
    return [
        ev.TaskSucceeded(task=other.task)
        for other in pool.operations_of(vm)
        if other.task != operation.task and other.kind in IMAGE_DISCARDING_OPERATIONS
    ]


def _complete_others_if_halted(
    pool: Pool, operation: Operation, vm: Vm, _result: CommandResult, effect: list[ev.Event]
) -> list[ev.Event]:
    return _complete_other_shutdowns(pool, operation, vm) if is_halted(vm, effect) else []


def _handle_host_loss(pool: Pool, operation: Operation, vm: Vm) -> list[ev.Event]:
    """Fail the shutdown of a guest, or complete it if the host was deleting a memory image.

    In the second case, the VM is halted, the image is discarded, and the VM's other shutdowns
    succeed too.
    """
    if vm.power_state is not PowerState.SUSPENDED:
        return fail_on_host_loss(pool, operation, vm)
    # It is unknown how much the host has deleted, and a partly deleted image must never be resumed.
    return [
        *discard_saved_memory(pool, vm, operation.task),
        _halt_suspended(vm, operation.kind),
        ev.TaskSucceeded(task=operation.task),
        *_complete_other_shutdowns(pool, operation, vm),
    ]


CLEAN_SHUTDOWN: Final = Saga(
    operations=(VmOperation.CLEAN_SHUTDOWN,), steps=(_clean_shutdown_action,), effect=_on_success
)
HARD_SHUTDOWN: Final = Saga(
    operations=(VmOperation.HARD_SHUTDOWN,),
    steps=(hard_shutdown_action,),
    effect=_on_forced_success,
    cleanup=_complete_others_if_halted,
    on_host_lost=_handle_host_loss,
)
SHUTDOWN: Final = Saga(
    operations=(VmOperation.SHUTDOWN,),
    steps=(*UNPAUSE.steps, _shutdown_action, hard_shutdown_action),
    step_of=_shutdown_step,
    on_result=_advance_shutdown,
    effect=_on_forced_success,
    cleanup=_complete_others_if_halted,
    on_host_lost=_handle_host_loss,
)
