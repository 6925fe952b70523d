"""Builds the audit index of a generated log replica, many times faster than a master does.

The log repeats one round, in which each VM starts and stops. The first round is indexed normally.
Its rows are then repeated, with the numbers and tasks of each later round.
"""

import sqlite3
import zlib
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import msgspec
from msgspec.structs import replace

from bench.generated_replica import (
    CYCLE_EVENTS,
    FIRST_EVENTS,
    RECORD_EVENTS,
    VMS,
    cycle_refs,
)
from pool_master.shell.audit.index import HOUR_US, INDEX_FILE, AuditIndex
from pool_master.shell.audit.index_verify import extend_index
from pool_master.shell.audit.records import TaskEntry
from pool_master.shell.log.replica import LogReplica


async def generate_index(directory: Path, replica: LogReplica) -> None:
    """Create the audit index of the generated log in `directory`, which has none yet."""
    path, tail = directory / f"{INDEX_FILE}.new", await replica.tail()
    assert tail is not None, "generate the log first"
    length = VMS * CYCLE_EVENTS
    with closing(AuditIndex(path)) as index:
        index.discard()
        first_records = -(-FIRST_EVENTS // RECORD_EVENTS)
        await extend_index(index, replica, first_records + length // RECORD_EVENTS)
    shifts = range(length, tail.last_sequence - FIRST_EVENTS, length)
    with closing(sqlite3.connect(path)) as database:
        for setting in ("journal_mode=OFF", "synchronous=OFF", "cache_size=-2000000"):
            database.execute(f"PRAGMA {setting}")
        database.execute("ATTACH ? AS log", (str(directory / "log.sqlite"),))
        _repeat_keys(database, shifts)
        database.executemany("INSERT INTO versions VALUES (?, ?, ?, ?)", _tasks(database, shifts))
        database.execute(
            "REPLACE INTO hours SELECT time_us / ?, min(sequence), max(sequence) FROM log.events"
            " GROUP BY 1",
            (HOUR_US,),
        )
        database.execute("UPDATE progress SET position = ?, hash = ?", (tail.position, tail.hash))
        database.commit()
    path.rename(directory / INDEX_FILE)


def _repeat_keys(database: sqlite3.Connection, shifts: range) -> None:
    """Add the search keys of the later rounds, mostly in the order of the table."""
    database.executescript(
        "CREATE TEMP TABLE shifts (shift INTEGER PRIMARY KEY);"
        "CREATE TEMP TABLE template (key TEXT, sequence INTEGER, PRIMARY KEY (key, sequence));"
    )
    database.executemany("INSERT INTO shifts VALUES (?)", ((shift,) for shift in shifts))
    database.execute(
        "INSERT INTO template SELECT * FROM event_keys WHERE sequence > ?", (FIRST_EVENTS,)
    )
    database.execute(
        "INSERT INTO event_keys SELECT 'action/' || (substr(key, 8) + shift), sequence + shift"
        " FROM shifts CROSS JOIN template WHERE key GLOB 'action/*'"
    )
    database.execute("DELETE FROM template WHERE key GLOB 'action/*'")
    query = "SELECT DISTINCT key FROM template ORDER BY key"
    database.executemany(
        "INSERT INTO event_keys SELECT key, sequence + shift FROM shifts CROSS JOIN template"
        " WHERE key = ?",
        database.execute(query).fetchall(),
    )


def _tasks(database: sqlite3.Connection, shifts: range) -> Iterator[tuple[str, int, bytes, int]]:
    """Yield the catalog's rows for the tasks of the later rounds."""
    query = (
        "SELECT sequence, value FROM versions WHERE sequence > ? AND key GLOB 'task/*' ORDER BY 1"
    )
    rows = database.execute(query, (FIRST_EVENTS,)).fetchall()
    entries = [(at, msgspec.msgpack.decode(value, type=TaskEntry)) for at, value in rows]
    for cycle, shift in enumerate(shifts, 2):
        for number in range(VMS):
            refs, tasks = cycle_refs(number, cycle), entries[2 * number : 2 * number + 2]
            for kind, (sequence, entry) in zip(("start", "stop"), tasks, strict=True):
                assert entry.action is not None
                action = replace(entry.action, start=entry.action.start + shift)
                places = {"sequence": sequence + shift, "created_in": action.start}
                task = replace(entry, uuid=refs[f"{kind} uuid"], action=action, **places)
                for key, each in (
                    (f"request/{action.start}", refs[kind]),
                    (f"task/{refs[kind]}", task),
                ):
                    value = msgspec.msgpack.encode(each)
                    yield key, sequence + shift, value, zlib.crc32(value)
