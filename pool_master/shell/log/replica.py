"""The log replica: a master's local copy of the event log in SQLite.

It contains the verified records, an index of their events for audit queries, and savepoints of the
pool state. Old records are moved to the archive, a directory next to the database, and are read
from there transparently.

Safety:
- The stream is authoritative, and the replica can be rebuilt from it.
- In WAL mode with `synchronous=NORMAL`, a power failure may lose the last transactions, but never
  earlier ones. The stream still has them, because it syncs every record.
- If only one nats-server stores the stream, the replica is synced too. Each record is then first
  written to the table `ahead`, where it stays until it is appended normally (write_ahead.py).
- A batch is one transaction, so records and their index rows are stored atomically.
"""

import asyncio
import json
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from operator import methodcaller
from pathlib import Path
from typing import Any, Final, NamedTuple, Self, TypeVar

import aiosqlite

from pool_master.shell.archive.records import ReplicaRecord, archived_record
from pool_master.shell.archive.segments import Archive, ArchiveDamaged
from shared.process.background import shield
from shared.process.sqlite import Database, connect, open_database
from shared.protocol.version import earlier_build_error

SCHEMA_VERSION: Final = 4
# The schema version of 0.2.0, the first release.
FIRST_SCHEMA_VERSION: Final = 4
# Long, because another process writes savepoints to this database, and they may be large.
BUSY_TIMEOUT_S: Final = 60.0
# SQLite's longest delay between attempts to take a lock. A shorter pause could starve a writer.
LOCK_RELEASE_S: Final = 0.1
BATCH_RECORDS_MAX: Final = 1_000
READ_RECORDS_MAX: Final = 1_000
AUDIT_ROWS_MAX: Final = 10_000
RECENT_SAVEPOINTS: Final = 2
OLD_SAVEPOINTS_MAX: Final = 10
SCAN_BATCH_ROWS: Final = 10_000
POSITION_MAX: Final = 2**63 - 1
# The name of the archive's directory, next to the database.
ARCHIVE: Final = "archive"
SCHEMA_QUERY: Final = "SELECT type, name, sql FROM sqlite_schema"

T = TypeVar("T")

_TABLES: Final = """
CREATE TABLE IF NOT EXISTS records (
    position INTEGER PRIMARY KEY,
    first_sequence INTEGER NOT NULL UNIQUE,
    last_sequence INTEGER NOT NULL,
    term INTEGER NOT NULL,
    previous_hash BLOB NOT NULL,
    hash BLOB NOT NULL,
    data BLOB NOT NULL
);
CREATE TABLE IF NOT EXISTS events (
    sequence INTEGER PRIMARY KEY,
    position INTEGER NOT NULL,
    time_us INTEGER NOT NULL,
    type TEXT NOT NULL,
    actor_kind TEXT NOT NULL,
    actor_name TEXT NOT NULL,
    command_id TEXT NOT NULL,
    cause TEXT NOT NULL,
    address TEXT NOT NULL DEFAULT ''
);
CREATE INDEX IF NOT EXISTS events_by_address ON events (address, sequence) WHERE address != '';
CREATE INDEX IF NOT EXISTS events_by_time ON events (time_us);
CREATE INDEX IF NOT EXISTS events_by_actor ON events (actor_name, sequence);
CREATE TABLE IF NOT EXISTS event_objects (
    object_ref TEXT NOT NULL,
    sequence INTEGER NOT NULL,
    PRIMARY KEY (object_ref, sequence)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS ahead (
    first_sequence INTEGER PRIMARY KEY,
    data BLOB NOT NULL
);
CREATE TABLE IF NOT EXISTS savepoints (
    position INTEGER PRIMARY KEY,
    sequence INTEGER NOT NULL,
    schema INTEGER NOT NULL,
    data BLOB NOT NULL
);
"""
_INSERT_OBJECT: Final = "INSERT OR IGNORE INTO event_objects VALUES (?, ?)"
_DELETE_OBJECT: Final = "DELETE FROM event_objects WHERE object_ref = ? AND sequence = ?"


class LogReplicaError(OSError):
    """An SQLite operation failed, for example because the disk is full or the file is locked."""


