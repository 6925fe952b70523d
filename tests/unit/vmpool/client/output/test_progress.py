"""Progress output of long operations."""

from typing import Any

import pytest

from tests.unit.vmpool.cli.xe.fake_pool import FakePool
from vmpool.client.output.render import Terminal
from vmpool.client.output.tasks import run_command_task
from vmpool.client.tasks import GUEST_NOT_RESPONDING_HINT


class SilentPool(FakePool):
    """Ends each task after two watches in which nothing happens."""

    def __init__(self) -> None:
        super().__init__()
        batches: list[list[str]] = [["pending"], [], [], ["success"]]
        self._next = iter(batches)

    def _task(self, method: str) -> Any:
        if method != "event.from":
            return ""
        rest = {"uuid": "task-uuid", "progress": 0.0, "result": "", "error_info": []}
        events = [
            {"operation": "mod", "snapshot": {**rest, "status": each}} for each in next(self._next)
        ]
        return {"token": "1", "events": events}


@pytest.mark.parametrize(("method", "times"), [("VM.clean_shutdown", 1), ("VM.start", 0)])
def test_whoever_waits_for_a_guest_that_does_nothing_learns_once_how_to_end_it(
    method: str, times: int, capsys: pytest.CaptureFixture[str]
) -> None:
    run_command_task(SilentPool(), Terminal(is_json=False), method, "OpaqueRef:vm", label="")
    said = " ".join(capsys.readouterr().err.split())
    assert said.count(GUEST_NOT_RESPONDING_HINT) == times
