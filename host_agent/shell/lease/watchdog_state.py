"""Replaces the watchdog's state file atomically, also on a full disk.

Problem: if the agent and its watchdog both die, the next agent has only this file. An outdated
deadline in it would stop healthy guests.

Mechanism: the file has a draft, and both are padded with spaces. The draft is overwritten in place,
and then the two exchange their names. Neither step needs a new block or inode.

Safety: only a completely written draft gets the file's name. A lock keeps a watchdog and its
successor from exchanging each other's drafts, which would bring an older order back.
"""

import contextlib
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path

from host_agent.shell.lease.watchdog_guests import LIBC

# Enough for an order that spares about 700 guests.
STATE_BYTES_MIN = 1 << 16
# fcntl.h and linux/fs.h
AT_FDCWD = -100
RENAME_EXCHANGE = 2


def replace_state(path: Path, content: bytes) -> None:
    """Replace the JSON in `path` with `content`. After an OSError, the file is still complete."""
    draft, size = path.with_suffix(".new"), max(STATE_BYTES_MIN, 2 * len(content))
    with _opened(path.with_suffix(".lock")) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        _pad(draft, size)
        with _opened(draft) as file:
            unwritten = content.ljust(os.fstat(file).st_size)
            while unwritten:
                unwritten = unwritten[os.write(file, unwritten) :]
        if LIBC.renameat2(AT_FDCWD, bytes(draft), AT_FDCWD, bytes(path), RENAME_EXCHANGE) != 0:
            draft.rename(path)  # The file is new, or its file system cannot exchange names.
        _pad(draft, size)


def _pad(path: Path, size: int) -> None:
    """Append spaces to a file up to `size` bytes. After a failure, the next save continues."""
    with contextlib.suppress(OSError), _opened(path) as file:
        os.write(file, b" " * (size - os.lseek(file, 0, os.SEEK_END)))


@contextlib.contextmanager
def _opened(path: Path) -> Iterator[int]:
    """Open or create a file for writing, without truncating it."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o644)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
