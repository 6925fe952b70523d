"""The steps of a patch run, with real apt and dpkg in a scratch root directory."""

import asyncio
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from subprocess import PIPE
from threading import Thread
from typing import Final

import pytest

from shared.process.background import run_program_async
from shared.xenapi.patching import PackageReport, PackageUpdate, PatchStep
from tests.support.apt_repository import MAIN, SECURITY, AptRepository
from vmpool.machine.patching import checks, steps
from vmpool.machine.patching.apt import NO_HTTP_REDIRECTS, UNATTENDED, Apt, PatchError
from vmpool.machine.patching.steps import OPT_OUT, Steps

pytestmark = pytest.mark.skipif(shutil.which("apt-get") is None, reason="needs apt")

# apt reads no file of the test machine, and dpkg changes none.
CONFIG: Final = """
Dir "{root}/"; Dir::State::status "{root}/var/lib/dpkg/status"; APT::Sandbox::User "{user}";
DPkg::Options {{ "--root={root}"; "--log={root}/log"; "--force-script-chrootless,not-root"; }};
DPkg::Path "{path}"; DPkg::Use-Pty "false"; DPkg::Inhibit-Shutdown "false";
"""
DIRECTORIES: Final = (
    *("etc/apt/apt.conf.d", "etc/apt/preferences.d", "etc/vmpool", "boot", "usr", "var/log/apt"),
    *("var/cache/apt", "var/lib/apt/lists/partial", "var/lib/dpkg/updates", "run/systemd/system"),
)
HOLD_LOCK: Final = (
    "import fcntl, sys; f = open(sys.argv[1], 'w'); fcntl.lockf(f, fcntl.LOCK_EX); print(); input()"
)


@dataclass
class ScratchMachine:
    root: Path
    repository: AptRepository
    steps: Steps

    def has(self, *names: str, version: str = "1", files: dict[str, str] | None = None) -> None:
        """Publish and install these packages."""
        packages = [str(self.repository.publish(x, version, files=files or {})) for x in names]
        options = f"--root={self.root}", f"--log={self.root}/log", "--force-not-root"
        subprocess.run(["dpkg", *options, "--install", *packages], check=True, capture_output=True)

    def versions(self) -> dict[str, str]:
        listing = subprocess.check_output(
            ["dpkg-query", f"--root={self.root}", "--show"], text=True
        )
        return dict(line.split() for line in listing.splitlines())

    async def patch(self, step: PatchStep = PatchStep.INSTALL) -> None:
        await self.steps.apt.refresh()
        await self.steps.execute(step)

    async def problem(self, step: PatchStep = PatchStep.CHECK) -> str:
        with pytest.raises(PatchError) as error:
            await self.steps.execute(step)
        return str(error.value)


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ScratchMachine:
    root, repository = tmp_path / "root", AptRepository(tmp_path / "repository")
    for directory in DIRECTORIES:
        (root / directory).mkdir(parents=True)
    (root / "var/lib/dpkg/status").touch()
    (root / "etc/apt/sources.list").write_text(repository.sources())
    path = f"{os.environ['PATH']}:/usr/sbin:/sbin"
    (tmp_path / "apt.conf").write_text(CONFIG.format(root=root, user=root.owner(), path=path))
    variables = {"APT_CONFIG": str(tmp_path / "apt.conf"), "DPKG_ROOT": str(root), "PATH": path}
    variables["DPKG_ADMINDIR"] = str(root / "var/lib/dpkg")
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(steps, "LOCK_TIMEOUT_S", 0.0)
    monkeypatch.setattr(checks, "UNPACK_BYTES", 0)

    async def install(command: Sequence[str]) -> str:
        done = await run_program_async(command, timeout_s=60, env={**os.environ, **UNATTENDED})
        return done.stdout + done.stderr if done.returncode else ""

    apt = Apt(str(root / "var/cache/patches"))
    return ScratchMachine(root, repository, Steps(root=root, apt=apt, install=install))


def apt_mark(*arguments: str) -> list[str]:
    return subprocess.check_output(["apt-mark", *arguments], text=True).split()


