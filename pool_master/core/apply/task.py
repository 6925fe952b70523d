"""Applies events about tasks, and about the VM operations that hosts carry out for them."""

from typing import assert_never

from pool_master.core.apply.applies import applies
from pool_master.core.apply.evacuation import (
    begin_evacuation_move,
    end_evacuation,
    end_evacuation_copy,
    end_evacuation_move,
)
from pool_master.core.apply.load import await_measurements
from pool_master.core.apply.move import end_move, record_step_failure
from pool_master.core.apply.operation_task import begin_task, move_task
from pool_master.core.apply.pci import update_attached_pcis
from pool_master.core.apply.plugging import advance_to_device, end_device_operation, mark_written
from pool_master.core.apply.storage_operation import end_storage_operation
from pool_master.core.apply.vm import (
    BOOTING,
    RESERVING,
    TO_NAMED_HOST,
    put_vm,
    reservation_for,
    with_reservation,
)
from pool_master.core.log import events as ev
from pool_master.core.rules.capacity.load import hosts_of_load_migration
from pool_master.core.rules.domains import CREATES_DOMAIN
from pool_master.core.rules.storage.disks import vbds_of_vm, vdis_held
from pool_master.core.rules.task_progress import with_progress
from pool_master.core.rules.vm_traits import Trait, operations_with
from pool_master.core.schema.datamodel import EMPTY_MAP
from pool_master.core.schema.units import format_size
from pool_master.core.state import arguments as args
from pool_master.core.state.ejection import Ejection
from pool_master.core.state.evacuation import Evacuation
from pool_master.core.state.move import Move
from pool_master.core.state.pci import PciClaim
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.protection.backup import BackupJobRecord
from pool_master.core.state.schedule import SnapshotRun
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.state.task import DeviceOperation, Operation, Task
from pool_master.core.state.validation import Validation
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.protocol.codec import datetime_from_us
from shared.xenapi.enums import TaskStatus, VifOperation, VmOperation
from shared.xenapi.errors import TaskCancelled
from shared.xenapi.refs import (
    NULL_HOST,
    NULL_TASK,
    VmRef,
)

CANCELLABLE = frozenset(operations_with(Trait.CANCELLABLE))


@applies
def _(pool: Pool, event: ev.OperationAdvanced, _recorded: ev.RecordedEvent) -> Touched:
    old = pool.operations.get(event.task)
    if isinstance(old, DeviceOperation) and event.device:
        return advance_to_device(pool, old, event.device, step=event.step)
    if isinstance(old, DeviceOperation) and old.replacement is not None:
        plug = {"operation": VifOperation.PLUG.value, "name": old.replacement.MAC.lower()}
        pool.operations[event.task] = with_changes(old, step=event.step, replacement=None, **plug)
        return [(old.object_class, old.device)]
    if not isinstance(old, Operation):
        return []
    vm = pool.vms.get(old.vm)
    operation = with_changes(old, step=event.step, host=event.host)
    if event.migrate_command is not None and isinstance(old.arguments, args.Outgoing):
        operation = with_changes(
            operation, arguments=with_changes(old.arguments, migrate_command=event.migrate_command)
        )
    if event.has_stored_vtpm and isinstance(old.arguments, args.DiskMigration):
        operation = with_changes(
            operation, arguments=with_changes(old.arguments, awaits_vtpm=False)
        )
    if vm is not None and old.kind is VmOperation.HARD_SHUTDOWN:
        # The shutdown waited for a reboot or a migration, and now stops whichever domain remains.
        operation = with_changes(operation, incarnation=vm.incarnation)
    pool.operations[event.task] = operation
    touched = move_task(pool, event.task, event.host)
    return touched if vm is None else touched + put_vm(pool, with_reservation(pool, vm))


@applies
def _(pool: Pool, event: ev.OperationProgressed, recorded: ev.RecordedEvent, task: Task) -> Touched:
    if task.is_finished:
        return []
    remark = task.name_description if event.remark is None else event.remark
    task = with_progress(task, event.progress, event.done_bytes, datetime_from_us(recorded.time_us))
    return pool.put(with_changes(task, name_description=remark))


@applies
def _(pool: Pool, event: ev.MigrationProgressed, recorded: ev.RecordedEvent, task: Task) -> Touched:
    if task.is_finished:
        return []
    now = datetime_from_us(recorded.time_us)
    task = _with_transfer(task, event.remaining_bytes, event.throttle_percent)
    task = with_progress(task, event.progress, event.done_bytes, now)
    return pool.put(with_changes(task, progressed_at=now))


