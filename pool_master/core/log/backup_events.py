"""Events of backups, under the rules of events.py."""

from datetime import datetime

from pool_master.core.schema.datamodel import NO_ENTRIES
from pool_master.core.schema.event import Event
from pool_master.core.state.backup import BackupAction, BackupSchedule
from shared.protocol.codec import EPOCH
from shared.xenapi.enums import BackupState
from shared.xenapi.refs import NULL_HOST, NULL_NETWORK, NULL_SR, HostRef, NetworkRef, SrRef, TaskRef


class BackupsScheduled(Event, frozen=True, kw_only=True):
    """VMs are backed up by this schedule from now on, in place of the one of the same name; None: by none of that name."""

    name: str = ""
    schedule: BackupSchedule | None = None


class BackupWorkAccepted(Event, frozen=True, kw_only=True):
    """The machine whose master leads is to do something with a schedule's backups; `due` is when it was to be, if it was."""

    task: TaskRef
    task_uuid: str
    name_label: str
    action: BackupAction
    schedule: str = ""
    host: HostRef = NULL_HOST
    vms: tuple[str, ...] = ()
    made: str = ""
    new_name: str = ""
    sr: SrRef = NULL_SR
    network: NetworkRef = NULL_NETWORK
    due: datetime = EPOCH
    path: str = ""
    force: bool = False


class VmBackupsSeen(Event, frozen=True, kw_only=True):
    """A schedule's target has these backups of the VM with this uuid, by the time when they were made."""

    uuid: str
    schedule: str = ""
    name_label: str = ""
    backups: dict[str, BackupState] = NO_ENTRIES
    details: dict[str, dict[str, str]] = {}  # noqa: RUF012 - msgspec copies it, and omits it if empty


class VmBackupsScrubbed(Event, frozen=True, kw_only=True):
    """All backups of the VM with this uuid in a schedule's target were read and verified."""

    uuid: str
    schedule: str = ""


class BackupsScanned(Event, frozen=True, kw_only=True):
    """This leader's machine has looked which backups the target of the schedule with this name has, or has tried to."""

    name: str = ""


class BackupStoreIdentified(Event, frozen=True, kw_only=True):
    """The target of the schedule with this name is the backup store with this identity."""

    name: str = ""
    store: str
