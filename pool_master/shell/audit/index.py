"""The audit index: an SQLite file with the catalog, and the events of each object, word and action.

Problem: an event contains references, but an auditor asks about VMs, and needs the names and values
of that time. A log can have more events than memory can hold.

Mechanism: the index is derived from log records alone, one batch per transaction, by the pure
functions in actions.py. A master feeds it from its log replica in the background, and before each
query. `vmpool log export` feeds an index of its own with the records that it exports.

Safety: nothing else depends on the index, and it can be deleted at any time. It is rebuilt from the
first record if it is corrupt, has another INDEX_VERSION, or does not match the log. It stores the
hash of its last record, and a checksum of each catalog entry, for that purpose.
"""

import json
import sqlite3
import weakref
import zlib
from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from contextlib import contextmanager
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import Final

import msgspec

from pool_master.core.log.events import RecordedEvent
from pool_master.core.log.hash_chain import hash_of
from pool_master.shell.audit.actions import Classification, classify
from pool_master.shell.audit.catalog import Catalog
from pool_master.shell.audit.categories import Outcome, Part, search_categories
from pool_master.shell.audit.defects import Defects
from pool_master.shell.audit.entries import Annotation, annotate, full_entry
from pool_master.shell.audit.routine import MINOR_TYPES
from pool_master.shell.audit.updates import outcome_of_event
from pool_master.shell.audit.words import searchable_words
from pool_master.shell.log.event_descriptions import BOOKKEEPING_EVENTS
from pool_master.shell.log.follower import decode_events

# Raise this number whenever the same events would produce other rows. Otherwise `vmpool log verify`
# reports the old rows as damage. tests/golden/replay.py detects such changes.
INDEX_VERSION: Final = 9
SEQUENCE_MAX: Final = 2**62
SEARCH_PAGE_EVENTS: Final = 2_000
INDEX_FILE: Final = "audit.sqlite"
# The key of the events that start an action or are its result.
MAIN_KEY: Final = "main"
# The keys of the events that start routine work (routine.py), and of those that are not part of it.
ROUTINE_KEY: Final = "routine"
NOTABLE_KEY: Final = "notable"
HOUR_US: Final = 3_600_000_000

_TABLES: Final = """
CREATE TABLE IF NOT EXISTS progress (position INTEGER NOT NULL, hash BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS versions (
    key TEXT NOT NULL, sequence INTEGER NOT NULL, value BLOB NOT NULL, checksum INTEGER NOT NULL,
    UNIQUE (key, sequence)
);
CREATE TABLE IF NOT EXISTS event_keys (
    key TEXT NOT NULL, sequence INTEGER NOT NULL, PRIMARY KEY (key, sequence)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS hours (
    hour INTEGER PRIMARY KEY, first INTEGER NOT NULL, last INTEGER NOT NULL
);
"""


class AuditIndexError(OSError):
    """The audit index cannot be used now. If it was corrupt or outdated, it has been emptied."""


class _StoredVersions:
    """The `Versions` of the catalog in the index. Unless `is_writable`, `put` does nothing."""

    def __init__(self, connection: sqlite3.Connection, *, is_writable: bool) -> None:
        self._execute = connection.execute
        self._is_writable = is_writable

    def get(self, key: str, sequence: int) -> tuple[int, bytes] | None:
        found = self._execute(
            "SELECT sequence, value, checksum FROM versions WHERE key = ? AND sequence <= ?"
            " ORDER BY sequence DESC LIMIT 1",
            (key, sequence),
        ).fetchone()
        return (found[0], _verified(*found[1:])) if found else None

    def below(self, prefix: str, after: int, sequence: int) -> dict[str, bytes]:
        # "0" is the character after "/". SQLite returns the other columns of the row with the max().
        rows = self._execute(
            "SELECT key, value, checksum, max(sequence) FROM versions"
            " WHERE key >= ? AND key < ? AND sequence > ? AND sequence <= ? GROUP BY key",
            (f"{prefix}/", f"{prefix}0", after, sequence),
        )
        return {row[0].removeprefix(f"{prefix}/"): _verified(*row[1:3]) for row in rows}

    def put(self, key: str, sequence: int, value: bytes) -> None:
        if self._is_writable:
            row = (key, sequence, value, zlib.crc32(value))
            self._execute("REPLACE INTO versions VALUES (?, ?, ?, ?)", row)


