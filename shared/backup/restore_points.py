"""The restore points of one VM: their order, their state, and which of them retention deletes.

The master, the worker and the command line all use these functions, so a preview of a retention
change agrees with the prune. In a VM_backup record, `backups` names the restore points and
`details` holds the other fields as strings.
"""

from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta, timezone
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta, Struct

from shared.backup.retention import Retention
from shared.xenapi.enums import Quiescence
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT

SEQUENCE_MAX: Final = 10**15
DAMAGE_CHARACTERS_MAX: Final = 200
EXCLUDED_CHARACTERS_MAX: Final = 100
# A backup that is dated later than the current time plus this tolerance was made under a wrong
# clock.
CLOCK_TOLERANCE: Final = timedelta(hours=1)
# A longer interval between two backups may be a clock jump, if it is also unusual for the VM.
JUMP_MIN: Final = timedelta(hours=25)
# A possible clock jump is accepted as real time when the backups after it span this long.
JUMP_GRACE_PERIOD: Final = timedelta(days=3)


class RestorePoint(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One backup of a VM.

    Attributes:
        made: Its name, which is the time in UTC according to the clock that made it.
        sequence: Higher for each later backup of the VM, across schedules. 0 for backups of earlier
            builds.
        utc_offset_s: The offset of the time zone in which retention counts its day.
        damage: Why it cannot be restored; empty if no damage is known.
        unreadable: Whether its description is unreadable, so that its dependencies are unknown.
        stored: The bytes that its own images occupy in the target; 0 if unknown.
        quiescence: Whether the guest's file systems were quiesced, or why not.
        foreign: Whether another pool or schedule owns it, so that this schedule only reads it.
        deleting: Whether the pool has begun to delete it, so that its absence raises no alert.
        excluded: The names of the disks whose data it omits, for display; empty if it has all.
    """

    made: str
    sequence: Annotated[int, Meta(ge=0, le=SEQUENCE_MAX)] = 0
    utc_offset_s: Annotated[int, Meta(gt=-86_400, lt=86_400)] = 0
    checksums: bool = False
    pinned: bool = False
    damage: Annotated[str, Meta(max_length=DAMAGE_CHARACTERS_MAX)] = ""
    unreadable: bool = False
    stored: Annotated[int, Meta(ge=0)] = 0
    quiescence: Quiescence = Quiescence.UNKNOWN
    foreign: bool = False
    deleting: bool = False
    excluded: Annotated[str, Meta(max_length=EXCLUDED_CHARACTERS_MAX)] = ""

    @property
    def moment(self) -> datetime:
        """The creation time, with the UTC offset that was recorded for the backup.

        It is in UTC if applying that offset would overflow.
        """
        utc = datetime.strptime(self.made, RESTORE_POINT_FORMAT).replace(tzinfo=UTC)
        try:
            return utc.astimezone(timezone(timedelta(seconds=self.utc_offset_s)))
        except OverflowError:
            return utc

    @property
    def order(self) -> tuple[int, str]:
        """The key that sorts restore points in order of creation."""
        return self.sequence, self.made

    @property
    def details(self) -> dict[str, str]:
        """The restore point's entry in VM_backup.details.

        The name (`made`) and fields with default values are omitted.
        """
        fields = msgspec.to_builtins(self).items()
        return {key: "true" if x is True else str(x) for key, x in fields if key != "made"}


def parse_restore_points(
    names: Iterable[str], details: Mapping[str, Mapping[str, str]]
) -> list[RestorePoint]:
    """Return a `RestorePoint` for each name (a backup's timestamp), the oldest first.

    `details` has the other fields of each restore point by name, as in VM_backup.details. Missing
    fields get their defaults.

    Raises:
        msgspec.ValidationError: A detail has an invalid value.
    """
    fields = ({**details.get(made, {}), "made": made} for made in names)
    points = (msgspec.convert(each, RestorePoint, strict=False) for each in fields)
    return sorted(points, key=lambda point: point.order)


def restore_points_of(record: Mapping[str, Any]) -> list[RestorePoint]:
    """Return the restore points in a VM_backup record, oldest first."""
    return parse_restore_points(record["backups"], record["details"])


def describe_ambiguous_newest(points: Sequence[RestorePoint]) -> str:
    """Return why the user must choose one of a VM's restore points, or "" if the newest will do.

    A foreign backup that is newer than an own one is from another copy of the VM.
    """
    own = max((x for x in points if not x.foreign), key=lambda x: x.order, default=None)
    newest = max(points, key=lambda x: x.order, default=None)
    if own is None or newest is None or own.order == newest.order:
        return ""
    return (
        f"the newest backup, {newest.made}, belongs to another pool or schedule, and the newest own"
        f" one is {own.made}; choose a restore point"
    )


def last_usable(points: Sequence[RestorePoint], now: datetime) -> RestorePoint | None:
    """Return the newest intact restore point that is not dated in the future, or None.

    Only such a restore point is evidence of a recent backup. `points` must be sorted oldest first.
    A date up to CLOCK_TOLERANCE after `now` is accepted.
    """
    horizon = f"{now + CLOCK_TOLERANCE:{RESTORE_POINT_FORMAT}}"
    return next((x for x in reversed(points) if not x.damage and x.made <= horizon), None)


def expired_restore_points(
    points: Sequence[RestorePoint],
    retention: Retention,
    now: datetime,
    *,
    trusts_clock: bool = True,
) -> list[RestorePoint]:
    """Return the restore points that retention deletes.

    Retention keeps pinned backups, unreadable backups and all that precede an unreadable backup. A
    damaged backup does not displace an intact one, and nothing is deleted unless an intact one
    remains. Foreign backups are neither deleted nor counted.

    Args:
        points: All restore points of one VM in one target, oldest first.
        retention: The retention policy.
        now: The current time.
        trusts_clock: False if nothing else detects clock jumps. Retention then also keeps the
            backups that it would keep if a recent, unusually long interval between two backups had
            been a jump.
    """
    points = [point for point in points if not point.foreign]
    intact = [point for point in points if not point.damage]
    if not intact:
        return []
    retained = {point.made for point in points if point.pinned}
    for candidates in (points, intact):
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
