"""S3 targets with the real restic, and the self-contained backups that earlier builds wrote."""

import dataclasses
import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import pytest
from msgspec.structs import replace

from shared.images.formats.blocks import BLOCK_BYTES
from tests.integration.backup.s3_backups import DAYS, VM, add, content, made, store_of
from tests.support.backup_store import BackedUpVm, blocks_of
from tests.support.pool import until
from tests.support.s3 import KEY, PASSWORD, create_repository, has_s3_server, s3_server
from vmpool.backup.errors import TargetBusy
from vmpool.backup.store.description import Backup, PassedBootTest, select_untested
from vmpool.backup.store.directory import Store
from vmpool.backup.targets import bucket as bucket_module
from vmpool.backup.targets import restic as copies
from vmpool.backup.targets import target as targets
from vmpool.backup.targets.bucket import Bucket
from vmpool.backup.targets.restic import copy_store, run_restic
from vmpool.backup.targets.target import resolve_target
from vmpool.client.errors import OperationError, UsageError

RESTIC: Final = pytest.mark.skipif(shutil.which("restic") is None, reason="there is no restic")
BUCKET: Final = "s3://backups/of/vms"
# As they are called once they are complete.
LOCKS: Final = f"locks/{'[0-9a-f]' * 64}"


@pytest.fixture(autouse=True)
def settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(targets, "staging_root", lambda: tmp_path / "here")
    for name, value in (
        ("RESTIC_PASSWORD", "secret"),
        ("RESTIC_CACHE_DIR", str(tmp_path / "cache")),
        ("AWS_ACCESS_KEY_ID", KEY),
        ("AWS_SECRET_ACCESS_KEY", KEY),
    ):
        monkeypatch.setenv(name, value)


