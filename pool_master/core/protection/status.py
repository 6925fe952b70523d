"""The location and age of each VM's replicas and backups, and alerts for RPO violations.

VM.get_all_protection_statuses returns one list for the web UI, the CLI and the metrics. Only this
module decides that a replica is overdue, and the decision is recorded in the event log.
"""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from pool_master.core.apply.backup import vm_backup_ref
from pool_master.core.apply.transaction import Draft
from pool_master.core.ha.planner import RESTART
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.protection.backup.overdue import is_backup_overdue
from pool_master.core.protection.backup.schedules import BACKUP_AGE_MAX, backup_age_max, next_due
from pool_master.core.protection.host_replication.configuration import (
    format_timestamp,
    next_replica_due,
    replica_location,
)
from pool_master.core.protection.snapshot_schedules.methods import recurrence_of
from pool_master.core.rules.access.replicator import source_of
from pool_master.core.rules.calls import call
from pool_master.core.rules.internal_errors import contain_errors, step_of_vm
from pool_master.core.rules.replica_queries import is_unchanged
from pool_master.core.rules.standing_alerts import VmProblem, reconcile_alerts
from pool_master.core.schema.datamodel import STRING, map_of, query, ref_to, set_of
from pool_master.core.schema.streaming import Steps, batches
from pool_master.core.state.derived import vms_where
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.host_replication import (
    ActiveReplication,
)
from pool_master.core.state.protection.replication import AnyReplication
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.vm.working_snapshots import is_in_backup_schedule
from shared.alerts import catalog
from shared.backup.restore_points import RestorePoint, last_usable
from shared.protocol.codec import EPOCH, datetime_from_us
from shared.xenapi.enums import Quiescence
from shared.xenapi.refs import VmRef
from shared.xenapi.vm_keys import backup_schedule_label, overdue_after_s
from shared.xenapi.wording import readable

_VMS_PER_PART: Final = 100
# The next decision marks the remaining VMs.
OVERDUE_VMS_PER_DECISION_MAX: Final = 200
# A first replica is a full copy, which may take much longer than the interval.
FIRST_REPLICA_TIME_MAX: Final = timedelta(days=1)


class CopyStatus(NamedTuple):
    """The status of a VM's replicas or backups in one location.

    Attributes:
        location: a description of the location, such as "on host2" or "in pool b".
        snapshot_time: the time of the newest usable copy, or EPOCH if there is none.
        next_at: the time at which the next copy is due, or EPOCH if none is scheduled.
        is_current: whether the newest usable copy protects the VM. It is not overdue, and a backup
            is younger than `backup_age_max`.
        size: the size in bytes, or 0 if unknown.
        quiescence: whether the newest usable copy was quiesced. For a replica in another pool, only
            that pool knows.
        schedule: the name of the backup schedule, or None for a replica.
        is_unscheduled: the schedule has backups of the VM, but does not cover it.
    """

    location: str
    snapshot_time: datetime
    next_at: datetime
    is_overdue: bool
    size: int = 0
    error: str = ""
    quiescence: Quiescence = Quiescence.UNKNOWN
    is_current: bool = False
    schedule: str | None = None
    is_unscheduled: bool = False

    @property
    def is_backup(self) -> bool:
        """Whether the copies are backups, and not replicas."""
        return self.schedule is not None


@call(query, returns=set_of(map_of(STRING, STRING)), has_steps=True)
def get_all_protection_statuses(pool: Pool) -> Steps[list[dict[str, str]]]:
    """vmpool extension: return the location, time and status of all replicas and backups.

    A VM without replicas or backups has one entry without a `location`. The entries cover other
    hosts, other pools and each backup schedule. Each has the VM's `name_label` and `uuid`, and
    `location`, `snapshot_time`, `next`, `is_overdue`, `size` and `error`. Keys without a value are
    omitted. `is_current` is set if the newest copy is not overdue. A backup is current for at most
    48 hours, or for eight days if its schedule repeats it only on some weekdays.

    The entry of a schedule has `is_backup`, and its name in `schedule`. If the schedule has backups
    of the VM but does not cover it, the entry has `is_unscheduled` and no `next`.
    """
    found: list[dict[str, str]] = []
    with pool.view() as view:
        for refs in batches(view.vms, _VMS_PER_PART):
            found += _statuses_of(view, refs)
            yield
    return found


@call(query, returns=map_of(ref_to("VM"), set_of(STRING)), has_steps=True)
def get_protections(pool: Pool, vms: tuple[VmRef, ...] = ()) -> Steps[dict[str, list[str]]]:
    """vmpool extension: return the kinds of protection that these VMs, or all VMs, have now.

    The kinds are ha, replica and backup. VMs without protection are omitted. `ha` is omitted while
    high availability is disabled or paused. `replica` and `backup` need a current copy, as in
    VM.get_all_protection_statuses.
    """
    found: dict[str, list[str]] = {}
    with pool.view() as view:
        for refs in batches(vms or view.vms, _VMS_PER_PART):
            for vm in (view.vms[ref] for ref in refs if ref in view.vms):
                if _is_guest(vm) and (kinds := _protections_of(view, vm)):
                    found[vm.ref] = kinds
            yield
    return found


