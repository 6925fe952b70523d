"""A backup or a pin that disappears from a store raises an alert, unless the pool has removed it."""

import shutil
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import pytest
from msgspec import structs

from pool_master.core.log import events as ev
from pool_master.core.reconciler.restored import decide_pool_restore
from shared.backup.restore_points import RestorePoint, restore_points_of
from shared.xenapi.enums import Quiescence
from shared.xenapi.jobs import BackupTargetJob
from tests.sim.sites_client import target_of
from tests.support.backup_store import BackedUpVm
from tests.support.example_client import client_of
from tests.support.facts import POOL, VM, VM_UUID, a_pool, master_elected, vm_created
from tests.support.jobs import queued_jobs
from tests.support.spec import Example, given
from vmpool.backup.errors import BackupError
from vmpool.backup.jobs.backup import BackupWorker
from vmpool.backup.jobs.pool_records import PoolRecords
from vmpool.backup.store.description import describe_backup
from vmpool.backup.store.directory import Store
from vmpool.backup.store.listing import Item, Listing
from vmpool.backup.store.ownership import Owner
from vmpool.backup.transfer.snapshots import Snapshot
from vmpool.client.errors import ClientError

pytestmark = pytest.mark.skipif(shutil.which("qemu-img") is None, reason="needs qemu-img")
KEEP_ONE: Final = {"keep_hourly": "0", "keep_daily": "1", "keep_weekly": "0", "keep_monthly": "0"}


@dataclass(frozen=True, slots=True)
class Schedule:
    """A schedule whose store has three full backups of one VM."""

    records: PoolRecords
    vm: BackedUpVm
    items: tuple[Item, ...]

    @property
    def worker(self) -> BackupWorker:
        return BackupWorker(target_of("pool"), self.records.client, self.vm.store)

    def execute(self, action: str, item: Item) -> None:
        job = BackupTargetJob(id="", name="", lane="", action=action, vms=item.vm)
        self.worker.execute(structs.replace(job, restore_point=item.made))

    def points(self) -> list[RestorePoint]:
        return restore_points_of(self.records.fetch()[self.vm.uuid])

    def alerts(self, text: str = "") -> list[str]:
        messages = self.records.client.call("message.get_all_records").values()
        return [x["body"] for x in messages if text in x["body"]]


def new_schedule(
    directory: Path, writer: Owner | None = None, example: Example | None = None
) -> Schedule:
    client = client_of(example or given(*a_pool(1), vm_created()))
    client.call("pool.set_backup_schedule", POOL, {"target": str(directory)})
    (store := Store(directory)).initialize()
    records = PoolRecords(client, store, "")
    vm = BackedUpVm(store, VM_UUID, writer=writer or records.owner)
    for number in range(3):
        vm.back_up({number: 1}, full=True)
    records.update()
    return Schedule(records, vm, store.listing().items)


@pytest.fixture
def schedule(tmp_path: Path) -> Schedule:
    return new_schedule(tmp_path)


@pytest.mark.parametrize("index", range(3))
def test_any_backup_that_disappears_is_named_in_an_alert(schedule: Schedule, index: int) -> None:
    schedule.execute("pin", lost := schedule.items[index])
    shutil.rmtree(schedule.vm.store.path(lost))
    schedule.records.update()
    (alert,) = schedule.alerts()
    assert f"{lost.made} (pinned)" in alert
    assert len(schedule.points()) == 2


@pytest.mark.parametrize(("index", "alerts"), [(0, 0), (2, 1)])
def test_another_pool_may_delete_its_older_backups(tmp_path: Path, index: int, alerts: int) -> None:
    schedule = new_schedule(tmp_path, Owner("another-pool", ""))
    schedule.vm.store.remove([schedule.items[index]])
    schedule.records.update()
    assert len(schedule.alerts("disappeared")) == alerts


def test_the_deletions_of_the_pool_raise_no_alert(schedule: Schedule) -> None:
    schedule.execute("delete", schedule.items[2])
    schedule.worker._prune(KEEP_ONE)
    assert ([x.made for x in schedule.points()], schedule.alerts()) == (
        [schedule.items[1].made],
        [],
    )


