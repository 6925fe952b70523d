"""Computes a digest of the pool states that the golden events produce in many orders.

The digest changes when the meaning of an event or record changes, or the log replica's index does.
SAVEPOINT_SCHEMA must then be raised, or masters that start from an old savepoint would diverge from
masters that replay the event log. A second digest covers the rows of the audit index, whose change
requires a new INDEX_VERSION.
"""

import hashlib
import json
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import msgspec

from pool_master.core.apply.record import apply_record
from pool_master.core.log.codec import event_from_bytes
from pool_master.core.log.events import EVENT_TYPES
from pool_master.core.log.hash_chain import GENESIS_HASH, UnsealedRecord, seal
from pool_master.core.state.pool import Pool
from pool_master.core.state.savepoint import SAVEPOINT_SCHEMA, encode_pool
from pool_master.shell.audit.index import INDEX_VERSION, AuditIndex
from pool_master.shell.log.follower import index_row
from shared.protocol.codec import encode
from shared.xenapi.advice import ADVICE, describe_error

EVENTS: Final = Path(__file__).parent / "events"
STATE: Final = Path(__file__).parent / "state.json"
ORDERINGS: Final = 20
INDEX_ORDERINGS: Final = 5
EVENTS_PER_SAMPLE: Final = 20


class State(msgspec.Struct, kw_only=True):
    """The contents of state.json.

    Attributes:
        savepoint_schema: The value of SAVEPOINT_SCHEMA when the digest was computed.
        digest: The digest of the pool states and index entries that the events produced.
        index_version: The value of INDEX_VERSION when `index_digest` was computed.
        index_digest: The digest of the audit index that the events produced.
        events: The names of the golden event files that were applied.
    """

    savepoint_schema: int
    digest: str
    index_version: int = 0
    index_digest: str = ""
    events: list[str]


def recorded_state() -> State:
    """Return the contents of state.json."""
    try:
        return msgspec.json.decode(STATE.read_bytes(), type=State)
    except msgspec.DecodeError as error:
        raise ValueError(
            f"{STATE.name} cannot be parsed. After a merge conflict, use the version from main "
            f"(in a rebase: git checkout --ours {STATE}), then run: python -m tests.golden.write"
        ) from error


def compute_state(events: Sequence[str]) -> State:
    """Replay the named golden events with the current code, and return the resulting digest."""
    digest = hashlib.sha256()
    for pool in sample_pool_states(events):
        digest.update(encode_pool(pool))
    for log in _sample_logs(events, INDEX_ORDERINGS):
        digest.update(repr(list(_indexed_objects(log))).encode())
    return State(
        savepoint_schema=SAVEPOINT_SCHEMA,
        digest=digest.hexdigest()[:16],
        index_version=INDEX_VERSION,
        index_digest=_index_digest(events),
        events=list(events),
    )


def _indexed_objects(log: Sequence[bytes]) -> Iterator[list[str]]:
    """Yield the objects under which the log replica indexes each event."""
    pool = Pool()
    for sequence, event in enumerate(log, 1):
        recorded = event_from_bytes(event, sequence=sequence, term=1)
        (touched,) = apply_record(pool, [recorded])
        yield sorted(index_row(sequence, recorded, touched).object_refs)


def _index_digest(events: Sequence[str]) -> str:
    """Return the digest of the audit index's tables and rows after the named golden events."""
    # The index has the words of every error's cause, but the golden events have only a few errors.
    causes = [describe_error([code, *"12345678"], str) for code in sorted(ADVICE)]
    digest = hashlib.sha256(repr(causes).encode())
    queries = (
        "SELECT sql FROM sqlite_schema ORDER BY name",
        "SELECT * FROM event_keys ORDER BY key, sequence",
        "SELECT * FROM versions ORDER BY key, sequence",
    )
    for log in _sample_logs(events, INDEX_ORDERINGS):
        with closing(AuditIndex(None)) as index:
            index.add([(number, _sealed(number, event)) for number, event in enumerate(log, 1)])
            digest.update(repr([list(index.rows(query)) for query in queries]).encode())
    return digest.hexdigest()[:16]


def _sealed(sequence: int, event: bytes) -> bytes:
    plain = [msgspec.msgpack.decode(event)]
    return seal(
        UnsealedRecord(term=1, first_sequence=sequence, previous_hash=GENESIS_HASH, events=plain)
    )


def sample_pool_states(events: Sequence[str]) -> Iterator[Pool]:
    """Apply the named golden events in ORDERINGS fixed orders, each to a new pool.

    Yields:
        The pool after every EVENTS_PER_SAMPLE events, and at the end of each order.
    """
    for log in _sample_logs(events, ORDERINGS):
        pool = Pool()
        for sequence, event in enumerate(log, 1):
            apply_record(pool, [event_from_bytes(event, sequence=sequence, term=1)])
            if sequence % EVENTS_PER_SAMPLE == 0:
                yield pool
        yield pool


def _sample_logs(events: Sequence[str], count: int) -> Iterator[list[bytes]]:
    """Yield the named golden events, encoded, in `count` fixed orders."""
    encoded = [event for name in events for event in _full_and_minimal_forms(name)]
    (first,) = _full_and_minimal_forms("PoolCreated.v1")[:1]
    for ordering in range(count):
        order = sorted(encoded, key=lambda event: hashlib.sha256(b"%d" % ordering + event).digest())
        yield [first, *order]


def _full_and_minimal_forms(name: str) -> tuple[bytes, bytes]:
    """Return a golden event encoded twice: unchanged, and with only its required fields."""
    event: list[Any] = json.loads((EVENTS / f"{name}.json").read_text(encoding="utf-8"))
    fields = msgspec.structs.fields(EVENT_TYPES[event[0]])
    required = {field.encode_name for field in fields if field.required}
    minimal = {member: value for member, value in event[-1].items() if member in required}
    return encode(event), encode([*event[:-1], minimal])