class LogReplicaDamaged(LogReplicaError):
    """The database or archive is corrupt, or has an unknown schema version, and must be rebuilt."""


class IndexRow(NamedTuple):
    """The searchable properties of one event. All fields but the last are columns of `events`."""

    sequence: int
    position: int
    time_us: int
    type: str
    actor_kind: str
    actor_name: str
    command_id: str
    cause: str
    address: str
    object_refs: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditQuery:
    """A filter for events in the audit index. A field that is "" or 0 matches any event.

    Attributes:
        object_ref: an object that the event refers to or changed.
        among: objects of which the event must concern at least one; None for no restriction.
        sequences: the sequence numbers of the events to choose from; empty for no restriction.
        actor: the actor's name.
        address: the actor's network address.
        event_type: the name of the event class.
        without_types: event types to exclude.
        command_id: the ID of the command that caused the event.
        since_us: the earliest time (inclusive), in microseconds since 1970.
        until_us: the latest time (exclusive).
        after_sequence: match only events with a higher sequence number.
        before_sequence: match only events with a lower sequence number. If it is set, the last
            `limit` matches are returned instead of the first.
        limit: the maximum number of events.
    """

    object_ref: str = ""
    among: tuple[str, ...] | None = None
    sequences: tuple[int, ...] = ()
    actor: str = ""
    address: str = ""
    event_type: str = ""
    without_types: tuple[str, ...] = ()
    command_id: str = ""
    since_us: int = 0
    until_us: int = 0
    after_sequence: int = 0
    before_sequence: int = 0
    limit: int = 100


@dataclass(frozen=True, slots=True)
class AuditRow:
    """The location of an event: its sequence number, and the position of its log record."""

    position: int
    sequence: int


class RecordMatch(NamedTuple):
    """The first event of one type in a log record."""

    position: int
    type: str
    sequence: int
    time_us: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Savepoint:
    """The serialized pool state after the record at `position`, whose last event is `sequence`."""

    position: int
    sequence: int
    schema: int
    data: bytes


def objects_digest(rows: Iterable[IndexRow]) -> int:
    """Return an order-independent checksum of all (object, event) pairs in the index rows.

    The checksum is comparable only within one process. It cannot be forged, because Python's string
    hashes use a secret key that each process chooses at random.
    """
    return sum([_entry_hash((ref, row.sequence)) for row in rows for ref in row.object_refs])


def _entry_hash(entry: Iterable[object]) -> int:
    """Hash a row with the types of its values. A query for a text does not find an equal blob."""
    return hash(repr(tuple(entry)))


