"""Which disks keep an SR from being forgotten."""

from typing import Any, cast

import pytest

from vmpool.cli.commands import sr
from vmpool.client.pool_client import PoolClient


class _Pool:
    """Answers with the disks of an SR, others each time."""

    def __init__(self, *answers: dict[str, Any]) -> None:
        self._answers = iter(answers)

    def call(self, _method: str, *_parameters: str) -> dict[str, Any]:
        return next(self._answers)


def test_only_disks_that_are_being_deleted_are_waited_for(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sr, "DELETION_POLL_INTERVAL_S", 0.0)
    going = {"current_operations": {"task": "destroy"}}
    staying = {"current_operations": {"task": "copy"}}
    emptied, kept = _Pool({"a": going}, {"a": going}, {}), _Pool({"a": going, "b": staying})
    assert sr.count_remaining_disks(cast("PoolClient", emptied), "sr") == 0
    assert sr.count_remaining_disks(cast("PoolClient", kept), "sr") == 2
