"""The job dispatcher, which runs the pool's queued jobs on the leader's machine.

The job queue contains work that the master cannot do itself. Each job runs in its own process, the
job worker (worker.py), which is a client of the local master only. Once that master is no longer
the leader, the worker cannot change the pool, and the dispatcher stops it.

An unfinished job is started again, either here or on the next leader's machine. It fails after
ATTEMPTS_MAX consecutive attempts under one leader.
"""

import asyncio
import errno
import hashlib
import os
import re
import shutil
import signal
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir, mkdtemp
from typing import Final

import structlog

from host_agent.shell.storage.shares import DISK_MOUNT_OPTIONS, mount
from shared.alerts import catalog
from shared.process.own_python import PYTHON_COMMAND
from shared.process.periodic_jobs import PeriodicJobs, periodic
from shared.process.programs import die_with_parent
from shared.process.supervision import exits_within
from shared.process.text_files import read_text_file
from shared.process.version import installed_version
from shared.protocol.machine_login import MACHINE_SECRET_VARIABLE
from shared.storage.drivers.directory import mount_point_of
from shared.xenapi.errors import SrBackendFailure, TaskCancelled
from shared.xenapi.jobs import (
    CHECK,
    TIEBREAKER_VARIABLE,
    WORKER_HEARTBEAT_INTERVAL_S,
    BackupTargetJob,
    FailoverJob,
    ForecastJob,
    JobStatus,
    QueuedJob,
    SiteReplicationJob,
    ValidationJob,
)
from shared.xenapi.product import PRODUCT
from vmpool.backup.file_restore.helper_vms import HELPER_VMS_VARIABLE, stop_helper_vms
from vmpool.backup.targets.shares import share_and_location
from vmpool.client.alerts import alert_schedule_failure, create_alert
from vmpool.client.errors import ClientError
from vmpool.client.job_queue import ActivityMeter, list_jobs
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.settings import Target

_ASSIGNMENT: Final = re.compile(r"\s*(?:export\s+)?(?P<name>[A-Za-z_]\w*)\s*=(?P<value>.*)")
POLL_INTERVAL_S: Final = 2.0
# The intervals while a job is waiting, and while the local master is not the leader.
BUSY_POLL_INTERVAL_S: Final = 0.5
IDLE_POLL_INTERVAL_S: Final = 10.0
RESPONSE_TIMEOUT_S: Final = 10.0
# A worker is stopped if the local master has not listed its job in the queue for this long.
GRACE_PERIOD_S: Final = 8.0
STOP_TIMEOUT_S: Final = 60.0
ATTEMPTS_MAX: Final = 5
NICENESS: Final = 10

log = structlog.get_logger(__name__)


