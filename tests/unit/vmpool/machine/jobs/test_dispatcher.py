"""The processes that execute the pool's job queue."""

import asyncio
import os
import signal
import tempfile
from contextlib import nullcontext
from pathlib import Path

import pytest
from msgspec.structs import replace

from shared.xenapi.jobs import JobStatus, ValidationJob
from tests.unit.vmpool.machine.jobs.queues import Pool, a_work
from vmpool.client import job_queue
from vmpool.machine.jobs import dispatcher
from vmpool.machine.jobs.dispatcher import ATTEMPTS_MAX, stop_worker


@pytest.fixture
def pool(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Pool:
    made = Pool(tmp_path)
    monkeypatch.setattr(dispatcher, "open_client", lambda *_, **__: nullcontext(made))
    for name in ("POLL_INTERVAL_S", "BUSY_POLL_INTERVAL_S"):
        monkeypatch.setattr(dispatcher, name, 0.01)
    return made


async def test_a_process_that_was_stopped_fails_no_task_if_its_master_leads_again(
    pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatcher, "GRACE_PERIOD_S", 0.1)
    monkeypatch.setattr(dispatcher, "ATTEMPTS_MAX", 1)
    async with pool.served(a_work("first")):
        await pool.until(lambda: pool.has("first begun"))
        pool.is_away = True
        await pool.until(lambda: pool.has("first stopped"))
        pool.is_away = False
        await pool.until()
    assert pool.ended == {}


async def test_helper_vms_are_stopped_when_the_master_stops_leading(pool: Pool) -> None:
    pool.leaders._helper_vms = pool.folder
    (pool.folder / "0.socket").touch()
    async with pool.served():
        await pool.until()
        assert pool.has("0.socket")
        pool.is_away = True
        await pool.until()
    assert not pool.has("0.socket")


async def test_a_repeatedly_interrupted_job_fails_with_an_alert(pool: Pool) -> None:
    async with pool.served(a_work("first")):
        pool.let_end("first")
        await pool.until(lambda: pool.ended)
    assert (pool.folder / "first begun").read_text() == "x" * ATTEMPTS_MAX
    problem, _ = pool.ended["first"]
    assert pool.alerts == [f"Backups: {problem}"]


async def test_other_jobs_whose_workers_cannot_start_raise_one_alert(pool: Pool) -> None:
    pool.leaders.command = ("/nonexistent",)
    async with pool.served():
        for name in ("first", "second"):
            pool.queue = [ValidationJob(id=name, name=name, lane="one")]
            await pool.until(lambda: not pool.queue)
    assert pool.alerts == [f"first: {pool.ended['first'][0]}"]


async def test_a_running_worker_gets_heartbeats_even_if_they_fail(
    pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatcher, "WORKER_HEARTBEAT_INTERVAL_S", 0)
    async with pool.served(a_work("first"), a_work("second", JobStatus.WAITING)):
        await pool.until(lambda: len(pool.heartbeats) > 1)
    assert {*pool.heartbeats} == {"first"}


async def test_a_worker_is_busy_only_while_it_or_its_child_moves_data(
    pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatcher, "WORKER_HEARTBEAT_INTERVAL_S", 0)
    os.mkfifo(pipe := pool.folder / "pipe")
    pool.leaders.command = ("sh", "-c", f"cat '{pipe}' >/dev/null; true")
    async with pool.served(a_work("first")):
        with pipe.open("r+b", buffering=0) as data:
            await pool.until(lambda: len(pool.heartbeats) > 2)
            assert not pool.busy
            monkeypatch.setattr(job_queue, "BUSY_BYTES_MIN", 20_000)
            await asyncio.to_thread(data.write, bytes(1 << 20))
            # Fixed delay: idle measurements before the next poll must not hide the activity.
            await asyncio.sleep(0.1)
            await pool.until(lambda: pool.busy)


async def test_a_job_does_not_fail_while_another_version_is_installed(
    pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatcher, "installed_version", lambda: "another")
    monkeypatch.setattr(dispatcher, "IDLE_POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(dispatcher, "ATTEMPTS_MAX", 1)
    starts = pool.folder / "first begun"
    async with pool.served(a_work("first")):
        pool.let_end("first")
        await pool.until(lambda: pool.ended or (starts.exists() and len(starts.read_text()) > 1))
    assert pool.ended == {}


async def test_a_worker_occupies_its_slot_until_it_exits(pool: Pool) -> None:
    """Else more would run at once than the lane allows."""
    first, second = a_work("first"), a_work("second")
    async with pool.served(first, replace(second, status=JobStatus.WAITING)):
        await pool.until(lambda: pool.has("first begun"))
        pool.queue = [second, replace(first, status=JobStatus.WAITING)]
        await pool.until()
        assert [*pool.leaders._running] == ["first"]
        pool.let_end("first")
        await pool.until(lambda: pool.has("second begun"))
        assert not pool.has("first stopped")


async def test_a_cancelled_job_is_not_started_and_ends_only_after_its_worker(pool: Pool) -> None:
    async with pool.served(a_work("first"), a_work("late", JobStatus.CANCELLING)):
        await pool.until(lambda: pool.has("first begun") and pool.ended)
        pool.queue = [a_work("first", JobStatus.CANCELLING)]
        await pool.until(lambda: pool.has("first stopped"))
        assert [*pool.ended] == ["late"]
        pool.let_end("first")
        await pool.until(lambda: "first" in pool.ended)
    assert pool.ended["first"] == ("", ["TASK_CANCELLED", "first"])
    assert not pool.has("late begun")
    assert pool.alerts == []


async def test_a_cancelled_validation_gets_one_more_worker_that_is_not_stopped(pool: Pool) -> None:
    job, starts = ValidationJob(id="it", name="it", lane="one", task="it"), pool.folder / "it begun"
    async with pool.served(replace(job, status=JobStatus.CANCELLING)):
        await pool.until(starts.exists)
        for _ in range(20):
            await pool.until()
        assert (pool.has("it stopped"), pool.ended) == (False, {})


async def test_a_job_that_cannot_be_started_does_not_affect_other_jobs(
    pool: Pool, tmp_path: Path
) -> None:
    pool.leaders.secrets = tmp_path
    async with pool.served(a_work("first"), a_work("second")):
        await pool.until(lambda: not pool.queue)
    assert [*pool.ended] in (["first", "second"], ["second", "first"])
    assert all("could not be started" in alert for alert in pool.alerts)


async def test_a_full_temporary_directory_fails_a_validation_but_not_its_cleanup(
    pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(pool.folder / "unusable"))
    cleanup = ValidationJob(id="cleanup", name="cleanup", lane="one", status=JobStatus.RUNNING)
    async with pool.served(replace(cleanup, id="run", task="run"), cleanup):
        await pool.until(lambda: "cleanup" in pool.ended or pool.has("cleanup begun"))
        assert [*pool.ended] == ["run"]
    assert "unusable" in pool.ended["run"][0]


async def test_a_cancelled_task_kills_a_worker_that_ignores_sigterm(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("vmpool.machine.jobs.dispatcher.STOP_TIMEOUT_S", 0.01)
    process = await asyncio.create_subprocess_shell(
        "trap '' TERM; echo; exec sleep 60", stdout=asyncio.subprocess.PIPE
    )
    assert process.stdout is not None
    await process.stdout.readline()

    async def supervise() -> None:
        try:
            await process.wait()
        finally:
            await stop_worker(process)

    task = asyncio.create_task(supervise())
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait({task})
    assert process.returncode == -signal.SIGKILL
