"""The state of an unfinished command, including its cancellation and preemption."""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass, field

import anyio

from host_agent.core.control.admission import CommandOutcome
from host_agent.shell.ports.notifier import Notifier
from shared.protocol.messages import HostCommand, ResumeDomain, StartDomain
from shared.xenapi.errors import TaskCancelled


async def skip_overtaking() -> bool:
    """Return False. This is the default of `PendingCommand.run_overtaking`."""
    return False


async def skip_journaling() -> None:
    """Do nothing. This is the default of `PendingCommand.journal_guest_release`."""


async def skip_reporting(_outcome: CommandOutcome) -> None:
    """Do nothing. This is the default of `PendingCommand.end`."""


@dataclass(slots=True, kw_only=True)
class PendingCommand:
    """A command that has arrived at this host and has not finished yet.

    Attributes:
        arrived_at: the time of its first delivery, in seconds on the queues' monotonic clock.
        lease_losses: how often the lease had been lost when the command was admitted.
        is_resumed: an earlier attempt has begun, so the command may have taken effect in part.
        is_cancelled: a `CancelCommand` has named this command.
        is_superseded: the command's SR is being relocated.
        is_overtaken: a later command that stops the guest has preempted this one, and runs first.
        interrupted: notified when the command is cancelled or overtaken.
        run_overtaking: runs the overtaking commands, and returns whether there were any.
        journal_guest_release: records in the journal that the guest may have run from now on.
        was_guest_released: the journal has that record.
        end: journals and reports the `outcome`. Only the first call has an effect. The VM's next
            command still waits until this command's handler has returned.
        holds: the activations of volumes that last until the command has ended. They outlive an
            attempt, because a hypervisor that did not respond may still open the volumes.
        has_active_disks: `holds` includes the disks that the command opens.
        has_destroy_queued: a later command will destroy the guest.
        may_have_removed_domain: a shutdown or reboot may have done more than to ask its guest to
            power off.
        proven_outcome: the outcome that was established without the handler (stuck_commands.py).
        scope: cancels the handler.
        is_interruptible: the handler may be cancelled now.
    """

    command: HostCommand
    arrived_at: float
    lease_losses: int = 0
    is_resumed: bool = False
    is_cancelled: bool = False
    is_superseded: bool = False
    is_overtaken: bool = False
    interrupted: Notifier = field(default_factory=Notifier)
    run_overtaking: Callable[[], Awaitable[bool]] = skip_overtaking
    journal_guest_release: Callable[[], Awaitable[None]] = skip_journaling
    was_guest_released: bool = False
    end: Callable[[CommandOutcome], Awaitable[None]] = skip_reporting
    outcome: CommandOutcome | None = None
    holds: AsyncExitStack = field(default_factory=AsyncExitStack)
    has_active_disks: bool = False
    has_destroy_queued: bool = False
    may_have_removed_domain: bool = False
    proven_outcome: CommandOutcome | None = None
    scope: anyio.CancelScope | None = None
    is_interruptible: bool = True

    @property
    def domain(self) -> tuple[str, int]:
        """The VM UUID and the incarnation to which the command applies."""
        return self.command.vm_uuid, self.command.incarnation

    @property
    def must_stop(self) -> bool:
        """Whether the command was cancelled or overtaken, and must not start its guest."""
        return self.is_cancelled or self.is_overtaken

    @property
    def creates_guest(self) -> bool:
        """Whether the command starts or resumes a VM that has no guest. An adoption does not."""
        action = self.command.action
        is_boot = isinstance(action, StartDomain) and not action.config.adopts
        return is_boot or isinstance(action, ResumeDomain)

    async def abort(self, outcome: CommandOutcome) -> None:
        """End the command with a proven outcome, and cancel its handler as soon as possible."""
        self.proven_outcome = outcome
        if not self.is_interruptible:
            await self.end(outcome)
        elif self.scope is not None:
            self.scope.cancel()

    @contextmanager
    def uninterruptible(self) -> Iterator[None]:
        """Defer the cancellation by `abort` until a block has ended.

        Storage drivers need this, because they take a cancellation for the agent's exit (I39).

        Raises:
            TaskCancelled: the command has already been aborted, so the block must not begin.
        """
        if self.proven_outcome is not None:
            raise TaskCancelled(self.command.task)
        self.is_interruptible = False
        try:
            yield
        finally:
            self.is_interruptible = True
            if self.proven_outcome is not None and self.scope is not None:
                self.scope.cancel()

    def cancel(self) -> None:
        """Mark the command as cancelled, and wake it if it is waiting."""
        self.is_cancelled = True
        self.interrupted.notify()

    async def record_guest_release(self) -> None:
        """Record in the journal that the guest may have run. Call this before unpausing it."""
        await self.journal_guest_release()
        self.was_guest_released = True

    def overtake(self) -> None:
        """Mark the command as overtaken by one that stops the guest, and wake it."""
        self.is_overtaken = True
        self.interrupted.notify()
