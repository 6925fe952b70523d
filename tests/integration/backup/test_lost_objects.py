"""After objects of a repository are lost or damaged, "intact" means that a new machine can restore.

The repository is a directory, because restic stores the same objects in every back end.
"""

import os
import shutil
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import pytest

from shared.settings.definitions import SCRUB_RATE
from tests.integration.backup.s3_backups import (
    DAYS,
    VM,
    VmOnS3,
    made,
    stand_in_for_restic,
    store_of,
)
from tests.support.backup_store import BackedUpVm
from tests.support.s3 import PASSWORD, create_repository
from vmpool.backup.errors import BackupError
from vmpool.backup.jobs.scrub import scrub_each
from vmpool.backup.store.damage import DamagedBackup
from vmpool.backup.store.description import Backup
from vmpool.backup.store.directory import Store
from vmpool.backup.targets import restic
from vmpool.backup.targets.bucket import Bucket
from vmpool.backup.targets.restic import copy_store, run_restic
from vmpool.backup.transfer.rate_limit import RateLimit

pytestmark = pytest.mark.skipif(
    not (shutil.which("restic") and shutil.which("qemu-nbd")), reason="needs restic and qemu-nbd"
)
OTHER: Final = "1e6f3a52-6c1f-4a53-8f0e-6f5a5d1d9f10"
FIRST: Final = {0: 1, 1: 2}


@pytest.fixture
def vm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> VmOnS3:
    monkeypatch.setenv("RESTIC_PASSWORD", PASSWORD)
    monkeypatch.setenv("RESTIC_CACHE_DIR", str(tmp_path / "cache"))
    create_repository(tmp_path / "repository")
    return VmOnS3(Bucket(str(tmp_path / "repository"), tmp_path / "staging"))


def first_backup(vm: VmOnS3) -> dict[str, Path]:
    """Add the repository's first backup, and return the objects of its image by their kind."""
    backup, image = vm.send_image(FIRST)
    files = (x for x in Path(vm.bucket.name).rglob("[0-9a-f]" * 64))
    cached = {x.name for x in Path(os.environ["RESTIC_CACHE_DIR"]).rglob("*")}
    objects = {}
    for file in files:
        kind = file.relative_to(vm.bucket.name).parts[0]
        objects["trees" if kind == "data" and file.name in cached else kind] = file
    vm.publish(backup, image)
    return objects


def rewrite(file: Path, change: Callable[[bytes], bytes]) -> None:
    data = file.read_bytes()
    file.unlink()
    file.write_bytes(change(data))


def flip(file: Path) -> None:
    rewrite(file, lambda data: data[:40] + bytes([data[40] ^ 1]) + data[41:])


def truncate(file: Path) -> None:
    rewrite(file, lambda data: data[:50])


def run(vm: VmOnS3, writes: Mapping[int, int]) -> tuple[Backup, str]:
    """Add a backup as a run does, and return it with the problem that the run's check found."""
    with vm.bucket.shared_listing() as problem:
        backup = vm.back_up(writes)
    vm.bucket.confirm_new_backup(backup)
    return backup, problem


def assert_restores_on_new_machine(vm: VmOnS3, backup: Backup) -> None:
    with TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as patch:
        patch.setenv("RESTIC_CACHE_DIR", f"{directory}/cache")
        elsewhere = replace(vm, bucket=Bucket(vm.bucket.name, Path(directory, "staging")))
        elsewhere.bucket.listing()
        assert elsewhere.restored_blocks(backup) == vm.expected_blocks(backup)


def damaged(vm: VmOnS3) -> set[str]:
    vm.bucket.listing()
    return {name for damage in vm.bucket.damage(vm.uuid) for name in damage.affected}


def test_a_run_does_not_base_a_backup_on_a_lost_pack(vm: VmOnS3) -> None:
    first_backup(vm)["data"].unlink()
    backup, problem = run(vm, {2: 3})
    assert "does not exist" in problem
    assert damaged(vm) == {vm.history[0][0].made}
    assert_restores_on_new_machine(vm, backup)


@pytest.mark.nightly
@pytest.mark.timeout(900)  # restic 0.14 retries each download of a lost object.
@pytest.mark.parametrize("fault", [Path.unlink, truncate, flip])
@pytest.mark.parametrize("kind", ["data", "trees", "index", "snapshots"])
def test_the_backup_after_any_damage_to_an_object_restores_on_a_new_machine(
    vm: VmOnS3, kind: str, fault: Callable[[Path], None]
) -> None:
    fault(first_backup(vm)[kind])
    if (kind, fault) == ("data", flip):  # Only a read finds this.
        assert [*scrub_each(store_of(vm.bucket), [VM], RateLimit(SCRUB_RATE))][-1].damage
    backup, _ = run(vm, {2: 3})
    assert_restores_on_new_machine(vm, backup)
    if kind == "index":
        assert damaged(vm) == set()
        assert_restores_on_new_machine(vm, vm.history[0][0])


