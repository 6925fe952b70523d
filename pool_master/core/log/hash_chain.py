"""The commit record: what one message of the log holds, and how records are chained by hashes.

Bytes = msgpack([body, sha256(body)]), body = msgpack([schema_version, term, first_sequence,
previous_hash, [event, ...]]). Events stay encoded here; codec.py decodes them.

Rules: `unseal` refuses records with a wrong hash; readers take records only through `follow`, so that a record that does
not continue the chain is never skipped (I3). A foreign message is one that no master wrote: all readers skip it, and the
chain continues from the record before it to the one after it.
"""

import hashlib
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final

import msgpack
import msgspec
from msgspec import Raw, Struct

from shared.protocol.codec import DecodeError

# The version that a master must support to read the log, including the events' types, versions and fields. Increase it with
# the first release that writes what the one before cannot read. Every record holds it, and masters exchange it.
LOG_FORMAT: Final = 4
# That of 0.1.0, the first release: all later versions read it.
FIRST_FORMAT: Final = 3
HASH_BYTES: Final = 32
GENESIS_HASH: Final = bytes(HASH_BYTES)

# In msgpack: a list of two, and a binary of 32 bytes.
_PAIR: Final = b"\x92"
_HASH_COMES: Final = bytes([0xC4, HASH_BYTES])

_sha256 = hashlib.sha256
_unpack: Final = msgspec.msgpack.Decoder(tuple[bytes, bytes]).decode
# Leaves the events as they are: whoever only verifies the chain need not decode them.
_unpack_body: Final = msgspec.msgpack.Decoder(tuple[int, int, int, bytes, list[Raw]]).decode


class RecordDamaged(DecodeError):
    """Bytes that are no record, or were changed after sealing."""


class RecordHead(Struct, frozen=True, kw_only=True):
    """What the next record is checked against."""

    first_sequence: int
    last_sequence: int
    term: int
    previous_hash: bytes
    hash: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class UnsealedRecord:
    """The events of one group commit, before they are hashed."""

    term: int
    first_sequence: int
    previous_hash: bytes
    events: list[Any]
    schema_version: int = LOG_FORMAT


class CommitRecord(Struct, frozen=True, kw_only=True):
    """The events of one group commit, as the log holds them; `body` is all that was hashed."""

    schema_version: int
    term: int
    first_sequence: int
    previous_hash: bytes
    events: list[Raw]
    body: bytes
    hash: bytes

    @property
    def last_sequence(self) -> int:
        """The sequence of the last event."""
        return self.first_sequence + len(self.events) - 1

    @property
    def head(self) -> RecordHead:
        """What the next record is checked against."""
        return RecordHead(
            first_sequence=self.first_sequence,
            last_sequence=self.last_sequence,
            term=self.term,
            previous_hash=self.previous_hash,
            hash=self.hash,
        )


class BreakKind(StrEnum):
    """The ways in which a record can fail to continue the chain."""

    POSITION_GAP = "position gap"
    DAMAGED = "damaged"
    SEQUENCE_GAP = "sequence gap"
    HASH_MISMATCH = "hash mismatch"
    TERM_BACK = "term going back"
    OTHER_FORMAT = "other format"


@dataclass(frozen=True, slots=True, kw_only=True)
class Break:
    """Where and how the chain is broken; `position` is 0 if unknown."""

    kind: BreakKind
    detail: str
    position: int = 0

    def __str__(self) -> str:
        """Return it in one line."""
        return f"{self.kind} at position {self.position}: {self.detail}"


class Tail(Struct, frozen=True, kw_only=True):
    """The end of a verified history: the position up to which it was read, the head of its last record, and the number of
    foreign messages after that record."""

    position: int = 0
    head: RecordHead | None = None
    foreign: int = 0

    @property
    def record_position(self) -> int:
        """The position of the last record."""
        return self.position - self.foreign

    @property
    def next_sequence(self) -> int:
        """The sequence of the next event."""
        return self.head.last_sequence + 1 if self.head else 1

    @property
    def hash(self) -> bytes:
        """The hash that the next record must name as the previous one."""
        return self.head.hash if self.head else GENESIS_HASH

    @property
    def term(self) -> int:
        """The term of the last record."""
        return self.head.term if self.head else 0


EMPTY_TAIL: Final = Tail()


