"""A stalled SR delays only the work on that SR.

The SR is a FUSE mount whose server is stopped, so every access blocks as on a hard NFS mount.

See docs/design/host-health.md#stalled-storage.
"""

import asyncio
import mmap
import os
import shutil
import signal
import subprocess
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from shared.process.programs import die_with_parent, run_program
from shared.protocol.messages import CommandSucceeded, HostAction
from shared.protocol.storage import AttachStorage, CreateDisks, DiskSpec, StorageConfig
from tests.integration.agent.agent_process import Program, ended, leading
from tests.support.agents import HOST, FakeLeader, command
from tests.support.launcher import launcher_processes, using_launcher
from tests.support.pool import until

# More than the threads of any pool.
COMMANDS: Final = 50
WAIT_TIMEOUT_S: Final = 120.0


class Share(NamedTuple):
    directory: Path
    server: subprocess.Popen[bytes]

    def stall(self) -> None:
        self.server.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self.server.pid, os.WSTOPPED)


@pytest.fixture
def share(tmp_path: Path) -> Iterator[Share]:
    if os.geteuid() or shutil.which("bindfs") is None:
        pytest.skip("needs root and bindfs")
    export, directory = tmp_path / "export", tmp_path / "share"
    (export / "sr").mkdir(parents=True)
    directory.mkdir()
    argv = ("bindfs", "-f", export, directory)
    with subprocess.Popen(argv, preexec_fn=die_with_parent) as server:
        try:
            until(lambda: directory.is_mount() or server.poll(), what="bindfs has started")
            if server.returncode:
                pytest.skip("FUSE mounts are not permitted on this machine")
            yield Share(directory / "sr", server)
        finally:
            server.kill()
            subprocess.run(("umount", "--lazy", directory), check=False, capture_output=True)


async def send(leader: FakeLeader, action: HostAction) -> str:
    name = str(uuid.uuid4())
    await leader.send(HOST, command(name, action, vm_uuid=name))
    return name


async def execute(leader: FakeLeader, action: HostAction) -> None:
    outcome = await leader.outcome(await send(leader, action), within_s=WAIT_TIMEOUT_S)
    assert isinstance(outcome, CommandSucceeded), outcome


def file_sr(directory: Path) -> StorageConfig:
    location = {"location": str(directory)}
    return StorageConfig(sr_uuid=str(uuid.uuid4()), type="file", device_config=location)


def create_disk(sr: StorageConfig) -> CreateDisks:
    name = f"{uuid.uuid4()}.qcow2"
    return CreateDisks(specs=(DiskSpec(storage=sr, name=name, size=1 << 20, format="qcow2"),))


@pytest.mark.nats
@pytest.mark.libvirt
async def test_an_agent_serves_other_srs_and_can_be_stopped_during_a_stall(
    tmp_path: Path, share: Share, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("VMPOOL_AGENT_HYPERVISOR_URI", f"qemu:///embed?root={tmp_path}/q")
    monkeypatch.setenv("VMPOOL_AGENT_ACCELERATOR", "tcg")
    stalled, healthy = file_sr(share.directory), file_sr(tmp_path / "local")
    async with leading(tmp_path / "nats") as (server, leader):
        leader.extra_s = WAIT_TIMEOUT_S
        program = Program(tmp_path, server.url)
        process = program.start()
        try:
            for sr in (stalled, healthy):
                await execute(leader, AttachStorage(storage=sr, is_new=True))
            share.stall()
            waiting = {await send(leader, create_disk(stalled)) for _ in range(COMMANDS)}
            renewals = len(leader.requests)
            await execute(leader, create_disk(healthy))
            await asyncio.to_thread(
                until, lambda: len(leader.requests) > renewals, what="the lease is renewed"
            )
            assert waiting.isdisjoint(await leader.outcomes())
            process.terminate()
            assert await ended(process) == 0
        finally:
            share.server.kill()
            program.end(process)


@pytest.mark.nats
@pytest.mark.libvirt
async def test_programs_start_while_the_agent_has_a_file_open_on_a_stalled_sr(
    tmp_path: Path, share: Share, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A child that inherited the file, such as that of an import, would block in closing it."""
    monkeypatch.setenv("VMPOOL_AGENT_HYPERVISOR_URI", f"qemu:///embed?root={tmp_path}/q")
    monkeypatch.setenv("VMPOOL_AGENT_ACCELERATOR", "tcg")
    healthy = file_sr(tmp_path / "local")
    async with leading(tmp_path / "nats") as (server, leader):
        leader.extra_s = WAIT_TIMEOUT_S
        program = Program(tmp_path, server.url)
        with (share.directory / "import").open("w+b") as file:
            file.truncate(mmap.PAGESIZE)
            process = program.start(pass_fds=(file.fileno(),))
            page = mmap.mmap(file.fileno(), mmap.PAGESIZE)
        try:
            await execute(leader, AttachStorage(storage=healthy, is_new=True))
            # As on NFS, each close of the file then waits until this change has been written.
            page[0] = 1
            share.stall()

            await execute(leader, create_disk(healthy))

            os.kill(killed := program.watchdog, signal.SIGKILL)
            await asyncio.to_thread(
                until, lambda: program.watchdog != killed, what="a new watchdog runs"
            )
        finally:
            share.server.kill()
            page.close()
            program.end(process)


def test_a_child_that_waits_before_its_exec_delays_no_other_child(share: Share) -> None:
    with using_launcher(), ThreadPoolExecutor() as threads:
        share.stall()
        try:
            waiting = threads.submit(run_program, ["true"], timeout_s=1, cwd=share.directory)
            until(lambda: len(launcher_processes()) == 2, what="the child waits for its directory")

            assert run_program(["echo", "next"], timeout_s=WAIT_TIMEOUT_S).stdout == "next\n"

            assert not waiting.done()
        finally:
            share.server.kill()
