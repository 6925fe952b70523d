"""Validates and reads the images of the transfer format `qcow2-delta`.

Such an image is a qcow2 overlay from a client or from another pool, so it is untrusted. QEMU would
open the backing file and the data file that it names. This module therefore reads the tables
itself, through a function that can read only the image. The name of the backing file is compared
with the disk's content IDs, and is never used as a path (I29).

`Qcow2Delta` reads any delta from a complete file. `DeltaDecoder` reads a host's export in one pass.

The backing file's name is the base's UUID. A header extension has the image's own, and says whether
it is a whole disk, which alone empties the destination. A delta has version 3, clusters of 64 KiB
and no compression. It takes at least 256 KiB, and 64 KiB for each changed 512 MiB.

See docs/design/storage.md#qcow2-deltas.
"""

import uuid
from array import array
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import compress
from typing import Final

from shared.images.formats.blocks import BLOCK_BYTES, Blocks
from shared.images.formats.qcow2 import HEADER, IDENTITY, IDENTITY_EXTENSION
from shared.images.formats.vhd import Read
from shared.storage.disk_images import QCOW2, qcow2_extension, read_qcow2_header

_CLUSTER: Final = BLOCK_BYTES
_ENTRIES: Final = _CLUSTER // 8  # table entries per cluster
_OFFSET: Final = (1 << 56) - 512
_COMPRESSED: Final = 1 << 62
_ZERO: Final = 1
_ZERO_CLUSTER: Final = bytes(_CLUSTER)
# A file may exceed twice the size of its disk by this much, for the tables of a small disk.
_EXCESS_BYTES_MAX: Final = 64 << 20
_REWRITE: Final = "rewrite it with `qemu-img convert -O qcow2 -F qcow2 -B BASE`"


