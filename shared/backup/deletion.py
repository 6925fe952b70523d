"""Decides which restore points of a VM are deleted (I48).

The master's previews, the job worker and the command line all call `select_deletions`, for
retention and for a user's explicit request. A preview therefore agrees with the deletion.
"""

from collections.abc import Collection, Sequence
from datetime import datetime, timedelta
from typing import Final

from shared.backup.restore_points import RestorePoint
from shared.backup.retention import Retention
from shared.backup.selection import holders_of_lost_disks, rivals_of_newest

# A longer interval between two backups may be a clock jump, if it is also unusual for the VM.
JUMP_MIN: Final = timedelta(hours=25)
# A possible clock jump is accepted as real time when the backups after it span this long.
JUMP_GRACE_PERIOD: Final = timedelta(days=3)


class ChangeRefused(Exception):
    """A backup that the user has named may not be deleted, pinned or unpinned."""


def select_deletions(
    points: Sequence[RestorePoint],
    request: Retention | Collection[str],
    now: datetime,
    *,
    trusts_clock: bool = True,
) -> list[RestorePoint]:
    """Return the restore points to delete. A foreign or pinned one is never among them.

    Retention also keeps:

    - unreadable backups, and all that precede an unreadable backup
    - all backups, unless an intact one remains. A damaged backup does not displace an intact one.
    - the backups among which a restore would ask the user to choose, such as the last backup of a
      lost disk

    Args:
        points: All restore points of one VM in one target, oldest first.
        request: A retention policy, or the names of the backups that a user wants to delete.
        now: The current time.
        trusts_clock: False if nothing else detects clock jumps. Retention then also keeps the
            backups that it would keep if a recent, unusually long interval between two backups had
            been a jump.

    Raises:
        ChangeRefused: `request` names a foreign or pinned backup.
    """
    if isinstance(request, Retention):
        own = [point for point in points if not point.foreign]
        return _expired(own, request, now, trusts_clock=trusts_clock)
    named = [point for point in points if point.made in request]
    for point in named:
        assert_owned(point)
        if point.pinned:
            raise ChangeRefused(
                f"the backup {point.made} is pinned: run `vmpool backup unpin` first"
            )
    return named


def assert_owned(point: RestorePoint) -> None:
    """Raise ChangeRefused if another pool or schedule owns a backup."""
    if point.foreign:
        raise ChangeRefused(
            f"the backup {point.made} belongs to another pool or schedule; change it there, or run"
            " `vmpool backup take-over` first"
        )


def _expired(
    points: Sequence[RestorePoint], retention: Retention, now: datetime, *, trusts_clock: bool
) -> list[RestorePoint]:
    intact = [point for point in points if not point.damage]
    if not intact:
        return []
    retained = {point.made for point in points if point.pinned}
    for candidates in (points, intact):
        retained.update(x.made for x in rivals_of_newest(candidates))
        retained.update(x.made for x in holders_of_lost_disks(candidates))
        dates = [point.moment for point in candidates]
        for variant in (dates, dates if trusts_clock else _without_jump(dates)):
            retained.update(
                candidates[-1 - index].made
                for index in retention.retained_indexes(variant[::-1], now)
            )
    first = max((index + 1 for index, point in enumerate(points) if point.unreadable), default=0)
    return [point for point in points[first:] if point.made not in retained]


def _without_jump(dates: list[datetime]) -> list[datetime]:
    """Return the backup dates as they would be without the latest suspected clock jump.

    A negative or unusually long interval counts as a jump if it ended within JUMP_GRACE_PERIOD of
    the last date. The later dates are shifted so that this interval is zero. `dates` and the result
    are in order of creation.
    """
    for index in range(len(dates) - 1, 0, -1):
        if dates[-1] - dates[index] >= JUMP_GRACE_PERIOD:
            break
        interval = dates[index] - dates[index - 1]
        usual = dates[index - 1] - dates[index - 2] if index > 1 else timedelta()
        if interval < timedelta() or interval > max(JUMP_MIN, 2 * usual):
            return [*dates[:index], *(dates[index - 1] + (x - dates[index]) for x in dates[index:])]
    return dates
