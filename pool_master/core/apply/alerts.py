"""Derives alerts from other events, so that these alerts take no space in the event log.

shared/alerts declares the alerts, and alert_store.py stores them.

The functions in `ALERTS` see the pool as it was before the event. They return None if the event
causes no alert.
"""

import shlex
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, Final

from pool_master.core.apply.alert_store import AlertSpec, MaybeAlert
from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import (
    FenceDeviceFailed,
    HaPaused,
    HostBecameUnreachable,
    RestartStormProtectionChanged,
)
from pool_master.core.log.halt_causes import HaltCause
from pool_master.core.log.live_events import (
    VmFellAsleep,
    VmGuestAgentResponsive,
    VmGuestAgentUnresponsive,
    VmUnresponsive,
    VmWatchdogExpired,
)
from pool_master.core.log.storage_events import (
    PbdPathsChanged,
    PbdPlugScheduled,
    SrOvercommitChanged,
    VdiChainMeasured,
)
from pool_master.core.rules.alerts import ALERTS_BY_NAME, active_alert
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.rules.hung_guests import describe_hang_remedy
from pool_master.core.rules.names import sr_name
from pool_master.core.rules.storage.disks import LAYERS_MAX
from pool_master.core.rules.storage.merges import (
    disk_name,
    failure_text,
    retried_image,
)
from pool_master.core.rules.storage.pull_crash import describe_pull_crash
from pool_master.core.rules.vm_traits import Trait, operations_with
from pool_master.core.schema.units import format_size
from pool_master.core.state import arguments as args
from pool_master.core.state.host import is_emulating
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.host_replication import (
    CopyingReplication,
)
from pool_master.core.state.storage import Pbd, StorageOperationRecord, StorageTask, Vdi
from pool_master.core.state.task import DeviceOperation, Operation
from pool_master.core.state.vm import Vm
from shared.alerts import catalog
from shared.alerts.alert_type import NOTE, ROUTINE, AlertType
from shared.hardware.host_facts import Virtualization
from shared.protocol.codec import datetime_from_us
from shared.protocol.messages import VTPM_STATE
from shared.schedules.time_zones import format_time
from shared.xenapi.enums import MessageClass, PowerState, SnapshotPurpose
from shared.xenapi.errors import PifConfigurationError, SrBackendFailure, UnsafeImage
from shared.xenapi.refs import HostRef, PifRef, VmRef

# The maximum number of VM names in one list of an alert.
LISTED_VMS_MAX: Final = 25
_LOG_HINT: Final = ". `vmpool vm console VM --log` shows its last output"
# The `about` of a guest-caused alert whose name is also used for a user's operation.
GUEST: Final = "guest"
FAILED_LOGINS_THRESHOLD: Final = 10
_STOPPED: Final = "was stopped as requested, with no guests on it"
RESUMING: Final = frozenset(operations_with(Trait.RESTORES))


def _host_lost_alert(pool: Pool, event: ev.HostDeclaredDead) -> MaybeAlert:
    if not pool.may_run_guests(event.host):
        return None
    if _is_leaving(pool, event.host):
        return _host_alert(pool, event.host, catalog.HOST_STOPPED, "has left the pool")
    if event.survivors:
        stopped = [ref for ref in _guests(pool, event.host) if ref not in event.survivors]
        evidence = event.evidence + _describe_affected_vms(pool, stopped)
        return _unreachable_alert(pool, event.host, evidence, event.survivors)
    if pool.hosts[event.host].has_planned_stop:
        return _host_alert(pool, event.host, catalog.HOST_STOPPED, _STOPPED)
    affected = _describe_affected_vms(pool, _guests(pool, event.host))
    text = f"was declared dead: {event.evidence}{affected}"
    return _host_alert(pool, event.host, catalog.HA_HOST_FAILED, text)


