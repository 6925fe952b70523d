"""Commit records: sealing, unsealing, and breaks in the hash chain."""

import hashlib
import json
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st
from msgspec import Raw, msgpack

from pool_master.core.log.hash_chain import (
    EMPTY_TAIL,
    FIRST_FORMAT,
    GENESIS_HASH,
    HASH_BYTES,
    LOG_FORMAT,
    BreakKind,
    ChainBreak,
    CommitRecord,
    RecordDamaged,
    Tail,
    UnsealedRecord,
    check_link,
    hash_of,
    is_foreign,
    seal,
    unseal,
    verify_next,
)
from pool_master.core.log.json_lines import export_line

plain = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**63) | st.text() | st.binary(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(), inner, max_size=4),
    max_leaves=10,
)
events = st.lists(plain, min_size=1, max_size=5)
unsealed_records = st.builds(
    UnsealedRecord,
    term=st.integers(0, 2**40),
    first_sequence=st.integers(0, 2**60),
    previous_hash=st.binary(min_size=32, max_size=32),
    events=events,
    schema_version=st.integers(0, 1_000),
)


def record(
    first_sequence: int = 1,
    *,
    term: int = 1,
    previous_hash: bytes = GENESIS_HASH,
    events: list[Any] | None = None,
) -> UnsealedRecord:
    return UnsealedRecord(
        term=term,
        first_sequence=first_sequence,
        previous_hash=previous_hash,
        events=events or [["VmStarted", first_sequence]],
    )


def history(count: int, events_each: int = 2) -> list[bytes]:
    sealed: list[bytes] = []
    tail_hash, sequence = GENESIS_HASH, 1
    for _ in range(count):
        some = [["e", sequence + n] for n in range(events_each)]
        sealed.append(seal(record(sequence, previous_hash=tail_hash, events=some)))
        tail_hash = hash_of(sealed[-1])
        sequence += events_each
    return sealed


def follow_all(records: list[bytes]) -> Tail | ChainBreak:
    tail = EMPTY_TAIL
    for position, data in enumerate(records, start=1):
        followed = verify_next(tail, position, data)
        if isinstance(followed, ChainBreak):
            return followed
        tail, _ = followed
    return tail


@given(unsealed_records)
def test_a_sealed_record_round_trips(unsealed: UnsealedRecord) -> None:
    sealed = seal(unsealed)
    opened = unseal(sealed)
    assert opened == CommitRecord(
        schema_version=unsealed.schema_version,
        term=unsealed.term,
        first_sequence=unsealed.first_sequence,
        previous_hash=unsealed.previous_hash,
        events=[Raw(msgpack.encode(event)) for event in unsealed.events],
        body=msgpack.decode(sealed)[0],
        hash=hash_of(sealed),
    )
    assert opened.last_sequence == opened.first_sequence + len(unsealed.events) - 1


@given(unsealed_records)
def test_equal_records_seal_to_equal_bytes(unsealed: UnsealedRecord) -> None:
    assert seal(unsealed) == seal(replace(unsealed))


@given(unsealed_records, st.data())
def test_any_flipped_bit_is_found(unsealed: UnsealedRecord, data: st.DataObject) -> None:
    sealed = bytearray(seal(unsealed))
    index = data.draw(st.integers(0, len(sealed) - 1))
    sealed[index] ^= 1 << data.draw(st.integers(0, 7))
    try:
        opened = unseal(bytes(sealed))
    except RecordDamaged:
        return
    # Some header bytes of msgpack mean the same in two ways; then nothing is lost.
    assert opened == unseal(seal(unsealed))


@given(st.binary(max_size=200))
def test_bytes_that_are_no_record_are_refused(data: bytes) -> None:
    with pytest.raises(RecordDamaged):
        unseal(data)


@pytest.mark.parametrize(
    "body",
    [
        [1, 1, 1, GENESIS_HASH],
        [1, 1, 1, GENESIS_HASH, []],
        [1, 1, 1, GENESIS_HASH, {}],
        [1, 1, 1, "text", [1]],
        [1, -1, 1, GENESIS_HASH, [1]],
        [1, 1, "1", GENESIS_HASH, [1]],
        [1.0, 1, 1, GENESIS_HASH, [1]],
        5,
    ],
)
def test_a_body_of_another_shape_is_refused_although_its_hash_is_right(body: object) -> None:
    packed = msgpack.encode(body)
    with pytest.raises(RecordDamaged):
        unseal(msgpack.encode([packed, hashlib.sha256(packed).digest()]))


def test_a_body_that_is_not_msgpack_is_refused_although_its_hash_is_right() -> None:
    packed = b"\xc1"
    with pytest.raises(RecordDamaged):
        unseal(msgpack.encode([packed, hashlib.sha256(packed).digest()]))


def test_a_history_is_followed_to_its_end() -> None:
    tail = follow_all(history(10))
    assert isinstance(tail, Tail)
    assert (tail.position, tail.next_sequence, tail.term) == (10, 21, 1)
    assert tail.hash == hash_of(history(10)[-1])


