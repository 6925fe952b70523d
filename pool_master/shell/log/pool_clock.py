"""The pool's time: the leader's wall clock, which jumps only at `ClockStepped` events.

Problem: a wall clock can be set at any moment. A decision that read it directly could see the new
time before the state has been adjusted to it, and expire a month of replicas.

Mechanism: each reading is checked against the monotonic clock. After a clock step, the pool's time
continues from its old value until the writer adopts the new time and records the step in the event
log (docs/design/event-log.md#time).
"""

from collections.abc import Callable
from typing import Final

from pool_master.core.log.clock_events import ClockStepped
from pool_master.core.log.context import SLOWED_CLOCK_RATE
from pool_master.core.rules.clock import CLOCK_TOLERANCE_S
from pool_master.core.state.pool import Pool
from shared.process.event_loop import loop_time

_TOLERANCE_US: Final = CLOCK_TOLERANCE_S * 1_000_000
# A new leader attributes a gap of up to this length after the last event to downtime.
DOWNTIME_US_MAX: Final = 25 * 3_600 * 1_000_000


class PoolClock:
    """The time source of one writer.

    Args:
        wall_clock_us: returns the machine's UTC time in microseconds.
        pool: the state at the end of the log.
        applied_at: when the last event was applied, by the event loop's clock.
    """

    def __init__(self, wall_clock_us: Callable[[], int], pool: Pool, applied_at: float) -> None:
        self._wall_clock_us = wall_clock_us
        self._time_us, self._read_at = pool.time_us, applied_at
        self.has_stepped = False
        self._first_step = self._resume_from_log(pool)

    def _resume_from_log(self, pool: Pool) -> ClockStepped | None:
        """Compare the wall clock with the last event's time; return a `ClockStepped`, or None.

        Within the tolerance, the time continues from the last event. Otherwise the wall clock is
        adopted. That needs no event if the pool does not exist yet. Neither does a forward gap of
        up to DOWNTIME_US_MAX, which is attributed to downtime, unless the clock was stepped
        backwards before.
        """
        wall_us, now = self._wall_clock_us(), loop_time()
        by_us = wall_us - self._time_us - int((now - self._read_at) * 1_000_000)
        if abs(by_us) <= _TOLERANCE_US:
            return None
        self._time_us, self._read_at = wall_us, now
        if not pool.pools:
            return None
        steps = pool.record.clock.steps
        is_behind = steps is not None and steps.net_us < 0
        if 0 < by_us <= DOWNTIME_US_MAX and not is_behind:
            return None
        return ClockStepped(by_us=by_us, may_be_downtime=by_us > 0)

    def now_us(self) -> int:
        """Return the pool's time in microseconds since 1970; it decreases only in `take_step`.

        If the wall clock has stepped by more than the tolerance, this sets `has_stepped`, and the
        time continues from its old value.

        After a small step backwards the time runs slightly slower until the wall clock has caught
        up. If it stopped instead, timeouts would be delayed and long durations would appear short.
        """
        wall_us, now = self._wall_clock_us(), loop_time()
        elapsed_us = round((now - self._read_at) * 1_000_000)
        steady_us = self._time_us + elapsed_us
        self.has_stepped = abs(wall_us - steady_us) > _TOLERANCE_US
        slowed_us = self._time_us + round(elapsed_us * SLOWED_CLOCK_RATE)
        self._time_us = steady_us if self.has_stepped else max(wall_us, slowed_us)
        self._read_at = now
        return self._time_us

    def take_first_step(self) -> ClockStepped | None:
        """Return the clock step that must precede the writer's first event, if any.

        Later calls return None.
        """
        step, self._first_step = self._first_step, None
        return step

    def take_step(self) -> ClockStepped | None:
        """Adopt the wall clock if it has stepped, and return the event to record; otherwise None."""
        steady_us = self.now_us()
        if not self.has_stepped:
            return None
        self._time_us, self.has_stepped = self._wall_clock_us(), False
        return ClockStepped(by_us=self._time_us - steady_us)
