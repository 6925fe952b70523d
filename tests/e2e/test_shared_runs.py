"""Three masters share the VMs of a backup run, and the loss of one repeats only its own."""

import json
import os
import shutil
import signal
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final

import pytest

from tests.e2e.sdk.transfers import CONTENT, attach, contents, new_disk, put
from tests.support.cli import vmpool
from tests.support.pool import RunningPool, processes_naming, running_pool, until
from tests.support.s3 import has_s3_server, s3_repository, staging_in
from tests.support.vms import vm_record
from vmpool.backup.store.directory import Store
from vmpool.backup.targets.s3_store import S3Store
from vmpool.client.errors import ClientError
from vmpool.client.pool_client import PoolClient
from vmpool.client.settings import options_from_directory, resolve_target

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd"),
]
NAMES: Final = ("one", "two", "three")


@dataclass(frozen=True, slots=True)
class Site:
    """A pool with three masters, and three VMs with data."""

    pool: RunningPool
    client: PoolClient
    store: Store

    def call(self, method: str, *parameters: Any) -> Any:
        return self.client.call(method, *parameters)

    def limit(self, mbit: int) -> None:
        (pool,) = self.call("pool.get_all")
        self.client.set_other_config_key("pool", pool, "backup-mbit", str(mbit))

    def drafts(self) -> set[Path]:
        return {*self.store.directory.glob("*/*Z.part")}

    def begin_slow_run(self) -> str:
        """Return the task of a run, when each master is copying one VM."""
        self.limit(1)
        task = str(self.call("Async.VM_backup.run", []))
        until(lambda: len(self.drafts()) == 3, what="all VMs are being copied")
        assert self.call("task.get_jobs")[0]["note"].endswith("on 3 masters")
        return task

    def assistants(self) -> list[int]:
        """Return the assistants' processes, with those that they have forked."""
        return [x for x, words in processes_naming(self.pool.data).items() if "--assist" in words]

    def outcome(self, task: str) -> str:
        def status() -> str:
            try:
                found = str(self.call("task.get_status", task))
            except ClientError:
                return ""
            return "" if found in {"pending", "cancelling"} else found

        return until(status, what="the run has ended")

    def counts(self) -> Counter[str]:
        return Counter(backup.name for backup in self.store.backups())

    def assert_clean(self) -> None:
        """Check that each VM has one working snapshot, and that its latest backup restores."""
        until(lambda: not self.assistants(), what="the assistants have exited")
        vms = self.call("VM.get_all_records").values()
        assert [
            len(vm["snapshots"])
            for vm in vms
            if vm["name_label"] in NAMES and not vm["is_a_snapshot"]
        ] == [1] * 3
        alerts = {x["name"] for x in self.call("message.get_all_records").values()}
        assert not alerts & {"VM_BACKUP_FAILED", "INTERNAL_ERROR", "JOB_WORKER_FAILED"}
        for backup in self.store.backups():
            assert not self.store.scrub(backup.vm)


@pytest.fixture
def site(
    tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Site]:
    if getattr(request, "param", "") == "real timeouts":
        monkeypatch.setattr("tests.support.pool.LONG_TIMEOUTS", {})
    (store := Store(tmp_path / "store")).initialize()
    with running_pool(tmp_path, hosts=1, masters=3) as pool:
        with pool.session() as xenapi:
            for name in NAMES:
                attach(xenapi, xenapi.VM.create(vm_record(name)), vdi := new_disk(xenapi))
                assert put(pool, CONTENT, vdi=vdi)[0] == 200
            xenapi.pool.add_to_other_config(*xenapi.pool.get_all(), "parallel-copies", "3")
            xenapi.pool.set_backup_schedule(*xenapi.pool.get_all(), {"target": store.name})
        client = PoolClient(resolve_target(options_from_directory(pool.data)))
        client.repeats_reads = True
        yield Site(pool, client, store)
        client.logout()


def test_each_master_copies_a_vm_whose_backup_restores(site: Site) -> None:
    task = site.begin_slow_run()
    site.limit(0)
    assert site.outcome(task) == "success"
    assert site.counts() == Counter(NAMES)
    site.assert_clean()
    with site.pool.session() as xenapi:
        for name in NAMES:
            vmpool(site.pool, "backup", "restore", name, "--name", f"{name} again")
            (copy,) = xenapi.VM.get_by_name_label(f"{name} again")
            assert contents(site.pool, xenapi, copy)["0"].startswith(CONTENT)


