"""Opens asynchronous SQLite connections without leaking them on cancellation.

`aiosqlite.connect` opens the database in a thread. If the caller is cancelled meanwhile, the
connection is discarded but never closed.
"""

import sqlite3
from pathlib import Path
from typing import Final

import aiosqlite

# The defaults of sqlite3 and aiosqlite.
BUSY_TIMEOUT_S: Final = 5.0
FETCH_ROWS: Final = 64


async def open_database(
    path: Path | str, *, busy_timeout_s: float = BUSY_TIMEOUT_S
) -> aiosqlite.Connection:
    """Return a connection in autocommit mode, which the caller must close.

    A `path` that is a string is an SQLite URI.

    Raises:
        sqlite3.Error: the file cannot be opened.
    """
    # This call only opens the file; SQLite reads and locks it at the first statement.
    connection = sqlite3.connect(
        path,
        isolation_level=None,
        timeout=busy_timeout_s,
        check_same_thread=False,
        uri=isinstance(path, str),
    )
    try:
        return await aiosqlite.Connection(lambda: connection, FETCH_ROWS)
    except BaseException:
        connection.close()
        raise
