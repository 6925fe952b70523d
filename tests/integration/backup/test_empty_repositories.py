"""A VM's repository on S3 ends with its last backup, and never takes data with it."""

import os
import shutil
from pathlib import Path

import pytest

from tests.integration.backup.s3_backups import VM, VmOnS3
from tests.integration.backup.test_vm_repositories import (
    POOL,
    WEB,
    back_up_alone,
    moved_vm,
    pytestmark,
    reopened,
    restore_latest,
    store,
)
from tests.support.s3 import has_s3_server, s3_repository
from vmpool.backup.targets import empty_repositories
from vmpool.backup.targets.restic import discard_unused_caches
from vmpool.backup.targets.s3_requests import list_subdirectories
from vmpool.backup.targets.s3_store import S3Store

__all__ = ["pytestmark", "store"]


def listed(store):
    (store := reopened(store)).listing()
    return store


def files_of(store):
    return [x for x in Path(store.name, "vm.backups", VM).rglob("*") if x.is_file()]


def emptied(store):
    """Delete a VM's only backup during a backup on this machine."""
    backup = back_up_alone(store, VmOnS3(store.shared))
    with store.backup_lock():
        listed(store).remove([backup])
    assert files_of(store)


def test_the_next_run_deletes_what_a_busy_machine_has_left(store):
    emptied(store)
    listed(store).delete_empty_repositories()
    assert (files_of(store), listed(store).shared.moved) == ([], {})


@pytest.mark.nightly
@pytest.mark.skipif(not has_s3_server(), reason="needs restic, curl and minio")
def test_the_last_deletion_leaves_nothing_on_the_server_and_the_vm_can_return(tmp_path):
    with s3_repository(tmp_path) as repository:
        store = S3Store(repository, tmp_path / "staging")
        back_up_alone(store, VmOnS3(store.shared, uuid=WEB, name="web"))
        vm = VmOnS3(store.shared, writer=POOL)
        first, second = back_up_alone(store, vm), back_up_alone(store, vm)
        listed(store).take_over(POOL)
        listed(store).remove([first])
        assert {*list_subdirectories(f"{repository}/vm.backups")} == {VM, WEB}

        listed(store).remove([second])
        assert list_subdirectories(f"{repository}/vm.backups") == [WEB]
        store = listed(store)
        assert [*store.shared.moved] == [WEB]
        assert not store.listing().strays

        backup = back_up_alone(store, again := VmOnS3(store.shared, writer=POOL))
        assert restore_latest(store, again) == again.expected_blocks(backup)


@pytest.mark.nightly
def test_the_data_of_lost_snapshots_stays(store):
    back_up_alone(store, vm := VmOnS3(store.shared))
    shutil.rmtree(snapshots := Path(vm.bucket.name, "snapshots"))
    snapshots.mkdir()
    listed(store).take_over(POOL)
    before = files_of(store)
    listed(store).delete_empty_repositories()
    assert (files_of(store), [*listed(store).shared.moved]) == (before, [VM])


@pytest.mark.nightly
def test_a_lost_repository_is_still_reported(store):
    back_up_alone(store, vm := VmOnS3(store.shared))
    shutil.rmtree(vm.bucket.name)
    listed(store).delete_empty_repositories()
    assert reopened(store).listing().strays


@pytest.mark.nightly
def test_the_entry_stays_while_the_shared_repository_has_a_backup(store):
    _, _, new = moved_vm(store)
    listed(store).remove([new])
    assert [*listed(store).shared.moved] == [VM]


@pytest.mark.nightly
def test_a_backup_that_another_machine_adds_meanwhile_restores(store, monkeypatch):
    emptied(store)
    vm, delete, added = VmOnS3(store.shared, writer=POOL), empty_repositories.delete_object, []

    def add_first(location):
        added.extend([] if added else [back_up_alone(store, vm)])
        delete(location)

    monkeypatch.setattr(empty_repositories, "delete_object", add_first)
    listed(store).delete_empty_repositories()
    assert restore_latest(store, vm) == vm.expected_blocks(*added)


def test_only_a_cache_that_was_not_opened_for_a_month_is_deleted(tmp_path, monkeypatch):
    monkeypatch.setenv("RESTIC_CACHE_DIR", str(tmp_path))
    for vm in (VM, WEB):
        (cache := tmp_path / "vm.backups" / vm / "id").mkdir(parents=True)
        for path in (cache.parent, *[cache] * (vm == VM)):
            os.utime(path, (0, 0))
    discard_unused_caches()
    assert [x.name for x in (tmp_path / "vm.backups").iterdir()] == [WEB]
