"""VM.resize: changes a VM's memory and VCPUs, live if possible and otherwise at its next start.

Problem: a running guest can only grow, and only within its headroom. The pool must reserve memory
before the guest can use it (I8), and a resize must never endanger the restart of a protected VM.

Mechanism: the requested size is first stored as pending. If the guest may be able to grow, an
operation reserves the memory, and its host plugs in what fits. The part that the host reports moves
into the VM's settings. The rest stays pending until a start or a reboot finds room for it.

Safety: the settings change only with the domain, so they always cover what the guest can use. A
pending size reserves nothing, and restarts after a failure ignore it. See
docs/design/guests.md#sizes.

The command has totals, so it can be repeated, and an inventory corrects a lost result. The host
decides whether the domain has the headroom, since it may come from a checkpoint or another pool. A
start without room for the pending size falls back to the old size, with an alert. A reboot reserves
the larger of the two, because the guest may refuse to shut down.
"""

from typing import Annotated, Final

from pool_master.core.ha.overcommit import guard_failover_plan
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.access.protected_settings import role_of_actor
from pool_master.core.rules.access.roles import assert_role
from pool_master.core.rules.allowed.vm_operations import assert_vm_operation_allowed
from pool_master.core.rules.calls import call
from pool_master.core.rules.capacity.placement import config_error, size_error
from pool_master.core.rules.domains import is_current_target, is_domain_active
from pool_master.core.rules.hardware.sizes import (
    has_headroom,
    resize_events,
    resized,
    set_pending,
    withdraw_pending,
)
from pool_master.core.rules.vm_traits import Trait, operations_with
from pool_master.core.schema.datamodel import command, operation
from pool_master.core.schema.units import format_size
from pool_master.core.state import arguments as args
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.pool import Pool
from pool_master.core.state.size import SAME_SIZE, VmSize
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm, is_set_in_platform
from pool_master.core.state.with_changes import with_changes
from pool_master.core.vm.operations import accept, host_for_operation
from pool_master.core.vm.saga import CommandResult, Saga
from shared.alerts import catalog
from shared.limits.ranges import MEMORY_RANGE, VCPUS_RANGE
from shared.protocol.hotplug import HOTPLUG, GrowDomain
from shared.protocol.messages import CommandFailed
from shared.xenapi.enums import MessageClass, PowerState, Role, VmOperation
from shared.xenapi.errors import InvalidValue, OperationBlocked, XenApiError
from shared.xenapi.refs import NULL_HOST, TaskRef

REMARK_CHARACTERS_MAX: Final = 600
_MEMORY_OPERATIONS: Final = (
    VmOperation.CHANGING_MEMORY_LIMITS,
    VmOperation.CHANGING_STATIC_RANGE,
    VmOperation.CHANGING_DYNAMIC_RANGE,
    VmOperation.CHANGING_MEMORY_LIVE,
)
_VCPU_OPERATIONS: Final = (VmOperation.CHANGING_VCPUS, VmOperation.CHANGING_VCPUS_LIVE)
_NO_HEADROOM: Final = "The VM's hardware has no headroom; see `vmpool vm upgrade-hardware`."
_MIGRATIONS: Final = operations_with(Trait.MIGRATES)


def _remark_of(pool: Pool, context: Context) -> str:
    """Return the result of the call's task, or "" if the task is unfinished or gone."""
    task = pool.tasks.get(context.task)
    return "" if task is None else task.result.removeprefix("<value>").removesuffix("</value>")


def _succeeded(task: TaskRef, remark: str) -> ev.Event:
    """Return the event that ends a resize. The result is XML, so markup is dropped from `remark`."""
    text = "".join(x for x in remark if x.isprintable() and x not in "<>&")
    return ev.TaskSucceeded(task=task, result=text and f"<value>{text}</value>")


@call(
    operation,
    operation=VmOperation.CHANGING_MEMORY_LIVE,
    role=Role.VM_ADMIN,
    result=_remark_of,
    errors=("HOST_NOT_ENOUGH_FREE_MEMORY", "HOST_NOT_ENOUGH_PCPUS"),
)
def resize(
    pool: Pool,
    context: Context,
    self: Vm,
    memory: Annotated[int, MEMORY_RANGE],
    vcpus: Annotated[int, VCPUS_RANGE],
) -> list[ev.Event]:
    """vmpool extension: set the VM's memory (bytes) and number of VCPUs; 0 leaves one unchanged.

    A running guest grows immediately if it has the headroom. Any other change to a VM that is not
    Halted is stored in `pending_changes`, and takes effect at the next start or reboot. Changing
    the memory requires the role vm-power-admin. The result says why a change is pending, or that
    the guest does not use its new size. It is empty otherwise. The call works in any power state.
    See docs/how-to/configure-vms.md#change-the-memory-and-cpus.
    """
    size = VmSize(memory=memory, vcpus=vcpus)
    _assert_may_resize(self, size, context)
    if self.power_state is PowerState.HALTED:
        settings = resize_events(with_changes(self, pending_size=SAME_SIZE), size)
        settings += withdraw_pending(self, memory=bool(memory), vcpus=bool(vcpus))
        return [*settings, ev.TaskSucceeded(task=context.task)]
    change, old = _difference(pool, self, size), self.pending_size
    _assert_room(pool, self, change, context)
    pending = VmSize(
        memory=change.memory if memory else old.memory, vcpus=change.vcpus if vcpus else old.vcpus
    )
    live, remark = _live_part(pool, self, change)
    if not live:
        return [*set_pending(self, pending), _succeeded(context.task, remark)]
    if live != change:
        _assert_room(pool, self, live, context)
    kind = VmOperation.CHANGING_MEMORY_LIVE if live.memory else VmOperation.CHANGING_VCPUS_LIVE
    host = host_for_operation(pool, self, kind)
    arguments: args.VmArguments = args.Growth(size=live, remark=remark)
    if HOTPLUG not in pool.hosts[host].capabilities:
        arguments = args.Vcpus(VCPUs_at_startup=live.vcpus)
    return [
        *set_pending(self, pending),
        accept(self, kind, context, host=host, arguments=arguments),
    ]


