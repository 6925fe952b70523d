"""The replicas at a recovery site are ordered by number, because a clock may have been wrong."""

from typing import Any

import pytest

from vmpool.backup.site import replication


def test_the_last_replica_is_the_one_with_the_highest_number(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    snapshots = [
        {"held_replica": {"copied": "a", "number": "9", "snapshot_time": "2099-01-01T00:00:00Z"}},
        {"held_replica": {"copied": "b", "number": "10", "snapshot_time": "2026-01-01T00:00:00Z"}},
        {"held_replica": {"number": "11"}},
        {"held_replica": {}},
    ]
    monkeypatch.setattr(replication, "snapshots_of", lambda *_: snapshots)
    client: Any = None
    last = replication.last_replica(client, "vm")
    assert replication.replica_timestamp(last) == "2026-01-01T00:00:00Z"
