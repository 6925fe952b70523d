"""Lets callers wait for an object to change, as `event.from` and dependent operations do.

Waiters are woken after the change has been applied. The cost of a commit depends only on the
waiters that it wakes, not on the total number.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from functools import partial
from typing import Final

from pool_master.shell.log.writer import Commit, Writer
from shared.xenapi.refs import TaskRef

# Wait on this reference to be woken by a change of any object.
ANY: Final = "*"
# Wait on this reference to be woken by every commit, even if it changes no object.
ANY_EVENT: Final = "**"
RECHECK_INTERVAL_S: Final = 30.0


class ChangeNotifier:
    """Wakes tasks that wait for an object to change. `on_commit` must receive every commit."""

    def __init__(self) -> None:
        self.has_ended = False
        self._waiting: dict[str, set[asyncio.Future[None]]] = {}

    def on_commit(self, commit: Commit) -> None:
        """Wake the waiters for objects that this commit changed."""
        refs = dict.fromkeys(ref for touched in commit.touched for _, ref in touched)
        self.wake(ANY_EVENT)
        if refs:
            self.wake(ANY)
        for ref in refs:
            self.wake(ref)

    def wake(self, ref: str) -> None:
        """Wake the waiters for one object."""
        for future in self._waiting.pop(ref, ()):
            if not future.done():
                future.set_result(None)

    def end(self) -> None:
        """Wake all waiters, because this master has stopped leading."""
        self.has_ended = True
        for ref in list(self._waiting):
            self.wake(ref)

    def next_change(self, ref: str) -> asyncio.Future[None]:
        """Return a future that completes at the object's next change, or when the term ends.

        `ref` may be ANY. The caller must check `has_ended` first, because a future that is created
        after the end of the term is not completed by it. The caller must cancel the future when it
        is no longer needed.
        """
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(ref, set()).add(future)
        future.add_done_callback(partial(self._remove_waiter, ref))
        return future

    def _remove_waiter(self, ref: str, future: asyncio.Future[None]) -> None:
        waiting = self._waiting.get(ref)
        if waiting is not None:
            waiting.discard(future)
            if not waiting:
                del self._waiting[ref]

    async def wait(self, ref: str, timeout_s: float) -> bool:
        """Wait for the object's next change or the end of the term; return False on timeout."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self.next_change(ref)
                return True
        return False


@contextlib.asynccontextmanager
async def while_running(
    ref: TaskRef, writer: Writer, changes: ChangeNotifier
) -> AsyncIterator[None]:
    """Interrupt the block with TimeoutError when task `ref`'s operation or this master's term ends.

    An operation can end early through `task.cancel`, for example.
    """

    async def watch(block: asyncio.Timeout) -> None:
        while ref in writer.pool.operations and not changes.has_ended:
            await changes.wait(ref, RECHECK_INTERVAL_S)
        block.reschedule(asyncio.get_running_loop().time())

    async with asyncio.timeout(None) as block:
        watching = asyncio.create_task(watch(block))
        try:
            yield
        finally:
            watching.cancel()
