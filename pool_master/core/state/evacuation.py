"""The record of a host's evacuation, from its acceptance to its end."""

from datetime import datetime
from enum import StrEnum

from msgspec import Struct

from pool_master.core.schema.datamodel import NO_ENTRIES
from shared.protocol.codec import EPOCH
from shared.xenapi.enums import HostOperation
from shared.xenapi.refs import NULL_HOST, HostRef, TaskRef, VmRef


class LeavingBy(StrEnum):
    """How guests leave a host that is stopped."""

    MIGRATE = "migrate"
    SUSPEND = "suspend"
    SHUTDOWN = "shutdown"


class Away(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A guest that an evacuation has taken from its host, and that comes back to it.

    `place` is where it has gone; NULL if it was suspended or shut down. `left_at` is when that was done, `tries` are the
    failed attempts to bring it back.
    """

    place: HostRef = NULL_HOST
    left_at: datetime = EPOCH
    tries: int = 0
    failed_at: datetime = EPOCH


class Setback(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A guest's failed migrations: the last destinations, the last error and its time, and how many there were."""

    destinations: tuple[HostRef, ...]
    error_info: tuple[str, ...]
    tries: int = 0
    failed_at: datetime = EPOCH


class Evacuation(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False, tag=True):
    """An evacuation in progress, with all that a new leader needs to continue it.

    `guests` are the VMs that were on the host at the beginning; progress is measured by them. `moves` are the migrations in
    flight. `by` is how the guests leave, and `then` what the host does once it is empty, if anything;
    that is not needed any more when it has another `boot_id`.
    """

    task: TaskRef
    host: HostRef
    batch_size: int
    guests: tuple[VmRef, ...] = ()
    moves: dict[TaskRef, VmRef] = NO_ENTRIES
    setbacks: dict[VmRef, Setback] = NO_ENTRIES
    is_cancelling: bool = False
    by: LeavingBy = LeavingBy.MIGRATE
    then: HostOperation | None = None
    boot_id: str = ""
