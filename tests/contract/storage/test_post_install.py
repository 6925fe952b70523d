"""Post-install scripts: administrator's programs that a host runs on a VM's new disks."""

import asyncio
import time
from pathlib import Path

from host_agent.shell.commands.pending_command import PendingCommand
from host_agent.shell.commands.post_install import OUTPUT_BYTES_MAX, PostInstallScripts
from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from shared.protocol.messages import CommandFailed, CommandSucceeded, HostCommand
from shared.protocol.storage import CreateDisks, DiskSpec, PostInstall, StorageConfig
from tests.contract.storage.srs import FILES, MIB, an_sr, names_in, needs_qemu, new_name, storage_of
from tests.support.commands import runner_on
from tests.support.nats import state_of

VM = "11111111-1111-1111-1111-111111111111"
# A test that waits for such a process to exit on its own takes at least this long.
SLEEPS_S = 60


class Host:
    """A host with a folder of scripts and an SR of image files."""

    def __init__(self, folder: Path, *, s_max: float = 300.0) -> None:
        self.folder = folder
        self.scripts = folder / "scripts"
        self.scripts.mkdir()
        self.s_max = s_max
        self.is_allowed = True
        self.pending: PendingCommand | None = None

    def write(self, name: str, *lines: str, folder: Path | None = None) -> None:
        place = (folder or self.scripts) / name
        place.write_text("\n".join(("#!/bin/sh", *lines, "")))
        place.chmod(0o755)

    async def provision(
        self, script: str, sr: StorageConfig | None
    ) -> CommandSucceeded | CommandFailed:
        orders = (DiskSpec(storage=sr, name=new_name(), size=MIB),) if sr else ()
        devices = ("0",) if sr else ()
        action = CreateDisks(
            specs=orders, post_install=PostInstall(script=script, vm=VM, devices=devices)
        )
        command = HostCommand(
            command_id="c", task="t", term=1, vm_uuid=VM, incarnation=0, action=action
        )
        allowed = str(self.scripts) if self.is_allowed else ""
        runner = runner_on(
            SimulatedHypervisor(SimulatedFabric(), "a"),
            storage_of(FILES, self.folder),
            scripts=PostInstallScripts(allowed, timeout_s=self.s_max),
        )
        self.pending = PendingCommand(command=command, lease_losses=0, arrived_at=0.0)
        return await runner.run(self.pending)


@needs_qemu
async def test_a_script_finds_the_new_disk_and_the_vm(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.write("debian", "echo $vm $disk_0_format >seen", 'test -s "$disk_0"', "env >>seen")
    async with an_sr(FILES, tmp_path) as (storage, sr):
        outcome = await host.provision("debian", sr)

        assert isinstance(outcome, CommandSucceeded), outcome
        assert outcome.storage is not None
        assert [disk.location for disk in outcome.storage.disks] == await names_in(storage, sr)
    told = (host.scripts / "seen").read_text()
    assert told.startswith(f"{VM} qcow2\n")
    assert "HOME=" not in told


@needs_qemu
async def test_the_new_disks_are_deleted_if_a_script_fails(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.write("debian", "yes | head -c 100000", "echo no such mirror >&2", "exit 3")
    async with an_sr(FILES, tmp_path) as (storage, sr):
        outcome = await host.provision("debian", sr)

        assert isinstance(outcome, CommandFailed)
        assert outcome.code == "XAPI_HOOK_FAILED"
        script, _, said, code = outcome.parameters
        assert (script, code) == ("debian", "3")
        assert said.endswith("no such mirror")
        assert len(said) <= OUTPUT_BYTES_MAX
        assert await names_in(storage, sr) == []


def is_running(pid: str) -> bool:
    # The process that adopts orphans may not have reaped it yet.
    return state_of(int(pid)) not in {"", "X", "Z"}


async def test_a_script_and_its_children_are_killed_at_the_timeout(tmp_path: Path) -> None:
    host = Host(tmp_path, s_max=2.0)
    host.write("slow", f"sleep {SLEEPS_S} & echo $! >child", f"sleep {SLEEPS_S}")
    began = time.monotonic()

    outcome = await host.provision("slow", None)

    assert isinstance(outcome, CommandFailed)
    assert outcome.parameters[:2] == ("slow", "the script timed out after 2 s")
    assert time.monotonic() - began < SLEEPS_S
    # A very busy machine may have begun none.
    child = host.scripts / "child"
    pid = child.read_text().strip() if child.exists() else ""
    async with asyncio.timeout(SLEEPS_S / 2):
        while pid and is_running(pid):  # noqa: ASYNC110 - nobody tells of a process that is not ours
            await asyncio.sleep(0.01)


async def test_processes_that_a_script_leaves_running_end_with_it(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.write("daemon", f"sleep {SLEEPS_S} &")
    began = time.monotonic()

    assert isinstance(await host.provision("daemon", None), CommandSucceeded)

    assert time.monotonic() - began < SLEEPS_S


async def test_only_scripts_in_the_hosts_directory_are_run(tmp_path: Path) -> None:
    host = Host(tmp_path)
    ran = tmp_path / "ran"
    host.write("elsewhere", f"touch {ran}", folder=tmp_path)
    host.write("good", "exit 0")
    host.write("no-program", f"touch {ran}")
    (host.scripts / "no-program").chmod(0o644)
    (host.scripts / "link").symlink_to(tmp_path / "elsewhere")
    others = ("../elsewhere", str(tmp_path / "elsewhere"), "link", "no-program", "none", "", ".")

    for script in others:
        outcome = await host.provision(script, None)
        assert isinstance(outcome, CommandFailed), script
        assert outcome.code == "OPERATION_NOT_ALLOWED"
    for script in ("good", str(host.scripts / "good")):
        assert isinstance(await host.provision(script, None), CommandSucceeded)

    assert not ran.exists()


async def test_a_host_without_a_script_directory_reports_that(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.is_allowed = False
    host.write("good", "exit 0")

    outcome = await host.provision("good", None)

    assert isinstance(outcome, CommandFailed)
    assert outcome.code == "OPERATION_NOT_ALLOWED"
    assert "postinstall_directory" in outcome.parameters[0]


async def test_a_cancelled_script_ends(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.write("slow", "touch begun", f"sleep {SLEEPS_S}")
    running = asyncio.ensure_future(host.provision("slow", None))
    async with asyncio.timeout(SLEEPS_S / 2):
        while not (host.scripts / "begun").exists():  # noqa: ASYNC110 - of another process
            await asyncio.sleep(0.01)
    assert host.pending is not None
    host.pending.cancel()

    outcome = await running

    assert isinstance(outcome, CommandFailed)
    assert outcome.code == "TASK_CANCELLED"
