"""VM.create, VM.destroy, and setters that validate their values."""

from typing import Annotated, Any, Final

from pool_master.core.devices.vtpm import destroy_vtpms
from pool_master.core.ha.planner import is_protected
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.usb_events import VusbDestroyed
from pool_master.core.log.vm_group_events import VmGroupsSet
from pool_master.core.rules.allowed.vm_operations import (
    assert_vm_operation_allowed,
    operation_error,
)
from pool_master.core.rules.calls import call
from pool_master.core.rules.capacity.placement import is_memory_too_small
from pool_master.core.rules.hardware.hardware_version import new_vm_platform
from pool_master.core.rules.hardware.pci import validate_requests
from pool_master.core.rules.hardware.sizes import withdraw_pending
from pool_master.core.rules.replica_queries import replica_cleanup_events
from pool_master.core.schema.datamodel import EMPTY_MAP, command, record_of
from pool_master.core.state.alert import AlertRaised
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm, VmConfig, new_generation_id
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.suspend_images import discard_saved_memory
from shared.alerts import catalog
from shared.xenapi.enums import MessageClass, OnCrashBehaviour, PowerState, Role, VmOperation
from shared.xenapi.errors import (
    InvalidValue,
    MemoryConstraintViolation,
    VmIsProtected,
)
from shared.xenapi.refs import NULL_VM, MessageRef, VmRef, derive, derive_ref

# Derives the ID of the alert VM_IMPORTED_WITHOUT_MEMORY.
# Seed of derived IDs: do not reword.
_NO_MEMORY_PURPOSE: Final = "without memory"


