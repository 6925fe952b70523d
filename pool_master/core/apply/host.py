"""Applies events about hosts, and the events that set a field of an object of any class."""

from datetime import timedelta
from typing import Any, Final

from pool_master.core.apply.applies import applies
from pool_master.core.apply.control_domain import (
    add_control_domain,
    drop_control_domain,
    update_control_domain,
)
from pool_master.core.apply.lost_disks import refresh_users_of_srs
from pool_master.core.apply.operation_task import move_task
from pool_master.core.apply.pci import without_withdrawn_claims
from pool_master.core.apply.pool import update_master_host
from pool_master.core.apply.sr_access import (
    forget_host_access,
    reset_access_since,
    reset_working_access,
)
from pool_master.core.apply.storage_operation import schedule_scans_for_dead_host
from pool_master.core.apply.usb import forget_usb_devices, sync_usb_devices
from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import (
    FencingExemptionsChanged,
    HostAdmitted,
    HostBecameUnreachable,
    HostDeathConfirmed,
    HostResponsive,
    HostUnresponsive,
    HostWatchdogChanged,
)
from pool_master.core.rules.host_conditions import (
    Effect,
    conditions_of,
    effect_of,
)
from pool_master.core.rules.networks.link_conditions import conditions_after_outage
from pool_master.core.rules.scheduling.affinity import preferred_hosts
from pool_master.core.rules.storage.deletion_protection import (
    touched_by_protection,
    touched_if_protected,
    vm_protection_error,
)
from pool_master.core.rules.storage.disks import vbds_of_vm
from pool_master.core.rules.storage.sr_access import storage_losses
from pool_master.core.schema.datamodel import EMPTY_MAP
from pool_master.core.schema.fields import stored_value
from pool_master.core.state.host import Host, HostCpu, HostMetrics, RecordedCondition
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.storage import Vbd
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.hardware.host_conditions import Failure
from shared.protocol.codec import EPOCH, datetime_from_us
from shared.protocol.fields import matching_fields, struct_from
from shared.settings.definitions import VM_BALANCE
from shared.xenapi.enums import SnapshotState
from shared.xenapi.refs import (
    NULL_HOST,
    HostCpuRef,
    HostMetricsRef,
    HostRef,
    PbdRef,
    derive,
    derive_ref,
)
from shared.xenapi.virtual_hardware import EFI_VARIABLES

# The number of former command journals that are remembered per host. Reports from them can only be
# redeliveries.
PAST_JOURNALS_MAX = 16
# The number of removed hosts that are remembered. If such a host requests a lease, it is ordered to
# stop its guests.
FORGOTTEN_HOSTS_MAX = 1_000
# Keys of host.other_config from which clients compute the uptime of the host and its agent.
BOOT_TIME: Final = "boot_time"
AGENT_START_TIME: Final = "agent_start_time"
# For this long after a host is enabled again, its evacuated guests return as soon as they can.
RETURN_WINDOW_US: Final = 3_600_000_000
# Hosts report the beginning or the end of a common outage within this time of each other.
CONDITIONS_SETTLE_DELAY: Final = timedelta(seconds=30)
# The maximum number of host_cpu objects per host.
CPUS_MAX = 4_096


@applies
def _(pool: Pool, event: ev.HostJoined, _recorded: ev.RecordedEvent) -> Touched:
    metrics = HostMetrics(
        ref=HostMetricsRef(derive_ref(event.uuid, "host_metrics")),
        host=event.host,
        uuid=derive(event.uuid, "host_metrics"),
    )
    touched_metrics = pool.put(metrics)
    host = Host(
        ref=event.host,
        uuid=event.uuid,
        name_label=event.name_label,
        hostname=event.hostname,
        address=event.address,
        metrics=metrics.ref,
        lost_count=_pop_lost_count(pool, event.uuid),
    )
    touched = pool.put(host) + touched_metrics + add_control_domain(pool, host)
    return [*touched, ("pool", pool.record.ref), *update_master_host(pool)]


@applies
def _(pool: Pool, event: ev.HostForgotten, _recorded: ev.RecordedEvent, gone: Host) -> Touched:
    touched = forget_usb_devices(pool, gone.ref)
    srs = [pool.pbds[PbdRef(ref)].SR for ref in pool.linked_refs("host.PBDs", gone.ref)]
    touched += pool.drop("host", gone.ref) + drop_control_domain(pool, gone.ref)
    touched += refresh_users_of_srs(pool, srs)
    pool.residents.pop(gone.ref, None)
    mark_host_confirmed(pool, gone.ref)
    forget_host_access(pool, gone.ref)
    for stale in list(pool.stale_domains.values()):
        if stale.host == gone.ref:
            del pool.stale_domains[stale.key]
    if task := pool.ejection_of(gone.uuid):  # The ejection continues.
        touched += move_task(pool, task, NULL_HOST)
    if gone.has_been_live:
        _remember_removed_host(pool, gone)
    return [*touched, ("pool", pool.record.ref), *update_master_host(pool)]


