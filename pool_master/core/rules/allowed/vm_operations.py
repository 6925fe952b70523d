"""Decides which operations are allowed on a VM.

One predicate, `operation_error`, both refuses calls and fills `allowed_operations` (I7). All code
that needs to know whether an operation is allowed must call it. The tables are XenAPI's and are
complete, so an API method that is added later already has its row. Every advertised operation is
implemented, as an API method or over HTTP.
"""

from functools import partial
from typing import Final

from pool_master.core.rules.storage.lost_disks import has_forgotten_disks, lost_disk_error
from pool_master.core.rules.vm_traits import ROWS, Trait, operations_with
from pool_master.core.state.vm import Vm, is_set_in_platform
from pool_master.core.state.with_changes import with_changes
from shared.xenapi.enums import PowerState, VmOperation
from shared.xenapi.errors import (
    HostOffline,
    OperationBlocked,
    OperationNotAllowed,
    OtherOperationInProgress,
    ProvisionOnlyAllowedOnTemplate,
    RevertOnlyAllowedOnSnapshot,
    VmAssignedToSnapshotSchedule,
    VmBadPowerState,
    VmHasPciAttached,
    VmHasVusbs,
    VmIsImmobile,
    VmIsSnapshot,
    VmIsTemplate,
    VmIsUsingNestedVirt,
    VmSnapshotWithQuiesceNotSupported,
    VtpmMaxAmountReached,
    XenApiError,
)
from shared.xenapi.refs import NULL_VMSS

_H, _R, _S = PowerState.HALTED, PowerState.RUNNING, PowerState.SUSPENDED
_Op = VmOperation

ALLOWED_POWER_STATES: Final = {name: row.states for name, row in ROWS.items()}

# In the order of allowed_operations.
ADVERTISED: Final = (
    _Op.CHANGING_DYNAMIC_RANGE,
    _Op.CHANGING_NVRAM,
    _Op.CHANGING_SHADOW_MEMORY,
    _Op.CHANGING_STATIC_RANGE,
    _Op.CHANGING_VCPUS_LIVE,
    _Op.CHECKPOINT,
    _Op.CLEAN_REBOOT,
    _Op.CLEAN_SHUTDOWN,
    _Op.CLONE,
    _Op.COPY,
    _Op.CREATE_VTPM,
    _Op.DESTROY,
    _Op.EXPORT,
    _Op.HARD_REBOOT,
    _Op.HARD_SHUTDOWN,
    _Op.MAKE_INTO_TEMPLATE,
    _Op.METADATA_EXPORT,
    _Op.MIGRATE_SEND,
    _Op.PAUSE,
    _Op.POOL_MIGRATE,
    _Op.PROVISION,
    _Op.RESUME,
    _Op.RESUME_ON,
    _Op.REVERT,
    _Op.SNAPSHOT,
    _Op.START,
    _Op.START_ON,
    _Op.SUSPEND,
    _Op.UNPAUSE,
)

ALLOWED_ON_TEMPLATE: Final = (
    _Op.CHANGING_NVRAM,
    _Op.CHANGING_DYNAMIC_RANGE,
    _Op.CHANGING_SHADOW_MEMORY,
    _Op.CHANGING_STATIC_RANGE,
    _Op.CHANGING_MEMORY_LIMITS,
    _Op.CHANGING_VCPUS,
    _Op.CLONE,
    _Op.COPY,
    _Op.DESTROY,
    _Op.EXPORT,
    _Op.METADATA_EXPORT,
    _Op.MIGRATE_SEND,
    _Op.PROVISION,
    _Op.POWER_STATE_RESET,
    _Op.ASSERT_OPERATION_VALID,
    _Op.UPDATE_ALLOWED_OPERATIONS,
)

ALLOWED_ON_SNAPSHOT: Final = (
    _Op.CLONE,
    _Op.COPY,
    _Op.DESTROY,
    _Op.EXPORT,
    _Op.METADATA_EXPORT,
    _Op.REVERT,
    _Op.HARD_SHUTDOWN,
    _Op.CREATE_TEMPLATE,
    _Op.POWER_STATE_RESET,
    _Op.ASSERT_OPERATION_VALID,
    _Op.UPDATE_ALLOWED_OPERATIONS,
)

