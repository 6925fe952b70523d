"""Raises an alert for queued jobs that do not start.

The machine service starts the jobs, but cannot report that it is dead or unable to log in. The
leader therefore looks only at the result: a job's worker logs in, and the dispatcher then sends
heartbeats for it. A job that should run but has neither is reported, whatever the cause. A job that
waits for other jobs is reported if these neither report progress nor move data.

The observations are only in memory. A new leader resolves an alert only when all the jobs that it
found stalled at its first check have advanced.

See docs/design/api.md#the-http-proxy.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

from pool_master.core.jobs.job_queue import current_jobs
from pool_master.core.rules.alerts import active_alert
from pool_master.core.state.pool import Pool
from pool_master.shell.leader.alerts import raise_alert, resolve_alerts
from pool_master.shell.log.writer import Writer
from shared.alerts import catalog
from shared.process.event_loop import loop_time
from shared.process.periodic_jobs import periodic
from shared.protocol.codec import datetime_from_us
from shared.xenapi.jobs import (
    FAILOVER_WAIT_S_MAX,
    SCAN,
    WORKER_HEARTBEAT_INTERVAL_S,
    AnyJob,
    BackupTargetJob,
    JobStatus,
    SiteJob,
    WorkerHeartbeat,
)
from shared.xenapi.refs import TaskRef

# A worker counts as alive for this long after a heartbeat.
HEARTBEAT_TIMEOUT_S: Final = 2 * WORKER_HEARTBEAT_INTERVAL_S
START_TIMEOUT_S: Final = 60.0
PROGRESS_TIMEOUT_S: Final = 2.0 * FAILOVER_WAIT_S_MAX
JOBS_NAMED_MAX: Final = 3

_NO_WORKER: Final = (
    "No job worker responds on {master}, the leader's machine. Its machine service may be stopped "
    "or unable to log in. Run `journalctl -u vmpool-machine` there, correct the cause, and run "
    "`systemctl restart vmpool-machine`."
)
_NO_PROGRESS: Final = (
    f"The preceding jobs have made no progress for {PROGRESS_TIMEOUT_S / 60:.0f} minutes. Find them "
    "with `vmpool task queue`, and check that {master} can reach their backup store or pool."
)


@dataclass(slots=True)
class _Cause:
    """One reason why jobs do not start, with the `about` and the advice of its alert."""

    about: str
    timeout_s: float
    advice: str
    _first_seen_at: dict[object, float] = field(default_factory=dict)
    _first_check_at: float | None = None
    # A dismissed alert is not repeated while the problem lasts.
    _is_reported: bool = False

    async def report(
        self, writer: Writer, suspects: Mapping[object, AnyJob], *, master: str, now: float
    ) -> None:
        """Raise the alert if a key has been in `suspects` for the timeout, or else resolve it."""
        if self._first_check_at is None:
            self._first_check_at = now
        seen = self._first_seen_at = {x: self._first_seen_at.get(x, now) for x in suspects}
        names = [job.name for key, job in suspects.items() if now - seen[key] >= self.timeout_s]
        alert_type, about, pool = catalog.JOB_CANNOT_START, self.about, writer.pool
        if names and not self._is_reported:
            omitted = len(names) - JOBS_NAMED_MAX
            listed = "; ".join(names[:JOBS_NAMED_MAX]) + f"; and {omitted} more" * (omitted > 0)
            text = f"Queued jobs cannot start ({listed}). {self.advice.format(master=master)}"
            await raise_alert(writer, alert_type, f"{alert_type}/{about}", text, about=about)
            self._is_reported = active_alert(pool, alert_type, pool.record.uuid, about) is not None
        elif not names and self._first_check_at not in seen.values():
            self._is_reported = False
            await resolve_alerts(writer, alert_type, lambda alert: alert.about == about)


class StalledJobs:
    """Compares the job queue with the heartbeats of the job workers, during one term.

    `heartbeats` has the last heartbeat by job ID. Finished jobs are removed here.
    """

    def __init__(
        self,
        master: str,
        heartbeats: dict[str, WorkerHeartbeat],
        *,
        clock: Callable[[], float] = loop_time,
    ) -> None:
        self._master = master
        self._heartbeats = heartbeats
        self._clock = clock
        self._no_worker = _Cause("worker", START_TIMEOUT_S, _NO_WORKER)
        self._no_progress = _Cause("queue", PROGRESS_TIMEOUT_S, _NO_PROGRESS)

    @periodic("alerts about stalled jobs", every_s=10.0)
    async def report(self, writer: Writer) -> None:
        """Raise and resolve JOB_CANNOT_START."""
        now = self._clock()
        alive = {x: y for x, y in self._heartbeats.items() if now - y.at <= HEARTBEAT_TIMEOUT_S}
        queue = current_jobs(writer.pool, datetime_from_us(writer.now_us()))
        due = [job for job in queue if job.status is not JobStatus.SCHEDULED]
        for job_id in self._heartbeats.keys() - alive.keys() - {job.id for job in due}:
            del self._heartbeats[job_id]
        progress = defaultdict[str, tuple[object, ...]](tuple)
        for job in (x for x in due if x.id in alive):
            progress[job.lane] += (job.id, _progress_of(writer.pool, job), alive[job.id].busy_at)
        serial = tuple((x, y.busy_at) for x, y in alive.items() if y.is_serial)
        # The worker of a job that was set back to waiting still occupies its slot.
        occupied = {x.lane for x in due if x.status is JobStatus.WAITING and x.id in alive}
        unstarted, waiting = dict[object, AnyJob](), dict[object, AnyJob]()
        for job in (x for x in due if x.id not in alive):
            if serial and isinstance(job, SiteJob):
                waiting[job.id, progress[job.lane], serial] = job
            elif job.status is JobStatus.WAITING or job.lane in occupied:
                scan = f"{SCAN} {job.schedule}" if isinstance(job, BackupTargetJob) else ""
                waiting[job.id, progress[job.lane], progress[scan]] = job
            else:
                unstarted[job.id] = job
        await self._no_worker.report(writer, unstarted, master=self._master, now=now)
        await self._no_progress.report(writer, waiting, master=self._master, now=now)


def _progress_of(pool: Pool, job: AnyJob) -> str:
    """Return a text that changes when the job advances. A backup's note has only whole percents."""
    task = pool.tasks.get(TaskRef(job.task)) if isinstance(job, BackupTargetJob) else None
    return job.note if task is None else str(task.progress)
