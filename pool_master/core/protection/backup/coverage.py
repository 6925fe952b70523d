"""Detects backup schedules without VMs, and VMs that lose their last backup schedule (ADR 145).

The pool's state does not show that a VM once had a schedule. The call that ends a VM's backups
therefore raises the alert itself, in the same log record. A change of a VM checks only that VM.
"""

import functools
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any, Final

from pool_master.core.apply.backup import settings_of, vm_backup_ref
from pool_master.core.apply.transaction import Draft
from pool_master.core.log import events as ev
from pool_master.core.log.backup_events import BackupScheduleSet
from pool_master.core.log.context import Context
from pool_master.core.rules.alerts import active_alert, active_alerts
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.schema.datamodel import ApiMethod
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.derived import Index, cached
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.backup import BackupSchedule
from pool_master.core.state.vm import Vm
from pool_master.core.vm.working_snapshots import (
    is_in_backup_schedule,
    is_subject_to_backups,
    uuids_in,
)
from shared.alerts import catalog
from shared.xenapi.enums import MessageClass
from shared.xenapi.refs import VmRef
from shared.xenapi.tags import matches_tags

# Further VMs share one alert, so that a bulk change does not displace all other alerts.
ACTIVE_ALERTS_MAX: Final = 50
NAMES_MAX: Final = 10
_SELECTING_FIELDS: Final = ("tags", "is_a_template")
# An index omits empty keys, so a VM without tags gets a placeholder.
_VMS_BY_TAGS: Final = Index[Vm](
    "vms", lambda vm: is_subject_to_backups(vm) and (vm.config.tags or ("",))
)


def with_coverage_alerts(class_name: str, method: ApiMethod) -> ApiMethod:
    """Wrap a method of a VM or the pool, so that it reports the VMs whose backups it ends."""
    decide = method.decide
    if decide is None or class_name not in {"VM", "pool"}:
        return method

    @functools.wraps(decide)
    def decide_with_alerts(pool: Pool, request: Any, context: Context) -> list[ev.Event]:
        events = decide(pool, request, context)
        if not (refs := dict.fromkeys(ref for x in events for ref in _affected_vms(pool, x))):
            return events
        draft = Draft(pool, context)
        draft.add(*events)
        after = draft.pool
        losses = [(after.vms[x], name) for x in refs for name in _lost_schedule(pool, after, x)]
        return [*events, *unscheduled_alerts(after, context, losses)]

    return replace(method, decide=decide_with_alerts)


def _affected_vms(pool: Pool, event: ev.Event) -> Iterator[VmRef]:
    """Yield the VMs that an event may remove from a schedule.

    A user who removes the pool's only schedule has disabled backups, and needs no alert.
    """
    if isinstance(event, ev.FieldSet) and event.field in _SELECTING_FIELDS:
        if event.ref in pool.vms:
            yield VmRef(event.ref)
    elif isinstance(event, BackupScheduleSet) and (old := settings_of(pool.record, event.name)):
        new = event.schedule
        if old.selection != new.selection if new else len(pool.record.schedules) > 1:
            yield from (vm.ref for vm in pool.vms.values() if is_in_backup_schedule(old, vm))


def _lost_schedule(before: Pool, after: Pool, ref: VmRef) -> list[str]:
    """Return the name of one schedule that the VM has left, unless its backups continue.

    A new template counts only if it has backups, because most VMs are built to become one.
    """
    vm = after.vms[ref]
    remaining = covering_schedules(after, vm)
    if any(schedule.time for schedule in remaining.values()):
        return []
    return [
        name
        for name in covering_schedules(before, before.vms[ref])
        if name not in remaining
        if not vm.config.is_a_template or vm_backup_ref(vm.uuid, name) in after.vm_backups
    ][:1]


def covering_schedules(pool: Pool, vm: Vm) -> dict[str, BackupSchedule]:
    """Return the backup schedules that cover the VM, by name."""
    schedules = pool.record.schedules.items()
    return {name: x.settings for name, x in schedules if is_in_backup_schedule(x.settings, vm)}


def has_automatic_backups(pool: Pool, vm: Vm) -> bool:
    """Return whether a backup schedule with a time covers the VM."""
    return any(schedule.time for schedule in covering_schedules(pool, vm).values())


def unscheduled_alerts(
    pool: Pool, context: Context, losses: Sequence[tuple[Vm, str | None]]
) -> list[ev.Event]:
    """Return the alerts about VMs that have lost their last backup schedule.

    Args:
        pool: the state after the loss.
        losses: each VM with the name of its former schedule, or None for that of another pool.
    """
    kind = catalog.VM_BACKUP_UNSCHEDULED
    new = [(vm, name) for vm, name in losses if not active_alert(pool, kind, vm.uuid, name or "")]
    quota = max(0, ACTIVE_ALERTS_MAX - len(active_alerts(pool, kind))) if new else 0
    events: list[ev.Event] = [
        new_alert_event(
            f"{context.command_id}/unscheduled/{vm.uuid}",
            kind,
            _describe_loss(vm, name),
            cls=MessageClass.VM,
            obj_uuid=vm.uuid,
            about=name or "",
        )
        for vm, name in new[:quota]
    ]
    summary, uuid = catalog.VM_BACKUP_MANY_UNSCHEDULED, pool.record.uuid
    names = [vm.config.name_label for vm, _ in new[quota:]]
    if names and not active_alert(pool, summary, uuid):
        text = (
            f"More than {ACTIVE_ALERTS_MAX} VMs have lost their last backup schedule. Further VMs "
            f"get no alert of their own, starting with {join_truncated(names, NAMES_MAX)}. The "
            'Backups view of the web UI marks each of them as "not scheduled".'
        )
        identity, cls = f"{context.command_id}/unscheduled", MessageClass.POOL
        events.append(new_alert_event(identity, summary, text, cls=cls, obj_uuid=uuid))
    return events


def _describe_loss(vm: Vm, schedule: str | None) -> str:
    remedy = "Give it a tag that a schedule selects, or add it to a schedule"
    if vm.config.is_a_template:
        cause, remedy = "it has become a template", "Export the template to keep a copy"
    elif schedule is None:
        cause = "it has migrated from another pool, and no schedule of this pool covers it"
    else:
        cause = f"it has left {f'the schedule {schedule}' if schedule else 'the default schedule'}"
    return (
        f"{vm.config.name_label} is no longer backed up automatically, because {cause}. {remedy}."
    )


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
