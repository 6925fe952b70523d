"""Reads the disk of a backup and verifies it against its checksums.

Only a sandboxed qemu-nbd reads the images, so neither this machine nor the host needs a temporary
file. The checksum table, not the image, determines which blocks a restore reads: a damaged qcow2
table can neither hide data nor add any. Blocks of zeros are neither read nor sent.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import AsyncExitStack, ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from itertools import islice
from typing import Final

from shared.images.control import CommandControl
from shared.images.formats.blocks import BLOCK_BYTES, Blocks
from shared.images.formats.parts import DiskRange, FileRange
from shared.images.image_map import QEMU_IMAGES
from shared.images.nbd import PIECE_BYTES, BlockingNbdClient, NbdImage
from shared.images.options import ImageOptions
from shared.storage.disk_locks import lock_error
from shared.xenapi.chunks import HEAD, LAST
from shared.xenapi.errors import SrBackendFailure
from shared.xenapi.wording import format_sizes
from vmpool.backup.errors import BackupError
from vmpool.backup.store.checksums import BlockSet, ChecksumTable, add_block, byte_ranges
from vmpool.backup.store.qcow2_tables import DISK_BYTES_MAX
from vmpool.client.input_file import stream_input
from vmpool.client.transfers import Source

_NO_PROGRESS: Final = CommandControl(lambda _share: None, lambda: False)


class UnreadableImage(BackupError):
    """QEMU has rejected an image."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Content:
    """A disk's data as a stream in XenServer's chunked format.

    Attributes:
        disk_size: The virtual size of the disk in bytes.
        size: The length of the stream in bytes.
        is_estimate: Whether `size` is only an estimate.
        file: The stream, which can be read only once.
    """

    disk_size: int
    size: int
    is_estimate: bool = False
    file: Source


