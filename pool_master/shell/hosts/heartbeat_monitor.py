"""The leader's loop that marks hosts as unresponsive, and clears the mark when they recover.

The rules are in core/leases/heartbeats.py; core/rules/host_conditions.py applies the mark.
"""

import asyncio
import math
from functools import partial
from typing import Final

import structlog

from pool_master.core.hosts.unresponsive import (
    decide_responsiveness,
    host_statuses,
    unresponsive_hosts,
)
from pool_master.core.leases.heartbeats import HeartbeatTracker
from pool_master.core.leases.lease import LeaseTable
from pool_master.shell.log.writer import Proposal, Writer
from shared.process.event_loop import loop_time
from shared.protocol.codec import datetime_from_us
from shared.xenapi.errors import XenApiError
from shared.xenapi.host_status import HostStatus
from shared.xenapi.refs import HostRef

log = structlog.get_logger(__name__)

CHECKS_PER_HEARTBEAT: Final = 2
# The longest time for which a new leader delays operations while it waits for heartbeats.
FIRST_HEARTBEATS_TIMEOUT_S: Final = 3.0
POLL_INTERVAL_S: Final = 0.05


class HeartbeatMonitor:
    """Keeps `Host.is_unresponsive` up to date during one leader's term."""

    def __init__(self, writer: Writer, leases: LeaseTable) -> None:
        self._writer = writer
        self._leases = leases
        self._tracker = HeartbeatTracker(leases.times.heartbeat_s)

    async def run(self) -> None:
        """Mark live hosts as unresponsive or responsive in the event log, until cancelled."""
        while True:
            now, marked = loop_time(), unresponsive_hosts(self._writer.pool)
            heartbeats, is_connected = self._last_heartbeats(now), self._writer.is_current()
            if changes := self._tracker.check(heartbeats, marked, now, is_connected=is_connected):
                await self._write(changes)
            await asyncio.sleep(self._leases.times.heartbeat_s / CHECKS_PER_HEARTBEAT)

    async def wait_for_first_heartbeats(self) -> None:
        """Wait until every live host has sent this leader a heartbeat or is marked as unresponsive.

        The wait ends FIRST_HEARTBEATS_TIMEOUT_S after the election at the latest. The previous
        leader's machine is often a host too, and may be down. Without this wait, some of the calls
        that queued up during the election would be sent there.
        """
        while (now := loop_time()) < self._leases.since + FIRST_HEARTBEATS_TIMEOUT_S:
            without_heartbeat = {
                ref for ref, at in self._last_heartbeats(now).items() if at == -math.inf
            }
            if without_heartbeat <= unresponsive_hosts(self._writer.pool):
                return
            await asyncio.sleep(POLL_INTERVAL_S)

    def statuses(self) -> dict[HostRef, HostStatus]:
        """Return the status of each unresponsive host, for `host.get_unresponsive_hosts`."""
        pool, now = self._writer.pool, loop_time()
        dead_in_s = {
            ref: self._dead_in_s(pool.hosts[ref].uuid, now)
            for ref, heartbeat_at in self._last_heartbeats(now).items()
            if self._tracker.is_overdue(heartbeat_at, now)
        }
        return host_statuses(pool, dead_in_s, datetime_from_us(self._writer.now_us()))

    def _dead_in_s(self, host_uuid: str, now: float) -> float:
        """Return the seconds until the host's guests have certainly stopped; negative if overdue.

        The result is infinity while the host is still being granted leases.
        """
        granted_at = self._leases.granted_at.get(host_uuid, -math.inf)
        if not self._tracker.is_overdue(granted_at, now):
            return math.inf
        return self._leases.surely_dead_at(host_uuid) - now

    def _last_heartbeats(self, now: float) -> dict[HostRef, float]:
        """Return the loop time of each live host's last heartbeat; -inf if it has sent none."""
        pool = self._writer.pool
        return {
            ref: self._leases.last_heartbeat_at(host.uuid, now)
            for ref, host in pool.hosts.items()
            if pool.is_reachable(ref)
        }

    async def _write(self, changes: dict[HostRef, bool]) -> None:
        """Record the new `is_unresponsive` value of each host; a failure is only logged."""
        writer = self._writer
        context = writer.context(f"heartbeats/{writer.term}/{writer.tail.position}", "heartbeats")
        try:
            await writer.submit(
                Proposal.from_context(context, partial(decide_responsiveness, changes=changes))
            )
        except XenApiError as error:
            log.warning("heartbeat_monitor.write_failed", why=str(error))