def _describe_affected_vms(pool: Pool, vms: Sequence[VmRef]) -> str:
    """Return sentences that list which stopped VMs of a dead host HA restarts, and which stay down.

    The on-call operator needs this to decide whether to act. The text begins with ". ", and is
    empty without VMs.
    """
    starts, down = list[VmRef](), list[VmRef]()
    for ref in vms:
        is_restarted = pool.record.is_ha_active and pool.vms[ref].config.ha_restart_priority
        (starts if is_restarted else down).append(ref)
    text = ""
    if starts:
        text += (
            ". High availability restarts these VMs on other hosts, if possible: "
            f"{_vm_names(pool, starts)}"
        )
    if down:
        text += (
            ". These VMs stay down until the host returns or you start them on another host: "
            f"{_vm_names(pool, down)}"
        )
    return text


def _vm_names(pool: Pool, vms: Sequence[VmRef]) -> str:
    return join_truncated([pool.vms[ref].config.name_label for ref in vms], LISTED_VMS_MAX)


def _is_leaving(pool: Pool, host: HostRef) -> bool:
    """Return whether the host is being ejected from the pool and has no guests left."""
    return pool.ejection_of(pool.hosts[host].uuid) is not None and not _guests(pool, host)


def _guests(pool: Pool, host: HostRef) -> list[VmRef]:
    return [ref for ref in pool.residents_of(host) if not pool.vms[ref].is_control_domain]


def _host_silent_alert(pool: Pool, event: HostBecameUnreachable) -> MaybeAlert:
    if not pool.is_reachable(event.host):
        return None
    return _unreachable_alert(pool, event.host, event.evidence, _guests(pool, event.host))


def _unreachable_alert(
    pool: Pool, host: HostRef, evidence: str, vms: Sequence[VmRef]
) -> MaybeAlert:
    """Return the alert for an unreachable host, with advice on the `vms` that it may still run."""
    text, name = f"does not respond: {evidence}", pool.hosts[host].name_label
    existing = [ref for ref in vms if ref in pool.vms]
    if existing:
        text += (
            f". It may still run {_vm_names(pool, existing)}. To start them on another host, make sure "
            f"that the machine is powered off, then run `vmpool host declare-dead {shlex.quote(name)} --reason "
            "WHY`"
        )
    return _host_alert(pool, host, catalog.HA_HOST_FAILED, text)


def _host_alive_alert(pool: Pool, event: ev.HostBecameLive) -> MaybeAlert:
    host = pool.hosts.get(event.host)
    if host is None or pool.is_reachable(host.ref) or not host.has_been_live:
        return None
    if host.pending_power_action is not None:
        return _host_alert(pool, host.ref, catalog.HOST_REACHABLE, "is back")._replace(
            priority=ROUTINE
        )
    if pool.may_run_guests(host.ref):
        return _host_alert(pool, host.ref, catalog.HOST_REACHABLE, "responds again")
    return _host_alert(
        pool, host.ref, catalog.HA_HOST_WAS_FENCED, "is live again after it was declared dead"
    )


def _missing_kvm_alert(pool: Pool, event: ev.HostPropertiesChanged) -> MaybeAlert:
    host = pool.hosts.get(event.host)
    if (
        host is None
        or is_emulating(host.software_version)
        or not is_emulating(event.software_version)
    ):
        return None
    facts = Virtualization.from_map(event.virtualization)
    advice = f"To fix this, {facts.remedy}" if facts.remedy else "Run `vmpool doctor` on the host"
    cause = f": {facts.cause}" if facts.cause else ""
    text = f"has no KVM, so its guests run ten times slower{cause}. {advice}"
    return _host_alert(pool, host.ref, catalog.HOST_WITHOUT_KVM, text)._replace(
        is_deduplicated=True
    )


def _fence_device_alert(pool: Pool, event: FenceDeviceFailed) -> MaybeAlert:
    if event.host not in pool.hosts:
        return None
    if event.is_miswired:
        alert_type = catalog.FENCE_DEVICE_MISWIRED
        text = (
            "is running, but its fence device reports that the power is off. The device probably"
            " controls another machine, so the pool does not use it. Correct the host's entry in"
            " the fence file on all masters"
        )
    else:
        alert_type = catalog.FENCE_DEVICE_FAILED
        text = (
            "has a fence device that does not report the power status. The pool does not use the"
            " device until it works again. Search the leader's log for `fencing.failed`"
        )
    return _host_fault_alert(
        pool, event.host, alert_type, "", f"{text}; see docs/how-to/fence-agents.md"
    )


