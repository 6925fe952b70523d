"""An agent with running guests starts on a full system disk, and keeps its lease."""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final

import pytest

from host_agent.core.control.journal_state import EPOCH_REPORTS, ValueStored
from host_agent.shell.ports.journal import is_start_durable, open_journal
from shared.protocol.messages import CommandSucceeded, DestroyDomain
from tests.integration.agent.agent_process import Program, ended, leading
from tests.integration.agent.watchdogs import eventually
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
    mount = ("mount", "-t", "tmpfs", "-o", "size=8m,nr_inodes=64", "vmpool-test", directory)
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


async def is_renewing(leader: FakeLeader, process: subprocess.Popen[bytes]) -> bool:
    """Return whether an agent that has just been started reports a valid lease before it exits."""
    leader.requests.clear()

    def has_lease() -> bool:
        return any(x.epoch > 1 and not x.is_lease_expired for x in leader.requests)

    await eventually(lambda: process.poll() is not None or has_lease())
    return process.poll() is None


@pytest.mark.nats
@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGTERM])
async def test_restarts_keep_the_guests_and_the_lease_while_commands_wait(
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
async def test_an_agent_without_guests_takes_no_lease(tmp_path: Path, disk: Path) -> None:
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
