"""API methods of the class `task`."""

from dataclasses import replace
from typing import Annotated, Any, Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.access.roles import assert_role
from pool_master.core.rules.allowed.host_operations import recovery_advice
from pool_master.core.rules.calls import call
from pool_master.core.rules.lookup import task_of
from pool_master.core.schema.datamodel import ApiMethod, ClassModel, command
from pool_master.core.state.ejection import Ejection
from pool_master.core.state.pool import HostOperationRecord, Pool
from pool_master.core.state.protection.backup import BackupJobRecord
from pool_master.core.state.task import Task
from pool_master.core.vm.interrupted_transfers import (
    INSTALLATION_METHOD,
    METHODS_WITH_CLEANUP,
    decide_transfer_abandoned,
    is_needed_for_cleanup,
)
from shared.limits.ranges import BYTES_RANGE, PROGRESS_RANGE
from shared.xenapi.enums import Role, TaskStatus
from shared.xenapi.errors import OperationNotAllowed, TaskCancelled
from shared.xenapi.refs import TaskRef


def created_task(context: Context) -> TaskRef:
    """Return the reference of the task that this call creates."""
    return context.task


@call(command, role=Role.READ_ONLY, result=created_task, has_async=False)
def create(pool: Pool, context: Context, label: str, description: str) -> list[ev.Event]:
    """Create a new task object which must be manually destroyed."""
    # A repeated request creates nothing.
    if context.task in pool.tasks:
        return []
    return [
        ev.TaskCreated(
            task=context.task,
            uuid=context.task_uuid,
            name_label=label,
            name_description=description,
        )
    ]


DESTROY_AT_END: Final = "destroy_at_end"


@call(command, role=Role.READ_ONLY)
def destroy(pool: Pool, self: Task) -> list[ev.Event]:
    """Destroy a task.

    If its operation is in progress, the task is destroyed some time after the operation has ended.
    """
    # Until then, the task is only marked (`is_to_be_destroyed`).
    if self.ref not in pool.operations and not is_needed_for_cleanup(pool, self):
        return [ev.TaskDestroyed(task=self.ref)]
    return [
        ev.MapKeySet(
            object_class="task",
            ref=self.ref,
            field="other_config",
            key=DESTROY_AT_END,
            value="true",
        )
    ]


def is_to_be_destroyed(task: Task) -> bool:
    """Return whether a task has finished after a client asked to destroy it."""
    return task.is_finished and DESTROY_AT_END in task.other_config


@call(command, role=Role.READ_ONLY)
def cancel(pool: Pool, task: Task) -> list[ev.Event]:
    """Request the cancellation of a task.

    The task can still succeed or fail if it is too late to cancel it.
    """
    if task.is_finished:
        return []
    if not task.is_cancellable:
        running = pool.operations.get(task.ref)
        if isinstance(running, HostOperationRecord) and (
            advice := recovery_advice(pool, running.host)
        ):
            raise OperationNotAllowed(f"this task waits for its host: {advice}")
        if task.status is TaskStatus.CANCELLING:
            return []
        raise OperationNotAllowed("this task cannot be cancelled in its current phase")
    if task.ref in pool.operations:
        return [ev.CancelRequested(task=task.ref)]
    if task.method == INSTALLATION_METHOD:  # The task ends after its cleanup.
        abandoned = decide_transfer_abandoned(pool, task.ref, TaskCancelled(task.ref))
        return [*abandoned, ev.CancelRequested(task=task.ref)]
    # The task has no operation in flight, so it belongs to a queued call or to a client.
    return [ev.TaskFailed(task=task.ref, error_info=tuple(TaskCancelled(task.ref).description))]


