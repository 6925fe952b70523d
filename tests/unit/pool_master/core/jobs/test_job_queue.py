"""The job queue: scheduling order, and the effect of each job outcome."""

import pytest

from pool_master.core.log import events as ev
from pool_master.core.protection.host_replication.configuration import RETRY_DELAY_S_MIN
from pool_master.core.rules.managed_state import set_state
from pool_master.core.state.with_changes import with_changes
from pool_master.shell.leader.task_expiry import decide_task_expiry
from shared.backup.managed_state import HeldReplica
from shared.settings.definitions import PARALLEL_COPIES
from shared.xenapi.errors import ValueNotSupported
from shared.xenapi.jobs import (
    BackupTargetJob,
    FailoverJob,
    QueuedJob,
    RemovalJob,
    SiteReplicationJob,
    UpdateJob,
)
from shared.xenapi.refs import TaskRef, VmRef, derive, derive_ref
from tests.support.facts import HOST, POOL, VM_UUID, a_pool, host_uuid, master_elected, vm_created
from tests.support.jobs import end_first_job, queued_jobs
from tests.support.spec import Example, given

VMS = {name: VmRef(derive_ref(name, "VM")) for name in ("a", "b", "c")}
FOLDER = {"target": "/srv/backups"}


def turns(example: Example, kind: type[QueuedJob] = QueuedJob) -> list[str]:
    return [f"{work.name} {work.status}" for work in queued_jobs(example, kind)]


def statuses(example: Example, kind: type[QueuedJob]) -> list[str]:
    return [work.status for work in queued_jobs(example, kind)]


def scheduled() -> Example:
    example = given(*a_pool(2), vm_created())
    return example.when_called("pool.set_backup_schedule", POOL, FOLDER).then_apply()


def replicated() -> Example:
    made = (vm_created(ref, derive(name, "VM"), name_label=name) for name, ref in VMS.items())
    example = given(*a_pool(1), *made)
    for ref in VMS.values():
        example.after(1).when_called("VM.replicate_to_pool", ref, "attic", 900, [1]).then_apply()
    return example


def task_of_worker(example: Example, job: str) -> TaskRef:
    """Record that the worker of a job has created a task, as it does before each transfer."""
    task, worker = TaskRef(derive_ref(job, "own task")), ev.ActorKind.MACHINE
    created = ev.TaskCreated(task=task, uuid=derive(job, "own task"), name_label="export")
    example.record([created], ev.Actor(worker, "vmpool", session=f"session/{job}"))
    return task


@pytest.mark.parametrize("problem", ["", "the worker was interrupted 5 times"])
def test_the_task_of_a_dead_worker_fails_when_its_job_ends(problem: str) -> None:
    example = replicated()
    own, other = (task_of_worker(example, x.id) for x in queued_jobs(example, QueuedJob)[:2])
    tasks = end_first_job(example, QueuedJob, problem).pool.tasks
    assert (tasks[own].error_info[0], tasks[other].is_finished) == ("JOB_ABORTED", False)


def test_the_task_of_a_dead_worker_fails_when_its_job_has_left_the_queue() -> None:
    example = scheduled()
    task = task_of_worker(example, queued_jobs(example, BackupTargetJob)[0].id)
    assert decide_task_expiry(example.pool) == []
    example.when_called("pool.set_backup_schedule", POOL, {}).then_apply()
    example.and_given(*decide_task_expiry(example.pool))
    assert example.pool.tasks[task].error_info[0] == "JOB_ABORTED"
    assert decide_task_expiry(example.pool) == []


def test_a_backup_job_has_the_compression_of_its_schedule() -> None:
    example = scheduled().when_called("VM_backup.run", []).then_apply()
    example.when_called("pool.set_backup_schedule", POOL, {"compression": "gzip"}).then_refused(
        "VALUE_NOT_SUPPORTED", "compression", "gzip", "use none or zstd"
    )
    assert queued_jobs(example, BackupTargetJob)[-1].compression == "none"
    example.when_called("pool.set_backup_schedule", POOL, {"compression": "zstd"}).then_apply()
    assert queued_jobs(example, BackupTargetJob)[-1].compression == "zstd"