def test_a_restored_pool_deletes_no_earlier_backup_and_misses_none_that_was_pruned(
    tmp_path: Path,
) -> None:
    schedule = new_schedule(tmp_path, example=(example := given(*a_pool(1), vm_created())))
    store = schedule.vm.store
    original = [schedule.vm.back_up({number: 1}, full=True) for number in (3, 4)]
    store.remove(schedule.items)
    example.record(decide_pool_restore(example.pool, backup_owner="restored"))
    assert schedule.alerts("take-over")

    schedule.records.update()
    schedule.worker._prune(KEEP_ONE)
    assert (store.backups(), schedule.alerts("disappeared")) == (original, [])
    schedule.execute("take_over", schedule.items[0])
    schedule.worker._prune(KEEP_ONE)
    assert store.backups() == original[1:]


def test_a_restored_pool_writes_backups_under_its_new_id_and_records_its_uuid() -> None:
    example = given(*a_pool(1), vm_created())
    example.record(decide_pool_restore(example.pool, backup_owner="restored"))
    client = client_of(example)
    empty: dict[str, Any] = {"disks": (), "drives": (), "vifs": (), "networks": {}, "vtpm": None}
    vm = client.call("VM.get_record", VM)
    snapshot = Snapshot(uuid="", taken_at="", vm=vm, quiescence=Quiescence.UNKNOWN, **empty)
    backup = describe_backup(client, snapshot, "2027-01-01T00-00-00Z", 1)
    assert (backup.pool, backup.pool_uuid) == ("restored", example.pool.record.uuid)


def test_pools_that_an_earlier_version_has_restored_are_different_owners(tmp_path: Path) -> None:
    schedule = new_schedule(tmp_path, example=(example := given(*a_pool(1), vm_created())))
    backups, other = schedule.vm.store.backups(), given(*a_pool(1)).after(60)
    for each in (example, other):
        each.record([ev.PoolRestored(pool=POOL)])
    assert len({"", example.pool.record.backup_owner, other.pool.record.backup_owner}) == 3

    schedule.worker.scan_target()
    schedule.worker._prune(KEEP_ONE)
    assert schedule.vm.store.backups() == backups
    assert schedule.alerts("take-over")


def test_a_verification_without_a_new_owner_keeps_the_backups(tmp_path: Path) -> None:
    schedule = new_schedule(tmp_path, example=(example := given(*a_pool(1), vm_created())))
    example.record(decide_pool_restore(example.pool))
    schedule.worker._prune(KEEP_ONE)
    assert len(schedule.vm.store.backups()) == 1


def test_a_job_that_runs_during_a_deletion_raises_no_alert(schedule: Schedule) -> None:
    first, second, _ = schedule.items
    with schedule.records.deleting([first, second]):
        for item in (first, second):
            schedule.vm.store.remove([item])
            schedule.records.update()
    assert schedule.alerts() == []


class SlowStore(Store):
    """A store whose next listing starts only after `meanwhile` has run."""

    meanwhile: Callable[[], object]

    def listing(self, vm: str = "*") -> Listing:
        action, self.meanwhile = self.meanwhile, list
        action()
        return super().listing(vm)


def test_a_job_that_has_read_the_records_before_a_deletion_raises_no_alert(
    schedule: Schedule,
) -> None:
    slow = SlowStore(schedule.vm.store.directory)
    slow.meanwhile = lambda: schedule.execute("delete", schedule.items[0])
    replace(schedule.records, target=slow).update()
    assert (len(schedule.points()), schedule.alerts()) == (2, [])


def test_a_postponed_deletion_does_not_hide_a_later_loss(schedule: Schedule) -> None:
    with schedule.records.deleting(schedule.items[:1]):
        pass
    shutil.rmtree(schedule.vm.store.path(schedule.items[0]))
    schedule.records.update()
    assert schedule.alerts("disappeared")


