"""Prune, scrub, pin and delete with --from: damage affects only its own VM, and no intact restore
point is lost.
"""

import errno
import json
import os
import shutil
from collections.abc import Callable
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from shared.settings.definitions import SCRUB_RATE
from tests.integration.backup.s3_backups import store_of
from tests.support.backup_store import BackedUpVm, flip_guest_byte
from tests.support.pool import until
from tests.support.s3 import create_repository
from vmpool.backup.jobs.backup import BackupWorker
from vmpool.backup.jobs.pool_records import report_problems, report_prune
from vmpool.backup.jobs.scrub import scrub_each
from vmpool.backup.store.damage import DamagedBackup
from vmpool.backup.store.description import DESCRIPTION
from vmpool.backup.store.directory import IncompletePrune, Store
from vmpool.backup.store.listing import Problem
from vmpool.backup.targets.bucket import Bucket
from vmpool.backup.transfer.rate_limit import RateLimit
from vmpool.cli.backup.command import app
from vmpool.client.errors import ClientError, OperationError

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")
WEB: Final = "1e6f3a52-6c1f-4a53-8f0e-6f5a5d1d9f10"


@pytest.fixture
def vms(tmp_path: Path) -> tuple[BackedUpVm, BackedUpVm]:
    """Two VMs with two backups each."""
    store = Store(tmp_path / "backups")
    store.initialize()
    both = BackedUpVm(store), BackedUpVm(store, WEB, "web")
    for vm in both:
        for number in (1, 2):
            vm.back_up({number: number})
    return both


def run(vm: BackedUpVm, *words: str, fails: bool = False) -> Any:
    result = CliRunner().invoke(app, [*words, "--from", vm.store.name])
    assert isinstance(result.exception, ClientError) if fails else not result.exception, (
        result.output
    )
    return result


def days(vm: BackedUpVm) -> list[int]:
    return [int(item.made[8:10]) for item in vm.store.listing(vm.uuid).items]


def test_a_lost_description_is_reported_and_kept_until_it_is_deleted(
    vms: tuple[BackedUpVm, BackedUpVm],
) -> None:
    db, web = vms
    (db.store.path(db.history[0][0]) / DESCRIPTION).unlink()
    rows = json.loads(run(db, "list", "--json", fails=True).stdout)
    assert [(row["name"], bool(row["damage"])) for row in rows] == [
        *(("db1", True), ("db1", False), ("web", False), ("web", False))
    ]
    assert DESCRIPTION in run(db, "prune", "--keep-daily", "1", fails=True).stderr.replace("\n", "")
    assert (days(db), days(web)) == ([1, 2], [2])

    run(db, "destroy", "db1", "--damaged", fails=True)
    assert days(db) == [1, 2], "it was not confirmed"
    run(db, "destroy", "db1", "--damaged", "--yes")
    last, _ = db.history[-1]
    assert (days(db), db.restored_blocks(last)) == ([2], db.expected_blocks(last))
    run(db, "list")


def test_a_scrub_names_damage_and_retention_then_keeps_the_last_intact_backup(
    vms: tuple[BackedUpVm, BackedUpVm],
) -> None:
    db, web = vms
    last, _ = db.history[-1]
    flip_guest_byte(db.image(last), 2 << 16)
    scrubbed = run(db, "scrub", fails=True)
    assert last.made in scrubbed.stderr
    assert "web: no damage found" in scrubbed.stdout
    run(web, "pin", "web", "--restore-point", "2020-01-01")
    run(db, "prune", "--keep-daily", "1")
    assert (days(db), days(web)) == ([1, 2], [1, 2])
    listed = run(db, "list").stdout
    assert ("damaged" in listed, "pinned" in listed) == (True, True)

    db.back_up({})
    run(web, "unpin", "web", "--restore-point", "2020-01-01")
    run(db, "prune", "--keep-daily", "1")
    assert (days(db), days(web)) == ([3], [2])


