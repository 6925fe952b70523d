"""The archive: the log's old records, compressed, in files beside a master's copy.

A file holds consecutive records, and is named by the first and the last. It is a zip archive: any tool can open it, and each
block of records has a checksum and is read by itself. A block is a list of records in msgpack, named by its first.

A file is written once and never changed. It gets its name only when it is on the disk and was read again from there.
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

from shared.protocol.codec import DecodeError, decode, encode

# Small, since one event of a search is read by reading its block.
BLOCK_BYTES: Final = 64 * 1024
SUFFIX: Final = ".zip"
_NAME: Final = re.compile(r"records-(\d+)-(\d+)\.zip")


class ArchiveDamaged(OSError):
    """A file of the archive cannot be read."""


@dataclass(frozen=True, slots=True, order=True)
class Segment:
    """One file, with the positions of its first and its last record."""

    first: int
    last: int
    path: Path


class Archive:
    """The files in one folder, which need not exist. All methods wait for the disk."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._block: tuple[Path, int, list[bytes]] = (folder, 0, [])

    def segments(self) -> list[Segment]:
        """Return all files, by their first records."""
        paths = self.folder.iterdir() if self.folder.is_dir() else ()
        named = ((_NAME.fullmatch(path.name), path) for path in paths)
        return sorted(Segment(int(name[1]), int(name[2]), path) for name, path in named if name)

    def end(self) -> int:
        """Return up to which position the archive has every record."""
        end = 0
        for segment in self.segments():
            if segment.first > end + 1:
                break
            end = max(end, segment.last)
        return end

    def check(self) -> None:
        """Check that the files have no gaps between them, and match their checksums.

        Raises:
            ArchiveDamaged: it names every file that is damaged or follows a gap.
        """
        problems, end = [], 0
        for segment in self.segments():
            if segment.first > end + 1:
                problems.append(f"the records {end + 1} to {segment.first - 1} are missing")
            end = max(end, segment.last)
            try:
                with _failures_raised(segment.path), zipfile.ZipFile(segment.path) as file:
                    for name in file.namelist():
                        file.read(name)
            except ArchiveDamaged as error:
                problems.append(str(error))
        if problems:
            raise ArchiveDamaged(
                f"the log's archive is damaged: {'; '.join(problems)}."
                " Copy these files from another master's archive"
            )

    def read(self, *, after: int, limit: int) -> list[tuple[int, bytes]]:
        """Return records after this position, in order: at least one if the archive has the next, and at most `limit`.

        Raises:
            ArchiveDamaged: their file cannot be read.
        """
        position = after + 1
        for segment in self.segments():
            if segment.first <= position <= segment.last:
                return list(enumerate(self._records(segment, position, limit), position))
        return []

    def _records(self, segment: Segment, position: int, limit: int) -> list[bytes]:
        """Return up to `limit` of a file's records from this position on; its last block that was read is kept in memory."""
        path, first, block = self._block
        is_held = path == segment.path and first <= position < first + len(block)
        found = block[position - first :] if is_held else []
        position += len(found)
        if len(found) >= limit or position > segment.last:
            return found[:limit]
        with _failures_raised(segment.path), zipfile.ZipFile(segment.path) as file:
            names = file.namelist()
            for name in names[bisect_right(names, _block_name(position)) - 1 :]:
                first, block = int(name), decode(file.read(name), list[bytes])
                found += block[max(0, position - first) :]
                if len(found) >= limit:
                    break
        self._block = (segment.path, first, block)
        return found[:limit]

    def write(self, first: int, records: list[bytes]) -> Segment:
        """Write these consecutive records as one file, and return it once it is on the disk and was read from there.

        Raises:
            ArchiveDamaged: the disk returns something else.
            OSError: it cannot be written.
        """
        self.folder.mkdir(parents=True, exist_ok=True)
        last = first + len(records) - 1
        path = self.folder / f"records-{first:012}-{last:012}{SUFFIX}"
        draft = path.with_suffix(".part")
        with zipfile.ZipFile(draft, "w", zipfile.ZIP_DEFLATED) as file:
            for position, block in _blocks(first, records):
                file.writestr(_block_name(position), encode(block))
        _flush(draft)
        with _failures_raised(draft), zipfile.ZipFile(draft) as file:
            held = [
                data for name in file.namelist() for data in decode(file.read(name), list[bytes])
            ]
        if held != records:
            raise ArchiveDamaged(f"{draft} does not hold what was written")
        draft.replace(path)
        _flush(self.folder)
        return Segment(first, last, path)


def _block_name(position: int) -> str:
    return f"{position:012}"


def _blocks(first: int, records: Iterable[bytes]) -> Iterator[tuple[int, list[bytes]]]:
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


def _flush(path: Path) -> None:
    """Wait until a file or folder is on the disk, and have it read from there next time."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
        if path.is_file():
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    finally:
        os.close(descriptor)


@contextmanager
def _failures_raised(path: Path) -> Iterator[None]:
    try:
        yield
    except (zipfile.BadZipFile, zlib.error, DecodeError, EOFError, OSError, LookupError) as error:
        raise ArchiveDamaged(f"{path} cannot be read: {error}") from error