_NOT_ON_DEFAULT: Final = (_Op.DESTROY, _Op.MIGRATE_SEND)
# Not allowed on VMs with USB passthrough.
_WITHOUT_VUSBS: Final = (
    *(_Op.SUSPEND, _Op.SNAPSHOT, _Op.CHECKPOINT),
    *(_Op.MIGRATE_SEND, _Op.POOL_MIGRATE),
)
_COPYING: Final = (_Op.CLONE, _Op.COPY, _Op.EXPORT)
# These would use a VM as if it were complete, or give it to a pool that does not know the loss.
_NEEDS_ALL_DISKS: Final = (_Op.START, _Op.START_ON, _Op.MIGRATE_SEND, *_COPYING)
_SNAPSHOTTING: Final = (_Op.SNAPSHOT, _Op.CHECKPOINT)
_ALLOWED_DURING_MIGRATE_SEND: Final = (_Op.METADATA_EXPORT, _Op.CLEAN_SHUTDOWN, _Op.CLEAN_REBOOT)
_MOVING: Final = operations_with(Trait.MOVES_MEMORY)
_BALLOONING: Final = (_Op.CHANGING_DYNAMIC_RANGE, _Op.CHANGING_MEMORY_LIVE)
_NEEDS_HOST: Final = operations_with(Trait.NEEDS_HOST)
_STATE_UNCERTAIN: Final = operations_with(Trait.STATE_UNCERTAIN)
# Allowed during any other operation, because they are needed when everything else is stuck.
_ALWAYS: Final = (_Op.POWER_STATE_RESET, _Op.ASSERT_OPERATION_VALID, _Op.UPDATE_ALLOWED_OPERATIONS)


def operation_error(
    vm: Vm,
    operation: VmOperation,
    *,
    is_host_offline: bool = False,
    cannot_migrate: bool = False,
    is_forced: bool = False,
) -> XenApiError | None:
    """Return why `operation` is not allowed on `vm` now, or None if it is.

    The checks run in the order that VM.assert_operation_valid documents.

    Args:
        is_host_offline: the VM's host is dead or unreachable (`Pool.is_host_offline`).
        cannot_migrate: that host's hypervisor does not support migration (`Pool.cannot_migrate`).
        is_forced: ignore the `nomigrate` and `nested-virt` flags when the guest's memory is moved.
    """
    if operation in vm.config.blocked_operations:
        return OperationBlocked(vm.ref, vm.config.blocked_operations[operation])
    expected = ALLOWED_POWER_STATES[operation]
    if vm.is_a_snapshot and operation in _COPYING:
        expected = (_H, _S)  # The new VM gets only the disks.
    if vm.power_state not in expected:
        return VmBadPowerState(vm.ref, expected=expected, actual=vm.power_state)
    if vm.current_operations and not _is_allowed_concurrently(operation, vm):
        return OtherOperationInProgress("VM", vm.ref, vm.current_operations)
    return (
        _kind_error(vm, operation)
        or _loss_error(vm, operation)
        or _limit_error(vm, operation)
        or _mobility_error(vm, operation, is_forced=is_forced)
        or _resident_host_error(
            vm, operation, is_host_offline=is_host_offline, cannot_migrate=cannot_migrate
        )
    )


def restart_error(vm: Vm) -> XenApiError | None:
    """Return why the pool would not start the VM on any host once it is halted; None if it would.

    Only the VM itself is checked, such as whether `start` is blocked. Its operations in flight, its
    disks and the hosts' resources are ignored. Both the failover plan and the restarts use this
    function.
    """
    return operation_error(with_changes(vm, power_state=_H, current_operations={}), _Op.START)


def live_clone_error(vm: Vm) -> XenApiError | None:
    """Return why VM.clone_live is not allowed now: any error of a clone, except the power state."""
    return operation_error(with_changes(vm, power_state=_H), _Op.CLONE)


def disk_snapshot_error(vm: Vm, *, is_host_offline: bool = False) -> XenApiError | None:
    """Return why the VM's disks cannot be captured now, for a snapshot, a backup or a replica.

    Unlike XenAPI's VM.snapshot, this allows USB devices, because no state of a device is saved.
    """
    return operation_error(
        with_changes(vm, VUSBs=()), _Op.SNAPSHOT, is_host_offline=is_host_offline
    )


def assert_vm_operation_allowed(vm: Vm, kind: VmOperation) -> None:
    """Raise the `operation_error` for this operation, if any. The host's state is not checked."""
    if error := operation_error(vm, kind):
        raise error


def _is_allowed_concurrently(operation: VmOperation, vm: Vm) -> bool:
    """Return whether the operation may run during the VM's current ones."""
    running = tuple(vm.current_operations.values())
    if operation in _ALWAYS:
        return True
    for family in (_COPYING, _SNAPSHOTTING, (_Op.GET_BOOT_RECORD,)):
        if operation in family and all(other in family for other in running):
            return True
    if any(other in _STATE_UNCERTAIN for other in running):
        return False
    if operation is _Op.HARD_SHUTDOWN:
        return _Op.HARD_SHUTDOWN not in running
    if operation is _Op.HARD_REBOOT:
        return _Op.HARD_SHUTDOWN not in running and _Op.HARD_REBOOT not in running
    # A move is listed together with its live migration.
    return set(running) == {_Op.MIGRATE_SEND} and operation in _ALLOWED_DURING_MIGRATE_SEND


