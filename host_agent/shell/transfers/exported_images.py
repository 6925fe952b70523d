"""Presents a disk as a raw, qcow2 or VHD image that is computed while it is read.

No intermediate file is stored.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Final

from host_agent.shell.ports.images import Images
from host_agent.shell.ports.storage import Storage
from shared.images.control import CommandControl
from shared.images.formats.blocks import Blocks
from shared.images.formats.parts import DiskRange, ImageLayout, Zeros
from shared.images.formats.qcow2 import Qcow2Layout
from shared.images.formats.raw import RawLayout
from shared.images.formats.stored import StoredData
from shared.images.formats.vhd import VhdLayout
from shared.images.image_map import QEMU_IMAGES, differing_blocks, read_padded
from shared.images.options import ImageOptions, OpenImage
from shared.protocol.storage import BaseDisk, ExportDisk
from shared.storage.disk_images import QCOW2_DELTA, RAW, VHD, VHD_BYTES_MAX
from shared.xenapi.errors import VdiIoError

# Below this number of changed blocks (16 MiB), sending discarded blocks as zeros costs less than
# the additional allocation maps that find them.
_DISCARD_SEARCH_BLOCKS_MIN: Final = 256
# The layout of more blocks (4 GiB) is computed in a thread, because it could delay lease renewals.
_INLINE_LAYOUT_BLOCKS_MAX: Final = 65_536
# Disks, each with the options that open it.
_Disks = tuple[tuple[ExportDisk | BaseDisk, ImageOptions], ...]
# For a part, the disk is mapped only up to the part's end, rounded up to a VHD block.
_MAP_UNIT_BYTES: Final = 2 << 20


class ExportedImage:
    """A read-only view of the disk `source` in the image format that `layout` describes."""

    def __init__(self, source: OpenImage, layout: ImageLayout) -> None:
        self._source = source
        self._layout = layout
        self.size = layout.size

    async def read(self, offset: int, length: int) -> bytes:
        """Read `length` bytes of the exported image at `offset`."""
        parts = []
        for part in self._layout.parts(offset, length):
            if isinstance(part, DiskRange):
                parts.append(await read_padded(self._source, part.start, part.length))
            else:
                parts.append(bytes(part.length) if isinstance(part, Zeros) else part)
        return b"".join(parts)

    def hole(self, offset: int) -> int:
        """Return how many bytes from `offset` on are known to be zeros.

        The result is always 0 unless the format is raw.
        """
        return self._layout.hole(offset) if isinstance(self._layout, RawLayout) else 0

    async def write(self, offset: int, data: bytes) -> None:
        """Raise VdiIoError, because an export is read-only."""
        raise VdiIoError("an export is read-only")


def backing_files(export: ExportDisk) -> tuple[str, ...]:
    """Return the backing files of the exported disk, and those of its base disk, if any."""
    return (*export.layers, *(export.base.layers if export.base else ()))


@asynccontextmanager
async def activate_for_reading(
    storage: Storage, *disks: ExportDisk | BaseDisk | None
) -> AsyncIterator[None]:
    """Make the chains of these disks readable on this host while the block runs."""
    async with AsyncExitStack() as holds:
        for disk in filter(None, disks):
            volumes = dict.fromkeys((disk.location, *disk.layers), False)
            await holds.enter_async_context(storage.activate(disk.storage, volumes))
        yield


async def build_layout(
    storage: Storage,
    options: ImageOptions,
    size: int,
    action: ExportDisk,
    control: CommandControl,
    *,
    images: Images = QEMU_IMAGES,
    stored: StoredData | None = None,
) -> ImageLayout:
    """Return the layout of the image that `action` exports.

    If `action` has a base disk, the image contains only the blocks that may differ from that disk.
    If `action.end` is set, the image is limited to the range from `action.start` to `action.end`.

    The format is `action.content`: raw, VHD, qcow2 or qcow2-delta. A VHD and a qcow2-delta name
    `action.parent`, or else the base disk, as their parent. From 16 MiB of changes on, both qcow2
    formats have zero clusters for the changed blocks without data.

    Args:
        options: The options that open the disk.
        size: The disk's size in bytes.
        stored: If given, it receives the locations of the disk's data in its files.

    Raises:
        VdiIoError: The disk is too large for the VHD format.
    """
    blocks = await blocks_to_export(
        storage, options, size, action, control, images=images, stored=stored, compare_content=True
    )
    if action.content == RAW:
        return RawLayout(blocks)
    if action.end:
        blocks.restrict_to(action.start, action.end)
    parent = action.parent or (action.base.uuid if action.base else "")
    if action.content == VHD:
        if size > VHD_BYTES_MAX:
            raise VdiIoError(
                f"a VHD holds at most {VHD_BYTES_MAX >> 30} GiB; export the disk as raw or qcow2, "
                f"and its changes or parts as {QCOW2_DELTA}"
            )
        vhd = partial(VhdLayout, own=action.uuid, parent=parent, is_compact=action.is_compact)
        return await _lay_out(vhd, blocks)
    zeros = None
    if action.base is not None and len(blocks) >= _DISCARD_SEARCH_BLOCKS_MIN:
        data = await _blocks_with_data(storage, ((action, options),), size, control, images=images)
        blocks, zeros = blocks.select(data, is_member=True), blocks.select(data, is_member=False)
    own, parent = (action.uuid, parent) if action.content == QCOW2_DELTA else ("", "")
    return await _lay_out(partial(Qcow2Layout, zeros=zeros, own=own, parent=parent), blocks)


async def _lay_out(layout: Callable[[Blocks], ImageLayout], blocks: Blocks) -> ImageLayout:
    if len(blocks) <= _INLINE_LAYOUT_BLOCKS_MAX:
        return layout(blocks)
    return await asyncio.to_thread(layout, blocks)


async def blocks_to_export(
    storage: Storage,
    options: ImageOptions,
    size: int,
    action: ExportDisk,
    control: CommandControl,
    *,
    images: Images,
    stored: StoredData | None = None,
    compare_content: bool = False,
) -> Blocks:
    """Return the blocks that hold data or, if `action` has a base, that may differ from it.

    If the storage can compare the two disks, the result is its list. If both chains contain the
    image `action.common`, the result is the blocks that are present above that image in either
    chain. From 16 MiB of such blocks on, those in which neither disk has data are omitted.

    Otherwise, every block with data in either disk may differ. With `compare_content`, those blocks
    are then read from both disks, and the equal ones are omitted. `size` is the disk's size in
    bytes, and `stored` is as for `build_layout`.
    """
    find_data = partial(_blocks_with_data, storage, size=size, control=control, images=images)
    if (base := action.base) is None:
        is_part = action.end and action.content != RAW and not action.storage.kind.has_linked_disks
        mapped = min(size, -(-action.end // _MAP_UNIT_BYTES) * _MAP_UNIT_BYTES) if is_part else size
        return (await find_data(((action, options),), size=mapped, stored=stored)).grown_to(size)
    base_options = await storage.image_options(
        base.storage, base.location, base.format, base.layers
    )
    blocks, is_in_same_sr = Blocks(size), base.storage.sr_uuid == action.storage.sr_uuid
    if is_in_same_sr and await storage.add_blocks(
        action.storage, action.location, blocks, control, base=base.location
    ):
        return blocks
    disks: _Disks = ((action, options), (base, base_options))
    above = [await images.layers_above(each, action.common) for _, each in disks if action.common]
    if above and None not in above:
        await images.add_blocks(blocks, options, above[0], control, stored)
        await images.add_blocks(blocks, base_options, above[1], control)
        if len(blocks) < _DISCARD_SEARCH_BLOCKS_MIN:
            return blocks
        # A guest that trims unused space, as after a resize, allocates zero clusters for all of it.
        return blocks.select(await find_data(disks), is_member=True)
    blocks = await find_data(disks, stored=stored)
    if not compare_content:
        return blocks
    if action.end:
        blocks.restrict_to(action.start, action.end)
    opened = images.open_image(options, writes=False), images.open_image(base_options, writes=False)
    async with opened[0] as new, opened[1] as old:
        return await differing_blocks(blocks, new, old, control)


async def _blocks_with_data(
    storage: Storage,
    disks: _Disks,
    size: int,
    control: CommandControl,
    *,
    images: Images,
    stored: StoredData | None = None,
) -> Blocks:
    """Return the blocks in which at least one of these disks has data.

    `stored` receives the locations of the first disk's data.
    """
    blocks = Blocks(size)
    for number, (disk, options) in enumerate(disks):
        if not await storage.add_blocks(disk.storage, disk.location, blocks, control):
            await images.add_blocks(blocks, options, None, control, None if number else stored)
    return blocks
