"""Pools and schedules that share a store delete only their own backups, until a takeover (I48)."""

import json
import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Final

import pytest
from typer.testing import CliRunner

from shared.backup.restore_points import RestorePoint
from shared.backup.retention import Retention
from tests.integration.backup.s3_backups import DAYS, DISK, VM, VmOnS3
from tests.support.backup_store import BackedUpVm, flip_guest_byte
from tests.support.s3 import PASSWORD, create_repository
from vmpool.backup.store.description import Backup
from vmpool.backup.store.directory import IncompletePrune, Store
from vmpool.backup.store.listing import Item
from vmpool.backup.store.ownership import Owner
from vmpool.backup.targets import bucket as bucket_module
from vmpool.backup.targets import observations
from vmpool.backup.targets.observations import UPLOAD_GRACE_PERIOD, abandoned_images
from vmpool.backup.targets.restic import copy_store, run_restic
from vmpool.backup.targets.s3_store import S3Store
from vmpool.backup.targets.states import list_with_owners, restore_points
from vmpool.backup.targets.tags import ResticSnapshot, backup_from_tags, disk_tags, encode_tags
from vmpool.backup.targets.target import BackupTarget
from vmpool.backup.targets.view import StoreView
from vmpool.cli.backup import maintenance
from vmpool.cli.backup.command import app
from vmpool.cli.backup.maintenance import select_for_deletion

pytestmark = pytest.mark.skipif(
    not (shutil.which("qemu-nbd") and shutil.which("restic")), reason="needs QEMU and restic"
)
OLD: Final = Owner("old-pool", "nightly")
NEW: Final = Owner("new-pool", "nightly")


@pytest.fixture
def store(tmp_path: Path) -> Store:
    created = Store(tmp_path / "backups")
    created.initialize()
    return created


@pytest.fixture
def bucket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> S3Store:
    monkeypatch.setenv("RESTIC_PASSWORD", PASSWORD)
    monkeypatch.setenv("RESTIC_CACHE_DIR", str(tmp_path / "cache"))
    create_repository(tmp_path / "repository")
    return S3Store(str(tmp_path / "repository"), tmp_path / "staging")


def back_up(vm: BackedUpVm | VmOnS3, *writers: Owner) -> None:
    """Add one backup of the same VM for each writer, on consecutive days."""
    for vm.writer in writers:
        vm.back_up({len(vm.history): 1})


def days(target: BackupTarget) -> list[int]:
    return [int(item.made[8:10]) for item in target.listing().items]


def prune(target: BackupTarget, owner: Owner) -> list[int]:
    """Retain one backup of `owner`, and return the days of all remaining backups."""
    view = StoreView(target, list_with_owners(target), owner)
    target.remove(view.expired(Retention(daily=1)), owner)
    return days(target)


@pytest.mark.parametrize("kind", ["store", pytest.param("bucket", marks=pytest.mark.nightly)])
def test_two_pools_with_the_same_vm_prune_only_their_own_backups_until_a_takeover(
    kind: str, request: pytest.FixtureRequest
) -> None:
    target = request.getfixturevalue(kind)
    vm = BackedUpVm(target) if kind == "store" else VmOnS3(target.shared)
    back_up(vm, OLD, OLD, NEW, NEW)
    assert prune(target, NEW) == [1, 2, 4]
    assert all(vm.restored_blocks(x) == vm.expected_blocks(x) for x in target.backups())

    chosen_earlier = target.backups()[:1]
    target.take_over(NEW)
    target.remove(chosen_earlier, OLD)
    back_up(vm, OLD)
    assert prune(target, OLD) == [1, 2, 4, 5]
    assert prune(target, NEW) == [4, 5], "the old pool owns its later backup"
    assert all(vm.restored_blocks(x) == vm.expected_blocks(x) for x in target.backups())


def test_a_backup_without_a_schedule_belongs_to_the_only_schedule_of_its_store(
    store: Store,
) -> None:
    vm, manual, second = BackedUpVm(store), Owner(OLD.pool), Owner(OLD.pool, "")
    back_up(vm, manual, manual, OLD)
    assert prune(store, NEW) == prune(store, second) == [1, 2, 3]
    assert prune(store, OLD) == [3]


def test_a_takeover_covers_all_backups_although_an_earlier_record_is_lost(store: Store) -> None:
    store.take_over(OLD)
    back_up(BackedUpVm(store), OLD, OLD)
    (record,) = store.directory.glob("takeover.*")
    record.unlink()
    store.take_over(Owner(NEW.pool, ""))
    assert {item.owner for item in store.listing().items} == {Owner(NEW.pool, "")}


def test_a_backup_of_another_pool_is_not_the_intact_one_that_remains(store: Store) -> None:
    vm = BackedUpVm(store, writer=OLD)
    vm.back_up({1: 1})
    flip_guest_byte(vm.image(vm.back_up({}, full=True)), 1 << 16)
    back_up(vm, NEW)
    with pytest.raises(IncompletePrune, match="not intact"):
        prune(store, OLD)
    assert days(store) == [1, 2, 3]


