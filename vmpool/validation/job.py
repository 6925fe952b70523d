"""Runs a validation as a queued job: cleans up, runs the checks, and cleans up again.

An interrupted worker does not clean up, because it may have lost its master or be about to be
killed. The job stays in the queue, and its next worker begins with the cleanup. After a
cancellation or too many attempts, that worker does nothing else.

See docs/design/installation.md#validation.
"""

from contextlib import AbstractContextManager, nullcontext
from typing import Final

import msgspec
from msgspec.structs import replace

from shared.backup.managed_state import OwningJob
from shared.xenapi.enums import JobPurpose
from shared.xenapi.errors import TaskCancelled
from shared.xenapi.jobs import JobStatus, ValidationJob
from shared.xenapi.validation import Area, CheckResult, Outcome, Selection, bound_report
from vmpool.client.errors import ApiError, OperationError
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.progress import BackgroundProgress, Meter
from vmpool.client.settings import Target
from vmpool.validation.cleanup import remove_validation_objects
from vmpool.validation.run import validate
from vmpool.validation.runner import printable

ATTEMPTS_MAX: Final = 3
# The task's progress when the last check has ended.
CHECKS_PROGRESS: Final = 0.95
CLEANUP_STEP: Final = "Removing temporary VMs and disks"
CLEANUP_REMEDY: Final = (
    "Bring its host or SR back into service. The pool then removes the object automatically."
)


def run_validation_job(target: Target, job: ValidationJob) -> str | None:
    """Run a validation and return its report as JSON, or only clean up if the job has no task.

    An object that cannot be removed now becomes a failed row of the report.

    Raises:
        ClientError: The validation was cancelled or interrupted too often, or the leader was lost.
    """
    with open_client(target) as client:
        if not job.task:
            remove_validation_objects(client)
            return None
        client.call("pool.begin_validation", job.task)
        client.call("pool.report_validation", job.task, 0.0, CLEANUP_STEP)
        remove_validation_objects(client)
        if job.status is JobStatus.CANCELLING:
            raise ApiError(TaskCancelled(job.task).description)
        if job.attempts >= ATTEMPTS_MAX:
            raise OperationError(
                f"it was interrupted {job.attempts} times, by a change of leader or a crash of its "
                "worker; see the log of vmpool-machine"
            )
        owner = OwningJob(JobPurpose.VALIDATION, job.id)
        report = validate(target, _TaskProgress(client, job.task), _selection(job), owner)
        client.call("pool.report_validation", job.task, CHECKS_PROGRESS, CLEANUP_STEP)
        rows = tuple(
            CheckResult(
                area=Area.CLEANUP,
                subject=printable(name),
                check="removal",
                outcome=Outcome.FAILED,
                reason=printable(reason),
                remedy=CLEANUP_REMEDY,
            )
            for name, reason in remove_validation_objects(client)
        )
    return msgspec.json.encode(bound_report(replace(report, checks=report.checks + rows))).decode()


def _selection(job: ValidationJob) -> Selection:
    hosts, srs, networks = (
        tuple(filter(None, refs.split(","))) for refs in (job.hosts, job.srs, job.networks)
    )
    return Selection(hosts=hosts, srs=srs, networks=networks)


class _TaskProgress(BackgroundProgress):
    """Records the engine's progress in the validation's task.

    The call fails once the pool has ended the validation, which stops the engine.
    """

    def __init__(self, client: PoolClient, task: str) -> None:
        self._client, self._task = client, task

    def track_task(self, description: str) -> AbstractContextManager[Meter]:
        """Return a context manager that yields the callback for the overall progress."""

        def report(share: float, remark: str = "") -> None:
            progress = round(CHECKS_PROGRESS * share, 3)
            self._client.call("pool.report_validation", self._task, progress, remark or description)

        return nullcontext(report)
