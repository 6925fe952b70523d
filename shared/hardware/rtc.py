"""The offset of a guest's real-time clock (RTC) from UTC, and the keys that control guest clocks.

As in XenServer, the pool stores the offset in `platform:timeoffset`
(docs/design/guests.md#clocks-mtu-and-sleep).
"""

from typing import Final

from msgspec import Struct

from shared.limits.ranges import Range

# Keys in VM.platform. TIME_OFFSET is in seconds. LOCAL_TIME starts an RTC that has no offset yet in
# the pool's time zone. SYNC_TIME set to false stops hosts from setting the guest's system clock.
TIME_OFFSET: Final = "timeoffset"
LOCAL_TIME: Final = "localtime"
SYNC_TIME: Final = "sync-time"

TIME_OFFSET_RANGE: Final = Range(-999_999_999, 999_999_999, "seconds")
# QEMU measures the offset in whole seconds, and its start-up time adds to the error.
OFFSET_TOLERANCE_S: Final = 5
# The UTC offset of every time zone is a multiple of this.
ZONE_STEP_S: Final = 15 * 60


class RtcOffsetSeen(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """A report that a guest has set its RTC to UTC plus `offset_s`."""

    vm_uuid: str
    incarnation: int
    offset_s: int


def normalize_offset(offset_s: int) -> int:
    """Return a measured offset within its range, and rounded if it is nearly that of a time zone."""
    nearest = (offset_s + ZONE_STEP_S // 2) // ZONE_STEP_S * ZONE_STEP_S
    return TIME_OFFSET_RANGE.clamp(nearest if is_same_offset(nearest, offset_s) else offset_s)


def is_same_offset(first_s: int, second_s: int) -> bool:
    """Return whether two offsets differ by no more than the error of their measurement."""
    return abs(first_s - second_s) <= OFFSET_TOLERANCE_S
