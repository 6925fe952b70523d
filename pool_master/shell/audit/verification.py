"""The result of a master's last verification of the event log, and requests for another one."""

import asyncio
from dataclasses import dataclass, field


@dataclass(slots=True)
class Verification:
    """The state that `LogCheck` and `event.get_log_status` share.

    Attributes:
        finished_at: the end of the last verification in ISO 8601, or "" before the first.
        problem: the damage that it has found, or why it could not finish; otherwise "".
    """

    finished_at: str = ""
    problem: str = ""
    is_running: bool = False
    requested: asyncio.Event = field(default_factory=asyncio.Event)

    def request(self) -> None:
        """Ask for a verification, unless one is running."""
        if not self.is_running:
            self.requested.set()

    def status(self) -> dict[str, str]:
        """Return the keys of `event.get_log_status` that describe the verification."""
        is_running = self.is_running or self.requested.is_set()
        state = {"verified_at": self.finished_at, "problem": self.problem}
        return state | {"is_verifying": str(is_running).lower()}
