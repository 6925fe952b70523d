"""The port interface for the watchdog, which self-fences a host when its agent cannot."""

import math
from dataclasses import dataclass
from typing import Final, Protocol

from shared.hardware.host_facts import KernelWatchdog
from shared.protocol.fencing_exemptions import NONE_UNBOUND, UnboundGuests


@dataclass(frozen=True, slots=True, kw_only=True)
class FencingOptions:
    """How a watchdog stops the guests at its deadline.

    Attributes:
        last_s: the guests must have stopped this long after the deadline.
        unbound: the guests that keep running.
        device_timeout_s: the timeout for a hardware watchdog, which uses the longest supported one
            up to it.
        kill_at: until this time (monotonic seconds) the guests are frozen instead of killed.
    """

    last_s: float = 0.0
    unbound: UnboundGuests = NONE_UNBOUND
    device_timeout_s: int = 0
    kill_at: float = -math.inf


KILL_ALL: Final = FencingOptions()


class Watchdog(Protocol):
    """Freezes or kills the guests at a deadline, even if the agent hangs or is dead.

    A watchdog never thaws guests. `is_enabled` is False on a host without a watchdog, and the event
    log records that.
    """

    is_enabled: bool

    async def start(self) -> float | None:
        """Start the watchdog, replacing that of a previous agent.

        Returns:
            The previous watchdog's deadline in monotonic seconds, infinity if it had no deadline,
            or None if there was no previous watchdog.
        """
        ...

    async def set_deadline(self, deadline: float, options: FencingOptions = KILL_ALL, /) -> None:
        """Arm the watchdog to stop the guests at `deadline`, replacing any earlier setting.

        `deadline` is in monotonic seconds, and infinity means never. The call does not wait for the
        watchdog.
        """
        ...

    def is_up_to_date(self) -> bool:
        """Return whether the watchdog has received the latest deadline, and acts on no earlier one."""
        ...

    def has_failed(self) -> bool:
        """Return whether the watchdog does not work, and could not be replaced so far.

        Calls of `set_deadline` keep trying to replace it.
        """
        ...

    def kernel_watchdog(self) -> KernelWatchdog:
        """Return the device that resets the machine if the guests do not stop, or why none does."""
        ...

    async def close(self) -> None:
        """Disconnect from the watchdog, which keeps running."""
        ...