def _with_transfer(task: Task, remaining_bytes: int, throttle_percent: int) -> Task:
    """Return the task with these values of its migration, which its description also shows."""
    if (task.remaining_bytes, task.throttle_percent) == (remaining_bytes, throttle_percent):
        return task
    parts = [f"{format_size(remaining_bytes)} remaining"] if remaining_bytes else []
    parts += [f"guest throttled by {throttle_percent}%"] if throttle_percent else []
    return with_changes(
        task,
        remaining_bytes=remaining_bytes,
        throttle_percent=throttle_percent,
        name_description=", ".join(parts),
    )


# New operations are copied from this one, which is faster than creating them.
_NEW_OPERATION = Operation(
    task=NULL_TASK, kind=VmOperation.START, vm=VmRef(""), host=NULL_HOST, incarnation=0
)


@applies
def _(pool: Pool, event: ev.OperationAccepted, recorded: ev.RecordedEvent) -> Touched:
    is_cancellable = event.operation in CANCELLABLE and not isinstance(
        event.arguments, args.Adoption
    )
    subtask_of = event.subtask_of
    touched = begin_task(
        pool, event, recorded, is_cancellable=is_cancellable, subtask_of=subtask_of
    )
    if subtask_of != NULL_TASK:
        begin_evacuation_move(pool, event)
    pool.operations[event.task] = operation = with_changes(
        _NEW_OPERATION,
        task=event.task,
        kind=event.operation,
        vm=event.vm,
        host=event.host,
        incarnation=event.incarnation,
        destination=event.destination,
        arguments=event.arguments,
        pci_claims=event.pci_claims,
    )
    vm = pool.vms.get(event.vm)
    if vm is None:
        return touched
    _mark_disks_written(pool, operation)
    placed_us, chosen_host, chosen_us = vm.placed_us, vm.chosen_host, vm.chosen_us
    if event.operation in RESERVING:
        placed_us = recorded.time_us
        if operation.is_for_load:
            # The pool has chosen the destination, even if a user applies its recommendation.
            vm = with_changes(vm, balanced_us=recorded.time_us)
            await_measurements(pool, hosts_of_load_migration(operation), recorded)
        elif subtask_of == NULL_TASK and recorded.actor.is_client:
            named = event.host if event.destination == NULL_HOST else event.destination
            chosen_host = named if event.operation in TO_NAMED_HOST else NULL_HOST
            chosen_us = recorded.time_us
    if vm.awaits_manual_start and event.operation in BOOTING:
        vm = with_changes(vm, awaits_manual_start=False)
    operations = {**vm.current_operations, event.task: event.operation}
    scheduled, promised = reservation_for(pool, vm, operations)
    vm = with_changes(
        vm,
        current_operations=operations,
        last_incarnation=max(vm.last_incarnation, event.incarnation),
        scheduled_to_be_resident_on=scheduled,
        reserved_memory=promised,
        placed_us=placed_us,
        chosen_host=chosen_host,
        chosen_us=chosen_us,
    )
    return [*touched, *_held_vdis(operation), *_put_with_devices(pool, vm, event.pci_claims)]


def _mark_disks_written(pool: Pool, operation: Operation) -> None:
    """Mark the VM's disks as modified if the operation creates a domain (I26).

    The guest can run and write even if its host never reports the start.
    """
    if operation.kind in CREATES_DOMAIN:
        for vbd in vbds_of_vm(pool, operation.vm):
            mark_written(pool, vbd)


def _put_with_devices(pool: Pool, vm: Vm, new_claims: tuple[PciClaim, ...] = ()) -> Touched:
    """Store a VM whose operations have changed, and update which PCI functions it holds."""
    if not (new_claims or vm.attached_PCIs):
        return put_vm(pool, vm)
    vm = with_changes(vm, last_pci_claims=new_claims or vm.last_pci_claims)
    vm, touched = update_attached_pcis(pool, vm)
    return touched + put_vm(pool, vm)


def _held_vdis(operation: Operation) -> Touched:
    """Return the VDIs that count as in use while the operation lasts."""
    if operation.arguments is None:
        return []
    return [("VDI", ref) for ref in vdis_held(operation)]


@applies
def _(pool: Pool, event: ev.CancelRequested, _recorded: ev.RecordedEvent, task: Task) -> Touched:
    if task.is_finished:
        return []
    if (running := pool.operations.get(task.ref)) is not None:
        if isinstance(running, Operation) and event.error_info:
            running = with_changes(running, cancel_reason=event.error_info)
        pool.operations[task.ref] = with_changes(running, is_cancelling=True)
    return pool.put(with_changes(task, status=TaskStatus.CANCELLING, is_cancellable=False))


