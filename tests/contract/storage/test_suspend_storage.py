"""Suspending a real guest to a directory SR is atomic. On failure, the guest resumes."""

import asyncio
import contextlib
import os
import subprocess
import uuid
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import anyio
import pytest
from msgspec import structs

from host_agent.shell.commands.pending_command import PendingCommand
from host_agent.shell.commands.runner import CommandRunner
from host_agent.shell.ports.hypervisor import MergeDisk
from host_agent.shell.storage.files import FileStorage
from shared.images.control import Cancelled, CommandControl
from shared.protocol.messages import (
    CommandFailed,
    CommandSucceeded,
    DomainState,
    DumpDomain,
    HostAction,
    HostCommand,
    ResumeDomain,
    SuspendDomain,
)
from shared.protocol.storage import StorageConfig
from shared.xenapi.errors import SrSuspendSpaceInsufficient
from tests.contract.guests.booting import MIB, Guest, booted
from tests.contract.storage.crashed_guests import panicked
from tests.support.commands import runner_on

pytestmark = pytest.mark.libvirt

# A guest's memory that does not fit into `small_folder`.
FILLED = "vmpool.fill=16"


async def an_sr(folder: Path) -> tuple[FileStorage, StorageConfig]:
    storage = FileStorage()
    place = {"location": str(folder)}
    sr = StorageConfig(sr_uuid=str(uuid.uuid4()), type="file", device_config=place)
    await storage.attach(sr, is_new=True)
    return storage, sr


def suspending(
    guest: Guest, sr: StorageConfig, image: str, required_bytes: int = 0
) -> PendingCommand:
    command = HostCommand(
        command_id="suspend",
        task="task",
        term=1,
        vm_uuid=guest.config.vm_uuid,
        incarnation=1,
        action=SuspendDomain(image=image, storage=sr, required_bytes=required_bytes),
    )
    return PendingCommand(command=command, arrived_at=0.0)


def commanded(pending: PendingCommand, action: HostAction, incarnation: int) -> PendingCommand:
    """The same, with another action."""
    command = structs.replace(pending.command, action=action, incarnation=incarnation)
    return replace(pending, command=command)


async def saved(runner: CommandRunner, pending: PendingCommand) -> list[str]:
    """The images that the command has left in its SR."""
    outcome = await runner.run(pending)
    assert isinstance(outcome, CommandSucceeded), outcome
    assert outcome.storage is not None
    return [disk.location for disk in outcome.storage.disks]


def files(folder: Path) -> list[str]:
    return sorted(name for name in os.listdir(folder) if not name.startswith(".vmpool"))


async def test_a_guest_that_was_suspended_to_an_sr_resumes_where_it_stopped(tmp_path: Path) -> None:
    storage, sr = await an_sr(tmp_path)
    image = f"{uuid.uuid4()}.raw"
    async with booted() as guest:
        runner = runner_on(guest.hypervisor, storage)
        pending = suspending(guest, sr, image, required_bytes=MIB)
        for _ in range(2):
            assert await saved(runner, pending) == [image]
        assert files(tmp_path) == [image]
        before, last = guest.said, guest.last_tick

        resumed = await runner.run(commanded(pending, ResumeDomain(image=image, storage=sr), 2))
        assert isinstance(resumed, CommandSucceeded), resumed
        assert guest.said == before
        await guest.hypervisor.unpause(guest.config.vm_uuid, 2)

        await guest.says(rf"tick {last + 1} ", after=before)
        assert "tick 1 " not in guest.text[before:]


@contextlib.asynccontextmanager
async def small_folder(folder: Path) -> AsyncIterator[Path]:
    """A file system of 8 MiB."""
    command = ["mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", str(folder)]
    if (await asyncio.to_thread(subprocess.run, command, check=False)).returncode:
        pytest.skip("this machine mounts nothing for us")
    try:
        yield folder
    finally:
        await asyncio.to_thread(subprocess.run, ["umount", "-l", str(folder)], check=True)


