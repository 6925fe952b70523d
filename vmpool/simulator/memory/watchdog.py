"""An in-memory implementation of the `Watchdog` port interface, which survives the agent."""

import asyncio
import contextvars
import math
from collections.abc import Callable, Coroutine
from typing import Any

from host_agent.shell.ports.hypervisor import Hypervisor
from host_agent.shell.ports.watchdog import KILL_ALL, FencingOptions
from shared.hardware.host_facts import KernelWatchdog


class MemoryWatchdog:
    """The watchdog of one host, which freezes or kills its guests at the deadline.

    The `hypervisor` must be a simulated one that stops guests without waiting.
    """

    def __init__(self, hypervisor: Hypervisor) -> None:
        self._hypervisor = hypervisor
        self.options = KILL_ALL
        self._deadline: float | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.kills = 0
        self.is_enabled = True
        self.is_broken = False
        # The context in which the timer fires, or None for that of the last `set_deadline` call.
        self.context: contextvars.Context | None = None
        self.on_kill: Callable[[], None] = lambda: None

    async def start(self) -> float | None:
        return self._deadline

    async def set_deadline(self, deadline: float, options: FencingOptions = KILL_ALL) -> None:
        if self.is_enabled:
            self.options, self._deadline = options, deadline
            self._fire_at(deadline)

    def is_up_to_date(self) -> bool:
        return True

    def has_failed(self) -> bool:
        return self.is_broken

    def kernel_watchdog(self) -> KernelWatchdog:
        return KernelWatchdog()

    async def close(self) -> None:
        pass

    def _fire_at(self, moment: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not math.isinf(moment):
            loop = asyncio.get_running_loop()
            self._timer = loop.call_at(moment, self._fire, context=self.context)

    def _fire(self) -> None:
        if self.is_broken:
            return
        if asyncio.get_running_loop().time() < self.options.kill_at:
            _run_in_one_step(self._hypervisor.freeze_guests(self.options.unbound))
            self._fire_at(self.options.kill_at)
        else:
            self.kills += 1
            self.on_kill()
            _run_in_one_step(self._hypervisor.destroy_all_fast(self.options.unbound))

    def unplug(self) -> None:
        """Cancel the deadline, because the host has lost power."""
        self._fire_at(math.inf)
        self._deadline = None


def _run_in_one_step(call: Coroutine[Any, Any, object]) -> None:
    """Run a coroutine that never suspends, outside the event loop's scheduling."""
    try:
        call.send(None)
    except StopIteration:
        return
    raise AssertionError("a simulated hypervisor must stop guests without waiting")
