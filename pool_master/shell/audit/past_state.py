"""Reconstructs the pool state at an earlier position by replaying the log replica.

Queries run one at a time and replay in small batches, so that they do not block the leader. The
state of the last query is cached, because successive queries are usually for nearby positions. It
takes much memory, so it is discarded when no query has used it for a while.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Final, TypeVar

from pool_master.core.apply.record import apply_record
from pool_master.core.state.pool import SPLITTABLE_TABLES, Pool
from pool_master.core.state.savepoint import SAVEPOINT_SCHEMA
from pool_master.shell.archive.records import ReplicaRecord
from pool_master.shell.log.follower import (
    SLICE_EVENTS,
    SLICE_SAVEPOINT_ROWS,
    decode_events,
    open_if_usable,
)
from pool_master.shell.log.replica import LogReplica
from shared.limits.quotas import ServerBusy
from shared.process.event_loop import loop_time
from shared.process.periodic_jobs import periodic
from shared.process.slices import run_in_slices

REPLAY_BATCH_RECORDS: Final = 50
EXPIRY_INTERVAL_S: Final = 300.0
VIEWS_TIMEOUT_S: Final = 10.0
POLL_INTERVAL_S: Final = 0.05
Result = TypeVar("Result")


class PoolHistory:
    """Runs queries against the pool state at earlier positions of the event log."""

    def __init__(self, replica: LogReplica) -> None:
        self._replica = replica
        self._lock = asyncio.Lock()
        self._position = 0
        self._pool = Pool()
        self._was_used = False

    async def query_at(self, position: int, query: Callable[[Pool], Result]) -> Result:
        """Return the result of `query` on the pool state after the record at `position`."""
        async with self.state_at(position) as pool:
            return query(pool)

    @asynccontextmanager
    async def state_at(self, position: int, *, current: Pool | None = None) -> AsyncIterator[Pool]:
        """Provide the pool state after the record at `position`, which no other query changes.

        The state shares its unchanged records with `current`. A view of it may outlive the block.

        Raises:
            ServerBusy: clients are still reading the cached state, which would have to be replaced.
        """
        async with self._lock:
            self._was_used = True
            if position != self._position:
                await self._replay_to(position, current)
            yield self._pool

    @periodic("expiry of the cached past state", every_s=EXPIRY_INTERVAL_S)
    async def expire(self) -> None:
        """Discard the cached state if no query has used it since the previous call."""
        async with self._lock:
            if not (self._was_used or self._pool.views):
                await self._discard()
            self._was_used = False

    async def _discard(self) -> None:
        """Return to the empty state, and free the old one table by table."""
        # Each view would keep a whole state in memory.
        deadline = loop_time() + VIEWS_TIMEOUT_S
        while self._pool.views:
            if loop_time() >= deadline:
                raise ServerBusy("another past state of the pool is being read. Try again later")
            await asyncio.sleep(POLL_INTERVAL_S)
        tables = [getattr(self._pool, name) for name in SPLITTABLE_TABLES]
        self._position, self._pool = 0, Pool()
        while tables:
            if len(tables.pop()) > SLICE_SAVEPOINT_ROWS:
                await asyncio.sleep(0)

    async def _replay_to(self, position: int, current: Pool | None) -> None:
        """Bring the cached state to `position`, starting from a savepoint if that is closer."""
        if position < self._position:
            await self._discard()
        savepoint = await self._replica.latest_savepoint(before=position + 1)
        # The version before an update may have written the newest savepoints.
        while savepoint is not None and savepoint.schema != SAVEPOINT_SCHEMA:
            savepoint = await self._replica.latest_savepoint(before=savepoint.position)
        if savepoint is not None and savepoint.position > self._position:
            await self._discard()
            opened = await open_if_usable(savepoint, self._replica, similar=current)
            if opened is not None:
                self._position, self._pool = savepoint.position, opened[0]
        while self._position < position:
            left = position - self._position
            records = await self._replica.records(
                after=self._position, limit=min(left, REPLAY_BATCH_RECORDS)
            )
            assert records, "the log replica must have all records up to the requested position"
            await run_in_slices(self._apply(records), SLICE_EVENTS)

    def _apply(self, records: list[ReplicaRecord]) -> Iterator[object]:
        """Apply each record, and then yield an item for each of its events."""
        for record in records:
            touched = apply_record(self._pool, decode_events(record.data))
            self._position = record.position
            yield from touched
