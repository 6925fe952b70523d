"""Delivers reports to the leader in order, through the command journal.

Problem: the leader must apply every report once and in order, although messages can be lost and the
agent can crash (I6).

Mechanism: a report gets its sequence number when it is journaled. One batch at a time is sent, and
is retried until the leader acknowledges it. The acknowledgement means that the resulting events are
in the event log (I21).

Safety: a report is sent only after it is durable, so no sequence number is ever used twice. The
leader can therefore detect duplicates.
"""

from collections.abc import Callable
from itertools import islice
from typing import Final

import anyio
import structlog
from msgspec.structs import replace

from host_agent.core.control.journal_state import (
    CommandEnded,
    JournalChange,
    ReportQueued,
    ReportsDelivered,
)
from host_agent.core.control.outcomes import internal_error_report
from host_agent.shell.ports.journal import Journal
from host_agent.shell.ports.metrics import Metrics
from host_agent.shell.ports.notifier import Notifier
from host_agent.shell.reports.inventory import ReportedVms
from shared.messaging.bus import Bus, BusUnavailable, MessageTooLarge
from shared.protocol.codec import encode
from shared.protocol.fields import struct_from
from shared.protocol.messages import (
    CommandFailed,
    CommandProgressed,
    CommandSucceeded,
    HostInventory,
    HostReport,
    ReportBatch,
    ReportBody,
)

RETRY_DELAY_S: Final = 0.5
# The timeout is short, because a report that is sent while there is no leader gets no response.
ACK_TIMEOUT_S: Final = 2.0

log = structlog.get_logger(__name__)


class Reporter:
    """Numbers, journals and sends the reports of one host."""

    def __init__(
        self,
        *,
        host: str,
        boot_id: str,
        topic: str,
        bus: Bus,
        journal: Journal,
        metrics: Metrics,
        reported_vms: ReportedVms,
        wall_clock: Callable[[], int],
        batch_reports_max: int,
    ) -> None:
        self._host = host
        self._boot_id = boot_id
        self._topic = topic
        self._bus = bus
        self._journal = journal
        self._metrics = metrics
        self._reported_vms = reported_vms
        self._wall_clock = wall_clock
        self._batch_reports_max = batch_reports_max
        self._durable = Notifier()

    async def run(self) -> None:
        """Send the journaled reports to the leader in order, in batches, until cancelled.

        Each batch is retried until it is acknowledged.
        """
        while True:
            batch = self._next_batch()
            if not batch:
                await self._durable.wait()
                continue
            await self._send(batch)

    async def report(self, body: ReportBody) -> None:
        """Journal a report for delivery, unless an unacknowledged report makes it redundant.

        Only progress reports and inventories can be redundant. The call returns once the report is
        durable, and does not wait for its delivery.
        """
        if not self._is_redundant(body):
            await self._enqueue([], body)

    async def report_end(self, outcome: CommandSucceeded | CommandFailed) -> None:
        """Journal a command's outcome together with its report, in one flush."""
        await self._enqueue([CommandEnded(outcome=outcome)], outcome)

    async def repeat(self, outcome: CommandSucceeded | CommandFailed) -> None:
        """Report an outcome again, unless an identical report is still unacknowledged."""
        if all(report.body != outcome for report in self._journal.state.undelivered.values()):
            await self._enqueue([], outcome)

    async def _enqueue(self, changes: list[JournalChange], body: ReportBody) -> None:
        """Number a report, journal it together with `changes`, and wake the sender.

        The report's VM is also recorded in `reported_vms`, for an inventory in progress.
        """
        state = self._journal.state
        report = HostReport(
            host=self._host,
            journal=state.journal,
            epoch=state.epoch,
            sequence=state.last_sequence + 1,
            time_us=self._wall_clock(),
            body=body,
        )
        self._reported_vms.record(body)
        await self._journal.write(*changes, ReportQueued(report=report))
        self._durable.notify()

    def _is_redundant(self, body: ReportBody) -> bool:
        """Return whether an equivalent progress report or inventory is still unacknowledged.

        Equivalent means progress of the same command, or an inventory from this run of the agent.
        Such reports would otherwise pile up while the bus is down. Other reports are never
        redundant.
        """
        state = self._journal.state
        for report in state.undelivered.values():
            match (body, report.body):
                case (CommandProgressed(command_id=new), CommandProgressed(command_id=old)):
                    is_same = new == old
                case (HostInventory(), HostInventory()):
                    # Changes since that inventory have reports of their own.
                    is_same = report.epoch == state.epoch
                case _:
                    is_same = False
            if is_same:
                return True
        return False

    def _next_batch(self) -> tuple[HostReport, ...]:
        """Return the oldest unacknowledged reports that are already durable in the journal."""
        durable = self._journal.durable_sequence
        waiting = self._journal.state.undelivered.values()
        first = islice(waiting, self._batch_reports_max)
        return tuple(report for report in first if report.sequence <= durable)

    async def _send(self, reports: tuple[HostReport, ...]) -> None:
        """Send a batch until it is acknowledged, and then journal it as delivered.

        A batch that is too large is split in halves. A single report that is too large is replaced
        by an internal error.
        """
        data = self._encode_batch(*reports)
        while True:
            try:
                await self._bus.request(self._topic, data, timeout_s=ACK_TIMEOUT_S)
                break
            except MessageTooLarge as error:
                if len(reports) == 1:
                    # An oversized report would block all later reports forever.
                    data = self._encode_batch(_as_failure_report(reports[0], error))
                    continue
                half = len(reports) // 2
                await self._send(reports[:half])
                await self._send(reports[half:])
                return
            except BusUnavailable as error:
                log.info("reports.retrying", why=str(error), first=reports[0].sequence)
            await anyio.sleep(RETRY_DELAY_S)
        # If the agent dies before this is durable, the batch is sent again, and the master
        # recognises it.
        self._journal.write_behind(ReportsDelivered(sequence=reports[-1].sequence))
        self._metrics.reports.inc(len(reports))

    def _encode_batch(self, *reports: HostReport) -> bytes:
        return encode(ReportBatch(reports=reports, boot_id=self._boot_id))


def _as_failure_report(report: HostReport, error: MessageTooLarge) -> HostReport:
    """Replace an oversized report by an internal error with the same sequence number.

    The result of a command, even a successful one, becomes a `CommandFailed` with that error.
    """
    kind = type(report.body).__name__
    failed = internal_error_report(f"the report {kind}", str(error))
    if isinstance(report.body, CommandSucceeded | CommandFailed):
        failed = struct_from(
            CommandFailed,
            report.body,
            code=failed.code,
            parameters=failed.parameters,
            was_started=True,
        )
    return replace(report, body=failed)