def _stale_domain_alert(pool: Pool, event: ev.StaleDomainRemovalFailed) -> MaybeAlert:
    """Return the alert for a stale domain that a host could not remove.

    The alert is deduplicated, because the host reports the same failure after each inventory for as
    long as the domain exists.
    """
    if event.host not in pool.hosts or event.incarnation == VTPM_STATE:
        return None
    text = (
        f"could not remove an old domain of VM {event.vm_uuid} (incarnation {event.incarnation}). "
        "It retries automatically. If the problem persists, see "
        "docs/how-to/runbook/domain-kept.md"
    )
    about = f"{event.vm_uuid}.{event.incarnation}"
    return _host_fault_alert(pool, event.host, catalog.STALE_DOMAIN_REMOVAL_FAILED, about, text)


def _host_fault_alert(
    pool: Pool, ref: HostRef, alert_type: AlertType, about: str, text: str
) -> AlertSpec:
    """Return a deduplicated alert for a host failure that recurs with every retry.

    `about` identifies the affected part of the host. `text` continues a sentence that begins with
    the host's name.
    """
    spec = _host_alert(pool, ref, alert_type, text)
    return spec._replace(about=about, is_deduplicated=True)


def _host_alert(pool: Pool, ref: HostRef, alert_type: AlertType, text: str) -> AlertSpec:
    """Return an alert about a host. `text` continues a sentence that begins with the host's name."""
    host = pool.hosts[ref]
    return AlertSpec(alert_type, MessageClass.HOST, host.uuid, f"{host.name_label} {text}.")


def _vm_started_alert(pool: Pool, event: ev.VmStarted) -> MaybeAlert:
    """Return the alert VM_STARTED, or VM_REBOOTED if the VM was not halted before the event.

    The result is None if the VM is unknown or already has the event's incarnation. The alert for an
    automatic restart includes the reason. VM_STARTED is rate-limited if the guest itself caused the
    start.
    """
    vm = pool.vms.get(event.vm)
    if vm is None or event.incarnation == vm.incarnation:
        return None
    where = f"on {_host_name(pool, event.host)}"
    if vm.power_state is not PowerState.HALTED:
        return _vm_alert(pool, vm.ref, catalog.VM_REBOOTED, f"was rebooted {where}")
    restart = pool.restarts.get(vm.ref)
    if restart is not None and restart.attempts:
        text = f"was restarted {where}: {restart.reason}"
        is_by_guest = restart.is_by_guest
    else:
        text = f"was started {where}"
        # A start is owned by a host only if it follows the host's report that the guest stopped.
        tasks = (pool.tasks.get(task) for task in vm.current_operations)
        is_by_guest = any(task and task.owner.kind is ev.ActorKind.HOST for task in tasks)
    spec = _vm_alert(pool, vm.ref, catalog.VM_STARTED, text)
    return spec._replace(about=GUEST, is_by_guest=True) if is_by_guest else spec


def _vm_halted_alert(pool: Pool, event: ev.VmHalted) -> MaybeAlert:
    vm = pool.vms.get(event.vm)
    if vm is None or vm.power_state is PowerState.HALTED:
        return None
    if event.cause is HaltCause.OOM_KILLED:
        return _guest_alert(pool, vm.ref, catalog.VM_OOM_KILLED, f"is halted: {event.reason}")
    if event.is_crash:
        text = f"is halted: {event.reason}{_LOG_HINT}{describe_pull_crash(pool, vm)}"
        return _guest_alert(pool, vm.ref, catalog.VM_CRASHED, text)
    spec = _vm_alert(pool, vm.ref, catalog.VM_SHUTDOWN, f"is halted: {event.reason}")
    # A guest that stopped while its host was unreachable was not shut down on purpose.
    if not pool.is_reachable(vm.resident_on):
        return spec._replace(priority=NOTE)
    is_by_guest = event.incarnation_left and not vm.current_operations
    return spec._replace(about=GUEST, is_by_guest=True) if is_by_guest else spec


