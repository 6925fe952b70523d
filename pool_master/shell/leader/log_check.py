"""Verifies the event log periodically, so that damage is found before records are needed.

Once a day, every master compares the whole stream with its log replica and its signed checkpoints.
Damage is reported in the master's service log, as a metric, and in its entry of the master
registry. The leader raises an alert for each such entry, because a standby cannot write events. It
also raises an alert about foreign messages, which are messages in the stream that no master wrote.

A master that finds damage continues to serve, because its state in memory is intact. The operator
repairs the log by following the runbook. The comparison pauses after each batch, to limit the load
on a busy master.
"""

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Final

import structlog
from msgspec.structs import replace

from pool_master.core.log.hash_chain import is_foreign
from pool_master.shell.audit.verification import Verification
from pool_master.shell.election.registry import LogDamage, MasterRegistry
from pool_master.shell.leader.alerts import raise_alert, resolve_alerts
from pool_master.shell.log.foreign_messages import ForeignRecords
from pool_master.shell.log.integrity.checkpoints import ParsedCheckpoints
from pool_master.shell.log.replica import LogReplica, LogReplicaError
from pool_master.shell.log.stream import EventLog, LogUnavailable
from pool_master.shell.log.verify import Runbook, verify
from pool_master.shell.log.writer import FOREIGN_READ_BATCH, Writer
from pool_master.shell.process.metrics import Metrics
from shared.alerts import catalog
from shared.process.periodic_jobs import periodic

log = structlog.get_logger(__name__)

# A master that has just started has more urgent work.
FIRST_CHECK_DELAY_S: Final = 60.0
CHECK_INTERVAL_S: Final = 24 * 3_600.0
BATCH_PAUSE_S: Final = 0.1
# Keeps the master registry small, which every master rewrites continuously.
DAMAGE_CHARS_MAX: Final = 1_000
# Limits the number of alerts when something writes many foreign messages.
FOREIGN_ALERT_INTERVAL_S: Final = 600.0


class LogCheck:
    """Verifies the event log in the background.

    Damage is published in this master's entry of `registry`. `checkpoints` returns the signed
    checkpoints to compare with, and may block. `verification` receives each result.
    """

    def __init__(
        self,
        event_log: EventLog,
        replica: LogReplica,
        registry: MasterRegistry,
        metrics: Metrics,
        checkpoints: Callable[[], ParsedCheckpoints] = ParsedCheckpoints,
        *,
        verification: Verification | None = None,
    ) -> None:
        self._verification = verification or Verification()
        self._log = event_log
        self._replica = replica
        self._registry = registry
        self._checks = 0
        self._metrics = metrics
        self._checkpoints = checkpoints

    @periodic(
        "verification of the log",
        every_s=CHECK_INTERVAL_S,
        first_s=FIRST_CHECK_DELAY_S,
        expected=(LogUnavailable, LogReplicaError),
    )
    async def check(self) -> None:
        """Compare the stream, the log replica and the checkpoints once, and report any damage.

        Raises:
            LogUnavailable, LogReplicaError: the stream or the replica cannot be read now.
        """
        state = self._verification
        if state.is_running:
            return
        state.is_running = True
        state.requested.clear()
        try:
            state.problem = await self._compare()
        except (LogUnavailable, LogReplicaError) as error:
            state.problem = f"The log could not be read: {error}"
            raise
        finally:
            state.is_running, state.finished_at = False, datetime.now(UTC).isoformat()

    async def check_on_request(self) -> None:
        """Verify the log whenever a user asks for it, until cancelled."""
        while await self._verification.requested.wait():
            try:
                await self.check()
            except (LogUnavailable, LogReplicaError) as error:  # It is also the check's result.
                log.warning("log_check.unreadable", why=str(error))

    async def _compare(self) -> str:
        """Publish and return the description of any damage."""
        signed = (await asyncio.to_thread(self._checkpoints)).checkpoints
        report = await verify(self._log, self._replica, checkpoints=signed, pause_s=BATCH_PAUSE_S)
        self._metrics.log_findings.set(len(report.findings))
        self._checks += 1
        damage = None
        if not report.is_intact:
            log.error("log_check.damaged", what=report.summary, runbook=report.runbook)
            places = ",".join(f"{each.where}/{each.position}" for each in report.findings)
            damage = LogDamage(
                places=places[:DAMAGE_CHARS_MAX],
                text=f"{report.summary[:DAMAGE_CHARS_MAX]}. See {report.runbook}.",
                check=self._checks,
            )
        self._registry.me = replace(
            self._registry.me, log_damage=damage, is_log_intact=damage is None
        )
        return damage.text if damage else ""


@periodic("alerts about damage in the log", every_s=10.0)
async def report_log_damage(
    writer: Writer, registry: MasterRegistry, reported: dict[str, LogDamage]
) -> None:
    """Raise an alert for the damage that this master or another live master has found.

    `reported` persists between calls, and has the last reported damage by master. An alert that an
    operator has dismissed therefore returns only after the next verification or leader election.

    An alert is resolved when its master has verified the log again, or has left the registry.
    """
    masters = (registry.me, *registry.live_masters())
    intact = {master.name for master in masters if master.is_log_intact}
    suspects = {registry.me.name, *registry.other_names()} - intact
    await resolve_alerts(writer, catalog.LOG_DAMAGED, lambda alert: alert.about not in suspects)
    for name in [x for x in reported if x not in suspects]:
        del reported[name]
    for master in masters:
        name, damage = master.name, master.log_damage
        if damage is not None and damage != reported.get(name):
            command_id, text = (
                f"{catalog.LOG_DAMAGED}/{name}/{damage.places}",
                f"Master {name}: {damage.text}",
            )
            await raise_alert(writer, catalog.LOG_DAMAGED, command_id, text, about=name)
            reported[name] = damage


@periodic("alerts about foreign messages in the log", every_s=5.0)
async def report_foreign_records(
    event_log: EventLog, writer: Writer, foreign: ForeignRecords
) -> float | None:
    """Raise an alert if the stream contains messages that no master wrote.

    Foreign messages after the writer's tail are first added to `foreign`. Returns the delay in
    seconds until the next check after an alert, and otherwise None.
    """
    # The writer notices foreign messages only when it appends, so an idle one needs this read.
    try:
        for stored in await event_log.read(after=writer.tail.position, limit=FOREIGN_READ_BATCH):
            if is_foreign(stored.data):
                foreign.observe(stored.sequence, stored.data, ())
    except LogUnavailable as error:  # The next run reads the same messages.
        log.info("log_check.stream_unavailable", why=str(error))
    if not (command_id := foreign.command_id):
        return None
    text = (
        f"The log's stream has messages that no master wrote: {foreign}. They are ignored."
        f" See {Runbook.FOREIGN_RECORD}."
    )
    await raise_alert(writer, catalog.LOG_FOREIGN_RECORD, command_id, text)
    return FOREIGN_ALERT_INTERVAL_S
