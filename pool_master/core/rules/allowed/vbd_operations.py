"""Decides which operations are allowed on a VBD.

As in vm_operations.py, one predicate both refuses calls and fills `allowed_operations`.
"""

from typing import Final

from pool_master.core.rules.device_operations import domain_error
from pool_master.core.rules.storage.deletion_protection import vbd_protection_error
from pool_master.core.rules.storage.disks import (
    can_access_sr,
    disk_error,
    has_no_disk,
    is_reset_for,
    may_claim_disks,
)
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vbd
from pool_master.core.state.vm import Vm
from shared.xenapi.enums import PowerState, VbdOperation, VbdType
from shared.xenapi.errors import (
    DeviceAlreadyAttached,
    DeviceAlreadyDetached,
    OperationNotAllowed,
    OtherOperationInProgress,
    VbdIsEmpty,
    VbdNotEmpty,
    VbdNotRemovableMedia,
    VbdNotUnpluggable,
    VdiOnBootModeIncompatibleWithOperation,
    VmBadPowerState,
    VmRequiresSr,
    XenApiError,
)
from shared.xenapi.refs import TaskRef

_Op = VbdOperation

# In the order of allowed_operations.
VBD_OPERATIONS: Final = (_Op.EJECT, _Op.INSERT, _Op.PLUG, _Op.UNPLUG, _Op.UNPLUG_FORCE)
MEDIA: Final = (_Op.INSERT, _Op.EJECT)
UNPLUGGING: Final = (_Op.UNPLUG, _Op.UNPLUG_FORCE)


def vbd_operation_error(pool: Pool, vbd: Vbd, operation: VbdOperation) -> XenApiError | None:
    """Return why `operation` is not allowed on `vbd` now; None if it is."""
    vm = pool.vms[vbd.config.VM]
    if error := busy_error(pool, vbd):
        return error
    if operation in MEDIA:
        return _medium_error(pool, vm, vbd, operation)
    return _plug_error(pool, vm, vbd, operation)


def busy_error(pool: Pool, vbd: Vbd) -> XenApiError | None:
    """Return an error if an operation on the device is in progress."""
    if current := current_vbd_operations(pool, vbd):
        return OtherOperationInProgress("VBD", vbd.ref, current)
    return None


def _plug_error(  # noqa: PLR0911 - one return per case
    pool: Pool, vm: Vm, vbd: Vbd, operation: VbdOperation
) -> XenApiError | None:
    # Clients unplug a disk before they detach it, and would leave the guest without the disk.
    if operation in UNPLUGGING and (blocked := vbd_protection_error(pool, vbd)):
        return blocked
    if operation in UNPLUGGING and not vbd.config.unpluggable:
        return VbdNotUnpluggable(vbd.ref)
    is_plug = operation is _Op.PLUG
    # A paused guest detects a new disk when it is unpaused, but cannot release a disk.
    expected = (PowerState.RUNNING, PowerState.PAUSED) if is_plug else (PowerState.RUNNING,)
    if vm.power_state not in expected:
        return VmBadPowerState(vm.ref, expected=expected, actual=vm.power_state)
    if is_plug == vbd.currently_attached:
        return DeviceAlreadyAttached(vbd.ref) if is_plug else DeviceAlreadyDetached(vbd.ref)
    if vbd.appears_as_cd and vbd.config.type is not VbdType.CD:
        return OperationNotAllowed("the OVF environment is in a CD drive: first shut down the VM")
    if vbd.config.type is VbdType.CD:
        return OperationNotAllowed(
            "HVM CDROMs cannot be hotplugged/unplugged, only inserted or ejected"
        )
    error = domain_error(pool, vm)
    if error is not None or not is_plug:
        return error
    if is_reset_for(pool.vdis[vbd.config.VDI], vbd):
        return VdiOnBootModeIncompatibleWithOperation()
    sr = pool.vdis[vbd.config.VDI].config.SR
    if not can_access_sr(pool, vm.resident_on, sr):
        return VmRequiresSr(vm.ref, sr)
    return disk_error(pool, vbd)


def _medium_error(pool: Pool, vm: Vm, vbd: Vbd, operation: VbdOperation) -> XenApiError | None:
    if vbd.config.type is not VbdType.CD:
        return VbdNotRemovableMedia(vbd.ref)
    if has_no_disk(vbd) == (operation is _Op.EJECT):
        return VbdIsEmpty(vbd.ref) if operation is _Op.EJECT else VbdNotEmpty(vbd.ref)
    if may_claim_disks(vm):
        return OtherOperationInProgress("VM", vm.ref, vm.current_operations)
    if not vbd.currently_attached:
        return None
    if vm.power_state is not PowerState.RUNNING:
        expected = (PowerState.HALTED, PowerState.RUNNING)
        return VmBadPowerState(vm.ref, expected=expected, actual=vm.power_state)
    return domain_error(pool, vm)


def current_vbd_operations(pool: Pool, vbd: Vbd) -> dict[TaskRef, VbdOperation]:
    """Return the operations in progress on a VBD, by task."""
    return {x.task: VbdOperation(x.operation) for x in pool.operations_on(vbd.ref)}


def allowed_vbd_operations(pool: Pool, vbd: Vbd) -> tuple[VbdOperation, ...]:
    """Return the operations allowed on a VBD now."""
    return tuple(
        operation
        for operation in VBD_OPERATIONS
        if vbd_operation_error(pool, vbd, operation) is None
    )
