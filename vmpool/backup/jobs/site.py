"""Executes the jobs that involve another pool: replication, switchover and failover.

An unreachable remote pool is treated like any other failure. The next attempt is delayed, and the
pool raises an alert once the replica is overdue.
"""

from contextlib import AbstractContextManager, suppress
from datetime import timedelta
from functools import partial
from typing import Final

from shared.alerts import catalog
from shared.settings.definitions import SITE_REPLICATION_RATE
from shared.xenapi.enums import AlertStatus
from shared.xenapi.jobs import (
    FailoverJob,
    JobStatus,
    SiteJob,
    SiteReplicationJob,
)
from vmpool.backup.errors import SiteError
from vmpool.backup.jobs.failover import run_failover_job
from vmpool.backup.site.accounts import lookup_site
from vmpool.backup.site.clocks import ClockSkew, format_iso, pool_time
from vmpool.backup.site.handover import hand_over
from vmpool.backup.site.replication import SiteReplicator
from vmpool.backup.transfer.rate_limit import RateLimit
from vmpool.client.alerts import create_alert, describe_error, resolve_alert
from vmpool.client.api import api
from vmpool.client.errors import ClientError, is_leader_unavailable
from vmpool.client.job_queue import find_job, list_jobs, run_and_report, sending_heartbeats
from vmpool.client.output.dates import to_iso_date
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.progress import BackgroundProgress
from vmpool.client.settings import Target

POLL_INTERVAL_S: Final = 10.0
# Only snapshots take longer than this, and they are awaited as tasks.
RESPONSE_TIMEOUT_S: Final = 120.0
CLOCK_ALERT_INTERVAL: Final = timedelta(days=1)


def run_due_site_jobs(target: Target, *, retries_failed: bool) -> None:
    """Execute all replication and failover jobs that are due, one after another.

    With `retries_failed`, failed replications are also executed, without waiting for their retry
    time. The outcome of each job is reported to the pool.

    Raises:
        ClientError: The local pool is unreachable.
    """
    with _open_client(target) as client:
        queue = [job.id for job in list_jobs(client) if _is_due(job, retries_failed=retries_failed)]
    for job_id in queue:
        # Fetch the job again, because a user may have changed it while earlier jobs ran.
        with _open_client(target) as client:
            job = find_job(client, job_id)
        if isinstance(job, SiteJob):
            with sending_heartbeats(target, job_id):
                run_and_report(target, job, run_site_job)


def _open_client(target: Target) -> AbstractContextManager[PoolClient]:
    return open_client(target, response_timeout_s=RESPONSE_TIMEOUT_S)


def _is_due(job: object, *, retries_failed: bool) -> bool:
    if isinstance(job, SiteReplicationJob):
        return job.status is not JobStatus.SCHEDULED or (retries_failed and job.has_failed)
    return isinstance(job, FailoverJob)


def run_site_job(target: Target, job: SiteJob) -> None:
    """Execute one replication, hand-over or failover job of the pool at `target`.

    If a master is unavailable during the job, the error is converted to a `SiteError`.

    Raises:
        ClientError: The job has failed or was interrupted.
    """
    with _open_client(target) as local:
        try:
            if isinstance(job, FailoverJob):
                run_failover_job(local, job)
            else:
                _replicate(target, local, job)
        except ClientError as error:
            # If the local master is unreachable, the failure is not recorded.
            if is_leader_unavailable(error):
                raise SiteError(describe_error(local, error)) from error
            raise


def _replicate(target: Target, local: PoolClient, job: SiteReplicationJob) -> None:
    """Replicate the job's VM to the other pool, and report the replica to the local pool.

    If the other pool has requested a switchover, the VM is handed over instead. `local` is a client
    of the pool at `target`, which runs the VM. A clock skew between the pools raises an alert.
    """
    site = lookup_site(local, job.pool)
    with _open_client(site.target) as remote:
        replicator = SiteReplicator(
            local=local,
            remote=remote,
            progress=BackgroundProgress(),
            vm=job.vm,
            local_name=site.known_as,
            remote_name=job.pool,
            takes_over=job.takes_over,
            in_parts=job.has_failed,
            rate_limit=RateLimit(SITE_REPLICATION_RATE, count_sharers=_count_running_replications),
            report_progress=partial(_report_progress, target, job.vm),
        )
        try:
            if job.is_awaited:
                hand_over(replicator, has_failed_over=job.is_running_remotely)
                return
            timestamp = replicator.run()
        finally:
            if replicator.saved_resume_points:
                # Progress was saved, so reset the backoff for the next attempt.
                _report_progress(target, job.vm, job.progress)
            if replicator.skew is not None:
                with suppress(ClientError):
                    _report_clock_skew(local, job.pool, replicator.skew)
    # A replica with an omission is repeated even if the VM is halted, because the next one may be
    # able to include the missing part.
    incarnation = -1 if replicator.omission else job.halted_incarnation
    with suppress(ClientError), _open_client(target) as client:
        api(client).VM.report_site_replica(
            job.vm, replicator.omission, "", timestamp, replicator.sent_bytes, incarnation
        )


def _count_running_replications(client: PoolClient) -> int:
    """Return the number of running replication jobs, including this one (at least 1)."""
    running = (job for job in list_jobs(client) if job.status is JobStatus.RUNNING)
    return sum(isinstance(job, SiteReplicationJob) for job in running) or 1


def _report_progress(target: Target, vm: str, text: str) -> None:
    """Report the progress of a VM's site replication to the pool at `target`.

    The call uses a new session, and errors are ignored.
    """
    with suppress(ClientError), _open_client(target) as client:
        api(client).VM.report_site_replica(vm, "", text)


def _report_clock_skew(client: PoolClient, remote_name: str, skew: ClockSkew) -> None:
    """Raise an alert about any clock skew to the remote pool, at most once a day.

    A skew below SKEW_MIN resolves the alert.
    """
    if skew.ahead:
        now = pool_time(client)
        recent = api(client).message.get_since(format_iso(now - CLOCK_ALERT_INTERVAL)).values()
        raised = (
            x
            for x in recent
            if to_iso_date(x["timestamp"]) < format_iso(now + CLOCK_ALERT_INTERVAL)
        )
        if not any(
            (each["name"], each["about"], each["status"])
            == (catalog.SITE_CLOCK_SKEW.name, remote_name, AlertStatus.ACTIVE)
            for each in raised
        ):
            create_alert(
                client,
                catalog.SITE_CLOCK_SKEW,
                skew.describe(remote_name),
                about=remote_name,
            )
    else:
        resolve_alert(client, catalog.SITE_CLOCK_SKEW, remote_name)
