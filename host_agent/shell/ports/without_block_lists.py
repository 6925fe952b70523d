"""The method `Storage.add_blocks`, for drivers whose images only QEMU can map."""

from shared.images.control import CommandControl
from shared.images.formats.blocks import Blocks
from shared.protocol.storage import StorageConfig


class WithoutBlockLists:
    """A base class for storage that knows nothing about the blocks of its disks."""

    async def add_blocks(
        self,
        storage: StorageConfig,
        location: str,
        blocks: Blocks,
        control: CommandControl,
        *,
        base: str = "",
    ) -> bool:
        """Add nothing, and return False."""
        return False
