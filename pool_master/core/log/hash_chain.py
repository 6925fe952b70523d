"""The commit records of the event log, and the hash chain that links them (I3).

Problem: every master must derive the same state from the log. A record that is damaged, missing,
reordered or from another history would make the states diverge unnoticed.

Mechanism: each message in the log is one commit record, which contains the events of one group
commit and the hash of the previous record:

    record = msgpack([body, sha256(body)])
    body   = msgpack([schema_version, term, first_sequence, previous_hash, [event, ...]])

The events stay encoded in this module, and codec.py decodes them. A *foreign message* is a message
in the stream that no master wrote. All readers skip it, and the chain links the records on either
side.

Safety:
- Readers accept records only through `verify_next`. It checks the position, the record's own hash,
  the format, the event sequence and the previous hash, and that the term does not decrease. A
  record that fails is reported as a `ChainBreak`, and is never skipped.
- If a damaged record is mistaken for a foreign message, the next record does not continue the
  chain, so the damage is still detected.
"""

import hashlib
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final

import msgpack
import msgspec
from msgspec import Raw, Struct

from shared.protocol.codec import DecodeError
from shared.protocol.version import earlier_build_error

# The format version that a master must support to read the log. It covers the types, versions and
# fields of events. Increase it in the first release that writes data that the previous release
# cannot read. Every record contains it, and masters exchange it.
LOG_FORMAT: Final = 9
# The format of 0.2.0, the first release. All later versions can read it.
FIRST_FORMAT: Final = 7
HASH_BYTES: Final = 32
GENESIS_HASH: Final = bytes(HASH_BYTES)

# The msgpack headers of a two-element array, and of a 32-byte binary value.
_PAIR_HEADER: Final = b"\x92"
_HASH_HEADER: Final = bytes([0xC4, HASH_BYTES])

_sha256 = hashlib.sha256
_unpack: Final = msgspec.msgpack.Decoder(tuple[bytes, bytes]).decode
# Leaves the events encoded, because verifying the chain does not require them.
_unpack_body: Final = msgspec.msgpack.Decoder(tuple[int, int, int, bytes, list[Raw]]).decode


class RecordDamaged(DecodeError):
    """The data is not a commit record, or was modified after it was sealed."""


class RecordHead(Struct, frozen=True, kw_only=True):
    """The header fields and hash of a record, against which the next record is verified."""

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
    """The encoded events of one group commit, as read from the log. `body` is the hashed data."""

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
        """The header fields and hash, against which the next record is verified."""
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
class ChainBreak:
    """The position and kind of a break in the hash chain. `position` is 0 if it is unknown."""

    kind: BreakKind
    detail: str
    position: int = 0

    def __str__(self) -> str:
        """Return a one-line description."""
        return f"{self.kind} at position {self.position}: {self.detail}"


class Tail(Struct, frozen=True, kw_only=True):
    """The end of the verified part of the log.

    Attributes:
        position: the position of the last message that was read.
        head: the head of the last record; None if there is no record yet.
        foreign: the number of foreign messages after that record.
    """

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
        """The term of the last record; 0 if there is none."""
        return self.head.term if self.head else 0


EMPTY_TAIL: Final = Tail()


def verify_next(
    tail: Tail, position: int, data: bytes
) -> tuple[Tail, CommitRecord | None] | ChainBreak:
    """Verify that the message at `position` continues the chain that ends at `tail`.

    Returns:
        The new tail and the record (None for a foreign message), or a `ChainBreak`.
    """
    if position != tail.position + 1:
        detail = f"position {tail.position} is followed by {position}"
        return ChainBreak(kind=BreakKind.POSITION_GAP, detail=detail, position=tail.position + 1)
    try:
        record = unseal(data)
    except RecordDamaged as damage:
        if is_foreign(data):
            return Tail(position=position, head=tail.head, foreign=tail.foreign + 1), None
        return ChainBreak(kind=BreakKind.DAMAGED, detail=str(damage), position=position)
    if detail := format_problem(record):
        return ChainBreak(kind=BreakKind.OTHER_FORMAT, detail=detail, position=position)
    if chain_break := check_link(tail.head, record):
        return ChainBreak(kind=chain_break.kind, detail=chain_break.detail, position=position)
    return Tail(position=position, head=record.head), record


