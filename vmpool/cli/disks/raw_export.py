"""Downloads the raw content of a disk without transferring its holes.

A raw export contains every zero of the disk. The disk is therefore requested as qcow2, and decoded
while it arrives.

See docs/design/storage.md#sparse-disks.
"""

import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from shared.images.formats.qcow2_delta import DeltaDecoder, Qcow2Delta
from shared.storage.disk_images import QCOW2
from vmpool.client.errors import OperationError
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import TransferCallback
from vmpool.client.transfers import EXPORT_PATH, Sink, receive

# The largest disk that a qcow2 image with clusters of 64 KiB can have.
_DISK_BYTES_MAX: Final = 2 << 50


def receive_raw(client: PoolClient, vdi: str, sink: Sink, on_progress: TransferCallback) -> None:
    """Download a disk as `receive` does. The sink must be empty, and able to skip any length."""
    receive(client, EXPORT_PATH, RawDecoder(sink), on_progress, vdi=vdi, format=QCOW2)


class RawDecoder:
    """A `Sink` for a host's qcow2 export, which passes the disk's content on to `sink`."""

    def __init__(self, sink: Sink) -> None:
        self._sink, self._decoder = sink, DeltaDecoder(_check_header)
        self._image_offset = self._disk_offset = 0

    def write(self, data: bytes | memoryview, /) -> None:
        """Decode one cluster of the image."""
        with _decoding_errors():
            blocks = self._decoder.feed(self._image_offset, memoryview(data))
        self._image_offset += len(data)
        for start, block in blocks:
            self._skip_to(start)
            self._sink.write(block)
            self._disk_offset = start + len(block)

    def seek(self, offset: int, _whence: int, /) -> None:
        """Skip one cluster of zeros in the image."""
        self._image_offset += offset

    def truncate(self, size: int, /) -> None:
        """Check that the image of `size` bytes is complete, and finish the sink."""
        with _decoding_errors():
            self._decoder.finish(size)
        self._skip_to(self._decoder.size)
        self._sink.truncate(self._decoder.size)

    def _skip_to(self, offset: int) -> None:
        if offset > self._disk_offset:
            self._sink.seek(offset - self._disk_offset, os.SEEK_CUR)


def _check_header(header: Qcow2Delta) -> None:
    if header.parent or header.size > _DISK_BYTES_MAX:
        raise ValueError("it has a backing file or an impossible size")


@contextmanager
def _decoding_errors() -> Iterator[None]:
    try:
        yield
    except (struct.error, ValueError) as error:
        raise OperationError(
            f"the image from the host cannot be read, because {error}. Repeat the export"
        ) from error
