"""The agent's command journal: its port interface and its SQLite implementation.

The journal holds the state that must survive a restart of the agent (I14). A change is applied to
the in-memory state immediately, and is durable when `write` returns. Changes become durable in
order, and writers that arrive during a flush share the next one (group commit). If the disk
refuses a write, the write waits, as it would on a very slow disk. The lease needs no write, so the
guests keep running (docs/design/placement.md#the-system-disk), and the pool learns the cause as a
host condition. If a write fails otherwise, the agent exits, because its state would be ahead of the
journal.

"Durable" means that a change survives a crash of the agent. A write does not wait for the disk, so
a power failure, which stops the guests anyway, can lose the latest changes. Two kinds of change are
synced to disk: the record of an agent's start, because report sequence numbers continue from it
(`journal_state.EPOCH_REPORTS`), and promises to peers, because the peers' guests keep running.

A full disk normally refuses no write, because the journal's files own spare blocks, which no other
program can take. The journal is compacted before it has used them up, and then uses them again.

An existing journal is opened without a free block or inode, and the record of the start can wait
for space like any other change. The next agent may then get the same epoch. That is safe because
nothing that the epoch makes unique is used before `is_start_durable`: reports and promises wait for
their own later changes, no SR request is sent, and storage heartbeats get another run ID. New
commands wait too. A command that an earlier agent has begun is resumed, and its outcome waits.
"""

import os
import shutil
import sqlite3
import uuid
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, Protocol

import aiosqlite
import anyio
import structlog

from host_agent.core.control.journal_state import (
    EPOCH_REPORTS,
    JOURNAL_CHANGE,
    AgentStarted,
    JournalChange,
    JournalState,
)
from shared.process.files import fsync_path, rename_durably
from shared.process.sqlite import Database, open_database
from shared.protocol.codec import DecodeError, decode, encode
from shared.protocol.version import earlier_build_error

SCHEMA_VERSION: Final = 3
# The schema version of 0.2.0, the first release.
FIRST_SCHEMA_VERSION: Final = 3
ROWS_PER_INSERT_MAX: Final = 100
_INSERT: Final = "INSERT INTO changes (data) VALUES"
FULL_DISK_RETRY_DELAY_S: Final = 0.5
# The free pages that a compaction leaves in the database, unless the state is larger.
RESERVE_BYTES_MIN: Final = 1 << 20
# Rows can leave half of each page empty, and the last write before a compaction needs space too.
RESERVE_DIVISOR: Final = 3
_WAL_FRAME_HEADER_BYTES: Final = 24
# The disk has refused the write, so the transaction is not stored and can be repeated.
_REFUSED_WRITE_CODES: Final = (
    sqlite3.SQLITE_FULL,
    sqlite3.SQLITE_READONLY,
    sqlite3.SQLITE_IOERR_WRITE,  # An open file's file system has become read-only, or a quota is hit.
)

log = structlog.get_logger(__name__)


class Journal(Protocol):
    """Stores the state that an agent needs after a restart."""

    @property
    def state(self) -> JournalState:
        """The state after all changes, including those that are not yet durable."""
        ...

    @property
    def durable_sequence(self) -> int:
        """The sequence number of the last durable report. Later reports must not be sent yet."""
        ...

    async def write(self, *changes: JournalChange) -> None:
        """Apply changes immediately, and return when they and all earlier changes are durable."""
        ...

    def write_behind(self, *changes: JournalChange) -> None:
        """Apply changes immediately. They become durable with the next `write`; a crash loses them."""
        ...

    async def sync(self) -> None:
        """Return when all earlier changes would survive a power failure. Writes do not wait for it."""
        ...

    async def close(self) -> None:
        """Flush all pending changes unless the disk refuses them, and close the journal."""
        ...


class JournalDamagedError(OSError):
    """The journal cannot be read."""


def is_start_durable(journal: Journal) -> bool:
    """Return whether this agent's start is recorded, so that no later agent gets its epoch."""
    return journal.durable_sequence >= journal.state.epoch * EPOCH_REPORTS


async def open_journal(
    path: Path, *, commands_max: int, changes_max: int, may_postpone_start: bool = False
) -> SqliteJournal:
    """Open or create the journal at `path`, and record this start of the agent as a new epoch.

    Args:
        commands_max: the number of finished commands to retain.
        changes_max: the number of stored changes above which the file is compacted.
        may_postpone_start: if an existing journal cannot be written, record the start with the
            first write that succeeds.

    Raises:
        OSError: the disk has refused the record of the start.
        JournalDamagedError: the file is not a valid journal, or has an unsupported schema version.
    """
    connection = await open_database(path)
    try:
        state, count = await _load_state(connection, JournalState(commands_max=commands_max))
        journal = SqliteJournal(connection, state, path=path, stored=count, changes_max=changes_max)
        may_postpone = may_postpone_start and bool(state.journal)
        started = AgentStarted(journal=state.journal or str(uuid.uuid4()), epoch=state.epoch + 1)
        journal.write_behind(started)
        await (journal.try_flush() if may_postpone else journal.flush())
    except BaseException as error:
        with anyio.CancelScope(shield=True):
            await connection.close()
        if _is_refused_write(error):
            raise OSError(f"the journal {path} cannot be written: {error}") from error
        if isinstance(error, (aiosqlite.DatabaseError, DecodeError)):
            raise JournalDamagedError(f"the journal {path} cannot be read: {error}") from error
        raise
    return journal


