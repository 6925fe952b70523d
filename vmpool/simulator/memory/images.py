"""The in-memory content of disks, which clients import and export and guests write.

The content is a string with one word per chunk. A completely written disk has the same word in
every chunk, so a partial import can be detected. An image with content hides all its backing
images.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, MutableMapping
from contextlib import asynccontextmanager
from typing import Final

from msgspec.structs import replace

from host_agent.shell.simulated.storage import (
    SAVED_IMAGE_PREFIX,
    SR_SIZE,
    Faults,
    SimulatedDisk,
    SimulatedStorage,
    read_chain,
    read_content,
)
from shared.hardware.host_conditions import Failure
from shared.images.control import CommandControl, sr_full_error
from shared.images.formats.blocks import Blocks
from shared.images.formats.stored import StoredData
from shared.images.options import ImageOptions
from shared.process.background import shield
from shared.protocol.codec import decode, encode
from shared.protocol.requests.transfer import CHUNK_BYTES_MAX
from shared.protocol.storage import DiskSpec, StorageConfig
from shared.storage.space_reserve import Space
from shared.xenapi.errors import SrBackendFailure
from vmpool.simulator.memory.impairments import Component, Impairments
from vmpool.simulator.memory.san import Initiator
from vmpool.simulator.memory.stall import StorageStall

_ALLOCATING_CALLS: Final = ("make", "resize", "merge", "reserve")

CHUNKS: Final = 2
DISK_BYTES: Final = CHUNKS * CHUNK_BYTES_MAX
ACCESS_DELAY_S: Final = 0.01
IMAGE_KEY: Final = "memory"
_SEPARATOR: Final = "+"


def uniform_content(word: str) -> str:
    """Return the text that represents a simulated disk with `word` in each of its chunks."""
    return _SEPARATOR.join([word] * CHUNKS)


ZEROS: Final = uniform_content("")
# The same bytes as ZEROS, but marks a disk that was written completely.
ALL_ZEROS: Final = uniform_content("\0")


def is_partial(content: str) -> bool:
    """Return whether a write of the whole disk was started but not completed.

    That is the case if its chunks differ, or if it was zeroed for an import and not written since.
    """
    return bool(content) and (content == ZEROS or len(set(content.split(_SEPARATOR))) > 1)


def image_bytes(content: str) -> bytes:
    """Convert the text that represents a simulated disk to the raw bytes that clients transfer.

    Each word of `content` becomes one chunk, padded with zeros. The single word of a memory image is
    in every chunk.
    """
    if content.startswith(SAVED_IMAGE_PREFIX) and _SEPARATOR not in content:
        content = uniform_content(content)
    pieces = (word.encode().ljust(CHUNK_BYTES_MAX, b"\0") for word in content.split(_SEPARATOR))
    return b"".join(pieces).ljust(DISK_BYTES, b"\0")


def content_from_bytes(image: bytes) -> str:
    """Convert raw bytes to a disk's content. This is the inverse of `image_bytes`."""
    pieces = (image[at : at + CHUNK_BYTES_MAX] for at in range(0, DISK_BYTES, CHUNK_BYTES_MAX))
    words = [piece.partition(b"\0")[0].decode() for piece in pieces]
    is_memory = words[0].startswith(SAVED_IMAGE_PREFIX) and len(set(words)) == 1
    return words[0] if is_memory else _SEPARATOR.join(words)


def write_content(disks: MutableMapping[str, bytes], key: str, content: str) -> None:
    """Replace the content of the disk with this storage key, as a guest's write would."""
    disks[key] = encode(replace(decode(disks[key], SimulatedDisk), content=content))


class MemoryImage:
    """An open simulated disk image, whose reads and writes can fail or stall."""

    size = DISK_BYTES
    path = ""

    def __init__(
        self,
        disks: MutableMapping[str, bytes],
        key: str,
        faults: Faults,
        *,
        stall: StorageStall,
        initiator: Initiator | None = None,
    ) -> None:
        self._stall = stall
        self._initiator = initiator
        self._disks = disks
        self._key = key
        self._faults = faults

    async def read(self, offset: int, length: int) -> bytes:
        """Return `length` bytes of the content, starting at `offset`."""
        await self._access("storage.read")
        return image_bytes(read_content(self._disks, self._key))[offset : offset + length]

    async def write(self, offset: int, data: bytes) -> None:
        """Write `data` at `offset`. Only the end of a small image may be less than a chunk."""

        def apply() -> None:
            image = bytearray(image_bytes(read_content(self._disks, self._key)))
            image[offset : offset + len(data)] = data
            write_content(self._disks, self._key, content_from_bytes(bytes(image)))
            if len(data) < CHUNK_BYTES_MAX:
                self.mark_complete()

        await self._access("storage.write", apply)

    async def clear(self, offset: int, length: int) -> None:
        """Zero `length` bytes at `offset`."""
        await self.write(offset, bytes(length))

    async def flush(self) -> None:
        """Mark the end of an import. Simulated writes are durable immediately."""
        self.mark_complete()

    def mark_complete(self) -> None:
        """Mark a disk that contains only zeros as completely written. Other disks are unchanged."""
        if read_content(self._disks, self._key) == ZEROS:
            write_content(self._disks, self._key, ALL_ZEROS)

    async def _access(self, point: str, write: Callable[[], None] | None = None) -> None:
        await asyncio.sleep(ACCESS_DELAY_S)
        if self._initiator is None:
            await self._stall.wait()
        if error := self._faults(point):
            raise error
        if self._key not in self._disks:
            raise FileNotFoundError(self._key)
        if self._initiator is not None:
            request = self._initiator.access(
                {self._key: write is not None}, write or (lambda: None)
            )
            await shield(self._initiator.spawn(request))
        elif write is not None:
            write()


