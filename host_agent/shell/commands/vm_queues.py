"""Per-VM command queues: each command runs once, in order, and VMs run concurrently.

Problem: a command may be delivered repeatedly and by several leaders, and the agent may crash while
executing it. The command must still take effect only once (I6).

Mechanism: a command passes through these states:

- Pending: it waits for the VM's earlier commands, and then for a lease if it needs one. Pending
  commands are only in memory.
- Begun: it is in the command journal, with its term and incarnation.
- Guest released (only if it starts a guest): the journal records that the guest may have run.
- Ended: its outcome is in the journal, together with its report.

A redelivered command that has not finished keeps its position, and takes the newest term of its
deliveries. A cancellation bypasses the queue. A queue exists only while its VM has commands.

Safety: a command is journaled before it changes anything (I14), so a redelivery after a crash
resumes it. A released guest that has stopped since is not started again. An ended command is always
answered with its journaled outcome.
"""

import sqlite3
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Protocol

import structlog
from anyio.abc import TaskGroup
from msgspec import structs

from host_agent.core.control.admission import (
    Admission,
    CommandOutcome,
    HostState,
    Refuse,
    Repeat,
    Resume,
    Run,
    Stale,
    Wait,
    admit,
    overtakes,
)
from host_agent.core.control.journal_state import (
    CommandStarted,
    GuestReleased,
    IncarnationSeen,
    JournalChange,
    TermSeen,
)
from host_agent.core.control.outcomes import discard_report
from host_agent.shell.commands.pending_command import PendingCommand
from host_agent.shell.commands.runner import CommandRunner
from host_agent.shell.ports.journal import Journal
from host_agent.shell.ports.metrics import Metrics
from host_agent.shell.reports.reporter import Reporter
from shared.limits.quotas import HOST_COMMANDS, POOL, SlotPool
from shared.protocol.messages import (
    CancelCommand,
    CommandFailed,
    CommitMigration,
    DestroyDomain,
    HostCommand,
)
from shared.protocol.storage import (
    AttachStorage,
    DetachStorage,
    ImportDisk,
    ReleaseStorage,
    ScanStorage,
    SnapshotLiveDisks,
)
from shared.xenapi.errors import InternalError, ReportedError, TaskCancelled

ABANDONED_TIMEOUT_S: Final = 120.0

log = structlog.get_logger(__name__)


class Lease(Protocol):
    """The view of the host's lease that the command queues need."""

    def may_start(self) -> bool:
        """Return whether a guest may be started now."""
        ...

    def host_epoch(self) -> int:
        """Return the host epoch, which increases when the leader declares this host dead."""
        ...

    def losses(self) -> int:
        """Return how many times the lease has been lost."""
        ...

    def has_log_mark(self) -> bool:
        """Return whether a leader has sent a mark of its event log."""
        ...

    async def wait_changed(self, *, timeout_s: float) -> None:
        """Wait until the lease may have changed, for at most `timeout_s` seconds."""
        ...


@dataclass(slots=True)
class VmQueue:
    """The commands of one VM. Those in `overtaking` run before those in `waiting`."""

    running: PendingCommand | None = None
    overtaking: deque[PendingCommand] = field(default_factory=deque)
    waiting: deque[PendingCommand] = field(default_factory=deque)

    def pop_next(self) -> PendingCommand | None:
        """Remove and return the next command to run, or None if the queue is empty."""
        if self.overtaking:
            return self.overtaking.popleft()
        return self.waiting.popleft() if self.waiting else None


def _uses_slot(command: HostCommand) -> bool:
    """Return whether the command counts against its owner's quota of pending commands."""
    return command.owner != POOL and not isinstance(command.action, CancelCommand)


