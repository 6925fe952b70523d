"""A child of the tests' fork server behaves as if the calling thread had started it."""

from pathlib import Path

import pytest

from deploy.lab.preflight import lab_unavailable_reason
from tests.support.cli import run_vmpool
from tests.support.linux.network import new_network_namespace


@pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces")
def test_a_command_runs_in_the_network_namespace_of_its_caller(tmp_path: Path) -> None:
    (password := tmp_path / "password").write_text("unused")
    words = ("--server", "http://127.0.0.1:1", "--password-file", str(password), "vm", "list")
    assert "Connection refused" in run_vmpool(tmp_path, *words, code=3).stderr

    with new_network_namespace():  # Its loopback interface is down.
        assert "Network is unreachable" in run_vmpool(tmp_path, *words, code=3).stderr
