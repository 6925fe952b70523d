"""API methods that set a VM's static memory limits and the dynamic range of its balloon.

The static limits apply at boot. After every change, static_min <= dynamic_min <= dynamic_max <=
static_max.

For a Halted VM, only the settings change. For a running VM, the host first resizes the balloon, and
a higher minimum is accepted only if the host has enough memory. A VM with nested virtualization
(platform:nested-virt) has no balloon, so both its dynamic limits equal static_max.
"""

from typing import Annotated, Any, Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.allowed.vm_operations import operation_error
from pool_master.core.rules.calls import call
from pool_master.core.rules.capacity.placement import (
    OVERHEAD_SHARE,
    fixed_overhead,
    growth_error,
    is_memory_too_small,
    memory_available,
    memory_needed,
)
from pool_master.core.rules.hardware.sizes import withdraw_pending
from pool_master.core.schema.datamodel import INT, command, operation, query
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm, VmConfig, platform_has
from pool_master.core.state.with_changes import with_changes
from pool_master.core.vm.live_changes import set_vm_field
from pool_master.core.vm.operations import accept, host_for_operation
from shared.limits.ranges import BYTES_RANGE, MEMORY_RANGE
from shared.xenapi.enums import PowerState, Role, VmOperation
from shared.xenapi.errors import (
    HostNotEnoughFreeMemory,
    MemoryConstraintViolation,
    MemoryConstraintViolationMaxpin,
    MemoryConstraintViolationOrder,
)

KIB: Final = 1024
Memory = Annotated[int, MEMORY_RANGE]


_LIVE_OPTIONS: Final[dict[str, Any]] = {
    "role": Role.VM_POWER_ADMIN,
    "errors": ("VMS_FAILED_TO_COOPERATE",),
}


_RANGE_OPTIONS: Final = {**_LIVE_OPTIONS, "operation": VmOperation.CHANGING_DYNAMIC_RANGE}