@call(query, of="pool")
def get_next_runs(pool: Pool) -> dict[str, str]:
    """vmpool extension: return the time (ISO 8601) of the next run of each schedule.

    The key is the name of a backup schedule, or the reference of a snapshot schedule. Schedules that
    are disabled or run only on demand are omitted.
    """
    now, backups = datetime_from_us(pool.time_us), pool.record.schedules.items()
    times = {name: next_due(x.settings, now) for name, x in backups if x.settings.time}
    for ref, vmss in pool.snapshot_schedules.items():
        if vmss.config.enabled:
            times[ref] = recurrence_of(vmss.config).next(now)
    return {key: format_timestamp(time) for key, time in times.items()}


def _protections_of(pool: Pool, vm: Vm) -> list[str]:
    has_ha = pool.record.is_ha_active and vm.config.ha_restart_priority == RESTART
    copies = {
        "backup" if x.is_backup else "replica" for x in copy_statuses(pool, vm) if x.is_current
    }
    return [*(["ha"] if has_ha else []), *sorted(copies, reverse=True)]


def _is_guest(vm: Vm) -> bool:
    return not (vm.config.is_a_template or vm.is_a_snapshot or vm.is_control_domain)


def _statuses_of(pool: Pool, refs: list[VmRef]) -> list[dict[str, str]]:
    return [
        {"name_label": vm.config.name_label, "uuid": vm.uuid, **copy}
        for vm in (pool.vms[ref] for ref in refs)
        if _is_guest(vm)
        for copy in [_as_map(each) for each in copy_statuses(pool, vm)] or [{}]
    ]


def _as_map(copy: CopyStatus) -> dict[str, str]:
    fields = {
        "location": copy.location,
        "snapshot_time": format_timestamp(copy.snapshot_time),
        "next": format_timestamp(copy.next_at),
        "is_overdue": str(copy.is_overdue).lower(),
        "is_current": "true" if copy.is_current else "",
        "is_backup": "true" if copy.is_backup else "",
        "schedule": copy.schedule or "",
        "is_unscheduled": "true" if copy.is_unscheduled else "",
        "size": str(copy.size or ""),
        "error": readable(copy.error),
        "quiescence": "" if copy.quiescence is Quiescence.UNKNOWN else copy.quiescence.value,
    }
    return {key: value for key, value in fields.items() if value}


def copy_statuses(pool: Pool, vm: Vm) -> Iterator[CopyStatus]:
    """Yield the status of the VM's replication to a host and a pool, and of its backups.

    There is one entry for each replication in `active_replications`, which excludes stopped ones,
    and one for each backup schedule that selects the VM or has backups of it.
    """
    for replication in active_replications(vm):
        place = describe_location(pool, replication)
        replica = (
            pool.vms.get(replication.replica)
            if isinstance(replication, ActiveReplication)
            else None
        )
        is_deleted = isinstance(replication, ActiveReplication) and replica is None
        moment = EPOCH if is_deleted else replication.snapshot_time
        yield CopyStatus(
            place,
            moment,
            next_replica_due(replication),
            replication.is_overdue,
            replication.size,
            replication.error,
            replica.snapshot_quiescence if replica else Quiescence.UNKNOWN,
            is_current=moment != EPOCH and not replication.is_overdue,
        )
    now = datetime_from_us(pool.time_us)
    for name, scheduled in pool.record.schedules.items() if pool.pools else ():
        record = pool.vm_backups.get(vm_backup_ref(vm.uuid, name))
        if (is_selected := is_in_backup_schedule(scheduled.settings, vm)) or record:
            usable, problem = _backup_status(record.own_points if record else [], now)
            due, late = next_due(scheduled.settings, now), is_backup_overdue(vm, name)
            age_max = backup_age_max(scheduled.settings) if is_selected else BACKUP_AGE_MAX
            yield CopyStatus(
                backup_schedule_label(name),
                usable.moment.astimezone(UTC) if usable else EPOCH,
                due if is_selected else EPOCH,
                late,
                error=problem,
                quiescence=usable.quiescence if usable else Quiescence.UNKNOWN,
                is_current=usable is not None and not late and now - usable.moment < age_max,
                schedule=name,
                is_unscheduled=not is_selected,
            )


