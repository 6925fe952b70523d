"""Drives VM operations through their sagas: commands, results and host failure."""

from collections.abc import Mapping
from typing import Final

from pool_master.core.cross_pool.incoming import INCOMING_MIGRATION
from pool_master.core.cross_pool.outgoing import OUTGOING_MIGRATION
from pool_master.core.ha.desired_state import decide_always_run_after_failure
from pool_master.core.hosts.adoption import ADOPTION
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.migration import hand_over
from pool_master.core.reconciler.inventory import (
    SIGNALS,
    is_guest_exit,
    mark_stale,
    reconcile_change,
)
from pool_master.core.recovery.crashes import CRASH, decide_crash_follow_up
from pool_master.core.recovery.locked_disks import postpone_if_locked
from pool_master.core.recovery.restarts import decide_restart_after_stop
from pool_master.core.recovery.storage_loss import STORAGE_LOSS_STOP
from pool_master.core.rules.domains import (
    events_after_failure,
    is_domain_active,
    is_halted,
    stale_domain_event,
    translate_error,
)
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from pool_master.core.vm import boot, live_changes, pause, shutdown, suspend
from pool_master.core.vm.deferred_shutdowns import is_waiting, release_waiting
from pool_master.core.vm.resizing import GROWTH
from pool_master.core.vm.saga import SAGAS, CommandResult, Saga
from shared.protocol.messages import (
    CommandFailed,
    CommandSucceeded,
    DomainChange,
    DomainChanged,
    DomainObservation,
    DomainState,
    HostAction,
)
from shared.xenapi.enums import PowerState
from shared.xenapi.errors import HandleInvalid

# Importing these modules registers their sagas in SAGAS.
SAGA_MODULES: Final = (boot, live_changes, hand_over, pause, shutdown, suspend)
# Sagas that are selected by the type of the operation's arguments instead of its kind.
SPECIAL_SAGAS: Final[Mapping[type[object], Saga]] = {
    args.Adoption: ADOPTION,
    args.Crash: CRASH,
    args.Growth: GROWTH,
    args.Incoming: INCOMING_MIGRATION,
    args.Outgoing: OUTGOING_MIGRATION,
    args.StorageLoss: STORAGE_LOSS_STOP,
}


def saga_of(operation: Operation) -> Saga:
    """Return the saga that defines the operation's steps."""
    saga = SPECIAL_SAGAS.get(type(operation.arguments)) or SAGAS.get(operation.kind)
    assert saga is not None, f"no saga is registered for {operation.kind}"
    return saga


def vm_action(pool: Pool, operation: Operation) -> HostAction | None:
    """Return the action of the current step, or None if there is nothing to send yet."""
    vm = pool.vms.get(operation.vm)
    if vm is None or is_waiting(pool, operation, vm):
        return None
    return saga_of(operation).action(pool, operation, vm)


def decide_vm_result(
    pool: Pool, operation: Operation, result: CommandResult, context: Context
) -> list[ev.Event]:
    """Return the events for the host's result of a VM operation's current step.

    The operation's saga may handle the result, for example by advancing to the next step. Otherwise
    the events record the effect on the VM, end the task, and clean up. They may also restart the VM
    after a crash or a guest's own exit, postpone a restart that failed on a disk lock, or mark an
    ended domain as stale. If the VM no longer exists, the task fails with HANDLE_INVALID.
    """
    vm, saga = pool.vms.get(operation.vm), saga_of(operation)
    if vm is None:
        return [_fail_for_missing_vm(operation)]
    if decided := saga.on_result(pool, operation, vm, result):
        return decided
    end: ev.TaskSucceeded | ev.TaskFailed
    by_guest = _reconcile_exit_after_signal(pool, operation, result, context)
    if isinstance(result, CommandSucceeded):
        effect = by_guest[:1] or saga.effect(operation, vm, result.observation)
        end = ev.TaskSucceeded(task=operation.task, result=saga.result(operation))
    else:
        effect = (
            events_after_failure(operation, vm, result.observation) if result.was_started else []
        )
        end = ev.TaskFailed(
            task=operation.task, error_info=translate_error(pool, operation, vm, result)
        )
    is_gone = is_halted(vm, effect)
    cleanup = saga.cleanup(pool, operation, vm, result, effect)
    released = release_waiting(pool, operation, vm, operation.host, is_gone=is_gone)
    desired = []
    if isinstance(end, ev.TaskFailed):
        desired = decide_always_run_after_failure(pool, operation, vm, is_gone=is_gone)
    crash_events = decide_crash_follow_up(
        pool, operation, vm, result, effect=effect, context=context
    )
    events = [*effect, end, *cleanup, *released, *desired, *crash_events, *by_guest[1:]]
    if isinstance(end, ev.TaskFailed) and not effect:
        events += postpone_if_locked(pool, operation, end, context)
    if result.observation is not None and _ended_before_start_was_logged(vm, result.observation):
        events += mark_stale(pool, operation.host, result.observation, context)
    elif isinstance(result, CommandSucceeded) and result.leaves_domain:
        events.append(stale_domain_event(operation, vm))
    return events


def _reconcile_exit_after_signal(
    pool: Pool, operation: Operation, result: CommandResult, context: Context
) -> list[ev.Event]:
    """Return the events for a guest that powered off, rebooted or crashed in response to a signal.

    The host may report that change only in the command's result. If the guest has halted, the
    events also decide whether it is restarted or loses its HA protection.
    """
    observed = result.observation
    if operation.kind not in SIGNALS or isinstance(result, CommandFailed):
        return []
    if observed is None:
        return []
    change = DomainChange.CRASHED if observed.state is DomainState.CRASHED else observed.ended
    if change is None:
        return []
    changed = DomainChanged(change=change, observation=observed)
    if not is_guest_exit(changed):
        return []
    events = reconcile_change(pool, operation.host, changed, context)
    return [*events, *decide_restart_after_stop(pool, changed, events)]


def _ended_before_start_was_logged(vm: Vm, observed: DomainObservation) -> bool:
    """Return whether the domain is inactive while the event log shows the VM as stopped.

    In that case no VmHalted event schedules the removal of the domain's definition.
    """
    is_stopped = vm.power_state in {PowerState.HALTED, PowerState.SUSPENDED}
    return is_stopped and not is_domain_active(observed)


def decide_vm_host_lost(pool: Pool, operation: Operation) -> list[ev.Event]:
    """Return the events that end or reassign a VM operation whose host was declared dead."""
    vm = pool.vms.get(operation.vm)
    if vm is None:
        return [_fail_for_missing_vm(operation)]
    return saga_of(operation).on_host_lost(pool, operation, vm)


def _fail_for_missing_vm(operation: Operation) -> ev.TaskFailed:
    """Return the event that fails an operation whose VM no longer exists."""
    error = tuple(HandleInvalid("VM", operation.vm).description)
    return ev.TaskFailed(task=operation.task, error_info=error)
