"""Selects the restore point of a VM that a command uses (I48).

Every command and API method calls `select_restore_point`, with or without --from. The newest backup
is the default, unless the user may well want another one:

- It may be from another copy of the VM, such as a recovery test in another pool.
- It lacks a disk that the VM has lost, and that an earlier backup contains.
- An unreadable entry of a store may be a newer backup.

The function then names the candidates instead of choosing.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from shared.backup.restore_points import UNKNOWN_DEVICE, RestorePoint

CANDIDATES_LISTED_MAX: Final = 10


class NoRestorePoint(Exception):
    """No restore point has the requested time."""


class AmbiguousRestorePoint(Exception):
    """The user must name a restore point. `candidates` are the likely ones, oldest first."""

    def __init__(self, reason: str, candidates: Sequence[RestorePoint]) -> None:
        listed = "; ".join(map(_describe, candidates[::-1][:CANDIDATES_LISTED_MAX]))
        super().__init__(f"{reason}. The candidates are: {listed}. Choose a restore point")
        self.reason, self.candidates = reason, candidates


def select_restore_point(
    points: Sequence[RestorePoint],
    time_prefix: str = "",
    schedules: Iterable[Sequence[RestorePoint]] = (),
) -> RestorePoint:
    """Return the newest of a VM's restore points whose name starts with `time_prefix`.

    `points` must be sorted oldest first. A complete name is never ambiguous. If they are from several
    schedules, `schedules` has the sorted points of each.

    Raises:
        NoRestorePoint: No name has this prefix.
        AmbiguousRestorePoint: The newest match is from another copy of the VM, lacks a disk, or may
            be older than an unreadable entry.
    """
    matches = [point for point in points if point.made.startswith(time_prefix)]
    if not matches:
        latest = f". Its latest backup is {points[-1].made}" if points else ""
        raise NoRestorePoint(f"no backup from {time_prefix or 'any time'}{latest}")
    newest = matches[-1]
    if newest.made == time_prefix:
        return newest
    earlier = [point for point in points if point.order <= newest.order]
    rivals, holders = rivals_of_newest(matches), holders_of_lost_disks(earlier)
    if rivals:
        reason = f"the newest backup, {newest.made}, may be from another copy of the VM"
    elif newest.lost_devices:
        reason = f"the newest backup, {newest.made}, lacks disks that the VM had lost"
    elif holders:
        reason = f"the newest backup, {newest.made}, has no disks, unlike an earlier one"
    elif any(_may_hide_match(each, time_prefix) for each in (points, *schedules)):
        reason = (
            f"{newest.made} may not be the newest backup: the alert VM_BACKUP_ITEM_SKIPPED names an"
            " unreadable entry that may be newer"
        )
    else:
        return newest
    candidates = sorted({newest, *rivals, *holders}, key=lambda point: point.order)
    raise AmbiguousRestorePoint(reason, candidates)


def _may_hide_match(points: Sequence[RestorePoint], time_prefix: str) -> bool:
    matches = [point for point in points if point.made.startswith(time_prefix)]
    return bool(matches) and matches[-1].may_be_outdated


def rivals_of_newest(points: Sequence[RestorePoint]) -> list[RestorePoint]:
    """Return the last backup of each other copy of the VM that the newest backup does not succeed.

    A backup that this pool has made and owns succeeds all others. A backup of another pool succeeds
    only the backups that its pool has taken over from a third pool.
    """
    newest = points[-1]
    if not (newest.writer or newest.foreign):
        return []

    def is_rival(point: RestorePoint) -> bool:
        if newest.foreign and not point.foreign:
            return True
        is_succeeded = bool(point.writer) and point.owner == newest.writer
        return point.writer != newest.writer and not is_succeeded

    last = {(x.writer, x.foreign): x for x in points if not x.unreadable and is_rival(x)}
    return list(last.values())


def holders_of_lost_disks(points: Sequence[RestorePoint]) -> list[RestorePoint]:
    """Return the last backup of each disk that the newest backup lacks because the VM has lost it.

    Earlier versions did not record lost disks. A backup without any disk therefore counts as having
    lost all. If the last backup of a disk is damaged, the last intact one is returned too.
    """
    readable = [point for point in points if not point.unreadable]
    if not readable:
        return []
    newest, found = readable[-1], dict[str, RestorePoint]()
    for candidates in (readable, [point for point in readable if not point.damage]):
        with_disks = [point for point in candidates if not point.diskless]
        groups = [_holders_of(device, with_disks) for device in _split(newest.lost_devices)]
        for group in (*groups, with_disks if newest.diskless else []):
            found |= {point.made: point for point in group[-1:]}
    return list(found.values())


def _holders_of(device: str, points: Sequence[RestorePoint]) -> list[RestorePoint]:
    """Return the backups with the disk at `device`, or else those that most likely have it."""
    points = [point for point in points if device not in _split(point.lost_devices)]
    if known := [point for point in points if device in _split(point.devices)]:
        return known
    unknown = [point for point in points if {*_split(point.devices)} <= {UNKNOWN_DEVICE}]
    most = max((len(point.devices) for point in unknown), default=0)
    return [point for point in unknown if len(point.devices) == most]


def _split(devices: str) -> list[str]:
    return devices.split(",") if devices else []


def _describe(point: RestorePoint) -> str:
    facts = [f"made by pool {point.writer}" if point.writer else "made by this pool"]
    if point.foreign and not point.writer:
        facts = ["other owner"]
    if point.lost_devices or point.diskless:
        facts.append(f"lacks {point.lost}" if point.lost else "no disks")
    return f"{point.made} ({', '.join(facts + ['damaged'] * bool(point.damage))})"
