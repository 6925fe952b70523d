"""A pool's runs on S3: their number of listings, and changes to the repository while they run."""

import shutil
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final

import pytest

from shared.backup.restore_points import RestorePoint, restore_points_of
from shared.xenapi.jobs import BackupTargetJob
from tests.e2e.conftest import MakeVm
from tests.e2e.maintenance import target_of
from tests.e2e.sdk.transfers import attach, new_disk
from tests.support.pool import RunningPool, until
from tests.support.s3 import PASSWORD, create_repository
from vmpool.backup.jobs import run as backup_runs
from vmpool.backup.jobs.backup import BackupWorker
from vmpool.backup.jobs.pool_records import PoolRecords
from vmpool.backup.jobs.processes import run_in_processes
from vmpool.backup.targets import bucket_writer, image_chains, restic
from vmpool.backup.targets.s3_store import S3Store
from vmpool.client.errors import OperationError
from vmpool.client.pool_client import open_client

pytestmark = pytest.mark.skipif(shutil.which("restic") is None, reason="needs restic")
SCHEDULE: Final = "offsite"


@dataclass(frozen=True, slots=True)
class Runs:
    """Executes the jobs of a schedule in this process. `log` has restic's commands."""

    worker: BackupWorker
    xenapi: Any
    make_vm: MakeVm
    log: Path

    def new_vm(self) -> str:
        attach(self.xenapi, vm := self.make_vm("on S3"), new_disk(self.xenapi))
        return str(self.xenapi.VM.get_uuid(vm))

    @property
    def store(self) -> S3Store:
        assert isinstance(self.worker.target, S3Store)
        return self.worker.target

    def chains(self, vm: str) -> list[tuple[bool, int]]:
        """Return for each backup whether it is in the VM's own repository, and its chain's length."""
        found = ((x, self.store.repository_of(x)) for x in self.store.backups(vm))
        return [(y is not self.store.shared, sum(map(len, y.chains(x).values()))) for x, y in found]

    def listings(self, action: str, vms: list[str], *, is_scheduled: bool = False) -> int:
        """Execute a job, and return how often it has listed the shared repository."""
        self.log.write_text("")
        task = self.xenapi.task.create(action, "")
        job = BackupTargetJob(
            id=task,
            name="",
            lane="",
            action=action,
            task=task,
            vms=",".join(vms),
            is_scheduled=is_scheduled,
        )
        try:
            self.worker.execute(job)
        finally:
            self.xenapi.task.destroy(task)
        return self.log.read_text().split().count(f"snapshots:{self.store.name}")

    def points(self, vm: str) -> list[RestorePoint]:
        """Return a VM's restore points according to the pool."""
        return restore_points_of(self._records(self.worker.target).fetch(vm)[vm])

    def delete_elsewhere(self, vm: str, *, tells_pool: bool) -> None:
        """Delete a VM's backups as another process would."""
        other = S3Store(self.worker.target.name, self.log.with_name("other"))
        items = other.listing(vm).items
        with self._records(other).deleting(items, vm) if tells_pool else nullcontext():
            other.remove(items)

    def _records(self, target: Any) -> PoolRecords:
        return PoolRecords(self.worker.client, target, SCHEDULE)


@pytest.fixture
def runs(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Runs]:
    monkeypatch.setenv("RESTIC_PASSWORD", PASSWORD)
    monkeypatch.setenv("RESTIC_CACHE_DIR", str(tmp_path / "cache"))
    program, log = tmp_path / "counting-restic", tmp_path / "commands"
    program.write_text(f'#!/bin/sh\necho $1:$3 >> {log}\nexec restic "$@"\n')
    program.chmod(0o755)
    monkeypatch.setattr(restic, "RESTIC", str(program))
    create_repository(tmp_path / "repository")
    bucket = S3Store(str(tmp_path / "repository"), tmp_path / "staging")
    # The pool's own worker only scans this empty directory.
    (own,) = xenapi.pool.get_all()
    xenapi.pool.set_backup_schedule(own, {"target": str(tmp_path), "tags": "unused"}, SCHEDULE)
    until(lambda: not xenapi.task.get_jobs(), what="the scan has finished")
    with open_client(target_of(pool)) as client:
        yield Runs(BackupWorker(target_of(pool), client, bucket, SCHEDULE), xenapi, make_vm, log)
    xenapi.pool.set_backup_schedule(own, {}, SCHEDULE)


