"""Atomic file writes, fsync, and direct I/O on shared block devices."""

import mmap
import os
from pathlib import Path


def write_atomically(path: Path, content: bytes, *, mode: int | None = None) -> None:
    """Replace a file atomically, by writing a temporary file next to it and renaming that.

    The content is flushed before the rename, so a power failure leaves either the old or the new
    content. A symbolic link at the temporary path is not followed. Concurrent writes to one path
    are not supported.

    Args:
        path: The file to create or replace.
        content: The new content.
        mode: The permissions, which apply from creation. By default the umask decides.

    Raises:
        OSError: The write failed, and the file is unchanged.
    """
    temporary = path.with_name(f".{path.name}.new")
    temporary.unlink(missing_ok=True)
    with open(
        os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode or 0o666), "wb"
    ) as file:
        if mode is not None:
            os.fchmod(file.fileno(), mode)
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(path)


def fsync_path(path: Path) -> None:
    """Flush a file's content, or a directory's entries, to disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def read_direct(path: Path, length: int, offset: int = 0) -> bytes:
    """Read from a block device past the page cache. Both numbers must be multiples of 4 KiB."""
    descriptor = os.open(path, os.O_RDONLY | _direct_flag(path))
    try:
        with mmap.mmap(-1, length) as buffer:  # Direct I/O needs aligned memory.
            return buffer[: os.preadv(descriptor, [buffer], offset)]
    finally:
        os.close(descriptor)


def write_direct(path: Path, data: bytes, offset: int = 0) -> None:
    """Durably write whole blocks of 4 KiB to a block device, past the page cache."""
    descriptor = os.open(path, os.O_WRONLY | os.O_DSYNC | _direct_flag(path))
    try:
        with mmap.mmap(-1, len(data)) as buffer:
            buffer.write(data)
            if os.pwrite(descriptor, buffer, offset) != len(data):
                raise OSError(f"{path} is too small")
    finally:
        os.close(descriptor)


def _direct_flag(path: Path) -> int:
    """Return O_DIRECT for a block device. Not all file systems support that flag for files."""
    return os.O_DIRECT if path.is_block_device() else 0
