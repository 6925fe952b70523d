"""Executes snapshot schedules (VMSS): takes due snapshots, and deletes surplus ones.

- A run is recorded with its due time, so no leader starts it twice. Each step is an ordinary
  operation, and the run's record stores the progress.
- A single run catches up on all due times that were missed because the pool had no leader or the
  previous run was still in progress.
- VMs are processed one at a time. Busy VMs come last, and the run waits up to BUSY_TIMEOUT for
  them.
- Old snapshots are deleted only after a new one exists, and only if the same schedule took them of
  the same VM. A snapshot whose `destroy` is blocked is kept, and does not count against the limit.
  Snapshots are ordered by creation, not by date.
- Nothing is deleted during a retention hold (recovery/clock.py).
"""

from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.log import events as ev
from pool_master.core.log import schedule_events as cev
from pool_master.core.log.context import Context
from pool_master.core.protection.snapshot_schedules.methods import (
    accept_run,
    active_run_tasks,
    is_schedulable,
    recurrence_of,
)
from pool_master.core.rules.alerts import active_alert
from pool_master.core.rules.clock import occurrence_id
from pool_master.core.rules.internal_errors import contain_errors, fail_with_internal_error
from pool_master.core.rules.storage.disks import merge_error, vbds_of_vdi
from pool_master.core.rules.storage.merges import cancel_blocking_merges
from pool_master.core.rules.storage.own_disks import own_disks
from pool_master.core.schema.sizes import SNAPSHOTS_MAX
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.pool import Pool
from pool_master.core.state.schedule import VMSS_VMS_LINK, SnapshotRun, SnapshotRunVm, Vmss
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.vdi import destroy as destroy_vdi
from pool_master.core.storage.vdi import guard_vdi
from pool_master.core.vm.checkpoints import checkpoint
from pool_master.core.vm.creation import created_vm
from pool_master.core.vm.creation import destroy as destroy_vm
from pool_master.core.vm.snapshots import decide_snapshot
from pool_master.core.vm.working_snapshots import is_in_use
from shared.alerts import catalog
from shared.alerts.alert_type import AlertType
from shared.schedules.time_zones import format_time
from shared.xenapi.enums import MessageClass, PowerState, VdiOperation, VmOperation, VmssType
from shared.xenapi.errors import (
    OtherOperationInProgress,
    ReportedError,
    TaskCancelled,
    ValueNotSupported,
    XenApiError,
)
from shared.xenapi.refs import NULL_TASK, VmRef

LABEL: Final = "Scheduled snapshots"
# Every leader must derive the same command ID for one occurrence of a schedule.
# Seed of derived IDs: do not reword.
_COMMAND_ID_PREFIX: Final = "Scheduled snapshots"
NOT_TAKEN_TEXT: Final = "no snapshot of {} was taken"
NOT_DELETED_TEXT: Final = "an old snapshot of {} was not deleted"
# The maximum length of the schedule's name within the names of its snapshots.
NAME_CHARACTERS_MAX: Final = 100
BUSY_TIMEOUT: Final = timedelta(minutes=15)
# These keep a decision short if many schedules are due or many VMs are busy. The next one continues.
EVENTS_MAX: Final = 150
VMS_TRIED_MAX: Final = 100


