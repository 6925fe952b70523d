"""The calendar of backups, snapshots, starts and stops."""

from dataclasses import replace
from datetime import UTC, datetime, time, timedelta
from itertools import pairwise
from zoneinfo import available_timezones

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shared.schedules.recurrence import EVERY_DAY, Recurrence, parse_recurrence
from shared.schedules.time_zones import UnknownTimeZone, format_time, is_zone_name, load_zone

YEARS = st.datetimes(datetime(2020, 1, 1), datetime(2040, 1, 1), timezones=st.just(UTC))  # noqa: DTZ001
ZONES = sorted(filter(is_zone_name, available_timezones()))
# Shifts of 30 minutes and two hours, shifts at midnight, and negative daylight saving time.
UNUSUAL_ZONES = [
    *("Australia/Lord_Howe", "Antarctica/Troll", "America/Havana", "America/Santiago"),
    *("America/Nuuk", "Pacific/Chatham", "Africa/Casablanca", "Europe/Dublin"),
]
QUARTER, HOUR, DAY = timedelta(minutes=15), timedelta(hours=1), timedelta(days=1)


@pytest.mark.parametrize(
    ("text", "days"),
    [
        ("07:30", EVERY_DAY),
        ("Mon-Fri 07:30", (0, 1, 2, 3, 4)),
        ("sunday,Wed 07:30", (2, 6)),
        ("Sat-Mon 07:30", (0, 5, 6)),
    ],
)
def test_days_and_a_time_are_parsed(text: str, days: tuple[int, ...]) -> None:
    assert parse_recurrence(text) == Recurrence(time(7, 30), days=days)


@pytest.mark.parametrize("text", ["", "7", "24:00", "Mon", "T 07:00", "Mon- 07:00", "07:00+01:00"])
def test_an_invalid_recurrence_is_refused(text: str) -> None:
    with pytest.raises(ValueError):  # noqa: PT011 - its text is shown to nobody
        parse_recurrence(text)


@given(
    YEARS, st.times(), st.sampled_from([1, 6, 24]), st.sets(st.sampled_from(EVERY_DAY), min_size=1)
)
def test_nothing_is_due_between_the_last_and_the_next_occurrence(
    now: datetime, at: time, every_hours: int, days: set[int]
) -> None:
    times = Recurrence(at, every_hours, tuple(days))
    last, following = times.last(now), times.next(now)
    assert last <= now < following
    assert {last.weekday(), following.weekday()} <= days
    assert (last.minute, (last.hour - at.hour) % every_hours) == (at.minute, 0)
    assert times.last(following - timedelta(microseconds=1)) == times.last(last) == last


def due_moments(times: Recurrence, start: datetime, end: datetime) -> list[datetime]:
    """Return the due moments after `start` and up to `end`, checking `last` against `next`."""
    found, now = [], start
    while (now := times.next(now)) <= end:
        assert times.last(now) == now > times.last(now - timedelta(microseconds=1))
        found.append(now)
    return found


