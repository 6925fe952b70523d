"""Simulated processes on one event loop, which can be paused, resumed and killed.

A context variable identifies the process of each callback, so tasks and timers belong to the
process that created them. A killed process runs no more code, not even `finally` blocks. A paused
process runs its overdue callbacks when it resumes.

Callbacks without a process belong to the environment, which consists of links, disks, watchdogs and
clients. Sets of tasks and futures iterate in a reproducible order.
"""

import asyncio
import itertools
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import Context
from typing import Any, Final, TypeVar, cast

from anyio._backends import _asyncio as anyio_backend

from vmpool.simulator.world.virtual_time import OWNER, Event, Owner, VirtualTimeLoop

T = TypeVar("T")

TEARDOWN_TIMEOUT_S = 3_600.0


class Process:
    """A simulated process, which owns all tasks and callbacks that are created in it."""

    def __init__(self, loop: SimulationLoop, name: str) -> None:
        self.name = name
        self.is_stopped = False
        self.is_dead = False
        self.is_held = False
        self.on_death: list[Callable[[], None]] = []
        self.held: list[Event] = []
        self.dead_tasks: list[asyncio.Task[Any]] = []
        self._loop = loop
        self._context = Context()
        self._context.run(OWNER.set, self)
        # The context for incoming messages. One is enough, because they are handled sequentially.
        self.arrivals = self._context.copy()
        loop.processes.append(self)

    def spawn(self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task in this process. It is cancelled at once if the simulation is over."""
        task = self._loop.create_task(coroutine, context=self._context.copy())
        if self._loop.is_over:  # The timer of a fault can still restart a service.
            task.cancel()
        return task

    def context(self) -> Context:
        """Return a new context whose callbacks belong to this process."""
        return self._context.copy()

    def call(self, callback: Callable[[], object]) -> None:
        """Schedule `callback` in this process. It waits while the process is paused."""
        self._loop.call_soon(callback, context=self._context.copy())

    def pause(self) -> None:
        """Pause the process, as SIGSTOP does."""
        self.is_stopped = self.is_held = True

    def resume(self) -> None:
        """Resume the process, as SIGCONT does. Its overdue callbacks then run in order.

        A killed process stays dead.
        """
        self.is_stopped = False
        if not self.is_dead:
            self.is_held = False
            self.release()

    def kill(self) -> None:
        """Kill the process, as SIGKILL does, and call the `on_death` callbacks.

        Its tasks are never run again, not even their `finally` blocks. A second call does nothing.
        """
        if self.is_dead:
            return
        self.is_dead = self.is_held = True
        # Retain the tasks, because the garbage collector would run their `finally` blocks.
        self.dead_tasks = self._loop.tasks_of(self)
        for notify in self.on_death:
            notify()

    def release(self) -> None:
        """Reschedule the callbacks that were held while the process was paused or dead."""
        held, self.held = self.held, []
        for event in held:
            self._loop.run_soon(event)


class _SerialTask(asyncio.Task[Any]):
    """A task that hashes by a serial number, so that sets of tasks have a reproducible order."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.serial: int = next(kwargs["loop"].serials)  # before the base class hashes the task
        context: Context | None = kwargs.get("context")
        self.process: Owner | None = OWNER.get() if context is None else context.get(OWNER)
        super().__init__(*args, **kwargs)

    def __hash__(self) -> int:
        return self.serial


class _SerialFuture(asyncio.Future[Any]):
    """A future that hashes by a serial number, like `_SerialTask`."""

    __slots__ = ("serial",)

    def __hash__(self) -> int:
        # Assigned lazily, as most futures are never hashed.
        try:
            return self.serial
        except AttributeError:
            self.serial: int = next(cast("SimulationLoop", self.get_loop()).serials)
            return self.serial


class SimulationLoop(VirtualTimeLoop):
    """A virtual-time event loop with simulated processes."""

    def __init__(self) -> None:
        self.processes: list[Process] = []
        # Start at 0 in every simulation, because the order of a set depends on the hash values.
        self.serials = itertools.count()
        self.is_over = False
        super().__init__()

    def create_future(self) -> asyncio.Future[Any]:
        return _SerialFuture(loop=self)

    def create_task(  # type: ignore[override]
        self, coro: Coroutine[Any, Any, T], *, name: object = None, context: Context | None = None
    ) -> asyncio.Task[T]:
        return _SerialTask(coro, loop=self, name=name, context=context)

    def tasks_of(self, process: Process) -> list[asyncio.Task[Any]]:
        """Return the unfinished tasks of a process."""
        return [
            task
            for task in asyncio.all_tasks(self)
            if isinstance(task, _SerialTask) and task.process is process
        ]

    def end(self) -> None:
        """Cancel all tasks, and let even dead processes run so that their tasks can finish."""
        self.is_over = True
        for task in sorted(asyncio.all_tasks(self), key=hash):
            task.cancel()
        for process in self.processes:
            process.is_held = False
            process.release()


# The context of the environment. Callbacks that are scheduled in it survive the caller's process.
WORLD: Final = Context()


class _OrderedSet(dict[Any, None]):
    """A set that iterates in insertion order, with only the operations that anyio needs."""

    def add(self, item: Any) -> None:
        self[item] = None

    def discard(self, item: Any) -> None:
        self.pop(item, None)

    def remove(self, item: Any) -> None:
        del self[item]


@contextmanager
def ordered_cancel_scopes() -> Iterator[None]:
    """Make anyio cancel child scopes in the order of entry, instead of by memory address."""
    scope = anyio_backend.CancelScope
    original = scope.__init__

    def init(self: Any, *args: Any, **kwargs: Any) -> None:
        original(self, *args, **kwargs)
        self._child_scopes = _OrderedSet()

    scope.__init__ = init  # type: ignore[method-assign]
    try:
        yield
    finally:
        scope.__init__ = original  # type: ignore[method-assign]


def run_world[T](main: Callable[[SimulationLoop], Coroutine[Any, Any, T]]) -> T:
    """Run `main(loop)` on a new simulation loop, and cancel all remaining tasks afterwards."""
    loop = SimulationLoop()
    try:
        with ordered_cancel_scopes():
            try:
                return loop.run_until_complete(main(loop))
            finally:
                end_world(loop)
    finally:
        loop.close()


def end_world(loop: SimulationLoop) -> None:
    """Cancel all tasks of a simulation, and run the loop until they have finished.

    The tasks' exceptions are discarded.

    Raises:
        TimeoutError: a task has not finished after TEARDOWN_TIMEOUT_S virtual seconds.
    """
    loop.end()
    loop.run_until_complete(_wait_for_all_tasks())
    loop.run_until_complete(loop.shutdown_asyncgens())


async def _wait_for_all_tasks() -> None:
    me = asyncio.current_task()
    while left := [task for task in asyncio.all_tasks() if task is not me]:
        async with asyncio.timeout(TEARDOWN_TIMEOUT_S):
            await asyncio.wait(left)
        for task in left:
            if not task.cancelled():
                task.exception()
