"""An agent keeps its lease and its guests on a full system disk, and reports their state."""

import os
import signal
import sqlite3
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final

import anyio
import pytest

from host_agent.core.control.journal_state import EPOCH_REPORTS, ValueStored
from host_agent.shell.lease.watchdog_pipe import PipeWatchdog, Targets
from host_agent.shell.lease.watchdog_takeover import find_watchdogs, saved_order
from host_agent.shell.ports.journal import is_start_durable, open_journal
from shared.protocol.messages import (
    CommandSucceeded,
    DestroyDomain,
    DomainChanged,
    HostInventory,
    HostReport,
)
from tests.integration.agent.agent_process import Program, ended, leading
from tests.integration.agent.watchdogs import WAIT_S, eventually, is_alive, kill_watchdogs, sleeper
from tests.support.agents import HOST, START, VM, FakeLeader, command

# Runs the agent with all of Python's candidates for a temporary directory on the full disk.
ENTRY: Final = (
    "-c",
    "import os, tempfile; tempfile._candidate_tempdir_list = lambda: [os.environ['DISK']]; "
    "from host_agent.service import main; main()",
)
reopen = partial(open_journal, commands_max=5, changes_max=1_000)


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The data directory of a `Program`, on a small file system of its own."""
    (directory := tmp_path / "agent").mkdir()
    mount = ("mount", "-t", "tmpfs", "-o", "size=32m,nr_inodes=64", "vmpool-test", directory)
    if subprocess.run(mount, check=False, capture_output=True).returncode:
        pytest.skip("mounting a tmpfs is not permitted on this machine")
    monkeypatch.setenv("DISK", str(directory))
    yield directory
    subprocess.run(("umount", "--lazy", directory), check=True)


@contextmanager
def full(disk: Path) -> Iterator[None]:
    """Leave neither a block nor an inode free during the block."""
    (fillers := disk / "fillers").mkdir()
    # The agent must not gain space by truncating or deleting a file: another program would take it.
    for file in {*disk.glob("measurements.sqlite*"), *disk.glob("*-shm")}:
        file.unlink()
    for file in filter(Path.is_file, disk.iterdir()):
        with suppress(FileNotFoundError):  # The watchdog has renamed its draft.
            (fillers / file.name).hardlink_to(file)
    with suppress(OSError):
        (fillers / "large").write_bytes(bytes(os.statvfs(disk).f_blocks * os.statvfs(disk).f_bsize))
    with suppress(OSError):
        for number in count():
            (fillers / str(number)).touch()
    try:
        yield
    finally:
        for file in fillers.iterdir():
            file.unlink()


def remove_reserve(journal: Path) -> None:
    """Leave a closed journal without spare blocks, as on a file system that cannot reserve any."""
    with closing(sqlite3.connect(journal)) as connection:
        connection.execute("VACUUM")
    journal.with_name(f"{journal.name}-wal").touch()


def shows_stop(report: HostReport) -> bool:
    if isinstance(report.body, HostInventory):
        return report.epoch > 1 and all(x.domid < 0 for x in report.body.domains)
    return isinstance(report.body, DomainChanged)


async def is_renewing(leader: FakeLeader, process: subprocess.Popen[bytes]) -> bool:
    """Return whether an agent that has just been started reports a valid lease before it exits."""
    leader.requests.clear()

    def has_lease() -> bool:
        return any(x.epoch > 1 and not x.is_lease_expired for x in leader.requests)

    await eventually(lambda: process.poll() is not None or has_lease())
    return process.poll() is None


@pytest.mark.nats
@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGTERM])
async def test_restarts_without_a_reserve_keep_the_guests_and_the_lease_while_commands_wait(
    tmp_path: Path, disk: Path, signum: signal.Signals
) -> None:
    async with leading(tmp_path / "nats") as (server, leader):
        leader.extra_s = 120.0
        program = Program(tmp_path, server.url)
        process = program.start(entry=ENTRY)
        try:
            await leader.send(HOST, START)
            await leader.outcome("start")
            process.send_signal(signum)
            await ended(process)
            remove_reserve(disk / "journal.sqlite")
            with full(disk):
                process = program.start(entry=ENTRY)
                assert await is_renewing(leader, process), (tmp_path / "log").read_text()
                process.send_signal(signum)
                assert await ended(process) == (0 if signum == signal.SIGTERM else -signum)
                # After SIGKILL, the closer of the previous agent may still hold the lock.
                while not await is_renewing(leader, process := program.start(entry=ENTRY)):
                    assert process.returncode == 4, (tmp_path / "log").read_text()
                await leader.send(HOST, command("destroy", DestroyDomain()))
                assert await is_renewing(leader, process)
                assert program.running() == [VM]
                assert {report.epoch for report in await leader.reports()} == {1}
            assert isinstance(await leader.outcome("destroy"), CommandSucceeded)
            assert {report.epoch for report in await leader.reports()} == {1, 2}
        finally:
            program.end(process)


@pytest.mark.nats
async def test_an_agent_without_guests_or_a_reserve_takes_no_lease(
    tmp_path: Path, disk: Path
) -> None:
    """It could not report that its guests are gone, so its lease would prevent their restart."""
    await (await reopen(disk / "journal.sqlite")).close()
    async with leading(tmp_path / "nats") as (server, leader):
        program = Program(tmp_path, server.url)
        (disk / "agent.lock").touch()
        with full(disk):
            process = program.start(entry=ENTRY)
            try:
                assert not await is_renewing(leader, process)
            finally:
                program.end(process)
        assert (process.returncode, leader.requests) == (3, [])
        assert "cannot be written: database or disk is full" in (tmp_path / "log").read_text()


async def test_a_postponed_start_is_recorded_with_the_first_write(disk: Path) -> None:
    journal = await reopen(disk / "journal")
    await journal.write(ValueStored(name="lease", value="stored"))
    await journal.close()
    remove_reserve(disk / "journal")
    with full(disk):
        journal = await reopen(disk / "journal", may_postpone_start=True)
        assert journal.state.lease_values == {"lease": "stored"}
        assert not is_start_durable(journal)
    try:
        await journal.write()
        assert is_start_durable(journal)
        assert journal.durable_sequence == 2 * EPOCH_REPORTS
    finally:
        await journal.close()
    await (journal := await reopen(disk / "journal")).close()
    assert journal.state.epoch == 3


async def test_a_new_journal_is_not_used_before_it_is_stored(disk: Path) -> None:
    (disk / "journal").touch()
    with full(disk), pytest.raises(OSError, match="the journal"):
        await reopen(disk / "journal", may_postpone_start=True)


@pytest.mark.nats
@pytest.mark.parametrize("is_restarted", [False, True])
async def test_a_stopped_guest_is_reported(
    tmp_path: Path, disk: Path, *, is_restarted: bool
) -> None:
    async with leading(tmp_path / "nats") as (server, leader):
        leader.extra_s = 120.0
        program = Program(tmp_path, server.url)
        process = program.start(entry=ENTRY)
        try:
            await leader.send(HOST, START)
            await leader.outcome("start")
            with full(disk):
                if is_restarted:
                    process.terminate()
                    await ended(process)
                    process = program.start(entry=ENTRY)
                    assert await is_renewing(leader, process)
                program.fabric.guest_power_off(VM)
                with anyio.fail_after(WAIT_S):
                    while not any(map(shows_stop, await leader.reports())):  # noqa: ASYNC110 - the fake has no event
                        await anyio.sleep(0.05)
        finally:
            program.end(process)


@pytest.mark.parametrize("change_bytes", [2_050, 300_000])
@pytest.mark.parametrize("state_bytes", [0, 3_000_000])
async def test_the_journals_reserve_outlasts_any_number_of_writes_and_starts(
    disk: Path, change_bytes: int, state_bytes: int
) -> None:
    """A start must be durable before the agent can request a key for a LUN."""
    journal = await reopen(disk / "journal")
    await journal.write(
        *(ValueStored(name=str(x), value="x" * 999) for x in range(state_bytes // 999))
    )
    await journal.write(ValueStored(name="value", value=""))
    await journal.close()
    value = ""
    with full(disk):
        for _ in range(5):
            journal = await reopen(disk / "journal", changes_max=50_000, may_postpone_start=True)
            try:
                assert is_start_durable(journal)
                assert journal.state.lease_values["value"] == value
                for _ in range(3_000_000 // change_bytes):
                    value = os.urandom(change_bytes // 2).hex()
                    journal.write_behind(ValueStored(name="value", value=value))
                    await journal.flush()
            finally:
                await journal.close()


async def test_an_agent_inherits_the_last_deadline_of_a_dead_watchdog(disk: Path) -> None:
    with sleeper() as guest:
        targets = Targets(pids=(guest.pid,))
        agent = PipeWatchdog(disk, lambda _unbound: targets)

        async def order(deadline: float) -> None:
            await agent.set_deadline(deadline)
            await eventually(lambda: (saved_order(disk) or {}).get("deadline") == deadline)

        try:
            await agent.start()
            await order(deadline := time.monotonic() + 10 * WAIT_S)
            with full(disk):
                for spared in (500, 0, 10):  # The orders grow and shrink.
                    targets = Targets(pids=(guest.pid,), spared=("x" * 80,) * spared)
                    await order(deadline := deadline + 1)
                    kill_watchdogs(disk)
                    await agent.close()
                    await eventually(lambda: not find_watchdogs(disk))
                    assert await agent.start() == deadline
                assert is_alive(guest)
        finally:
            await agent.close()
            kill_watchdogs(disk)


async def test_an_agent_that_records_its_start_can_write_although_no_compaction_fits(
    disk: Path,
) -> None:
    """Without guests, its lease would otherwise prevent the restart of those that are gone."""
    journal = await reopen(disk / "journal")
    await journal.write(ValueStored(name="value", value=""))
    with full(disk):
        for number in count():  # The state outgrows the reserve.
            journal.write_behind(ValueStored(name=str(number), value="x" * 100_000))
            if not await journal.try_flush():
                break
        await journal.close()
        for expected in ("", "stored"):
            journal = await reopen(disk / "journal")
            try:
                assert journal.state.lease_values["value"] == expected
                journal.write_behind(ValueStored(name="value", value="stored"))
                assert await journal.try_flush()
            finally:
                await journal.close()