@dataclass(frozen=True, slots=True, kw_only=True)
class Qcow2Delta:
    """The metadata of a qcow2 delta for a disk of `size` bytes.

    Attributes:
        own: The content ID of the disk after the import, or "" if vmpool has not written the image.
        parent: The content ID that the disk must have before, or "" if the image names none.
        is_whole: The image has no base, and replaces the disk's content.
    """

    own: str
    parent: str
    size: int
    is_whole: bool
    l1_offset: int

    def ranges(self, read: Read) -> Iterator[tuple[int | None, int, int]]:
        """Yield (file offset, disk offset, length) in bytes for each range that the image changes.

        The file offset is None for a range of zeros. The ranges are in the order of the disk.
        """
        for table, first in self._tables(read):
            for offset, start, length in _runs(self.clusters(read, table, first)):
                yield offset, start, min(length, self.size - start)

    def check(self, read: Read, file_size: int) -> None:
        """Verify that all tables and data are in the file, and that no cluster has two uses.

        The work of an import is thereby limited by the length of the upload.

        Raises:
            ValueError: The image is damaged, incomplete or compressed.
        """
        if file_size > 2 * self.size + _EXCESS_BYTES_MAX:
            raise ValueError(f"the file is much larger than its disk; {_REWRITE}")
        used = bytearray(-(-file_size // _CLUSTER))

        def use(offset: int, length: int) -> None:
            first, count = offset // _CLUSTER, -(-length // _CLUSTER)
            if offset + length > file_size:
                raise ValueError("it is incomplete")
            if offset % _CLUSTER or not offset or used.find(1, first, first + count) >= 0:
                raise ValueError("one of its clusters overlaps other content")
            used[first : first + count] = b"\1" * count

        use(self.l1_offset, 8 * _table_count(self.size))
        for table, _ in self._tables(read):
            use(table, _CLUSTER)
        for offset, _, length in self.ranges(read):
            if offset is not None:
                use(offset, length)

    def _tables(self, read: Read) -> Iterator[tuple[int, int]]:
        """Yield the file offset of each L2 table, and the disk offset at which its range starts."""
        for number, entry in enumerate(_entries(read, self.l1_offset, _table_count(self.size))):
            if entry & _OFFSET:
                yield entry & _OFFSET, number * _ENTRIES * _CLUSTER

    def clusters(self, read: Read, table: int, first: int) -> Iterator[tuple[int | None, int]]:
        """Yield (file offset or None for zeros, disk offset) for the clusters of one L2 table."""
        entries = _entries(read, table, _ENTRIES)
        starts = range(first, min(self.size, first + _ENTRIES * _CLUSTER), _CLUSTER)
        for start, entry in compress(zip(starts, entries, strict=False), entries):
            if entry & _COMPRESSED:
                raise ValueError(f"it is compressed; {_REWRITE}")
            yield None if entry & _ZERO else entry & _OFFSET, start


def read_qcow2_delta(read: Read) -> Qcow2Delta:
    """Return the metadata in the header of a qcow2 delta. The caller must then `check` the tables.

    Raises:
        struct.error, ValueError: The image is not a qcow2 image, is damaged, or is unsupported.
    """
    header, head = read_qcow2_header(read), read(0, _CLUSTER)
    _, version, name_at, _, bits, size, _, l1_count, l1_offset, *more = HEADER.unpack_from(head)
    features, header_bytes = more[4], more[-1]
    if header.has_data_file:
        raise ValueError(f"its data is in another file; {_REWRITE}")
    if header.is_encrypted or (version, bits, features) != (3, _CLUSTER.bit_length() - 1, 0):
        raise ValueError(f"it does not have the default options of qcow2; {_REWRITE}")
    if l1_count < _table_count(size):
        raise ValueError("its L1 table is too short")
    identity = qcow2_extension(head[: name_at or None], header_bytes, IDENTITY_EXTENSION)
    own, is_whole = IDENTITY.unpack(identity) if identity else (b"", False)
    if is_whole and header.below:
        raise ValueError("it is a whole disk, but names a backing file")
    name = header.below.rpartition("/")[2].removesuffix(f".{QCOW2}") or header.below
    return Qcow2Delta(
        own=str(uuid.UUID(bytes=own)) if own else "",
        parent=name.encode("unicode_escape").decode(),  # An error message may quote it.
        size=size,
        is_whole=is_whole,
        l1_offset=l1_offset,
    )


class DeltaDecoder:
    """Decodes a qcow2 delta while it arrives, so that it need not be stored.

    The image must have the order of `Qcow2Layout`: the header, the L1 table, the L2 tables, and then
    the data in the order of the disk. Every table is thus checked before the first data is returned.
    `check_header` is called first, and must refuse a delta that is larger than the disk. The decoder
    needs at most two bits of memory for each cluster of that size.

    Attributes:
        own: The content ID of the disk after the import.
        position: The offset in the image of the next cluster to decode.
        zeros: The blocks that the caller must zero after `finish`. A whole disk has none, because it
            is written to an empty disk.
    """

    def __init__(self, check_header: Callable[[Qcow2Delta], None]) -> None:
        self.own, self.zeros = "", Blocks(0)
        self._check_header = check_header
        self._delta: Qcow2Delta | None = None
        self._data = Blocks(0)
        # The disk offsets of the L2 tables and of the data clusters that have not arrived yet.
        self._tables = deque[int]()
        self._starts = _starts_of(self._data)
        self.position = 0
        # The offset in the image at which all clusters known so far end.
        self._end = _CLUSTER

    @property
    def size(self) -> int:
        """The size of the disk in bytes, or 0 until the header has arrived."""
        return self._data.size

    def feed(self, offset: int, data: memoryview) -> list[tuple[int, memoryview]]:
        """Decode whole clusters at `offset` in the image, and return (disk offset, data) to write.

        Clusters that were skipped since the last call are zeros, and repeated ones are ignored.

        Raises:
            struct.error, ValueError: The image is damaged or unsupported, or has another order.
        """
        if offset % _CLUSTER or len(data) % _CLUSTER:
            raise ValueError("it is incomplete")
        while self.position < offset:
            self._decode(memoryview(_ZERO_CLUSTER))
        places = range(self.position - offset, len(data), _CLUSTER)
        found = [(at, self._decode(data[at : at + _CLUSTER])) for at in places]
        runs = _runs((at, start) for at, start in found if start is not None)
        size = self._data.size
        return [(start, data[at:][: min(length, size - start)]) for at, start, length in runs]

    def finish(self, length: int) -> None:
        """Verify that the image, which has ended after `length` bytes, is complete.

        Raises:
            struct.error, ValueError: As for `feed`, or the image is incomplete.
        """
        self.feed(length, memoryview(b""))
        if self.position < self._end:
            raise ValueError("it is incomplete")

    def _decode(self, cluster: memoryview) -> int | None:
        """Decode the next cluster, and return its disk offset if it has data other than zeros."""
        at, self.position = self.position, self.position + _CLUSTER
        if at >= self._end:
            raise ValueError("it continues after its last cluster")

        def read(offset: int, length: int) -> bytes:
            return bytes(cluster[offset : offset + length])

        if (delta := self._delta) is None:
            self._read_header(read)
        elif at < delta.l1_offset:
            pass  # The reference counts are not needed.
        elif (first := (at - delta.l1_offset) // 8) < max(1, _table_count(delta.size)):
            count = min(_ENTRIES, _table_count(delta.size) - first)
            for number, entry in enumerate(_entries(read, 0, count), first):
                if entry & _OFFSET:
                    self._expect(entry & _OFFSET)
                    self._tables.append(number * _ENTRIES * _CLUSTER)
        elif self._tables:
            for offset, start in delta.clusters(read, 0, self._tables.popleft()):
                if offset is None:
                    self.zeros.add(start, _CLUSTER)
                else:
                    self._expect(offset)
                    self._data.add(start, _CLUSTER)
        else:
            start = next(self._starts)
            if not _ZERO_CLUSTER.startswith(cluster):
                return start
            self.zeros.add(start, _CLUSTER)
        return None

    def _read_header(self, read: Read) -> None:
        self._delta = delta = read_qcow2_delta(read)
        self._check_header(delta)
        if delta.l1_offset % _CLUSTER or not delta.l1_offset:
            raise ValueError("one of its clusters overlaps other content")
        # Only reference counts precede the table. They need two bytes for each cluster.
        if delta.l1_offset > 2 * delta.size // _CLUSTER + _EXCESS_BYTES_MAX:
            raise ValueError("its L1 table is too far from its header")
        self.own, self._data = delta.own, Blocks(delta.size)
        self._starts = _starts_of(self._data)  # This is first read after the last table.
        self.zeros = Blocks(0 if delta.is_whole else delta.size)
        self._end = delta.l1_offset + _CLUSTER * max(1, -(-_table_count(delta.size) // _ENTRIES))

    def _expect(self, offset: int) -> None:
        """Add the cluster that a table names. It must directly follow all clusters known so far."""
        if offset != self._end:
            raise ValueError("its clusters are not in the order of the disk")
        self._end += _CLUSTER


def _starts_of(blocks: Blocks) -> Iterator[int]:
    """Yield the disk offset of each block."""
    for first, end in blocks.runs():
        yield from range(first * _CLUSTER, end * _CLUSTER, _CLUSTER)


def _table_count(size: int) -> int:
    return -(-size // (_ENTRIES * _CLUSTER))


def _entries(read: Read, offset: int, count: int) -> array[int]:
    entries = array("Q", read(offset, 8 * count))
    entries.byteswap()
    return entries


def _runs(clusters: Iterator[tuple[int | None, int]]) -> Iterator[tuple[int | None, int, int]]:
    """Join consecutive clusters of zeros, and clusters of data that are also adjacent in the file."""
    run_offset: int | None = None
    run_start = length = 0
    for offset, start in clusters:
        following = None if run_offset is None else run_offset + length
        if not length or (offset, start) != (following, run_start + length):
            if length:
                yield run_offset, run_start, length
            run_offset, run_start, length = offset, start, 0
        length += _CLUSTER
    if length:
        yield run_offset, run_start, length
