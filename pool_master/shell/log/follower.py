"""Follows the event log: builds the pool state, and keeps the log replica up to date.

Problem: every master needs the same pool state, must start quickly, and must notice if the log
store has lost or changed records.

Mechanism: the history exists in four places, each of which may lag behind the previous one.

- The stream is authoritative. Only the leader's writer appends to it.
- The `Pool` reflects the log up to `tail`. On a standby, `catch_up` reads the stream. On the
  leader, the writer applies the records that it has appended.
- The log replica is written in batches by `maintain_replica`. Records that it misses in a crash are
  read from the stream again.
- The latest savepoint is where the next start begins.

Safety: each record is verified before it is applied: its position, sequence number and hash must
continue the previous record (I3). A gap is an error, and is never skipped. If the replica is longer
than the stream, or ends with a different valid record, the stream has lost records. The master then
refuses to run until an operator has restored the stream from a replica.

Updates: the replica indexes each event under the objects that it has changed, and a version with
another SAVEPOINT_SCHEMA may change other objects. The replay after an update therefore corrects the
index, before each savepoint, so that a later replay can skip the records up to that savepoint. The
old master may still be appending. Only the start of the new master marks the index as up to date.
"""

import asyncio
import contextlib
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import structlog

from pool_master.core.apply.record import apply_record
from pool_master.core.log.codec import events_of, refs_of
from pool_master.core.log.events import RecordedEvent
from pool_master.core.log.hash_chain import (
    EMPTY_TAIL,
    BreakKind,
    ChainBreak,
    RecordDamaged,
    RecordHead,
    Tail,
    format_problem,
    hash_of,
    is_foreign,
    unseal,
    verify_next,
)
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.savepoint import SAVEPOINT_SCHEMA, load_savepoint, seal_savepoint
from pool_master.shell.archive.records import ReplicaRecord, replica_record
from pool_master.shell.log.debounce import debounce
from pool_master.shell.log.foreign_messages import ForeignRecords
from pool_master.shell.log.replica import (
    IndexRow,
    LogReplica,
    LogReplicaError,
    Savepoint,
    await_completion,
)
from pool_master.shell.log.stream import EventLog, LogDamaged, LogUnavailable
from pool_master.shell.log.verify import Runbook
from pool_master.shell.log.write_ahead import replay_write_ahead, restore_lost_tail
from pool_master.shell.log.writer import Commit
from shared.messaging.bus import StoredMessage
from shared.process.event_loop import loop_time
from shared.process.slices import run_in_slices
from shared.protocol.codec import DecodeError
from shared.xenapi.refs import NULL

log = structlog.get_logger(__name__)

READ_BATCH_RECORDS: Final = 500
REPLICA_BATCH_RECORDS_MAX: Final = 200
# A batch ends with the record that reaches this number, because its index rows are built in one step.
REPLICA_BATCH_EVENTS_MAX: Final = 2_000
SLICE_EVENTS: Final = 100
SLICE_SAVEPOINT_ROWS: Final = 1_000
SAVEPOINT_INTERVAL_EVENTS: Final = 20_000
# About a minute of replay.
PROGRESS_INTERVAL_EVENTS: Final = 1_000_000
RESTORE_COMMAND: Final = "vmpool log restore --from-replica"
# An isolated nats-server that was the stream's leader may respond with stale state for this long.
# 10 s were measured, and its election timeouts allow at most twice that.
STALE_LEADER_TIMEOUT_S: Final = 20.0
POLL_INTERVAL_S: Final = 1.0
# The hosts' marks are among the latest records, so that a new leader's leases wait for no disk.
RECENT_TAILS_MAX: Final = 2_000


@dataclass(frozen=True, slots=True)
class _PendingRecord:
    """A record that has been applied, but is not yet in the log replica."""

    position: int
    data: bytes
    tail: Tail
    events: Sequence[RecordedEvent]
    touched: Sequence[Touched]


class HistoryBroken(Exception):
    """The log's hash chain is broken or records are lost; an operator must repair it."""


class UnsupportedLogFormat(HistoryBroken):
    """The log contains a record in a format that this version cannot read."""