@call(query, returns=INT)
def maximise_memory(self: Vm, total: Annotated[int, BYTES_RANGE], approximate: bool) -> int:
    """Return the maximum guest memory that fits in `total` bytes, including its overhead.

    `approximate` is ignored.
    """
    fixed = fixed_overhead(self)
    return max(0, (total - fixed) * OVERHEAD_SHARE // (OVERHEAD_SHARE + 1))


@call(operation, **_RANGE_OPTIONS)
def set_memory_dynamic_range(
    pool: Pool, context: Context, self: Vm, min: Memory, max: Memory
) -> list[ev.Event]:
    """Set the minimum and maximum amounts of physical memory the VM is allowed to use.

    For a Halted VM, only the settings change. A Running guest's memory follows
    `memory_dynamic_max`, as far as the host's memory allows. A minimum above the VM's reservation
    is reserved as soon as the call is accepted. If the host lacks that memory, the error is
    HOST_NOT_ENOUGH_FREE_MEMORY. Its parameters are in KiB for changes of the dynamic range, and in
    bytes everywhere else.
    """
    return _set_range(pool, self, context, minimum=min, maximum=max)


@call(operation, **_RANGE_OPTIONS)
def set_memory_dynamic_max(pool: Pool, context: Context, self: Vm, value: int) -> list[ev.Event]:
    """Set the memory_dynamic_max field, and apply it to the VM if it is running.

    This is VM.set_memory_dynamic_range with the other limit unchanged.
    """
    minimum = self.config.memory_dynamic_min
    return _set_range(pool, self, context, minimum=minimum, maximum=value)


@call(operation, **_RANGE_OPTIONS)
def set_memory_dynamic_min(pool: Pool, context: Context, self: Vm, value: int) -> list[ev.Event]:
    """Set the memory_dynamic_min field, and apply it to the VM if it is running.

    This is VM.set_memory_dynamic_range with the other limit unchanged.
    """
    maximum = self.config.memory_dynamic_max
    return _set_range(pool, self, context, minimum=value, maximum=maximum)


_BOUND_OPTIONS: Final = {**_LIVE_OPTIONS, "operation": VmOperation.CHANGING_MEMORY_LIVE}


@call(operation, **_BOUND_OPTIONS)
def set_memory_dynamic_max_live(
    pool: Pool, context: Context, self: Vm, max: Memory
) -> list[ev.Event]:
    """Set memory_dynamic_max in database and on running VM.

    This is VM.set_memory_dynamic_max, but only for a Running VM.
    """
    minimum = self.config.memory_dynamic_min
    kind = VmOperation.CHANGING_MEMORY_LIVE
    return _change_live(pool, self, kind, context, minimum=minimum, maximum=max)


@call(operation, **_BOUND_OPTIONS)
def set_memory_dynamic_min_live(
    pool: Pool, context: Context, self: Vm, min: Memory
) -> list[ev.Event]:
    """Set memory_dynamic_min in database and on running VM.

    This is VM.set_memory_dynamic_min, but only for a Running VM.
    """
    maximum = self.config.memory_dynamic_max
    kind = VmOperation.CHANGING_MEMORY_LIVE
    return _change_live(pool, self, kind, context, minimum=min, maximum=maximum)


def _set_range(
    pool: Pool, vm: Vm, context: Context, *, minimum: int, maximum: int
) -> list[ev.Event]:
    """Return the events that set the dynamic range in bytes, live unless the VM is Halted.

    Raises:
        XenApiError: the range is invalid, the VM's state forbids the change, or the host or the
            failover plan lacks the memory.
    """
    kind = VmOperation.CHANGING_DYNAMIC_RANGE
    if vm.power_state is not PowerState.HALTED:
        return _change_live(pool, vm, kind, context, minimum=minimum, maximum=maximum)
    values = {"memory_dynamic_min": minimum, "memory_dynamic_max": maximum}
    return _set(vm, kind, values)


def _change_live(
    pool: Pool, vm: Vm, kind: VmOperation, context: Context, *, minimum: int, maximum: int
) -> list[ev.Event]:
    """Return the event that accepts a new dynamic range, in bytes, for a running guest.

    Raises:
        XenApiError: the range is invalid, or the host lacks the memory.
    """
    host = host_for_operation(pool, vm, kind)
    requested = args.Memory(memory_dynamic_min=minimum, memory_dynamic_max=maximum)
    config = with_changes(vm.config, memory_dynamic_min=minimum, memory_dynamic_max=maximum)
    _assert_bounds(config)
    changed_vm = with_changes(vm, config=config)
    if is_memory_too_small(changed_vm.config):
        raise MemoryConstraintViolation()
    needed = memory_needed(changed_vm)
    available = memory_available(pool, host, without=vm)
    if needed > max(available, memory_needed(vm)):
        # Only in this API method, the error's amounts are in KiB.
        raise HostNotEnoughFreeMemory(needed=needed // KIB, available=available // KIB)
    return [accept(vm, kind, context, host=host, arguments=requested)]


@call(command, role=Role.POOL_OPERATOR)
def set_memory_overcommit(pool: Pool, self: Vm, value: Memory) -> list[ev.Event]:
    """vmpool extension: reserve up to `value` bytes less than memory_static_max for the VM.

    This trusts the guest's balloon driver. The dynamic minimum is always reserved, and so is all
    memory of a VM with PCI devices. Lowering the value is refused if the VM's host does not have
    the additional memory. The error is then HOST_NOT_ENOUGH_FREE_MEMORY. Overcommitted VMs share
    their host's free memory: each gets the same fraction of the range between its reservation and
    `memory_dynamic_max` (docs/how-to/high-availability.md#memory-overcommit).
    """
    if error := growth_error(pool, self, with_changes(self, memory_overcommit=value)):
        raise error
    return [set_vm_field(self, "memory_overcommit", value)]


_HALTED_OPTIONS: Final[dict[str, Any]] = {
    "role": Role.VM_POWER_ADMIN,
    "waits": True,
}


_STATIC_OPTIONS: Final = {**_HALTED_OPTIONS, "operation": VmOperation.CHANGING_STATIC_RANGE}


@call(command, **_STATIC_OPTIONS)
def set_memory_static_max(self: Vm, value: int) -> list[ev.Event]:
    """Set the memory_static_max field. The VM must be Halted."""
    values = {"memory_static_max": value}
    return _set(self, VmOperation.CHANGING_STATIC_RANGE, values)


@call(command, **_STATIC_OPTIONS)
def set_memory_static_min(self: Vm, value: int) -> list[ev.Event]:
    """Set the memory_static_min field. The VM must be Halted."""
    values = {"memory_static_min": value}
    return _set(self, VmOperation.CHANGING_STATIC_RANGE, values)


@call(command, **_STATIC_OPTIONS)
def set_memory_static_range(self: Vm, min: Memory, max: Memory) -> list[ev.Event]:
    """Set the static (boot-time) range of virtual memory that the VM is allowed to use.

    The VM must be Halted.
    """
    values = {"memory_static_min": min, "memory_static_max": max}
    return _set(self, VmOperation.CHANGING_STATIC_RANGE, values)


_LIMITS_OPTIONS: Final = {**_HALTED_OPTIONS, "operation": VmOperation.CHANGING_MEMORY_LIMITS}


@call(command, **_LIMITS_OPTIONS)
def set_memory_limits(
    self: Vm,
    *,
    static_min: Memory,
    static_max: Memory,
    dynamic_min: Memory,
    dynamic_max: Memory,
) -> list[ev.Event]:
    """Set the memory limits of this VM, which must be Halted."""
    values = {
        "memory_static_min": static_min,
        "memory_static_max": static_max,
        "memory_dynamic_min": dynamic_min,
        "memory_dynamic_max": dynamic_max,
    }
    return _set(self, VmOperation.CHANGING_MEMORY_LIMITS, values)


@call(command, **_LIMITS_OPTIONS)
def set_memory(self: Vm, value: Memory) -> list[ev.Event]:
    """Set static_max, dynamic_min and dynamic_max to this value. The VM must be Halted."""
    names = ("memory_static_max", "memory_dynamic_min", "memory_dynamic_max")
    values = dict.fromkeys(names, value)
    return _set(self, VmOperation.CHANGING_MEMORY_LIMITS, values)


def _set(vm: Vm, kind: VmOperation, values: dict[str, int]) -> list[ev.Event]:
    """Validate new memory limits, and return the events that set them.

    `values` maps field names to bytes. The operation `kind` must be allowed on the VM. The
    change replaces a pending change of memory.
    """
    if error := operation_error(vm, kind):
        raise error
    config = with_changes(vm.config, **values)
    _assert_bounds(config)
    # VM.create accepts zero memory, so a size that is already too small may be corrected in several
    # steps.
    if is_memory_too_small(config) and not is_memory_too_small(vm.config):
        raise MemoryConstraintViolation()
    settings = (set_vm_field(vm, name, value) for name, value in values.items())
    return [*settings, *withdraw_pending(vm, memory=True)]


def _assert_bounds(config: VmConfig) -> None:
    """Raise an error unless the limits are in order, and fixed for nested virtualization."""
    bounds = (
        0,
        config.memory_static_min,
        config.memory_dynamic_min,
        config.memory_dynamic_max,
        config.memory_static_max,
    )
    if list(bounds) != sorted(bounds):
        raise MemoryConstraintViolationOrder()
    is_pinned = config.memory_dynamic_min == config.memory_static_max
    if platform_has(config, "nested-virt") and not is_pinned:
        raise MemoryConstraintViolationMaxpin("the VM uses nested virtualization")
