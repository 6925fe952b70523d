"""Pauses high availability before a system shutdown that would cost the pool its quorum.

If too few masters remain to elect a leader, no host's lease is renewed, and all hosts would
self-fence. Pausing high availability first lets them keep their protected guests.
"""

import time
from collections.abc import Mapping
from typing import Final

import structlog

from vmpool.client.errors import ClientError
from vmpool.client.output.views import ha_pause_notice
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.machine.config.plan import Machine, Plan
from vmpool.machine.joining.client import api_target

# The machine is off by the end of this time. The pause also lasts until there is a leader again.
PAUSE_S: Final = 300
# Short, because the system shutdown waits for it.
RESPONSE_TIMEOUT_S: Final = 5.0
CHECKS_MAX: Final = 5
CHECK_INTERVAL_S: Final = 1.0

log = structlog.get_logger(__name__)


def would_lose_quorum(masters: Mapping[str, Mapping[str, str]], name: str) -> bool:
    """Return whether the event log would lose its quorum without the master `name`.

    `masters` is the result of `pool.get_masters`. Only complete replicas on reachable masters count
    towards the quorum.
    """
    replicas = [
        each
        for each, master in masters.items()
        if master["log_store_state"] in {"complete", "behind"}
    ]
    remaining = [
        each
        for each in replicas
        if each != name
        and (masters[each]["log_store_state"], masters[each]["state"] != "unreachable")
        == ("complete", True)
    ]
    return len(remaining) <= len(replicas) // 2


def _confirm_quorum_loss(client: PoolClient, name: str) -> bool:
    """Return whether `would_lose_quorum` is true in CHECKS_MAX consecutive checks.

    One check is not sufficient, because a busy replica lags occasionally.
    """
    for _ in range(CHECKS_MAX):
        if not would_lose_quorum(client.call("pool.get_masters"), name):
            return False
        time.sleep(CHECK_INTERVAL_S)
    return True


def pause_ha_before_shutdown(plan: Plan, machine: Machine) -> None:
    """Pause high availability if the pool cannot elect a leader without this machine.

    The pause is requested for PAUSE_S. Nothing is done on a machine without a master, or if high
    availability is disabled or already paused. API errors are logged, not raised.
    """
    if not plan.has_secrets or machine not in plan.master_machines:
        return
    try:
        with open_client(api_target(plan), response_timeout_s=RESPONSE_TIMEOUT_S) as client:
            if not _confirm_quorum_loss(client, machine.name):
                return
            (pool,) = client.call("pool.get_all_records").values()
            if pool["ha_enabled"] and not ha_pause_notice(pool):
                client.call("pool.pause_ha", PAUSE_S)
                log.warning("machine.shutdown_loses_quorum", why="high availability is paused")
    except ClientError as error:
        log.warning("machine.ha_pause_failed", why=str(error))
