"""Backups continue under a leader with 0.3.0.

That leader meets the CLI of an updated machine. Between dpkg's unpacking and configuring of the
package, it also meets the new job worker of its own machine.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from shared.xenapi.jobs import SCAN, BackupTargetJob
from tests.support.scopes import two_teams
from tests.support.simulated_client import SimulatedClient
from vmpool.backup.jobs.backup import BackupWorker
from vmpool.backup.store.directory import Store
from vmpool.cli.backup import pool_backups
from vmpool.client.output.render import Terminal
from vmpool.client.tasks import start_task


class OldLeadersClient(SimulatedClient):
    def call(self, method: str, *parameters: Any) -> Any:
        result = super().call(method, *parameters)
        for record in result.values() if method == "pool.get_all_records" else ():
            del record["state_backups"]
        return result


@pytest.fixture
def client(tmp_path: Path) -> Iterator[SimulatedClient]:
    with two_teams() as teams:
        client = OldLeadersClient(teams)
        schedule = {"target": str(tmp_path)}
        client.call("pool.set_backup_schedule", *client.call("pool.get_all"), schedule)
        client.old_methods = dict.fromkeys(
            (
                *("VM_backup.get_destinations", "VM_backup.get_by_VM_uuid"),
                *("pool.get_state_backups", "pool.get_backup_owner"),
            )
        )
        yield client


def test_a_backup_on_demand_is_accepted(
    client: SimulatedClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start(client: SimulatedClient, _terminal: Terminal, *call: Any, label: str) -> None:
        del label
        start_task(client, *call)  # The simulated pool has no worker that would end the task.

    monkeypatch.setattr(pool_backups, "run_command_task", start)
    pool_backups.run_in_pool(client, Terminal(), ["web"], [], "")
    jobs = client.call("event.get_log", {"type": "BackupJobAccepted"})
    assert client.call("VM.get_uuid", client.teams.web) in jobs[-1]["detail"]


def test_the_scan_that_begins_each_run_succeeds(client: SimulatedClient, tmp_path: Path) -> None:
    store = Store(tmp_path)
    job = BackupTargetJob(id="job", name="", lane="", action=SCAN, task="")
    BackupWorker(client.target, client, store).execute(job)
    assert store.exists
    alerts = client.call("message.get_all_records").values()
    assert [x["body"] for x in alerts if x["name"] == "VM_BACKUP_FAILED"] == []
