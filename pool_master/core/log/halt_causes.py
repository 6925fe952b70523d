"""The causes of `VmHalted`, and their texts."""

from enum import StrEnum
from typing import Final


class HaltCause(StrEnum):
    """Why a VM's domain has ended (I16). OTHER is an operation of the pool, or its failure."""

    OTHER = "other"
    CRASHED = "crashed"
    OOM_KILLED = "oom_killed"
    POWERED_OFF = "powered_off"
    REBOOTED = "rebooted"
    DESTROYED = "destroyed"
    LOCKS_REVOKED = "locks_revoked"
    NOT_FOUND = "not_found"
    STORAGE_LOST = "storage_lost"
    HOST_REBOOTED = "host_rebooted"
    HOST_SELF_FENCED = "host_self_fenced"
    HOST_WAS_UNREACHABLE = "host_was_unreachable"

    @property
    def is_host_failure(self) -> bool:
        """Whether a failure of its host has stopped the guest."""
        return self in {
            HaltCause.HOST_REBOOTED,
            HaltCause.HOST_SELF_FENCED,
            HaltCause.HOST_WAS_UNREACHABLE,
        }


_TEXTS: Final = {
    HaltCause.CRASHED: "the guest crashed",
    HaltCause.OOM_KILLED: "its host ran out of memory, and the OOM killer killed it",
    HaltCause.POWERED_OFF: "the guest powered itself off",
    HaltCause.REBOOTED: "the guest rebooted, which ends its domain",
    HaltCause.DESTROYED: "stopped outside the pool",
    HaltCause.LOCKS_REVOKED: "the storage server revoked its disk locks, so its host had to stop it",
    HaltCause.STORAGE_LOST: "its host lost all paths to its storage, and stopped it for a restart",
    HaltCause.NOT_FOUND: "its host no longer runs it",
    HaltCause.HOST_REBOOTED: "{host} lost power or was restarted",
    HaltCause.HOST_SELF_FENCED: "its host could not reach the pool, and stopped it by self-fencing",
    HaltCause.HOST_WAS_UNREACHABLE: "it stopped while {host} was unreachable",
}


def describe_halt(cause: HaltCause, host_name: str = "its host") -> str:
    """Return `VmHalted.reason` for a cause other than OTHER, whose text varies."""
    return _TEXTS[cause].format(host=host_name)