def _vm_paused_alert(pool: Pool, event: ev.VmPaused) -> MaybeAlert:
    if event.vm not in pool.vms:
        return None
    if event.is_crash:
        text = "is paused: the guest crashed, and its memory is preserved" + _LOG_HINT
        return _guest_alert(pool, event.vm, catalog.VM_CRASHED, text)
    if event.disk_error:
        text = f"is paused until its storage works again: {event.disk_error}"
        return _guest_alert(pool, event.vm, catalog.VM_DISK_ERROR, text)._replace(
            about=event.disk_error
        )
    return _vm_alert(pool, event.vm, catalog.VM_PAUSED, "is paused")


def _vm_unpaused_alert(pool: Pool, event: ev.VmUnpaused) -> MaybeAlert:
    vm = pool.vms.get(event.vm)
    if vm is None or not RESUMING.isdisjoint(vm.current_operations.values()):
        return None  # The last step of a resume, which has its own alert.
    spec = _vm_alert(pool, vm.ref, catalog.VM_UNPAUSED, "was unpaused")
    # Without an operation in flight, the host has resumed the guest after a disk error.
    return spec if vm.current_operations else spec._replace(about=GUEST, is_by_guest=True)


def _hang_alert(pool: Pool, event: VmUnresponsive) -> MaybeAlert:
    if (vm := pool.vms.get(event.vm)) is None:
        return None
    text = f"is not responding. {describe_hang_remedy(vm)}"
    return _guest_alert(pool, vm.ref, catalog.VM_NOT_RESPONDING, text)


def _guest_rebooted_alert(pool: Pool, event: ev.VmRebooted) -> MaybeAlert:
    if event.vm not in pool.vms:
        return None
    spec = _guest_alert(pool, event.vm, catalog.VM_REBOOTED, "was rebooted from inside the guest")
    return spec._replace(about=GUEST)


def _vm_moved_alert(pool: Pool, event: ev.VmMigrated | ev.VmResumed) -> MaybeAlert:
    if event.vm not in pool.vms:
        return None
    is_resumed = isinstance(event, ev.VmResumed)
    alert_type, done = (
        (catalog.VM_RESUMED, "resumed on") if is_resumed else (catalog.VM_MIGRATED, "migrated to")
    )
    text = f"was {done} {_host_name(pool, event.host)}"
    return _vm_alert(pool, event.vm, alert_type, text)


def _fixed_vm_alert(alert_type: AlertType, text: str) -> Callable[[Pool, Any], MaybeAlert]:
    """Return a function that builds an informational alert with a fixed text for an event's VM."""
    return lambda pool, event: (
        _vm_alert(pool, event.vm, alert_type, text) if event.vm in pool.vms else None
    )


def _fixed_guest_alert(alert_type: AlertType, text: str) -> Callable[[Pool, Any], MaybeAlert]:
    """Return a function that builds a rate-limited alert with a fixed text for an event's VM."""
    return lambda pool, event: (
        _guest_alert(pool, event.vm, alert_type, text) if event.vm in pool.vms else None
    )


def _snapshot_alert(pool: Pool, event: ev.VmCreated) -> MaybeAlert:
    source = pool.vms.get(event.snapshot_of)
    if source is None or _is_replication_snapshot(source, event):
        return None
    name, working = event.config.name_label, event.working_snapshot
    is_for_backup = working is not None and working.purpose is SnapshotPurpose.BACKUP
    text = "was snapshotted for its backup" if is_for_backup else f"was snapshotted as {name}"
    return _vm_alert(pool, event.snapshot_of, catalog.VM_SNAPSHOTTED, text)


def _is_replication_snapshot(vm: Vm, event: ev.VmCreated) -> bool:
    """Return whether the new snapshot is the source of a replica, or is itself a replica.

    Replication can take a snapshot every minute. Alerts about them would bury all other alerts.
    """
    is_source = (
        isinstance(vm.replication, CopyingReplication) and vm.replication.snapshot == event.vm
    )
    working = event.working_snapshot
    is_for_site = working is not None and working.purpose is SnapshotPurpose.SITE_REPLICATION
    return is_source or is_for_site or bool(event.replicates)


