"""Explains the state of an object, for `event.get_reasons` and `vmpool why`.

Only states that may surprise an operator are explained. `event.get_reasons` looks up the events of
each reason in the event log.
"""

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Final

from pool_master.core.apply.backup import settings_of, vm_backup_ref
from pool_master.core.explain.host_reasons import (
    condition_reasons,
    host_reasons,
    network_reasons,
    sr_reasons,
    unavailability_reasons,
    unresponsiveness_reasons,
)
from pool_master.core.explain.pool_reasons import pool_reasons
from pool_master.core.explain.reason_types import (
    EventSelector,
    Reason,
    Topic,
    alert_selector,
    last_events,
    last_field_change,
    last_transitions,
)
from pool_master.core.ha.planner import is_protected
from pool_master.core.ha.storage_loss import lost_srs
from pool_master.core.protection.backup.schedules import HOURS_PER_DAY, latest_backup_name
from pool_master.core.protection.status import (
    active_replications,
    describe_location,
    destination_pool,
)
from pool_master.core.recovery.downtime_causes import UNKNOWN, cause_of
from pool_master.core.rules.access.replicator import source_of
from pool_master.core.rules.alerts import last_alert
from pool_master.core.rules.allowed.vm_operations import restart_error
from pool_master.core.rules.capacity.impairments import conditions_affecting
from pool_master.core.rules.capacity.obstacles import LISTED_HOSTS_MAX, boot_obstacles
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.rules.hung_guests import describe_hang_remedy, is_hung
from pool_master.core.rules.storage.generations import rollback_error
from pool_master.core.rules.storage.lost_disks import describe_disk_loss
from pool_master.core.schema.restart_causes import HELD_BACK_TEXT
from pool_master.core.state.alert import Alert
from pool_master.core.state.ha.restart import Restart
from pool_master.core.state.host import Host
from pool_master.core.state.network import Network
from pool_master.core.state.pool import Pool
from pool_master.core.state.pool_record import PoolRecord
from pool_master.core.state.protection.backup import BackupAction, BackupJobRecord, VmBackup
from pool_master.core.state.protection.host_replication import (
    ActiveReplication,
)
from pool_master.core.state.storage import Sr, Vdi
from pool_master.core.state.vm import Vm
from pool_master.core.vm.working_snapshots import is_in_backup_schedule
from shared.alerts import catalog
from shared.protocol.codec import datetime_from_us
from shared.schedules.time_zones import format_time
from shared.xenapi.enums import PowerState, VbdMode, VbdType
from shared.xenapi.errors import HandleInvalid
from shared.xenapi.host_status import HostStatus
from shared.xenapi.refs import HostRef, VbdRef
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT

REASONS_MAX: Final = 50
# The classes whose objects can be explained.
_CLASSES: Final = ("VM", "host", "SR", "VDI", "network", "pool", "VM_backup")


NO_STATUSES: Final[Mapping[HostRef, HostStatus]] = {}