def format_problem(record: CommitRecord) -> str:
    """Return an error message if this version cannot read the record's format, or "" if it can."""
    if record.schema_version > LOG_FORMAT:
        return (
            f"the record has format {record.schema_version}, but this version supports "
            f"formats up to {LOG_FORMAT}: upgrade vmpool"
        )
    if record.schema_version < FIRST_FORMAT:
        return earlier_build_error(f"the event log (format {record.schema_version})")
    return ""


def tail_before(position: int, data: bytes) -> Tail:
    """Return the tail that the record `data` at `position` claims to continue.

    This lets verification start in the middle of the log. If the record is damaged, the tail has no
    head.
    """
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


def check_link(previous: RecordHead | None, record: CommitRecord) -> ChainBreak | None:
    """Return the break if `record` does not continue the chain after `previous`, or None.

    `previous` is None for the first record of the log.
    """
    expected_sequence = previous.last_sequence + 1 if previous else 1
    if record.first_sequence != expected_sequence:
        detail = f"expected event {expected_sequence}, found event {record.first_sequence}"
        return ChainBreak(kind=BreakKind.SEQUENCE_GAP, detail=detail)
    expected_hash = previous.hash if previous else GENESIS_HASH
    if record.previous_hash != expected_hash:
        stated, expected = record.previous_hash.hex()[:16], expected_hash.hex()[:16]
        detail = f"the record gives {stated} as the previous hash, expected {expected}"
        return ChainBreak(kind=BreakKind.HASH_MISMATCH, detail=detail)
    if previous and record.term < previous.term:
        detail = f"term {record.term} follows term {previous.term}"
        return ChainBreak(kind=BreakKind.TERM_BACK, detail=detail)
    return None


def seal(record: UnsealedRecord) -> bytes:
    """Serialize the record and append its hash, giving the message to store in the log."""
    assert record.events, "a record must contain at least one event"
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
    """Return whether the data is a foreign message, which no master wrote.

    Such a message is empty, or has neither the first byte nor the hash header of a sealed record. A
    damaged record still has one of them, or is all zeros, as after a disk fault.
    """
    if data[:1] == _PAIR_HEADER or data[-HASH_BYTES - 2 : -HASH_BYTES] == _HASH_HEADER:
        return False
    return not data or bool(data.strip(b"\0"))


def hash_of(sealed: bytes) -> bytes:
    """Return the hash at the end of a sealed record, without decoding or verifying the record."""
    return sealed[-HASH_BYTES:]


def unseal(data: bytes) -> CommitRecord:
    """Verify the hash of a sealed record, and return the record with its events still encoded.

    Raises:
        RecordDamaged: the data is not a record, or does not match its hash.
    """
    # MessagePack has other encodings of the same pair. Masters would apply such a record, but the
    # audit index and exports would skip it.
    if is_foreign(data):
        raise RecordDamaged("not a record: it is a foreign message")
    try:
        body, stated_hash = _unpack(data)
        actual_hash = _sha256(body).digest()
    except Exception as error:  # Any error means that the data is not a record.
        raise RecordDamaged(f"not a record: {type(error).__name__}: {error}") from error
    if actual_hash != stated_hash:
        raise RecordDamaged("the record does not match its hash")
    try:
        schema_version, term, first_sequence, previous_hash, events = _unpack_body(body)
    except Exception as error:
        raise RecordDamaged(f"invalid record body: {type(error).__name__}: {error}") from error
    if not events or min(schema_version, term, first_sequence) < 0:
        raise RecordDamaged("invalid record body")
    return CommitRecord(
        schema_version=schema_version,
        term=term,
        first_sequence=first_sequence,
        previous_hash=previous_hash,
        events=events,
        body=body,
        hash=actual_hash,
    )
