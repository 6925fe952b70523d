"""A command that gives guests no time to shut down names the VMs that a tag selects, and asks."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from vmpool.cli.vm import command
from vmpool.client import batch
from vmpool.client.errors import NotFound, OperationError


@pytest.mark.parametrize("line", ["poweroff", "stop --force", "reboot --force", "reset"])
def test_a_forced_operation_on_a_tag_needs_a_confirmation(
    line: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    kinds = dict.fromkeys(("is_a_template", "is_a_snapshot", "is_control_domain"), False)
    vms = {
        name: {"name_label": name, "power_state": "Running", "tags": [tag], **kinds}
        for name, tag in (("db", "prod/db"), ("web", "prod"), ("lab", "test"))
    }
    run_tasks = Mock()
    monkeypatch.setattr(batch, "read_vms", lambda *_: vms)
    monkeypatch.setattr(command, "pool_session", lambda _: nullcontext(Mock()))
    monkeypatch.setattr(command, "warn_of_pending_restarts", Mock())
    monkeypatch.setattr(command, "run_vm_tasks", run_tasks)

    def run(*options: str) -> BaseException | None:
        return CliRunner().invoke(command.app, [*line.split(), *options]).exception

    assert isinstance(run("--tag", "", "--yes"), NotFound)
    refusal = run("--tag", "prod")
    assert isinstance(refusal, OperationError)
    assert "2 VMs (db, web)" in str(refusal)
    run_tasks.assert_not_called()
    assert run("--tag", "prod", "--yes") is None
    run_tasks.assert_called_once()