class MemoryImages:
    """Access to the simulated disk images of one host."""

    def __init__(
        self,
        disks: MutableMapping[str, bytes],
        faults: Faults,
        *,
        stall: StorageStall,
        initiator: Initiator | None = None,
    ) -> None:
        self._stall = stall
        self._initiator = initiator
        self._disks = disks
        self._faults = faults

    @asynccontextmanager
    async def open_image(
        self, image_options: ImageOptions, *, writes: bool
    ) -> AsyncIterator[MemoryImage]:
        """Yield the image that the options identify. The volumes of its chain must be active."""
        key, host = image_options.options[IMAGE_KEY], self._initiator
        if host is None or not host.san.volumes_among([key]):
            yield MemoryImage(self._disks, key, self._faults, stall=self._stall)
            return
        with host.open_for_agent(
            dict.fromkeys(read_chain(self._disks, key), False) | {key: writes}
        ):
            yield MemoryImage(self._disks, key, self._faults, stall=self._stall, initiator=host)

    async def add_blocks(
        self,
        blocks: Blocks,
        image_options: ImageOptions,
        layers: int | None,
        control: CommandControl,
        stored: StoredData | None = None,
    ) -> None:
        """Mark the whole disk as changed in `blocks` if its top `layers` images have data.

        If `layers` is None, the whole disk chain is considered. The simulation does not track
        single blocks, and ignores `stored`.
        """
        del stored
        control.check()
        chain = list(read_chain(self._disks, image_options.options[IMAGE_KEY]).values())
        if any(disk.content for disk in chain[:layers]):
            blocks.add(0, blocks.size)

    async def layers_above(self, image_options: ImageOptions, name: str) -> int | None:
        """Return the number of images above the image `name`, or None if it is not in the chain."""
        chain = read_chain(self._disks, image_options.options[IMAGE_KEY])
        names = [key.rpartition("|")[2] for key in chain]
        return names.index(name) if name in names else None


class MemoryStorage(SimulatedStorage):
    """Storage whose disks can be imported and exported, and which can stall, fail or be full."""

    def __init__(
        self,
        disks: MutableMapping[str, bytes],
        host_name: str,
        *,
        faults: Faults,
        stall: StorageStall,
        impairments: Impairments | None = None,
    ) -> None:
        super().__init__(disks, host_name, faults=faults)
        self._stall, self._impairments = stall, impairments or Impairments()

    async def _simulate_call(self, name: str) -> None:
        await self._stall.wait()
        if self._impairments.has(Component.STORAGE, Failure.FAILS):
            raise SrBackendFailure("", "", "the simulated storage has failed")
        if name in _ALLOCATING_CALLS and self._impairments.has(Component.STORAGE, Failure.FULL):
            raise sr_full_error(1, 0)
        await super()._simulate_call(name)

    async def measure(self, storage: StorageConfig) -> Space:
        """Return no free space while the storage is full, and otherwise an unknown size."""
        is_full = self._impairments.has(Component.STORAGE, Failure.FULL)
        return Space(SR_SIZE, 0) if is_full else await super().measure(storage)

    async def image_options(
        self,
        storage: StorageConfig,
        location: str,
        _image_format: str,
        _layers: tuple[str, ...] = (),
    ) -> ImageOptions:
        """Return the options with which `MemoryImages` opens the disk."""
        await self._simulate_call("image_options")  # Must match the name in TRANSFER_POINTS.
        self._read(storage, location)
        return ImageOptions(options={IMAGE_KEY: self._key(storage, location)})

    async def empty(self, disk: DiskSpec, _control: CommandControl) -> ImageOptions:
        """Zero the whole disk, and return the options with which to open it."""
        await self._simulate_call("empty")
        self.write(disk.storage, disk.name, ZEROS)
        return ImageOptions(options={IMAGE_KEY: self._key(disk.storage, disk.name)})
