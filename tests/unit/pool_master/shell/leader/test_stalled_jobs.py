"""The leader reports queued jobs that do not start, without the help of the machine service."""

from typing import Any, cast

from pool_master.core.log.hash_chain import EMPTY_TAIL
from pool_master.core.rules.alerts import active_alerts
from pool_master.shell.leader.stalled_jobs import PROGRESS_TIMEOUT_S, StalledJobs
from pool_master.shell.log.writer import Writer
from shared.alerts import catalog
from shared.process.background import in_background
from shared.protocol.machine_login import MachineLogin
from shared.xenapi.jobs import BackupTargetJob, QueuedJob
from tests.support.facts import POOL, a_pool, vm_created
from tests.support.jobs import end_first_job, queued_jobs
from tests.support.logins import MASTER_ROOT, LoginPool
from tests.support.spec import given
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
        self.now = 0.0
        self.restart()

    def restart(self) -> None:
        self.heartbeats: dict[str, float] = {}
        self.monitor = StalledJobs("n1", self.heartbeats, clock=lambda: self.now)

    async def alerts_after(self, seconds: float, *, has_worker: bool = False) -> list[str]:
        for _ in range(0, int(seconds), 10):
            self.now += 10
            if has_worker:
                self.heartbeats[self.running] = self.now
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
    heartbeats["started"] = 0
    await pool.call("task.get_jobs", pool.root, ["started"])
    assert heartbeats == {"started": 0}
    dispatcher = await pool.log_in("root", "secret", machine.originator)
    await pool.call("task.get_jobs", dispatcher, ["started", "locked out"])
    assert [job for job, at in heartbeats.items() if at] == ["started"]
