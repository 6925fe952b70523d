"""Parses the filters of `event.get_log` into a query of the log replica and keys of the index."""

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from difflib import get_close_matches
from typing import Any, Final

from pool_master.core.log.events import EVENT_TYPES
from pool_master.shell.audit.categories import Category, Outcome
from pool_master.shell.audit.index import MAIN_KEY, SEQUENCE_MAX
from pool_master.shell.log.event_descriptions import BOOKKEEPING_EVENTS, split_actor, truncate
from pool_master.shell.log.replica import AuditQuery
from shared.protocol.codec import datetime_to_us
from shared.xenapi.errors import InvalidValue

LIMIT_MAX: Final = 1_000
# The number of values in a filter that is a list.
LIST_VALUES_MAX: Final = 200
WAIT_S_MAX: Final = 60.0
FILTER_KEYS: Final = (
    "ref",
    "actor",
    "address",
    "since",
    "until",
    "type",
    "vm",
    "category",
    "outcome",
    "action",
    "initiator",
    "steps",
    "bookkeeping",
    "command_id",
    "after",
    "after_position",
    "before",
    "limit",
    "wait",
    "complete",
)

# Groups of keys for `AuditIndex.search`.
Keys = Sequence[Sequence[str]]


def parse_keys(filters: Mapping[str, str]) -> Keys:
    """Return the groups of audit index keys for the filters that need the index, except `vm`.

    Raises:
        InvalidValue: a value is unknown, or a list is too long.
    """
    keys = []
    for key, choices in (("action", None), ("outcome", Outcome), ("category", Category)):
        values = list(filter(None, filters.get(key, "").split(",")))
        if len(values) > LIST_VALUES_MAX:
            raise InvalidValue(key, f"{len(values)} values (at most {LIST_VALUES_MAX} are allowed)")
        for value in values:
            if choices is None:
                _parse_number({key: value}, key, 0, SEQUENCE_MAX)
            elif value not in list(choices):
                raise InvalidValue(key, f"{truncate(value)} (must be one of {', '.join(choices)})")
        keys += [[f"{key}/{value}" for value in values]] if values else []
    if user := filters.get("initiator", "").removeprefix("user:"):
        keys.append([f"initiator/user:{user}"])
    return [*keys, [MAIN_KEY]] if filters.get("steps") == "false" else keys


def _parse_type(name: str) -> str:
    """Return `name` if it is empty or an event type; else raise InvalidValue with similar types."""
    if not name or name in EVENT_TYPES:
        return name
    # The sentences say "deleted" where XenAPI and the event types say "destroy".
    wanted = truncate(name).lower().replace("deleted", "destroyed")
    types = {each.lower(): each for each in EVENT_TYPES}
    similar = [types[each] for each in get_close_matches(wanted, types, n=3)]
    hint = f"; did you mean {' or '.join(similar)}?" if similar else ""
    raise InvalidValue("type", f"{truncate(name)} (no such event type{hint})")


def parse_filters(filters: Mapping[str, str]) -> tuple[AuditQuery, float]:
    """Return the query for the filters of `event.get_log`, and the seconds to wait.

    Raises:
        InvalidValue: a key is unknown, or a time or number is invalid.
    """
    for key in filters:
        if key not in FILTER_KEYS:
            raise InvalidValue(key, f"unknown key; valid keys: {', '.join(FILTER_KEYS)}")
    if filters.get("complete") == "true" and "before" in filters:
        raise InvalidValue("before", "cannot be combined with `complete`, which reads forwards")
    query = AuditQuery(
        object_ref=filters.get("ref", ""),
        actor=split_actor(filters.get("actor", ""))[1],
        address=filters.get("address", ""),
        event_type=_parse_type(filters.get("type", "")),
        without_types=tuple(sorted(BOOKKEEPING_EVENTS))
        if filters.get("bookkeeping") == "false"
        else (),
        command_id=filters.get("command_id", ""),
        since_us=parse_time_us(filters, "since"),
        until_us=parse_time_us(filters, "until"),
        after_sequence=_parse_number(filters, "after", 0, SEQUENCE_MAX),
        before_sequence=_parse_number(filters, "before", 0, SEQUENCE_MAX),
        limit=_parse_number(filters, "limit", 100, LIMIT_MAX),
    )
    return query, float(_parse_number(filters, "wait", 0, int(WAIT_S_MAX)))


def parse_time_us(values: Mapping[str, str], key: str) -> int:
    """Return the ISO 8601 time under `key` in microseconds since 1970; 0 if absent or empty.

    A time without a zone is taken as UTC.

    Raises:
        InvalidValue: the text is not such a time.
    """
    text = values.get(key, "")
    if not text:
        return 0
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        raise InvalidValue(key, text) from None
    return datetime_to_us(moment if moment.tzinfo else moment.replace(tzinfo=UTC))


def _parse_number(values: Mapping[str, str], key: str, default: int, maximum: int) -> int:
    """Return the integer under `key`, or `default`; raise InvalidValue outside 0 to `maximum`."""
    text: Any = values.get(key, default)
    try:
        number = int(text)
    except ValueError:
        raise InvalidValue(key, text) from None
    if not 0 <= number <= maximum:
        raise InvalidValue(key, f"{text} (must be between 0 and {maximum})")
    return number
