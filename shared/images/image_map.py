"""Maps, compares and clears the content of disks with QEMU's tools.

A map shows which blocks hold data, and which image in the disk chain provides them.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import AbstractAsyncContextManager, aclosing
from pathlib import Path
from typing import Final

import msgspec

from shared.images.control import CommandControl
from shared.images.formats.blocks import BLOCK_BYTES, Blocks, Extent, add_extents
from shared.images.formats.stored import StoredData
from shared.images.nbd import NbdImage, open_nbd_image
from shared.images.options import ImageOptions, OpenImage
from shared.images.qemu_img import stream_output

_COMPARE_CHUNK_BYTES: Final = 1024**2
# An export sends nothing during a comparison, and its client gives up after two hours.
COMPARE_TIMEOUT_S: Final = 1_800.0
# The length of one request that writes zeros. Cancellation is possible only between requests.
_CLEAR_BYTES_MAX: Final = 1024**3


class QemuImages:
    """Gives access to the content of disk images through qemu-nbd and qemu-img."""

    def open_image(
        self, image_options: ImageOptions, *, writes: bool
    ) -> AbstractAsyncContextManager[NbdImage]:
        """Open an image through qemu-nbd.

        The result is a context manager that yields the connection. Without `writes`, the image is
        read-only.
        """
        return open_nbd_image(image_options, writes=writes)

    async def add_blocks(
        self,
        blocks: Blocks,
        image_options: ImageOptions,
        layers: int | None,
        control: CommandControl,
        stored: StoredData | None = None,
    ) -> None:
        """Add the blocks that `qemu-img map` reports for an image to `blocks`.

        With `layers`, add the blocks that are present in that many uppermost images of the chain.
        With None, add all blocks that hold data. All extents are also added to `stored`, if it is
        given.
        """
        async with aclosing(list_extents(image_options, blocks.size, control)) as listed:
            async for extents in listed:
                add_extents(blocks, extents, layers)
                if stored is not None:
                    stored.add(extents)

    async def layers_above(self, image_options: ImageOptions, name: str) -> int | None:
        """Return how many images are above `name` in the chain, or None if it is not in it."""
        names = [Path(path).name for path in _chain_names(image_options)]
        return names.index(name) if name in names else None


QEMU_IMAGES: Final = QemuImages()


async def discard_content(target: ImageOptions, size: int, control: CommandControl) -> bool:
    """Make an image of `size` bytes read as zeros, and return whether it had any data.

    The space is released if the storage supports that.

    Only the blocks that hold data are zeroed, and the image is then flushed. An image without data
    is not written to.
    """
    # Clear only the blocks with data. Zeroing all of a large disk takes minutes, and most disks
    # that get here are new.
    blocks = Blocks(size)
    await QEMU_IMAGES.add_blocks(blocks, target, None, control)
    total, cleared = len(blocks) * BLOCK_BYTES, 0
    if not total:
        return False
    async with open_nbd_image(target, writes=True) as image:
        for first, end in blocks.runs():
            for start in range(first * BLOCK_BYTES, min(end * BLOCK_BYTES, size), _CLEAR_BYTES_MAX):
                control.check()
                length = min(_CLEAR_BYTES_MAX, end * BLOCK_BYTES - start, size - start)
                await image.clear(start, length)
                cleared += length
                control.on_progress(cleared / total)
        await image.flush()
    return True


async def differing_blocks(
    blocks: Blocks, new: OpenImage, old: OpenImage, control: CommandControl
) -> Blocks:
    """Return the subset of `blocks` whose content differs between the two images.

    Both images are read. A range beyond the end of an image counts as zeros. The blocks that remain
    after COMPARE_TIMEOUT_S count as different.
    """
    differing, loop = Blocks(blocks.size), asyncio.get_running_loop()
    deadline = loop.time() + COMPARE_TIMEOUT_S
    for first, end in blocks.runs():
        for start in range(first * BLOCK_BYTES, end * BLOCK_BYTES, _COMPARE_CHUNK_BYTES):
            control.check()
            if loop.time() >= deadline:
                differing.add(start, end * BLOCK_BYTES - start)
                break
            length = min(_COMPARE_CHUNK_BYTES, end * BLOCK_BYTES - start)
            new_data, old_data = await asyncio.gather(
                read_padded(new, start, length), read_padded(old, start, length)
            )
            for offset in range(0, length if new_data != old_data else 0, BLOCK_BYTES):
                if (
                    new_data[offset : offset + BLOCK_BYTES]
                    != old_data[offset : offset + BLOCK_BYTES]
                ):
                    differing.add(start + offset, BLOCK_BYTES)
    return differing


async def read_padded(image: OpenImage, start: int, length: int) -> bytes:
    """Read `length` bytes at `start`, padded with zeros beyond the end of the image."""
    readable = max(0, min(length, image.size - start))
    data = await image.read(start, readable) if readable else b""
    return data.ljust(length, b"\0")


async def list_extents(
    options: ImageOptions, size: int, control: CommandControl | None
) -> AsyncGenerator[list[Extent]]:
    """Yield the extents of a disk's first `size` bytes in ascending order, in batches.

    The output of `qemu-img map` is parsed while it arrives, so a fragmented disk neither needs much
    memory nor blocks the event loop. If the storage lists the data itself, only the extents with
    data are yielded. The disk may be open elsewhere.
    """
    if options.add_data is not None:
        blocks = Blocks(size)
        await options.add_data(blocks, control or CommandControl(lambda _: None, lambda: False))
        ranges = ((x * BLOCK_BYTES, min(size, end * BLOCK_BYTES)) for x, end in blocks.runs())
        yield [Extent(start=x, length=end - x, depth=0, data=True) for x, end in ranges]
        return
    if not size:
        return
    arguments = ("map", "-U", "--output=json", f"--max-length={size}", "--image-opts", options)
    async with aclosing(stream_output(arguments, control=control, key=options.key)) as chunks:
        rest = b""
        async for chunk in chunks:
            # The output is an array of flat objects.
            complete, _, rest = (rest + chunk).rpartition(b"}")
            if complete:
                yield msgspec.json.decode(b"[%b}]" % complete.lstrip(b"[,"), type=list[Extent])


def top_files(options: ImageOptions, count: int) -> tuple[str, ...]:
    """Return the paths of the uppermost `count` images of a disk chain.

    The result is empty if the disk is not stored in files or block devices.
    """
    if options.options.get("file.driver") not in {"file", "host_device"}:
        return ()
    return tuple(_chain_names(options))[:count]


def _chain_names(options: ImageOptions) -> list[str]:
    """Return the file names or RBD image names of a disk chain, from the top down."""
    return [
        value
        for key, value in options.options.items()
        if key.endswith(("file.filename", "file.image"))
    ]
