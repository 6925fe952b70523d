"""Resolves the active alerts whose object is gone, or whose problem the pool's state no longer has.

Each function in `HAS_ENDED` implements the `until` of a catalog entry. It reads only the current
state, so the result does not depend on which event ended the problem, or under which leader. A
problem that the state does not show is resolved by the code that raises its alert
(docs/design/monitoring.md#alerts).

Safety: a function returns True only if the code that raises the alert would not raise it now. A
problem that returns is reported again, because only an active alert suppresses a repetition.
Clients can create alerts with any object and `about`, so the functions assume nothing about them.

The controller runs every two seconds, and sends no notification. Alerts about damaged backups
outlive their object.
"""

from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Final

from pool_master.core.apply.backup import vm_backup_ref
from pool_master.core.apply.condition_alerts import AlertKey, reported_in
from pool_master.core.ha.planner import ALIVE, RESTART
from pool_master.core.log.context import Context
from pool_master.core.log.events import Event
from pool_master.core.protection.status import active_replications, destination_pool
from pool_master.core.rules.access.replicator import source_of
from pool_master.core.rules.alerts import ACTIVE_ALERTS, has_object, resolve
from pool_master.core.rules.hung_guests import is_hung
from pool_master.core.rules.networks.pifs import bridge_mtus
from pool_master.core.rules.replica_queries import is_replica, replica_reserve_error
from pool_master.core.rules.scheduling.dependencies import is_running, is_vm_ready
from pool_master.core.rules.storage.sr_access import access_of
from pool_master.core.state.alert import Alert
from pool_master.core.state.derived import vms_where
from pool_master.core.state.host import Host, is_emulating
from pool_master.core.state.pool import Pool, stale_key
from pool_master.core.state.schedule import VMSS_VMS_LINK
from pool_master.core.state.sr_access import KeyState
from pool_master.core.state.storage import Pbd, Sr, Vdi
from pool_master.core.state.vm import Vm
from pool_master.core.vm.working_snapshots import is_in_backup_schedule
from shared.alerts import catalog
from shared.alerts.alert_type import AlertType
from shared.hardware.host_facts import AcceleratorReason, Virtualization
from shared.limits.names import is_uuid
from shared.protocol.codec import EPOCH
from shared.protocol.package_versions import version_key
from shared.xenapi.enums import MessageClass, PowerState
from shared.xenapi.refs import NetworkRef, PbdRef, PifRef, SrRef, VdiRef, VmRef, VmssRef

# The pool cannot see the end of a problem with backups that no schedule makes. The alert stays
# active for this long, so that it is not overlooked.
UNSCHEDULED_BACKUP_PERIOD: Final = timedelta(days=1)

HasEnded = Callable[[Pool, Alert, datetime], bool]


def decide_resolved_alerts(pool: Pool, context: Context) -> list[Event]:
    """Return the event that resolves the active alerts whose problem has ended, if there are any."""
    active = ACTIVE_ALERTS.find(pool)
    return resolve(alert for alert in active if _has_ended(pool, alert, context.now))


def _has_ended(pool: Pool, alert: Alert, now: datetime) -> bool:
    alert_type = catalog.ALERT_TYPES.get(alert.name)
    outlives_object = alert_type is not None and alert_type.outlives_object
    if not (outlives_object or has_object(pool, alert.cls, alert.obj_uuid)):
        return True
    has_ended = HAS_ENDED.get(alert_type) if alert_type else None
    return has_ended is not None and has_ended(pool, alert, now)


def _of_pool(has_ended: Callable[[Pool], bool]) -> HasEnded:
    return lambda pool, _alert, _now: has_ended(pool)


def _of_host(has_ended: Callable[[Pool, Host, str], bool]) -> HasEnded:
    """Adapt a function of the alert's host and its `about` field."""
    return lambda pool, alert, _now: (
        (host := pool.host_of_uuid(alert.obj_uuid)) is not None
        and has_ended(pool, host, alert.about)
    )


def _of_vm(has_ended: Callable[[Pool, Vm, Alert], bool]) -> HasEnded:
    return lambda pool, alert, _now: (
        (vm := pool.vm_of_uuid(alert.obj_uuid)) is not None and has_ended(pool, vm, alert)
    )


def _of_sr(has_ended: Callable[[Pool, Sr], bool]) -> HasEnded:
    return lambda pool, alert, _now: (
        (sr := pool.srs.get(SrRef(pool.uuids.get(("SR", alert.obj_uuid), "")))) is not None
        and has_ended(pool, sr)
    )


