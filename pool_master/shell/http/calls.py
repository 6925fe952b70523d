"""The types that the transports and the API exchange: calls and their results.

XML-RPC and JSON-RPC both produce a `Call`, and encode a `Success` or a `Failure`. The value in a
`Success` must not be modified afterwards, because a large value is encoded in slices.
"""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Final

# The values that a client may send. Integers may arrive as strings, and dates are in UTC.
# None stands for an ambiguous XML-RPC date.
type JsonLike = str | int | float | bool | datetime | list[JsonLike] | dict[str, JsonLike] | None

# The values that the server may return. None stands for void, and is allowed only as the whole
# value. Keys are strings or integers.
type WireValue = (
    str | bool | int | float | datetime | Sequence[WireValue] | Mapping[Any, WireValue] | None
)

INT64_MIN: Final = -(2**63)
INT64_MAX: Final = 2**63 - 1
IDEMPOTENCY_KEY_HEADER: Final = "Idempotency-Key"
# Deeper than any XenAPI type; limits recursion on hostile input.
NESTING_MAX: Final = 32
# These calls only wait, so they can be cancelled when their client disconnects.
LONG_POLL_METHODS: Final = ("event.from", "event_from", "event.next", "event_next")


class WireInt(int):
    """An integer that XML-RPC encodes as a number, not as a string; used for `valid_ref_counts`."""

    __slots__ = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Call:
    """An API call: the method and its positional parameters, including the session.

    Attributes:
        command_id: set by the master itself when it must know in advance which references the call
            will create; otherwise "".
        key: the idempotency key with which the client can safely retry the call, or "".
        resources: if set, the result may be `Streamed`, and is valid until the transport closes
            this stack.
    """

    method: str
    # Contains passwords and session references, which must not appear in logs or tracebacks.
    parameters: list[JsonLike] = field(repr=False)
    command_id: str = ""
    key: str = ""
    resources: ExitStack | None = field(default=None, repr=False, compare=False)


@dataclass(frozen=True, slots=True)
class Success:
    """The call has succeeded; `value` is its result."""

    value: WireValue


@dataclass(frozen=True, slots=True)
class Failure:
    """The call has failed; `description` is a XenAPI error code and its parameters."""

    description: list[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class Health:
    """A master's status for health checks.

    `masters` has the addresses of all masters, and `details` further fields for GET /health.
    """

    is_leader: bool
    masters: Sequence[str] = ()
    details: dict[str, JsonLike] = field(default_factory=dict)


class WireError(Exception):
    """The request is not a valid call. The error message is shown to the client."""


def format_datetime(moment: datetime) -> str:
    """Format a date for XenAPI, such as 20240420T12:00:00Z. A naive date is taken as UTC."""
    if moment.tzinfo is not None and moment.tzinfo is not UTC:
        moment = moment.astimezone(UTC)
    return (
        f"{moment.year:04}{moment.month:02}{moment.day:02}"
        f"T{moment.hour:02}:{moment.minute:02}:{moment.second:02}Z"
    )


def parse_datetime(text: str) -> datetime:
    """Parse an ISO 8601 date in basic or extended format, and return it in UTC.

    A date without a time zone is taken as UTC.

    Raises:
        WireError: the text is not a date.
    """
    try:
        moment = datetime.fromisoformat(text.strip())
        return moment.replace(tzinfo=UTC) if moment.tzinfo is None else moment.astimezone(UTC)
    except (ValueError, OverflowError) as error:
        raise WireError(f"{text[:40]!r} is not a date") from error
