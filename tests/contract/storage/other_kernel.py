"""Runs tests under a distribution's kernel, because this machine's may lack their drivers."""

import sys
from pathlib import Path
from typing import Final

import pytest

from deploy.lab.hosts import default_cache
from deploy.lab.preflight import lab_unavailable_reason
from tests.support.linux.machine import run_under_linux

FOLDER: Final = Path(__file__).parent
SECONDS_MAX: Final = 7_200
MARKS: Final = [
    pytest.mark.nightly,
    pytest.mark.lab,
    pytest.mark.timeout(SECONDS_MAX + 300),
    pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces"),
]


def assert_pass_under_linux(modules: str, tests: str, *, cpu: int) -> None:
    """Load the kernel modules, and run pytest in this directory with the arguments `tests`.

    Files that run concurrently should each use another `cpu`.
    """
    python = f"{sys.executable} -m pytest -p no:cacheprovider -o timeout=3600 --durations=5"
    ended = run_under_linux(
        # The server's package would make this file if it were installed.
        f"touch /etc/exports; cd {FOLDER} && modprobe -a {modules} && {python} {tests}",
        cache=default_cache(),
        packages=("lvm2", "nfs-kernel-server"),
        timeout_s=SECONDS_MAX,
        cpu=cpu,
    )
    assert ended.code == 0, ended.output
    assert " passed" in ended.output, ended.output