def reasons_of(
    pool: Pool, ref: str, statuses: Mapping[HostRef, HostStatus] = NO_STATUSES
) -> list[Reason]:
    """Return the reasons for the state of a VM, VM_backup, host, SR, VDI, network or pool.

    At most REASONS_MAX are returned. `statuses` is the result of `host_statuses`.

    Raises:
        HandleInvalid: `ref` is not an object of these classes.
    """
    tables = [pool.tables[name] for name in _CLASSES]
    record = next((table[ref] for table in tables if ref in table), None)
    match record:
        case Vm():
            host_refs = {record.resident_on, *(each.host for each in pool.operations_of(record))}
            hosts = [pool.hosts[ref] for ref in sorted(host_refs & {*pool.hosts})]
            host_problems = [x for host in hosts for x in unavailability_reasons(pool, host)]
            host_problems += unresponsiveness_reasons(hosts, statuses)
            for host in hosts:
                conditions = conditions_affecting(pool, record, host.ref)
                host_problems += condition_reasons(pool, host, conditions)
            reasons = [
                _power_state_reason(pool, record),
                *_hang_reasons(record),
                *host_problems,
                *_missing_backups(pool, record),
                *_replication_problems(pool, record),
            ]
        case VmBackup():
            reasons = [_backup_reason(pool, record.VM_uuid, record.name_label, record.schedule)]
        case Host():
            reasons = [*unresponsiveness_reasons([record], statuses), *host_reasons(pool, record)]
        case Sr():
            reasons = [*sr_reasons(pool, record)]
        case Vdi():
            reasons = [*_disk_reasons(pool, record)]
        case Network():
            reasons = [*network_reasons(pool, record)]
        case PoolRecord():
            reasons = [
                *pool_reasons(pool),
                *unresponsiveness_reasons(pool.hosts.values(), statuses),
                *(
                    x
                    for host in pool.hosts.values()
                    for x in condition_reasons(pool, host, host.reported_conditions)
                ),
            ]
        case _:
            raise HandleInvalid("object", ref)
    return reasons[:REASONS_MAX]


def _power_state_reason(pool: Pool, vm: Vm) -> Reason:
    name, host = vm.config.name_label, pool.hosts.get(vm.resident_on)
    short_state = f"{vm.power_state}" + (f" on {host.name_label}" if host else "")
    state = f"{name} is {short_state}"
    if host and not pool.is_reachable(host.ref):
        state, short_state = f"{name} was {short_state}, which is not available", ""
    return Reason(
        state,
        _interrupted_start(pool, vm) or _vm_advice(pool, vm),
        last_transitions(vm.ref),
        has_history=True,
        short_state=short_state,
    )


def _hang_reasons(vm: Vm) -> Iterator[Reason]:
    if is_hung(vm):
        state, advice = f"{vm.config.name_label} is not responding", f"{describe_hang_remedy(vm)}."
        yield Reason(state, advice, last_events(vm.ref, "VmUnresponsive"))


def _interrupted_start(pool: Pool, vm: Vm) -> str:
    """Return a sentence about a host that failed while starting a halted VM, or "".

    Any operation of the halted VM on an unreachable host counts as a start.
    """
    lost = (x.host for x in pool.operations_of(vm) if not pool.is_reachable(x.host))
    host = next(lost, None) if vm.power_state is PowerState.HALTED else None
    return (
        f"{pool.hosts[host].name_label} failed while starting the VM, and may be running it."
        if host
        else ""
    )


def _missing_backups(pool: Pool, vm: Vm) -> Iterator[Reason]:
    """Yield a reason for each schedule that has not backed up the VM since it was last due.

    Only schedules that have a time and include the VM are considered.
    """
    now = datetime_from_us(pool.time_us)
    for name, scheduled in pool.record.schedules.items():
        if scheduled.settings.time and is_in_backup_schedule(scheduled.settings, vm):
            known = pool.vm_backups.get(vm_backup_ref(vm.uuid, name))
            if (
                known is None
                or latest_backup_name(known, now) < f"{scheduled.due:{RESTORE_POINT_FORMAT}}"
            ):
                yield _backup_reason(pool, vm.uuid, vm.config.name_label, name)


def _replication_problems(pool: Pool, vm: Vm) -> Iterator[Reason]:
    """Yield a reason for each replication of the VM that is overdue or failing."""
    for replication in active_replications(vm):
        if not (replication.is_overdue or replication.error):
            continue
        location = describe_location(pool, replication)
        is_in_pool = isinstance(replication, ActiveReplication)
        status = "is overdue" if replication.is_overdue else "has a problem"
        failure_advice = (
            f"The last attempt failed, and will be retried: {replication.error.rstrip('.')}."
        )
        delay_advice = "Replication takes longer than its interval. Increase the interval."
        yield Reason(
            f"The replica of {vm.config.name_label} {location} {status}",
            failure_advice if replication.error else delay_advice,
            alert_selector(
                last_alert(
                    pool, catalog.VM_REPLICATION_OVERDUE, vm.uuid, destination_pool(replication)
                )
            ),
            related=last_events(vm.ref, f"Vm{'' if is_in_pool else 'Site'}ReplicationConfigured"),
        )


