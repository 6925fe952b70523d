"""Each VM of a store on S3 has its own repository, and its older backups in the shared one."""

import os
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Final

import pytest

from tests.integration.backup.s3_backups import VM, VmOnS3, stand_in_for_restic
from tests.support.released_pool import export_release
from tests.support.s3 import PASSWORD, create_repository, has_s3_server, s3_repository
from vmpool.backup.errors import BackupError, BackupNotFound
from vmpool.backup.jobs.scrub import scrub_each
from vmpool.backup.store.description import Backup
from vmpool.backup.store.directory import IncompletePrune
from vmpool.backup.store.ownership import Owner
from vmpool.backup.targets import empty_repositories, vm_catalog
from vmpool.backup.targets.restic import discard_unused_caches, run_restic, vm_password
from vmpool.backup.targets.s3_requests import list_subdirectories
from vmpool.backup.targets.s3_store import S3Store
from vmpool.backup.targets.states import list_vms
from vmpool.backup.targets.view import StoreView
from vmpool.backup.transfer.rate_limit import RateLimit

pytestmark = pytest.mark.skipif(shutil.which("restic") is None, reason="needs restic")
WEB: Final = "7b0e6f3a-6c1f-4a53-8f0e-6f5a5d1d9f11"
POOL: Final = Owner("pool")


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> S3Store:
    monkeypatch.setenv("RESTIC_PASSWORD", PASSWORD)
    monkeypatch.setenv("RESTIC_CACHE_DIR", str(tmp_path / "cache"))
    create_repository(tmp_path / "repository")
    return S3Store(str(tmp_path / "repository"), tmp_path / "staging")


def reopened(store: S3Store) -> S3Store:
    """Return the store as a new process sees it."""
    vm_password.cache_clear()
    return S3Store(store.name, store.directory)


def back_up_alone(store: S3Store, vm: VmOnS3) -> Backup:
    """Add a backup to the VM's own repository, as `BucketWriter` does."""
    made = f"2020-01-{len(vm.history) + 1:02}T02-00-00Z"
    vm.bucket = store.prepare_own_repository(Backup(vm=vm.uuid, name=vm.name, made=made, record={}))
    return vm.back_up({len(vm.history): 7})


def moved_vm(store: S3Store) -> tuple[VmOnS3, Backup, Backup]:
    """Return a VM, its backup in the shared repository, and its later one in its own."""
    old = (vm := VmOnS3(store.shared, writer=POOL)).back_up({0: 1})
    return vm, old, back_up_alone(store, vm)


def view_of(store: S3Store, vm: str) -> StoreView:
    return StoreView(other := reopened(store), list_vms(other, [vm]), POOL)


def restore_latest(store: S3Store, vm: VmOnS3) -> dict[int, bytes]:
    view = view_of(store, vm.name)
    backup = view.select(vm.name).require_description()
    assert isinstance(view.target, S3Store)
    return replace(vm, bucket=view.target.repository_of(backup)).restored_blocks(backup)


def forget_entries(store: S3Store) -> None:
    run_restic(store.name, "forget", "latest", "--tag", f"moved={VM}")


