"""Sends commands to hosts, and resends them until their results are in the event log.

Problem: NATS messages can be lost, duplicated or reordered, and the leader can change at any time.
Every step of an operation must still be executed exactly once.

Mechanism: a command is pending from when its step is in the event log (I21) until its result is.
Delivery is not recorded. Pending commands are derived from the pool state when a term starts, after
each commit, when a host's agent starts or regains its lease, and every REPLAN_INTERVAL_S. A
migration is held back here until its destination has a lease, and any command until the host's mark
has shown that the log is current (log_marks.py).

Safety: a command gets the same ID each time that it is derived, and the host executes each ID only
once (I6).
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import structlog
from msgspec.structs import replace

from pool_master.core.apply.operation_task import AcceptanceEvent
from pool_master.core.leases.lease import LeaseTable
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log import vtpm_events as vev
from pool_master.core.reconciler.commands import (
    plan_all_commands,
    plan_commands,
    plan_stale_removals,
)
from pool_master.core.reconciler.reports import decide_unsendable_command
from pool_master.core.rules.internal_errors import describe_exception
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.shell.hosts.log_marks import LogMarks
from pool_master.shell.log.writer import Commit, Proposal, Writer
from pool_master.shell.process.metrics import Metrics
from shared.messaging.bus import Bus, BusUnavailable, MessageTooLarge
from shared.messaging.topics import Topics
from shared.process.event_loop import loop_time
from shared.protocol.codec import encode, tag_of
from shared.protocol.messages import CommandBatch, HostAction, HostCommand, MigrateDomain
from shared.xenapi.errors import InternalError, ValueNotSupported, XenApiError
from shared.xenapi.refs import HostRef, TaskRef
from shared.xenapi.wording import format_sizes

log = structlog.get_logger(__name__)

REPLAN_INTERVAL_S: Final = 10.0
# A host acknowledges commands immediately, before it executes them.
ACK_TIMEOUT_S: Final = 2.0
RESEND_DELAY_S: Final = 0.2
# Events after which a host may need another command.
_COMMAND_TRIGGERS = (
    AcceptanceEvent | ev.OperationAdvanced | sev.StorageOperationAdvanced | ev.CancelRequested
)

AddPassword = Callable[[HostAction], Awaitable[HostAction]]


class CommandSender:
    """Sends the pending commands to all hosts during one leader's term."""

    def __init__(
        self,
        bus: Bus,
        topics: Topics,
        writer: Writer,
        leases: LeaseTable,
        metrics: Metrics,
        *,
        marks: LogMarks,
        add_password: AddPassword | None = None,
    ) -> None:
        self._add_password = add_password
        self._bus = bus
        self._topics = topics
        self._writer = writer
        self._leases, self._marks = leases, marks
        self._metrics = metrics
        # By ID of each pending command: its action's name, and when it was first sent.
        self._sent: dict[str, tuple[str, float]] = {}
        self._outbox: dict[HostRef, dict[str, HostCommand]] = {}
        self._has_outgoing = asyncio.Event()
        self._sending: set[HostRef] = set()
        self._awaited_destinations: dict[str, None] = {}
        writer.listeners.append(self._on_commit)
        marks.on_cleared = self._on_cleared

    @property
    def _pool(self) -> Pool:
        return self._writer.pool

    async def run(self) -> None:
        """Send all pending commands, and then each new one, until cancelled."""
        for planned in plan_all_commands(self._pool):
            self._enqueue(*planned)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._replan())
            await self._send_loop(group)

    def record_duration(self, command_id: str) -> None:
        """Record the time from first sending a command to receiving its result in the metrics.

        Does nothing if this leader has not sent the command, or has already recorded its duration.
        """
        command, sent_at = self._sent.pop(command_id, ("", 0.0))
        if command:
            self._metrics.host_commands.labels(command).observe(loop_time() - sent_at)

    def resend(self, host: HostRef) -> None:
        """Queue all pending commands of a host, except migrations that `_enqueue` holds back."""
        for planned in plan_all_commands(self._pool, host):
            self._enqueue(*planned)

    def _on_cleared(self, host_uuid: str) -> None:
        if (host := self._pool.host_of_uuid(host_uuid)) is not None:
            self.resend(host.ref)

    def _on_commit(self, commit: Commit) -> None:
        """Queue the commands that have become pending through this commit.

        If a host has come alive or its agent has started, all its pending commands are queued
        again. So are they if they may have waited for TPM state.
        """
        tasks: dict[TaskRef, None] = {}
        may_have_stale_domains = False
        for recorded in commit.events:
            if isinstance(recorded.event, _COMMAND_TRIGGERS):
                tasks[recorded.event.task] = None
            match recorded.event:
                case ev.StaleDomainFound() | ev.VmHalted() | ev.TaskSucceeded() | ev.TaskFailed():
                    # A stale domain that a migration left at its source is removed once the
                    # migration has ended.
                    may_have_stale_domains = True
                case (
                    ev.HostBecameLive(host=host)
                    | ev.HostAgentStarted(host=host)
                    | vev.VtpmStateReleased(host=host, is_in_use=False)
                ):
                    self.resend(host)
                case _:
                    pass
        # Stale domains are removed first, because they may block the other commands.
        for planned in plan_stale_removals(self._pool) if may_have_stale_domains else ():
            self._enqueue(*planned)
        for planned in plan_commands(self._pool, tasks):
            self._enqueue(*planned)

    def _enqueue(self, host: HostRef, command: HostCommand) -> None:
        """Queue a command for a host, unless it is a migration whose destination has no lease.

        `release_migrations` queues such a migration later.
        """
        if (destination := self._unready_destination(command)) is not None:
            self._awaited_destinations[destination] = None
            return
        self._outbox.setdefault(host, {})[command.command_id] = command
        self._has_outgoing.set()

    def _unready_destination(self, command: HostCommand) -> str | None:
        """Return the UUID of a migration's destination if it has no lease, else None.

        A host without a lease may self-fence, and would then stop the migrated guest too. The
        result is also None for a destination that is unknown or declared dead, because the
        migration then fails at its source.
        """
        if not isinstance(command.action, MigrateDomain):
            return None
        host = self._pool.host_of_uuid(command.action.destination_host)
        if host is None or self._pool.is_lost(host.ref):
            return None
        has_lease = self._leases.has_lease(host.uuid, asyncio.get_running_loop().time())
        return None if has_lease else host.uuid

    def release_migrations(self, destination: str) -> None:
        """Queue the migrations that were waiting for a lease of the host with UUID `destination`."""
        if destination not in self._awaited_destinations:
            return
        del self._awaited_destinations[destination]
        for host, command in plan_all_commands(self._pool):
            action = command.action
            if isinstance(action, MigrateDomain) and action.destination_host == destination:
                self._enqueue(host, command)

    async def _send_loop(self, group: asyncio.TaskGroup) -> None:
        """Send the queued commands in batches, with at most one batch in flight per host."""
        while True:
            await self._has_outgoing.wait()
            self._has_outgoing.clear()
            for host in [host for host in self._outbox if host not in self._sending]:
                self._sending.add(host)
                group.create_task(self._send_to(host, self._outbox.pop(host)))

    async def _send_to(self, ref: HostRef, commands: dict[str, HostCommand]) -> None:
        try:
            if (host := self._pool.hosts.get(ref)) and self._marks.is_cleared(host.uuid):
                await self._deliver(host, list(commands.values()))
        finally:
            self._sending.discard(ref)
            if ref in self._outbox:
                self._has_outgoing.set()

    async def _deliver(self, host: Host, commands: list[HostCommand]) -> None:
        """Send a batch of commands to a host.

        If the host does not respond, its commands are queued again after RESEND_DELAY_S, but only
        if it has a lease. After any other error, the batch is split until the unsendable command is
        found, which is then recorded as failed.
        """
        now = loop_time()
        for command in commands:
            self._sent.setdefault(command.command_id, (tag_of(command.action), now))
        try:
            complete = [await self._with_password(command) for command in commands]
            batch = CommandBatch(commands=tuple(complete), log_mark=self._marks.issue(host.uuid))
            await self._bus.request(
                self._topics.commands(host.uuid), encode(batch), timeout_s=ACK_TIMEOUT_S
            )
            self._metrics.host_commands_sent.inc(len(commands))
        except BusUnavailable as error:
            log.warning("host_link.command_not_sent", host=host.uuid, why=str(error))
            await asyncio.sleep(RESEND_DELAY_S)
            # A host without a lease gets its commands when it regains one.
            if self._leases.has_lease(host.uuid, loop_time()):
                self.resend(host.ref)
        except Exception as error:  # noqa: BLE001 - an unsendable command must not fail the others or the leader
            if len(commands) == 1:
                self._fail(host.ref, commands[0], self._unsendable_error(commands[0], error))
                return
            half = len(commands) // 2
            await self._deliver(host, commands[:half])
            await self._deliver(host, commands[half:])

    async def _with_password(self, command: HostCommand) -> HostCommand:
        if self._add_password is None:
            return command
        action = await self._add_password(command.action)
        return command if action is command.action else replace(command, action=action)

    def _unsendable_error(self, command: HostCommand, error: Exception) -> XenApiError:
        """Return the API error for an unsendable command; raise an alert if the cause is a bug."""
        action = tag_of(command.action)
        if isinstance(error, MessageTooLarge):
            size, size_max = format_sizes(error.size, error.size_max)
            limit = f"a message to a host is limited to {size_max}"
            return ValueNotSupported(f"the command {action}", f"{size} long", limit)
        self._writer.internal_errors.report(f"the command {action}", error)
        return InternalError(describe_exception(error))

    def _fail(self, host: HostRef, command: HostCommand, error: XenApiError) -> None:
        """Record an unsendable command as failed; otherwise every leader would retry it forever."""
        action = tag_of(command.action)
        log.warning("host_link.command_unsendable", host=host, action=action, why=str(error))
        context = self._writer.context(f"unsendable/{command.command_id}", action)

        def decide(pool: Pool) -> list[ev.Event]:
            return decide_unsendable_command(pool, host, command, error, context)

        try:
            self._writer.enqueue(Proposal.from_context(context, decide))
        except XenApiError as refusal:
            log.warning("host_link.failure_not_written", host=host, why=str(refusal))

    async def _replan(self) -> None:
        """Periodically resend commands that stay pending, to recover from any message loss."""
        planned_before: dict[str, None] = {}
        while True:
            await asyncio.sleep(REPLAN_INTERVAL_S)
            planned_now = plan_all_commands(self._pool)
            for host, command in planned_now:
                if command.command_id in planned_before:
                    self._enqueue(host, command)
            planned_before = dict.fromkeys(command.command_id for _, command in planned_now)
            # A command that is no longer pending may never get a result.
            self._sent = {name: sent for name, sent in self._sent.items() if name in planned_before}
