"""Decides when a client leaves a nats-server that responds, but does not reach the rest of the pool.

A server that has lost its routes still answers pings, so its clients would stay with it. They notice
only that their requests to the leader or to the log store fail. A needless change costs a
reconnection, and never affects a lease's deadline.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, TypeVar

from shared.messaging.bus import BusUnavailable

T = TypeVar("T")

# A host tries three servers within the shortest HA timeout.
LEASE_PATIENCE_S: Final = 4.0
# Longer than an election in the log store, during which a leader still grants leases.
STORE_PATIENCE_S: Final = 10.0


@dataclass(slots=True)
class FailureStreak:
    """Calls `change_server` when one kind of request has only failed for `patience_s`."""

    patience_s: float
    change_server: Callable[[], Awaitable[None]]
    _since: float | None = None

    def end(self) -> None:
        """Record a success, or a new connection."""
        self._since = None

    async def _add_failure(self) -> None:
        """Record a failure, and change the server if that is due."""
        now = asyncio.get_running_loop().time()
        if self._since is None:
            self._since = now
        elif now - self._since >= self.patience_s:
            self.end()
            await self.change_server()

    async def observe(
        self, request: Awaitable[T], is_useful: Callable[[T], bool] | None = None
    ) -> T:
        """Await a request, and record its outcome. By default, any response is a success."""
        try:
            response = await request
        except BusUnavailable:
            await self._add_failure()
            raise
        if is_useful is None or is_useful(response):
            self.end()
        else:
            await self._add_failure()
        return response
