"""Detects damage in the grain tables of VMDK images, which QEMU does not notice.

A disk consists of grains, which tables map to the file. If an entry is lost, QEMU reads zeros, and
if it points to another grain, QEMU reads that grain's data. Many files have a redundant copy of all
tables. In streamOptimized files, which VMware exports, each grain also records its position in the
disk. Positions are in sectors, and all numbers are little-endian.
"""

import struct
from collections.abc import Iterator
from itertools import chain, starmap, zip_longest
from operator import ne
from typing import Final

from shared.images.formats.vhd import SECTOR, Read

_HEADER: Final = struct.Struct("<4sII4QI3Q")
_HAS_COPY, _HAS_MARKERS = 1 << 1, 1 << 17
_AT_END: Final = (1 << 64) - 1
_FOOTER_BYTES: Final = 2 * SECTOR  # from its beginning to the end of the file
# A grain's position or a table's length; the length of a grain's data; the type of a metadata
# marker.
_MARKER: Final = struct.Struct("<QII")
_GRAIN_HEAD_BYTES: Final = 12
_TABLES: Final = (1, 2, 3)
_HOLES: Final = (0, 1)
# A disk is mostly empty if it has at least this size, and is this many times larger than its data.
_SPARSE_BYTES_MIN, _SPARSE_FACTOR = 64 << 30, 64
_RANGES_MAX: Final = 100_000


def check_vmdk(read: Read, file_size: int) -> None:
    """Check the tables of a VMDK that QEMU can open against their copy and the grain markers.

    With markers, each table entry must point to the grain for its position, and the file must have
    no more grains than the tables list. An image with neither a copy nor markers passes unchecked.

    Raises:
        struct.error, ValueError: the image is damaged.
    """
    header = _HEADER.unpack_from(read(0, SECTOR))
    _, _, flags, _, grain, _, _, _, copy, directory, first = header
    if directory == _AT_END:
        header = _HEADER.unpack_from(read(file_size - _FOOTER_BYTES, SECTOR))
        directory = header[9]
    tables = _tables(read, header, directory)
    if flags & _HAS_COPY and any(starmap(ne, zip_longest(tables, _tables(read, header, copy)))):
        raise ValueError("its tables differ from their copy")
    if not flags & _HAS_MARKERS:
        return
    listed = 0
    for number, sector in chain.from_iterable(starmap(enumerate, _tables(read, header, directory))):
        if sector not in _HOLES:
            if struct.unpack("<Q", read(sector * SECTOR, 8)) != (number * grain,):
                raise ValueError(f"the table entry of grain {number} points to other data")
            listed += 1
    if listed < (found := sum(1 for _ in _grains(read, first, file_size))):
        raise ValueError(f"its tables lack {found - listed} of {found} grains")


def _tables(
    read: Read, header: tuple[int, ...], directory: int
) -> Iterator[tuple[tuple[int, ...], int]]:
    """Yield the grain tables that are listed at sector `directory`, except for the empty ones.

    Each is given as the sectors of its grains, and the number of its first grain.
    """
    capacity, grain, entries = header[3], header[4], header[7]
    for number in range(-(-capacity // (grain * entries))):
        (table,) = struct.unpack("<I", read(directory * SECTOR + 4 * number, 4))
        if table and (data := read(table * SECTOR, 4 * entries)) != bytes(4 * entries):
            yield struct.unpack(f"<{entries}I", data), number * entries


def _grains(read: Read, sector: int, file_size: int) -> Iterator[int]:
    """Yield the sector of each grain in a streamOptimized file, scanning from `sector`.

    Metadata is skipped. The scan stops at the end of the file, or at an end-of-stream or unknown
    marker.
    """
    while (sector + 1) * SECTOR <= file_size:
        length, size, kind = _MARKER.unpack(read(sector * SECTOR, _MARKER.size))
        if size:
            yield sector
            sector += -(-(_GRAIN_HEAD_BYTES + size) // SECTOR)
        elif kind in _TABLES:
            sector += 1 + length
        else:
            return


def sparse_ranges(read: Read, file_size: int) -> list[tuple[int, int]] | None:
    """Return the start and the length in bytes of each run of grains, if the disk is mostly empty.

    The result is None for other disks, for which QEMU's scan of every possible grain is cheap.
    """
    header = _HEADER.unpack_from(read(0, SECTOR))
    if header[9] == _AT_END:
        header = _HEADER.unpack_from(read(file_size - _FOOTER_BYTES, SECTOR))
    size, grain = header[3] * SECTOR, header[4] * SECTOR
    if size < _SPARSE_BYTES_MIN:
        return None
    ranges, total = list[tuple[int, int]](), 0
    for number, sector in chain.from_iterable(starmap(enumerate, _tables(read, header, header[9]))):
        if sector and (start := number * grain) < size:
            end, total = min(size, start + grain), total + grain
            if total * _SPARSE_FACTOR > size or len(ranges) > _RANGES_MAX:
                return None
            start = ranges.pop()[0] if ranges and sum(ranges[-1]) == start else start
            ranges.append((start, end - start))
    return ranges
