"""File I/O for backup stores: reads of untrusted files, and temporary files."""

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, BinaryIO

from shared.xenapi.wording import format_size


def open_regular(path: Path) -> BinaryIO:
    """Open a regular file for reading, without following a link or blocking on a FIFO.

    Raises:
        OSError: The file is unreadable, or is not a regular file.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise OSError("it is not a regular file")
    return os.fdopen(descriptor, "rb")


def read_file(path: Path, bytes_max: int) -> bytes:
    """Return the content of a regular file. See `open_regular`.

    Raises:
        OSError: The file is unreadable, is not a regular file, or is too large.
    """
    with open_regular(path) as file:
        size = os.fstat(file.fileno()).st_size
        if size > bytes_max:
            raise OSError(f"it is larger than {format_size(bytes_max)}")
        return file.read(size)


def discard_page_cache(path: Path) -> None:
    """Evict a file from the page cache. Errors are left for the next read to report."""
    with suppress(OSError), open_regular(path) as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


@contextmanager
def spool_file(directory: Path) -> Iterator[IO[bytes]]:
    """Yield an unnamed temporary file in a directory, and ignore errors when closing it."""
    file = TemporaryFile(dir=directory)  # noqa: SIM115 - closed below
    try:
        yield file
    finally:
        # On full storage, flushing the buffer fails again, which would hide the first error.
        with suppress(OSError):
            file.close()
