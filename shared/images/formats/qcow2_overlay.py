"""Generates an empty qcow2 image (version 3) with a backing file, as `qemu-img create -u -b` does.

A snapshot needs two such images for each disk, and starting qemu-img for them would take longer than
the snapshot itself. The clusters are the header, the refcount table, one refcount block, and the L1
table.
"""

import struct
from typing import Final

from shared.images.formats.qcow2 import HEADER, header_extension
from shared.storage.disk_images import QCOW2_BACKING_FORMAT

# QEMU's limit for clusters of 64 KiB.
OVERLAY_BYTES_MAX: Final = 2 << 50
_SECTOR_BYTES: Final = 512
_ENTRY: Final = struct.Struct(">Q")
# Refcounts have 2 ** 4 bits.
_REFCOUNT_ORDER: Final = 4
_L1_CLUSTER: Final = 3


def empty_overlay(size: int, backing: str, *, backing_format: str, cluster_bytes: int) -> bytes:
    """Return the file of an overlay of `size` bytes, rounded up to sectors, on the file `backing`.

    `cluster_bytes` is a power of two, and at least 64 KiB. One refcount block then covers the
    largest L1 table that QEMU accepts.
    """
    size, name = -(-size // _SECTOR_BYTES) * _SECTOR_BYTES, backing.encode()
    l1_entries = -(-size // (cluster_bytes * (cluster_bytes // _ENTRY.size)))
    l1_table = bytes(l1_entries * _ENTRY.size)
    clusters = _L1_CLUSTER + -(-len(l1_table) // cluster_bytes)
    extensions = header_extension(QCOW2_BACKING_FORMAT, backing_format.encode())
    extensions += header_extension(0, b"")
    header = HEADER.pack(
        *(b"QFI\xfb", 3, HEADER.size + len(extensions), len(name), cluster_bytes.bit_length() - 1),
        *(size, 0, l1_entries, _L1_CLUSTER * cluster_bytes if l1_entries else 0, cluster_bytes, 1),
        *(0, 0, 0, 0, 0, _REFCOUNT_ORDER, HEADER.size),
    )
    tables = (header + extensions + name, _ENTRY.pack(2 * cluster_bytes), b"\0\1" * clusters)
    return b"".join(table.ljust(cluster_bytes, b"\0") for table in tables) + l1_table
