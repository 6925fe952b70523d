"""Measures the lag of the leader's event loop, and raises an alert if it stalls repeatedly.

While the loop is blocked, the leader renews neither its leader key nor any lease, and a standby
takes over after TAKEOVER_TIMEOUT_S. The alert warns before that happens.

The lag is the time by which a timer fires late. It includes every cause of a stall: a long step,
garbage collection, another thread that holds the GIL, and a lack of CPU time or memory.
"""

import asyncio
from collections import deque
from typing import Final

import structlog

from pool_master.core.rules.alerts import active_alerts
from pool_master.shell.election.leadership import TAKEOVER_TIMEOUT_S
from pool_master.shell.leader.alerts import raise_alert, resolve_alerts
from pool_master.shell.log.writer import Writer
from pool_master.shell.process.metrics import Metrics
from shared.alerts import catalog
from shared.process.event_loop import loop_time
from shared.process.periodic_jobs import periodic

log = structlog.get_logger(__name__)

# A stall is underestimated by at most this time.
PROBE_INTERVAL_S: Final = 0.25
STALL_S_MIN: Final = TAKEOVER_TIMEOUT_S / 3
# The alert is raised after this many stalls within the window, and ends after a window without any.
ALERT_STALLS_MIN: Final = 3
WINDOW_S: Final = 600.0


class LoopLag:
    """Records the lag of the event loop during one leader's term."""

    def __init__(self, writer: Writer, metrics: Metrics) -> None:
        self._writer, self._metrics = writer, metrics
        self._started_at = loop_time()
        # The loop time at the end of each recent stall, and its duration in seconds.
        self._stalls: deque[tuple[float, float]] = deque(maxlen=ALERT_STALLS_MIN)

    async def measure(self) -> None:
        """Record the lag periodically, until cancelled."""
        while True:
            due_at = loop_time() + PROBE_INTERVAL_S
            await asyncio.sleep(PROBE_INTERVAL_S)
            self.record(max(0.0, loop_time() - due_at))

    def record(self, lag_s: float) -> None:
        """Record that a timer has just fired `lag_s` late."""
        self._metrics.loop_lag.observe(lag_s)
        if lag_s >= STALL_S_MIN:
            log.warning("master.loop_stalled", lag_s=round(lag_s, 1))
            self._stalls.append((loop_time(), lag_s))

    @periodic("alerts about stalls of the leader", every_s=10.0)
    async def report(self) -> None:
        """Raise the alert if the loop has stalled repeatedly, or resolve it."""
        writer, since = self._writer, loop_time() - WINDOW_S
        recent_s = [lag_s for at, lag_s in self._stalls if at > since]
        if not recent_s and self._started_at <= since:
            await resolve_alerts(writer, catalog.MASTER_OVERLOADED, lambda _alert: True)
        elif len(recent_s) >= ALERT_STALLS_MIN and not any(
            active_alerts(writer.pool, catalog.MASTER_OVERLOADED)
        ):
            name = writer.pool.master
            text = (
                f"{name}: the leader has stalled repeatedly, for up to {max(recent_s):.1f} s. It "
                f"loses the leadership after {TAKEOVER_TIMEOUT_S:.0f} s. Check whether its machine "
                "lacks CPU time or memory."
            )
            command_id = f"{catalog.MASTER_OVERLOADED}/{writer.term}/{writer.tail.position}"
            await raise_alert(writer, catalog.MASTER_OVERLOADED, command_id, text, about=name)
