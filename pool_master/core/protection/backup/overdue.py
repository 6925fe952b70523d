"""Keeps an alert active for each VM that should have a backup, and has no recent one (I60).

Problem: the schedules alone do not show that. An edit moves the due times, a new target has no
record of the old backups, and a VM that has left its schedule looks like one that never had any.

Mechanism: each VM records what it needs (`Vm.backup_needs`), with an entry for each schedule that
covers it. One controller derives the entries from the state, and the alerts from the entries.

- An entry becomes overdue when the VM misses a run, or its last backup reaches the age limit.
  Only a later backup of that VM ends this.
- An entry outlives its schedule until another one with a time covers the VM.
- A user ends the need by removing the pool's only schedule, or by dismissing the alert of a VM that
  no schedule backs up automatically.
"""

from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from pool_master.core.apply.backup import vm_backup_ref
from pool_master.core.apply.transaction import Draft
from pool_master.core.log.backup_events import VmBackupNeedsChanged
from pool_master.core.log.context import Context
from pool_master.core.log.events import Event
from pool_master.core.protection.backup.coverage import has_automatic_backups
from pool_master.core.protection.backup.schedules import backup_age_max, grace_period, next_due
from pool_master.core.protection.backup.windows_guests import windows_notice
from pool_master.core.rules.access.replicator import source_of
from pool_master.core.rules.alerts import active_alerts
from pool_master.core.rules.standing_alerts import VmProblem, is_named_in, reconcile_alerts
from pool_master.core.state.alert import Alert
from pool_master.core.state.derived import Index, cached, vms_where
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.backup import BackupNeed, BackupSchedule
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.vm.working_snapshots import is_in_backup_schedule, is_subject_to_backups
from shared.alerts import catalog
from shared.backup.restore_points import CLOCK_TOLERANCE
from shared.protocol.codec import EPOCH
from shared.schedules.time_zones import format_time
from shared.xenapi.refs import VmBackupRef, VmRef
from shared.xenapi.vm_keys import backup_schedule_label

# The key of the need of a VM that has come from another pool. No schedule can have this name.
OTHER_POOL: Final = "another pool"
# The next decisions review the remaining VMs.
VMS_PER_DECISION_MAX: Final = 200
_NEVER: Final = datetime(9000, 1, 1, tzinfo=UTC)
_SECOND: Final = timedelta(seconds=1)
_VMS_BY_SECTION: Final = Index[Vm](
    "vms", lambda vm: bool(vm.backup_needs or is_subject_to_backups(vm)) and vm.uuid[0]
)


class _Schedule(NamedTuple):
    """A schedule's settings, and when its times were last changed."""

    settings: BackupSchedule
    since: datetime


class _Period(NamedTuple):
    """The time in which recorded needs stay as they are, unless the pool changes."""

    start: datetime = EPOCH
    end: datetime = _NEVER

    def has(self, now: datetime) -> bool:
        return self.start <= now < self.end


def decide_overdue_backups(pool: Pool, context: Context) -> list[Event]:
    """Return the events that update the VMs' needs for backups, and the alerts about them."""
    draft, now = Draft(pool, context), context.now
    draft.add(*_needs_of_earlier_alerts(pool))
    sections = (x for x in _sections(draft.pool) if not _section_period(pool, x).has(now))
    refs = [x for each in sections for x in _VMS_BY_SECTION.refs(pool, each)]
    outdated = [ref for ref in refs if not _period(pool, ref).has(now)]
    newly_covered = []
    for vm in (draft.pool.vms[x] for x in context.sample(outdated, VMS_PER_DECISION_MAX)):
        if (needs := _needs_at(pool, vm, now)) != vm.backup_needs:
            newly_covered += (
                [vm] if vm.backup_needs.keys() <= {OTHER_POOL} and _covering(pool, vm) else []
            )
            draft.add(VmBackupNeedsChanged(vm=vm.ref, needs=needs))
    return [
        *draft.events,
        *windows_notice(pool, context, newly_covered),
        *_alert_events(draft.pool, context),
    ]


def prepare_overdue_backups(pool: Pool) -> Iterator[object]:
    """Return an iterator that computes one cached part of `decide_overdue_backups` in each step."""
    return (_section_period(pool, section) for section in _sections(pool))


def need_backups_from_now(pool: Pool, vm: Vm, now: datetime) -> list[Event]:
    """Return the event by which a VM from another pool needs a backup schedule in this one."""
    needs = {**vm.backup_needs, OTHER_POOL: BackupNeed(since=now, is_uncovered=True)}
    return [] if has_automatic_backups(pool, vm) else [VmBackupNeedsChanged(vm=vm.ref, needs=needs)]


