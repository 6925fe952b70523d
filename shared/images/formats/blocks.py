"""Sets of disk blocks, and the extents from `qemu-img map` that fill them."""

from collections.abc import Iterable, Iterator
from typing import Final

from msgspec import Struct

BLOCK_BYTES: Final = 64 * 1024
_PAGE_BLOCKS: Final = 8_192
_FULL_PAGE: Final = (1 << _PAGE_BLOCKS) - 1
_FLAG_OF_DIGIT: Final = bytes.maketrans(b"01", b"\0\1")
_REVERSED_BITS: Final = bytes(int(f"{byte:08b}"[::-1], 2) for byte in range(256))


class Extent(Struct, frozen=True, kw_only=True):
    """A byte range of a disk, as `qemu-img map` lists it.

    Attributes:
        depth: the number of images above the one that determines the range's content.
        present: False if no image has allocated the range. `depth` then names the last image that
            is large enough to contain the range, which after a resize may be the top one.
        offset: the position of the data in that image's file, if it is stored there verbatim.
    """

    start: int
    length: int
    depth: int
    data: bool
    zero: bool = False
    present: bool = True
    offset: int | None = None


def runs_of(flags: bytes | bytearray) -> Iterator[tuple[int, int]]:
    """Yield the half-open index ranges (first, end) of consecutive 1 bytes among 0 bytes."""
    first = flags.find(1)
    while first >= 0:
        end = flags.find(0, first)
        end = len(flags) if end < 0 else end
        yield first, end
        first = flags.find(1, end)


class Blocks:
    """A set of the 64 KiB blocks of a disk of `size` bytes.

    Each page of 512 MiB is one integer, with the first block in its lowest bit. A page without
    blocks therefore costs almost no memory and no time.
    """

    def __init__(self, size: int) -> None:
        self.size = size
        self.count = -(-size // BLOCK_BYTES)
        self._pages = [0] * -(-self.count // _PAGE_BLOCKS)

    def add(self, start: int, length: int) -> None:
        """Add all blocks that overlap the byte range of `length` bytes from `start`."""
        for page, mask in self._masks(start // BLOCK_BYTES, -(-(start + length) // BLOCK_BYTES)):
            self._pages[page] = mask if mask is _FULL_PAGE else self._pages[page] | mask

    def grown_to(self, size: int) -> Blocks:
        """Return the same blocks as a set for a disk that is at least as large."""
        grown = Blocks(size)
        grown._pages[: len(self._pages)] = self._pages
        return grown

    def restrict_to(self, start: int, end: int) -> None:
        """Remove all blocks that do not overlap the byte range from `start` to `end`."""
        within = Blocks(self.size)
        within.add(start, end - start)
        self._pages = self.select(within, is_member=True)._pages

    def select(self, other: Blocks, *, is_member: bool) -> Blocks:
        """Return the intersection with `other` if `is_member`, or else the difference.

        Both sets must be for disks of the same size.
        """
        selected, pairs = Blocks(self.size), zip(self._pages, other._pages, strict=True)
        selected._pages = [own & (mask if is_member else ~mask) for own, mask in pairs]
        return selected

    def __contains__(self, block: int) -> bool:
        page, bit = divmod(block, _PAGE_BLOCKS)
        return bool(self._pages[page] >> bit & 1)

    def __len__(self) -> int:
        return sum(map(int.bit_count, self._pages))

    def touches(self, first: int, end: int) -> bool:
        """Return whether the set has any block with an index from `first` to `end - 1`."""
        return any(self._pages[page] & mask for page, mask in self._masks(first, end))

    def run_at(self, offset: int, limit: int) -> tuple[int, bool]:
        """Return the end of the run of blocks around byte `offset`, and whether it is in the set.

        A run is a sequence of blocks that are all in the set, or all outside it. Its end is a byte
        offset, and is at most `limit`. `offset` must be within the disk.
        """
        block = offset // BLOCK_BYTES
        has_data = block in self
        for page, mask in self._masks(block, -(-limit // BLOCK_BYTES)):
            if others := mask & (~self._pages[page] if has_data else self._pages[page]):
                end = page * _PAGE_BLOCKS + (others & -others).bit_length() - 1
                return end * BLOCK_BYTES, has_data
        return limit, has_data

    def runs(self, first: int = 0, end: int | None = None) -> Iterator[tuple[int, int]]:
        """Yield the half-open ranges (first, end) of consecutive block indexes in the set.

        Only the blocks from `first` to `end - 1` count, which by default are all.
        """
        run_first = run_end = 0
        for page, mask in self._masks(first, self.count if end is None else end):
            for low, high in _bit_runs(self._pages[page] & mask):
                if page * _PAGE_BLOCKS + low != run_end:
                    if run_end:
                        yield run_first, run_end
                    run_first = page * _PAGE_BLOCKS + low
                run_end = page * _PAGE_BLOCKS + high
        if run_end:
            yield run_first, run_end

    def bitmap(self) -> bytes:
        """Return the set as a bitmap with one bit per block, most significant bit first."""
        bits = b"".join(page.to_bytes(_PAGE_BLOCKS // 8, "little") for page in self._pages)
        return bits[: -(-self.count // 8)].translate(_REVERSED_BITS)

    def _masks(self, first: int, end: int) -> Iterator[tuple[int, int]]:
        """Yield the index of each page with blocks from `first` to `end - 1`, and their bits."""
        end = min(end, self.count)
        while first < end:
            page, low = divmod(first, _PAGE_BLOCKS)
            count = min(end - first, _PAGE_BLOCKS - low)
            yield page, _FULL_PAGE if count == _PAGE_BLOCKS else (1 << count) - 1 << low
            first += count


def _bit_runs(page: int) -> Iterable[tuple[int, int]]:
    """Return the half-open ranges of consecutive set bits in a page, from the lowest bit."""
    if page == _FULL_PAGE:
        return ((0, _PAGE_BLOCKS),)
    return runs_of(f"{page:b}"[::-1].encode().translate(_FLAG_OF_DIGIT)) if page else ()


def add_extents(blocks: Blocks, extents: Iterable[Extent], layers: int | None) -> None:
    """Add the byte ranges of selected `extents` to `blocks`.

    If `layers` is None, the extents that hold data are selected. Otherwise those that are
    allocated, as data or as zeros, in the top `layers` images of the disk chain are selected.
    """
    for extent in extents:
        if extent.data if layers is None else extent.present and extent.depth < layers:
            blocks.add(extent.start, extent.length)
