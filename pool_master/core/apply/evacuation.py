"""Applies events about host evacuations and the ejection of machines from the pool.

The migrations of an evacuation start and end like any other operation.
"""

from datetime import datetime

from pool_master.core.apply.applies import applies
from pool_master.core.apply.operation_task import begin_task
from pool_master.core.log import events as ev
from pool_master.core.state.ejection import Ejection
from pool_master.core.state.evacuation import (
    EvacuatedGuest,
    Evacuation,
    EvacuationMove,
    MigrationFailures,
)
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.task import Operation
from pool_master.core.state.with_changes import with_changes
from shared.protocol.codec import datetime_from_us
from shared.protocol.fields import struct_from
from shared.xenapi.refs import NULL_HOST, HostRef

EVACUATION = "host.evacuation"
# The number of failed destinations that are remembered per guest. Other hosts are tried first.
DESTINATIONS_MAX = 8


@applies
def _(pool: Pool, event: ev.EvacuationAccepted, recorded: ev.RecordedEvent) -> Touched:
    """Record the accepted evacuation of a host."""
    touched = begin_task(pool, event, recorded, is_cancellable=True)
    pool.operations[event.task] = struct_from(Evacuation, event)
    pool.link(EVACUATION, event.host, event.task)
    return [*touched, ("host", event.host)]


@applies
def _(pool: Pool, event: ev.EvacuationForced, _recorded: ev.RecordedEvent) -> Touched:
    if isinstance(evacuation := pool.operations.get(event.task), Evacuation):
        pool.operations[event.task] = with_changes(evacuation, is_forced=True)
    return []


@applies
def _(pool: Pool, event: ev.EvacuationCopyStarted, _recorded: ev.RecordedEvent) -> Touched:
    """Make an accepted move a subtask of its evacuation."""
    evacuation, subtask = pool.operations.get(event.task), pool.tasks.get(event.subtask)
    if not isinstance(evacuation, Evacuation) or subtask is None or subtask.is_finished:
        return []
    copies = {**evacuation.copies, subtask.ref: struct_from(EvacuationMove, event)}
    pool.operations[event.task] = with_changes(evacuation, copies=copies)
    return pool.put(with_changes(subtask, subtask_of=event.task))


def end_evacuation_copy(
    pool: Pool, event: ev.TaskSucceeded | ev.TaskFailed, recorded: ev.RecordedEvent
) -> None:
    """Record the outcome of a task in its parent evacuation, if it is one of its copies.

    The VM does not return after the maintenance, because that would start another copy.
    """
    task = pool.tasks.get(event.task)
    evacuation = None if task is None else pool.operations.get(task.subtask_of)
    if not isinstance(evacuation, Evacuation) or event.task not in evacuation.copies:
        return
    copies = dict(evacuation.copies)
    copy = copies.pop(event.task)
    if isinstance(event, ev.TaskFailed):
        evacuation = _with_failure(evacuation, copy, event, recorded)
    elif copy.ref not in evacuation.guests:
        evacuation = with_changes(evacuation, copied=evacuation.copied + 1)
    pool.operations[evacuation.task] = with_changes(evacuation, copies=copies)


def _with_failure(
    evacuation: Evacuation, move: EvacuationMove, event: ev.TaskFailed, recorded: ev.RecordedEvent
) -> Evacuation:
    known = evacuation.migration_failures
    before = known.get(move.ref, MigrationFailures(destinations=(), error_info=()))
    failures = MigrationFailures(
        destinations=(*before.destinations, move.destination)[-DESTINATIONS_MAX:],
        error_info=event.error_info,
        attempts=before.attempts + 1,
        failed_at=datetime_from_us(recorded.time_us),
    )
    return with_changes(evacuation, migration_failures={**known, move.ref: failures})


@applies
def _(pool: Pool, event: ev.EjectionAccepted, recorded: ev.RecordedEvent) -> Touched:
    host = pool.hosts.get(event.host)
    pool.operations[event.task] = Ejection(
        task=event.task,
        machine=event.machine,
        name=event.name,
        accepted_us=recorded.time_us,
        was_enabled=host is not None and host.enabled,
        moved_disks=event.moved_disks,
        guests=event.guests,
        confirmed=event.confirmed,
    )
    return begin_task(pool, event, recorded, is_cancellable=True)


