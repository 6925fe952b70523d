"""Starts the workers with which a standby master's machine assists in the leader's backup runs."""

import asyncio
from dataclasses import dataclass, field
from typing import Final

import structlog

from shared.backup.run_board import LEASE_S
from shared.process.event_loop import loop_time
from shared.process.periodic_jobs import PeriodicJobs, periodic
from shared.process.supervision import exits_within
from shared.xenapi.errors import SrBackendFailure
from shared.xenapi.jobs import BackupTargetJob
from vmpool.client.errors import ClientError
from vmpool.client.job_queue import list_jobs
from vmpool.client.pool_client import PoolClient
from vmpool.machine.jobs.dispatcher import (
    IDLE_POLL_INTERVAL_S,
    POLL_INTERVAL_S,
    RESPONSE_TIMEOUT_S,
    JobDispatcher,
    stop_worker,
)

# The delay after a worker has failed, for example because this machine lacks the store.
RETRY_DELAY_S: Final = 300.0

log = structlog.get_logger(__name__)


@dataclass(slots=True)
class Assistants:
    """Polls the leader's queue, and runs a worker for each backup run that needs assistants."""

    dispatcher: JobDispatcher
    # By job ID: when the leader last listed a job that has a worker here.
    _listed_at: dict[str, float] = field(default_factory=dict)

    async def run(self, jobs: PeriodicJobs) -> None:
        """Poll and start workers until cancelled. `jobs` schedules the polling."""
        client = PoolClient(self.dispatcher.target, response_timeout_s=RESPONSE_TIMEOUT_S)
        async with asyncio.TaskGroup() as group:
            await jobs.runner(self.poll, client, group)()

    @periodic("assistance in backup runs", every_s=POLL_INTERVAL_S)
    async def poll(self, client: PoolClient, group: asyncio.TaskGroup) -> float | None:
        """Fetch the queue, and start the missing workers as tasks in `group`.

        Returns:
            The delay until the next poll in seconds, or None for the default interval.
        """
        try:
            queue = await asyncio.to_thread(list_jobs, client)
        except ClientError:  # The workers keep their lease for a while.
            client.disconnect()
            return None if self._listed_at else IDLE_POLL_INTERVAL_S
        is_standby = client.server not in client.target.servers
        for job in (x for x in queue if isinstance(x, BackupTargetJob)):
            if job.id not in self._listed_at:
                if not (is_standby and job.needs_assistants):
                    continue
                group.create_task(self._assist(job))
            self._listed_at[job.id] = loop_time()
        return None

    async def _assist(self, job: BackupTargetJob) -> None:
        try:
            if problem := await self._run_worker(job):
                log.info("job.not_assisted", work=job.name, why=problem)
                retry_at = loop_time() + RETRY_DELAY_S
                while loop_time() < retry_at and self._is_listed(job):  # noqa: ASYNC110
                    await asyncio.sleep(POLL_INTERVAL_S)
        finally:
            del self._listed_at[job.id]

    def _is_listed(self, job: BackupTargetJob) -> bool:
        return loop_time() - self._listed_at[job.id] <= LEASE_S

    async def _run_worker(self, job: BackupTargetJob) -> str:
        """Run a worker until it exits or has lost its lease, and return its problem or ""."""
        try:
            process = await self.dispatcher.start_worker(job, "--assist")
        except (SrBackendFailure, OSError, UnicodeError) as error:
            return str(error)
        try:
            while not await exits_within(process, POLL_INTERVAL_S):
                if not self._is_listed(job):
                    return ""
        finally:
            await stop_worker(process)
        return f"the job worker exited with code {process.returncode}" if process.returncode else ""
