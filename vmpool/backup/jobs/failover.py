"""Executes the failovers and test failovers that users request for this pool's replicas.

The request is stored in the replica's `failover_request`, so the next leader's machine continues
it. Each request is executed once, under a task. A failure raises an alert and is not retried.
"""

import time
from typing import Final

from shared.xenapi.jobs import (
    PLANNED_FAILOVER,
    TEST_FAILOVER,
    UNPLANNED_FAILOVER,
    FailoverJob,
)
from vmpool.backup.errors import SiteError
from vmpool.backup.jobs.task_progress import TaskProgress
from vmpool.backup.restore.verify import BootCriteria
from vmpool.backup.site.failover import open_failover
from vmpool.backup.site.test_failover import boot_replica
from vmpool.client.alerts import describe_error
from vmpool.client.api import api, task_api
from vmpool.client.api_records import VmRecord
from vmpool.client.errors import ClientError, Interrupted
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import Progress

FAILURE_CODE: Final = "SITE_JOB_FAILED"
PROGRESS_STEPS: Final = 4


def run_failover_job(client: PoolClient, job: FailoverJob) -> None:
    """Execute a failover or test failover under a task, and set that task's status.

    After a success, this function sleeps for the job's `delay_s`.

    Raises:
        Interrupted: The job was interrupted. The task's status is not set.
        ClientError: The job has failed.
    """
    record = api(client).VM.get_record(job.vm)
    name, is_test = record["name_label"], job.action == TEST_FAILOVER
    description = f"Test failover of {name}" if is_test else f"Failing over {name}"
    task = api(client).task.begin_job(job.id, description)
    progress = TaskProgress(client, task, PROGRESS_STEPS)
    try:
        if is_test:
            boot_replica(client, progress, job.vm, BootCriteria(), job.restore_point)
        elif job.action in {PLANNED_FAILOVER, UNPLANNED_FAILOVER}:
            _fail_over(
                client,
                progress,
                job.vm,
                record,
                job.restore_point,
                is_lost=job.action == UNPLANNED_FAILOVER,
            )
        else:
            raise SiteError(f"this version does not support the action {job.action}")
    except Interrupted:
        raise
    except ClientError as error:
        api(client).task.set_error_info(
            task, [FAILURE_CODE, f"{name}: {describe_error(client, error)}"]
        )
        api(client).task.set_status(task, "failure")
        raise
    api(client).task.set_status(task, "success")
    time.sleep(job.delay_s)


def _fail_over(
    client: PoolClient,
    progress: Progress,
    vm: str,
    record: VmRecord,
    time_prefix: str,
    *,
    is_lost: bool,
) -> None:
    """Fail over to the local replica VM `vm`, and then start that VM if it is halted.

    If the VM's `record` shows that it is no longer a replica, an interrupted run has already failed
    over, and only the start remains. `time_prefix` selects the restore point by timestamp; ""
    selects the latest. With `is_lost`, the primary pool is not contacted.
    """
    source = record["held_replica"].get("source")
    if source:  # Otherwise an interrupted run has already completed this step.
        with open_failover(client, progress, source, is_lost=is_lost) as failover:
            failover.run(vm, time_prefix)
    if api(client).VM.get_power_state(vm) == "Halted":
        progress_label = f"Starting {record['name_label']}"
        task_api(client, progress, progress_label).VM.start(vm, False, False)