def waive_backups(pool: Pool, dismissed: Iterable[Alert]) -> list[Event]:
    """Return the events by which the VMs of dismissed alerts need no backups any more.

    A VM that a schedule backs up automatically keeps its needs, so its alert returns.
    """
    kinds = (catalog.VM_BACKUP_OVERDUE, catalog.VM_BACKUP_UNSCHEDULED)
    names = {kind.name for kind in (*kinds, catalog.VM_BACKUP_MANY_UNSCHEDULED)}
    alerts = [x for x in dismissed if x.is_active and x.name in names]
    return [
        VmBackupNeedsChanged(vm=vm.ref, needs={})
        for vm in (vms_where(pool, _has_problem) if alerts else ())
        if any(is_named_in(alert, vm) for alert in alerts) and not has_automatic_backups(pool, vm)
    ]


def is_backup_overdue(vm: Vm, schedule: str) -> bool:
    """Return whether the VM lacks a recent backup of this schedule."""
    return schedule in vm.backup_needs and vm.backup_needs[schedule].is_overdue


def has_overdue_backups(pool: Pool, schedule: str) -> bool:
    """Return whether any VM lacks a recent backup of this schedule."""
    return any(is_backup_overdue(vm, schedule) for vm in vms_where(pool, _has_problem))


# --- the rule


def _needs_at(pool: Pool, vm: Vm, now: datetime) -> dict[str, BackupNeed]:
    """Return the needs that the VM should have recorded at the time `now`."""
    covering = _covering(pool, vm)
    latest = {name: _last_backup(pool, vm, name, now) for name in covering}
    needs = {
        name: _need_in(schedule, vm.backup_needs.get(name), latest[name], now)
        for name, schedule in covering.items()
    }
    is_automatic = any(x.settings.time for x in covering.values())
    newest = max(filter(None, latest.values()), default=EPOCH)
    for name, need in vm.backup_needs.items():
        if name not in covering and _outlives_schedule(pool, vm, name):
            is_overdue = need.is_overdue and newest < need.since and is_subject_to_backups(vm)
            if is_overdue or not is_automatic:
                overdue_at = need.overdue_at if is_overdue else EPOCH
                needs[name] = with_changes(
                    need, overdue_at=overdue_at, is_uncovered=not is_automatic
                )
    return needs


def _need_in(
    schedule: _Schedule, known: BackupNeed | None, last: datetime | None, now: datetime
) -> BackupNeed:
    """Return a VM's need in a schedule that covers it, given its last backup there."""
    target = schedule.settings.target if schedule.settings.time else ""
    if known is None or max(known.since, known.overdue_at) > now + CLOCK_TOLERANCE:
        known = BackupNeed(since=min(known.since, now) if known else now, target=target)
    elif not known.is_overdue and (known.is_uncovered or known.target != target):
        known = BackupNeed(since=now, target=target)
    need = with_changes(known, target=target, is_uncovered=False)
    if need.is_overdue and (last is None or last < need.since):
        return need
    if now < (deadline := _deadline(schedule, need, last)):
        return with_changes(need, overdue_at=EPOCH)
    return with_changes(need, since=last + _SECOND if last else need.since, overdue_at=deadline)


def _deadline(schedule: _Schedule, need: BackupNeed, last: datetime | None) -> datetime:
    """Return the time by which the VM needs its next backup.

    Runs from before the VM was covered, or before the times were edited, do not count. The age limit
    applies regardless, so that no series of edits can postpone the alert.
    """
    settings = schedule.settings
    if not settings.time:
        return _NEVER
    due = next_due(settings, max(last or EPOCH, need.since, schedule.since))
    return min(due + grace_period(settings), (last or need.since) + backup_age_max(settings))


def _outlives_schedule(pool: Pool, vm: Vm, name: str) -> bool:
    """Return whether a VM still needs the backups of a schedule that does not cover it."""
    if name == OTHER_POOL:
        return is_subject_to_backups(vm) and not source_of(vm)
    # Most templates were built as VMs for a moment, and never had backups.
    need = vm.backup_needs[name]
    has_backups = vm_backup_ref(vm.uuid, name) in pool.vm_backups
    has_backups |= need.is_overdue or need.is_uncovered
    return bool(_schedules(pool)) and (is_subject_to_backups(vm) or has_backups)


def _covering(pool: Pool, vm: Vm) -> dict[str, _Schedule]:
    return {
        name: x for name, x in _schedules(pool).items() if is_in_backup_schedule(x.settings, vm)
    }


def _last_backup(pool: Pool, vm: Vm, name: str, now: datetime) -> datetime | None:
    """Return the time of the VM's last intact backup in a schedule. One in the future is ignored."""
    times = reversed(_backup_times(pool, vm_backup_ref(vm.uuid, name)))
    return next((time for time in times if time <= now + CLOCK_TOLERANCE), None)