def _of_image(has_ended: Callable[[Vdi], bool]) -> HasEnded:
    """Adapt a function of the image that `about` names. The problem also ends with the image."""
    return lambda pool, alert, _now: (
        (vdi := pool.vdis.get(VdiRef(pool.uuids.get(("VDI", alert.about), "")))) is None
        or has_ended(vdi)
    )


# --- hosts and masters


def _has_full_plan(pool: Pool) -> bool:
    record = pool.record
    return not record.ha_enabled or record.ha_plan_exists_for >= record.ha_host_failures_to_tolerate


def _is_condition_over(pool: Pool, alert: Alert, _now: datetime) -> bool:
    key = AlertKey(catalog.ALERT_TYPES[alert.name], alert.cls, alert.obj_uuid, alert.about)
    return not any(reported_in(pool, key))


def _has_kvm(_pool: Pool, host: Host, _about: str) -> bool:
    # A restarted agent assumes KVM until its probe has a result.
    is_assumed = Virtualization.from_map(host.virtualization).reason == AcceleratorReason.UNVERIFIED
    return not (is_assumed or is_emulating(host.software_version))


def _is_domain_removed(pool: Pool, host: Host, about: str) -> bool:
    vm_uuid, _, incarnation = about.partition(".")
    return stale_key(host.ref, vm_uuid, incarnation) not in host.unremoved_domains


def _has_machine_left(pool: Pool, alert: Alert, _now: datetime) -> bool:
    # The pool has no list of machines if they did not join with tokens.
    names = [machine["name"] for machine in pool.record.machines.values()]
    return bool(names) and alert.about not in names


def _is_clock_unlisted(pool: Pool, alert: Alert, _now: datetime) -> bool:
    comparison = pool.record.clock.comparison
    return not comparison.is_disputed and alert.about not in comparison.offsets_s


def _is_installed(pool: Pool, alert: Alert, _now: datetime) -> bool:
    versions = [version_key(x.software_version.get("vmpool", "")) for x in pool.hosts.values()]
    return bool(versions) and min(versions) >= version_key(alert.about)


# --- storage and networks


def _pbds(pool: Pool, host: Host, sr_uuid: str = "") -> list[Pbd]:
    pbds = (pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("host.PBDs", host.ref))
    return [pbd for pbd in pbds if sr_uuid in {"", pool.srs[pbd.SR].uuid}]


def _is_lun_disconnected(pool: Pool, host: Host, sr_uuid: str) -> bool:
    # A single path may vanish from the list, so only MULTIPATH_RESTORED tells that it is back.
    return not any(pbd.currently_attached for pbd in _pbds(pool, host, sr_uuid))


def _is_sr_plugged(pool: Pool, host: Host, about: str) -> bool:
    if is_uuid(about):
        return all(pbd.currently_attached for pbd in _pbds(pool, host, about))
    # An SR that the pool could not create has only a name.
    return any(
        x.currently_attached and pool.srs[x.SR].name_label == about for x in _pbds(pool, host)
    )


def _is_heartbeat_back(pool: Pool, sr: Sr) -> bool:
    pbds = (pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("SR.PBDs", sr.ref))
    return sr.ref != pool.record.heartbeat_SR or all(pbd.currently_attached for pbd in pbds)


def _is_network_plugged(pool: Pool, host: Host, about: str) -> bool:
    pifs = (pool.pifs[PifRef(ref)] for ref in pool.linked_refs("host.PIFs", host.ref))
    return all(x.currently_attached for x in pifs if pool.networks[x.network].uuid == about)


def _has_one_mtu(pool: Pool, alert: Alert, _now: datetime) -> bool:
    network = NetworkRef(pool.uuids.get(("network", alert.about), ""))
    return len({*bridge_mtus(pool, network).values()}) <= 1


def _is_fencing_over(pool: Pool, host: Host, sr_uuid: str) -> bool:
    access = access_of(pool, sr_uuid, host.ref)
    if access is None or access.state is KeyState.VALID:
        return True
    # Without keys, the alert only asks for the confirmation that the host is off.
    return access.state is KeyState.FENCED and not access.key


# --- VMs


def _is_halted(_pool: Pool, vm: Vm, _alert: Alert) -> bool:
    return vm.power_state is PowerState.HALTED


def _is_back_or_unprotected(pool: Pool, vm: Vm, _alert: Alert) -> bool:
    is_protected = pool.record.ha_enabled and vm.config.ha_restart_priority == RESTART
    return vm.downtime is None and (vm.power_state in ALIVE or not is_protected)


def _has_vms_or_is_disabled(pool: Pool, alert: Alert, _now: datetime) -> bool:
    vmss = pool.snapshot_schedules.get(VmssRef(pool.uuids.get(("VMSS", alert.obj_uuid), "")))
    return not (vmss and vmss.config.enabled) or bool(pool.linked_refs(VMSS_VMS_LINK, vmss.ref))


