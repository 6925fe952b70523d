"""Calculates when schedules are due: backups, snapshots, starts, stops and daily summaries.

A schedule names wall-clock times in a time zone. When daylight saving time begins or ends, some
wall-clock times are skipped or repeated. The rules are those of Vixie cron:

- A skipped time is due at the moment of the change: 02:30 is due at 03:00.
- A repeated time is due only the first time.
- An hourly schedule is due whenever the clock shows its minute, so it keeps running once an hour.

These rules never reverse the order of two times of day. Results are UTC moments, so a controller
runs each occurrence once by comparing it with the last one that it has recorded.
"""

import re
from bisect import bisect_right
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from functools import lru_cache
from operator import attrgetter
from typing import Final, NamedTuple

from shared.schedules.time_zones import UTC_NAME, UnknownTimeZone, load_zone, zone_or_utc

# In the order of `datetime.weekday`.
DAYS: Final = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday")
EVERY_DAY: Final = tuple(range(len(DAYS)))
HOURS_PER_DAY: Final = 24
_CLOCK: Final = re.compile(
    r"(?P<hour>\d\d?)(?:[:.h](?P<minute>\d\d)(?::(?P<second>\d\d))?)?\s*(?:(?P<half>[ap])\.?m\.?)?",
    re.ASCII | re.IGNORECASE,
)
_DAYS_AND_TIME: Final = re.compile(r"(?P<days>\D*)(?P<at>\d.*)", re.ASCII)
_OFFSET: Final = re.compile(r"\d ([^\w\s]\S*)$")
_HALF_OF_DAY: Final = re.compile(r"[ap]\.?m\.?", re.IGNORECASE)
_DAY_RANGE: Final = re.compile(r" ?(?:[-–]|\.\.|\bto\b) ?", re.IGNORECASE)
_DAY_SETS: Final = {"weekday": "Mon-Fri", "weekend": "Sat,Sun", "daily": "Mon-Sun"}
_SECOND: Final = timedelta(seconds=1)


class Occurrence(NamedTuple):
    """The UTC `moment` at which a `wall_time` is due. Skipped wall times share one moment."""

    moment: datetime
    wall_time: datetime


@dataclass(frozen=True, slots=True)
class Recurrence:
    """A time of day in `time_zone`, repeated `every_hours` (a divisor of 24) on the given weekdays.

    If this machine does not know the zone, the times are calculated in UTC.
    """

    at: time
    every_hours: int = HOURS_PER_DAY
    days: tuple[int, ...] = EVERY_DAY
    time_zone: str = UTC_NAME

    def __post_init__(self) -> None:
        """Assert that at least one weekday is selected."""
        assert self.days, "a recurrence needs at least one weekday"

    def last(self, now: datetime) -> datetime:
        """Return the last due moment that is not after `now`, in UTC."""
        return self.last_occurrence(now).moment

    def next(self, now: datetime) -> datetime:
        """Return the first due moment after `now`, in UTC."""
        return self._neighbours(now)[1].moment

    def last_occurrence(self, now: datetime) -> Occurrence:
        """Return the last occurrence that is not after `now`."""
        return self._neighbours(now)[0]

    def _neighbours(self, now: datetime) -> tuple[Occurrence, Occurrence]:
        zone = zone_or_utc(self.time_zone)
        nearby = _occurrences_around(self, zone, now.astimezone(zone).date())
        index = bisect_right(nearby, now, key=attrgetter("moment"))
        assert index > 0, "the window begins before now"
        return nearby[index - 1], nearby[index]


@lru_cache(maxsize=256)
def _occurrences_around(times: Recurrence, zone: tzinfo, today: date) -> tuple[Occurrence, ...]:
    """Return the sorted occurrences of enough days to include one before and one after `today`."""
    reach = 2 if times.days == EVERY_DAY else len(DAYS) + 1
    days = (today + timedelta(days=offset) for offset in range(-reach, reach + 1))
    hours = range(times.at.hour % times.every_hours, HOURS_PER_DAY, times.every_hours)
    wall_times = (
        datetime.combine(day, times.at.replace(hour=hour))
        for day in days
        if day.weekday() in times.days
        for hour in hours
    )
    found = (
        Occurrence(moment, wall_time)
        for wall_time in wall_times
        for moment in _due_moments(wall_time, zone, is_hourly=times.every_hours == 1)
    )
    return tuple(sorted(found))


def _due_moments(wall_time: datetime, zone: tzinfo, *, is_hourly: bool) -> Iterator[datetime]:
    # PEP 495: fold 0 uses the UTC offset before a change, and fold 1 the offset after it.
    before_change, after_change = (
        wall_time.replace(tzinfo=zone, fold=fold).astimezone(UTC) for fold in (0, 1)
    )
    if before_change <= after_change:
        yield before_change
        if is_hourly and before_change < after_change:
            yield after_change
    elif not is_hourly:
        yield _offset_change(zone, after_change.replace(microsecond=0), before_change)