def test_a_scrub_postpones_only_the_prune_of_its_own_vm(vms: tuple[BackedUpVm, BackedUpVm]) -> None:
    db, web = vms
    with db.store.scrub_lock(db.uuid):
        with db.store.backup_lock():
            pass
        with pytest.raises(IncompletePrune) as raised:
            db.store.remove([vm.history[0][0] for vm in vms])
    assert [(x.vm, x.is_postponed) for x in raised.value.problems] == [(db.uuid, True)]
    assert (days(db), days(web)) == ([1, 2], [2])


def test_a_prune_obeys_the_retention_hold_of_a_reachable_pool(
    vms: tuple[BackedUpVm, BackedUpVm], monkeypatch: pytest.MonkeyPatch
) -> None:
    db, _ = vms
    answers = {"pool.get_all": ["pool"], "pool.get_retention_hold": "The clock has jumped."}
    answers |= {"pool.get_uuid": "", "pool.get_backup_owner": ""}
    client = Mock(call=lambda method, *_: answers.get(method, {}))
    monkeypatch.setenv("VMPOOL_SERVER", "unix:/pool")
    monkeypatch.setattr(
        "vmpool.cli.backup.store_access.open_client", lambda *_, **__: nullcontext(client)
    )
    assert "has jumped" in str(run(db, "prune", "--keep-daily", "1", fails=True).exception)
    assert days(db) == [1, 2]


def test_an_incomplete_prune_raises_one_alert_a_day() -> None:
    alerts: list[dict[str, str]] = []
    for text in ("1 backup is kept", "2 backups are kept"):
        report_prune(fake_pool(alerts), [Problem(text=text, vm=WEB)], "")
    (alert,) = alerts
    alert["timestamp"] = (datetime.now(UTC) - timedelta(days=1)).isoformat()
    report_prune(fake_pool(alerts), [Problem(text="1 backup is kept", vm=WEB)], "")
    assert len(alerts) == 2


def test_a_repeated_alert_is_not_recognized_by_the_beginning_of_its_text() -> None:
    alerts: list[dict[str, str]] = []
    for text in ("cannot read db.tmp", "cannot read db", "cannot read db"):
        report_problems(fake_pool(alerts), [Problem(text=text, vm=WEB)])
    assert len(alerts) == 2
    report_prune(fake_pool(alerts), [Problem(text="1 backup is kept", vm=WEB)], "")
    alerts[-1]["body"] = "another wording"
    report_prune(fake_pool(alerts), [Problem(text="1 backup is kept", vm=WEB)], "")
    assert len(alerts) == 3


def fake_pool(alerts: list[dict[str, str]]) -> Mock:
    """Return a client of a pool without records, which collects alerts."""

    def call(method: str, *parameters: Any) -> Any:
        if method == "message.create":
            now = datetime.now(UTC).isoformat()
            fields = {"name": parameters[0], "body": parameters[4], "about": parameters[5]}
            alerts.append(fields | {"timestamp": now, "status": "active"})
        if method == "message.get_all_records_where":
            return dict(enumerate(alerts))
        pool = {"get_all": ["pool"], "get_all_records": {"pool": {}}}
        pool |= {"get_uuid": "", "get_backup_owner": ""}
        return pool.get(method.removeprefix("pool."), {})

    return Mock(call=call)


@pytest.mark.parametrize("is_scrub", [False, True])
def test_a_prune_that_stays_blocked_raises_one_alert_a_day(
    vms: tuple[BackedUpVm, BackedUpVm], monkeypatch: pytest.MonkeyPatch, is_scrub: bool
) -> None:
    db, _ = vms
    alerts: list[dict[str, str]] = []
    worker = BackupWorker(Mock(), fake_pool(alerts), db.store)
    schedule = {"keep_hourly": "0", "keep_daily": "1", "keep_weekly": "0", "keep_monthly": "0"}
    with db.store.scrub_lock(db.uuid) if is_scrub else db.store.read_lock():
        for day, count in ((3, 0), (5, 1), (5, 1)):
            clock = Mock(now=Mock(return_value=datetime(2020, 1, day, 2, tzinfo=UTC)))
            monkeypatch.setattr("vmpool.backup.jobs.scheduled_prune.datetime", clock)
            worker._prune(schedule)
            assert ["is busy" in alert["body"] for alert in alerts] == [True] * count


