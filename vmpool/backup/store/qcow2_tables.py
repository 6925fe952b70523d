"""Parses the header and cluster tables of a backup's qcow2 image, without using QEMU.

Only the subset of qcow2 that backups use is accepted: version 3, clusters of 64 KiB, and no
encryption, internal snapshots or incompatible features other than zstd compression. Any other
header is reported as damaged. Guest data is always decompressed by QEMU. Every read in this module
has a fixed limit, because the file is untrusted.
"""

import os
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from shared.images.formats.blocks import BLOCK_BYTES
from vmpool.backup.store.checksums import SEGMENT_BLOCKS, BlockSet, DamagedFile, describe_error
from vmpool.backup.store.file_io import open_regular

# The size in a header is untrusted. A list of the blocks of so large a disk takes up to 140 MiB.
DISK_BYTES_MAX: Final = 64 << 40
OFFSET_MASK: Final = 0x00FF_FFFF_FFFF_FE00
ZERO_FLAG: Final = 1
SECTOR_BYTES: Final = 512
_COMPRESSED_FLAG: Final = 1 << 62
# A compressed cluster's entry has the offset in these low bits, and above them the number of its
# sectors less one.
_COMPRESSED_OFFSET_BITS: Final = 54
_COMPRESSED_SECTORS_MASK: Final = 0xFF
# The incompatible feature of a header that ends with a compression type, and that type for zstd.
_COMPRESSION_FEATURE: Final = 1 << 3
_ZSTD_TYPE: Final = b"\1".ljust(8, b"\0")
_FEATURES_FIELD: Final = 13
_BACKING_FIELDS: Final = slice(2, 4)
# The header extension that names the backing file's format, and the end of the extensions.
_BACKING_EXTENSIONS: Final = struct.pack(">II8s8x", 0xE2792ACA, len(b"qcow2"), b"qcow2")
_HEADER: Final = struct.Struct(">4sIQIIQIIQQIIQQQQII")
_SEGMENT: Final = struct.Struct(f">{SEGMENT_BLOCKS}Q")
_EMPTY_SEGMENT: Final = bytes(_SEGMENT.size)
_ZERO_RUNS: Final = (bytes(8_192), bytes(512))
_TABLE_ENTRIES: Final = BLOCK_BYTES // 8
_REFCOUNTS_PER_CLUSTER: Final = BLOCK_BYTES // 2
_NAME_BYTES_MAX: Final = 1_023
_TABLE_CLUSTERS_MAX: Final = 128
# Magic, version, cluster bits, encryption, snapshots, refcount order.
_SUPPORTED: Final = (b"QFI\xfb", 3, 16, 0, 0, 4)


class Header(NamedTuple):
    """The variable fields of a qcow2 header. Names that end in `_at` are file offsets."""

    size: int
    backing_name: str
    is_compressed: bool
    l1_at: int
    l1_entries: int
    refcounts_at: int
    refcount_clusters: int


def parse_header(path: Path, cluster: bytes) -> Header:
    """Parse the first cluster of the image at `path`.

    Raises:
        DamagedFile: The header is invalid, or has features that backups do not use.
    """
    head = cluster.ljust(BLOCK_BYTES, b"\0")
    fields = _HEADER.unpack_from(head)
    magic, version, name_at, name_bytes, bits, size, encryption = fields[:7]
    l1_entries, l1_at, refcounts_at, refcount_clusters = fields[7:11]
    snapshots, _, features, _, _, order, length = fields[11:]
    is_zstd = length > _HEADER.size and head.startswith(_ZSTD_TYPE, _HEADER.size)
    if (
        (magic, version, bits, encryption, snapshots, order) != _SUPPORTED
        or features != (_COMPRESSION_FEATURE if is_zstd else 0)
        or name_bytes > _NAME_BYTES_MAX
        or name_at + name_bytes > BLOCK_BYTES
        or not size <= min(DISK_BYTES_MAX, l1_entries * _TABLE_ENTRIES * BLOCK_BYTES)
        or l1_entries > _TABLE_CLUSTERS_MAX * _TABLE_ENTRIES
        or not 0 < refcount_clusters <= _TABLE_CLUSTERS_MAX
    ):
        raise DamagedFile(path, "the qcow2 header is invalid")
    name = os.fsdecode(head[name_at : name_at + name_bytes]) if name_at else ""
    return Header(size, name, is_zstd, l1_at, l1_entries, refcounts_at, refcount_clusters)