def test_a_cancelled_run_leaves_no_snapshot_or_draft_on_any_master(site: Site) -> None:
    site.call("task.cancel", task := site.begin_slow_run())
    assert site.outcome(task) == "cancelled"
    until(lambda: not site.assistants(), what="the assistants have exited")
    assert (site.drafts(), site.counts()) == (set(), {})
    assert not any(vm["is_a_snapshot"] for vm in site.call("VM.get_all_records").values())


@pytest.mark.parametrize("site", ["real timeouts"], indirect=True)
def test_the_loss_of_the_leader_repeats_only_its_own_vm(site: Site) -> None:
    task, begun = site.begin_slow_run(), site.drafts()
    os.kill(json.loads((site.pool.data / "leader.json").read_text())["pid"], signal.SIGKILL)
    assert site.outcome(task) == "success"
    assert site.counts() == Counter(NAMES)
    assert sum(draft.with_suffix("").exists() for draft in begun) == 2
    site.assert_clean()


def test_frozen_assistants_that_return_after_the_run_harm_no_backup(site: Site) -> None:
    with site.pool.session() as xenapi:  # The sockets' buffers must not hold a whole export.
        for name in NAMES:
            (vm,) = xenapi.VM.get_by_name_label(name)
            attach(xenapi, vm, vdi := new_disk(xenapi, 32 << 20), 1)
            assert put(site.pool, os.urandom(32 << 20), vdi=vdi)[0] == 200
    task = site.begin_slow_run()
    until(lambda: len([*site.store.directory.glob("*/*Z.part/*.qcow2*")]) >= 6, what="data flows")
    for pid in (frozen := site.assistants()):
        os.kill(pid, signal.SIGSTOP)
    site.limit(0)
    assert site.outcome(task) == "success"
    assert site.outcome(site.call("Async.VM_backup.run", [])) == "success"
    for pid in frozen:
        os.kill(pid, signal.SIGCONT)
    site.assert_clean()
    assert (site.counts(), site.drafts()) == (Counter(NAMES * 2), set())


def test_the_assistants_prune_the_vms_of_a_scheduled_run(site: Site) -> None:
    for _ in range(2):
        assert site.outcome(site.call("Async.VM_backup.run", [])) == "success"
    due = f"{datetime.now(UTC) + timedelta(seconds=70):%H:%M}"
    settings = {"time": due, "keep_daily": "1", "keep_weekly": "0", "verify": "0"}
    site.call("pool.set_backup_schedule", *site.call("pool.get_all"), settings)
    expired = {site.store.path(x) for x in site.store.backups()[::2]}
    until(lambda: not any(x.exists() for x in expired), what="each VM has been pruned")
    until(lambda: not site.call("task.get_jobs"), what="the run has ended")
    assert site.counts() == Counter(NAMES * 2)
    site.assert_clean()


@pytest.mark.skipif(not has_s3_server(), reason="needs restic and an S3 server")
def test_the_assistants_prune_and_back_up_the_vms_on_s3(site: Site, tmp_path: Path) -> None:
    (staging := tmp_path / "staging").mkdir()
    with s3_repository(tmp_path) as repository, staging_in(staging, repository):
        vmpool(site.pool, "backup", "schedule", "--to", repository, "--verify", "0", "--yes")
        for command in ("run", "run", "scrub"):
            vmpool(site.pool, "backup", command)
        store = S3Store(repository, staging)
        kept = {(x.vm, x.made) for x in store.backups()[1::2]}
        due = f"{datetime.now(UTC) + timedelta(seconds=62):%H:%M}"
        site.call("pool.set_backup_schedule", *site.call("pool.get_all"), {"time": due})
        until(site.assistants, what="the run has assistants", timeout_s=120)
        until(lambda: not site.call("task.get_jobs"), what="the run has ended", timeout_s=120)
        assert {(x.vm, x.made) for x in store.backups()[::2]} == kept
        assert Counter(x.name for x in store.backups()) == Counter(NAMES * 2)
        assert not store.shared.vms
