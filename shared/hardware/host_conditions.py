"""Host conditions: the dependencies of a host's guests that do not work, although the host is live.

An agent sends all its current conditions with each lease request, which needs neither libvirt nor
the command journal. The leader records only the changes. Decisions read the enums and the subject,
and never the detail.
"""

from collections.abc import Iterable
from enum import StrEnum
from typing import Final

from msgspec import Struct

# The most conditions that one host reports.
CONDITIONS_MAX: Final = 256


class Dependency(StrEnum):
    """Something on a host that its guests need."""

    # libvirtd, its helper daemons and KVM.
    HYPERVISOR = "hypervisor"
    # Access to one SR. The subject is the SR's UUID.
    STORAGE = "storage"
    # The bridge and uplink of one network. The subject is the name of the bridge.
    NETWORK = "network"
    MEMORY = "memory"
    # The file systems that hold the state of the agent, of libvirt and of a master.
    SYSTEM_DISK = "system_disk"
    # The agent's lease requests. Only the leader observes this dependency.
    HEARTBEAT = "heartbeat"
    # The ability to start processes and threads, and to open files.
    PROCESSES = "processes"
    # The rules that keep guests from claiming the addresses of hosts and servers.
    FRAME_FILTER = "frame_filter"
    # A disk, RAID array or ZFS pool of the machine, whose condition affects no work. Messages carry
    # these in a field of their own, because 0.3.0 could not decode a lease with this value.
    DISK = "disk"


class Failure(StrEnum):
    """How a dependency is impaired."""

    HANGS = "hangs"
    FAILS = "fails"
    FULL = "full"
    # A warning: the dependency still works, but will soon be full. A disk is worn out.
    LOW = "low"
    # The pool has revoked the host's key for a shared LUN. Only the leader observes this.
    FENCED = "fenced"


class HostCondition(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One impaired dependency of a host. A host has at most one condition for each `key`.

    Attributes:
        subject: The instance of the dependency, or "" if a host has only one.
        detail: A sentence for people. A change of it alone is not recorded.
    """

    dependency: Dependency
    failure: Failure
    subject: str = ""
    detail: str = ""

    @property
    def key(self) -> tuple[Dependency, str]:
        """The dependency that this condition is about."""
        return self.dependency, self.subject


def of_disks(conditions: Iterable[HostCondition]) -> tuple[HostCondition, ...]:
    """Return the conditions of Dependency.DISK."""
    return tuple(x for x in conditions if x.dependency is Dependency.DISK)


def without_disks(conditions: Iterable[HostCondition]) -> tuple[HostCondition, ...]:
    """Return the conditions that every version can decode."""
    return tuple(x for x in conditions if x.dependency is not Dependency.DISK)
