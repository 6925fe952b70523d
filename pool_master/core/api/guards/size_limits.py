"""Enforces the size and count limits of each class on API calls (schema/sizes.py).

The check inspects the events that a call would produce, so it covers all API methods. Data from
host reports is not checked here, because a report cannot be refused. That data is limited where it
is read.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from pool_master.core.api.classes import CLASS_BY_NAME
from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.backup_events import VmBackupsReported
from pool_master.core.log.pci_events import PciGroupCreated
from pool_master.core.log.schedule_events import VmssCreated
from pool_master.core.log.subject_events import SubjectCreated
from pool_master.core.log.usb_events import VusbCreated
from pool_master.core.log.vm_group_events import VmGroupCreated
from pool_master.core.rules.hardware.hardware_version import assert_hardware_version_unchanged
from pool_master.core.rules.hardware.video_memory import assert_video_memory_unchanged
from pool_master.core.schema.marshal import assert_size
from pool_master.core.schema.sizes import (
    CLIENT_TASKS_MAX,
    COPY_SIZE_TOLERANCE,
    SNAPSHOTS_MAX,
    TASKS_MAX,
)
from pool_master.core.state import arguments as args
from pool_master.core.state.derived import Index
from pool_master.core.state.move import created_disks
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Task
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.limits.quotas import owner_of
from shared.protocol.codec import encode
from shared.storage.metadata_cache import METADATA_CACHE, reserved_cache_bytes
from shared.xenapi.enums import PowerState
from shared.xenapi.errors import OperationNotAllowed, ValueNotSupported
from shared.xenapi.refs import VmRef

# A field value up to this size, such as a name or a flag, is not checked. It replaces the previous
# value, and so adds almost nothing.
SMALL_VALUE_BYTES: Final = 64
# The events that create an object, each with the object's class.
CLASS_CREATED_BY: Final[Mapping[type[Any], str]] = {
    ev.VmCreated: "VM",
    nev.NetworkCreated: "network",
    nev.VifCreated: "VIF",
    VusbCreated: "VUSB",
    PciGroupCreated: "PCI_group",
    sev.SrCreated: "SR",
    sev.PbdCreated: "PBD",
    sev.VdiCreated: "VDI",
    sev.VbdCreated: "VBD",
    SubjectCreated: "subject",
    VmGroupCreated: "VM_group",
    nev.SecurityGroupCreated: "security_group",
    VmssCreated: "VMSS",
    VmBackupsReported: "VM_backup",
}


def assert_within_limits(pool: Pool, events: Iterable[Any], user: str) -> None:
    """Check the events that a call of `user` would produce against the limits.

    Raises:
        ValueNotSupported: an object would be too large, or there would be too many objects.
        OperationNotAllowed: the video memory, the hardware version or the metadata cache of a VM
            that is not halted would change.
    """
    for event in events:
        match event:
            case ev.FieldSet() | ev.MapKeySet():
                _check_growth(pool, event)
                _check_platform(pool, event)
            case ev.MapKeyRemoved():
                _check_platform(pool, event)
            case ev.TaskUpdated(parameters=None):
                _check_size("task", (event.result, event.error_info))
            case ev.TaskCreated(method=method):
                _check_tasks(pool, user, is_client_managed=not method)
                if not method:  # A queued call's parameters have the same limit as any call.
                    _check_size("task", event)
            case sev.StorageOperationAccepted():
                _check_operation(pool, event)
            case ev.MoveAccepted(clone=args.Clone() as clone) if event.vm in pool.vms:
                _check_copy(pool, pool.vms[event.vm], clone)
            case ev.MoveAccepted():
                for disk in created_disks(event.steps):
                    _check_new_size("VDI", disk.config)
            case _:
                _check_creation(pool, event)


def _check_platform(pool: Pool, event: ev.FieldSet | ev.MapKeySet | ev.MapKeyRemoved) -> None:
    """Refuse the changes of `VM.platform` that need a halted VM without running operations."""
    vm = pool.vms.get(VmRef(event.ref)) if event.field == "platform" else None
    if vm is None or (vm.power_state is PowerState.HALTED and not vm.current_operations):
        return
    if isinstance(event, ev.FieldSet):
        platform = event.value
    else:
        value = event.value if isinstance(event, ev.MapKeySet) else ""
        platform = {**vm.config.platform, event.key: value}
    assert_video_memory_unchanged(vm, platform)
    assert_hardware_version_unchanged(vm, platform)
    if reserved_cache_bytes(platform) != reserved_cache_bytes(vm.config.platform):
        raise OperationNotAllowed(
            f"platform:{METADATA_CACHE} of {vm.config.name_label} cannot change, because the pool "
            "sets it at each start: leave this key as it is"
        )


def _check_creation(pool: Pool, event: Any) -> None:
    """Raise an error if the event creates an oversized object or exceeds a count limit.

    Only the event types in CLASS_CREATED_BY are checked. The error is ValueNotSupported.
    """
    name = CLASS_CREATED_BY.get(type(event))
    if name is None:
        return
    _check_new_size(name, getattr(event, "config", event))
    _check_object_count(pool, name)
    if isinstance(event, ev.VmCreated):
        _check_snapshots(pool, "VM", event.snapshot_of)


def _check_size(class_name: str, value: Any) -> None:
    """Raise ValueNotSupported if the encoded `value` exceeds the size limit of the class."""
    assert_size(class_name, len(encode(value)), CLASS_BY_NAME[class_name].bytes_max)


def _check_new_size(class_name: str, value: Any) -> None:
    """Check the size of a new object, with a tolerance so that one at the limit can be copied."""
    limit = CLASS_BY_NAME[class_name].bytes_max
    assert_size(class_name, len(encode(value)), int(limit * (1 + COPY_SIZE_TOLERANCE)))


def _check_count(name: str, count: int, limit: int) -> None:
    """Raise ValueNotSupported if `count` has reached `limit`; `name` labels the objects."""
    if count >= limit:
        raise ValueNotSupported(name, f"one more than {count}", f"the limit is {limit}")


def _check_object_count(pool: Pool, class_name: str) -> None:
    _check_count(
        f"{class_name}s", len(pool.tables[class_name]), CLASS_BY_NAME[class_name].count_max
    )


def _check_snapshots(pool: Pool, class_name: str, source: str) -> None:
    """Raise an error if the VM or VDI `source` already has the maximum number of snapshots."""
    _check_count(
        "snapshots", len(pool.linked_refs(f"{class_name}.snapshots", source)), SNAPSHOTS_MAX
    )


_UNFINISHED_TASKS: Final = Index[Task]("tasks", lambda task: not task.is_finished)


def _check_tasks(pool: Pool, user: str, *, is_client_managed: bool) -> None:
    """Raise an error if the user already has the maximum number of unfinished tasks.

    With `is_client_managed`, only tasks from task.create count, against their own limit.
    """
    limit = CLIENT_TASKS_MAX if is_client_managed else TASKS_MAX
    if len(pool.tasks) < limit:
        return
    owner = owner_of(user)
    unfinished = sum(
        1
        for task in _UNFINISHED_TASKS.find(pool)
        if owner_of(task.owner.name) == owner
        if task.is_client_managed or not is_client_managed
    )
    _check_count("tasks", unfinished, limit)


def _check_growth(pool: Pool, event: ev.FieldSet | ev.MapKeySet) -> None:
    """Raise an error if a change enlarges a field so that its object exceeds the size limit.

    A field that is set to a value of at most SMALL_VALUE_BYTES is not checked. The error is
    ValueNotSupported.
    """
    record = pool.tables[event.object_class].get(event.ref)
    is_small = isinstance(event, ev.FieldSet) and len(encode(event.value)) <= SMALL_VALUE_BYTES
    if record is None or is_small:
        return
    settings = getattr(record, "config", record)
    if isinstance(record, Task):
        settings = with_changes(
            record, parameters=(), result="", error_info=()
        )  # These belong to the call.
    current_bytes = len(encode(settings))
    if isinstance(event, ev.MapKeySet):
        added = len(encode((event.key, event.value)))
    else:
        added = len(encode(event.value)) - len(encode(getattr(settings, event.field, "")))
    if added > 0:
        limit = CLASS_BY_NAME[event.object_class].bytes_max
        assert_size(event.object_class, current_bytes + added, limit)


def _check_copy(pool: Pool, vm: Vm, clone: args.Clone) -> None:
    description = clone.description or vm.config.name_description
    config = with_changes(vm.config, name_label=clone.new_name, name_description=description)
    _check_new_size("VM", config)
    _check_object_count(pool, "VM")


def _check_operation(pool: Pool, event: sev.StorageOperationAccepted) -> None:
    """Check the limits for the objects that a storage operation will create.

    This happens when the operation is accepted, because its result cannot be refused. It raises
    ValueNotSupported for an oversized VDI, VM or PBD, and for too many VMs or disk snapshots.
    """
    for new_disk in event.new_disks:
        _check_new_size("VDI", new_disk.config)
        if new_disk.is_a_snapshot:
            _check_snapshots(pool, "VDI", new_disk.source)
    vm = pool.vms.get(event.vm)
    if vm is not None and isinstance(event.arguments, args.Clone):
        _check_copy(pool, vm, event.arguments)
    if isinstance(event.arguments, args.NewSr):
        _check_size("PBD", event.arguments.device_config)
    if isinstance(event.arguments, args.NewLocation):
        _check_size("PBD", event.arguments.device_configs[event.sr])