class ImageReader:
    """Reads blocks from an open image. If `image` is None, every block is unreadable."""

    def __init__(self, runner: asyncio.Runner, image: NbdImage | None) -> None:
        self._runner, self._image = runner, image
        self.size = image.size if image else 0

    def data_ranges(self, options: ImageOptions) -> list[tuple[int, int]]:
        """Return the byte ranges (start, end) that contain data according to the qcow2 tables.

        Raises:
            UnreadableImage: The tables cannot be read.
        """
        blocks = Blocks(self.size)
        with _translate_qemu_errors():
            self._runner.run(QEMU_IMAGES.add_blocks(blocks, options, None, _NO_PROGRESS))
        return [(a * BLOCK_BYTES, min(b * BLOCK_BYTES, self.size)) for a, b in blocks.runs()]

    def read(
        self,
        ranges: list[tuple[int, int]],
        table: ChecksumTable | None,
        on_bad: Callable[[int], None],
    ) -> Iterator[tuple[int, bytes | memoryview]]:
        """Read byte ranges (start, end), and yield the offset and data of each piece.

        The data is valid only until the next piece is requested. `on_bad` is called with the number
        of each block that is unreadable or does not match `table`, before its piece is yielded. An
        unreadable block is yielded as zeros.

        Raises:
            BackupError: qemu-nbd has terminated, which does not imply that the image is damaged.
        """
        try:
            for start, data in self._read(ranges, on_bad):
                for block in table.mismatches(start, data) if table else ():
                    on_bad(block)
                yield start, data
        except ConnectionError as error:
            # An OSError would be mistaken for a lost connection to the pool.
            raise BackupError(f"the backup cannot be read: {error}") from error

    def _read(
        self, ranges: list[tuple[int, int]], on_bad: Callable[[int], None]
    ) -> Iterator[tuple[int, bytes | memoryview]]:
        done = 0
        if self._image is not None:
            # After the first error, the rest is read with one request at a time.
            with suppress(OSError), closing(BlockingNbdClient(self._image.path)) as pipelined:
                for part, data in zip(
                    _pieces(ranges), pipelined.read(_pieces(ranges)), strict=True
                ):
                    assert not isinstance(data, FileRange), "none was requested"
                    yield part.start, data
                    done += 1
        for start, length in islice(_pieces(ranges), done, None):
            yield start, self._read_piece(start, length, on_bad)

    def _read_piece(self, start: int, length: int, on_bad: Callable[[int], None]) -> bytes:
        """Read one piece. After an error, retry each block, and substitute zeros for bad ones."""
        try:
            if self._image is not None and start + length <= self.size:
                return self._runner.run(self._image.read(start, length))
        except ConnectionError:
            raise
        except OSError:
            pass  # The blocks are retried one by one.
        if length <= BLOCK_BYTES:
            on_bad(start // BLOCK_BYTES)
            return bytes(length)
        starts = range(start, start + length, BLOCK_BYTES)
        return b"".join(
            self._read_piece(at, min(BLOCK_BYTES, start + length - at), on_bad) for at in starts
        )


@contextmanager
def open_reader(options: ImageOptions | None) -> Iterator[ImageReader]:
    """Open an image for reading. If `options` is None, the reader has no image.

    Raises:
        UnreadableImage: QEMU has rejected the image.
        BackupError: QEMU was killed or has timed out, or another process has locked the image.
    """
    stack = AsyncExitStack()
    with asyncio.Runner() as runner:
        try:
            yield ImageReader(runner, runner.run(_open(stack, options)) if options else None)
        finally:
            runner.run(stack.aclose())


async def _open(stack: AsyncExitStack, options: ImageOptions) -> NbdImage:
    with _translate_qemu_errors():
        image = await stack.enter_async_context(QEMU_IMAGES.open_image(options, writes=False))
    if image.size > DISK_BYTES_MAX:
        size, limit = format_sizes(image.size, DISK_BYTES_MAX)
        raise UnreadableImage(
            f"the image specifies a disk size of {size}, but the limit is {limit}"
        )
    return image


@contextmanager
def _translate_qemu_errors() -> Iterator[None]:
    """Raise UnreadableImage if QEMU rejects an image, and BackupError for other failures."""
    try:
        yield
    except SrBackendFailure as error:
        if locked := lock_error(error.parameters[-1]):
            raise BackupError(
                "the backup cannot be read, because another process has opened one of its images"
                f" for writing: stop that process, and try again ({locked.parameters[1]})"
            ) from error
        # A signal or a timeout leaves no exit code.
        kind = UnreadableImage if error.parameters[0].isdigit() else BackupError
        raise kind(f"the backup cannot be read: {error.parameters[-1]}") from error


def _abort_on_bad_block(block: int) -> None:
    raise UnreadableImage(f"the backup cannot be read at byte {block * BLOCK_BYTES}")


@contextmanager
def open_content(
    options: ImageOptions | None,
    table: ChecksumTable | None = None,
    on_bad: Callable[[int], None] = _abort_on_bad_block,
) -> Iterator[Content]:
    """Yield the content of an image as a raw disk in XenServer's chunked format.

    `table` selects the blocks to read, and verifies them. Without it, the qcow2 tables select the
    blocks. If `options` is None, there is no image, and every block is unreadable. `on_bad` is
    called for each bad block, as in `ImageReader.read`; the default raises UnreadableImage.

    Raises:
        BackupError: The image cannot be read. Reading the content's stream can also raise this
            error.
    """
    with ExitStack() as stack:
        reader = stack.enter_context(open_reader(options))
        if table is None:
            disk_size, ranges = reader.size, reader.data_ranges(options) if options else []
        else:
            disk_size, ranges = table.size, list(byte_ranges(table.differences(), table.size))
        size = sum(HEAD.size + part.length for part in _pieces(ranges)) + len(LAST)

        def chunks() -> Iterator[bytes]:
            for start, data in reader.read(ranges, table, on_bad):
                yield HEAD.pack(start, len(data)) + data
            yield LAST

        file = stream_input("", stack.enter_context(closing(chunks()))).file  # type: ignore[type-var]
        yield Content(disk_size=disk_size, size=size, file=file)


def find_bad_blocks(
    options: ImageOptions,
    table: ChecksumTable | None,
    blocks: BlockSet,
    throttle: Callable[[int], None],
) -> BlockSet:
    """Read `blocks`, and return the subset that is unreadable or does not match `table`.

    `throttle` is called with the size of each read in bytes.

    Raises:
        UnreadableImage: QEMU has rejected the image.
    """
    bad: BlockSet = {}
    with open_reader(options) as reader:
        ranges = list(byte_ranges(blocks, table.size if table else reader.size))
        for _, data in reader.read(ranges, table, lambda block: add_block(bad, block)):
            throttle(len(data))
    return bad


def _pieces(ranges: Iterable[tuple[int, int]]) -> Iterator[DiskRange]:
    """Split byte ranges (start, end) into pieces of at most PIECE_BYTES."""
    for first, end in ranges:
        for start in range(first, end, PIECE_BYTES):
            yield DiskRange(start, min(PIECE_BYTES, end - start))