def _offset_change(zone: tzinfo, start: datetime, end: datetime) -> datetime:
    """Return the moment between `start` and `end` at which the zone's UTC offset changes."""
    offset = start.astimezone(zone).utcoffset()
    seconds = bisect_right(
        range((end - start) // _SECOND + 1),
        0,
        key=lambda second: (start + second * _SECOND).astimezone(zone).utcoffset() != offset,
    )
    return start + seconds * _SECOND


def parse_recurrence(text: str) -> Recurrence:
    """Parse a text such as "07:00", "Sat,Sun 22:30" or "Mon-Fri 07:00 Europe/Berlin".

    A text without a zone is in UTC.

    Raises:
        ValueError: the text has another form, or names an unknown zone (UnknownTimeZone).
    """
    times, zone = split_zone(text)
    if not zone and (offset := _OFFSET.search(times)):
        raise UnknownTimeZone(offset[1])
    days, at = _split_days(times)
    parsed = Recurrence(parse_clock(at), days=parse_days(days) if days else EVERY_DAY)
    load_zone(zone or UTC_NAME)
    return replace(parsed, time_zone=zone or UTC_NAME)


def normalize_recurrence(text: str) -> str:
    """Return "mon, tues 7pm" as "mon,Tue 19:00", which every version reads. Other text is unchanged."""
    times, zone = split_zone(text)
    try:
        days, at = _split_days(times)
        clock = parse_clock(at).isoformat("seconds" if at.count(":") == 2 else "minutes")
        return " ".join(filter(None, (days and _normalize_days(days), clock, zone)))
    except ValueError:
        return text


def _split_days(text: str) -> tuple[str, str]:
    if (found := _DAYS_AND_TIME.fullmatch(text.strip())) is None:
        raise ValueError(text)
    return found["days"].strip().removesuffix(" at"), found["at"]


def parse_clock(text: str) -> time:
    """Parse a time such as 07:00, 7:00:30, 7.30 or 7pm. Raise ValueError, also for a bare number."""
    found = _CLOCK.fullmatch(text.strip())
    if not found or not (1 <= int(found["hour"]) <= 12 if found["half"] else found["minute"]):
        raise ValueError(text)
    hour = int(found["hour"])
    if found["half"]:
        hour = hour % 12 + (12 if found["half"] in "pP" else 0)
    return time(hour, int(found["minute"] or 0), int(found["second"] or 0))


def parse_time_of_day(text: str) -> time:
    """Parse a time as `parse_clock` does, or an ISO 8601 time before 24:00, or raise ValueError."""
    with suppress(ValueError):
        return parse_clock(text)
    if text.removeprefix("T").startswith("24"):  # Python 3.14 returns the beginning of the day.
        raise ValueError(text)
    return time.fromisoformat(text)


def split_zone(text: str) -> tuple[str, str]:
    """Split "Mon 07:00 Europe/Berlin" into the times and the zone, which is "" if there is none.

    The last of several words counts as the zone if it starts with a letter, and is not AM or PM.
    Neither part is validated.
    """
    times, _, zone = text.strip().rpartition(" ")
    is_zone = times and zone[:1].isalpha() and not _HALF_OF_DAY.fullmatch(zone)
    return (times.rstrip(), zone) if is_zone else (text, "")


def parse_days(text: str) -> tuple[int, ...]:
    """Parse a list such as "Monday, Friday", "Mon-Wed Sat" or "weekdays" into sorted numbers.

    Monday is 0. A range may wrap around the end of the week, as in Sat-Mon.

    Raises:
        ValueError: The text is not such a list.
    """
    days: list[int] = []
    for part in _normalize_days(text).split(","):
        first, dash, last = part.partition("-")
        begin, end = _day(first), _day(last if dash else first)
        days += ((begin + n) % len(DAYS) for n in range((end - begin) % len(DAYS) + 1))
    return tuple(sorted({*days}))


def _normalize_days(text: str) -> str:
    """Return a list with commas and hyphens, and names that are complete or have three letters."""

    def name(word: str) -> str:
        day = DAYS[_day(word)]
        return word if word.capitalize() in {day, day[:3]} else day[:3]

    parts = re.findall(r"[^,; ]+", _DAY_RANGE.sub("-", " ".join(text.split())))
    return ",".join(
        _DAY_SETS.get(part.lower().removesuffix("s")) or "-".join(map(name, part.split("-")))
        for part in parts
    )


def _day(name: str) -> int:
    start = name.capitalize().removesuffix(".")
    for number, day in enumerate(DAYS):
        if len(start) > 1 and f"{day}s".startswith(start):
            return number
    raise ValueError(name)