def _has_later_snapshot(pool: Pool, alert: Alert, _now: datetime) -> bool:
    vmss = pool.snapshot_schedules.get(VmssRef(pool.uuids.get(("VMSS", alert.obj_uuid), "")))
    vm = pool.vm_of_uuid(alert.about)
    if vmss is None or vm is None or not vmss.config.enabled or vm.snapshot_schedule != vmss.ref:
        return True
    snapshots = (pool.vms[VmRef(ref)] for ref in pool.linked_refs("VM.snapshots", vm.ref))
    return any(x.taken_by == vmss.ref and x.snapshot_time > alert.timestamp for x in snapshots)


# --- replication and backups


def _needs_no_approval(pool: Pool, vm: Vm, alert: Alert) -> bool:
    replica = pool.vm_of_uuid(alert.about)
    return not _is_halted(pool, vm, alert) or replica is None or not is_replica(pool, replica)


def _accepts_replicas(pool: Pool, sr: Sr) -> bool:
    return replica_reserve_error(pool, sr.ref) is None or not vms_where(pool, source_of)


def _is_site_unused(pool: Pool, alert: Alert, _now: datetime) -> bool:
    replications = (
        x for vm in vms_where(pool, active_replications) for x in active_replications(vm)
    )
    return alert.about not in map(destination_pool, replications)


def _is_old(alert: Alert, now: datetime) -> bool:
    return now - alert.timestamp >= UNSCHEDULED_BACKUP_PERIOD


def _is_backup_unscheduled(pool: Pool, alert: Alert, now: datetime) -> bool:
    schedule = pool.record.schedules.get(alert.about)
    if schedule is None:
        # A manual backup has the same empty `about` as the unnamed schedule.
        return alert.about != "" or _is_old(alert, now)
    vm = pool.vm_of_uuid(alert.obj_uuid)
    is_excluded = vm is not None and not is_in_backup_schedule(schedule.settings, vm)
    return is_excluded and _is_old(alert, now)


def _is_damage_forgotten(pool: Pool, alert: Alert, now: datetime) -> bool:
    vm_uuid = alert.obj_uuid if alert.cls is MessageClass.VM else alert.about
    if pool.vm_of_uuid(vm_uuid) or not _is_old(alert, now):
        return False
    records = (pool.vm_backups.get(vm_backup_ref(vm_uuid, x)) for x in pool.record.schedules)
    return not any(point.damage for record in records if record for point in record.points)


def _is_schedule_removed(pool: Pool, alert: Alert, _now: datetime) -> bool:
    # The job that runs a schedule resolves its other alerts, because that needs a scan of all VMs.
    return alert.about not in pool.record.schedules


_HAS_WORKING_FENCE_DEVICE: Final = _of_host(lambda _pool, host, _: not host.failed_fence_device)

