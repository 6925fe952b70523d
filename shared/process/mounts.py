"""Reads a process's mount table, as proc_pid_mountinfo(5) describes it."""

import re
from collections.abc import Collection
from pathlib import Path
from typing import Final, NamedTuple

_OWN_TABLE: Final = Path("/proc/self/mountinfo")
_ESCAPE: Final = re.compile(r"\\([0-7]{3})")


class Mount(NamedTuple):
    """A mounted file system. `device` has the form MAJOR:MINOR."""

    device: str
    mount_point: str
    type: str
    source: str


def read_mounts(table: Path = _OWN_TABLE) -> list[Mount]:
    """Return the mounts in the table's order, without accessing any of them.

    Raises:
        OSError: The table cannot be read.
    """
    # Any user can name a FUSE mount. The kernel leaves most line breaks in a name unescaped, and
    # does not check its encoding.
    lines = table.read_bytes().decode(errors="replace").split("\n")
    return [_parse(line) for line in lines if line]


def mount_devices() -> dict[str, str]:
    """Return the device number of each mounted file system, by mount point."""
    return {mount.mount_point: mount.device for mount in read_mounts()}


def mount_of(file: str, mounts: Collection[str]) -> str:
    """Return the innermost of the mount points that contains `file`, or "/" if none does."""
    path = Path(file)
    return next((str(x) for x in (path, *path.parents) if str(x) in mounts), "/")


def _parse(line: str) -> Mount:
    before, after = (part.split(" ") for part in line.split(" - ", 1))
    fields = before[2], before[4], after[0], after[1]
    return Mount(*(_ESCAPE.sub(lambda code: chr(int(code[1], 8)), field) for field in fields))