def _restart_failed_alert(pool: Pool, event: ev.VmRestartAbandoned) -> MaybeAlert:
    if event.vm not in pool.vms:
        return None
    text = f"could not be restarted: {' '.join(event.error_info)}"
    return _vm_alert(pool, event.vm, catalog.HA_PROTECTED_VM_RESTART_FAILED, text)


def _task_failed_alert(pool: Pool, event: ev.TaskFailed) -> MaybeAlert:
    """Return the alert for a task failure that no client may be waiting for.

    These failures are an unsafe image, a failed merge that `failure_text` considers worth
    reporting, and an SR or network that a host cannot connect. Other failures cause no alert. All
    of these alerts are deduplicated.
    """
    match event.error_info:
        case (UnsafeImage.code, UnsafeImage.status, image, why):
            text = f"{image} was not opened: {why}. See docs/how-to/runbook/unsafe-image.md."
        case _ if merged_image := retried_image(pool, pool.operations.get(event.task)):
            text = failure_text(pool, merged_image, event.error_info)
            return (
                _image_alert(pool, merged_image, catalog.DISK_MERGE_FAILED, text) if text else None
            )
        case (SrBackendFailure.code, *_, why):
            return _sr_attach_alert(pool, pool.operations.get(event.task), why)
        case (code, _, why, _) if code.startswith(f"{SrBackendFailure.code}_"):
            return _sr_attach_alert(pool, pool.operations.get(event.task), why)
        case (PifConfigurationError.code, _, why):
            return _pif_plug_alert(pool, pool.operations.get(event.task), why)
        case _:
            return None
    operation, about = pool.operations.get(event.task), (MessageClass.POOL, pool.record.uuid)
    if isinstance(operation, Operation | DeviceOperation) and operation.vm in pool.vms:
        about = MessageClass.VM, pool.vms[operation.vm].uuid
    elif isinstance(operation, StorageOperationRecord) and operation.sr in pool.srs:
        about = MessageClass.SR, pool.srs[operation.sr].uuid
    return AlertSpec(catalog.UNSAFE_IMAGE, *about, text, image, is_deduplicated=True)


def _image_alert(pool: Pool, image: Vdi, alert_type: AlertType, text: str) -> AlertSpec:
    """Return a deduplicated alert about an image, attached to the image's SR."""
    sr = pool.srs[image.config.SR]
    return AlertSpec(alert_type, MessageClass.SR, sr.uuid, text, image.uuid, is_deduplicated=True)


def _deep_chain_alert(pool: Pool, event: VdiChainMeasured) -> MaybeAlert:
    disk = pool.vdis.get(event.vdi)
    if disk is None or not event.is_deep or disk.config.SR not in pool.srs:
        return None
    text = (
        f"The chain of {disk_name(pool, disk)} has {event.depth} images. Long chains are slow, and"
        f" with {LAYERS_MAX} images or more, snapshots are full copies. Delete snapshots that you no"
        " longer need, or see docs/how-to/runbook/disk-chains.md."
    )
    return _image_alert(pool, disk, catalog.DISK_CHAIN_TOO_DEEP, text)


def _sr_attach_alert(pool: Pool, operation: object, why: str) -> MaybeAlert:
    """Return the host's alert for a failed SR attachment, with `why` as the cause.

    The result is None if `operation` is something else, if its host is gone, or if a client
    requested the new SR and therefore receives the error.
    """
    if (
        not isinstance(operation, StorageOperationRecord)
        or operation.kind is not StorageTask.ATTACH
        or operation.host not in pool.hosts
    ):
        return None
    new = operation.arguments if isinstance(operation.arguments, args.NewSr) else None
    if new is not None and not new.is_default:
        return None  # The client that requested this SR receives the error.
    name = new.name_label if new else sr_name(pool, pool.srs[operation.sr])
    advice = "restart its vmpool-agent" if new else f"run `vmpool sr plug '{name}'`"
    text = f"cannot use {name}: {why.rstrip('. ')}. After fixing the cause, {advice}"
    # An SR that the pool could not create gets a new UUID with each attempt.
    about = name if new else pool.srs[operation.sr].uuid
    return _host_fault_alert(
        pool, operation.host, catalog.PBD_PLUG_FAILED_ON_SERVER_START, about, text
    )


