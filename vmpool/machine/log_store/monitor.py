"""Monitors the local log store, raises alerts when it is damaged, and starts repairs.

files.py detects the damage. resync.py repairs a replicated store, and restore.py repairs the store
of a pool's only nats-server.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final, Protocol

import msgspec
import structlog

from shared.alerts import catalog
from shared.alerts.alert_type import AlertType
from shared.messaging.bus import Bus, serve_until_cancelled
from shared.messaging.stores import URGENT, StoreState
from shared.messaging.topics import Topics
from shared.process.backoff import Backoff
from vmpool.machine.log_store.files import StoreScanner
from vmpool.machine.log_store.resync import RepairError

log = structlog.get_logger(__name__)

RUNBOOK: Final = "docs/how-to/runbook/store-damaged.md"
SCAN_INTERVAL_S: Final = 5.0
# Repairs are retried with backoff, because each attempt may stop the server for a while.
RETRY_DELAY_S_MAX: Final = 600.0
ALERT_INTERVAL_S: Final = 1.0
PENDING_ALERTS_MAX: Final = 20
# A healthy server writes a record a moment after the stream's leader does.
WRITE_CHECKS_MAX: Final = 5
WRITE_CHECK_DELAY_S: Final = 0.1


class PoolAlerts(Protocol):
    """The pool's alerts about this machine. The methods raise OSError while no master responds."""

    async def create(self, alert_type: AlertType, text: str) -> None:
        """Create an alert."""
        ...

    async def resolve(self, alert_type: AlertType) -> None:
        """Resolve the active alerts of a type, if there are any."""
        ...


class RepairMethod(Protocol):
    """A method of repairing the local log store."""

    async def expected_end(self) -> int:
        """Return the last sequence number that the store's event log should have; 0 if unknown."""
        ...

    async def repair(self) -> None:
        """Repair the store, and return when it is complete.

        Raises:
            RepairError: a repair is not safe at the moment, or has failed.
            OSError: a required service does not respond.
        """
        ...

    async def finish(self) -> None:
        """Complete an interrupted repair, if there is one. Raises the same errors as `repair`."""
        ...


