"""Retention rules for backups and replicas: keep the last N, plus hourly to monthly ones."""

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from operator import itemgetter


@dataclass(frozen=True, slots=True, kw_only=True)
class Retention:
    """A grandfather-father-son retention policy.

    It retains the `last` newest entries, and the newest entry of each of the most recent `hourly`
    hours, `daily` days, `weekly` ISO weeks and `monthly` months that have one. Entries never expire
    by age alone.

    Each timestamp belongs to the day, week and month of its own UTC offset. A backup records the
    offset at its creation, so changing a schedule's time zone never regroups existing backups.
    """

    hourly: int = 0
    daily: int = 0
    weekly: int = 0
    monthly: int = 0
    last: int = 1

    def retained_times(self, moments: Iterable[datetime]) -> list[datetime]:
        """Return the timestamps to retain, newest first. The newest is always retained."""
        newest_first = sorted({*moments}, reverse=True)
        return [newest_first[number] for number in self.retained_indexes(newest_first)]

    def retained_indexes(
        self, newest_first: Sequence[datetime], now: datetime | None = None
    ) -> list[int]:
        """Return the sorted indexes of the entries to keep.

        `newest_first` has the entries' dates in reverse order of creation. The first entry is
        always kept, even if `last` is 0.

        An entry that was dated by a wrong clock falls into a period of its own, and would displace
        a correctly dated entry. If `now` is given, the rules are therefore applied a second time,
        without the entries that are dated after `now` or out of order, and both results are kept.
        """
        dated = list(enumerate(newest_first))
        plausible = _longest_ordered([x for x in dated if x[1] <= now]) if now else []
        return sorted(self._select(dated) | self._select(plausible))

    def _select(self, dated: Sequence[tuple[int, datetime]]) -> set[int]:
        retained = {index for index, _ in dated[: max(1, self.last)]}
        for count, period in (
            (self.hourly, _hour),
            (self.daily, _day),
            (self.weekly, _week),
            (self.monthly, _month),
        ):
            newest_by_period: dict[Sequence[int], int] = {}
            for index, moment in dated:
                newest_by_period.setdefault(period(moment), index)
            retained.update(list(newest_by_period.values())[:count])
        return retained


def retention_of(schedule: Mapping[str, str]) -> Retention:
    """Return the retention in the settings of a backup schedule, as the API returns them."""
    periods = ("hourly", "daily", "weekly", "monthly")
    return Retention(**{name: int(schedule[f"keep_{name}"]) for name in periods})


def _longest_ordered(dated: Sequence[tuple[int, datetime]]) -> list[tuple[int, datetime]]:
    """Return the longest subsequence whose dates do not increase (patience sorting)."""
    ends: list[tuple[int, datetime]] = []
    older: dict[int, tuple[int, datetime] | None] = {}
    for entry in reversed(dated):
        length = bisect_right(ends, entry[1], key=itemgetter(1))
        older[entry[0]] = ends[length - 1] if length else None
        ends[length : length + 1] = [entry]
    found = ends[-1:]
    while found and (previous := older[found[-1][0]]):
        found.append(previous)
    return found


def _hour(moment: datetime) -> Sequence[int]:
    # The offset distinguishes the two hours with the same number when daylight saving time ends.
    return (*_day(moment), moment.hour, int((moment.utcoffset() or timedelta()).total_seconds()))


def _day(moment: datetime) -> Sequence[int]:
    return (moment.year, moment.month, moment.day)


def _week(moment: datetime) -> Sequence[int]:
    return moment.isocalendar()[:2]


def _month(moment: datetime) -> Sequence[int]:
    return (moment.year, moment.month)
