"""The qcow2 format (version 3): an image that holds the clusters with data, all tables before them.

A cluster's place follows from the number of those with data before it, so no table is kept in memory. All numbers are
big-endian.
"""

import struct
from array import array
from bisect import bisect_right
from collections.abc import Iterator
from typing import Final

from host_agent.core.images.blocks import BLOCK_BYTES, Blocks
from host_agent.core.images.parts import DiskRange, Part

_CLUSTER: Final = BLOCK_BYTES
_ENTRIES: Final = _CLUSTER // 8  # of a table in one cluster
_COUNTS: Final = _CLUSTER // 2  # of references in one cluster
_COPIED: Final = 1 << 63
_ZERO: Final = 1
_HEADER: Final = struct.Struct(">4sIQIIQIIQQIIQQQQII")


def _clusters(entries: int, of_each: int) -> int:
    return -(-entries // of_each)


class Qcow2Layout:
    """The qcow2 image of a disk.

    `zeros` are clusters that take no space, and read as zeros whatever a backing file contains.
    """

    def __init__(self, blocks: Blocks, zeros: Blocks | None = None) -> None:
        self._blocks, self._zeros = blocks, zeros
        sets = [blocks] if zeros is None else [blocks, zeros]
        # Runs of clusters with data: the first of each, and how many there are before it.
        self._firsts, self._before = array("Q"), array("Q")
        data = 0
        for first, end in blocks.runs():
            self._firsts.append(first)
            self._before.append(data)
            data += end - first
        tables = _clusters(blocks.count, _ENTRIES)
        self._tables = array(
            "Q",
            (
                n
                for n in range(tables)
                if any(x.touches(n * _ENTRIES, (n + 1) * _ENTRIES) for x in sets)
            ),
        )
        fixed = 1 + max(1, _clusters(tables, _ENTRIES)) + len(self._tables) + data
        counts, indexes = 1, 1
        while counts * _COUNTS < fixed + counts + indexes:
            counts = _clusters(fixed + counts + indexes, _COUNTS)
            indexes = _clusters(counts, _ENTRIES)
        self._index_at = 1
        self._counts_at = self._index_at + indexes
        self._top_at = self._counts_at + counts
        self._tables_at = self._top_at + max(1, _clusters(tables, _ENTRIES))
        self._data_at = self._tables_at + len(self._tables)
        self._end = self._data_at + data
        self._table_count = tables
        self.size = self._end * _CLUSTER

    def parts(self, offset: int, length: int) -> Iterator[Part]:
        """Yield what the image holds from `offset` on."""
        while length > 0:
            cluster, within = divmod(offset, _CLUSTER)
            taken = min(length, _CLUSTER - within)
            if cluster >= self._data_at:
                yield DiskRange(self._guest_cluster(cluster) * _CLUSTER + within, taken)
            else:
                yield self._table(cluster)[within:][:taken]
            offset, length = offset + taken, length - taken

    def _guest_cluster(self, cluster: int) -> int:
        number = cluster - self._data_at
        run = bisect_right(self._before, number) - 1
        return int(self._firsts[run] + number - self._before[run])

    def _table(self, cluster: int) -> bytes:
        if cluster == 0:
            return self._header()
        if cluster < self._counts_at:
            first = (cluster - self._index_at) * _ENTRIES
            last = min(self._top_at - self._counts_at, first + _ENTRIES)
            return _table(((self._counts_at + number) * _CLUSTER) for number in range(first, last))
        if cluster < self._top_at:
            first = (cluster - self._counts_at) * _COUNTS
            used = max(0, min(self._end - first, _COUNTS))
            return (b"\0\1" * used).ljust(_CLUSTER, b"\0")
        if cluster < self._tables_at:
            return self._top(cluster - self._top_at)
        return self._clusters_of(self._tables[cluster - self._tables_at])

    def _header(self) -> bytes:
        header = _HEADER.pack(
            *(b"QFI\xfb", 3, 0, 0, 16, self._blocks.size, 0, self._table_count),
            *(self._top_at * _CLUSTER, self._index_at * _CLUSTER),
            *(self._counts_at - self._index_at, 0, 0, 0, 0, 0, 4, _HEADER.size),
        )
        return header.ljust(_CLUSTER, b"\0")

    def _top(self, number: int) -> bytes:
        """Return a cluster of the table that says where the tables of clusters are."""
        first, entries = number * _ENTRIES, array("Q", bytes(_CLUSTER))
        begin = bisect_right(self._tables, first - 1) if first else 0
        for place in range(begin, len(self._tables)):
            table = self._tables[place]
            if table >= first + _ENTRIES:
                break
            entries[table - first] = (self._tables_at + place) * _CLUSTER | _COPIED
        entries.byteswap()
        return entries.tobytes()

    def _clusters_of(self, table: int) -> bytes:
        """Return a table that says where 8192 clusters are."""
        first = table * _ENTRIES
        end = min(first + _ENTRIES, self._blocks.count)
        entries = array("Q", bytes(_CLUSTER))
        run = max(0, bisect_right(self._firsts, first) - 1)
        for cluster in range(first, end):
            if cluster in self._blocks:
                while run + 1 < len(self._firsts) and self._firsts[run + 1] <= cluster:
                    run += 1
                place = self._data_at + self._before[run] + cluster - self._firsts[run]
                entries[cluster - first] = place * _CLUSTER | _COPIED
            elif self._zeros is not None and cluster in self._zeros:
                entries[cluster - first] = _ZERO
        entries.byteswap()
        return entries.tobytes()


def _table(entries: Iterator[int]) -> bytes:
    values = array("Q", entries)
    values.byteswap()
    return values.tobytes().ljust(_CLUSTER, b"\0")
