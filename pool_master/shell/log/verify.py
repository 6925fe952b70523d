"""Verifies the event log's stream and a log replica, record by record, against the hash chain.

The first damaged or missing record of each is reported. NATS may omit a damaged message without an
error, so a gap in the positions is reported too. Records are read in bounded batches, so the log
may have any length. Records that the stream no longer has are read from the replica's archive; the
log itself records how far it was archived.

A history that was replaced as a whole has a valid hash chain. Only signed checkpoints from before
the replacement reveal it.
"""

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

from pool_master.core.log.codec import archived_position
from pool_master.core.log.events import RecordsArchived
from pool_master.core.log.hash_chain import (
    EMPTY_TAIL,
    BreakKind,
    ChainBreak,
    Tail,
    tail_before,
    verify_next,
)
from pool_master.shell.archive.records import ReplicaRecord, replica_record
from pool_master.shell.log.integrity.checkpoints import Checkpoint, HistoryComparison
from pool_master.shell.log.replica import LogReplica, LogReplicaError
from pool_master.shell.log.stream import EventLog, LogDamaged
from shared.messaging.bus import StoredMessage
from shared.process.slices import in_slices

BATCH_RECORDS_MAX: Final = 256
# The largest record takes about 20 ms.
SLICE_RECORDS: Final = 8
# How often a read is retried if the responding nats-server lags behind the stream's leader.
READ_RETRIES_MAX: Final = 100
READ_RETRY_DELAY_S: Final = 0.1
ARCHIVED_EVENT_NAME: Final = RecordsArchived.__name__.encode()
STREAM: Final = "stream"
REPLICA: Final = "copy"

# Called with the position up to which records have been verified.
Progress = Callable[[int], None]


class Runbook(StrEnum):
    """The documentation pages that explain how to handle a finding, the most urgent first."""

    HISTORY_REPLACED = "docs/how-to/runbook/history-replaced.md"
    STREAM_LOST = "docs/how-to/runbook/stream-lost.md"
    TWO_HISTORIES = "docs/how-to/runbook/two-histories.md"
    REPLICA_DAMAGED = "docs/how-to/runbook/copy-damaged.md"
    FOREIGN_RECORD = "docs/how-to/runbook/foreign-record.md"
    OTHER_FORMAT = "docs/how-to/runbook/upgrade.md"


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """A problem that verification found in the event log or in a log replica.

    Attributes:
        where: "stream", "copy" (the log replica's records), "index", "audit index" or "savepoint".
        position: the position of the affected record.
        sequence: the sequence number of the affected event, or 0 if it is unknown.
        error: a description for operators.
        runbook: the page that explains the repair.
    """

    where: str
    position: int
    sequence: int
    error: str
    runbook: Runbook = Runbook.REPLICA_DAMAGED

    def __str__(self) -> str:
        """Return the finding in one line."""
        return f"{self.where}, record {self.position} (from event {self.sequence}): {self.error}"


@dataclass(frozen=True, slots=True, kw_only=True)
class VerifyReport:
    """The result of verifying the stream and a log replica.

    Attributes:
        stream: the last valid record of the stream.
        replica: the last valid record of the replica, which may lag behind the stream; None if no
            replica was verified.
        findings: the problems that were found.
    """

    stream: Tail
    replica: Tail | None
    findings: tuple[Finding, ...]
    # The only finding is that the stream ends before the replica. Both are equal up to that point.
    is_stream_short: bool = False
    # The number of foreign messages in the stream, which no master wrote and which readers skip.
    foreign: int = 0
    # The position after which the stream begins; earlier records are in the archive.
    archived: int = 0
    # The number of checkpoints that agree with the stream, and the last of them.
    confirmed: int = 0
    last_confirmed: Checkpoint | None = None
    # The number of checkpoints for archived records that the replica lacks.
    skipped: int = 0

    @property
    def is_intact(self) -> bool:
        """Whether there are no findings."""
        return not self.findings

    @property
    def runbook(self) -> Runbook:
        """The most urgent runbook among the findings, of which there must be at least one.

        The order matters: a replica that looks damaged must be preserved while the stream may have
        lost records.
        """
        found = {finding.runbook for finding in self.findings}
        return next(page for page in Runbook if page in found)

    @property
    def summary(self) -> str:
        """All findings in one line."""
        return "; ".join(map(str, self.findings))


