"""The leader's machine queues a pool backup daily, and for a new recovery key."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from pool_master.core.jobs.job_queue import current_jobs
from pool_master.core.state.protection.backup import BackupJobRecord
from shared.backup.recovery_key import RecoveryKey
from tests.support.example_client import client_of
from tests.support.facts import POOL, a_pool
from tests.support.spec import given
from vmpool.machine.config.plan import new_plan
from vmpool.machine.jobs import pool_backups
from vmpool.machine.jobs.pool_backups import PoolBackupTimer, is_due

KEY = RecoveryKey().successor()


@pytest.mark.parametrize(
    ("age_h", "key_id", "expected"),
    [(23, KEY.id, False), (24, KEY.id, True), (-48, KEY.id, True), (0, "other", True)],
    ids=["recent", "a day old", "from the future", "another key"],
)
def test_a_backup_is_due_after_a_day_or_with_another_key(
    age_h: int, key_id: str, *, expected: bool
) -> None:
    now = datetime(2027, 1, 5, tzinfo=UTC)
    last = {"created": (now - timedelta(hours=age_h)).isoformat(), "key_id": key_id}
    assert is_due(last, KEY, now) == expected


async def test_one_job_is_queued_once_the_key_exists(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start_task(_client: object, method: str, *parameters: Any) -> None:
        example.when_called(method, *parameters).then_apply()

    example, plan = given(*a_pool(1)), new_plan("lab", 1)
    example.when_called("pool.set_backup_schedule", POOL, {"target": "/mnt/b"}).then_apply()
    monkeypatch.setattr(pool_backups, "start_task", start_task)
    monkeypatch.setattr(
        pool_backups, "list_jobs", lambda _: current_jobs(example.pool, datetime.now(UTC))
    )
    counts = []
    for key in (RecoveryKey(), KEY, KEY):
        (tmp_path / "plan.json").write_bytes(msgspec.json.encode(replace(plan, recovery_key=key)))
        await PoolBackupTimer(client_of(example), tmp_path).poll()  # as after a leader change
        counts.append(len(example.pool.in_flight(BackupJobRecord)))
    assert counts == [0, 1, 1]
