"""API methods of the VBD class that hot-plug disks, and insert and eject media."""

from pool_master.core.devices.operations import accept_device_operation
from pool_master.core.devices.running_disks import free_device_name
from pool_master.core.devices.vbd import validate_disk
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.allowed.vbd_operations import vbd_operation_error
from pool_master.core.rules.calls import call
from pool_master.core.rules.device_addresses import reserve_address
from pool_master.core.rules.storage.disks import assert_available, can_access_sr, has_no_disk
from pool_master.core.schema.datamodel import operation
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vbd, Vdi
from shared.xenapi.enums import Role, VbdOperation
from shared.xenapi.errors import OtherOperationInProgress, VmRequiresSr


@call(operation, operation=VbdOperation.PLUG, role=Role.VM_ADMIN, errors=("VM_PCI_BUS_FULL",))
def plug(pool: Pool, context: Context, self: Vbd) -> list[ev.Event]:
    """Hotplug the specified VBD, dynamically attaching it to the running VM.

    After VM_PCI_BUS_FULL, the VBD is attached at the VM's next start. That error means that the
    guest has no free slot (docs/reference/virtual-hardware.md#hot-plug-slots).
    """
    vbd = _require_allowed(pool, self, VbdOperation.PLUG)
    device = free_device_name(pool, vbd.config.VM)
    accepted = _accept(pool, vbd, VbdOperation.PLUG, context, device=device)
    return [*reserve_address(pool.vms[vbd.config.VM], vbd), accepted]


@call(
    operation, operation=VbdOperation.UNPLUG, role=Role.VM_ADMIN, errors=("DEVICE_DETACH_TIMEOUT",)
)
def unplug(pool: Pool, context: Context, self: Vbd) -> list[ev.Event]:
    """Hot-unplug the specified VBD, dynamically detaching it from the running VM.

    The guest must release the device. The call waits for 20 s, and then fails with
    DEVICE_DETACH_TIMEOUT.
    """
    vbd = _require_allowed(pool, self, VbdOperation.UNPLUG)
    return [_accept(pool, vbd, VbdOperation.UNPLUG, context, device=vbd.device)]


@call(
    operation,
    operation=VbdOperation.UNPLUG_FORCE,
    role=Role.VM_ADMIN,
    errors=("DEVICE_DETACH_TIMEOUT",),
)
def unplug_force(pool: Pool, context: Context, self: Vbd) -> list[ev.Event]:
    """Hot-unplug the specified VBD, exactly as VBD.unplug does.

    No supported hypervisor can detach a disk that the guest does not release.
    """
    vbd = _require_allowed(pool, self, VbdOperation.UNPLUG_FORCE)
    return [_accept(pool, vbd, VbdOperation.UNPLUG_FORCE, context, device=vbd.device)]


@call(operation, operation=VbdOperation.INSERT, role=Role.VM_OPERATOR)
def insert(
    pool: Pool, context: Context, vbd: Vbd, vdi: Vdi, *, replace: bool = False
) -> list[ev.Event]:
    """Insert new media into the device. With `replace`, a vmpool extension, it need not be empty.

    If the drive is not attached to a running guest, only the record changes.
    """
    is_swap = replace and not has_no_disk(vbd)
    vbd = _require_allowed(pool, vbd, VbdOperation.EJECT if is_swap else VbdOperation.INSERT)
    validate_disk(pool, vbd.config, vdi)
    if not vbd.currently_attached:
        return [sev.VbdInserted(vbd=vbd.ref, vdi=vdi.ref), ev.TaskSucceeded(task=context.task)]
    vm = pool.vms[vbd.config.VM]
    assert_available(pool, vdi)
    if operations := vdi.current_operations:
        raise OtherOperationInProgress("VDI", vdi.ref, operations)
    if not can_access_sr(pool, vm.resident_on, vdi.config.SR):
        raise VmRequiresSr(vm.ref, vdi.config.SR)
    accepted = accept_device_operation(
        vm,
        vbd.ref,
        VbdOperation.INSERT,
        context,
        object_class="VBD",
        name=vbd.device,
        vdi=vdi.ref,
    )
    return [accepted]


@call(operation, operation=VbdOperation.EJECT, role=Role.VM_OPERATOR)
def eject(pool: Pool, context: Context, vbd: Vbd) -> list[ev.Event]:
    """Remove the media from the device, even if the guest has locked the drive."""
    vbd = _require_allowed(pool, vbd, VbdOperation.EJECT)
    if not vbd.currently_attached:
        return [sev.VbdEjected(vbd=vbd.ref), ev.TaskSucceeded(task=context.task)]
    return [_accept(pool, vbd, VbdOperation.EJECT, context, device=vbd.device)]


def _require_allowed(pool: Pool, vbd: Vbd, kind: VbdOperation) -> Vbd:
    """Return the VBD, or raise the XenAPI error that prevents the operation now."""
    if error := vbd_operation_error(pool, vbd, kind):
        raise error
    return vbd


def _accept(
    pool: Pool, vbd: Vbd, kind: VbdOperation, context: Context, *, device: str
) -> ev.DeviceOperationAccepted:
    """Return the event that accepts a VBD operation. `device` is the disk's name in the domain."""
    vm = pool.vms[vbd.config.VM]
    return accept_device_operation(vm, vbd.ref, kind, context, object_class="VBD", name=device)