async def verify(
    log: EventLog,
    replica: LogReplica | None,
    progress: Progress = lambda _: None,
    *,
    checkpoints: Iterable[Checkpoint] = (),
    doubtful: Iterable[Checkpoint] = (),
    pause_s: float = 0.0,
) -> VerifyReport:
    """Verify the stream and a log replica to their ends, and compare them with each other.

    Args:
        log: the event log's stream.
        replica: the log replica, or None to verify only the stream.
        progress: called with the position up to which records have been verified.
        checkpoints: signed checkpoints to compare with the log. They must predate this call,
            because their records are expected in the stream.
        doubtful: further checkpoints, which must match but confirm nothing.
        pause_s: the delay after each batch, which limits the load.

    Raises:
        LogUnavailable: the stream does not respond.
    """
    stream, local = _Walk(STREAM), _Walk(REPLICA)
    stream.comparison = comparison = HistoryComparison(checkpoints, doubtful)
    local.is_finished = replica is None
    differs_at = await _walk_both(log, replica, stream, local, progress, pause_s=pause_s)
    findings = _missing_start_findings(stream)
    findings.extend(walk.finding for walk in (stream, local) if walk.finding is not None)
    if differs_at:
        findings.append(_divergence_finding(differs_at))
    is_behind = local.tail.position > stream.tail.position
    is_short = is_behind and stream.finding is None and not differs_at
    if is_short:
        problem = (
            "the stream ends before this record, but the log replica continues to record "
            f"{local.tail.position}"
        )
        findings.append(stream.make_finding(f"{problem}: the log store has lost records"))
    elif stream.finding is None and stream.begins_after <= stream.archived:
        findings.extend(_checkpoint_findings(comparison, stream.tail))
    return VerifyReport(
        stream=stream.tail,
        replica=local.tail if replica is not None else None,
        findings=tuple(findings),
        is_stream_short=is_short and len(findings) == 1,
        foreign=stream.foreign,
        archived=stream.begins_after,
        confirmed=comparison.confirmed,
        last_confirmed=comparison.last_confirmed,
        skipped=comparison.skipped,
    )


async def _walk_both(
    log: EventLog,
    replica: LogReplica | None,
    stream: _Walk,
    local: _Walk,
    progress: Progress,
    *,
    pause_s: float,
) -> int:
    """Verify the stream and the replica (`local`); return the first position that differs, or 0."""
    differs_at = 0
    while not (stream.is_finished and local.is_finished):
        after = stream.tail.position
        stored = [] if stream.is_finished else await log.read(after=after, limit=BATCH_RECORDS_MAX)
        is_gap = bool(stored) and stored[0].sequence > after + 1
        if is_gap and await _skip_to_stream_start(log, replica, stream, local, pause_s=pause_s):
            continue  # Older records have been archived, possibly just now.
        if not stream.is_finished:
            await _walk_stream(log, stream, stored)
        if replica is not None and not local.is_finished:
            await _walk_replica(replica, local, limit=len(stored) or BATCH_RECORDS_MAX)
        differs_at = differs_at or _first_difference(stream, local)
        progress(max(stream.tail.position, local.tail.position))
        if stream.is_finished and local.is_finished and await _has_grown(log, stream, local):
            stream.is_finished = False
        await asyncio.sleep(pause_s)
    return differs_at