def set_journal_aside(path: Path) -> None:
    """Rename the journal's files to `old-*`, so that the next agent starts a new journal.

    This is used when the journal lacks entries that the pool knows about. The journal must be
    closed.
    """
    # The database goes first, because it is incomplete without its write-ahead log.
    for file in sorted(path.parent.glob(f"{path.name}*")):
        rename_durably(file, file.with_name(f"old-{file.name}"))


def _is_refused_write(error: BaseException) -> bool:
    return getattr(error, "sqlite_errorcode", None) in _REFUSED_WRITE_CODES


async def _load_state(connection: Database, state: JournalState) -> tuple[JournalState, int]:
    """Initialize the database, replay its changes into `state`, and return it with their count.

    An unsupported schema version raises JournalDamagedError, and leaves the file unchanged.
    """
    # With an exclusive lock, the index of the write-ahead log is in memory instead of a new file.
    await connection.execute("PRAGMA locking_mode = EXCLUSIVE")
    async with connection.execute("PRAGMA user_version") as cursor:
        ((version,),) = await cursor.fetchall()
    if version > SCHEMA_VERSION:
        raise JournalDamagedError(
            f"the journal has schema version {version}, which is newer than this agent supports"
        )
    if 0 < version < FIRST_SCHEMA_VERSION:  # A new file has version 0.
        raise JournalDamagedError(earlier_build_error("the agent's command journal"))
    for pragma in ("journal_mode = WAL", "synchronous = FULL"):
        await connection.execute(f"PRAGMA {pragma}")
    # This keeps the write-ahead log at the close, so that the next agent need not create it.
    await connection.run(lambda x: x.setconfig(sqlite3.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE))
    if version != SCHEMA_VERSION:
        await connection.execute(f"PRAGMA user_version = {SCHEMA_VERSION}")
    await connection.execute(
        "CREATE TABLE IF NOT EXISTS changes (id INTEGER PRIMARY KEY, data BLOB NOT NULL)"
    )
    count = 0
    async with connection.execute("SELECT data FROM changes ORDER BY id") as rows:
        async for row in rows:
            state.apply(decode(row[0], JOURNAL_CHANGE))
            count += 1
    return state, count