@cached
def _backup_times(pool: Pool, ref: VmBackupRef) -> tuple[datetime, ...]:
    record = pool.vm_backups.get(ref)
    return tuple(x.moment for x in (record.own_points if record else ()) if not x.damage)


@cached
def _schedules(pool: Pool) -> Mapping[str, _Schedule]:
    return {name: _Schedule(x.settings, x.since) for name, x in pool.record.schedules.items()}


def _needs_of_earlier_alerts(pool: Pool) -> Iterator[Event]:
    """Yield the needs of the VMs whose loss of a schedule 0.3.0 has recorded only in an alert."""
    for alert in active_alerts(pool, catalog.VM_BACKUP_UNSCHEDULED):
        if (vm := pool.vm_of_uuid(alert.obj_uuid)) and not vm.backup_needs:
            need = BackupNeed(since=alert.timestamp, is_uncovered=True)
            is_known = alert.about or "" in pool.record.schedules
            yield VmBackupNeedsChanged(
                vm=vm.ref, needs={alert.about if is_known else OTHER_POOL: need}
            )


# --- the VMs that need a review


def _sections(pool: Pool) -> list[str]:
    is_idle = not (pool.record.schedules or vms_where(pool, _has_needs))
    return [] if is_idle else _VMS_BY_SECTION.keys(pool)


@cached
def _section_period(pool: Pool, section: str) -> _Period:
    periods = [_period(pool, ref) for ref in _VMS_BY_SECTION.refs(pool, section)] or [_Period()]
    return _Period(max(x.start for x in periods), min(x.end for x in periods))


@cached
def _period(pool: Pool, ref: VmRef) -> _Period:
    """Return the period in which the VM's recorded needs are right. It is empty if they are not."""
    if (vm := pool.vms.get(ref)) is None:
        return _Period()
    covering, needs = _covering(pool, vm), vm.backup_needs
    backups = (x for name in covering for x in _backup_times(pool, vm_backup_ref(vm.uuid, name)))
    marks = (x for need in needs.values() for x in (need.since, need.overdue_at))
    latest = max((*backups, *marks), default=EPOCH)
    if covering.keys() - needs.keys() or _needs_at(pool, vm, latest) != needs:
        return _Period(end=EPOCH)
    deadlines = (
        _deadline(schedule, needs[name], _last_backup(pool, vm, name, latest))
        for name, schedule in covering.items()
        if not needs[name].is_overdue
    )
    return _Period(latest - CLOCK_TOLERANCE, min(deadlines, default=_NEVER))


def _has_needs(vm: Vm) -> bool:
    return bool(vm.backup_needs)


def _has_problem(vm: Vm) -> bool:
    return any(need.is_overdue or need.is_uncovered for need in vm.backup_needs.values())


# --- the alerts


def _alert_events(pool: Pool, context: Context) -> list[Event]:
    overdue, uncovered = list[VmProblem](), list[VmProblem]()
    for vm in vms_where(pool, _has_problem):
        overdue += (
            VmProblem(vm, x, _describe_delay) for x in vm.backup_needs if is_backup_overdue(vm, x)
        )
        lost = [name for name, need in vm.backup_needs.items() if need.is_uncovered]
        uncovered += (VmProblem(vm, name, _describe_loss) for name in lost[:1])
    late = "These VMs have no recent backup either"
    left = "These VMs are not backed up automatically any more either"
    return [
        *reconcile_alerts(pool, context, catalog.VM_BACKUP_OVERDUE, overdue, summary=late),
        *reconcile_alerts(
            pool,
            context,
            catalog.VM_BACKUP_UNSCHEDULED,
            uncovered,
            summary=left,
            shared_kind=catalog.VM_BACKUP_MANY_UNSCHEDULED,
        ),
    ]


def _describe_delay(vm: Vm, schedule: str) -> str:
    need = vm.backup_needs[schedule]
    advice = (
        "Check `vmpool task list` for a backup that is still running, and the alert "
        f"{catalog.VM_BACKUP_FAILED} for the cause of a failure"
        if need.target and not need.is_uncovered
        else "Back the VM up, or dismiss this alert if it needs no backups"
    )
    return (
        f"{backup_schedule_label(schedule)}: {vm.config.name_label} has had no backup since "
        f"{format_time(need.since)}. {advice}."
    )


def _describe_loss(vm: Vm, schedule: str) -> str:
    remedy = "Give it a tag that a schedule selects, or add it to a schedule"
    if vm.config.is_a_template:
        cause, remedy = "it has become a template", "Export the template to keep a copy"
    elif schedule == OTHER_POOL:
        cause = "it has come from another pool, and no schedule of this pool covers it"
    else:
        cause = f"it has left {f'the schedule {schedule}' if schedule else 'the default schedule'}"
    return (
        f"{vm.config.name_label} is no longer backed up automatically, because {cause}. {remedy}. "
        "Dismiss this alert if it needs no backups."
    )