class LogReplica:
    """An open log replica; create it with `LogReplica.open`.

    Writes are serialized, and reads may run concurrently with them. Methods raise LogReplicaError
    if SQLite fails.
    """

    def __init__(
        self,
        writer: _WriteConnection,
        reader: Database,
        archive: Archive,
        *,
        is_synced: bool,
    ) -> None:
        self.archive = archive
        self.is_synced = is_synced
        self._writer = writer
        self._reader = reader

    @classmethod
    async def open(cls, path: Path, *, is_synced: bool = False) -> Self:
        """Open the log replica at `path`, and create it if it does not exist.

        With `is_synced`, every transaction is synced to disk and survives a power failure. That is
        needed if only one nats-server stores the log.

        Raises:
            LogReplicaError: the file cannot be used.
        """
        # Only the owner has access, because the log contains password hashes.
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        async with AsyncExitStack() as opened:
            with _translate_errors():
                writer = _WriteConnection(path)
                opened.push_async_callback(writer.close)
                await writer.run(partial(_initialize_database, is_synced=is_synced))
                reader = await open_database(path, busy_timeout_s=BUSY_TIMEOUT_S)
                opened.push_async_callback(reader.close)
                await reader.execute("PRAGMA query_only=ON")
            opened.pop_all()
        archive = Archive(path.with_name(ARCHIVE))
        return cls(writer, reader, archive, is_synced=is_synced)

    @classmethod
    async def open_read_only(cls, path: Path) -> Self:
        """Open an existing log replica without write access, even while its master runs.

        Raises:
            LogReplicaError: the file cannot be used.
        """
        uri = _read_only_uri(path)
        async with AsyncExitStack() as opened:
            with _translate_errors():
                writer = _WriteConnection(uri)
                opened.push_async_callback(writer.close)
                await writer.run(_check_schema)
                reader = await open_database(uri, busy_timeout_s=BUSY_TIMEOUT_S)
            opened.pop_all()
        return cls(writer, reader, Archive(path.with_name(ARCHIVE)), is_synced=False)

    async def close(self) -> None:
        """Close both connections, even if the caller is cancelled."""
        try:
            await self._reader.close()
        finally:
            await self._writer.close()

    async def copy_to(self, path: Path) -> None:
        """Write a consistent copy of the database to a new file, even while a master writes.

        The archive is not included.

        Raises:
            LogReplicaError: the file exists, or cannot be written.
        """
        with _translate_errors():
            await self._writer.run(
                lambda connection: connection.execute("VACUUM INTO ?", (str(path),))
            )

    async def append(
        self, records: Sequence[ReplicaRecord], index_rows: Sequence[IndexRow]
    ) -> None:
        """Append records and the index rows of their events, in one transaction.

        The records must continue the replica without a gap, and be at most BATCH_RECORDS_MAX. The
        write-ahead records that they supersede are deleted.

        Raises:
            LogReplicaError: nothing was added.
        """
        assert len(records) <= BATCH_RECORDS_MAX, (
            "the batch is too large to hold in memory; split it"
        )
        if not records:
            return
        end = max(record.last_sequence for record in records)

        def write(connection: sqlite3.Connection) -> None:
            ((last,),) = connection.execute("SELECT max(position) FROM records")
            for position, record in enumerate(records, start=(last or 0) + 1):
                assert record.position == position, (
                    f"got position {record.position}, expected {position}"
                )
            connection.executemany("INSERT INTO records VALUES (?, ?, ?, ?, ?, ?, ?)", records)
            connection.executemany(
                "INSERT INTO events VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)",
                [row[:-1] for row in index_rows],
            )
            connection.executemany(
                _INSERT_OBJECT,
                [(ref, row.sequence) for row in index_rows for ref in row.object_refs],
            )
            connection.execute("DELETE FROM ahead WHERE first_sequence <= ?", (end,))

        await self._write(write)

    async def write_ahead(self, first_sequence: int, data: bytes) -> None:
        """Store a record that is about to be appended to the stream.

        It is deleted when this record, or another one with its first sequence number, is appended
        to the replica.
        """

        def write(connection: sqlite3.Connection) -> None:
            connection.execute("INSERT OR REPLACE INTO ahead VALUES (?, ?)", (first_sequence, data))

        await self._write(write)

    async def write_ahead_records(self) -> list[bytes]:
        """Return the write-ahead records that have not been appended to the replica, in order."""
        with _translate_errors():
            rows = await self._reader.execute_fetchall(
                "SELECT data FROM ahead ORDER BY first_sequence"
            )
        return [data for (data,) in rows]

    async def tail(self) -> ReplicaRecord | None:
        """Return the last record, or None if the replica is empty."""
        with _translate_errors():
            row = await _fetch_one(
                self._reader, "SELECT * FROM records ORDER BY position DESC LIMIT 1"
            )
        return ReplicaRecord._make(row) if row else None

    async def records(self, *, after: int, limit: int) -> list[ReplicaRecord]:
        """Return up to `limit` records after position `after`, from the database or the archive.

        The records are in order. There may be fewer than `limit`, but the result is empty only at
        the end of the replica. If the next record is in neither the database nor the archive, the
        result starts at a later position.
        """
        limit = min(limit, READ_RECORDS_MAX)
        with _translate_errors():
            # If the next records are archived, one row is enough to detect that.
            rows = await self._reader.execute_fetchall(
                "SELECT * FROM records WHERE position > ?1 ORDER BY position"
                " LIMIT CASE WHEN (SELECT min(position) FROM records) > ?1 + 1 THEN 1 ELSE ?2 END",
                (max(0, after), limit),
            )
        found = [ReplicaRecord._make(row) for row in rows]
        if found and found[0].position > max(0, after) + 1:
            return await self.archived_records(after=max(0, after), limit=limit) or found
        return found

    async def archived_records(self, *, after: int, limit: int) -> list[ReplicaRecord]:
        """Return up to `limit` records after position `after` from the archive alone.

        The result is empty if the archive lacks the next record. The archive can have records that
        a rebuilt database lacks.
        """

        def read() -> list[ReplicaRecord]:
            found = self.archive.read(after=after, limit=limit)
            return [archived_record(position, data) for position, data in found]

        with _translate_errors():
            return await asyncio.to_thread(read)

    async def archive_end(self) -> int:
        """Return the position up to which the archive has all records."""
        return await asyncio.to_thread(self.archive.end)

    async def drop_archived(self, up_to: int) -> None:
        """Delete the records up to position `up_to` from the database.

        The caller must have archived them; this is not checked. Their index rows are retained. Uses
        several small transactions, because a master may be writing concurrently.
        """

        def drop_some(connection: sqlite3.Connection) -> bool:
            ((first,),) = connection.execute("SELECT min(position) FROM records")
            if first is None or first > up_to:
                return False
            step = min(up_to, first + BATCH_RECORDS_MAX)
            connection.execute("DELETE FROM records WHERE position <= ?", (step,))
            return True

        while await self._write(drop_some):
            pass

    async def find_events(self, query: AuditQuery) -> list[AuditRow]:
        """Return the locations of the events that match the query, oldest first.

        The result is limited to `query.limit` and to AUDIT_ROWS_MAX. It has the last matches if
        `before_sequence` is set, and otherwise the first.
        """
        conditions = [
            ("sequence > ?", query.after_sequence),
            ("sequence < ?", query.before_sequence),
            (
                "sequence IN (SELECT sequence FROM event_objects WHERE object_ref = ?)",
                query.object_ref,
            ),
            (
                "sequence IN (SELECT sequence FROM event_objects WHERE object_ref IN (SELECT value FROM json_each(?)))",
                "" if query.among is None else json.dumps(query.among),
            ),
            (
                "sequence IN (SELECT value FROM json_each(?))",
                json.dumps(query.sequences) if query.sequences else "",
            ),
            ("actor_name = ?", query.actor),
            ("address != '' AND address = ?", query.address),
            ("type = ?", query.event_type),
            (
                "type NOT IN (SELECT value FROM json_each(?))",
                json.dumps(query.without_types) if query.without_types else "",
            ),
            ("command_id = ?", query.command_id),
            ("time_us >= ?", query.since_us),
            ("time_us < ?", query.until_us),
        ]
        active = [(text, value) for text, value in conditions if value]
        where = " AND ".join(["1", *(text for text, _ in active)])
        order = "DESC" if query.before_sequence else "ASC"
        sql = (
            f"SELECT position, sequence FROM events WHERE {where} ORDER BY sequence {order} LIMIT ?"  # noqa: S608 - constant fragments
        )
        values = [value for _, value in active]
        with _translate_errors():
            rows = await self._reader.execute_fetchall(
                sql, (*values, min(query.limit, AUDIT_ROWS_MAX))
            )
        return sorted(
            (AuditRow(position, sequence) for position, sequence in rows),
            key=lambda row: row.sequence,
        )

    async def find_records(
        self, causes: Mapping[str, str], *, limit: int, since_us: int = 0
    ) -> list[RecordMatch]:
        """Return the last `limit` matches for several event types, oldest first, in one scan.

        `causes` maps each event type to the cause that its events must have, or to "" for any.
        Events before `since_us` are not scanned.
        """
        recent = f"time_us >= {since_us:d} AND " if since_us > 0 else ""
        matches = " OR ".join(["(type = ? AND ? IN ('', cause))"] * len(causes))
        with _translate_errors():
            rows = await self._reader.execute_fetchall(
                f"SELECT position, type, min(sequence), time_us FROM events WHERE {recent}({matches})"  # noqa: S608 - constant fragments
                " GROUP BY position, type ORDER BY 3 DESC LIMIT ?",
                (*(value for pair in causes.items() for value in pair), limit),
            )
        return [RecordMatch._make(row) for row in reversed([*rows])]

    async def index_schema(self) -> int:
        """Return the value of `set_index_schema`, or 0 for a new replica or one of 0.2.0."""
        # This field of the file's header needs no table, which 0.2.0 would report as damage.
        with _translate_errors():
            ((schema,),) = await self._reader.execute_fetchall("PRAGMA application_id")
        return int(schema)

    async def set_index_schema(self, schema: int) -> None:
        """Record the savepoint schema of the version whose rules the whole index follows."""
        if await self.index_schema() != schema:
            await self._write(lambda db: db.execute(f"PRAGMA application_id = {schema:d}"))

    async def replace_object_refs(self, first: int, object_refs: Sequence[tuple[str, ...]]) -> None:
        """Index consecutive events, from sequence number `first` on, under exactly these objects.

        This scans the whole index. It writes only the differences, in small transactions, because a
        master may be using the replica concurrently.
        """
        surplus, counts = list[tuple[str, int]](), [0] * len(object_refs)
        with _translate_errors():
            async with self._reader.execute(
                "SELECT object_ref, sequence FROM event_objects WHERE sequence BETWEEN ? AND ?",
                (first, first + len(object_refs) - 1),
            ) as cursor:
                while found := await cursor.fetchmany(SCAN_BATCH_ROWS):
                    for ref, sequence in found:
                        if ref in object_refs[sequence - first]:
                            counts[sequence - first] += 1
                        else:
                            surplus.append((ref, sequence))
        missing = (
            (ref, first + offset)
            for offset, refs in enumerate(object_refs)
            if counts[offset] < len(refs)
            for ref in refs
        )
        await self._write_rows(_INSERT_OBJECT, missing)
        await self._write_rows(_DELETE_OBJECT, iter(surplus))

    async def _write_rows(self, statement: str, rows: Iterator[tuple[str, int]]) -> None:
        """Run a statement for each row, with at most SCAN_BATCH_ROWS in one transaction."""
        while batch := list(islice(rows, SCAN_BATCH_ROWS)):
            await self._write(methodcaller("executemany", statement, batch))
            await asyncio.sleep(LOCK_RELEASE_S)

    async def first_mismatched_event(self, rows: Sequence[IndexRow]) -> int:
        """Return the sequence number of the first row that the index lacks or stores differently.

        `rows` must be consecutive events. The result is 0 if all match. Object references are not
        compared; see `objects_digest`.
        """
        first, last = rows[0].sequence, rows[-1].sequence
        with _translate_errors():
            stored = await self._reader.execute_fetchall(
                "SELECT * FROM events WHERE sequence BETWEEN ? AND ?", (first, last)
            )
        stored_rows = set(map(tuple, stored))
        return next((row.sequence for row in rows if row[:-1] not in stored_rows), 0)

    async def first_unindexed_event(self, rows: Sequence[IndexRow]) -> int:
        """Return the first event in `rows` that is not indexed under all of its objects.

        The result is its sequence number, or 0 if there is none.
        """
        wanted = [(ref, row.sequence) for row in rows for ref in row.object_refs]
        with _translate_errors():
            missing = await _fetch_one(
                self._reader,
                "SELECT min(json_extract(value, '$[1]')) FROM json_each(?) WHERE NOT EXISTS"
                " (SELECT 1 FROM event_objects WHERE object_ref = json_extract(value, '$[0]')"
                " AND sequence = json_extract(value, '$[1]'))",
                json.dumps(wanted),
            )
        return missing[0] or 0 if missing else 0

    async def index_digest(self, up_to: int) -> tuple[int, int]:
        """Return the number of indexed events up to sequence `up_to`, and their `objects_digest`.

        Uses one scan, because looking up each entry would take ten times as long.
        """
        digest = 0
        with _translate_errors():
            counted = await _fetch_one(
                self._reader, "SELECT count(*) FROM events WHERE sequence <= ?", up_to
            )
            async with self._reader.execute(
                "SELECT object_ref, sequence FROM event_objects WHERE sequence <= ?",
                (up_to,),
            ) as cursor:
                while found := await cursor.fetchmany(SCAN_BATCH_ROWS):
                    digest += sum(map(_entry_hash, found))
        assert counted is not None
        return counted[0], digest

    async def index_problem(self, up_to: int) -> str:
        """Describe a fault of the index that no comparison with the events reveals; "" for none.

        Such faults are renamed columns, entries after the last record, and SQLite indexes that
        differ from their tables. The entries up to the sequence number `up_to` must have been
        compared already.
        """
        with _translate_errors():
            with closing(sqlite3.connect(":memory:")) as new:
                expected = set(new.executescript(_TABLES).execute(SCHEMA_QUERY))
            if not set(map(tuple, await self._reader.execute_fetchall(SCHEMA_QUERY))) <= expected:
                return "the tables of the log replica were redefined"
            for table in ("events", "event_objects"):
                checked = await _fetch_one(self._reader, f"PRAGMA integrity_check({table})")
                if checked != ("ok",):
                    return f"SQLite reports: {checked and checked[0]}"
                if await _fetch_one(
                    self._reader,
                    f"SELECT 1 FROM {table} WHERE sequence > max(?, coalesce("  # noqa: S608 - constant table names
                    "(SELECT last_sequence FROM records ORDER BY first_sequence DESC LIMIT 1), 0))",
                    up_to,
                ):
                    return "the index has entries after the last event"
        return ""

    async def save_savepoint(self, savepoint: Savepoint) -> None:
        """Save a savepoint, and delete those that are no longer needed."""

        def write(connection: sqlite3.Connection) -> None:
            connection.execute(
                "INSERT OR REPLACE INTO savepoints VALUES (?, ?, ?, ?)",
                (savepoint.position, savepoint.sequence, savepoint.schema, savepoint.data),
            )
            schemas = dict(connection.execute("SELECT position, schema FROM savepoints"))
            retained = json.dumps(savepoints_to_keep(schemas, savepoint.schema))
            connection.execute(
                "DELETE FROM savepoints WHERE position NOT IN (SELECT value FROM json_each(?))",
                (retained,),
            )

        await self._write(write)

    async def latest_savepoint(
        self, *, before: int = POSITION_MAX, after: int = -1, schema: int | None = None
    ) -> Savepoint | None:
        """Return the newest savepoint between two positions (exclusive), or None if there is none.

        With `schema`, savepoints of other schemas are skipped without being read.
        """

        def read(connection: sqlite3.Connection) -> Savepoint | None:
            query = (
                "SELECT position, sequence, schema FROM savepoints WHERE position < ?"
                " AND position > ? AND schema = coalesce(?, schema) ORDER BY position DESC LIMIT 1"
            )
            connection.execute("BEGIN")  # Another process may delete the row.
            try:
                if (row := connection.execute(query, (before, after, schema)).fetchone()) is None:
                    return None
                # Unlike a SELECT, this releases the interpreter's lock while it copies the data.
                with connection.blobopen("savepoints", "data", row[0], readonly=True) as blob:
                    data = blob.read()
                return Savepoint(position=row[0], sequence=row[1], schema=row[2], data=data)
            finally:
                connection.commit()

        with _translate_errors():
            return await self._reader.run(read)

    async def truncate_from(self, position: int) -> None:
        """Delete the records from `position` on, with their index rows and savepoints.

        The archive and the write-ahead records are not changed.
        """

        def write(connection: sqlite3.Connection) -> None:
            for table in ("savepoints", "records"):
                connection.execute(
                    f"DELETE FROM {table} WHERE position >= ?",  # noqa: S608 - constant table names
                    (position,),
                )
            connection.execute(
                "DELETE FROM event_objects WHERE sequence IN"
                " (SELECT sequence FROM events WHERE position >= ?)",
                (position,),
            )
            connection.execute("DELETE FROM events WHERE position >= ?", (position,))

        await self._write(write)

    async def _write(self, transaction: Callable[[sqlite3.Connection], T]) -> T:
        """Run the function `transaction` in a write transaction, and return its result."""
        with _translate_errors():
            return await self._writer.run(partial(_run_transaction, transaction))


