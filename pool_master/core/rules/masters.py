"""Derives the health of masters from alerts, because no other event records it."""

from pool_master.core.rules.alerts import active_alerts
from pool_master.core.state.alert import Alert
from pool_master.core.state.pool import Pool
from shared.alerts import catalog


def failed_masters(pool: Pool) -> dict[str, Alert]:
    """Return the active MASTER_DEGRADED alerts, by the name of their master."""
    return {x.about: x for x in active_alerts(pool, catalog.MASTER_DEGRADED)}
