"""Verifies the data that the log replica derives from its records: the audit index and savepoints.

The records themselves must already have been verified (verify.py). They are replayed by the same
code that wrote the derived data, and the results are compared. A savepoint's own digest is not
enough, because anyone who can write the file can compute it.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from typing import Final

from pool_master.core.apply.record import apply_record
from pool_master.core.state.pool import Pool
from pool_master.core.state.savepoint import SAVEPOINT_SCHEMA, open_savepoint, seal_savepoint
from pool_master.shell.archive.records import ReplicaRecord
from pool_master.shell.log.follower import decode_events, index_row
from pool_master.shell.log.replica import POSITION_MAX, IndexRow, LogReplica, objects_digest
from pool_master.shell.log.verify import BATCH_RECORDS_MAX, Finding, Progress
from shared.protocol.codec import DecodeError

INDEX: Final = "index"
SAVEPOINT: Final = "savepoint"
OTHER_VERSION: Final = (
    "another version has written this index, so it cannot be verified. Start or restart the "
    "updated master, and verify again before you repair anything"
)

# Receives the state of the pool after a record.
StateObserver = Callable[[Pool, ReplicaRecord], Awaitable[None]]


async def verify_derived_data(
    replica: LogReplica, progress: Progress = lambda _: None
) -> list[Finding]:
    """Return findings for the first wrong index entry, and for each invalid savepoint.

    A savepoint is invalid if it is not the state after its record. Savepoints with another schema
    are skipped. `progress` receives the position up to which the index is checked.

    Raises:
        LogReplicaError: the replica cannot be read.
    """
    findings: list[Finding] = []
    unchecked: set[int] = set()
    before = POSITION_MAX
    while savepoint := await replica.latest_savepoint(before=before, schema=SAVEPOINT_SCHEMA):
        unchecked.add(before := savepoint.position)

    async def check_savepoint(pool: Pool, record: ReplicaRecord) -> None:
        if record.position in unchecked:
            unchecked.remove(record.position)
            findings.extend(await _verify_savepoint(replica, pool, record))

    if of_index := await _verify_index(replica, progress, check_savepoint):
        if await replica.index_schema() != SAVEPOINT_SCHEMA:
            of_index = [replace(each, error=OTHER_VERSION) for each in of_index]
        return of_index + findings
    problem = "the log replica lacks the record of this savepoint"
    return findings + [_finding(SAVEPOINT, position, 0, problem) for position in sorted(unchecked)]


async def _verify_index(
    replica: LogReplica, progress: Progress, on_state: StateObserver
) -> list[Finding]:
    """Return a finding for the first wrong or missing index entry, or for surplus entries."""
    digest = position = sequence = 0
    async for rows in _expected_rows(replica, on_state):
        if differing := await replica.first_mismatched_event(rows):
            return [_index_finding(rows, differing)]
        digest += objects_digest(rows)
        position, sequence = rows[-1].position, rows[-1].sequence
        progress(position)
    if await replica.index_digest(sequence) == (sequence, digest):
        problem = await replica.index_problem(sequence)
        return [_finding(INDEX, position, sequence, problem)] if problem else []
    async for rows in _expected_rows(replica):
        if unindexed := await replica.first_unindexed_event(rows):
            return [_index_finding(rows, unindexed)]
    return [_finding(INDEX, position, sequence, "the index has entries that match no event")]


async def _expected_rows(
    replica: LogReplica, on_state: StateObserver | None = None
) -> AsyncIterator[list[IndexRow]]:
    """Replay the replica's records, and yield the rows that the index should have, in batches."""
    pool = Pool()
    position = 0
    while records := await replica.records(after=position, limit=BATCH_RECORDS_MAX):
        rows = []
        for record in records:
            rows += apply_and_index(pool, record)
            if on_state is not None:
                await on_state(pool, record)
        if rows:
            yield rows
        position = records[-1].position
        await asyncio.sleep(0)


def apply_and_index(pool: Pool, record: ReplicaRecord) -> list[IndexRow]:
    """Apply a record to `pool`, and return the index rows of its events."""
    events = decode_events(record.data)
    return [
        index_row(record.position, recorded, touched)
        for recorded, touched in zip(events, apply_record(pool, events), strict=True)
    ]


def _index_finding(rows: list[IndexRow], sequence: int) -> Finding:
    mismatch = next(row for row in rows if row.sequence == sequence)
    problem = f"the index entry of this {mismatch.type} event is wrong or incomplete"
    return _finding(INDEX, mismatch.position, sequence, problem)


async def _verify_savepoint(
    replica: LogReplica, pool: Pool, record: ReplicaRecord
) -> list[Finding]:
    """Return a finding if the savepoint at `record` differs from `pool`, the replayed state."""
    savepoint = await replica.latest_savepoint(
        after=record.position - 1, before=record.position + 1, schema=SAVEPOINT_SCHEMA
    )
    if savepoint is None or savepoint.data == seal_savepoint(pool, record.hash):
        return []  # The master may have deleted it meanwhile.
    try:
        if open_savepoint(savepoint.data, record.hash) == pool:
            return []
        problem = "the savepoint differs from the state that the events produce"
    except (DecodeError, LookupError, TypeError) as error:
        problem = str(error)
    return [_finding(SAVEPOINT, savepoint.position, savepoint.sequence, problem)]


def _finding(where: str, position: int, sequence: int, problem: str) -> Finding:
    return Finding(where=where, position=position, sequence=sequence, error=problem)
