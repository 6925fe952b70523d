"""The state of an unfinished command, including its cancellation and preemption."""

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass, field

from host_agent.core.control.admission import CommandOutcome
from host_agent.shell.ports.notifier import Notifier
from shared.protocol.messages import HostCommand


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
    """

    command: HostCommand
    arrived_at: float
    lease_losses: int = 0
    is_resumed: bool = False
    is_cancelled: bool = False
    is_overtaken: bool = False
    interrupted: Notifier = field(default_factory=Notifier)
    run_overtaking: Callable[[], Awaitable[bool]] = skip_overtaking
    journal_guest_release: Callable[[], Awaitable[None]] = skip_journaling
    was_guest_released: bool = False
    end: Callable[[CommandOutcome], Awaitable[None]] = skip_reporting
    outcome: CommandOutcome | None = None
    holds: AsyncExitStack = field(default_factory=AsyncExitStack)
    has_active_disks: bool = False

    @property
    def domain(self) -> tuple[str, int]:
        """The VM UUID and the incarnation to which the command applies."""
        return self.command.vm_uuid, self.command.incarnation

    @property
    def must_stop(self) -> bool:
        """Whether the command was cancelled or overtaken, and must not start its guest."""
        return self.is_cancelled or self.is_overtaken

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
