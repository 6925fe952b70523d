"""Events about VM backups. The rules in events.py apply."""

from datetime import datetime

from pool_master.core.schema.datamodel import NO_ENTRIES
from pool_master.core.schema.event import Event
from pool_master.core.state.protection.backup import BackupAction, BackupNeed, BackupSchedule
from shared.protocol.codec import EPOCH
from shared.xenapi.enums import BackupState
from shared.xenapi.refs import (
    NULL_HOST,
    NULL_NETWORK,
    NULL_SR,
    HostRef,
    NetworkRef,
    SrRef,
    TaskRef,
    VmRef,
)


class BackupScheduleSet(Event, frozen=True, kw_only=True):
    """The backup schedule `name` was created or replaced, or deleted if `schedule` is None."""

    name: str = ""
    schedule: BackupSchedule | None = None


class BackupTargetMoved(Event, frozen=True, kw_only=True):
    """The store of the backup schedule `name` has moved to `target`, with all its backups."""

    name: str = ""
    target: str


class VmBackupNeedsChanged(Event, frozen=True, kw_only=True):
    """The VM needs the backups of these schedules, by name. Each entry shows if they are overdue."""

    vm: VmRef
    needs: dict[str, BackupNeed]


class BackupJobAccepted(Event, frozen=True, kw_only=True):
    """A backup job for a schedule's target was accepted; the leader's machine will run it.

    `due` is the scheduled time, or EPOCH for a job on demand. The job's parameters are described in
    `BackupJobRecord`. With `is_repeated`, the pool already has the pin or its removal, and the job
    only ensures that the target has it too.
    """

    task: TaskRef
    task_uuid: str
    name_label: str
    action: BackupAction
    schedule: str = ""
    host: HostRef = NULL_HOST
    vms: tuple[str, ...] = ()
    restore_point: str = ""
    new_name: str = ""
    sr: SrRef = NULL_SR
    network: NetworkRef = NULL_NETWORK
    due: datetime = EPOCH
    path: str = ""
    force: bool = False
    is_disconnected: bool = False
    devices: tuple[str, ...] = ()
    is_repeated: bool = False


class VmBackupsReported(Event, frozen=True, kw_only=True):
    """The backups of the VM with this UUID in a schedule's target were reported.

    `backups` and `details` are keyed by the time at which each backup was created.
    """

    uuid: str
    schedule: str = ""
    name_label: str = ""
    backups: dict[str, BackupState] = NO_ENTRIES
    details: dict[str, dict[str, str]] = {}  # noqa: RUF012 - msgspec copies it, and omits it if empty


class VmBackupsScrubbed(Event, frozen=True, kw_only=True):
    """All backups of the VM with this UUID in a schedule's target were read and verified."""

    uuid: str
    schedule: str = ""


class BackupTargetScanned(Event, frozen=True, kw_only=True):
    """This leader's machine has scanned the target of schedule `name` for backups, or tried to."""

    name: str = ""


class BackupStoreIdentified(Event, frozen=True, kw_only=True):
    """The target of schedule `name` was identified as the backup store with the ID `store`."""

    name: str = ""
    store: str


class PoolBackupStored(Event, frozen=True, kw_only=True):
    """The target of a schedule has a new, verified pool backup for the recovery key `key_id`.

    Without a `key_id`, the target has lost its pool backups.
    """

    schedule: str = ""
    key_id: str
