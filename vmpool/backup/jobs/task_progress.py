"""Combines the progress of a job's steps, and reports it as a XenAPI task's progress."""

import time
from collections.abc import Callable
from typing import Final

from vmpool.client.api import api
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import BackgroundProgress

# Limits the rate of progress reports, because each one is appended to the event log.
REPORT_INTERVAL_S: Final = 3.0


class StepProgress(BackgroundProgress):
    """Reports the overall progress (0 to 0.99) of `steps` equal steps, and their total bytes."""

    def __init__(self, on_progress: Callable[[float, int], None], steps: int) -> None:
        self._on_progress, self._steps = on_progress, steps
        self._finished_steps, self._current_step = -1, ""
        self._earlier_bytes = self._step_bytes = 0

    def advance(self, step: str, fraction: float, done_bytes: int = 0) -> None:
        """Report the overall progress. A new `step` means that the previous step is complete."""
        if step != self._current_step:
            self._current_step, self._finished_steps = step, self._finished_steps + 1
            self._earlier_bytes += self._step_bytes
        self._step_bytes = done_bytes
        overall = min(0.99, (self._finished_steps + fraction) / self._steps)
        self._on_progress(overall, self._earlier_bytes + done_bytes)


class TaskProgress(StepProgress):
    """Sets the progress and the rate of a XenAPI task, at most once in REPORT_INTERVAL_S."""

    def __init__(self, client: PoolClient, task: str, steps: int = 1) -> None:
        super().__init__(self._report, steps)
        self._client, self._task, self._reported_at = client, task, 0.0

    def _report(self, fraction: float, done_bytes: int) -> None:
        if time.monotonic() - self._reported_at >= REPORT_INTERVAL_S:
            self._reported_at = time.monotonic()
            api(self._client).task.set_progress(self._task, fraction, done_bytes)