def _plug_obstacle_alert(pool: Pool, event: PbdPlugScheduled) -> MaybeAlert:
    pbd = pool.pbds.get(event.pbd)
    if pbd is None or not _has_host_and_sr(pool, pbd) or not event.obstacle:
        return None
    sr = pool.srs[pbd.SR]
    text = f"cannot use {sr_name(pool, sr)}. {event.obstacle}. It then connects automatically"
    return _host_fault_alert(pool, pbd.host, catalog.PBD_PLUG_FAILED_ON_SERVER_START, sr.uuid, text)


def _has_host_and_sr(pool: Pool, pbd: Pbd) -> bool:
    return pbd.host in pool.hosts and pbd.SR in pool.srs


def _paths_alert(pool: Pool, event: PbdPathsChanged) -> MaybeAlert:
    """Return the alert for a path to a LUN that has failed, or for the recovery of all paths.

    The alerts are rate-limited like those of guests, because a path can fail repeatedly. The loss
    of all paths is also a condition of the host, which has a critical alert.
    """
    pbd = pool.pbds.get(event.pbd)
    if pbd is None or not _has_host_and_sr(pool, pbd):
        return None
    sr, working = pool.srs[pbd.SR], sum(event.paths.values())
    down = [name for name, is_up in event.paths.items() if not is_up]
    about, worked = sr.uuid, sum(pbd.paths.values())
    # A path that has vanished from the list is known only from its alert.
    host_uuid = pool.hosts[pbd.host].uuid
    was_degraded = worked < len(pbd.paths) or active_alert(
        pool, catalog.MULTIPATH_PERIODIC_ALERT, host_uuid, about
    )
    if working < worked or any(pbd.paths.get(name, True) for name in down):
        alert_type = catalog.MULTIPATH_PERIODIC_ALERT
        text = f"has {working} of {max(len(event.paths), worked)} paths to {sr.name_label}"
        text += f". These paths have failed: {join_truncated(down, LISTED_VMS_MAX)}" if down else ""
    elif not down and working > worked and was_degraded:
        alert_type = catalog.MULTIPATH_RESTORED
        text = f"has all {working} paths to {sr.name_label} again"
    else:
        return None
    spec = _host_alert(pool, pbd.host, alert_type, text)
    return spec._replace(about=about, is_by_guest=True)


def _pif_plug_alert(pool: Pool, operation: object, why: str) -> MaybeAlert:
    """Return the alert for a failed operation on a PIF; None if `operation` is something else."""
    pif = (
        pool.pifs.get(PifRef(operation.device)) if isinstance(operation, DeviceOperation) else None
    )
    if pif is None:
        return None
    network = pool.networks[pif.network]
    name = network.config.name_label
    text = (
        f"cannot connect VMs to {name}: {why.rstrip('. ')}. After fixing the cause, run "
        f"`vmpool network plug '{name}'`"
    )
    return _host_fault_alert(pool, pif.host, catalog.PIF_PLUG_FAILED, network.uuid, text)


def _host_name(pool: Pool, ref: HostRef) -> str:
    host = pool.hosts.get(ref)
    return "a removed host" if host is None else host.name_label


def _vm_alert(pool: Pool, ref: VmRef, alert_type: AlertType, text: str) -> AlertSpec:
    """Return an alert about a VM. `text` continues a sentence that begins with the VM's name."""
    vm = pool.vms[ref]
    return AlertSpec(alert_type, MessageClass.VM, vm.uuid, f"{vm.config.name_label} {text}.")


