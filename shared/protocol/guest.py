"""Reports about what runs inside guests, from their guest agents; import them from messages.py, whose rules apply."""

from msgspec import Struct, field


class GuestSight(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What the guest agent reports: the system, with os-release's keys, the hostname, and IP addresses by MAC.

    `is_live` is False if the agent does not answer any more; the other values are then its last ones.
    """

    is_live: bool = True
    agent_version: str = ""
    system: dict[str, str] = field(default_factory=dict)
    hostname: str = ""
    addresses: dict[str, tuple[str, ...]] = field(default_factory=dict)


class GuestChanged(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """A guest agent's report differs from its last one."""

    vm_uuid: str
    incarnation: int
    guest: GuestSight


class StorageStalled(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """The file systems with files of a guest that do not respond; none: all of them do again."""

    vm_uuid: str
    mounts: tuple[str, ...] = ()


class GuestsThawed(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """The host has resumed these guests, which it had frozen for `frozen_s` seconds for lack of a lease."""

    vm_uuids: tuple[str, ...]
    frozen_s: float


class GuestLoaded(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """The load of each VCPU of a guest since the last measurement, from 0 to 1; sent only when it has changed enough."""

    vm_uuid: str
    incarnation: int
    vcpus: tuple[float, ...]
