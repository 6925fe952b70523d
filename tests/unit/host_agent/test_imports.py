"""What the programs of a host keep in memory all the time."""

import subprocess
import sys

import pytest


@pytest.mark.parametrize("program", ["host_agent.__main__", "host_agent.shell.lease.lease_proxy"])
def test_a_program_imports_nothing_for_terminals_and_leaves_that_possible(program: str) -> None:
    script = f"import sys, {program}; print(*sys.modules); import rich"
    found = subprocess.run([sys.executable, "-c", script], capture_output=True, check=True)
    assert not {b"rich", b"pygments", b"greenlet"} & set(found.stdout.split())
