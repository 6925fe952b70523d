"""Ends interrupted imports, exports and installations of VMs, and removes their objects (I55).

A transfer runs in the leader's process, and cannot continue after a leader change. Its task
therefore has the leader's term and the references of all objects that the import will create as its
parameters. These are in the event log before the first object is. Unless the task succeeds, any
leader removes all these objects, except a disk that a user has attached to another VM, and a VM that
may have run, with its snapshots and disks. An installation is treated like an import.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.storage_events import StorageOperationAccepted
from pool_master.core.rules.internal_errors import contain_errors
from pool_master.core.rules.storage.deletion_protection import without_protection
from pool_master.core.rules.storage.disks import vbds_of_vdi, vbds_of_vm
from pool_master.core.state import arguments as args
from pool_master.core.state.derived import Index
from pool_master.core.state.move import Move
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageOperationRecord, StorageTask
from pool_master.core.state.task import Task
from pool_master.core.storage.transfers import unused_task
from pool_master.core.storage.vdi import destroy as destroy_vdi
from pool_master.core.vm.creation import destroy as destroy_vm
from shared.process.backoff import backoff_delay_s
from shared.xenapi.enums import TaskStatus
from shared.xenapi.errors import (
    InstallationInterrupted,
    OtherOperationInProgress,
    ReportedError,
    TaskCancelled,
    VdiIoError,
    XenApiError,
)
from shared.xenapi.refs import NULL_TASK, TaskRef, VdiRef, VmRef

# The `method` of a transfer's task. It is not an API method, so a new leader does not call it
# again.
TRANSFER_METHOD: Final = "transfer"
# The `method` of the task of VM.install.
INSTALLATION_METHOD: Final = "installation"
METHODS_WITH_CLEANUP: Final = (TRANSFER_METHOD, INSTALLATION_METHOD)
# The term of an abandoned transfer, which matches no leader.
ABANDONED_TERM: Final = 0
# The maximum number of attempts to delete a disk. An attempt counts as long as its task exists.
DELETE_ATTEMPTS_MAX: Final = 20
# The delay after a failed attempt doubles between these limits, to outlast a storage fault.
DELETE_DELAY_MIN_S: Final = 1.0
DELETE_DELAY_MAX_S: Final = 30.0


def decide_transfer_started(
    pool: Pool, ref: TaskRef, new_refs: tuple[str, ...], context: Context
) -> list[ev.Event]:
    """Return the event that records the start of a transfer by this leader.

    Args:
        ref: the client's task, or NULL_TASK to create a new task.
        new_refs: the references of all objects that the transfer will create.

    Raises:
        OperationNotAllowed: the task has ended, or is used for something else.
    """
    parameters = (pool.term, *new_refs)
    if ref != NULL_TASK:
        task = unused_task(pool, ref)
        return [ev.TaskUpdated(task=task.ref, method=TRANSFER_METHOD, parameters=parameters)]
    return [
        ev.TaskCreated(
            task=context.task,
            uuid=context.task_uuid,
            name_label=context.label,
            method=TRANSFER_METHOD,
            parameters=parameters,
        )
    ]


def installation_task(pool: Pool, context: Context) -> ev.TaskCreated:
    """Return the event that creates the task of VM.install, without the call's parameters."""
    return ev.TaskCreated(
        task=context.task,
        uuid=context.task_uuid,
        name_label=context.label,
        method=INSTALLATION_METHOD,
        parameters=(pool.term,),
    )


def active_task(pool: Pool, ref: TaskRef) -> Task:
    """Return the task of a transfer or installation that this leader may continue.

    Raises:
        XenApiError: the task has ended, was abandoned, or was begun by an earlier leader.
    """
    task = pool.tasks.get(ref)
    if task is None:
        raise TaskCancelled(ref)
    if _has_stopped(pool, task):
        raise ReportedError(*_error_of(task))
    return task


