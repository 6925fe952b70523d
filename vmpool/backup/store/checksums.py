"""Checksums of backups.

A checksum table (DISK.sums) describes the whole disk of one restore point as the guest sees it,
independently of the images that store it. A merge changes images but not the content of the
remaining restore points, so it never rewrites a table and cannot hide damage.

A table has an XXH3-64 checksum for each block of 64 KiB, or eight zero bytes for a block of zeros.
It is a sorted sequence of records, one for each segment of 256 blocks that holds data: the
segment's number as a big-endian 64-bit integer, and then its 256 checksums.

The manifest (checksums.json) has the checksums of the tables and of the backup's description.
"""

import os
import struct
from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, Final

import msgspec
from msgspec import Struct
from xxhash import xxh3_64, xxh3_64_digest, xxh3_64_hexdigest

from shared.images.formats.blocks import BLOCK_BYTES
from shared.process.files import open_private
from vmpool.backup.errors import BackupError
from vmpool.backup.store.description import DESCRIPTION, Backup
from vmpool.backup.store.file_io import open_regular, read_file

MANIFEST: Final = "checksums.json"
TABLE_SUFFIX: Final = ".sums"
METADATA_BYTES_MAX: Final = 1 << 20
SUM_BYTES: Final = 8
SEGMENT_BLOCKS: Final = 256
ZERO_SUM: Final = bytes(SUM_BYTES)
ZERO_SEGMENT: Final = ZERO_SUM * SEGMENT_BLOCKS
_RECORD: Final = struct.Struct(f">Q{len(ZERO_SEGMENT)}s")
_HASH_OF_ZEROS: Final = xxh3_64_digest(bytes(BLOCK_BYTES))
_RECORDS_PER_READ: Final = 512
READ_ERRORS: Final = (OSError, ValueError, RecursionError, msgspec.DecodeError)

# A set of blocks: for each segment's number, a bit mask of its blocks, the first in the lowest bit.
BlockSet = dict[int, int]


class DamagedFile(BackupError):
    """A file of a backup is missing, unreadable or altered."""

    def __init__(self, path: Path, reason: str) -> None:
        super().__init__(f"{path} is damaged: {reason}")
        self.path, self.reason = path, reason


class DiskChecksums(Struct, frozen=True, kw_only=True):
    """A disk's entry in the manifest.

    Attributes:
        size: The virtual size of the disk in bytes.
        table_bytes: The size of its checksum table.
        table_checksum: The checksum of that table.
        chain: An ID that a full backup shares with all incremental backups that follow it.
        position: 0 for the full backup, and one more than its base for an incremental backup.
    """

    size: int
    table_bytes: int
    table_checksum: str
    chain: str
    position: int


class Manifest(Struct, frozen=True, kw_only=True):
    """The checksums of the backup named `made`. `disks` is keyed by image file name."""

    made: str
    description_checksum: str
    disks: dict[str, DiskChecksums]


class _ManifestFile(Struct, frozen=True):
    """The content of checksums.json: an encoded `Manifest` and its checksum."""

    checksum: str
    manifest: msgspec.Raw


def block_checksum(block: bytes | memoryview) -> bytes:
    """Return the checksum of a block. The last block of a disk is padded with zeros.

    A block of zeros has the checksum ZERO_SUM.
    """
    if len(block) < BLOCK_BYTES:
        block = bytes(block).ljust(BLOCK_BYTES, b"\0")
    checksum = xxh3_64_digest(block)
    return ZERO_SUM if checksum == _HASH_OF_ZEROS else checksum


def description_checksum(backup: Backup) -> str:
    """Return the checksum of a backup's identity, disks and VM settings, which never change."""
    disks = [(disk.vdi, disk.name, disk.size, disk.snapshot) for disk in backup.disks]
    identity = (backup.format, backup.vm, backup.name, backup.made, backup.pool)
    settings = (backup.record, backup.vbds, backup.vifs, backup.networks, backup.vtpm)
    return xxh3_64_hexdigest(msgspec.json.encode((identity, disks, settings), order="sorted"))


def write_manifest(directory: Path, backup: Backup, disks: dict[str, DiskChecksums]) -> None:
    """Write the manifest of a new backup. `disks` is keyed by the file name of the image."""
    manifest = Manifest(
        made=backup.made, description_checksum=description_checksum(backup), disks=disks
    )
    encoded = msgspec.json.encode(manifest)
    file = _ManifestFile(xxh3_64_hexdigest(encoded), msgspec.Raw(encoded))
    (directory / MANIFEST).write_bytes(msgspec.json.encode(file))


