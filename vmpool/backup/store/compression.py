"""Converts a qcow2 export into an image with zstd-compressed clusters while it is received.

QEMU's tools compress only a complete image, which would first have to be stored uncompressed.

An export has its tables before its data (`Qcow2Layout`), and compressed data is never longer. The
tables are therefore written unchanged, and the data clusters are compressed and appended. Their new
locations and reference counts are collected in temporary files, so memory does not grow with the
disk. `write_tables` then updates the tables in place.

The file is not a valid image before that. It is a draft, which no backup depends on yet
(docs/design/backups.md#compression).
"""

import os
import struct
from collections import deque
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, Final

import zstandard

from shared.images.formats.blocks import BLOCK_BYTES
from shared.process.files import open_private
from vmpool.backup.store.checksums import DamagedFile
from vmpool.backup.store.file_io import spool_file
from vmpool.backup.store.qcow2_tables import (
    OFFSET_MASK,
    SECTOR_BYTES,
    ZERO_FLAG,
    Header,
    compressed_entry,
    header_with_zstd,
    parse_header,
)

# Level 3, which QEMU uses, takes 40 % longer for a Debian guest, and saves 3 % more.
LEVEL: Final = 1
THREADS_MAX: Final = 4
# The clusters that a thread compresses in one step. Less than one cluster of padding is added.
BATCH_CLUSTERS: Final = 64
_COPIED_FLAG: Final = 1 << 63
_ENTRY: Final = struct.Struct(">Q")
_REFCOUNT: Final = struct.Struct(">H")
_TABLE: Final = struct.Struct(f">{BLOCK_BYTES // _ENTRY.size}Q")
_REFCOUNTS_PER_CLUSTER: Final = BLOCK_BYTES // _REFCOUNT.size


def pack(cluster: bytes, compressor: zstandard.ZstdCompressor) -> bytes:
    """Return a cluster as it is stored: compressed and padded to a sector, or else unchanged.

    The length shows which form it has. A `cluster` that is shorter than 64 KiB is already compressed.
    """
    packed = compressor.compress(cluster) if len(cluster) == BLOCK_BYTES else cluster
    # qcow2 records the length in sectors. With padding, a merge copies exactly the same bytes.
    packed += bytes(-len(packed) % SECTOR_BYTES)
    return packed if len(packed) < BLOCK_BYTES else cluster


def _pack_batch(clusters: list[bytes]) -> list[bytes]:
    compressor = zstandard.ZstdCompressor(LEVEL)
    return [pack(cluster, compressor) for cluster in clusters]


