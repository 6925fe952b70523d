"""The conditions that a client waits for before a master or host goes down."""

import pytest

from vmpool.client import retry
from vmpool.client.errors import OperationError
from vmpool.client.retry import assert_log_replicated, await_transfers


def test_what_would_be_cut_is_waited_for_and_named_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retry, "POLL_INTERVAL_S", 0.0)
    found, told = iter(["an export", "an export", "an import", ""]), list[str]()
    await_transfers(lambda: next(found), "n1 is updated", told.append)
    assert [text.partition(";")[0] for text in told] == [
        "n1 is updated after an export",
        "n1 is updated after an import",
    ]
    assert next(found, None) is None

    monkeypatch.setattr(retry, "TRANSFER_WAIT_TIMEOUT_S", 0.0)
    with pytest.raises(OperationError, match="after an export: timed out after 0 hours"):
        await_transfers(lambda: "an export", "n1 is updated", told.append)


@pytest.mark.parametrize("copy", ["behind", "unknown"])
def test_no_master_goes_down_while_a_copy_of_the_log_may_be_incomplete(copy: str) -> None:
    assert_log_replicated(
        {"n1": {"log_store_state": "complete"}, "n9": {"log_store_state": "none"}}
    )
    with pytest.raises(OperationError, match="log"):
        assert_log_replicated(
            {"n1": {"log_store_state": "complete"}, "n2": {"log_store_state": copy}}
        )
