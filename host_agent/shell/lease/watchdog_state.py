"""Replaces the watchdog's state file atomically, also on a full disk.

Problem: if the agent and its watchdog both die, the next agent has only this file. An outdated
deadline in it would stop healthy guests.

Mechanism: the file has a draft, and both are padded with spaces. The draft is overwritten in place,
and then the two exchange their names. Neither step needs a new block or inode, except on a
copy-on-write file system. An installed agent's file is therefore in /run, and its data directory
has a symbolic link to it. Other agents are mostly temporary, and would leave files in /run.

Safety: only a completely written draft gets the file's name. A lock keeps a watchdog and its
successor from exchanging each other's drafts, which would bring an older order back. Readers use
only the name in the data directory. A save that cannot use /run replaces the link with a file, as
does a watchdog of 0.3.0, so that name always leads to the last saved order.
"""

import contextlib
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path

from host_agent.shell.lease.watchdog_guests import LIBC

INSTALLED_FILE = Path("/var/lib/vmpool/agent/watchdog.json")
# This is not systemd's RuntimeDirectory, which would be deleted when the agent stops.
RUNTIME_DIRECTORY = Path("/run/vmpool/watchdog")
# Enough for an order that spares about 700 guests.
STATE_BYTES_MIN = 1 << 16
# fcntl.h and linux/fs.h
AT_FDCWD = -100
RENAME_EXCHANGE = 2


def replace_state(path: Path, content: bytes) -> None:
    """Replace the JSON in `path` with `content`. After an OSError, the file is still complete."""
    if path == INSTALLED_FILE:
        with contextlib.suppress(OSError):
            _replace_in_runtime_directory(path, content)
            return
    _replace_file(path, content)


def _replace_in_runtime_directory(path: Path, content: bytes) -> None:
    """Write the file that `path` links to. Only a new link needs disk space; it outlasts boots."""
    RUNTIME_DIRECTORY.mkdir(parents=True, exist_ok=True, mode=0o700)
    if path.is_symlink():
        _replace_file(path.readlink(), content)
        return
    # Hosts in mount namespaces can have equal paths, and share /run.
    directory = path.parent.stat()
    target = RUNTIME_DIRECTORY / f"{directory.st_dev}-{directory.st_ino}.json"
    _replace_file(target, content)
    with _locked(path):
        (link := path.with_suffix(".link")).unlink(missing_ok=True)
        link.symlink_to(target)
        link.rename(path)


def _replace_file(path: Path, content: bytes) -> None:
    draft, size = path.with_suffix(".new"), max(STATE_BYTES_MIN, 2 * len(content))
    with _locked(path):
        _pad(draft, size)
        with _opened(draft) as file:
            unwritten = content.ljust(os.fstat(file).st_size)
            while unwritten:
                unwritten = unwritten[os.write(file, unwritten) :]
        # A link must not become the draft. The exchange fails if the file is new, or if its file
        # system cannot exchange names.
        names = (AT_FDCWD, bytes(draft), AT_FDCWD, bytes(path))
        if path.is_symlink() or LIBC.renameat2(*names, RENAME_EXCHANGE) != 0:
            draft.rename(path)
        _pad(draft, size)


def _pad(path: Path, size: int) -> None:
    """Append spaces to a file up to `size` bytes. After a failure, the next save continues."""
    with contextlib.suppress(OSError), _opened(path) as file:
        os.write(file, b" " * (size - os.lseek(file, 0, os.SEEK_END)))


@contextlib.contextmanager
def _locked(path: Path) -> Iterator[None]:
    with _opened(path.with_suffix(".lock")) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


@contextlib.contextmanager
def _opened(path: Path) -> Iterator[int]:
    """Open or create a file for writing, without truncating it."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o644)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
