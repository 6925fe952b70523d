"""Ranges of the numbers that clients set.

A range is enforced where a value enters the pool: setters and constructors refuse other values, and
imports clamp them. Replay never checks ranges, so that a range can be narrowed later. Code that
computes with a stored number must therefore clamp it first.
"""

from dataclasses import dataclass
from datetime import UTC, datetime
from enum import Enum, auto
from typing import Final, TypeVar

Number = TypeVar("Number", int, float)


class Enforcement(Enum):
    """How an API method treats a value outside the range."""

    # The value is refused before the method runs.
    FIRST = auto()
    # The value is refused after the method's own checks, because XenAPI defines errors for those.
    LAST = auto()
    # The closest valid value is used. Only for values that are not settings, such as a timeout.
    CLAMP = auto()


@dataclass(frozen=True, slots=True)
class Range:
    """The valid values of a number, including both bounds.

    `special` is one more valid value with a meaning of its own, such as 0 for "use the default".
    """

    minimum: float
    maximum: int
    unit: str = ""
    special: int | None = None
    enforcement: Enforcement = Enforcement.FIRST

    def __contains__(self, value: float) -> bool:
        """Return whether the value is valid."""
        return self.minimum <= value <= self.maximum or value == self.special

    def __str__(self) -> str:
        """Return the range for messages and documentation, such as "0 to 600 seconds"."""
        bounds = f"{self.minimum} to {self.maximum} {self.unit}".rstrip()
        return bounds if self.special is None else f"{bounds}, or {self.special}"

    def clamp(self, value: Number) -> Number:
        """Return the valid value that is closest to `value`; NaN becomes the minimum.

        A value between `special` and the minimum becomes the minimum, even if `special` is closer.
        """
        if value in self:
            return value
        if self.special is not None and value < self.special < self.minimum:
            return type(value)(self.special)
        return type(value)(self.maximum if value > self.maximum else self.minimum)


def clamp_time(moment: datetime) -> datetime:
    """Clamp a time to the years 1970 to 9000, so that adding a duration cannot overflow."""
    return max(TIME_MIN, min(TIME_MAX, moment))


# Clients send their language's first or last time for "always" and "never", so times are clamped.
TIME_MIN: Final = datetime(1970, 1, 1, tzinfo=UTC)
TIME_MAX: Final = datetime(9000, 1, 1, tzinfo=UTC)


# The default of a parameter whose current value is kept if the caller omits it.
UNCHANGED: Final = -(2**31)

# VM.start_delay and VM.shutdown_delay.
DELAY_RANGE: Final = Range(0, 600, "seconds")
ORDER_RANGE: Final = Range(-(2**31), 2**31 - 1)
READY_WAIT_RANGE: Final = Range(0, 1200, "seconds")
RTO_RANGE: Final = Range(0, 24 * 3600, "seconds")
# In an outage of the array, all hosts must have reported the loss before the shortest delay ends.
STORAGE_LOSS_DELAY_RANGE: Final = Range(60, 24 * 3600, "seconds")
MIGRATION_STALL_RANGE: Final = Range(5, 24 * 3600, "seconds")
LOCK_RELEASE_RANGE: Final = Range(0, 600, "seconds")
MAX_LOSS_RANGE: Final = Range(0, 365 * 24 * 3600, "seconds")
REBOOT_TIMEOUT_RANGE: Final = Range(30, 24 * 3600, "seconds")
# Times for which an operator can put off automatic restarts or migrations.
POSTPONEMENT_RANGE: Final = Range(0, 7 * 24 * 3600, "seconds")
HOST_FAILURES_RANGE: Final = Range(0, 1000, "hosts")
EVACUATION_BATCH_RANGE: Final = Range(0, 1000, "migrations")
# The number of hosts that a rolling update may update concurrently.
PARALLEL_UPDATES_MAX: Final = 8
# The total size of the packages of one update.
UPDATE_BYTES_MAX: Final = 1 << 30
RETAINED_SNAPSHOTS_RANGE: Final = Range(1, 10, "snapshots")
PORT_RANGE: Final = Range(1, 65_535)
SPACE_RESERVE_RANGE: Final = Range(0, 1 << 50, "bytes")

# XenAPI lets VM.create store 0 for memory and VCPUs, or more than any host has, and refuses to
# start such a VM.
MEMORY_RANGE: Final = Range(0, 1 << 50, "bytes", enforcement=Enforcement.LAST)
VCPUS_RANGE: Final = Range(0, 1024, "VCPUs", enforcement=Enforcement.LAST)
# 64 TiB. The sum over all disks of a pool still fits into 64 bits.
DISK_SIZE_RANGE: Final = Range(1, 1 << 46, "bytes", enforcement=Enforcement.LAST)
# Sizes that are only reported or compared. Clients send -1 for an unknown size.
BYTES_RANGE: Final = Range(-1, 1 << 60, "bytes")
HOST_CPU_RANGE: Final = Range(0, 8191)
# Only stored. Both bounds are exact as floats, so a clamped value is valid.
SHADOW_MULTIPLIER_RANGE: Final = Range(-(2**63), 2**63, enforcement=Enforcement.LAST)
# Every XenAPI integer. Only for numbers that the pool stores, compares or ignores, but never
# computes with, such as VM.user_version and the priority of a message.
INT64_RANGE: Final = Range(-(2**63), 2**63 - 1)
# 0 selects the default.
MTU_RANGE: Final = Range(68, 65_535, "bytes", special=0)
VLAN_RANGE: Final = Range(0, 4094, enforcement=Enforcement.LAST)
HA_TIMEOUT_RANGE: Final = Range(10, 600, "seconds", enforcement=Enforcement.LAST)
# 0 requests a single replica.
REPLICATION_INTERVAL_RANGE: Final = Range(
    10, 7 * 24 * 3600, "seconds", special=0, enforcement=Enforcement.LAST
)
RETAINED_COUNT_RANGE: Final = Range(0, 100_000, enforcement=Enforcement.LAST)
RETENTION_DAYS_RANGE: Final = Range(0, 36_500, "days")
RETENTION_EXTENSION_RANGE: Final = Range(0, 365 * 24 * 3600, "seconds")
DISK_OFFSET_RANGE: Final = Range(0, 1 << 46, "bytes")
PROGRESS_RANGE: Final = Range(0, 1, enforcement=Enforcement.CLAMP)
EVENT_TIMEOUT_RANGE: Final = Range(0, 365 * 24 * 3600, "seconds", enforcement=Enforcement.CLAMP)
EVENT_SEQUENCE_RANGE: Final = Range(1, 2**53)
# A UNIX time or a duration in an HTTP query. A negative time counts back from now.
QUERY_SECONDS_RANGE: Final = Range(-(10**12), 10**12, "seconds")
INCARNATION_RANGE: Final = Range(0, 2**53)
