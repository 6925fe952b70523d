"""Savepoints: serialized snapshots of the `Pool`, so that a master need not replay the whole log.

A savepoint is only a cache. If it is unreadable or has another schema, it is ignored and the log is
replayed. At every position, replaying the rest of the log on a savepoint gives the same state as
replaying the whole log (I4).

The digest covers both the content and the hash of the log record at which the savepoint was taken,
because an undetected bit flip would stay in the pool's state permanently.

Records are encoded and decoded one at a time. Converting a large pool in one step would take
several times its memory. A running master uses `load_savepoint`, which can be paused, because
decoding a large pool takes seconds.
"""

import hashlib
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any, Final

from msgspec import Raw

from pool_master.core.state.pool import TABLE_TYPES, Pool, Stamp, Tombstone
from pool_master.core.state.table import Table
from shared.protocol.codec import DecodeError, decode, encode

DIGEST_BYTES: Final = 32
# Hashing this many bytes takes about as long as decoding one record.
DIGEST_STEP_BYTES: Final = 4_096
# Increase this whenever a record changes so that old savepoints decode incorrectly, or old events
# are applied or indexed differently. Otherwise, masters that start from a savepoint would differ
# from those that replay the log. tests/golden/replay.py detects such changes.
SAVEPOINT_SCHEMA: Final = 72

# Indexes have pairs as keys, and the other tables have references.
_KEY: Final = str | tuple[str, str]
SCALARS: Final = ("sequence", "time_us", "term", "master", "master_address", "master_url")


def seal_savepoint(pool: Pool, record_hash: bytes) -> bytes:
    """Serialize the pool with a digest that ties it to the log record with this hash.

    The pool must be in the state immediately after that record.
    """
    data = encode_pool(pool)
    digest = hashlib.sha256(record_hash)
    digest.update(data)
    return digest.digest() + data


def open_savepoint(sealed: bytes, record_hash: bytes) -> Pool:
    """Verify and decode a savepoint that was taken after the log record with this hash.

    Raises:
        DecodeError, LookupError, TypeError: the savepoint is damaged, was taken at another record,
            or has another schema.
    """
    pool = Pool()
    deque(load_savepoint(pool, sealed, record_hash), maxlen=0)
    return pool


def load_savepoint(
    pool: Pool, sealed: bytes, record_hash: bytes, *, similar: Pool | None = None
) -> Iterator[None]:
    """Fill an empty pool as `open_savepoint` does, and yield after each few microseconds of work.

    A record that the pool `similar` has too is shared with it, and so takes no further memory.
    """
    digest, data = hashlib.sha256(record_hash), memoryview(sealed)[DIGEST_BYTES:]
    for start in range(0, len(data), DIGEST_STEP_BYTES):
        digest.update(data[start : start + DIGEST_STEP_BYTES])
        yield
    if digest.digest() != sealed[:DIGEST_BYTES]:
        raise DecodeError("the savepoint is damaged or belongs to another log record")
    yield from _load_pool(pool, Raw(data), similar or Pool())


def encode_pool(pool: Pool) -> bytes:
    """Serialize the pool's state, without its caches and without a digest."""
    plain: dict[str, Any] = {name: getattr(pool, name) for name in SCALARS}
    for name in TABLE_TYPES:
        table: Table[str, Any] = getattr(pool, name)
        plain[name] = _encode_rows([key, record] for key, record in table.items())
    plain["stamps"] = _encode_rows(
        [ref, s.object_class, s.created, s.changed] for ref, s in pool.stamps.items()
    )
    plain["tombstones"] = _encode_rows(
        [gone.object_class, gone.ref, gone.created, gone.destroyed] for gone in pool.tombstones
    )
    return encode(plain)


def _encode_rows(rows: Iterable[list[Any]]) -> list[Raw]:
    return [Raw(encode(row)) for row in rows]


def decode_pool(data: bytes) -> Pool:
    """Deserialize the result of `encode_pool`.

    Raises:
        DecodeError, LookupError, TypeError: the data is not a savepoint of this schema.
    """
    pool = Pool()
    deque(_load_pool(pool, Raw(data), Pool()), maxlen=0)
    return pool


def _load_pool(pool: Pool, data: Raw, similar: Pool) -> Iterator[None]:
    """Fill an empty pool, and yield after each row."""
    parts, strings = decode(data, dict[str, Raw]), _SharedStrings()
    for name in SCALARS:
        setattr(pool, name, decode(parts[name], object))
    for name, record_type in TABLE_TYPES.items():
        table: Table[str, Any] = getattr(pool, name)
        known: Table[str, Any] = getattr(similar, name)
        for key, decoded in _decode_rows(parts, name, tuple.__class_getitem__((_KEY, record_type))):
            record = other if (other := known.get(key)) == decoded else decoded
            # The table's key becomes the same object as the record's reference.
            strings.share(getattr(record, "ref", None))
            table[strings.share(key)] = strings.share(record)
            yield
    for ref, object_class, created, changed in _decode_rows(parts, "stamps"):
        pool.stamps[strings[ref]] = Stamp(strings[object_class], created, changed)
        yield
    for gone in _decode_rows(parts, "tombstones"):
        pool.tombstones.append(Tombstone(*gone))
        yield
    pool.split_large_tables()


class _SharedStrings(dict[str, str]):
    """Maps equal strings to one object. Copies of references would take a quarter of the memory."""

    def __missing__(self, text: str) -> str:
        self[text] = text
        return text

    def share(self, value: Any) -> Any:
        """Return the shared form of a string or of a tuple's strings, and any other value as it is."""
        if type(value) is tuple:
            return tuple([self[x] if type(x) is str else x for x in value])
        return self[value] if type(value) is str else value


def _decode_rows(parts: dict[str, Raw], name: str, row_type: Any = list[Any]) -> Iterator[Any]:
    """Return a table's rows; none if the table was added after the savepoint was taken."""
    rows = decode(parts[name], list[Raw]) if name in parts else []
    return (decode(row, row_type) for row in rows)
