"""Polling clients cannot multiply the cost of the failover report, even if it fails."""

from unittest.mock import AsyncMock

import pytest

from pool_master.shell.audit import failover_report
from pool_master.shell.log.replica import LogReplicaError
from shared.xenapi.errors import OperationNotAllowed


async def test_a_failed_report_is_not_repeated_for_each_call(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    replica = AsyncMock()
    replica.find_records.side_effect = [LogReplicaError("damaged"), []]
    last = failover_report.LastFailover(replica)
    monkeypatch.setattr(failover_report, "loop_time", lambda: 0.0)
    for _ in range(2):
        with pytest.raises(OperationNotAllowed):
            await last.read(0)
    monkeypatch.setattr(failover_report, "loop_time", lambda: failover_report.REUSE_S_MIN)
    assert await last.read(0) == ""