async def test_a_run_installs_all_that_needs_no_removal_except_vmpool(
    machine: ScratchMachine,
) -> None:
    machine.has("library", "linux-image-amd64", "vmpool", "held", "rival", "victim")
    apt_mark("hold", "held")
    apt_mark("auto", "library", "victim")
    (machine.root / "etc/apt/apt.conf.d/clean").write_text('APT::Get::AutomaticRemove "true";')
    publish = machine.repository.publish
    publish("library", "2", suite=SECURITY)
    publish("linux-image-amd64", "2", fields="Depends: linux-image-2")
    publish("rival", "2", fields="Conflicts: victim")
    for name in ("linux-image-2", "vmpool", "held"):
        publish(name, "2")
    before = machine.versions()

    await machine.steps.execute(PatchStep.DOWNLOAD)
    assert machine.versions() == before
    assert {*(await machine.steps.survey(PackageReport())).updates} == {
        PackageUpdate(package="library", installed="1", available="2", is_security=True),
        PackageUpdate(package="linux-image-amd64", installed="1", available="2"),
        PackageUpdate(package="linux-image-2", available="2"),
        PackageUpdate(package="held", installed="1", available="2", is_kept_back=True),
        PackageUpdate(package="rival", installed="1", available="2", is_kept_back=True),
    }

    shutil.rmtree(machine.repository.directory)  # The installation needs no mirror.
    await machine.steps.execute(PatchStep.INSTALL)
    updated = ("library", "linux-image-amd64", "linux-image-2")
    assert machine.versions() == before | dict.fromkeys(updated, "2")
    assert apt_mark("showauto") == ["library", "linux-image-2", "victim"]


async def test_a_security_run_installs_nothing_else(machine: ScratchMachine) -> None:
    machine.has("library", "editor", "superseded")
    for name, version in (("library", "2"), ("editor", "1"), ("editor", "0"), ("superseded", "2")):
        machine.repository.publish(name, version, suite=SECURITY)
    machine.repository.publish("editor", "2")
    machine.repository.publish("superseded", "3")  # A point release includes the fix.
    await machine.patch(PatchStep.INSTALL_SECURITY)
    assert machine.versions() == {"library": "2", "editor": "1", "superseded": "3"}


async def test_vmpool_is_not_updated_as_a_dependency(machine: ScratchMachine) -> None:
    machine.has("vmpool", "plugin")
    machine.repository.publish("vmpool", "2")
    machine.repository.publish("plugin", "2", fields="Depends: vmpool (>= 2)")
    with pytest.raises(PatchError, match=r"changing vmpool.*plugin"):
        await machine.patch()
    assert machine.versions() == {"vmpool": "1", "plugin": "1"}


async def test_a_changed_configuration_file_is_kept_whatever_root_has_configured(
    machine: ScratchMachine,
) -> None:
    machine.has("daemon", files={"etc/changed": "old", "etc/unchanged": "old"})
    (machine.root / "etc/changed").write_text("mine")
    (machine.root / "etc/apt/apt.conf.d/new").write_text('DPkg::Options { "--force-confnew"; };')
    machine.repository.publish("daemon", "2", files={"etc/changed": "new", "etc/unchanged": "new"})
    await machine.patch()
    contents = [(machine.root / "etc" / name).read_text() for name in ("changed", "unchanged")]
    assert contents == ["mine", "new"]


@pytest.mark.parametrize("package", ["base-files", "library"])
async def test_nothing_is_installed_from_another_release(
    machine: ScratchMachine, package: str
) -> None:
    machine.has("base-files", "library", version="12.4")
    release = "" if package == "base-files" else "13.1"
    AptRepository(machine.repository.directory, release).publish(package, "13.1", suite=MAIN)
    with pytest.raises(PatchError, match="offer release 13 instead of 12"):
        await machine.patch()
    assert {*machine.versions().values()} == {"12.4"}


