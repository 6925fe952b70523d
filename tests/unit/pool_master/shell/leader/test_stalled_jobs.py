"""The leader reports queued jobs that do not start, without the help of the machine service."""

from contextlib import nullcontext
from typing import Any, cast
from unittest.mock import Mock

import pytest

from pool_master.core.log.hash_chain import EMPTY_TAIL
from pool_master.core.rules.alerts import active_alerts
from pool_master.shell.api import shell_calls
from pool_master.shell.leader import stalled_jobs
from pool_master.shell.leader.stalled_jobs import PROGRESS_TIMEOUT_S, StalledJobs
from pool_master.shell.log.writer import Writer
from shared.alerts import catalog
from shared.process.background import in_background
from shared.protocol.machine_login import MachineLogin
from shared.xenapi.jobs import (
    BackupTargetJob,
    QueuedJob,
    SiteReplicationJob,
    WorkerHeartbeat,
    encode_job,
)
from tests.support.facts import POOL, a_pool, vm_created
from tests.support.jobs import end_first_job, queued_jobs
from tests.support.logins import MASTER_ROOT, LoginPool
from tests.support.spec import given
from vmpool.backup.jobs import site
from vmpool.client import job_queue
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords


class Leader:
    """The leader of a pool in which a backup waits for the scan of its store."""

    def __init__(self) -> None:
        example = self.example = given(*a_pool(), vm_created())
        example.when_called("pool.set_backup_schedule", POOL, {"target": "/mnt/b"}).then_apply()
        example.when_called("VM_backup.run", []).then_apply()
        self.running, log = queued_jobs(example, QueuedJob)[0].id, MemoryLog(MemoryRecords())
        self.writer = Writer(
            log, example.pool, EMPTY_TAIL, term=1, wall_clock_us=lambda: example.now_us
        )
        self.now, self.is_serial = 0.0, False
        self.restart()

    def restart(self) -> None:
        self.heartbeats: dict[str, WorkerHeartbeat] = {}
        self.monitor = StalledJobs("n1", self.heartbeats, clock=lambda: self.now)

    async def alerts_after(
        self, seconds: float, *, has_worker: bool = False, is_busy: bool = False
    ) -> list[str]:
        for _ in range(0, int(seconds), 10):
            self.now += 10
            if has_worker:
                self.heartbeats[self.running] = WorkerHeartbeat(
                    self.now, self.now * is_busy, self.is_serial
                )
            await self.monitor.report(self.writer)
        return [x.about for x in active_alerts(self.writer.pool, catalog.JOB_CANNOT_START)]


async def test_a_job_without_a_worker_has_one_alert_that_survives_a_leader_change() -> None:
    async with in_background((leader := Leader()).writer.run):
        assert await leader.alerts_after(50) == []
        assert await leader.alerts_after(20) == ["worker"]
        position = leader.writer.tail.position
        leader.restart()
        assert await leader.alerts_after(200) == ["worker"]
        assert leader.writer.tail.position == position
        assert await leader.alerts_after(10, has_worker=True) == []
        assert await leader.alerts_after(120) == ["worker"], "the worker has died"


async def test_a_job_behind_a_hanging_job_raises_an_alert() -> None:
    async with in_background((leader := Leader()).writer.run):
        assert await leader.alerts_after(PROGRESS_TIMEOUT_S, has_worker=True) == []
        assert await leader.alerts_after(10, has_worker=True) == ["queue"]


async def test_a_job_behind_a_slow_backup_raises_no_alert() -> None:
    example = end_first_job((leader := Leader()).example, BackupTargetJob)
    example.when_called("VM_backup.run", []).then_apply()
    running, _waiting = queued_jobs(example, BackupTargetJob)
    leader.running = running.id
    async with in_background(leader.writer.run):
        for share in (0.501, 0.502, 0.503):
            example.when_called("task.set_progress", running.task, share).then_apply()
            assert await leader.alerts_after(PROGRESS_TIMEOUT_S / 2, has_worker=True) == []
        assert await leader.alerts_after(PROGRESS_TIMEOUT_S, has_worker=True) == ["queue"]


async def test_a_heartbeat_needs_the_machine_service_and_a_worker_that_has_logged_in() -> None:
    pool, machine = await LoginPool().start_leader(), MachineLogin(MASTER_ROOT.secret)
    heartbeats = cast("Any", pool.api)._shell_calls.worker_heartbeats
    await pool.log_in("root", "secret", machine._replace(job="started").originator)
    assert [*heartbeats] == ["started"]
    heartbeats["started"] = WorkerHeartbeat(0)
    await pool.call("task.get_jobs", pool.root, ["started"])
    assert heartbeats == {"started": WorkerHeartbeat(0)}
    dispatcher = await pool.log_in("root", "secret", machine.originator)
    await pool.call("task.get_jobs", dispatcher, ["started", "locked out"])
    assert [(job, x.busy_at) for job, x in heartbeats.items() if x.at] == [("started", 0)]
    await pool.call("task.get_jobs", dispatcher, ["started"], ["started"])
    assert heartbeats["started"].busy_at


async def test_a_job_behind_a_scan_that_reads_data_raises_no_alert() -> None:
    async with in_background((leader := Leader()).writer.run):
        assert (
            await leader.alerts_after(PROGRESS_TIMEOUT_S + 20, has_worker=True, is_busy=True) == []
        )


def site_jobs() -> list[SiteReplicationJob]:
    flags: Any = dict.fromkeys(
        ("takes_over", "is_awaited", "is_running_remotely", "has_failed"), False
    )
    return [
        SiteReplicationJob(
            id=x, name=x, lane=x, vm=x, pool="b", progress="", halted_incarnation=-1, **flags
        )
        for x in ("first", "second")
    ]


async def test_site_jobs_wait_for_run_jobs_while_it_moves_data(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(stalled_jobs, "current_jobs", lambda *_: site_jobs())
    async with in_background((leader := Leader()).writer.run):
        leader.running, leader.is_serial = "first", True
        assert (
            await leader.alerts_after(PROGRESS_TIMEOUT_S + 20, has_worker=True, is_busy=True) == []
        )
        assert await leader.alerts_after(PROGRESS_TIMEOUT_S + 20, has_worker=True) == ["queue"]


async def test_the_leader_accepts_the_heartbeats_of_run_jobs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    client = Mock(**{"call.return_value": [*map(encode_job, site_jobs())]})
    for module in (site, job_queue):
        monkeypatch.setattr(module, "open_client", lambda *_, **__: nullcontext(client))
    monkeypatch.setattr(site, "run_and_report", Mock())
    site.run_due_site_jobs(Mock(), retries_failed=False)
    monkeypatch.setattr(shell_calls, "current_jobs", lambda *_: site_jobs())
    pool = await LoginPool().start_leader()
    for (method, *parameters), _ in client.call.call_args_list:
        await pool.call(method, pool.root, *parameters)
    heartbeats = cast("Any", pool.api)._shell_calls.worker_heartbeats
    assert [job for job, x in heartbeats.items() if x.is_serial] == ["first", "second"]
