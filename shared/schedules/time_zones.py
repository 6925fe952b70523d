"""Time zones by IANA name, and the formatters for every time that is shown to a user.

The pool's state stores only zone names and UTC moments. The zone database is consulted to decide
when a schedule is due and to format text, never to apply an event, so replaying the log does not
depend on the database of the machine (I4).
"""

import re
import struct
from datetime import UTC, datetime, timedelta, tzinfo
from functools import lru_cache
from typing import Final
from zoneinfo import ZoneInfo

UTC_NAME: Final = "UTC"
# Requiring capitals excludes "localtime", "posixrules" and "right/...", which differ by machine.
_NAME: Final = re.compile(r"[A-Z][\w+-]{0,30}(/[A-Z][\w+-]{0,30}){0,2}", re.ASCII)


class UnknownTimeZone(ValueError):
    """The zone database of this machine has no zone with the given name."""

    def __init__(self, name: str) -> None:
        super().__init__(
            f"{name!r} is not a known time zone; use an IANA name such as Europe/Berlin or UTC"
            " (`timedatectl list-timezones` lists them)"
        )
        self.name = name


def is_zone_name(text: str) -> bool:
    """Return whether the text has the form of an IANA name; the zone need not exist."""
    return _NAME.fullmatch(text) is not None


@lru_cache(maxsize=64)
def load_zone(name: str) -> tzinfo:
    """Return the zone with this IANA name. UTC is available without a zone database.

    Raises:
        UnknownTimeZone: the name is invalid, or its file is missing or damaged.
    """
    if name == UTC_NAME:
        return UTC
    if not is_zone_name(name):
        raise UnknownTimeZone(name)
    try:
        return ZoneInfo(name)
    except (KeyError, ValueError, OSError, ImportError, AssertionError, struct.error) as error:
        raise UnknownTimeZone(name) from error


def zone_error(name: str) -> str:
    """Return the reason why the name cannot be used as a time zone, or "" if it can."""
    try:
        load_zone(name)
    except UnknownTimeZone as error:
        return str(error)
    return ""


def zone_or_utc(name: str) -> tzinfo:
    """Return the zone with this name, or UTC if this machine does not know it.

    A stored name was validated by an earlier leader, whose zone database may have been newer.
    """
    try:
        return load_zone(name)
    except UnknownTimeZone:
        return UTC


def utc_offset_s(moment: datetime, zone: str) -> int:
    """Return the UTC offset that a zone has at a moment, in seconds; 0 for an unknown zone."""
    return int((moment.astimezone(zone_or_utc(zone)).utcoffset() or timedelta()).total_seconds())


def format_time(moment: datetime, zone: str = UTC_NAME, *, seconds: bool = False) -> str:
    """Format a moment with its date and zone, as in "2026-03-29 03:00 CEST".

    A zone that this machine does not know is replaced by UTC.
    """
    local = moment.astimezone(zone_or_utc(zone))
    clock = f"{local:%H:%M:%S}" if seconds else f"{local:%H:%M}"
    return f"{local:%Y-%m-%d} {clock} {_zone_label(local)}"


def format_date(moment: datetime) -> str:
    """Return a moment's date, converted to UTC, as in "2026-03-29 UTC"."""
    return f"{moment.astimezone(UTC):%Y-%m-%d} {UTC_NAME}"


def format_clock(moment: datetime) -> str:
    """Return a moment's time of day, converted to UTC, as in "01:00:00 UTC"."""
    return f"{moment.astimezone(UTC):%H:%M:%S} {UTC_NAME}"


def format_log_time(local: datetime) -> tuple[str, str]:
    """Return a heading with the moment's day and zone, and the time for a line below it.

    An example is ("Sunday 29 March 2026, times in CEST", "03:00:00.000"). `local` is not converted
    to another zone.
    """
    heading = f"{local:%A %d %B %Y}, times in {_zone_label(local)}"
    return heading, f"{local:%H:%M:%S}.{local.microsecond // 1000:03}"


def _zone_label(moment: datetime) -> str:
    """Return the abbreviation of a moment's zone, or its offset ("UTC+03") if it has none."""
    name = moment.tzname() or ""
    return f"UTC{name}" if name.startswith(("+", "-")) else name
