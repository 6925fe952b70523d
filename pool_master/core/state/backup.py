"""Backups of VMs as the pool knows them: their schedules, what is being done, and what there is.

The backups themselves are outside of the pool, in a place of their own for each schedule, which alone says what can be
restored.
"""

from datetime import datetime, timedelta
from enum import StrEnum
from typing import Annotated, ClassVar, Final

from msgspec import Struct

from pool_master.core.schema.datamodel import NO_ENTRIES, runtime
from shared.protocol.codec import EPOCH
from shared.protocol.restore_points import RestorePoint, points_in
from shared.protocol.time_zones import UTC_NAME
from shared.xenapi.enums import BackupState
from shared.xenapi.refs import (
    NULL_HOST,
    NULL_NETWORK,
    NULL_SR,
    HostRef,
    NetworkRef,
    SrRef,
    TaskRef,
    VmBackupRef,
)

SCRUB_INTERVAL: Final = timedelta(days=21)


class BackupSchedule(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """When which VMs are backed up where. Without `time` only on demand; without `tags` and `VMs` (uuids) all.

    `time` is HH:MM in `time_zone`, from which on backups are made every `every_hours`. Of so many hours, days, weeks and
    months the last backup is kept. Each time a copy of `verify` VMs is booted. No other schedule has the same `target`.
    """

    target: str
    time: str = ""
    every_hours: int = 24
    tags: str = ""
    VMs: str = ""
    keep_hourly: int = 0
    keep_daily: int = 7
    keep_weekly: int = 4
    keep_monthly: int = 0
    verify: int = 1
    time_zone: str = UTC_NAME


class Scheduled(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A schedule that the pool has `since` then; `due` is when its backups were due last, or when it was set.

    `scanned_in` is the term of the last leader whose machine has looked which backups its target has. `store` is the
    identity of that target, which names the working snapshots; empty until the first scan.
    `scrub_begun` is when its last scrub began.
    """

    settings: BackupSchedule
    since: datetime
    due: datetime
    scanned_in: int = -1
    store: str = ""
    scrub_begun: datetime = EPOCH


class VmBackup(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """VM_backup: the backups of one VM, which may be gone, by one schedule."""

    ref: VmBackupRef
    uuid: Annotated[
        str, runtime("unique identifier: without the name of a schedule that of the VM")
    ]
    VM_uuid: Annotated[str, runtime("the uuid of the VM that was backed up")] = ""
    schedule: Annotated[str, runtime("the name of the schedule; empty for the one without")] = ""
    name_label: Annotated[str, runtime("the name that the VM had last")] = ""
    backups: Annotated[
        dict[str, BackupState],
        runtime("when each backup was made (UTC), and whether a copy of the VM has booted from it"),
    ] = NO_ENTRIES
    details: Annotated[
        dict[str, dict[str, str]],
        runtime(
            "for each backup: sequence (higher for later backups), utc_offset_s, checksums, pinned,"
            " damage and unreadable; a missing key means 0, false or empty"
        ),
    ] = NO_ENTRIES
    scrubbed: Annotated[datetime, runtime("when the last scrub ended; 1970 for never")] = EPOCH
    scrub_due: Annotated[datetime, runtime("when the next scrub is due")] = EPOCH

    @property
    def points(self) -> list[RestorePoint]:
        """The restore points, the oldest first."""
        return points_in(self.backups, self.details)


class BackupAction(StrEnum):
    """What can be done with backups."""

    RUN = "run"
    RESTORE = "restore"
    VERIFY = "verify"
    LIST = "list"
    TAKE = "take"
    PIN = "pin"
    UNPIN = "unpin"
    DELETE = "delete"
    SCRUB = "scrub"


class BackupWork(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False, tag=True):
    """What the machine whose master leads does with backups, from acceptance to its one end.

    `schedule` names the one whose target it is about, `vms` are uuids. A restored VM gets its disks in `sr`, and the name
    `new_name`; files are listed or taken at `path`. `is_scheduled`: old backups are deleted first, and copies booted at the
    end. `force`: the readable data of a damaged backup is restored.
    A deletion has several names in `made`, separated by commas. A scrub has the VMs in `vms` that are left.
    """

    host: ClassVar[HostRef] = NULL_HOST
    task: TaskRef
    action: BackupAction
    schedule: str = ""
    vms: tuple[str, ...] = ()
    made: str = ""
    new_name: str = ""
    sr: SrRef = NULL_SR
    network: NetworkRef = NULL_NETWORK
    path: str = ""
    force: bool = False
    is_scheduled: bool = False
    is_cancelling: bool = False
