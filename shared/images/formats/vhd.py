"""Generates, validates and reads VHD images, both dynamic and differencing.

A dynamic image holds the blocks with data, and a differencing image those that differ from its
parent. Blocks are 2 MiB unless a compact image is requested. Each block is preceded by a bitmap
with one bit per sector. In a differencing image, sectors whose bit is clear come from the parent.
All numbers are big-endian.
"""

import math
import struct
import uuid
from array import array
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from shared.images.formats.blocks import BLOCK_BYTES, Blocks, runs_of
from shared.images.formats.parts import DiskRange, Part

SECTOR: Final = 512
VHD_BLOCK: Final = 2 * 1024 * 1024
_SIZES: Final = tuple(BLOCK_BYTES << n for n in range(6))  # up to VHD_BLOCK
_BITMAP: Final = SECTOR
_HEADER: Final = 1024
_COOKIE, _DYNAMIC_COOKIE = b"conectix", b"cxsparse"
_DYNAMIC, _DIFFERENCING = 3, 4
_UNUSED: Final = 0xFFFF_FFFF
_NOWHERE: Final = 0xFFFF_FFFF_FFFF_FFFF
# QEMU takes the exact size from images of this creator, and computes it from the geometry for
# others.
_CREATOR: Final = b"tap\0"
_FOOTER: Final = struct.Struct(">8sIIQI4sI4sQQHBBII16sB427x")
_DYNAMIC_HEADER: Final = struct.Struct(">8sQQIIII16sII512s")
TABLE_BYTES_MAX: Final = 64 << 20

Read = Callable[[int, int], bytes]


def _checksum(data: bytes) -> int:
    return ~sum(data) & 0xFFFF_FFFF


