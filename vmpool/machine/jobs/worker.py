"""The job worker: a process that runs one job of the pool's queue on the leader's machine.

The dispatcher (dispatcher.py) starts one worker for each job. The worker exits with 0 when it has
reported the job's success or failure to the pool, or when the job is no longer due to run. Any
other exit code means that the job was interrupted and is still in the queue.

On the other masters' machines, a worker can assist in a backup run (assistants.py).
"""

import os
import sys
from argparse import ArgumentParser
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, assert_never

from shared.process.priority import prefer_as_oom_victim
from shared.protocol.machine_login import MACHINE_SECRET_VARIABLE, MachineLogin
from shared.xenapi.jobs import (
    AnyJob,
    BackupTargetJob,
    FailoverJob,
    ForecastJob,
    JobStatus,
    PatchJob,
    RemovalJob,
    SiteReplicationJob,
    UpdateJob,
    ValidationJob,
)
from vmpool.client.errors import ApiError, ClientError, interruptible
from vmpool.client.exit_codes import EXIT_INTERRUPTED, exit_code_of
from vmpool.client.job_queue import find_job, run_and_report
from vmpool.client.output.advice import explain
from vmpool.client.pool_client import open_client
from vmpool.client.progress import BackgroundProgress
from vmpool.client.settings import GlobalOptions, Target, resolve_target
from vmpool.machine.system.privileges import as_root

if TYPE_CHECKING:
    from vmpool.backup.jobs.pool_records import PoolRecords


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the job that the command line names, and return the process's exit code."""
    parser = ArgumentParser(description="Run one job of the pool's queue.")
    parser.add_argument("--data", default="", metavar="DIR", help="directory with vmpool.json")
    parser.add_argument("--server", default="", metavar="URL", help="address of the local master")
    parser.add_argument("--ca-file", default="", metavar="FILE", help="CA certificate (PEM)")
    parser.add_argument("--assist", action="store_true", help="take part in a backup run")
    parser.add_argument("job_id", metavar="ID", help="the job's ID in `vmpool task queue`")
    parsed = parser.parse_args(arguments)
    options = GlobalOptions(data=parsed.data, server=parsed.server, ca_file=parsed.ca_file)
    # The secret is removed, so that restic and helper VMs do not inherit it.
    secret = os.environ.pop(MACHINE_SECRET_VARIABLE, "")
    machine = MachineLogin(secret, parsed.job_id) if secret else None
    try:
        target = replace(resolve_target(options, may_prompt=False), machine=machine)
        if parsed.assist:
            assist_job(target, parsed.job_id)
        else:
            run_job(target, parsed.job_id, parsed.data)
    except ClientError as error:
        reason = explain(error) if isinstance(error, ApiError) else error
        BackgroundProgress().notify(f"job {parsed.job_id}: {reason}")
        return exit_code_of(error)
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    return 0


def run_job(target: Target, job_id: str, data: str) -> None:
    """Run a job, and report its result or its error to the pool.

    A job that has left the queue, or is neither running nor waiting, is skipped with a log message.
    A cancelled validation still runs, to clean up.

    The worker never follows a redirection to another master: after a change of leader, the new
    leader's machine runs the job.

    Args:
        data: The data directory, through which a job finds the master's log replica.

    Raises:
        Interrupted: The process received SIGINT or SIGTERM.
        ClientError: The master is unreachable or is not the leader, or has refused the login or the
            report.
    """
    local_master = replace(target, is_fixed=True)
    with interruptible("the next leader's machine continues the job"):
        with open_client(local_master) as client:
            job = find_job(client, job_id)
        # The job may have finished since it was dispatched.
        due = {JobStatus.RUNNING, JobStatus.WAITING}
        due |= {JobStatus.CANCELLING} if isinstance(job, ValidationJob) else set()
        if job is not None and job.status in due:
            run_and_report(local_master, job, partial(_run, data=data))
        else:
            BackgroundProgress().notify(f"job {job_id} is not due to run: see `vmpool task queue`")


def assist_job(target: Target, job_id: str) -> None:
    """Back up VMs of a run that another machine coordinates. Nothing is reported for the job."""
    from vmpool.backup.jobs.assistant import assist

    with interruptible("the other masters continue the run"):
        with open_client(target) as client:
            job = find_job(client, job_id)
        if isinstance(job, BackupTargetJob) and job.needs_assistants:
            assist(target, job)


def _store_pool_backup(data: str, records: PoolRecords) -> bool:
    """Call `store_pool_backup`, whose imports would take a third of a small job's CPU time."""
    from vmpool.machine.jobs.pool_backups import store_pool_backup

    return store_pool_backup(data, records)


def _run(target: Target, job: AnyJob, *, data: str) -> str | None:
    """Run a job of any kind, importing only the code for that kind.

    Returns:
        The result of a job on a backup target, of a forecast or of a validation; otherwise None.
    """
    match job:
        case BackupTargetJob():
            from vmpool.backup.jobs.backup import run_backup_job

            return run_backup_job(target, job, partial(_store_pool_backup, data))
        case SiteReplicationJob() | FailoverJob():
            from vmpool.backup.jobs.site import run_site_job

            run_site_job(target, job)
        case ForecastJob():
            from vmpool.machine.jobs.forecast import run_forecast_job

            return run_forecast_job(job, data)
        case ValidationJob():
            from vmpool.validation.job import run_validation_job

            return run_validation_job(target, job)
        case UpdateJob():
            from vmpool.machine.jobs.pool_update import run_update
            from vmpool.machine.joining.plan_store import PlanStore

            with as_root():
                run_update(target, job, PlanStore())
        case PatchJob():
            from vmpool.machine.jobs.pool_patch import run_patch
            from vmpool.machine.joining.plan_store import PlanStore

            with as_root():
                run_patch(target, job, PlanStore())
        case RemovalJob():
            from vmpool.machine.config.machine_files import ROOT, Identity
            from vmpool.machine.jobs.ejection import MachineRemoval
            from vmpool.machine.joining.plan_store import PlanStore

            with as_root(), open_client(target) as client:
                MachineRemoval(client, PlanStore(), Identity.load(ROOT).host.public, job).run()
        case _:
            assert_never(job)
    return None


if __name__ == "__main__":
    prefer_as_oom_victim()
    sys.exit(main())
