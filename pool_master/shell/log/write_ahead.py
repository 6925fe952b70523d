"""Recovers records that a single nats-server has lost from the end of the event log.

Problem: if only one server stores the log and loses its end, the next leader would continue with a
different history, and acknowledged changes would be lost.

Mechanism: in such a pool, the leader syncs each record to its log replica before the record becomes
visible (`LogReplica.write_ahead`). Every record that was read or acknowledged is therefore stored
twice. A starting master appends the records that the stream lacks before it can become the leader.

Safety: records are appended only at the end of the log, and only if they continue its hash chain.
Records that another leader has written in the meantime stay, and prove that a conflicting
write-ahead record was never in the log.

A master that knows that it is alone (election/registry.py) writes the record to its replica and to
the stream concurrently, and acts when both are complete. The extra flush therefore adds latency
only with two masters. nats-server cannot skip its own flush instead: `persist_mode: async` is
refused for replicated streams, and cannot be changed later.
"""

from collections.abc import Sequence

import structlog

from pool_master.core.log.hash_chain import (
    ChainBreak,
    CommitRecord,
    Tail,
    tail_before,
    unseal,
    verify_next,
)
from pool_master.shell.log.replica import LogReplica
from pool_master.shell.log.stream import EventLog, LogConflict

log = structlog.get_logger(__name__)


async def restore_lost_tail(event_log: EventLog, replica: LogReplica) -> None:
    """Append the log replica's records that are missing from the end of the event log.

    Nothing is appended if the log is empty, or if its last record differs from the replica's.

    Raises:
        LogDamaged: the log's last record cannot be read.
        LogUnavailable: the outcome is unknown.
    """
    last = await event_log.last()
    replicated = await replica.records(after=last.sequence - 1, limit=1) if last else []
    if last is None or not replicated or replicated[0].data != last.data:
        return
    end = _end_after(tail_before(last.sequence, last.data), last.data)
    while end and (missing := await replica.records(after=end.position, limit=1)):
        if end.position == last.sequence:
            log.warning("log.lost_tail_restored", after=end.position)
        end = await _try_append(event_log, end, missing[0].data)


async def replay_write_ahead(
    event_log: EventLog, replicas: Sequence[LogReplica], end: Tail
) -> Tail:
    """Append the replicas' write-ahead records that continue the log, and return its new end.

    `end` is the current end of the log.

    Raises:
        LogUnavailable: the outcome is unknown.
    """
    ahead = [data for replica in replicas for data in await replica.write_ahead_records()]
    for data in sorted(ahead, key=_replay_order):
        end = await _try_append(event_log, end, data) or end
    return end


def _replay_order(data: bytes) -> tuple[int, int]:
    """Return a sort key that orders records by first event, and then by descending term.

    An earlier leader may have left a record for the same position that never reached the log.
    """
    record: CommitRecord = unseal(data)
    return record.first_sequence, -record.term


async def _try_append(event_log: EventLog, end: Tail, data: bytes) -> Tail | None:
    """Append a record and return the log's new end.

    Returns None if the record does not continue the log, or if another master has written.
    """
    after = _end_after(end, data)
    if after is None:
        return None
    try:
        await event_log.append(data, expected_position=end.position)
    except LogConflict:
        return None
    return after


def _end_after(end: Tail, data: bytes) -> Tail | None:
    """Return the log's end after appending `data`, or None if it does not continue the chain."""
    verified = verify_next(end, end.position + 1, data)
    return None if isinstance(verified, ChainBreak) else verified[0]
