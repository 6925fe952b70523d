"""Creates the task for an operation of any kind, and records the host that runs it."""

from pool_master.core.log.device_events import DeviceOperationAccepted
from pool_master.core.log.events import (
    BackupJobAccepted,
    EjectionAccepted,
    EvacuationAccepted,
    MoveAccepted,
    OperationAccepted,
    RecordedEvent,
    ValidationAccepted,
)
from pool_master.core.log.schedule_events import SnapshotRunAccepted
from pool_master.core.log.storage_events import StorageOperationAccepted
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.task import Task
from pool_master.core.state.with_changes import with_changes
from shared.protocol.codec import datetime_from_us
from shared.xenapi.refs import NULL_TASK, NULL_VM, HostRef, TaskRef

# These events start an operation (`AnyOperation`) under a task. Both end together.
AcceptanceEvent = (
    OperationAccepted
    | DeviceOperationAccepted
    | EvacuationAccepted
    | EjectionAccepted
    | MoveAccepted
    | StorageOperationAccepted
    | BackupJobAccepted
    | SnapshotRunAccepted
    | ValidationAccepted
)
# New tasks are copied from this one, which is faster than creating them.
_NEW_TASK = Task(ref=NULL_TASK, uuid="")


def begin_task(
    pool: Pool,
    event: AcceptanceEvent,
    recorded: RecordedEvent,
    *,
    is_cancellable: bool,
    subtask_of: TaskRef = NULL_TASK,
) -> Touched:
    """Create the task of an accepted operation, or reuse the task under which the call was queued."""
    task = pool.tasks.get(event.task) or _NEW_TASK
    begun = with_changes(
        task,
        ref=event.task,
        uuid=event.task_uuid,
        name_label=event.name_label,
        owner=recorded.actor,
        vm=getattr(event, "vm", NULL_VM),
        call="" if task.method else recorded.command_id,
        created=datetime_from_us(recorded.time_us) if task is _NEW_TASK else task.created,
        resident_on=event.host,
        is_cancellable=is_cancellable,
        is_transient=isinstance(event, StorageOperationAccepted) and event.is_transient,
        subtask_of=subtask_of,
    )
    return pool.put(begun)


def move_task(pool: Pool, ref: TaskRef, host: HostRef) -> Touched:
    """Record the host on which the task's operation continues, if the task still exists."""
    task = pool.tasks.get(ref)
    return [] if task is None else pool.put(with_changes(task, resident_on=host))
