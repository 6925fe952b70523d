"""Three fresh machines become a pool that passes `vmpool validate`, by following deploy.md.

The commands come from the guide. n1 and n2 each run `make install`, so they trust different keys. n3
installs a copy of n1's package. The tests share these machines, and run in order. A failed test shows
the output of every command, and the end of each machine's journal.
"""

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import pytest

from deploy.package.fresh import CERTIFICATES, CLONE, MAKE_TIMEOUT_S, clone_into
from shared.process.programs import run_program
from shared.untrusted.package_signature import BUNDLED_KEY
from tests.e2e.lab.installed_pools import are_complete, versions
from tests.e2e.lab.pools import START_S_MAX, is_replicated, live
from tests.support.guides import commands_under
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.machines import clean_machines
from tests.support.lab.next_version import CURRENT_VERSION, NEXT_VERSION
from tests.support.pool import until
from vmpool.client.errors import ClientError

pytestmark = BOOTED
INSTALL, INSTALL_COPY = commands_under("deploy.md", "From a clone")
(INIT,) = commands_under("deploy.md", "2. Create the pool")
(CHECK,) = commands_under("deploy.md", "4. Check the pool")
UPDATE, TRUST = commands_under("deploy.md", "Update from a clone")
# The test machine may reach the registries through a proxy with its own CA.
SETTINGS: Final = {
    "SSL_CERT_FILE": f"/{CERTIFICATES}",
    "PIP_CERT": f"/{CERTIFICATES}",
    "DEBIAN_FRONTEND": "noninteractive",
}
ENVIRONMENT: Final = (
    *("env", "--ignore-environment", "HOME=/root", "LANG=C.UTF-8", "COLUMNS=200"),
    "PATH=/usr/sbin:/usr/bin:/sbin:/bin",
    *(f"{name}={value}" for name, value in SETTINGS.items()),
)
# Only these errors of `vmpool doctor` are correct in the lab, which cannot reach a time server.
LAB_ERRORS: Final = ("the clock is not synchronized", "no KVM")
OUTPUT_CHARS_MAX: Final = 15_000
JOURNAL_LINES: Final = 80


class FreshMachine(BootedMachine):
    """A minimal Debian with a clone of the project, and without Python, libvirt or a compiler."""

    packages: tuple[str, ...] = ("systemd-sysv", "dbus", "sudo")

    def prepare(self) -> None:
        super().prepare()
        clone_into(self.directory)
        sudoers = self.directory / "etc/sudoers.d/lab"
        sudoers.write_text(f'Defaults env_keep += "COLUMNS {" ".join(SETTINGS)}"\n')
        sudoers.chmod(0o440)
        (self.directory / "etc/apt/apt.conf.d/lab").write_text('APT::Get::Assume-Yes "true";\n')

    def configure_libvirt(self) -> None:
        """Do nothing, because libvirt is not installed yet."""

    def install_with(self, commands: str) -> None:
        """Run the commands that install vmpool, and adapt libvirt to the container."""
        self.follow(commands, is_online=True)
        self.follow("echo 'cgroup_controllers = []' >>/etc/libvirt/qemu.conf")
        self.follow("systemctl restart libvirtd")

    def follow(self, commands: str, *, is_online: bool = False) -> str:
        """Run shell commands in the clone, assert that all succeed, and return their output."""
        done = self.attempt(commands, is_online=is_online)
        assert done.returncode == 0, f"{self.name}: {commands}"
        return done.stdout

    def attempt(
        self, commands: str, *, is_online: bool = False
    ) -> subprocess.CompletedProcess[str]:
        """Run shell commands in the clone until one fails, and add their output to the test's.

        Args:
            is_online: use the test machine's network, which reaches the registries, instead of the
                pool's.
        """
        argv = self.online_argv if is_online else self.argv
        script = f"cd /{CLONE}\nexec </dev/null 2>&1\n{commands}"
        sys.stderr.write(f"\n{self.name}# {commands}\n")
        done = run_program(argv(*ENVIRONMENT, "sh", "-ec", script), timeout_s=MAKE_TIMEOUT_S)
        sys.stderr.write(done.stdout[-OUTPUT_CHARS_MAX:] + done.stderr)
        return done


Machines = Sequence[FreshMachine]


