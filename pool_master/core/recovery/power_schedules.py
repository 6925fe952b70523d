"""Power schedules: starts VMs at their `start-at` time and stops them at `stop-at`.

A `PowerScheduleState` in the pool state records each VM's schedule, its latest scheduled time, and
the start or stop in progress.

Rules:
- A scheduled time is logged together with its first action, so no leader repeats it. Between
  scheduled times, users can start and stop the VM freely. Times before the pool first saw the
  settings are ignored.
- If several times passed while there was no leader, only the last counts. If a start and a stop
  coincide, the stop wins.
- An action that is not done within LATENESS_MAX of its time is abandoned with an alert.
- A start is scheduled as a restart (restarts.py), with the same order, delays and retries. Stops
  use the reverse order, with limited waits (rules/scheduling/wait_limits.py).
- A time in a zone that this master does not know is ignored, so no VM stops at the wrong hour.
- A time that may be due only because of a wrong clock waits until the clock is accepted
  (rules/clock.py).
- Suspended and paused VMs are left alone.
"""

from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from itertools import groupby
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.ha.desired_state import (
    NEEDS_MANUAL_START,
    STOPPING,
    decide_always_run,
    keep_halted,
)
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.schedule_events import PowerScheduleAdvanced
from pool_master.core.protection.snapshot_schedules.methods import is_schedulable
from pool_master.core.rules.allowed.vm_operations import assert_vm_operation_allowed
from pool_master.core.rules.clock import is_time_in_doubt
from pool_master.core.rules.internal_errors import contain_errors, isolate, step_of_vm
from pool_master.core.rules.networks.address_conflicts import conflict_error
from pool_master.core.rules.scheduling.dependencies import start_order
from pool_master.core.rules.scheduling.wait_limits import (
    OPERATION_WAIT_MAX,
    TOTAL_WAIT_MAX,
    shutdown_delay,
)
from pool_master.core.schema.restart_causes import RestartCause
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.derived import vms_where
from pool_master.core.state.pool import Pool
from pool_master.core.state.schedule import PowerScheduleState
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.vm.boot import start
from pool_master.core.vm.shutdown import shutdown
from shared.alerts import catalog
from shared.protocol.codec import EPOCH
from shared.schedules.recurrence import Occurrence
from shared.schedules.time_zones import format_time
from shared.settings.definitions import START_AT, STOP_AT
from shared.settings.schedule_settings import zone_of
from shared.xenapi.enums import MessageClass, PowerState, VmOperation
from shared.xenapi.errors import (
    HaOperationWouldBreakFailoverPlan,
    HostOffline,
    OperationBlocked,
    OtherOperationInProgress,
    XenApiError,
)
from shared.xenapi.refs import NULL_TASK

LATENESS_MAX: Final = timedelta(hours=1)
# These keep a decision short if many VMs are due together; the next decision continues. The check of
# a start examines all hosts and the failover plan.
START_CHECKS_MAX: Final = 12
EVENTS_MAX: Final = 600
NEVER: Final = Occurrence(EPOCH, EPOCH.replace(tzinfo=None))
_STOP_REASON: Final = f"its {STOP_AT.key} time has come"


