"""Divides long computations into slices, between which the event loop runs its other tasks.

A slice is a number of items and not a duration, so a simulation takes the same steps on every
machine. Choose a size that takes about 5 ms: several computations may each run one slice before a
lease renewal gets its turn.

The pool can change between two slices. `Pool.view` provides a state that does not.
"""

import asyncio
from collections.abc import AsyncIterator, Generator, Iterable
from itertools import islice
from typing import TypeVar
from weakref import WeakValueDictionary

T = TypeVar("T")


def in_slices[T](items: Iterable[T], size: int) -> AsyncIterator[list[T]]:
    """Return the items in lists of at most `size`, and yield to the event loop after each full one.

    Items are taken on demand, so the work of a generator is sliced too. Fewer than `size` items
    are handled without yielding. `items` must not be a live iterator over a dict that can change.
    """
    return _Slices(items, size)


async def run_in_slices(steps: Iterable[object], size: int) -> None:
    """Run a generator to its end, and yield to the event loop after every `size` of its items.

    A generator whose steps differ in cost can yield several items for an expensive step.
    """
    async for _ in in_slices(steps, size):
        pass


class Pacer:
    """Lets any number of tasks take turns, so that the loop runs only `turns` per iteration."""

    def __init__(self, turns: int = 1, parent: Pacer | None = None) -> None:
        self._turn, self._parent = asyncio.Semaphore(turns), parent
        self._shares = WeakValueDictionary[str, Pacer]()

    def share_of(self, owner: str) -> Pacer:
        """Return the pacer for one owner's tasks, which queue for a turn one at a time.

        Owners thus alternate, however many tasks each of them has.
        """
        return self._shares.get(owner) or self._shares.setdefault(owner, Pacer(parent=self))

    async def wait(self) -> None:
        """Wait for a turn. Return immediately if one is left in this iteration."""
        if self._parent is not None:
            async with self._turn:
                await self._parent.wait()
            return
        await self._turn.acquire()
        asyncio.get_running_loop().call_soon(self._turn.release)

    async def run(self, steps: Generator[None, None, T]) -> T:
        """Run a generator, wait for a turn wherever it yields, and return its result."""
        while True:
            try:
                next(steps)
            except StopIteration as end:
                result: T = end.value
                return result
            await self.wait()


class _Slices(AsyncIterator[list[T]]):
    """Not an asynchronous generator, because the event loop would have to finalize an unfinished one."""

    def __init__(self, items: Iterable[T], size: int) -> None:
        self._items, self._size, self._is_pause_due = iter(items), size, False

    async def __anext__(self) -> list[T]:
        if self._is_pause_due:
            await asyncio.sleep(0)
        batch = list(islice(self._items, self._size))
        if not batch:
            raise StopAsyncIteration
        self._is_pause_due = len(batch) == self._size
        return batch
