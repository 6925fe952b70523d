"""Reads a process's mount table, as proc_pid_mountinfo(5) describes it."""

import re
import shutil
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final, NamedTuple

_OWN_TABLE: Final = Path("/proc/self/mountinfo")
# What guests can write between two measurements of free space.
MEASUREMENT_GAP_BYTES: Final = 128 << 20
_ESCAPE: Final = re.compile(r"\\([0-7]{3})")
# Only one host at a time can mount these. Any other type is assumed to be shared.
LOCAL_FILE_SYSTEMS: Final = frozenset(
    {
        "bcachefs",
        "btrfs",
        "ext2",
        "ext3",
        "ext4",
        "f2fs",
        "jfs",
        "overlay",
        "rootfs",
        "tmpfs",
        "xfs",
        "zfs",
    }
)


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
    return [_parse(line) for line in _read_lines(table)]


def local_mount_ids() -> set[int]:
    """Return the IDs of the mounts of local file systems, as in a descriptor's `mnt_id`."""
    lines = _read_lines(_OWN_TABLE)
    return {int(x.partition(" ")[0]) for x in lines if _parse(x).type in LOCAL_FILE_SYSTEMS}


def mounts_by_path() -> dict[str, Mount]:
    """Return the visible mounts, by mount point."""
    return {mount.mount_point: mount for mount in read_mounts()}


def share_space(first: str, second: str, mounts: Mapping[str, Mount]) -> bool:
    """Return whether a write to one of two resolved paths takes free space from the other.

    Btrfs subvolumes have their own st_dev, but the mount table shows their common device. Datasets
    of one ZFS pool share its space unless a quota or a reservation separates them, which shows in
    their free space. Only such datasets are accessed.
    """
    one, other = (mounts.get(mount_of(path, mounts)) for path in (first, second))
    if one is None or other is None or one.device == other.device:
        return (one is None) == (other is None)
    pools = {x.source.partition("/")[0] for x in (one, other)}
    if {one.type, other.type} != {"zfs"} or len(pools) > 1:
        return False
    free, other_free = (shutil.disk_usage(x.mount_point).free for x in (one, other))
    return abs(free - other_free) <= MEASUREMENT_GAP_BYTES


def mount_of(file: str, mounts: Collection[str]) -> str:
    """Return the innermost of the mount points that contains `file`, or "/" if none does."""
    path = Path(file)
    return next((str(x) for x in (path, *path.parents) if str(x) in mounts), "/")


def _read_lines(table: Path) -> list[str]:
    # Any user can name a FUSE mount. The kernel leaves most line breaks in a name unescaped, and
    # does not check its encoding.
    return [line for line in table.read_bytes().decode(errors="replace").split("\n") if line]


def _parse(line: str) -> Mount:
    before, after = (part.split(" ") for part in line.split(" - ", 1))
    fields = before[2], before[4], after[0], after[1]
    return Mount(*(_ESCAPE.sub(lambda code: chr(int(code[1], 8)), field) for field in fields))
