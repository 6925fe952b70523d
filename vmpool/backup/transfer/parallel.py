"""Transfers the disks of one VM concurrently, out of or into the pool.

A pool setting limits the concurrency, and all disks share one progress bar. A transfer is retried
if its host aborted it or went offline. If one disk fails, the other transfers stop at their next
progress update, and the first error is then raised.
"""

import time
from collections.abc import Callable, Sequence
from functools import partial
from threading import Lock, Thread
from typing import Final

from shared.settings.definitions import PARALLEL_DISKS
from vmpool.backup.transfer.rate_limit import RateLimit
from vmpool.backup.transfer.snapshots import BUSY, HOST_OFFLINE, POLL_INTERVAL_S
from vmpool.client.errors import ApiError
from vmpool.client.lookup import pool_setting
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import Progress, TransferCallback, transfer_progress

# A transfer stalled for too long, or its host went offline.
RETRYABLE_ERRORS: Final = ("VDI_IO_ERROR", HOST_OFFLINE)
ATTEMPTS_MAX: Final = 3
# The disk of a broken transfer stays busy until its host has noticed the end.
RELEASE_TIMEOUT_S: Final = 30.0
# Limits the wait after Ctrl-C for a transfer whose host sends no data.
STOP_TIMEOUT_S: Final = 20.0

# Returns the progress callback for one new transfer. The callback enforces the rate limit, and
# raises an exception when the transfer must stop.
MonitorFactory = Callable[[], TransferCallback]
# The size of a disk in bytes, and the function that transfers it. The function may be retried.
DiskJob = tuple[int, Callable[[MonitorFactory], None]]


def transfer_disks(
    client: PoolClient,
    progress: Progress,
    description: str,
    jobs: Sequence[DiskJob],
    *,
    rate_limit: RateLimit | None = None,
) -> None:
    """Run disk transfers concurrently, under one progress bar labelled `description`.

    Each job is a disk's size in bytes and the function that transfers it. A job that fails with one
    of RETRYABLE_ERRORS is attempted up to ATTEMPTS_MAX times. Any other failure stops all
    transfers. The pool setting PARALLEL_DISKS limits the concurrency, and `rate_limit`, if given,
    the total bandwidth.

    Raises:
        ClientError: The error of the first transfer that failed.
    """
    concurrency = min(len(jobs), pool_setting(client, PARALLEL_DISKS)) if len(jobs) > 1 else 1
    with transfer_progress(progress, description) as on_transfer:
        throttle = partial(rate_limit.wait, client) if rate_limit else lambda _sent: None
        _Transfers(jobs, on_transfer, throttle).run(concurrency)


class _Transfers:
    """A queue of disk transfers, which the calling thread and helper threads process."""

    def __init__(
        self,
        jobs: Sequence[DiskJob],
        on_transfer: TransferCallback,
        throttle: Callable[[int], None],
    ) -> None:
        self._jobs, self._on_moved, self._throttle = jobs, on_transfer, throttle
        self._waiting = iter(range(len(jobs)))
        self._errors: list[BaseException] = []
        self._fractions, self._transferred_bytes, self._lock = [0.0] * len(jobs), 0, Lock()

    def run(self, concurrency: int) -> None:
        """Run all transfers in `concurrency` threads, and raise the first error."""
        # Daemon threads end with the process. The next leader's machine then continues the job.
        helpers = [Thread(target=self._process_queue, daemon=True) for _ in range(concurrency - 1)]
        for helper in helpers:
            helper.start()
        self._process_queue()
        for helper in helpers:
            try:
                is_stopped = any(isinstance(x, KeyboardInterrupt) for x in self._errors[:1])
                helper.join(STOP_TIMEOUT_S if is_stopped else None)
            except KeyboardInterrupt as interrupt:
                self._errors.insert(0, interrupt)
                helper.join(STOP_TIMEOUT_S)
        if self._errors:
            raise self._errors[0]

    def _process_queue(self) -> None:
        try:
            for number in self._waiting:
                if not self._errors:
                    self._run_with_retries(number)
        except BaseException as error:  # noqa: BLE001 - `run` raises it
            self._errors.append(error)

    def _run_with_retries(self, number: int) -> None:
        _, transfer = self._jobs[number]
        retries_left, release_deadline = ATTEMPTS_MAX - 1, 0.0
        while True:
            try:
                transfer(partial(self._new_monitor, number))
                break
            except ApiError as api_error:
                if api_error.code == BUSY and time.monotonic() < release_deadline:
                    time.sleep(POLL_INTERVAL_S)
                elif retries_left and api_error.code in RETRYABLE_ERRORS:
                    retries_left -= 1
                    release_deadline = time.monotonic() + RELEASE_TIMEOUT_S
                else:
                    raise
        self._fractions[number] = 1.0

    def _new_monitor(self, number: int) -> TransferCallback:
        """Return the progress callback for one new transfer of the job with this index.

        The callback sleeps to enforce the rate limit, and raises KeyboardInterrupt once another
        transfer has failed.
        """
        before = 0

        def on_progress(transferred: int, size: int) -> None:
            nonlocal before
            if self._errors:
                raise KeyboardInterrupt  # This cancels the transfer's task.
            delta, before = transferred - before, transferred
            with self._lock:
                self._transferred_bytes += delta
                self._fractions[number] = transferred / size if size else 0.0
                self._on_moved(self._transferred_bytes, self._estimate_total_bytes())
            self._throttle(delta)

        return on_progress

    def _estimate_total_bytes(self) -> int:
        """Extrapolate the total number of bytes to transfer, or return 0 if it is unknown.

        The estimate assumes that each disk has data to send in proportion to its size.
        """
        sizes = [size for size, _ in self._jobs]
        done = sum(size * share for size, share in zip(sizes, self._fractions, strict=True))
        return round(self._transferred_bytes * sum(sizes) / done) if done else 0
