"""Finds the disk from which a BIOS guest can boot.

A BIOS tries only the first disk unless it is configured otherwise, and requires boot code in that
disk's first sector. This check runs before every start, so it reads the sector directly instead of
starting a QEMU tool.
"""

import os
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO, Final

from shared.images.chains import open_image, resolve_chain
from shared.protocol.storage import DiskConfig
from shared.storage.disk_images import QCOW2
from shared.xenapi.errors import SrBackendFailure, UnsafeImage

_SECTOR_BYTES: Final = 512
_SIGNATURE: Final = b"\x55\xaa"
# The position of l1_table_offset in a qcow2 header, then the bits of the L1 and L2 entries.
_L1_TABLE_OFFSET_FIELD: Final = 40
_OFFSET_MASK: Final = (1 << 56) - _SECTOR_BYTES
_IS_COMPRESSED, _IS_ZERO = 1 << 62, 1


def bootable_disk_index(disks: Sequence[DiskConfig], preferred: Sequence[int] = ()) -> int:
    """Return the index of the first disk with a boot sector, trying the `preferred` ones first.

    Without such a disk, the result is the first one that was tried. CD drives are not counted. A
    disk that cannot be read counts as bootable, so that the start of the guest reports the real
    error.

    Ceph disks count as bootable without being read. If there is only one disk, nothing is read.
    """
    hard_disks = [disk for disk in disks if not disk.is_cdrom]
    order = sorted(range(len(hard_disks)), key=lambda number: number not in preferred)
    found = (number for number in order if _is_bootable(hard_disks[number]))
    return next(found, order[0]) if len(hard_disks) > 1 else 0


def can_bios_boot(disks: Sequence[DiskConfig]) -> bool:
    """Return whether any disk has boot code, or any CD drive a medium."""
    return any(bool(disk.source) if disk.is_cdrom else _is_bootable(disk) for disk in disks)


def _is_bootable(disk: DiskConfig) -> bool:
    """Return whether the disk has boot code, or True if that cannot be determined.

    Network disks and disks without a source path are not read, and count as bootable.
    """
    if disk.network_access is not None or not disk.source:
        return True
    try:
        sector = _first_sector(disk)
    except OSError, ValueError, struct.error, UnsafeImage, SrBackendFailure:
        return True
    # A sector with only a partition table begins with zeros instead of boot code.
    return sector.endswith(_SIGNATURE) and sector[:2] != sector[2:4]


def _first_sector(disk: DiskConfig) -> bytes:
    """Read the disk's first sector from the uppermost image in its chain that has it.

    The result is zeros if no image has the sector, and empty if it is in a zero cluster.
    """
    top, *below = resolve_chain(Path(disk.source), disk.format, disk.layers)
    images = [(top, disk.format), *((image, image.suffix[1:]) for image in below)]
    for image, image_format in images:
        with open_image(image) as file:
            offset = _first_sector_offset(file) if image_format == QCOW2 else 0
            if offset is not None:
                return os.pread(file.fileno(), _SECTOR_BYTES, offset)
    return bytes(_SECTOR_BYTES)


def _first_sector_offset(file: BinaryIO) -> int | None:
    """Return the file offset of a qcow2 image's first sector, or None if unallocated.

    For a zero cluster, the result is the end of the file.

    Raises:
        ValueError: The cluster is compressed.
    """

    def read_uint64(offset: int) -> int:
        return int(struct.unpack(">Q", os.pread(file.fileno(), 8, offset))[0])

    table = read_uint64(read_uint64(_L1_TABLE_OFFSET_FIELD)) & _OFFSET_MASK
    entry = read_uint64(table) if table else 0
    if entry & _IS_COMPRESSED:
        raise ValueError("compressed")
    if entry & _IS_ZERO:
        return file.seek(0, os.SEEK_END)  # A read at the end of the file returns no data.
    return entry & _OFFSET_MASK or None
