"""Reconstructs the pool state at an earlier position by replaying the log replica.

Queries run one at a time and replay in small batches, so that they do not block the leader. The
state of the last query is cached, because successive queries are usually for nearby positions.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final, TypeVar

from pool_master.core.apply.record import apply_record
from pool_master.core.state.pool import Pool
from pool_master.shell.log.follower import decode_events, open_if_usable
from pool_master.shell.log.replica import LogReplica

REPLAY_BATCH_RECORDS: Final = 50
Result = TypeVar("Result")


class PoolHistory:
    """Runs queries against the pool state at earlier positions of the event log."""

    def __init__(self, replica: LogReplica) -> None:
        self._replica = replica
        self._lock = asyncio.Lock()
        self._position = 0
        self._pool = Pool()

    async def query_at(self, position: int, query: Callable[[Pool], Result]) -> Result:
        """Return the result of `query` on the pool state after the record at `position`."""
        async with self.state_at(position) as pool:
            return query(pool)

    @asynccontextmanager
    async def state_at(self, position: int) -> AsyncIterator[Pool]:
        """Provide the pool state after the record at `position`, which no other query changes."""
        async with self._lock:
            await self._replay_to(position)
            yield self._pool

    async def _replay_to(self, position: int) -> None:
        """Bring the cached state to `position`, starting from a savepoint if that is closer."""
        if position < self._position:
            self._position, self._pool = 0, Pool()
        savepoint = await self._replica.latest_savepoint(before=position + 1)
        if savepoint is not None and savepoint.position > self._position:
            opened = await open_if_usable(savepoint, self._replica)
            if opened is not None:
                self._position, self._pool = savepoint.position, opened[0]
        while self._position < position:
            left = position - self._position
            records = await self._replica.records(
                after=self._position, limit=min(left, REPLAY_BATCH_RECORDS)
            )
            assert records, "the log replica must have all records up to the requested position"
            for record in records:
                apply_record(self._pool, decode_events(record.data))
                self._position = record.position
