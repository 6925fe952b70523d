"""Detects a transfer whose peer moves too little data to ever finish.

An idle timeout does not detect that, because a single byte resets it. Instead, a transfer has a
time budget. Waiting for the peer uses the budget up, and each byte adds to it, up to the grace
period. A peer that averages the minimum rate may therefore pause for the grace period, and a slower
one runs out of time.

An upload through the leader has a lower minimum rate, because XenServer sends very little data
while it exports an empty part of a disk. When a host sends or receives an XVA, skipped zeros count
as progress. Time that the pool spends waiting for a host does not count against a transfer through
the leader.
"""

from typing import Final

# 8 kbit/s. At this rate, 1 GiB takes 12 days.
BYTES_PER_S_MIN: Final = 1_024
# For uploads, which can be a running export of XenServer. While that skips zeros in a disk, it
# sends only an empty block with its checksum every 5 seconds, which is 1536 bytes.
UPLOAD_BYTES_PER_S_MIN: Final = 128
# For storage that copies data. A time limit for such work grows with the amount, at this rate.
STORAGE_BYTES_PER_S_MIN: Final = 1 << 20


class ProgressBudget:
    """The time (`remaining_s`) for which one transfer may still wait for its peer.

    The budget starts at `grace_period_s`, and shrinks while the peer moves less than
    `bytes_per_s_min`.
    """

    def __init__(self, grace_period_s: float, *, bytes_per_s_min: int = BYTES_PER_S_MIN) -> None:
        self._bytes_per_s_min = bytes_per_s_min
        self._grace_period_s = grace_period_s
        self.remaining_s = grace_period_s

    def record(self, byte_count: int, *, waited_s: float) -> None:
        """Update `remaining_s` after the peer took `waited_s` to move `byte_count` bytes.

        The wait is subtracted, and the time that these bytes take at the minimum rate is added. The
        budget never exceeds the grace period.
        """
        earned_s = byte_count / self._bytes_per_s_min
        self.remaining_s = min(self._grace_period_s, self.remaining_s + earned_s - waited_s)
