"""The calendar of backups, snapshots, starts and stops."""

from datetime import UTC, datetime, time, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shared.protocol.recurrence import EVERY_DAY, Recurrence, read_recurrence

YEARS = st.datetimes(datetime(2020, 1, 1), datetime(2040, 1, 1), timezones=st.just(UTC))  # noqa: DTZ001


@pytest.mark.parametrize(
    ("text", "days"),
    [
        ("07:30", EVERY_DAY),
        ("Mon-Fri 07:30", (0, 1, 2, 3, 4)),
        ("sunday,Wed 07:30", (2, 6)),
        ("Sat-Mon 07:30", (0, 5, 6)),
    ],
)
def test_people_write_days_and_a_time(text: str, days: tuple[int, ...]) -> None:
    assert read_recurrence(text) == Recurrence(time(7, 30), days=days)


@pytest.mark.parametrize("text", ["", "7", "24:00", "Mon", "Mo 07:00", "Mon- 07:00", "07:00+01:00"])
def test_all_else_is_refused(text: str) -> None:
    with pytest.raises(ValueError):  # noqa: PT011 - its text is shown to nobody
        read_recurrence(text)


@given(
    YEARS, st.times(), st.sampled_from([1, 6, 24]), st.sets(st.sampled_from(EVERY_DAY), min_size=1)
)
def test_no_time_lies_between_the_last_and_the_next(
    now: datetime, at: time, every_hours: int, days: set[int]
) -> None:
    times = Recurrence(at, every_hours, tuple(days))
    last, following = times.last(now), times.next(now)
    assert last <= now < following
    assert {last.weekday(), following.weekday()} <= days
    assert (last.minute, (last.hour - at.hour) % every_hours) == (at.minute, 0)
    assert times.last(following - timedelta(microseconds=1)) == times.last(last) == last
