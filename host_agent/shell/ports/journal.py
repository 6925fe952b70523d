"""The agent's journal, which survives its restarts: the port, and its SQLite implementation.

Rules: a change is applied to the state at once and is durable when `write` returns; changes become
durable in order. Writers that arrive during a flush share the next one. If a write fails, the agent ends:
its state would be ahead of the journal.

Changes survive a crash of the agent, but not a power cut, which ends the guests anyway: so a write does not
wait for the disk. Only the start of an agent does, because report numbers continue from it
(`journal_state.EPOCH_REPORTS`).
"""

import uuid
from pathlib import Path
from typing import Final, Protocol

import aiosqlite
import anyio

from host_agent.core.control.journal_state import (
    JOURNAL_CHANGE,
    AgentStarted,
    JournalChange,
    JournalState,
)
from shared.process.sqlite import open_database
from shared.protocol.codec import DecodeError, decode, encode

SCHEMA_VERSION: Final = 1
ROWS_AT_ONCE_MAX: Final = 100
_INSERT: Final = "INSERT INTO changes (data) VALUES"


class Journal(Protocol):
    """Stores what an agent needs after a restart."""

    @property
    def state(self) -> JournalState:
        """The sum of all changes, including those that are not durable yet."""
        ...

    @property
    def durable_sequence(self) -> int:
        """The number of the last report that is durable; later ones must not be sent."""
        ...

    async def write(self, *changes: JournalChange) -> None:
        """Apply changes at once and return when they, and all before them, are durable."""
        ...

    def write_behind(self, *changes: JournalChange) -> None:
        """Apply changes at once; they become durable with the next `write`, or are lost."""
        ...

    async def close(self) -> None:
        """Make everything durable and close the store."""
        ...


class JournalDamagedError(OSError):
    """The journal cannot be read."""


async def open_journal(path: Path, *, commands_max: int, changes_max: int) -> "SqliteJournal":
    """Open the journal at `path`, created if missing, and record this start of the agent.

    Raises:
        JournalDamagedError: it is not a journal, or of a newer version.
    """
    connection = await open_database(path)
    try:
        state, count = await _read(connection, JournalState(commands_max=commands_max))
        journal = SqliteJournal(connection, state, stored=count, changes_max=changes_max)
        started = AgentStarted(journal=state.journal or str(uuid.uuid4()), epoch=state.epoch + 1)
        await journal.write(started)
        await connection.execute("PRAGMA synchronous = NORMAL")
    except BaseException as error:
        with anyio.CancelScope(shield=True):
            await connection.close()
        if isinstance(error, (aiosqlite.DatabaseError, DecodeError)):
            raise JournalDamagedError(f"the journal {path} cannot be read: {error}") from error
        raise
    return journal


def set_journal_aside(path: Path) -> None:
    """Have the next agent begin a new journal, as this one lacks what the pool knows of; it must be closed."""
    for file in path.parent.glob(f"{path.name}*"):
        file.rename(file.with_name(f"old-{file.name}"))


async def _read(connection: aiosqlite.Connection, state: JournalState) -> tuple[JournalState, int]:
    for pragma in ("journal_mode = WAL", "synchronous = FULL"):
        await connection.execute(f"PRAGMA {pragma}")
    async with connection.execute("PRAGMA user_version") as cursor:
        row = await cursor.fetchone()
    if row is not None and row[0] > SCHEMA_VERSION:
        raise JournalDamagedError(f"the journal is of version {row[0]}, newer than this agent")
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


class SqliteJournal:
    """A journal in a SQLite file, opened by `open_journal`.

    With more than `changes_max` changes the file is compacted. `flushes` counts transactions.
    """

    def __init__(
        self,
        connection: aiosqlite.Connection,
        state: JournalState,
        *,
        stored: int,
        changes_max: int,
    ) -> None:
        self._connection = connection
        self._state = state
        self._stored = stored
        self._changes_max = changes_max
        self._waiting: list[bytes] = []
        self._made = 0
        self._flushed = 0
        self._flushing = anyio.Lock()
        self.flushes = 0
        self._durable_sequence = state.last_sequence

    @property
    def state(self) -> JournalState:
        """The sum of all changes."""
        return self._state

    @property
    def durable_sequence(self) -> int:
        """The number of the last durable report."""
        return self._durable_sequence

    async def write(self, *changes: JournalChange) -> None:
        """Apply and make durable."""
        self.write_behind(*changes)
        ticket = self._made
        async with self._flushing:
            if self._flushed < ticket:
                # A cancelled flush would lose changes that are already applied.
                with anyio.CancelScope(shield=True):
                    await self._flush()

    def write_behind(self, *changes: JournalChange) -> None:
        """Apply now; the next write makes it durable."""
        for change in changes:
            self._state.apply(change)
            self._waiting.append(encode(change))
        self._made += len(changes)

    async def close(self) -> None:
        """Flush and close the file in any case: its thread would keep the process alive."""
        with anyio.CancelScope(shield=True):
            try:
                await self.write()
            finally:
                await self._connection.close()

    async def _flush(self) -> None:
        rows, self._waiting = self._waiting, []
        try:
            await self._flush_rows(rows)
        except aiosqlite.Error:
            # As on a full disk: no later change may be stored without these.
            self._waiting = rows + self._waiting
            raise

    async def _flush_rows(self, rows: list[bytes]) -> None:
        made, sequence = self._made, self._state.last_sequence
        if self._stored + len(rows) > self._changes_max:
            rows = [encode(change) for change in self._state.changes()]
            # If the state alone exceeds the limit, double the limit.
            self._changes_max = max(self._changes_max, 2 * len(rows))
            self._stored = 0
            await self._store(["DELETE FROM changes"], rows)
        elif len(rows) <= ROWS_AT_ONCE_MAX:
            # A single statement is a transaction: one round trip to the database's thread.
            places = ",".join(["(?)"] * len(rows))
            await self._connection.execute(f"{_INSERT} {places}", rows)
        else:
            await self._store([], rows)
        self.flushes += 1
        self._stored += len(rows)
        self._flushed = made
        self._durable_sequence = sequence

    async def _store(self, first: list[str], rows: list[bytes]) -> None:
        for statement in ("BEGIN", *first):
            await self._connection.execute(statement)
        await self._connection.executemany(f"{_INSERT} (?)", [(row,) for row in rows])
        await self._connection.execute("COMMIT")
