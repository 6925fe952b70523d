"""Checks rate limits with the lab's guest, which counts its I/O per second of its own clock."""

import re
import statistics
from collections.abc import Callable
from typing import Final

from tests.support.pool import until

# The guest's arguments, and the patterns of its reports. Its writes have 4 KiB, its frames 1 KiB.
WRITER: Final = "vmpool.writes=2"
WRITES: Final = r"^wrote (\d+) "
SENDER: Final = "vmpool.sends=20"
KIB_RECEIVED: Final = r"^received (\d+)\s"
TOLERANCE: Final = 0.2
SAMPLES: Final = 5
# These seconds cover the delay of a change, and the burst that a new limit allows.
SKIPPED_SAMPLES: Final = 4


def measure_rate(output: Callable[[], str], pattern: str, *, interval_s: float = 0.2) -> float:
    """Return the median of the guest's next reports. `output` returns its serial output."""

    def reports() -> list[int]:
        return [int(x) for x in re.findall(pattern, output(), re.MULTILINE)]

    first = len(reports()) + SKIPPED_SAMPLES
    until(
        lambda: len(reports()) >= first + SAMPLES,
        what=f"the guest prints {pattern}",
        timeout_s=600.0,
        interval_min_s=interval_s,
    )
    return statistics.median(reports()[first:])


def assert_near(rate: float, limit: float) -> None:
    """Assert that a measured rate is within TOLERANCE of its limit."""
    assert abs(rate - limit) <= TOLERANCE * limit, f"measured {rate} with a limit of {limit}"