@applies
def _(
    pool: Pool, event: ev.HostEnabled | ev.HostDisabled, recorded: ev.RecordedEvent, host: Host
) -> Touched:
    is_enabled = isinstance(event, ev.HostEnabled)
    until_boot = isinstance(event, ev.HostDisabled) and event.until_boot
    disabled = with_changes(host, enabled=is_enabled, is_disabled_until_boot=until_boot)
    failback_until = datetime_from_us(recorded.time_us + RETURN_WINDOW_US)
    return pool.put(
        with_changes(disabled, healthy_since_us=recorded.time_us, failback_until=failback_until)
    )


def _set_cpu_count(pool: Pool, host: HostRef, count: int) -> Touched:
    """Create or delete host_cpu records so that the host has `count`, at most CPUS_MAX.

    All of the host's CPUs are returned as touched, including deleted ones, because they all show
    the host's `cpu_info`.
    """
    known = pool.linked_refs("host.host_CPUs", host)
    touched: Touched = [("host_cpu", ref) for ref in known]
    for ref in known[count:]:
        pool.drop("host_cpu", ref)
    for number in range(len(known), min(count, CPUS_MAX)):
        purpose = f"host_cpu/{number}"
        cpu = HostCpu(
            ref=HostCpuRef(derive_ref(host, purpose)),
            uuid=derive(host, purpose),
            host=host,
            number=number,
        )
        touched += pool.put(cpu)
    return touched


def _remember_removed_host(pool: Pool, removed: Host) -> None:
    """Retain a removed host's `lost_count`, in case it requests a lease or joins again.

    Above FORGOTTEN_HOSTS_MAX, the oldest entries are dropped.
    """
    record = pool.record
    known = [*record.forgotten_hosts.items(), (removed.uuid, removed.lost_count)]
    pool.put(with_changes(record, forgotten_hosts=dict(known[-FORGOTTEN_HOSTS_MAX:])))


def _pop_lost_count(pool: Pool, uuid: str) -> int:
    """Remove a joining host from the removed hosts, and return its former `lost_count`, or 0."""
    record = pool.record
    if uuid not in record.forgotten_hosts:
        return 0
    others = {other: count for other, count in record.forgotten_hosts.items() if other != uuid}
    pool.put(with_changes(record, forgotten_hosts=others))
    return record.forgotten_hosts[uuid]


@applies
def _(
    pool: Pool, event: ev.HostReportsRecorded, _recorded: ev.RecordedEvent, host: Host
) -> Touched:
    pool.put(with_changes(host, journal=event.journal, report_sequence=event.sequence))
    return []


