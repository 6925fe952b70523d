"""The log archive: old log records in compressed files next to a master's log replica.

Each file (a segment) contains consecutive records, and is named after the first and last position.
It is a zip archive, so standard tools can open it. Each zip member is one block: a msgpack list of
records, named after its first position. A block has its own checksum and can be read independently.

A segment is immutable. It gets its final name only after it has been synced to disk, read back and
compared.
"""

import os
import re
import zipfile
import zlib
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from shared.process.files import PRIVATE_DIRECTORY, PRIVATE_FILE, rename_durably
from shared.protocol.codec import DecodeError, decode, encode

# Blocks are small, because an audit query must read a whole block to get one event.
BLOCK_BYTES: Final = 64 * 1024
SUFFIX: Final = ".zip"
_NAME: Final = re.compile(r"records-(\d+)-(\d+)\.zip")


class ArchiveDamaged(OSError):
    """A file of the archive is missing, unreadable or corrupt."""


@dataclass(frozen=True, slots=True, order=True)
class Segment:
    """One archive file, with the positions of its first and last record."""

    first: int
    last: int
    path: Path


class Archive:
    """The archive files in one directory, which need not exist. All methods block on disk I/O."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._cached_block: tuple[Path, int, list[bytes]] = (directory, 0, [])

    def segments(self) -> list[Segment]:
        """Return all segments, sorted by their first position."""
        paths = self.directory.iterdir() if self.directory.is_dir() else ()
        named = ((_NAME.fullmatch(path.name), path) for path in paths)
        return sorted(Segment(int(name[1]), int(name[2]), path) for name, path in named if name)

    def end(self) -> int:
        """Return the position up to which the archive has all records; 0 if it lacks record 1."""
        end = 0
        for segment in self.segments():
            if segment.first > end + 1:
                break
            end = max(end, segment.last)
        return end

    def check(self) -> None:
        """Check that the segments have no gaps between them and match their checksums.

        Raises:
            ArchiveDamaged: the message lists all damaged files and missing ranges.
        """
        problems, end = [], 0
        for segment in self.segments():
            if segment.first > end + 1:
                problems.append(f"records {end + 1} to {segment.first - 1} are missing")
            end = max(end, segment.last)
            try:
                with _translate_read_errors(segment.path), zipfile.ZipFile(segment.path) as file:
                    for name in file.namelist():
                        file.read(name)
            except ArchiveDamaged as error:
                problems.append(str(error))
        if problems:
            raise ArchiveDamaged(
                f"the log archive is damaged: {'; '.join(problems)}. Copy these files from "
                "another master's archive"
            )

    def read(self, *, after: int, limit: int) -> list[tuple[int, bytes]]:
        """Return up to `limit` records after position `after`, as (position, data) in order.

        The records come from one segment, so there may be fewer than `limit`. The result is empty
        only if the archive lacks the next record.

        Raises:
            ArchiveDamaged: the segment cannot be read.
        """
        position = after + 1
        for segment in self.segments():
            if segment.first <= position <= segment.last:
                return list(enumerate(self._read_segment(segment, position, limit), position))
        return []

    def _read_segment(self, segment: Segment, position: int, limit: int) -> list[bytes]:
        """Return up to `limit` records of a segment from `position` on; cache the last block read."""
        path, first, block = self._cached_block
        is_cached = path == segment.path and first <= position < first + len(block)
        records = block[position - first :] if is_cached else []
        position += len(records)
        if len(records) >= limit or position > segment.last:
            return records[:limit]
        with _translate_read_errors(segment.path), zipfile.ZipFile(segment.path) as file:
            names = file.namelist()
            for name in names[bisect_right(names, _block_name(position)) - 1 :]:
                first, block = int(name), decode(file.read(name), list[bytes])
                records += block[max(0, position - first) :]
                if len(records) >= limit:
                    break
        self._cached_block = (segment.path, first, block)
        return records[:limit]

    def write(self, first: int, records: list[bytes]) -> Segment:
        """Write consecutive records, starting at position `first`, as a new segment.

        Returns after the file has been synced to disk, read back and compared.

        Raises:
            ArchiveDamaged: the data that was read back differs.
            OSError: the file cannot be written.
        """
        self.directory.mkdir(parents=True, exist_ok=True, mode=PRIVATE_DIRECTORY)
        last = first + len(records) - 1
        path = self.directory / f"records-{first:012}-{last:012}{SUFFIX}"
        temporary = path.with_suffix(".part")
        temporary.touch(mode=PRIVATE_FILE)
        with zipfile.ZipFile(temporary, "w", zipfile.ZIP_DEFLATED) as file:
            for position, block in _split_into_blocks(first, records):
                file.writestr(_block_name(position), encode(block))
        _sync_and_evict(temporary)
        with _translate_read_errors(temporary), zipfile.ZipFile(temporary) as file:
            read_back = [
                data for name in file.namelist() for data in decode(file.read(name), list[bytes])
            ]
        if read_back != records:
            raise ArchiveDamaged(f"{temporary} differs from the data that was written to it")
        rename_durably(temporary, path)
        return Segment(first, last, path)


def _block_name(position: int) -> str:
    return f"{position:012}"


def _split_into_blocks(first: int, records: Iterable[bytes]) -> Iterator[tuple[int, list[bytes]]]:
    """Yield (first position, records) for blocks of up to BLOCK_BYTES, or of one larger record.

    If there are no records, one empty block is yielded.
    """
    block: list[bytes] = []
    size = 0
    for data in records:
        if block and size + len(data) > BLOCK_BYTES:
            yield first, block
            first += len(block)
            block, size = [], 0
        block.append(data)
        size += len(data)
    yield first, block


def _sync_and_evict(path: Path) -> None:
    """Sync a file to disk, and evict its data from the page cache."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    finally:
        os.close(descriptor)


@contextmanager
def _translate_read_errors(path: Path) -> Iterator[None]:
    """Convert errors from reading the archive file at `path` to ArchiveDamaged."""
    try:
        yield
    except (zipfile.BadZipFile, zlib.error, DecodeError, EOFError, OSError, LookupError) as error:
        raise ArchiveDamaged(f"{path} cannot be read: {error}") from error