def header_with_zstd(cluster: bytes) -> bytes:
    """Return the header of an export, which has no extensions, with zstd as its compression."""
    *fields, length = _HEADER.unpack_from(cluster)
    fields[_FEATURES_FIELD] = _COMPRESSION_FEATURE
    return _HEADER.pack(*fields, length + len(_ZSTD_TYPE)) + _ZSTD_TYPE


def header_with_backing_file(cluster: bytes | memoryview, name: bytes) -> bytes:
    """Return an image's first cluster with a qcow2 backing file, and no other header extension."""
    *fields, length = _HEADER.unpack_from(cluster)
    fields[_BACKING_FIELDS] = length + len(_BACKING_EXTENSIONS), len(name)
    header = _HEADER.pack(*fields, length) + cluster[_HEADER.size : length]
    return (header + _BACKING_EXTENSIONS + name).ljust(len(cluster), b"\0")


def compressed_entry(offset: int, length: int) -> int:
    """Return the L2 entry of a compressed cluster that consists of whole sectors."""
    return _COMPRESSED_FLAG | (length // SECTOR_BYTES - 1) << _COMPRESSED_OFFSET_BITS | offset


def data_range(entry: int) -> tuple[int, int]:
    """Return the file offset and the length of an L2 entry's data. The length is 0 for no data.

    Only an uncompressed cluster has the length BLOCK_BYTES.
    """
    if not entry & _COMPRESSED_FLAG:
        offset = 0 if entry & ZERO_FLAG else entry & OFFSET_MASK
        return offset, BLOCK_BYTES if offset else 0
    offset = entry & (1 << _COMPRESSED_OFFSET_BITS) - 1
    sectors = (entry >> _COMPRESSED_OFFSET_BITS & _COMPRESSED_SECTORS_MASK) + 1
    return offset, min(BLOCK_BYTES - 1, sectors * SECTOR_BYTES - offset % SECTOR_BYTES)


class Qcow2Tables:
    """The metadata of an image.

    Attributes:
        size: The virtual size of the disk in bytes.
        backing_name: The backing file as the header names it; empty for a full backup.
        is_compressed: Whether the image may contain clusters that are compressed with zstd.
    """

    def __init__(self, path: Path, read_cluster: Callable[[int], bytes], file_size: int) -> None:
        self._path, self._read_cluster, self._file_size = path, read_cluster, file_size
        header = self._header = parse_header(path, self._read(0, _HEADER.size))
        self.size, self.backing_name = header.size, header.backing_name
        self.is_compressed = header.is_compressed
        self._l1 = self._offsets(header.l1_at, header.l1_entries)

    def segments(self) -> Iterator[tuple[int, tuple[int, ...]]]:
        """Yield the number and the 256 L2 entries of each non-empty segment, in order."""
        for index, offset in self._l1:
            table = self._read(offset, BLOCK_BYTES)
            for start in range(0, BLOCK_BYTES, _SEGMENT.size):
                if not table.startswith(_EMPTY_SEGMENT, start):
                    segment = (index * BLOCK_BYTES + start) // _SEGMENT.size
                    yield segment, _SEGMENT.unpack_from(table, start)

    def allocated_blocks(self, *, zeros_only: bool = False) -> BlockSet:
        """Return the blocks that this image defines itself, as data or as zeros.

        With `zeros_only`, return only the blocks that it marks as zeros.
        """
        found = {}
        for segment, entries in self.segments():
            flags = map(_is_zero, entries) if zeros_only else entries
            if mask := sum(1 << bit for bit, flag in enumerate(flags) if flag):
                found[segment] = mask
        return found

    def read_data(self, entry: int) -> bytes:
        """Return the data of an L2 entry as it is stored, without decompressing it; b"" for none."""
        offset, length = data_range(entry)
        return self._read_cluster(offset)[:length].ljust(length, b"\0") if length else b""

    def assert_not_truncated(self) -> None:
        """Check that the file contains all its clusters. QEMU would read zeros beyond its end.

        The last reference count usually decides this. The cluster tables are read only if that cluster is
        beyond the end of the file, which an interrupted merge can also cause.

        Raises:
            DamagedFile: The file is truncated.
        """
        header = self._header
        blocks = self._offsets(header.refcounts_at, header.refcount_clusters * _TABLE_ENTRIES, 8)
        if blocks:
            index, offset = blocks[-1]
            used = -(-len(_strip_zeros(self._read(offset, BLOCK_BYTES))) // 2)
            if used and (index * _REFCOUNTS_PER_CLUSTER + used) * BLOCK_BYTES <= self._file_size:
                return
        for segment, entries in self.segments():
            for block, entry in enumerate(entries, segment * SEGMENT_BLOCKS):
                offset, length = data_range(entry)
                if length == BLOCK_BYTES:
                    self._assert_within(offset, min(length, self.size - block * BLOCK_BYTES))
                elif length:
                    self._assert_within(offset, length)

    def _offsets(
        self, start: int, count: int, required: int | None = None
    ) -> list[tuple[int, int]]:
        """Read a qcow2 table, and return (index, cluster offset) for each entry that is in use.

        The table begins at the file offset `start`, and has `count` entries of 8 bytes. The file
        must contain `required` bytes of the table; by default, all of them.

        Raises:
            DamagedFile: The table is misaligned or truncated.
        """
        self._assert_within(start, count * 8 if required is None else required)
        clusters = (self._read(at, 0) for at in range(start, start + count * 8, BLOCK_BYTES))
        table = _strip_zeros(b"".join(clusters)[: count * 8])
        entries = struct.iter_unpack(">Q", table + bytes(-len(table) % 8))
        return [(n, x & OFFSET_MASK) for n, (x,) in enumerate(entries) if x & OFFSET_MASK]

    def _read(self, offset: int, required: int) -> bytes:
        """Return the cluster at an offset, of which the file must contain `required` bytes.

        Raises:
            DamagedFile: The offset is not aligned to a cluster, or the file is too short.
        """
        if offset % BLOCK_BYTES:
            raise DamagedFile(self._path, "a qcow2 table has an invalid offset")
        self._assert_within(offset, required)
        return self._read_cluster(offset)

    def _assert_within(self, offset: int, length: int) -> None:
        if offset + length > self._file_size:
            reason = f"the file ends after {self._file_size} bytes, but its tables refer to more"
            raise DamagedFile(self._path, reason)


def _strip_zeros(table: bytes) -> bytes:
    """Return `table.rstrip(b"\\0")`, which is slow for the mostly empty tables of an image."""
    length = len(table)
    for zeros in _ZERO_RUNS:
        while table.endswith(zeros, 0, length):
            length -= len(zeros)
    return table[:length].rstrip(b"\0")


def _is_zero(entry: int) -> bool:
    return entry & (ZERO_FLAG | _COMPRESSED_FLAG) == ZERO_FLAG


@contextmanager
def open_tables(image: Path) -> Iterator[Qcow2Tables]:
    """Open the metadata of an image.

    Raises:
        DamagedFile: The image is missing or unreadable, or its metadata is invalid.
    """
    try:
        with open_regular(image) as file:
            descriptor = file.fileno()
            size = os.fstat(descriptor).st_size
            yield Qcow2Tables(image, lambda at: os.pread(descriptor, BLOCK_BYTES, at), size)
    except OSError as error:
        raise DamagedFile(image, describe_error(error)) from error
