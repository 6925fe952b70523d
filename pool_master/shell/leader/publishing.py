"""Raises an alert while the leader publishes no events, which subscribers cannot notice."""

from typing import Final

from pool_master.core.rules.alerts import active_alerts
from pool_master.shell.audit.publisher import EventPublisher
from pool_master.shell.leader.alerts import raise_alert, resolve_alerts
from pool_master.shell.log.writer import Writer
from shared.alerts import catalog
from shared.process.periodic_jobs import periodic

CHECK_INTERVAL_S: Final = 60.0
FAILED_CHECKS_MIN: Final = 5


class PublisherMonitor:
    """Watches the publisher's progress during one term, so that a hang is noticed like an error."""

    def __init__(self, writer: Writer, publisher: EventPublisher) -> None:
        self._writer, self._publisher = writer, publisher
        self._rounds = self._failed_checks = 0

    @periodic("alerts about unpublished events", every_s=CHECK_INTERVAL_S)
    async def report(self) -> None:
        """Raise the alert if the publisher has not caught up for several checks, or resolve it."""
        writer, alert_type = self._writer, catalog.EVENT_STREAM_STALLED
        if self._publisher.rounds > self._rounds:
            self._rounds, self._failed_checks = self._publisher.rounds, 0
            await resolve_alerts(writer, alert_type, lambda _alert: True)
            return
        self._failed_checks += 1
        if self._failed_checks < FAILED_CHECKS_MIN or any(active_alerts(writer.pool, alert_type)):
            return
        name, why = writer.pool.master, self._publisher.problem or "the publisher is slow or hangs"
        text = (
            f"{name}: the leader has not published the latest events for {self._failed_checks} "
            f"minutes: {why}. Run `vmpool doctor` on its machine."
        )
        command_id = f"{alert_type}/{writer.term}/{writer.tail.position}"
        await raise_alert(writer, alert_type, command_id, text, about=name)
