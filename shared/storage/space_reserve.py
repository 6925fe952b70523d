"""The thresholds of free space.

Bulk writes leave the space reserve for running guests (docs/design/storage.md#free-space). On a
system disk, guests leave the system reserve for the pool's services
(docs/design/placement.md#the-system-disk).
"""

from typing import Final, NamedTuple

# The reserve is 5 % of small storage and 0.5 % of large storage. Between 320 GiB and 3.1 TiB it is
# constant, because the write rate of guests does not grow in proportion to their storage.
_SMALL_DIVISOR: Final = 20
_LARGE_DIVISOR: Final = 200
_PLATEAU_BYTES: Final = 16 << 30
_SYSTEM_RESERVE_BYTES_MAX: Final = 2 << 30
_SYSTEM_DIVISOR: Final = 16
_SYSTEM_MINIMUM_DIVISOR: Final = 16


def reserve_bytes(size: int, configured: int = 0) -> int:
    """Return the reserve for storage of `size` bytes: `configured`, or the default if that is 0.

    The default is 5 % of the size up to 16 GiB of reserve, but at least 0.5 % of the size.
    """
    return configured or max(min(size // _SMALL_DIVISOR, _PLATEAU_BYTES), size // _LARGE_DIVISOR)


class Space(NamedTuple):
    """The size of a file system or an SR, and the part that any user may still allocate (bytes).

    Without `has_inodes`, no file can be created, but existing files can still grow.
    """

    size: int
    free: int
    has_inodes: bool = True

    def describe(self) -> str:
        """Return a phrase such as "512 of 8192 MiB are free"."""
        inodes = "" if self.has_inodes else ", but no inodes"
        return f"{self.free >> 20} of {self.size >> 20} MiB are free{inodes}"

    @property
    def system_reserve(self) -> int:
        """The free space of a system disk that guests may not use.

        See docs/design/placement.md#the-system-disk.
        """
        return min(_SYSTEM_RESERVE_BYTES_MAX, self.size // _SYSTEM_DIVISOR)

    @property
    def system_minimum(self) -> int:
        """The free space of a system disk below which the pool's services use up their ballast."""
        return self.system_reserve // _SYSTEM_MINIMUM_DIVISOR