class NewVm(VmConfig, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The record that VM.create takes: the VM's settings, a power state and any old UUID."""

    power_state: PowerState = PowerState.HALTED
    uuid: str = ""


def _describes_existing_vm(record: NewVm) -> bool:
    """Return whether a record for VM.create was read from a VM, and not written for a new one.

    The result of get_record has a UUID and a MAC seed. Xen Orchestra may omit both, but it blocks
    the start of a VM that it restores or replicates, and names a base template in an import.
    """
    return bool(
        record.uuid
        or record.other_config.keys() & {"mac_seed", "base_template_name"}
        or VmOperation.START in record.blocked_operations
        or record.power_state is PowerState.SUSPENDED
    )


def created_vm(context: Context) -> VmRef:
    """Return the reference of the VM that this command creates."""
    return VmRef(derive_ref(context.command_id, "VM"))


def vm_of_task(pool: Pool, context: Context) -> VmRef:
    """Return the VM that is the result of the command's task, or "" if there is no result."""
    return VmRef(result_of_task(pool, context))


def result_of_task(pool: Pool, context: Context) -> str:
    """Return the result of the command's task without its XML-RPC wrapper, or "" if it has none."""
    task = pool.tasks.get(context.task)
    result = "" if task is None else task.result
    return result.removeprefix("<value>").removesuffix("</value>")


@call(command, role=Role.VM_ADMIN, result=created_vm)
def create(pool: Pool, context: Context, args: Annotated[NewVm, record_of("VM")]) -> list[ev.Event]:
    """Create a new VM instance, and return its handle.

    Unknown fields of the record are ignored. The memory size must be either sufficient for a guest,
    or zero so that it can be set later. VCPUs, devices and the order of the memory limits are
    validated only when the VM starts.

    The new VM is always Halted. If power_state is Suspended, an alert reports the loss of the
    memory, because a VM can resume only from an image that this pool saved for the same VM.

    The VM gets the current platform:hardware-version, unless the record has that key or describes
    an existing VM: it has a uuid, other_config:mac_seed or other_config:base_template_name, its
    start is blocked, or it is Suspended. The version is at most the latest one of all hosts.

    A setting whose setter requires a higher role than the caller's is refused. If the record was
    read with get_record, the setting is removed instead, and an alert reports that. A missing
    mandatory field is `INVALID_VALUE [member, "(missing)"]`. `blocked_operations` and
    `ha_always_run` are not taken from the record, and `other_config:mac_seed` is generated if it is
    absent.
    """
    # A repeated request creates nothing.
    if created_vm(context) in pool.vms:
        return []
    config = VmConfig(**{name: getattr(args, name) for name in CONSTRUCTOR_MEMBERS})
    if config.memory_static_max and is_memory_too_small(config):
        raise MemoryConstraintViolation()
    validate_requests(pool, config)
    other_config = config.other_config
    if "mac_seed" not in other_config:
        other_config = {**other_config, "mac_seed": derive(context.command_id, "mac_seed")}
    # blocked_operations are ignored in the request, and only a start sets ha_always_run.
    config = with_changes(
        config,
        other_config=other_config,
        blocked_operations=EMPTY_MAP,
        ha_always_run=False,
    )
    if not _describes_existing_vm(args):
        config = with_changes(config, platform=new_vm_platform(config.platform))
    config = with_changes(config, generation_id=new_generation_id(config, context.command_id))
    created = new_vm(context.command_id, config)
    was_suspended = args.power_state is PowerState.SUSPENDED
    return [created, *([memory_lost_alert(created)] if was_suspended else [])]


def memory_lost_alert(created: ev.VmCreated) -> AlertRaised:
    """Return the alert that a suspended VM was imported as halted, without its memory."""
    return AlertRaised(
        message=MessageRef(derive_ref(created.uuid, _NO_MEMORY_PURPOSE)),
        uuid=derive(created.uuid, _NO_MEMORY_PURPOSE),
        name=catalog.VM_IMPORTED_WITHOUT_MEMORY.name,
        priority=catalog.VM_IMPORTED_WITHOUT_MEMORY.priority,
        object_class=MessageClass.VM,
        obj_uuid=created.uuid,
        body=f"{created.config.name_label} was suspended when it was exported. It was imported as "
        "a halted VM without its memory, and will boot as after a power failure.",
    )


def new_vm(
    identity: str,
    config: VmConfig,
    *,
    vm: VmRef = NULL_VM,
    uuid: str = "",
    snapshot_of: VmRef = NULL_VM,
) -> ev.VmCreated:
    """Return the event that creates a VM. Omitted IDs are derived from `identity`.

    `identity` is usually a command ID, so a repeated command yields the same VM. `snapshot_of` is
    the original VM if the new VM is a snapshot.

    The IDs of the VM's metrics record are always derived from `identity`.
    """
    return ev.VmCreated(
        vm=VmRef(derive_ref(identity, "VM")) if vm == NULL_VM else vm,
        uuid=uuid or derive(identity, "VM"),
        config=config,
        metrics=derive_ref(identity, "VM_metrics"),
        metrics_uuid=derive(identity, "VM_metrics"),
        snapshot_of=snapshot_of,
    )


def incarnation_upper_bound(pool: Pool) -> int:
    """Return an upper bound for the incarnation numbers that any earlier VM can have used.

    A VM that reuses a UUID must continue above it, because hosts ignore incarnations that they know
    to have ended.
    """
    return pool.sequence + max((vm.last_incarnation for vm in pool.vms.values()), default=0)


@call(command, role=Role.VM_ADMIN, waits=True, operation=VmOperation.DESTROY)
def destroy(pool: Pool, context: Context, self: Vm) -> list[ev.Event]:
    """Destroy the specified VM, removing it completely. It must be Halted or Suspended.

    The VM's VBDs, VIFs and VTPM are destroyed too, and so is the memory image of a suspended VM.
    Its disks are kept.
    """
    assert_vm_operation_allowed(self, VmOperation.DESTROY)
    return remove_vm(pool, context, self)


def remove_vm(pool: Pool, context: Context, vm: Vm) -> list[ev.Event]:
    """Return the events of VM.destroy, without its checks."""
    cleanup = [*discard_saved_memory(pool, vm, context.command_id), *destroy_vtpms(pool, vm)]
    cleanup += replica_cleanup_events(pool, vm, context.now)
    return [*cleanup, ev.VmDestroyed.of(vm)]


@call(command, role=Role.VM_ADMIN, waits=True, operation=VmOperation.MAKE_INTO_TEMPLATE)
def set_is_a_template(pool: Pool, self: Vm, value: bool) -> list[ev.Event]:
    """Set the is_a_template field. Only a Halted VM can be made into a template.

    A template leaves its VM groups, loses its USB devices, and is no longer restarted by high
    availability. Its metrics are kept. With true, this is the operation `make_into_template`, and
    `ha_always_run` becomes false. It fails with VM_IS_PROTECTED while high availability protects
    the VM. With false, the VM's state is not checked.
    """
    if value == self.config.is_a_template:
        return []
    if value and (error := operation_error(self, VmOperation.MAKE_INTO_TEMPLATE)):
        raise error
    if value and pool.record.ha_enabled and is_protected(self):
        raise VmIsProtected(self.ref)
    events: list[ev.Event] = [_set(self.ref, "is_a_template", value)]
    if value and self.groups:
        events.append(VmGroupsSet(vm=self.ref))
    events += [VusbDestroyed(vusb=vusb) for vusb in (self.VUSBs if value else ())]
    if value and self.config.ha_always_run:
        events.append(_set(self.ref, "ha_always_run", False))
    return events


VCPU_RULE: Final = "VCPU values must satisfy: 0 < VCPUs_at_startup ≤ VCPUs_max"


@call(command, role=Role.VM_ADMIN, waits=True)
def set_VCPUs_max(self: Vm, value: int) -> list[ev.Event]:
    """Set the maximum number of VCPUs. The VM must be Halted."""
    assert_vm_operation_allowed(self, VmOperation.CHANGING_VCPUS)
    if value < 1 or value < self.config.VCPUs_at_startup:
        raise InvalidValue(VCPU_RULE, value)
    return [_set(self.ref, "VCPUs_max", value), *withdraw_pending(self, vcpus=True)]


@call(command, role=Role.VM_ADMIN)
def set_VCPUs_at_startup(self: Vm, value: int) -> list[ev.Event]:
    """Set the number of VCPUs at startup, effective from the next start.

    The VM can be in any power state.
    """
    if not 1 <= value <= self.config.VCPUs_max:
        raise InvalidValue(VCPU_RULE, value)
    return [_set(self.ref, "VCPUs_at_startup", value), *withdraw_pending(self, vcpus=True)]


@call(command, role=Role.VM_ADMIN)
def set_actions_after_crash(self: Vm, value: OnCrashBehaviour) -> list[ev.Event]:
    """Set the actions_after_crash parameter.

    The VM can be in any power state. The `coredump_` actions first write the memory to an SR
    (docs/api/crashdump.md), and `preserve` leaves the VM Paused. A VM with `rename_restart` cannot
    be started.

    A guest that crashes within 120 s of booting is not restarted, because it would probably crash
    again. With `platform:crash-backoff=true`, it is restarted with backoff instead
    (docs/how-to/configure-vms.md#restart-after-a-crash).
    """
    return [_set(self.ref, "actions_after_crash", value)]


@call(command, role=Role.POOL_ADMIN)
def update_allowed_operations(self: Vm) -> list[ev.Event]:
    """Recompute the list of allowed operations.

    In vmpool the list is always current, so this only validates the reference.
    """
    return []


def _set(vm: VmRef, field: str, value: Any) -> ev.FieldSet:
    return ev.FieldSet(object_class="VM", ref=vm, field=field, value=value)


CONSTRUCTOR_MEMBERS: Final = VmConfig.__struct_fields__