async def assert_readable_format(event_log: EventLog) -> None:
    """Check the format of the log's last record, so that a master can refuse the log untouched.

    A log that is unavailable or damaged passes this check. `Follower.load` reports those cases.

    Raises:
        UnsupportedLogFormat: this version cannot read the record.
    """
    try:
        last = await event_log.last()
        error = "" if last is None else format_problem(unseal(last.data))
    except LogUnavailable, LogDamaged, RecordDamaged:
        return
    if error:
        raise UnsupportedLogFormat(error)


class Follower:
    """Keeps the pool state (`pool`) and the log replica up to date with the event log.

    Args:
        event_log: the log to follow.
        replica: this master's log replica.
        savepoints: saves a savepoint in another process, so that this one does not block. If it is
            None, the follower saves savepoints itself.

    Attributes:
        tail: the end of the log as far as it has been applied.
        applied_at: the loop time at which the last record was applied; None before the first.
        foreign: the foreign messages for which no alert has been raised.
    """

    def __init__(
        self,
        event_log: EventLog,
        replica: LogReplica,
        savepoints: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self.pool = Pool()
        self.tail: Tail = EMPTY_TAIL
        self.applied_at: float | None = None
        self._log = event_log
        self._replica = replica
        self._savepoints = savepoints
        self._pending: deque[_PendingRecord] = deque()
        self._recent_tails: deque[Tail] = deque(maxlen=RECENT_TAILS_MAX)
        self._has_pending = asyncio.Event()
        self._flush_lock = asyncio.Lock()
        self._savepoint_sequence = 0
        self.foreign = ForeignRecords()

    @property
    def progress(self) -> tuple[int, int]:
        """A value that changes whenever a record is applied or a batch is taken for the replica."""
        return self.tail.position, len(self._pending)

    def recent_hash(self, position: int) -> bytes | None:
        """Return the hash of the record at a position up to `tail`, or None if it is too old."""
        age = self.tail.position - position
        if age > len(self._recent_tails):
            return None
        return (self._recent_tails[-age] if age else self.tail).hash

    async def read_hash(self, position: int) -> bytes | None:
        """Return the hash of a record in the log replica, or None if it cannot be read."""
        try:
            found = await self._replica.records(after=position - 1, limit=1)
        except LogReplicaError as error:
            log.warning("follower.record_unreadable", position=position, why=str(error))
            return None
        return found[0].hash if found and found[0].position == position else None

    async def load(self) -> None:
        """Check the log replica against the stream, load it, and catch up with the stream.

        Write-ahead records that the stream lacks are appended to it.

        Raises:
            HistoryBroken: the stream has lost records, or the stream or the replica is damaged.
            LogUnavailable: the stream does not respond. The call can be repeated.
        """
        await self._check_replica()
        await self.load_replica(updates_index=True)
        await self._replica.set_index_schema(SAVEPOINT_SCHEMA)
        await self.catch_up()
        if await replay_write_ahead(self._log, [self._replica], self.tail) != self.tail:
            await self.catch_up()

    async def load_replica(
        self, *, saves_progress: bool = False, updates_index: bool = False
    ) -> None:
        """Rebuild the pool state from the log replica alone, using its newest usable savepoint.

        With `saves_progress`, a long replay saves savepoints, from which the next one can continue.
        With `updates_index`, it corrects the index entries that another version has written. Every
        caller that saves a savepoint afterwards must set it.

        Raises:
            HistoryBroken: the replica is damaged, or has an unsupported format.
        """
        # An interrupted earlier call may have applied some records already.
        self.pool, self.tail, self._savepoint_sequence = Pool(), EMPTY_TAIL, 0
        self.foreign = ForeignRecords()
        self._pending.clear()
        self._recent_tails.clear()
        savepoint = await self._replica.latest_savepoint()
        while savepoint is not None and not await self._load_savepoint(savepoint):
            savepoint = await self._replica.latest_savepoint(before=savepoint.position)
        reindexes = updates_index and await self._replica.index_schema() != SAVEPOINT_SCHEMA
        end = last.position if (last := await self._replica.tail()) else 0
        try:
            while self.tail.position < end:
                await self._replay_interval(end, reindexes=reindexes)
                if saves_progress and self.tail.position < end:
                    await self.save_savepoint()
        except UnsupportedLogFormat:
            raise
        except HistoryBroken as broken:
            # The replica is not deleted automatically. If the stream has also lost records, the
            # rest of the replica is needed.
            raise HistoryBroken(
                f"the log replica is damaged: {broken}; to rebuild it, see {Runbook.REPLICA_DAMAGED}"
            ) from broken

    async def _replay_interval(self, end: int, *, reindexes: bool) -> None:
        """Apply about PROGRESS_INTERVAL_EVENTS events of the replica, or up to position `end`."""
        start = self.pool.sequence
        object_refs: list[tuple[str, ...]] = []

        def replay(records: list[ReplicaRecord]) -> Iterator[None]:
            for record in records:
                applied = self._verify_and_apply(record.position, record.data)
                for recorded, touched in zip(*applied, strict=True):
                    if reindexes:  # Equal references share their memory.
                        object_refs.append(tuple(map(sys.intern, _object_refs(recorded, touched))))
                    yield

        while self.tail.position < end and self.pool.sequence - start < PROGRESS_INTERVAL_EVENTS:
            records = await self._replica.records(
                after=self.tail.position, limit=READ_BATCH_RECORDS
            )
            await run_in_slices(replay(records), SLICE_EVENTS)
        if object_refs:
            await self._replica.replace_object_refs(start + 1, object_refs)

    async def _check_replica(self) -> None:
        """Compare the replica's last record with the stream; empty the replica if it is corrupt.

        With a single nats-server, records that the stream has lost at its end are restored first.

        Raises:
            HistoryBroken: the stream has lost records, or has a different history.
            LogUnavailable: the stream does not respond.
        """
        replica_tail = await self._replica.tail()
        if replica_tail is None:
            return
        try:
            if self._replica.is_synced:
                await restore_lost_tail(self._log, self._replica)
            last = await self._last_record(replica_tail.position)
        except LogDamaged as damage:
            raise HistoryBroken(str(damage)) from damage
        if last is None or last.sequence < replica_tail.position:
            raise HistoryBroken(
                f"the stream ends at position {last.sequence if last else 0}, but the log replica "
                f"at {replica_tail.position}: the stream has lost records. Stop all masters, then run "
                f"`{RESTORE_COMMAND}` to restore them"
            )
        found = await self._log.read(after=replica_tail.position - 1, limit=1)
        if not found:
            raise LogUnavailable(f"record {replica_tail.position} exists, but cannot be read yet")
        is_same = found[0].data == replica_tail.data or hash_of(found[0].data) == replica_tail.hash
        if found[0].sequence == replica_tail.position and is_same:
            return
        if _is_intact(replica_tail):
            # An intact record in the replica was once in the log. It is evidence, and must not be
            # replaced by the stream's record.
            raise HistoryBroken(
                f"the stream and the log replica differ at position {replica_tail.position}, and the "
                f"replica's record is intact: run `{RESTORE_COMMAND} --dry-run` to find where they diverge"
            )
        log.error(
            "follower.replica_damaged",
            position=replica_tail.position,
            action="rebuilt from the stream",
        )
        await self._replica.truncate_from(1)

    async def _last_record(self, replica_end: int) -> StoredMessage | None:
        """Return the stream's last record, or None if it is empty.

        If the stream seems to end before `replica_end`, polls for up to STALE_LEADER_TIMEOUT_S,
        because the response may come from a stale stream leader.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + STALE_LEADER_TIMEOUT_S
        while True:
            last = await self._log.last()
            end = last.sequence if last else 0
            if end >= replica_end or loop.time() >= deadline:
                return last
            log.warning("follower.stream_is_shorter", stream=end, copy=replica_end)
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _load_savepoint(self, savepoint: Savepoint) -> bool:
        """Load the pool state from a savepoint; return False if it is not usable."""
        opened = await open_if_usable(savepoint, self._replica)
        if opened is None:
            return False
        self.pool, head = opened
        self.tail = Tail(position=savepoint.position, head=head)
        self._savepoint_sequence = self.pool.sequence
        return True

    async def catch_up(self) -> int:
        """Apply the stream's records after `tail`, and return their number.

        The records are also queued for the log replica, and written to it whenever a full batch is
        pending.

        Raises:
            HistoryBroken: a record does not continue the previous one.
            LogUnavailable: the stream does not respond.
        """
        count = 0
        while records := await self._log.read(after=self.tail.position, limit=READ_BATCH_RECORDS):
            await run_in_slices(self._follow(records), SLICE_EVENTS)
            count += len(records)
            if len(self._pending) >= REPLICA_BATCH_RECORDS_MAX:
                await self.flush_batch()
            await asyncio.sleep(0)  # Leases and health checks must be served during a long replay.
        return count

    def _follow(self, records: list[StoredMessage]) -> Iterator[RecordedEvent]:
        """Apply each record and queue it for the replica, and then yield its events."""
        for stored in records:
            before = self.tail
            events, touched = self._verify_and_apply(stored.sequence, stored.data)
            assert self.tail.position == before.position + 1
            if not events:
                log.error("follower.foreign_record", position=stored.sequence)
            self._queue_for_replica(stored.sequence, stored.data, events, touched)
            yield from events

    def _verify_and_apply(
        self, position: int, data: bytes
    ) -> tuple[list[RecordedEvent], list[Touched]]:
        """Verify and apply the next record; return its events and the objects that each changed.

        This advances `tail`. A foreign message has no events, and is tracked in `foreign`.

        Raises:
            HistoryBroken: the record does not continue the log, or has an unsupported format
                (`UnsupportedLogFormat`).
        """
        verified = verify_next(self.tail, position, data)
        if isinstance(verified, ChainBreak):
            log.critical("follower.history_broken", where=str(verified))
            is_other_format = verified.kind is BreakKind.OTHER_FORMAT
            raise (UnsupportedLogFormat if is_other_format else HistoryBroken)(str(verified))
        self._recent_tails.append(self.tail)
        self.tail, record = verified
        events = events_of(record)
        self.foreign.observe(position, data, events)
        self.applied_at = loop_time()
        return events, apply_record(self.pool, events)

    # --- the log replica

    def on_commit(self, commit: Commit) -> None:
        """Advance past a record from this master's own writer, and queue it for the replica."""
        self._recent_tails.append(self.tail)
        self.tail, self.applied_at = commit.tail, loop_time()
        self.foreign.observe(commit.position, commit.data, commit.events)
        self._queue_for_replica(commit.position, commit.data, commit.events, commit.touched)

    def _queue_for_replica(
        self,
        position: int,
        data: bytes,
        events: Sequence[RecordedEvent],
        touched: Sequence[Touched],
    ) -> None:
        self._pending.append(_PendingRecord(position, data, self.tail, events, touched))
        self._has_pending.set()

    async def maintain_replica(self) -> None:
        """Write new records to the log replica in batches, and save savepoints, until cancelled."""
        saving: asyncio.Future[None] | None = None
        try:
            while True:
                await self._has_pending.wait()
                await debounce(self._has_pending)  # The replica may lag behind.
                await self.flush_all()
                if self.pool.sequence - self._savepoint_sequence < SAVEPOINT_INTERVAL_EVENTS:
                    continue
                if self._savepoints is None:
                    await self.save_savepoint()
                elif saving is None or saving.done():
                    self._savepoint_sequence = self.pool.sequence
                    saving = asyncio.ensure_future(self._savepoints())
        finally:
            if saving is not None:
                saving.cancel()
                await asyncio.gather(saving, return_exceptions=True)
            with contextlib.suppress(OSError):
                await self.flush_batch()

    async def end_term(self) -> None:
        """Save a savepoint after this master's term, so that its state reloads faster.

        Does nothing if a subprocess saves the savepoints, as it does outside simulations and tests.
        """
        if self._savepoints is None:
            await self.save_savepoint()

    async def flush_all(self) -> None:
        """Write all pending records to the log replica."""
        while self._pending:
            await self.flush_batch()

    async def flush_batch(self) -> None:
        """Write the next batch of pending records to the replica, after any write in progress."""
        async with self._flush_lock:
            await self._write_batch()

    async def _write_batch(self) -> None:
        batch, events_left = list[_PendingRecord](), REPLICA_BATCH_EVENTS_MAX
        while self._pending and len(batch) < REPLICA_BATCH_RECORDS_MAX and events_left > 0:
            batch.append(self._pending.popleft())
            events_left -= len(batch[-1].events)
        if not batch:
            return
        records, rows = [], []
        for pending in batch:
            head = None if pending.tail.foreign else pending.tail.head
            records.append(replica_record(pending.position, head, pending.data))
            rows += [
                index_row(pending.position, recorded, touched)
                for recorded, touched in zip(pending.events, pending.touched, strict=True)
            ]
        # Even if the caller is cancelled, a dequeued batch must reach the replica or return to the
        # queue, because the next batch continues it.
        await await_completion(asyncio.ensure_future(self._append(batch, records, rows)))

    async def _append(
        self, batch: list[_PendingRecord], records: list[ReplicaRecord], rows: list[IndexRow]
    ) -> None:
        """Append a batch to the replica; on failure, return it to the front of the queue."""
        try:
            await self._replica.append(records, rows)
        except LogReplicaError:
            self._pending.extendleft(reversed(batch))
            raise

    async def save_savepoint(self) -> None:
        """Flush all pending records, and save a savepoint unless the latest one is up to date."""
        await self.flush_all()
        if self.tail.record_position == 0 or self._savepoint_sequence == self.pool.sequence:
            return
        savepoint = Savepoint(
            position=self.tail.record_position,
            sequence=self.pool.sequence,
            schema=SAVEPOINT_SCHEMA,
            data=seal_savepoint(self.pool, self.tail.hash),
        )
        self._savepoint_sequence = savepoint.sequence
        await self._replica.save_savepoint(savepoint)


async def open_if_usable(
    savepoint: Savepoint, replica: LogReplica, *, similar: Pool | None = None
) -> tuple[Pool, RecordHead] | None:
    """Return the pool state in a savepoint, and the header of the record at which it was saved.

    Returns None if the savepoint has another schema, is corrupt, or does not match the replica.
    """
    found = await replica.records(after=savepoint.position - 1, limit=1)
    has_record = bool(found) and found[0].position == savepoint.position
    if savepoint.schema != SAVEPOINT_SCHEMA or not has_record:
        return None
    try:
        pool, head = Pool(), unseal(found[0].data).head
        steps = load_savepoint(pool, savepoint.data, head.hash, similar=similar)
        await run_in_slices(steps, SLICE_SAVEPOINT_ROWS)
    except (DecodeError, LookupError, TypeError) as error:
        log.warning("follower.savepoint_ignored", position=savepoint.position, why=str(error))
        return None
    return pool, head


def decode_events(data: bytes) -> list[RecordedEvent]:
    """Return the events in the bytes of a verified record; empty for a foreign message."""
    return events_of(None if is_foreign(data) else unseal(data))


def _is_intact(record: ReplicaRecord) -> bool:
    """Return whether a replica's row matches its own hash, or is a foreign message."""
    if is_foreign(record.data):
        return True
    try:
        return unseal(record.data).hash == record.hash
    except RecordDamaged:
        return False


def index_row(position: int, recorded: RecordedEvent, touched: Touched) -> IndexRow:
    """Return an event's row for the audit index, given the objects that the event has changed."""
    return IndexRow(
        sequence=recorded.sequence,
        position=position,
        time_us=recorded.time_us,
        type=type(recorded.event).__name__,
        actor_kind=recorded.actor.kind.value,
        actor_name=recorded.actor.name,
        command_id=recorded.command_id,
        cause=recorded.cause,
        address=recorded.actor.address,
        object_refs=_object_refs(recorded, touched),
    )


def _object_refs(recorded: RecordedEvent, touched: Touched) -> tuple[str, ...]:
    """Return the distinct objects that an event refers to or has changed."""
    refs = (*refs_of(recorded.event), *[ref for _, ref in touched if ref != NULL])
    return tuple(dict.fromkeys(refs))
