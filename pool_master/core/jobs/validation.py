"""API methods that queue a validation of the pool and record its report.

The machine service on the leader's machine runs the checks (`vmpool/validation`), and removes the
objects that they have created. Its worker can die at any moment, and a host can keep a disk from
being deleted. Whenever a validation ends and something may be left, the pool therefore queues a
cleanup job, and repeats it until nothing is left.

One validation runs at a time. None runs during an update or the removal of a machine, which
restart hosts and masters and would make checks fail without a fault.

See docs/design/installation.md#validation.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from typing import Annotated, Any, Final

import msgspec

from pool_master.core.log import events as ev
from pool_master.core.log import validation_events as vev
from pool_master.core.log.context import Context
from pool_master.core.protection.host_replication.configuration import format_timestamp
from pool_master.core.rules.calls import call
from pool_master.core.rules.lookup import host_of, network_of, sr_of
from pool_master.core.rules.managed_state import is_validation
from pool_master.core.rules.storage.disks import vbds_of_vdi
from pool_master.core.schema.datamodel import command, query
from pool_master.core.state.derived import Index
from pool_master.core.state.ejection import Ejection
from pool_master.core.state.pool import TABLE_OF_CLASS, Pool
from pool_master.core.state.pool_record import PoolRecord
from pool_master.core.state.task import Task
from pool_master.core.state.validation import Validation
from pool_master.core.state.with_changes import with_changes
from shared.backup.managed_state import OwningJob
from shared.limits.ranges import PROGRESS_RANGE
from shared.process.backoff import backoff_delay_s
from shared.protocol.codec import EPOCH
from shared.xenapi.enums import JobPurpose, Role
from shared.xenapi.errors import OperationNotAllowed, OtherOperationInProgress
from shared.xenapi.jobs import JobStatus, ValidationJob
from shared.xenapi.refs import HostRef, NetworkRef, SrRef, TaskRef, VifRef, derive
from shared.xenapi.validation import TEXT_CHARACTERS_MAX, Outcome, Report, Selection, bound_report

# A validation fails if no worker has begun it within this time.
START_TIMEOUT_S: Final = 300
# The time limit grows with the number of hosts and SRs. It covers all attempts.
TIME_LIMIT_MIN_S: Final = 3_600
TIME_LIMIT_PER_OBJECT_S: Final = 900
TIME_LIMIT_MAX_S: Final = 86_400
CLEANUP_DELAY_MIN_S: Final = 15.0
CLEANUP_DELAY_MAX_S: Final = 1_800.0
# The error code of a validation that has ended without a report.
VALIDATION_ABORTED: Final = "VALIDATION_ABORTED"
_LANE: Final = "validation"
# Seed of derived IDs: do not reword.
_CLEANUP_PURPOSE: Final = "cleanup"


def _task(context: Context) -> TaskRef:
    return context.task


@call(
    command,
    role=Role.POOL_OPERATOR,
    result=_task,
    has_async=False,
    errors=("HANDLE_INVALID", VALIDATION_ABORTED),
)
def validate(
    pool: Pool,
    context: Context,
    *,
    hosts: tuple[HostRef, ...] = (),
    srs: tuple[SrRef, ...] = (),
    networks: tuple[NetworkRef, ...] = (),
) -> list[ev.Event]:
    """vmpool extension: test the pool with real operations on temporary VMs, and return the task.

    If all three sets are empty, the whole pool is tested. The task shows the progress and the
    current step, and can be cancelled. It succeeds when all checks have run, even if some have
    failed. pool.get_validation then returns the report, and the task's result is the report's `at`.
    """
    if context.task in pool.tasks:
        return []
    selection = Selection(
        hosts=tuple(host_of(pool, ref).ref for ref in dict.fromkeys(hosts)),
        srs=tuple(sr_of(pool, ref).ref for ref in dict.fromkeys(srs)),
        networks=tuple(network_of(pool, ref).ref for ref in dict.fromkeys(networks)),
    )
    if running := dict.fromkeys(pool.in_flight(Validation), "validate"):
        raise OtherOperationInProgress("pool", pool.record.ref, running)
    if pool.record.is_updating:
        raise OperationNotAllowed("the pool is being updated; validate it after the update")
    if pool.in_flight(Ejection):
        raise OperationNotAllowed("a machine is being removed; validate the pool after the removal")
    size = len(pool.hosts) + len(pool.srs)
    accepted = vev.ValidationAccepted(
        task=context.task,
        task_uuid=context.task_uuid,
        name_label=context.label,
        selection=selection,
        time_limit_s=min(TIME_LIMIT_MIN_S + size * TIME_LIMIT_PER_OBJECT_S, TIME_LIMIT_MAX_S),
    )
    return [accepted]


@call(query)
def get_validation(pool: Pool) -> str:
    """vmpool extension: return the last validation's report as JSON, or "" if there is none.

    The report has the time `at`, the `user` who requested it, the `version` of vmpool, the facts of
    the `hosts`, and the `checks`. If it would exceed 256 KiB, passed checks are left out first, and
    `omitted` has their number by outcome.
    """
    report = pool.record.validation.report
    return "" if report is None else msgspec.json.encode(report).decode()


def validation_summary(_pool: Pool, record: PoolRecord) -> dict[str, str]:
    """Return the time of the last report and its number of checks by outcome; empty if none."""
    if (report := record.validation.report) is None:
        return {}
    return {"at": report.at, **{each.value: str(report.count(each)) for each in Outcome}}


@call(command, role=Role.POOL_ADMIN, errors=(OperationNotAllowed.code,))
def begin_validation(pool: Pool, task: Task) -> list[ev.Event]:
    """vmpool extension: record that a job worker begins an attempt at a validation."""
    _assert_validating(pool, task)
    return [vev.ValidationAttempted(task=task.ref)]


@call(command, role=Role.POOL_ADMIN)
def report_validation(
    pool: Pool, task: Task, progress: Annotated[float, PROGRESS_RANGE], step: str
) -> list[ev.Event]:
    """vmpool extension: report the progress and the current step of a validation."""
    _assert_validating(pool, task)
    step = step[:TEXT_CHARACTERS_MAX]
    if (task.progress, task.name_description) == (progress, step):
        return []
    return [ev.OperationProgressed(task=task.ref, progress=progress, remark=step)]


def _assert_validating(pool: Pool, task: Task) -> None:
    if not isinstance(pool.operations.get(task.ref), Validation):
        raise OperationNotAllowed("the task is not a validation that is in progress")


# The objects that any job has created, by class.
_JOB_OBJECTS: Final = {
    name: Index[Any](TABLE_OF_CLASS[name], lambda record: record.job is not None)
    for name in ("VM", "VDI", "network")
}


@call(query)
def get_job_objects(pool: Pool, purpose: JobPurpose, job_id: str) -> dict[str, str]:
    """vmpool extension: return the class of each VM, disk and network that a job has created.

    These are the objects whose field `job` has this purpose and ID.
    """
    job = OwningJob(purpose, job_id)
    return {
        record.ref: name
        for name, index in _JOB_OBJECTS.items()
        for record in index.find(pool)
        if record.job == job
    }


@call(query)
def get_validation_objects(pool: Pool) -> dict[str, str]:
    """vmpool extension: return the class of each object that a validation's cleanup must remove.

    These are the VMs, disks and networks of all validations, and the unfinished tasks of the last
    validation's workers. A disk or network that another VM uses is left out.
    """
    vms = [vm.ref for vm in _JOB_OBJECTS["VM"].find(pool) if is_validation(vm.job)]
    disks = [
        vdi.ref
        for vdi in _JOB_OBJECTS["VDI"].find(pool)
        if is_validation(vdi.job)
        if all(vbd.config.VM in vms for vbd in vbds_of_vdi(pool, vdi.ref))
    ]
    networks = [
        network.ref
        for network in pool.networks.values()
        if is_validation(network.job)
        if all(
            pool.vifs[VifRef(vif)].config.VM in vms
            for vif in pool.linked_refs("network.VIFs", network.ref)
        )
    ]
    job = pool.record.validation.job
    workers = (job, derive(job, _CLEANUP_PURPOSE)) if job else ()
    tasks = [x.ref for x in pool.tasks.values() if x.owner.job in workers and not x.is_finished]
    classes: dict[str, Sequence[str]] = {
        "task": tasks,
        "VM": vms,
        "VDI": disks,
        "network": networks,
    }
    return {ref: name for name, refs in classes.items() for ref in refs}


def validation_jobs(pool: Pool, now: datetime) -> Iterator[tuple[ValidationJob, int]]:
    """Yield (job, concurrency limit) for the validation in progress, or for a pending cleanup."""
    state = pool.record.validation
    for ref, validation in pool.in_flight(Validation).items():
        job = ValidationJob(
            id=pool.tasks[ref].uuid,
            name="Validation",
            lane=_LANE,
            status=JobStatus.CANCELLING if validation.is_cancelling else JobStatus.RUNNING,
            note=pool.tasks[ref].name_description,
            task=ref,
            hosts=",".join(validation.selection.hosts),
            srs=",".join(validation.selection.srs),
            networks=",".join(validation.selection.networks),
            attempts=validation.attempts,
        )
        yield job, 1
    if state.cleanup_due != EPOCH:
        is_due = state.cleanup_due <= now
        job = ValidationJob(
            id=derive(state.job, _CLEANUP_PURPOSE),
            name="Cleanup after a validation",
            lane=_LANE,
            status=JobStatus.RUNNING if is_due else JobStatus.SCHEDULED,
            note="" if is_due else f"at {format_timestamp(state.cleanup_due)}",
        )
        yield job, 1


def end_validation(
    pool: Pool, context: Context, job: ValidationJob, *, failure: tuple[str, ...], result: str
) -> list[ev.Event]:
    """Return the events that end a validation or a cleanup, and schedule the next cleanup.

    Args:
        failure: the error of a validation that has no report, or an empty tuple.
        result: the report as JSON.
    """
    is_clean = not get_validation_objects(pool)
    if not job.task:
        failures = 0 if is_clean else pool.record.validation.cleanup_failures + 1
        return [_schedule_cleanup(pool, None if is_clean else context.now, failures)]
    task = pool.tasks[TaskRef(job.task)]
    cleanup = [] if is_clean else [_schedule_cleanup(pool, context.now, 0)]
    if failure:
        return [ev.TaskFailed(task=task.ref, error_info=failure), *cleanup]
    try:
        report = msgspec.json.decode(result, type=Report)
    except msgspec.DecodeError as error:
        return [_abort(task.ref, f"its report is invalid: {error}"), *cleanup]
    is_partial = bool(job.hosts or job.srs or job.networks)
    at, user = format_timestamp(context.now), task.owner.name
    report = bound_report(with_changes(report, at=at, user=user, is_partial=is_partial))
    return [
        vev.ValidationCompleted(pool=pool.record.ref, report=report),
        ev.TaskSucceeded(task=task.ref, result=at),
        *cleanup,
    ]


def decide_overdue_validations(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that end a validation which has not begun, or not ended, in time."""
    for validation in pool.in_flight(Validation).values():
        age_s = (context.now - validation.accepted_at).total_seconds()
        if age_s > validation.time_limit_s:
            reason = f"it has not finished within {validation.time_limit_s // 60} minutes"
        elif age_s > START_TIMEOUT_S and not validation.attempts:
            reason = (
                "it was never started; vmpool-machine must be running on the leader's machine, so "
                "run `vmpool doctor` there"
            )
        else:
            continue
        return abort_validations(pool, context, reason)
    return []


def abort_validations(pool: Pool, context: Context, reason: str) -> list[ev.Event]:
    """Return the events that end the validation in progress, if there is one, without a report.

    The dispatcher then stops its worker. A cleanup follows, because that worker may be active.
    """
    ended = [_abort(ref, reason) for ref in pool.in_flight(Validation)]
    return [*ended, _schedule_cleanup(pool, context.now, 0)] if ended else []


def _abort(task: TaskRef, reason: str) -> ev.Event:
    return ev.TaskFailed(task=task, error_info=(VALIDATION_ABORTED, reason))


def _schedule_cleanup(pool: Pool, now: datetime | None, failures: int) -> ev.Event:
    """Return the event that schedules a cleanup after a backoff. `now=None` unschedules it."""
    delay_s = backoff_delay_s(failures, initial_s=CLEANUP_DELAY_MIN_S, max_s=CLEANUP_DELAY_MAX_S)
    due = EPOCH if now is None else now + timedelta(seconds=delay_s)
    return vev.ValidationCleanupScheduled(pool=pool.record.ref, due=due, failures=failures)