def new_objects(events: Iterable[ev.Event]) -> Iterator[str]:
    """Yield the references of the VMs and disks that the events create, or start to create."""
    for event in events:
        if isinstance(event, ev.VmCreated):
            yield event.vm
        elif isinstance(event, StorageOperationAccepted):
            if isinstance(event.arguments, args.Clone):
                yield event.arguments.new_vm
            yield from (disk.vdi for disk in event.new_disks)
        elif isinstance(event, ev.MoveAccepted):
            yield from (event.clone.new_vm,) if event.clone else ()
            yield from event.copies.values()


def record_new_objects(pool: Pool, ref: TaskRef, new_refs: Iterable[str]) -> list[ev.Event]:
    """Return the event that adds objects to those that are removed if an active task fails."""
    recorded = active_task(pool, ref).parameters
    parameters = tuple(dict.fromkeys((*recorded, *new_refs)))
    return [] if parameters == recorded else [ev.TaskUpdated(task=ref, parameters=parameters)]


def decide_transfer_abandoned(pool: Pool, ref: TaskRef, error: XenApiError) -> list[ev.Event]:
    """Return the event that abandons a transfer.

    The transfer's objects are then removed, after which its task fails with `error`.

    There is no event if the task is unknown or has already stopped.
    """
    task = pool.tasks.get(ref)
    if task is None or _has_stopped(pool, task):
        return []
    parameters = (ABANDONED_TERM, *_created_refs(task))
    return [ev.TaskUpdated(task=ref, error_info=tuple(error.description), parameters=parameters)]


def is_needed_for_cleanup(pool: Pool, task: Task) -> bool:
    """Return whether a transfer's task must be kept because its objects may need removal."""
    if task.method not in METHODS_WITH_CLEANUP or task.status is TaskStatus.SUCCESS:
        return False
    return not task.is_finished or any(x in pool.vms or x in pool.vdis for x in _created_refs(task))


_TRANSFERS: Final = Index[Task]("tasks", lambda task: task.method in METHODS_WITH_CLEANUP)


