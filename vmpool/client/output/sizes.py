"""Parses and formats sizes, durations and points in time for the command line."""

import re
from datetime import UTC, datetime, timedelta
from typing import Final

from pool_master.core.schema.units import format_size
from shared.schedules.durations import parse_duration
from vmpool.client.errors import UsageError

__all__ = ["format_size", "format_span", "parse_capacity", "parse_size", "parse_time"]

_UNITS: Final = {
    "": 1,
    "b": 1,
    "k": 2**10,
    "m": 2**20,
    "g": 2**30,
    "t": 2**40,
    "kib": 2**10,
    "mib": 2**20,
    "gib": 2**30,
    "tib": 2**40,
    "pib": 2**50,
    "kb": 10**3,
    "mb": 10**6,
    "gb": 10**9,
    "tb": 10**12,
}
_SIZE: Final = re.compile(r"\s*(\d+(?:\.\d+)?)\s*([a-zA-Z]*)\s*")


def parse_size(text: str) -> int:
    """Return the number of bytes in a size such as 96MiB, 1.5G, 1000MB or 1048576.

    K, M, G and T are binary units like KiB. KB, MB, GB and TB are decimal units.

    Raises:
        UsageError: The text is not a size, or the size is 2**63 or more.
    """
    match = _SIZE.fullmatch(text)
    if match is None or match[2].lower() not in _UNITS:
        raise UsageError(f"invalid size {text!r}: use a value such as 96MiB, 2GiB or 1073741824")
    number, unit = float(match[1]), _UNITS[match[2].lower()]
    amount = int(match[1]) * unit if match[1].isdecimal() else round(number * unit)
    if amount >= 2**63:
        raise UsageError(f"the size {text!r} is too large")
    return amount


def parse_capacity(text: str) -> int:
    """Parse a size of a guest's memory or disk, as `parse_size` does, and return it in bytes.

    Raises:
        UsageError: The size is invalid, or is below 1 MiB, which suggests a missing unit.
    """
    amount = parse_size(text)
    if amount < 2**20:
        raise UsageError(f"{text!r} is only {amount} bytes: add a unit, as in 96MiB or 2GiB")
    return amount


def format_span(seconds: float) -> str:
    """Return a rounded duration such as "3 s", "12 min", "5 h" or "2 d"."""
    for unit, size in (("d", 86_400), ("h", 3_600), ("min", 60)):
        if seconds >= size * 2:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s"


def parse_time(text: str, now: datetime) -> datetime:
    """Parse an ISO 8601 time or a duration before `now` (90s, 15m, 2h, 1d, 1w) into UTC.

    A time without a zone is in the local time zone.

    Raises:
        UsageError: The text has neither form.
    """
    try:
        if (seconds := parse_duration(text)) is not None:
            return now - timedelta(seconds=seconds)
        return datetime.fromisoformat(text.strip()).astimezone(UTC)
    except (ValueError, OverflowError) as error:
        raise UsageError(
            f"invalid time {text!r}: use a value such as 2h, 15m, 2024-05-01 or "
            "2024-05-01T12:30:00+02:00"
        ) from error


def parse_deadline(text: str, now: datetime) -> datetime:
    """Parse an ISO 8601 time or a duration after `now` (30m, 12h, 90d) into UTC.

    A time without a zone is in the local time zone.

    Raises:
        UsageError: The text has neither form.
    """
    moment = parse_time(text, now)
    return moment if parse_duration(text) is None else now + (now - moment)
