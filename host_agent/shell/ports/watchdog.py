"""The interface to the watchdog, which stops the guests of a host when its agent cannot."""

import math
from dataclasses import dataclass
from typing import Final, Protocol

from shared.protocol.unbound import NONE_UNBOUND, UnboundGuests


@dataclass(frozen=True, slots=True, kw_only=True)
class FencingOptions:
    """How a watchdog stops the guests at its deadline.

    Attributes:
        last_s: the guests must have stopped this long after the deadline.
        unbound: the guests that keep running.
        device_timeout_s: the timeout for a hardware watchdog, which uses the longest supported one up to it.
        kill_at: until this time (monotonic seconds) the guests are frozen instead of killed.
    """

    last_s: float = 0.0
    unbound: UnboundGuests = NONE_UNBOUND
    device_timeout_s: int = 0
    kill_at: float = -math.inf


KILL_ALL: Final = FencingOptions()


class Watchdog(Protocol):
    """Freezes or kills the guests at a deadline, even if the agent hangs or is dead. It never thaws them.

    `is_enabled` is False where nothing does that; the pool's log records that.
    """

    is_enabled: bool

    async def start(self) -> float | None:
        """Start it, replacing a previous agent's watchdog, and return the deadline of that one.

        None: there was no watchdog. Infinity: it had no deadline.
        """
        ...

    async def set_deadline(self, deadline: float, options: FencingOptions = KILL_ALL, /) -> None:
        """Stop the guests at `deadline` (monotonic seconds; infinity for never), unless it is set again.

        The call does not wait for the watchdog.
        """
        ...

    def is_up_to_date(self) -> bool:
        """Return whether the watchdog has received the last deadline, and acts on no earlier one."""
        ...

    async def close(self) -> None:
        """Disconnect; the watchdog keeps running."""
        ...
