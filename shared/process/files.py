"""Writes files so that nobody reads half of one, and waits for the disk."""

import os
from pathlib import Path


def write_whole(
    path: Path, content: bytes, *, mode: int | None = None, is_flushed: bool = False
) -> None:
    """Write a file completely or not at all, and not through a link that somebody has put beside it.

    It has `mode` from the beginning, or else what the umask leaves. If it `is_flushed`, its content is on the disk before it
    has its name, so that a power cut leaves no empty file either. One writer at a time.

    Raises:
        OSError: it cannot be written, and is as before.
    """
    draft = path.with_name(f".{path.name}.new")
    draft.unlink(missing_ok=True)
    with open(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode or 0o666), "wb") as file:
        if mode is not None:
            os.fchmod(file.fileno(), mode)
        file.write(content)
        if is_flushed:
            file.flush()
            os.fsync(file.fileno())
    draft.replace(path)


def flush(path: Path) -> None:
    """Wait until a file's content, or the names in a folder, are on the disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