class _WriteConnection:
    """An SQLite connection with its own thread, which runs several statements per thread switch.

    aiosqlite switches threads for each statement, which costs more than most statements do.
    """

    def __init__(self, path: Path | str) -> None:
        self._thread = ThreadPoolExecutor(1, "log-copy")
        self._connection = connect(path)

    async def run(self, function: Callable[[sqlite3.Connection], T]) -> T:
        """Run `function` with the connection on its thread, and return the result.

        If the caller is cancelled, the function completes before the cancellation propagates, so
        that later reads see its changes.
        """
        loop = asyncio.get_running_loop()
        return await await_completion(
            loop.run_in_executor(self._thread, function, self._connection)
        )

    async def close(self) -> None:
        """Close the connection, and stop the thread."""
        try:
            await self.run(sqlite3.Connection.close)
        finally:
            self._thread.shutdown()


async def await_completion[T](future: asyncio.Future[T]) -> T:
    """Return the future's result. If cancelled, wait for it to finish, then raise CancelledError."""
    try:
        return await shield(future)
    except asyncio.CancelledError:
        await asyncio.gather(future, return_exceptions=True)
        raise


def _run_transaction[T](
    function: Callable[[sqlite3.Connection], T], connection: sqlite3.Connection
) -> T:
    connection.execute("BEGIN IMMEDIATE")
    try:
        result = function(connection)
        connection.execute("COMMIT")
    except BaseException:
        # SQLite may already have rolled back automatically.
        with suppress(sqlite3.Error):
            connection.execute("ROLLBACK")
        raise
    return result


