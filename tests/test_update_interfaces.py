"""The module names that an update depends on, and the packages that the wheel installs.

See docs/design/installation.md#updates.
"""

import re
import tomllib
from fnmatch import fnmatch
from typing import Final

import pytest

from tests.source_files import ROOT

# During an update, a running service or an installed systemd unit starts these modules by name or
# by path, also after dpkg has unpacked the next version. Once a release contains a module, renaming
# it requires an alias.
STARTED_DURING_UPDATES: Final = (
    "host_agent.shell.host_console.program",
    "host_agent.shell.images.deadman",
    "host_agent.shell.lease.watchdog",
    "host_agent.shell.machine",
    "host_agent.shell.networks.neighbour",
    "host_agent.shell.streams.packing",
    "host_agent.shell.transfers.image_check",
    "pool_master.shell.leader.savepoints",
    "pool_master.shell.transfers.ovf_sandbox",
    "pool_master.shell.transfers.xva_index",
    "shared.process.launcher",
    "vmpool.backup.file_restore.helper_vm",
    "vmpool.cli.log.host_report",
    "vmpool.machine.jobs.worker",
)
MAIN_GUARD: Final = 'if __name__ == "__main__":'
PYTHON_MODULE: Final = re.compile(r"/opt/vmpool/\.venv/bin/python (?:-P )?-m ([\w.]+)")


def is_executable(module: str) -> bool:
    path = ROOT / f"{module.replace('.', '/')}.py"
    return path.exists() and MAIN_GUARD in path.read_text(encoding="utf-8")


@pytest.mark.parametrize("module", STARTED_DURING_UPDATES)
def test_a_module_that_services_start_keeps_its_name(module: str) -> None:
    assert is_executable(module)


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


def test_the_wheel_omits_the_release_tools() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    patterns = project["tool"]["setuptools"]["packages"]["find"]["exclude"]
    packages = {f"deploy.{path.parent.name}" for path in ROOT.glob("deploy/*/__init__.py")}
    included = {name for name in packages if not any(fnmatch(name, each) for each in patterns)}
    assert included == {"deploy.dependencies", "deploy.lab"}
