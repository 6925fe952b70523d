"""The restore points of one VM: their order and their state, as one pool sees them.

In a VM_backup record, `backups` names the restore points and `details` holds the other fields as
strings.
"""

from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta, timezone
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta, Struct

from shared.xenapi.enums import Quiescence
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT

SEQUENCE_MAX: Final = 10**15
DAMAGE_CHARACTERS_MAX: Final = 200
EXCLUDED_CHARACTERS_MAX: Final = 100
DETAIL_CHARACTERS_MAX: Final = 1_000
# Stands for a disk whose device number is not listed, as in the backups of 0.3.0 on S3.
UNKNOWN_DEVICE: Final = "?"
# A backup that is dated later than the current time plus this tolerance was made under a wrong
# clock.
CLOCK_TOLERANCE: Final = timedelta(hours=1)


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
        writer: The ID of the pool that made it; empty for this pool, or if that is unknown.
        owner: The ID of the pool that owns it; empty for this pool, or if that is unknown.
        devices: The comma-separated device numbers of the disks whose data it contains.
        diskless: Whether the VM had no disk at all.
        lost_devices: The comma-separated device numbers of the disks that the VM had lost.
        lost: The names of those disks, for display.
        may_be_outdated: Whether an entry that its store's listing has skipped may be a later backup.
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
    writer: Annotated[str, Meta(max_length=DETAIL_CHARACTERS_MAX)] = ""
    owner: Annotated[str, Meta(max_length=DETAIL_CHARACTERS_MAX)] = ""
    devices: Annotated[str, Meta(max_length=DETAIL_CHARACTERS_MAX)] = ""
    diskless: bool = False
    lost_devices: Annotated[str, Meta(max_length=DETAIL_CHARACTERS_MAX)] = ""
    lost: Annotated[str, Meta(max_length=EXCLUDED_CHARACTERS_MAX)] = ""
    may_be_outdated: bool = False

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


def last_usable(points: Sequence[RestorePoint], now: datetime) -> RestorePoint | None:
    """Return the newest intact restore point that is not dated in the future, or None.

    Only such a restore point is evidence of a recent backup. `points` must be sorted oldest first.
    A date up to CLOCK_TOLERANCE after `now` is accepted.
    """
    horizon = f"{now + CLOCK_TOLERANCE:{RESTORE_POINT_FORMAT}}"
    return next((x for x in reversed(points) if not x.damage and x.made <= horizon), None)