def savepoints_to_keep(schemas: Mapping[int, int], schema: int) -> list[int]:
    """Return the positions of the savepoints to retain, given the schema of each by position.

    These are the newest RECENT_SAVEPOINTS, for startup, and up to OLD_SAVEPOINTS_MAX widely spaced
    older ones, for queries about the past. Only savepoints with `schema` count. Of the others, the
    newest is retained for the version before or after an update.
    """
    ordered = sorted(position for position, each in schemas.items() if each == schema)
    others = sorted(position for position, each in schemas.items() if each != schema)
    retained = [0]
    for position in ordered[:-RECENT_SAVEPOINTS]:
        if (position - retained[-1]) * OLD_SAVEPOINTS_MAX > ordered[-1]:
            retained.append(position)
    return [*retained[1:], *ordered[-RECENT_SAVEPOINTS:], *others[-1:]]


def _initialize_database(connection: sqlite3.Connection, *, is_synced: bool) -> None:
    """Set the connection's durability, check the schema version, and create missing tables.

    Raises:
        LogReplicaError: the database has another schema version, and is left unchanged.
    """
    _check_schema(connection)
    connection.execute("PRAGMA journal_mode=WAL")
    connection.execute(f"PRAGMA synchronous={'FULL' if is_synced else 'NORMAL'}")
    connection.executescript(_TABLES)
    connection.execute(f"PRAGMA user_version = {SCHEMA_VERSION}")