def _reserve_space(write_ahead_log: Path, connection: sqlite3.Connection) -> int:
    """Allocate spare blocks in both files if the disk has space, and return the spare bytes.

    A failure leaves the journal intact, and the next compaction tries again.
    """

    def pragma(name: str) -> int:
        return int(connection.execute(f"PRAGMA {name}").fetchall()[0][0])

    page_bytes, free_pages = pragma("page_size"), pragma("freelist_count")
    used_pages = pragma("page_count") - free_pages
    spare_pages = max(used_pages, RESERVE_BYTES_MIN // page_bytes)
    # The log starts over after a checkpoint. A compaction erases all rows, and writes new ones.
    frames = pragma("wal_autocheckpoint") + 2 * (used_pages + spare_pages)
    log_bytes = frames * (page_bytes + _WAL_FRAME_HEADER_BYTES)
    with suppress(OSError, sqlite3.OperationalError):
        # Pages that fit only into the log would prevent all further checkpoints.
        if shutil.disk_usage(write_ahead_log).free > log_bytes + spare_pages * page_bytes:
            with write_ahead_log.open("r+b") as file:
                os.posix_fallocate(file.fileno(), 0, log_bytes)
            if free_pages < spare_pages:
                # A checkpoint would cut off blocks at the database's end, but keeps free pages.
                with connection:
                    connection.execute("BEGIN")
                    row = connection.execute(f"{_INSERT} (zeroblob(?))", [spare_pages * page_bytes])
                    connection.execute("DELETE FROM changes WHERE id = ?", [row.lastrowid])
            pragma("wal_checkpoint")
            free_pages = pragma("freelist_count")
    return min(free_pages, spare_pages) * page_bytes


class SqliteJournal:
    """A journal in a SQLite file. Use `open_journal` to create one.

    The file is compacted when it would hold more than `changes_max` changes, or outgrow its spare
    blocks. `flushes` counts the transactions.
    """

    def __init__(
        self,
        connection: Database,
        state: JournalState,
        *,
        path: Path,
        stored: int,
        changes_max: int,
    ) -> None:
        self._connection = connection
        self._write_ahead_log = path.with_name(f"{path.name}-wal")
        self._state = state
        self._stored = stored
        self._changes_max = changes_max
        # What can be appended until the next compaction. The first one, which reserves the spare
        # blocks, follows the record of the start, so that it does not delay the first lease.
        self._appendable_bytes = 0
        self._pending: list[bytes] = []
        self._applied = 0
        self._flushed = 0
        self._flush_lock = anyio.Lock()
        self._is_disk_full = False
        self.flushes = 0
        self._durable_sequence = state.last_sequence

    @property
    def state(self) -> JournalState:
        """The state after all changes, including those that are not yet durable."""
        return self._state

    @property
    def durable_sequence(self) -> int:
        """The sequence number of the last durable report."""
        return self._durable_sequence

    async def write(self, *changes: JournalChange) -> None:
        """Apply changes, and return when they and all earlier changes are durable.

        If the disk refuses the write, the call waits until the disk accepts it.
        """
        self.write_behind(*changes)
        while not await self.try_flush():  # noqa: ASYNC110 - nothing announces free space
            await anyio.sleep(FULL_DISK_RETRY_DELAY_S)

    async def try_flush(self) -> bool:
        """Make all changes durable, or return False if the disk is full or read-only."""
        try:
            await self.flush()
        except sqlite3.OperationalError as error:
            if not _is_refused_write(error):
                raise
            if not self._is_disk_full:
                log.warning("journal.waiting_for_space", why=str(error))
            self._is_disk_full = True
            return False
        return True

    async def flush(self) -> None:
        """Make all changes durable. Raises sqlite3.Error if that fails, even on a full disk."""
        ticket = self._applied
        async with self._flush_lock:
            if self._flushed < ticket:
                # A cancelled flush would lose changes that are already applied.
                with anyio.CancelScope(shield=True):
                    await self._flush()

    def write_behind(self, *changes: JournalChange) -> None:
        """Apply changes to the state, and queue them for the next `write`."""
        for change in changes:
            self._state.apply(change)
            self._pending.append(encode(change))
        self._applied += len(changes)

    async def sync(self) -> None:
        """Flush all changes, and sync them to disk in a thread. Raises OSError if the sync fails."""
        await self.write()
        # SQLite syncs a transaction itself before it leaves the write-ahead log. It holds no lock
        # on that file, so closing a second descriptor releases none.
        await anyio.to_thread.run_sync(fsync_path, self._write_ahead_log, abandon_on_cancel=True)

    async def close(self) -> None:
        """Flush, then close the database even on failure: its thread would keep the process alive.

        Changes that the disk refuses are lost, as in a crash.
        """
        with anyio.CancelScope(shield=True):
            try:
                await self.try_flush()
            finally:
                await self._connection.close()

    async def _flush(self) -> None:
        rows, self._pending = self._pending, []
        try:
            is_compacted = await self._flush_rows(rows)
        except aiosqlite.Error:
            # The disk may be full. Requeue the rows, because no later change may be stored without
            # them.
            self._pending = rows + self._pending
            await self._roll_back()
            raise
        self._is_disk_full = False
        if self.flushes == 1:  # Only the first transaction has the start, which must be synced.
            await self._connection.execute("PRAGMA synchronous = NORMAL")
        if is_compacted:
            spare_bytes = await self._connection.run(partial(_reserve_space, self._write_ahead_log))
            self._appendable_bytes = spare_bytes // RESERVE_DIVISOR

    async def _flush_rows(self, rows: list[bytes]) -> bool:
        """Append the rows, or replace all rows with the state. Return True in the second case."""
        applied, sequence = self._applied, self._state.last_sequence
        size = sum(map(len, rows))
        is_outgrown = self.flushes > 0 and size > self._appendable_bytes
        is_compacting = is_outgrown or self._stored + len(rows) > self._changes_max
        is_compacted = is_compacting and await self._try_compact()
        if not is_compacted:
            await self._append(rows)
        self.flushes += 1
        self._appendable_bytes -= size
        self._flushed = applied
        self._durable_sequence = sequence
        return is_compacted

    async def _try_compact(self) -> bool:
        """Replace all rows with the state. If the disk refuses that, an append may still fit."""
        rows = [encode(change) for change in self._state.changes()]
        # If the state alone exceeds the limit, double the limit.
        self._changes_max = max(self._changes_max, 2 * len(rows))
        try:
            await self._insert_in_transaction(["DELETE FROM changes"], rows)
        except sqlite3.OperationalError as error:
            if not _is_refused_write(error):
                raise
            await self._roll_back()
            return False
        self._stored = len(rows)
        return True

    async def _append(self, rows: list[bytes]) -> None:
        if len(rows) <= ROWS_PER_INSERT_MAX:
            # A single statement is a transaction: one round trip to the database's thread.
            placeholders = ",".join(["(?)"] * len(rows))
            await self._connection.execute(f"{_INSERT} {placeholders}", rows)
        else:
            await self._insert_in_transaction([], rows)
        self._stored += len(rows)

    async def _roll_back(self) -> None:
        if self._connection.in_transaction:
            await self._connection.execute("ROLLBACK")

    async def _insert_in_transaction(self, preamble: list[str], rows: list[bytes]) -> None:
        for statement in ("BEGIN", *preamble):
            await self._connection.execute(statement)
        await self._connection.executemany(f"{_INSERT} (?)", [(row,) for row in rows])
        await self._connection.execute("COMMIT")
