"""Reads the pool's job queue, and reports the activity and the outcome of a job.

A job that is interrupted, because its process is stopped or the leader is unavailable, is not
reported as finished. It stays in the queue and starts again.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Event, Thread
from typing import Final

from shared.xenapi.jobs import WORKER_HEARTBEAT_INTERVAL_S, AnyJob, QueuedJob, decode_job
from vmpool.client.alerts import describe_error
from vmpool.client.errors import (
    ApiError,
    ClientError,
    Interrupted,
    Unreachable,
    is_leader_unavailable,
)
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.settings import Target

# The data of a busy worker between two heartbeats. A worker that only waits or polls moves less.
BUSY_BYTES_MIN: Final = 256 << 10


class ActivityMeter:
    """Detects that a worker process, with its descendants, reads or writes data."""

    def __init__(self, pid: int) -> None:
        self._pid, self._counted = pid, 0

    def was_busy(self) -> bool:
        """Return whether it has moved BUSY_BYTES_MIN since the previous call. The call blocks."""
        before, self._counted = self._counted, _moved_bytes(self._pid)
        return self._counted - before >= BUSY_BYTES_MIN


def _moved_bytes(pid: int) -> int:
    """Return the bytes that a process tree has read and written, including its ended processes."""
    total = 0
    with suppress(OSError):  # The process has exited.
        counters = Path(f"/proc/{pid}/io").read_text().split()
        total = int(counters[1]) + int(counters[3])
        for children in Path(f"/proc/{pid}/task").glob("*/children"):
            total += sum(_moved_bytes(int(child)) for child in children.read_text().split())
    return total


@contextmanager
def sending_heartbeats(target: Target, job_id: str) -> Iterator[None]:
    """Report a job as running during the block, as the dispatcher does for its workers."""
    has_ended, meter = Event(), ActivityMeter(os.getpid())

    def send() -> None:
        with (
            suppress(ClientError),
            open_client(target, response_timeout_s=WORKER_HEARTBEAT_INTERVAL_S) as client,
        ):
            client.call("task.get_jobs", [job_id], [job_id] if meter.was_busy() else [])

    def repeat() -> None:
        while not has_ended.wait(WORKER_HEARTBEAT_INTERVAL_S):
            send()

    send()
    Thread(target=repeat, daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()


def list_jobs(client: PoolClient) -> list[AnyJob]:
    """Return the running and waiting jobs of the pool's job queue."""
    return [decode_job(each) for each in client.call("task.get_jobs")]


def find_job(client: PoolClient, job_id: str) -> AnyJob | None:
    """Return the current state of a queued job, or None if it is no longer in the queue."""
    return next((each for each in list_jobs(client) if each.id == job_id), None)


def run_and_report[JobT: QueuedJob](
    target: Target, job: JobT, run: Callable[[Target, JobT], str | None]
) -> None:
    """Call `run(target, job)`, and end the job in the pool with its result or its error.

    `run` returns the job's result, or None if it has none. A `ClientError` that is reported is not
    re-raised.

    Raises:
        Interrupted: The job was interrupted. Nothing is reported.
        Unreachable: The leader is unavailable or has changed. Nothing is reported.
    """
    try:
        result = run(target, job)
    except Interrupted:
        raise
    except ClientError as error:
        if is_leader_unavailable(error):
            raise Unreachable(str(error)) from error
        error_info = error.description if isinstance(error, ApiError) else []
        with open_client(target) as client:
            client.call("task.end_job", job.id, describe_error(client, error), error_info)
    else:
        with open_client(target) as client:
            client.call("task.end_job", job.id, "", [], result or "")
