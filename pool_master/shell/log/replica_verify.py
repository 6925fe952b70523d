"""Verifies the data that the log replica derives from its records: the audit index and savepoints.

The records themselves must already have been verified (verify.py). The expected index rows are
computed from them by the same code that wrote the index.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import Final

from pool_master.core.apply.record import apply_record
from pool_master.core.state.pool import Pool
from pool_master.core.state.savepoint import SAVEPOINT_SCHEMA, open_savepoint
from pool_master.shell.archive.records import ReplicaRecord
from pool_master.shell.log.follower import decode_events, index_row
from pool_master.shell.log.replica import IndexRow, LogReplica, Savepoint, objects_digest
from pool_master.shell.log.verify import BATCH_RECORDS_MAX, Finding, Progress
from shared.protocol.codec import DecodeError

INDEX: Final = "index"
SAVEPOINT: Final = "savepoint"


async def verify_derived_data(
    replica: LogReplica, progress: Progress = lambda _: None
) -> list[Finding]:
    """Return findings for the first wrong index entry, and for each invalid savepoint.

    A savepoint is invalid if it cannot be decoded or does not belong to its record. Savepoints with
    another schema are skipped. `progress` receives the position up to which the index is checked.

    Raises:
        LogReplicaError: the replica cannot be read.
    """
    findings = await _verify_index(replica, progress)
    savepoint = await replica.latest_savepoint()
    while savepoint is not None:
        findings += await _verify_savepoint(replica, savepoint)
        savepoint = await replica.latest_savepoint(before=savepoint.position)
    return findings


async def _verify_index(replica: LogReplica, progress: Progress) -> list[Finding]:
    """Return a finding for the first wrong or missing index entry, or for surplus entries."""
    digest = position = sequence = 0
    async for rows in _expected_rows(replica):
        if differing := await replica.first_mismatched_event(rows):
            return [_index_finding(rows, differing)]
        digest += objects_digest(rows)
        position, sequence = rows[-1].position, rows[-1].sequence
        progress(position)
    if await replica.index_digest(sequence) == (sequence, digest):
        return []
    async for rows in _expected_rows(replica):
        if unindexed := await replica.first_unindexed_event(rows):
            return [_index_finding(rows, unindexed)]
    return [_finding(INDEX, position, sequence, "the index has entries that match no event")]


async def _expected_rows(replica: LogReplica) -> AsyncIterator[list[IndexRow]]:
    """Replay the replica's records, and yield the rows that the index should have, in batches."""
    pool = Pool()
    position = 0
    while records := await replica.records(after=position, limit=BATCH_RECORDS_MAX):
        if rows := [row for record in records for row in _apply_and_index(pool, record)]:
            yield rows
        position = records[-1].position
        await asyncio.sleep(0)


def _apply_and_index(pool: Pool, record: ReplicaRecord) -> list[IndexRow]:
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


async def _verify_savepoint(replica: LogReplica, savepoint: Savepoint) -> list[Finding]:
    if savepoint.schema != SAVEPOINT_SCHEMA:
        return []  # Masters of this version ignore it.
    found = await replica.records(after=savepoint.position - 1, limit=1)
    try:
        open_savepoint(savepoint.data, found[0].hash)
    except (DecodeError, LookupError, TypeError) as error:
        return [_finding(SAVEPOINT, savepoint.position, savepoint.sequence, str(error))]
    return []


def _finding(where: str, position: int, sequence: int, problem: str) -> Finding:
    return Finding(where=where, position=position, sequence=sequence, error=problem)