def _geometry(size: int) -> tuple[int, int, int]:
    """Return cylinders, heads and sectors as the format's specification computes them."""
    sectors = min(size // SECTOR, 65_535 * 16 * 255)
    if sectors >= 65_535 * 16 * 63:
        return sectors // 255 // 16, 16, 255
    per_track, heads = 17, max(4, -(-(sectors // 17) // 1024))
    if sectors // 17 >= heads * 1024 or heads > 16:
        per_track, heads = 31, 16
    if sectors // per_track >= heads * 1024:
        per_track, heads = 63, 16
    return min(sectors // per_track // heads, 65_535), heads, per_track


class VhdLayout:
    """The layout of a VHD that holds the given `blocks` of a disk.

    Args:
        own: the UUID of the image.
        parent: the UUID of its parent for a differencing image, or "" for a full image.
        is_compact: use the block size that gives the smallest image. vmpool's hosts can read that,
            but other tools may require 2 MiB.
    """

    def __init__(
        self, blocks: Blocks, *, own: str, parent: str = "", is_compact: bool = False
    ) -> None:
        self._blocks = blocks
        self._is_full = not parent
        choices = (
            _BlockPartition(blocks, size) for size in (_SIZES if is_compact else (VHD_BLOCK,))
        )
        division = min(choices, key=lambda each: each.length)
        self._block, self._used = division.block, division.used
        self._stride = _BITMAP + self._block
        table = array("I", [_UNUSED]) * division.count
        self._begin = SECTOR + _HEADER + division.table
        for index, number in enumerate(self._used):
            table[number] = (self._begin + index * self._stride) // SECTOR
        table.byteswap()
        self._end = self._begin + len(self._used) * self._stride
        self._footer = _footer(blocks.size, _DYNAMIC if self._is_full else _DIFFERENCING, own)
        head = self._footer + _dynamic_header(division.count, self._block, parent)
        self._head = (head + table.tobytes()).ljust(self._begin, b"\xff")
        self.size = self._end + SECTOR

    def parts(self, offset: int, length: int) -> Iterator[Part]:
        """Yield the parts that make up `length` bytes of the image from `offset`.

        The headers, the block table, the sector bitmaps and the footer are bytes. The content of
        each block is a `DiskRange`.
        """
        while length > 0:
            part = self._part(offset, length)
            taken = part.length if isinstance(part, DiskRange) else len(part)
            yield part
            offset, length = offset + taken, length - taken

    def _part(self, offset: int, length: int) -> Part:
        if offset < self._begin:
            return self._head[offset : offset + length]
        if offset >= self._end:
            return self._footer[offset - self._end :][:length]
        number, within = divmod(offset - self._begin, self._stride)
        block = self._used[number]
        if within < _BITMAP:
            return self._bitmap(block)[within:][:length]
        start = block * self._block + within - _BITMAP
        return DiskRange(start, min(length, self._stride - within))

    def _bitmap(self, block: int) -> bytes:
        if self._is_full:
            return b"\xff" * _BITMAP
        units = self._block // BLOCK_BYTES
        first, blocks = block * units, self._blocks
        ones = BLOCK_BYTES // SECTOR // 8
        return b"".join(
            (b"\xff" if unit < blocks.count and unit in blocks else b"\0") * ones
            for unit in range(first, first + units)
        ).ljust(_BITMAP, b"\0")


class _BlockPartition:
    """A disk divided into VHD blocks of one size: the `used` blocks, and the resulting `length`."""

    def __init__(self, blocks: Blocks, block: int) -> None:
        self.block, self.used, units = block, array("I"), block // BLOCK_BYTES
        for first, end in blocks.runs():
            begin = max(first // units, self.used[-1] + 1 if self.used else 0)
            self.used.extend(range(begin, -(-end // units)))
        self.count = -(-blocks.size // block)
        self.table = -(-4 * self.count // SECTOR) * SECTOR
        is_readable = self.table <= TABLE_BYTES_MAX
        self.length = self.table + len(self.used) * (_BITMAP + block) if is_readable else math.inf


def _footer(size: int, kind: int, own: str) -> bytes:
    def pack_with(checksum: int) -> bytes:
        return _FOOTER.pack(
            *(_COOKIE, 2, 0x10000, SECTOR, 0, _CREATOR, 0x10003, b"\0" * 4, size, size),
            *(*_geometry(size), kind, checksum, uuid.UUID(own).bytes, 0),
        )

    return pack_with(_checksum(pack_with(0)))


def _dynamic_header(count: int, block: int, parent: str) -> bytes:
    identity = uuid.UUID(parent).bytes if parent else b""
    name = f"{parent}.vhd".encode("utf-16-be") if parent else b""

    def pack_with(checksum: int) -> bytes:
        header = _DYNAMIC_HEADER.pack(
            *(_DYNAMIC_COOKIE, _NOWHERE, SECTOR + _HEADER, 0x10000, count, block, checksum),
            *(identity, 0, 0, name),
        )
        return header.ljust(_HEADER, b"\0")

    return pack_with(_checksum(pack_with(0)))


@dataclass(frozen=True, slots=True, kw_only=True)
class VhdDifference:
    """The metadata of a differencing VHD: its UUID, its parent's UUID, and the disk's size.

    `parent` is "" if the VHD names no parent, because some backup tools write zeros there.
    """

    own: str
    parent: str
    size: int
    _table: int
    _count: int
    _block: int

    def ranges(self, read: Read) -> Iterator[tuple[int, int, int]]:
        """Yield (file offset, disk offset, length) in bytes for each range of data in the image.

        `read(offset, length)` reads from the image file.
        """
        bitmap_bytes = _bitmap_bytes(self._block)
        for number, sector in enumerate(_read_block_table(read, self._table, self._count)):
            if sector == _UNUSED:
                continue
            bitmap = read(sector * SECTOR, bitmap_bytes)
            data, start = sector * SECTOR + bitmap_bytes, number * self._block
            for first, end in _sectors(bitmap, self._block // SECTOR):
                begin = start + first * SECTOR
                length = min((end - first) * SECTOR, self.size - begin)
                if length > 0:
                    yield data + first * SECTOR, begin, length


def _bitmap_bytes(block: int) -> int:
    """Return the size in bytes of the sector bitmap that precedes each block of `block` bytes."""
    return -(-(block // SECTOR // 8) // SECTOR) * SECTOR


def _sectors(bitmap: bytes, count: int) -> Iterator[tuple[int, int]]:
    """Iterate over the half-open ranges of set bits among a bitmap's first `count` bits."""
    return runs_of(bytes(bitmap[sector // 8] >> 7 - sector % 8 & 1 for sector in range(count)))


def footer_uuid(footer: bytes) -> str:
    """Return the UUID in the footer of a VHD."""
    return str(uuid.UUID(bytes=_FOOTER.unpack(footer)[15]))


def check_vhd(read: Read, file_size: int) -> None:
    """Verify a VHD's checksums, and that its blocks do not overlap. QEMU checks neither.

    The blocks must also be between the footer's copy at the start of the file and the footer.
    `read(offset, length)` reads from the image file. A fixed image has no blocks, so only its
    footer's checksum is verified.

    Raises:
        struct.error, ValueError: the image is damaged.
    """
    footer = read(file_size - SECTOR, SECTOR)
    fields = _FOOTER.unpack(footer)
    _verify_checksum(footer, fields[14])
    if fields[13] not in {_DYNAMIC, _DIFFERENCING}:
        return
    copy, header = read(0, SECTOR), read(fields[3], _HEADER)
    _verify_checksum(copy, _FOOTER.unpack(copy)[14])
    _, _, table, _, count, block, checksum, *_ = _DYNAMIC_HEADER.unpack_from(header)
    _verify_checksum(header, checksum)
    sectors = _read_block_table(read, table, count)
    used = sorted(sector for sector in sectors if sector != _UNUSED)
    length = (_bitmap_bytes(block) + block) // SECTOR
    # The blocks must be between the copy of the footer and the footer itself.
    ends = (1, *(sector + length for sector in used))
    nexts = (*used, file_size // SECTOR - 1)
    if any(end > sector for end, sector in zip(ends, nexts, strict=True)):
        raise ValueError("one of its blocks overlaps other content")


def _read_block_table(read: Read, table: int, count: int) -> Sequence[int]:
    """Return the first sector of each block, from the allocation table at offset `table`.

    An unallocated block has the value `_UNUSED`.

    Raises:
        ValueError: the table is incomplete, or exceeds `TABLE_BYTES_MAX`.
    """
    sectors = array("I", read(table, min(4 * count, TABLE_BYTES_MAX)))
    if len(sectors) < count:
        raise ValueError("its block allocation table is incomplete")
    sectors.byteswap()
    return sectors


def _verify_checksum(part: bytes, checksum: int) -> None:
    if _checksum(part) != (checksum - sum(checksum.to_bytes(4))) & 0xFFFF_FFFF:
        raise ValueError("its checksum does not match")


def vhd_difference(read: Read) -> VhdDifference | None:
    """Return the metadata of a differencing VHD, or None if the file is anything else.

    Raises:
        struct.error, ValueError: the image is incomplete or damaged.
    """
    footer = read(0, SECTOR)
    if not footer.startswith(_COOKIE) or len(footer) < SECTOR:
        return None
    fields = _FOOTER.unpack(footer)
    if fields[13] != _DIFFERENCING:
        return None
    header = _DYNAMIC_HEADER.unpack(read(fields[3], _HEADER)[: _DYNAMIC_HEADER.size])
    block = header[5]
    if header[0] != _DYNAMIC_COOKIE or block < SECTOR * 8 or block & block - 1:
        raise ValueError("its header is damaged")
    return VhdDifference(
        own=footer_uuid(footer),
        parent=str(uuid.UUID(bytes=header[7])) if any(header[7]) else "",
        size=fields[9],
        _table=header[2],
        _count=header[4],
        _block=block,
    )
