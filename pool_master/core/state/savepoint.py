"""Savepoints: the Pool as bytes, so that a master need not replay the whole log when it starts.

One job: encode and decode record by record; converting all records of a large pool at once takes several times its memory.

Rules: a savepoint is only a cache. One that cannot be read, or has another schema, is ignored and the log replayed instead;
replay(log) = replay(savepoint, rest of the log), at every position (I4). Its digest covers the content and the hash of the
log record at which it was taken: an undetected bit flip would stay in the pool's state for ever.
"""

import hashlib
from collections.abc import Iterable, Iterator
from typing import Any, Final

from msgspec import Raw

from pool_master.core.state.pool import TABLE_TYPES, Pool, Stamp, Tombstone
from pool_master.core.state.table import Table
from shared.protocol.codec import DecodeError, decode, encode

DIGEST_BYTES: Final = 32
# Increase it with every change of a record that makes old savepoints decode wrongly, and of what old events make of it:
# else masters that begin from a savepoint have another state than those that replay the log. tests/golden/lives.py notices.
SAVEPOINT_SCHEMA: Final = 32

# The keys of indexes are pairs, those of other tables references.
_KEY: Final = str | tuple[str, str]
SCALARS: Final = ("sequence", "time_us", "term", "master", "master_address", "master_url")


def seal_savepoint(pool: Pool, record_hash: bytes) -> bytes:
    """Return the Pool as it is after the record with this hash, as bytes that `open_savepoint` can verify."""
    data = encode_pool(pool)
    return _digest(data, record_hash) + data


def open_savepoint(sealed: bytes, record_hash: bytes) -> Pool:
    """Return the Pool of a savepoint that was taken after the record with this hash.

    Raises:
        DecodeError, LookupError, TypeError: damaged, taken at another record, or of another schema.
    """
    digest, data = sealed[:DIGEST_BYTES], sealed[DIGEST_BYTES:]
    if digest != _digest(data, record_hash):
        raise DecodeError("it is not what was saved at this record")
    return decode_pool(data)


def _digest(data: bytes, record_hash: bytes) -> bytes:
    return hashlib.sha256(record_hash + data).digest()


def encode_pool(pool: Pool) -> bytes:
    """Return the Pool as bytes."""
    plain: dict[str, Any] = {name: getattr(pool, name) for name in SCALARS}
    for name in TABLE_TYPES:
        table: Table[str, Any] = getattr(pool, name)
        plain[name] = _packed([key, record] for key, record in table.items())
    plain["stamps"] = _packed(
        [ref, s.object_class, s.created, s.changed] for ref, s in pool.stamps.items()
    )
    plain["tombstones"] = _packed(
        [gone.object_class, gone.ref, gone.created, gone.destroyed] for gone in pool.tombstones
    )
    return encode(plain)


def _packed(rows: Iterable[list[Any]]) -> list[Raw]:
    return [Raw(encode(row)) for row in rows]


def decode_pool(data: bytes) -> Pool:
    """Return the Pool in a savepoint's bytes.

    Raises:
        DecodeError, LookupError, TypeError: not a savepoint of this schema.
    """
    parts = decode(data, dict[str, Raw])
    scalars: dict[str, Any] = {name: decode(parts[name], object) for name in SCALARS}
    pool = Pool(**scalars)
    for name, record_type in TABLE_TYPES.items():
        table: Table[str, Any] = getattr(pool, name)
        for key, record in _rows(parts, name, tuple.__class_getitem__((_KEY, record_type))):
            table[key] = record
    for ref, object_class, created, changed in _rows(parts, "stamps"):
        pool.stamps[ref] = Stamp(object_class, created, changed)
    pool.tombstones.extend(Tombstone(*gone) for gone in _rows(parts, "tombstones"))
    pool.split_large()
    return pool


def _rows(parts: dict[str, Raw], name: str, row_type: Any = list[Any]) -> Iterator[Any]:
    """Return a table's rows; none if the table was added after the savepoint was taken."""
    rows = decode(parts[name], list[Raw]) if name in parts else []
    return (decode(row, row_type) for row in rows)
