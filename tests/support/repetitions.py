"""Shortens the tests that repeat random or identical rounds, so that the release check ends."""

import os


def shortened(count: int, *, minimum: int = 1) -> int:
    """Return VMPOOL_LENGTH_PERCENT of `count`, but at least `minimum`. The default is 100 %."""
    return max(minimum, count * int(os.environ.get("VMPOOL_LENGTH_PERCENT", "100")) // 100)
