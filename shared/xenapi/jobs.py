"""The entries of the job queue, as returned by `task.get_jobs`.

The leader's machine runs these jobs outside the master process. On the wire, each entry is a map of
strings whose `kind` selects one of the classes here.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct

from shared.xenapi.enums import BackupCompression
from shared.xenapi.patching import PatchGuests
from shared.xenapi.refs import NULL_NETWORK, NULL_SR

# The actions that can be requested for a replica of another pool's VM.
PLANNED_FAILOVER: Final = "planned-failover"
UNPLANNED_FAILOVER: Final = "unplanned-failover"
TEST_FAILOVER: Final = "test-failover"
# The longest time for which a failover waits for VMs with a lower `order`. It exceeds the longest
# `start_delay`, so that a database can fail over and boot before its application starts.
FAILOVER_WAIT_S_MAX: Final = 900
# The longest time for which a failover waits for VMs with the same `order`.
SAME_ORDER_WAIT_S_MAX: Final = 120
# The number of concurrent failovers in a scope after that time.
CONCURRENT_FAILOVERS_MAX: Final = 16
# The dispatcher tells the leader at this interval that a job's worker is still running.
WORKER_HEARTBEAT_INTERVAL_S: Final = 20.0
# The action that lists the backups in a target for the pool.
SCAN: Final = "scan"
# The action of VM_backup.check_target.
CHECK: Final = "check"
# The name under which a client stores the backup secrets that it wants to have checked. They replace
# the schedule's own secrets only if the check succeeds.
CHECK_SECRETS: Final = "vmpool-target-check"
# The environment variable that tells a job worker that its machine is a tiebreaker.
TIEBREAKER_VARIABLE: Final = "VMPOOL_TIEBREAKER"


class JobStatus(StrEnum):
    """The scheduling state of a job queue entry."""

    RUNNING = "running"  # The leader's machine runs or starts a worker for the job.
    WAITING = "waiting"  # The job is due, but other jobs are ahead of it.
    SCHEDULED = "scheduled"  # The job is not due yet.
    CANCELLING = "cancelling"  # The job's worker must be stopped.


class WorkerHeartbeat(NamedTuple):
    """The leader's last sign of life from a job's worker. The times are those of its event loop.

    Attributes:
        busy_at: The last heartbeat before which the worker had read or written data.
        is_serial: The worker is `vmpool site run-jobs`, for which all other site jobs wait.
    """

    at: float
    busy_at: float = 0.0
    is_serial: bool = False


class QueuedJob(Struct, frozen=True, kw_only=True, tag_field="kind", tag=True):
    """The fields that all job queue entries share.

    Attributes:
        id: A UUID that is stable while the job is queued. It is the task's UUID if there is a task.
        name: The display name.
        lane: The concurrency group. A job waits only for other jobs in the same lane.
        status: Whether the job should run now.
        note: The job's progress or the reason why it waits, for display.
    """

    id: str
    name: str
    lane: str
    status: JobStatus = JobStatus.RUNNING
    note: str = ""


class BackupTargetJob(QueuedJob, frozen=True, kw_only=True, tag="backups"):
    """A job on a backup target: either a SCAN or a task requested through VM_backup.

    Attributes:
        action: SCAN, or the requested action.
        schedule: The name of the backup schedule.
        target: The location of that schedule's backups, or the location to CHECK.
        has_store: The pool has recorded the schedule's store, so no job may create another.
        task: The task reference, or "" for a scan.
        vms: Comma-separated VM UUIDs.
        concurrency: The number of VMs that may be backed up concurrently.
        host_concurrency: The same for the VMs of one host, or 0 for no separate limit.
        machine_concurrency: The same for the VMs that one master copies.
        masters: The number of masters whose machines may share the VMs of a run.
        needs_assistants: The run has waiting VMs that the other masters' machines may take.
        restore_point: Selects a restore point by its timestamp.
        new_name: The name of a restored VM.
        path: The path in the guest from which files are listed or restored.
        is_disconnected: Whether the VIFs of a restored VM are disconnected.
        devices: The comma-separated disks that are restored in place, or "" for all.
        is_scheduled: Whether the schedule, rather than a user, started the job.
        compression: The compression of new images in a directory.
    """

    action: str
    schedule: str = ""
    target: str = ""
    has_store: bool = False
    task: str = ""
    vms: str = ""
    concurrency: int = 1
    host_concurrency: int = 0
    machine_concurrency: int = 0
    masters: int = 1
    needs_assistants: bool = False
    restore_point: str = ""
    new_name: str = ""
    sr: str = NULL_SR
    network: str = NULL_NETWORK
    path: str = ""
    force: bool = False
    is_disconnected: bool = False
    devices: str = ""
    is_scheduled: bool = False
    time_zone: str = "UTC"
    compression: BackupCompression = BackupCompression.NONE


class SiteReplicationJob(QueuedJob, frozen=True, kw_only=True, tag="replica"):
    """A job that replicates a VM to another pool, or switches the VM over to that pool.

    Attributes:
        vm: The VM reference.
        pool: The name of the destination pool.
        takes_over: The destination may turn a VM that it has run itself into the replica.
        is_awaited: The destination is waiting for a switchover.
        is_running_remotely: The destination already runs the VM.
        has_failed: The previous attempt failed.
        progress: The last reported progress of a long transfer.
        halted_incarnation: The VM's last incarnation if it is halted, otherwise -1. The worker
            reports this value back with the result.
    """

    vm: str
    pool: str
    takes_over: bool
    is_awaited: bool
    is_running_remotely: bool
    has_failed: bool
    progress: str
    halted_incarnation: int


class FailoverJob(QueuedJob, frozen=True, kw_only=True, tag="failover"):
    """A failover or test failover to this pool's replica of another pool's VM.

    Attributes:
        vm: The replica.
        action: PLANNED_FAILOVER, UNPLANNED_FAILOVER or TEST_FAILOVER.
        restore_point: A prefix of the timestamp of the restore point to use, or "" for the latest.
        delay_s: The delay between this failover and the next one.
        task: The task that task.begin_job creates for the job.
    """

    vm: str
    action: str
    restore_point: str
    delay_s: int
    task: str = ""


class UpdateJob(QueuedJob, frozen=True, kw_only=True, tag="update"):
    """A software update of all machines, as requested by pool.set_software_update."""

    version: str
    packages: str
    in_place: bool
    allow_overcommit: bool
    parallel: int = 1


class PatchJob(QueuedJob, frozen=True, kw_only=True, tag="patch"):
    """A patch run as requested by pool.patch, or with `is_check` by pool.check_packages.

    Attributes:
        run: The ID with which the machines respond. A resumed run has a new one.
        machines: The space-separated UUIDs of the selected machines.
        ignores_plan: The run does not wait for the failover plan, which did not hold at its start.
        machine: The UUID of the machine that must be finished first, or "".
        boot_id: The boot of that machine which the run's reboot ends, or "" before the reboot.
    """

    run: str
    is_check: bool
    machines: str
    is_security_only: bool
    guests: PatchGuests
    allow_overcommit: bool
    ignores_plan: bool
    reboot_timeout_s: int
    machine: str
    boot_id: str


class RemovalJob(QueuedJob, frozen=True, kw_only=True, tag="removal"):
    """The removal of a machine from the pool.

    `machine` is its UUID. If `is_cancelling` is set, the worker decides whether it is too late to
    cancel.
    """

    task: str
    machine: str
    machine_name: str
    is_cancelling: bool


class ForecastJob(QueuedJob, frozen=True, kw_only=True, tag="forecast"):
    """The daily failover forecast. Its result is a `ForecastReport` as JSON.

    `needs_pairs` means that the pool is configured to tolerate the failure of two machines.
    `sequence` is the number of the last event that the simulated state must include.
    """

    sequence: int
    needs_pairs: bool = False


class ValidationJob(QueuedJob, frozen=True, kw_only=True, tag="validation"):
    """A validation, whose result is a `Report` as JSON, or only the cleanup after one.

    With the status CANCELLING, a worker must still clean up and end the job.

    Attributes:
        task: The task reference, or "" for a cleanup.
        hosts: The comma-separated references of the selected hosts. `srs` and `networks` are alike.
        attempts: The number of workers that have begun the validation so far.
    """

    task: str = ""
    hosts: str = ""
    srs: str = ""
    networks: str = ""
    attempts: int = 0


SiteJob = SiteReplicationJob | FailoverJob
AnyJob = (
    BackupTargetJob
    | SiteReplicationJob
    | FailoverJob
    | UpdateJob
    | PatchJob
    | RemovalJob
    | ForecastJob
    | ValidationJob
)


def encode_job(job: QueuedJob) -> dict[str, str]:
    """Return a job queue entry as the map of strings that the API sends."""
    fields = msgspec.to_builtins(job).items()
    return {key: str(x).lower() if isinstance(x, bool) else str(x) for key, x in fields}


def decode_job(fields: Mapping[str, str]) -> AnyJob:
    """Parse a job queue entry from the map of strings that the API sends.

    Raises:
        msgspec.ValidationError: The `kind` is unknown, or a field is missing or invalid.
    """
    job: AnyJob = msgspec.convert(fields, AnyJob, strict=False)
    return job
