"""The threads that perform the watchdog's I/O, so that its main thread never waits for any.

All threads are created at start-up, because that may be impossible later.
"""

import os
import threading
from collections import deque
from collections.abc import Callable

LOG_LINES_MAX = 1_000


class Worker:
    """Runs one job in the background whenever it is woken. Pending requests are merged.

    An OSError of the job is logged, unless it repeats the previous one. With several `threads`, the
    job can run again while earlier runs are blocked.
    """

    def __init__(
        self, job: Callable[[], None], log: Callable[[str], None], *, threads: int = 1
    ) -> None:
        self._job, self._log = job, log
        lock = threading.Lock()
        self._woken, self._finished = threading.Condition(lock), threading.Condition(lock)
        self._is_requested, self._running = False, 0
        self._last_error = ""
        for _ in range(threads):
            threading.Thread(target=self._run, daemon=True).start()

    def wake(self) -> None:
        """Request a run of the job, without waiting for it."""
        with self._woken:
            self._is_requested = True
            self._woken.notify()

    def is_idle(self, *, wait_s: float = 0.0) -> bool:
        """Return whether all requested runs have ended, after waiting up to `wait_s` for that."""
        with self._finished:
            return self._finished.wait_for(
                lambda: not self._is_requested and not self._running, wait_s
            )

    def _run(self) -> None:
        while True:
            with self._woken:
                self._woken.wait_for(lambda: self._is_requested)
                self._is_requested = False
                self._running += 1
            try:
                self._job()
            except (OSError, MemoryError) as error:
                if str(error) != self._last_error:
                    self._log(f"{self._job.__name__.strip('_')} failed: {error}")
                self._last_error = str(error)
            else:
                self._last_error = ""
            with self._finished:
                self._running -= 1
                self._finished.notify_all()


class Log:
    """Writes to standard error, the agent's service log. Lines are dropped if that stalls or fails."""

    def __init__(self) -> None:
        self._lines: deque[str] = deque(maxlen=LOG_LINES_MAX)
        self.worker = Worker(self._write_lines, lambda _error: None)

    def __call__(self, text: str) -> None:
        """Queue a line, without waiting."""
        self._lines.append(text)
        self.worker.wake()

    def _write_lines(self) -> None:
        while self._lines:
            os.write(2, f"watchdog: {self._lines.popleft()}\n".encode(errors="replace"))