@applies
def _(pool: Pool, event: ev.HostAgentStarted, recorded: ev.RecordedEvent, host: Host) -> Touched:
    is_same = event.journal == host.journal
    is_other = not is_same and host.journal != ""
    past = (*host.past_journals, host.journal) if is_other else host.past_journals
    started = with_changes(
        host,
        journal=event.journal,
        past_journals=past[-PAST_JOURNALS_MAX:],
        epoch=event.epoch,
        report_sequence=host.report_sequence if is_same else 0,
        other_config=host.other_config
        | {AGENT_START_TIME: _xenserver_time(recorded.time_us // 1_000_000)},
    )
    return pool.put(started)


def _xenserver_time(time_s: int) -> str:
    """Format a UNIX time as XenServer does in other_config, with a trailing decimal point."""
    return f"{time_s}."


@applies
def _(
    pool: Pool, event: ev.HostFreeMemoryReported, recorded: ev.RecordedEvent, host: Host
) -> Touched:
    metrics, now = pool.host_metrics[host.metrics], datetime_from_us(recorded.time_us)
    return pool.put(with_changes(metrics, memory_free=event.memory_free, last_updated=now))


@applies
def _(
    pool: Pool, event: ev.HostPropertiesChanged, recorded: ev.RecordedEvent, host: Host
) -> Touched:
    has_same_cpus = (event.cpu_count, event.cpu_info) == (
        pool.host_metrics[host.metrics].cpu_count,
        host.cpu_info,
    )
    cpus: Touched = [] if has_same_cpus else [("pool", pool.record.ref)]
    cpus += [] if has_same_cpus else _set_cpu_count(pool, host.ref, event.cpu_count)
    memory_used = event.memory_total - event.memory_free
    cpus += update_control_domain(pool, host.ref, event.cpu_count, memory_used)
    booted = {BOOT_TIME: _xenserver_time(event.boot_time_s)} if event.boot_time_s else {}
    described = with_changes(
        host, **matching_fields(Host, event), other_config=host.other_config | booted
    )
    if pool.is_reachable(host.ref) and event.boot_id != host.boot_id:
        described = with_changes(
            described, pending_power_action=None
        )  # It rebooted before its lease expired.
    metrics = with_changes(
        pool.host_metrics[host.metrics],
        memory_total=event.memory_total,
        memory_free=event.memory_free,
        cpu_count=event.cpu_count,
        last_updated=datetime_from_us(recorded.time_us),
    )
    # The allowed operations of the host's VMs depend on `can_migrate`.
    is_same = host.can_migrate == described.can_migrate
    vms = [] if is_same else [("VM", ref) for ref in pool.residents_of(host.ref)]
    touched = pool.put(described) + pool.put(metrics)
    if event.address != host.address:
        touched += _pifs_of(pool, host.ref)
    if event.usb_devices != host.usb_devices:
        touched += sync_usb_devices(pool, host.ref, event.usb_devices)
    return [*touched, *cpus, *vms, *update_master_host(pool)]


def _pifs_of(pool: Pool, host: str) -> Touched:
    """Return the host's PIFs as touched, because `PIF.management` depends on its address."""
    return [("PIF", ref) for ref in pool.linked_refs("host.PIFs", host)]


@applies
def _(
    pool: Pool,
    event: ev.HostBecameLive | ev.HostDeclaredDead | HostBecameUnreachable,
    recorded: ev.RecordedEvent,
    host: Host,
) -> Touched:
    """Record that a host is live, declared dead, or unreachable with guests that may still run.

    `HostDeclaredDead` also raises the host epoch, schedules SR scans, and ends a restored pool's
    wait for the host.
    """
    survivors = event.survivors if isinstance(event, ev.HostDeclaredDead) else ()
    # A host that is declared dead with all its guests may not keep any of them running. If one
    # still runs, the host must stop it.
    is_dead = isinstance(event, ev.HostDeclaredDead) and not survivors
    is_live, now = isinstance(event, ev.HostBecameLive), datetime_from_us(recorded.time_us)
    metrics = pool.host_metrics[host.metrics]
    seen = with_changes(
        host,
        is_unreachable=bool(survivors)
        or (isinstance(event, HostBecameUnreachable) and (metrics.live or host.is_unreachable)),
        is_unresponsive=False,
        is_silent_since_restore=isinstance(event, HostBecameUnreachable)
        and host.ref in pool.unconfirmed_hosts,
        reported_conditions=conditions_after_outage(pool, host)
        if isinstance(event, ev.HostDeclaredDead)
        else host.reported_conditions,
        survivors=survivors,
        is_fencing_requested=host.is_fencing_requested
        and not isinstance(event, ev.HostDeclaredDead),
        unbound=() if is_dead else host.unbound,
        lost_count=host.lost_count
        + (1 + event.epochs_skipped if isinstance(event, ev.HostDeclaredDead) else 0),
        has_been_live=host.has_been_live or is_live,
        healthy_since_us=recorded.time_us,
        presumed_dead_at=now
        if isinstance(event, ev.HostDeclaredDead) and not host.has_planned_stop
        else EPOCH,
        pending_power_action=None if is_live else host.pending_power_action,
    )
    touched = pool.put(seen) + pool.put(with_changes(metrics, live=is_live, last_updated=now))
    reset_working_access(pool, host.ref, recorded)
    if isinstance(event, ev.HostDeclaredDead):
        schedule_scans_for_dead_host(pool, host.ref, now)
        touched += mark_host_confirmed(pool, host.ref)
    return [*touched, *touched_by_liveness(pool, host.ref), *update_master_host(pool)]


@applies
def _(
    pool: Pool, event: HostUnresponsive | HostResponsive, recorded: ev.RecordedEvent, host: Host
) -> Touched:
    reset_working_access(pool, host.ref, recorded)
    return pool.put(with_changes(host, is_unresponsive=isinstance(event, HostUnresponsive)))


@applies
def _(pool: Pool, event: ev.HostConditionBegan, recorded: ev.RecordedEvent, host: Host) -> Touched:
    conditions, key = (
        {x.key: x for x in host.reported_conditions},
        (event.dependency, event.subject),
    )
    known = conditions.get(key)
    continues = known and {known.failure, event.failure} <= {Failure.HANGS, Failure.FAILS}
    since_us = known.since_us if known and continues else recorded.time_us
    conditions[key] = struct_from(RecordedCondition, event, since_us=since_us)
    return _put_conditions(pool, host, tuple(conditions.values()), recorded)


@applies
def _(pool: Pool, event: ev.HostConditionEnded, recorded: ev.RecordedEvent, host: Host) -> Touched:
    others = (x for x in host.reported_conditions if x.key != (event.dependency, event.subject))
    touched = _put_conditions(pool, host, tuple(others), recorded)
    # A plug may have failed because of the condition, so its retry does not wait for the backoff.
    now = datetime_from_us(recorded.time_us)
    for pbd in [pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("host.PBDs", host.ref)]:
        if pbd.plug_due > now:
            touched += pool.put(with_changes(pbd, plug_due=now))
    return touched


def _put_conditions(
    pool: Pool, host: Host, conditions: tuple[RecordedCondition, ...], recorded: ev.RecordedEvent
) -> Touched:
    """Replace a host's reported conditions, and let a change that affects the failover plan settle.

    An equally long time follows each delay, so that a flapping host cannot hide a change of the plan.
    """
    before, after = (
        [x.key for x in each if effect_of(x) is Effect.BLOCKED]
        for each in (host.reported_conditions, conditions)
    )
    now = datetime_from_us(recorded.time_us)
    if before != after and now >= pool.record.conditions_settle_at + CONDITIONS_SETTLE_DELAY:
        pool.put(with_changes(pool.record, conditions_settle_at=now + CONDITIONS_SETTLE_DELAY))
    lost = {x.subject for x in storage_losses(pool, host.ref)}
    touched = pool.put(with_changes(host, reported_conditions=conditions))
    changed = lost ^ {x.subject for x in storage_losses(pool, host.ref)}
    reset_access_since(pool, host.ref, recorded, sr_uuids=changed)
    return touched


def mark_host_confirmed(pool: Pool, host: HostRef) -> Touched:
    """Remove a host from those whose report a restored pool is waiting for."""
    if host not in pool.unconfirmed_hosts:
        return []
    others = tuple(other for other in pool.unconfirmed_hosts if other != host)
    return pool.put(with_changes(pool.record, unconfirmed_hosts=others))


def touched_by_liveness(pool: Pool, host: HostRef) -> Touched:
    """Return the objects whose allowed operations depend on whether the host is live.

    These are the host's SRs, its VMs, and their VIFs and VBDs.
    """
    touched: Touched = [
        ("SR", pool.pbds[PbdRef(pbd)].SR) for pbd in pool.linked_refs("host.PBDs", host)
    ]
    for vm in pool.residents_of(host):
        touched.append(("VM", vm))
        touched += [("VIF", vif) for vif in pool.linked_refs("VM.VIFs", vm)]
        touched += [("VBD", vbd) for vbd in pool.linked_refs("VM.VBDs", vm)]
    return touched


@applies
def _(
    pool: Pool, _event: ev.HostFencingRequested, _recorded: ev.RecordedEvent, host: Host
) -> Touched:
    return pool.put(with_changes(host, is_fencing_requested=True))


@applies
def _(pool: Pool, event: HostDeathConfirmed, _recorded: ev.RecordedEvent, host: Host) -> Touched:
    pool.put(with_changes(host, presumed_dead_at=EPOCH))
    return []


@applies
def _(
    pool: Pool, event: FencingExemptionsChanged, _recorded: ev.RecordedEvent, host: Host
) -> Touched:
    kept = (vm for vm in host.unbound if vm not in event.removed)
    pool.put(with_changes(host, unbound=tuple(dict.fromkeys((*kept, *event.added)))))
    return []


@applies
def _(pool: Pool, event: HostAdmitted, _recorded: ev.RecordedEvent, host: Host) -> Touched:
    pool.put(with_changes(host, is_provisional=event.is_provisional))
    return []


@applies
def _(pool: Pool, event: HostWatchdogChanged, _recorded: ev.RecordedEvent, host: Host) -> Touched:
    return pool.put(with_changes(host, has_watchdog=event.has_watchdog))


@applies
def _(
    pool: Pool, event: ev.FieldSet | ev.MapKeySet | ev.MapKeyRemoved, recorded: ev.RecordedEvent
) -> Touched:
    """Set a field, or set or remove a key of a map field; do nothing if the object is gone.

    State that depends on the field is updated too. For example, a new host preference clears a
    VM's `chosen_host`, and a template that becomes a VM gets its install time.
    """
    record = pool.tables[event.object_class].get(event.ref)
    if record is None:
        return []
    config = getattr(record, "config", None)
    is_config = config is not None and event.field in config.__struct_fields__
    holder: Any = config if is_config else record
    value: Any
    match event:
        case ev.FieldSet():
            value = stored_value(type(holder), event.field, event.value)
        case ev.MapKeySet():
            held = {**getattr(holder, event.field), event.key: event.value}
            value = stored_value(type(holder), event.field, held)
        case ev.MapKeyRemoved():
            old = getattr(holder, event.field)
            value = {key: kept for key, kept in old.items() if key != event.key} or EMPTY_MAP
    new = with_changes(holder, **{event.field: value})
    record_now = with_changes(record, config=new) if is_config else new
    if isinstance(record, Vm) and _is_new_preference(pool, record, record_now, event.field):
        record_now = with_changes(record_now, chosen_host=NULL_HOST)
    if isinstance(record, Vm) and _is_taken_over(record, record_now):
        record_now = with_changes(record_now, working_snapshot=None)
    if isinstance(record, Vm) and record.catalog_checksum and not record_now.config.is_a_template:
        # A guest may now change the disk.
        record_now = with_changes(record_now, catalog_image="", catalog_checksum="")
    if isinstance(record, Vm):
        record_now = _without_outdated_state(record, record_now, event)
    touched = pool.put(record_now)
    if event.object_class in {"SR", "network"} and event.field == "name_label":
        # The texts of conditions contain these names.
        touched += [("host", ref) for ref in pool.hosts if conditions_of(pool, ref)]
    if (event.object_class, event.field) == ("host", "address"):
        touched += _pifs_of(pool, event.ref)
    if isinstance(record, Vm) and event.field == "is_a_template" and not value:
        touched += _record_install_time(pool, record, recorded)
    return touched + _touched_by_protection_change(pool, record, record_now)


def _without_outdated_state(old: Vm, vm: Vm, edit: ev.Event) -> Vm:
    """Return an edited VM without the PCI claims and unreported UEFI variables that the edit ends."""
    if isinstance(edit, ev.FieldSet) and edit.field == "NVRAM":
        before, after = old.config.NVRAM, vm.config.NVRAM
        is_reset = before == after and EFI_VARIABLES not in after  # The log had no variables yet.
        if is_reset or before.get(EFI_VARIABLES) != after.get(EFI_VARIABLES):
            vm = with_changes(vm, unreported_incarnation=0)
    return without_withdrawn_claims(vm) if vm.last_pci_claims else vm


def _touched_by_protection_change(pool: Pool, before: object, after: object) -> Touched:
    """Return the objects whose allowed operations change if a VM gains or loses protected disks."""
    if isinstance(before, Vm) and isinstance(after, Vm):
        is_changed = bool(vm_protection_error(before)) != bool(vm_protection_error(after))
        return touched_by_protection(pool, vbds_of_vm(pool, after.ref)) if is_changed else []
    return touched_if_protected(pool, after) if isinstance(after, Vbd) else []


def _is_taken_over(before: Vm, after: Vm) -> bool:
    """Return whether an edit renames a working snapshot, which no job then uses or deletes.

    A deletion that has begun is neither stopped nor hidden.
    """
    working = before.working_snapshot
    if working is None or working.state is SnapshotState.DELETING:
        return False
    return after.config.name_label != before.config.name_label


def _is_new_preference(pool: Pool, before: Vm, after: Vm, field: str) -> bool:
    """Return whether an edit of `field` changes where the VM should run.

    That is the case for a new affinity, other preferred hosts, and the new setting `balance=on`.
    Each overrides the host that a user chose earlier for a start or migration.
    """
    if field == "other_config":
        old, new = (vm.config.other_config.get(VM_BALANCE.key) for vm in (before, after))
        return old != new == "on" or preferred_hosts(pool, before) != preferred_hosts(pool, after)
    return field == "affinity"


def _record_install_time(pool: Pool, vm: Vm, recorded: ev.RecordedEvent) -> Touched:
    """Record the install time of a VM that was a template until now."""
    metrics = pool.vm_metrics.get(vm.metrics)
    if metrics is None:
        return []
    return pool.put(with_changes(metrics, install_time=datetime_from_us(recorded.time_us)))
