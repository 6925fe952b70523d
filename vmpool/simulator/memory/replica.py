"""An in-memory log replica, which survives its master but can lose its last records."""

import asyncio
from bisect import bisect_right
from collections.abc import Sequence
from typing import NamedTuple

from pool_master.core.state.savepoint import SAVEPOINT_SCHEMA
from pool_master.shell.archive.records import ReplicaRecord
from pool_master.shell.log.replica import (
    AUDIT_ROWS_MAX,
    BATCH_RECORDS_MAX,
    POSITION_MAX,
    READ_RECORDS_MAX,
    AuditQuery,
    AuditRow,
    IndexRow,
    LogReplicaDamaged,
    Savepoint,
    savepoints_to_keep,
)
from vmpool.simulator.memory.full_disk import DISK_FULL_MESSAGE, LogReplicaFull


class LogOrigin(NamedTuple):
    """The first record of a log that continues a real pool, and the savepoint at that record."""

    record: ReplicaRecord
    savepoint: Savepoint


class MemoryReplicaDisk:
    """The content of one master's disk.

    `flush_s` is the duration of a transaction, and `full_faults` is the number of active faults
    that make the disk full.
    """

    def __init__(self, *, flush_s: float = 0.0) -> None:
        self.flush_s = flush_s
        self.full_faults = 0
        # The number of latest records that are not archived. 0 disables archiving.
        self.unarchived_records = 0
        self.records: list[ReplicaRecord] = []
        self.rows: list[IndexRow] = []
        self.savepoints: dict[int, Savepoint] = {}
        self.origin: LogOrigin | None = None

    def begin_at(self, origin: LogOrigin) -> None:
        """Store the origin of the log on an empty disk. No fault or retention rule removes it."""
        self.origin = origin
        self.records.append(origin.record)

    def assert_has_space(self) -> None:
        """Raise `LogReplicaFull` if the disk is full."""
        if self.full_faults:
            raise LogReplicaFull(DISK_FULL_MESSAGE)

    def truncate_from(self, position: int) -> None:
        position = position if self.origin is None else max(position, 2)
        del self.records[max(0, position - 1) :]
        self.rows = [row for row in self.rows if row.position < position]
        self.savepoints = {
            at: savepoint for at, savepoint in self.savepoints.items() if at < position
        }

    def lose_last_records(self, count: int) -> None:
        """Drop the last `count` records with their index rows and savepoints, as a power cut can."""
        self.truncate_from(max(1, len(self.records) + 1 - count))


class MemoryLogReplica:
    """An in-memory `pool_master.shell.log.replica.LogReplica`."""

    is_synced = False

    def __init__(self, disk: MemoryReplicaDisk) -> None:
        self._disk = disk
        self._write_lock = asyncio.Lock()

    async def close(self) -> None:
        pass

    async def append(
        self, records: Sequence[ReplicaRecord], index_rows: Sequence[IndexRow]
    ) -> None:
        assert len(records) <= BATCH_RECORDS_MAX, (
            "the batch is too large to hold in memory; split it"
        )
        async with self._write_lock:
            await asyncio.sleep(self._disk.flush_s)
            self._disk.assert_has_space()
            expected = len(self._disk.records) + 1
            for position, record in enumerate(records, start=expected):
                assert record.position == position, (
                    f"expected position {position}, got {record.position}"
                )
            if not records:
                return
            known = {row.sequence for row in self._disk.rows[-len(index_rows) :]}
            new = {row.sequence for row in index_rows}
            if len(new) < len(index_rows) or known & new:
                raise LogReplicaDamaged("an event has two index rows")
            self._disk.records += records
            self._disk.rows += index_rows

    async def write_ahead_records(self) -> list[bytes]:
        """Return no records, because the simulated event log is replicated on several servers."""
        return []

    async def tail(self) -> ReplicaRecord | None:
        await asyncio.sleep(0)
        return self._disk.records[-1] if self._disk.records else None

    async def records(self, *, after: int, limit: int) -> list[ReplicaRecord]:
        await asyncio.sleep(0)
        return self._disk.records[max(0, after) : max(0, after) + min(limit, READ_RECORDS_MAX)]

    async def archived_records(self, *, after: int, limit: int) -> list[ReplicaRecord]:
        del after, limit
        return []

    async def archive_end(self) -> int:
        """Return the position of the last record that counts as archived, or 0.

        Archiving is only simulated: no record is moved or compressed.
        """
        unarchived = self._disk.unarchived_records
        return max(0, len(self._disk.records) - unarchived) if unarchived else 0

    async def find_events(self, query: AuditQuery) -> list[AuditRow]:
        await asyncio.sleep(0)
        start = bisect_right(self._disk.rows, query.after_sequence, key=lambda row: row.sequence)
        found = [
            AuditRow(row.position, row.sequence)
            for row in self._disk.rows[start:]
            if _matches_query(row, query)
        ]
        found.sort(key=lambda row: row.sequence)
        limit = min(query.limit, AUDIT_ROWS_MAX)
        return found[-limit:] if query.before_sequence else found[:limit]

    async def index_schema(self) -> int:
        """Return this version's schema, because no other version writes to a simulated disk."""
        return SAVEPOINT_SCHEMA

    async def set_index_schema(self, schema: int) -> None:
        assert schema == SAVEPOINT_SCHEMA

    async def save_savepoint(self, savepoint: Savepoint) -> None:
        async with self._write_lock:
            await asyncio.sleep(self._disk.flush_s)
            self._disk.assert_has_space()
            self._disk.savepoints[savepoint.position] = savepoint
            schemas = {at: each.schema for at, each in self._disk.savepoints.items()}
            retained = savepoints_to_keep(schemas, savepoint.schema)
            self._disk.savepoints = {at: self._disk.savepoints[at] for at in retained}

    async def latest_savepoint(
        self, *, before: int = POSITION_MAX, after: int = -1, schema: int | None = None
    ) -> Savepoint | None:
        await asyncio.sleep(0)
        origin = [self._disk.origin.savepoint] if self._disk.origin else []
        found = (
            x
            for x in (*self._disk.savepoints.values(), *origin)
            if after < x.position < before and schema in {None, x.schema}
        )
        return max(found, key=lambda x: x.position, default=None)

    async def truncate_from(self, position: int) -> None:
        async with self._write_lock:
            await asyncio.sleep(self._disk.flush_s)
            self._disk.assert_has_space()
            self._disk.truncate_from(position)


def _matches_query(row: IndexRow, query: AuditQuery) -> bool:
    return (
        row.sequence > query.after_sequence
        and (not query.before_sequence or row.sequence < query.before_sequence)
        and (not query.sequences or row.sequence in query.sequences)
        and row.type not in query.without_types
        and (not query.object_ref or query.object_ref in row.object_refs)
        and (query.among is None or any(ref in query.among for ref in row.object_refs))
        and (not query.actor or row.actor_name == query.actor)
        and (not query.address or row.address == query.address)
        and (not query.event_type or row.type == query.event_type)
        and (not query.command_id or row.command_id == query.command_id)
        and (not query.since_us or row.time_us >= query.since_us)
        and (not query.until_us or row.time_us < query.until_us)
    )
