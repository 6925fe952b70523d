"""Decides when to report a host's free memory, which clients read in `host_metrics`.

No decision of the pool depends on the value, but each report becomes a permanent event
(docs/design/event-log.md#measurements). The value follows the arrival or departure of a guest
immediately. The time between reports then doubles, up to REPORT_INTERVAL_S_MAX.

Changes below 1/256 of the host's memory are never recorded.
"""

import math
from dataclasses import dataclass, replace
from typing import Final

from host_agent.core.metrics.rates import MetricValues
from shared.protocol.requests.metrics import HOST

# A smaller change, as a fraction of the total memory, is never reported.
CHANGE_SHARE_MIN: Final = 1 / 256
REPORT_INTERVAL_S_MAX: Final = 3_600.0
_KIB: Final = 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class FreeMemory:
    """The last reported free memory in bytes, and the guests of the last sample."""

    reported: int | None = None
    reported_at_s: float = -math.inf
    guests: frozenset[str] = frozenset()
    guests_changed_at_s: float = 0.0

    def after_sample(self, values: MetricValues, now_s: float) -> FreeMemory:
        """Return the state after a sample. A report is due if `reported` has changed."""
        state = self
        if values.keys() != self.guests:
            state = replace(self, guests=frozenset(values), guests_changed_at_s=now_s)
        host = values.get(HOST, {})
        interval_s = min(state.reported_at_s - state.guests_changed_at_s, REPORT_INTERVAL_S_MAX)
        if "memory_free_kib" not in host or now_s < state.reported_at_s + interval_s:
            return state
        free, total = int(host["memory_free_kib"]) * _KIB, host.get("memory_total_kib", 0) * _KIB
        if state.reported is not None and abs(free - state.reported) < total * CHANGE_SHARE_MIN:
            return state
        return replace(state, reported=free, reported_at_s=now_s)