def _verified(value: object, checksum: int) -> bytes:
    """Return a stored value; raise sqlite3.DatabaseError if it does not match its checksum."""
    if not isinstance(value, bytes) or zlib.crc32(value) != checksum:
        raise sqlite3.DatabaseError("a stored value does not match its checksum")
    return value


class AuditIndex:
    """An audit index, which is opened on first use. Only one thread at a time may use it.

    All methods block, and raise AuditIndexError if SQLite fails.

    Args:
        path: the file; None for a temporary one.
        is_searchable: also store the keys that `search` needs.
    """

    def __init__(self, path: Path | None, *, is_searchable: bool = True) -> None:
        self.path = path
        self.defects = Defects()
        self._is_searchable = is_searchable
        self._connection: sqlite3.Connection | None = None
        self._image = b""

    def position(self) -> int:
        """Return the position of the last indexed record, or 0."""
        with self._transaction() as connection:
            return _progress(connection)[0]

    def add(self, records: Sequence[tuple[int, bytes]]) -> None:
        """Index consecutive records, given as (position, data). Indexed ones are skipped.

        Raises:
            AuditIndexError: also if a record is missing, or if the records are of another log. In
                the latter case, the index is emptied.
            DecodeError: a record is damaged, or was written by a newer master.
        """
        with self._transaction() as connection:
            end, last_hash = _progress(connection)
            catalog = Catalog(_StoredVersions(connection, is_writable=True), self.defects)
            for position, data in records:
                if position > end + 1:
                    raise AuditIndexError(f"the audit index needs the missing log record {end + 1}")
                if position == end and hash_of(data) != last_hash:
                    raise sqlite3.DatabaseError(f"it does not match record {position} of the log")
                if position > end:
                    self._add_events(connection, catalog, decode_events(data))
                    end, last_hash = position, hash_of(data)
            if end != _progress(connection)[0]:
                connection.execute(
                    "REPLACE INTO progress (rowid, position, hash) VALUES (1, ?, ?)",
                    (end, last_hash),
                )

    def _add_events(
        self, connection: sqlite3.Connection, catalog: Catalog, events: Sequence[RecordedEvent]
    ) -> None:
        for command in _commands(events):
            classified = zip(command, classify(command, catalog), strict=True)
            if self._is_searchable:
                rows = [
                    (key, x.sequence) for x, found in classified for key in _keys(x, found, catalog)
                ]
                connection.executemany("INSERT OR IGNORE INTO event_keys VALUES (?, ?)", rows)
        if self._is_searchable:
            connection.executemany(
                "INSERT INTO hours VALUES (:hour, :sequence, :sequence)"
                " ON CONFLICT DO UPDATE SET last = :sequence",
                [{"hour": x.time_us // HOUR_US, "sequence": x.sequence} for x in events],
            )

    def annotations(
        self, events: Sequence[RecordedEvent], wanted: Sequence[int]
    ) -> list[Annotation]:
        """Return the annotations of some events of one indexed record, in the log's order.

        `events` are all events of the record, and `wanted` the sequence numbers to annotate.
        """
        sequences = set(wanted)
        with self._transaction() as connection:
            catalog = Catalog(_StoredVersions(connection, is_writable=False), self.defects)
            return [
                annotate(recorded, found, catalog)
                for command in _commands(events)
                if any(each.sequence in sequences for each in command)
                for recorded, found in zip(command, classify(command, catalog), strict=True)
                if recorded.sequence in sequences
            ]

    def look_up[T](self, function: Callable[[Catalog], T]) -> T:
        """Return the result of a function that reads the catalog."""
        with self._transaction() as connection:
            return function(Catalog(_StoredVersions(connection, is_writable=False)))

    def scope_keys(self, refs: Collection[str]) -> list[str]:
        """Return search keys that find all events of these objects. A VM's key covers its parts."""
        with self._transaction() as connection:
            catalog = Catalog(_StoredVersions(connection, is_writable=False))
            known = ((ref, catalog.find(ref, SEQUENCE_MAX)) for ref in refs)
            own = (ref for ref, x in known if x and not any(vm in refs for vm in x.vms))
            return [*dict.fromkeys(_object_key(catalog, ref, SEQUENCE_MAX) for ref in own)]

    def vm_key(self, vm: str) -> str:
        """Return the search key for a VM's UUID or reference."""
        with self._transaction() as connection:
            return _vm_key(
                Catalog(_StoredVersions(connection, is_writable=False)), vm, SEQUENCE_MAX
            )

    def object_keys(self, name: str, is_visible: Callable[[str], bool]) -> list[str]:
        """Return the search keys of the objects that have ever had this name, UUID or reference."""
        with self._transaction() as connection:
            catalog = Catalog(_StoredVersions(connection, is_writable=False))
            refs = filter(is_visible, (name, *catalog.named(name)))
            keys = (_object_key(catalog, ref, SEQUENCE_MAX) for ref in refs)
            return [*dict.fromkeys(filter(None, keys))]

    def keys_from(self, prefix: str, limit: int) -> list[str]:
        """Return the first `limit` distinct search keys that begin with `prefix`."""
        found: list[str] = []
        with self._transaction() as connection:
            while len(found) < limit:
                ((key,),) = connection.execute(
                    "SELECT min(key) FROM event_keys WHERE key >= ?",
                    (f"{found[-1]}\0" if found else prefix,),
                )
                if not (key and key.startswith(prefix)):
                    break
                found.append(key)
        return found

    def bounds(self, since_us: int, until_us: int) -> tuple[int, int]:
        """Return two sequence numbers between which all events of a period are. 0 is no limit."""
        with self._transaction() as connection:
            ((first, last),) = connection.execute(
                "SELECT min(first), max(last) FROM hours WHERE hour BETWEEN ? AND ?",
                (since_us // HOUR_US, (until_us or SEQUENCE_MAX) // HOUR_US),
            )
        return (first - 1, last + 1) if first else (0, 1)

    def search(
        self, keys: Sequence[Sequence[str]], *, after: int, before: int, is_backwards: bool
    ) -> tuple[list[int], int]:
        """Return a page of the events between two sequence numbers (exclusive) that match `keys`.

        An event matches if it has at least one key of each group. The page has the next
        SEARCH_PAGE_EVENTS events of the group in which they reach furthest.

        Returns:
            The sequence numbers in the order of the search, and the sequence number beyond which
            the search continues. The latter is 0 if the search is complete.
        """
        with self._transaction() as connection:
            pages = [_page(connection, x, (after, before), is_backwards=is_backwards) for x in keys]
            sign = 1 if is_backwards else -1
            found = min(pages, key=lambda x: (len(x), x[-1] * sign if x else 0))
            last = found[-1] if len(found) == SEARCH_PAGE_EVENTS else 0
            for group in [x for x, page in zip(keys, pages, strict=True) if page is not found]:
                rows = connection.execute(
                    "SELECT DISTINCT sequence FROM event_keys"
                    " WHERE key IN (SELECT value FROM json_each(?))"
                    " AND sequence IN (SELECT value FROM json_each(?))",
                    (json.dumps(group), json.dumps(found)),
                )
                found = sorted((sequence for (sequence,) in rows), reverse=is_backwards)
        return found, last

    def rows(self, query: str) -> Generator[tuple[object, ...]]:
        """Yield the result of an SQL query, for a comparison with another index."""
        with self._transaction() as connection:
            yield from connection.execute(query)

    def discard(self) -> None:
        """Delete the index, so that its next use starts with an empty one."""
        self.close()
        self._image = b""
        for suffix in ("-wal", "-shm", "") if self.path else ():
            Path(f"{self.path}{suffix}").unlink(missing_ok=True)

    def suspend(self) -> None:
        """Close a small temporary index, and retain its content in memory for its next use."""
        if self._connection is not None:
            self._image = self._connection.serialize()
        self.close()

    def close(self) -> None:
        """Close the file. A temporary index is lost."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        try:
            connection = self._connection or self._open()
            with connection:
                yield connection
        except (sqlite3.DatabaseError, msgspec.DecodeError) as error:
            if is_temporary(error):
                self.close()
                raise AuditIndexError(f"the audit index cannot be used: {error}") from error
            self.discard()
            raise AuditIndexError(f"the audit index was discarded: {error}") from error

    def _open(self) -> sqlite3.Connection:
        if self.path:
            self.path.touch(mode=0o600)  # It contains names and settings from the event log.
        connection = self._connection = sqlite3.connect(self.path or "", check_same_thread=False)
        weakref.finalize(self, connection.close)
        if self._image:
            connection.deserialize(self._image)
        ((version,),) = connection.execute("PRAGMA user_version")
        if version not in {0, INDEX_VERSION}:
            self.discard()
            return self._open()
        connection.executescript(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL;"
            f"{_TABLES} PRAGMA user_version = {INDEX_VERSION};"
        )
        return connection


def is_temporary(error: Exception) -> bool:
    """Return whether an error has a cause outside the index, such as a full disk.

    SQLITE_ERROR means here that a table or a column is missing.
    """
    code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR)
    return isinstance(error, sqlite3.OperationalError) and code != sqlite3.SQLITE_ERROR


def _progress(connection: sqlite3.Connection) -> tuple[int, bytes]:
    """Return the position and the hash of the last indexed record."""
    found: tuple[int, bytes] | None = connection.execute("SELECT * FROM progress").fetchone()
    return found or (0, b"")


def _page(
    connection: sqlite3.Connection,
    keys: Sequence[str],
    limits: tuple[int, int],
    *,
    is_backwards: bool,
) -> list[int]:
    """Return the first SEARCH_PAGE_EVENTS events between `limits` that have one of the keys."""
    found: list[int] = []
    for key in keys:
        rows = connection.execute(
            "SELECT sequence FROM event_keys WHERE key = ? AND sequence > ? AND sequence < ?"  # noqa: S608 - constant fragments
            f" ORDER BY sequence {'DESC' if is_backwards else 'ASC'} LIMIT ?",
            (key, *limits, SEARCH_PAGE_EVENTS),
        )
        found = sorted({*found, *(x for (x,) in rows)}, reverse=is_backwards)[:SEARCH_PAGE_EVENTS]
        if len(found) == SEARCH_PAGE_EVENTS:  # Later keys can only add events before its end.
            limits = (found[-1], limits[1]) if is_backwards else (limits[0], found[-1])
    return found


def _commands(events: Sequence[RecordedEvent]) -> Iterator[list[RecordedEvent]]:
    """Yield the events of each command in a record."""
    return (list(group) for _, group in groupby(events, attrgetter("command_id", "actor")))


def _vm_key(catalog: Catalog, vm: str, sequence: int) -> str:
    """Return a VM's key. It is based on the UUID, which a restored VM can share with a deleted one."""
    known = catalog.find(vm, sequence)
    return f"vm/{known.uuid if known and known.uuid else vm}"


def _object_key(catalog: Catalog, ref: str, sequence: int) -> str:
    """Return the key of an object, or "" if it is unknown."""
    if (known := catalog.find(ref, sequence)) is None:
        return ""
    return _vm_key(catalog, ref, sequence) if known.object_class == "VM" else f"object/{known.uuid}"


def _keys(recorded: RecordedEvent, found: Classification, catalog: Catalog) -> Iterator[str]:
    """Yield the keys under which `search` finds an event."""
    event_type, outcome = type(recorded.event).__name__, outcome_of_event(recorded)
    for category in search_categories(found.category, event_type, recorded.cause):
        yield f"category/{category}"
    yield f"outcome/{outcome}"
    yield f"action/{found.action.start}"
    if found.part is not Part.STEP:
        yield MAIN_KEY
        if found.action.initiator.startswith("user:"):
            yield f"initiator/{found.action.initiator}"
    for vm in found.vms:
        yield _vm_key(catalog, vm, recorded.sequence)
    if event_type in BOOKKEEPING_EVENTS:
        return
    yield from filter(None, (_object_key(catalog, ref, recorded.sequence) for ref in found.refs))
    users = {found.action.initiator, recorded.actor.label}
    yield from (f"by/{user}" for user in users if user.startswith("user:"))
    if not found.action.is_routine or outcome in {Outcome.FAILURE, Outcome.DENIED}:
        yield NOTABLE_KEY
    elif found.part is Part.START and event_type not in MINOR_TYPES:
        yield ROUTINE_KEY
    entry = full_entry(recorded, annotate(recorded, found, catalog), defects=catalog.defects)
    yield from (f"word/{word}" for word in searchable_words(entry))