@pytest.fixture(params=["folder", pytest.param("s3", marks=pytest.mark.nightly)])
def repository(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[str]:
    """A repository of restic, in a folder or on a real S3 server."""
    if request.param == "folder":
        create_repository(tmp_path / "repository")
        yield str(tmp_path / "repository")
        return
    if not has_s3_server():
        pytest.skip("needs restic, curl and minio")
    with s3_server(tmp_path) as server:
        monkeypatch.setenv("AWS_ENDPOINT_URL", server)
        yield resolve_target(BUCKET).name


def boots(store: Store, backup: Backup) -> None:
    store.write_description(
        replace(backup, proof=PassedBootTest(at=datetime.now(UTC), sign="login:"))
    )


@RESTIC
def test_any_machine_can_continue_backups_on_s3_and_each_is_self_contained(
    repository: str, tmp_path: Path
) -> None:
    machines = [Bucket(repository, tmp_path / name) for name in ("first", "second")]
    for machine, day in zip(machines, DAYS, strict=True):
        machine.initialize()
        with store_of(machine).backup_lock():
            add(machine, day)

    first, _ = machines
    old, new = first.backups(VM)
    assert [(each.made, each.name) for each in (old, new)] == [
        (day, "web, the first") for day in DAYS
    ]
    assert new.utc_offset_s == -12_600
    assert [first.with_local_backup(each, content) for each in (old, new)] == [*DAYS]

    assert select_untested(first.backups()) == [new]
    first.with_local_backup(new, boots)
    assert first.with_local_backup(new, content) == new.made
    assert select_untested(first.backups()) == [], "who reads it forgets that it boots"

    first.remove([old])
    (left,) = first.backups()
    assert (left.made, first.with_local_backup(left, content)) == (new.made, new.made)
    assert not [*tmp_path.glob("*/.scratch-*")], "nothing needs space here any more"


@RESTIC
@pytest.mark.nightly
def test_a_backup_with_a_damaged_pack_is_restored_only_by_force(tmp_path: Path) -> None:
    bucket = Bucket(str(tmp_path / "repository"), tmp_path / "here")
    bucket.initialize()
    with bucket.staging_store() as store:
        vm = BackedUpVm(store)
        bucket.upload(store, vm.back_up({block: block + 1 for block in range(60)}), {})
    (backup,) = bucket.backups()
    assert bucket.with_local_backup(
        backup, lambda x, y: dataclasses.replace(vm, store=x).restored_blocks(y)
    )
    # The largest blob is a part of the image.
    index = run_restic(bucket.name, "list", "index").split()[0]
    packs = json.loads(run_restic(bucket.name, "cat", "index", index))["packs"]
    blobs = [(blob, pack["id"]) for pack in packs for blob in pack["blobs"]]
    blob, pack = max(blobs, key=lambda each: each[0].get("uncompressed_length", each[0]["length"]))
    path = tmp_path / "repository/data" / pack[:2] / pack
    data = bytearray(path.read_bytes())
    data[blob["offset"] + 20] ^= 1
    path.unlink()
    path.write_bytes(data)

    def salvage(store: Store, fetched: Backup) -> set[int]:
        disk = store.checked_disk(fetched, fetched.disks[0])
        with disk.salvage() as readable:
            found = blocks_of(readable)
        wrong = {block for block, x in vm.expected_blocks(fetched).items() if found.get(block) != x}
        ranges = disk.bad_ranges(readable.disk_size)
        assert wrong == {x for a, b in ranges for x in range(a // BLOCK_BYTES, b // BLOCK_BYTES)}
        return wrong

    with pytest.raises(OperationError, match=f"backup {backup.made} is damaged"):
        bucket.with_local_backup(backup, salvage)
    assert bucket.with_local_backup(backup, salvage, force=True)


@RESTIC
def test_a_repository_that_another_process_creates_concurrently_is_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made_by: list[str] = []

    def made_first(repository: str, command: str, *options: str, **how: Any) -> str:
        if command == "init" and not made_by:
            made_by.append("another")
            run_restic(repository, command)
        return run_restic(repository, command, *options, **how)

    monkeypatch.setattr(bucket_module, "run_restic", made_first)
    bucket = Bucket(str(tmp_path / "repository"), tmp_path / "here")
    bucket.initialize()
    assert (bucket.backups(), made_by) == ([], ["another"])


@RESTIC
def test_a_boot_check_is_recorded_although_a_machine_died_while_sending_another_backup(
    tmp_path: Path,
) -> None:
    bucket = Bucket(str(tmp_path / "repository"), tmp_path / "here")
    create_repository(tmp_path / "repository")
    with store_of(bucket).backup_lock():
        add(bucket, DAYS[0])
    with locked_by_another_process(tmp_path / "repository"):
        (backup,) = bucket.backups()
        bucket.with_local_backup(backup, boots)
        assert select_untested(bucket.backups()) == []
    bucket.remove(bucket.backups())
    assert "vmpool" not in run_restic(bucket.name, "snapshots", "--host", "vmpool")


@contextmanager
def locked_by_another_process(repository: Path) -> Iterator[None]:
    """Hold a shared lock on the repository during the block."""
    words = ("restic", "--repo", str(repository), "backup", "--stdin")
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL):
        until(lambda: [*repository.glob(LOCKS)], what="restic has its lock")
        yield


@RESTIC
def test_deletion_is_postponed_while_another_process_has_locked_the_backups(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket = Bucket(str(tmp_path / "repository"), tmp_path / "here")
    create_repository(tmp_path / "repository")
    with store_of(bucket).backup_lock():
        add(bucket, DAYS[0])

    def locked(*_: str, **__: object) -> str:
        raise TargetBusy("repository is already locked")

    monkeypatch.setattr(copies, "_run", locked)
    with pytest.raises(TargetBusy):
        bucket.remove([Backup(vm=VM, name="", made=DAYS[0], record={})])


@RESTIC
def test_a_directory_is_copied_elsewhere(tmp_path: Path) -> None:
    store, repository = Store(tmp_path / "here"), str(tmp_path / "repository")
    store.initialize()
    made(store, DAYS[0])
    with pytest.raises(OperationError, match="backup"):
        copy_store(store, repository)
    run_restic(repository, "init")
    copy_store(store, repository)
    run_restic(repository, "restore", "latest", "--target", str(tmp_path / "back"))
    (backup,) = Store(tmp_path / "back").backups()
    assert content(Store(tmp_path / "back"), backup) == DAYS[0]


@RESTIC
def test_a_copy_does_not_depend_on_the_names_of_directories(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (real := tmp_path / ".hidden/a [1]*.part").mkdir(parents=True)
    (tmp_path / "link").symlink_to(real)
    (store := Store(tmp_path / "link/store")).initialize()
    made(store, DAYS[0])
    for name in (".lock", f"{VM}/draft.part"):
        (store.directory / name).touch()
    monkeypatch.chdir(tmp_path)
    create_repository(tmp_path / "repository")
    Path("password").write_text(PASSWORD)
    monkeypatch.setenv("RESTIC_PASSWORD_FILE", "password")
    copy_store(store, "repository")
    listed = run_restic("repository", "ls", "latest")
    assert f"/{VM}/{DAYS[0]}/" in listed
    assert [x for x in ('"/.lock"', "draft.part") if x in listed] == []


def test_an_s3_url_is_what_restic_reads() -> None:
    assert resolve_target("s3:https://server/bucket/").name == "s3:https://server/bucket"
    with pytest.raises(UsageError, match="ignores the rest"):
        resolve_target("s3:https://server/bucket/site#2")


def test_an_s3_location_names_the_server_that_other_tools_use(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert resolve_target(BUCKET).name == "s3:s3.amazonaws.com/backups/of/vms"
    monkeypatch.setenv("AWS_ENDPOINT_URL", "https://s3.example.com/")
    assert resolve_target(BUCKET).name == "s3:https://s3.example.com/backups/of/vms"
    assert resolve_target("/srv/backups").name == "/srv/backups"


@pytest.mark.parametrize("name", ["s3://", "s3://bucket/../..", "s3://a//b", "s3:https://server"])
def test_an_s3_location_has_its_own_directory(name: str) -> None:
    with pytest.raises(UsageError, match="not a valid S3 target"):
        resolve_target(name)


def test_backups_on_s3_without_a_password_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RESTIC_PASSWORD")
    with pytest.raises(UsageError, match="RESTIC_PASSWORD_FILE"):
        resolve_target(BUCKET).initialize()
