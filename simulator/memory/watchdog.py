"""The Watchdog port in memory, which survives the agent."""

import asyncio
import contextvars
import math
from collections.abc import Callable

from shared.protocol.unbound import NONE_UNBOUND, UnboundGuests


class MemoryWatchdog:
    """The watchdog of one host; `kill` kills its guests at once, but the unbound ones."""

    def __init__(self, kill: Callable[[UnboundGuests], object]) -> None:
        self._kill = kill
        self.unbound = NONE_UNBOUND
        self._deadline: float | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.kills = 0
        self.is_enabled = True
        # The context in which it fires; None: that of the last `set_deadline`.
        self.context: contextvars.Context | None = None
        self.on_kill: Callable[[], None] = lambda: None

    async def start(self) -> float | None:
        return self._deadline

    async def set_deadline(
        self,
        deadline: float,
        _last_s: float = 0.0,
        unbound: UnboundGuests = NONE_UNBOUND,
        _device_timeout_s: int = 0,
    ) -> None:
        if not self.is_enabled:
            return
        self.unbound, self._deadline = unbound, deadline
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not math.isinf(deadline):
            loop = asyncio.get_running_loop()
            self._timer = loop.call_at(deadline, self._fire, context=self.context)

    async def close(self) -> None:
        pass

    def _fire(self) -> None:
        self.kills += 1
        self.on_kill()
        self._kill(self.unbound)

    def unplug(self) -> None:
        """Stop it, as the host has lost its power."""
        if self._timer is not None:
            self._timer.cancel()
        self._deadline = None