def decide_power_schedules(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that begin due starts and stops, and track those in progress.

    The events also record new, changed and removed schedules, and raise an alert for each failed
    action.
    """
    tracked = (pool.vms[ref] for ref in pool.power_schedules if ref in pool.vms)
    vms = [*vms_where(pool, _has_schedule), *(vm for vm in tracked if not _has_schedule(vm))]
    if not (vms or pool.power_schedules):
        return []
    draft = Draft(pool, context)
    draft.add(
        *(PowerScheduleAdvanced(vm=ref) for ref in pool.power_schedules if ref not in pool.vms)
    )
    # The starts that have to wait for the next decision must be the last in the start order. The
    # restarts and stops meet the same error, and report it.
    with suppress(Exception):
        vms.sort(key=partial(start_order, pool))
    checks_left = START_CHECKS_MAX
    for vm in vms:
        if len(draft.recorded) >= EVENTS_MAX:
            return draft.events  # The remaining VMs may have to stop first.
        vm_context = replace(context, command_id=f"{context.command_id}/{vm.uuid}")
        step = partial(_advance_schedule, draft.pool, vm, vm_context, may_start=checks_left > 0)
        events = contain_errors(draft.pool, step_of_vm("schedule", vm), step)
        checks_left -= bool(events) and vm.power_state is PowerState.HALTED
        draft.add(*events)
    draft.add(*contain_errors(draft.pool, "scheduled stops", partial(_begin_stops, draft)))
    return draft.events


def _has_schedule(vm: Vm) -> bool:
    return any(_schedule_of(vm))


def _schedule_of(vm: Vm) -> tuple[str, str]:
    """Return the VM's (start-at, stop-at) settings; both are "" if it cannot be scheduled."""
    config = vm.config.other_config
    times = config.get(START_AT.key, ""), config.get(STOP_AT.key, "")
    return times if any(times) and is_schedulable(vm) and not vm.job else ("", "")


def _advance_schedule(pool: Pool, vm: Vm, context: Context, *, may_start: bool) -> list[ev.Event]:
    """Return the events for a changed schedule, a newly due time, or an action's outcome.

    Without `may_start`, a newly due start of a halted VM is left to a later decision.
    """
    order, (start_at, stop_at) = pool.power_schedules.get(vm.ref), _schedule_of(vm)
    if order is None or (order.start_at, order.stop_at) != (start_at, stop_at):
        new = PowerScheduleState(start_at=start_at, stop_at=stop_at, due=context.now)
        recorded = PowerScheduleAdvanced(vm=vm.ref, order=new if start_at or stop_at else None)
        return [*_cancel_scheduled_start(pool, vm), recorded]
    starts, stops = (x.value_in(vm.config.other_config) for x in (START_AT, STOP_AT))
    # Times that daylight saving skips are due at the same moment; the later wall time then wins.
    last_start, last_stop = (
        x.last_occurrence(context.now) if x else NEVER for x in (starts, stops)
    )
    due, is_stop = max(last_start, last_stop).moment, last_stop >= last_start
    if due > order.due and not is_time_in_doubt(pool, context, due, is_stop=is_stop):
        if not (may_start or is_stop) and vm.power_state is PowerState.HALTED:
            return []
        order = with_changes(
            order, due=due, is_starting=not is_stop, is_stopping=is_stop, task=NULL_TASK
        )
        return _begin_action(pool, vm, order, context)
    if order.is_starting:
        return _track_start(pool, vm, order, context)
    return _track_stop(pool, vm, order, context) if order.is_stopping else []


def _begin_action(
    pool: Pool, vm: Vm, order: PowerScheduleState, context: Context
) -> list[ev.Event]:
    """Return the events that begin the scheduled start or stop that `order` describes.

    A start is queued as an automatic restart. A stop is only recorded here, and `_begin_stops`
    executes it. The action ends immediately if it is more than LATENESS_MAX late, or if it is a
    start that is unnecessary or forbidden. A forbidden start, or a missed action that was needed,
    raises an alert.
    """
    if context.now > order.due + LATENESS_MAX:
        state = PowerState.HALTED if order.is_starting else PowerState.RUNNING
        clock = ", or the clock was wrong" if pool.record.clock.step_count else ""
        failure = f"the pool had no leader at that time{clock}" if vm.power_state is state else ""
        return _finish_action(vm, order, context, failure)
    if order.is_stopping:
        return [PowerScheduleAdvanced(vm=vm.ref, order=order)]
    if vm.power_state is not PowerState.HALTED:
        return _finish_action(vm, order, context)
    conflict = conflict_error(pool, vm)
    if reason := _reason_to_stay_halted(vm, context) or (conflict and conflict.parameters[0]):
        return _finish_action(vm, order, context, reason)
    try:
        start(pool, context, vm, start_paused=False, force=False)
    except (OperationBlocked, HaOperationWouldBreakFailoverPlan) as error:
        return _finish_action(vm, order, context, " ".join(error.description))
    except XenApiError:
        pass  # The error may be temporary, and the restart waits for it to clear.
    restart = ev.VmRestartScheduled(vm=vm.ref, cause=RestartCause.SCHEDULE, is_unconditional=True)
    return [restart, PowerScheduleAdvanced(vm=vm.ref, order=order)]


def _reason_to_stay_halted(vm: Vm, context: Context) -> str:
    """Return why a scheduled start could cause split brain, or "" if it cannot."""
    if (site := vm.site_replication) and (
        site.is_running_remotely or site.handover_until > context.now
    ):
        return f"the pool {site.pool} runs it, or is about to"
    return NEEDS_MANUAL_START if vm.awaits_manual_start else ""


def _track_start(pool: Pool, vm: Vm, order: PowerScheduleState, context: Context) -> list[ev.Event]:
    """Return the events that finish a scheduled start once it has succeeded or timed out.

    The start also finishes if its restart was cancelled. A running VM with the restart priority
    `restart` gets `ha_always_run` set. A timeout cancels the pending restart and raises an alert.
    """
    restart = pool.restarts.get(vm.ref)
    if restart is None or vm.power_state is not PowerState.HALTED:
        is_stopping = any(kind in STOPPING for kind in vm.current_operations.values())
        runs = vm.power_state is PowerState.RUNNING and not is_stopping
        return [
            *(decide_always_run(vm, should_run=True) if runs else ()),
            *_finish_action(vm, order, context),
        ]
    if context.now <= order.due + LATENESS_MAX or vm.current_operations:
        return []
    task = pool.tasks.get(restart.task)
    failure = " ".join(task.error_info) if task is not None and task.error_info else restart.reason
    return [*_cancel_scheduled_start(pool, vm), *_finish_action(vm, order, context, failure)]


def _cancel_scheduled_start(pool: Pool, vm: Vm) -> list[ev.Event]:
    """Return the event that cancels a pending scheduled start, if there is one."""
    order = pool.power_schedules.get(vm.ref)
    if order is None or not order.is_starting or vm.ref not in pool.restarts:
        return []
    return [ev.VmRestartEnded(vm=vm.ref, reason="its scheduled start was abandoned")]


def _track_stop(pool: Pool, vm: Vm, order: PowerScheduleState, context: Context) -> list[ev.Event]:
    """Return the events that finish a scheduled stop, or none while it is in progress.

    A successful stop finishes only after the VM's `shutdown_delay`. A stop that fails, or has not
    begun within LATENESS_MAX, finishes with an alert. If the VM is already halted, its pending
    automatic starts are cancelled.
    """
    if order.task in pool.operations:
        return []
    if order.task != NULL_TASK:
        task = pool.tasks.get(order.task)
        if task is not None and task.error_info:
            return _finish_action(vm, order, context, " ".join(task.error_info))
        is_over = task is None or context.now >= task.finished + shutdown_delay(vm)
        return _finish_action(vm, order, context) if is_over else []
    if vm.power_state is not PowerState.RUNNING and not vm.current_operations:
        return [*_keep_halted(pool, vm), *_finish_action(vm, order, context)]
    if context.now > order.due + LATENESS_MAX:
        return _finish_action(
            vm, order, context, "it was busy for an hour, or its host did not respond"
        )
    return []


def _keep_halted(pool: Pool, vm: Vm) -> list[ev.Event]:
    """Return the events that cancel all pending automatic starts of a halted VM."""
    if vm.power_state is not PowerState.HALTED:
        return []
    return keep_halted(pool, vm, _STOP_REASON)


def _cancel_restart(pool: Pool, vm: Vm) -> list[ev.Event]:
    """Return the event that ends the VM's pending restart, if there is one.

    A running VM still has one until its `start_delay` has passed.
    """
    return [ev.VmRestartEnded(vm=vm.ref, reason=_STOP_REASON)] if vm.ref in pool.restarts else []


def _begin_stops(draft: Draft) -> None:
    """Shut down the VMs that are due to stop, in reverse start order.

    The events are added to `draft`. A VM waits for those later in the start order for at most
    TOTAL_WAIT_MAX.
    """
    pool = draft.pool
    vms = [pool.vms[ref] for ref, order in pool.power_schedules.items() if order.is_stopping]
    order_key = partial(start_order, pool)
    is_blocked, overdue_since = False, draft.context.now - TOTAL_WAIT_MAX
    for _, group in groupby(sorted(vms, key=order_key, reverse=True), key=order_key):
        due = [
            vm
            for vm in group
            if not is_blocked or pool.power_schedules[vm.ref].due <= overdue_since
        ]
        for vm in due:
            if len(draft.recorded) >= EVENTS_MAX:
                return
            is_blocked |= isolate(
                draft, step_of_vm("schedule", vm), partial(_stop, draft, vm), False
            )


def _stop(draft: Draft, vm: Vm) -> bool:
    """Add the VM's scheduled shutdown to the draft, if it can begin now.

    The shutdown also cancels the VM's pending restart. If the shutdown is refused for a reason
    other than a busy VM or an offline host, the scheduled stop ends with an alert.

    Returns:
        Whether VMs earlier in the start order, which stop later, must still wait for this VM.
    """
    order, context = draft.pool.power_schedules[vm.ref], draft.context
    if order.task != NULL_TASK:
        task = draft.pool.tasks.get(order.task)
        return task is not None and (task.is_finished or _is_recent(task.created, context))
    if vm.current_operations or vm.power_state is not PowerState.RUNNING:
        return _is_recent(order.due, context)
    vm_context = replace(context, command_id=f"{context.command_id}/{vm.uuid}", label="VM.shutdown")
    try:
        assert_vm_operation_allowed(vm, VmOperation.CLEAN_SHUTDOWN)
        shutdown_events = shutdown(draft.pool, vm_context, vm)
    except OtherOperationInProgress, HostOffline:
        return False
    except XenApiError as error:
        draft.add(*_finish_action(vm, order, vm_context, " ".join(error.description)))
        return False
    draft.add(*_cancel_restart(draft.pool, vm))
    draft.add(
        *shutdown_events,
        PowerScheduleAdvanced(vm=vm.ref, order=with_changes(order, task=vm_context.task)),
    )
    return True


def _is_recent(moment: datetime, context: Context) -> bool:
    return context.now < moment + OPERATION_WAIT_MAX


def _finish_action(
    vm: Vm, order: PowerScheduleState, context: Context, failure: str = ""
) -> list[ev.Event]:
    """Return the event that ends a scheduled start or stop, and an alert if `failure` is given."""
    done = with_changes(order, is_starting=False, is_stopping=False, task=NULL_TASK)
    events: list[ev.Event] = [PowerScheduleAdvanced(vm=vm.ref, order=done)]
    if failure:
        action = "started" if order.is_starting else "shut down"
        due = format_time(
            order.due, zone_of(order.start_at if order.is_starting else order.stop_at)
        )
        text = f"{vm.config.name_label} was not {action} as scheduled for {due}: {failure}."
        alert_class = MessageClass.VM
        events.append(
            new_alert_event(
                context.command_id,
                catalog.VM_SCHEDULE_FAILED,
                text,
                cls=alert_class,
                obj_uuid=vm.uuid,
            )
        )
    return events
