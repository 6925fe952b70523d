"""Power fencing: declares an unresponsive host dead once its fence device confirms that it is off.

Problem: without proof, the pool must wait for the HA timeout before it restarts the VMs of an
unresponsive host.

Mechanism: a fence device can supply proof in two ways.

- The leader polls the power status from the third missed heartbeat on. Polling has no effect on the
  host or on its lease.
- The leader cuts the power when the HA timeout has expired. It does so only while another host
  holds a lease, because otherwise the fault may be on the leader's side. It also cuts the power
  on an operator's request (host.fence).

While a failover is postponed (core/ha/isolated_leader.py), a device that was unreachable may be
behind the same switch as its host. The host gets the HA timeout again when the device responds.

Neither step delays failure_detector.py, so a failing or hanging fence agent does not delay the
restart after the timeout.

Safety: only trusted devices are used (fence_checks.py). An "off" proves that the host's guests were
dead at some moment after the poll began. The host can have booted since, but it needs a lease to
start a guest. A poll therefore begins only after earlier leaders have stopped granting leases, and
its result is discarded if the host has requested a lease from this leader in the meantime.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Final

from pool_master.core.ha.fence_devices import (
    decide_device_removed,
    needs_power_cut,
    needs_power_status,
)
from pool_master.core.leases.heartbeats import MISSED_HEARTBEATS
from pool_master.core.leases.lease import LeaseTable
from pool_master.core.log.events import Event
from pool_master.core.reconciler.host_death import decide_host_dead, decide_power_fenced
from pool_master.core.rules.lookup import host_of
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.shell.hosts.fence_checks import (
    SCHEDULER_INTERVAL_S,
    FenceChecks,
    HostJob,
    submit_fencing_result,
)
from pool_master.shell.hosts.fencing import Fencing, PowerStatus
from pool_master.shell.log.writer import Writer
from shared.process.event_loop import loop_time
from shared.protocol.fencing_exemptions import ALL_VMS
from shared.settings.ha_timeout import RECONNECT_MARGIN_S, timeout_of
from shared.xenapi.enums import FenceStatus
from shared.xenapi.errors import HostIsLive, OperationNotAllowed
from shared.xenapi.refs import HostRef

POLL_INTERVAL_S: Final = 1.0
# The interval once the log shows the host as unreachable or lost, which can last for days.
SLOW_POLL_INTERVAL_S: Final = 10.0
CONCURRENT_POLLS_MAX: Final = 16
# Counted from the end of an attempt, so that the host can get a lease between two attempts.
POWER_CUT_RETRY_DELAY_S: Final = 10.0
CONCURRENT_POWER_CUTS_MAX: Final = 8
# How long a host that sends heartbeats may take to get a lease after its HA timeout.
REJOIN_TIMEOUT_S: Final = 15.0
# How long a new leader waits for a silent host's agent before it executes a host.fence.
FIRST_REQUEST_TIMEOUT_S: Final = 120.0
CONCURRENT_QUERIES_MAX: Final = 8
_STATUSES: Final = {
    PowerStatus.ON: FenceStatus.ON,
    PowerStatus.OFF: FenceStatus.OFF,
    PowerStatus.STOPPED: FenceStatus.OFF,
    PowerStatus.UNKNOWN: FenceStatus.FAILED,
}


class PowerFencing:
    """Checks, polls and switches the hosts' fence devices during one leader's term.

    Args:
        writer: the leader's writer.
        leases: the leases that this leader has granted.
        fencing: the fence devices in this master's configuration.
        may_grant: returns whether this leader currently has the authority to grant leases.
        discard_inventory: discards a host's inventory, so that the host sends a new one when it
            returns.
        refuse_leases: returns a context in which a host's lease requests are refused.
    """

    def __init__(
        self,
        writer: Writer,
        leases: LeaseTable,
        fencing: Fencing,
        *,
        may_grant: Callable[[], bool],
        discard_inventory: Callable[[str], None],
        refuse_leases: Callable[[str], AbstractContextManager[None]],
    ) -> None:
        self._writer = writer
        self._leases = leases
        self._fencing = fencing
        self._may_grant = may_grant
        self._discard_inventory = discard_inventory
        self._refuse_leases = refuse_leases
        self._checks = FenceChecks(writer, leases, fencing, {})
        self._response_timeout_s = MISSED_HEARTBEATS * leases.times.heartbeat_s
        self._query_slots = asyncio.Semaphore(CONCURRENT_QUERIES_MAX)
        self._requested_at: dict[str, float] = {}
        self._known_boot_requested_at: dict[str, float] = {}
        self._cut_attempted_at: dict[str, float] = {}
        # Until when a postponed failover also postpones the power cut. Infinity while polls fail.
        self._cut_postponed_until: dict[str, float] = {}

    def record_request(self, host_uuid: str, *, is_known_boot: bool = True) -> None:
        """Record a lease request in the host's name.

        Unlike `LeaseTable.record_request`, this includes requests from a new boot that must still
        wait for its lease. Such a host has power, and is neither polled nor switched off.
        """
        self._requested_at[host_uuid] = loop_time()
        if is_known_boot:
            self._known_boot_requested_at[host_uuid] = loop_time()

    async def run(self) -> None:
        """Check, poll and fence until cancelled. Returns immediately if there are no devices."""
        writer, fingerprints = self._writer, await self._fencing.fetch_fingerprints()
        self._checks = FenceChecks(writer, self._leases, self._fencing, fingerprints)
        for host in [x for x in writer.pool.hosts.values() if x.failed_fence_device]:
            if host.uuid not in fingerprints:
                await submit_fencing_result(
                    writer, host, partial(decide_device_removed, ref=host.ref)
                )
        # Each job has its own slots, so that hanging agents of one job do not delay the others.
        polls = HostJob(
            writer, self._poll, is_needed=self._needs_poll, concurrency=CONCURRENT_POLLS_MAX
        )
        cuts = HostJob(
            writer,
            self._cut_power,
            is_needed=self._needs_power_cut,
            concurrency=CONCURRENT_POWER_CUTS_MAX,
        )
        async with asyncio.TaskGroup() as group:
            while fingerprints:
                for host in writer.pool.hosts.values():
                    if host.uuid in fingerprints:
                        with writer.internal_errors.isolate(f"fencing of {host.name_label}"):
                            for job in (self._checks.job, polls, cuts):
                                job.start_if_due(host, group)
                await asyncio.sleep(SCHEDULER_INTERVAL_S)

    def _is_leaseless(self, host: Host) -> bool:
        """Return whether the host certainly has no lease, from this leader or an earlier one.

        The result is False while this leader may not grant leases, because a successor may have
        granted one.
        """
        return not self._leases.may_have_lease(host.uuid, loop_time()) and self._may_grant()

    def _last_request_at(self, host: Host) -> float:
        return self._requested_at.get(host.uuid, self._leases.since)

    def _is_unresponsive(self, host: Host) -> bool:
        return loop_time() - self._last_request_at(host) >= self._response_timeout_s

    # --- polling the power status

    def _needs_poll(self, host: Host) -> bool:
        """Return whether to poll the host's fence device for its power status.

        The host must be unresponsive, its device trusted, and HA active and waiting for proof that
        the host is dead. Earlier leaders must have stopped granting leases.
        """
        return (
            self._is_unresponsive(host)
            and loop_time() >= self._leases.predecessor.stopped_at
            and self._checks.is_trusted(host)
            and needs_power_status(self._writer.pool, host)
        )

    async def _poll(self, host: Host) -> float:
        """Query the host's power status, and return the seconds until the next poll.

        A host that is off is declared dead once its lease has expired.
        """
        started_at = loop_time()
        status = await self._fencing.status(host.uuid)
        if status is PowerStatus.UNKNOWN:
            self._cut_postponed_until[host.uuid] = math.inf
        else:
            self._cut_postponed_until[host.uuid] = self._earliest_cut_at(host)
        if status is PowerStatus.OFF:
            await self._declare_off(host, started_at)
        is_live = self._writer.pool.is_reachable(host.ref)
        return POLL_INTERVAL_S if is_live else SLOW_POLL_INTERVAL_S

    async def _declare_off(self, host: Host, poll_started_at: float) -> None:
        """Declare a host dead that a poll found to be off, once its lease has expired.

        Nothing is written if the host has requested a lease since the loop time `poll_started_at`,
        or no longer needs polling. If this leader has tried to cut the power since the host's last
        lease, the host is recorded as fenced. The host must send a new inventory when it returns.
        """

        def is_valid() -> bool:
            return self._last_request_at(host) < poll_started_at and self._needs_poll(host)

        def decide(pool: Pool) -> list[Event]:
            if not (is_valid() and self._is_leaseless(host)):
                return []
            # Leases are refused only from here on, while the decision is being written.
            refusal.enter_context(self._refuse_leases(host.uuid))
            self._discard_inventory(host.uuid)
            evidence = f"{self._fencing.agent_name(host.uuid)} reports that its power is off"
            last_grant_at = self._leases.granted_at.get(host.uuid, -math.inf)
            if self._cut_attempted_at.get(host.uuid, -math.inf) > last_grant_at:
                # An agent that failed or timed out may have cut the power nevertheless.
                return self._decide_fenced(pool, host, evidence)
            return decide_host_dead(pool, host.ref, evidence)

        while is_valid() and self._leases.may_have_lease(host.uuid, loop_time()):  # noqa: ASYNC110 - a lease expires without an event
            await asyncio.sleep(SCHEDULER_INTERVAL_S)
        with contextlib.ExitStack() as refusal:
            await submit_fencing_result(self._writer, host, decide)

    # --- cutting the power

    def _earliest_cut_at(self, host: Host) -> float:
        """Return until when the host is spared because its device has shared a network outage."""
        return min(
            self._cut_postponed_until.get(host.uuid, -math.inf), self._leases.postponed_until
        )

    def _first_timeout_ends_at(self, host: Host) -> float:
        """Return the end of the HA timeout for a host whose last lease is from before HA was active."""
        if ALL_VMS not in host.unbound:
            return -math.inf
        timeout_s = timeout_of(self._writer.pool.record.ha_configuration)
        return (
            self._last_request_at(host)
            + timeout_s
            + RECONNECT_MARGIN_S
            + self._leases.times.lease_s
        )

    def _needs_power_cut(self, host: Host) -> bool:
        """Return whether to switch the host off through its fence device now.

        Its lease and HA timeout must have expired, its device must be trusted, and a VM must be
        waiting to restart elsewhere. A host that is responding again gets REJOIN_TIMEOUT_S longer.
        After an operator's host.fence, the lease must have expired, and the boot must be the same.
        """
        if host.is_fencing_requested:
            is_due = self._is_leaseless(host) and not self._may_have_booted(host)
            return is_due and self._checks.is_trusted(host)
        leases, now = self._leases, loop_time()
        return (
            self._is_leaseless(host)
            and leases.must_self_fence(host.uuid, now)
            and now >= max(self._earliest_cut_at(host), self._first_timeout_ends_at(host))
            # A host that has rebooted gets its lease soon after `surely_dead_at`, so wait for that.
            and (
                self._is_unresponsive(host)
                or now >= leases.surely_dead_at(host.uuid) + REJOIN_TIMEOUT_S
            )
            and self._checks.is_trusted(host)
            and needs_power_cut(self._writer.pool, host)
        )

    def _may_have_booted(self, host: Host) -> bool:
        """Return whether the host may have a new boot that the event log does not record yet.

        A leader that cuts the power of a master that it needs cannot record that. The next leader
        inherits the operator's request, and must not switch the machine off again after each boot.
        """
        leases, now = self._leases, loop_time()
        if now - self._known_boot_requested_at.get(host.uuid, -math.inf) < self._response_timeout_s:
            return False
        return not self._is_unresponsive(host) or now < leases.since + FIRST_REQUEST_TIMEOUT_S

    async def _cut_power(self, host: Host) -> float:
        """Switch the host off, and return the seconds until any further attempt.

        The host's lease requests are refused meanwhile. A success is recorded in the event log.
        """

        def decide(pool: Pool) -> list[Event]:
            return self._decide_fenced(pool, host, evidence) if self._is_leaseless(host) else []

        self._cut_attempted_at[host.uuid] = loop_time()
        with self._refuse_leases(host.uuid):
            if evidence := await self._fencing.power_off(host.uuid):
                self._discard_inventory(host.uuid)
                await submit_fencing_result(self._writer, host, decide)
        return POWER_CUT_RETRY_DELAY_S

    def _decide_fenced(self, pool: Pool, host: Host, evidence: str) -> list[Event]:
        """Return the events that record a power cut; none if the host has left the pool."""
        if host.ref not in pool.hosts:
            return []
        return decide_power_fenced(pool, host.ref, evidence, self._writer.context("lost", "fenced"))

    # --- host.get_fence_status and host.power_on

    async def query_status(self, ref: HostRef) -> FenceStatus:
        """Query a host's fence device. The result has no effect on the trust in the device."""
        host = host_of(self._writer.pool, ref)
        if not self._fencing.has_device(host.uuid):
            return FenceStatus.NONE
        if host.failed_fence_device in host.miswired_fence_devices:
            return FenceStatus.MISWIRED
        async with self._query_slots:
            return _STATUSES[await self._fencing.status(host.uuid)]

    async def power_on(self, ref: HostRef) -> None:
        """Switch a host on with its fence agent.

        Raises:
            HostIsLive: the host may still hold a lease.
            OperationNotAllowed: the host has no fence agent, or the agent failed.
        """
        host = host_of(self._writer.pool, ref)
        if self._leases.may_have_lease(host.uuid, loop_time()):
            raise HostIsLive(ref)
        if not self._fencing.has_device(host.uuid):
            raise OperationNotAllowed(
                "no fence agent is configured for this host; add one to the masters' fence_file"
            )
        if not await self._fencing.power_on(host.uuid):
            raise OperationNotAllowed(
                "the host's fence agent failed; see the leader's service log for details"
            )