@pytest.fixture(scope="module")
def booted(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machines]:
    with clean_machines(tmp_path_factory.mktemp("first"), "first", 3, FreshMachine) as created:
        for machine in created:
            machine.boot()
        yield created


@pytest.fixture
def machines(booted: Machines) -> Iterator[Machines]:
    """The machines, whose journals are added to the test's output."""
    yield booted
    for machine in booted:
        machine.attempt(f"journalctl --lines={JOURNAL_LINES} --unit='vmpool-*' --unit=libvirtd")


def test_each_machine_builds_the_package_or_installs_a_copy(machines: Machines) -> None:
    first, second, third = machines
    first.install_with(INSTALL)
    second.install_with(INSTALL)
    (package,) = (first.directory / CLONE).glob("dist/*.deb")
    shutil.copy(package, third.directory / CLONE)
    third.install_with(INSTALL_COPY)
    assert key_of(first).read_bytes() == key_of(third).read_bytes() != key_of(second).read_bytes()


def test_the_machines_become_a_healthy_pool_that_passes_the_validation(machines: Machines) -> None:
    first, *others = machines
    # `--bridge` is the answer to the question that a terminal would show.
    output = first.follow(f"{INIT} --bridge")
    until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)
    for machine in others:
        (join,) = re.findall(r"sudo vmpool pool join \S+", output)
        machine.follow(f"{join} --bridge")
        output = first.follow("sudo vmpool pool token")
    until(lambda: is_replicated(first), what="the log has three replicas", timeout_s=START_S_MAX)
    wait_until_healthy(machines)

    first.follow(CHECK)
    report = json.loads(first.vmpool("validate", "--last", "--json"))
    passed = {(x["subject"], x["check"]) for x in report["checks"] if x["outcome"] == "passed"}
    assert {(machine.name, "start") for machine in machines} <= passed
    assert {"live migration with disks", "restore"} <= {check for _, check in passed}


def test_the_doctor_finds_no_fault(machines: Machines) -> None:
    for machine in machines:
        found = json.loads(machine.run("doctor", "--json").stdout)
        errors = [each["text"] for each in found if each["level"] == "error"]
        assert [text for text in errors if not text.startswith(LAB_ERRORS)] == [], machine.name


def test_another_build_of_the_same_version_replaces_the_installed_one(machines: Machines) -> None:
    second = machines[1]
    show = ("systemctl", "show", "--value", "--property=MainPID", "vmpool-agent")
    agent, key = second.command(*show), key_of(second).read_bytes()
    second.follow("echo 'Another build.' >>CHANGELOG.md")
    second.follow(INSTALL, is_online=True)
    assert "Another build." in second.command("zcat", "/usr/share/doc/vmpool/changelog.gz")
    assert second.command(*show) != agent
    assert key_of(second).read_bytes() == key
    wait_until_healthy(machines)


def test_an_update_from_a_clone_needs_the_trust_of_each_machine(machines: Machines) -> None:
    first, second, _ = machines
    project = first.directory / CLONE / "pyproject.toml"
    project.write_text(project.read_text().replace(f'"{CURRENT_VERSION}"', f'"{NEXT_VERSION}"', 1))
    build, update = UPDATE.splitlines()
    update = re.sub(r"vmpool_\S+", f"vmpool_{NEXT_VERSION}+*.deb", update)
    first.follow(build, is_online=True)

    refused = first.attempt(update)
    assert refused.returncode
    assert "a key that this machine does not trust" in " ".join(refused.stdout.split())
    assert second.vmpool("--version").split()[-1] == CURRENT_VERSION

    shutil.copy(key_of(first), second.directory / CLONE)
    second.follow(TRUST)
    first.follow(update)
    wait_until_healthy(machines)
    assert versions(machines) == {NEXT_VERSION}


def key_of(machine: FreshMachine) -> Path:
    """Return the file with the public key in a machine's installed package."""
    return machine.directory / BUNDLED_KEY.relative_to("/")


def wait_until_healthy(machines: Machines) -> None:
    def is_healthy() -> bool:
        try:
            return live(machines) == len(machines) and are_complete(machines)
        except ClientError:  # There is no leader yet.
            return False

    until(is_healthy, what="all hosts are live, and have the event log", timeout_s=START_S_MAX)