def test_the_empty_history_expects_the_first_event_after_the_genesis_hash() -> None:
    assert (EMPTY_TAIL.next_sequence, EMPTY_TAIL.hash, EMPTY_TAIL.term) == (1, GENESIS_HASH, 0)
    assert EMPTY_TAIL.position == 0


def test_a_missing_record_is_a_position_gap() -> None:
    first, _, third = history(3)
    tail = follow_all([first])
    assert isinstance(tail, Tail)
    found = verify_next(tail, 3, third)
    assert isinstance(found, ChainBreak)
    assert (found.kind, found.position) == (BreakKind.POSITION_GAP, 2)
    assert "position 1 is followed by 3" in str(found)


def test_a_missing_record_is_found_even_if_positions_were_renumbered() -> None:
    first, _, third = history(3)
    found = follow_all([first, third])
    assert isinstance(found, ChainBreak)
    assert (found.kind, found.position) == (BreakKind.SEQUENCE_GAP, 2)


def test_a_damaged_record_is_found_where_it_is() -> None:
    records = history(3)
    records[1] = records[1][:-1] + bytes([records[1][-1] ^ 1])
    found = follow_all(records)
    assert isinstance(found, ChainBreak)
    assert (found.kind, found.position) == (BreakKind.DAMAGED, 2)


@pytest.mark.parametrize("foreign", [b"", b"{}", b'{"error":{"code":400}}', b"+ACK", b"\xff" * 99])
def test_a_foreign_message_is_skipped_and_the_chain_stays_intact(foreign: bytes) -> None:
    first, second = history(2)
    tail = follow_all([foreign, first, foreign, foreign, second])
    assert isinstance(tail, Tail)
    assert (tail.position, tail.record_position) == (5, 5)
    assert (tail.head, tail.foreign) == (unseal(second).head, 0)


@given(unsealed_records, st.data())
def test_no_damaged_record_passes_for_a_foreign_one(
    unsealed: UnsealedRecord, data: st.DataObject
) -> None:
    sealed = bytearray(seal(unsealed))
    begin, end = sorted(data.draw(st.tuples(*2 * [st.integers(0, len(sealed))])))
    assume(begin > 0 or end <= len(sealed) - HASH_BYTES - 2)
    sealed[begin:end] = bytes(end - begin)  # as disks fail
    assert not is_foreign(bytes(sealed))
    assert not is_foreign(bytes(len(sealed)))


def test_no_record_is_also_a_foreign_message() -> None:
    record = unseal(history(1)[0])
    disguised = b"\xdc\0\2" + msgpack.encode(record.body) + b"\xc5\0\x20" + record.hash
    assert msgpack.decode(disguised) == [record.body, record.hash]
    assert is_foreign(disguised)
    assert verify_next(EMPTY_TAIL, 1, disguised) == (Tail(position=1, foreign=1), None)


def test_a_record_of_another_history_breaks_the_chain() -> None:
    first, _ = history(2)
    stranger = seal(record(3, previous_hash=b"s" * 32))
    found = follow_all([first, stranger])
    assert isinstance(found, ChainBreak)
    assert (found.kind, found.position) == (BreakKind.HASH_MISMATCH, 2)


def test_a_log_that_starts_with_a_later_record_breaks_the_chain() -> None:
    later = unseal(history(2)[1])
    found = check_link(None, later)
    assert found is not None
    assert found.kind is BreakKind.SEQUENCE_GAP
    orphan = check_link(None, unseal(seal(record(previous_hash=b"s" * 32))))
    assert orphan is not None
    assert orphan.kind is BreakKind.HASH_MISMATCH


def test_a_decreasing_term_breaks_the_chain() -> None:
    first = seal(record(term=7))
    older = seal(record(2, term=6, previous_hash=hash_of(first)))
    found = follow_all([first, older])
    assert isinstance(found, ChainBreak)
    assert found.kind is BreakKind.TERM_BACK


def test_a_newer_term_continues_the_chain() -> None:
    first = seal(record(term=7))
    newer = unseal(seal(record(2, term=9, previous_hash=hash_of(first))))
    assert check_link(unseal(first).head, newer) is None


def test_an_empty_record_cannot_be_sealed() -> None:
    unsealed = UnsealedRecord(term=1, first_sequence=1, previous_hash=GENESIS_HASH, events=[])
    with pytest.raises(AssertionError):
        seal(unsealed)


@pytest.mark.parametrize(
    ("version", "advice"),
    [(LOG_FORMAT + 1, "upgrade vmpool"), (FIRST_FORMAT - 1, "before vmpool 0.2.0")],
)
def test_a_record_of_another_format_is_refused_with_advice(version: int, advice: str) -> None:
    other = seal(
        UnsealedRecord(
            schema_version=version,
            term=1,
            first_sequence=1,
            previous_hash=bytes(32),
            events=["of another day"],
        )
    )
    found = verify_next(EMPTY_TAIL, 1, other)
    assert isinstance(found, ChainBreak)
    assert found.kind is BreakKind.OTHER_FORMAT
    assert advice in str(found)
    line = json.loads(export_line(1, other))
    assert advice in line["events"][0]["unknown"]
