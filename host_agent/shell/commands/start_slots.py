"""Shares a host's slots for starting guests among the pool and its users.

With a single queue, a restart after a host failure would wait for all starts that one user has
requested before it. A free slot therefore goes to the pool's own starts first, and otherwise to the
waiting users in round-robin order.

Each set of SRs has separate slots, because a start on stalled storage keeps its slot.
"""

from collections import deque
from collections.abc import AsyncIterator, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from weakref import WeakValueDictionary

import anyio

from shared.limits.quotas import POOL
from shared.process.threads import directories_of


class StartSlots:
    """Limits the concurrent starts of guests on the same SRs to `count`."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._queues = WeakValueDictionary[frozenset[str], _FairQueue]()

    def slot(
        self, owner: str, files: Iterable[str | Path] = ()
    ) -> AbstractAsyncContextManager[None]:
        """Return the slot for a start that reads `files`. See `_FairQueue.slot`."""
        return self._queues.setdefault(directories_of(files), _FairQueue(self._count)).slot(owner)


class _FairQueue:
    """Limits the number of concurrent guest starts to `count`, with fair queueing."""

    def __init__(self, count: int) -> None:
        self._free_count = count
        # By owner. The first owner is the next one in the round-robin order.
        self._waiting: dict[str, deque[anyio.Event]] = {}

    @asynccontextmanager
    async def slot(self, owner: str) -> AsyncIterator[None]:
        """Wait for a start slot, and hold it while the block runs.

        `owner` is the user who requested the start, or POOL for the pool's own starts.
        """
        granted = anyio.Event()
        self._waiting.setdefault(owner, deque()).append(granted)
        self._grant()
        try:
            await granted.wait()
            yield
        finally:
            if granted.is_set():
                self._free_count += 1
                self._grant()
            else:
                self._waiting[owner].remove(granted)
                if not self._waiting[owner]:
                    del self._waiting[owner]

    def _grant(self) -> None:
        """Give one free slot to the pool if it is waiting, or else to the next user."""
        if not (self._free_count and self._waiting):
            return
        owner = POOL if POOL in self._waiting else next(iter(self._waiting))
        queue = self._waiting.pop(owner)
        self._free_count -= 1
        queue.popleft().set()
        if queue:
            self._waiting[owner] = queue