def read_manifest(directory: Path, *, is_required: bool = False) -> Manifest | None:
    """Return the manifest in a backup's directory, or None if the backup has no checksums.

    Raises:
        DamagedFile: The manifest is damaged. A missing manifest counts as damaged if `is_required`
            is set or a checksum table exists.
    """
    path = directory / MANIFEST
    try:
        file = msgspec.json.decode(read_file(path, METADATA_BYTES_MAX), type=_ManifestFile)
        manifest = msgspec.json.decode(file.manifest, type=Manifest)
    except FileNotFoundError:
        if is_required or any(directory.glob(f"*{TABLE_SUFFIX}")):
            raise DamagedFile(path, "the file is missing") from None
        return None
    except READ_ERRORS as error:
        raise DamagedFile(path, describe_error(error)) from error
    if xxh3_64_hexdigest(bytes(file.manifest)) != file.checksum:
        raise DamagedFile(path, "the file does not match its checksum")
    if manifest.made != directory.name:
        raise DamagedFile(path, "the file belongs to another backup")
    return manifest


def verify_description(directory: Path, backup: Backup) -> Manifest | None:
    """Verify a backup's description against its manifest, and return the manifest.

    Returns:
        None if the backup has no checksums.

    Raises:
        DamagedFile: The description or the manifest is damaged.
    """
    manifest = read_manifest(directory, is_required=backup.has_checksums)
    if manifest and manifest.description_checksum != description_checksum(backup):
        raise DamagedFile(directory / DESCRIPTION, "the file does not match its checksum")
    return manifest


def describe_error(error: Exception) -> str:
    """Return the reason why a file could not be read or parsed."""
    if isinstance(error, FileNotFoundError):
        return "the file is missing"
    return f"the file cannot be read ({getattr(error, 'strerror', None) or error})"


