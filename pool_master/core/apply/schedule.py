"""Applies events about scheduled snapshots, starts and stops."""

from pool_master.core.apply.applies import applies
from pool_master.core.apply.operation_task import begin_task
from pool_master.core.log import schedule_events as cev
from pool_master.core.log.events import RecordedEvent
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.schedule import SnapshotRun, Vmss
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.protocol.codec import datetime_from_us
from shared.xenapi.errors import OtherOperationInProgress


@applies
def _(pool: Pool, event: cev.VmssCreated, recorded: RecordedEvent) -> Touched:
    now = datetime_from_us(recorded.time_us)
    return pool.put(Vmss(ref=event.vmss, uuid=event.uuid, config=event.config, due=now))


@applies
def _(pool: Pool, event: cev.VmssRescheduled, recorded: RecordedEvent, vmss: Vmss) -> Touched:
    return pool.put(with_changes(vmss, config=event.config, due=datetime_from_us(recorded.time_us)))


@applies
def _(pool: Pool, event: cev.VmssDestroyed, _recorded: RecordedEvent) -> Touched:
    return pool.drop("VMSS", event.vmss)


@applies
def _(pool: Pool, event: cev.SnapshotRunAccepted, recorded: RecordedEvent) -> Touched:
    now = datetime_from_us(recorded.time_us)
    pool.operations[event.task] = SnapshotRun(task=event.task, vmss=event.vmss, advanced_at=now)
    touched = begin_task(pool, event, recorded, is_cancellable=True)
    if (vmss := pool.snapshot_schedules.get(event.vmss)) is not None:
        touched += pool.put(with_changes(vmss, due=max(vmss.due, event.due), last_run_time=now))
    return touched


@applies
def _(pool: Pool, event: cev.SnapshotRunVmAdvanced, _recorded: RecordedEvent) -> Touched:
    if isinstance(run := pool.operations.get(event.task), SnapshotRun):
        pool.operations[event.task] = with_changes(run, current_vm=event.current_vm)
    return []


@applies
def _(pool: Pool, event: cev.SnapshotRunVmFinished, recorded: RecordedEvent) -> Touched:
    if isinstance(run := pool.operations.get(event.task), SnapshotRun):
        # Giving up on some busy VMs must not restart the wait for the others.
        was_busy = not run.current_vm and event.error_info[:1] == (OtherOperationInProgress.code,)
        pool.operations[event.task] = with_changes(
            run,
            current_vm=None,
            done=(*run.done, event.vm),
            error_info=run.error_info or event.error_info,
            advanced_at=run.advanced_at if was_busy else datetime_from_us(recorded.time_us),
        )
    return []


@applies
def _(
    pool: Pool, event: cev.ScheduledSnapshotTaken, _recorded: RecordedEvent, snapshot: Vm
) -> Touched:
    return pool.put(with_changes(snapshot, taken_by=event.vmss))


@applies
def _(pool: Pool, event: cev.PowerScheduleAdvanced, _recorded: RecordedEvent) -> Touched:
    if event.order is None:
        pool.power_schedules.pop(event.vm, None)
    else:
        pool.power_schedules[event.vm] = event.order
    return []
