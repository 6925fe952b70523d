"""The layout of a raw image, which is the disk's content with its known holes."""

from collections.abc import Iterator

from shared.images.formats.blocks import BLOCK_BYTES, Blocks
from shared.images.formats.parts import DiskRange, Part, Zeros


class RawLayout:
    """The layout of a raw image, in which everything outside `blocks` is a hole."""

    def __init__(self, blocks: Blocks) -> None:
        self._blocks = blocks
        self.size = blocks.size

    def parts(self, offset: int, length: int) -> Iterator[Part]:
        """Yield the parts that make up `length` bytes of the image from `offset`.

        Each run of data blocks is a `DiskRange`, and each hole is `Zeros`.
        """
        while length > 0:
            end, has_data = self._blocks.run_at(offset, offset + length)
            taken = end - offset
            yield DiskRange(offset, taken) if has_data else Zeros(taken)
            offset, length = offset + taken, length - taken

    def hole(self, offset: int) -> int:
        """Return the length in bytes of the hole from `offset`, or 0 if there is none."""
        if offset >= self.size or offset // BLOCK_BYTES in self._blocks:
            return 0
        return self._blocks.run_at(offset, self.size)[0] - offset
