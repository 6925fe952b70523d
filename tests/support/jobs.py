"""Helpers for the job queue, both in a unit test's `Example` and in a running pool."""

from typing import Any

from pool_master.core.jobs.job_queue import current_jobs
from shared.protocol.codec import datetime_from_us
from shared.xenapi.jobs import QueuedJob, decode_job, encode_job
from tests.support.spec import Example


def queued_jobs[Kind: QueuedJob](example: Example, kind: type[Kind]) -> list[Kind]:
    """Return the queued jobs of one kind, encoded and decoded as for a client."""
    queue = current_jobs(example.pool, datetime_from_us(example.now_us))
    return [job for each in queue if isinstance(job := decode_job(encode_job(each)), kind)]


def end_first_job(
    example: Example, kind: type[QueuedJob], problem: str = "", *error_info: str
) -> Example:
    """End the first queued job of this kind, as failed if `problem` is given."""
    first = queued_jobs(example, kind)[0]
    return example.when_called("task.end_job", first.id, problem, [*error_info]).then_apply()


def jobs_of(xenapi: Any, kind: str) -> list[dict[str, str]]:
    """Return the queued jobs of one kind in a running pool."""
    return [job for job in xenapi.task.get_jobs() if job["kind"] == kind]


def fail_jobs(xenapi: Any, kind: str, problem: str) -> None:
    """Report all queued jobs of one kind as failed, as the leader's machine service would."""
    for job in jobs_of(xenapi, kind):
        xenapi.task.end_job(job["id"], problem)
