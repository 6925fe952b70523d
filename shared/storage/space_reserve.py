"""The thresholds of free space.

Bulk writes leave the space reserve for running guests (ADR 66). On a system disk, guests leave the
system reserve for the pool's services (ADR 114). Alerts warn before either is reached.
"""

import os
from typing import Final, NamedTuple

from shared.hardware.host_conditions import Failure, shortage

# The reserve is 5 % of small storage and 0.5 % of large storage. Between 320 GiB and 3.1 TiB it is
# constant, because the write rate of guests does not grow in proportion to their storage.
_SMALL_DIVISOR: Final = 20
_LARGE_DIVISOR: Final = 200
_PLATEAU_BYTES: Final = 16 << 30
_SYSTEM_RESERVE_BYTES_MAX: Final = 2 << 30
_SYSTEM_DIVISOR: Final = 16
_SYSTEM_MINIMUM_DIVISOR: Final = 16
# Storage is low with a tenth free, and a system disk also with less than this many reserves.
_LOW_DIVISOR: Final = 10
_SYSTEM_LOW_RESERVES: Final = 3
# A file system refuses writes slightly before its free space is 0.
_SR_FULL_BYTES_MAX: Final = 64 << 20
_SR_FULL_DIVISOR: Final = 100


def reserve_bytes(size: int, configured: int = 0) -> int:
    """Return the reserve for storage of `size` bytes: `configured`, or the default if that is 0.

    The default is 5 % of the size up to 16 GiB of reserve, but at least 0.5 % of the size.
    """
    return configured or max(min(size // _SMALL_DIVISOR, _PLATEAU_BYTES), size // _LARGE_DIVISOR)


class Space(NamedTuple):
    """The size of a file system or an SR, and the part that any user may still allocate (bytes)."""

    size: int
    free: int

    def describe(self) -> str:
        """Return a phrase such as "512 of 8192 MiB are free"."""
        return f"{self.free >> 20} of {self.size >> 20} MiB are free"

    @property
    def system_reserve(self) -> int:
        """The free space of a system disk that guests may not use (ADR 114)."""
        return min(_SYSTEM_RESERVE_BYTES_MAX, self.size // _SYSTEM_DIVISOR)

    @property
    def system_minimum(self) -> int:
        """The free space of a system disk below which the pool's services use up their ballast."""
        return self.system_reserve // _SYSTEM_MINIMUM_DIVISOR


def measure_space(directory: str | os.PathLike[str]) -> Space:
    """Return the space of the directory's file system, without the blocks reserved for root.

    Raises:
        OSError: the directory cannot be accessed.
    """
    status = os.statvfs(directory)
    blocks = status.f_blocks - status.f_bfree + status.f_bavail
    # Without inodes, no file can be created. Some file systems have no fixed number of them.
    has_inodes = status.f_favail > 0 or status.f_files == 0
    return Space(blocks * status.f_frsize, status.f_bavail * status.f_frsize if has_inodes else 0)


def system_disk_shortage(space: Space, previous: Failure | None) -> Failure | None:
    """Return whether a system disk is FULL or LOW, given the result of the previous measurement."""
    reserve = space.system_reserve
    low = max(space.size // _LOW_DIVISOR, _SYSTEM_LOW_RESERVES * reserve)
    return shortage(space.free, previous, low=low, full=reserve)


def sr_shortage(space: Space, previous: Failure | None) -> Failure | None:
    """Return whether an SR is FULL or LOW, given the result of the previous measurement."""
    full = min(_SR_FULL_BYTES_MAX, space.size // _SR_FULL_DIVISOR)
    return shortage(space.free, previous, low=space.size // _LOW_DIVISOR, full=full)
