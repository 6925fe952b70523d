"""The job queue for backups, site replication, failovers, updates and other long work.

The machine service on the leader's machine runs these jobs. The queue is derived from the pool
state, so a new leader's machine finds the jobs that the previous one left unfinished.

Each job belongs to a lane. The first jobs of each lane run, up to its concurrency limit, and the
limits of the lanes are independent. A job stays in the queue until task.end_job reports its
result.

A worker may create tasks of its own, for a transfer or a failover. If the worker dies, these tasks
fail when its job ends or leaves the queue.

The lanes run these numbers of jobs concurrently:

- Removals and updates: 1.
- The daily forecast: 1.
- Failovers, in start order: 1.
- Replication, most overdue first: `parallel-copies`, with equal shares of the rate limit.
- Switchovers: any number.
- A schedule's backup runs, and its checks: 1 each.
- A schedule's restores, file listings and downloads: 4 each, or 3 for one user.

The status `running` means only that a job may run. The leader notices one that does not
(shell/leader/stalled_jobs.py), but only the machine service's log has the cause.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Final, assert_never

from pool_master.core.apply.backup import settings_of, target_of
from pool_master.core.ha.daily_forecast import end_forecast, forecast_jobs
from pool_master.core.jobs.failover_queue import failover_entries
from pool_master.core.jobs.validation import VALIDATION_ABORTED, end_validation, validation_jobs
from pool_master.core.log import events as ev
from pool_master.core.log.backup_events import BackupTargetScanned
from pool_master.core.log.context import Context
from pool_master.core.maintenance.ejection import fail_ejection
from pool_master.core.maintenance.patch_run import end_patch, patch_job, patch_job_id
from pool_master.core.maintenance.rolling_update import end_update
from pool_master.core.protection.backup.concurrency import (
    host_concurrency,
    machine_concurrency,
    store_concurrency,
)
from pool_master.core.protection.host_replication.configuration import format_timestamp
from pool_master.core.protection.site_replication.primary_site import (
    end_failover_request,
    pending_site_replications,
    record_site_replica_failure,
)
from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import BOOL, STRING, command, map_of, set_of, shell_call
from pool_master.core.state.derived import Index
from pool_master.core.state.ejection import Ejection
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.backup import (
    BackupAction,
    BackupJobRecord,
    BackupScheduleState,
)
from pool_master.core.state.task import Task
from pool_master.core.state.with_changes import with_changes
from shared.limits.quotas import owner_of
from shared.protocol.codec import EPOCH
from shared.settings.definitions import PARALLEL_COPIES
from shared.xenapi.enums import BackupCompression, PowerState, Role
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.jobs import (
    SCAN,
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
from shared.xenapi.refs import NULL_TASK, TaskRef, VmRef, derive
from shared.xenapi.vm_keys import backup_schedule_label

# These derive the IDs of jobs. A running worker keeps its ID when a newer master becomes leader.
# Seed of derived IDs: do not reword.
_UPDATE_PURPOSE: Final = "update to {}"
# Seed of derived IDs: do not reword.
_REPLICA_PURPOSE: Final = "replica in {}"
# Seed of derived IDs: do not reword.
_SCAN_PURPOSE: Final = "scan {}"

# The error code of a failed backup task.
BACKUP_FAILED: Final = "BACKUP_FAILED"
# The error code of a task that a job worker has created and not finished.
JOB_ABORTED: Final = "JOB_ABORTED"
# The maximum number of concurrent read-only jobs of one action and schedule. A job that adds or
# verifies backups locks its target, and so runs alone.
READERS_MAX: Final = 4
# The share of READERS_MAX that one user may occupy. A restore whose client reads slowly must not
# block all other users.
READERS_PER_USER_MAX: Final = 3
_READ_ONLY_ACTIONS: Final = (
    BackupAction.RESTORE,
    BackupAction.STAGE,
    BackupAction.LIST,
    BackupAction.DOWNLOAD,
    BackupAction.CHECK,
)

# The unfinished tasks that job workers have created with task.create or task.begin_job, by job ID.
_WORKER_TASKS: Final = Index[Task](
    "tasks", lambda task: task.is_client_managed and not task.is_finished and task.owner.job
)

# Jobs, each with the concurrency limit of its lane.
QueueEntries = Iterator[tuple[AnyJob, int]]


@call(shell_call, name="get_jobs", role=Role.READ_ONLY, returns=set_of(map_of(STRING, STRING)))
@dataclass(frozen=True, slots=True, kw_only=True)
class GetJobs:
    """vmpool extension: return the running and pending jobs of the leader's machine.

    Each job has an id, kind, name, status and further keys that depend on its kind. The machine
    service, or a pool-admin who runs site jobs one at a time, lists the running jobs in `workers`,
    and those that have recently read or written data in `busy`. Both are ignored for other users.

    The leader's machine runs these jobs outside the master process (docs/design/api.md#jobs). Each
    job also has a `note`. The `kind` is `backups`, `replica`, `failover`, `update`, `patch`,
    `removal` or `forecast`. The `status` is `running`, `waiting` (for other jobs in the same `lane`),
    `scheduled` (for a later time) or `cancelling`. The machine completes each job with
    task.end_job.
    """

    workers: tuple[str, ...] = ()
    busy: tuple[str, ...] = ()


@call(shell_call, name="exchange_job_report", role=Role.POOL_ADMIN, returns=STRING)
@dataclass(frozen=True, slots=True, kw_only=True)
class ExchangeJobReport:
    """vmpool extension: report a worker's part of a backup run, and return its next orders.

    Both are JSON, in a format that only the machine service needs
    (docs/design/backups.md#several-masters). A worker whose job no longer runs is told to end.
    """

    job: str
    report: str


@call(shell_call, name="claim_job_VM", role=Role.POOL_ADMIN, returns=BOOL)
@dataclass(frozen=True, slots=True, kw_only=True)
class ClaimJobVm:
    """vmpool extension: return whether this worker of a backup run still has the VM."""

    job: str
    worker: str
    vm: str


def current_jobs(pool: Pool, now: datetime) -> list[AnyJob]:
    """Return all jobs with their status at `now`, in execution order within each lane.

    A runnable job beyond the concurrency limit of its lane has the status WAITING.
    """
    queue: list[AnyJob] = []
    runnable = Counter[str]()
    kinds = (
        _removal_jobs(pool),
        _update_jobs(pool),
        failover_entries(pool, now),
        _site_replication_jobs(pool, now),
        _backup_jobs(pool),
        forecast_jobs(pool, now),
        validation_jobs(pool, now),
    )
    for job, running_max in (each for kind in kinds for each in kind):
        runnable[job.lane] += job.status is JobStatus.RUNNING
        waits = job.status is JobStatus.RUNNING and runnable[job.lane] > running_max
        queue.append(with_changes(job, status=JobStatus.WAITING) if waits else job)
    return queue


@call(command, role=Role.POOL_ADMIN)
def end_job(
    pool: Pool,
    context: Context,
    job: str,
    *,
    error: str = "",
    error_info: tuple[str, ...] = (),
    result: str = "",
) -> list[ev.Event]:
    """vmpool extension: report that the job with this id has ended.

    `error` describes the failure if the job has failed. The job's task, if it has one, receives
    `result`, or fails with `error_info` or else `error`. After a failure, a replication is
    retried after a delay, a failover is abandoned with an alert, and an update waits until it is
    requested again. A job that is no longer in the queue is ignored. Tasks that the job's worker
    has created and not finished fail with JOB_ABORTED.
    """
    ended = next((each for each in current_jobs(pool, context.now) if each.id == job), None)
    error = error or " ".join(error_info)
    events = _record_result(pool, context, ended, error=error, error_info=error_info, result=result)
    return [*events, *_fail_worker_tasks(pool, job, error)]


def decide_orphaned_tasks(pool: Pool, now: datetime) -> list[ev.Event]:
    """Return the events that fail the tasks of workers whose jobs have left the queue."""
    jobs = _WORKER_TASKS.keys(pool)
    queued = {each.id for each in current_jobs(pool, now)} if jobs else set()
    return [event for job in jobs if job not in queued for event in _fail_worker_tasks(pool, job)]


def _fail_worker_tasks(pool: Pool, job: str, error: str = "") -> list[ev.Event]:
    """Return the events that fail the unfinished tasks that the workers of a job have created.

    A task with a transfer is omitted, because its host ends it when the client is gone.
    """
    failure = (JOB_ABORTED, error or "the job worker has stopped before it finished this task")
    unused = (ref for ref in _WORKER_TASKS.refs(pool, job) if ref not in pool.operations)
    return [ev.TaskFailed(task=ref, error_info=failure) for ref in unused]


def _record_result(  # noqa: PLR0911 - one return per kind of job
    pool: Pool,
    context: Context,
    ended: AnyJob | None,
    *,
    error: str,
    error_info: tuple[str, ...],
    result: str,
) -> list[ev.Event]:
    """Return the events that record the outcome of a job. See `end_job` for the arguments."""
    match ended:
        case None:
            return []
        case BackupTargetJob(task=""):
            return [BackupTargetScanned(name=ended.schedule)]
        case BackupTargetJob() | RemovalJob() if not error:
            return [ev.TaskSucceeded(task=TaskRef(ended.task), result=result)]
        case BackupTargetJob():
            failure = error_info or (BACKUP_FAILED, error)
            return [ev.TaskFailed(task=TaskRef(ended.task), error_info=failure)]
        case RemovalJob():
            failure = error_info or (OperationNotAllowed.code, error)
            return fail_ejection(pool, TaskRef(ended.task), failure)
        case UpdateJob():
            return [end_update(pool.record, error)]
        case PatchJob():
            return end_patch(pool, context, ended, error)
        case ForecastJob():
            return end_forecast(pool, context, error=error, result=result)
        case ValidationJob():
            failure = error_info or ((VALIDATION_ABORTED, error) if error else ())
            return end_validation(pool, context, ended, failure=failure, result=result)
        case FailoverJob():
            return end_failover_request(context, pool.vms[VmRef(ended.vm)], ended.action, error)
        case SiteReplicationJob():
            return (
                record_site_replica_failure(context, pool.vms[VmRef(ended.vm)], error)
                if error
                else []
            )
    assert_never(ended)


def _failover_task(pool: Pool, context: Context, job: str) -> TaskRef:
    """Return the task reference for the failover job with the ID `job`, or NULL_TASK."""
    found = (each for each, _ in failover_entries(pool, context.now) if each.id == job)
    return TaskRef(next((each.task for each in found), NULL_TASK))


@call(command, role=Role.POOL_ADMIN, result=_failover_task, errors=(OperationNotAllowed.code,))
def begin_job(pool: Pool, context: Context, job: str, label: str) -> list[ev.Event]:
    """vmpool extension: return the task of the failover job whose id is `job`.

    The first call creates the task, with the name `label`. No user can create a task in its place.
    The call fails if the failover is no longer requested.
    """
    task = _failover_task(pool, context, job)
    if task == NULL_TASK:
        raise OperationNotAllowed("the failover is no longer requested")
    if task in pool.tasks:
        return []
    return [ev.TaskCreated(task=task, uuid=derive(task, "uuid"), name_label=label)]


def _removal_jobs(pool: Pool) -> QueueEntries:
    for ref, ejection in pool.in_flight(Ejection).items():
        job = RemovalJob(
            id=pool.tasks[ref].uuid,
            name=f"Removal of {ejection.name}",
            lane="machines",
            note=pool.tasks[ref].name_description,
            task=ref,
            machine=ejection.machine,
            machine_name=ejection.name,
            is_cancelling=ejection.is_cancelling,
        )
        yield job, 1


def update_job_id(update: Mapping[str, str]) -> str:
    """Return the ID of the job for a value of the pool's `software_update`."""
    if "patch" in update:
        return patch_job_id(update)
    return derive(update["packages"], _UPDATE_PURPOSE.format(update.get("version")))


def _update_jobs(pool: Pool) -> QueueEntries:
    if patch := patch_job(pool.record):
        yield patch, 1
    elif pool.record.is_updating:
        update = pool.record.software_update
        job = UpdateJob(
            id=update_job_id(update),
            name=f"Update to {update['version']}",
            lane="machines",
            note=update.get("step", ""),
            version=update["version"],
            packages=update["packages"],
            in_place=update.get("in_place") == "true",
            allow_overcommit=update.get("allow_overcommit") == "true",
            parallel=int(update.get("parallel", 1)),
        )
        yield job, 1


def _site_replication_jobs(pool: Pool, now: datetime) -> QueueEntries:
    """Yield (job, concurrency limit) for replications to other pools, earliest due first.

    Jobs that are not due yet have the status SCHEDULED. All jobs share one queue lane, except that
    a VM for whose switchover another pool is waiting gets a separate lane. Such a job runs
    immediately, even if it is not due.
    """
    concurrency = PARALLEL_COPIES.value_in(pool.record.other_config)
    for due, vm, replication in sorted(pending_site_replications(pool), key=lambda each: each[0]):
        is_awaited = replication.handover_until > now
        is_due = is_awaited or EPOCH < due <= now
        until = "" if is_due or due == EPOCH else f"at {format_timestamp(due)}"
        name = f"{'Switchover' if is_awaited else 'Replication'} of {vm.config.name_label}"
        job = SiteReplicationJob(
            id=derive(vm.uuid, _REPLICA_PURPOSE.format(replication.pool)),
            name=f"{name} to {replication.pool}",
            lane=f"handover of {vm.uuid}" if is_awaited else "replicas",
            status=JobStatus.RUNNING if is_due else JobStatus.SCHEDULED,
            note="; ".join(filter(None, (until, replication.error or replication.progress))),
            vm=vm.ref,
            pool=replication.pool,
            takes_over=replication.takes_over,
            is_awaited=is_awaited,
            is_running_remotely=replication.is_running_remotely,
            has_failed=bool(replication.error),
            progress=replication.progress,
            halted_incarnation=vm.last_incarnation if vm.power_state is PowerState.HALTED else -1,
        )
        yield job, concurrency


def _scan_job(name: str, schedule: BackupScheduleState) -> BackupTargetJob:
    target = schedule.settings.target
    return BackupTargetJob(
        id=derive(target, _SCAN_PURPOSE.format(name)),
        name=f"{backup_schedule_label(name)}: {SCAN}",
        lane=f"{SCAN} {name}",
        action=SCAN,
        schedule=name,
        target=target,
        has_store=bool(schedule.store),
    )


def _backup_jobs(pool: Pool) -> QueueEntries:
    """Yield (job, concurrency limit) for scans of backup targets, then for backup tasks.

    Each schedule's target is scanned once per term. A schedule's tasks have the limit 0 until then,
    because the scan may initialize the target, which two jobs must not do concurrently. A check
    does not wait, because its target may replace one that hangs. Afterwards the limit is
    READERS_MAX for read-only actions and 1 for others. A user's read-only jobs beyond
    READERS_PER_USER_MAX per lane have the status WAITING.

    A further scan, for which nothing waits, tells a store about deleted VMs.
    """
    schedules = pool.record.schedules
    unscanned = [name for name, each in schedules.items() if each.scanned_in != pool.term]
    yield from ((_scan_job(name, schedules[name]), 1) for name in unscanned)
    for name, each in schedules.items():
        if each.vms_changed_at and name not in unscanned:
            scan = _scan_job(name, each)
            yield with_changes(scan, id=derive(scan.id, str(each.vms_changed_at))), 1
    readers = Counter[tuple[str, str]]()
    for ref, request in pool.in_flight(BackupJobRecord).items():
        task, name = pool.tasks.get(ref), request.schedule
        if task is None:
            continue
        is_check, settings = request.action is BackupAction.CHECK, settings_of(pool.record, name)
        job = BackupTargetJob(
            id=task.uuid,
            name=f"{backup_schedule_label(name)}: {request.action}",
            lane=request.action.value if is_check else f"{request.action} {name}",
            status=JobStatus.CANCELLING if request.is_cancelling else JobStatus.RUNNING,
            note=f"{task.progress:.0%}" if task.progress else "",
            action=request.action.value,
            schedule=name,
            target=request.path if is_check else target_of(settings),
            has_store=name in schedules and bool(schedules[name].store),
            task=ref,
            vms=",".join(request.vms),
            concurrency=store_concurrency(pool, name),
            host_concurrency=host_concurrency(pool),
            machine_concurrency=machine_concurrency(pool, name),
            restore_point=request.restore_point,
            new_name=request.new_name,
            force=request.force,
            is_disconnected=request.is_disconnected,
            devices=",".join(request.devices),
            sr=request.sr,
            network=request.network,
            path=request.path,
            is_scheduled=request.is_scheduled,
            time_zone=(settings or pool.record).time_zone,
            compression=settings.compression if settings else BackupCompression.NONE,
        )
        is_exclusive = request.action not in _READ_ONLY_ACTIONS
        if not is_exclusive and job.status is JobStatus.RUNNING:
            key = job.lane, owner_of(task.owner.name)
            readers[key] += 1
            if readers[key] > READERS_PER_USER_MAX:
                job = with_changes(job, status=JobStatus.WAITING)
        is_blocked = name in unscanned and not is_check
        yield job, 0 if is_blocked else 1 if is_exclusive else READERS_MAX