class ChecksumTable:
    """An open, validated checksum table. Only its index is held in memory.

    Attributes:
        segments: The sorted numbers of the segments that contain data.
        size: The virtual size of the disk in bytes.
    """

    def __init__(self, path: Path, file: BinaryIO, segments: array[int], size: int) -> None:
        self._path, self._file = path, file
        self.segments = segments
        self.size = size

    def checksums(self, segment: int) -> bytes:
        """Return the concatenated checksums of the 256 blocks (16 MiB) of a segment.

        For a segment without data, these are the checksums of zero blocks.

        Raises:
            DamagedFile: The table can no longer be read.
        """
        index = bisect_left(self.segments, segment)
        if index == len(self.segments) or self.segments[index] != segment:
            return ZERO_SEGMENT
        try:
            record = os.pread(self._file.fileno(), _RECORD.size, index * _RECORD.size)
            return bytes(_RECORD.unpack(record)[1])
        except (OSError, struct.error) as error:
            raise DamagedFile(self._path, describe_error(error)) from error

    def next_segment_offset(self, offset: int) -> int:
        """Return the start of the first segment with data that contains or follows `offset`.

        The result is the size of the disk if there is no such segment.
        """
        segment_bytes = SEGMENT_BLOCKS * BLOCK_BYTES
        index = bisect_left(self.segments, offset // segment_bytes)
        return self.segments[index] * segment_bytes if index < len(self.segments) else self.size

    def differences(self, other: ChecksumTable | None = None) -> BlockSet:
        """Return the blocks that differ from `other`, or all non-zero blocks if it is None."""
        found = {}
        for segment in {*self.segments, *(other.segments if other else ())}:
            theirs = other.checksums(segment) if other else ZERO_SEGMENT
            if (ours := self.checksums(segment)) != theirs:
                pairs = enumerate(zip(array("Q", ours), array("Q", theirs), strict=True))
                found[segment] = sum(1 << bit for bit, (a, b) in pairs if a != b)
        return found

    def mismatches(self, offset: int, data: bytes | memoryview) -> Iterator[int]:
        """Yield the numbers of the blocks in `data` that do not match their checksums.

        `offset` is the position of `data` on the disk, and must be aligned to a block.
        """
        view, loaded, checksums = memoryview(data), -1, b""
        for start in range(0, len(view), BLOCK_BYTES):
            block = (offset + start) // BLOCK_BYTES
            segment, bit = divmod(block, SEGMENT_BLOCKS)
            if segment != loaded:
                loaded, checksums = segment, self.checksums(segment)
            actual = block_checksum(view[start : start + BLOCK_BYTES])
            if not checksums.startswith(actual, bit * SUM_BYTES):
                yield block


@contextmanager
def open_table(image: Path, entry: DiskChecksums) -> Iterator[ChecksumTable]:
    """Open an image's checksum table, and validate it against its manifest entry.

    Raises:
        DamagedFile: The table is missing or altered.
    """
    path, checksum, segments = image.with_suffix(TABLE_SUFFIX), xxh3_64(), array("Q")
    assert_table_size(image, entry)
    try:
        file = open_regular(path)
    except OSError as error:
        raise DamagedFile(path, describe_error(error)) from error
    with file:
        try:
            while records := file.read(_RECORDS_PER_READ * _RECORD.size):
                checksum.update(records)
                segments.extend(segment for segment, _ in _RECORD.iter_unpack(records))
        except (OSError, struct.error) as error:
            raise DamagedFile(path, describe_error(error)) from error
        if checksum.hexdigest() != entry.table_checksum:
            raise DamagedFile(path, "the file does not match its checksum")
        yield ChecksumTable(path, file, segments, entry.size)


def assert_table_size(image: Path, entry: DiskChecksums) -> None:
    """Check that an image's checksum table has the recorded size, without reading it.

    Raises:
        DamagedFile: The table is missing or has a different size.
    """
    path = image.with_suffix(TABLE_SUFFIX)
    try:
        size = path.stat().st_size
    except OSError as error:
        raise DamagedFile(path, describe_error(error)) from error
    if size != entry.table_bytes:
        raise DamagedFile(path, f"the file has {size} bytes instead of {entry.table_bytes}")


def write_table(image: Path, segments: Iterable[tuple[int, bytes]]) -> tuple[int, str]:
    """Write an image's checksum table, and return its size in bytes and its checksum.

    `segments` yields each segment's number and its 256 checksums, in ascending order. Segments that
    contain only zeros are omitted from the table.
    """
    checksum = xxh3_64()
    with open(image.with_suffix(TABLE_SUFFIX), "wb", opener=open_private) as file:
        for segment, checksums in segments:
            if checksums != ZERO_SEGMENT:
                record = _RECORD.pack(segment, checksums)
                checksum.update(record)
                file.write(record)
        return file.tell(), checksum.hexdigest()


def union(*sets: BlockSet) -> BlockSet:
    """Return the blocks that are in any of the sets."""
    result: BlockSet = {}
    for blocks in sets:
        for segment, mask in blocks.items():
            result[segment] = result.get(segment, 0) | mask
    return result


def difference(blocks: BlockSet, others: BlockSet) -> BlockSet:
    """Return the blocks that are in `blocks` but not in `others`."""
    masks = ((segment, mask & ~others.get(segment, 0)) for segment, mask in blocks.items())
    return {segment: mask for segment, mask in masks if mask}


def add_block(blocks: BlockSet, block: int) -> None:
    """Add a block to a set."""
    segment, bit = divmod(block, SEGMENT_BLOCKS)
    blocks[segment] = blocks.get(segment, 0) | 1 << bit


def count_bytes(blocks: BlockSet) -> int:
    """Return the total size of a set of blocks in bytes, at 64 KiB for each block."""
    return sum(mask.bit_count() for mask in blocks.values()) * BLOCK_BYTES


def byte_ranges(blocks: BlockSet, size: int) -> Iterator[tuple[int, int]]:
    """Yield the byte range (start, exclusive end) of each run of consecutive blocks.

    The ranges are in ascending order, and are clipped to the disk size `size`.
    """
    start = end = 0
    for segment in sorted(blocks):
        mask, block = blocks[segment], segment * SEGMENT_BLOCKS
        while mask:
            gap = (mask & -mask).bit_length() - 1
            mask >>= gap
            length = (~mask & (mask + 1)).bit_length() - 1
            mask >>= length
            if (block + gap) * BLOCK_BYTES != end:
                if start < min(end, size):
                    yield start, min(end, size)
                start = (block + gap) * BLOCK_BYTES
            block += gap + length
            end = block * BLOCK_BYTES
    if start < min(end, size):
        yield start, min(end, size)
