"""The usage of a guest's file systems, and its representation as metrics.

A guest chooses its mount points, so metrics that are named after them are not archived. They are
part of a host's latest sample only. The archive has FULLEST, whose name is fixed
(docs/design/monitoring.md#metrics).
"""

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

# The prefixes of the metrics of one file system, which the mount point follows. Both are in bytes.
USED_PREFIX: Final = "fs_used_"
SIZE_PREFIX: Final = "fs_size_"
# The usage of the guest's fullest file system, from 0 to 1.
FULLEST: Final = "fs_usage"
FILESYSTEMS_MAX: Final = 16
MOUNT_POINT_LENGTH_MAX: Final = 100
_SIZE_MAX: Final = 2**63


class Filesystem(NamedTuple):
    """The usage of one file system, in bytes.

    `size` is the used space plus the space that is available to unprivileged users. It excludes the
    free blocks that are reserved for root, as the percentage of `df` does.
    """

    mount_point: str
    used: int
    size: int

    @property
    def usage(self) -> float:
        """The used fraction, from 0 to 1."""
        return self.used / self.size

    @property
    def percent(self) -> int:
        """The used percentage, rounded up as by `df`."""
        return -(-100 * self.used // self.size)


def is_plausible(used: float, size: float) -> bool:
    """Return whether a file system can have this usage and size. NaN is not plausible."""
    return 0 <= used <= size and 1 <= size < _SIZE_MAX


def select_fullest(filesystems: Iterable[Filesystem]) -> tuple[Filesystem, ...]:
    """Return the FILESYSTEMS_MAX fullest file systems, fullest first."""
    return tuple(sorted(filesystems, key=lambda x: (-x.usage, x.mount_point))[:FILESYSTEMS_MAX])


def filesystems_in(metrics: Mapping[str, float]) -> tuple[Filesystem, ...]:
    """Return the fullest file systems in a VM's latest metrics, without implausible ones."""
    found = []
    for name, used in metrics.items():
        mount_point = name.removeprefix(USED_PREFIX)
        size = metrics.get(SIZE_PREFIX + mount_point, 0)
        if name.startswith(USED_PREFIX) and is_plausible(used, size):
            found.append(Filesystem(mount_point, int(used), int(size)))
    return select_fullest(found)