def test_each_leader_s_machine_scans_a_target_before_anything_else_is_done_there() -> None:
    example = scheduled().when_called("VM_backup.run", []).then_apply()
    before, after = ["Backups: scan running", "Backups: run waiting"], ["Backups: run running"]
    assert turns(example) == before
    assert turns(end_first_job(example, BackupTargetJob, "it is not mounted")) == after
    example.when_called("pool.set_backup_schedule", POOL, {**FOLDER, "verify": "0"}).then_apply()
    assert turns(example) == after, "it is the same target"
    assert turns(example.and_given(master_elected(2))) == before


def test_a_check_neither_waits_for_a_hanging_target_nor_prevents_its_replacement() -> None:
    example = scheduled().when_called("VM_backup.check_target", "/srv/other").then_apply()
    assert turns(example) == ["Backups: scan running", "Backups: check running"]
    example.when_called("pool.set_backup_schedule", POOL, {"target": "/srv/third"}).then_apply()
    targets = [job.target for job in queued_jobs(example, BackupTargetJob)]
    assert targets == ["/srv/third", "/srv/other"]


def test_a_check_needs_no_schedule_but_a_valid_name_and_target() -> None:
    example = given(*a_pool(1))
    for arguments in (("relative", ""), ("/srv", "../etc")):
        refusal = example.when_called("VM_backup.check_target", *arguments).refusal
        assert isinstance(refusal, ValueNotSupported)
    example.when_called("VM_backup.check_target", "/srv", "new").then_apply()
    assert [job.target for job in queued_jobs(example, BackupTargetJob)] == ["/srv/new"]


def test_the_scan_of_an_earlier_target_does_not_count_for_the_next() -> None:
    example = scheduled()
    (earlier,) = queued_jobs(example, BackupTargetJob)
    example.when_called("pool.set_backup_schedule", POOL, {"target": "/srv/other"}).then_apply()
    example.when_called("task.end_job", earlier.id).then_nothing_new()


def test_one_backup_run_at_a_time_and_some_restores_beside_it() -> None:
    example = end_first_job(scheduled(), BackupTargetJob)
    made = {"2024-04-20T01-00-00Z": "untested"}
    example.when_called("VM_backup.introduce", VM_UUID, "vm", made).then_apply()
    (backups,) = example.pool.vm_backups
    for asked in (*[("VM_backup.run", [])] * 2, *[("VM_backup.restore", backups)] * 4):
        example.when_called(*asked).then_apply()
    assert statuses(example, BackupTargetJob) == ["running", "waiting", *["running"] * 3, "waiting"]
    end_first_job(example, BackupTargetJob, "no space")
    assert turns(example)[0] == "Backups: run running"
    assert ("BACKUP_FAILED", "no space") in [x.error_info for x in example.pool.tasks.values()]


def test_removals_and_updates_do_not_wait_for_backups() -> None:
    example = end_first_job(scheduled(), BackupTargetJob)
    for _ in range(3):
        example.when_called("VM_backup.run", []).then_apply()
    machines = {host_uuid(1): {"name": "n1", "needed": ""}}
    example.when_called("pool.set_machines", POOL, machines).then_apply()
    example.when_called("pool.eject", HOST).then_apply()
    assert statuses(example, RemovalJob) == ["running"]
    update = {"version": "0.2.0", "packages": f"debian12_amd64={'ab' * 32}"}
    end_first_job(example, RemovalJob).when_called(
        "pool.set_software_update", POOL, update
    ).then_apply()
    assert statuses(example, UpdateJob) == ["running"]


@pytest.mark.parametrize(("limit", "running"), [("", 2), ("1", 1), ("3", 3)])
def test_concurrent_replications_follow_the_pool_limit(limit: str, running: int) -> None:
    example = replicated()
    if limit:
        example.when_called(
            "pool.add_to_other_config", POOL, PARALLEL_COPIES.key, limit
        ).then_apply()
    assert statuses(example, SiteReplicationJob) == ["running"] * running + ["waiting"] * (
        3 - running
    )


