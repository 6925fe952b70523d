"""The port to the content of disks, which QEMU's tools read and write, and which simulations have in memory."""

from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Protocol

from host_agent.core.images.blocks import Blocks
from host_agent.core.images.stored import StoredData
from host_agent.shell.ports.storage import ImagePlace, Space, Work
from shared.protocol.storage import ImportDisk


class OpenImage(Protocol):
    """An open image of `size` bytes; at `path` threads of this host can open it, too."""

    size: int
    path: str

    async def read(self, offset: int, length: int) -> bytes:
        """Return `length` bytes from `offset`.

        Raises:
            OSError: they cannot be read.
        """
        ...

    async def write(self, offset: int, data: bytes) -> None:
        """Write at `offset`.

        Raises:
            OSError: they cannot be written.
        """
        ...

    async def flush(self) -> None:
        """Return when everything that was written survives a power cut."""
        ...


class Images(Protocol):
    """The images of disks on one host."""

    def opened(self, place: ImagePlace, *, writes: bool) -> AbstractAsyncContextManager[OpenImage]:
        """Open an image while the block runs; without `writes` it may be open elsewhere, too.

        Raises:
            SrBackendFailure: it cannot be opened.
        """
        ...

    async def add_blocks(
        self,
        blocks: Blocks,
        place: ImagePlace,
        layers: int | None,
        work: Work,
        stored: StoredData | None = None,
    ) -> None:
        """Add what the uppermost `layers` images of the disk's chain decide; without that number, all that holds data.

        `stored` gets where the data is.
        """
        ...

    async def layers_above(self, place: ImagePlace, name: str) -> int | None:
        """Return how many images of the disk's chain are above the one with this name; None if it has none such."""
        ...


class ReceivedImage(Protocol):
    """An image that has arrived and is whole."""

    @property
    def uuid(self) -> str:
        """That of its content; "" if it has none."""
        ...

    @property
    def is_difference(self) -> bool:
        """Whether it holds only what differs from what the disk has."""
        ...

    async def estimate(self, target: ImagePlace, work: Work) -> int:
        """Return the bytes that `apply` allocates: in an emptied disk, unless it is a difference."""
        ...

    async def apply(self, target: ImagePlace, work: Work) -> None:
        """Write to the disk what it holds."""
        ...


class ReceivedFile(Protocol):
    """What has arrived of an image."""

    path: Path

    @property
    def space(self) -> Space | None:
        """The space claim for the file."""
        ...

    async def read(self, offset: int, length: int) -> bytes:
        """Return `length` bytes from `offset`."""
        ...

    async def write(self, offset: int, data: bytes) -> None:
        """Write at `offset`.

        Raises:
            OSError, XenApiError: it does not fit.
        """
        ...

    async def image(self, action: ImportDisk, length: int) -> ReceivedImage:
        """Return the image, which has `length` bytes.

        Raises:
            OSError, XenApiError: it is not whole, or none for this disk.
        """
        ...


class ReceivedFiles(Protocol):
    """Files between a client and a disk, for images that must be whole before the disk is touched."""

    def new(self, sr: Path | None, *, reserve: int) -> AbstractAsyncContextManager[ReceivedFile]:
        """Make one, in the SR's folder if it has one, which is deleted when the block ends.

        `reserve` is the configured space reserve of that SR.
        """
        ...
