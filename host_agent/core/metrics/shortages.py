"""The thresholds at which a resource is LOW or FULL, and their hysteresis.

See docs/design/placement.md#the-system-disk.
"""

from typing import Final

from shared.hardware.host_conditions import Failure
from shared.storage.space_reserve import Space

# Storage is low with a tenth free, and a system disk also with less than this many reserves.
_LOW_DIVISOR: Final = 10
_SYSTEM_LOW_RESERVES: Final = 3
# A file system refuses writes slightly before its free space is 0.
_SR_FULL_BYTES_MAX: Final = 64 << 20
_SR_FULL_DIVISOR: Final = 100


def system_disk_shortage(space: Space, previous: Failure | None) -> Failure | None:
    """Return whether a system disk is FULL or LOW, given the result of the previous measurement."""
    reserve = space.system_reserve
    low = max(space.size // _LOW_DIVISOR, _SYSTEM_LOW_RESERVES * reserve)
    return shortage(_free_for_new_files(space), previous, low=low, full=reserve)


def sr_shortage(space: Space, previous: Failure | None) -> Failure | None:
    """Return whether an SR is FULL or LOW, given the result of the previous measurement."""
    full = min(_SR_FULL_BYTES_MAX, space.size // _SR_FULL_DIVISOR)
    return shortage(_free_for_new_files(space), previous, low=space.size // _LOW_DIVISOR, full=full)


def _free_for_new_files(space: Space) -> int:
    return space.free if space.has_inodes else 0


def shortage(free: int, previous: Failure | None, *, low: int, full: int) -> Failure | None:
    """Return FULL or LOW if `free` is below that threshold, or None.

    The `previous` result ends only when a quarter more than its threshold is free.
    """
    if free < full + (full // 4 if previous is Failure.FULL else 0):
        return Failure.FULL
    is_low = free < low + (low // 4 if previous in {Failure.FULL, Failure.LOW} else 0)
    return Failure.LOW if is_low else None
