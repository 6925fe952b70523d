"""An asyncio event loop with virtual time, which jumps to the next timer when it is idle.

Code on this loop must not use threads or sockets, and must read the time from the loop
(`anyio.current_time()`). If no timer is pending, the loop raises `StuckError` instead of hanging.
Callbacks that are due at the same time run in the order in which they were scheduled.

The loop makes no system calls and keeps callbacks cheap, because simulations spend most of their
time here.
"""

import asyncio
import contextvars
import itertools
import selectors
import socket
from collections import deque
from collections.abc import Callable, Coroutine, Mapping
from functools import wraps
from heapq import heappop, heappush
from inspect import signature
from typing import Any, NoReturn, Protocol

import msgspec

RUN_TIMEOUT_S = 7 * 86_400.0
# Not 0, which some code uses for "never".
STARTS_AT_S = 1_000.0


class StuckError(RuntimeError):
    """A deadlock: no callback is ready, and no timer is pending."""


class Owner(Protocol):
    """The owner of callbacks. While `is_held`, they are queued in `held` instead of run."""

    @property
    def is_held(self) -> bool: ...
    @property
    def held(self) -> list[Event]: ...


# The owner of the callbacks that are scheduled in a context.
OWNER: contextvars.ContextVar[Owner | None] = contextvars.ContextVar("owner", default=None)


class Event(msgspec.Struct, eq=False):
    """A scheduled callback, which replaces asyncio's `Handle`.

    It is a msgspec Struct, because those are fast to create.
    """

    callback: Callable[..., object]
    args: tuple[Any, ...]
    context: contextvars.Context
    owner: Owner | None
    is_cancelled: bool = False

    def cancel(self) -> None:
        self.is_cancelled = True
        self.callback, self.args = bool, ()  # Releases the callback and its arguments now.

    def cancelled(self) -> bool:
        return self.is_cancelled


class _NoSelector(selectors.BaseSelector):
    """A selector that registers descriptors but never waits for them."""

    def __init__(self) -> None:
        self._keys: dict[int, selectors.SelectorKey] = {}

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        number = fileobj if isinstance(fileobj, int) else fileobj.fileno()
        self._keys[number] = selectors.SelectorKey(fileobj, number, events, data)
        return self._keys[number]

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        return self._keys.pop(fileobj if isinstance(fileobj, int) else fileobj.fileno())

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        raise AssertionError("a loop with virtual time never waits")

    def get_map(self) -> Mapping[Any, selectors.SelectorKey]:
        return self._keys


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """An event loop on virtual time.

    Attributes:
        runner: If it is set, it runs each callback that has an owner. Benchmarks use it to measure
            CPU time.
    """

    def __init__(self) -> None:
        self.runner: Callable[[Event], None] | None = None
        self._now_s = STARTS_AT_S
        self._soon: deque[Event] = deque()
        self._timers: list[tuple[float, int, Event]] = []
        self._timer_serials = itertools.count()
        super().__init__(_NoSelector())

    async def getaddrinfo(self, host: Any, *_args: Any, **_kwargs: Any) -> NoReturn:
        """Raise `socket.gaierror`, because a simulation must not query real name servers."""
        raise socket.gaierror(f"{host} cannot be resolved in a simulation")

    # Called for every future and task, so it is a fast built-in that returns False.
    get_debug = bool

    def time(self) -> float:
        """Return the virtual time in seconds."""
        return self._now_s

    def call_soon(  # type: ignore[override]
        self,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> Event:
        """Schedule a callback after those that are already due."""
        if context is None:
            context = contextvars.copy_context()
        event = Event(callback, args, context, context.get(OWNER))
        self._soon.append(event)
        return event

    # There are no threads.
    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def call_at(  # type: ignore[override]
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> Event:
        """Schedule a callback at a virtual time."""
        if when <= self._now_s:
            return self.call_soon(callback, *args, context=context)
        if context is None:
            context = contextvars.copy_context()
        event = Event(callback, args, context, context.get(OWNER))
        heappush(self._timers, (when, next(self._timer_serials), event))
        return event

    def call_later(  # type: ignore[override]
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> Event:
        """Schedule a callback after a delay."""
        if delay <= 0:
            return self.call_soon(callback, *args, context=context)
        if context is None:
            context = contextvars.copy_context()
        event = Event(callback, args, context, context.get(OWNER))
        heappush(self._timers, (self._now_s + delay, next(self._timer_serials), event))
        return event

    def run_soon(self, event: Event) -> None:
        """Reschedule a callback that was held."""
        self._soon.append(event)

    def _run_once(self) -> None:
        """Run callbacks until the loop is stopped, without asyncio's work between iterations."""
        self._run_due_callbacks()
        while not self._stopping:  # type: ignore[attr-defined]
            self._run_due_callbacks()

    def _run_due_callbacks(self) -> None:
        """Run the due callbacks. If there are none, first advance to the next timer.

        The callbacks of a paused or killed process are moved to its `held` list instead. A
        callback's exception goes to the loop's exception handler.

        Raises:
            StuckError: no callback is ready, and no timer is pending.
        """
        soon = self._soon
        if not soon:
            self._advance_to_next_timer()
        while soon:
            event = soon.popleft()
            if event.is_cancelled:
                continue
            owner = event.owner
            if owner is not None and owner.is_held:
                owner.held.append(event)
                continue
            try:
                if self.runner is None or owner is None:
                    event.context.run(event.callback, *event.args)
                else:
                    self.runner(event)
            except SystemExit, KeyboardInterrupt:
                raise
            except BaseException as error:  # noqa: BLE001 - as every loop does
                self.call_exception_handler(
                    {"message": f"Exception in callback {event.callback}", "exception": error}
                )
            if self._stopping:  # type: ignore[attr-defined]
                return

    def _advance_to_next_timer(self) -> None:
        timers = self._timers
        while timers and timers[0][2].is_cancelled:
            heappop(timers)
        if not timers:
            raise StuckError("deadlock: no callback is ready, and no timer is pending")
        now_s = self._now_s = max(self._now_s, timers[0][0])
        while timers and timers[0][0] <= now_s:
            self._soon.append(heappop(timers)[2])


def run_virtual[T](main: Coroutine[Any, Any, T], *, limit_s: float = RUN_TIMEOUT_S) -> T:
    """Run `main` on a new virtual-time event loop, and return its result.

    Raises:
        StuckError: all tasks wait for each other.
        TimeoutError: `main` has not finished after `limit_s` virtual seconds.
    """

    async def run_with_timeout() -> T:
        async with asyncio.timeout(limit_s):
            return await main

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        return runner.run(run_with_timeout())


def virtual[**P](test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    """Decorate an async test so that it runs synchronously on virtual time."""

    @wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        run_virtual(test(*args, **kwargs))

    # Otherwise pytest would treat the test as a coroutine function.
    del run.__wrapped__
    vars(run)["__signature__"] = signature(test)
    return run
