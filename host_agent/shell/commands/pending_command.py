"""A command from its arrival to its end, and how others cancel or overtake it."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from host_agent.core.control.admission import CommandOutcome
from host_agent.shell.ports.notifier import Notifier
from shared.protocol.messages import HostCommand


async def nothing_overtakes() -> bool:
    """Return that no command overtakes this one."""
    return False


async def not_journaled() -> None:
    """Journal nothing."""


async def not_reported(_outcome: CommandOutcome) -> None:
    """Report nothing."""


@dataclass(slots=True, kw_only=True)
class PendingCommand:
    """One command from its arrival to its end.

    `is_cancelled`: a CancelCommand named it. `is_overtaken`: a command that stops the guest runs before it.
    `interrupted` notifies of either. `run_overtaking` runs the commands that overtake it, if any.

    `note_let_run` journals that its guest may have run from now on, `was_let_run` is whether it may have.

    `end` journals and reports its `outcome`; the first counts. The next command still waits until this one returns.

    `is_resumed`: it had begun before, and its effect is unknown.

    `losses` is how often the lease had been lost when the command was admitted, to detect later losses.
    """

    command: HostCommand
    arrived_at: float
    losses: int = 0
    is_resumed: bool = False
    is_cancelled: bool = False
    is_overtaken: bool = False
    interrupted: Notifier = field(default_factory=Notifier)
    run_overtaking: Callable[[], Awaitable[bool]] = nothing_overtakes
    note_let_run: Callable[[], Awaitable[None]] = not_journaled
    was_let_run: bool = False
    end: Callable[[CommandOutcome], Awaitable[None]] = not_reported
    outcome: CommandOutcome | None = None

    @property
    def domain(self) -> tuple[str, int]:
        """VM and incarnation of the domain that it is about."""
        return self.command.vm_uuid, self.command.incarnation

    @property
    def must_stop(self) -> bool:
        """Whether it should end without having started its guest."""
        return self.is_cancelled or self.is_overtaken

    def cancel(self) -> None:
        """Ask it to end if it is still waiting."""
        self.is_cancelled = True
        self.interrupted.notify()

    async def let_run(self) -> None:
        """Journal that the guest may have run from now on."""
        await self.note_let_run()
        self.was_let_run = True

    def overtake(self) -> None:
        """Tell it that another command stops the guest first."""
        self.is_overtaken = True
        self.interrupted.notify()
