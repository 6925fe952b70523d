"""Reconciles a pool that was restored from a backup with the current state of its hosts.

A backup lacks the end of the event log. It may record a VM as Halted, or as running on one host,
while the VM now runs on another. Starting such a VM would cause split brain.

After the restore, all hosts are unconfirmed. Unfinished tasks fail, because their outcome is
unknown. A host is confirmed by its first current inventory, and each newer domain in that inventory
becomes the current domain of its VM. recovery/restored_disks.py then verifies the disks.

Safety: no operation begins until every host has been confirmed or declared dead (I1). If a VM has
two domains of the same incarnation, as during a migration, the confirmation removes neither.
"""

from msgspec.structs import replace

from pool_master.core.apply.transaction import Draft
from pool_master.core.devices.pci import decide_pci_devices
from pool_master.core.devices.running_disks import DEVICE_NAMES
from pool_master.core.hosts.adoption import undo_adoption
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.restore_events import DiskRecordsOutdated, GuestImagesReported
from pool_master.core.protection.host_replication.vtpms import retain_after_restore
from pool_master.core.reconciler.inventory import reconcile_inventory
from pool_master.core.rules.access.rollback import access_rollback_alert
from pool_master.core.rules.domains import is_domain_active, started_event
from pool_master.core.rules.hardware.pci import claims_of
from pool_master.core.rules.storage.disks import vbds_of_vdi
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.derived import vms_where
from pool_master.core.state.host import GuestImages
from pool_master.core.state.move import Move
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.host_replication import ActiveReplication
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from pool_master.core.vm.interrupted_transfers import (
    ABANDONED_TERM,
    METHODS_WITH_CLEANUP,
    incomplete_objects,
)
from shared.alerts import catalog
from shared.limits.names import is_image_name
from shared.protocol.messages import DomainObservation, DomainState, HostInventory, ReportBody
from shared.xenapi.enums import MessageClass, PowerState
from shared.xenapi.errors import TaskCancelled
from shared.xenapi.refs import NULL_VM, HostRef, VdiRef, VmRef


def decide_pool_restore(
    pool: Pool,
    *,
    incarnation_min: int = 0,
    backup_owner: str = "",
    term_min: int = 0,
    evidence: str = "",
) -> list[ev.Event]:
    """Return the events that follow a restore of the pool from a backup.

    All hosts become unconfirmed, and all unfinished tasks fail as cancelled. An unfinished adoption
    is undone. All disks become unverified. The objects of unfinished imports, moves and replicas are
    kept, because these may have been completed, and their disks may be in use. An unfinished
    installation counts as made after the backup: its VM is unknown, and its disks are found disks.

    The original pool may still run, so this pool owns VM backups under the new ID `backup_owner`.
    The arguments are the fields of `PoolRestored`.
    """
    hosts = tuple(pool.hosts)
    events: list[ev.Event] = [
        ev.PoolRestored(
            pool=pool.record.ref,
            hosts=hosts,
            incarnation_min=incarnation_min,
            backup_owner=backup_owner or pool.record.backup_owner or pool.record.uuid,
            term_min=term_min,
            evidence=evidence,
        )
    ]
    events += retain_after_restore(pool)
    if backup_owner and pool.vm_backups:
        events.append(_disowned_backups_alert(pool, backup_owner))
    for task in pool.tasks.values():
        if task.is_finished:
            continue
        if task.method in METHODS_WITH_CLEANUP:
            events.append(ev.TaskUpdated(task=task.ref, parameters=(ABANDONED_TERM,)))
        error, operation = (TaskCancelled.code, task.ref), pool.operations.get(task.ref)
        undone = undo_adoption(pool, operation, error) if isinstance(operation, Operation) else []
        events += undone or [ev.TaskFailed(task=task.ref, error_info=error)]
    abandoned = [x.ref for x in pool.vdis.values() if x.is_incomplete and x.image_of != NULL_VM]
    abandoned += (disk.vdi for move in pool.in_flight(Move).values() for disk in move.new_disks)
    for vm in pool.vms.values():
        if isinstance(vm.replication, ActiveReplication):
            abandoned += vm.replication.new_disks
            events.append(ev.VmReplicationAdvanced(vm=vm.ref, replication=vm.replication.rewound()))
    unattached = tuple(ref for ref in abandoned if not vbds_of_vdi(pool, ref))
    incomplete = [x for task in pool.tasks.values() for x in incomplete_objects(pool, task)]
    # Unlike VM.destroy, this deletes nothing on a host, where the completed VM may run.
    events += [ev.VmDestroyed.of(pool.vms[VmRef(x)]) for x in incomplete if x in pool.vms]
    unattached += tuple(VdiRef(x) for x in incomplete if x in pool.vdis)
    access_alert = access_rollback_alert(pool, is_rewound=bool(term_min))
    return [*events, DiskRecordsOutdated(abandoned=unattached), access_alert]


def _disowned_backups_alert(pool: Pool, backup_owner: str) -> ev.Event:
    text = (
        "Backups: the pool was restored, so its earlier VM backups belong to the original pool, and"
        " retention does not delete them. If the original no longer runs, take them over with"
        " `vmpool backup take-over`."
    )
    alert_type = catalog.VM_BACKUP_ITEM_SKIPPED
    identity = f"{alert_type}/{backup_owner}"
    return new_alert_event(
        identity, alert_type, text, cls=MessageClass.POOL, obj_uuid=pool.record.uuid
    )