@call(command, role=Role.READ_ONLY)
def set_progress(
    pool: Pool,
    self: Task,
    value: Annotated[float, PROGRESS_RANGE],
    done_bytes: Annotated[int, BYTES_RANGE] = 0,
) -> list[ev.Event]:
    """Set the task progress.

    The task must be one that a client has created. `done_bytes` is a vmpool extension: the data
    processed so far, from which the task gets its rate.
    """
    if isinstance(pool.operations.get(self.ref), Ejection):
        raise OperationNotAllowed(
            "a host's lease depends on this task's progress; use pool.report_ejection"
        )
    # This is also allowed during a transfer, whose client reports how much it has sent.
    if not (
        self.is_client_managed or self.method in METHODS_WITH_CLEANUP or _is_backup_task(pool, self)
    ):
        _assert_client_managed(pool, self)
    # Without an amount, keep the estimate of a host that executes the task.
    keeps_estimate = self.is_finished or (self.done_bytes > 0 and done_bytes <= 0)
    amount = None if keeps_estimate else max(done_bytes, 0)
    return [ev.TaskUpdated(task=self.ref, progress=value, done_bytes=amount)]


@call(command, role=Role.READ_ONLY)
def set_result(pool: Pool, self: Task, value: str) -> list[ev.Event]:
    """Set the task result."""
    if not _is_backup_task(pool, self):
        _assert_client_managed(pool, self)
    return [ev.TaskUpdated(task=self.ref, result=value)]


@call(command, role=Role.READ_ONLY)
def set_error_info(pool: Pool, self: Task, value: tuple[str, ...]) -> list[ev.Event]:
    """Set the task error info."""
    _assert_client_managed(pool, self)
    return [ev.TaskUpdated(task=self.ref, error_info=value)]


@call(command, role=Role.READ_ONLY)
def set_status(pool: Pool, self: Task, value: TaskStatus) -> list[ev.Event]:
    """Set the task status.

    A finished task stays finished. The call cannot end a job's task, for which there is
    task.end_job.
    """
    _assert_client_managed(pool, self)
    if self.is_finished:
        return []
    match value:
        case TaskStatus.SUCCESS:
            return [ev.TaskSucceeded(task=self.ref, result=self.result)]
        case TaskStatus.FAILURE:
            return [ev.TaskFailed(task=self.ref, error_info=self.error_info)]
        case TaskStatus.CANCELLED:
            error = tuple(TaskCancelled(self.ref).description)
            return [ev.TaskFailed(task=self.ref, error_info=error)]
        case TaskStatus.CANCELLING:
            return [ev.CancelRequested(task=self.ref)]
        case TaskStatus.PENDING:
            return []


def _is_backup_task(pool: Pool, task: Task) -> bool:
    """Return whether the task is a backup job's, whose worker updates it through the API."""
    return isinstance(pool.operations.get(task.ref), BackupJobRecord)


def _assert_client_managed(pool: Pool, task: Task) -> None:
    """Refuse unless a client created the task and no operation is running under it."""
    if not task.is_client_managed or task.ref in pool.operations:
        raise OperationNotAllowed("this task is managed by the pool")


def restrict_to_owners(model: ClassModel) -> ClassModel:
    """Return the class `task` with changes restricted to a task's owner and pool operators.

    The restriction is needed because users of every role may have tasks and change them. The
    methods create, begin_job and end_job are not restricted in this way.
    """
    return replace(model, methods=tuple(map(_with_owner_check, model.methods)))


def _with_owner_check(method: ApiMethod) -> ApiMethod:
    decide = method.decide
    if decide is None or method.name in {"create", "begin_job", "end_job"}:
        return method

    def decide_for_owner(pool: Pool, request: Any, context: Context) -> list[ev.Event]:
        ref = request.task if method.name == "cancel" else request.self
        caller = context.actor
        if caller.name != task_of(pool, ref).owner.name:
            role = Role(caller.role or Role.READ_ONLY)
            assert_role(role, Role.POOL_OPERATOR, f"task.{method.name}/any")
        return decide(pool, request, context)

    return replace(method, decide=decide_for_owner)
