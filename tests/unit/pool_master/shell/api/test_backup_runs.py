"""The leader's boards follow the job queue and the term."""

import msgspec
import pytest

from pool_master.core.jobs.job_queue import ClaimJobVm, ExchangeJobReport
from pool_master.shell.api.backup_runs import BackupRuns
from shared.backup.run_board import Orders, RunPlan, WorkerReport
from shared.xenapi.errors import InvalidValue
from shared.xenapi.jobs import BackupTargetJob
from tests.support.facts import POOL, a_pool, vm_created
from tests.support.jobs import queued_jobs
from tests.support.spec import Example, given


def a_run() -> tuple[Example, BackupTargetJob]:
    example = given(*a_pool(1), vm_created())
    example.when_called("pool.set_backup_schedule", POOL, {"target": "/srv"}).then_apply()
    example.when_called("VM_backup.run", []).then_apply()
    return example, queued_jobs(example, BackupTargetJob)[-1]


def post(runs: BackupRuns, example: Example, job: str) -> Orders:
    report = WorkerReport(worker="leader", vms={}, plan=RunPlan(hosts={"a": "a", "b": "b"}))
    request = ExchangeJobReport(job=job, report=msgspec.json.encode(report).decode())
    return msgspec.json.decode(str(runs.execute(request, example.pool)), type=Orders)


async def test_the_queue_says_whether_a_run_needs_assistants_unless_it_has_one_vm() -> None:
    (example, job), runs = a_run(), BackupRuns()
    single = msgspec.structs.replace(job, id="single", vms="uuid")
    assert post(runs, example, job.id).vms == ("a",)
    described = map(msgspec.structs.asdict, runs.describe([job, single], 3))
    assert [(x["masters"], x["needs_assistants"]) for x in described] == [(3, True), (1, False)]


async def test_the_workers_of_a_cancelled_run_end_and_keep_their_claims_for_the_cleanup() -> None:
    (example, job), runs = a_run(), BackupRuns()
    post(runs, example, job.id)
    example.when_called("task.cancel", job.task).then_apply()
    assert post(runs, example, job.id) == post(runs, example, "unknown") == Orders(exit_codes={})
    claims = ((job.id, "leader"), (job.id, "other"), ("unknown", "leader"))
    answers = [runs.execute(ClaimJobVm(job=x, worker=y, vm="a"), example.pool) for x, y in claims]
    assert answers == [True, False, False]


async def test_a_malformed_report_is_refused() -> None:
    example, job = a_run()
    with pytest.raises(InvalidValue):
        BackupRuns().execute(ExchangeJobReport(job=job.id, report="[]"), example.pool)
