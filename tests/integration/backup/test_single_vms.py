"""Work on one VM of a store reads only that VM's backups, and keeps the rules of the whole store."""

import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, BinaryIO, Final, cast

import pytest
from typer.testing import CliRunner

from shared.alerts import catalog
from shared.images import qemu_img
from shared.process import retry
from shared.xenapi.jobs import BackupTargetJob
from shared.xenapi.refs import derive
from tests.support.backup_store import BackedUpVm
from tests.support.example_client import client_of
from tests.support.facts import POOL, a_pool
from tests.support.spec import Example, given
from vmpool.backup.errors import BackupError
from vmpool.backup.jobs import scheduled_prune
from vmpool.backup.jobs.backup import BackupWorker
from vmpool.backup.jobs.pool_records import PoolRecords
from vmpool.backup.jobs.processes import Postponed
from vmpool.backup.jobs.run import BackupRun
from vmpool.backup.jobs.scheduled_prune import VmPruner, foreign_names
from vmpool.backup.jobs.scrub import ScrubOutcome
from vmpool.backup.store import file_io
from vmpool.backup.store.directory import Store
from vmpool.backup.store.listing import Listing
from vmpool.backup.store.ownership import Owner
from vmpool.backup.targets.s3_store import S3Store
from vmpool.cli.backup.command import app
from vmpool.cli.backup.store_access import read_store
from vmpool.client.alerts import AlertingBatch
from vmpool.client.errors import NotFound
from vmpool.client.progress import BackgroundProgress

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")
DB, WEB = derive("db", "VM"), derive("web", "VM")
RETENTION: Final = {"time": "02:00", "keep_daily": "1", "keep_weekly": "0"}


@pytest.fixture
def store(tmp_path: Path) -> Store:
    (store := Store(tmp_path / "backups")).initialize()
    return store


@pytest.fixture
def example(store: Store) -> Example:
    schedule = {"target": store.name} | RETENTION
    return given(*a_pool(1)).when_called("pool.set_backup_schedule", POOL, schedule).then_apply()


@pytest.fixture
def records(example: Example, store: Store) -> PoolRecords:
    return PoolRecords(client_of(example), store, "")


