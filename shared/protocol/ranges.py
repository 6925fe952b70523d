"""Ranges of the numbers that clients set.

A range is enforced where a value enters the pool: setters and constructors refuse other values, and
imports clamp them. Replay never checks ranges, so an older log can hold any value. Code that
computes with a stored number must therefore clamp it first.
"""

from dataclasses import dataclass
from typing import Final, TypeVar

Number = TypeVar("Number", int, float)


@dataclass(frozen=True, slots=True)
class Range:
    """The valid values of a number, including both bounds."""

    minimum: int
    maximum: int
    unit: str = ""

    def __contains__(self, value: float) -> bool:
        """Return whether the value is valid."""
        return self.minimum <= value <= self.maximum

    def __str__(self) -> str:
        """Return the range for messages and documentation, such as "0 to 600 seconds"."""
        return f"{self.minimum} to {self.maximum} {self.unit}".rstrip()

    def clamp(self, value: Number) -> Number:
        """Return the valid value that is closest to `value`."""
        return max(self.minimum, min(self.maximum, value))


# The default of a parameter whose current value is kept if the caller omits it.
UNCHANGED: Final = -(2**31)

# VM.start_delay and VM.shutdown_delay.
DELAY_RANGE: Final = Range(0, 600, "seconds")
ORDER_RANGE: Final = Range(-(2**31), 2**31 - 1)
READY_WAIT_RANGE: Final = Range(0, 1200, "seconds")
MAX_LOSS_RANGE: Final = Range(0, 365 * 24 * 3600, "seconds")
# Times for which an operator can put off automatic restarts or migrations.
POSTPONEMENT_RANGE: Final = Range(0, 7 * 24 * 3600, "seconds")
HOST_FAILURES_RANGE: Final = Range(0, 1000, "hosts")
EVACUATION_BATCH_RANGE: Final = Range(0, 1000, "migrations")
RETAINED_SNAPSHOTS_RANGE: Final = Range(1, 10, "snapshots")
PORT_RANGE: Final = Range(1, 65_535)
SPACE_RESERVE_RANGE: Final = Range(0, 1 << 50, "bytes")
