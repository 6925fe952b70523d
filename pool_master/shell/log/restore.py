"""Restores the event log's stream from the masters' log replicas.

Problem: NATS can lose the whole stream or its last records. A restore must not fork the history.

Mechanism: `plan_restore` compares the stream with all replicas, and `restore` appends the missing
records from the longest replica. A log that was restored from a backup, or from an outdated replica,
ends before the state that the hosts have seen. `mark_restored_from_backup` records that in the log
before any master leads.

Safety:
- Records are only appended, with the same bytes at the same positions.
- A restore is refused if the stream has records that the longest replica lacks.
- It is refused if the stream and a replica, or two replicas, differ in a record. The history has
  then forked, and an operator must choose.
- It is refused while a master leads, because that master may have acknowledged records that are not
  yet in its replica.
"""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from pool_master.core.log.events import Actor, ActorKind, PoolRestored
from pool_master.core.log.hash_chain import Tail
from pool_master.core.reconciler.restored import decide_pool_restore
from pool_master.core.reconciler.rewound import term_after_restore
from pool_master.shell.election.leadership import (
    RENEW_INTERVAL_S,
    REQUEST_TIMEOUT_S,
    LeaderKey,
    decode_leader_key,
)
from pool_master.shell.log.follower import Follower
from pool_master.shell.log.replica import LogReplica
from pool_master.shell.log.stream import EventLog, LogConflict, LogUnavailable
from pool_master.shell.log.verify import BATCH_RECORDS_MAX, STREAM, Progress, Runbook, verify
from pool_master.shell.log.writer import Proposal, Writer
from shared.messaging.bus import KeyValue, StoredMessage
from shared.xenapi.refs import derive

# Long enough to see a leader renew its key. A leader that cannot reach NATS soon loses its
# authority.
LEADER_DETECTION_DELAY_S: Final = 2.5 * RENEW_INTERVAL_S
LOAD_RETRIES_MAX: Final = 20
LOAD_RETRY_DELAY_S: Final = 0.5


