"""The pool's records of VM backups: schedules, running jobs and known restore points.

The backups themselves are outside the pool, in a separate target for each schedule. Only the target
is authoritative for what can be restored.
"""

from datetime import datetime, timedelta
from enum import StrEnum
from typing import Annotated, ClassVar, Final

from msgspec import Struct

from pool_master.core.schema.datamodel import NO_ENTRIES, runtime
from shared.backup.restore_points import RestorePoint, parse_restore_points
from shared.protocol.codec import EPOCH
from shared.schedules.time_zones import UTC_NAME
from shared.xenapi.enums import BackupCompression, BackupState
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
    """The user's settings of a backup schedule.

    Attributes:
        target: the location of the backups. No other schedule has the same target.
        time: the time of the first run (HH:MM in `time_zone`); empty for backups on demand only.
        every_hours: the interval between runs.
        days: the comma-separated weekdays on which the schedule runs; empty for every day.
        tags: selects VMs by tag.
        VMs: selects VMs by UUID. If `tags` and `VMs` are empty, all VMs are backed up.
        excluded_VMs: the UUIDs of VMs that are not backed up, even if they are selected.
        keep_hourly: for how many hours the last backup of the hour is retained. The other `keep_`
            fields do the same for days, weeks and months.
        verify: how many VMs are booted from their backups as a test in each run.
        compression: how new images are compressed. On S3, restic always compresses the data.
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
    compression: BackupCompression = BackupCompression.NONE
    days: str = ""
    excluded_VMs: str = ""

    @property
    def times(self) -> tuple[str, int, str, str]:
        """The settings that determine when the schedule runs."""
        return self.time, self.every_hours, self.days, self.time_zone

    @property
    def selection(self) -> tuple[str, str, str]:
        """The settings that determine which VMs the schedule covers."""
        return self.tags, self.VMs, self.excluded_VMs


class BackupScheduleState(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A backup schedule with the pool's state for it.

    Attributes:
        since: when the schedule got its times.
        due: when its backups were last due; initially when it was set.
        scanned_in: the term of the last leader whose machine has scanned the target for backups.
        store: the ID of the backup store at the target, which names the working snapshots; empty
            until a client or a scan has reported it.
        scrub_started: when its last scrub began.
        vms_changed_at: the sequence number at which a VM with backups was last deleted or has
            returned; 0 once a scan has told the store.
        pool_backup_at: when the last pool backup was stored at the target.
        recovery_key_id: the ID of that backup's recovery key; empty if there is no such backup.
    """

    settings: BackupSchedule
    since: datetime
    due: datetime
    scanned_in: int = -1
    store: str = ""
    scrub_started: datetime = EPOCH
    vms_changed_at: int = 0
    pool_backup_at: datetime = EPOCH
    recovery_key_id: str = ""


class BackupNeed(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A VM's need for the backups of one schedule (protection/backup/overdue.py).

    Attributes:
        since: when the schedule began to cover the VM. If the need is overdue, only a backup from
            this time or later meets it.
        target: the schedule's target; empty if the schedule runs only on demand.
        overdue_at: the deadline that the VM has missed, or EPOCH.
        is_uncovered: the VM has left the schedule, and no other one backs it up automatically.
    """

    since: datetime
    target: str = ""
    overdue_at: datetime = EPOCH
    is_uncovered: bool = False

    @property
    def is_overdue(self) -> bool:
        """Whether the VM has missed a deadline, and has had no backup since."""
        return self.overdue_at != EPOCH


class VmBackup(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """VM_backup: the backups that one schedule has of one VM, which may no longer exist."""

    ref: VmBackupRef
    uuid: Annotated[str, runtime("unique identifier; for the unnamed schedule, the UUID of the VM")]
    VM_uuid: Annotated[str, runtime("the UUID of the VM that was backed up")] = ""
    schedule: Annotated[
        str, runtime("the name of the schedule; empty for the unnamed schedule")
    ] = ""
    name_label: Annotated[str, runtime("the last known name of the VM")] = ""
    backups: Annotated[
        dict[str, BackupState],
        runtime("the creation time of each backup (UTC), with the result of its boot check"),
    ] = NO_ENTRIES
    details: Annotated[
        dict[str, dict[str, str]],
        runtime(
            "for each backup: sequence (higher for later backups), utc_offset_s, checksums, pinned,"
            " damage, unreadable, stored (bytes), quiescence, foreign (another pool or schedule"
            " owns it), deleting, excluded (the names of the disks whose data it omits), writer and"
            " owner (the IDs of other pools), devices (the numbers of its disks), diskless,"
            " lost_devices and lost (the numbers and names of the disks that the VM had lost), and"
            " may_be_outdated (an unreadable entry of the store may be a later backup); a"
            " missing key means 0, false, empty or unknown"
        ),
    ] = NO_ENTRIES
    scrubbed: Annotated[datetime, runtime("when the last scrub ended; 1970 for never")] = EPOCH
    scrub_due: Annotated[datetime, runtime("when the next scrub is due")] = EPOCH
    VM_destroyed: Annotated[
        bool, runtime("whether this pool has destroyed the VM, except after the loss of a disk")
    ] = False

    @property
    def points(self) -> list[RestorePoint]:
        """The restore points, oldest first."""
        return parse_restore_points(self.backups, self.details)

    @property
    def own_points(self) -> list[RestorePoint]:
        """The restore points without the foreign ones, which may be from another copy of the VM."""
        return [point for point in self.points if not point.foreign]


class BackupAction(StrEnum):
    """The kinds of backup job.

    LIST browses the files in a backup, and DOWNLOAD extracts them. CHECK tests a target that the
    schedule does not use yet. POOL backs up the pool's state. STAGE begins a restore in place.
    """

    RUN = "run"
    RESTORE = "restore"
    VERIFY = "verify"
    LIST = "list"
    DOWNLOAD = "download"
    PIN = "pin"
    UNPIN = "unpin"
    DELETE = "delete"
    SCRUB = "scrub"
    CHECK = "check"
    TAKE_OVER = "take_over"
    SCAN = "scan"
    POOL = "pool"
    STAGE = "stage"


class BackupJobRecord(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False, tag=True):
    """A backup job in progress, which the leader's machine runs.

    Attributes:
        schedule: the name of the schedule whose target the job uses.
        vms: the UUIDs of the VMs. For a scrub, these are the VMs that remain.
        restore_point: the name of the backup. A deletion has several names, separated by commas.
        new_name: the name of a restored VM.
        sr: the SR for the disks of a restored VM.
        path: the path at which files are listed or extracted. For a check, this is the target.
        force: restore the readable data of a damaged backup. A check accepts a read-only store.
        is_disconnected: the VIFs of a restored VM are disconnected.
        devices: the disks that are restored in place, or none for all.
        is_scheduled: the job deletes old backups first, and runs the boot checks at the end.
    """

    host: ClassVar[HostRef] = NULL_HOST
    task: TaskRef
    action: BackupAction
    schedule: str = ""
    vms: tuple[str, ...] = ()
    restore_point: str = ""
    new_name: str = ""
    sr: SrRef = NULL_SR
    network: NetworkRef = NULL_NETWORK
    path: str = ""
    force: bool = False
    is_disconnected: bool = False
    devices: tuple[str, ...] = ()
    is_scheduled: bool = False
    is_cancelling: bool = False
