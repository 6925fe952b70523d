"""Decides which operations are allowed on a VIF.

As in vm_operations.py, one predicate both refuses calls and fills `allowed_operations`.
"""

from typing import Final

from pool_master.core.rules.device_operations import domain_error
from pool_master.core.rules.networks.vifs import vif_network_error
from pool_master.core.state.network import Vif
from pool_master.core.state.pool import Pool
from shared.xenapi.enums import PowerState, VifOperation
from shared.xenapi.errors import (
    DeviceAlreadyAttached,
    DeviceAlreadyDetached,
    OtherOperationInProgress,
    VmBadPowerState,
    XenApiError,
)
from shared.xenapi.refs import TaskRef

# In the order of allowed_operations.
VIF_OPERATIONS: Final = (VifOperation.PLUG, VifOperation.UNPLUG)


def vif_operation_error(pool: Pool, vif: Vif, operation: VifOperation) -> XenApiError | None:
    """Return why `operation` is not allowed on `vif` now; None if it is."""
    vm = pool.vms[vif.config.VM]
    if current := current_vif_operations(pool, vif):
        return OtherOperationInProgress("VIF", vif.ref, current)
    if vm.power_state is not PowerState.RUNNING:
        return VmBadPowerState(vm.ref, expected=(PowerState.RUNNING,), actual=vm.power_state)
    is_plug = operation is VifOperation.PLUG
    if is_plug == vif.currently_attached:
        return DeviceAlreadyAttached(vif.ref) if is_plug else DeviceAlreadyDetached(vif.ref)
    if error := domain_error(pool, vm):
        return error
    return vif_network_error(pool, vm, vif, vm.resident_on) if is_plug else None


def current_vif_operations(pool: Pool, vif: Vif) -> dict[TaskRef, VifOperation]:
    """Return the operations in progress on a VIF, by task."""
    return {x.task: VifOperation(x.operation) for x in pool.operations_on(vif.ref)}


def allowed_vif_operations(pool: Pool, vif: Vif) -> tuple[VifOperation, ...]:
    """Return the operations allowed on a VIF now."""
    return tuple(
        operation
        for operation in VIF_OPERATIONS
        if vif_operation_error(pool, vif, operation) is None
    )