class VmQueues:
    """The command queues of all VMs on this host. Commands run in the task group `tasks`.

    A command that needs a lease is refused if the host still has none `lease_wait_s_max` seconds
    after the command's arrival. `clock` returns monotonic seconds.
    """

    def __init__(
        self,
        *,
        tasks: TaskGroup,
        journal: Journal,
        reporter: Reporter,
        runner: CommandRunner,
        lease: Lease,
        metrics: Metrics,
        clock: Callable[[], float],
        lease_wait_s_max: float,
    ) -> None:
        self._tasks = tasks
        self._journal = journal
        self._reporter = reporter
        self._runner = runner
        self._lease = lease
        self._metrics = metrics
        self._clock = clock
        self._lease_wait_s_max = lease_wait_s_max
        self._vm_queues: dict[str, VmQueue] = {}
        self._pending: dict[str, PendingCommand] = {}
        self._abandoned_at: dict[str, float] = {}
        self._slots = SlotPool(HOST_COMMANDS)

    @property
    def pending_count(self) -> int:
        """The number of commands that are queued or running."""
        return len(self._pending)

    def abandon_before(self, term: int) -> None:
        """Cancel the commands of earlier terms, which a restored pool does not know."""
        for pending in self._pending.values():
            if pending.command.term < term:
                self._abandoned_at.setdefault(pending.command.command_id, self._clock())
                pending.cancel()

    def has_abandoned_commands(self) -> bool:
        """Return whether an abandoned command may still change disks or guests.

        A command that has not ended within ABANDONED_TIMEOUT_S no longer counts, because the whole
        pool waits for this host.
        """
        return any(self._clock() < x + ABANDONED_TIMEOUT_S for x in self._abandoned_at.values())

    def submit(self, command: HostCommand) -> None:
        """Enqueue a command. A command that is already queued or running keeps its position.

        Such a redelivery replaces the stored command only if its term is newer. A `CancelCommand`
        bypasses the queue. A command that exceeds its user's quota is dropped, and the leader sends
        it again later.
        """
        existing = self._pending.get(command.command_id)
        if existing is not None:
            if command.term > existing.command.term:
                # Keep the owner that holds the quota slot.
                existing.command = structs.replace(command, owner=existing.command.owner)
            return
        if _uses_slot(command):
            if self._slots.refusal(command.owner):
                self._metrics.commands_skipped.labels("quota").inc()
                return
            self._slots.acquire(command.owner)
        pending = PendingCommand(command=command, arrived_at=self._clock())
        self._pending[command.command_id] = pending
        if isinstance(command.action, CancelCommand):
            self._tasks.start_soon(self._cancel, pending, command.action)
        else:
            self._enqueue(pending)

    def _enqueue(self, pending: PendingCommand) -> None:
        """Add a command to its VM's queue, ahead of the waiting ones if it overtakes them.

        An overtaking command also interrupts the running and queued commands that wait for the
        guest. The queue and its worker task are created if necessary.
        """
        vm_uuid = pending.command.vm_uuid
        queue = self._vm_queues.get(vm_uuid)
        if queue is None:
            queue = self._vm_queues[vm_uuid] = VmQueue()
            self._tasks.start_soon(self._run_queue, vm_uuid, queue)
        if isinstance(pending.command.action, DestroyDomain):
            self._announce_destroy(pending, queue)
        if isinstance(pending.command.action, ReleaseStorage):
            self._supersede(pending, queue)
        if not overtakes(pending.command.action, (ahead.command.action for ahead in queue.waiting)):
            queue.waiting.append(pending)
            return
        queue.overtaking.append(pending)
        for overtaken in (queue.running, *queue.waiting):
            if overtaken is not None and overtaken.command.action.waits_for_guest:
                overtaken.overtake()

    def _announce_destroy(self, destroy: PendingCommand, queue: VmQueue) -> None:
        """Mark the commands ahead of a forced shutdown, which would otherwise block it if stuck."""
        if isinstance(self._admit(destroy), Run | Resume):
            for ahead in (queue.running, *queue.waiting):
                if ahead is not None and ahead.domain == destroy.domain:
                    ahead.has_destroy_queued = True

    def _supersede(self, release: PendingCommand, queue: VmQueue) -> None:
        """End the commands ahead of an SR's release, which may wait forever for its old server."""
        if not isinstance(self._admit(release), Run | Resume):
            return
        for ahead in filter(None, (queue.running, *queue.waiting)):
            action = ahead.command.action
            if (
                isinstance(action, AttachStorage | DetachStorage | ScanStorage)
                and action.storage.kind.is_directory
            ):
                ahead.is_superseded = True
                if ahead.scope is not None:
                    ahead.scope.cancel()

    async def _run_queue(self, vm_uuid: str, queue: VmQueue) -> None:
        async def run_overtaking() -> bool:
            has_run = False
            while queue.overtaking:
                await self._process(queue.overtaking.popleft())
                has_run = True
            return has_run

        while pending := queue.pop_next():
            queue.running = pending
            pending.run_overtaking = run_overtaking
            await self._process(pending)
            queue.running = None
        del self._vm_queues[vm_uuid]

    async def _cancel(self, pending: PendingCommand, action: CancelCommand) -> None:
        """Cancel the target command, and then process the `CancelCommand` like any other.

        Nothing is cancelled if the cancellation is stale or the target is not pending. A start that
        has not begun leaves its queue, in which it may be waiting behind a stuck command.
        """
        if not isinstance(self._admit(pending), Stale):
            target = self._pending.get(action.cancelled_command_id)
            if target is not None:
                target.cancel()
                self._dequeue_if_unstarted(target)
        await self._process(pending)

    def _dequeue_if_unstarted(self, target: PendingCommand) -> None:
        queue = self._vm_queues.get(target.command.vm_uuid)
        is_unstarted = target.creates_guest and not self._has_begun(target)
        if queue and is_unstarted and target in queue.waiting:
            queue.waiting.remove(target)
            self._tasks.start_soon(self._process, target)

    def _has_begun(self, pending: PendingCommand) -> bool:
        return self._journal.state.entry(pending.command.command_id) is not None

    async def _process(self, pending: PendingCommand) -> None:
        """Admit and execute a command, and report an internal error as its failure.

        Admission may wait for a lease. Afterwards the command is removed from the pending commands,
        and its quota slot is released.

        Raises:
            sqlite3.Error: the journal cannot be written. The agent exits.
        """
        try:
            await self._apply_admission(pending, await self._wait_for_admission(pending))
        except sqlite3.Error:
            # The journal cannot be written. The agent exits, and the next agent resumes the
            # command.
            raise
        except Exception as error:
            # An internal error fails only this command, and must not affect the host's other
            # guests.
            action = type(pending.command.action).__name__
            log.exception(
                "command.internal_error", command=pending.command.command_id, action=action
            )
            internal_error = InternalError(f"{action} on the host: {type(error).__name__}: {error}")
            outcome = pending.outcome or await self._runner.refuse(pending, internal_error)
            await self._reporter.report_end(outcome)
        finally:
            del self._pending[pending.command.command_id]
            self._abandoned_at.pop(pending.command.command_id, None)
            if _uses_slot(pending.command):
                self._slots.release(pending.command.owner)

    async def _wait_for_admission(self, pending: PendingCommand) -> Admission:
        """Return the admission decision for a command, waiting for a lease if it needs one.

        A command that is overtaken during the wait is refused. So is a cancelled one, unless it
        needs its handler. The current count of lease losses is stored in `pending.lease_losses`.
        """
        while True:
            admission = self._admit(pending)
            if not isinstance(admission, Wait):
                pending.lease_losses = self._lease.losses()
                return admission
            if pending.is_overtaken or (pending.is_cancelled and not self._needs_handler(pending)):
                return Refuse(TaskCancelled.code)
            remaining_s = pending.arrived_at + self._lease_wait_s_max - self._clock()
            await self._lease.wait_changed(timeout_s=min(1.0, max(0.0, remaining_s)))

    def _needs_handler(self, pending: PendingCommand) -> bool:
        """Return whether the command's handler has changes to complete or undo even if cancelled.

        An earlier agent may have created a disk or begun a migration. The overlays of a live
        snapshot are in the event log before the command is sent.
        """
        action = pending.command.action
        if isinstance(action, SnapshotLiveDisks) and action.overlays:
            return True
        return self._has_begun(pending) and not action.starts_guest

    def _admit(self, pending: PendingCommand) -> Admission:
        command, state = pending.command, self._journal.state
        host_state = HostState(
            highest_term=state.highest_term,
            host_epoch=self._lease.host_epoch(),
            newest_incarnation=state.incarnations.get(command.vm_uuid, 0),
            may_start=self._lease.may_start(),
            lease_wait_expired=self._clock() >= pending.arrived_at + self._lease_wait_s_max,
        )
        return admit(state.entry(command.command_id), command, host_state)

    async def _apply_admission(self, pending: PendingCommand, admission: Admission) -> None:
        """Run, resume, refuse or drop the command, or repeat its outcome, as decided.

        A new command is journaled before it runs. The outcome of a command that is run, resumed or
        refused is journaled and reported. A stale command is reported, but gets no outcome, because
        the current leader may send it again.
        """
        outcome: CommandOutcome
        match admission:
            case Repeat(outcome=outcome):
                self._metrics.commands_skipped.labels("repeated").inc()
                await self._reporter.repeat(outcome)
                return
            case Stale(reason=reason):
                self._metrics.commands_skipped.labels("stale").inc()
                log.info("command.stale", command=pending.command.command_id, reason=reason)
                # A leader without marks would take the report for the outcome of its own delivery.
                if self._lease.has_log_mark():
                    has_begun = self._has_begun(pending)
                    await self._reporter.repeat(
                        discard_report(pending.command, reason, has_begun=has_begun)
                    )
                return
            case Refuse(code=code):
                pending.is_resumed = pending.may_have_removed_domain = self._has_begun(pending)
                parameters = (pending.command.task,) if code == TaskCancelled.code else ()
                outcome = await self._runner.refuse(pending, ReportedError(code, *parameters))
                if isinstance(pending.command.action, ImportDisk):
                    # The pool blocks the disk unless it learns that the import has not begun.
                    outcome = structs.replace(outcome, was_started=pending.is_resumed)
            case Run():
                await self._begin(pending)
                outcome = await self._runner.run(pending)
            case Resume():
                self._attach_journal(pending)
                pending.is_resumed = pending.may_have_removed_domain = True
                outcome = await self._runner.run(pending)
            case _:
                raise AssertionError("a command that waits for a lease cannot be executed")
        await self._end(pending, outcome)

    async def _end(self, pending: PendingCommand, outcome: CommandOutcome) -> None:
        """Journal and report the command's outcome, unless it already has one.

        The outcome is also stored in `pending.outcome`, and the command's duration is recorded in
        the metrics.
        """
        if pending.outcome is not None:
            return
        pending.outcome = outcome
        command = type(pending.command.action).__name__
        result = "failed" if isinstance(outcome, CommandFailed) else "succeeded"
        duration_s = self._clock() - pending.arrived_at
        self._metrics.commands.labels(command, result).observe(duration_s)
        await self._reporter.report_end(outcome)

    def _attach_journal(self, pending: PendingCommand) -> None:
        """Restore `was_guest_released` from the journal, and set the command's journal callbacks.

        The pool repeats a failed commit of a migration as a new command. It inherits the release,
        because the guest may have written to its new disks.
        """
        command, state = pending.command, self._journal.state
        command_id = command.command_id
        entry = state.entry(command_id)
        pending.was_guest_released = (entry is not None and entry.was_guest_released) or (
            isinstance(command.action, CommitMigration) and state.has_released_guest(command.task)
        )

        async def journal_guest_release() -> None:
            await self._journal.write(GuestReleased(command_id=command_id))

        pending.journal_guest_release, pending.end = (
            journal_guest_release,
            partial(self._end, pending),
        )

    async def _begin(self, pending: PendingCommand) -> None:
        """Record in the journal that the command has begun, before it changes anything (I14).

        A newer term is recorded too, and so is the incarnation if the command starts a guest. The
        command's journal callbacks are set first.
        """
        self._attach_journal(pending)
        command = pending.command
        changes: list[JournalChange] = [CommandStarted(command_id=command.command_id)]
        if command.term > self._journal.state.highest_term:
            changes.append(TermSeen(term=command.term))
        if command.action.starts_guest:
            seen = IncarnationSeen(vm_uuid=command.vm_uuid, incarnation=command.incarnation)
            changes.append(seen)
        await self._journal.write(*changes)