async def _skip_to_stream_start(
    log: EventLog,
    replica: LogReplica | None,
    stream: _Walk,
    local: _Walk,
    *,
    pause_s: float,
) -> bool:
    """Verify the replica up to the stream's first record, and continue the stream's walk there.

    If the replica ends earlier, the previous hash in the stream's first record is trusted. Returns
    False, and does nothing, if the walk has already reached the start of the stream.
    """
    first = await log.read(after=0, limit=1)
    begin = first[0].sequence - 1 if first else 0
    if begin <= stream.tail.position:
        return False
    local.comparison = stream.comparison
    while replica is not None and not local.is_finished and local.tail.position < begin:
        limit = min(BATCH_RECORDS_MAX, begin - local.tail.position)
        await _walk_replica(replica, local, limit=limit)
        local.hashes.clear()
        await asyncio.sleep(pause_s)
    local.comparison = None
    stream.begins_after, stream.tail = begin, local.tail
    if local.tail.position != begin:
        assert stream.comparison is not None
        stream.comparison.skip_through(begin)
        stream.tail = tail_before(begin + 1, first[0].data)
    return True


def _missing_start_findings(stream: _Walk) -> list[Finding]:
    """Return a finding if the stream has lost records at its start that were not archived."""
    if stream.begins_after <= stream.archived:
        return []
    problem = (
        f"position gap: the stream begins after record {stream.begins_after}, but only {stream.archived} "
        "records were archived"
    )
    return [_Walk(STREAM).make_finding(problem)]


def _divergence_finding(position: int) -> Finding:
    return Finding(
        where=REPLICA,
        position=position,
        sequence=0,
        error="the record is valid, but differs from the record in the stream",
        runbook=Runbook.TWO_HISTORIES,
    )


def _checkpoint_findings(comparison: HistoryComparison, end: Tail) -> list[Finding]:
    """Return a finding if a log with a valid hash chain contradicts or lacks a signed record."""
    comparison.finish(end.next_sequence - 1)
    if checkpoint := comparison.contradicted:
        problem = (
            f"history was replaced: this record differs from the checkpoint signed by {checkpoint}"
        )
        runbook = Runbook.HISTORY_REPLACED
    elif checkpoint := comparison.missing:
        problem = (
            f"the log ends at record {end.position}, but this record is in the checkpoint signed "
            f"by {checkpoint}"
        )
        runbook = Runbook.STREAM_LOST
    else:
        return []
    return [
        Finding(
            where=STREAM,
            position=checkpoint.record,
            sequence=checkpoint.event,
            error=f"{problem}; {comparison.confirmed_summary}",
            runbook=runbook,
        )
    ]


class _Walk:
    """The state of verifying the stream or the replica, up to its end or first damaged record."""

    def __init__(self, where: str) -> None:
        self.where = where
        self.tail = EMPTY_TAIL
        self.is_finished = False
        self.finding: Finding | None = None
        self.foreign = 0
        # The position after which the stream begins, and the position up to which its events say
        # that the log was archived.
        self.begins_after = 0
        self.archived = 0
        self.comparison: HistoryComparison | None = None
        # The hashes of verified records, by position, that have yet to be compared with the other
        # walk's.
        self.hashes: dict[int, bytes] = {}
        self._retries = 0

    def verify_record(self, position: int, data: bytes) -> ReplicaRecord | None:
        """Verify the next record, advance the walk, and return the record as a replica row.

        The record is also compared with the signed checkpoints, if the walk has any. If it does not
        continue the hash chain, ends the walk with a finding and returns None.
        """
        verified = verify_next(self.tail, position, data)
        if isinstance(verified, ChainBreak):
            self.end(f"{verified.kind}, {verified.detail}")
            if self.finding and verified.kind is BreakKind.OTHER_FORMAT:
                self.finding = replace(self.finding, runbook=Runbook.OTHER_FORMAT)
            return None
        self.tail, record = verified
        self._retries = 0
        if record is not None and ARCHIVED_EVENT_NAME in data:
            self.archived = max(self.archived, archived_position(record))
        row = replica_record(position, record, data)
        self.hashes[position] = row.hash
        self.foreign += record is None
        if self.comparison is not None:
            self.comparison.compare(position, row.hash, row.last_sequence)
        return row

    async def wait_for_record(self, end: int) -> None:
        """Wait briefly for the next record; after too many retries, end the walk with a finding.

        The stream has records up to position `end`, but the responding server may not have them
        yet.
        """
        self._retries += 1
        if self._retries > READ_RETRIES_MAX:
            self.end(f"position gap: the log has records up to {end}, but does not return this one")
        else:
            await asyncio.sleep(READ_RETRY_DELAY_S)

    def end(self, problem: str = "") -> None:
        """Mark the verification as finished.

        A non-empty `problem` is stored as a finding about the next record.
        """
        self.is_finished = True
        if problem:
            self.finding = self.make_finding(problem)

    def make_finding(self, problem: str) -> Finding:
        """Return a finding about the next record."""
        return Finding(
            where=self.where,
            position=self.tail.position + 1,
            sequence=self.tail.next_sequence,
            error=problem,
            runbook=Runbook.STREAM_LOST if self.where == STREAM else Runbook.REPLICA_DAMAGED,
        )


