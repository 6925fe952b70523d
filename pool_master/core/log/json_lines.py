"""Exports and imports the event log as JSON Lines.

Each line contains one record: its position and hashes, its events in readable form, and its
original bytes. An import uses only the bytes. The line for a foreign message, which no master
wrote, has only its position and bytes.

Imported records must form an unbroken chain from the first record, and match the hash that their
line states. The first invalid line aborts the import.
"""

import base64
import binascii
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from pool_master.core.log.codec import event_from_bytes, without_secrets
from pool_master.core.log.hash_chain import (
    EMPTY_TAIL,
    ChainBreak,
    CommitRecord,
    format_problem,
    is_foreign,
    unseal,
    verify_next,
)
from shared.protocol.codec import DecodeError, datetime_from_us


class InvalidExport(Exception):
    """A line of an export is not a record, or breaks the chain. The message names the line."""


def export_line(position: int, data: bytes) -> bytes:
    """Return the JSON line for the log message at `position`, without the newline.

    Secrets are removed from the readable events, but the line's `data` still contains them. An
    event that cannot be decoded is marked as `unknown`. A foreign message has no events and an
    empty hash.

    Raises:
        RecordDamaged: the record is damaged.
    """
    if is_foreign(data):
        foreign = {"position": position, "hash": "", "data": base64.b64encode(data).decode()}
        return msgspec.json.encode(foreign)
    record = unseal(data)
    line = {
        "position": position,
        "hash": record.hash.hex(),
        "previous_hash": record.previous_hash.hex(),
        "term": record.term,
        "events": [_readable_event(record, number) for number in range(len(record.events))],
        "data": base64.b64encode(data).decode(),
    }
    return msgspec.json.encode(line)


def _readable_event(record: CommitRecord, number: int) -> dict[str, Any]:
    sequence = record.first_sequence + number
    if problem := format_problem(record):
        return {"sequence": sequence, "unknown": problem}
    try:
        recorded = event_from_bytes(record.events[number], sequence=sequence, term=record.term)
    except DecodeError as error:
        # A newer master wrote the event. The record is exported anyway.
        return {"sequence": sequence, "unknown": str(error)}
    return {
        "sequence": sequence,
        "time": datetime_from_us(recorded.time_us).isoformat(),
        "type": type(recorded.event).__name__,
        "actor": f"{recorded.actor.kind} {recorded.actor.name}",
        "role": recorded.actor.role,
        "address": recorded.actor.address,
        "cause": recorded.cause,
        "command_id": recorded.command_id,
        "event": msgspec.to_builtins(without_secrets(recorded.event)),
    }


def parse_export(lines: Iterable[bytes]) -> Iterator[tuple[bytes, CommitRecord]]:
    """Verify the lines of an export, and yield each record as (sealed bytes, decoded record).

    Blank lines and foreign messages are skipped.

    Raises:
        InvalidExport: a line is not a record, differs from its hash, or breaks the chain.
    """
    tail = EMPTY_TAIL
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        data, stated_hash = _parse_line(line, number)
        verified = verify_next(tail, tail.position + 1, data)
        if isinstance(verified, ChainBreak):
            raise InvalidExport(f"line {number}: {verified}")
        tail, record = verified
        if record is None:
            continue
        if record.hash.hex() != stated_hash:
            raise InvalidExport(f"line {number}: the hash does not match the data")
        yield data, record


def _parse_line(line: bytes, number: int) -> tuple[bytes, str]:
    try:
        plain = msgspec.json.decode(line)
        return base64.b64decode(plain["data"], validate=True), str(plain["hash"])
    except (msgspec.DecodeError, LookupError, TypeError, binascii.Error, ValueError) as error:
        if line.startswith(b"{") and not line.endswith((b"}", b"\n")):
            raise InvalidExport(
                f"line {number}: the file is truncated; export the log again"
            ) from error
        raise InvalidExport(f"line {number}: not a log record: {error!r}") from error