@call(command, role=Role.VM_ADMIN, waits=True)
def cancel_pending_changes(context: Context, self: Vm) -> list[ev.Event]:
    """vmpool extension: withdraw the VM's `pending_changes`.

    Withdrawing a change of memory requires the role vm-power-admin.
    """
    if self.pending_size.memory:
        assert_role(role_of_actor(context.actor), Role.VM_POWER_ADMIN, "VM.cancel_pending_changes")
    if self.pending_size:
        _assert_configurable(self)
    return set_pending(self, SAME_SIZE)


def pending_changes(_pool: Pool, vm: Vm) -> dict[str, str]:
    """Return the field `VM.pending_changes`, with the keys "memory" (bytes) and "VCPUs"."""
    values = ("memory", vm.pending_size.memory), ("VCPUs", vm.pending_size.vcpus)
    return {key: str(value) for key, value in values if value}


def _assert_may_resize(vm: Vm, size: VmSize, context: Context) -> None:
    """Raise an error unless the caller may give the VM this size, and the VM could boot with it."""
    if not size:
        raise InvalidValue("memory or vcpus must be greater than 0", 0)
    if size.memory:
        assert_role(role_of_actor(context.actor), Role.VM_POWER_ADMIN, "VM.resize")
    kinds = (_MEMORY_OPERATIONS if size.memory else ()) + (_VCPU_OPERATIONS if size.vcpus else ())
    for kind in kinds:
        if kind in vm.config.blocked_operations:
            raise OperationBlocked(vm.ref, vm.config.blocked_operations[kind])
    _assert_configurable(vm)
    error = config_error(with_changes(vm, config=resized(vm.config, size)))
    # A VM that cannot boot may be repaired in several steps.
    if error and config_error(vm) is None:
        raise error


def _assert_configurable(vm: Vm) -> None:
    """Raise an error for a snapshot or a control domain, or while an operation is in progress."""
    config = with_changes(vm.config, blocked_operations={})
    halted = with_changes(vm, config=config, power_state=PowerState.HALTED)
    assert_vm_operation_allowed(halted, VmOperation.CHANGING_MEMORY_LIMITS)


def _current_vcpus(pool: Pool, vm: Vm) -> int:
    """Return the number of VCPUs that the guest has. `VCPUs_at_startup` can differ from it."""
    metrics = pool.vm_metrics.get(vm.metrics)
    return (metrics.VCPUs_number if metrics else 0) or vm.config.VCPUs_at_startup


def _difference(pool: Pool, vm: Vm, size: VmSize) -> VmSize:
    """Return the parts of `size` that differ from the VM's settings or from its guest."""
    config = vm.config
    is_same_memory = size.memory == config.memory_static_max == config.memory_dynamic_max
    return VmSize(
        memory=0 if is_same_memory else size.memory,
        vcpus=0
        if size.vcpus == config.VCPUs_at_startup == _current_vcpus(pool, vm)
        else size.vcpus,
    )


def _assert_room(pool: Pool, vm: Vm, size: VmSize, context: Context) -> None:
    """Raise an error unless the VM's host and the failover plan have room for its new size."""
    if vm.resident_on == NULL_HOST or not size:
        return
    if error := size_error(pool, vm, resized(vm.config, size)):
        raise error
    guard_failover_plan(pool, resize_events(vm, size), context)


def _live_part(pool: Pool, vm: Vm, size: VmSize) -> tuple[VmSize, str]:
    """Return the part of `size` that the host should plug in, and why the rest must wait."""
    if not size:
        return SAME_SIZE, ""
    if vm.power_state is not PowerState.RUNNING:
        return SAME_SIZE, f"The VM is {vm.power_state.value.lower()}."
    if HOTPLUG not in pool.hosts[vm.resident_on].capabilities:
        # Every host can add VCPUs up to VCPUs_max, as for VM.set_VCPUs_number_live.
        if not size.memory and _current_vcpus(pool, vm) <= size.vcpus <= vm.config.VCPUs_max:
            return size, ""
        return SAME_SIZE, "The VM's host does not support hot-plug."
    memory_reason = _memory_obstacle(vm, size.memory) if size.memory else ""
    vcpus_reason = _vcpus_obstacle(pool, vm, size.vcpus) if size.vcpus else ""
    live = VmSize(
        memory=0 if memory_reason else size.memory, vcpus=0 if vcpus_reason else size.vcpus
    )
    return live, " ".join(dict.fromkeys(filter(None, (memory_reason, vcpus_reason))))


