"""Applies events about the validation of the pool."""

from pool_master.core.apply.applies import applies
from pool_master.core.apply.operation_task import begin_task
from pool_master.core.log import events as ev
from pool_master.core.log import validation_events as vev
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.validation import Validation
from pool_master.core.state.with_changes import with_changes
from shared.protocol.codec import EPOCH, datetime_from_us


@applies
def _(pool: Pool, event: vev.ValidationAccepted, recorded: ev.RecordedEvent) -> Touched:
    pool.operations[event.task] = Validation(
        task=event.task,
        selection=event.selection,
        accepted_at=datetime_from_us(recorded.time_us),
        time_limit_s=event.time_limit_s,
    )
    # A validation begins with a cleanup of its own.
    _change_state(pool, job=event.task_uuid, cleanup_due=EPOCH, cleanup_failures=0)
    return begin_task(pool, event, recorded, is_cancellable=True)


@applies
def _(pool: Pool, event: vev.ValidationAttempted, _recorded: ev.RecordedEvent) -> Touched:
    if isinstance(validation := pool.operations.get(event.task), Validation):
        pool.operations[event.task] = with_changes(validation, attempts=validation.attempts + 1)
    return []


@applies
def _(pool: Pool, event: vev.ValidationCompleted, _recorded: ev.RecordedEvent) -> Touched:
    _change_state(pool, report=event.report)
    return [("pool", ref) for ref in pool.pools]


@applies
def _(pool: Pool, event: vev.ValidationCleanupScheduled, _recorded: ev.RecordedEvent) -> Touched:
    _change_state(pool, cleanup_due=event.due, cleanup_failures=event.failures)
    return []


def _change_state(pool: Pool, **changes: object) -> None:
    for record in list(pool.pools.values()):
        pool.put(with_changes(record, validation=with_changes(record.validation, **changes)))
