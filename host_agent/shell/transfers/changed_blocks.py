"""Serves changed block tracking (CBT) bitmaps to the master, for VDI.list_changed_blocks."""

import structlog

from host_agent.shell.ports.images import Images
from host_agent.shell.ports.storage import Storage
from host_agent.shell.transfers.exported_images import (
    activate_for_reading,
    backing_files,
    blocks_to_export,
)
from shared.images.control import CommandControl
from shared.images.formats.blocks import Blocks
from shared.images.nbd import retry_during_merges
from shared.protocol.requests.transfer import (
    CHUNK_BYTES_MAX,
    ChangedBlocks,
    ReadChangedBlocks,
    TransferEnded,
    TransferResponse,
)
from shared.protocol.storage import ExportDisk
from shared.xenapi.errors import XenApiError

log = structlog.get_logger(__name__)


class ChangedBlocksCache:
    """Computes changed-block bitmaps and caches the latest, which the master reads in chunks."""

    def __init__(self, storage: Storage, images: Images) -> None:
        self._storage = storage
        self._images = images
        self._cached: tuple[ExportDisk | None, bytes] = None, b""

    async def handle(self, request: ReadChangedBlocks) -> TransferResponse:
        """Return the bitmap's chunk at `request.offset`, or `TransferEnded` on a failure.

        The first chunk is never taken from the cache, because a disk that is no snapshot may have
        changed. The response has up to CHUNK_BYTES_MAX bytes, and the bitmap's total size. A failure
        is logged.
        """
        disk, control = request.export, CommandControl(lambda _share: None, lambda: False)
        if not request.offset or disk != self._cached[0]:
            try:
                blocks = await retry_during_merges(
                    backing_files(disk), lambda: self._find_changed_blocks(disk, control)
                )
            except (OSError, XenApiError) as error:
                log.warning("changed_blocks.failed", disk=disk.location, why=str(error))
                return TransferEnded()
            self._cached = disk, blocks.bitmap()
        bitmap = self._cached[1]
        end = request.offset + CHUNK_BYTES_MAX
        return ChangedBlocks(size=len(bitmap), data=bitmap[request.offset : end])

    async def _find_changed_blocks(self, disk: ExportDisk, control: CommandControl) -> Blocks:
        async with activate_for_reading(self._storage, disk, disk.base):
            options = await self._storage.image_options(
                disk.storage, disk.location, disk.format, disk.layers
            )
            return await blocks_to_export(
                self._storage, options, disk.size, disk, control, images=self._images
            )