@dataclass(slots=True)
class JobDispatcher:
    """Polls the job queue, and starts, restarts and stops a job worker for each job.

    Attributes:
        target: the API of this machine's own master.
        command: the command that starts a job worker; see `worker_command`.
        kinds: only jobs of these types are run.
        secrets: an environment file with the credentials that restic needs for off-site backups.
            They are not stored in the event log.
        is_tiebreaker: the machine copies backups only if no other master can.
    """

    target: Target
    command: Sequence[str]
    kinds: tuple[type[QueuedJob], ...] = (QueuedJob,)
    secrets: Path | None = None
    is_tiebreaker: bool = False
    # By job ID: the queued jobs, the lane of each job that has a worker here, and the number of
    # consecutive interrupted attempts.
    _queued: dict[str, QueuedJob] = field(default_factory=dict)
    _running: dict[str, str] = field(default_factory=dict)
    _attempts: dict[str, int] = field(default_factory=dict)
    # By the ID of each job whose heartbeat is due: whether its worker has moved data.
    _heartbeats: dict[str, bool] = field(default_factory=dict)
    # The kinds of job with an alert since their last successful worker. Retries add no alerts.
    _alerted: set[type[QueuedJob]] = field(default_factory=set)
    # Helper VMs outlive the process that starts them, but not their sockets in this directory.
    _helper_vms: Path | None = None

    async def run(self, jobs: PeriodicJobs) -> None:
        """Poll the job queue and start job workers until cancelled. `jobs` schedules the polling."""
        client = PoolClient(self._local_master, response_timeout_s=RESPONSE_TIMEOUT_S)
        await asyncio.to_thread(self._remove_scratch)
        with TemporaryDirectory(prefix="vmpool-helper-vms-", ignore_cleanup_errors=True) as sockets:
            self._helper_vms = Path(sockets)
            async with asyncio.TaskGroup() as group:
                await jobs.runner(self.poll, client, group)()

    @property
    def _local_master(self) -> Target:
        """The local master, without following a redirection to another leader."""
        return replace(self.target, is_fixed=True)

    @property
    def _scratch_prefix(self) -> str:
        """The start of the name of a validation's temporary directory, unique to this master."""
        master = repr((self.command, self.target.servers[0]))
        return f"vmpool-validation-{hashlib.sha256(master.encode()).hexdigest()[:8]}-"

    def _remove_scratch(self) -> None:
        """Delete the temporary files of validations, which a killed worker cannot do itself."""
        for directory in Path(gettempdir()).glob(f"{self._scratch_prefix}*"):
            shutil.rmtree(directory, ignore_errors=True)

    @periodic("job dispatch", every_s=POLL_INTERVAL_S)
    async def poll(self, client: PoolClient, group: asyncio.TaskGroup) -> float | None:
        """Fetch the queue, and start each job that may run or must be cancelled.

        The jobs run as tasks in `group`. If the queue cannot be fetched, as when the local master
        is not the leader, it counts as empty: helper VMs are stopped, attempt counts are reset, and
        workers are stopped after GRACE_PERIOD_S.

        Returns:
            The delay until the next poll in seconds, or None for the default interval.
        """
        try:
            queue = await asyncio.to_thread(list_jobs, client)
        except ClientError:
            self._queued, self._attempts = {}, {}
            if self._helper_vms:
                stop_helper_vms(self._helper_vms)
            return None if self._running else IDLE_POLL_INTERVAL_S
        self._queued = {job.id: job for job in queue if isinstance(job, self.kinds)}
        self._attempts = {
            key: tries for key, tries in self._attempts.items() if key in self._queued
        }
        # A worker whose job has been set back to waiting keeps running, and occupies a slot until
        # it exits.
        free_slots = Counter(x.lane for x in self._queued.values() if x.status is JobStatus.RUNNING)
        free_slots.subtract(self._running.values())
        for job in self._queued.values():
            has_slot = job.status is JobStatus.RUNNING and free_slots[job.lane] > 0
            # A cancelled validation needs a worker, which must not run beside an earlier one.
            is_blocked = isinstance(job, ValidationJob) and job.lane in self._running.values()
            is_cancelled = job.status is JobStatus.CANCELLING and not is_blocked
            if job.id not in self._running and (has_slot or is_cancelled):
                free_slots[job.lane] -= has_slot
                self._running[job.id] = job.lane
                group.create_task(self._dispatch(job))
        if self._heartbeats:
            due, self._heartbeats = self._heartbeats, {}
            busy = [job_id for job_id, was_busy in due.items() if was_busy]
            with suppress(ClientError):  # The next heartbeat follows soon.
                await asyncio.to_thread(client.call, "task.get_jobs", [*due], busy)
        is_any_waiting = any(job.status is JobStatus.WAITING for job in self._queued.values())
        return BUSY_POLL_INTERVAL_S if is_any_waiting else None

    async def _dispatch(self, job: QueuedJob) -> None:
        """Run or cancel a job, and report any outcome that its worker cannot report."""
        try:
            if isinstance(job, BackupTargetJob) and job.status is JobStatus.CANCELLING:
                await asyncio.to_thread(
                    self._report_end, job, "", TaskCancelled(job.task).description
                )
            elif problem := await self._attempt(job):
                log.warning("job.failed", work=job.name, why=problem)
                await asyncio.to_thread(self._report_end, job, problem, [])
        except ClientError as error:
            log.info("job.report_failed", work=job.name, why=str(error))
        finally:
            del self._running[job.id]

    def _report_end(self, job: QueuedJob, problem: str, error_info: list[str]) -> None:
        """End a job through `task.end_job`, on behalf of a worker that cannot report the result.

        `problem` is the error message, and `error_info` is a XenAPI error such as TASK_CANCELLED;
        either may be empty. A `problem` also raises an alert, except for the check of a target.
        """
        self._attempts.pop(job.id, None)
        with open_client(self._local_master, response_timeout_s=RESPONSE_TIMEOUT_S) as client:
            if problem and isinstance(job, BackupTargetJob) and job.action != CHECK:
                alert_schedule_failure(client, job.schedule, problem)
            has_own_alert = isinstance(job, BackupTargetJob | FailoverJob | ForecastJob)
            if problem and not has_own_alert and type(job) not in self._alerted:
                create_alert(client, catalog.JOB_WORKER_FAILED, f"{job.name}: {problem}")
                self._alerted.add(type(job))
            client.call("task.end_job", job.id, problem, error_info)

    async def _attempt(self, job: QueuedJob) -> str:
        """Run a worker once, and return the reason for a permanent failure, or "".

        Failures that the worker has reported itself are not returned.
        """
        try:
            return await self._run_process(job)
        except (OSError, UnicodeError) as error:
            # For example, the secrets file is unreadable. The other jobs continue.
            return f"the job worker could not be started: {error}"
        finally:
            if isinstance(job, ValidationJob):
                self._remove_scratch()

    async def _run_process(self, job: QueuedJob) -> str:
        """Run a worker until it exits or is stopped; return a permanent failure's reason, or "".

        A failed mount is permanent, and so is the last of ATTEMPTS_MAX consecutive nonzero exits.
        After an earlier one, this method sleeps to delay the retry. Exits do not count while the
        vmpool package has been replaced.
        """
        try:
            process = await self.start_worker(job)
        except SrBackendFailure as error:
            return error.description[-1]
        try:
            code = await self._wait_for_exit(job, process)
        finally:
            await stop_worker(process)
        if not code:
            self._alerted.discard(type(job))
            self._attempts.pop(job.id, None)
            return ""
        if _is_package_replaced():
            # The worker's module may be missing. The job is retried until this service is
            # restarted.
            log.info("job.awaiting_restart", work=job.name, code=code)
            await asyncio.sleep(IDLE_POLL_INTERVAL_S)
            return ""
        self._attempts[job.id] = attempts = self._attempts.get(job.id, 0) + 1
        if attempts >= ATTEMPTS_MAX:
            return (
                f"the job worker was interrupted {attempts} times, most recently with exit code "
                f"{code}"
            )
        log.info("job.interrupted", work=job.name, code=code)
        await asyncio.sleep(attempts * POLL_INTERVAL_S)
        return ""

    async def start_worker(self, job: QueuedJob, *options: str) -> asyncio.subprocess.Process:
        """Start a worker. That of a backup job gets the `secrets`, and its share is mounted first.

        Raises:
            SrBackendFailure: The share cannot be mounted.
            OSError, UnicodeError: The secrets are unreadable, or the process cannot start.
        """
        environment = dict(os.environ)
        if self.target.machine:
            environment[MACHINE_SECRET_VARIABLE] = self.target.machine.secret
        # A cleanup has no task and writes no files. It must also run if the disk is full.
        if isinstance(job, ValidationJob) and job.task:
            environment["TMPDIR"] = mkdtemp(prefix=self._scratch_prefix)
        if isinstance(job, BackupTargetJob):
            environment |= read_environment_file(self.secrets) if self.secrets else {}
            environment[HELPER_VMS_VARIABLE] = str(self._helper_vms or "")
            environment[TIEBREAKER_VARIABLE] = "1" if self.is_tiebreaker else ""
            if share := share_and_location(job.target, job.schedule)[0]:
                await asyncio.to_thread(
                    mount, share, Path(mount_point_of(share)), DISK_MOUNT_OPTIONS
                )
        (server, *_) = self.target.servers
        trusted = ("--ca-file", self.target.ca_file) if self.target.ca_file else ()
        return await asyncio.create_subprocess_exec(
            *(*self.command, "--server", server, *trusted, *options, job.id),
            env=environment,
            preexec_fn=prepare_background_process,
        )

    async def _wait_for_exit(
        self, job: QueuedJob, process: asyncio.subprocess.Process
    ) -> int | None:
        """Wait for a worker, and return its exit code.

        The result is None if the worker must be stopped, because its job is being cancelled or has
        been missing from the queue for GRACE_PERIOD_S. A worker that was started for a cancelled
        job cleans up, and is not stopped for the cancellation.
        """
        clock = asyncio.get_running_loop().time
        queued_at = heartbeat_at = clock()
        # The other kinds of job poll large records while they wait.
        meter, moves_data = (
            ActivityMeter(process.pid),
            isinstance(job, BackupTargetJob | SiteReplicationJob),
        )
        while clock() - queued_at < GRACE_PERIOD_S:
            with suppress(TimeoutError):
                async with asyncio.timeout(BUSY_POLL_INTERVAL_S):
                    return await process.wait()
            if clock() - heartbeat_at >= WORKER_HEARTBEAT_INTERVAL_S:
                heartbeat_at = clock()
                was_busy = moves_data and await asyncio.to_thread(meter.was_busy)
                self._heartbeats[job.id] = was_busy or self._heartbeats.get(job.id, False)
            if queued := self._queued.get(job.id):
                queued_at = clock()
                if queued.status is JobStatus.CANCELLING and job.status is not queued.status:
                    break
        return None


