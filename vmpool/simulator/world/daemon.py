"""The simulated libvirtd, which can hang, executes requests late, and can be restarted."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from host_agent.shell.ports.daemon import DaemonState
from shared.xenapi.errors import OperationNotAllowed, XenApiError


@dataclass(slots=True, eq=False, kw_only=True)
class ReceivedStart:
    """A request to create a guest, which the daemon executes at the loop time `due_at`.

    `run_if_abandoned` executes the request unless its caller is still there to do so.
    """

    due_at: float
    run_if_abandoned: Callable[[], object]


class SimulatedDaemon:
    """The `HypervisorDaemon` of a simulated host. It survives the host's agents.

    Attributes:
        generation: identifies the current process, and increases with each restart.
    """

    def __init__(self) -> None:
        self.generation = 1
        # For each hang, whether SIGKILL ends it.
        self._hangs: dict[asyncio.Event, bool] = {}
        self._received: list[ReceivedStart] = []

    def hang(self, *, is_killable: bool) -> Callable[[], None]:
        """Block all calls, and return the function that ends the hang unless a restart has."""
        self._forget_completed()
        ended = asyncio.Event()
        self._hangs[ended] = is_killable

        def end() -> None:
            if self._hangs.pop(ended, None) is not None and not self._hangs:
                late, self._received = self._received, []
                for start in late:
                    with suppress(XenApiError):
                        start.run_if_abandoned()
            ended.set()

        return end

    @property
    def is_hung(self) -> bool:
        """Whether calls block now."""
        return bool(self._hangs)

    @property
    def holds_starts(self) -> bool:
        """Whether the daemon cannot be killed, and may still execute a start that it has received."""
        return bool(self._received) and not all(self._hangs.values())

    def forget_requests(self) -> None:
        """Drop the requests that were received, because the host has lost its power."""
        self._received = []

    async def wait_until_responsive(self) -> None:
        """Wait for as long as the daemon hangs."""
        while self._hangs:
            await next(iter(self._hangs)).wait()

    def receive(self, start: ReceivedStart) -> None:
        """Accept a request. If a hang begins before it is due, it is executed after the hang."""
        self._forget_completed()
        self._received.append(start)

    def _forget_completed(self) -> None:
        if not self._hangs:
            now = asyncio.get_running_loop().time()
            self._received = [start for start in self._received if start.due_at >= now]

    async def observe(self) -> DaemonState:
        """Return the daemon's state. A hang that SIGKILL does not end is a wait in the kernel."""
        if not self._hangs:
            return DaemonState.RESPONDS
        return DaemonState.IDLE if all(self._hangs.values()) else DaemonState.BUSY

    async def restart(self) -> None:
        """Replace the process, whose requests are lost."""
        if not all(self._hangs.values()):
            raise OperationNotAllowed("libvirtd was killed but has not exited")
        self.generation += 1
        hangs, self._hangs, self._received = self._hangs, {}, []
        for ended in hangs:
            ended.set()