def _guest_alert(pool: Pool, ref: VmRef, alert_type: AlertType, text: str) -> AlertSpec:
    """Return a VM alert that is rate-limited, because the guest can cause it repeatedly."""
    return _vm_alert(pool, ref, alert_type, text)._replace(is_by_guest=True)


def _pool_alert(pool: Pool, alert_type: AlertType, text: str) -> AlertSpec:
    return AlertSpec(alert_type, MessageClass.POOL, pool.record.uuid, text)


def _failover_plan_alert(pool: Pool, event: ev.FailoverPlanned) -> MaybeAlert:
    record = pool.pools.get(event.pool)
    if record is None:
        return None
    count, wanted = event.plan_exists_for, record.ha_host_failures_to_tolerate
    loss = "another host fails" if count == 0 else f"{count + 1} hosts fail"
    text = (
        f"If {loss} now, not all protected VMs can be restarted (host failures to tolerate: "
        f"{wanted}). `vmpool ha plan --kill HOST` shows which VMs do not fit."
    )
    if event.is_overcommitted and not record.ha_overcommitted:
        return _pool_alert(pool, catalog.HA_POOL_OVERCOMMITTED, text)
    # The plan never covers more failures than the setting, so it also drops when that is lowered.
    if count < record.ha_plan_exists_for and count != wanted:
        return _pool_alert(pool, catalog.HA_POOL_DROP_IN_PLAN_EXISTS_FOR, text)
    return None


def _sr_overcommit_alert(pool: Pool, event: SrOvercommitChanged) -> MaybeAlert:
    sr = pool.srs.get(event.sr)
    if sr is None or not event.is_overcommitted:
        return None
    name = sr_name(pool, sr)
    text = (
        f"The disks on {name} can grow to {format_size(event.growth)}, but its capacity "
        f"is {format_size(sr.physical_size)}. When the SR is full, VMs that write to it are "
        f"paused. `vmpool sr usage '{name}'` shows what uses the space."
    )
    return AlertSpec(catalog.SR_OVERCOMMITTED, MessageClass.SR, sr.uuid, text)


def _ha_pause_alert(pool: Pool, event: HaPaused) -> MaybeAlert:
    record = pool.pools.get(event.pool)
    if record is None:
        return None
    until = format_time(datetime_from_us(event.until_us))
    if event.until_us == 0:
        alert_type, text = (
            catalog.HA_PAUSE_ENDED,
            "High availability is active again for all protected VMs.",
        )
    elif event.is_ending:
        alert_type = catalog.HA_PAUSE_EXPIRING
        text = (
            f"The pause of high availability ends at {until}. To extend it, run `vmpool ha "
            "pause --for 1h`."
        )
    else:
        alert_type = catalog.HA_PAUSED
        text = (
            f"High availability is paused until {until}. VMs are not restarted on another host if "
            "their host fails."
        )
    return _pool_alert(pool, alert_type, text)


def _hosts_awaited_alert(pool: Pool, event: RestartStormProtectionChanged) -> MaybeAlert:
    record = pool.pools.get(event.pool)
    if record is None or set(event.hosts) <= set(record.ha_awaited_hosts):
        return None
    names = ", ".join(_host_name(pool, host) for host in event.hosts)
    text = (
        f"{names} became unreachable at the same time, which suggests a network failure. Their "
        "VMs are restarted when enough of these hosts are live again. If a machine is powered "
        "off, run `vmpool host declare-dead HOST --reason WHY`."
    )
    return _pool_alert(pool, catalog.HA_RESTARTS_AWAIT_HOSTS, text)


def _new_leader_alert(pool: Pool, event: ev.MasterElected) -> MaybeAlert:
    if not pool.pools or pool.master in {"", event.master}:
        return None
    text = f"{event.master} has replaced {pool.master} as the leader."
    return _pool_alert(pool, catalog.POOL_MASTER_TRANSITION, text)


