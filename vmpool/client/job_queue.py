"""Reads the pool's job queue, and reports the outcome of a job.

A job that is interrupted, because its process is stopped or the leader is unavailable, is not
reported as finished. It stays in the queue and starts again.
"""

from collections.abc import Callable
from typing import TypeVar

from shared.xenapi.jobs import AnyJob, QueuedJob, decode_job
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

JobT = TypeVar("JobT", bound=QueuedJob)


def list_jobs(client: PoolClient) -> list[AnyJob]:
    """Return the running and waiting jobs of the pool's job queue."""
    return [decode_job(each) for each in client.call("task.get_jobs")]


def find_job(client: PoolClient, job_id: str) -> AnyJob | None:
    """Return the current state of a queued job, or None if it is no longer in the queue."""
    return next((each for each in list_jobs(client) if each.id == job_id), None)


def run_and_report(target: Target, job: JobT, run: Callable[[Target, JobT], str | None]) -> None:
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
