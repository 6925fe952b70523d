"""Messages about a domain's devices and a host's bridges.

Import them from messages.py, whose conventions apply.
"""

from typing import ClassVar, Final

from msgspec import Struct

from shared.protocol.action import Action
from shared.protocol.storage import DiskConfig
from shared.protocol.usb import DetachUsb


class NicConfig(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A NIC of a domain, on the libvirt network `network` if that is set, otherwise on `bridge`.

    Attributes:
        is_internal: The bridge has no physical uplink, and the host creates it if it is missing.
        model: libvirt's name for the NIC model.
        is_cut: All traffic is blocked.
        addresses: If not empty, the only IPv4 and IPv6 source addresses that the guest may use.
        vlans: If not empty, the only VLAN tags that may pass. 0 stands for untagged frames.
    """

    device: str
    mac: str
    bridge: str
    mtu: int = 1500
    network: str = ""
    is_internal: bool = False
    model: str = "virtio"
    is_cut: bool = False
    addresses: tuple[str, ...] = ()
    vlans: tuple[int, ...] = ()


class DeviceLimit(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The rate limit of a NIC or a drive. 0 means no limit.

    See docs/design/guests.md#rate-limits.

    Attributes:
        kib_per_s: For a NIC, the data that the guest sends. For a drive, reads and writes together.
        iops: A drive's read and write requests per second.
    """

    kib_per_s: int = 0
    iops: int = 0

    def __bool__(self) -> bool:
        """Return whether anything is limited."""
        return bool(self.kib_per_s or self.iops)


NO_LIMIT: Final = DeviceLimit()
# The key is a NIC's MAC address in lower case, or a drive's device name.
DeviceLimits = dict[str, DeviceLimit]


class SetDeviceLimits(Action, frozen=True, kw_only=True):
    """Change the rate limits of the listed devices of the running domain.

    A device that the domain lacks is ignored.
    """

    limits: DeviceLimits


class HostNetwork(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A bridge on a host, with the state of its uplink.

    Without an uplink, the fields that describe the link have their defaults.

    Attributes:
        device: The physical uplink. For a VLAN uplink, the underlying interface.
        libvirt_network: The libvirt network that uses the bridge.
        speed_mbps: The link speed, or 0 if unknown.
        vlan: The tag of a VLAN uplink, or -1.
        ip: The host's IPv4 address on this network, if any.
    """

    bridge: str
    device: str = ""
    mac: str = ""
    mtu: int = 1500
    libvirt_network: str = ""
    has_carrier: bool = True
    speed_mbps: int = 0
    is_full_duplex: bool = False
    vlan: int = -1
    ip: str = ""
    netmask: str = ""


class ConnectNetwork(Action, frozen=True, kw_only=True):
    """Connect a bridge to an uplink persistently, creating the bridge if it is missing.

    Attributes:
        device: An interface of the host, or the name of a bond of `members`.
        vlan: The only VLAN whose frames pass, or -1.
        mode: XenAPI's bond mode.
    """

    bridge: str
    device: str
    mtu: int = 1500
    vlan: int = -1
    members: tuple[str, ...] = ()
    mode: str = ""


class DisconnectNetwork(Action, frozen=True, kw_only=True):
    """Undo a ConnectNetwork and remove the bridge. Succeeds if the bridge does not exist."""

    connection: ConnectNetwork


class AttachNic(Action, frozen=True, kw_only=True):
    """Hot-plug a NIC into the running domain, or update the traffic rules of an existing NIC.

    A new NIC gets the PCI `address` (hardware/device_addresses.py) if that is set and free.
    `limit` also applies only to a new NIC.
    """

    nic: NicConfig
    address: str = ""
    limit: DeviceLimit = NO_LIMIT


class DetachNic(Action, frozen=True, kw_only=True):
    """Unplug the NIC with this MAC address from the running domain, once the guest releases it.

    Fails with DEVICE_DETACH_TIMEOUT after `timeout_s`.
    """

    waits_for_guest: ClassVar[bool] = True

    mac: str
    timeout_s: float


class AttachedDisk(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A disk or drive of a running domain. `source` is "" for an empty drive."""

    device: str
    source: str = ""


class AttachDisk(Action, frozen=True, kw_only=True):
    """Add a disk to the running domain, with the device name in `disk`.

    The disk gets the PCI `address` (hardware/device_addresses.py) if that is set and free.
    """

    disk: DiskConfig
    address: str = ""
    limit: DeviceLimit = NO_LIMIT


class DetachDisk(Action, frozen=True, kw_only=True):
    """Remove the disk with this device name from the running domain, once its guest has released it.

    Fails with DEVICE_DETACH_TIMEOUT after `timeout_s`.
    """

    waits_for_guest: ClassVar[bool] = True

    device: str
    timeout_s: float


class ChangeMedium(Action, frozen=True, kw_only=True):
    """Insert the medium in `disk` into its drive, or eject it, even if the guest locked the tray."""

    disk: DiskConfig


DeviceChange = AttachNic | DetachNic | AttachDisk | DetachDisk | ChangeMedium | DetachUsb