def _backup_status(points: list[RestorePoint], now: datetime) -> tuple[RestorePoint | None, str]:
    """Return the newest usable restore point (or None), and a problem text.

    The text is empty unless the newest backup is damaged or dated in the future.
    """
    usable, problem = last_usable(points, now), ""
    if points and points[-1] is not usable:
        state = "is damaged" if points[-1].damage else "is dated in the future"
        problem = f"The newest backup, {points[-1].made}, {state}"
    return usable, problem


def active_replications(vm: Vm) -> list[AnyReplication]:
    """Return the VM's replications to another host and to another pool.

    A stopped replication is excluded. The list is empty for a replica of another pool's VM.
    """
    if source_of(vm):
        return []
    local = vm.replication if isinstance(vm.replication, ActiveReplication) else None
    return [replication for replication in (local, vm.site_replication) if replication is not None]


def describe_location(pool: Pool, replication: AnyReplication) -> str:
    """Return a phrase for the location of the replicas, such as "on host2" or "in pool b"."""
    if isinstance(replication, ActiveReplication):
        return replica_location(pool, replication)
    return f"in pool {replication.pool}"


def destination_pool(replication: AnyReplication) -> str:
    """Return the name of the pool that holds the replicas, or "" if it is this pool."""
    return "" if isinstance(replication, ActiveReplication) else replication.pool


def decide_overdue_replicas(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that mark replications as overdue, and keep an alert active for each.

    A replication is skipped if it is already marked, or if its VM is halted and unchanged since the
    last replica. An internal error is contained to the affected VM.
    """
    marks = (
        contain_errors(
            pool, step_of_vm("replica age check", vm), partial(_mark_overdue, pool, vm, context)
        )
        for vm in vms_where(pool, active_replications)
    )
    batch = islice(filter(None, marks), OVERDUE_VMS_PER_DECISION_MAX)
    draft = Draft(pool, context)
    draft.add(*(event for events in batch for event in events))
    problems = (
        VmProblem(vm, destination_pool(replication), partial(_describe_delay, draft.pool))
        for vm in vms_where(draft.pool, active_replications)
        for replication in active_replications(vm)
        if replication.is_overdue or _is_replica_lost(draft.pool, replication)
    )
    kind, summary = catalog.VM_REPLICATION_OVERDUE, "These VMs have no recent replica either"
    return [*draft.events, *reconcile_alerts(draft.pool, context, kind, problems, summary=summary)]


def _is_replica_lost(pool: Pool, replication: AnyReplication) -> bool:
    """Return whether the last replica on another host was deleted, or has lost a disk."""
    if not isinstance(replication, ActiveReplication) or replication.snapshot_time == EPOCH:
        return False
    return (replica := pool.vms.get(replication.replica)) is None or bool(replica.lost_disks)


def _describe_delay(pool: Pool, vm: Vm, destination: str) -> str:
    replication = next(x for x in active_replications(vm) if destination_pool(x) == destination)
    when = (
        f"is from {format_timestamp(replication.snapshot_time)}"
        if replication.snapshot_time != EPOCH
        else "does not exist"
    )
    when = "is lost" if _is_replica_lost(pool, replication) else when
    place = describe_location(pool, replication)
    text = f"Replication of {vm.config.name_label} is overdue: the latest replica {place} {when}"
    reason = replication.error or getattr(replication, "progress", "")
    return f"{text}. Reason: {reason}" if reason else text


def _mark_overdue(pool: Pool, vm: Vm, context: Context) -> list[ev.Event]:
    """Return the events that mark the VM's newly overdue replications.

    A replication is skipped if the VM is halted and unchanged since its last replica.
    """
    events: list[ev.Event] = []
    for replication in active_replications(vm):
        if not _is_newly_overdue(replication, context.now) or is_unchanged(pool, vm, replication):
            continue
        if isinstance(replication, ActiveReplication):
            events.append(
                ev.VmReplicationAdvanced(vm=vm.ref, replication=replication.marked_overdue())
            )
        else:
            late = with_changes(replication, is_overdue=True)
            events.append(ev.VmSiteReplicationAdvanced(vm=vm.ref, replication=late))
    return events


def _is_newly_overdue(replication: AnyReplication, now: datetime) -> bool:
    """Return whether the last replica is too old and has not been marked as overdue yet.

    The limit is three intervals plus one minute. A reconfiguration restarts that time, but not for
    a replication that fails, and at most for FIRST_REPLICA_TIME_MAX. A completed one-time replica is
    never overdue.
    """
    is_first = replication.snapshot_time == EPOCH
    if replication.is_overdue or not (replication.every_s or is_first):
        return False
    limit = timedelta(seconds=overdue_after_s(replication.every_s))
    waited, age = now - replication.ordered_at, now - replication.snapshot_time
    if is_first:
        return waited > (limit if replication.error else max(limit, FIRST_REPLICA_TIME_MAX))
    is_excused = waited <= limit and not replication.error and age <= limit + FIRST_REPLICA_TIME_MAX
    return age > limit and not is_excused
