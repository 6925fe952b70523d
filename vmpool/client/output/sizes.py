"""Parses and formats sizes, durations and points in time for the command line."""

import re
from datetime import UTC, date, datetime, timedelta
from typing import Final

from pool_master.core.schema.units import format_size
from shared.schedules.durations import parse_duration
from vmpool.client.errors import UsageError

__all__ = ["format_size", "format_span", "parse_capacity", "parse_size", "parse_time"]

_PREFIXES: Final = {prefix: power for power, prefix in enumerate("kmgtp", 1)}
_UNITS: Final = {
    **dict.fromkeys(("", "b", "byte", "bytes"), 1),
    **{x + end: 1024**power for x, power in _PREFIXES.items() for end in ("", "i", "ib")},
    **{x + "b": 1000**power for x, power in _PREFIXES.items()},
}
_SIZE: Final = re.compile(r"\s*+(\d{1,30}(?:\.\d{1,30})?|\.\d{1,30})\s*+([a-zA-Z]*)\s*")
# kbps and mbps are missing, because they mean bytes in tc and XenAPI, and bits elsewhere.
_BITS: Final = re.compile(r"(.*?)(?:(?i:bits?)|(?<=[MGT])bps)")
_DATE_AND_TIME: Final = re.compile(r"(\d{4})[-/](\d\d?)[-/](\d\d?)(?:[T ]\s*+(.+))?")


def parse_size(text: str) -> int:
    """Return the number of bytes in a size such as 96MiB, 1.5G, 1000MB or 1048576.

    K, M, G, T and Ki, Mi, Gi, Ti are binary units like KiB. KB, MB, GB and TB are decimal units.

    Raises:
        UsageError: The text is not a size, or the size is 2**63 or more.
    """
    match = _SIZE.fullmatch(text)
    if match is None or match[2].lower() not in _UNITS:
        raise UsageError(f"invalid size {text!r}: use a value such as 96MiB, 2GiB or 1073741824")
    whole, _, fraction = match[1].partition(".")
    amount: int = int(whole + fraction) * _UNITS[match[2].lower()] // 10 ** len(fraction)
    if amount >= 2**63:
        raise UsageError(f"the size {text!r} is too large")
    return amount


def parse_rate(text: str) -> int:
    """Return the bytes per second in a rate such as 10MiB, 10MB/s, 100Mbit or 1Gbps.

    Raises:
        UsageError: The text is not a rate, or could mean bits as well as bytes, as 100Mb does.
    """
    amount = text.strip().removesuffix("/s")
    bits = _BITS.fullmatch(amount)
    if not bits and amount.endswith(("b", "bps")):
        raise UsageError(
            f"{text!r} could mean bits or bytes: use a unit such as Mbit for bits, or MB or MiB "
            "for bytes"
        )
    try:
        return parse_size(f"{bits[1]}B") // 8 if bits else parse_size(amount.replace("Bps", "B"))
    except UsageError:
        raise UsageError(f"invalid rate {text!r}: use a value such as 10MiB or 100Mbit") from None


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
        return _parse_moment(text.strip()).astimezone(UTC)
    except (ValueError, OverflowError) as error:
        raise UsageError(
            f"invalid time {text!r}: use a value such as 2h, 15m, 2024-05-01 or "
            "2024-05-01T12:30:00+02:00"
        ) from error


def _parse_moment(text: str) -> datetime:
    """Parse ISO 8601, or a date that starts with the year, a typed time of day and a zone's name."""
    from shared.schedules.recurrence import parse_time_of_day, split_zone
    from shared.schedules.time_zones import load_zone

    moment, zone = split_zone(text)
    if found := _DATE_AND_TIME.fullmatch(moment):
        day = date(*map(int, found.groups()[:3]))
        parsed = datetime.combine(day, parse_time_of_day((found[4] or "00:00").replace(" ", "")))
    else:
        parsed = datetime.fromisoformat(moment)
    if zone and parsed.tzinfo:
        raise ValueError(text)
    return parsed.replace(tzinfo=load_zone(zone)) if zone else parsed


def parse_deadline(text: str, now: datetime) -> datetime:
    """Parse an ISO 8601 time or a duration after `now` (30m, 12h, 90d) into UTC.

    A time without a zone is in the local time zone.

    Raises:
        UsageError: The text has neither form.
    """
    moment = parse_time(text, now)
    return moment if parse_duration(text) is None else now + (now - moment)
