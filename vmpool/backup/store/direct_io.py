"""Writes a backup's image past the page cache, with O_DIRECT.

Nothing reads a new image soon. In the page cache it would only cost CPU time, and displace the data
of the machine's own guests and services. A thread writes one buffer while the next one is received.
The file must still be flushed, for its metadata and the device's cache.
"""

import errno
import fcntl
import mmap
import os
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import BinaryIO, Final

from shared.process.mounts import read_mounts
from vmpool.client.transfers import Sink

BUFFER_BYTES: Final = 4 << 20
# A network file system would wait for the server's disk after each buffer, and Btrfs would not
# compress the data.
FILE_SYSTEMS: Final = ("ext4", "xfs")


@contextmanager
def direct_sink(file: BinaryIO) -> Iterator[Sink]:
    """Yield a sink that writes an empty file directly, or else the file itself."""
    if not _is_suitable(descriptor := file.fileno()):
        yield file
        return
    with suppress(OSError):
        _set_direct(descriptor, is_direct=True)
    with ThreadPoolExecutor(1) as thread:
        yield _DirectSink(descriptor, thread)


def _is_suitable(descriptor: int) -> bool:
    with suppress(OSError):
        number = os.fstat(descriptor).st_dev
        device = f"{os.major(number)}:{os.minor(number)}"
        return any(x.device == device and x.type in FILE_SYSTEMS for x in read_mounts())
    return False


def _set_direct(descriptor: int, *, is_direct: bool) -> bool:
    """Turn O_DIRECT on or off, and return whether it was on."""
    flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
    fcntl.fcntl(descriptor, fcntl.F_SETFL, flags & ~os.O_DIRECT | os.O_DIRECT * is_direct)
    return bool(flags & os.O_DIRECT)


class _DirectSink:
    """Collects consecutive blocks in two aligned buffers. A later call raises a write's error."""

    def __init__(self, descriptor: int, thread: ThreadPoolExecutor) -> None:
        self._descriptor, self._thread = descriptor, thread
        self._buffer, self._spare = (
            memoryview(mmap.mmap(-1, BUFFER_BYTES, mmap.MAP_PRIVATE)) for _ in range(2)
        )
        # The file offset of the buffer, and its length so far.
        self._offset = self._length = 0
        self._pending: Future[None] | None = None

    def write(self, data: bytes | memoryview, /) -> None:
        if self._length + len(data) > BUFFER_BYTES:
            self._submit()
        self._buffer[self._length : self._length + len(data)] = data
        self._length += len(data)

    def seek(self, offset: int, _whence: int, /) -> None:
        if self._length:
            self._submit()
        self._offset += offset

    def truncate(self, size: int, /) -> None:
        self._wait()
        self._write(self._buffer[: self._length], self._offset)
        os.ftruncate(self._descriptor, size)

    def _submit(self) -> None:
        self._wait()
        self._pending = self._thread.submit(self._write, self._buffer[: self._length], self._offset)
        self._buffer, self._spare = self._spare, self._buffer
        self._offset, self._length = self._offset + self._length, 0

    def _wait(self) -> None:
        if self._pending:
            self._pending.result()

    def _write(self, data: memoryview, offset: int) -> None:
        while data:
            try:
                count = os.pwrite(self._descriptor, data, offset)
            except OSError as error:
                # The data is not aligned as the device requires, which the page cache accepts.
                if error.errno != errno.EINVAL or not _set_direct(
                    self._descriptor, is_direct=False
                ):
                    raise
            else:
                data, offset = data[count:], offset + count