class StoreMonitor:
    """Scans and repairs the store of the nats-server `name`, and serves its status over NATS."""

    def __init__(
        self,
        name: str,
        scanner: StoreScanner,
        bus: Bus,
        topics: Topics,
        *,
        repair_method: RepairMethod,
        pool_alerts: PoolAlerts,
    ) -> None:
        self._name = name
        self._scanner = scanner
        self._bus = bus
        self._subject = topics.store(name)
        self._log_stream = topics.log_stream
        self._repair_method = repair_method
        self._pool_alerts = pool_alerts
        # The state is empty until the first scan ends, which takes minutes for a long event log.
        # Callers that need the current state send an urgent request.
        self._state = StoreState()
        self._is_repairing = False
        # The expected end of the event log at the previous check, and whether the store was
        # shorter.
        self._expected = 0
        self._was_short = False
        # Whether the store has reached an expected end. A first check may be unable to tell.
        self._is_complete = False
        self._pending_alerts: deque[tuple[AlertType, str]] = deque(maxlen=PENDING_ALERTS_MAX)
        self._reported = ""
        self._reported_version = ""
        # Whether the store was intact at the last check, and whether the pool has been told since.
        self._is_intact = False
        self._is_resolved = False

    async def run(self) -> None:
        """Monitor and repair the store, serve its status and send alerts, until cancelled.

        An interrupted repair is completed first. Checks back off while they fail.
        """
        served = serve_until_cancelled(
            self._bus, self._subject, self._handle_status_request, failure_event="store.not_served"
        )
        async with asyncio.TaskGroup() as group:
            group.create_task(served, name="store status requests")
            group.create_task(self._send_alerts(), name="store alerts")
            backoff, is_finished = (
                Backoff(initial_s=SCAN_INTERVAL_S, max_s=RETRY_DELAY_S_MAX),
                False,
            )
            while True:
                is_finished = is_finished or await self._attempt_repair(self._repair_method.finish)
                is_intact = await self.check()
                self._is_intact = is_intact and is_finished and self._is_complete
                backoff.update(succeeded=is_intact)
                await asyncio.sleep(backoff.delay_s)

    async def check(self) -> bool:
        """Scan the store once, repair any damage, and return whether it is now intact.

        Records that are missing at the end of the event log count as damage. Alerts are queued for
        new damage and for the result of the repair. For an unsupported version of nats-server, one
        alert is queued, nothing is repaired, and the result is False.
        """
        self._state = await asyncio.to_thread(self._scanner.scan)
        if self._state.is_unsupported:
            self._report_unsupported(self._state.damage)
            return False
        self._reported_version = ""
        damage = self._state.damage or await self._missing_records()
        if not damage:
            self._reported = ""
            return True
        log.error("store.damaged", damage=damage)
        if not self._reported:
            self._reported = damage
            self._queue_alert(
                catalog.LOG_STORE_DAMAGED, f"is damaged: {damage}. It is being repaired"
            )
        if not await self._attempt_repair(self._repair_method.repair):
            return False
        self._state = await asyncio.to_thread(self._scanner.scan)
        self._reported = ""
        self._queue_alert(
            catalog.LOG_STORE_REPAIRED,
            "has been repaired. If this happens repeatedly, replace its disk",
        )
        return True

    def _report_unsupported(self, reason: str) -> None:
        if reason != self._reported_version:
            self._reported_version = reason
            log.error("store.unsupported", why=reason)
            self._queue_alert(
                catalog.LOG_STORE_UNSUPPORTED,
                f"is neither checked nor repaired: {reason}. See {RUNBOOK}",
            )

    async def _attempt_repair(self, step: Callable[[], Awaitable[None]]) -> bool:
        """Run a repair step, and return whether it succeeded.

        A new failure queues an alert, except for an OSError while no damage is known.
        """
        self._is_repairing = True
        try:
            await step()
        except (RepairError, OSError) as error:
            log.warning("store.repair_failed", why=str(error))
            # Without known damage, an OSError may only mean that NATS is still starting.
            needs_alert = isinstance(error, RepairError) or self._reported != ""
            if needs_alert and self._reported != str(error):
                self._reported = str(error)
                self._queue_alert(
                    catalog.LOG_STORE_DAMAGED, f"has not been repaired: {error}. See {RUNBOOK}"
                )
            return False
        finally:
            self._is_repairing = False
        return True

    async def _missing_records(self) -> str:
        """Describe the records that are missing at the end of the event log; "" if none are.

        Unless the log is empty, they must be missing in two consecutive checks, because a master
        may still restore them.
        """
        expected, self._expected = self._expected, await self._repair_method.expected_end()
        end = self._state.ends.get(self._log_stream, 0)
        was_short, self._was_short = self._was_short, end < expected
        self._is_complete = end >= (expected or self._expected)
        is_lacking = self._was_short and (was_short or not end)
        return f"the event log ends at record {end} instead of {expected}" if is_lacking else ""

    async def _handle_status_request(self, _subject: str, data: bytes) -> bytes:
        if self._is_repairing:
            return msgspec.msgpack.encode(StoreState(damage="it is being repaired"))
        if data == URGENT:
            self._state = await asyncio.to_thread(self._scanner.scan, is_urgent=True)
        elif data.isdigit() and not self._state.damage and not await self._has_record(int(data)):
            return msgspec.msgpack.encode(StoreState(damage="it has not caught up"))
        return msgspec.msgpack.encode(self._state)

    async def _has_record(self, sequence: int) -> bool:
        for _ in range(WRITE_CHECKS_MAX):
            if await asyncio.to_thread(self._scanner.has_reached, self._log_stream, sequence):
                return True
            await asyncio.sleep(WRITE_CHECK_DELAY_S)
        return False

    def _queue_alert(self, alert: AlertType, predicate: str) -> None:
        """Queue an alert with the text "NAME: the log store of its nats-server `predicate`".

        Beyond PENDING_ALERTS_MAX alerts, the oldest is dropped.
        """
        self._is_intact = self._is_resolved = False
        self._pending_alerts.append(
            (alert, f"{self._name}: the log store of its nats-server {predicate}.")
        )

    async def _send_alerts(self) -> None:
        while True:
            await asyncio.sleep(ALERT_INTERVAL_S)
            try:
                while self._pending_alerts:
                    await self._pool_alerts.create(*self._pending_alerts[0])
                    self._pending_alerts.popleft()
                if self._is_intact and not self._is_resolved:
                    # The alerts may be from before a restart of this service.
                    await self._pool_alerts.resolve(catalog.LOG_STORE_DAMAGED)
                    await self._pool_alerts.resolve(catalog.LOG_STORE_UNSUPPORTED)
                    self._is_resolved = self._is_intact
            except OSError as error:
                log.info("store.alert_delayed", why=str(error))
