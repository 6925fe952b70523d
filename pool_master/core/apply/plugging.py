"""Applies events about device operations, and about attaching, detaching and moving disks.

The rules of record.py apply. The insert and eject events also change the medium of a drive that is
not attached to a running guest.
"""

from collections.abc import Iterable

from pool_master.core.apply.applies import applies
from pool_master.core.apply.operation_task import begin_task
from pool_master.core.log import storage_events as sev
from pool_master.core.log.events import (
    DeviceOperationAccepted,
    RecordedEvent,
    TaskFailed,
    TaskSucceeded,
)
from pool_master.core.rules.storage.disks import is_reset_for, vbds_of_vdi
from pool_master.core.rules.storage.own_disks import is_subject_to_cleanup
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.storage import Vbd
from pool_master.core.state.task import DEVICE_LIMITS, DeviceOperation
from pool_master.core.state.with_changes import with_changes
from shared.protocol.fields import struct_from
from shared.xenapi.enums import HostOperation, VbdMode, VbdType
from shared.xenapi.refs import NULL_HOST, NULL_VDI, NULL_VM, HostRef, PifRef, VbdRef, VdiRef, VifRef

DEVICE_OPERATIONS_LINK = "device.operations"
# Links a VDI to the drives into which it is being inserted.
PENDING_INSERTS_LINK = "VDI.drives"


@applies
def _(pool: Pool, event: sev.VbdPlugged, _recorded: RecordedEvent, vbd: Vbd) -> Touched:
    touched = pool.put(with_changes(vbd, currently_attached=True, device=event.device))
    mark_written(pool, vbd)
    return touched + touched_by_disk(pool, vbd.config.VDI)


@applies
def _(pool: Pool, event: sev.VbdUnplugged, _recorded: RecordedEvent, vbd: Vbd) -> Touched:
    touched = pool.put(with_changes(vbd, currently_attached=False, device="", last_device=""))
    return touched + touched_by_disk(pool, vbd.config.VDI)


@applies
def _(
    pool: Pool, event: sev.VbdInserted | sev.VbdEjected, _recorded: RecordedEvent, vbd: Vbd
) -> Touched:
    vdi = event.vdi if isinstance(event, sev.VbdInserted) else NULL_VDI
    vm = pool.vms.get(vbd.config.VM)
    return _set_vbd_disk(
        pool, with_changes(vbd, is_added=vm is not None and is_subject_to_cleanup(vm)), vdi
    )


def mark_written(pool: Pool, vbd: Vbd) -> None:
    """Mark the VBD's disk as modified, if the guest's writes can reach it.

    This clears the disk's `is_pristine` and `content`.
    """
    vdi = pool.vdis.get(vbd.config.VDI)
    is_same = vdi is not None and (vdi.is_pristine or vdi.content)
    is_written = vbd.config.mode is VbdMode.RW and not (vdi and is_reset_for(vdi, vbd))
    if vdi is not None and is_same and is_written:
        pool.put(with_changes(vdi, is_pristine=False, content=""))


def _set_vbd_disk(pool: Pool, vbd: Vbd, vdi: VdiRef) -> Touched:
    """Point a VBD at another disk, or make it empty if `vdi` is null."""
    touched = pool.put(
        with_changes(vbd, config=with_changes(vbd.config, VDI=vdi, empty=vdi == NULL_VDI))
    )
    return [*touched, *touched_by_disk(pool, vbd.config.VDI), *touched_by_disk(pool, vdi)]


@applies
def _(pool: Pool, event: sev.VdiMoved, _recorded: RecordedEvent) -> Touched:
    """Switch all VBDs from the old disk to the new one, or complete a disk that replaces none.

    The old disk's snapshots move to the new one too.
    """
    old, new = pool.vdis.get(event.vdi), pool.vdis.get(event.to)
    if new is not None and event.vdi == NULL_VDI:
        complete = with_changes(new, image_of=NULL_VM, missing=False, is_incomplete=False)
        pool.put(with_changes(complete, is_temporary=False))
        return touched_by_disk(pool, new.ref)
    if old is None or new is None:
        return []
    touched = transfer_snapshots(pool, old.ref, new.ref)
    moved = with_changes(
        pool.vdis[new.ref],
        image_of=NULL_VM,
        missing=False,
        is_incomplete=False,
        is_pristine=False,
        is_temporary=False,
        physical_utilisation=new.physical_utilisation or old.physical_utilisation,
    )
    pool.put(moved)
    pool.put(with_changes(old, image_of=event.left_by))
    for ref in pool.linked_refs("VDI.VBDs", old.ref):
        touched += _set_vbd_disk(pool, pool.vbds[VbdRef(ref)], new.ref)
    return touched