class CompressingSink:
    """A `Sink` for a qcow2 export. Call `write_tables` after the file has been closed.

    `write` also accepts a data cluster that is already packed, which is stored as it is.
    """

    _header: Header

    def __init__(self, image: Path, file: IO[bytes], cleanup: ExitStack) -> None:
        self._image, self._file = image, file
        # The L2 entry of each received data cluster, and the reference count of each file cluster.
        self._entries = cleanup.enter_context(spool_file(image.parent))
        self._refcounts = cleanup.enter_context(spool_file(image.parent))
        self._thread_count = min(THREADS_MAX, len(os.sched_getaffinity(0)))
        self._threads = cleanup.enter_context(ThreadPoolExecutor(self._thread_count))
        self._batch: list[bytes] = []
        self._pending: deque[Future[list[bytes]]] = deque()
        # File offsets. The start of the data is known when the L1 table has been received.
        self._end, self._l2_tables_at, self._data_at = 0, 0, BLOCK_BYTES
        # The references to the incomplete cluster at the end of the file.
        self._references = 0

    def write(self, data: bytes | memoryview, /) -> None:
        """Write the next cluster of the export."""
        if self._end < self._data_at:
            self._write_metadata(bytes(data))
        else:
            self._batch.append(bytes(data))
            if len(self._batch) == BATCH_CLUSTERS:
                self._submit(pending_max=self._thread_count)

    def seek(self, offset: int, _whence: int, /) -> None:
        """Write the next cluster of the export, which contains only zeros."""
        self.write(bytes(offset) if self._end < self._data_at else b"")

    def truncate(self, size: int, /) -> None:
        """Write the remaining data of an export of `size` bytes, and complete the last cluster."""
        if size % BLOCK_BYTES:
            raise DamagedFile(self._image, "the export does not consist of whole clusters")
        self._submit(pending_max=0)
        self._align()
        self._file.truncate(self._end)

    def _write_metadata(self, cluster: bytes) -> None:
        if not self._end:
            header = self._header = parse_header(self._image, cluster)
            l1_clusters = max(1, -(-header.l1_entries * _ENTRY.size // BLOCK_BYTES))
            self._l2_tables_at = self._data_at = header.l1_at + l1_clusters * BLOCK_BYTES
        elif self._header.l1_at <= self._end < self._l2_tables_at:
            self._data_at += sum(map(bool, _TABLE.unpack(cluster))) * BLOCK_BYTES
        self._append(cluster)

    def _submit(self, *, pending_max: int) -> None:
        """Start to compress the batch, and store batches until only `pending_max` are pending."""
        self._pending.append(self._threads.submit(_pack_batch, self._batch))
        self._batch = []
        while len(self._pending) > pending_max:
            self._store(self._pending.popleft().result())

    def _store(self, clusters: list[bytes]) -> None:
        """Append a batch. The uncompressed clusters come last, because they must be aligned."""
        entries = [ZERO_FLAG] * len(clusters)
        for index, data in enumerate(clusters):
            if 0 < len(data) < BLOCK_BYTES:
                entries[index] = compressed_entry(self._append(data), len(data))
        for index, data in enumerate(clusters):
            if len(data) == BLOCK_BYTES:
                self._align()
                entries[index] = self._append(data) | _COPIED_FLAG
        self._entries.write(b"".join(map(_ENTRY.pack, entries)))

    def _append(self, data: bytes) -> int:
        """Write at most 64 KiB, count a reference to each cluster touched, and return the offset."""
        start = self._end
        self._file.write(data)
        self._end += len(data)
        self._references += 1
        if self._end // BLOCK_BYTES > start // BLOCK_BYTES:
            self._refcounts.write(_REFCOUNT.pack(self._references))
            self._references = 1 if self._end % BLOCK_BYTES else 0
        return start

    def _align(self) -> None:
        if self._references:
            self._refcounts.write(_REFCOUNT.pack(self._references))
            self._references = 0
            self._end = self._file.seek(-self._end % BLOCK_BYTES, os.SEEK_CUR)

    def write_tables(self) -> None:
        """Update the header and the tables of the image for its compressed data.

        Raises:
            DamagedFile: The export had a different layout.
            OSError: The image cannot be read or written.
        """
        with self._image.open("r+b") as file:
            _write_at(file, 0, header_with_zstd(_read_at(file, 0)))
            for offset in range(self._l2_tables_at, self._data_at, BLOCK_BYTES):
                entries = _TABLE.unpack(_read_at(file, offset))
                _write_at(file, offset, _TABLE.pack(*map(self._new_entry, entries)))
            self._write_refcounts(file)

    def _new_entry(self, entry: int) -> int:
        """Return the L2 entry that replaces an entry of the export."""
        if not entry & OFFSET_MASK:
            return entry
        position = ((entry & OFFSET_MASK) - self._data_at) // BLOCK_BYTES * _ENTRY.size
        if position != self._entries.tell():
            if position:
                raise DamagedFile(self._image, "the data of the export is not in order")
            self._entries.seek(0)
        return int.from_bytes(self._entries.read(_ENTRY.size))

    def _write_refcounts(self, file: IO[bytes]) -> None:
        """Write the refcount blocks, and free those that the shorter file no longer needs."""
        table_at = self._header.refcounts_at
        blocks_at = table_at + self._header.refcount_clusters * BLOCK_BYTES
        count = -(-self._end // BLOCK_BYTES // _REFCOUNTS_PER_CLUSTER)
        unused = (self._header.l1_at - blocks_at) // BLOCK_BYTES - count
        _write_at(file, table_at + count * _ENTRY.size, bytes(unused * _ENTRY.size))
        first_unused = blocks_at // BLOCK_BYTES + count
        _write_at(self._refcounts, first_unused * _REFCOUNT.size, bytes(unused * _REFCOUNT.size))
        for offset in range(0, count * BLOCK_BYTES, BLOCK_BYTES):
            block = _read_at(self._refcounts, offset).ljust(BLOCK_BYTES, b"\0")
            _write_at(file, blocks_at + offset, block)


@contextmanager
def compressed_output(image: Path) -> Iterator[CompressingSink]:
    """Yield a sink that writes a compressed `image`, and complete its tables if the block succeeds.

    The image must not exist. The caller must delete it after an error.
    """
    with ExitStack() as cleanup:
        with open(image, "xb", opener=open_private) as file:
            sink = CompressingSink(image, file, cleanup)
            yield sink
        sink.write_tables()


def _read_at(file: IO[bytes], offset: int) -> bytes:
    file.seek(offset)
    return file.read(BLOCK_BYTES)


def _write_at(file: IO[bytes], offset: int, data: bytes) -> None:
    file.seek(offset)
    file.write(data)