async def test_a_package_that_fails_to_configure_is_named_until_it_is_fixed(
    machine: ScratchMachine,
) -> None:
    machine.has("daemon")
    machine.repository.publish("daemon", "2", postinst="read answer")
    with pytest.raises(PatchError, match="dpkg has not configured daemon"):
        await machine.patch()
    assert "dpkg --configure -a" in await machine.problem()


async def test_a_check_names_a_mirror_that_does_not_respond(machine: ScratchMachine) -> None:
    # Without --error-on=any, apt only warns about a refused connection.
    (machine.root / "etc/apt/sources.list").write_text("deb http://127.0.0.1:1/debian test main\n")
    (machine.root / "etc/apt/apt.conf.d/direct").write_text(
        'Acquire::Retries "0"; Acquire::http::Proxy "DIRECT";'
    )
    assert "http://127.0.0.1:1/debian" in await machine.problem()


async def test_a_check_names_the_holder_of_the_dpkg_lock(machine: ScratchMachine) -> None:
    argv = [sys.executable, "-u", "-c", HOLD_LOCK, str(machine.root / checks.DPKG_LOCKS[0])]
    holder = await asyncio.create_subprocess_exec(*argv, stdin=PIPE, stdout=PIPE)
    try:
        assert holder.stdout
        await holder.stdout.readline()
        assert f"(process {holder.pid}) holds the lock of dpkg" in await machine.problem()
    finally:
        await holder.communicate(b"\n")
    assert checks.lock_holder(machine.root) == ""


async def test_a_check_names_a_boot_partition_without_room_for_a_kernel(
    machine: ScratchMachine,
) -> None:
    machine.has("linux-image-amd64")
    machine.repository.publish("linux-image-amd64", "2")
    with (machine.root / "boot/initrd.img-1").open("wb") as sparse:
        sparse.truncate(shutil.disk_usage(machine.root).free * 3 // 4)
    assert (await machine.problem()).startswith("/boot has")
    checks.assert_space(machine.root, [PackageUpdate(package="udev", available="2")])


async def test_root_can_turn_patching_off(machine: ScratchMachine) -> None:
    machine.has("library")
    machine.repository.publish("library", "2")
    (machine.root / OPT_OUT).touch()
    with pytest.raises(PatchError, match="/etc/vmpool/no-patching"):
        await machine.patch()
    report = await machine.steps.survey(PackageReport())
    assert (machine.versions(), len(report.updates)) == ({"library": "1"}, 1)
    assert "no-patching" in report.disabled


def test_only_guests_whose_qemu_was_replaced_are_outdated(tmp_path: Path) -> None:
    programs = {1: "qemu-system-x86_64 (deleted)", 2: "qemu-system-x86_64", 3: "swtpm (deleted)"}
    for pid, program in programs.items():
        (tmp_path / str(pid)).mkdir()
        (tmp_path / f"{pid}/exe").symlink_to(f"/usr/bin/{program}")
        (tmp_path / f"{pid}/cmdline").write_text(f"qemu\0-uuid\0guest{pid}\0")
    assert [*checks.outdated_guests(tmp_path)] == ["guest1"]


class Redirecting(SimpleHTTPRequestHandler):
    """Serves its directory, and redirects each path below /moved there."""

    def do_GET(self) -> None:
        if not self.path.startswith("/moved/"):
            super().do_GET()
            return
        self.send_response(302)
        self.send_header("Location", self.path.removeprefix("/moved"))
        self.send_header("Content-Length", "0")
        self.end_headers()


async def test_apt_can_be_kept_from_following_a_redirect(
    machine: ScratchMachine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    machine.repository.publish("library", "2")
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(Redirecting, directory=tmp_path)) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/moved"
        sources = re.sub(rf"\w+:/*{tmp_path}", url, machine.repository.sources())
        (machine.root / "etc/apt/sources.list").write_text(sources)
        try:
            await machine.steps.apt.refresh()
            with pytest.raises(PatchError, match="302"):
                await replace(machine.steps.apt, options=NO_HTTP_REDIRECTS).refresh()
        finally:
            server.shutdown()
