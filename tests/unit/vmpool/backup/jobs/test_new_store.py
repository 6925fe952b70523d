"""The check of a directory creates its store, and the schedule knows that store from the start."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from shared.xenapi.jobs import CHECK, SCAN, BackupTargetJob, decode_job
from tests.support.scopes import two_teams
from tests.support.simulated_client import SimulatedClient
from vmpool.backup.jobs.backup import BackupWorker
from vmpool.backup.store.directory import Store
from vmpool.cli.backup.schedule import _edit_schedule
from vmpool.client.errors import ClientError
from vmpool.client.output.render import Terminal
from vmpool.client.tasks import start_task


@pytest.fixture
def client() -> Iterator[SimulatedClient]:
    with two_teams() as teams:
        yield SimulatedClient(teams)


def execute(client: SimulatedClient, action: str) -> None:
    """Execute and end the queued job with this action, as the leader's machine does."""
    (job,) = (decode_job(x) for x in client.call("task.get_jobs") if x.get("action") == action)
    assert isinstance(job, BackupTargetJob)
    directory = Path(job.target)
    store = Store(directory, home=directory.parent if job.schedule else directory)
    result = BackupWorker(client.target, client, store, job.schedule).execute(job)
    client.call("task.end_job", job.id, "", [], result)


def schedule_to(client: SimulatedClient, directory: Path, name: str = "") -> None:
    """Set a schedule's target with the CLI. Only the check runs, and the scan remains queued."""
    directory.mkdir(exist_ok=True)
    client.before["event.from"] = lambda: execute(client, CHECK)
    _edit_schedule(client, Terminal(), name, {"target": str(directory)}, is_confirmed=True)


@pytest.mark.parametrize("name", ["", "nightly"])
@pytest.mark.parametrize("targets", [["first"], ["first", "second"]])
def test_a_leader_without_the_mount_creates_no_store_in_the_first_scan(
    client: SimulatedClient, tmp_path: Path, *, name: str, targets: list[str]
) -> None:
    for target in targets:
        schedule_to(client, tmp_path / target, name)
    mounted = (directory := tmp_path / targets[-1]).rename(tmp_path / "only on the first leader")
    directory.mkdir()
    client.restart_leader()
    with pytest.raises(ClientError, match="mounted on every master"):
        execute(client, SCAN)
    assert [*directory.iterdir()] == []

    mounted.replace(directory)
    execute(client, SCAN)


def test_an_existing_store_is_recorded_in_the_command_that_sets_the_schedule(
    client: SimulatedClient, tmp_path: Path
) -> None:
    (store := Store(tmp_path)).initialize()
    identity = store.identity
    client.old_methods = dict.fromkeys(("pool.set_backup_schedule", "VM_backup.set_store"))
    schedule_to(client, tmp_path)
    (recorded,) = client.call("event.get_log", {"type": "BackupStoreIdentified"})
    assert identity in recorded["detail"]
    assert store.identity == identity


@pytest.mark.parametrize("name", ["", "nightly"])
def test_a_check_leaves_the_target_of_a_schedule_to_its_scan(
    client: SimulatedClient, tmp_path: Path, name: str
) -> None:
    (directory := tmp_path / "nightly").mkdir()
    (pool,) = client.call("pool.get_all")
    client.call("pool.set_backup_schedule", pool, {"target": str(directory)})
    start_task(client, "VM_backup.check_target", str(directory), name)
    execute(client, CHECK)
    assert [*directory.iterdir()] == []


def test_a_leader_with_0_3_0_accepts_a_schedule(client: SimulatedClient, tmp_path: Path) -> None:
    def end_check_without_result() -> None:
        (job,) = (x for x in client.call("task.get_jobs") if x.get("action") == CHECK)
        client.call("task.end_job", job["id"])

    client.old_methods = {"pool.apply_changes": None}
    client.before["event.from"] = end_check_without_result
    _edit_schedule(client, Terminal(), "", {"target": str(tmp_path)}, is_confirmed=True)
    execute(client, SCAN)
    assert Store(tmp_path).exists
