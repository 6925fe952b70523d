"""The coordinator for volume groups that only this host can access."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import asynccontextmanager

from shared.protocol.storage import StorageConfig


class LocalCoordinator:
    """Grants every claim, and serializes the metadata changes of each SR within this agent.

    LVM's own lock files exclude the processes that an earlier agent has left.
    """

    def __init__(self) -> None:
        self._locks = defaultdict[str, asyncio.Lock](asyncio.Lock)

    async def join(self, storage: StorageConfig) -> None:
        """Do nothing, because a local disk needs no key."""

    async def leave(self, storage: StorageConfig) -> None:
        """Do nothing, because a local disk has no key."""

    async def claim(self, storage: StorageConfig, volumes: Mapping[str, bool]) -> None:
        """Grant the claim immediately."""

    def claims(self) -> dict[str, tuple[str, ...]]:
        """Return no claims, because they are not recorded."""
        return {}

    def end_writes(self, sr_uuid: str, name: str) -> None:
        """Do nothing, because claims are not recorded."""

    async def release(self, sr_uuid: str, names: Collection[str]) -> None:
        """Do nothing, because claims are not recorded."""

    @asynccontextmanager
    async def metadata_change(
        self, storage: StorageConfig, *, frees: Collection[str] = (), may_fence: bool = True
    ) -> AsyncIterator[None]:
        """Hold this agent's lock for the SR while the block runs."""
        async with self._locks[storage.sr_uuid]:
            yield
