"""Exports and imports the event log as JSON Lines.

Each line contains one record: its position and hashes, its events in readable form, and its
original bytes. An import uses only the bytes. The line for a foreign message, which no master
wrote, has only its position and bytes. The last record's line also has a signed checkpoint.

Imported records must form an unbroken chain from the first record, and match the hash that their
line states. The first invalid line aborts the import.
"""

import base64
import json
from codecs import BOM_UTF8
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

import msgspec

from pool_master.core.log.codec import event_from_bytes, stored_payload, without_secrets
from pool_master.core.log.events import RecordedEvent
from pool_master.core.log.hash_chain import (
    EMPTY_TAIL,
    ChainBreak,
    CommitRecord,
    Tail,
    format_problem,
    is_foreign,
    unseal,
    verify_next,
)
from shared.process.text_files import NOT_UTF_8
from shared.protocol.codec import DecodeError, datetime_from_us

# A log record has at most 8 MB, and its readable form can be several times as large.
LINE_BYTES_MAX: Final = 128 * 1024 * 1024


class InvalidExport(Exception):
    """A line of an export is not a record, or breaks the chain. The message names the line."""


class ExportLine(NamedTuple):
    """A line of an export whose bytes continue the hash chain.

    Attributes:
        number: the line number.
        text: the line as it is in the file.
        data: the log message.
        record: the decoded message; None for a foreign message.
        tail: the end of the log after this message.
    """

    number: int
    text: bytes
    data: bytes
    record: CommitRecord | None
    tail: Tail


def export_line(position: int, data: bytes, checkpoint: object = None) -> bytes:
    """Return the JSON line for the log message at `position`, without the newline.

    Secrets are removed from the readable events, but the line's `data` still contains them. An
    event that cannot be decoded is marked as `unknown`. A foreign message has no events and an
    empty hash. `checkpoint` is the signature of an export that ends with this record.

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
    return msgspec.json.encode(line | {"checkpoint": checkpoint} if checkpoint else line)


def _readable_event(record: CommitRecord, number: int) -> dict[str, Any]:
    sequence = record.first_sequence + number
    if problem := format_problem(record):
        return {"sequence": sequence, "unknown": problem}
    try:
        recorded = event_from_bytes(record.events[number], sequence=sequence, term=record.term)
    except DecodeError as error:
        # A newer master wrote the event. The record is exported anyway.
        return {"sequence": sequence, "unknown": str(error)}
    return readable_event(recorded)


def readable_event(recorded: RecordedEvent) -> dict[str, Any]:
    """Return an event as an export shows it, without its secrets."""
    return {
        "sequence": recorded.sequence,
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
    return ((line.data, line.record) for line in read_export(lines) if line.record)


def read_export(lines: Iterable[bytes]) -> Iterator[ExportLine]:
    """Verify the hash chain of an export, and yield each line that is not blank.

    Raises:
        InvalidExport: a line is not a record, differs from its hash, or breaks the chain.
    """
    tail = EMPTY_TAIL
    for number, saved in enumerate(lines, 1):
        if not (line := saved.removeprefix(BOM_UTF8)).strip():
            continue
        data, stated_hash = _parse_line(line, number)
        verified = verify_next(tail, tail.position + 1, data)
        if isinstance(verified, ChainBreak):
            raise InvalidExport(f"line {number}: {verified}")
        tail, record = verified
        if record is not None and record.hash.hex() != stated_hash:
            raise InvalidExport(f"line {number}: the hash does not match the data")
        yield ExportLine(number, line, data, record, tail)


def check_readable_fields(line: ExportLine) -> object:
    """Check that all fields of a line show what its bytes contain; return its `checkpoint` or None.

    The line may have been reformatted, or written by an earlier version.

    Raises:
        InvalidExport: a field differs, or this version cannot decode an event.
    """
    try:
        rendered = export_line(line.tail.position, line.data)
    except (ValueError, OverflowError) as error:  # For example, a time beyond the year 9999.
        raise InvalidExport(f"line {line.number}: an event is invalid: {error}") from error
    if line.text.rstrip() == rendered:
        return None
    try:
        stated = json.loads(line.text, object_pairs_hook=_without_duplicates)
    except (ValueError, RecursionError) as error:
        raise InvalidExport(f"line {line.number}: not a log record: {error}") from error
    expected = json.loads(rendered)
    checkpoint = stated.pop("checkpoint", None) if line.record else None
    events = stated.get("events")
    if line.record and isinstance(events, list) and len(events) == len(line.record.events):
        for shown, actual, stored in zip(
            events, expected["events"], line.record.events, strict=True
        ):
            if shown != actual and not _is_earlier_rendering(shown, actual, stored):
                problem = actual.get("unknown", "its readable form differs from its bytes")
                raise InvalidExport(f"line {line.number}: event {actual['sequence']}: {problem}")
        stated["events"] = expected["events"]
    for name in (*expected, *stated):
        if name not in stated or name not in expected or stated[name] != expected[name]:
            raise InvalidExport(f"line {line.number}: the field {name!r} does not match the data")
    return checkpoint


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Return a JSON object. Duplicate keys are refused, because readers disagree about them."""
    found = dict(pairs)
    if len(found) != len(pairs):
        raise ValueError("a key occurs twice")
    return found


def _is_earlier_rendering(shown: Any, actual: dict[str, Any], stored: msgspec.Raw) -> bool:
    """Return whether `shown` is the readable event that an earlier version would have exported.

    That version showed the payload without the fields that were added since. The payload must
    therefore be the stored one, or a part of `actual` that decodes to the same event.
    """
    if "unknown" in actual or not isinstance(shown, dict) or "event" not in shown:
        return False
    if shown | {"event": None} != actual | {"event": None}:
        return False
    if shown["event"] == json.loads(msgspec.json.encode(stored_payload(stored))):
        return True
    event = without_secrets(event_from_bytes(stored, sequence=0, term=0).event)
    try:
        decoded = msgspec.json.decode(json.dumps(shown["event"]), type=type(event))
    except msgspec.DecodeError:
        return False
    return decoded == event and _is_part_of(shown["event"], actual["event"])


def _is_part_of(part: Any, whole: Any) -> bool:
    """Return whether two JSON values are equal, apart from keys that `part` lacks."""
    if isinstance(part, dict) and isinstance(whole, dict):
        return all(key in whole and _is_part_of(part[key], whole[key]) for key in part)
    if isinstance(part, list) and isinstance(whole, list):
        return len(part) == len(whole) and all(map(_is_part_of, part, whole, strict=False))
    return bool(part == whole)


def _parse_line(line: bytes, number: int) -> tuple[bytes, str]:
    try:
        plain = msgspec.json.decode(line)
        return base64.b64decode(plain["data"], validate=True), str(plain["hash"])
    except (msgspec.DecodeError, LookupError, TypeError, ValueError, RecursionError) as error:
        if number == 1 and b"\0" in line:
            raise InvalidExport(f"line 1: not a log record, because {NOT_UTF_8}") from error
        if line.startswith(b"{") and not line.endswith((b"}", b"\n")):
            raise InvalidExport(
                f"line {number}: the file is truncated; export the log again"
            ) from error
        raise InvalidExport(
            f"line {number}: not a log record: {type(error).__name__}: {error}"
        ) from error