def _kind_error(vm: Vm, operation: VmOperation) -> XenApiError | None:
    """Return an error if the operation is invalid for this kind of VM, such as a template."""
    if vm.config.is_a_template and not vm.is_a_snapshot:
        is_protected = operation in _NOT_ON_DEFAULT and vm.is_default_template
        if operation not in ALLOWED_ON_TEMPLATE or is_protected:
            return VmIsTemplate(vm.ref, operation)
    if vm.is_a_snapshot and operation not in ALLOWED_ON_SNAPSHOT:
        return VmIsSnapshot(vm.ref, operation)
    if operation is _Op.PROVISION and not vm.config.is_a_template:
        return ProvisionOnlyAllowedOnTemplate()
    if operation is _Op.REVERT and not vm.is_a_snapshot:
        return RevertOnlyAllowedOnSnapshot()
    if vm.is_control_domain:
        return OperationNotAllowed(f"{operation} on a control domain")
    return None


def _loss_error(vm: Vm, operation: VmOperation) -> XenApiError | None:
    is_refused = vm.lost_disks and operation in _NEEDS_ALL_DISKS and has_forgotten_disks(vm)
    return lost_disk_error(vm) if is_refused else None


def _limit_error(vm: Vm, operation: VmOperation) -> XenApiError | None:
    """Return an error if the operation is unsupported, or conflicts with a device or a schedule."""
    if operation is _Op.SNAPSHOT_WITH_QUIESCE:
        return VmSnapshotWithQuiesceNotSupported(vm.ref)
    if vm.attached_PCIs and operation in _MOVING:
        return VmHasPciAttached(vm.ref)
    if vm.VUSBs and operation in _WITHOUT_VUSBS:
        return VmHasVusbs(vm.ref)
    if operation is _Op.MAKE_INTO_TEMPLATE and vm.snapshot_schedule != NULL_VMSS:
        return VmAssignedToSnapshotSchedule(vm.ref, vm.snapshot_schedule)
    if operation is _Op.CREATE_VTPM and vm.VTPMs:
        return VtpmMaxAmountReached(len(vm.VTPMs))
    return None


def _mobility_error(vm: Vm, operation: VmOperation, *, is_forced: bool) -> XenApiError | None:
    if operation in _BALLOONING and vm.power_state is _R and is_set_in_platform(vm, "nested-virt"):
        return VmIsUsingNestedVirt(vm.ref)
    if operation not in _MOVING or is_forced:
        return None
    if _is_immobile(vm):
        return VmIsImmobile(vm.ref)
    return None


def _resident_host_error(
    vm: Vm, operation: VmOperation, *, is_host_offline: bool, cannot_migrate: bool
) -> XenApiError | None:
    if is_host_offline and operation in _NEEDS_HOST:
        return HostOffline(vm.resident_on)
    if cannot_migrate and operation is _Op.POOL_MIGRATE:
        return OperationNotAllowed("the hypervisor of the VM's host does not support migration")
    return None


def _is_immobile(vm: Vm) -> bool:
    return is_set_in_platform(vm, "nomigrate") or is_set_in_platform(vm, "nested-virt")


def allowed_operations(
    vm: Vm, *, is_host_offline: bool = False, cannot_migrate: bool = False
) -> tuple[VmOperation, ...]:
    """Return the operations allowed on `vm` now, in XenAPI's order.

    Most idle VMs have the same result, so it is cached. The cache key must contain everything about
    an idle VM that `operation_error` reads.
    """
    config = vm.config
    if vm.current_operations or config.blocked_operations or vm.lost_disks or _is_immobile(vm):
        return _compute_allowed(vm, is_host_offline=is_host_offline, cannot_migrate=cannot_migrate)
    key = (
        vm.power_state,
        config.is_a_template,
        vm.is_default_template,
        vm.is_a_snapshot,
        vm.is_control_domain,
        bool(vm.VTPMs),
        bool(vm.VUSBs),
        bool(vm.attached_PCIs),
        vm.snapshot_schedule != NULL_VMSS,
        is_host_offline,
        cannot_migrate,
    )
    known = _IDLE_VM_CACHE.get(key)
    if known is None:
        known = _IDLE_VM_CACHE[key] = _compute_allowed(
            vm, is_host_offline=is_host_offline, cannot_migrate=cannot_migrate
        )
    return known


_IDLE_VM_CACHE: dict[tuple[object, ...], tuple[VmOperation, ...]] = {}


def _compute_allowed(
    vm: Vm, *, is_host_offline: bool, cannot_migrate: bool
) -> tuple[VmOperation, ...]:
    error = partial(
        operation_error, vm, is_host_offline=is_host_offline, cannot_migrate=cannot_migrate
    )
    return tuple(x for x in ADVERTISED if error(x) is None)
