"""The pool takes no backup for the latest while an entry that it has never read may be newer."""

import os
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import pytest

from tests.integration.backup.s3_backups import VM, VmOnS3
from tests.support.backup_store import BackedUpVm
from tests.support.example_client import client_of
from tests.support.facts import POOL, a_pool
from tests.support.s3 import PASSWORD, create_repository
from tests.support.spec import given
from vmpool.backup.jobs.pool_records import PoolRecords
from vmpool.backup.store.directory import Store
from vmpool.backup.targets.s3_store import S3Store
from vmpool.cli.backup import pool_backups
from vmpool.client.errors import OperationError
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import PoolClient

pytestmark = pytest.mark.skipif(
    not (shutil.which("restic") and shutil.which("qemu-img")), reason="needs restic and qemu-img"
)
DOUBT: Final = "may not be the newest"


@dataclass(frozen=True, slots=True)
class NewPool:
    """A pool that has scanned each schedule's store. The functions in `targets` open the stores."""

    client: PoolClient
    targets: dict[str, Callable[[], Store | S3Store]]

    def scan(self, schedule: str) -> None:
        PoolRecords(self.client, self.targets[schedule](), schedule).update()

    def select(self, restore_point: str = "") -> str:
        """Return the restore point that `vmpool backup restore` sends to the pool."""
        arguments = (self.client, Terminal(), VM, "", restore_point)
        return pool_backups.select_current_in_pool(*arguments)[1]


def new_pool(monkeypatch: pytest.MonkeyPatch, **targets: Callable[[], Store | S3Store]) -> NewPool:
    pool = NewPool(client_of(given(*a_pool(1))), targets)
    monkeypatch.setattr(pool_backups, "_scan_vm", lambda *arguments: pool.scan(arguments[2]))
    for name in targets:
        pool.client.call("pool.set_backup_schedule", POOL, {"target": "/backups"}, name)
        pool.scan(name)
    return pool


def test_a_new_pool_needs_the_complete_restore_point_until_the_unreadable_snapshot_is_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RESTIC_PASSWORD", PASSWORD)
    monkeypatch.setenv("RESTIC_CACHE_DIR", str(tmp_path / "cache"))
    create_repository(repository := tmp_path / "repository")

    def open_store() -> S3Store:
        return S3Store(str(repository), tmp_path / "staging")

    old = (vm := VmOnS3(open_store().shared)).back_up({0: 1})
    earlier = {*repository.glob("snapshots/*")}
    vm.back_up({1: 2})
    for damaged in (added := {*repository.glob("snapshots/*")} - earlier):
        damaged.unlink()
        damaged.write_bytes(b"damaged" * 20)
    shutil.rmtree(os.environ["RESTIC_CACHE_DIR"])
    pool = new_pool(monkeypatch, cloud=open_store)

    for prefix in ("", old.made[:10]):
        with pytest.raises(OperationError, match=f"{DOUBT}.*{old.made}"):
            pool.select(prefix)
    (candidate,) = pool.client.call("VM_backup.get_candidates", VM)
    assert DOUBT in candidate["reason"], "the web UI asks too"
    assert pool.select(old.made) == old.made
    for damaged in added:
        damaged.unlink()
    assert pool.select() == old.made


def test_a_skipped_entry_may_be_newer_than_the_backups_of_another_schedule(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = (Store(tmp_path / name) for name in ("first", "second"))
    for store in (first, second):
        store.initialize()
    (vm := BackedUpVm(first, VM)).back_up({0: 1})
    hidden = first.path(vm.back_up({0: 2}, full=True))
    renamed = hidden.rename(hidden.with_name("renamed"))
    other = BackedUpVm(second, VM)
    latest = [other.back_up({0: value}) for value in (3, 4, 5)][-1]
    pool = new_pool(monkeypatch, first=lambda: first, second=lambda: second)

    with pytest.raises(OperationError, match=DOUBT):
        pool.select()
    assert DOUBT in pool.client.call("VM_backup.get_candidates", VM)[0]["reason"]
    renamed.rename(hidden)
    assert pool.select() == latest.made
