"""When something recurs: the one calendar of backups, snapshots, starts and stops. All times are in UTC."""

import re
from dataclasses import dataclass
from datetime import datetime, time, timedelta
from typing import Final

# In the order of `datetime.weekday`.
DAYS: Final = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday")
EVERY_DAY: Final = tuple(range(len(DAYS)))
_TEXT: Final = re.compile(r"(?:(?P<days>\S+) +)?(?P<at>\d\d:\d\d(:\d\d)?)", re.ASCII)


@dataclass(frozen=True, slots=True)
class Recurrence:
    """At a time of day and then `every_hours`, of which a day has a whole number; but only on these `days` of the week."""

    at: time
    every_hours: int = 24
    days: tuple[int, ...] = EVERY_DAY

    def __post_init__(self) -> None:
        """Check that there is such a time."""
        assert self.days, "it would never come"

    def last(self, now: datetime) -> datetime:
        """Return the last such time that is not after `now`."""
        today = datetime.combine(now.date(), self.at, now.tzinfo)
        found = today + (now - today) // self._period * self._period
        while found.weekday() not in self.days:
            found -= self._period
        return found

    def next(self, now: datetime) -> datetime:
        """Return the first such time after `now`."""
        found = self.last(now) + self._period
        while found.weekday() not in self.days:
            found += self._period
        return found

    @property
    def _period(self) -> timedelta:
        return timedelta(hours=self.every_hours)


def read_recurrence(text: str) -> Recurrence:
    """Return what people mean by 07:00, Mon-Fri 07:00 or Sat,Sun 22:30.

    Raises:
        ValueError: it is nothing of that kind.
    """
    if (found := _TEXT.fullmatch(text)) is None:
        raise ValueError(text)
    days = read_days(found["days"]) if found["days"] else EVERY_DAY
    return Recurrence(time.fromisoformat(found["at"]), days=days)


def read_days(text: str) -> tuple[int, ...]:
    """Return the days of the week in a list like Monday,Friday or Mon-Wed,Sat.

    Raises:
        ValueError: it is no such list.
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
