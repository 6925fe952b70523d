"""What a backup's image holds, as the raw disk in XenServer's chunks: a host writes that straight to a disk.

Rules: a confined qemu-nbd alone reads the image, so the host needs no file in between to check it, nor this machine one to
join it with those below. What is empty is neither read nor sent.
"""

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack, closing, contextmanager
from dataclasses import dataclass
from typing import Final

from cli.disks.input_file import read_once
from client.errors import Failed
from client.transfers import Source
from host_agent.core.images.blocks import BLOCK_BYTES, Blocks
from host_agent.core.images.parts import DiskRange, FileRange
from host_agent.shell.images.image_map import QEMU_IMAGES
from host_agent.shell.images.nbd import PIECE_BYTES, NbdImage, ThreadImage
from host_agent.shell.ports.storage import ImagePlace, Work
from shared.xenapi.chunks import HEAD, LAST
from shared.xenapi.errors import SrBackendFailure

# Whoever can write to the backups chooses the size. The list of so many blocks takes 1 GiB.
RESTORED_BYTES_MAX: Final = 64 << 40


@dataclass(frozen=True, slots=True, kw_only=True)
class Content:
    """A disk of `disk_size` bytes, whose chunks are `size` bytes in a file that can be read once."""

    disk_size: int
    size: int
    file: Source


@contextmanager
def chunks_of(place: ImagePlace) -> Iterator[Content]:
    """Yield the content of an image.

    Raises:
        Failed: it cannot be read; so does its file.
    """
    stack = AsyncExitStack()
    with asyncio.Runner() as runner:
        try:
            image, blocks = runner.run(_opened(stack, place))
            size = sum(HEAD.size + part.length for part in _ranges(blocks)) + len(LAST)
            with closing(ThreadImage(image.path)) as reading:
                file = read_once("", _chunks(reading, blocks)).file
                yield Content(disk_size=image.size, size=size, file=file)
        finally:
            runner.run(stack.aclose())


async def _opened(stack: AsyncExitStack, place: ImagePlace) -> tuple[NbdImage, Blocks]:
    try:
        image = await stack.enter_async_context(QEMU_IMAGES.opened(place, writes=False))
        if image.size > RESTORED_BYTES_MAX:
            raise Failed(
                f"the backup says that its disk has {image.size} bytes: 64 TiB are the most"
            )
        blocks = Blocks(image.size)
        await QEMU_IMAGES.add_blocks(blocks, place, None, Work(lambda _share: None, lambda: False))
    except SrBackendFailure as error:
        raise Failed(f"the backup cannot be read: {error.parameters[-1]}") from error
    return image, blocks


def _ranges(blocks: Blocks) -> Iterator[DiskRange]:
    for first, behind in blocks.runs():
        end = min(behind * BLOCK_BYTES, blocks.size)
        for start in range(first * BLOCK_BYTES, end, PIECE_BYTES):
            yield DiskRange(start, min(PIECE_BYTES, end - start))


def _chunks(image: ThreadImage, blocks: Blocks) -> Iterator[bytes]:
    try:
        for part, data in zip(_ranges(blocks), image.read(_ranges(blocks)), strict=True):
            assert not isinstance(data, FileRange), "none was asked for"
            yield HEAD.pack(part.start, part.length) + data
    except OSError as error:
        # Else it would pass for a connection to the pool that broke off.
        raise Failed(f"the backup cannot be read: {error}") from error
    yield LAST
