"""Maps a disk's data to offsets in the files of its chain, so that it can be read without QEMU."""

from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from typing import Final

from shared.images.formats.blocks import Extent
from shared.images.formats.parts import DiskRange, FileRange, Part, Zeros

# Extents beyond this limit are read through QEMU. This many take 28 MiB of memory.
EXTENTS_MAX: Final = 1_000_000
_NO_FILE: Final = 0xFFFF_FFFF


class StoredData:
    """A map from a disk's extents to their offsets in the files of the disk chain.

    `files` is the number of images from the top of the chain down to the deepest one that is used.
    """

    def __init__(self) -> None:
        self._starts, self._ends, self._offsets = array("Q"), array("Q"), array("Q")
        self._files = array("I")
        self.files = 0

    def add(self, extents: Iterable[Extent]) -> None:
        """Add extents from `qemu-img map`, which must arrive in the order of the disk.

        Only zero extents and those that are stored verbatim are mapped, up to `EXTENTS_MAX`. The
        others are left to be read through QEMU.
        """
        for extent in extents:
            is_stored = extent.data and extent.offset is not None
            # Other extents, such as compressed ones, must be read through QEMU.
            if (is_stored or extent.zero) and len(self._starts) < EXTENTS_MAX:
                self._starts.append(extent.start)
                self._ends.append(extent.start + extent.length)
                self._offsets.append((is_stored and extent.offset) or 0)
                self._files.append(extent.depth if is_stored else _NO_FILE)
                self.files = max(self.files, extent.depth + 1 if is_stored else 0)

    def locate(self, parts: Iterable[Part]) -> Iterator[Part | FileRange]:
        """Yield the same content, with mapped disk ranges replaced by `FileRange` or `Zeros`."""
        for part in parts:
            if isinstance(part, DiskRange):
                yield from self._locate_range(*part)
            else:
                yield part

    def _locate_range(self, start: int, length: int) -> Iterator[Part | FileRange]:
        end = start + length
        while start < end:
            number = bisect_right(self._starts, start) - 1
            if number < 0 or start >= self._ends[number]:
                following = number + 1
                until = self._starts[following] if following < len(self._starts) else end
                taken = min(until, end) - start
                yield DiskRange(start, taken)
            else:
                taken = min(self._ends[number], end) - start
                file, offset = self._files[number], self._offsets[number]
                if file == _NO_FILE:
                    yield Zeros(taken)
                else:
                    yield FileRange(file, offset + start - self._starts[number], taken)
            start += taken
