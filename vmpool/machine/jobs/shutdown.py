"""The machine service's part in the shutdown of a machine, or of the whole pool.

If too few masters remain to elect a leader, no host's lease is renewed, and all hosts would
self-fence. Pausing high availability first lets them keep their protected guests.

A tiebreaker has no agent, so its machine service powers it off when the whole pool is shut down.
"""

import asyncio
import socket
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

import structlog

from host_agent.shell.machine import boot_id
from host_agent.shell.power import SYSTEMCTL, machine_power
from shared.process.event_loop import loop_time
from shared.process.periodic_jobs import periodic
from shared.protocol.messages import StopMachine
from shared.xenapi.errors import XenApiError
from vmpool.client.errors import ApiError, ClientError, is_leader_unavailable
from vmpool.client.output.views import ha_pause_notice
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.machine.config.nats_config import CLIENT_PORT
from vmpool.machine.config.plan import Machine, Plan
from vmpool.machine.joining.client import api_target

# The machine is off by the end of this time. The pause also lasts until there is a leader again.
PAUSE_S: Final = 300
# Outlasts the elections of NATS and of the masters. TimeoutStopSec in vmpool-machine.service allows
# for this and for one more attempt.
PAUSE_TIMEOUT_S: Final = 60.0
RESPONSE_TIMEOUT_S: Final = 20.0
CONNECT_TIMEOUT_S: Final = 2.0
CONFIRMATION_PERIOD_S: Final = 4.0
CHECK_INTERVAL_S: Final = 1.0
POLL_INTERVAL_S: Final = 3.0
# A pool that has had no leader for this long has lost its quorum. An election takes less time.
NO_LEADER_TIMEOUT_S: Final = 60.0
# A tiebreaker stays on if a host is still live after this long.
HOSTS_OFF_TIMEOUT_S: Final = 1_800.0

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
    """Return whether `would_lose_quorum` is true in all checks for CONFIRMATION_PERIOD_S.

    One check is not sufficient, because a busy replica lags occasionally.
    """
    deadline = time.monotonic() + CONFIRMATION_PERIOD_S
    while would_lose_quorum(client.call("pool.get_masters"), name):
        if time.monotonic() >= deadline:
            return True
        time.sleep(CHECK_INTERVAL_S)
    return False


def pause_ha_before_shutdown(plan: Plan, machine: Machine) -> None:
    """Pause high availability if the pool cannot elect a leader without this machine.

    The pause is requested for PAUSE_S. Nothing is done on a machine without a master, or if high
    availability is disabled or already paused. While the leader does not respond, the shutdown is
    delayed for up to PAUSE_TIMEOUT_S, unless the quorum is lost already. Errors are only logged.
    """
    if not plan.has_secrets or machine not in plan.master_machines:
        return
    deadline = time.monotonic() + PAUSE_TIMEOUT_S
    while True:
        try:
            with open_client(api_target(plan), response_timeout_s=RESPONSE_TIMEOUT_S) as client:
                _pause_if_needed(client, machine.name)
        except ClientError as error:
            log.warning("machine.ha_pause_failed", why=str(error))
            if is_leader_unavailable(error) and time.monotonic() < deadline and _may_elect(plan):
                time.sleep(CHECK_INTERVAL_S)
                continue
        return


def _pause_if_needed(client: PoolClient, name: str) -> None:
    (pool,) = client.call("pool.get_all_records").values()
    if pool["ha_enabled"] and not ha_pause_notice(pool) and _confirm_quorum_loss(client, name):
        client.call("pool.pause_ha", PAUSE_S)
        log.warning("machine.shutdown_loses_quorum", why="high availability is paused")


def _may_elect(plan: Plan) -> bool:
    """Return whether a majority of the nats-servers that store the event log is running."""
    stores = plan.master_machines[: plan.replicas]
    return 2 * sum(_accepts_nats_clients(each.address) for each in stores) > plan.replicas


def _accepts_nats_clients(address: str) -> bool:
    try:
        socket.create_connection((address, CLIENT_PORT), CONNECT_TIMEOUT_S).close()
    except OSError:
        return False
    return True


async def call_in_thread(client: PoolClient, method: str, *parameters: Any) -> Any:
    """Call an API method without blocking the event loop."""
    return await asyncio.to_thread(client.call, method, *parameters)


async def power_off_this_machine() -> None:
    """Request this machine's shutdown from systemd. Raises XenApiError if that fails."""
    await machine_power(SYSTEMCTL).stop(StopMachine(reboots=False, boot_id=boot_id()))


class TiebreakerShutdown:
    """Powers a machine without a host off after the hosts, if `pool.shutdown_machines` asks for it.

    Args:
        call: calls an API method on the leader, and raises ClientError if that fails.
        uuid: this machine's UUID.
        power_off: shuts this machine down.
    """

    def __init__(
        self,
        call: Callable[..., Awaitable[Any]],
        uuid: str,
        power_off: Callable[[], Awaitable[None]] = power_off_this_machine,
    ) -> None:
        self._call, self._uuid, self._power_off = call, uuid, power_off
        # The expiry time of the last request that the leader has refused to confirm.
        self._refused: object = None

    @periodic("shutdown with the pool", every_s=POLL_INTERVAL_S, expected=(XenApiError,))
    async def poll(self) -> None:
        """Confirm a new request, and power off once the pool no longer needs this machine."""
        if await self._confirm_request() and await self._wait_until_unneeded():
            await self._power_off()

    async def _confirm_request(self) -> bool:
        request = None
        try:
            (pool,) = await self._call("pool.get_all")
            request = (await self._call("pool.get_machine_shutdowns", pool)).get(self._uuid)
            if request in {None, self._refused}:
                return False
            await self._call("pool.confirm_machine_shutdown", self._uuid)
        except ClientError as error:
            if request and isinstance(error, ApiError) and not is_leader_unavailable(error):
                self._refused = request
            return False
        log.warning("machine.shutdown_confirmed")
        return True

    async def _wait_until_unneeded(self) -> bool:
        """Wait until no host is live, or the quorum is lost although this machine is running.

        Returns:
            False if a live host is enabled again, or if HOSTS_OFF_TIMEOUT_S has passed.
        """
        began_at = responded_at = loop_time()
        while loop_time() < began_at + HOSTS_OFF_TIMEOUT_S:
            await asyncio.sleep(POLL_INTERVAL_S)
            try:
                hosts = await self._call("host.get_all_records")
                metrics = await self._call("host_metrics.get_all_records")
            except ClientError:
                if loop_time() >= responded_at + NO_LEADER_TIMEOUT_S:
                    return True
                continue
            responded_at = loop_time()
            live = [x for x in hosts.values() if metrics.get(x["metrics"], {}).get("live")]
            if not live:
                return True
            if any(host["enabled"] for host in live):
                break
        log.warning("machine.shutdown_cancelled", why="a host is still live")
        return False
