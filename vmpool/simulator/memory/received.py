"""In-memory receipt of qcow2 deltas and VHDs, the formats in which hosts send disk replicas."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

from host_agent.shell.ports.images import ReceivedImage
from host_agent.shell.transfers.imported_images import Difference, parse_difference
from shared.images.control import CommandControl
from shared.images.formats.qcow2_delta import Qcow2Delta
from shared.images.formats.vhd import SECTOR, VHD_BLOCK, footer_uuid
from shared.images.options import ImageOptions
from shared.protocol.requests.transfer import CHUNK_BYTES_MAX
from shared.protocol.storage import ImportDisk
from shared.storage.disk_images import QCOW2_DELTA
from shared.xenapi.errors import VdiIoError
from vmpool.simulator.memory.images import DISK_BYTES, MemoryImages


@dataclass(frozen=True, slots=True)
class MemoryReceivedImage:
    """A received image. `difference` is None for a VHD of a whole disk."""

    data: bytes
    difference: Difference | None
    images: MemoryImages

    @property
    def uuid(self) -> str:
        """The UUID of the image."""
        return self.difference.own if self.difference else footer_uuid(self.data[-SECTOR:])

    @property
    def is_difference(self) -> bool:
        """Whether the image is applied to the disk's current content."""
        if isinstance(self.difference, Qcow2Delta):
            return not self.difference.is_whole
        return self.difference is not None

    def _read(self, offset: int, length: int) -> bytes:
        return self.data[offset : offset + length]

    async def estimate(self, _target: ImageOptions, _control: CommandControl) -> int:
        """Return 0, because simulated disks take no space."""
        return 0

    async def apply(self, target: ImageOptions, control: CommandControl) -> None:
        """Write the image's data to the target disk in chunks, so that it can be interrupted."""
        async with self.images.open_image(target, writes=True) as image:
            for offset, start, length in self._ranges():
                for done in range(0, length, CHUNK_BYTES_MAX):
                    control.check()
                    count = min(CHUNK_BYTES_MAX, length - done)
                    chunk = bytes(count) if offset is None else self._read(offset + done, count)
                    await image.write(start + done, chunk)
            image.mark_complete()

    def _ranges(self) -> list[tuple[int | None, int, int]]:
        """Return the changes as (offset in the image or None for zeros, offset in the disk, length)."""
        if self.difference is not None:
            return list(self.difference.ranges(self._read))
        # A simulated disk is smaller than a VHD block, so there is at most one block, directly
        # before the footer.
        offset = len(self.data) - SECTOR - VHD_BLOCK
        return [(offset, 0, DISK_BYTES)] if offset > 0 else []


@dataclass(slots=True)
class MemoryReceivedFile:
    """An in-memory file that collects the bytes of an incoming image."""

    images: MemoryImages
    path: Path = Path()
    space: None = None
    data: bytearray = field(default_factory=bytearray)

    async def read(self, offset: int, length: int) -> bytes:
        """Return up to `length` received bytes, starting at `offset`."""
        return bytes(self.data[offset : offset + length])

    async def write(self, offset: int, data: bytes) -> None:
        """Write `data` at `offset`, extending the file if necessary."""
        self._grow(offset + len(data))
        self.data[offset : offset + len(data)] = data

    def _grow(self, length: int) -> None:
        self.data += bytes(max(0, length - len(self.data)))

    async def image(self, action: ImportDisk, length: int) -> ReceivedImage:
        """Validate the first `length` bytes as an image for this import, and return it.

        Raises:
            VdiContentIdMismatch, VdiIoError: the image is incomplete, or belongs to another disk.
        """
        self._grow(length)
        data = bytes(self.data[:length])
        if action.content != QCOW2_DELTA and data[:SECTOR] != data[-SECTOR:]:
            raise VdiIoError("the image is incomplete")
        difference = parse_difference(
            lambda offset, count: data[offset : offset + count], length, action, action.size
        )
        return MemoryReceivedImage(data, difference, self.images)


class MemoryReceivedFiles:
    """Creates the files for one host's incoming images. They are lost when the agent exits."""

    def __init__(self, images: MemoryImages) -> None:
        self._images = images

    @asynccontextmanager
    async def create(self, sr: Path | None, *, reserve: int) -> AsyncIterator[MemoryReceivedFile]:
        """Yield a new, empty file."""
        del sr, reserve
        yield MemoryReceivedFile(self._images)