@pytest.mark.parametrize(
    ("settings", "targets", "expected"),
    [
        ({}, ["/srv/a"], (8, 2)),
        ({}, ["s3:https://s3.example.com/bucket/a"], (8, 2)),
        ({}, ["/srv/a", "/srv/b"], (4, 2)),
        ({"parallel-disks": "16"}, ["/srv/a"], (2, 2)),
        ({"parallel-copies": "1"}, ["/srv/a"], (1, 2)),
        ({"parallel-copies": "9"}, ["/srv/a"], (9, 5)),
    ],
)
def test_backup_runs_share_half_of_the_transfers_unless_a_user_has_set_their_limit(
    settings: dict[str, str], targets: list[str], expected: tuple[int, int]
) -> None:
    example = given(*a_pool(2), vm_created())
    for key, value in settings.items():
        example.when_called("pool.add_to_other_config", POOL, key, value).then_apply()
    for name, target in zip("ab", targets, strict=False):
        example.when_called("pool.set_backup_schedule", POOL, {"target": target}, name).then_apply()
        example.when_called("VM_backup.run", [], name).then_apply()
    runs = [x for x in queued_jobs(example, BackupTargetJob) if x.action == "run"]
    assert [(x.concurrency, x.host_concurrency) for x in runs] == [expected] * len(targets)
    assert [x.machine_concurrency for x in runs] == [2 * x.startswith("s3:") for x in targets]


def test_no_limit_stops_all_copies() -> None:
    asked = ("pool.add_to_other_config", POOL, PARALLEL_COPIES.key, "0")
    assert replicated().when_called(*asked).refusal is not None


def test_a_replica_that_has_failed_lets_others_go_first() -> None:
    example = end_first_job(replicated(), SiteReplicationJob, "attic does not answer")
    others = ["Replication of b to attic running", "Replication of c to attic running"]
    assert turns(example) == [*others, "Replication of a to attic scheduled"]
    assert turns(example.after(RETRY_DELAY_S_MIN)) == [*others, "Replication of a to attic waiting"]


def test_a_vm_for_which_another_pool_waits_does_not_wait_for_replicas() -> None:
    example = replicated().when_called("VM.switch_over", VMS["c"]).then_apply()
    assert turns(example)[-1] == "Switchover of c to attic running"


def test_vms_fail_over_one_after_another_in_their_order_of_start_and_each_once() -> None:
    made = [
        vm_created(VMS[name], derive(name, "VM"), name_label=name, order=order, start_delay=30)
        for name, order in (("a", 2), ("b", 1), ("c", 1))
    ]
    example = given(*a_pool(1), *made)
    for vm in VMS.values():
        example.and_given(set_state(vm, "held_replica", HeldReplica(source="home")))
        example.when_called("VM.request_failover", vm, "planned-failover").then_apply()
    assert [(x.vm, x.status, x.delay_s) for x in queued_jobs(example, FailoverJob)] == [
        (VMS["b"], "running", 0),
        (VMS["c"], "waiting", 30),
        (VMS["a"], "waiting", 0),
    ]
    end_first_job(end_first_job(example, FailoverJob), FailoverJob, "home does not answer")
    assert turns(example) == ["Failover of a running"]
    told = [(alert.name, alert.body) for alert in example.pool.alerts.values()]
    assert told == [("VM_SITE_FAILOVER_FAILED", "c: home does not answer")]


def test_only_end_work_ends_the_task_of_a_job() -> None:
    example = (
        end_first_job(scheduled(), BackupTargetJob).when_called("VM_backup.run", []).then_apply()
    )
    (work,) = queued_jobs(example, BackupTargetJob)
    example.when_called("task.set_status", work.task, "success").then_refused(
        "OPERATION_NOT_ALLOWED", "this task is managed by the pool"
    )


def test_the_restores_of_one_user_do_not_block_those_of_another() -> None:
    example = end_first_job(scheduled(), BackupTargetJob)
    made = {"2024-04-20T01-00-00Z": "untested"}
    example.when_called("VM_backup.introduce", VM_UUID, "vm", made).then_apply()
    (backups,) = example.pool.vm_backups
    for _ in range(5):
        example.when_called("VM_backup.restore", backups).then_apply()
    last = example.pool.tasks[TaskRef(queued_jobs(example, BackupTargetJob)[-1].task)]
    example.pool.put(with_changes(last, owner=with_changes(last.owner, name="bob")))
    assert statuses(example, BackupTargetJob) == [*["running"] * 3, "waiting", "running"]
