"""Ends interrupted VM imports and exports, and removes the objects of a partial import.

A transfer runs in the leader's process, and cannot continue after a leader change. Its task
therefore has the leader's term and the references of all objects that the import will create as its
parameters. These are in the event log before the first object is. Unless the task succeeds, any
leader removes all these objects, except a disk that a user has attached to another VM.
"""

from dataclasses import replace
from functools import partial
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.internal_errors import contain_errors
from pool_master.core.rules.storage.deletion_protection import without_protection
from pool_master.core.rules.storage.disks import vbds_of_vdi
from pool_master.core.state.derived import Index
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.state.task import Task
from pool_master.core.storage.transfers import unused_task
from pool_master.core.storage.vdi import destroy as destroy_vdi
from pool_master.core.vm.creation import destroy as destroy_vm
from shared.xenapi.enums import TaskStatus
from shared.xenapi.errors import OtherOperationInProgress, VdiIoError, XenApiError
from shared.xenapi.refs import NULL_TASK, TaskRef, VdiRef, VmRef

# The `method` of a transfer's task. It is not an API method, so a new leader does not call it
# again.
TRANSFER_METHOD: Final = "transfer"
# The term of an abandoned transfer, which matches no leader.
ABANDONED_TERM: Final = 0
# The maximum number of attempts to delete a disk. An attempt counts as long as its task exists.
DELETE_ATTEMPTS_MAX: Final = 5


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


def decide_transfer_abandoned(pool: Pool, ref: TaskRef, error: XenApiError) -> list[ev.Event]:
    """Return the event that abandons a transfer.

    The transfer's objects are then removed, after which its task fails with `error`.

    There is no event if the task is unknown or has finished.
    """
    task = pool.tasks.get(ref)
    if task is None or task.is_finished:
        return []
    parameters = (ABANDONED_TERM, *_created_refs(task))
    return [ev.TaskUpdated(task=ref, error_info=tuple(error.description), parameters=parameters)]


def is_needed_for_cleanup(pool: Pool, task: Task) -> bool:
    """Return whether a transfer's task must be kept because its objects may need removal."""
    if task.method != TRANSFER_METHOD or task.status is TaskStatus.SUCCESS:
        return False
    return not task.is_finished or any(_needs_removal(pool, ref) for ref in _created_refs(task))


_TRANSFERS: Final = Index[Task]("tasks", lambda task: task.method == TRANSFER_METHOD)


def decide_transfer_cleanup(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events for the next cleanup step of one failed or interrupted transfer."""
    for task in _TRANSFERS.find(pool):
        has_stopped = task.is_finished or task.parameters[0] != pool.term
        if not has_stopped or not is_needed_for_cleanup(pool, task):
            continue
        step = f"cleanup after {task.name_label}"
        if events := contain_errors(pool, step, partial(_next_cleanup_step, pool, task, context)):
            return events
    return []


def _created_refs(task: Task) -> tuple[str, ...]:
    return task.parameters[1:]


def _needs_removal(pool: Pool, ref: str) -> bool:
    """Return whether `ref` is an existing VM, or an existing disk that no VM has."""
    return ref in pool.vms or (ref in pool.vdis and not vbds_of_vdi(pool, VdiRef(ref)))


def _next_cleanup_step(pool: Pool, task: Task, context: Context) -> list[ev.Event]:
    """Return the events that remove the transfer's next object, or finally fail its task.

    The result is empty while an object is busy or still being created, and if the task has already
    finished and nothing can be removed. An object whose removal is refused is skipped.
    """
    being_created = {
        disk.vdi
        for operation in pool.in_flight(StorageOperationRecord).values()
        for disk in operation.new_disks
    }
    must_wait = False
    for ref in _created_refs(task):
        try:
            if events := _remove_object(pool, ref, context):
                return events
        except OtherOperationInProgress:
            must_wait = True
        except XenApiError:
            continue  # For example, no host has access to the SR. Retry later.
        must_wait |= ref in being_created
    if must_wait or task.is_finished:
        return []
    error_info = task.error_info or VdiIoError("the leader changed during the transfer").description
    return [ev.TaskFailed(task=task.ref, error_info=tuple(error_info))]


def _remove_object(pool: Pool, ref: str, context: Context) -> list[ev.Event]:
    """Return the events that delete the VM or unattached disk `ref`, if it still exists.

    A disk is skipped after DELETE_ATTEMPTS_MAX attempts.
    """
    if not _needs_removal(pool, ref):
        return []
    if ref in pool.vms:
        # A VM that is restored in place of its original has the original's protection.
        return destroy_vm(pool, context, without_protection(pool.vms[VmRef(ref)]))
    for number in range(DELETE_ATTEMPTS_MAX):
        attempt = replace(context, command_id=f"{ref}/removal/{number}")
        if attempt.task not in pool.tasks:
            return destroy_vdi(pool, attempt, pool.vdis[VdiRef(ref)])
    return []
