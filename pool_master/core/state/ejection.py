"""The record of a machine's permanent removal from the pool, while it is in progress."""

from typing import ClassVar, Final

from msgspec import Struct

from pool_master.core.state.evacuation import MovedDisks
from shared.xenapi.refs import NULL_HOST, HostRef, TaskRef, VmRef

# The commit point of an ejection. From this task progress on, the machine's keys may be revoked, so
# there is no rollback.
KEY_REVOCATION_PROGRESS: Final = 0.6


class Ejection(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False, tag=True):
    """The ejection of a machine, while it is in progress.

    Attributes:
        machine: the UUID of the machine, and of its host if it has one.
        name: the machine's name, for use after the host's record has been removed.
        accepted_us: when the ejection was accepted (UTC, microseconds).
        was_enabled: the host was enabled before, and is enabled again if it stays in the pool.
        moved_disks: the local disks that the host's evacuation moves.
        guests: if only guests move with their disks, the VMs that were such guests at the start.
        confirmed: the IDs of the losses that the caller has confirmed, or None for any loss.
    """

    # Null, so that a failure of the ejected host does not end the operation.
    host: ClassVar[HostRef] = NULL_HOST
    task: TaskRef
    machine: str
    name: str
    accepted_us: int
    was_enabled: bool = False
    moved_disks: MovedDisks = MovedDisks.NONE
    guests: tuple[VmRef, ...] = ()
    confirmed: tuple[str, ...] | None = None
    is_cancelling: bool = False
