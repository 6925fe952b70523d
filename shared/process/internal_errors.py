"""Isolates an unexpected exception to the host, VM, command, listener or job that it affects.

Code that serves many objects handles each of them inside `InternalErrorHandler.isolate`, and runs
long-lived jobs with `run_with_restarts`. A failure is logged and passed to a callback that notifies
administrators, both with a rate limit. Exiting would not help, because the restarted process would
hit the same error.

Do not use this around code that keeps shared state consistent. If such code fails, the process must
exit.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Final

import structlog

log = structlog.get_logger(__name__)

RESTART_DELAY_S: Final = 10.0
REPORT_INTERVAL_S: Final = 600.0
# The number of different subjects that are reported within that interval.
REPORTS_MAX: Final = 50
# The owner of a task sets this event when it cancels the task. Child tasks inherit the event.
# Task.cancelling() is no substitute: before Python 3.13, a failed TaskGroup can leave it nonzero.
STOPPING: Final = ContextVar[asyncio.Event | None]("stopping", default=None)


@asynccontextmanager
async def restarting_task_group() -> AsyncIterator[asyncio.TaskGroup]:
    """Open a task group in which `run_with_restarts` restarts nothing once the block has exited."""
    async with asyncio.TaskGroup() as group:
        token = STOPPING.set(stopping := asyncio.Event())
        try:
            yield group
        finally:
            stopping.set()
            STOPPING.reset(token)


def _ignore(_subject: str, _error: Exception) -> None:
    pass


def function_name(function: Callable[[], object]) -> str:
    """Return the qualified name of a function, looking through `functools.partial`."""
    target = function.func if isinstance(function, partial) else function
    return getattr(target, "__qualname__", repr(target))


class InternalErrorHandler:
    """Logs and reports unexpected exceptions, so that the process can keep running.

    Args:
        notify: Called with the subject and the exception of each error that is reported.
        fatal: Exception types that are always re-raised, even from inside an ExceptionGroup.
        expected: Exception types that `isolate` lets through, because an outer caller handles them.
    """

    def __init__(
        self,
        notify: Callable[[str, Exception], None] = _ignore,
        *,
        fatal: tuple[type[Exception], ...] = (),
        expected: tuple[type[Exception], ...] = (),
    ) -> None:
        self._notify = notify
        self._fatal = fatal
        self._expected = expected
        self._reported_at: dict[str, float] = {}

    @contextmanager
    def isolate(self, subject: str) -> Iterator[None]:
        """Run a block, and report instead of raise any exception that is not expected or fatal.

        `subject` is a noun phrase for the work in the block, such as "the lease of host1".
        """
        try:
            yield
        except self._expected:
            raise
        except Exception as error:  # noqa: BLE001 - that is the purpose
            self.report(subject, error)

    def report(self, subject: str, error: Exception) -> None:
        """Log an error and call the notification callback, or raise the error if it is fatal.

        The error is dropped if its subject was reported within `REPORT_INTERVAL_S`, or if
        `REPORTS_MAX` subjects were.

        For an ExceptionGroup, the callback receives only the first exception in it.
        """
        if isinstance(error, self._fatal) or (
            isinstance(error, ExceptionGroup) and error.subgroup(self._fatal) is not None
        ):
            raise error
        now = asyncio.get_running_loop().time()
        self._reported_at = {
            name: at for name, at in self._reported_at.items() if now - at < REPORT_INTERVAL_S
        }
        if subject in self._reported_at or len(self._reported_at) >= REPORTS_MAX:
            return
        self._reported_at[subject] = now
        log.error("internal_error", about=subject, exc_info=error)
        # The text of a task group's error does not name the cause. The log has the whole group.
        while isinstance(error, ExceptionGroup):
            error = error.exceptions[0]
        self._notify(subject, error)

    async def supervise(self, functions: Mapping[str, Callable[[], Awaitable[None]]]) -> None:
        """Run each function with restarts, under its subject, until this call is cancelled.

        Use this for a task that is cancelled while its task group continues. A plain
        `run_with_restarts` would then restart a function whose cleanup fails.
        """
        async with restarting_task_group() as group:
            for subject, function in functions.items():
                group.create_task(self.run_with_restarts(subject, function), name=subject)
            await asyncio.Event().wait()

    async def run_with_restarts(
        self, subject: str, function: Callable[[], Awaitable[None]]
    ) -> None:
        """Run `function` until it returns, restarting it after each exception.

        Each exception is reported under `subject`, and the restart follows after `RESTART_DELAY_S`.
        Fatal exceptions are raised instead. There is no restart once `STOPPING` is set.
        """
        while True:
            try:
                return await function()
            except Exception as error:  # noqa: BLE001 - that is the purpose
                self.report(subject, error)
            if (stopping := STOPPING.get()) and stopping.is_set():
                raise asyncio.CancelledError  # An error in the cleanup has replaced this one.
            await asyncio.sleep(RESTART_DELAY_S)