@pytest.mark.parametrize("has_inodes", [True, False])
def test_a_scrub_on_full_storage_reports_the_damage(
    vms: tuple[BackedUpVm, BackedUpVm], monkeypatch: pytest.MonkeyPatch, has_inodes: bool
) -> None:
    db, web = vms
    last, _ = db.history[-1]
    flip_guest_byte(db.image(last), 2 << 16)
    full, os_open = OSError(errno.ENOSPC, "No space left on device"), os.open

    def open_existing(path: Any, flags: int, *mode: int, **how: Any) -> int:
        if flags & os.O_CREAT and Path(path).parent == db.store.directory and not has_inodes:
            raise full
        return os_open(path, flags, *mode, **how)

    monkeypatch.setattr(os, "open", open_existing)
    monkeypatch.setattr("vmpool.backup.store.damage.write_atomically", Mock(side_effect=full))
    monkeypatch.setattr(RateLimit, "wait", Mock())
    alerts: list[dict[str, str]] = []
    worker = BackupWorker(Mock(), fake_pool(alerts), db.store)
    with pytest.raises(
        OperationError, match=f"{last.made} is damaged.*cannot be recorded"
    ) as raised:
        worker.execute(Mock(action="scrub", vms=f"{db.uuid},{web.uuid}"))
    assert web.uuid not in str(raised.value)
    assert [last.made in x["body"] for x in alerts if x["name"] == "VM_BACKUP_DAMAGED"] == [True]