class RestoreRefused(Exception):
    """A restore is unsafe or impossible; the message gives the reason."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RestorePlan:
    """The range of records to restore.

    Attributes:
        stream: the end of the stream.
        replica: the end of the longest log replica, which continues the stream.
        source: the index of that replica among those passed to `plan_restore`.
        is_resumed: an earlier restore was interrupted, and must be completed even if no record is
            missing.
    """

    stream: Tail
    replica: Tail
    source: int
    is_resumed: bool = False

    @property
    def missing(self) -> int:
        """The number of records that the stream lacks."""
        return self.replica.position - self.stream.position


async def plan_restore(
    log: EventLog, replicas: Sequence[LogReplica], progress: Progress = lambda _: None
) -> RestorePlan:
    """Compare the stream with all log replicas record by record, and return the range to restore.

    Raises:
        RestoreRefused: they differ, one of them is damaged, or the stream is longer than every
            replica.
        LogUnavailable: the stream does not respond.
    """
    assert replicas
    tails: list[Tail] = []
    stream = Tail()
    for number, replica in enumerate(replicas, start=1):
        report = await verify(log, replica, progress)
        assert report.replica is not None
        if any(each.where == STREAM for each in report.findings) and not report.is_stream_short:
            raise RestoreRefused(
                f"the stream is damaged, and JetStream cannot fill a gap: {report.summary}. To "
                f"empty the stream first, see {Runbook.STREAM_LOST}"
            )
        if not (report.is_intact or report.is_stream_short):
            raise RestoreRefused(f"log replica {number} contradicts the stream: {report.summary}")
        tails.append(report.replica)
        stream = report.stream
    source = max(range(len(replicas)), key=lambda number: tails[number].position)
    await _check_single_history(replicas, tails, source)
    if tails[source].position < stream.position:
        raise RestoreRefused(
            f"the stream has {stream.position} records and the log replica only "
            f"{tails[source].position}, so there is nothing to restore; a master updates its "
            "replica when it starts"
        )
    return RestorePlan(stream=stream, replica=tails[source], source=source)


async def check_replica_intact(replica: LogReplica) -> None:
    """Check that a log replica has an unbroken chain of records from the first to the last.

    Raises:
        RestoreRefused: a record is damaged or missing.
    """
    report = await verify(EmptyLog(), replica)
    if not (report.is_intact or report.is_stream_short):
        raise RestoreRefused(report.summary)


class EmptyLog:
    """An `EventLog` without records, for verifying a log replica on its own."""

    async def append(self, data: bytes, *, expected_position: int) -> int:
        """Always raise LogConflict."""
        raise LogConflict(expected_position)

    async def read(self, *, after: int, limit: int) -> list[StoredMessage]:
        """Return no records."""
        return []

    async def last(self) -> StoredMessage | None:
        """Return None."""
        return None


async def _check_single_history(
    replicas: Sequence[LogReplica], tails: Sequence[Tail], source: int
) -> None:
    """Check that the longest replica, `replicas[source]`, has the last record of every replica.

    The hash chain then guarantees that all earlier records are equal too.

    Raises:
        RestoreRefused: two replicas differ.
    """
    for number, tail in enumerate(tails):
        if not tail.record_position:
            continue
        records = await replicas[source].records(after=tail.record_position - 1, limit=1)
        if records[0].hash != tail.hash:
            raise RestoreRefused(
                f"log replicas {source + 1} and {number + 1} differ at record {tail.position} or "
                "earlier: the history has forked, and an operator must choose which one to keep"
            )


async def active_leader(key: KeyValue) -> str:
    """Return the name of the master that is renewing the leader key, or "" if there is none.

    Observes the key for LEADER_DETECTION_DELAY_S, unless it is absent or released.

    Raises:
        BusUnavailable: NATS does not respond.
    """
    before = await key.get(timeout_s=REQUEST_TIMEOUT_S)
    leader: LeaderKey | None = decode_leader_key(before[1]) if before is not None else None
    if before is None or leader is None or leader.released:
        return ""
    await asyncio.sleep(LEADER_DETECTION_DELAY_S)
    after = await key.get(timeout_s=REQUEST_TIMEOUT_S)
    if after is None or after[0] == before[0]:
        return ""
    renewed = decode_leader_key(after[1])
    return "" if renewed is None or renewed.released else renewed.master


async def restore(
    log: EventLog, replica: LogReplica, plan: RestorePlan, progress: Progress = lambda _: None
) -> int:
    """Append the missing records from the replica to the stream, and return their number.

    After a failure, the restore can be repeated with a new plan.

    Raises:
        RestoreRefused: another process is writing to the stream.
        LogUnavailable: the stream does not respond.
    """
    position = plan.stream.position
    while position < plan.replica.position:
        limit = min(BATCH_RECORDS_MAX, plan.replica.position - position)
        for record in await replica.records(after=position, limit=limit):
            try:
                position = await log.append(record.data, expected_position=position)
            except LogConflict as error:
                raise RestoreRefused(
                    f"another process is writing to the event log: {error}"
                ) from error
            progress(position)
    return position - plan.stream.position


async def skip_archived_records(
    log: EventLog, replica: LogReplica, plan: RestorePlan
) -> RestorePlan:
    """Return the plan without the archived records if the whole stream is lost.

    Otherwise the plan is returned unchanged. The caller must make the stream begin after the new
    plan's `stream.position`.
    """
    if plan.stream.position or not plan.replica.position:
        return plan
    follower = Follower(log, replica)
    await follower.load_replica()
    archived = follower.pool.record.archived_record
    return replace(plan, stream=Tail(position=archived)) if archived else plan


async def mark_restored_from_backup(
    log: EventLog, replica: LogReplica, wall_clock_us: Callable[[], int], *, evidence: str = ""
) -> int:
    """Record in the log that it was restored from a backup, under a much higher term.

    `evidence` is a clause that says why the log may lack its end, if it is not from a backup.

    Returns:
        The number of hosts whose reports the pool now waits for.

    Raises:
        HistoryBroken, Deposed: the log differs from the restored replica, or another process is
            writing to it.
        LogUnavailable: the stream does not respond.
    """
    follower = Follower(log, replica)
    # Any nats-server may respond to a read, and it may not have the restored records yet.
    for _ in range(LOAD_RETRIES_MAX):
        with contextlib.suppress(LogUnavailable):
            await follower.load()
            break
        await asyncio.sleep(LOAD_RETRY_DELAY_S)
    else:
        await follower.load()
    now_us = wall_clock_us()
    term = term_after_restore(follower.tail.term, now_us)
    writer = Writer(
        log,
        follower.pool,
        follower.tail,
        term=term,
        wall_clock_us=wall_clock_us,
        on_commit=follower.on_commit,
    )
    actor, command_id = Actor(ActorKind.MASTER, "vmpool pool restore"), f"restore/{term}"
    owner = derive(f"{term}/{now_us}", "backup owner")
    decide = partial(
        decide_pool_restore, incarnation_min=now_us // 1_000, backup_owner=owner, evidence=evidence
    )
    done = writer.enqueue(Proposal(decide, actor, command_id, "pool restore"))
    writing = asyncio.create_task(writer.run())
    # If the writer fails, its own exception is more informative than the proposal's error.
    done.add_done_callback(lambda _: writing.cancel())
    with contextlib.suppress(asyncio.CancelledError):
        await writing
    events = await done
    await follower.flush_batch()
    return sum(len(x.event.hosts) for x in events if isinstance(x.event, PoolRestored))
