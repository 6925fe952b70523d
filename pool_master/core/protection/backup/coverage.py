"""Finds the backup schedules that cover a VM, and the schedules that cover none."""

from typing import Final

from pool_master.core.state.derived import Index, cached
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.backup import BackupSchedule
from pool_master.core.state.vm import Vm
from pool_master.core.vm.working_snapshots import (
    is_in_backup_schedule,
    is_subject_to_backups,
    uuids_in,
)
from shared.xenapi.tags import matches_tags

# An index omits empty keys, so a VM without tags gets a placeholder.
_VMS_BY_TAGS: Final = Index[Vm](
    "vms", lambda vm: is_subject_to_backups(vm) and (vm.config.tags or ("",))
)


def covering_schedules(pool: Pool, vm: Vm) -> dict[str, BackupSchedule]:
    """Return the backup schedules that cover the VM, by name."""
    schedules = pool.record.schedules.items()
    return {name: x.settings for name, x in schedules if is_in_backup_schedule(x.settings, vm)}


def has_automatic_backups(pool: Pool, vm: Vm) -> bool:
    """Return whether a backup schedule with a time covers the VM."""
    return any(schedule.time for schedule in covering_schedules(pool, vm).values())


def covers_any_vm(pool: Pool, schedule: BackupSchedule) -> bool:
    """Return whether a run of the schedule would back up at least one VM."""
    named = (pool.vm_of_uuid(uuid.strip()) for uuid in schedule.VMs.split(","))
    if any(vm and is_in_backup_schedule(schedule, vm) for vm in named):
        return True
    is_by_tags = bool(schedule.tags or not schedule.VMs)
    return is_by_tags and _has_vm_with_tags(pool, schedule.tags, schedule.excluded_VMs)


@cached
def _has_vm_with_tags(pool: Pool, tags: str, excluded: str) -> bool:
    """Return whether `tags` select a VM whose UUID is not `excluded`. Both are comma-separated.

    Empty `tags` select all VMs.
    """
    selected = tags.split(",")
    keys = (x for x in _VMS_BY_TAGS.keys(pool) if not tags or matches_tags(x, selected))
    return any(
        not excluded
        or any(vm.uuid not in uuids_in(excluded) for vm in _VMS_BY_TAGS.find(pool, key))
        for key in keys
    )


def describe_empty_schedule(schedule: BackupSchedule) -> str:
    """Return the reason why a schedule covers no VM, and the remedy."""
    if schedule.excluded_VMs:
        return (
            "the schedule covers no VM, because it selects no VM that it does not also exclude. "
            "Change its selection with `vmpool backup schedule`"
        )
    causes = [
        *([f"no VM has the tag {' or '.join(schedule.tags.split(','))}"] if schedule.tags else []),
        *(["its selected VMs were deleted or have become templates"] if schedule.VMs else []),
    ]
    if not causes:
        return "the schedule covers no VM, because the pool has none. Create or restore a VM first"
    return (
        f"the schedule covers no VM, because {', and '.join(causes)}. Change its selection with "
        "`vmpool backup schedule`, or tag the VMs"
    )
