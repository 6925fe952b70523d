"""The interface through which masters and hosts read a PBD's device_config.

Each driver has a module in this package, which alone knows the meaning of its keys. Other code gets
a `DeviceConfig` from `SrType.parse`, and works for every type.

Other code treats an RBD image as a disk with `network_access`, and a house rule enforces that.
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from enum import StrEnum

from msgspec import Struct

from shared.limits.names import Share
from shared.xenapi.errors import InvalidValue


class NetworkProtocol(StrEnum):
    """A protocol with which QEMU itself opens disks over the network, by its name in libvirt."""

    RBD = "rbd"

    @property
    def prefix(self) -> str:
        """The prefix of such a disk's source, which distinguishes the source from a path."""
        return f"{self}:"

    @property
    def secret_type(self) -> str:
        """The type of the libvirt secrets that hold the protocol's keys."""
        return {NetworkProtocol.RBD: "ceph"}[self]


class NetworkAccess(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The connection settings for disks that have no path on a host.

    `hosts` are the servers, as HOST or HOST:PORT. `secret` is the UUID of the libvirt secret with
    the key of `user`.
    """

    protocol: NetworkProtocol
    hosts: tuple[str, ...]
    user: str = ""
    secret: str = ""


@dataclass(frozen=True)
class DeviceConfig(ABC):
    """A device_config, as the driver of its SR type understands it.

    `sr_uuid` is needed for the location of an SR on a shared LUN, and for `network_access`.
    """

    values: dict[str, str]
    sr_uuid: str = ""

    @abstractmethod
    def validate(self) -> None:
        """Check that the keys are complete, and safe in command lines and XML on hosts (I29).

        Raises:
            InvalidValue: a key is missing or invalid. The error names the first such key.
            LunError: a key that identifies a shared LUN is missing.
        """

    @property
    @abstractmethod
    def location(self) -> str:
        """The SR's location on a host, or "" if it is not configured.

        A domain refers to a disk as this location, "/" and the disk's name.
        """

    @property
    def share(self) -> Share | None:
        """The NFS share that each host mounts for the SR; None if there is no valid one."""
        return None

    @property
    def servers(self) -> tuple[str, ...]:
        """The names or addresses, without ports, of the servers that store the SR."""
        return ()

    @property
    def network_access(self) -> NetworkAccess | None:
        """The settings with which QEMU opens the SR's disks; None if the disks have paths."""
        return None

    def _get(self, key: str) -> str:
        return self.values.get(key, "")

    def _check(self, key: str, *, is_valid: bool) -> None:
        if not is_valid:
            raise InvalidValue(f"device_config:{key}", self._get(key))
