"""Rate limit on the bytes that each user can write to the event log.

The log is retained forever, and every master holds the resulting state in memory. Operations have a
separate token bucket, so a user who has exhausted the limit with other changes can still stop a VM.
Root on a master's Unix socket has no limit. Counted events have their own limits (audit_counts.py),
and are exempt, so that a user cannot hide denials by exhausting the rate limit.
"""

from collections.abc import Sequence
from typing import Final

from pool_master.core.apply.operation_task import AcceptanceEvent
from pool_master.core.log.access_events import CountedEvent
from pool_master.core.log.events import Actor, Event
from shared.limits.quotas import owner_of
from shared.process.cache import store_newest
from shared.xenapi.errors import OperationNotAllowed

# For comparison, a busy pool writes 2.5 GB per year, and importing a VM writes 10 KB.
BURST_BYTES: Final = 64 * 1024 * 1024
BYTES_PER_S: Final = BURST_BYTES / 3_600
BUCKETS_MAX: Final = 10_000


class WriteRateLimiter:
    """Token buckets, in bytes, for each user's writes to the event log."""

    def __init__(self) -> None:
        self._buckets: dict[tuple[str, bool], tuple[float, float]] = {}

    def charge(self, actor: Actor, events: Sequence[Event], size: int, now: float) -> None:
        """Charge the `size` bytes of a call's events to its user; `now` is in monotonic seconds.

        Actors other than users with a network address are exempt.

        Raises:
            OperationNotAllowed: the user has exceeded the rate limit. Nothing is charged.
        """
        if not actor.is_client or not actor.address or not events:
            return
        if isinstance(events[0], CountedEvent):
            return
        key = owner_of(actor.name), any(isinstance(event, AcceptanceEvent) for event in events)
        left, updated_at = self._buckets.get(key, (BURST_BYTES, now))
        left = min(BURST_BYTES, left + (now - updated_at) * BYTES_PER_S)
        is_allowed = size <= left
        remaining = left - size if is_allowed else left
        store_newest(self._buckets, key, (remaining, now), size_max=BUCKETS_MAX)
        if not is_allowed:
            wait_s = (size - left) / BYTES_PER_S
            raise OperationNotAllowed(
                f"{actor.name} has exceeded the rate limit of {BURST_BYTES >> 20} MiB of event "
                f"log data per hour; retry in {wait_s:.0f} s"
            )