def decide_snapshots(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that start due snapshot runs, and advance each run by one step."""
    if not (pool.snapshot_schedules or pool.in_flight(SnapshotRun)):
        return []
    draft = Draft(pool, context)
    for vmss in pool.snapshot_schedules.values():
        if len(draft.recorded) >= EVENTS_MAX:
            break
        begin = partial(_start_run_if_due, draft.pool, vmss, context)
        draft.add(*contain_errors(draft.pool, f"schedule {vmss.config.name_label}", begin))
    for task, run in draft.pool.in_flight(SnapshotRun).items():
        if len(draft.recorded) >= EVENTS_MAX:
            break
        run_context = replace(context, command_id=f"{context.command_id}/{task}")
        step, failed = (
            partial(_advance_run, draft.pool, run, run_context),
            partial(fail_with_internal_error, task, LABEL),
        )
        draft.add(*contain_errors(draft.pool, LABEL, step, failed))
    return draft.events


def _start_run_if_due(pool: Pool, vmss: Vmss, context: Context) -> list[ev.Event]:
    """Return the event that starts a due run, with an alert if it has no VMs or missed a run.

    No run starts while the schedule is disabled or already running, or before the leader has
    compared its clock with the other machines.
    """
    times = recurrence_of(vmss.config)
    due = times.last(context.now)
    if not vmss.config.enabled or due <= vmss.due or active_run_tasks(pool, vmss):
        return []
    if not context.is_clock_compared:
        return []
    occurrence = occurrence_id(pool, due.isoformat())
    run_context = replace(
        context, command_id=f"{_COMMAND_ID_PREFIX}/{vmss.uuid}/{occurrence}", label=LABEL
    )
    events: list[ev.Event] = [accept_run(vmss, run_context, due)]
    if not pool.linked_refs(VMSS_VMS_LINK, vmss.ref):
        if not active_alert(pool, catalog.VMSS_WITHOUT_VMS, vmss.uuid):
            text = (
                "the schedule has no VMs, so it takes no snapshots. Add VMs with "
                "`vmpool schedule add-vm`, or disable the schedule."
            )
            events.append(_alert(vmss, run_context, catalog.VMSS_WITHOUT_VMS, text))
    elif (first := times.next(vmss.due)) < due:
        text = (
            f"the scheduled snapshots since {format_time(first, times.time_zone)} were missed, "
            "because the pool had no leader or the previous run was still in progress. One run "
            "is catching up now."
        )
        events.append(_alert(vmss, run_context, catalog.VMSS_SNAPSHOT_MISSED_EVENT, text))
    return events


def _advance_run(pool: Pool, run: SnapshotRun, context: Context) -> list[ev.Event]:
    """Return the events for the run's next step; none while the previous step is running.

    The run ends when no VM remains. An error ends only the work on the current VM, with an alert.
    """
    vmss = pool.snapshot_schedules.get(run.vmss)
    if (progress := run.current_vm) is None:
        is_finished = vmss is None or run.is_cancelling
        remaining = [] if is_finished else _remaining_vms(pool, run)
        return (
            _start_next_vm(pool, run, vmss, remaining, context)
            if vmss and remaining
            else [_end_run(run)]
        )
    if progress.task in pool.operations:
        return []
    try:
        return _continue_after_step(pool, run, progress, context)
    except XenApiError as error:
        template = NOT_DELETED_TEXT if progress.snapshot in pool.vms else NOT_TAKEN_TEXT
        return _fail_vm(pool, run, progress.vm, context, template=template, error=error)


def _remaining_vms(pool: Pool, run: SnapshotRun) -> list[Vm]:
    done = {*run.done}
    vms = (
        pool.vms[VmRef(ref)] for ref in pool.linked_refs(VMSS_VMS_LINK, run.vmss) if ref not in done
    )
    return [vm for vm in vms if is_schedulable(vm)]


def _end_run(run: SnapshotRun) -> ev.Event:
    error_info = TaskCancelled(run.task).description if run.is_cancelling else run.error_info
    if error_info:
        return ev.TaskFailed(task=run.task, error_info=tuple(error_info))
    return ev.TaskSucceeded(task=run.task)


def _start_next_vm(
    pool: Pool, run: SnapshotRun, vmss: Vmss, remaining: list[Vm], context: Context
) -> list[ev.Event]:
    """Return the events that start the snapshot of the first remaining VM that is not busy.

    At most VMS_TRIED_MAX are tried: the first ones, and a sample of the others. If all of them are
    busy after BUSY_TIMEOUT, the events record a failure for each.

    Until then, they cancel any merges that block these VMs. If a snapshot is refused for another
    reason, they record a failure for that VM.
    """
    half = VMS_TRIED_MAX // 2
    tried = [*remaining[:half], *context.sample(remaining[half:], half)]
    busy: list[XenApiError] = []
    for vm in tried:
        try:
            snapshot_events = _take_snapshot(pool, vmss, vm, context)
        except OtherOperationInProgress as error:
            busy.append(error)
        except XenApiError as error:
            return _fail_vm(pool, run, vm.ref, context, template=NOT_TAKEN_TEXT, error=error)
        else:
            progress = SnapshotRunVm(vm=vm.ref, snapshot=created_vm(context), task=context.task)
            return [*snapshot_events, _progress_event(run, progress)]
    if context.now < run.advanced_at + BUSY_TIMEOUT:
        return list(dict.fromkeys(x for error in busy for x in cancel_blocking_merges(pool, error)))
    vm_contexts = (
        (vm, replace(context, command_id=f"{context.command_id}/{vm.uuid}")) for vm in tried
    )
    return [
        event
        for (vm, vm_context), error in zip(vm_contexts, busy, strict=True)
        for event in _fail_vm(pool, run, vm.ref, vm_context, template=NOT_TAKEN_TEXT, error=error)
    ]


def _take_snapshot(pool: Pool, vmss: Vmss, vm: Vm, context: Context) -> list[ev.Event]:
    """Return the events that start the VM's scheduled snapshot or checkpoint.

    A halted VM always gets a plain snapshot.

    Raises:
        OtherOperationInProgress: the VM is busy.
        XenApiError: the snapshot is refused, for example because the VM has too many.
    """
    if (count := len(pool.linked_refs("VM.snapshots", vm.ref))) >= SNAPSHOTS_MAX:
        raise ValueNotSupported(
            "snapshots", count, f"a VM can have at most {SNAPSHOTS_MAX} snapshots"
        )
    if vm.current_operations:
        raise OtherOperationInProgress("VM", vm.ref, vm.current_operations)
    has_memory = vmss.config.type is VmssType.CHECKPOINT and vm.power_state is not PowerState.HALTED
    taken_at = format_time(context.now, vmss.config.time_zone)
    name = f"{vmss.config.name_label[:NAME_CHARACTERS_MAX]} {taken_at}".strip()
    if has_memory:
        return checkpoint(pool, replace(context, label="VM.checkpoint"), vm, name)
    return decide_snapshot(pool, replace(context, label="VM.snapshot"), vm, new_name=name)


def _continue_after_step(
    pool: Pool, run: SnapshotRun, progress: SnapshotRunVm, context: Context
) -> list[ev.Event]:
    """Return the events that follow a finished step: the next deletion, or the VM's completion.

    A new snapshot is first marked as taken by the schedule. A deletion that is blocked waits up to
    BUSY_TIMEOUT, and cancels the merges that block it.

    Raises:
        XenApiError: the step failed, or the next step is refused.
    """
    new, task = pool.vms.get(progress.snapshot), pool.tasks.get(progress.task)
    if task is not None and task.error_info:
        raise ReportedError(*task.error_info)
    if new is not None and new.taken_by != run.vmss:
        return [cev.ScheduledSnapshotTaken(snapshot=new.ref, vmss=run.vmss)]
    # Keep a disk that a user has attached to a VM in the meantime.
    unused = tuple(x for x in progress.unused if x in pool.vdis and not vbds_of_vdi(pool, x))
    if unused:
        try:
            events = destroy_vdi(pool, replace(context, label="VDI.destroy"), pool.vdis[unused[0]])
        except OtherOperationInProgress as error:
            if context.now < run.advanced_at + BUSY_TIMEOUT:
                return cancel_blocking_merges(pool, error)
            raise
        return [
            *events,
            _progress_event(run, with_changes(progress, task=context.task, unused=unused[1:])),
        ]
    old = (
        None
        if new is None or run.is_cancelling
        else _oldest_surplus_snapshot(pool, run, new, context.now)
    )
    if old is None:
        return [cev.SnapshotRunVmFinished(task=run.task, vm=progress.vm)]
    if merging := merge_error(pool, [old.ref]):
        if context.now < run.advanced_at + BUSY_TIMEOUT:
            return cancel_blocking_merges(pool, merging)
        raise merging
    # Delete the snapshot before its disks, so that no user can revert to a partial snapshot. Do so
    # only if the disks can be deleted too.
    disks = [disk for disk in own_disks(pool, old) if disk.is_a_snapshot]
    unused = tuple(guard_vdi(pool, disk, VdiOperation.DESTROY).ref for disk in disks)
    deleted = destroy_vm(pool, context, old)
    return [*deleted, _progress_event(run, with_changes(progress, task=NULL_TASK, unused=unused))]


def _oldest_surplus_snapshot(pool: Pool, run: SnapshotRun, new: Vm, now: datetime) -> Vm | None:
    """Return the VM's oldest snapshot that exceeds the schedule's limit, or None.

    A snapshot that is in use, for example by an export, is left for the next run.

    The result is None during a retention hold. `new` is the snapshot that was just taken. It counts
    against the limit, but is never returned.
    """
    if (vmss := pool.snapshot_schedules.get(run.vmss)) is None or pool.record.retention_hold:
        return None
    older = [
        each for each in retained_snapshots(pool, vmss, new.snapshot_of) if each.ref != new.ref
    ]
    # A snapshot that is dated in the future was caused by a wrong clock, and displaces no other.
    counted = [index for index, each in enumerate(older) if each.snapshot_time <= now]
    limit = vmss.config.retained_snapshots
    retained = [*counted, len(older)][-limit:]
    # Always keep the most recently created snapshots, because after a clock correction all may be
    # dated in the future.
    surplus = older[: min(retained[0], max(0, len(older) + 1 - limit))]
    return next((each for each in surplus if not is_in_use(pool, each)), None)


def retained_snapshots(pool: Pool, vmss: Vmss, vm: VmRef) -> list[Vm]:
    """Return the snapshots of a VM that count against a schedule's limit, the oldest first.

    These are the snapshots that the schedule took, except those on which `destroy` is blocked.
    """
    snapshots = (pool.vms[VmRef(ref)] for ref in pool.linked_refs("VM.snapshots", vm))
    return [
        each
        for each in snapshots
        if each.taken_by == vmss.ref
        if VmOperation.DESTROY not in each.config.blocked_operations
    ]


def _progress_event(run: SnapshotRun, progress: SnapshotRunVm) -> ev.Event:
    """Return the event that records the run's progress with its current VM."""
    return cev.SnapshotRunVmAdvanced(task=run.task, current_vm=progress)


def _fail_vm(
    pool: Pool, run: SnapshotRun, ref: VmRef, context: Context, *, template: str, error: XenApiError
) -> list[ev.Event]:
    """Return the events that end the run's work on VM `ref` with an error and an alert.

    `template` is the alert's text, with a placeholder for the VM's name.

    There is neither an error nor an alert if the VM or the schedule no longer exists.
    """
    vm, vmss = pool.vms.get(ref), pool.snapshot_schedules.get(run.vmss)
    if vm is None or vmss is None:
        return [cev.SnapshotRunVmFinished(task=run.task, vm=ref)]
    text = f"{template.format(vm.config.name_label)}: {' '.join(error.description)}"
    return [
        cev.SnapshotRunVmFinished(task=run.task, vm=ref, error_info=tuple(error.description)),
        _alert(vmss, context, catalog.VMSS_SNAPSHOT_FAILED, text, about=vm.uuid),
    ]


def _alert(
    vmss: Vmss, context: Context, alert_type: AlertType, text: str, *, about: str = ""
) -> ev.Event:
    return new_alert_event(
        context.command_id,
        alert_type,
        f"Schedule {vmss.config.name_label}: {text}",
        cls=MessageClass.VMSS,
        obj_uuid=vmss.uuid,
        about=about,
    )
