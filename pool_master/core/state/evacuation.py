"""The records of a host's evacuation, and of the guests that await failback."""

from datetime import datetime
from enum import StrEnum

from msgspec import Struct

from pool_master.core.schema.datamodel import NO_ENTRIES
from shared.protocol.codec import EPOCH
from shared.xenapi.enums import HostOperation
from shared.xenapi.refs import NULL_HOST, HostRef, TaskRef, VmRef


class EvacuationMethod(StrEnum):
    """How an evacuation removes guests from their host."""

    MIGRATE = "migrate"
    SUSPEND = "suspend"
    SHUTDOWN = "shutdown"


class MovedDisks(StrEnum):
    """Which disks an evacuation moves off its host's local SRs.

    RUNNING moves the disks of the host's guests. ALL also moves the other VMs, the templates and
    the unattached disks. DEFAULT occurs only in calls, and selects the pool's setting.
    """

    DEFAULT = "default"
    NONE = "none"
    RUNNING = "running"
    ALL = "all"


class EvacuationMove(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """An evacuation's move of the VM or VDI `ref` to the host `destination`."""

    ref: str
    destination: HostRef


class EvacuatedGuest(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A guest that an evacuation has removed from its host, and that awaits failback.

    Attributes:
        destination: the host to which it migrated; null if it was suspended or shut down.
        left_at: when it left its host.
        attempts: the number of failed attempts at failback.
        failed_at: when the last attempt failed.
    """

    destination: HostRef = NULL_HOST
    left_at: datetime = EPOCH
    attempts: int = 0
    failed_at: datetime = EPOCH


class MigrationFailures(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A guest's failed migrations: recent destinations, the last error and time, and their count."""

    destinations: tuple[HostRef, ...]
    error_info: tuple[str, ...]
    attempts: int = 0
    failed_at: datetime = EPOCH


class Evacuation(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False, tag=True):
    """An evacuation in progress, with the state that a new leader needs to continue it.

    Attributes:
        batch_size: how many guests may leave concurrently.
        guests: the VMs that were on the host at the start. Progress is measured against them.
        moves: the migrations in flight, by task.
        copies: the moves with disks in flight, by task.
        copied: the number of completed copies of objects other than `guests`.
        migration_failures: the failed migrations of each VM or VDI.
        by: whether the guests are migrated, suspended or shut down.
        then: the reboot or shutdown that follows when the host is empty, if any.
        boot_id: the host's boot ID at the start. If it changes, `then` is no longer needed.
        is_forced: a guest that cannot leave as `by` specifies is shut down instead.
        network: the network for the migrations, or "" for the pool's migration network.
    """

    task: TaskRef
    host: HostRef
    batch_size: int
    guests: tuple[VmRef, ...] = ()
    moves: dict[TaskRef, VmRef] = NO_ENTRIES
    copies: dict[TaskRef, EvacuationMove] = NO_ENTRIES
    copied: int = 0
    migration_failures: dict[str, MigrationFailures] = NO_ENTRIES
    is_cancelling: bool = False
    by: EvacuationMethod = EvacuationMethod.MIGRATE
    then: HostOperation | None = None
    boot_id: str = ""
    is_forced: bool = False
    network: str = ""
    moved_disks: MovedDisks = MovedDisks.NONE
