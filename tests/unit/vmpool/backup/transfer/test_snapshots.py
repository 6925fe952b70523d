"""A transfer's snapshot is requested again if its host is lost in the meantime."""

from types import SimpleNamespace
from typing import Any

import pytest

from shared.backup.managed_state import WorkingSnapshot
from shared.xenapi.enums import SnapshotPurpose
from vmpool.backup.transfer import snapshots
from vmpool.client.errors import ApiError
from vmpool.client.progress import BackgroundProgress


def taken_after(codes: list[str], monkeypatch: pytest.MonkeyPatch) -> str:
    """Return the snapshot of a pool that first refuses with these codes."""

    def run_task(*_: object, **_named: object) -> SimpleNamespace:
        if codes:
            raise ApiError([codes.pop(0)])
        return SimpleNamespace(value="snapshot")

    monkeypatch.setattr("vmpool.client.api.run_task", run_task)
    monkeypatch.setattr(snapshots, "POLL_INTERVAL_S", 0.0)
    client: Any = SimpleNamespace(call=lambda *_: "web")
    working = WorkingSnapshot(SnapshotPurpose.BACKUP, "store")
    return snapshots.take_snapshot(client, BackgroundProgress(), "vm", working)


def test_a_snapshot_is_retried_after_its_host_goes_offline(monkeypatch: pytest.MonkeyPatch) -> None:
    assert taken_after(["HOST_OFFLINE", snapshots.BUSY], monkeypatch) == "snapshot"


def test_a_vm_whose_own_host_is_lost_is_not_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ApiError, match="HOST_OFFLINE"):
        taken_after(["HOST_OFFLINE", "HOST_OFFLINE"], monkeypatch)
