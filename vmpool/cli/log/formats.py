"""Formats events for other systems: JSON, syslog (RFC 5424) and CloudEvents 1.0.

Each line contains one event with its sequence number, so a receiver can detect gaps and duplicates.
A line can be understood on its own: it names the object, its VM and the user who asked.
"""

from collections.abc import Callable, Mapping
from enum import StrEnum
from typing import Any, Final

import msgspec

from pool_master.shell.audit.categories import Outcome
from pool_master.shell.log.event_descriptions import truncate
from shared.process.control_characters import sanitize_line

Formatter = Callable[[str, Mapping[str, str]], bytes]

# Facility 13 is "log audit".
AUDIT_FACILITY: Final = 13 << 3
WARNING: Final = 4
NOTICE: Final = 5
# The ID requires an enterprise number. vmpool has none, so it uses the number that IANA reserves
# for documentation.
STRUCTURED_DATA_ID: Final = "vmpool@32473"
METADATA_FIELDS: Final = ("sequence", "actor", "role", "address", "session", "cause", "refs")
# The fields that say what happened in words. Syslog servers usually store only a message's text, so
# these are also part of the text, with SENDER_FIELDS.
SUMMARY_FIELDS: Final = (
    *("message", "category", "outcome", "actor_name", "initiator", "initiator_address", "action"),
    *("object_class", "object_uuid", "object_name", "vm_uuid", "vm_name"),
)
SENDER_FIELDS: Final = ("sequence", "type", "actor", "address")
WARNING_OUTCOMES: Final = (Outcome.FAILURE, Outcome.DENIED)
# rsyslog accepts 8,096 bytes by default. It can treat the rest of a longer message as a new one.
SYSLOG_BYTES_MAX: Final = 8_000
# If a message is too long, its strings are truncated to each of these lengths in turn.
TRUNCATION_STEPS: Final = (1_000, 200, 40)
MSGID_CHARACTERS_MAX: Final = 32


class Format(StrEnum):
    """The output format of a log export."""

    RECORDS = "records"
    JSON = "json"
    SYSLOG = "syslog"
    CLOUDEVENTS = "cloudevents"


def as_json(_pool: str, event: Mapping[str, str]) -> bytes:
    """Encode an event as JSON, in the form that `event.get_log` returns."""
    return msgspec.json.encode(event)


def as_syslog(pool: str, event: Mapping[str, str]) -> bytes:
    """Encode an event as an RFC 5424 syslog message, with the pool's name as the host name.

    The event's non-empty metadata and summary become structured data. The message text is the
    event's JSON `detail`, with the summary under the additional key "audit". The severity is
    "warning" for `WARNING_OUTCOMES`, and otherwise "notice".

    The result has at most SYSLOG_BYTES_MAX bytes. If necessary, long strings are truncated and then
    the detail is left out, and "audit" has the key "truncated".
    """
    severity = WARNING if event["outcome"] in WARNING_OUTCOMES else NOTICE
    kind = event["type"][:MSGID_CHARACTERS_MAX]
    head = f"<{AUDIT_FACILITY | severity}>1 {event['time']} {pool} vmpool - {kind}"
    detail = msgspec.json.decode(event["detail"])
    line = _syslog_line(head, event, detail)
    for limit in TRUNCATION_STEPS:
        for retained in (detail, {}) if limit < TRUNCATION_STEPS[0] else (detail,):
            if len(line) > SYSLOG_BYTES_MAX:
                short = _truncated({**event, "truncated": "true"}, limit)
                line = _syslog_line(head, short, _truncated(retained, limit))
    return line


def _syslog_line(head: str, event: Mapping[str, str], detail: dict[str, Any]) -> bytes:
    fields = " ".join(
        f'{name}="{_escape_value(event[name])}"'
        for name in (*METADATA_FIELDS, *SUMMARY_FIELDS)
        if event[name]
    )
    names = (*SENDER_FIELDS, *SUMMARY_FIELDS, "truncated")
    summary = {name: event[name] for name in names if event.get(name)}
    text = msgspec.json.encode({"audit": summary, **detail}).decode()
    # The byte order mark declares the text as UTF-8.
    return f"{head} [{STRUCTURED_DATA_ID} {fields}] \ufeff{sanitize_line(text)}".encode()


def _truncated(value: Any, characters_max: int) -> Any:
    """Return a JSON value in which no string value is longer than `characters_max`."""
    if isinstance(value, dict):
        return {key: _truncated(each, characters_max) for key, each in value.items()}
    if isinstance(value, list):
        return [_truncated(each, characters_max) for each in value]
    return truncate(value, characters_max) if isinstance(value, str) else value


def as_cloudevent(pool: str, event: Mapping[str, str]) -> bytes:
    """Encode an event as a CloudEvent in JSON.

    The ID is the sequence number, the source is /vmpool/POOL, the type is vmpool.TYPE, and the
    subject is the event's first reference, if any. `data` contains the metadata, the summary and
    the event's detail. `sequence` (zero-padded) and `partitionkey` (the pool) are documented extensions of the
    standard.
    """
    subject = event["refs"].partition(" ")[0]
    cloud_event: dict[str, Any] = {
        "specversion": "1.0",
        "id": event["sequence"],
        "source": f"/vmpool/{pool}",
        "type": f"vmpool.{event['type']}",
        "time": event["time"],
        **({"subject": subject} if subject else {}),
        "sequence": event["sequence"].zfill(20),
        "partitionkey": pool,
        "datacontenttype": "application/json",
        "data": {
            **{name: event[name] for name in METADATA_FIELDS if name not in {"sequence", "refs"}},
            **{name: event[name] for name in SUMMARY_FIELDS},
            "event": msgspec.Raw(event["detail"].encode()),
        },
    }
    return msgspec.json.encode(cloud_event)


FORMATTERS: Final[Mapping[Format, Formatter]] = {
    Format.JSON: as_json,
    Format.SYSLOG: as_syslog,
    Format.CLOUDEVENTS: as_cloudevent,
}


def _escape_value(value: str) -> str:
    for special in ("\\", '"', "]"):
        value = value.replace(special, f"\\{special}")
    return sanitize_line(value)