def _backup_reason(pool: Pool, uuid: str, name: str, schedule: str) -> Reason:
    """Return the state of a VM's backups under a schedule; `uuid` and `name` are the VM's."""
    known = pool.vm_backups.get(vm_backup_ref(uuid, schedule))
    last = latest_backup_name(known, datetime_from_us(pool.time_us))
    suffix = f" under the schedule {schedule}" if schedule else ""
    state = f"{name} has no {'usable ' if known else ''}backup{suffix}"
    created = datetime.strptime(last, RESTORE_POINT_FORMAT).replace(tzinfo=UTC) if last else None
    if created:
        state = f"The last backup of {name}{suffix} is from {format_time(created)}"
    failures = (
        alert
        for alert in pool.alerts.values()
        if alert.name == catalog.VM_BACKUP_FAILED.name
        and alert.obj_uuid in {uuid, pool.record.uuid}
        and f"{alert.timestamp:{RESTORE_POINT_FORMAT}}" > last
    )
    failure = max(failures, key=lambda alert: alert.timestamp, default=None)
    late = last_alert(pool, catalog.VM_BACKUP_OVERDUE, pool.record.uuid, schedule)
    return Reason(
        state,
        _backup_advice(pool, uuid, schedule, failure),
        alert_selector(failure),
        related=(*alert_selector(late), _schedule_change(schedule)),
        topic=Topic.BACKUP,
        short_state=f"Last backup{suffix}" if created else "",
        short_state_time=created,
    )


def _schedule_change(schedule: str) -> EventSelector:
    """Return a selector for the event that last set a backup schedule.

    The event refers to no object, and omits the name if it is empty, so it is matched by its text.
    """
    return EventSelector(
        "BackupScheduleSet", "", f'"name":"{schedule}"' if schedule else '{"schedule"'
    )


def _backup_advice(pool: Pool, uuid: str, name: str, failure: Alert | None) -> str:
    """Return advice on the next backup of the VM `uuid` under the schedule `name`.

    `failure` is the latest alert about a failed attempt since the last backup, if any.
    """
    schedule = settings_of(pool.record, name)
    vm = pool.vm_of_uuid(uuid)
    backup_tasks = pool.in_flight(BackupJobRecord).values()
    runs = [
        task for task in backup_tasks if (task.schedule, task.action) == (name, BackupAction.RUN)
    ]
    if vm is None:
        return "The VM has been deleted, so it gets no further backups."
    if any(not task.vms or uuid in task.vms for task in runs):
        return (
            "A backup is running, and its task shows the progress. If it makes no progress, "
            "check that vmpool-machine is running on the leader's machine."
        )
    if failure is not None:
        return (
            f"The last attempt failed: {failure.body.rstrip('.')}. Fix the cause, and then "
            "back up the VM manually."
        )
    if schedule is None or not is_in_backup_schedule(schedule, vm):
        return "The schedule does not include this VM. Back it up manually, or change the schedule."
    when = f"at {schedule.time} {schedule.time_zone}" if schedule.time else "on demand"
    if schedule.time and schedule.every_hours < HOURS_PER_DAY:
        when = "within the next few hours"
    if schedule.time and schedule.days:
        times = when if schedule.every_hours == HOURS_PER_DAY else "at the schedule's times"
        when = f"on {schedule.days.replace(',', ' or ')} {times}"
    return f"The next backup runs {when}."


