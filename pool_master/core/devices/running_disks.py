"""Disks and media of running VMs: the host actions, and the events for observed changes.

A disk is identified by its device name in the domain (such as vda), and a medium by its path on the
host. Every change that the host observes is recorded, whether it was made by the pool, the guest or
a third party.
"""

from pool_master.core.devices.operations import DETACH_TIMEOUT_S, end_device_task, observed_domain
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.device_addresses import hotplug_address
from pool_master.core.rules.device_limits import limit_of
from pool_master.core.rules.storage.disks import DISKS_MAX, disk_at, has_no_disk, vbds_of_vm
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vbd
from pool_master.core.state.task import DeviceOperation
from pool_master.core.state.vm import Vm
from pool_master.core.storage.disk_configs import disk_config
from shared.protocol.messages import (
    AttachDisk,
    AttachedDisk,
    ChangeMedium,
    CommandFailed,
    CommandSucceeded,
    DetachDisk,
    DeviceChange,
    DomainObservation,
)
from shared.protocol.storage import DiskConfig
from shared.storage.disk_names import drive_letters
from shared.xenapi.enums import VbdOperation, VbdType
from shared.xenapi.refs import HostRef, VbdRef, VmRef

DEVICE_NAMES = tuple(f"vd{drive_letters(number)}" for number in range(DISKS_MAX))


def free_device_name(pool: Pool, vm: VmRef) -> str:
    """Return the first device name that no attached disk or pending operation of the VM uses."""
    vbds = vbds_of_vm(pool, vm)
    pending = [operation.name for vbd in vbds for operation in pool.operations_on(vbd.ref)]
    taken = [*pending, *(vbd.device for vbd in vbds if vbd.currently_attached)]
    return next(name for name in DEVICE_NAMES if name not in taken)


def disk_action(pool: Pool, operation: DeviceOperation) -> DeviceChange:
    """Return the host action for a VBD operation: plug, unplug, insert or eject."""
    vbd = pool.vbds.get(VbdRef(operation.device))
    if vbd is not None and operation.operation == VbdOperation.PLUG:
        disk = disk_config(pool, vbd, pool.vdis.get(vbd.config.VDI), operation.host, operation.name)
        return AttachDisk(disk=disk, address=hotplug_address(pool, vbd), limit=limit_of(vbd.config))
    if vbd is not None and operation.operation == VbdOperation.INSERT:
        vdi = pool.vdis.get(operation.vdi)
        disk = disk_config(pool, vbd, vdi, operation.host, operation.name)
        return ChangeMedium(disk=disk)
    if operation.operation == VbdOperation.EJECT:
        empty = DiskConfig(device=operation.name, source="", read_only=True, is_cdrom=True)
        return ChangeMedium(disk=empty)
    return DetachDisk(device=operation.name, timeout_s=DETACH_TIMEOUT_S)


def handle_disk_result(
    pool: Pool,
    operation: DeviceOperation,
    result: CommandSucceeded | CommandFailed,
    _context: Context,
) -> list[ev.Event]:
    """Return the events for the host's result of a VBD operation, including the task's end.

    The VBD is updated to match the observed domain, even if the command failed.
    """
    vbd, observation = (
        pool.vbds.get(VbdRef(operation.device)),
        observed_domain(pool, operation, result),
    )
    changes = []
    if vbd is not None and observation is not None:
        changes = observed_disk_changes(
            pool, vbd, operation.host, observation, device=operation.name
        )
    return [*changes, end_device_task(pool, operation, result)]


def observed_disk_changes(
    pool: Pool, vbd: Vbd, host: HostRef, observation: DomainObservation, *, device: str
) -> list[ev.Event]:
    """Return the events that update a VBD to match the observed domain.

    `device` is the name of the VBD's disk or drive in the domain.

    The result is empty if the observation has no disk list. For a CD drive, only a change of the
    medium is recorded.
    """
    if observation.disks is None:
        return []
    observed_disk = next((disk for disk in observation.disks if disk.device == device), None)
    if vbd.config.type is VbdType.CD:
        return (
            []
            if observed_disk is None
            else _observed_medium_changes(pool, vbd, host, observed_disk)
        )
    if (observed_disk is not None) == vbd.currently_attached:
        return []
    if observed_disk is None:
        return [sev.VbdUnplugged(vbd=vbd.ref)]
    return [sev.VbdPlugged(vbd=vbd.ref, device=device)]


def _observed_medium_changes(
    pool: Pool, vbd: Vbd, host: HostRef, drive: AttachedDisk
) -> list[ev.Event]:
    """Return the event that records an ejected or inserted CD. An unknown medium is ignored."""
    vdi = None if has_no_disk(vbd) else pool.vdis.get(vbd.config.VDI)
    recorded_path = "" if vdi is None else disk_config(pool, vbd, vdi, host, drive.device).source
    if drive.source == recorded_path:
        return []
    if not drive.source:
        return [sev.VbdEjected(vbd=vbd.ref)]
    inserted = disk_at(pool, host, drive.source)
    return [] if inserted is None else [sev.VbdInserted(vbd=vbd.ref, vdi=inserted.ref)]


def reconcile_disks(
    pool: Pool, host: HostRef, vm: Vm, observation: DomainObservation
) -> list[ev.Event]:
    """Return the events that update a VM's attached, idle VBDs to match the observed domain.

    They can differ because the guest released a disk after the timeout, or because the domain was
    changed outside the pool.
    """
    events: list[ev.Event] = []
    for vbd in vbds_of_vm(pool, vm.ref):
        if vbd.currently_attached and not pool.operations_on(vbd.ref):
            events += observed_disk_changes(pool, vbd, host, observation, device=vbd.device)
    return events