def test_work_on_one_vm_reads_no_data_of_other_vms(
    store: S3Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    back_up_alone(store, VmOnS3(store.shared, uuid=WEB, name="web"))
    backup = back_up_alone(store, vm := VmOnS3(store.shared))
    log = tmp_path / "commands"
    stand_in_for_restic(tmp_path, monkeypatch, **{"*": f'echo $3 $1 >> {log}; exec restic "$@"'})

    assert restore_latest(store, vm) == vm.expected_blocks(backup)
    assert [(x.error, x.damage) for x in scrub_each(reopened(store), [VM], RateLimit(None))] == [
        ("", [])
    ]

    others = {x for x in log.read_text().splitlines() if VM not in x}
    assert others == {f"{store.name} snapshots", f"{store.name} cat"}, "neither loads an index"


def test_an_older_backup_is_not_the_latest_when_the_vms_repository_is_missing(
    store: S3Store,
) -> None:
    vm, old, _ = moved_vm(store)
    shutil.rmtree(vm.bucket.name)

    view = view_of(store, "db1")
    with pytest.raises(BackupError, match="may be a newer backup"):
        view.select("db1")
    assert view.select("db1", old.made).made == old.made
    assert [bool(x.error) for x in scrub_each(view.target, [VM], RateLimit(None))] == [True]


def test_an_unreadable_shared_snapshot_may_be_the_latest_unless_the_vm_has_moved(
    store: S3Store,
) -> None:
    old = (vm := VmOnS3(store.shared, writer=POOL)).back_up({0: 1})
    moved = back_up_alone(store, VmOnS3(store.shared, uuid=WEB, name="web"))
    earlier = {*Path(store.name).glob("snapshots/*")}
    vm.back_up({1: 2})
    for damaged in (added := {*Path(store.name).glob("snapshots/*")} - earlier):
        damaged.unlink()
        damaged.write_bytes(b"damaged" * 20)
    shutil.rmtree(os.environ["RESTIC_CACHE_DIR"])

    view = view_of(store, "db1")
    with pytest.raises(BackupError, match=f"delete the object .* --restore-point {old.made} "):
        view.select("db1")
    assert view.select("db1", old.made).made == old.made
    assert view_of(store, "web").select("web").made == moved.made
    for damaged in added:
        damaged.unlink()
    assert view_of(store, "db1").select("db1").made == old.made


def test_a_snapshot_with_invalid_tags_may_be_the_latest_only_of_its_vm(store: S3Store) -> None:
    VmOnS3(store.shared).back_up({0: 1})
    web = VmOnS3(store.shared, uuid=WEB, name="web").back_up({0: 1})
    run_restic(store.name, "backup", __file__, "--tag", f"vm={VM},made=never")

    with pytest.raises(BackupError, match=r"invalid tags.*may be a newer backup"):
        view_of(store, "db1").select("db1")
    assert view_of(store, "web").select("web").made == web.made


@pytest.mark.nightly
def test_a_vms_repository_is_found_without_its_entry(store: S3Store) -> None:
    vm, old, new = moved_vm(store)
    forget_entries(store)

    for selected in ("*", VM):
        assert [x.made for x in reopened(store).backups(selected)] == [old.made, new.made]
    assert restore_latest(store, vm) == vm.expected_blocks(new)


@pytest.mark.nightly
def test_the_next_backup_replaces_a_lost_configuration_and_keeps_the_data(store: S3Store) -> None:
    first = back_up_alone(store, vm := VmOnS3(store.shared))
    Path(vm.bucket.name, "config").unlink()
    shutil.rmtree(Path(vm.bucket.name, "keys"))

    store = reopened(store)
    assert store.listing().strays
    back_up_alone(store, vm)
    assert vm.restored_blocks(first) == vm.expected_blocks(first)


@pytest.mark.nightly
def test_a_name_that_two_vms_have_had_is_ambiguous(store: S3Store) -> None:
    back_up_alone(store, VmOnS3(store.shared))
    back_up_alone(store, web := VmOnS3(store.shared, uuid=WEB, name="web"))
    web.name = "db1"
    back_up_alone(store, web)

    with pytest.raises(BackupNotFound, match="2 VMs are named db1"):
        view_of(store, "db1").select("db1")


@pytest.mark.nightly
@pytest.mark.parametrize("damaged", ["own", "shared"])
def test_a_prune_keeps_the_only_intact_backup_in_either_repository(
    store: S3Store, damaged: str
) -> None:
    vm, old, new = moved_vm(store)
    repository, intact = (vm.bucket.name, old) if damaged == "own" else (store.name, new)
    for pack in Path(repository).glob("data/*/*"):
        pack.chmod(0o600)
        pack.write_bytes(bytes(pack.stat().st_size))

    (store := reopened(store)).listing()
    with pytest.raises(IncompletePrune, match="no backup of db1"):
        store.remove([intact], POOL)
    assert len(store.backups()) == 2


@pytest.mark.nightly
def test_a_restore_does_not_wait_for_the_prune_of_another_vm(
    store: S3Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, old, new = moved_vm(store)
    backup = back_up_alone(store, web := VmOnS3(store.shared, uuid=WEB, name="web"))
    monkeypatch.setattr("vmpool.backup.store.locks.LOCK_TIMEOUT_S", 0)
    restored = []

    def restore_first(repository: str, command: str, *options: str, **how: bool) -> str:
        if command == "prune":
            restored.append(restore_latest(store, web))
        return run_restic(repository, command, *options, **how)  # type: ignore[arg-type]

    monkeypatch.setattr("vmpool.backup.targets.bucket.run_restic", restore_first)
    store.listing()
    store.remove([old, new])
    assert restored == 2 * [web.expected_blocks(backup)]
    assert [x.vm for x in store.backups()] == [WEB]


@pytest.mark.nightly
def test_a_takeover_during_a_run_stops_the_former_owners_prune(store: S3Store) -> None:
    vm = VmOnS3(store.shared, writer=POOL)
    first, _ = back_up_alone(store, vm), back_up_alone(store, vm)
    with store.shared_listing([VM]):
        reopened(store).take_over(Owner("another pool"))
        store.remove([first], POOL, vm=VM)
    assert len(reopened(store).backups()) == 2


@pytest.mark.nightly
def test_backups_of_the_same_second_in_both_repositories_stay_apart(store: S3Store) -> None:
    old = VmOnS3(store.shared, writer=Owner("another pool")).back_up({0: 1})
    back_up_alone(store, VmOnS3(store.shared, writer=POOL))
    (own,) = (x for x in store.listing().items if x.owner == POOL)
    store.pin(own, is_pinned=True)

    store.listing()
    store.remove([old])
    assert [(x.made, x.is_pinned) for x in store.listing().items] == [(own.made, True)]


@pytest.mark.nightly
def test_only_the_new_password_opens_a_vms_backups_with_or_without_vmpool(
    store: S3Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    vm, _, new = moved_vm(store)
    (password := tmp_path / "password").write_text("another one")
    run_restic(store.name, "key", "passwd", f"--new-password-file={password}")
    with pytest.raises(BackupError, match="wrong password"):
        reopened(store).listing(VM)
    monkeypatch.setenv("RESTIC_PASSWORD_FILE", str(password))
    assert restore_latest(store, vm) == vm.expected_blocks(new)

    commands = [x for x in vm_catalog.README.replace("UUID", VM).splitlines() if x[:1] == " "]
    commands += [f"restic restore latest --tag vm={VM} --target .", "grep '^ ' README.txt | sh -e"]
    (empty := tmp_path / "empty").mkdir()
    environment = os.environ | {"RESTIC_REPOSITORY": store.name}
    subprocess.run(["sh", "-ec", "\n".join(commands)], cwd=empty, env=environment, check=True)
    assert (empty / "disk.raw").read_bytes().startswith(b"".join(vm.expected_blocks(new).values()))


# Prints what the release selects for each pair of a VM and a prefix of a restore point.
SELECT_WITH_RELEASE: Final = """
import pathlib, sys
from vmpool.backup.jobs.operations import select_backup
from vmpool.backup.targets.bucket import Bucket
for vm, prefix in zip(sys.argv[3::2], sys.argv[4::2]):
    try:
        print(select_backup(Bucket(sys.argv[1], pathlib.Path(sys.argv[2])), vm, prefix).made)
    except Exception as error:
        print(error)
"""


@pytest.mark.nightly
def test_release_0_3_0_restores_no_older_backup_as_the_latest(
    store: S3Store, tmp_path: Path
) -> None:
    _, old, _ = moved_vm(store)
    VmOnS3(store.shared, uuid="deleted", name="web").back_up({0: 1})
    store.listing()
    back_up_alone(store, web := VmOnS3(store.shared, uuid=WEB, name="web", history=[(old, {})]))
    web.name = "renamed"
    back_up_alone(store, web)

    requests = (*(x for vm in ("db1", VM, "web", WEB, "renamed") for x in (vm, "")), VM, "2020-01")
    arguments = (store.name, str(tmp_path / "old"), *requests, VM, old.made)
    *refusals, exact = subprocess.check_output(
        [sys.executable, "-c", SELECT_WITH_RELEASE, *arguments],
        cwd=export_release("0.3.0", tmp_path / "release"),
        text=True,
    ).splitlines()
    assert [vm_catalog.REFUSAL in x for x in refusals] == 6 * [True], refusals
    assert exact == old.made


# --- the end of a repository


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