@applies
def _(pool: Pool, event: ev.TaskSucceeded | ev.TaskFailed, recorded: ev.RecordedEvent) -> Touched:
    task = pool.tasks.get(event.task)
    if task is None or task.is_finished:
        # The operation must end even if its task was deleted or ended before.
        return _end_operation(pool, event, recorded)
    status, progress, result, error_info = TaskStatus.SUCCESS, 1.0, "", task.error_info
    if isinstance(event, ev.TaskSucceeded):
        result = event.result
    else:
        is_cancelled = event.error_info[:1] == (TaskCancelled.code,)
        status = TaskStatus.CANCELLED if is_cancelled else TaskStatus.FAILURE
        progress, result, error_info = task.progress, task.result, event.error_info
    ended = with_changes(
        _with_transfer(task, 0, 0),
        finished=datetime_from_us(recorded.time_us),
        status=status,
        progress=progress,
        result=result,
        error_info=error_info,
        is_cancellable=False,
        resident_on=NULL_HOST,
        bytes_per_second=0,
        remaining_seconds=0,
    )
    return _end_operation(pool, event, recorded) + pool.put(ended)


def _end_operation(
    pool: Pool, event: ev.TaskSucceeded | ev.TaskFailed, recorded: ev.RecordedEvent
) -> Touched:
    """Remove the operation of a task that has ended, if any, and release what it held.

    The outcome is also recorded where it matters, such as in a parent evacuation or a merge retry.
    """
    operation = pool.operations.pop(event.task, None)
    if operation is not None and isinstance(event, ev.TaskFailed):
        record_step_failure(pool, event.task, event.error_info)
    end_evacuation_copy(pool, event, recorded)
    match operation:
        case Operation():
            return _end_vm_operation(pool, operation, event, recorded)
        case StorageOperationRecord():
            return end_storage_operation(pool, operation, event, recorded)
        case DeviceOperation():
            return end_device_operation(pool, operation, event)
        case Evacuation():
            return end_evacuation(pool, operation)
        case Move():
            return end_move(pool, operation)
        case None | BackupJobRecord() | Ejection() | SnapshotRun() | Validation():
            return []
    assert_never(operation)


def _end_vm_operation(
    pool: Pool,
    operation: Operation,
    event: ev.TaskSucceeded | ev.TaskFailed,
    recorded: ev.RecordedEvent,
) -> Touched:
    """Remove a finished operation from its VM, and release its reservation (I8).

    The outcome is also recorded in a parent evacuation. If the operation was an attempt of a
    pending restart, the restart's `is_locked` is cleared.
    """
    touched_hosts = end_evacuation_move(pool, operation, event, recorded)
    task, vm = operation.task, pool.vms.get(operation.vm)
    if operation.is_for_load:
        await_measurements(pool, hosts_of_load_migration(operation), recorded)
    if vm is None:
        return touched_hosts
    if isinstance(event, ev.TaskFailed):
        _mark_disks_written(pool, operation)  # A disk may have been added since the acceptance.
    if (restart := pool.restarts.get(vm.ref)) is not None and restart.is_locked:
        # If a disk is still locked, VmRestartPostponed follows.
        pool.restarts[vm.ref] = with_changes(restart, is_locked=restart.task != task)
    others = EMPTY_MAP
    if len(vm.current_operations) > 1 or task not in vm.current_operations:
        others = {key: value for key, value in vm.current_operations.items() if key != task}
    scheduled, promised = reservation_for(pool, vm, others)
    vm = with_changes(
        vm,
        current_operations=others,
        scheduled_to_be_resident_on=scheduled,
        reserved_memory=promised,
    )
    return [*_held_vdis(operation), *_put_with_devices(pool, vm), *touched_hosts]


@applies
def _(pool: Pool, event: ev.TaskCreated, recorded: ev.RecordedEvent) -> Touched:
    task = Task(
        ref=event.task,
        uuid=event.uuid,
        name_label=event.name_label,
        name_description=event.name_description,
        owner=recorded.actor,
        command_id=recorded.command_id,
        method=event.method,
        parameters=event.parameters,
        grants=event.grants,
        is_cancellable=True,
        created=datetime_from_us(recorded.time_us),
    )
    return pool.put(task)


@applies
def _(pool: Pool, event: ev.TaskUpdated, recorded: ev.RecordedEvent, task: Task) -> Touched:
    if event.progress is not None:
        now = datetime_from_us(recorded.time_us)
        task = with_progress(task, event.progress, event.done_bytes, now)
    updated = with_changes(
        task,
        result=task.result if event.result is None else event.result,
        error_info=task.error_info if event.error_info is None else event.error_info,
        method=task.method if event.method is None else event.method,
        parameters=task.parameters if event.parameters is None else event.parameters,
    )
    return pool.put(updated)


@applies
def _(pool: Pool, event: ev.TaskDestroyed, _recorded: ev.RecordedEvent) -> Touched:
    gone = pool.tasks.get(event.task)
    if gone is None or gone.subtask_of == NULL_TASK:
        return pool.drop("task", event.task)
    # The parent task is touched even if it was deleted earlier, to match the log's index.
    return [*pool.drop("task", gone.ref), ("task", gone.subtask_of)]
