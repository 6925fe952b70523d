"""The retention policy."""

from datetime import UTC, datetime, timedelta

from shared.backup.retention import Retention

# A Sunday, the last day of its ISO week.
NOW = datetime(2026, 12, 20, 2, tzinfo=UTC)
NIGHTS = [NOW - timedelta(days=days) for days in range(100)]


def days_kept(retention: Retention, moments: list[datetime]) -> list[int]:
    return [(NOW - moment).days for moment in retention.retained_times(moments)]


def test_the_last_of_each_day_week_and_month_is_kept() -> None:
    assert days_kept(Retention(daily=7), NIGHTS) == [0, 1, 2, 3, 4, 5, 6]
    assert days_kept(Retention(daily=2, weekly=4), NIGHTS) == [0, 1, 7, 14, 21]
    assert days_kept(Retention(monthly=3), NIGHTS) == [0, 20, 50]
    hours = [NOW - timedelta(hours=hours) for hours in range(48)]
    assert Retention(daily=2).retained_times(hours) == [NOW, NOW - timedelta(hours=3)]


def test_days_without_a_backup_do_not_count() -> None:
    old = [night for night in NIGHTS if (NOW - night).days >= 60]
    assert days_kept(Retention(daily=2), old) == [60, 61]


def test_the_last_backup_is_never_deleted() -> None:
    assert Retention().retained_times(NIGHTS) == [NOW]
    assert Retention(last=0).retained_times(NIGHTS) == [NOW]
    assert Retention(daily=3).retained_times([]) == []


def test_creation_order_counts_even_after_a_clock_was_ahead() -> None:
    ahead = [NOW + timedelta(days=365 - day) for day in range(3)]
    assert Retention(last=2, daily=4).retained_indexes([*NIGHTS[:2], *ahead, *NIGHTS[2:]]) == [
        0,
        1,
        2,
        3,
    ]


def test_a_wrongly_dated_backup_displaces_no_other() -> None:
    now = datetime(2026, 3, 10, 12, tzinfo=UTC)
    days = [now - timedelta(days=age) for age in range(5)]
    retention = Retention(daily=3)

    for wrong in (now + timedelta(days=30), now - timedelta(days=3000)):
        assert retention.retained_indexes([wrong, *days], now) == [0, 1, 2, 3]
        assert retention.retained_indexes([days[0], wrong, *days[1:]], now) == [0, 1, 2, 3]
        assert retention.retained_indexes([wrong, now, *days], now) == [0, 1, 3, 4]
        assert retention.retained_indexes([*days[:3], wrong, *days[3:]], now) == [0, 1, 2]


def test_days_and_hours_are_counted_in_the_offset_of_each_moment() -> None:
    times = ("25T02:30+01:00", "25T02:30+02:00", "25T00:30+02:00", "24T23:30+02:00")
    moments = [datetime.fromisoformat(f"2026-10-{each}") for each in times]
    assert Retention(daily=2).retained_indexes(moments) == [0, 3]
    assert Retention(hourly=2).retained_indexes(moments) == [0, 1]


def test_the_same_period_of_another_year_counts_separately() -> None:
    years = [datetime(year, 1, 15, tzinfo=UTC) for year in (2026, 2025)]
    for period in ("hourly", "daily", "weekly", "monthly"):
        assert Retention(**{period: 2}).retained_times(years) == years
