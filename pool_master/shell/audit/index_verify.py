"""Verifies a master's audit index (index.py) against its log replica.

Problem: an event disappears from a search, or gets another name, if rows of the index are removed,
changed or added. The checksums in the index do not reveal that, because anyone can compute them.

Mechanism: a temporary index is built from the verified records, up to the same position. Both are
then compared row by row, in the order of their keys. That needs disk space, but little memory.

Safety: the master's file is only read, and in one transaction, so a running master causes no
difference. Most of the temporary index is built before that transaction, which would otherwise make
the master's write-ahead log grow.
"""

import sqlite3
from collections.abc import Iterable
from contextlib import closing
from itertools import zip_longest
from pathlib import Path
from typing import Any, Final

from pool_master.core.log.hash_chain import hash_of
from pool_master.shell.audit.index import (
    INDEX_VERSION,
    AuditIndex,
    AuditIndexError,
    is_temporary,
)
from pool_master.shell.audit.index_feed import BATCH_RECORDS
from pool_master.shell.audit.temporary_space import TemporarySpace
from pool_master.shell.log.replica import BUSY_TIMEOUT_S, SCHEMA_QUERY, AuditQuery, LogReplica
from pool_master.shell.log.replica_verify import OTHER_VERSION
from pool_master.shell.log.verify import Finding, Progress

AUDIT_INDEX: Final = "audit index"

# Each query returns the sequence number first, and is sorted by the next column and that number.
_ROWS: Final = {
    "event_keys": "SELECT sequence, key FROM event_keys ORDER BY key, sequence",
    "hours": "SELECT first, printf('hour %020d', hour), last FROM hours ORDER BY hour",
    "versions": "SELECT sequence, key, value, checksum FROM versions ORDER BY key, sequence",
}


async def extend_index(
    index: AuditIndex, replica: LogReplica, end: int, progress: Progress = lambda _: None
) -> None:
    """Add the replica's records up to position `end` to an index. This blocks the event loop.

    Raises:
        AuditIndexError: the index, which is in the temporary directory, does not fit.
    """
    position, space = index.position(), TemporarySpace()
    while position < end and (
        records := await replica.records(after=position, limit=min(BATCH_RECORDS, end - position))
    ):
        index.add([(each.position, each.data) for each in records])
        space.check()
        progress(position := records[-1].position)


async def verify_audit_index(
    replica: LogReplica, path: Path, progress: Progress = lambda _: None
) -> list[Finding]:
    """Return a finding for the first wrong, missing or surplus row in the audit index at `path`.

    A missing index has no findings. Neither has the index of another log, because a master discards
    it before the next query.

    Raises:
        AuditIndexError: the temporary index cannot be written, or `path` cannot be read now.
        LogReplicaError: the replica cannot be read.
    """
    if not (uri := _read_only_uri(path)):
        return []
    try:
        with (
            closing(sqlite3.connect(uri, uri=True, timeout=BUSY_TIMEOUT_S)) as stored,
            closing(AuditIndex(None)) as expected,
        ):
            await extend_index(expected, replica, await _end_of(stored, replica) or 0, progress)
            stored.execute("BEGIN")
            if (end := await _end_of(stored, replica)) is None:
                return []
            if end < expected.position():
                expected.discard()
            await extend_index(expected, replica, end, progress)
            problem, sequence = _first_difference(stored, expected)
    except sqlite3.DatabaseError as error:
        if is_temporary(error):
            raise AuditIndexError(f"cannot read {path}: {error}") from error
        problem, sequence = f"SQLite cannot read it: {error}", 0
    if not problem:
        return []
    return [await _finding(replica, problem, sequence)]


def _read_only_uri(path: Path) -> str:
    return f"{path.absolute().as_uri()}?mode=ro" if path.exists() else ""


async def _end_of(stored: sqlite3.Connection, replica: LogReplica) -> int | None:
    """Return the position of the last indexed record; None if the index is of another log."""
    has_table = any(name == "progress" for _, name, _ in stored.execute(SCHEMA_QUERY))
    rows = stored.execute("SELECT * FROM progress LIMIT 2").fetchall() if has_table else []
    match rows:
        case []:
            return 0
        case [(int(position), bytes(last_hash))] if position > 0:
            records = await replica.records(after=position - 1, limit=1)
            return position if records and hash_of(records[0].data) == last_hash else None
        case _:
            raise sqlite3.DatabaseError("its position is invalid")


def _first_difference(stored: sqlite3.Connection, expected: AuditIndex) -> tuple[str, int]:
    """Return a description of the first difference, or "", and its event's sequence number, or 0."""
    ((version,),) = stored.execute("PRAGMA user_version")
    if version not in {0, INDEX_VERSION}:
        return OTHER_VERSION, 0
    schema = set(stored.execute(SCHEMA_QUERY))
    if not schema <= set(expected.rows(SCHEMA_QUERY)):
        return "its tables were redefined", 0
    ((problem,),) = stored.execute("PRAGMA integrity_check(1)")
    if problem != "ok":
        return f"SQLite reports: {problem}", 0
    tables = {name for _, name, _ in schema}  # A master may be creating them.
    for table, query in _ROWS.items():
        found = stored.execute(query) if table in tables else ()
        with closing(expected.rows(query)) as wanted:
            if difference := _compare_rows(found, wanted):
                return difference
    return "", 0


def _compare_rows(
    stored: Iterable[tuple[Any, ...]], expected: Iterable[tuple[Any, ...]]
) -> tuple[str, int] | None:
    for found, wanted in zip_longest(stored, expected):
        if found == wanted:
            continue
        is_valid = found and isinstance(found[0], int) and isinstance(found[1], str)
        if is_valid and (not wanted or found[1::-1] < wanted[1::-1]):
            return f"the entry {found[1][:100]!r} matches no event", found[0]
        if not wanted:
            return "it has an invalid entry", 0
        return f"the entry {wanted[1][:100]!r} is missing or wrong", wanted[0]
    return None


async def _finding(replica: LogReplica, problem: str, sequence: int) -> Finding:
    rows = await replica.find_events(AuditQuery(sequences=(sequence,), limit=1))
    position = rows[0].position if rows else 0
    return Finding(where=AUDIT_INDEX, position=position, sequence=sequence, error=problem)