def _read_only_uri(path: Path) -> str:
    # Without a write-ahead log, no process has the database open. SQLite would create that file
    # unless the database is declared immutable.
    is_in_use = path.with_name(f"{path.name}-wal").exists()
    return f"{path.absolute().as_uri()}?{'mode=ro' if is_in_use else 'immutable=1'}"


def _check_schema(connection: sqlite3.Connection) -> None:
    ((version,),) = connection.execute("PRAGMA user_version")
    if 0 < version < FIRST_SCHEMA_VERSION:
        # This is not reported as damage, because the remedy for damage deletes the replica.
        raise LogReplicaError(earlier_build_error("the log replica"))
    if version not in {0, SCHEMA_VERSION}:  # A new file has version 0.
        raise LogReplicaDamaged(
            f"the log replica has schema version {version}, but this version of vmpool "
            f"supports only {SCHEMA_VERSION}"
        )


async def _fetch_one(
    connection: aiosqlite.Connection, sql: str, *values: object
) -> tuple[Any, ...] | None:
    async with connection.execute(sql, values) as cursor:
        row = await cursor.fetchone()
    return tuple(row) if row is not None else None


@contextmanager
def _translate_errors() -> Iterator[None]:
    """Convert SQLite and archive errors to LogReplicaError or LogReplicaDamaged."""
    try:
        yield
    except aiosqlite.OperationalError as error:
        raise LogReplicaError(str(error)) from error
    except ArchiveDamaged as damage:
        raise LogReplicaDamaged(str(damage)) from damage
    except aiosqlite.DatabaseError as error:
        raise LogReplicaDamaged(str(error)) from error
