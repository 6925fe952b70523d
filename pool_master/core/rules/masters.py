"""Derives the health of masters from alerts, because no other event records it."""

from typing import Final

from pool_master.core.state.alert import Alert
from pool_master.core.state.pool import Pool

FAILS: Final = "MASTER_DEGRADED"
WORKS: Final = "MASTER_RECOVERED"


def failed_masters(pool: Pool) -> dict[str, Alert]:
    """Return the masters whose latest health alert is MASTER_DEGRADED, by name, each with that alert."""
    last = {x.about: x for x in pool.alerts.values() if x.name in {FAILS, WORKS}}
    return {name: alert for name, alert in last.items() if alert.name == FAILS}
