"""Sets of blocks of a disk, and what `qemu-img map` says of them."""

from collections.abc import Iterable, Iterator
from typing import Final

from msgspec import Struct

BLOCK_BYTES: Final = 64 * 1024


class Extent(Struct, frozen=True, kw_only=True):
    """A range of a disk as `qemu-img map` lists it.

    `depth`: how many images lie above the one that decides its content. `offset`: where that has the data in its file, if it
    is there as it is. `present` is false if no image has allocated the range. `depth` then names the last image that is
    large enough to contain the range, which after a resize may be the uppermost one.
    """

    start: int
    length: int
    depth: int
    data: bool
    zero: bool = False
    present: bool = True
    offset: int | None = None


def runs_of(flags: bytes | bytearray) -> Iterator[tuple[int, int]]:
    """Yield the ranges of bytes that are 1, among those that are 0: the first, and the one after the last."""
    first = flags.find(1)
    while first >= 0:
        end = flags.find(0, first)
        end = len(flags) if end < 0 else end
        yield first, end
        first = flags.find(1, end)


class Blocks:
    """A set of blocks of 64 KiB of a disk of `size` bytes."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.count = -(-size // BLOCK_BYTES)
        self._has = bytearray(self.count)

    def add(self, start: int, length: int) -> None:
        """Add all blocks that this range touches."""
        first, end = start // BLOCK_BYTES, min(self.count, -(-(start + length) // BLOCK_BYTES))
        if end > first:
            self._has[first:end] = b"\1" * (end - first)

    def keep(self, start: int, end: int) -> None:
        """Remove all blocks that this range does not touch."""
        first, behind = start // BLOCK_BYTES, -(-end // BLOCK_BYTES)
        self._has[:first] = bytes(min(first, self.count))
        self._has[behind:] = bytes(max(0, self.count - behind))

    def select(self, other: "Blocks", *, is_member: bool) -> "Blocks":
        """Return the blocks of this set that are, or are not, also in another set of the same size."""
        selected = Blocks(self.size)
        for first, end in self.runs():
            at = first
            while (at := other._has.find(is_member, at, end)) >= 0:
                until = other._has.find(not is_member, at, end)
                until = end if until < 0 else until
                selected.add(at * BLOCK_BYTES, (until - at) * BLOCK_BYTES)
                at = until
        return selected

    def __contains__(self, block: int) -> bool:
        return bool(self._has[block])

    def __len__(self) -> int:
        return self._has.count(1)

    def touches(self, first: int, end: int) -> bool:
        """Return whether any block from `first` to before `end` is in the set."""
        return self._has.find(1, first, end) >= 0

    def run_at(self, offset: int) -> tuple[int, bool]:
        """Return where the range around this byte ends, before the disk's end, and whether it is in the set."""
        block = offset // BLOCK_BYTES
        has_data = self._has[block]
        end = self._has.find(1 - has_data, block)
        return (self.size if end < 0 else end * BLOCK_BYTES), bool(has_data)

    def runs(self) -> Iterator[tuple[int, int]]:
        """Return the ranges of blocks in the set: the first, and the one after the last."""
        return runs_of(self._has)

    def bitmap(self) -> bytes:
        """Return a bit for each block, the first one in the highest bit."""
        bits = bytearray(-(-self.count // 8))
        for first, end in self.runs():
            for block in range(first, end):
                bits[block // 8] |= 0x80 >> block % 8
        return bytes(bits)


def add_extents(blocks: Blocks, extents: Iterable[Extent], layers: int | None) -> None:
    """Add what the uppermost `layers` images decide, or without that number, what any image holds data of."""
    for extent in extents:
        if extent.data if layers is None else extent.present and extent.depth < layers:
            blocks.add(extent.start, extent.length)