def decide_host_confirmation(
    pool: Pool, host: HostRef, report: ReportBody, context: Context
) -> list[ev.Event]:
    """Return the events for a report from a host that is unconfirmed after a restore.

    Only an inventory from the current term, or without a term, confirms the host. Other reports are
    ignored, because they may predate the restore. A confirmation adopts the host's newer active
    domains, and then reconciles the inventory as usual, except that a domain of a VM's current
    incarnation is not marked as stale.
    """
    if not isinstance(report, HostInventory) or 0 <= report.term < pool.term:
        return []
    lost_count = max(pool.hosts[host].lost_count, report.host_epoch)
    draft = Draft(pool, context)
    draft.add(ev.HostConfirmedAfterRestore(host=host, lost_count=lost_count))
    draft.add(*decide_pci_devices(draft.pool, host, report.pci_devices))
    for observed in report.domains:
        vm = pool.vm_of_uuid(observed.vm_uuid)
        if vm is not None and is_domain_active(observed) and _is_newer(pool, host, vm, observed):
            draft.add(*_adopt_domain(draft.pool, vm, host, observed))
    draft.add(*_discard_used_memory(draft.pool, report))
    if guests := _guest_images(draft.pool, host, report):
        draft.add(GuestImagesReported(host=host, guests=guests))
    events = reconcile_inventory(draft.pool, host, report, context)
    draft.add(*(event for event in events if not _removes_migration_peer(pool, event)))
    return draft.events


def suspended_vms(pool: Pool, host: HostRef) -> tuple[str, ...]:
    """Return `LeaseGranted.suspended_vms`: the VMs whose incarnations the host must report."""
    vms = vms_where(pool, _has_saved_memory) if host in pool.unconfirmed_hosts else ()
    return tuple(vm.uuid.partition("-")[0] for vm in vms)


def _has_saved_memory(vm: Vm) -> bool:
    return vm.power_state is PowerState.SUSPENDED and not vm.is_a_snapshot


def _discard_used_memory(pool: Pool, inventory: HostInventory) -> list[ev.Event]:
    """Return the events that halt the suspended VMs that the host has run in the lost records.

    A second resume would give the guest an outdated view of its disks, and destroy its file systems.
    """
    return [
        ev.VmHalted(vm=vm.ref, reason="it has run since its memory was saved")
        for vm in vms_where(pool, _has_saved_memory)
        if inventory.incarnations.get(vm.uuid, 0) > vm.restored_incarnation
    ]


def _guest_images(pool: Pool, host: HostRef, inventory: HostInventory) -> GuestImages:
    """Return the images of the host's current and unknown guests. CDs are left out."""
    guests: GuestImages = {}
    for observed in filter(is_domain_active, inventory.domains):
        vm = pool.vm_of_uuid(observed.vm_uuid)
        if vm is None or (vm.resident_on, vm.incarnation) == (host, observed.incarnation):
            names = {x.device: x.source.rpartition("/")[2] for x in observed.disks or ()}
            guests[observed.vm_uuid] = {
                device: name
                for device, name in names.items()
                if device in DEVICE_NAMES and is_image_name(name)
            }
    return guests


def _is_newer(pool: Pool, host: HostRef, vm: Vm, observed: DomainObservation) -> bool:
    """Return whether this domain supersedes the one in the event log.

    A higher incarnation wins. An interrupted migration may leave two domains of the same
    incarnation. This one then wins if the other host is unconfirmed, or if only this one is
    running.
    """
    if vm.resident_on == host or observed.incarnation != vm.incarnation:
        return observed.incarnation > vm.incarnation
    is_running = (observed.state is DomainState.RUNNING, vm.power_state is PowerState.RUNNING)
    return vm.resident_on in pool.unconfirmed_hosts or is_running == (True, False)


def _adopt_domain(pool: Pool, vm: Vm, host: HostRef, observed: DomainObservation) -> list[ev.Event]:
    """Return the events that make this the VM's current domain.

    If the incarnation is unchanged, the VM has only migrated.
    """
    if observed.incarnation == vm.incarnation:
        migrated = ev.VmMigrated(
            vm=vm.ref,
            host=host,
            domid=observed.domid,
            console_rfb=observed.console_rfb,
            console_vt100=observed.console_vt100,
        )
        return [migrated]
    reason = "the pool was restored from a backup, and a newer domain was found"
    halted = ev.VmHalted(vm=vm.ref, reason=reason, incarnation_left=vm.incarnation)
    is_down = vm.power_state is PowerState.HALTED
    claims = claims_of(pool, host, observed.pci_devices)
    started = replace(started_event(vm, host, observed), pci_claims=claims)
    return [*([] if is_down else [halted]), started]


def _removes_migration_peer(pool: Pool, event: ev.Event) -> bool:
    """Return whether the event marks a domain of the VM's current incarnation as stale.

    Such a domain is the other end of a migration, and may be the one that keeps running.
    """
    if not isinstance(event, ev.StaleDomainFound):
        return False
    vm = pool.vm_of_uuid(event.vm_uuid)
    return vm is not None and vm.incarnation == event.incarnation
