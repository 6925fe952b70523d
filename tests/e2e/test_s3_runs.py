"""A pool's runs on S3: their number of listings, and changes to the repository while they run."""

import shutil
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass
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
from vmpool.backup.targets import restic
from vmpool.backup.targets.bucket import Bucket
from vmpool.client.errors import OperationError
from vmpool.client.pool_client import open_client

pytestmark = pytest.mark.skipif(shutil.which("restic") is None, reason="needs restic")
SCHEDULE: Final = "offsite"


@dataclass(frozen=True, slots=True)
class Runs:
    """Executes the jobs of a schedule in this process. `log` has each restic command's name."""

    worker: BackupWorker
    xenapi: Any
    make_vm: MakeVm
    log: Path

    def new_vm(self) -> str:
        attach(self.xenapi, vm := self.make_vm("on S3"), new_disk(self.xenapi))
        return str(self.xenapi.VM.get_uuid(vm))

    def listings(self, action: str, vms: list[str]) -> int:
        """Execute a job, and return how often it has listed the repository."""
        self.log.write_text("")
        task = self.xenapi.task.create(action, "")
        job = BackupTargetJob(
            id=task, name="", lane="", action=action, task=task, vms=",".join(vms)
        )
        try:
            self.worker.execute(job)
        finally:
            self.xenapi.task.destroy(task)
        return self.log.read_text().split().count("snapshots")

    def points(self, vm: str) -> list[RestorePoint]:
        """Return a VM's restore points according to the pool."""
        return restore_points_of(self._records(self.worker.target).fetch(vm)[vm])

    def delete_elsewhere(self, vm: str, *, tells_pool: bool) -> None:
        """Delete a VM's backups as another process would."""
        other = Bucket(self.worker.target.name, self.log.with_name("other"))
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
    program.write_text(f'#!/bin/sh\necho $1 >> {log}\nexec restic "$@"\n')
    program.chmod(0o755)
    monkeypatch.setattr(restic, "RESTIC", str(program))
    create_repository(tmp_path / "repository")
    bucket = Bucket(str(tmp_path / "repository"), tmp_path / "staging")
    # The pool's own worker only scans this empty directory.
    (own,) = xenapi.pool.get_all()
    xenapi.pool.set_backup_schedule(own, {"target": str(tmp_path), "tags": "unused"}, SCHEDULE)
    until(lambda: not xenapi.task.get_jobs(), what="the scan has finished")
    with open_client(target_of(pool)) as client:
        yield Runs(BackupWorker(target_of(pool), client, bucket, SCHEDULE), xenapi, make_vm, log)
    xenapi.pool.set_backup_schedule(own, {}, SCHEDULE)


def before_the_backups(monkeypatch: pytest.MonkeyPatch, action: Callable[[], None]) -> None:
    """Call `action` in each run after its listing, and before its first backup."""

    def start_later(*arguments: Any) -> dict[str, int]:
        action()
        return run_in_processes(*arguments)

    monkeypatch.setattr(backup_runs, "run_in_processes", start_later)


@pytest.mark.nightly
def test_the_listings_of_a_run_and_of_a_scrub_do_not_grow_with_the_vms(runs: Runs) -> None:
    one, three = [runs.new_vm()], [runs.new_vm() for _ in range(3)]
    for action in ("run", "run", "scrub"):
        assert runs.listings(action, three) == runs.listings(action, one), action
    bucket = runs.worker.target
    assert isinstance(bucket, Bucket)
    for vm in three:
        assert [x.made for x in runs.points(vm)] == [x.made for x in bucket.backups(vm)]
        assert [len(x) for x in bucket.chains(bucket.backups(vm)[-1]).values()] == [2]
        assert bucket.last_verified(bucket.listing(vm).items)


@pytest.mark.nightly
def test_a_run_fails_if_another_machine_deletes_the_base_of_its_backup(
    runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs.listings("run", [vm := runs.new_vm()])
    before_the_backups(monkeypatch, lambda: runs.delete_elsewhere(vm, tells_pool=False))
    with pytest.raises(OperationError, match="not backed up"):
        runs.listings("run", [vm])
    assert ["missing" in x.damage for x in runs.points(vm)] == [True]


@pytest.mark.nightly
def test_a_run_follows_a_change_that_the_pool_has_recorded_since_its_listing(
    runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs.listings("run", [vm := runs.new_vm()])
    before_the_backups(monkeypatch, lambda: runs.delete_elsewhere(vm, tells_pool=True))
    runs.listings("run", [vm])
    assert [x.damage for x in runs.points(vm)] == [""]
