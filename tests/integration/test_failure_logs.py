"""The report of a failed test has the logs of its pools, however the test has ended."""

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Final

from tests.source_files import ROOT

TESTS: Final = """
import pytest
from tests.support.failure_logs import registered_logs

def pool(name):
    return registered_logs(name, lambda: f"<{name}>")

@pytest.fixture
def running():
    with pool("running"): yield

@pytest.fixture
def broken_setup():
    with pool("setup"): 1 / 0

@pytest.fixture
def broken_teardown():
    with pool("teardown"): yield; 1 / 0

def test_passes():
    with pool("passed"): pass
def test_setup(broken_setup): pass
def test_teardown(broken_teardown): pass
def test_fixture(running): 1 / 0
def test_block():
    with pool("block"): 1 / 0
def test_hang():
    with pool("interrupted"): raise KeyboardInterrupt
"""


def test_each_failure_shows_the_logs_of_its_own_pool(tmp_path: Path) -> None:
    (tmp_path / "test_pools.py").write_text(TESTS)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "tests.conftest", "--tb=short"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
        timeout=300,
    )
    shown = re.findall(r"^<(\w+)>$", output := done.stdout + done.stderr, re.MULTILINE)
    assert shown == ["setup", "teardown", "running", "block", "interrupted"], output