def follow(tail: Tail, position: int, data: bytes) -> tuple[Tail, CommitRecord | None] | Break:
    """Verify the record read at `position` and return the new tail with it (None for a foreign message), or the break."""
    if position != tail.position + 1:
        detail = f"after {tail.position} comes {position}"
        return Break(kind=BreakKind.POSITION_GAP, detail=detail, position=tail.position + 1)
    try:
        record = unseal(data)
    except RecordDamaged as damage:
        if is_foreign(data):
            return Tail(position=position, head=tail.head, foreign=tail.foreign + 1), None
        return Break(kind=BreakKind.DAMAGED, detail=str(damage), position=position)
    if detail := other_format(record):
        return Break(kind=BreakKind.OTHER_FORMAT, detail=detail, position=position)
    if found := joins(tail.head, record):
        return Break(kind=found.kind, detail=found.detail, position=position)
    return Tail(position=position, head=record.head), record


def other_format(record: CommitRecord) -> str:
    """Return why this version does not read the record, and what to do; "" if it does."""
    if record.schema_version > LOG_FORMAT:
        return f"a newer master wrote format {record.schema_version}, and this one reads {LOG_FORMAT}: upgrade it"
    if record.schema_version < FIRST_FORMAT:
        return (
            f"a version from before 0.1.0 wrote format {record.schema_version}, and this one reads {FIRST_FORMAT} and later:"
            " install that version again, or take the VMs to a new pool, as docs/how-to/runbook/upgrade.md says"
        )
    return ""


def tail_before(position: int, data: bytes) -> Tail:
    """Return the end of the history before the record at `position`, as that record states it."""
    try:
        record = unseal(data)
    except RecordDamaged:
        return Tail(position=position - 1)
    head = RecordHead(
        first_sequence=0,
        last_sequence=record.first_sequence - 1,
        term=0,
        previous_hash=b"",
        hash=record.previous_hash,
    )
    return Tail(position=position - 1, head=head)


def joins(previous: RecordHead | None, record: CommitRecord) -> Break | None:
    """Return why `record` does not continue the chain after `previous` (None: it is the first); None if it does."""
    expected_sequence = previous.last_sequence + 1 if previous else 1
    if record.first_sequence != expected_sequence:
        detail = f"event {expected_sequence} is expected, event {record.first_sequence} comes"
        return Break(kind=BreakKind.SEQUENCE_GAP, detail=detail)
    expected_hash = previous.hash if previous else GENESIS_HASH
    if record.previous_hash != expected_hash:
        stated, expected = record.previous_hash.hex()[:16], expected_hash.hex()[:16]
        detail = f"it names {stated} as the hash before it, which is {expected}"
        return Break(kind=BreakKind.HASH_MISMATCH, detail=detail)
    if previous and record.term < previous.term:
        detail = f"term {record.term} comes after term {previous.term}"
        return Break(kind=BreakKind.TERM_BACK, detail=detail)
    return None


def seal(record: UnsealedRecord) -> bytes:
    """Return the record as bytes for the log."""
    assert record.events, "a record holds at least one event"
    assert len(record.previous_hash) == HASH_BYTES
    body = msgpack.packb(
        [
            record.schema_version,
            record.term,
            record.first_sequence,
            record.previous_hash,
            record.events,
        ]
    )
    sealed: bytes = msgpack.packb([body, _sha256(body).digest()])
    return sealed


def is_foreign(data: bytes) -> bool:
    """Return whether no master wrote this: it has neither the first nor the last bytes of what `seal` returns.

    A damaged record still has one of them, or is all zeros, as after disk faults. If one were mistaken for foreign, the next
    record would not continue the chain.
    """
    if data[:1] == _PAIR or data[-HASH_BYTES - 2 : -HASH_BYTES] == _HASH_COMES:
        return False
    return not data or bool(data.strip(b"\0"))


def hash_of(sealed: bytes) -> bytes:
    """Return the hash in these sealed bytes, without unpacking them: it comes last."""
    return sealed[-HASH_BYTES:]


def unseal(data: bytes) -> CommitRecord:
    """Return the record in `data`, its events still encoded; each byte is hashed once.

    Raises:
        RecordDamaged: this is no record, or its own hash is wrong.
    """
    try:
        body, stated_hash = _unpack(data)
        actual_hash = _sha256(body).digest()
    except Exception as error:  # any kind of error means the same here
        raise RecordDamaged(f"not a record: {error!r}") from error
    if actual_hash != stated_hash:
        raise RecordDamaged("its own hash is wrong")
    try:
        schema_version, term, first_sequence, previous_hash, events = _unpack_body(body)
    except Exception as error:
        raise RecordDamaged(f"its body is not a record: {error!r}") from error
    if not events or min(schema_version, term, first_sequence) < 0:
        raise RecordDamaged("its body is not a record")
    return CommitRecord(
        schema_version=schema_version,
        term=term,
        first_sequence=first_sequence,
        previous_hash=previous_hash,
        events=events,
        body=body,
        hash=actual_hash,
    )
