"""Compares the leader's wall clock with those of the other machines.

Hosts send their time with each lease request, and standby masters with each update of the registry.
A result is recorded only after two consecutive rounds agree, because a reading can be delayed.
Readings from before a step of the leader's clock are ignored, because the other clocks may have
made the same step.

See docs/design/event-log.md#time.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

from pool_master.core.recovery.clock import compare_clocks, decide_comparison, is_same_result
from pool_master.core.state.clock import ClockComparison
from pool_master.shell.log.writer import Proposal, Writer
from shared.process.event_loop import loop_time
from shared.process.periodic_jobs import periodic
from shared.xenapi.errors import XenApiError

COMPARISON_INTERVAL_S: Final = 5.0
FIRST_ROUND_DELAY_S: Final = 3.0
READING_AGE_S_MAX: Final = 10.0
# A machine's recorded offset still counts for this long after its last reading.
STALE_OFFSET_TTL_S: Final = 3_600.0

# For each machine: the time that it sent (UTC, microseconds), and the loop time of its arrival.
Readings = Mapping[str, tuple[int, float]]


class ClockMonitor:
    """Compares the machines' clocks during one leader's term, and records changed results.

    Args:
        writer: the leader's writer. Its `is_clock_compared` is False until the first comparison is
            complete.
        wall_clock_us: returns the leader's UTC time in microseconds.
        host_readings: the latest readings of the hosts, by UUID.
        master_readings: returns the latest readings of the other masters, by name.
    """

    def __init__(
        self,
        writer: Writer,
        wall_clock_us: Callable[[], int],
        *,
        host_readings: Readings,
        master_readings: Callable[[], Readings],
    ) -> None:
        self._writer = writer
        self._wall_clock_us = wall_clock_us
        self._host_readings = host_readings
        self._master_readings = master_readings
        self._candidate: ClockComparison | None = None
        self._started_at = loop_time()
        self._last_reading_at: dict[str, float] = {}
        self._step_count = writer.pool.record.clock.step_count if writer.pool.pools else 0
        self._stepped_at = -math.inf
        writer.is_clock_compared = False

    @periodic(
        "comparison of clocks",
        every_s=COMPARISON_INTERVAL_S,
        first_s=FIRST_ROUND_DELAY_S,
        expected=(XenApiError,),
    )
    async def compare(self) -> None:
        """Compare the clocks once, and record a changed result that two rounds have confirmed.

        If the leader's clock has stepped, only that step is recorded. Sets the writer's
        `is_clock_compared` once the recorded result is up to date.
        """
        await self._writer.record_clock_step()
        status = self._writer.pool.record.clock
        if status.step_count != self._step_count:
            self._step_count, self._stepped_at = status.step_count, loop_time()
            self._candidate = None
            return
        recorded = status.comparison
        found = compare_clocks(self._offsets_s(recorded), recorded)
        candidate, self._candidate = self._candidate, None
        if not is_same_result(found, recorded):
            if candidate is None or candidate.is_disputed != found.is_disputed:
                self._candidate = found
                return
            identity = f"clocks/{self._writer.term}/{self._writer.tail.position}"
            context = self._writer.context(identity, "comparison of clocks")
            await self._writer.submit(
                Proposal.from_context(context, lambda pool: decide_comparison(pool, context, found))
            )
        self._writer.is_clock_compared = True

    def _offsets_s(self, recorded: ClockComparison) -> dict[str, int]:
        """Return how many seconds each other machine's clock is ahead of the leader's, by name.

        A host and a master with the same name count once. A machine without a recent reading
        retains its offset from `recorded` for STALE_OFFSET_TTL_S.
        """
        now, wall_us = loop_time(), self._wall_clock_us()
        offsets_s = {
            name: round((time_us - wall_us) / 1_000_000 + now - arrived_at)
            for name, (time_us, arrived_at) in self._readings()
            if time_us and arrived_at >= max(self._stepped_at, now - READING_AGE_S_MAX)
        }
        names: Iterable[str] = (*recorded.offsets_s, *offsets_s)
        last_reading_at = self._last_reading_at | dict.fromkeys(offsets_s, now)
        self._last_reading_at = {
            name: last_reading_at.get(name, self._started_at) for name in names
        }
        for name, offset_s in recorded.offsets_s.items():
            if now - self._last_reading_at[name] < STALE_OFFSET_TTL_S:
                offsets_s.setdefault(name, offset_s)
        offsets_s.pop(self._writer.pool.master, None)
        return offsets_s

    def _readings(self) -> Iterator[tuple[str, tuple[int, float]]]:
        for host in self._writer.pool.hosts.values():
            if reading := self._host_readings.get(host.uuid):
                yield host.name_label, reading
        yield from self._master_readings().items()
