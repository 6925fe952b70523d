"""Applies events about backups."""

from datetime import datetime

from pool_master.core.apply.applies import applies
from pool_master.core.apply.operation_task import begin_task
from pool_master.core.log import backup_events as bev
from pool_master.core.log.events import RecordedEvent
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.pool_record import PoolRecord
from pool_master.core.state.protection.backup import (
    SCRUB_INTERVAL,
    BackupAction,
    BackupJobRecord,
    BackupSchedule,
    BackupScheduleState,
    VmBackup,
)
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.protocol.codec import EPOCH, datetime_from_us
from shared.xenapi.refs import VmBackupRef, derive, derive_ref


def vm_backup_ref(uuid: str, schedule: str) -> VmBackupRef:
    """Return the reference of the VM_backup record for a VM's UUID and a backup schedule's name."""
    return VmBackupRef(derive_ref(f"{uuid}/{schedule}" if schedule else uuid, "VM_backup"))


@applies
def _(pool: Pool, event: bev.BackupScheduleSet, recorded: RecordedEvent) -> Touched:
    touched: Touched = []
    for record in list(pool.pools.values()):
        since = datetime_from_us(recorded.time_us)
        others = {name: each for name, each in record.schedules.items() if name != event.name}
        is_moved = target_of(settings_of(record, event.name)) != target_of(event.schedule)
        if event.schedule is not None:
            known = None if is_moved else record.schedules.get(event.name)
            others[event.name] = _update_schedule(known, event.schedule, since)
        if is_moved:
            for ref in [x.ref for x in pool.vm_backups.values() if x.schedule == event.name]:
                touched += pool.drop("VM_backup", ref)
        touched += pool.put(with_changes(record, schedules=dict(sorted(others.items()))))
    return touched


def _update_schedule(
    known: BackupScheduleState | None, new: BackupSchedule, now: datetime
) -> BackupScheduleState:
    """Return a schedule's state after it gets the settings `new`; `known` is None for a new one.

    A run that is due stays due unless the schedule's times change.
    """
    if known is None:
        return BackupScheduleState(settings=new, since=now, due=now)
    if known.settings.times != new.times:
        return with_changes(known, settings=new, since=now, due=now)
    return with_changes(known, settings=new)


@applies
def _(pool: Pool, event: bev.VmBackupNeedsChanged, _recorded: RecordedEvent, vm: Vm) -> Touched:
    pool.put(with_changes(vm, backup_needs=event.needs))
    return []


@applies
def _(pool: Pool, event: bev.BackupTargetMoved, _recorded: RecordedEvent) -> Touched:
    """Change the target, and request a scan, which reports any backups that were not copied."""
    for record in list(pool.pools.values()):
        if known := record.schedules.get(event.name):
            settings = with_changes(known.settings, target=event.target)
            moved = {event.name: with_changes(known, settings=settings, scanned_in=-1)}
            return pool.put(with_changes(record, schedules={**record.schedules, **moved}))
    return []


@applies
def _(pool: Pool, event: bev.BackupTargetScanned, _recorded: RecordedEvent) -> Touched:
    for record in list(pool.pools.values()):
        if known := record.schedules.get(event.name):
            # A VM may have changed during the first scan of a term. A later one is restarted then.
            changed_at = 0 if known.scanned_in == pool.term else known.vms_changed_at
            scanned = {
                event.name: with_changes(known, scanned_in=pool.term, vms_changed_at=changed_at)
            }
            return pool.put(with_changes(record, schedules={**record.schedules, **scanned}))
    return []


@applies
def _(pool: Pool, event: bev.BackupStoreIdentified, _recorded: RecordedEvent) -> Touched:
    for record in list(pool.pools.values()):
        if known := record.schedules.get(event.name):
            identified = {event.name: with_changes(known, store=event.store)}
            return pool.put(with_changes(record, schedules={**record.schedules, **identified}))
    return []


def mark_vm_changed(pool: Pool, uuid: str, *, is_destroyed: bool = False) -> Touched:
    """Request a scan of each store with backups of a VM that was just created or destroyed."""
    touched: Touched = []
    for record in list(pool.pools.values()):
        changed = {}
        for name, known in record.schedules.items():
            if backups := pool.vm_backups.get(vm_backup_ref(uuid, name)):
                changed[name] = with_changes(known, vms_changed_at=pool.sequence)
                touched += pool.put(with_changes(backups, VM_destroyed=is_destroyed))
        if changed:
            pool.put(with_changes(record, schedules={**record.schedules, **changed}))
    return touched