def _pool_restored_alert(pool: Pool, event: ev.PoolRestored) -> MaybeAlert:
    record = pool.pools.get(event.pool)
    if record is None:
        return None
    names = ", ".join(_host_name(pool, host) for host in event.hosts) or "none"
    cause = "The pool was restored from a backup or a log replica"
    if event.term_min:  # POOL_LOG_REWOUND has the evidence.
        cause = "The pool is waiting for its hosts, because its event log was rewound"
    elif event.evidence:
        cause = f"The event log may lack its latest changes: {event.evidence}"
    text = (
        f"{cause}. No operation starts until these hosts have "
        f"reported their guests: {names}. If a host does not return, see "
        "docs/how-to/runbook/restore.md."
    )
    return _pool_alert(pool, catalog.POOL_RESTORED, text)


def _failed_logins_alert(pool: Pool, event: ev.LoginFailed) -> MaybeAlert:
    """Return an alert if enough logins have failed to suggest password guessing; one per hour.

    The event counts the failures of one hour by user and address. The alert names neither, because
    a user who mistypes a password should not be exposed to all readers of alerts.
    """
    now, hour = datetime_from_us(pool.time_us), timedelta(hours=1)
    earlier = ALERTS_BY_NAME.find(pool, catalog.FAILED_LOGIN_ATTEMPTS.name)
    ages = (abs(now - x.timestamp) for x in earlier)
    failures = max(event.count, event.total)
    if failures < FAILED_LOGINS_THRESHOLD or not pool.pools or any(age < hour for age in ages):
        return None
    text = (
        f"{failures} logins from one address failed within an hour. This may be a "
        "password-guessing attack. `vmpool audit --type LoginFailed` shows the address and the "
        "user names."
    )
    return _pool_alert(pool, catalog.FAILED_LOGIN_ATTEMPTS, text)


ALERTS: Final[dict[type, Callable[[Pool, Any], MaybeAlert]]] = {
    ev.HostDeclaredDead: _host_lost_alert,
    HostBecameUnreachable: _host_silent_alert,
    ev.HostBecameLive: _host_alive_alert,
    ev.HostPropertiesChanged: _missing_kvm_alert,
    FenceDeviceFailed: _fence_device_alert,
    ev.StaleDomainRemovalFailed: _stale_domain_alert,
    ev.VmCreated: _snapshot_alert,
    ev.VmStarted: _vm_started_alert,
    ev.VmHalted: _vm_halted_alert,
    ev.VmPaused: _vm_paused_alert,
    ev.VmUnpaused: _vm_unpaused_alert,
    ev.VmRebooted: _guest_rebooted_alert,
    VmWatchdogExpired: _fixed_guest_alert(
        catalog.VM_WATCHDOG_RESET, f"hung, and was reset by its watchdog{_LOG_HINT}"
    ),
    VmGuestAgentUnresponsive: _fixed_guest_alert(
        catalog.VM_GUEST_AGENT_UNRESPONSIVE,
        "may hang: its guest agent has not responded for several minutes. Check its console",
    ),
    VmGuestAgentResponsive: _fixed_guest_alert(
        catalog.VM_GUEST_AGENT_RECOVERED, "responds again through its guest agent"
    ),
    VmUnresponsive: _hang_alert,
    VmFellAsleep: _fixed_guest_alert(
        catalog.VM_ASLEEP, "is asleep (ACPI S3). Open its console to wake it"
    ),
    ev.VmSuspended: _fixed_vm_alert(catalog.VM_SUSPENDED, "is suspended"),
    ev.VmResumed: _vm_moved_alert,
    ev.VmMigrated: _vm_moved_alert,
    ev.VmRestartAbandoned: _restart_failed_alert,
    ev.TaskFailed: _task_failed_alert,
    ev.FailoverPlanned: _failover_plan_alert,
    RestartStormProtectionChanged: _hosts_awaited_alert,
    HaPaused: _ha_pause_alert,
    SrOvercommitChanged: _sr_overcommit_alert,
    PbdPlugScheduled: _plug_obstacle_alert,
    PbdPathsChanged: _paths_alert,
    VdiChainMeasured: _deep_chain_alert,
    ev.MasterElected: _new_leader_alert,
    ev.PoolRestored: _pool_restored_alert,
    ev.LoginFailed: _failed_logins_alert,
}
