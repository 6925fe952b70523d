"""The port interface for the shared LUNs of a host: connections, paths and reservations.

Every implementation follows these rules:

- Calls are idempotent, return within a bounded time, and never block the event loop.
- A failure raises a XenApiError: a LunError if XenServer has a code for it, and otherwise
  SrBackendFailure. A call that needs a connected LUN also fails if no path responds.
- Only `register` gives a host the permission to write. A host whose key has been preempted does not
  regain it through any other call.

A key is a number from 1 to 2**64 - 1. The reservation always has type 7 ("write exclusive, all
registrants"), and survives a power loss of the array.
"""

from typing import Protocol

from shared.protocol.storage import StorageConfig
from shared.storage.luns import Lun, LunPath, LunsFound, ProbeLuns, Reservation
from shared.xenapi.errors import SrBackendFailure


class KeyNotRegistered(SrBackendFailure):
    """The LUN has refused a command, because this host's key is not registered on it."""

    def __init__(self, scsi_id: str) -> None:
        super().__init__("", "", f"this host has no reservation key on the LUN {scsi_id}")


class Luns(Protocol):
    """The iSCSI and HBA LUNs of one host."""

    def capabilities(self) -> tuple[str, ...]:
        """Return the host capabilities of the SR types whose programs are installed."""
        ...

    def initiator_name(self) -> str:
        """Return the machine's iSCSI initiator name, or "" if it has none."""
        ...

    async def probe(self, request: ProbeLuns) -> LunsFound:
        """List targets or LUNs, and leave no new connection. A failure is returned in `error`."""
        ...

    async def connect(self, storage: StorageConfig) -> str:
        """Connect to the SR's LUN on all reachable paths, and return its multipath device.

        One path is enough. If the LUN is already connected, the call returns without any I/O, even
        if all paths are down. The CHAP password is needed only in the first call after a boot.
        """
        ...

    def connected(self) -> tuple[StorageConfig, ...]:
        """Return the SRs that this agent or an earlier one has connected since the last boot."""
        ...

    async def disconnect(self, storage: StorageConfig) -> None:
        """Remove the multipath device, and close the sessions that no other LUN needs.

        The host's key stays registered. The call fails while a volume on the LUN is active.
        """
        ...

    async def inspect(self, storage: StorageConfig) -> Lun:
        """Return the size, content and reservation of a connected LUN."""
        ...

    async def erase(self, storage: StorageConfig) -> None:
        """Overwrite the start and the end of a connected LUN, so that it counts as empty."""
        ...

    async def rescan(self, storage: StorageConfig) -> int:
        """Grow the multipath device to the LUN's current size, and return that size in bytes."""
        ...

    async def paths(self, storage: StorageConfig) -> tuple[LunPath, ...]:
        """Return the LUN's paths, sorted by name, without any I/O on the SAN.

        A portal that was unreachable at the login is listed as a path that is down.
        """
        ...

    async def restore_paths(self, storage: StorageConfig) -> None:
        """Log in to the portals that have no session. Call `register_paths` afterwards."""
        ...

    async def reservation(self, storage: StorageConfig) -> Reservation:
        """Read the keys and the reservation from the LUN."""
        ...

    async def register(self, storage: StorageConfig, key: int) -> None:
        """Register `key` on all working paths, replacing any earlier key, and reserve the LUN.

        Only the leader's command permits this call, because it ends the fencing of this host. A
        command may outlive the call and the agent, in which case `reservation` reports that.
        """
        ...

    async def register_paths(self, storage: StorageConfig, key: int) -> bool:
        """Register `key` on the paths that lack it, provided that the key is still on the LUN.

        A missing reservation is also restored. Call this periodically: writes fail on a new path
        until it has the key. The call is safe against a concurrent preemption.

        Returns:
            Whether the key is on the LUN. If it is not, the call has registered nothing.
        """
        ...

    async def unregister(self, storage: StorageConfig, key: int) -> None:
        """Remove this host's key from the LUN, also for the paths that are down."""
        ...

    async def preempt(self, storage: StorageConfig, own: int, victim: int) -> None:
        """Remove the key `victim`, and abort the commands that its host has sent to the LUN.

        A normal return proves that the LUN is reserved and that `victim` is not registered, so that
        no write of that host can succeed. That includes a `victim` that was already absent.

        Raises:
            KeyNotRegistered: The key `own` is not registered.
        """
        ...
