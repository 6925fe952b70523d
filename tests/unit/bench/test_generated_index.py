"""The benchmark's shortcut gives the audit index that a master would build."""

from pathlib import Path

import pytest

from bench import generated_index, generated_replica
from pool_master.shell.audit.index import INDEX_FILE, AuditIndex
from pool_master.shell.audit.index_verify import extend_index
from pool_master.shell.log.replica import LogReplica


async def test_the_repeated_rows_are_those_of_a_normal_index(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    vms, first = 10, generated_replica.FIRST_EVENTS - generated_replica.VMS + 10
    for module in (generated_replica, generated_index):
        monkeypatch.setattr(module, "VMS", vms)
        monkeypatch.setattr(module, "FIRST_EVENTS", first)
    await generated_replica.create_replica(tmp_path)
    generated_replica.generate_replica(tmp_path, 1_000, 600.0)
    replica = await LogReplica.open(tmp_path / "log.sqlite")
    generated, expected = AuditIndex(tmp_path / INDEX_FILE), AuditIndex(None)
    try:
        await generated_index.generate_index(tmp_path, replica)
        await extend_index(expected, replica, generated.position())
        for table in ("progress", "hours", "event_keys", "versions"):
            query = f"SELECT * FROM {table}"
            differences = {*generated.rows(query)} ^ {*expected.rows(query)}
            assert sorted(differences)[:20] == [], table
    finally:
        generated.close()
        expected.close()
        await replica.close()