async def _walk_stream(log: EventLog, walk: _Walk, stored: list[StoredMessage]) -> None:
    """Verify the stream's next records, `stored`, against the hash chain, and advance `walk`.

    If `stored` is empty, the walk ends, unless the stream reports further records. In that case the
    call waits briefly, so that the caller can read again.
    """
    async for messages in in_slices(stored, SLICE_RECORDS):
        if any(walk.verify_record(x.sequence, x.data) is None for x in messages):
            return
    if not stored:
        try:
            last = await log.last()
        except LogDamaged as damage:
            walk.end(f"the log store has records up to {damage.position}, but cannot read this one")
        else:
            if last is None or last.sequence <= walk.tail.position:
                walk.end()
            else:  # The record was just appended, or the responding server lags behind.
                await walk.wait_for_record(last.sequence)


async def _has_grown(log: EventLog, stream: _Walk, local: _Walk) -> bool:
    """Return whether the stream's walk must resume, because the stream has grown since it ended.

    That is the case if the walk ended behind the replica's, and the stream has now caught up: a
    running pool writes to both during the verification. The result is also True if the stream's
    last record is damaged, so that the resumed walk reports it.
    """
    if stream.finding is not None or local.tail.position <= stream.tail.position:
        return False
    try:
        last = await log.last()
    except LogDamaged:
        return True
    return last is not None and last.sequence >= local.tail.position


async def _walk_replica(replica: LogReplica, walk: _Walk, *, limit: int) -> None:
    """Verify up to `limit` next records of the replica, including their columns.

    This advances `walk`, and ends it at the end of the replica. A damaged record or a read error
    ends it with a finding instead of an exception.
    """
    try:
        rows = await replica.records(after=walk.tail.position, limit=limit)
    except LogReplicaError as error:
        walk.end(f"SQLite cannot read the log replica: {error}")
        return
    async for some in in_slices(rows, SLICE_RECORDS):
        for row in some:
            before = walk.tail
            expected = walk.verify_record(row.position, row.data)
            if expected is None:
                return
            if expected != row:
                walk.tail = before
                walk.end("the row's columns do not match the record that it contains")
                return
    if not rows:
        walk.end()


def _first_difference(stream: _Walk, local: _Walk) -> int:
    """Return the first position at which the two walks' hashes differ, or 0.

    Hashes that have been compared, or that can no longer be compared, are discarded.
    """
    for position in sorted(stream.hashes.keys() & local.hashes.keys()):
        if stream.hashes.pop(position) != local.hashes.pop(position):
            return position
    if local.is_finished:
        stream.hashes.clear()
    if stream.is_finished:
        local.hashes.clear()
    return 0