def transfer_snapshots(pool: Pool, old: VdiRef, new: VdiRef) -> Touched:
    """Make the snapshots of disk `old` snapshots of disk `new`, and copy `cbt_enabled` to `new`.

    With changed block tracking, later snapshots of `new` can then be compared with the earlier
    ones.
    """
    touched: Touched = [("VDI", old), ("VDI", new)]
    if old in pool.vdis and new in pool.vdis:
        is_tracked = pool.vdis[old].cbt_enabled
        pool.put(with_changes(pool.vdis[new], cbt_enabled=is_tracked))
    for ref in pool.linked_refs("VDI.snapshots", old):
        touched += pool.put(with_changes(pool.vdis[VdiRef(ref)], snapshot_of=new))
    return touched


def touched_by_disk(pool: Pool, vdi: VdiRef) -> Touched:
    """Return a disk and all its VBDs, whose allowed operations depend on who uses the disk.

    The result is empty for a null or unknown disk.
    """
    if vdi not in pool.vdis:
        return []
    return [("VDI", vdi), *(("VBD", vbd.ref) for vbd in vbds_of_vdi(pool, vdi))]


def pluggable_vbds(pool: Pool, refs: Iterable[str]) -> Touched:
    """Return the unplugged disk VBDs among `refs` whose VM resides on a host.

    Their `allowed_operations` contain `plug` depending on the state of the VDI and of the host's
    PBD.
    """
    touched: Touched = []
    for ref in refs:
        vbd = pool.vbds[VbdRef(ref)]
        vm = pool.vms.get(vbd.config.VM)
        is_unplugged = not vbd.currently_attached and vbd.config.type is not VbdType.CD
        if is_unplugged and vm is not None and vm.resident_on != NULL_HOST:
            touched.append(("VBD", ref))
    return touched


def pluggable_vifs(pool: Pool, touched: Touched) -> Touched:
    """Return the unplugged VIFs of resident VMs on touched networks and those of touched PIFs.

    Their `allowed_operations` contain `plug` only if the VM's host has the network.
    """
    pifs = (pool.pifs.get(PifRef(ref)) for name, ref in touched if name == "PIF")
    # A PIF that was removed has touched its network.
    networks = [pif.network for pif in pifs if pif] + [
        x for name, x in touched if name == "network"
    ]
    refs = (
        ref
        for network in dict.fromkeys(networks)
        for ref in pool.linked_refs("network.VIFs", network)
    )
    unplugged = (vif for ref in refs if not (vif := pool.vifs[VifRef(ref)]).currently_attached)
    return [
        ("VIF", vif.ref)
        for vif in unplugged
        if (vm := pool.vms.get(vif.config.VM)) and vm.resident_on != NULL_HOST
    ]


@applies
def _(pool: Pool, event: DeviceOperationAccepted, recorded: RecordedEvent) -> Touched:
    """Record an accepted device operation and its task. For a host, also set `pending_power_action`."""
    touched = begin_task(pool, event, recorded, is_cancellable=False)
    pool.operations[event.task] = struct_from(DeviceOperation, event)
    pool.link(DEVICE_OPERATIONS_LINK, event.device, event.task)
    if (vbd := pool.vbds.get(VbdRef(event.device))) is not None:
        mark_written(pool, vbd)  # The guest can write even if its host never reports a plug.
    if event.vdi != NULL_VDI:
        pool.link(PENDING_INSERTS_LINK, event.vdi, event.device)
    if (host := pool.hosts.get(HostRef(event.device))) is not None:
        pool.put(with_changes(host, pending_power_action=HostOperation(event.operation)))
    return touched + _touched_objects(pool, event)


def advance_to_device(pool: Pool, old: DeviceOperation, device: str, *, step: int) -> Touched:
    """Continue an operation on another device of the same VM."""
    new = pool.operations[old.task] = with_changes(old, step=step, device=device)
    pool.unlink(DEVICE_OPERATIONS_LINK, old.device, old.task)
    pool.link(DEVICE_OPERATIONS_LINK, device, old.task)
    return _touched_objects(pool, old) + _touched_objects(pool, new)


def end_device_operation(
    pool: Pool, operation: DeviceOperation, event: TaskSucceeded | TaskFailed
) -> Touched:
    """Unlink a finished device operation, whether it succeeded or failed.

    A failed reboot or shutdown of a host also clears the host's `pending_power_action`.
    """
    host = pool.hosts.get(HostRef(operation.device))
    if host is not None and isinstance(event, TaskFailed):
        pool.put(with_changes(host, pending_power_action=None))
    pool.unlink(DEVICE_OPERATIONS_LINK, operation.device, operation.task)
    touched = _touched_objects(pool, operation)
    pool.unlink(PENDING_INSERTS_LINK, operation.vdi, operation.device)
    return touched


def _touched_objects(pool: Pool, operation: DeviceOperationAccepted | DeviceOperation) -> Touched:
    """Return the device of an operation, its disks, and their VBDs.

    A guest may get these disks at any moment during the operation, so they count as in use.
    """
    if operation.object_class == DEVICE_LIMITS:
        return []
    vbd = pool.vbds.get(VbdRef(operation.device))
    named = [] if vbd is None else [vbd.config.VDI]
    disks = (touched for vdi in (*named, operation.vdi) for touched in touched_by_disk(pool, vdi))
    return [(operation.object_class, operation.device), *disks]