def _vm_advice(pool: Pool, vm: Vm) -> str:
    """Return the advice text for a VM in `vmpool why`.

    For a halted VM, it gives the status of a pending restart, identifies a replica, or states
    whether the VM can start and which hosts cannot run it. For any other VM, it explains why other
    hosts could not run the VM, and is "" if all could. For a protected VM whose host has lost its
    storage, it states when the VM is restarted, or why it is not.
    """
    if is_protected(vm) and lost_srs(pool, vm):
        return cause_of(pool, vm, datetime_from_us(pool.time_us)).text
    if vm.power_state is not PowerState.HALTED:
        return _other_host_obstacles(pool, vm)
    if (restart := pool.restarts.get(vm.ref)) is not None:
        return _restart_status(pool, vm, restart)
    if source := source_of(vm):
        return f"This is a replica of a VM in pool {source}. To run it here, perform a failover."
    hosts = [*pool.hosts.values()]
    obstacles = boot_obstacles(pool, vm, hosts)
    if len(obstacles) == len(hosts) > 0:
        return f"No host can run it now: {join_truncated(obstacles, LISTED_HOSTS_MAX)}."
    exceptions = (
        f", but not on every host: {join_truncated(obstacles, LISTED_HOSTS_MAX)}"
        if obstacles
        else ""
    )
    return f"{describe_disk_loss(vm)}." if vm.lost_disks else f"It can be started{exceptions}."


def _restart_status(pool: Pool, vm: Vm, restart: Restart) -> str:
    if restart.is_abandoned:
        return "All restart attempts have failed. Remove the cause, and then start the VM."
    if error := restart_error(vm):
        return f"The pool does not restart it, because its start is refused with {error.code}."
    if restart.is_held_back:
        return f"Its restart is held back: {HELD_BACK_TEXT}."
    if restart.is_locked:
        return f"Its restart is {restart.lock_wait}, and is retried every few seconds."
    cause = cause_of(pool, vm, datetime_from_us(pool.time_us)) if is_protected(vm) else UNKNOWN
    detail = f" {cause.text}" + (
        f" These VMs are not ready: {cause.awaited}." if cause.awaited else ""
    )
    return "High availability will restart it." + ("" if cause is UNKNOWN else detail)


def _other_host_obstacles(pool: Pool, vm: Vm) -> str:
    """Return a sentence on why other hosts could not run the VM now, or "" if all could."""
    others = [host for host in pool.hosts.values() if host.ref != vm.resident_on]
    obstacles = boot_obstacles(pool, vm, others)
    return (
        f"It cannot run on these other hosts now: {join_truncated(obstacles, LISTED_HOSTS_MAX)}."
        if obstacles
        else ""
    )


def _disk_reasons(pool: Pool, vdi: Vdi) -> Iterator[Reason]:
    name = vdi.config.name_label or vdi.location
    if rollback_error(pool, vdi):
        advice = "Bring the current storage back, or run `vmpool sr accept-rollback SR`."
        causes = last_events(vdi.config.SR, "SrRollbackDetected")
        yield Reason(f"the SR of {name} was replaced by an older copy", advice, causes)
    elif vdi.is_unverified:
        advice = "Run `vmpool pool restore-report` for the required action."
        yield Reason(f"{name} has not been verified since the pool was restored", advice, ())
    elif vdi.missing:
        advice = (
            "Restore its file, and then scan the SR. If an import was interrupted, repeat "
            "the import."
        )
        yield Reason(
            f"{name} is missing", advice, last_events(vdi.ref, "VdiMeasured", "VdiCreated")
        )
    if vdi.config.read_only:
        advice = "VMs cannot write to ISO files or to disks that are set to read-only."
        causes = (last_field_change(vdi.ref, "read_only"), *last_events(vdi.ref, "VdiCreated"))
        yield Reason(f"{name} is read-only", advice, causes)
    for ref in pool.linked_refs("VDI.VBDs", vdi.ref):
        vbd = pool.vbds[VbdRef(ref)]
        if vbd.config.mode is VbdMode.RO and vbd.config.type is VbdType.DISK:
            vm = pool.vms[vbd.config.VM].config.name_label
            advice = "To make it writable, detach it from the VM and attach it again."
            yield Reason(f"{name} is read-only for {vm}", advice, last_events(ref, "VbdCreated"))