def begin_evacuation_move(pool: Pool, event: ev.OperationAccepted) -> None:
    """Record an accepted VM operation in its parent evacuation, if it has one."""
    evacuation = pool.operations.get(event.subtask_of)
    if isinstance(evacuation, Evacuation):
        moves = {**evacuation.moves, event.task: event.vm}
        pool.operations[evacuation.task] = with_changes(evacuation, moves=moves)


def end_evacuation_move(
    pool: Pool,
    operation: Operation,
    event: ev.TaskSucceeded | ev.TaskFailed,
    recorded: ev.RecordedEvent,
) -> Touched:
    """Record the outcome of a VM operation in its parent evacuation, and remove the move.

    A failure is stored for the retry. After a success, the pool remembers the host to which the
    guest must return. A failure outside an evacuation counts as a failed return if the guest was
    due to return to the operation's target host.
    """
    task = pool.tasks.get(event.task)
    evacuation = None if task is None else pool.operations.get(task.subtask_of)
    if not isinstance(evacuation, Evacuation) or event.task not in evacuation.moves:
        if isinstance(event, ev.TaskFailed):
            _record_failed_return(pool, operation, recorded)
        return []
    moves = {task: vm for task, vm in evacuation.moves.items() if task != event.task}
    touched: Touched = []
    if isinstance(event, ev.TaskFailed):
        move = EvacuationMove(ref=operation.vm, destination=operation.destination)
        evacuation = _with_failure(evacuation, move, event, recorded)
    else:
        touched = _record_return_host(
            pool, evacuation.host, operation, datetime_from_us(recorded.time_us)
        )
    pool.operations[evacuation.task] = with_changes(evacuation, moves=moves)
    return touched


def _record_return_host(pool: Pool, ref: HostRef, operation: Operation, now: datetime) -> Touched:
    """Record the host to which an evacuated guest returns after maintenance.

    That is the evacuated host `ref`, unless the guest was only there during the maintenance of
    another host. In that case it still returns to that other host. Pending returns of the guest to
    any other host are dropped.
    """
    vm, away = operation.vm, EvacuatedGuest(destination=operation.destination, left_at=now)
    return_hosts = (
        x for x in pool.hosts.values() if vm in x.evacuated and x.evacuated[vm].destination == ref
    )
    return_host = next(return_hosts, pool.hosts.get(ref))
    touched: Touched = []
    for host in list(pool.hosts.values()):
        if host is return_host:
            touched += pool.put(with_changes(host, evacuated={**host.evacuated, vm: away}))
        elif vm in host.evacuated:  # The guest has been started or moved since.
            others = {x: place for x, place in host.evacuated.items() if x != vm}
            touched += pool.put(with_changes(host, evacuated=others))
    return touched


def _record_failed_return(pool: Pool, operation: Operation, recorded: ev.RecordedEvent) -> None:
    to = operation.host if operation.destination == NULL_HOST else operation.destination
    host = pool.hosts.get(to)
    if host is not None and (away := host.evacuated.get(operation.vm)) is not None:
        now = datetime_from_us(recorded.time_us)
        failed = with_changes(away, attempts=away.attempts + 1, failed_at=now)
        pool.put(with_changes(host, evacuated={**host.evacuated, operation.vm: failed}))


@applies
def _(pool: Pool, event: ev.FailbackEnded, _recorded: ev.RecordedEvent, host: Host) -> Touched:
    away = {vm: place for vm, place in host.evacuated.items() if vm not in event.vms}
    return pool.put(with_changes(host, evacuated=away))


def end_evacuation(pool: Pool, evacuation: Evacuation) -> Touched:
    """Unlink a finished evacuation from its host, whether it succeeded or failed."""
    pool.unlink(EVACUATION, evacuation.host, evacuation.task)
    return [("host", evacuation.host)]
