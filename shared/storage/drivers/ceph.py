"""The device_config of SRs in a pool of a Ceph cluster, whose disks are RBD images."""

import base64
import struct
from typing import Final

from shared.limits.names import host_and_port, is_server, is_store_name, is_uuid
from shared.storage.drivers.device_config import DeviceConfig, NetworkAccess, NetworkProtocol
from shared.xenapi.errors import InvalidValue

MONITORS, POOL, USER, KEY, KEY_SECRET = "hosts", "pool", "user", "key", "key_secret"
# The header of a cephx key: its type, its creation time, and the length of the rest.
_KEY_HEADER: Final = struct.Struct("<H8xH")
_KEY_CHARACTERS_MAX: Final = 256
# The default size of an image's objects.
OBJECT_BYTES: Final = 4 << 20


def decode_key(key: str) -> bytes:
    """Return the bytes of a cephx key, which is given in base64.

    Raises:
        InvalidValue: This is no such key. Ceph's tools would print it in their error message.
    """
    try:
        data = base64.b64decode(key, validate=True) if len(key) <= _KEY_CHARACTERS_MAX else b""
        kind, length = _KEY_HEADER.unpack_from(data)
    except ValueError, struct.error:
        data, kind, length = b"", 0, 0
    if not kind or length < 16 or len(data) != _KEY_HEADER.size + length:
        raise InvalidValue(KEY, "must be the output of `ceph auth get-key client.USER`")
    return data


class CephConfig(DeviceConfig):
    """The keys `hosts` (the monitors, separated by commas), `pool`, `user` and `key_secret`.

    Clients give `key`, which the leader replaces with its ID in the secret store, `key_secret`. A
    host gets `key` when it plugs the SR, and keeps it in a libvirt secret that has the SR's UUID.
    """

    def validate(self) -> None:
        """Check the monitors and the pool, and that a user and a key are given together."""
        self._check(MONITORS, is_valid=all(map(is_server, self._get(MONITORS).split(","))))
        self._check(POOL, is_valid=is_store_name(self.pool))
        if KEY in self.values:
            raise InvalidValue(KEY, "must not be stored in the event log")
        user, secret = self._get(USER), self._get(KEY_SECRET)
        is_name = is_store_name(user) and not user.startswith("client.")
        self._check(USER, is_valid=is_name if user else not secret)
        if user and not is_uuid(secret):
            raise InvalidValue(f"device_config:{KEY}", f"give the key of the Ceph user {user}")

    @property
    def pool(self) -> str:
        """The name of the Ceph pool."""
        return self._get(POOL)

    @property
    def location(self) -> str:
        """The name of the pool, with the protocol's prefix."""
        return NetworkProtocol.RBD.prefix + self.pool if POOL in self.values else ""

    @property
    def servers(self) -> tuple[str, ...]:
        """The monitors."""
        monitors = self.network_access.hosts if MONITORS in self.values else ()
        return tuple(host_and_port(monitor)[0] for monitor in monitors)

    @property
    def network_access(self) -> NetworkAccess:
        """The monitors and the credentials."""
        return NetworkAccess(
            protocol=NetworkProtocol.RBD,
            hosts=tuple(self._get(MONITORS).split(",")),
            user=self._get(USER),
            secret=self.sr_uuid if self._get(USER) else "",
        )


def diff_timeout_s(size: int) -> float:
    """Return the time in which Ceph must list the changes of a disk of `size` bytes.

    Ceph examines each 4 MiB object. The limit allows 2 ms for each, about 9 minutes for 1 TiB.
    """
    return 60.0 + 0.002 * size / OBJECT_BYTES