@pytest.mark.nightly
@pytest.mark.timeout(900)
@pytest.mark.parametrize("is_clone", [False, True])
def test_a_full_backup_that_inherits_a_lost_pack_fails_until_the_index_is_rebuilt(
    vm: VmOnS3, *, is_clone: bool
) -> None:
    first_backup(vm)["data"].unlink()
    vm = VmOnS3(vm.bucket, OTHER) if is_clone else vm
    with pytest.raises(DamagedBackup, match="restic rebuild-index"):
        run(vm, FIRST)
    assert vm.history[-1][0].made in damaged(vm)
    run_restic(vm.bucket.name, "rebuild-index")
    assert_restores_on_new_machine(vm, run(vm, {})[0])


@pytest.mark.nightly
def test_a_lost_pack_does_not_end_the_chains_of_other_vms(vm: VmOnS3) -> None:
    pack, other = first_backup(vm)["data"], VmOnS3(vm.bucket, OTHER)
    other.back_up({5: 5})
    pack.unlink()
    backup, _ = run(other, {6: 6})
    assert (len(vm.bucket.chains(backup)["disk"]), damaged(other)) == (2, set())
    assert damaged(vm)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("echo 502 Bad Gateway >&2; exit 1", "502"),
        (f"echo pack {'0' * 64}: does not exist >&2; exec sleep 600", "restic rebuild-index"),
    ],
)
def test_a_run_fails_if_its_check_is_incomplete(
    vm: VmOnS3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str, message: str
) -> None:
    monkeypatch.setattr(restic, "STALL_TIMEOUT_S", 5.0)
    stand_in_for_restic(tmp_path, monkeypatch, check=script)
    with pytest.raises(BackupError, match=message):
        run(vm, FIRST)


@pytest.mark.nightly
def test_a_prune_during_the_check_is_not_taken_for_damage(
    vm: VmOnS3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    snapshot = first_backup(vm)["snapshots"]
    prune = f"rm {snapshot}; echo key does not exist >&2; exit 1"
    stand_in_for_restic(
        tmp_path, monkeypatch, check=f'[ -e {snapshot} ] || exec restic "$@"; {prune}'
    )
    monkeypatch.setattr(restic, "LOCK_RETRY_DELAY_S", 0)
    assert run(vm, {2: 3})[1] == ""


@pytest.mark.parametrize("kind", ["snapshots", pytest.param("index", marks=pytest.mark.nightly)])
def test_a_scrub_does_not_verify_a_backup_from_the_cache(vm: VmOnS3, kind: str) -> None:
    flip(first_backup(vm)[kind])
    *_, result = scrub_each(store_of(vm.bucket), [VM], RateLimit(SCRUB_RATE))
    assert result.damage
    assert vm.bucket.last_verified(vm.bucket.listing().items) is None


@pytest.mark.nightly
def test_a_copy_that_inherits_a_lost_pack_fails(vm: VmOnS3, tmp_path: Path) -> None:
    (store := Store(tmp_path / "store")).initialize()
    made(store, DAYS[0])
    copy_store(store, vm.bucket.name)
    cached = {x.name for x in (tmp_path / "cache").rglob("*")}
    (pack,) = (x for x in Path(vm.bucket.name).glob("data/*/*") if x.name not in cached)
    pack.unlink()
    with pytest.raises(BackupError, match="restic rebuild-index"):
        copy_store(store, vm.bucket.name)
    run_restic(vm.bucket.name, "rebuild-index")
    run_restic(vm.bucket.name, "forget", *run_restic(vm.bucket.name, "list", "snapshots").split())
    copy_store(store, vm.bucket.name)


def test_the_scrub_of_a_directory_reads_the_storage_instead_of_the_page_cache(
    tmp_path: Path,
) -> None:
    def bytes_from_storage(action: Callable[[], object]) -> int:
        def total() -> int:
            return int(Path("/proc/thread-self/io").read_text().split("read_bytes:")[1].split()[0])

        before = total()
        action()
        return total() - before

    (store := Store(tmp_path)).initialize()
    vm = BackedUpVm(store)
    (probe := store.path(vm.back_up(FIRST)) / "probe").write_bytes(os.urandom(1 << 20))
    with probe.open("rb") as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    if not bytes_from_storage(probe.read_bytes):
        pytest.skip("the file system has no storage below its cache")
    assert store.scrub(vm.uuid) == []
    assert bytes_from_storage(probe.read_bytes)
