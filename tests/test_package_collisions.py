"""A user's own `shared` or `deploy` is reported with an explanation, and is never run."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.source_files import ROOT, name_of, python_files

FOREIGN = "raise SystemExit('the foreign code has run')"
PACKAGES = ("vmpool", "pool_master", "host_agent", "shared", "deploy")


@pytest.fixture
def site(tmp_path: Path) -> Path:
    """An installation that has only the files that perform the check."""
    for package in (*PACKAGES, "vmpool/machine", "vmpool/validation"):
        (tmp_path / "site" / package).mkdir(parents=True)
        shutil.copy(ROOT / package / "__init__.py", tmp_path / "site" / package)
    shutil.copy(ROOT / "vmpool/name_collisions.py", tmp_path / "site/vmpool")
    return tmp_path / "site"


def error_of(site: Path, module: str, *, program: str = "script.py") -> str:
    """Run a program that imports `module`, from the parent directory of `site`."""
    (site.parent / program).write_text(f"import {module}")
    argv = [sys.executable, "-S", str(site.parent / program)]
    environment = os.environ | {"PYTHONPATH": str(site)}
    return subprocess.run(argv, env=environment, capture_output=True, text=True, check=False).stderr


@pytest.mark.parametrize(
    ("file", "module"),
    [
        ("shared.py", "vmpool"),
        ("shared/__init__.py", "vmpool"),
        ("deploy/__init__.py", "vmpool.validation"),
        ("deploy.py", "vmpool.machine"),
    ],
)
def test_a_package_or_module_that_comes_first_is_named(site: Path, file: str, module: str) -> None:
    (site.parent / file).parent.mkdir(exist_ok=True)
    (site.parent / file).write_text(FOREIGN)
    assert f"Python finds {site.parent / file} under that name" in error_of(site, module)


@pytest.mark.parametrize("content", [FOREIGN, "", None])
def test_an_overwritten_or_removed_package_is_reported_in_one_line(
    site: Path, content: str | None
) -> None:
    (site / "shared/__init__.py").unlink()
    if content is not None:
        (site / "shared/__init__.py").write_text(content)
    (line,) = error_of(site, "vmpool", program="vmpool").splitlines()
    assert "was overwritten or removed" in line


def test_a_plain_directory_and_an_unneeded_deploy_are_harmless(site: Path) -> None:
    (site.parent / "shared").mkdir()
    assert error_of(site, "vmpool, shared", program="deploy.py") == ""


def test_only_code_that_checks_it_imports_deploy() -> None:
    checked = ("vmpool/machine/", "vmpool/validation/", "vmpool/cli/up/", "vmpool/cli/commands/lab")
    unchecked = [
        name_of(path)
        for path in python_files(*PACKAGES[:-1])
        if not name_of(path).startswith(checked)
        and re.search(r"(?m)^ *(import|from) deploy\b", path.read_text(encoding="utf-8"))
    ]
    assert unchecked == []
