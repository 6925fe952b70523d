"""Durable file writes, and direct I/O on shared block devices.

A change survives a power failure once both the file's content and its directory are flushed.
docs/reference/durability.md lists the files that must survive.
"""

import errno
import mmap
import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

# The modes of files and directories with guest data, secrets or log content.
PRIVATE_FILE: Final = 0o600
PRIVATE_DIRECTORY: Final = 0o700
_OTHER_USERS: Final = 0o077


def write_atomically(
    path: Path, content: bytes, *, mode: int | None = None, owner: tuple[int, int] | None = None
) -> None:
    """Replace a file atomically and durably, by writing a temporary file and renaming that.

    A power failure during the call leaves either the old or the new file. A symbolic link at the
    temporary path is not followed. Concurrent writes to one path are not supported.

    Args:
        path: The file to create or replace.
        content: The new content.
        mode: The permissions, which apply from creation. By default the umask decides.
        owner: The user ID and the group ID, as for `os.chown`.

    Raises:
        OSError: The write failed. The file has its old content, unless only the last flush failed.
    """
    temporary = temporary_path(path)
    temporary.unlink(missing_ok=True)
    with open(
        os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode or 0o666), "wb"
    ) as file:
        if owner is not None:
            os.fchown(file.fileno(), *owner)
        # Only these bits are subject to a umask, and a share without modes refuses the call.
        if mode is not None and mode & _OTHER_USERS:
            os.fchmod(file.fileno(), mode)
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(path)
    fsync_directory(path.parent)


def open_private(path: str | Path, flags: int) -> int:
    """Open a file, and create it without access for other users. This is an `opener` for `open`."""
    return os.open(path, flags, PRIVATE_FILE)


def is_private(path: Path) -> bool:
    """Return whether the mode of a file or directory gives only its owner access."""
    return not path.lstat().st_mode & _OTHER_USERS


def make_private(path: Path) -> None:
    """Remove the access of other users to a file or directory. Links and devices are skipped.

    A failure is ignored, because some shares have no modes. `vmpool doctor` reports those.
    """
    with suppress(OSError):
        mode = path.lstat().st_mode
        if mode & _OTHER_USERS and (stat.S_ISREG(mode) or stat.S_ISDIR(mode)):
            path.chmod(stat.S_IMODE(mode) & ~_OTHER_USERS)


def temporary_path(path: Path) -> Path:
    """Return the file that an interrupted `write_atomically` to `path` leaves behind."""
    return path.with_name(f".{path.name}.new")


def rename_durably(source: Path, target: Path) -> None:
    """Flush `source`, rename it to `target`, and flush the rename. An existing file is replaced.

    If `source` is a directory, the caller must have flushed the files in it.
    """
    fsync_path(source)
    source.replace(target)
    for directory in dict.fromkeys((target.parent, source.parent)):
        fsync_directory(directory)


def remove_durably(path: Path) -> None:
    """Delete a file if it exists, so that it does not return after a power failure."""
    # On a read-only file system, even the deletion of a missing file fails.
    if os.path.lexists(path):
        path.unlink(missing_ok=True)
        fsync_directory(path.parent)


def fsync_directory(path: Path) -> None:
    """Flush a directory's entries, unless it is unreadable or its file system cannot do that."""
    try:
        fsync_path(path)
    except OSError as error:
        if error.errno not in {errno.EACCES, errno.EINVAL}:
            raise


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
