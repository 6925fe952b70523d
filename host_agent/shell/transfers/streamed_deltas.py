"""Writes another host's qcow2 delta to a disk while it arrives, without a staging file.

A transfer that breaks leaves the disk partly written. The pool therefore requests this only for a
disk that it deletes after a failure (`ImportDisk.is_disposable`).

See docs/design/storage.md#qcow2-deltas.
"""

import asyncio
import socket
from collections.abc import Callable
from functools import partial
from typing import Final

from host_agent.shell.streams.stream import ImportStream, ImportTarget
from host_agent.shell.streams.zero_copy import SplicePipe
from host_agent.shell.transfers.imported_images import (
    base_mismatch_error,
    delta_errors,
    too_large_error,
)
from shared.images.control import CommandControl, Space
from shared.images.formats.blocks import BLOCK_BYTES
from shared.images.formats.qcow2_delta import DeltaDecoder, Qcow2Delta
from shared.images.options import OpenImage
from shared.protocol.storage import ImportDisk
from shared.storage.disk_images import QCOW2_DELTA

_CLEAR_BYTES_MAX: Final = 512 << 20
_SKIP_BYTES_MAX: Final = 64 << 20


class StreamedDelta:
    """The `Content` of a transfer that applies a delta to the open disk `image`.

    The disk must be empty unless `action.holds` is set. `stream` receives the delta if the other
    host sends it directly, and `write` if the master relays it.
    """

    def __init__(self, action: ImportDisk, image: OpenImage, space: Space | None) -> None:
        self._image = image
        self._decoder = DeltaDecoder(partial(_check_header, action))
        self.stream = _DeltaStream(self._decoder, image.path, space)

    async def read(self, offset: int, length: int) -> bytes:
        """Read `length` bytes of the disk at `offset`."""
        return await self._image.read(offset, length)

    async def write(self, offset: int, data: bytes) -> None:
        """Apply the part of the delta that starts at `offset`."""
        await self._approach(offset)
        with delta_errors():
            writes = self._decoder.feed(offset, memoryview(data))
        for start, piece in writes:
            await self._image.write(start, bytes(piece))

    async def _approach(self, offset: int) -> None:
        """Decode a long run of skipped zeros before `offset` in parts, so that the lease is renewed."""
        for part in range(self._decoder.position, offset, _SKIP_BYTES_MAX)[1:]:
            with delta_errors():
                self._decoder.feed(part, memoryview(b""))
            await asyncio.sleep(0)

    async def finish(self, length: int, control: CommandControl, check: Callable[[], int]) -> str:
        """Apply the zeros of a delta of `length` bytes, flush the disk, and return its content ID.

        `check` raises if the disk must no longer be accessed.

        Raises:
            VdiIoError: The delta is incomplete.
        """
        await self._approach(length)
        with delta_errors():
            self._decoder.finish(length)
        zeros = self._decoder.zeros
        for first, last in zeros.runs():
            end = min(last * BLOCK_BYTES, zeros.size)
            for start in range(first * BLOCK_BYTES, end, _CLEAR_BYTES_MAX):
                control.check()
                check()
                await self._image.clear(start, min(_CLEAR_BYTES_MAX, end - start))
        await self._image.flush()
        return self._decoder.own


def _check_header(action: ImportDisk, delta: Qcow2Delta) -> None:
    if delta.size > action.size:
        raise too_large_error(delta.size, action.size)
    if delta.parent not in (action.holds or ("",)):
        raise base_mismatch_error(delta.parent, action)


class _DeltaStream(ImportStream):
    """Receives a delta, and writes its data to the qemu-nbd that listens at `path`."""

    def __init__(self, decoder: DeltaDecoder, path: str, space: Space | None) -> None:
        super().__init__(lambda x: x.open_image(path), space=space, image_format=QCOW2_DELTA)
        self._decoder = decoder

    def _write_piece(
        self,
        connection: socket.socket,
        _pipe: SplicePipe,
        target: ImportTarget,
        extent: tuple[int, int],
    ) -> None:
        offset, count = extent
        piece = memoryview(self._buffer)[:count]
        self._receive(connection, piece)
        with delta_errors():
            writes = self._decoder.feed(offset, piece)
        for start, data in writes:
            self.await_permission()
            target.write(start, data)
