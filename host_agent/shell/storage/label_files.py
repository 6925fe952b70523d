"""Stores the generation (I62) and the marks of a directory SR as the names of empty files.

A rename replaces the stamp only if it is still the expected one, so a write that was delayed on
stalled storage cannot undo a later one. It also needs no free space. No host opens the file, so a
dead host's NFS delegation delays no reader, and listing a directory revalidates an NFS cache.

All functions block, and get the SR's directory.
"""

import errno
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from shutil import rmtree
from typing import Final

from host_agent.shell.ports.storage import with_prefix
from shared.process.files import fsync_directory, remove_durably, rename_durably
from shared.protocol.sr_generations import is_stamp
from shared.protocol.sr_marks import is_mark

# Not hidden, so that a restore with `cp SNAPSHOT/*` includes it.
# Key of stored data: do not reword.
GENERATION_SUBDIRECTORY: Final = "vmpool-generation"
# Key of stored data: do not reword.
_MARK_PREFIX: Final = ".vmpool-mark."
_LISTINGS_MAX: Final = 10
# Files that have changed within this time were changed by one command, such as `chmod -R`.
SAME_CHANGE_NS: Final = 200_000_000


def read_stamp(directory: Path) -> str:
    """Return the SR's stamp, or "" if it has none."""
    with _opened(directory) as descriptor:
        return "" if descriptor is None else _list(descriptor)[0]


def replace_stamp(directory: Path, old: str, new: str) -> str:
    """Durably replace the stamp `old` if the SR still has it, and return the SR's stamp.

    Replacing a stamp with itself only flushes it, which a read-only SR does not need.
    """
    try:
        _replace(directory, old, new)
    except OSError as error:
        if error.errno != errno.EROFS or old != new:
            raise
    return read_stamp(directory)


def _replace(directory: Path, old: str, new: str) -> None:
    with _opened(directory) as descriptor:
        current, names = ("", []) if descriptor is None else _list(descriptor)
        if current != old:
            return
        for name in (x for x in names if x != old):
            with suppress(FileNotFoundError):
                os.unlink(name, dir_fd=descriptor)
        if old:
            with suppress(FileNotFoundError):  # Another host was faster.
                os.rename(old, new, src_dir_fd=descriptor, dst_dir_fd=descriptor)
            fsync_directory(directory / GENERATION_SUBDIRECTORY)
        else:
            _create(directory, new)


def read_marks(directory: Path) -> list[str]:
    """Return the SR's marks."""
    return list(filter(is_mark, with_prefix((x.name for x in directory.iterdir()), _MARK_PREFIX)))


def set_mark(directory: Path, mark: str, *, is_set: bool) -> None:
    """Durably add a mark, or remove it."""
    path = directory / (_MARK_PREFIX + mark)
    if not is_set:
        remove_durably(path)
        return
    with suppress(FileExistsError):
        path.touch(exist_ok=False)
    fsync_directory(directory)


def remove_labels(directory: Path) -> None:
    """Delete the marks and the stamp of an SR that is being destroyed, with any drafts."""
    for path in directory.glob(f"{_MARK_PREFIX}*"):
        path.unlink(missing_ok=True)
    for path in directory.glob(f"{GENERATION_SUBDIRECTORY}*"):
        rmtree(path, ignore_errors=True)


def _create(directory: Path, stamp: str) -> None:
    """Store the first stamp. The rename fails if another host has stored one."""
    target = directory / GENERATION_SUBDIRECTORY
    draft = Path(tempfile.mkdtemp(prefix=f"{GENERATION_SUBDIRECTORY}.", dir=directory))
    try:
        draft.chmod(0o755)  # Any user who copies the SR must be able to list it.
        (draft / stamp).touch()
        with suppress(OSError):  # SMB does not replace an empty directory.
            target.rmdir()
        rename_durably(draft, target)
    except OSError as error:
        rmtree(draft, ignore_errors=True)
        if error.errno not in {errno.ENOTEMPTY, errno.EEXIST}:
            raise


def _list(descriptor: int) -> tuple[str, list[str]]:
    """Return the current stamp and the names of all files.

    There are several stamps if one copy of the SR was copied over another. The stamp that was
    written last then belongs to the images, even if it is the older one. If their order is unknown,
    the oldest counts.
    """

    def written_at(name: str) -> int:
        return os.stat(name, dir_fd=descriptor, follow_symlinks=False).st_ctime_ns

    for _ in range(_LISTINGS_MAX):
        names = os.listdir(descriptor)
        stamps = list(filter(is_stamp, names))
        if len(stamps) < 2:
            return "".join(stamps), names
        with suppress(FileNotFoundError):  # The listing has overlapped a rename.
            times = {x: written_at(x) for x in stamps}
            return min(x for x in stamps if times[x] > max(times.values()) - SAME_CHANGE_NS), names
    raise OSError(errno.EAGAIN, f"{GENERATION_SUBDIRECTORY} keeps changing")


@contextmanager
def _opened(directory: Path) -> Iterator[int | None]:
    """Yield a descriptor of the subdirectory, or None if there is none. A link is refused."""
    # This makes an NFS client forget that the subdirectory was missing.
    os.close(os.open(directory, os.O_RDONLY | os.O_DIRECTORY))
    try:
        flags = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
        descriptor = os.open(directory / GENERATION_SUBDIRECTORY, flags)
    except FileNotFoundError:
        descriptor = None
    try:
        yield descriptor
    finally:
        if descriptor is not None:
            os.close(descriptor)