HAS_ENDED: Final[dict[AlertType, HasEnded]] = {
    catalog.HA_PROTECTED_VM_RESTART_FAILED: _of_vm(lambda pool, vm, _: is_running(pool, vm)),
    catalog.HA_PROTECTED_VM_DOWN: _of_vm(_is_back_or_unprotected),
    catalog.HA_RESTARTS_AWAIT_HOSTS: _of_pool(lambda pool: not pool.record.ha_awaited_hosts),
    catalog.HA_POOL_DROP_IN_PLAN_EXISTS_FOR: _of_pool(_has_full_plan),
    catalog.HA_POOL_OVERCOMMITTED: _of_pool(lambda pool: not pool.record.ha_overcommitted),
    catalog.HA_FORECAST_AT_RISK: _of_pool(lambda pool: not pool.record.forecast.summary.risks),
    catalog.HA_FORECAST_FAILED: _of_pool(lambda pool: not pool.record.forecast.failures),
    catalog.HA_PAUSED: _of_pool(lambda pool: pool.record.ha_paused_until == EPOCH),
    catalog.HA_PAUSE_EXPIRING: _of_pool(
        lambda pool: pool.record.ha_paused_until == EPOCH or not pool.record.is_pause_ending
    ),
    catalog.FENCE_DEVICE_FAILED: _HAS_WORKING_FENCE_DEVICE,
    catalog.FENCE_DEVICE_MISWIRED: _HAS_WORKING_FENCE_DEVICE,
    catalog.HOST_DEGRADED: _is_condition_over,
    catalog.HOST_DISK_FAILING: _is_condition_over,
    catalog.HOST_RESOURCE_LOW: _is_condition_over,
    catalog.SR_INACCESSIBLE: _is_condition_over,
    catalog.SR_SPACE_LOW: _is_condition_over,
    catalog.SR_SPACE_EXHAUSTED: _is_condition_over,
    catalog.NETWORK_DEGRADED: _is_condition_over,
    catalog.HOST_OUTDATED: _of_host(lambda _pool, host, _about: not host.is_outdated),
    catalog.HOST_WITHOUT_KVM: _of_host(_has_kvm),
    catalog.STALE_DOMAIN_REMOVAL_FAILED: _of_host(_is_domain_removed),
    catalog.POOL_RESTORED: _of_pool(lambda pool: not pool.unconfirmed_hosts),
    catalog.LOG_STORE_DAMAGED: _has_machine_left,
    catalog.LOG_STORE_UNSUPPORTED: _has_machine_left,
    catalog.MASTER_DISK_LOW: _has_machine_left,
    catalog.HOST_CLOCK_SKEW: _is_clock_unlisted,
    catalog.UPDATE_AVAILABLE: _is_installed,
    catalog.POOL_PATCH_STOPPED: _of_pool(lambda pool: "error" not in pool.record.software_update),
    catalog.MULTIPATH_PERIODIC_ALERT: _of_host(_is_lun_disconnected),
    catalog.PBD_PLUG_FAILED_ON_SERVER_START: lambda pool, alert, now: (
        _of_host(_is_sr_plugged)(pool, alert, now) or _of_sr(_is_heartbeat_back)(pool, alert, now)
    ),
    catalog.PIF_PLUG_FAILED: _of_host(_is_network_plugged),
    catalog.NETWORK_MTU_MISMATCH: _has_one_mtu,
    catalog.HOST_DRIFT_UNREPAIRED: _of_host(lambda pool, x, _: not pool.residents_of(x.ref)),
    catalog.DISK_MERGE_FAILED: _of_image(lambda image: image.merge_retry is None),
    catalog.DISK_CHAIN_TOO_DEEP: _of_image(lambda disk: not disk.is_deep),
    catalog.RESTORE_NEEDS_DECISION: _of_image(lambda disk: not disk.is_unverified),
    catalog.SR_OVERCOMMITTED: _of_sr(lambda _pool, sr: not sr.is_overcommitted),
    catalog.SR_HOST_FENCED: _of_host(_is_fencing_over),
    catalog.SR_WITHOUT_RESERVATIONS: _of_sr(lambda _pool, sr: not sr.lacks_reservations),
    catalog.CLEANUP_OVERDUE: _of_vm(_is_halted),
    catalog.VM_GUEST_AGENT_UNRESPONSIVE: _of_vm(_is_halted),
    catalog.VM_NOT_RESPONDING: _of_vm(lambda _pool, vm, _: not is_hung(vm)),
    catalog.VM_ASLEEP: _of_vm(
        lambda _pool, vm, _: (
            vm.power_state is not PowerState.RUNNING or vm.sleeping_incarnation != vm.incarnation
        )
    ),
    catalog.VM_DISK_ERROR: _of_vm(lambda _pool, vm, _: vm.power_state is not PowerState.PAUSED),
    catalog.VM_STORAGE_STALLED: _of_vm(
        lambda _pool, vm, alert: alert.domain != (vm.resident_on, vm.incarnation)
    ),
    catalog.VM_READINESS_TIMEOUT: _of_vm(
        lambda pool, vm, alert: _is_halted(pool, vm, alert) or is_vm_ready(pool, vm)
    ),
    catalog.VM_LIMITS_NOT_APPLIED: _of_vm(lambda _pool, vm, _: vm.pending_limits is None),
    catalog.VM_RESIZE_POSTPONED: _of_vm(lambda _pool, vm, _: not vm.pending_size),
    catalog.VMSS_SNAPSHOT_FAILED: _has_later_snapshot,
    catalog.VMSS_WITHOUT_VMS: _has_vms_or_is_disabled,
    catalog.VM_FAILOVER_NEEDS_APPROVAL: _of_vm(_needs_no_approval),
    catalog.SITE_REPLICAS_REFUSED: _of_sr(_accepts_replicas),
    catalog.SITE_CLOCK_SKEW: _is_site_unused,
    catalog.VM_BACKUP_FAILED: _is_backup_unscheduled,
    catalog.VM_BACKUP_SCHEDULE_EMPTY: _is_schedule_removed,
    catalog.VM_BACKUP_DAMAGED: _is_damage_forgotten,
    catalog.VM_BACKUP_SCRUB_OVERDUE: _is_schedule_removed,
    catalog.VM_BACKUP_TOO_SLOW: _is_schedule_removed,
    catalog.VM_BACKUP_SCRUB_TOO_SLOW: _is_schedule_removed,
    catalog.VM_SHUTDOWN: _of_vm(lambda pool, vm, alert: not _is_halted(pool, vm, alert)),
}
