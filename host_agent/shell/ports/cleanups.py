"""Tracks the steps that must succeed although no task waits for them.

Problem: a cleanup cannot fail its command, which has already succeeded or has an error of its own.
If the failure is only logged, the host differs from the event log and no operator notices.

Mechanism: a cleanup is open from its first attempt until one succeeds. If it stays open for
OVERDUE_AFTER_S, because it fails or hangs, the pool raises an alert. Another alert reports its end.

Safety: `retry` runs a step concurrently with later commands, so it is only for steps that read the
current state first. Other steps use `give_up`. Open cleanups are stored in memory, so their owners
must find unfinished work again after a restart of the agent.

See docs/design/api.md#cleanups.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

import anyio
import structlog
from msgspec import to_builtins

from host_agent.shell.ports.notifier import Notifier
from shared.process.backoff import Backoff
from shared.process.cache import store_newest
from shared.protocol.cleanups import PROBLEM_LENGTH_MAX, Cleanup, CleanupChanged, CleanupKind
from shared.xenapi.errors import XenApiError

OVERDUE_AFTER_S: Final = 60.0
RETRY_DELAY_S_MIN: Final = 1.0
RETRY_DELAY_S_MAX: Final = 10.0
# A new agent attempts these steps without knowing whether the previous one has reported them as
# overdue, so it reports their first success.
_ROUTINE_KINDS: Final = (
    CleanupKind.MIGRATION_FIREWALL,
    CleanupKind.RELEASE_VOLUMES,
    CleanupKind.SAVE_VTPM,
)
SUCCEEDED_MAX: Final = 10_000

Step = Callable[[], Awaitable[object]]

log = structlog.get_logger(__name__)


@dataclass(slots=True)
class _OpenCleanup:
    overdue_at: float
    error: str = "the step has not finished"
    is_reported: bool = False


class Cleanups:
    """The open cleanups of one host: at most one for each kind and VM or SR."""

    def __init__(self) -> None:
        self._open: dict[Cleanup, _OpenCleanup] = {}
        self._steps: dict[Cleanup, Step] = {}
        self._unreported: dict[Cleanup, CleanupChanged] = {}
        self._succeeded: dict[Cleanup, None] = {}
        self._changed = Notifier()

    @contextmanager
    def attempt(self, cleanup: Cleanup) -> Iterator[None]:
        """Run a block as one attempt. An OSError or XenApiError only leaves the cleanup open."""
        self._begin(cleanup)
        try:
            yield
        except (OSError, XenApiError) as error:
            state, problem = self._begin(cleanup), str(error)[:PROBLEM_LENGTH_MAX]
            if problem != state.error:
                log.warning("cleanup.failed", why=problem, **to_builtins(cleanup))
            state.error = problem
        else:
            ended = self._open.pop(cleanup, None)
            is_first = cleanup.kind in _ROUTINE_KINDS and cleanup not in self._succeeded
            if is_first:
                store_newest(self._succeeded, cleanup, None, size_max=SUCCEEDED_MAX)
            if is_first or (ended and ended.is_reported):
                self._queue_end(cleanup)

    def retry(self, cleanup: Cleanup, step: Step) -> None:
        """Attempt `step` in the background until it succeeds. It replaces an earlier step."""
        self._steps[cleanup] = step
        self._changed.notify()

    def step_of(self, cleanup: Cleanup) -> Step | None:
        """Return the step that is being retried, if there is one."""
        return self._steps.get(cleanup)

    def give_up(self, cleanup: Cleanup, error: Exception | str) -> None:
        """Report a failed step immediately, because repeating it could undo a later command."""
        problem = str(error)[:PROBLEM_LENGTH_MAX]
        log.warning("cleanup.failed", why=problem, **to_builtins(cleanup))
        self._unreported[cleanup] = CleanupChanged(cleanup=cleanup, is_overdue=True, error=problem)
        self._changed.notify()

    async def run(self, report: Callable[[CleanupChanged], Awaitable[object]]) -> None:
        """Run the retries, and report overdue cleanups and their ends, until cancelled."""
        running: set[Cleanup] = set()
        async with anyio.create_task_group() as tasks:
            while True:
                for cleanup in self._steps:
                    if cleanup not in running:
                        running.add(cleanup)
                        tasks.start_soon(self._repeat, cleanup, running)
                if changed := self._take_report():
                    await report(changed)
                    continue
                now = anyio.current_time()
                delays_s = (x.overdue_at - now for x in self._open.values() if not x.is_reported)
                await self._changed.wait(timeout_s=min(delays_s, default=None))

    async def _repeat(self, cleanup: Cleanup, running: set[Cleanup]) -> None:
        backoff = Backoff(initial_s=RETRY_DELAY_S_MIN, max_s=RETRY_DELAY_S_MAX)
        while True:
            step = self._steps[cleanup]
            with self.attempt(cleanup):
                await step()
                if self._steps[cleanup] is step:
                    break
            await anyio.sleep(backoff.next_delay_s())
        del self._steps[cleanup]
        running.remove(cleanup)
        # An earlier agent or another host may have reported this cleanup as overdue.
        self._queue_end(cleanup)

    def _begin(self, cleanup: Cleanup) -> _OpenCleanup:
        if cleanup not in self._open:
            self._open[cleanup] = _OpenCleanup(anyio.current_time() + OVERDUE_AFTER_S)
            self._changed.notify()
        return self._open[cleanup]

    def _queue_end(self, cleanup: Cleanup) -> None:
        self._unreported[cleanup] = CleanupChanged(cleanup=cleanup, is_overdue=False)
        self._changed.notify()

    def _take_report(self) -> CleanupChanged | None:
        if self._unreported:
            return self._unreported.pop(next(iter(self._unreported)))
        for cleanup, state in self._open.items():
            if not state.is_reported and state.overdue_at <= anyio.current_time():
                state.is_reported = True
                return CleanupChanged(cleanup=cleanup, is_overdue=True, error=state.error)
        return None
