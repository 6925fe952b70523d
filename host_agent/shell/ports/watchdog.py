"""The interface to what kills the guests of a host when its agent cannot."""

from typing import Protocol

from shared.protocol.unbound import UnboundGuests


class Watchdog(Protocol):
    """Kills the guests at a deadline, even if the agent is frozen or dead.

    `is_enabled` is False where nothing does that; the pool's log records that.
    """

    is_enabled: bool

    async def start(self) -> float | None:
        """Start it, replacing a previous agent's watchdog, and return the deadline of that one.

        None: there was no watchdog. Infinity: it had no deadline.
        """
        ...

    async def set_deadline(
        self, deadline: float, last_s: float, unbound: UnboundGuests, device_timeout_s: int, /
    ) -> None:
        """Kill the guests at `deadline` (monotonic seconds) unless it is set again before; infinity: never.

        They must be dead `last_s` after it. The `unbound` ones run on. A hardware watchdog, if there
        is one, gets the timeout `device_timeout_s`, or the longest shorter one that it supports.
        """
        ...

    async def close(self) -> None:
        """Disconnect; the watchdog keeps running."""
        ...
