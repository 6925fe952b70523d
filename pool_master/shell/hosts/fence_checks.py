"""Periodic checks that the fence device of each responding host reports "on".

Problem: a miswired or broken fence device could report "off" for a host that is running. The pool
would then restart the host's VMs and cause split brain.

Mechanism: a device is trusted only after it has reported "on" while its host was responding. The
first check runs as soon as the host responds to this leader, and again whenever the host returns
from an outage. Only a change of the result is written to the event log (core/ha/fence_devices.py).

Safety: a result counts only if the host was still responding afterwards. A host that loses power
during a check therefore does not discredit its device.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

import structlog

from pool_master.core.ha.fence_devices import decide_device_failed, decide_device_verified
from pool_master.core.leases.heartbeats import MISSED_HEARTBEATS
from pool_master.core.leases.lease import LeaseTable
from pool_master.core.log.events import Actor, ActorKind, Event
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.shell.hosts.fencing import Fencing, PowerStatus
from pool_master.shell.log.writer import Proposal, Writer
from shared.process.event_loop import loop_time
from shared.xenapi.errors import XenApiError

log = structlog.get_logger(__name__)

SCHEDULER_INTERVAL_S: Final = 0.1
CHECK_INTERVAL_S: Final = 60.0
CHECK_RETRY_DELAY_S: Final = 10.0
CONCURRENT_CHECKS_MAX: Final = 4
# A device loses its trust after this many failed checks without a successful one in between.
FAILED_CHECKS_MAX: Final = 3
# A device is miswired after this many "off" reports. A fast power cycle can explain the first.
OFF_REPORTS_MAX: Final = 2


class HostJob:
    """A job that runs for each host that needs it, for a limited number of hosts at a time.

    Args:
        writer: the leader's writer.
        run: runs the job for one host, and returns the delay before the next run in seconds.
        is_needed: returns whether a host needs the job now.
        concurrency: the maximum number of concurrent runs.
    """

    def __init__(
        self,
        writer: Writer,
        run: Callable[[Host], Awaitable[float]],
        *,
        is_needed: Callable[[Host], bool],
        concurrency: int,
    ) -> None:
        self._writer = writer
        self._run = run
        self._is_needed = is_needed
        self._slots = asyncio.Semaphore(concurrency)
        self._running: set[str] = set()
        self._due_at: dict[str, float] = {}

    def start_if_due(self, host: Host, group: asyncio.TaskGroup) -> None:
        """Start the job for the host in `group` if it is needed, due and not already running.

        A pending delay is discarded if the host no longer needs the job.
        """
        if host.uuid in self._running:
            return
        if not self._is_needed(host):
            self._due_at.pop(host.uuid, None)
        elif loop_time() >= self._due_at.get(host.uuid, -math.inf):
            self._running.add(host.uuid)
            group.create_task(self._run_in_slot(host))

    async def _run_in_slot(self, host: Host) -> None:
        delay_s = CHECK_RETRY_DELAY_S
        with self._writer.internal_errors.isolate(f"fencing of {host.name_label}"):
            async with self._slots:
                # The state may have changed while this task waited for a slot.
                current = self._writer.pool.hosts.get(host.ref)
                is_needed = current is not None and self._is_needed(current)
                delay_s = await self._run(host) if is_needed else 0.0
        self._due_at[host.uuid] = loop_time() + delay_s
        self._running.discard(host.uuid)


async def submit_fencing_result(
    writer: Writer, host: Host, decide: Callable[[Pool], list[Event]]
) -> None:
    """Write the events that `decide` returns about a host's fence device or power state.

    The call waits for the event log. If the write fails, it only logs a warning.
    """
    command_id = f"fencing/{host.ref}/{writer.tail.position}"
    actor = Actor(ActorKind.MASTER, writer.pool.master)
    try:
        await writer.submit(Proposal(decide, actor, command_id, "fence agent"))
    except XenApiError as error:
        log.warning("fencing.write_failed", host=host.uuid, why=str(error))


class FenceChecks:
    """Checks the fence devices periodically during one leader's term.

    `fingerprints` maps host UUIDs to device fingerprints. The caller must drive `job`.
    """

    def __init__(
        self, writer: Writer, leases: LeaseTable, fencing: Fencing, fingerprints: Mapping[str, str]
    ) -> None:
        self._writer = writer
        self._leases = leases
        self._fencing = fencing
        self._fingerprints = fingerprints
        self._response_timeout_s = MISSED_HEARTBEATS * leases.times.heartbeat_s
        # Both count since the device last reported "on".
        self._failures: Counter[str] = Counter()
        self._off_reports: Counter[str] = Counter()
        self.job = HostJob(
            writer, self._check, is_needed=self._is_responding, concurrency=CONCURRENT_CHECKS_MAX
        )

    def is_trusted(self, host: Host) -> bool:
        """Return whether the host's fence device may be used for power fencing.

        The event log must record a successful check of this leader's configuration of the device,
        and the device must not have reported "off" for the responding host since.
        """
        current = self._writer.pool.hosts.get(host.ref)
        return (
            current is not None
            and current.trusted_fence_device == self._fingerprints.get(host.uuid)
            and not self._off_reports[host.uuid]
        )

    def _last_grant_at(self, host: Host) -> float:
        # Requests are not sufficient, because a clone of the host also sends them but gets no
        # lease.
        return self._leases.granted_at.get(host.uuid, -math.inf)

    def _is_responding(self, host: Host) -> bool:
        return loop_time() - self._last_grant_at(host) < self._response_timeout_s

    async def _check(self, host: Host) -> float:
        """Check that a responding host's fence device reports "on".

        "On" records the device as verified in the event log. "Off" and failures count toward
        revoking the trust in it. The status is discarded if the host has stopped responding
        meanwhile. Returns the seconds until the next check.
        """
        status = await self._fencing.status(host.uuid)
        if not self._is_responding(host):
            return 0.0
        if status in {PowerStatus.OFF, PowerStatus.STOPPED}:
            return await self._handle_off(host)
        if status is PowerStatus.UNKNOWN:
            return await self._handle_failure(host)
        del self._failures[host.uuid], self._off_reports[host.uuid]
        fingerprint = self._fingerprints[host.uuid]
        decide = partial(decide_device_verified, ref=host.ref, fingerprint=fingerprint)
        await submit_fencing_result(self._writer, host, decide)
        return CHECK_INTERVAL_S

    async def _handle_off(self, host: Host) -> float:
        """Handle an "off" status for a responding host; return the seconds to the next check.

        The status counts as wrong only if the host continues to renew its lease. After
        OFF_REPORTS_MAX wrong reports, the device is recorded as miswired and is no longer trusted.
        """
        # Requests that the host sent before it lost power may still arrive.
        drained_at = loop_time() + self._response_timeout_s
        while self._last_grant_at(host) <= drained_at:
            if not self._is_responding(host):
                return 0.0
            await asyncio.sleep(SCHEDULER_INTERVAL_S)
        self._off_reports[host.uuid] += 1
        if self._off_reports[host.uuid] < OFF_REPORTS_MAX:
            return 0.0
        await self._revoke_trust(host, is_miswired=True)
        return CHECK_INTERVAL_S

    async def _handle_failure(self, host: Host) -> float:
        """Count a failed check, revoke the trust after too many, and return the next delay."""
        self._failures[host.uuid] += 1
        if self._failures[host.uuid] < FAILED_CHECKS_MAX:
            return CHECK_RETRY_DELAY_S
        await self._revoke_trust(host, is_miswired=False)
        return CHECK_INTERVAL_S

    async def _revoke_trust(self, host: Host, *, is_miswired: bool) -> None:
        """Record in the event log that the host's fence device is no longer trusted.

        `is_miswired` means that it reported "off" for a running host, as opposed to failing.
        """

        def decide(pool: Pool) -> list[Event]:
            fingerprint = self._fingerprints[host.uuid]
            return decide_device_failed(pool, host.ref, fingerprint, is_miswired=is_miswired)

        await submit_fencing_result(self._writer, host, decide)
