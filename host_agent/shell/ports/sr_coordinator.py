"""The port interface through which the LVM driver coordinates with the other hosts of an SR.

LVM has no protection against concurrent use of a volume group by several hosts. The driver
therefore asks its coordinator before it activates a volume or changes metadata. For a shared LUN
the coordinator asks the leader, which answers only after the event log has recorded the answer.
"""

from collections.abc import Collection, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from shared.protocol.storage import StorageConfig


class LocalVolumes(Protocol):
    """The view of this host's volumes that the driver gives to its coordinator.

    The methods must work while the LUN is unreachable, and before the SR is attached.
    """

    async def has_orphans(self, storage: StorageConfig) -> bool:
        """Return whether an LVM process for which no caller waits may still change the SR.

        An earlier agent has started such a process, or this agent has stopped waiting for it.
        """
        ...

    async def active_volumes(self, storage: StorageConfig) -> dict[str, bool]:
        """Return the volumes that the kernel has mapped, each with whether it may be written."""
        ...

    async def deactivate_unused(self, storage: StorageConfig) -> None:
        """Deactivate and release each volume that no guest and no running command uses.

        A volume that is still open stays active, and is no error.
        """
        ...


class SrCoordinator(Protocol):
    """Grants this host the use of an SR's volumes and metadata.

    Every wait is bounded. A request that is not granted in time raises a XenApiError that names
    the obstacle, and leaves nothing behind.
    """

    def bind(self, volumes: LocalVolumes) -> None:
        """Set the driver's view of the local volumes. The driver calls this once, first."""
        ...

    async def join(self, storage: StorageConfig) -> None:
        """Return when this host may write to the connected LUN, because it has a key.

        Call this when the SR is attached, and before the first write to a new SR.
        """
        ...

    async def leave(self, storage: StorageConfig) -> None:
        """Give up this host's key, after the last deactivation and before the disconnect."""
        ...

    async def claim(self, storage: StorageConfig, volumes: Mapping[str, bool]) -> None:
        """Return when the volumes may be activated. The values say whether they will be written.

        Call this for every new user of a volume, even if the volume is already active, and before
        a volume that was claimed for reading is written. The volumes need not exist yet. Claims
        are not counted: one `release` ends all claims of a volume.
        """
        ...

    async def release(self, storage: StorageConfig, names: Collection[str]) -> None:
        """Record that the volumes are no longer mapped, or that their activation has failed.

        The call does not wait for the leader, which is notified in the background.
        """
        ...

    def metadata_change(
        self, storage: StorageConfig, *, frees: Collection[str] = ()
    ) -> AbstractAsyncContextManager[None]:
        """Hold the SR's metadata lock while the block runs, and afterwards while it has orphans.

        The lock is not reentrant. The block must be short, and must not copy data.

        Args:
            storage: the SR.
            frees: the volumes that the block removes, shrinks or renames. No other host has them
                active while the block runs.

        Raises:
            VdiInUse: another host uses a volume in `frees`. This is raised without a wait if a
                guest or an operation on that host needs the volume.
        """
        ...