def _memory_obstacle(vm: Vm, memory: int) -> str:
    """Return why the running guest cannot get `memory` bytes now, or "" if its host should try."""
    config = vm.config
    if config.memory_dynamic_max < memory < config.memory_static_max:
        return (
            f"The VM's size is {format_size(config.memory_static_max)}, which cannot be reduced "
            "while it runs. To resize only its balloon, use `vmpool vm memory NAME MINIMUM MAXIMUM`."
        )
    if memory < config.memory_static_max:
        return "Memory cannot be removed from a running guest."
    if is_set_in_platform(vm, "nested-virt"):
        return "The memory of a guest with nested virtualization is fixed."
    has_room = memory == config.memory_static_max or has_headroom(vm.booted_config or config)
    return "" if has_room else _NO_HEADROOM


def _vcpus_obstacle(pool: Pool, vm: Vm, vcpus: int) -> str:
    """Return why the running guest cannot get `vcpus` VCPUs now, or "" if its host should try."""
    if vcpus < _current_vcpus(pool, vm):
        return "VCPUs cannot be removed from a running guest."
    has_room = vcpus <= vm.config.VCPUs_max or has_headroom(vm.booted_config or vm.config)
    return "" if has_room else _NO_HEADROOM


# --- Growing a running guest


def _grow_action(_pool: Pool, operation: Operation, _vm: Vm) -> GrowDomain:
    assert isinstance(operation.arguments, args.Growth)
    return GrowDomain(memory=operation.arguments.size.memory, vcpus=operation.arguments.size.vcpus)


def _handle_result(
    _pool: Pool, operation: Operation, vm: Vm, result: CommandResult
) -> list[ev.Event]:
    """Return the events that record what the host has plugged in, and end the operation.

    There are no events if the guest no longer runs, so that the operation ends like any other.
    """
    arguments, seen = operation.arguments, result.observation
    assert isinstance(arguments, args.Growth)
    if seen is None or seen.incarnation != operation.incarnation:
        return []
    if not is_domain_active(seen) or not is_current_target(operation, vm):
        return []
    wanted, memory = arguments.size, max(seen.memory_size, vm.config.memory_static_max)
    plugged = VmSize(
        memory=wanted.memory if memory >= wanted.memory else 0,
        vcpus=wanted.vcpus if seen.vcpus >= wanted.vcpus else 0,
    )
    end: ev.Event
    if not isinstance(result, CommandFailed):
        remark = f"{arguments.remark} {result.remark[:REMARK_CHARACTERS_MAX]}".strip()
        end = _succeeded(operation.task, remark)
    elif plugged:
        end = ev.TaskFailed(task=operation.task, error_info=(result.code, *result.parameters))
    else:
        return []
    tuned = ev.VmResourcesChanged(
        vm=vm.ref, memory_actual=seen.memory_actual, vcpus=seen.vcpus, memory_target=plugged.memory
    )
    return [*resize_events(vm, plugged), tuned, end]


GROWTH: Final = Saga(steps=(_grow_action,), on_result=_handle_result)


# --- Applying a pending size


def size_for_reboot(pool: Pool, vm: Vm, context: Context) -> tuple[VmSize, list[ev.Event]]:
    """Return the size that a reboot gives the VM, and an alert if its pending size has no room.

    The VM's settings change only when the new domain runs, because the guest may refuse to shut
    down. A hard reboot that overtakes a resize or another reboot takes over its reserved size.
    """
    operations = pool.operations_of(vm)
    for other in operations:
        if isinstance(other.arguments, args.NewSize):
            return other.arguments.size, []
    if not vm.pending_size or any(other.kind in _MIGRATIONS for other in operations):
        return SAME_SIZE, []
    try:
        if error := config_error(with_changes(vm, config=resized(vm.config, vm.pending_size))):
            raise error
        _assert_room(pool, vm, vm.pending_size, context)
    except XenApiError as refusal:
        return SAME_SIZE, [postponed_size_alert(vm, refusal, context)]
    return vm.pending_size, []


def postponed_size_alert(vm: Vm, error: XenApiError, context: Context) -> ev.Event:
    """Return the alert that the VM boots with its old size, because `error` refuses the new one."""
    name = vm.config.name_label
    return new_alert_event(
        f"{context.command_id}/{vm.uuid}/resize",
        catalog.VM_RESIZE_POSTPONED,
        f"{name} starts with its old size, because its pending size was refused with {error.code}. "
        "Free capacity and reboot the VM, or withdraw the change with `vmpool vm set "
        f"{name} --cancel-pending`.",
        cls=MessageClass.VM,
        obj_uuid=vm.uuid,
    )
