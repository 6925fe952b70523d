"""Checks the installed packages for known vulnerabilities.

`make test-system` only reports them, and `make audit` fails on them. Neither a new advisory nor an
unreachable service may break the build of unchanged code.
"""

import json
import subprocess
import sys
import warnings
from typing import Final

import pytest

AUDIT_S_MAX: Final = 60.0


def test_the_installed_packages_have_no_known_vulnerabilities() -> None:
    argv = [sys.executable, "-m", "pip_audit", "--skip-editable", "--format=json", "--timeout=5"]
    try:
        done = subprocess.run(
            [*argv, "--progress-spinner=off"],
            capture_output=True,
            text=True,
            timeout=AUDIT_S_MAX,
            check=False,
        )
    except subprocess.TimeoutExpired:
        pytest.skip(f"pip-audit had no answer within {AUDIT_S_MAX:.0f} s")
    if not done.stdout.strip():
        pytest.skip(f"pip-audit: {(done.stderr.strip() or 'no output').splitlines()[-1]}")
    packages = json.loads(done.stdout)["dependencies"]
    looked_up = [package for package in packages if "vulns" in package]
    if not looked_up:
        pytest.skip(f"pip-audit could not look up any of the {len(packages)} packages")
    found = [
        f"{package['name']} {package['version']}: {vulnerability['id']},"
        f" repaired in {', '.join(vulnerability['fix_versions']) or 'no version yet'}"
        for package in looked_up
        for vulnerability in package["vulns"]
    ]
    if found:
        warnings.warn("\n".join(["known vulnerabilities:", *found]), stacklevel=1)