@pytest.mark.parametrize(
    "required_bytes", [256 * MIB, 0], ids=["known before", "only seen at the end"]
)
async def test_a_guest_whose_memory_does_not_fit_keeps_running_and_leaves_nothing(
    tmp_path: Path, required_bytes: int
) -> None:
    async with small_folder(tmp_path), booted(arguments=FILLED) as guest:
        storage, sr = await an_sr(tmp_path)
        runner = runner_on(guest.hypervisor, storage)
        pending = suspending(guest, sr, f"{uuid.uuid4()}.raw", required_bytes=required_bytes)

        outcome = await runner.run(pending)

        assert isinstance(outcome, CommandFailed)
        assert outcome.code == SrSuspendSpaceInsufficient.code
        sr_uuid, needed, available = outcome.parameters
        assert sr_uuid == sr.sr_uuid
        assert not required_bytes or int(needed) == required_bytes > int(available) > 0
        seen = await guest.hypervisor.observe(guest.config.vm_uuid)
        assert seen is not None
        assert seen.state is DomainState.RUNNING
        assert files(tmp_path) == []


async def test_a_block_job_is_aborted_before_its_next_progress_report(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    shares: list[float] = []
    aborted: list[object] = []
    endless = SimpleNamespace(begin=lambda _: None, progress=lambda _: 0.5, abort=aborted.append)
    async with booted(arguments=FILLED) as guest:
        monkeypatch.setattr("host_agent.shell.libvirt.disk_jobs.job_steps", lambda _: endless)
        monkeypatch.setattr("host_agent.shell.libvirt.disk_jobs._POLL_INTERVAL_S", 600)
        answers = iter([False])
        control = CommandControl(shares.append, lambda: next(answers, True))
        job = MergeDisk(device="vda", top="top", base="base")
        with anyio.fail_after(10), pytest.raises(Cancelled):
            await guest.hypervisor.run_disk_job(guest.config.vm_uuid, 1, job, control)
    assert aborted


def dumping(guest: Guest, sr: StorageConfig, image: str) -> PendingCommand:
    return commanded(
        suspending(guest, sr, image), DumpDomain(image=image, storage=sr, required_bytes=MIB), 1
    )


async def test_the_memory_of_a_guest_that_panicked_is_an_elf_core_file_in_the_sr(
    tmp_path: Path,
) -> None:
    storage, sr = await an_sr(tmp_path)
    image = f"{uuid.uuid4()}.raw"
    async with panicked() as guest:
        runner = runner_on(guest.hypervisor, storage)
        for _ in range(2):
            assert await saved(runner, dumping(guest, sr, image)) == [image]

        assert files(tmp_path) == [image]
        core = (tmp_path / image).read_bytes()
        assert core[:4] == b"\x7fELF"
        assert core[16] == 4  # ET_CORE
        assert b"sysrq triggered crash" in core
        await guest.hypervisor.destroy(guest.config.vm_uuid, 1)
        assert await guest.hypervisor.observe(guest.config.vm_uuid) is None


async def test_a_dump_that_does_not_fit_leaves_nothing_and_the_crashed_guest_can_be_ended(
    tmp_path: Path,
) -> None:
    async with small_folder(tmp_path), panicked(FILLED) as guest:
        storage, sr = await an_sr(tmp_path)
        runner = runner_on(guest.hypervisor, storage)

        outcome = await runner.run(dumping(guest, sr, f"{uuid.uuid4()}.raw"))

        assert isinstance(outcome, CommandFailed)
        assert files(tmp_path) == []
        await guest.hypervisor.destroy(guest.config.vm_uuid, 1)
        assert await guest.hypervisor.observe(guest.config.vm_uuid) is None


@pytest.mark.nightly
async def test_the_progress_of_a_suspend_and_of_a_resume_can_be_read(tmp_path: Path) -> None:
    async with booted() as guest:
        hypervisor, vm = guest.hypervisor, guest.config.vm_uuid
        for incarnation, method in enumerate(("suspend", "resume"), 1):
            running = getattr(hypervisor, method)(vm, incarnation, tmp_path / "image")
            call, seen = asyncio.ensure_future(running), set()
            while not (await asyncio.wait({call}, timeout=0.001))[0]:
                seen.add(await hypervisor.memory_progress(vm) or 0.0)
            await call
            assert 0 < max(seen) <= 1, method
        assert await hypervisor.memory_progress(vm) is None
