"""The module names that an update depends on (ADR 76), and the packages that the wheel installs."""

import re
import subprocess
import tomllib
from fnmatch import fnmatch
from typing import Final

import pytest

from shared.process.own_python import PYTHON_COMMAND
from tests.test_house_rules import ROOT

# A process or a systemd unit of an older version starts these modules by name or by path, also
# after dpkg has unpacked this version. A module that is renamed must leave an alias behind.
STARTED_BY_OLDER_VERSIONS: Final = (
    "host_agent.shell.host_console.program",
    "host_agent.shell.images.deadman",
    "host_agent.shell.lease.watchdog",
    "host_agent.shell.machine",
    "host_agent.shell.networks.neighbour",
    "host_agent.shell.streams.packing",
    "host_agent.shell.transfers.image_check",
    "pool_master.shell.leader.savepoints",
    "pool_master.shell.transfers.ovf_apart",
    "pool_master.shell.transfers.xva_index",
    "shared.process.launcher",
    "vmpool.backup.file_restore.helper_vm",
    "vmpool.cli.app",
    "vmpool.machine.jobs.worker",
)
MAIN_GUARD: Final = 'if __name__ == "__main__":'
PYTHON_MODULE: Final = re.compile(r"/opt/vmpool/\.venv/bin/python (?:-P )?-m ([\w.]+)")


def is_executable(module: str) -> bool:
    path = ROOT / f"{module.replace('.', '/')}.py"
    return path.exists() and MAIN_GUARD in path.read_text(encoding="utf-8")


@pytest.mark.parametrize("module", STARTED_BY_OLDER_VERSIONS)
def test_a_module_that_older_versions_start_keeps_its_name(module: str) -> None:
    assert is_executable(module)


def test_the_cli_accepts_the_command_of_an_old_machine_service() -> None:
    options = ("--data", "/etc/vmpool", "--server", "https://192.0.2.1", "--ca-file", "ca.pem")
    argv = [*PYTHON_COMMAND, "-m", "vmpool.cli.app", *options, "work", "--help"]
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "work" in done.stdout


def test_units_and_maintainer_scripts_start_modules_that_exist() -> None:
    """`postinst` ignores the exit code, and a failed `ExecCondition` silently skips its service."""
    files = [*ROOT.glob("deploy/systemd/*"), *ROOT.glob("deploy/package/p*")]
    modules = {name for file in files for name in PYTHON_MODULE.findall(file.read_text())}
    assert len(modules) >= 2
    assert [module for module in modules if not is_executable(module)] == []


def test_the_wheel_installs_five_top_level_packages() -> None:
    """Generic names such as `client` would collide with users' own modules."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    patterns = project["tool"]["setuptools"]["packages"]["find"]["include"]
    packages = {path.parent.name for path in ROOT.glob("*/__init__.py")}
    included = {name for name in packages if any(fnmatch(name, each) for each in patterns)}
    assert included == {"deploy", "host_agent", "pool_master", "shared", "vmpool"}
