"""The space reserve: free space that bulk writes leave for running guests (ADR 66)."""

from typing import Final

# The reserve is 5 % of small storage and 0.5 % of large storage. Between 320 GiB and 3.1 TiB it is
# constant, because the write rate of guests does not grow in proportion to their storage.
_SMALL_DIVISOR: Final = 20
_LARGE_DIVISOR: Final = 200
_PLATEAU_BYTES: Final = 16 << 30


def reserve_bytes(size: int, configured: int = 0) -> int:
    """Return the reserve for storage of `size` bytes: `configured`, or the default if that is 0.

    The default is 5 % of the size up to 16 GiB of reserve, but at least 0.5 % of the size.
    """
    return configured or max(min(size // _SMALL_DIVISOR, _PLATEAU_BYTES), size // _LARGE_DIVISOR)
