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
    SAVEPOINT_INTERVAL_EVENTS,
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
# How long a query waits for those before it, which may replay the whole log.
WAIT_TIMEOUT_S: Final = 300.0
# The limits for an optional query: its wait, and the records that it replays.
OPTIONAL_WAIT_TIMEOUT_S: Final = 30.0
OPTIONAL_RECORDS_MAX: Final = 2 * SAVEPOINT_INTERVAL_EVENTS
POLL_INTERVAL_S: Final = 0.05
_OCCUPIED: Final = "another past state of the pool is being read. Try again later"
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
    async def state_at(
        self, position: int, *, current: Pool | None = None, is_optional: bool = False
    ) -> AsyncIterator[Pool]:
        """Provide the pool state after the record at `position`, which no other query changes.

        The state shares its unchanged records with `current`. A view of it may outlive the block.
        `is_optional` means that the caller would rather do without the state than wait long.

        Raises:
            ServerBusy: clients are still reading the cached state, which would have to be replaced;
                earlier queries take too long; or an optional query needs too long a replay.
        """
        try:
            async with asyncio.timeout(OPTIONAL_WAIT_TIMEOUT_S if is_optional else WAIT_TIMEOUT_S):
                await self._lock.acquire()
        except TimeoutError:
            raise ServerBusy(_OCCUPIED) from None
        try:
            self._was_used = True
            if position != self._position:
                records_max = OPTIONAL_RECORDS_MAX if is_optional else position
                await self._replay_to(position, current, records_max=records_max)
            yield self._pool
        finally:
            self._lock.release()

    @periodic("expiry of the cached past state", every_s=EXPIRY_INTERVAL_S)
    async def expire(self) -> None:
        """Discard the cached state if no query has used it since the previous call."""
        if self._lock.locked():
            return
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
                raise ServerBusy(_OCCUPIED)
            await asyncio.sleep(POLL_INTERVAL_S)
        tables = [getattr(self._pool, name) for name in SPLITTABLE_TABLES]
        self._position, self._pool = 0, Pool()
        while tables:
            if len(tables.pop()) > SLICE_SAVEPOINT_ROWS:
                await asyncio.sleep(0)

    async def _replay_to(self, position: int, current: Pool | None, *, records_max: int) -> None:
        """Bring the cached state to `position`, starting from a savepoint if that is closer."""
        start = self._position if self._position <= position else 0
        savepoint = await self._replica.latest_savepoint(
            before=position + 1, after=start, schema=SAVEPOINT_SCHEMA
        )
        # A refusal must leave the cached state, which may have taken long to reconstruct.
        _assert_near(position - (savepoint.position if savepoint else start), records_max)
        if savepoint is not None or position < self._position:
            await self._discard()
        if savepoint is not None:
            opened = await open_if_usable(savepoint, self._replica, similar=current)
            if opened is not None:
                self._position, self._pool = savepoint.position, opened[0]
        _assert_near(position - self._position, records_max)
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


def _assert_near(records: int, records_max: int) -> None:
    if records > records_max:
        raise ServerBusy("this past state of the pool is too far from a savepoint")
