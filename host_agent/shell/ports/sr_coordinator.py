"""The port interface through which the LVM driver coordinates with the other hosts of an SR.

LVM has no protection against concurrent use of a volume group by several hosts. The driver
therefore asks its coordinator before it activates a volume or changes metadata. For a shared LUN
the coordinator asks the leader, which answers only after the event log has recorded the answer.
"""

from collections.abc import Collection, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from shared.protocol.storage import StorageConfig


class SrCoordinator(Protocol):
    """Grants this host the use of an SR's volumes and metadata.

    Every wait is bounded. A request that is not granted in time raises a XenApiError that names
    the obstacle, and leaves nothing behind.
    """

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
        are not counted: a volume stays writable until `end_writes` or `release` is called once.
        """
        ...

    def claims(self) -> dict[str, tuple[str, ...]]:
        """Return the volumes that are claimed and not yet released, by the UUID of their SR."""
        ...

    def end_writes(self, sr_uuid: str, name: str) -> None:
        """Turn a volume's claim into a claim for reading, after its last write has completed."""
        ...

    async def release(self, sr_uuid: str, names: Collection[str]) -> None:
        """Record that the volumes are no longer mapped, or that their activation has failed.

        The call does not wait for the leader, which is notified in the background.
        """
        ...

    def metadata_change(
        self, storage: StorageConfig, *, frees: Collection[str] = (), may_fence: bool = True
    ) -> AbstractAsyncContextManager[None]:
        """Hold the SR's metadata lock while the block runs, and until LVM has exited.

        The lock is not reentrant. The block must be short, and must not copy data.

        Args:
            storage: the SR.
            frees: the volumes that the block removes, resizes or renames. No other host has them
                active while the block runs.
            may_fence: whether a dead host that is in the way is fenced. If not, the call fails.

        Raises:
            VdiInUse: another host uses a volume in `frees`. This is raised without a wait if a
                guest or an operation on that host needs the volume.
        """
        ...