def test_a_backup_that_has_lost_its_pin_is_kept_until_the_pool_unpins_it(
    schedule: Schedule,
) -> None:
    schedule.execute("pin", first := schedule.items[0])
    schedule.vm.store.pin(first, is_pinned=False)
    schedule.records.update()
    schedule.worker._prune(KEEP_ONE)
    assert [x.pinned for x in schedule.points()] == [True, False]
    assert schedule.alerts("lost their pin")

    schedule.execute("unpin", first)
    schedule.worker._prune(KEEP_ONE)
    assert len(schedule.points()) == 1


def test_a_backup_that_has_lost_its_pin_cannot_be_deleted(schedule: Schedule) -> None:
    schedule.execute("pin", first := schedule.items[0])
    schedule.vm.store.pin(first, is_pinned=False)
    with pytest.raises(BackupError, match="vmpool backup unpin"):
        schedule.execute("delete", first)
    assert schedule.vm.store.path(first).exists()


def test_the_mark_of_an_interrupted_deletion_does_not_hide_the_loss_of_a_pinned_backup(
    schedule: Schedule,
) -> None:
    schedule.records._set_flags(schedule.items[:1], deleting=True)
    schedule.execute("pin", schedule.items[0])
    shutil.rmtree(schedule.vm.store.path(schedule.items[0]))
    schedule.records.update()
    assert schedule.alerts("(pinned)")


def test_a_restore_does_not_default_to_a_foreign_backup_that_the_pool_has_not_seen(
    schedule: Schedule,
) -> None:
    schedule.vm.writer = Owner("another-pool", "")
    foreign = schedule.vm.back_up({9: 1})
    job = BackupTargetJob(id="", name="", lane="", action="restore", vms=VM_UUID)
    with pytest.raises(BackupError, match=f"{foreign.made}.*{schedule.items[-1].made}"):
        schedule.worker._selected_backup(job)
    named = structs.replace(job, restore_point=foreign.made)
    assert schedule.worker._selected_backup(named).made == foreign.made


def test_a_restore_defaults_to_a_foreign_backup_if_there_is_no_own_one(tmp_path: Path) -> None:
    schedule = new_schedule(tmp_path, Owner("another-pool", ""))
    job = BackupTargetJob(id="", name="", lane="", action="restore", vms=VM_UUID)
    assert schedule.worker._selected_backup(job).made == schedule.items[-1].made


@pytest.mark.parametrize("is_restored_by_0_3_0", [False, True])
def test_a_restored_pool_records_a_deletion_in_the_backups_that_it_takes_over(
    tmp_path: Path, *, is_restored_by_0_3_0: bool
) -> None:
    schedule = new_schedule(tmp_path, example=(example := given(*a_pool(1), vm_created())))
    store = schedule.vm.store
    restored = ev.PoolRestored(pool=POOL, backup_owner="" if is_restored_by_0_3_0 else "new")
    example.record([restored, ev.VmDestroyed(vm=VM)])
    schedule.execute("scan", schedule.items[0])
    assert not store.listing().items[-1].is_vm_deleted, "the original pool may still have the VM"
    schedule.execute("take_over", schedule.items[0])
    assert store.listing().items[-1].is_vm_deleted
    example.record([vm_created()])
    schedule.execute("scan", schedule.items[0])
    assert not store.listing().items[-1].is_vm_deleted


def test_a_leader_without_the_mount_creates_no_second_store(tmp_path: Path) -> None:
    client = client_of(example := given(*a_pool(1), vm_created()))
    (directory := tmp_path / "backups").mkdir()
    worker = BackupWorker(target_of("pool"), client, Store(directory))

    def execute_jobs() -> None:
        for job in queued_jobs(example, BackupTargetJob):
            assert isinstance(job, BackupTargetJob)
            worker.execute(job)

    client.call("pool.set_backup_schedule", POOL, {"target": str(directory)})
    execute_jobs()
    directory.rename(tmp_path / "only on the first leader")
    directory.mkdir()
    example.and_given(master_elected(2))
    with pytest.raises(ClientError, match="mounted on every master"):
        execute_jobs()
    assert [*directory.iterdir()] == []
    assert any("mounted" in x["body"] for x in client.call("message.get_all_records").values())

    for settings in ({}, {"target": str(directory)}):
        client.call("pool.set_backup_schedule", POOL, settings)
    execute_jobs()
    assert Store(directory).exists
