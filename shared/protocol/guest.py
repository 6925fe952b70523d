"""Reports about running guests. Import them from messages.py, whose conventions apply."""

from msgspec import Struct, field


class GuestInfo(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The data that a guest agent reports.

    Attributes:
        is_live: False if the guest agent no longer responds. The other fields then have its last
            values.
        system: The operating system, with the keys of os-release.
        addresses: The IP addresses by MAC address.
    """

    is_live: bool = True
    agent_version: str = ""
    system: dict[str, str] = field(default_factory=dict)
    hostname: str = ""
    addresses: dict[str, tuple[str, ...]] = field(default_factory=dict)


class GuestChanged(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """A report that a guest agent's data has changed."""

    vm_uuid: str
    incarnation: int
    guest: GuestInfo


class StorageStalled(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """A report of the unresponsive file systems that a guest uses; empty once all have recovered."""

    vm_uuid: str
    mounts: tuple[str, ...] = ()


class GuestsThawed(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """A report that the host resumed guests which it had frozen for `frozen_s` without a lease."""

    vm_uuids: tuple[str, ...]
    frozen_s: float


class GuestLoad(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The average load of each of a guest's VCPUs (0 to 1), as a part of its host's inventory."""

    vm_uuid: str
    incarnation: int
    vcpus: tuple[float, ...]