@pytest.fixture
def opened(monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """The descriptions and manifests that are read."""
    paths, open_regular = list[Path](), file_io.open_regular

    def record(path: Path) -> BinaryIO:
        paths.append(path)
        return open_regular(path)

    monkeypatch.setattr(file_io, "open_regular", record)
    return paths


def back_up(store: Store, uuid: str, writer: Owner, count: int = 2) -> BackedUpVm:
    vm = BackedUpVm(store, uuid, "db" if uuid == DB else "web", writer=writer)
    for number in range(count):
        vm.back_up({number: 1})
    return vm


def queued_task(records: PoolRecords) -> str:
    records.client.call("VM_backup.scan")
    (task,) = records.client.call("task.get_all")
    return str(task)


def test_jobs_and_commands_for_one_vm_read_no_backup_of_another(
    store: Store, records: PoolRecords, opened: list[Path]
) -> None:
    first, _ = (back_up(store, uuid, records.owner).history[0][0] for uuid in (DB, WEB))
    opened.clear()
    worker = BackupWorker(cast("Any", None), records.client, store)
    for action in ("scan", "delete"):
        job = {"action": action, "vms": DB, "restore_point": first.made}
        worker.execute(BackupTargetJob(id="", name="", lane="", **cast("Any", job)))
    for command in ("list", "scrub"):
        result = CliRunner().invoke(app, [command, DB, "--from", store.name])
        assert (result.exit_code, "db" in result.stdout) == (0, True)
    assert {uuid for uuid in (DB, WEB) for path in opened if uuid in path.parts} == {DB}
    assert {vm: len(x["backups"]) for vm, x in records.fetch().items()} == {DB: 1}


def test_a_run_that_has_waited_for_the_worker_of_a_former_leader_still_prunes_each_vm(
    store: Store, records: PoolRecords, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = BackupWorker(cast("Any", None), records.client, store)
    with ExitStack() as former, ExitStack() as locks:
        former.enter_context(store.backup_and_prune_lock())
        clock = SimpleNamespace(monotonic=time.monotonic, sleep=lambda _seconds: former.close())
        monkeypatch.setattr(retry, "time", clock)
        assert worker._begin_prune(records.view(), {"target": store.name} | RETENTION, locks)


def test_a_name_is_ambiguous_if_another_vm_has_ever_had_it(store: Store) -> None:
    back_up(store, DB, Owner(""), 1)
    renamed = BackedUpVm(store, WEB, "db")
    for renamed.name in ("db", "web"):
        renamed.back_up({})
    assert [*read_store(store, "web").items] == [WEB]
    with pytest.raises(NotFound, match="2 VMs are named db"):
        read_store(store, "db")


def test_the_deletion_of_a_recent_backup_checks_only_the_images_that_it_merges(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    vm, checked, run = back_up(store, DB, Owner(""), 5), list[str](), qemu_img.run

    def record(arguments: Any, **options: Any) -> Any:
        if arguments[0] == "check":
            checked.append(Path(arguments[-1].options["file.filename"]).parent.name)
        return run(arguments, **options)

    monkeypatch.setattr(qemu_img, "run", record)
    deleted, merged = store.backups()[-2:]
    store.remove([deleted])
    assert checked == [deleted.made, merged.made]
    assert vm.restored_blocks(merged) == vm.expected_blocks(merged)


def test_the_prune_of_one_vm_keeps_a_backup_that_another_schedule_may_own(
    store: Store, records: PoolRecords
) -> None:
    back_up(store, DB, Owner(records.owner.pool))
    back_up(store, WEB, Owner(records.owner.pool, "other"), 1)
    with store.backup_and_prune_lock() as lock:
        VmPruner(store, store.name, lock, foreign_names(records.view())).prune(records, DB)
    assert len(store.backups(DB)) == 2


@pytest.mark.parametrize(
    ("edit", "remaining"),
    [({}, 1), ({"keep_daily": "2"}, 2), ({"time": ""}, 2), ({"target": "/srv/elsewhere"}, 2)],
)
def test_the_prune_of_one_vm_follows_an_edit_of_the_schedule_during_the_run(
    store: Store, records: PoolRecords, example: Example, edit: dict[str, str], remaining: int
) -> None:
    back_up(store, DB, records.owner)
    with store.backup_and_prune_lock() as lock:
        pruner = VmPruner(store, store.name, lock, foreign_names(records.view()))
        example.when_called("pool.set_backup_schedule", POOL, RETENTION | edit).then_apply()
        pruner.prune(records, DB)
    assert len(store.backups(DB)) == remaining


@pytest.mark.parametrize(
    ("job", "is_pruned"),
    [
        ({"action": "restore"}, False),
        ({"action": "stage"}, False),
        ({"action": "scrub", "vms": f"{DB},{WEB}"}, False),
        ({"action": "scrub", "vms": f"{WEB},{DB}"}, True),
        ({"action": "restore", "schedule": "other"}, True),
        ({"action": "run"}, True),
    ],
)
def test_an_assistant_prunes_no_vm_on_s3_that_the_leaders_machine_reads(
    records: PoolRecords, monkeypatch: pytest.MonkeyPatch, job: dict[str, Any], *, is_pruned: bool
) -> None:
    fields: dict[str, Any] = {"vms": DB, "task": queued_task(records)} | job
    queue = [BackupTargetJob(id="", name="", lane="", **fields)]
    store, pruned = S3Store(records.target.name, Path(records.target.name)), list[str]()
    monkeypatch.setattr(scheduled_prune, "list_jobs", lambda _client: queue)
    monkeypatch.setattr(store, "listing", lambda _vm: Listing())
    monkeypatch.setattr(store, "remove", lambda *_, vm: pruned.append(vm))
    pruner = VmPruner(store, store.name, None, {DB: set()}, is_assistant=True)
    pruner.prune(replace(records, target=store), DB)
    assert pruned == [DB] * is_pruned


def test_an_assistant_prunes_no_vm_whose_scrub_follows_a_failed_one(
    records: PoolRecords, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, later = records.client, derive("later", "VM")
    task, vms = queued_task(records), f"{WEB},{DB},{later}"
    job = BackupTargetJob(id="", name="", lane="", action="scrub", vms=vms, task=task)
    store, pruned = S3Store(records.target.name, Path(records.target.name)), list[str]()
    pruner = VmPruner(store, store.name, None, {DB: set(), later: set()}, is_assistant=True)

    def scrub_each(*_: object) -> Iterator[ScrubOutcome]:
        yield ScrubOutcome(WEB, error="the server is busy")
        for vm in (DB, later):
            pruner.prune(replace(records, target=store), vm)

    monkeypatch.setattr("vmpool.backup.jobs.backup.scrub_each", scrub_each)
    monkeypatch.setattr(scheduled_prune, "list_jobs", lambda _client: [job])
    monkeypatch.setattr(store, "listing", lambda _vm: Listing())
    monkeypatch.setattr(store, "remove", lambda *_, vm: pruned.append(vm))
    with pytest.raises(BackupError, match="the server is busy"):
        BackupWorker(cast("Any", None), client, store).execute(job)
    assert pruned == [later]


@pytest.mark.parametrize("is_assistant", [False, True])
def test_a_failed_listing_for_a_prune_is_reported_and_the_vm_is_still_backed_up(
    store: Store, records: PoolRecords, monkeypatch: pytest.MonkeyPatch, *, is_assistant: bool
) -> None:
    def listing(_vm: str) -> Listing:
        raise BackupError("the server is busy")

    client, backed_up = records.client, list[str]()
    monkeypatch.setattr(store, "listing", listing)
    monkeypatch.setattr(
        "vmpool.backup.jobs.run.back_up_each", lambda *args, **_: backed_up.extend(args[2])
    )
    link: Any = SimpleNamespace(has_vm=lambda *_: True)
    job = BackupTargetJob(id="", name="", lane="", action="run")
    attempts = AlertingBatch(client, BackgroundProgress(), catalog.VM_BACKUP_FAILED)
    pruner = VmPruner(store, store.name, None, {DB: set()})
    run = BackupRun(cast("Any", None), records, job, attempts, link, pruner, is_assistant)
    with pytest.raises(Postponed) if is_assistant else nullcontext():
        assert run.back_up_vm(client, ("db", cast("Any", {"uuid": DB})), lambda *_: None)
    alerts = [x["body"] for x in client.call("message.get_all_records").values()]
    reported = [x for x in alerts if "the server is busy" in x]
    assert (len(reported), backed_up) == ((0, []) if is_assistant else (1, ["db"]))
