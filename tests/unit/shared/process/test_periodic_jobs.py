"""Periodic jobs continue after errors, and expose their status to operators."""

import asyncio
import os
from pathlib import Path

import pytest

from shared.process.background import in_background
from shared.process.periodic_jobs import JOB_STATES_FILE, JobState, PeriodicJobs, periodic
from tests.support.inline_threads import run_inline
from vmpool.machine.doctor.local_master import OVERDUE_S, check_periodic_jobs
from vmpool.simulator.world.virtual_time import virtual

EVERY_S = 60.0


class Disk:
    """A job that fails while the disk is full."""

    def __init__(self) -> None:
        self.is_full = True
        self.turns: list[float] = []

    @periodic("tidying", every_s=EVERY_S, first_s=10.0, expected=(OSError,))
    async def tidy(self, left: int) -> float | None:
        """Tidy."""
        self.turns.append(asyncio.get_running_loop().time())
        if self.is_full:
            raise OSError("the disk is full")
        return 1.0 if len(self.turns) == left else None


@virtual
async def test_a_job_runs_periodically_and_sooner_after_a_failure_or_on_request() -> None:
    disk, at_work = Disk(), PeriodicJobs()
    begun = asyncio.get_running_loop().time()
    async with in_background(at_work.runner(disk.tidy, 3)):
        await asyncio.sleep(15)
        assert at_work.states["tidying"].error == "the disk is full"
        disk.is_full = False
        await asyncio.sleep(140)
        assert at_work.states["tidying"].error == ""
    assert [at - begun for at in disk.turns] == [10, 20, 80, 81, 141]
    assert at_work.states == {}


async def test_an_operator_reads_which_jobs_fail_or_hang(tmp_path: Path) -> None:
    at_work, now = PeriodicJobs(), asyncio.get_running_loop().time()

    async def found(**states: JobState) -> list[str]:
        at_work.states = states
        await at_work.write_states(tmp_path)
        return [
            f"{each.level}: {each.text}" for each in check_periodic_jobs(tmp_path, "vmpool-master")
        ]

    assert [*check_periodic_jobs(tmp_path, "vmpool-master")] == [], "it has just been installed"
    well = JobState(every_s=EVERY_S, ended_at=now)
    failed = JobState(every_s=EVERY_S, ended_at=now, error="the disk is full")
    hanging = JobState(every_s=EVERY_S, ended_at=now - 2 * EVERY_S - 2 * OVERDUE_S)
    assert await found(one=well, two=well) == [
        "ok: vmpool-master runs all of its 2 periodic jobs on time"
    ]
    wrong = await found(expiry=hanging, tidying=failed, third=well)
    assert wrong[0].startswith("error: vmpool-master, expiry: has not finished for 7")
    assert wrong[1:] == ["error: vmpool-master, tidying: the disk is full"]

    written = (tmp_path / JOB_STATES_FILE).stat().st_mtime - OVERDUE_S - 60
    os.utime(tmp_path / JOB_STATES_FILE, (written, written))
    (silent,) = check_periodic_jobs(tmp_path, "vmpool-master")
    assert silent.text.startswith("vmpool-master has not updated its job status for 6 min")


@virtual
async def test_a_service_that_starts_after_a_long_outage_is_not_taken_for_hung(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    at_work = PeriodicJobs()
    (tmp_path / JOB_STATES_FILE).write_text("{}")
    os.utime(tmp_path / JOB_STATES_FILE, (0, 0))
    monkeypatch.setattr(asyncio, "to_thread", run_inline)
    async with in_background(at_work.runner(at_work.write_states, tmp_path)):
        await asyncio.sleep(2)
    assert [each.level for each in check_periodic_jobs(tmp_path, "vmpool-master")] == ["ok"]
