"""The caller's environment changes neither which tests run, nor what is deleted after them."""

import os
import subprocess
import tempfile
from pathlib import Path

import pytest

from deploy.release_check.processes import running
from tests.source_files import ROOT


@pytest.mark.parametrize("name", ["PYTEST_ADDOPTS", "VMPOOL_SIM_SEED"])
def test_a_step_inherits_no_setting_that_selects_tests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv(name, "1")
    with running(["printenv", name], tmp_path, log=tmp_path / "log") as process:
        assert process.wait(60) == 1


def test_a_directory_of_the_user_is_not_taken_for_that_of_the_tests(tmp_path: Path) -> None:
    # Without `trap`, the script does not clean up.
    script = 'trap() { :; }; . deploy/test-directory.sh; echo "$TMPDIR"'
    settings = os.environ | {"TMPDIR": str(tmp_path), "TEST_DIRECTORY": str(tmp_path / "own")}
    chosen = subprocess.check_output(["bash", "-c", script], cwd=ROOT, env=settings, text=True)
    assert chosen.startswith(f"{tmp_path}/vmtest-")