def decide_transfer_cleanup(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events for the next cleanup step of one failed or interrupted transfer."""
    for task in _TRANSFERS.find(pool):
        if not is_needed_for_cleanup(pool, task):
            continue
        if _has_stopped(pool, task):
            decide = partial(_next_cleanup_step, pool, task, context)
        elif task.method == INSTALLATION_METHOD:  # Its disks can wait hours for an upload.
            decide = partial(_release_objects_in_use, pool, task)
        else:
            continue
        if events := contain_errors(pool, f"cleanup after {task.name_label}", decide):
            return events
    return []


def incomplete_objects(pool: Pool, task: Task) -> list[str]:
    """Return the references that an unfinished installation has recorded, unless they are in use."""
    if task.is_finished or task.method != INSTALLATION_METHOD:
        return []
    in_use = set(_objects_in_use(pool, set(_created_refs(task))))
    return [ref for ref in _created_refs(task) if ref not in in_use]


def _created_refs(task: Task) -> tuple[str, ...]:
    return task.parameters[1:]


def _has_stopped(pool: Pool, task: Task) -> bool:
    return task.is_finished or task.parameters[0] != pool.term


def _error_of(task: Task) -> tuple[str, ...]:
    """Return the error of a task that has stopped. Without a recorded one, the leader changed."""
    if task.error_info:
        return task.error_info
    if task.method == INSTALLATION_METHOD:
        return tuple(InstallationInterrupted().description)
    return tuple(VdiIoError("the leader changed during the transfer").description)


def _objects_in_use(pool: Pool, refs: set[str]) -> Iterator[str]:
    """Yield the objects that a user has begun to use.

    These are the VMs among `refs` whose start was ever accepted, with their snapshots and disks, and
    the disks among `refs` that another VM has.
    """
    for ref in refs:
        if any(vbd.config.VM not in refs for vbd in vbds_of_vdi(pool, VdiRef(ref))):
            yield ref
        if (vm := pool.vms.get(VmRef(ref))) and vm.placed_us:
            for owner in (ref, *pool.linked_refs("VM.snapshots", ref)):
                yield owner
                yield from (vbd.config.VDI for vbd in vbds_of_vm(pool, VmRef(owner)))


def _release_objects_in_use(pool: Pool, task: Task) -> list[ev.Event]:
    """Return the event that exempts the objects in use from the task's cleanup, permanently.

    The disks thus also survive a later VM.destroy or VBD.destroy.
    """
    in_use = set(_objects_in_use(pool, set(_created_refs(task))))
    parameters = tuple(x for x in task.parameters if x not in in_use)
    if parameters == task.parameters:
        return []
    return [ev.TaskUpdated(task=task.ref, parameters=parameters)]


def _needs_removal(pool: Pool, ref: str) -> bool:
    """Return whether `ref` is an existing VM, or an existing disk that no VM has."""
    return ref in pool.vms or (ref in pool.vdis and not vbds_of_vdi(pool, VdiRef(ref)))


def _next_cleanup_step(pool: Pool, task: Task, context: Context) -> list[ev.Event]:
    """Return the events that remove the transfer's next object, or finally fail its task.

    The result is empty while an object is busy or still being created, and if the task has already
    finished and nothing can be removed. An object whose removal is refused is skipped.
    """
    if events := _release_objects_in_use(pool, task):
        return events
    writing = _tasks_that_write(pool, set(_created_refs(task)))
    if cancellable := [x for x in writing if x in pool.tasks and pool.tasks[x].is_cancellable]:
        return [ev.CancelRequested(task=ref) for ref in cancellable]
    must_wait = bool(writing)
    for ref in _created_refs(task):
        try:
            if events := _remove_object(pool, ref, context):
                return events
        except OtherOperationInProgress:
            must_wait = True
        except XenApiError:
            continue  # For example, no host has access to the SR. Retry later.
    if must_wait or task.is_finished:
        return []
    return [ev.TaskFailed(task=task.ref, error_info=_error_of(task))]


def _tasks_that_write(pool: Pool, refs: set[str]) -> list[TaskRef]:
    """Return the tasks of the operations that create one of the disks, or import into it."""
    moves = pool.in_flight(Move).values()
    return [move.task for move in moves if not refs.isdisjoint(move.copies.values())] + [
        operation.task
        for operation in pool.in_flight(StorageOperationRecord).values()
        if any(disk.vdi in refs for disk in operation.new_disks)
        or (operation.kind is StorageTask.IMPORT and _is_unattached(pool, operation.vdi, refs))
    ]


def _is_unattached(pool: Pool, vdi: VdiRef, refs: set[str]) -> bool:
    return vdi in refs and _needs_removal(pool, vdi)


def _remove_object(pool: Pool, ref: str, context: Context) -> list[ev.Event]:
    """Return the events that delete the VM or unattached disk `ref`, if it still exists.

    A disk is skipped for a while after a failed attempt, and after DELETE_ATTEMPTS_MAX of them.
    """
    if not _needs_removal(pool, ref):
        return []
    if ref in pool.vms:
        # A VM that is restored in place of its original has the original's protection.
        return destroy_vm(pool, context, without_protection(pool.vms[VmRef(ref)]))
    for number in range(DELETE_ATTEMPTS_MAX):
        attempt = replace(context, command_id=f"{ref}/removal/{number}")
        if (task := pool.tasks.get(attempt.task)) is None:
            return destroy_vdi(pool, attempt, pool.vdis[VdiRef(ref)])
        delay_s = backoff_delay_s(number, initial_s=DELETE_DELAY_MIN_S, max_s=DELETE_DELAY_MAX_S)
        if task.is_finished and (context.now - task.finished).total_seconds() < delay_s:
            break
    return []
