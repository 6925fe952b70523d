"""Retention's choice among the restore points of a VM."""

from datetime import UTC, datetime, timedelta
from typing import Any, Final

from shared.backup.deletion import select_deletions
from shared.backup.restore_points import (
    RestorePoint,
    parse_restore_points,
)
from shared.backup.retention import Retention
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT

NOW: Final = datetime(2026, 12, 16, 2, tzinfo=UTC)
TWO_DAYS: Final = Retention(daily=2)


def point(day: int, **state: Any) -> RestorePoint:
    """A backup that is dated so many days after NOW."""
    return RestorePoint(made=f"{NOW + timedelta(days=day):{RESTORE_POINT_FORMAT}}", **state)


def deleted(points: list[RestorePoint], retention: Retention = TWO_DAYS, **how: Any) -> list[int]:
    now = NOW + timedelta(days=how.pop("today", 0))
    return [(x.moment - NOW).days for x in select_deletions(points, retention, now, **how)]


def test_a_pinned_backup_is_kept_in_addition_to_the_others() -> None:
    assert deleted([point(-3, pinned=True), point(-2), point(-1), point(0)]) == [-2]


def test_damaged_backups_do_not_displace_intact_ones_and_expire_like_others() -> None:
    damaged = [point(day, damage="truncated") for day in (-2, -1, 0)]
    assert deleted([point(-5), point(-4), point(-3), *damaged]) == [-5, -2]
    assert deleted(damaged) == []


def test_an_unreadable_backup_and_all_that_it_may_depend_on_are_kept() -> None:
    unreadable = point(-3, damage="empty", unreadable=True)
    assert deleted([point(-4), unreadable, point(-2), point(-1), point(0)]) == [-2]


def test_a_backup_dated_in_the_future_displaces_none_and_does_not_stay() -> None:
    assert deleted([point(-2), point(-1), point(0), point(30)]) == [-2]
    assert deleted([point(30), point(-1), point(0)]) == [30]


def test_without_a_trusted_clock_a_jump_deletes_nothing_until_it_has_lasted() -> None:
    week, before = Retention(daily=7), [point(day) for day in range(-6, 1)]
    assert deleted([*before, point(30)], week, today=30) == [-6]
    assert deleted([*before, point(30)], week, today=30, trusts_clock=False) == []
    assert deleted([*before, point(-9_000)], week, today=-9_000, trusts_clock=False) == []
    assert deleted([*before, point(1)], week, today=1, trusts_clock=False) == [-6]
    lasting = [*before, *map(point, range(30, 34))]
    assert deleted(lasting, week, today=33, trusts_clock=False) == [-6, -5, -4, -3]


def test_the_details_of_a_record_restore_the_order_and_the_states() -> None:
    points = [point(0), point(30, sequence=1, pinned=True), point(1, sequence=2, damage="true")]
    details = {x.made: x.details for x in points}
    assert parse_restore_points(sorted(details), details) == points


def test_backups_keep_their_months_when_the_schedule_moves_to_another_zone() -> None:
    """In Berlin, the first two backups would belong to the following months, and one would expire."""
    in_utc = [RestorePoint(made=f"2026-{day}T23-30-00Z") for day in ("01-31", "02-28", "03-15")]
    in_berlin = [
        RestorePoint(made=f"2026-03-31T{hour}-30-00Z", utc_offset_s=7_200) for hour in (21, 22)
    ]
    now = datetime(2026, 4, 2, tzinfo=UTC)
    assert select_deletions(in_utc, Retention(monthly=12), now) == []
    assert select_deletions([*in_utc, *in_berlin], Retention(monthly=12), now) == in_utc[-1:]
