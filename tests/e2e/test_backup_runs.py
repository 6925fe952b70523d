"""A scheduled run on a directory: the order of its prunes and backups, and what waits for them."""

import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import pytest

from shared.xenapi.errors import SrFull
from shared.xenapi.jobs import BackupTargetJob
from tests.e2e.conftest import MakeVm
from tests.e2e.maintenance import target_of
from tests.e2e.sdk.transfers import attach, new_disk
from tests.support.backup_store import BackedUpVm
from tests.support.pool import RunningPool, until
from vmpool.backup.jobs.backup import BackupWorker
from vmpool.backup.store.directory import DirectoryWriter, Store
from vmpool.backup.store.ownership import Owner
from vmpool.backup.store.space import NoSpace
from vmpool.client.errors import OperationError
from vmpool.client.lookup import backup_owner_id
from vmpool.client.pool_client import open_client

pytestmark = [
    pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd"),
    pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning"),
]
SCHEDULE: Final = "nights"


@dataclass(frozen=True, slots=True)
class Night:
    """A store with two old backups each of a VM of the schedule and of a deleted VM."""

    worker: BackupWorker
    xenapi: Any
    live: BackedUpVm
    deleted: BackedUpVm

    def run(self) -> None:
        task = self.xenapi.task.create("run", "")
        job = BackupTargetJob(id=task, name="", lane="", action="run", task=task, is_scheduled=True)
        try:
            self.worker.execute(job)
        finally:
            self.xenapi.task.destroy(task)

    def counts(self) -> tuple[int, ...]:
        return tuple(len(vm.store.backups(vm.uuid)) for vm in (self.live, self.deleted))


@pytest.fixture
def night(pool: RunningPool, xenapi: Any, make_vm: MakeVm, tmp_path: Path) -> Iterator[Night]:
    attach(xenapi, vm := make_vm("live", tags=[SCHEDULE]), new_disk(xenapi))
    (own,), store = xenapi.pool.get_all(), Store(tmp_path / "store")
    store.initialize()
    # The pool's own worker uses another directory, and never gets a backup to make.
    schedule = {"target": str(tmp_path), "tags": SCHEDULE, "keep_daily": "1", "keep_weekly": "0"}
    xenapi.pool.set_backup_schedule(own, schedule | {"time": "02:00", "verify": "0"}, SCHEDULE)
    until(lambda: not xenapi.task.get_jobs(), what="the scan has finished")
    with open_client(target_of(pool)) as client:
        writer = Owner(backup_owner_id(client), SCHEDULE)
        live = BackedUpVm(store, xenapi.VM.get_uuid(vm), "live", writer=writer)
        deleted = BackedUpVm(store, writer=writer)
        for each in (live, deleted) * 2:
            each.back_up({len(each.history): 1})
        yield Night(BackupWorker(target_of(pool), client, store, SCHEDULE), xenapi, live, deleted)
    xenapi.pool.set_backup_schedule(own, {}, SCHEDULE)


def before_each_backup(monkeypatch: pytest.MonkeyPatch, action: Callable[[], None]) -> None:
    """Call `action` in the process of each backup. Its failure fails the run."""
    begin = DirectoryWriter.begin

    def begin_later(writer: DirectoryWriter, snapshot: Any, cleanup: ExitStack) -> None:
        action()
        begin(writer, snapshot, cleanup)

    monkeypatch.setattr(DirectoryWriter, "begin", begin_later)


def test_a_vm_is_pruned_before_its_backup_and_the_others_last_while_restores_continue(
    night: Night, monkeypatch: pytest.MonkeyPatch
) -> None:
    def check() -> None:
        vm, (backup, _) = night.deleted, night.deleted.history[0]
        assert night.counts() == (1, 2)
        restored = vm.store.with_local_backup(backup, lambda _, x: vm.restored_blocks(x))
        assert restored == vm.expected_blocks(backup)

    before_each_backup(monkeypatch, check)
    night.run()
    assert night.counts() == (2, 1)


def test_a_backup_that_finds_the_store_full_is_repeated_after_all_prunes_without_an_alert(
    night: Night, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_while_full() -> None:
        if night.counts()[1] > 1:
            raise NoSpace(night.live.store.directory, SrFull("2", "1"))

    alerts = {*night.xenapi.message.get_all()}
    before_each_backup(monkeypatch, fail_while_full)
    night.run()
    assert night.counts() == (2, 1)
    new = (x for ref, x in night.xenapi.message.get_all_records().items() if ref not in alerts)
    assert "VM_BACKUP_FAILED" not in [x["name"] for x in new]


def test_an_image_that_is_smaller_than_its_disk_is_no_backup(
    night: Night, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = DirectoryWriter.write

    def expect_more(writer: DirectoryWriter, disk: Any, *others: Any) -> None:
        write(writer, replace(disk, size=disk.size + 512), *others)

    monkeypatch.setattr(DirectoryWriter, "write", expect_more)
    with pytest.raises(OperationError, match="not backed up: live"):
        night.run()
    assert night.counts() == (1, 1)


def test_a_nearly_full_store_is_pruned_before_the_first_backup(
    night: Night, monkeypatch: pytest.MonkeyPatch
) -> None:
    def check() -> None:
        assert night.counts() == (1, 1)

    monkeypatch.setattr(Store, "bytes_used", lambda *_: 1 << 56)
    before_each_backup(monkeypatch, check)
    night.run()
    assert night.counts() == (2, 1)
