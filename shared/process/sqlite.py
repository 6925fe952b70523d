"""Opens asynchronous SQLite connections without leaking them on cancellation.

`aiosqlite.connect` opens the database in a thread. If the caller is cancelled meanwhile, the
connection is discarded but never closed.
"""

import sqlite3
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeVar

import aiosqlite

from shared.process.files import PRIVATE_FILE

# The defaults of sqlite3 and aiosqlite.
BUSY_TIMEOUT_S: Final = 5.0
FETCH_ROWS: Final = 64

T = TypeVar("T")


class Database(aiosqlite.Connection):
    """A connection that also gives access to the parts of sqlite3 that aiosqlite does not wrap."""

    async def run(self, function: Callable[[sqlite3.Connection], T]) -> T:
        """Run `function` on the connection's thread, and return its result."""
        result: T = await self._execute(function, self._conn)  # type: ignore[no-untyped-call]
        return result


def create_private_database(path: Path | str) -> None:
    """Create a missing database file without access for other users, unless `path` is a URI.

    SQLite gives its journal the same mode. It also reports why a file cannot be created.
    """
    if isinstance(path, Path):
        with suppress(OSError):
            path.touch(mode=PRIVATE_FILE, exist_ok=False)


def connect(path: Path | str, *, busy_timeout_s: float = BUSY_TIMEOUT_S) -> sqlite3.Connection:
    """Return a synchronous connection like that of `open_database`, for any one thread at a time."""
    create_private_database(path)
    # This only opens the file; SQLite reads and locks it at the first statement on its data.
    connection = sqlite3.connect(
        path,
        isolation_level=None,
        timeout=busy_timeout_s,
        check_same_thread=False,
        uri=isinstance(path, str),
    )
    # Only some builds of SQLite overwrite deleted rows by default.
    connection.execute("PRAGMA secure_delete = ON")
    return connection


async def open_database(path: Path | str, *, busy_timeout_s: float = BUSY_TIMEOUT_S) -> Database:
    """Return a connection in autocommit mode, which the caller must close.

    A `path` that is a string is an SQLite URI.

    Raises:
        sqlite3.Error: the file cannot be opened.
    """
    connection = connect(path, busy_timeout_s=busy_timeout_s)
    try:
        database = Database(lambda: connection, FETCH_ROWS)
        await database
    except BaseException:
        connection.close()
        raise
    return database
