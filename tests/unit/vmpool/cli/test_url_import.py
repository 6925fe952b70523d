"""An import from a URL ends even if its request is lost with the leader."""

from contextlib import nullcontext
from typing import Any
from unittest.mock import Mock

import pytest

from vmpool.cli.disks.url_import import import_url
from vmpool.client.errors import ApiError, OperationError
from vmpool.client.output.render import Terminal

POLLS_MAX = 5


class ChangedLeader:
    """A client whose leader then changes. Its task ends only if the import has started."""

    translate_errors = nullcontext

    def __init__(self, *, has_begun: bool) -> None:
        self.session_ref, self.has_begun, self.polls = "first", has_begun, 0
        self.task = {"status": "pending", "progress": 0.0, "error_info": [], "uuid": ""}
        self.task |= {"name_label": "", "name_description": "", "other_config": {}}

    def connection(self) -> tuple[Mock, str]:
        return Mock(), self.session_ref

    def call(self, method: str, *parameters: str) -> str:
        if method == "task.set_status":
            if self.has_begun:
                raise ApiError(["OPERATION_NOT_ALLOWED", "this task is managed by the pool"])
            self.task["status"] = parameters[1]
        return "task"

    def next_events(self, *_: object) -> Any:
        self.session_ref, self.polls = "second", self.polls + 1
        if self.polls == POLLS_MAX:
            assert self.has_begun, "the command keeps waiting"
            self.task |= {"status": "success", "result": "OpaqueRef:1"}
        return {"token": "", "events": [{"operation": "mod", "snapshot": self.task}]}


def test_an_import_that_no_leader_has_begun_fails() -> None:
    client: Any = ChangedLeader(has_begun=False)
    with pytest.raises(OperationError, match=r"did not begin the import of a\.img"):
        import_url(client, Terminal(), "http://127.0.0.1/a.img")


def test_a_begun_import_is_awaited_across_a_leader_change() -> None:
    client: Any = ChangedLeader(has_begun=True)
    assert import_url(client, Terminal(), "http://127.0.0.1/a.img") == ["OpaqueRef:1"]
