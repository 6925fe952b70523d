"""Queries that count the restore points an edit would delete, so that clients can confirm.

Each query has the parameters of the API method that it previews, and changes nothing. In its
result, `restore_points` is the number of existing restore points. `deleted` is the number that
retention would delete with the new settings but not with the current ones.
"""

from dataclasses import astuple
from datetime import datetime
from operator import lt
from typing import Annotated

from pool_master.core.apply.backup import settings_of, target_of
from pool_master.core.protection.backup.schedules import schedule_after_edit
from pool_master.core.protection.site_replication.recovery_site import (
    complete_replicas,
    surplus_replicas,
)
from pool_master.core.protection.snapshot_schedules.runs import retained_snapshots
from pool_master.core.rules.access.replicator import source_of
from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import query
from pool_master.core.state.pool import Pool
from pool_master.core.state.pool_record import PoolRecord
from pool_master.core.state.protection.backup import BackupSchedule, VmBackup
from pool_master.core.state.schedule import VMSS_VMS_LINK, Vmss
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.vm.working_snapshots import snapshots_released_by_edit
from shared.backup.deletion import select_deletions
from shared.backup.retention import Retention
from shared.limits.ranges import (
    REPLICATION_INTERVAL_RANGE,
    RETAINED_COUNT_RANGE,
    RETAINED_SNAPSHOTS_RANGE,
    UNCHANGED,
)
from shared.protocol.codec import datetime_from_us
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.refs import VmRef


@call(query, of="pool")
def preview_set_backup_schedule(
    pool: Pool, self: PoolRecord, value: dict[str, str], name: str = ""
) -> dict[str, int]:
    """vmpool extension: preview the effect of set_backup_schedule with these parameters.

    `restore_points` is the number of backups that the schedule has. `deleted` is the number that
    its next run would delete because of the change. `expiring` is the total number of known backups
    that the next run would delete, including any that the target already had when it was set. Both
    are 0 if this edit changes the target. `working_snapshots` is the number of working snapshots
    that would be deleted immediately.

    The pool counts the backups that it knows. `needs_scan` is 1 if the change can delete others
    too. In that case, call VM_backup.scan, and repeat the preview.
    """
    old, new = settings_of(self, name), schedule_after_edit(pool, value, name)
    records = [each for each in pool.vm_backups.values() if each.schedule == name]
    deleted = expiring = needs_scan = 0
    if old is not None and new is not None and target_of(old) == target_of(new):
        now = datetime_from_us(pool.time_us)
        deleted = sum(
            len(_expired_backups(new, x, now) - _expired_backups(old, x, now)) for x in records
        )
        expiring = sum(len(_expired_backups(new, x, now)) for x in records)
        is_shorter = any(map(lt, astuple(_retention(new)), astuple(_retention(old)), strict=False))
        needs_scan = int(bool(new.time) and (is_shorter or not old.time))
    return {
        "restore_points": sum(len(each.backups) for each in records),
        "deleted": deleted,
        "expiring": expiring,
        "needs_scan": needs_scan,
        "working_snapshots": len(snapshots_released_by_edit(pool, name, new)),
    }


def _expired_backups(schedule: BackupSchedule, record: VmBackup, now: datetime) -> set[str]:
    """Return the names of the VM's backups that the schedule's next run would delete.

    Only runs at a scheduled time delete backups.
    """
    if not schedule.time:
        return set()
    return {point.made for point in select_deletions(record.points, _retention(schedule), now)}


def _retention(schedule: BackupSchedule) -> Retention:
    return Retention(
        hourly=schedule.keep_hourly,
        daily=schedule.keep_daily,
        weekly=schedule.keep_weekly,
        monthly=schedule.keep_monthly,
    )


@call(query, of="VM_backup")
def preview_take_over(pool: Pool, schedule: str = "") -> dict[str, int]:
    """vmpool extension: preview the effect of take_over. Call VM_backup.scan first.

    `restore_points` is the number of backups in the schedule's store, and `foreign` the number that
    other pools and schedules own. `expiring` is the number that the schedule's retention would not
    keep afterwards. The call is refused until the pool has read the store.
    """
    name = schedule or next(iter(pool.record.schedules), "")
    known = pool.record.schedules.get(name)
    if known is None or not known.store:
        raise OperationNotAllowed(
            "the pool has not read the store of this backup schedule; call VM_backup.scan first"
        )
    retention, now = _retention(known.settings), datetime_from_us(pool.time_us)
    groups = [each.points for each in pool.vm_backups.values() if each.schedule == name]
    owned = ([with_changes(x, foreign=False, owner="") for x in points] for points in groups)
    return {
        "restore_points": sum(map(len, groups)),
        "foreign": sum(point.foreign for points in groups for point in points),
        "expiring": sum(len(select_deletions(points, retention, now)) for points in owned),
    }


@call(query, of="VMSS")
def preview_set_retained_snapshots(
    pool: Pool, self: Vmss, value: Annotated[int, RETAINED_SNAPSHOTS_RANGE]
) -> dict[str, int]:
    """vmpool extension: preview the effect of set_retained_snapshots with this value.

    `restore_points` is the number of snapshots that count against the limit. `deleted` is the
    number that the next run would delete because of the change.
    """
    old, new = self.config.retained_snapshots, RETAINED_SNAPSHOTS_RANGE.clamp(value)
    counts = [
        len(retained_snapshots(pool, self, VmRef(vm)))
        for vm in pool.linked_refs(VMSS_VMS_LINK, self.ref)
    ]
    # The next run's snapshot also counts against the limit.
    deleted = sum(max(0, min(count + 1, old) - new) for count in counts)
    return {"restore_points": sum(counts), "deleted": deleted}


@call(query, of="VM")
def preview_replicate_to_pool(
    pool: Pool,
    self: Vm,
    site: str,
    *,
    every: Annotated[int, REPLICATION_INTERVAL_RANGE] = UNCHANGED,
    keep: Annotated[tuple[int, ...], RETAINED_COUNT_RANGE] = (),
) -> dict[str, int]:
    """vmpool extension: preview the effect of replicate_to_pool with these parameters.

    `restore_points` is the number of complete replicas that this pool holds of another pool's VM.
    `deleted` is the number that it would delete because of the change, each after its minimum
    retention period.
    """
    replicas, replication = complete_replicas(pool, self), self.site_replication
    deleted = 0
    if site and keep and source_of(self):
        before = {
            each.ref
            for each in surplus_replicas(replicas, replication.keep if replication else (1,))
        }
        deleted = sum(each.ref not in before for each in surplus_replicas(replicas, keep))
    return {"restore_points": len(replicas), "deleted": deleted}