def lead_with_0_3_0(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make new backups stay in the shared repository."""
    monkeypatch.setattr(bucket_writer, "is_leader_updated", lambda _client: False)


def before_the_backups(monkeypatch: pytest.MonkeyPatch, action: Callable[[], None]) -> None:
    """Call `action` in each run after its listing, and before its first backup."""

    def start_later(*arguments: Any) -> dict[str, int]:
        action()
        return run_in_processes(*arguments)

    monkeypatch.setattr(backup_runs, "run_in_processes", start_later)


@pytest.mark.nightly
@pytest.mark.parametrize("is_updated", [False, True])
def test_the_listings_of_a_run_and_of_a_scrub_do_not_grow_with_the_vms(
    runs: Runs, monkeypatch: pytest.MonkeyPatch, is_updated: bool
) -> None:
    if not is_updated:
        lead_with_0_3_0(monkeypatch)
    one, three = [runs.new_vm()], [runs.new_vm() for _ in range(3)]
    for action in ("run", "run", "scrub"):
        assert runs.listings(action, three) == runs.listings(action, one), action
    for vm in three:
        assert [x.made for x in runs.points(vm)] == [x.made for x in runs.store.backups(vm)]
        assert runs.chains(vm) == [(is_updated, 1), (is_updated, 2)]
        assert runs.store.last_verified(runs.store.listing(vm).items)


@pytest.mark.nightly
def test_a_vm_moves_with_its_next_full_backup_and_a_run_prunes_both_repositories(
    runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(image_chains, "FIRST_INCREMENTS_MIN", 1)
    monkeypatch.setattr(image_chains, "FULL_INTERVAL", 1)
    with monkeypatch.context() as before_the_update:
        lead_with_0_3_0(before_the_update)
        runs.listings("run", [vm := runs.new_vm()])
    for _ in range(3):
        runs.listings("run", [vm])
    assert runs.chains(vm) == [(False, 1), (False, 2), (True, 1), (True, 2)]

    (own,) = runs.xenapi.pool.get_all()
    settings = runs.xenapi.pool.get_backup_schedules(own)[SCHEDULE]
    later = f"{datetime.now(UTC) + timedelta(hours=12):%H:%M}"
    runs.xenapi.pool.set_backup_schedule(own, settings | {"time": later, "verify": "0"}, SCHEDULE)
    runs.listings("run", [vm], is_scheduled=True)
    assert runs.chains(vm) == [(True, 2), (True, 1)]
    assert [x.made for x in runs.points(vm)] == [x.made for x in runs.store.backups(vm)]


@pytest.mark.nightly
@pytest.mark.parametrize("is_backed_up", [False, True])
def test_a_run_checks_the_repository_of_each_vm(runs: Runs, is_backed_up: bool) -> None:
    runs.listings("run", [vm := runs.new_vm()])
    for file in (index := Path(runs.store.name, restic.VM_REPOSITORIES, vm, "index")).iterdir():
        file.chmod(0o600)
        file.write_bytes(bytes(file.stat().st_size))  # restic's cache still has the original.
    runs.listings("run", [vm] * is_backed_up)
    alerts = runs.xenapi.message.get_all_records().values()
    assert any(f"the index of {index.parent} was damaged" in x["body"] for x in alerts)


@pytest.mark.nightly
def test_a_run_fails_if_another_machine_deletes_the_base_of_its_backup(
    runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    lead_with_0_3_0(monkeypatch)
    runs.listings("run", [vm := runs.new_vm()])
    before_the_backups(monkeypatch, lambda: runs.delete_elsewhere(vm, tells_pool=False))
    with pytest.raises(OperationError, match="not backed up"):
        runs.listings("run", [vm])
    assert ["missing" in x.damage for x in runs.points(vm)] == [True]


@pytest.mark.nightly
def test_a_run_follows_a_change_that_the_pool_has_recorded_since_its_listing(
    runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    lead_with_0_3_0(monkeypatch)
    runs.listings("run", [vm := runs.new_vm()])
    before_the_backups(monkeypatch, lambda: runs.delete_elsewhere(vm, tells_pool=True))
    runs.listings("run", [vm])
    assert [x.damage for x in runs.points(vm)] == [""]
