"""The installed agent is replaced while its exit waits for a stalled share."""

import os
import shutil
import signal
import subprocess
import tomllib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import anyio
import pytest

from shared.protocol.messages import CommandSucceeded, DestroyDomain
from tests.integration.agent.agent_process import Program, ended, leading
from tests.integration.agent.watchdogs import eventually
from tests.source_files import ROOT
from tests.support.agents import HOST, START, VM, command
from tests.support.parallel import free_port
from tests.support.pool import until

_SCRIPTS: Final = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"]
INSTALLED: Final = (
    "-c",
    "from {} import {} as f; f()".format(*_SCRIPTS["vmpool-agent"].split(":")),
)
WITH_SHARE: Final = ("-m", "tests.integration.agent.agent_with_share")
REPLACEMENT_TIMEOUT_S: Final = 60.0
SYS_CLOSE: Final = "3" if os.uname().machine == "x86_64" else "57"


@pytest.fixture
def share(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[subprocess.Popen[bytes]]:
    """The server of a share, which stalls while that process is stopped."""
    if os.geteuid() != 0 or not shutil.which("bindfs"):
        pytest.skip("needs root and bindfs")
    export, mount = tmp_path / "export", tmp_path / "mount"
    for directory in (export, mount):
        directory.mkdir()
    monkeypatch.setenv("SHARE", str(mount))
    monkeypatch.setenv("PID_FILE", str(tmp_path / "pid"))
    with subprocess.Popen(["bindfs", "-f", export, mount]) as server:
        try:
            until(mount.is_mount, what="the share is mounted")
            yield server
        finally:
            server.send_signal(signal.SIGCONT)
            server.terminate()


def thread_states(pid: int) -> set[str]:
    states = set()
    for stat in Path(f"/proc/{pid}/task").glob("*/stat"):
        with suppress(OSError):
            states.add(stat.read_text().rpartition(") ")[2][0])
    return states


def waits_for_share(pid: int) -> bool:
    for call in Path(f"/proc/{pid}/task").glob("*/syscall"):
        with suppress(OSError):
            if call.read_text().split()[0] == SYS_CLOSE:
                return True
    return False


def child_named(pid: int, name: str) -> int:
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return next((int(x) for x in children if Path(f"/proc/{x}/comm").read_text() == f"{name}\n"), 0)


@pytest.mark.nightly
@pytest.mark.nats
@pytest.mark.parametrize("has_waiting_thread", [False, True])
@pytest.mark.parametrize(
    ("target", "signum"),
    [
        ("agent", signal.SIGKILL),
        ("agent", signal.SIGABRT),
        ("main", signal.SIGKILL),
        ("main", signal.SIGTERM),
    ],
)
async def test_a_new_agent_takes_over_while_the_share_is_still_stalled(
    target: str,
    signum: signal.Signals,
    tmp_path: Path,
    share: subprocess.Popen[bytes],
    *,
    has_waiting_thread: bool,
) -> None:
    async with leading(tmp_path / "nats") as (server, leader):
        leader.extra_s = 120.0
        program = Program(tmp_path, server.url)
        settings = program.config.read_text()
        program.config.write_text(settings.replace("peer_port = 0", f"peer_port = {free_port()}"))
        process = program.start(entry=WITH_SHARE)
        try:
            await leader.send(HOST, START)
            await leader.outcome("start")
            agent = int((tmp_path / "pid").read_text())
            share.send_signal(signal.SIGSTOP)
            await eventually(lambda: thread_states(share.pid) == {"T"})
            if has_waiting_thread:
                os.kill(agent, signal.SIGUSR1)
                await eventually(lambda: waits_for_share(agent))

            os.kill(agent if target == "agent" else process.pid, signum)

            with anyio.fail_after(REPLACEMENT_TIMEOUT_S):
                # Like a supervisor, start an agent whenever the previous one has ended.
                while not any(report.epoch > 1 for report in await leader.reports()):
                    if process.poll() is not None:
                        process = program.start(entry=INSTALLED)
                    await anyio.sleep(0.1)
            assert program.running() == [VM]
            await leader.send(HOST, command("destroy", DestroyDomain()))
            assert isinstance(await leader.outcome("destroy"), CommandSucceeded)
        finally:
            share.send_signal(signal.SIGCONT)
            program.end(process)


@pytest.mark.nats
@pytest.mark.parametrize("fault", ["stopped agent", "stopped service", "killed closer"])
async def test_an_agent_that_can_still_act_keeps_its_lock(fault: str, tmp_path: Path) -> None:
    async with leading(tmp_path / "nats") as (server, leader):
        leader.extra_s = 120.0
        program = Program(tmp_path, server.url)
        process, closer = program.start(entry=INSTALLED), 0
        try:
            await leader.send(HOST, START)
            await leader.outcome("start")
            agent = int(
                await anyio.Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text()
            )
            closer = child_named(agent, "vmpool-closer")
            assert closer
            if fault == "stopped agent":
                os.kill(agent, signal.SIGSTOP)
            elif fault == "stopped service":
                for pid in (process.pid, agent, closer):
                    os.kill(pid, signal.SIGSTOP)
            else:
                os.kill(closer, signal.SIGKILL)

            assert await ended(program.start(entry=INSTALLED)) == 4

            for signum in (signal.SIGTERM, signal.SIGCONT):  # As systemd stops a service.
                process.send_signal(signum)
            with anyio.fail_after(REPLACEMENT_TIMEOUT_S):
                assert await ended(process) == 0
            assert program.running() == [VM]
        finally:
            program.end(process)
            if closer:
                with suppress(ProcessLookupError):
                    os.kill(closer, signal.SIGCONT)


async def test_the_supervisor_gets_the_exit_code_of_the_agent(tmp_path: Path) -> None:
    program = Program(tmp_path, "nats://127.0.0.1:1")
    program.config.write_text('pool = "a b"\n')
    assert await ended(program.start(entry=INSTALLED)) == 2
