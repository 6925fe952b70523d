"""Programs that the agent starts: QEMU's tools, and post-install scripts."""

import asyncio
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
import uvloop

from shared.images.nbd import NbdImage, remove_stale_socket_directories
from tests.support.http import short_directory
from tests.support.nats import RESPONSE_TIMEOUT_S, state_of
from tests.support.pool import until

# Above the kernel's maximum.
UNUSED_PID = 2**22 + 1
AGENT = """
import sys, time
from shared.process.launcher_client import LAUNCHER
from shared.untrusted.sandbox import start_sandboxed
if sys.argv[1] == "launcher":
    LAUNCHER.enable()
print(start_sandboxed(["sleep", "1000"], []).pid, flush=True)
time.sleep(1000)
"""
READING = """
import asyncio, sys
from pathlib import Path
from shared.images.nbd import open_nbd_image
from host_agent.shell.ports.storage import ImageOptions
async def read():
    options = {"driver": "raw", "file.driver": "file", "file.filename": sys.argv[1]}
    async with open_nbd_image(ImageOptions(options=options), writes=False):
        print("opened", flush=True)
        await asyncio.sleep(1000)
asyncio.run(read())
"""
INSTALLING = """
import asyncio, sys
from host_agent.shell.commands.post_install import PostInstallScripts
from host_agent.shell.ports.storage import CommandControl
from shared.protocol.storage import PostInstall
scripts = PostInstallScripts(sys.argv[1], timeout_s=1000)
asyncio.run(scripts.run(PostInstall(script="slow", vm=""), (), CommandControl(print, bool)))
"""


@pytest.mark.skipif(shutil.which("setpriv") is None, reason="there is no setpriv")
@pytest.mark.parametrize("parent", ["launcher", "thread"])
def test_a_tool_ends_with_its_agent(parent: str) -> None:
    """It would keep the image locked that it has opened, so that no guest could start from it."""
    with subprocess.Popen([sys.executable, "-c", AGENT, parent], stdout=subprocess.PIPE) as agent:
        assert agent.stdout is not None
        tool = int(agent.stdout.readline())
        words = Path(f"/proc/{tool}/cmdline")
        until(lambda: words.read_bytes().startswith(b"sleep"), what="the tool runs")
        agent.kill()
    until(lambda: state_of(tool) in {"", "Z"}, what="the tool has ended")


def test_a_post_install_script_and_its_children_end_with_their_agent(tmp_path: Path) -> None:
    """Otherwise they would keep writing to disks that the next agent recreates."""
    script, told = tmp_path / "slow", tmp_path / "told"
    script.write_text("#!/bin/sh\nsleep 1000 & echo $$ $! >new; mv new told; wait\n")
    script.chmod(0o755)
    with subprocess.Popen([sys.executable, "-c", INSTALLING, str(tmp_path)]) as agent:
        until(told.exists, what="the script runs")
        agent.kill()
    begun = [int(pid) for pid in told.read_text().split()]
    until(lambda: {state_of(pid) for pid in begun} <= {"", "Z"}, what="the processes have exited")


@pytest.mark.skipif(
    shutil.which("setpriv") is None or shutil.which("qemu-nbd") is None,
    reason="takes setpriv and qemu-nbd",
)
def test_an_agent_removes_the_temporary_files_of_killed_agents(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Not those of agents that run: one that is still empty is just about to be used."""
    disk = tmp_path / "disk"
    disk.write_bytes(bytes(4096))
    with short_directory() as temporary:
        monkeypatch.setattr(tempfile, "tempdir", str(temporary))
        in_use = temporary / f"vmpool-nbd-{os.getpid()}-new"
        in_use.mkdir()
        argv = [sys.executable, "-c", READING, str(disk)]
        environment = os.environ | {"TMPDIR": str(temporary)}
        with subprocess.Popen(argv, stdout=subprocess.PIPE, env=environment) as agent:
            assert agent.stdout is not None
            assert agent.stdout.readline() == b"opened\n"
            agent.kill()
        until(lambda: not [*temporary.glob("*/socket")], what="qemu-nbd has ended")
        assert len([*temporary.iterdir()]) == 2

        remove_stale_socket_directories()

        assert [*temporary.iterdir()] == [in_use]


@pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="needs qemu-nbd")
def test_an_agent_terminates_only_the_nbd_servers_of_dead_agents(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with short_directory() as temporary, ExitStack() as stack:
        monkeypatch.setattr(tempfile, "tempdir", str(temporary))
        servers = []
        for agent in (UNUSED_PID, os.getpid()):
            (directory := temporary / f"vmpool-nbd-{agent}-x").mkdir()
            path = directory / "socket"
            argv = ["qemu-nbd", "--persistent", f"--socket={path}", "--format=raw", "null-co://"]
            servers.append(stack.enter_context(subprocess.Popen(argv)))
            stack.callback(servers[-1].kill)
            until(partial(greets, path), what="qemu-nbd has started")
        orphaned, used = servers

        remove_stale_socket_directories()

        assert orphaned.wait(RESPONSE_TIMEOUT_S) == 0
        assert used.poll() is None


def test_an_agent_whose_exit_is_not_complete_counts_as_dead(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with subprocess.Popen(["true"]) as agent:
        os.waitid(os.P_PID, agent.pid, os.WEXITED | os.WNOWAIT)
        (directory := tmp_path / f"vmpool-nbd-{agent.pid}-x").mkdir()

        remove_stale_socket_directories()

    assert not directory.exists()


def greets(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as client:
        return client.connect_ex(str(path)) == 0 and bool(client.recv(1))


def test_a_request_to_a_killed_qemu_nbd_fails_as_a_storage_error() -> None:
    async def write_after_the_end() -> None:
        ours, theirs = socket.socketpair()
        reader, writer = await asyncio.open_unix_connection(sock=ours)
        writer.write(b"unread")
        await writer.drain()
        theirs.close()
        with pytest.raises(ConnectionError):
            await writer.wait_closed()
        image = NbdImage(reader, writer, 1, "")
        with pytest.raises(BrokenPipeError):
            await image.write(0, b"x")
        await image.close()

    uvloop.run(write_after_the_end())
