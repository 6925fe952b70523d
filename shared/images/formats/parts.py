"""Building blocks for export images that are generated on the fly and never stored.

The content at each offset of such an image follows from the disk and its set of data blocks.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple, Protocol


class DiskRange(NamedTuple):
    """A range of the disk's content from `start`. Bytes beyond the end of the disk are zeros."""

    start: int
    length: int


class Zeros(NamedTuple):
    """A run of zero bytes, where the disk has no data."""

    length: int


class FileRange(NamedTuple):
    """Disk content at offset `start` in one file of the disk chain. File 0 is the top image."""

    file: int
    start: int
    length: int


Part = bytes | DiskRange | Zeros


class ImageLayout(Protocol):
    """The layout of an image of `size` bytes."""

    size: int

    def parts(self, offset: int, length: int) -> Iterator[Part]:
        """Yield the parts that make up `length` bytes of the image from `offset`."""
        ...


def coalesce_parts(parts: Iterable[Part], disk_size: int, bytes_max: int) -> Iterator[Part]:
    """Yield the same content with adjacent disk ranges merged, up to `bytes_max` bytes each.

    Longer ranges are split, and any portion beyond `disk_size` becomes `Zeros`. Literal bytes and
    `Zeros` are passed on unchanged, whatever their length.
    """
    pending: DiskRange | None = None
    for part in _split_parts(parts, disk_size, bytes_max):
        if pending is not None:
            length = pending.length + part.length if isinstance(part, DiskRange) else 0
            if length and length <= bytes_max and part[0] == pending.start + pending.length:
                pending = DiskRange(pending.start, length)
                continue
            yield pending
            pending = None
        if isinstance(part, DiskRange):
            pending = part
        else:
            yield part
    if pending is not None:
        yield pending


def _split_parts(parts: Iterable[Part], disk_size: int, bytes_max: int) -> Iterator[Part]:
    """Split disk ranges at `bytes_max`, and replace any portion beyond the disk with `Zeros`."""
    for part in parts:
        if not isinstance(part, DiskRange):
            yield part
            continue
        part_end = part.start + part.length
        end = max(part.start, min(part_end, disk_size))
        for start in range(part.start, end, bytes_max):
            yield DiskRange(start, min(bytes_max, end - start))
        if part_end > end:
            yield Zeros(part_end - end)