def disown_backups(pool: Pool, former_id: str) -> Touched:
    """Mark all known backups as foreign, because the pool no longer has the ID `former_id`."""
    touched: Touched = []
    for record in list(pool.vm_backups.values()):
        points = (
            with_changes(x, foreign=True, writer=x.writer or former_id, owner=x.owner or former_id)
            for x in record.points
        )
        touched += pool.put(with_changes(record, details={x.made: x.details for x in points}))
    return touched


@applies
def _(pool: Pool, event: bev.PoolBackupStored, recorded: RecordedEvent) -> Touched:
    for record in list(pool.pools.values()):
        if known := record.schedules.get(event.schedule):
            now = datetime_from_us(recorded.time_us) if event.key_id else EPOCH
            stored = with_changes(known, pool_backup_at=now, recovery_key_id=event.key_id)
            schedules = {**record.schedules, event.schedule: stored}
            return pool.put(with_changes(record, schedules=schedules))
    return []


def settings_of(record: PoolRecord, name: str) -> BackupSchedule | None:
    """Return the settings of the backup schedule with this name, or None if there is none."""
    known = record.schedules.get(name)
    return None if known is None else known.settings


def target_of(schedule: BackupSchedule | None) -> str:
    """Return the location of a schedule's backup store, or "" if `schedule` is None."""
    return "" if schedule is None else schedule.target


def server_of(target: str) -> str:
    """Return the server part of an S3 target, with its scheme; "" for a directory or a share."""
    if not target.startswith("s3:"):
        return ""
    scheme, separator, location = target.rpartition("://")
    return scheme + separator + location.partition("/")[0]


@applies
def _(pool: Pool, event: bev.BackupJobAccepted, recorded: RecordedEvent) -> Touched:
    is_scheduled = event.due != EPOCH
    for record in list(pool.pools.values()):
        if is_scheduled and (known := record.schedules.get(event.schedule)):
            begun = {event.schedule: with_changes(known, due=event.due)}
            pool.put(with_changes(record, schedules={**record.schedules, **begun}))
        if event.action is BackupAction.SCRUB and (known := record.schedules.get(event.schedule)):
            begun = {
                event.schedule: with_changes(
                    known, scrub_started=datetime_from_us(recorded.time_us)
                )
            }
            pool.put(with_changes(record, schedules={**record.schedules, **begun}))
    pool.operations[event.task] = BackupJobRecord(
        task=event.task,
        action=event.action,
        schedule=event.schedule,
        vms=event.vms,
        restore_point=event.restore_point,
        new_name=event.new_name,
        force=event.force,
        is_disconnected=event.is_disconnected,
        devices=event.devices,
        sr=event.sr,
        network=event.network,
        path=event.path,
        is_scheduled=is_scheduled,
    )
    return begin_task(pool, event, recorded, is_cancellable=True)


@applies
def _(pool: Pool, event: bev.VmBackupsReported, recorded: RecordedEvent) -> Touched:
    ref = vm_backup_ref(event.uuid, event.schedule)
    if not event.backups:
        return pool.drop("VM_backup", ref)
    known = pool.vm_backups.get(ref)
    scrub_due = known.scrub_due if known else EPOCH
    if scrub_due == EPOCH:
        scrub_due = datetime_from_us(recorded.time_us) + SCRUB_INTERVAL
    seen = VmBackup(
        ref=ref,
        uuid=derive(event.uuid, event.schedule) if event.schedule else event.uuid,
        VM_uuid=event.uuid,
        schedule=event.schedule,
        name_label=event.name_label,
        backups=event.backups,
        details=event.details,
        scrubbed=known.scrubbed if known else EPOCH,
        scrub_due=scrub_due,
        VM_destroyed=known is not None and known.VM_destroyed,
    )
    return pool.put(seen)


@applies
def _(pool: Pool, event: bev.VmBackupsScrubbed, recorded: RecordedEvent) -> Touched:
    for task, work in list(pool.in_flight(BackupJobRecord).items()):
        if (work.schedule, work.action) == (event.schedule, BackupAction.SCRUB):
            pool.operations[task] = with_changes(
                work, vms=tuple(x for x in work.vms if x != event.uuid)
            )
    known = pool.vm_backups.get(vm_backup_ref(event.uuid, event.schedule))
    now = datetime_from_us(recorded.time_us)
    return (
        pool.put(with_changes(known, scrubbed=now, scrub_due=now + SCRUB_INTERVAL)) if known else []
    )