@pytest.mark.parametrize(
    ("text", "every_hours", "start", "expected"),
    [
        ("02:30 Europe/Berlin", 24, "2026-03-28", "28 02:30 CET, 29 03:00 CEST, 30 02:30 CEST"),
        ("02:30 Europe/Berlin", 24, "2026-10-24", "24 02:30 CEST, 25 02:30 CEST, 26 02:30 CET"),
        ("02:30 Europe/Berlin", 1, "2026-03-29", "29 01:30 CET, 29 03:30 CEST, 29 04:30 CEST"),
        ("02:30 Europe/Berlin", 1, "2026-10-25", "25 02:30 CEST, 25 02:30 CET, 25 03:30 CET"),
        ("02:30 Europe/Berlin", 2, "2026-03-29", "29 03:00 CEST, 29 04:30 CEST"),
        ("02:30 Europe/Berlin", 2, "2026-10-25", "25 02:30 CEST, 25 04:30 CET"),
        ("02:15 Australia/Lord_Howe", 24, "2026-10-03", "04 02:30 UTC+11, 05 02:15 UTC+11"),
        ("01:45 Australia/Lord_Howe", 24, "2026-04-04", "05 01:45 UTC+11, 06 01:45 UTC+1030"),
        ("Sun 00:00 America/Havana", 24, "2022-03-12", "13 01:00 CDT, 20 00:00 CDT"),
        ("Sat 23:30 America/Santiago", 24, "2022-04-02", "02 23:30 UTC-03, 09 23:30 UTC-04"),
        ("Fri 12:00 Pacific/Apia", 24, "2011-12-29", "31 00:00 UTC+14, 06 12:00 UTC+14"),
    ],
)
def test_skipped_and_repeated_times(text: str, every_hours: int, start: str, expected: str) -> None:
    times = replace(parse_recurrence(text), every_hours=every_hours)
    begin = datetime.fromisoformat(f"{start}T00:00Z")
    due = due_moments(times, begin, begin + timedelta(days=15))[: expected.count(",") + 1]
    assert ", ".join(format_time(x, times.time_zone)[len("2026-03-") :] for x in due) == expected


@st.composite
def offset_changes(draw: st.DrawFn) -> tuple[str, datetime]:
    """Draw any zone, and a moment within the hour before a change of its offset, if it has one."""
    name = draw(st.sampled_from(UNUSUAL_ZONES) | st.sampled_from(ZONES))
    zone, start = load_zone(name), draw(YEARS).replace(minute=0, second=0, microsecond=0)
    offset = start.astimezone(zone).utcoffset()
    for step, count in ((DAY, 366), (HOUR, 24)):
        moments = (start + number * step for number in range(count))
        start = next(
            (x for x in moments if (x + step).astimezone(zone).utcoffset() != offset), start
        )
    return name, start


@given(offset_changes(), st.integers(-3, 12), st.sampled_from([2, 3, 4, 6, 8, 12, 24]))
def test_each_time_of_each_day_is_due_exactly_once_in_any_zone(
    change: tuple[str, datetime], quarters: int, every_hours: int
) -> None:
    """The model watches a wall clock, and fires when that first reaches or passes a time."""
    name, moment = change
    zone, start = load_zone(name), moment - 2 * DAY
    at = (moment.astimezone(zone) + quarters * QUARTER).time()
    ticks = [start + number * QUARTER for number in range(4 * DAY // QUARTER + 1)]
    walls = [tick.astimezone(zone).replace(tzinfo=None) for tick in ticks]
    pending, expected = datetime.combine(walls[0].date() - DAY, at), []
    for tick, wall in zip(ticks, walls, strict=True):
        if wall >= pending and tick > start:
            expected.append(tick)
        while wall >= pending:
            pending += every_hours * HOUR
    due = due_moments(Recurrence(at, every_hours, time_zone=name), start, ticks[-1])
    assert due == expected
    assert len(due) >= 3 * DAY // (every_hours * HOUR)


@given(offset_changes(), st.integers(0, 59))
def test_an_hourly_schedule_never_pauses_or_runs_twice_in_any_zone(
    change: tuple[str, datetime], minute: int
) -> None:
    name, moment = change
    due = due_moments(Recurrence(time(5, minute), 1, time_zone=name), moment - DAY, moment + DAY)
    assert {x.astimezone(load_zone(name)).minute for x in due} == {minute}
    assert all(HOUR / 2 <= later - earlier <= 1.5 * HOUR for earlier, later in pairwise(due))


@pytest.mark.parametrize(
    "name", ["Europe/Berln", "Europe", "localtime", "../../etc/passwd", "CEST", "+01:00", "A" * 300]
)
def test_a_wrong_zone_name_is_refused_with_an_example(name: str) -> None:
    with pytest.raises(UnknownTimeZone, match="is not a known time zone; use an IANA name such as"):
        parse_recurrence(f"07:00 {name}")