def test_a_prune_without_a_pool_refuses_a_store_of_several_pools(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("VMPOOL_SERVER", "unix:/nowhere")
    back_up(BackedUpVm(store), OLD, OLD, NEW)
    result = CliRunner().invoke(app, ["prune", "--keep-daily", "1", "--from", store.name])
    assert "several pools" in str(result.exception)
    assert days(store) == [1, 2, 3]


def test_a_prune_without_a_pool_refuses_a_store_that_was_taken_over(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cron job of a lost pool may still run."""
    monkeypatch.setenv("VMPOOL_SERVER", "unix:/nowhere")
    vm = BackedUpVm(store)
    back_up(vm, Owner(OLD.pool))
    store.take_over(NEW)
    back_up(vm, NEW, NEW)
    result = CliRunner().invoke(app, ["prune", "--keep-daily", "1", "--from", store.name])
    assert days(store) == [1, 2, 3]
    assert "taken over" in str(result.exception)


@pytest.mark.parametrize(
    "words", [("prune", "--keep-daily", "1"), ("destroy", "db1", "--damaged", "--yes")]
)
def test_nothing_is_deleted_from_the_store_of_a_schedule_without_its_pool(
    store: Store, monkeypatch: pytest.MonkeyPatch, words: tuple[str, ...]
) -> None:
    monkeypatch.setenv("VMPOOL_SERVER", "unix:/nowhere")
    back_up(BackedUpVm(store), OLD, OLD)
    result = CliRunner().invoke(app, [*words, "--from", store.name])
    assert "may have pinned" in str(result.exception)
    assert days(store) == [1, 2]


class Killed(BaseException):
    """The command's process has died."""


@pytest.mark.parametrize("verb", ["prune", pytest.param("destroy", marks=pytest.mark.nightly)])
def test_a_killed_deletion_without_a_pool_keeps_the_other_backups_and_is_completed_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, verb: str
) -> None:
    monkeypatch.setenv("VMPOOL_SERVER", "unix:/nowhere")
    (original := Store(tmp_path / "original")).initialize()
    back_up(vm := BackedUpVm(original), *3 * [Owner(OLD.pool)])
    pinned, deleted, _ = original.listing().items
    original.pin(pinned, is_pinned=True)
    prune_words = ["prune", "--keep-daily", "1"]
    destroy_words = ["destroy", "db1", "--restore-point", deleted.made, "--yes"]
    words, outcomes, fsync = prune_words if verb == "prune" else destroy_words, set(), os.fsync

    def sync_or_die(steps: Iterator[int], descriptor: Any) -> None:
        if not next(steps, 0):
            raise Killed
        fsync(descriptor)

    for limit in count():
        store = Store(shutil.copytree(original.directory, tmp_path / str(limit), symlinks=True))
        vm.store, is_complete = store, False
        with monkeypatch.context() as patched, suppress(Killed):
            patched.setattr(os, "fsync", partial(sync_or_die, iter(range(limit, 0, -1))))
            is_complete = CliRunner().invoke(app, [*words, "--from", store.name]).exit_code == 0
            assert is_complete
        outcomes.add(tuple(days(store)))
        assert all(vm.restored_blocks(x) == vm.expected_blocks(x) for x in store.backups())
        assert CliRunner().invoke(app, [*prune_words, "--from", store.name]).exit_code == 0
        assert days(store) == [1, 3]
        assert not (store.directory / deleted.vm / deleted.made).exists()
        if is_complete:
            break
    assert limit > 1
    assert outcomes <= {(1, 2, 3), (1, 3)}


def test_a_backup_that_is_pinned_during_the_confirmation_is_not_deleted(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("VMPOOL_SERVER", "unix:/nowhere")
    back_up(BackedUpVm(store), *2 * [Owner(OLD.pool)])
    first = store.listing().items[0]
    monkeypatch.setattr(maintenance, "confirm", lambda *_, **__: store.pin(first, is_pinned=True))
    words = ["destroy", "db1", "--restore-point", first.made, "--from", store.name]
    assert "pinned" in str(CliRunner().invoke(app, words).exception)
    assert days(store) == [1, 2]


def test_a_damaged_backup_of_another_pool_does_not_block_the_deletion_of_own_ones() -> None:
    own = RestorePoint(made="own", damage="truncated")
    foreign = RestorePoint(made="foreign", damage="truncated", foreign=True)
    assert select_for_deletion([own, foreign], "") == ["own"]
    assert select_for_deletion([foreign], "") == ["foreign"], "the pool explains its refusal"


def test_the_pool_of_a_backup_of_0_2_0_on_s3_is_read_from_its_description(
    bucket: S3Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as earlier_version:
        earlier_version.setattr(bucket_module, "_writer_tags", lambda _backup: {})
        back_up(VmOnS3(bucket.shared), Owner(OLD.pool), Owner(OLD.pool))
    assert bucket.listing().owned_by(OLD).items == (), "the owner is not known yet"
    assert prune(bucket, NEW) == [1, 2]
    later_process = S3Store(bucket.name, bucket.directory)
    assert len(later_process.listing().owned_by(OLD).items) == 2


def test_a_prune_spares_the_images_of_a_running_backup_whose_clock_is_years_behind(
    bucket: S3Store,
) -> None:
    vm = VmOnS3(bucket.shared, writer=OLD)
    running, image = vm.send_image({1: 1}, year=2001)
    back_up(vm, NEW)
    assert prune(bucket, OLD) == prune(bucket, NEW) == [2]
    vm.publish(running, image)
    bucket.listing()
    assert bucket.damage(VM) == []


@pytest.mark.nightly
def test_backups_that_two_pools_make_in_the_same_second_stay_apart(
    bucket: S3Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(observations, "UPLOAD_GRACE_PERIOD", timedelta())
    vms = {writer: VmOnS3(bucket.shared, writer=writer) for writer in (OLD, NEW)}
    for value, vm in enumerate(vms.values(), 1):
        vm.back_up({0: value})
    items = {item.owner: item for item in bucket.listing().items}
    assert items.keys() == {OLD, NEW}
    bucket.pin(items[NEW], is_pinned=True)

    bucket.remove([items[OLD]], OLD)
    (remaining,) = bucket.listing().items
    assert (remaining.made, remaining.is_pinned) == (items[NEW].made, True)
    expected = vms[NEW].expected_blocks(vms[NEW].history[0][0])
    assert vms[NEW].restored_blocks(remaining.require_description()) == expected


@pytest.mark.parametrize("kind", ["store", pytest.param("bucket", marks=pytest.mark.nightly)])
def test_only_the_pool_that_made_the_last_backup_records_that_a_vm_was_deleted(
    kind: str, request: pytest.FixtureRequest
) -> None:
    target = request.getfixturevalue(kind)
    back_up(BackedUpVm(target) if kind == "store" else VmOnS3(target.shared), OLD)

    def is_deleted_after_run(owner: Owner, *existing: str) -> bool:
        for item in StoreView(target, target.listing(), owner).outdated_deletion_marks(existing):
            target.mark_vm_deleted(item, is_deleted=not item.is_vm_deleted)
        return StoreView(target, target.listing()).is_vm_deleted(VM)

    assert not is_deleted_after_run(NEW)
    assert is_deleted_after_run(OLD)
    assert not is_deleted_after_run(OLD, VM)
    target.take_over(NEW)
    assert not is_deleted_after_run(NEW), "the new pool has not restored the VM yet"


def test_the_tags_on_s3_say_which_disks_a_backup_has_and_lacks() -> None:
    backup = Backup(
        vm=VM,
        name="db",
        made=DAYS[0],
        record={"lost_disks": {"1": "data, old"}},
        disks=(DISK,),
        vbds=({"VDI": DISK.vdi, "userdevice": "0"},),
    )

    def listed(values: dict[str, str]) -> RestorePoint:
        snapshot = ResticSnapshot("", encode_tags({"vm": VM, "name": "db"} | values))
        item = Item(vm=VM, made=DAYS[0], backup=backup_from_tags(snapshot, DAYS[0], []))
        return restore_points([item], ())[0]

    point = listed({"size": "7"} | disk_tags(backup))
    assert (point.devices, point.lost_devices, point.lost) == ("0", "1", "data, old")
    assert [listed({"size": size}).diskless for size in "07"] == [True, False], "made by 0.3.0"


def test_an_image_is_abandoned_a_week_after_this_machine_first_saw_it(tmp_path: Path) -> None:
    start, day = datetime(2026, 12, 1, tzinfo=UTC), timedelta(days=1)
    assert abandoned_images(tmp_path, "a", start + 900 * day) == set(), "the clock was ahead"
    assert abandoned_images(tmp_path, "a", start) == set()
    assert abandoned_images(tmp_path, "ab", start + UPLOAD_GRACE_PERIOD - day) == set()
    assert abandoned_images(tmp_path, "ab", start + UPLOAD_GRACE_PERIOD) == {"a"}


def test_restic_counts_the_copies_of_two_stores_with_the_same_path_separately(
    store: Store, bucket: S3Store
) -> None:
    for _ in range(2):
        copy_store(store, bucket.name)
        shutil.rmtree(store.directory)
        store.initialize()
    run_restic(bucket.name, "forget", "--keep-last", "1")
    copies: list[Any] = json.loads(run_restic(bucket.name, "snapshots"))
    assert len(copies) == 2
