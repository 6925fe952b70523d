"""Detects damage in VHDX images that QEMU does not notice.

The block allocation table, which has no checksum, maps each block of the disk to the file. If an
entry is lost, QEMU reads zeros, and the file has unreferenced space. Hyper-V also leaves such
space, where a guest has trimmed blocks or the table was moved. QEMU leaves it only before the first
block. All numbers are little-endian.
"""

import struct
import uuid
from array import array
from typing import Final

from shared.images.formats.vhd import TABLE_BYTES_MAX, Read

_MIB: Final = 1 << 20
_CREATOR: Final = 8
_QEMU: Final = "QEMU".encode("utf-16-le")
_LEFT_BY_QEMU: Final = 4 * _MIB
_HEADERS: Final = (64 << 10, 128 << 10)
_LOG: Final = struct.Struct("<68xIQ")
_REGIONS: Final = 192 << 10
_REGION: Final = struct.Struct("<16sQI4x")
_TABLE: Final = uuid.UUID("2dc27766-f623-4200-9d64-115e9bfd4a08").bytes_le
_METADATA: Final = uuid.UUID("8b7ca206-4790-4b9a-b8fe-575f050f886e").bytes_le
_ITEM: Final = struct.Struct("<16sI12x")
_PARAMETERS: Final = uuid.UUID("caa16737-fa36-4d43-b3b6-33f0aa44e76b").bytes_le
# The lowest bits of a table entry give the block's state: present, or trimmed.
_STATE, _PRESENT, _TRIMMED = 7, 6, (1, 2, 3, 5)


def check_vhdx(read: Read, file_size: int) -> None:
    """Check a VHDX that QEMU can open for overlapping blocks and unexplained unreferenced space.

    An image whose table exceeds TABLE_BYTES_MAX is not checked.

    Raises:
        struct.error, ValueError: the image is damaged.
    """
    (count,) = struct.unpack("<I", read(_REGIONS + 8, 4))
    listed = read(_REGIONS + 16, count * _REGION.size)
    regions = {name: (place, length) for name, place, length in _REGION.iter_unpack(listed)}
    offset, length = regions[_TABLE]
    if length > TABLE_BYTES_MAX:
        return
    block = _block_bytes(read, regions[_METADATA][0])
    entries = array("Q", read(offset, length))
    blocks = [(entry - _PRESENT, block) for entry in entries if entry & _STATE == _PRESENT]
    logs = {(start, size) for size, start in (_LOG.unpack(read(x, _LOG.size)) for x in _HEADERS)}
    end = missing = 0
    for start, size in sorted(((0, _MIB), *logs, *regions.values(), *blocks)):
        if start < end:
            raise ValueError("one of its blocks overlaps other content")
        missing += (start - end) // block
        end = start + size
    missing += max(0, file_size - end) // block
    if read(_CREATOR, len(_QEMU)) == _QEMU:
        missing -= _LEFT_BY_QEMU // block
    else:
        missing -= -(-length // block) + sum(entry & _STATE in _TRIMMED for entry in entries)
    if missing > 0:
        raise ValueError(f"its table lacks {missing} of {missing + len(blocks)} blocks")


def _block_bytes(read: Read, metadata: int) -> int:
    """Return the block size in bytes, from the metadata region at offset `metadata`.

    The result is at least 1 MiB, whatever the image states.
    """
    (count,) = struct.unpack("<H", read(metadata + 10, 2))
    items = dict(_ITEM.iter_unpack(read(metadata + 32, count * _ITEM.size)))
    (size,) = struct.unpack("<I", read(metadata + items[_PARAMETERS], 4))
    return max(_MIB, int(size))
