"""Admits the calls that read a large part of the pool, and gives each a consistent view.

A large read holds a view and some buffers until its client has received the response. Their number
is therefore limited, in total and per user. Further reads wait for a slot, and hold nothing
meanwhile. All reads take turns, so that their number does not lengthen the event loop's steps.
The turns alternate between users.

A session gets one response at a time. Xen Orchestra requests all classes at once, and would
otherwise take all slots of its user, who may also be using the web UI.

Reads wait instead of failing, because many clients do not retry. The parts beyond the first 8 MiB
get half of the time. An HTTP/1.0 response is buffered, and gets status 505 if it exceeds the user's
limit. After more than 2,000 changes, `event.from` orders them by class, not by ID. Long queries
with a small result, such as `SR.get_usage` or a failover plan, run in steps, one at a time. An
evacuation plan is not divided.

See docs/design/event-log.md#large-reads.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import (
    AbstractAsyncContextManager,
    ExitStack,
    asynccontextmanager,
    closing,
    suppress,
)
from typing import Any, Final
from weakref import WeakValueDictionary

from pool_master.core.api.accounts.session import Session
from pool_master.core.schema.streaming import Steps, Streamed
from pool_master.core.state.cache import ViewOutdated
from pool_master.core.state.pool import Pool
from pool_master.shell.http.streaming import retry_error
from shared.limits.quotas import LARGE_READS, SlotPool
from shared.process.slices import Pacer

# Reading a large pool takes minutes. Xen Orchestra gives up after five without a response.
SLOT_TIMEOUT_S: Final = 240.0


class LargeReads:
    """The slots for large reads, and the pacer that all reads share."""

    def __init__(self) -> None:
        self.pacer = Pacer()
        self.slots = SlotPool(LARGE_READS)
        self.computing = asyncio.Lock()
        self._released = asyncio.Event()
        # Only the first in each user's queue is woken when a slot is released.
        self._queues = WeakValueDictionary[str, asyncio.Lock]()
        self._sessions = WeakValueDictionary[str, asyncio.Lock]()

    async def admit(self, owner: str, resources: ExitStack, *, session: str = "") -> None:
        """Wait for a slot, which is released when `resources` is closed.

        If a session's reference is given, wait for the end of its earlier reads first.

        Raises:
            ServerBusy: no slot has become free within SLOT_TIMEOUT_S.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(SLOT_TIMEOUT_S):
                if session:
                    turn = self._sessions.setdefault(session, asyncio.Lock())
                    await turn.acquire()
                    resources.callback(turn.release)
                await self._wait_for_slot(owner)
        self.slots.acquire(owner)
        resources.callback(self._release, owner)

    async def _wait_for_slot(self, owner: str) -> None:
        if self.slots.refusal(owner):
            async with self._queues.setdefault(owner, asyncio.Lock()):
                while self.slots.refusal(owner):
                    await self._released.wait()

    def _release(self, owner: str) -> None:
        self.slots.release(owner)
        self._released.set()
        self._released.clear()

    @asynccontextmanager
    async def view(self, owner: str, pool: Pool) -> AsyncIterator[Pool]:
        """Wait for a slot, and provide a view of the pool while the block runs."""
        with ExitStack() as resources:
            await self.admit(owner, resources)
            try:
                yield resources.enter_context(pool.view())
            except ViewOutdated as error:
                raise retry_error(error) from error


class Read:
    """One call's access to the pool for a large result.

    `resources` must be closed when the result has been sent. `pool` is the view from which the
    result is computed, or None if the call has none.
    """

    def __init__(self, reads: LargeReads, session: Session, resources: ExitStack) -> None:
        self._reads, self._resources = reads, resources
        self._owner, self._session = session.quota_owner, session.ref
        self.pacer = reads.pacer.share_of(self._owner)
        self.pool: Pool | None = None

    async def evaluate(self, pool: Pool, compute: Callable[[Pool], Any]) -> Any:
        """Wait for a turn, and return `compute(pool)`. A streamed result is based on a view."""
        await self.pacer.wait()
        if not isinstance(result := compute(pool), Streamed):
            return result
        del result
        await self.admit()
        return compute(self.hold(pool))

    async def compute(self, start: Callable[[], Steps[Any]]) -> Any:
        """Return the result of a long computation. Only one runs at a time, to limit the memory."""
        with ExitStack() as resources:
            await self._reads.admit(self._owner, resources)
            async with self._reads.computing:
                await self.pacer.wait()
                return await self.pacer.run(resources.enter_context(closing(start())))

    async def admit(self) -> None:
        """Wait for the slot that `hold` requires; raise ServerBusy if none becomes free."""
        await self._reads.admit(self._owner, self._resources, session=self._session)

    def hold(self, pool: Pool) -> Pool:
        """Return a view of the pool that stays open until the result has been sent."""
        self.pool = self._resources.enter_context(pool.view())
        return self.pool

    def brief_view(self, pool: Pool) -> AbstractAsyncContextManager[Pool]:
        """Return `LargeReads.view` for this call's user, for work that precedes `admit`."""
        return self._reads.view(self._owner, pool)
