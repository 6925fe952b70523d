"""The port interface through which a host finds and blocklists the clients of RBD images.

A client is identified by its address, IP:PORT/NONCE, which is new each time an image is opened.

See docs/design/leases-and-fencing.md#ceph.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

from shared.protocol.sr_access import BlocklistOrder, BlocklistResult
from shared.protocol.storage import StorageConfig


class Watchers(NamedTuple):
    """The clients that have an image open, except those that have been silent for 30 s.

    `local` are the clients among `all` that have one of this host's IP addresses.
    """

    all: tuple[str, ...]
    local: tuple[str, ...]


class RbdClients(Protocol):
    """The clients of the images in Ceph SRs. Every call ends within a timeout.

    A failed call raises a XenApiError, and may have done a part of its work.
    """

    async def watchers(
        self, storage: StorageConfig, volumes: Collection[str]
    ) -> dict[str, Watchers]:
        """Return the watchers of each image. An image that does not exist has none."""
        ...

    async def blocklist(
        self, storage: StorageConfig, orders: Sequence[BlocklistOrder], *, lifetime_s: int
    ) -> list[BlocklistResult]:
        """Blocklist the orders' clients, wait until the OSDs reject them, and break their locks."""
        ...

    async def renew(
        self, storage: StorageConfig, clients: Collection[str], *, lifetime_s: int
    ) -> float:
        """Add the missing entries, and return the seconds until the first of all expires.

        Ceph does not extend an entry that exists. The caller must repeat the call at that time.
        """
        ...

    async def retire(self, storage: StorageConfig, lifetimes_s: Mapping[str, int]) -> None:
        """Replace the clients' entries with shorter ones, if the Ceph user may remove entries."""
        ...
