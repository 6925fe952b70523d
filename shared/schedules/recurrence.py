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
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from functools import lru_cache
from operator import attrgetter
from typing import Final, NamedTuple

from shared.schedules.time_zones import UTC_NAME, load_zone, zone_or_utc

# In the order of `datetime.weekday`.
DAYS: Final = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday")
EVERY_DAY: Final = tuple(range(len(DAYS)))
HOURS_PER_DAY: Final = 24
_TEXT: Final = re.compile(
    r"(?:(?P<days>\S+) +)?(?P<at>\d\d:\d\d(:\d\d)?)(?: +(?P<zone>\S+))?", re.ASCII
)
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
    if (found := _TEXT.fullmatch(text)) is None:
        raise ValueError(text)
    days = parse_days(found["days"]) if found["days"] else EVERY_DAY
    zone = found["zone"] or UTC_NAME
    load_zone(zone)
    return Recurrence(parse_time_of_day(found["at"]), days=days, time_zone=zone)


def parse_time_of_day(text: str) -> time:
    """Parse an ISO 8601 time before 24:00, or raise ValueError."""
    if text.removeprefix("T").startswith("24"):  # Python 3.14 returns the beginning of the day.
        raise ValueError(text)
    return time.fromisoformat(text)


def split_zone(text: str) -> tuple[str, str]:
    """Split "Mon 07:00 Europe/Berlin" into the times and the zone, which is "" if there is none.

    The last of several words counts as the zone if it starts with a letter. Neither part is
    validated.
    """
    times, _, zone = text.rpartition(" ")
    return (times.rstrip(), zone) if times and zone[:1].isalpha() else (text, "")


def parse_days(text: str) -> tuple[int, ...]:
    """Parse a list such as Monday,Friday or Mon-Wed,Sat into sorted weekday numbers (Monday is 0).

    A range may wrap around the end of the week, as in Sat-Mon.

    Raises:
        ValueError: The text is not such a list.
    """
    days: list[int] = []
    for part in text.split(","):
        first, dash, last = part.partition("-")
        begin, end = _day(first), _day(last if dash else first)
        days += ((begin + n) % len(DAYS) for n in range((end - begin) % len(DAYS) + 1))
    return tuple(sorted({*days}))


def _day(name: str) -> int:
    for number, day in enumerate(DAYS):
        if name.strip().capitalize() in {day, day[:3]}:
            return number
    raise ValueError(name)