class FakeRestic:
    """A repository in a directory. A check finds `missing` backups, and only a read finds `corrupt` ones."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.snapshots = directory, dict[str, list[str]]()
        self.missing, self.corrupt, self.fetched = set[str](), set[str](), list[str]()
        self.commands = list[str]()
        self.while_reading: Callable[[], object] = list

    def run(self, name: str, command: str, *options: str, **how: Any) -> tuple[str, str]:
        self.commands.append(command)
        if command == "list":
            return "", ""
        if command == "cat":
            return json.dumps({"id": "0" * 64}), ""
        if command == "restore" or "--read-data" in options:
            action, self.while_reading = self.while_reading, list
            action()
        if command == "backup":
            key = os.urandom(4).hex()
            shutil.copytree(how["directory"], self.directory / key)
            self.snapshots[key] = [word for word in options if "=" in word]
        elif command == "forget":
            self.snapshots = {x: tags for x, tags in self.snapshots.items() if x not in options}
        elif command == "check" and (self.missing or (self.corrupt and "--read-data" in options)):
            raise OperationError("the repository contains errors")
        elif command == "restore":
            self.fetched.append(options[0])
            if options[0] in self.missing | self.corrupt:
                raise OperationError(f"{name}: bad pack")
            shutil.copytree(self.directory / options[0], options[-1], dirs_exist_ok=True)
        return json.dumps([{"id": x, "tags": tags} for x, tags in self.snapshots.items()]), ""


class FakeSchedule:
    """A schedule on S3 that retains one backup of each VM."""

    def __init__(self, directory: Path) -> None:
        self.restic, self.bucket = FakeRestic(directory), Bucket("repository", directory / "here")
        self.db, self.alerts = BackedUpVm(Store(directory)), list[dict[str, str]]()

    def send(self, vm: BackedUpVm | None = None) -> str:
        """Add a backup, and return the ID of its restic snapshot."""
        vm = vm or self.db
        with self.bucket.staging_store() as vm.store:
            self.bucket.upload(vm.store, vm.back_up({1: 1}), {})
        return [*self.restic.snapshots][-1]

    def prune(self) -> list[int]:
        """Prune as another process would, and return the days of the remaining backups."""
        schedule = {"keep_hourly": "0", "keep_daily": "1", "keep_weekly": "0", "keep_monthly": "0"}
        bucket = Bucket(self.bucket.name, self.bucket.directory)
        BackupWorker(Mock(), fake_pool(self.alerts), store_of(bucket))._prune(schedule)
        return [int(item.made[8:10]) for item in self.bucket.listing().items]

    def scrub(self) -> None:
        results = scrub_each(store_of(self.bucket), [self.db.uuid, WEB], RateLimit(SCRUB_RATE))
        assert not any(x.error or x.damage for x in [*results])


@pytest.fixture
def s3(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeSchedule:
    schedule = FakeSchedule(tmp_path)
    monkeypatch.setattr("vmpool.backup.targets.restic._run", schedule.restic.run)
    return schedule


@pytest.mark.parametrize("is_scrub", [False, True])
def test_a_prune_on_s3_spares_a_backup_that_is_being_read(s3: FakeSchedule, is_scrub: bool) -> None:
    s3.send()
    s3.send()
    first, _ = s3.bucket.backups()
    s3.restic.while_reading = s3.prune
    if is_scrub:
        s3.bucket.scrub(first.vm, is_suspect=True)
    else:
        s3.bucket.with_local_backup(first, lambda *_: None)
    assert {"forget", "prune"}.isdisjoint(s3.restic.commands)
    assert s3.prune() == [2]


def test_backups_and_retention_continue_during_a_scrub_on_s3_but_no_data_is_moved(
    s3: FakeSchedule, monkeypatch: pytest.MonkeyPatch
) -> None:
    def night() -> None:
        with store_of(s3.bucket).backup_lock():
            s3.send()
        until(lambda: s3.prune() == [3], what="the expired backups are deleted")

    s3.send()
    s3.send()
    s3.restic.while_reading = s3.prune
    s3.bucket.check(0)
    assert "forget" not in s3.restic.commands, "restic first reads the snapshots that it has listed"

    monkeypatch.setattr("vmpool.backup.targets.bucket.CHECK_START_S", 0)
    s3.restic.snapshots = dict([*s3.restic.snapshots.items()][:2])  # Neither is verified.
    s3.restic.while_reading = night
    s3.scrub()
    assert "prune" not in s3.restic.commands
    s3.send()
    s3.scrub()
    assert (s3.prune(), s3.restic.commands.count("prune")) == ([4], 1)


@pytest.mark.parametrize("does_check_fail", [False, True])
def test_a_prune_on_s3_reads_a_limited_amount_and_leaves_the_other_vms_to_the_scrub(
    s3: FakeSchedule, monkeypatch: pytest.MonkeyPatch, does_check_fail: bool
) -> None:
    web = BackedUpVm(s3.db.store, WEB, "web")
    for vm in (s3.db, web) * 2:
        s3.send(vm)
    size = max(map(s3.bucket.bytes_used, s3.bucket.backups()))
    monkeypatch.setattr("vmpool.backup.targets.bucket.READ_BACK_BYTES_MAX", size, raising=False)
    if does_check_fail:
        s3.scrub()
        s3.restic.missing = {"another pack"}
    assert (s3.prune(), len(s3.restic.fetched)) == ([1, 2, 2], 1)
    assert bool(s3.alerts) == does_check_fail

    monkeypatch.setattr("vmpool.backup.targets.bucket.READ_BACK_BYTES_MAX", 0)
    s3.restic.missing = set()
    s3.scrub()
    assert (s3.prune(), len(s3.restic.fetched)) == ([2, 2], 1)


def test_retention_on_s3_keeps_a_verified_backup_without_reading_one_every_night(
    s3: FakeSchedule,
) -> None:
    restic, bucket, db, alerts = s3.restic, s3.bucket, s3.db, s3.alerts
    send, prune = s3.send, s3.prune
    send()
    restic.corrupt = {send()}
    assert prune() == [1, 2], "the only remaining backup is damaged"
    assert "no backup of db1" in alerts[0]["body"]
    send()
    assert prune() == [3]

    restic.corrupt, restic.fetched = set(), []
    for day in (4, 5):
        send()
        assert prune() == [3, day], "the third backup is the newest verified one"
    bucket.check(0)
    send()
    assert bucket.scrub(db.uuid, is_suspect=False) == []
    assert (prune(), restic.fetched) == ([5, 6], []), "the check has not read the sixth backup"

    send()
    restic.missing = set(restic.snapshots)
    assert prune() == [5, 6, 7]


def test_a_killed_restic_does_not_mark_a_backup_as_damaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tags = [f"vm={WEB}", "made=2020-01-01T02-00-00Z", "name=web", "size=1"]
    snapshots = json.dumps([{"id": "1", "tags": tags}])
    (tmp_path / "restic").write_text(
        f"#!/bin/sh\n[ $1 = restore ] && kill -KILL $$\necho '{snapshots}'\n"
    )
    (tmp_path / "restic").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("RESTIC_PASSWORD", "secret")
    bucket = Bucket("repository", tmp_path / "here")
    with pytest.raises(ClientError, match="signal"):
        bucket.with_local_backup(bucket.backups()[0], lambda *_: None)
    assert bucket.damage(WEB) == []


@pytest.mark.nightly
@pytest.mark.skipif(shutil.which("restic") is None, reason="there is no restic")
def test_a_restic_repository_is_pinned_scrubbed_and_listed_despite_damage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RESTIC_PASSWORD", "secret")
    monkeypatch.setenv("RESTIC_CACHE_DIR", str(tmp_path / "cache"))
    repository = tmp_path / "repository"
    bucket = Bucket(str(repository), tmp_path / "here")
    create_repository(repository)

    def send(vm: BackedUpVm, value: int) -> set[Path]:
        """Add a backup, and return the repository's new files."""
        before = {*repository.rglob("*")}
        with bucket.staging_store() as vm.store:
            bucket.upload(vm.store, vm.back_up({1: value}), {})
        return {path for path in repository.rglob("*") if path.is_file()} - before

    db, web = BackedUpVm(Store(tmp_path)), BackedUpVm(Store(tmp_path), WEB, "web")
    of_web, of_db = send(web, 1), send(db, 2)
    (item,) = bucket.listing(WEB).items
    bucket.pin(item, is_pinned=True)
    with pytest.raises(IncompletePrune, match="pinned"):
        bucket.remove([item])

    # Only the pack with the tree is in restic's cache.
    cached = {path.name for path in (tmp_path / "cache").rglob("*")}
    (pack,) = (x for x in of_db if x.parent.parent.name == "data" and x.name not in cached)
    pack.chmod(0o600)
    pack.write_bytes(os.urandom(pack.stat().st_size))
    whole, *results = scrub_each(store_of(bucket), [db.uuid, WEB], RateLimit(SCRUB_RATE))
    assert "check" in whole.error
    assert [(x.error, len(x.damage)) for x in results] == [("", 1), ("", 0)]
    send(db, 2)
    with pytest.raises(DamagedBackup, match="rebuild-index"):
        bucket.verify_new_backup(db.history[-1][0])

    (snapshot,) = (path for path in of_web if path.parent.name == "snapshots")
    shutil.rmtree(tmp_path / "cache")
    snapshot.chmod(0o600)
    snapshot.write_bytes(b"junk")
    listing = bucket.listing()
    assert [item.vm for item in listing.items] == [db.uuid] * 2
    assert [snapshot.name[:8] in problem.text for problem in listing.problems] == [True]
    assert len(bucket.damage(db.uuid)) == 2
