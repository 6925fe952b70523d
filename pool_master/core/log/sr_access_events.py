"""Events about the hosts' access to SRs on shared LUNs and in Ceph.

The rules in events.py apply. Each event refers to one boot of a host. The SR is identified by its
UUID, because a host needs a key before the pool has a record of a new SR.

See docs/design/leases-and-fencing.md#shared-luns.
"""

from pool_master.core.schema.event import Event
from shared.xenapi.refs import HostRef


class SrKeyIssued(Event, frozen=True, kw_only=True):
    """The host may use the SR with this reservation key, which is 0 on a LUN without keys.

    `was_lost` means that the host's previous key disappeared from the LUN without being revoked.
    """

    host: HostRef
    sr_uuid: str
    boot_id: str = ""
    key: int = 0
    was_lost: bool = False


class SrRegistrationEnded(Event, frozen=True, kw_only=True):
    """No command that registers the host's key is in flight, so a preemption of the key is final."""

    host: HostRef
    sr_uuid: str
    boot_id: str = ""


class SrKeyRevoked(Event, frozen=True, kw_only=True):
    """The host must be fenced from the SR. It can write until `SrHostFenced` follows."""

    host: HostRef
    sr_uuid: str
    boot_id: str = ""
    key: int = 0
    reason: str = ""


class SrHostFenced(Event, frozen=True, kw_only=True):
    """No write of the host can reach the SR until the host gets a new key."""

    host: HostRef
    sr_uuid: str
    boot_id: str = ""
    evidence: str = ""


class SrHostLeft(Event, frozen=True, kw_only=True):
    """The host has neither a key nor volumes in the SR, and its record is deleted."""

    host: HostRef
    sr_uuid: str
    boot_id: str = ""


class VolumesActivated(Event, frozen=True, kw_only=True):
    """The host may map these volumes. The values say whether it may write to them."""

    host: HostRef
    sr_uuid: str
    boot_id: str = ""
    volumes: dict[str, bool]


class VolumesDeactivated(Event, frozen=True, kw_only=True):
    """The host has unmapped these volumes, or is fenced and must unmap them to get a new key."""

    host: HostRef
    sr_uuid: str
    boot_id: str = ""
    volumes: tuple[str, ...]


class SrMetadataLocked(Event, frozen=True, kw_only=True):
    """Only this host may change the SR's metadata. It may remove or resize the volumes `frees`."""

    host: HostRef
    sr_uuid: str
    boot_id: str = ""
    frees: tuple[str, ...] = ()


class SrMetadataUnlocked(Event, frozen=True, kw_only=True):
    """The host's change of the SR's metadata has ended, or the host is fenced."""

    host: HostRef
    sr_uuid: str
    boot_id: str = ""


class RbdClientsRecorded(Event, frozen=True, kw_only=True):
    """The host may write to these volumes in Ceph. The values are its known clients' addresses."""

    host: HostRef
    sr_uuid: str
    boot_id: str = ""
    clients: dict[str, tuple[str, ...]]


class VolumeRevoked(Event, frozen=True, kw_only=True):
    """These RBD clients of the host must be blocklisted. They can write until `VolumeFenced`.

    `serial` identifies the order, which replaces an earlier one for the volume.
    """

    host: HostRef
    sr_uuid: str
    boot_id: str = ""
    volume: str
    serial: int = 0
    clients: tuple[str, ...] = ()
    reason: str = ""


class VolumeFenced(Event, frozen=True, kw_only=True):
    """The OSDs reject the host's clients of this volume, which is removed from the host's record."""

    host: HostRef
    sr_uuid: str
    boot_id: str = ""
    volume: str
    evidence: str = ""


class RbdClientsRetired(Event, frozen=True, kw_only=True):
    """These blocklisted clients have ended. Their entries are no longer renewed, and will expire."""

    host: HostRef
    sr_uuid: str
    boot_id: str = ""
    clients: tuple[str, ...]


AccessChange = (
    SrRegistrationEnded
    | SrKeyRevoked
    | SrHostFenced
    | VolumesActivated
    | VolumesDeactivated
    | SrMetadataLocked
    | SrMetadataUnlocked
    | RbdClientsRecorded
    | VolumeRevoked
    | VolumeFenced
    | RbdClientsRetired
)