def _is_package_replaced() -> bool:
    """Return whether the installed version of vmpool differs from that of this process.

    The result is also True if the installed version cannot be determined.
    """
    try:
        return installed_version() != PRODUCT["vmpool"]
    except LookupError, FileNotFoundError:  # dpkg is replacing the metadata.
        return True


def worker_command(data: Path) -> tuple[str, ...]:
    """Return the command that starts a job worker with the credentials of a data directory."""
    return (*PYTHON_COMMAND, "-m", "vmpool.machine.jobs.worker", "--data", str(data))


def prepare_background_process() -> None:
    """Make the calling child process terminate with its parent, and lower its CPU priority."""
    die_with_parent(signal.SIGTERM)
    os.nice(NICENESS)


async def stop_worker(process: asyncio.subprocess.Process) -> None:
    """Terminate a worker so that it can clean up, and kill it after STOP_TIMEOUT_S."""
    if process.returncode is not None:
        return
    with suppress(ProcessLookupError):
        process.terminate()
        if not await exits_within(process, STOP_TIMEOUT_S):
            process.kill()
            await process.wait()


def read_environment_file(file: Path) -> dict[str, str]:
    """Return the variables in a file of NAME=VALUE lines; an empty dict if it is missing.

    Raises:
        OSError: The file cannot be read, or a line is neither an assignment nor a comment.
    """
    variables = {}
    for number, line in enumerate(read_text_file(file).split("\n") if file.exists() else (), 1):
        if found := _ASSIGNMENT.fullmatch(line):
            variables[found["name"]] = found["value"].strip().strip("'\"")
        elif line.strip() and not line.lstrip().startswith(("#", ";")):
            raise OSError(errno.EINVAL, f"line {number} is not of the form NAME=VALUE", str(file))
    return variables
