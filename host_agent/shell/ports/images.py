"""The port interface for disk content, implemented with QEMU's tools and in memory."""

from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Protocol

from shared.images.control import CommandControl, Space
from shared.images.formats.blocks import Blocks
from shared.images.formats.stored import StoredData
from shared.images.options import ImageOptions, OpenImage
from shared.protocol.storage import ImportDisk


class Images(Protocol):
    """Opens and inspects the disk images of one host."""

    def open_image(
        self, image_options: ImageOptions, *, writes: bool
    ) -> AbstractAsyncContextManager[OpenImage]:
        """Return a context manager that opens an image, read-only unless `writes` is set.

        An image that is opened read-only may also be open elsewhere.

        Raises:
            SrBackendFailure: the image cannot be opened.
        """
        ...

    async def add_blocks(
        self,
        blocks: Blocks,
        image_options: ImageOptions,
        layers: int | None,
        control: CommandControl,
        stored: StoredData | None = None,
    ) -> None:
        """Scan a disk's allocation map, and add the relevant blocks to `blocks`.

        Args:
            layers: add the blocks whose content the top `layers` images of the disk chain
                determine. With None, add all blocks that hold data.
            stored: if given, also receives the locations of the data in the image files.
        """
        ...

    async def layers_above(self, image_options: ImageOptions, name: str) -> int | None:
        """Return the number of images above the image `name` in the disk chain, or None if absent."""
        ...


class ReceivedImage(Protocol):
    """An uploaded image that is complete and has been validated."""

    @property
    def uuid(self) -> str:
        """The UUID that identifies the image's content, or "" if it has none."""
        ...

    @property
    def is_difference(self) -> bool:
        """Whether the image is a delta against the disk's current content."""
        ...

    async def estimate(self, target: ImageOptions, control: CommandControl) -> int:
        """Estimate the bytes that `apply` allocates. A full image assumes an emptied `target`."""
        ...

    async def apply(self, target: ImageOptions, control: CommandControl) -> None:
        """Write the image's content to the disk `target`."""
        ...


class ReceivedFile(Protocol):
    """A temporary file that holds the part of an image that has been uploaded so far."""

    path: Path

    @property
    def space(self) -> Space | None:
        """The space claim for the file."""
        ...

    async def read(self, offset: int, length: int) -> bytes:
        """Return `length` bytes from `offset`."""
        ...

    async def write(self, offset: int, data: bytes) -> None:
        """Write `data` at `offset`.

        Raises:
            OSError, XenApiError: there is not enough space.
        """
        ...

    async def image(self, action: ImportDisk, length: int) -> ReceivedImage:
        """Validate the first `length` bytes for the import `action`, and return the image.

        Raises:
            OSError, XenApiError: the image is incomplete, or unsuitable for this disk.
        """
        ...


class ReceivedFiles(Protocol):
    """Creates temporary files for uploads that must be complete before the disk is modified."""

    def create(self, sr: Path | None, *, reserve: int) -> AbstractAsyncContextManager[ReceivedFile]:
        """Return a context manager that creates a temporary file, and deletes it on exit.

        Args:
            sr: the SR's directory, in which the file is created. None if the SR has no directory.
            reserve: the bytes to keep free on that SR, or 0 for the default.
        """
        ...
