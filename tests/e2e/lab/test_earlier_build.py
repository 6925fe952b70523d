"""A pool of a build before 0.2.0 is refused untouched, and its VMs move to a new pool.

The earlier pool is real, and only its own CLI can operate it. The tests share one machine, and
run in order. The last one follows docs/how-to/runbook/upgrade.md.

See docs/design/installation.md#compatibility.
"""

import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.lab.updates import build_commit, has_commit
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.machines import clean_machines
from tests.support.pool import until

pytestmark = BOOTED
Machines = Sequence[BootedMachine]
EARLIER_COMMIT: Final = "9e1111b17"
REFUSAL: Final = "before vmpool 0.2.0"
DISK_BYTES: Final = 4 << 20
START_TIMEOUT_S: Final = 180.0
UNITS: Final = ("vmpool-master", "vmpool-agent", "vmpool-nats", "vmpool-machine")
# Where the earlier machine gets the files of this version, beside its own installation.
UNPACKED: Final = "/srv/unpacked/opt/vmpool/.venv"


@pytest.fixture(scope="module")
def earlier_package(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The package of EARLIER_COMMIT: the file that VMPOOL_EARLIER_PACKAGE names, or a new build."""
    if prebuilt := os.environ.get("VMPOOL_EARLIER_PACKAGE"):
        return Path(prebuilt)
    if not has_commit(EARLIER_COMMIT):
        pytest.skip(f"needs the Git history up to commit {EARLIER_COMMIT}")
    return build_commit(EARLIER_COMMIT, tmp_path_factory.mktemp("earlier-package"))


@pytest.fixture(scope="module")
def machines(
    earlier_package: Path, package: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Machines]:
    """The machine of an earlier pool with the guest `web`."""
    with clean_machines(tmp_path_factory.mktemp("earlier"), "earlier", 1, BootedMachine) as created:
        (earlier,) = created
        earlier.boot()
        earlier.install(earlier_package)
        shutil.copy(package, earlier.shared)
        create_pool(earlier)
        (earlier.shared / "disk.raw").write_bytes(os.urandom(DISK_BYTES))
        uuid = earlier.vmpool("vm", "create", "web", "--memory", "64MiB").split()[-1]
        disk = earlier.vmpool("vdi", "import", "/srv/disk.raw").split()[-1]
        earlier.vmpool("vbd-create", f"vm-uuid={uuid}", f"vdi-uuid={disk}", "device=0")
        earlier.vmpool("vm", "start", "web")
        yield created


def test_the_package_is_refused_before_any_service_stops(machines: Machines, package: Path) -> None:
    earlier = machines[0]
    before = read_processes(earlier)
    assert REFUSAL in failure_of(earlier, "dpkg", "--install", f"/srv/{package.name}")
    assert (read_processes(earlier), earlier.command("dpkg", "--audit")) == (before, "")
    assert earlier.vmpool("--version").split() == ["vmpool", "0.1.0"]


def test_the_services_refuse_the_earlier_pool_and_its_data(
    machines: Machines, package: Path
) -> None:
    """An installation from a clone has no package that could prevent this."""
    earlier = machines[0]
    earlier.command("dpkg-deb", "--extract", f"/srv/{package.name}", "/srv/unpacked")
    earlier.command("sed", "-i", "s|/opt/|/srv/unpacked/opt/|", f"{UNPACKED}/pyvenv.cfg")
    python = f"{UNPACKED}/bin/python"
    before = read_processes(earlier)[-1]
    earlier.command("systemctl", "stop", "vmpool-machine", "vmpool-master", "vmpool-agent")
    for module, *arguments in (
        ("pool_master", "--config", "/etc/vmpool/master.toml"),
        ("host_agent", "--config", "/etc/vmpool/agent.toml"),
        ("vmpool.cli.app", "pool", "run"),
        ("vmpool.cli.app", "doctor"),
        ("vmpool.cli.app", "log", "export"),
    ):
        user = "vmpool" if module == "pool_master" else "root"
        command = ("runuser", f"--user={user}", "--", python, "-m", module, *arguments)
        assert REFUSAL in failure_of(earlier, *command), module
    earlier.command("systemctl", "start", *UNITS)
    wait_for_host(earlier)
    earlier.vmpool("log", "verify")
    assert read_processes(earlier)[-1] == before


def test_backups_and_exports_restore_in_a_new_pool(machines: Machines, package: Path) -> None:
    machine = machines[0]
    list_macs = ("vif-list", "vm-name-label=web", "params=MAC", "--minimal")
    macs = machine.vmpool(*list_macs).strip()
    machine.vmpool("log", "export", "/srv/audit.jsonl")
    (machine.shared / "audit.keys").write_text(machine.vmpool("log", "keys"))
    machine.vmpool("log", "verify", "/srv/audit.jsonl", "--key", "/srv/audit.keys")
    machine.vmpool("backup", "run", "--to", "/srv/backups", "--new")
    machine.vmpool("vm", "stop", "web", "--force")
    machine.vmpool("backup", "run", "--to", "/srv/backups")
    for suffix in ("xva", "ova"):
        machine.vmpool("vm", "export", "web", f"/srv/web.{suffix}")

    machine.purge()
    machine.command("mv", "/var/lib/vmpool", "/var/lib/vmpool.earlier")
    machine.install(package)
    create_pool(machine)

    machine.vmpool("backup", "restore", "web", "--from", "/srv/backups", "--name", "backup")
    machine.vmpool("vm", "import", "/srv/web.ova", "--name", "ova")
    machine.vmpool("vm-import", "filename=/srv/web.xva", "preserve=true")
    assert machine.vmpool(*list_macs).strip() == macs != ""
    for name in ("backup", "ova", "web"):
        machine.vmpool("vm", "export", name, f"/srv/{name}.qcow2")
        machine.command("qemu-img", "compare", "/srv/disk.raw", f"/srv/{name}.qcow2")
        machine.vmpool("vm", "start", name)


def create_pool(machine: BootedMachine) -> None:
    machine.vmpool("pool", "init", "--name", machine.name, "--masters", "1", "--bridge")
    wait_for_host(machine)


def wait_for_host(machine: BootedMachine) -> None:
    """Wait until the machine's pool has a live host with an SR for disks."""

    def is_ready() -> bool:
        queries = (("host-list", "host-metrics-live=true"), ("sr-list", "content-type=user"))
        return all(machine.run(*query, "--minimal").stdout.strip() for query in queries)

    until(is_ready, what=f"{machine.name} is ready", timeout_s=START_TIMEOUT_S)


def failure_of(machine: BootedMachine, *command: str) -> str:
    """Run a command that must fail, and return its output as one line."""
    argv = machine.argv(*command)
    result = subprocess.run(
        argv, capture_output=True, text=True, check=False, timeout=START_TIMEOUT_S
    )
    assert result.returncode, result.stdout
    return " ".join((result.stdout + result.stderr).split())


def read_processes(machine: BootedMachine) -> list[str]:
    """Return the process ID of each of UNITS, followed by that of the guest."""
    services = machine.command("systemctl", "show", "--value", "--property=MainPID", *UNITS)
    return [*services.split(), machine.command("sh", "-c", "cat /run/libvirt/qemu/*-*.pid")]
