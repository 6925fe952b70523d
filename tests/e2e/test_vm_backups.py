"""`vmpool backup` with a complete pool: restores are exact, and failures leave nothing."""

import json
import shutil
import socket
import subprocess
import tarfile
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from host_agent.shell.simulated.actions import HAS_AGENT
from shared.alerts import catalog
from shared.backup.managed_state import OwningJob
from shared.backup.restore_points import restore_points_of
from shared.xenapi.enums import JobPurpose
from shared.xenapi.jobs import BackupTargetJob, decode_job
from shared.xenapi.paths import BACKUP_FILES_PATH
from shared.xenapi.refs import derive
from shared.xenapi.vm_keys import BACKUP_SECRETS
from tests.e2e.conftest import MakeVm
from tests.e2e.maintenance import target_of
from tests.e2e.sdk.transfers import CONTENT, MIB, SIZE, ask_at, attach, get, new_disk, put
from tests.support.backup_store import BackedUpVm, flip_guest_byte
from tests.support.cli import argv, json_output, vmpool
from tests.support.disks import assert_same_disks
from tests.support.linux.small_guest import make_disk, prepare_helper_vm
from tests.support.pool import RunningPool, running_pool, until
from tests.support.vms import vm_record
from vmpool.backup.jobs.backup import BackupWorker
from vmpool.backup.jobs.operations import back_up, back_up_each
from vmpool.backup.jobs.pool_records import PoolRecords
from vmpool.backup.restore.verify import remove_job_objects
from vmpool.backup.restore.vm import restore
from vmpool.backup.store import directory as store_module
from vmpool.backup.store.description import Backup
from vmpool.backup.store.directory import Store
from vmpool.backup.store.ownership import Owner
from vmpool.backup.store.qcow2_tables import open_tables
from vmpool.backup.transfer import run
from vmpool.cli.backup import schedule as schedule_command
from vmpool.cli.backup.pool_backups import select_in_pool
from vmpool.client import disks as client_disks
from vmpool.client.alerts import AlertingBatch
from vmpool.client.errors import ApiError, Interrupted, OperationError, Unreachable
from vmpool.client.lookup import find
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import NULL, PoolClient, open_client
from vmpool.client.progress import BackgroundProgress
from vmpool.client.tasks import TaskResult, run_task
from vmpool.client.transfers import EXPORT_PATH, receive

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")
KEY = "dGhlIGtleQ=="
LATER = CONTENT[: MIB // 2] + b"later" + CONTENT[MIB // 2 + 5 :]


@pytest.fixture
def vm(xenapi: Any, make_vm: Callable[..., str]) -> str:
    """A VM with a disk, an interface, and a TPM that holds something."""
    made = make_vm("kept", name_description="is backed up", tags=["nightly"])
    attach(xenapi, made, new_disk(xenapi))
    network = xenapi.network.get_all()[0]
    vif = {"device": "0", "network": network, "VM": made, "MAC": "02:00:00:00:00:42", "MTU": "0"}
    more = {"other_config": {}, "qos_algorithm_type": "", "qos_algorithm_params": {}}
    xenapi.VIF.create({**vif, **more})
    xenapi.VTPM.set_contents(xenapi.VTPM.create(made, False), KEY)
    return made


def held(xenapi: Any, vm: str) -> str:
    (vtpm,) = xenapi.VM.get_VTPMs(vm)
    return str(xenapi.VTPM.get_contents(vtpm))


@pytest.fixture
def client(pool: RunningPool) -> Iterator[PoolClient]:
    with open_client(target_of(pool)) as made:
        yield made


def disk_of(xenapi: Any, vm: str) -> str:
    (vbd,) = xenapi.VM.get_VBDs(vm)
    return str(xenapi.VBD.get_VDI(vbd))


def messages(xenapi: Any, name: str) -> list[str]:
    return [x["body"] for x in xenapi.message.get_all_records().values() if x["name"] == name]


def test_each_backup_restores_its_point_in_time_with_or_without_vmpool(
    pool: RunningPool, xenapi: Any, vm: str, tmp_path: Path
) -> None:
    xenapi.VM.add_to_platform(vm, HAS_AGENT, "false")  # An agent could pass every boot test.
    store, made = tmp_path / "backups", list[Any]()
    where = ("--to", str(store))
    for content, new in ((CONTENT, ["--new"]), (LATER, [])):
        assert put(pool, content, vdi=disk_of(xenapi, vm)) == (200, b"")
        (backup,) = json_output(pool, "backup", "run", "--tag", "nightly", *where, *new)["backups"]
        made.append(backup)
        (image,) = Path(backup["location"]).glob("*.qcow2")
        raw = tmp_path / "raw"
        subprocess.run(["qemu-img", "convert", "-O", "raw", image, raw], check=True)
        assert raw.read_bytes() == content.ljust(SIZE, b"\0")
    assert len(xenapi.VM.get_snapshots(vm)) == 1, "the next backup is compared with it"
    assert made[1]["location"] in messages(xenapi, "VM_BACKED_UP")[-1]

    first = ("--restore-point", made[0]["restore_point"], "--name", "as before")
    copy = json_output(pool, "backup", "restore", "kept", "--from", str(store), *first)["ref"]
    assert get(pool, vdi=disk_of(xenapi, copy)) == (200, CONTENT.ljust(SIZE, b"\0"))
    record = xenapi.VM.get_record(copy)
    assert (record["name_label"], record["name_description"]) == ("as before", "is backed up")
    (vif,) = record["VIFs"]
    assert xenapi.VIF.get_MAC(vif) != "02:00:00:00:00:42", "the old VM is still there"
    assert held(xenapi, copy) == KEY, "the guest's disks may be encrypted with it"

    never = ("--expect", "never said", "--timeout", "1", "--from", str(store))
    vmpool(pool, "backup", "verify", "kept", *never, code=1)
    last = json_output(pool, "backup", "list", "--from", str(store))[-1]
    assert (last["booted"], bool(last["failed"])) == ("", True)
    proven = ("--expect", "simulated guest", "--from", str(store))
    assert json_output(pool, "backup", "verify", "kept", *proven)["failed"] == []
    assert made[1]["restore_point"] in messages(xenapi, "VM_BACKUP_BOOT_TEST_PASSED")[-1]
    vmpool(pool, "backup", "prune", "--keep-daily", "1", "--from", str(store))
    (left,) = json_output(pool, "backup", "list", "--from", str(store))
    assert left["restore_point"] == made[1]["restore_point"]
    assert (bool(left["booted"]), left["failed"]) == (True, "")
    assert "backup check" not in json.dumps([*xenapi.VM.get_all_records().values()], default=str)

    vmpool(pool, "vm", "destroy", copy, "--yes")

    xenapi.VM.destroy(vm)
    made_again = [
        json_output(pool, "backup", "restore", "kept", "--from", str(store))["ref"]
        for _ in range(2)
    ]
    first_mac, other_mac = (xenapi.VIF.get_MAC(xenapi.VM.get_VIFs(ref)[0]) for ref in made_again)
    assert first_mac == "02:00:00:00:00:42" != other_mac, "only one replaces the old VM"
    for ref in made_again:
        vmpool(pool, "vm", "destroy", ref, "--yes")


def test_a_restored_vm_stays_disconnected_until_its_nics_are_connected(
    pool: RunningPool, xenapi: Any, vm: str, tmp_path: Path
) -> None:
    xenapi.pool.set_backup_schedule(xenapi.pool.get_all()[0], {"target": str(tmp_path)})
    xenapi.VDI.set_name_label(disk_of(xenapi, vm), "kept disk")
    xenapi.VM_backup.run([vm])
    for source in (("--from", str(tmp_path)), ()):
        copy = json_output(pool, "backup", "restore", "kept", "--disconnected", *source)["ref"]
        (vif,) = xenapi.VM.get_VIFs(copy)
        assert xenapi.VDI.get_name_label(disk_of(xenapi, copy)) == "kept restored disk"
        xenapi.VM.start(copy, False, False)
        assert xenapi.VIF.get_disconnected(vif)
        vmpool(pool, "vm", "connect-nic", copy)
        assert not xenapi.VIF.get_disconnected(vif)
        xenapi.VM.hard_shutdown(copy)
        vmpool(pool, "vm", "destroy", copy, "--disks", "--yes")


def test_a_damaged_backup_is_restored_only_by_force_and_the_next_backup_is_full(
    pool: RunningPool, xenapi: Any, vm: str, tmp_path: Path
) -> None:
    (own,), store, disk = xenapi.pool.get_all(), Store(tmp_path), disk_of(xenapi, vm)
    assert put(pool, CONTENT, vdi=disk) == (200, b"")
    xenapi.pool.set_backup_schedule(own, {"target": str(tmp_path)})
    xenapi.VM_backup.run([vm])
    vmpool(pool, "backup", "run", "--vm", "kept", "--to", str(tmp_path))
    first, second = store.backups()
    flip_guest_byte(store.image(first, first.disks[0]), 5)
    vms, disks = xenapi.VM.get_all(), xenapi.VDI.get_all_records()
    named = f"backup {first.made} is damaged"

    def restore(*options: str) -> str:
        done = vmpool(pool, "backup", "restore", "kept", *options, code=1)
        return " ".join(done.stderr.split())

    refusal = restore("--from", str(tmp_path))
    assert named in refusal
    assert f"affected restore points: {first.made}, {second.made}" in refusal
    assert xenapi.VM.get_all() == vms
    assert_same_disks(xenapi, disks)
    for name, source in (("direct", ("--from", str(tmp_path))), ("by pool", ())):
        assert ": 0-65535." in restore("--force", "--name", name, *source)
        (copy,) = xenapi.VM.get_by_name_label(name)
        _, content = get(pool, vdi=disk_of(xenapi, copy))
        assert content[6:] == CONTENT.ljust(SIZE, b"\0")[6:]
        assert xenapi.VM.get_job(copy) == {}
        vmpool(pool, "vm", "destroy", copy, "--yes")

    made = json_output(pool, "backup", "run", "--vm", "kept", "--to", str(tmp_path))["backups"][0]
    alerts = messages(xenapi, "VM_BACKUP_DAMAGED")
    assert any(named in text and "A full backup" in text for text in alerts)
    copy = json_output(pool, "backup", "restore", "kept", "--from", str(tmp_path))["ref"]
    assert get(pool, vdi=disk_of(xenapi, copy)) == (200, CONTENT.ljust(SIZE, b"\0"))
    assert all(made["restore_point"] not in damage.affected for damage in store.damage(first.vm))
    vmpool(pool, "vm", "destroy", copy, "--yes")
    xenapi.pool.set_backup_schedule(own, {})


def test_a_disk_of_a_backup_can_be_read_for_a_while_and_not_written(
    pool: RunningPool, xenapi: Any, vm: str, tmp_path: Path
) -> None:
    store, raw = tmp_path / "backups", tmp_path / "raw"
    assert put(pool, CONTENT, vdi=disk_of(xenapi, vm)) == (200, b"")
    vmpool(pool, "backup", "run", "--vm", "kept", "--to", str(store), "--new")
    serve = ("backup", "serve", "kept", "--from", str(store), "--for")
    assert "nbd+unix:" in vmpool(pool, *serve, "0s").stdout

    with subprocess.Popen(argv(*serve, "1h"), stdout=subprocess.PIPE, text=True) as serving:
        try:
            assert serving.stdout is not None
            address = serving.stdout.readline().strip()
            subprocess.run(["qemu-img", "convert", "-f", "raw", address, raw], check=True)
            writing = ["qemu-io", "-f", "raw", "-c", "write 0 512", address]
            assert subprocess.run(writing, check=False, capture_output=True).returncode != 0
        finally:
            serving.terminate()
    assert raw.read_bytes() == CONTENT.ljust(SIZE, b"\0")
    assert not Path(address.partition("=")[2]).exists()


@pytest.mark.usefixtures("vm")
def test_no_backup_starts_where_nothing_is_mounted_unless_that_is_allowed(
    pool: RunningPool, tmp_path: Path
) -> None:
    refused = vmpool(pool, "backup", "run", "--to", str(tmp_path), code=1)
    assert "Check that it is mounted" in refused.stderr
    assert [*tmp_path.iterdir()] == []


def test_a_deleted_vm_raises_an_alert_and_does_not_block_other_backups(
    pool: RunningPool, xenapi: Any, vm: str, tmp_path: Path
) -> None:
    names = ("--vm", "destroyed", "--vm", "kept")
    done = vmpool(pool, "backup", "run", *names, "--new", "--to", str(tmp_path / "backups"), code=1)
    assert "not backed up: destroyed" in done.stderr
    assert [backup.name for backup in Store(tmp_path / "backups").backups()] == ["kept"]
    assert "destroyed" in messages(xenapi, "VM_BACKUP_FAILED")[-1]
    only = ("--new", "--vm", "destroyed", "--to", str(tmp_path / "others"))
    vmpool(pool, "backup", "run", *only, code=1)
    assert Store(tmp_path / "others").backups() == [], "not all others instead"


def test_a_suspended_vm_is_restored_halted_with_a_notice(
    pool: RunningPool, xenapi: Any, vm: str, tmp_path: Path
) -> None:
    xenapi.VM.start(vm, False, False)
    xenapi.VM.suspend(vm)
    store = str(tmp_path / "backups")
    vmpool(pool, "backup", "run", "--vm", "kept", "--to", store, "--new")
    restored = vmpool(pool, "backup", "restore", "kept", "--from", store)
    assert "was suspended" in restored.stderr
    copy = xenapi.VM.get_by_uuid(restored.stdout.strip())
    xenapi.VM.start(copy, False, False)
    xenapi.VM.hard_shutdown(copy)
    vmpool(pool, "vm", "destroy", copy, "--yes")


def test_a_disk_is_found_by_its_name_after_a_backup(
    client: PoolClient, xenapi: Any, vm: str, tmp_path: Path
) -> None:
    disk, store = disk_of(xenapi, vm), Store(tmp_path / "backups")
    xenapi.VDI.set_name_label(disk, "named")
    store.initialize()
    back_up(client, BackgroundProgress(), vm, store)
    assert len(xenapi.VDI.get_by_name_label("named")) == 2, "the pool keeps a snapshot"
    assert find(client, "VDI", "named") == disk


def test_a_stopped_backup_leaves_nothing_and_damages_no_other_backup(
    client: PoolClient, xenapi: Any, vm: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, progress = Store(tmp_path / "backups"), BackgroundProgress()
    store.initialize()
    first = back_up(client, progress, vm, store)
    disks, kept = xenapi.VDI.get_all_records(), xenapi.VM.get_snapshots(vm)

    def stopped(*_: Any, **__: Any) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(store_module, "set_backing_image", stopped)
    with pytest.raises(Interrupted):
        back_up(client, progress, vm, store)

    assert store.backups() == [first]
    assert [path.name for path in (store.directory / first.vm).iterdir()] == [first.made]
    assert xenapi.VM.get_snapshots(vm) == kept
    assert xenapi.VDI.get_snapshots(disk_of(xenapi, vm)) == [disk_of(xenapi, *kept)]
    assert_same_disks(xenapi, disks)


def test_a_full_local_disk_is_not_reported_as_an_unresponsive_pool(
    client: PoolClient, pool: RunningPool, xenapi: Any, vm: str
) -> None:
    disk = disk_of(xenapi, vm)
    assert put(pool, CONTENT, vdi=disk) == (200, b"")
    with (
        Path("/dev/full").open("wb", buffering=0) as full,
        pytest.raises(OperationError, match="No space"),
    ):
        receive(client, EXPORT_PATH, full, lambda _moved, _size: None, vdi=disk)


def test_a_backup_continues_after_a_change_of_the_master(
    client: PoolClient, vm: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, progress = Store(tmp_path / "backups"), BackgroundProgress()
    store.initialize()
    broken: list[Any] = []

    def breaks_once(*arguments: Any, **query: Any) -> None:
        if not broken:
            broken.append(arguments)
            raise Unreachable("the master has ended")
        receive(*arguments, **query)

    monkeypatch.setattr(store_module, "receive", breaks_once)
    backup = back_up(client, progress, vm, store)
    assert (store.backups(), len(broken)) == ([backup], 1)


def test_a_change_of_the_master_after_a_backup_neither_repeats_it_nor_makes_it_a_failure(
    client: PoolClient, vm: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, progress = Store(tmp_path / "backups"), BackgroundProgress()
    store.initialize()
    told: list[Backup] = []

    def away(*_: Any, **_how: Any) -> None:
        raise Unreachable("the master has ended")

    def tell(backup: Backup) -> None:
        told.append(backup)
        if len(told) == 1:
            away()

    monkeypatch.setattr(run, "destroy_with_disks", away)
    attempts = AlertingBatch(client, progress, catalog.VM_BACKUP_FAILED)
    back_up_each(attempts, store, {vm: client.call("VM.get_record", vm)}, tell)

    assert (store.backups() * 2, attempts.failed) == (told, [])


def test_only_the_copy_for_a_boot_test_has_no_security_groups(
    client: PoolClient, xenapi: Any, vm: str, tmp_path: Path
) -> None:
    store, progress = Store(tmp_path / "backups"), BackgroundProgress()
    store.initialize()
    group, (vif,) = xenapi.security_group.create({"name_label": "kept"}), xenapi.VM.get_VIFs(vm)
    xenapi.VIF.set_security_groups(vif, ["kept"])
    backup, groups = back_up(client, progress, vm, store), list[list[str]]()
    for purpose in (JobPurpose.RESTORE, JobPurpose.BOOT_TEST):
        copy = restore(
            client,
            progress,
            store,
            backup,
            job=(job := OwningJob(purpose, derive("groups", "job"))),
        )
        groups += map(xenapi.VIF.get_security_groups, xenapi.VM.get_VIFs(copy))
        remove_job_objects(client, job)
    xenapi.VIF.set_security_groups(vif, [])
    xenapi.security_group.destroy(group)
    assert groups == [["kept"], []]


def test_a_backup_waits_while_another_schedule_takes_its_snapshot(
    client: PoolClient, vm: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, progress = Store(tmp_path / "backups"), BackgroundProgress()
    store.initialize()
    refused: list[str] = []

    def busy_once(*asked: Any, **how: Any) -> TaskResult:
        if not refused:
            refused.append(vm)
            raise ApiError(["OTHER_OPERATION_IN_PROGRESS", "VM", vm, "snapshot", NULL])
        return run_task(*asked, **how)

    monkeypatch.setattr("vmpool.client.api.run_task", busy_once)
    backup = back_up(client, progress, vm, store)
    assert (store.backups(), refused) == ([backup], [vm])


def test_a_snapshot_that_an_interrupted_backup_asked_for_may_still_appear(
    client: PoolClient, xenapi: Any, vm: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, progress = Store(tmp_path / "backups"), BackgroundProgress()
    store.initialize()

    def after_a_late_one(client: PoolClient, *asked: Any, **how: Any) -> TaskResult:
        xenapi.VM.create_working_snapshot(vm, "backup", store.identity)
        return run_task(client, *asked, **how)

    monkeypatch.setattr("vmpool.client.api.run_task", after_a_late_one)
    backup = back_up(client, progress, vm, store)

    (left,) = xenapi.VM.get_snapshots(vm)
    (disk,) = [vbd for vbd in xenapi.VM.get_VBDs(left) if xenapi.VBD.get_type(vbd) == "Disk"]
    assert xenapi.VDI.get_uuid(xenapi.VBD.get_VDI(disk)) == backup.disks[0].snapshot


def test_the_pool_backs_up_vms_itself_and_continues_when_its_master_has_died(
    pool: RunningPool, xenapi: Any, vm: str, tmp_path: Path
) -> None:
    assert put(pool, CONTENT, vdi=disk_of(xenapi, vm)) == (200, b"")
    names = ["kept", *(f"kept {number}" for number in range(2))]
    copies = [xenapi.VM.clone(vm, name) for name in names[1:]]
    schedule = {"target": str(tmp_path), "tags": "nightly", "time_zone": "Pacific/Honolulu"}
    (own,) = xenapi.pool.get_all()
    xenapi.pool.set_backup_schedule(own, schedule)
    why = "Backups: the share does not respond"
    xenapi.message.create("VM_BACKUP_FAILED", 3, "Pool", xenapi.pool.get_uuid(own), why)
    task = xenapi.Async.VM_backup.run([])
    until(xenapi.VM_backup.get_all, what="the first backup exists")

    pool.kill("master")

    with pool.session_after_restart() as after:
        until(lambda: after.task.get_status(task) != "pending", what="the backups end")
        assert (after.task.get_status(task), after.task.get_error_info(task)) == ("success", [])
        assert sorted(backup.name for backup in Store(tmp_path).backups()) == names, "each once"
        records = after.VM_backup.get_all_records().values()
        assert {x.utc_offset_s for each in records for x in restore_points_of(each)} == {
            -10 * 3_600
        }
        known = sorted(each["name_label"] for each in after.VM_backup.get_all_records().values())
        assert known == names
        again = "Backups: backups succeed again"
        until(
            lambda: any(text.startswith(again) for text in messages(after, "VM_BACKED_UP")),
            what="an alert reports that backups succeed again",
        )
        restored = after.VM_backup.restore(after.VM_backup.get_by_name_label("kept")[0])
        assert get(pool, vdi=disk_of(after, restored)) == (200, CONTENT.ljust(SIZE, b"\0"))
        after.pool.set_backup_schedule(after.pool.get_all()[0], {})
    for ref in (*copies, restored):
        vmpool(pool, "vm", "destroy", ref, "--yes")


def test_the_queue_lists_waiting_backups_and_they_can_be_cancelled(
    pool: RunningPool, xenapi: Any, vm: str, tmp_path: Path
) -> None:
    (own,), store = xenapi.pool.get_all(), Store(tmp_path)
    store.initialize()
    xenapi.pool.set_backup_schedule(own, {"target": str(tmp_path)})
    expected = [["Backups: run", "running"], ["Backups: run", "waiting"]]
    with store.backup_lock():
        first, second = (xenapi.Async.VM_backup.run([vm]) for _ in range(2))
        until(
            lambda: [[x["name"], x["status"]] for x in xenapi.task.get_jobs()] == expected,
            what="the job queue has the expected jobs",
        )
        assert "waiting" in vmpool(pool, "task", "queue").stdout
        xenapi.task.cancel(first)
        until(
            lambda: xenapi.task.get_status(first) == "cancelled", what="the first task is cancelled"
        )
    until(lambda: not xenapi.task.get_jobs(), what="the second job has finished")
    assert (xenapi.task.get_status(second), len(store.backups())) == ("success", 1)
    xenapi.pool.set_backup_schedule(own, {})


def test_the_pool_orders_backups_without_the_clock_and_isolates_an_unreadable_one(
    pool: RunningPool, client: PoolClient, xenapi: Any, vm: str, tmp_path: Path
) -> None:
    (own,), store, uuid = xenapi.pool.get_all(), Store(tmp_path), xenapi.VM.get_uuid(vm)
    store.initialize()
    earlier = messages(xenapi, "VM_BACKUP_ITEM_SKIPPED")  # The pool is shared with other tests.
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(Store, "next_backup_name", lambda *_: "2999-01-01T00-00-00Z")
        future = back_up(client, BackgroundProgress(), vm, store)
    other = xenapi.VM.clone(vm, "other")
    xenapi.pool.set_backup_schedule(own, {"target": str(tmp_path)})
    xenapi.VM_backup.run([vm])
    _, last = store.backups(uuid)
    ref, chosen = select_in_pool(client, "kept", "", "")
    assert chosen == last.made < future.made

    (store.path(last) / "backup.json").write_bytes(b"")
    assert last.made in vmpool(pool, "backup", "restore", "kept", code=1).stderr
    assert last.made in messages(xenapi, "VM_BACKUP_DAMAGED")[-1]
    xenapi.VM_backup.run([other])
    assert [backup.name for backup in store.backups(xenapi.VM.get_uuid(other))] == ["other"]
    scrubbed = " ".join(vmpool(pool, "backup", "scrub", code=1).stderr.split())
    assert last.made in scrubbed
    assert "refused by the pool" not in scrubbed
    for _ in range(2):
        BackupWorker(target_of(pool), client, store)._prune(
            xenapi.pool.get_backup_schedules(own)[""]
        )
    (reminder,) = (x for x in messages(xenapi, "VM_BACKUP_DAMAGED") if "retention keeps" in x)
    assert f"backup destroy {uuid} --damaged" in reminder
    assert all(
        "1970" not in str(x["scrubbed"]) for x in xenapi.VM_backup.get_all_records().values()
    )

    xenapi.VM_backup.pin(ref, future.made)
    xenapi.VM_backup.delete(ref, [last.made])
    (point,) = restore_points_of(xenapi.VM_backup.get_record(ref))
    assert (point.made, point.pinned, point.checksums) == (future.made, True, True)
    assert messages(xenapi, "VM_BACKUP_ITEM_SKIPPED") == earlier
    assert messages(xenapi, "VM_BACKUP_DAMAGE_CLEARED")[-1].startswith("kept: ")

    xenapi.VM.set_name_label(vm, "renamed")
    xenapi.pool.set_backup_schedule(own, {"target": str(tmp_path)}, "second")
    xenapi.VM_backup.run([vm], "second")
    assert xenapi.VM_backup.get_schedule(select_in_pool(client, "kept", "", "")[0]) == "second"
    xenapi.VM.set_name_label(vm, "kept")
    for name in ("", "second"):
        xenapi.pool.set_backup_schedule(own, {}, name)
    vmpool(pool, "vm", "destroy", other, "--yes")


@pytest.mark.parametrize("was_recorded", [True, False])
def test_an_unavailable_directory_stays_the_newest_backup_after_a_backward_clock_step(
    client: PoolClient, xenapi: Any, tmp_path: Path, *, was_recorded: bool
) -> None:
    (own,), store = xenapi.pool.get_all(), Store(tmp_path / "backups")
    store.initialize()
    backed_up = BackedUpVm(store, writer=Owner(xenapi.pool.get_uuid(own)))
    backed_up.back_up({1: 1})
    xenapi.pool.set_backup_schedule(own, {"target": store.name})
    until(lambda: not xenapi.task.get_jobs(), what="the scan has finished")
    backed_up.clock_error = timedelta(days=-9)
    last, records = backed_up.back_up({2: 2}), PoolRecords(client, store, "")
    if was_recorded:
        records.update()
    store.path(last).symlink_to(store.path(last).rename(tmp_path / "unavailable"))
    records.update()
    _, chosen = select_in_pool(client, backed_up.uuid, "", "")
    xenapi.pool.set_backup_schedule(own, {})
    assert chosen == last.made


def test_a_schedule_only_reads_the_backups_of_another_pool_until_it_takes_the_store_over(
    pool: RunningPool, client: PoolClient, xenapi: Any, vm: str, tmp_path: Path
) -> None:
    (own,), store = xenapi.pool.get_all(), Store(tmp_path)
    store.initialize()
    in_old_pool = BackedUpVm(store, xenapi.VM.get_uuid(vm), "kept", writer=Owner("old-pool", ""))
    old = [in_old_pool.back_up({number: 1}) for number in range(2)]
    time = f"{datetime.now(UTC) + timedelta(hours=12):%H:%M}"
    retention = ("--time", time, "--keep-daily", "1", "--keep-weekly", "0")
    created = vmpool(pool, "backup", "schedule", "--to", store.name, *retention)
    assert "another pool" in " ".join(created.stderr.split())
    xenapi.pool.set_backup_schedule(own, {"time": ""})
    xenapi.VM_backup.run([vm])
    worker = BackupWorker(target_of(pool), client, store)
    prune = partial(worker._prune, xenapi.pool.get_backup_schedule(own))

    prune()
    vmpool(pool, "backup", "prune", "--keep-daily", "1", "--from", store.name)
    refused = vmpool(
        pool, "backup", "destroy", "kept", "--restore-point", old[0].made, "-y", code=1
    )
    assert "take-over" in refused.stderr
    assert [x["foreign"] for x in json_output(pool, "backup", "list")] == [True, True, False]
    assert store.backups()[:2] == old
    (alert,) = (x for x in xenapi.message.get_all_records().items() if "take-over" in x[1]["body"])
    xenapi.message.destroy(alert[0])

    unconfirmed = vmpool(pool, "backup", "take-over", code=1)
    assert "delete up to 2 backups" in " ".join(unconfirmed.stderr.split())
    vmpool(pool, "backup", "take-over", "--yes")
    prune()
    assert [x.writer for x in store.backups()] == [Owner(xenapi.pool.get_uuid(own), "")]
    xenapi.pool.set_backup_schedule(own, {})


def test_a_vm_that_a_dead_machine_has_restored_is_not_restored_again(
    pool: RunningPool, client: PoolClient, xenapi: Any, vm: str, tmp_path: Path
) -> None:
    store, task = Store(tmp_path / "backups"), xenapi.task.create("restore", "")
    store.initialize()
    backup = back_up(client, BackgroundProgress(), vm, store)
    about = {"id": "", "name": "", "lane": "", "task": task, "vms": backup.vm, "new_name": "once"}
    work = decode_job({"kind": "backups", "action": "restore", **about})
    assert isinstance(work, BackupTargetJob)

    made = [BackupWorker(target_of(pool), client, store).execute(work) for _ in range(2)]

    (restored,) = xenapi.VM.get_by_name_label("once")
    assert made == [f"<value>{restored}</value>"] * 2
    assert xenapi.VM.get_job(restored) == {}
    client_disks.destroy_with_disks(client, [restored])


def test_a_partial_restore_of_a_dead_machine_is_removed(
    client: PoolClient, xenapi: Any, vm: str
) -> None:
    job, other_job = (OwningJob(JobPurpose.RESTORE, derive(x, "task")) for x in ("its", "another"))
    disk = client_disks.create_disk(client, "half restored", MIB, job=job)
    other = client_disks.create_disk(client, "another's", MIB, job=other_job)
    forged = {**xenapi.VM.get_record(vm), "job": xenapi.VDI.get_job(disk)}
    other_vm = xenapi.VM.create(forged)

    remove_job_objects(client, job)

    assert disk not in xenapi.VDI.get_all()
    xenapi.VM.destroy(other_vm)
    assert other in xenapi.VDI.get_all()
    xenapi.VDI.destroy(other)


@pytest.mark.nightly
def test_files_of_a_backup_are_downloaded_through_the_pool(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare_helper_vm(tmp_path, monkeypatch)
    content = make_disk(tmp_path).read_bytes()
    with running_pool(tmp_path, hosts=1) as pool, pool.session() as xenapi:
        vm, disk = xenapi.VM.create(vm_record("read")), new_disk(xenapi, len(content))
        assert put(pool, content, vdi=disk)[0] == 200
        attach(xenapi, vm, disk)
        (ref,) = xenapi.pool.get_all()
        xenapi.pool.set_backup_schedule(ref, {"target": str(tmp_path / "backups")})
        (tmp_path / "backups").mkdir()
        xenapi.VM_backup.run([vm])
        ((backup, record),) = xenapi.VM_backup.get_all_records().items()
        (made,) = record["backups"]

        def read(path: str, takes: str = "false") -> tuple[int, bytes]:
            asked = {"backup": backup, "restore_point": made, "path": path, "download": takes}
            query = urlencode(asked | {"session_id": pool.log_in()})
            return ask_at(f"{pool.server}{BACKUP_FILES_PATH}?{query}", "GET", None)

        status, listed = read("sda/etc")
        assert status == 200
        assert [entry["name"] for entry in json.loads(listed)] == ["app", "caf\ufffd"]
        assert read("sda/etc/app/app.conf", "true") == (200, b"port = 80\n")
        files = partial(vmpool, pool, "backup", "files", "read")
        assert "app/" in files("sda/etc").stdout
        files("sda/etc/app", "--to", str(tmp_path))
        with tarfile.open(tmp_path / "app.tar") as taken:
            assert "./app.conf" in taken.getnames()
        refused = files("sda/etc/app", "--to", str(tmp_path), code=1).stderr
        assert "app.tar already exists" in " ".join(refused.split())
        audit = vmpool(pool, "audit", "--vm", "read", "--category", "data-access").stdout
        assert f"downloaded sda/etc/app/app.conf of read from the backup of {made}" in audit
        assert "read data of" not in audit, "each download is one line"


def test_an_edit_of_the_schedule_changes_only_what_it_names(
    pool: RunningPool, xenapi: Any, vm: str, tmp_path: Path
) -> None:
    def edited(*options: str) -> dict[str, str]:
        return dict(json.loads(vmpool(pool, "backup", "schedule", *options, "--json").stdout)[""])

    assert "--to" in vmpool(pool, "backup", "schedule", "--time", "03:00", code=1).stderr
    # The time is hours away, so that the schedule does not run during the test.
    time = f"{datetime.now(UTC) + timedelta(hours=12):%H:%M}"
    settings = edited("--to", str(tmp_path), "--vm", vm, "--keep-monthly", "24")
    for options, change in (
        (("--time", time), {"time": time}),
        (("--to", str(tmp_path), "--keep-daily", "30"), {"keep_daily": "30"}),
        (("--tag", "books"), {"tags": "books"}),
        (("--tag", ""), {"tags": ""}),
        (("--compression", "zstd"), {"compression": "zstd"}),
    ):
        settings |= change
        assert edited(*options) == settings
    vmpool(pool, "backup", "run")
    until(lambda: not xenapi.task.get_jobs(), what="the backup is made")
    assert "run the backup schedule" in vmpool(pool, "audit", "--type", "BackupJobAccepted").stdout
    assert len(xenapi.VM.get_snapshots(vm)) == 1
    with open_tables(*tmp_path.glob("*/*Z/*.qcow2")) as tables:
        assert tables.is_compressed

    (own,) = xenapi.pool.get_all_records().values()
    earlier = BackedUpVm(Store(tmp_path), writer=Owner(own["uuid"], ""))
    for _ in range(10):
        earlier.back_up({}, full=True)
    shorter = ("--keep-daily", "3", "--keep-weekly", "0")
    assert "delete 7 of 11 backups" in vmpool(pool, "backup", "schedule", *shorter, code=1).stderr
    by_xe = ("pool-set-backup-schedule", f"uuid={own['uuid']}", "value:keep_daily=1")
    assert "--yes" in vmpool(pool, *by_xe, code=1).stderr
    assert edited() == settings
    assert edited(*shorter, "--yes") == settings | {"keep_daily": "3", "keep_weekly": "0"}

    vmpool(pool, "backup", "schedule", "--off", "--verify", "0", code=2)
    assert f"backups in {tmp_path} remain" in vmpool(pool, "backup", "schedule", "--off").stderr
    until(lambda: not xenapi.VM.get_snapshots(vm), what="the working snapshot is deleted")
    assert len(Store(tmp_path).backups()) == 11


def test_an_unusable_target_is_refused_before_the_schedule_changes(
    pool: RunningPool, xenapi: Any, tmp_path: Path
) -> None:
    alerts = {*xenapi.message.get_all()}
    error = vmpool(pool, "backup", "schedule", "--to", str(tmp_path / "typo"), code=1).stderr
    assert "typo does not exist" in error
    assert not xenapi.pool.get_backup_schedules(*xenapi.pool.get_all())
    raised = {xenapi.message.get_record(x)["name"] for x in {*xenapi.message.get_all()} - alerts}
    assert catalog.VM_BACKUP_FAILED.name not in raised


@pytest.mark.nightly
@pytest.mark.skipif(shutil.which("restic") is None, reason="there is no restic")
def test_a_target_that_hangs_is_refused_and_its_secrets_are_not_kept(
    client: PoolClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schedule_command, "CHECK_TIMEOUT_S", 5.0)
    monkeypatch.setattr("vmpool.client.tasks.EVENT_TIMEOUT_S", 1.0)
    for key in BACKUP_SECRETS:
        monkeypatch.setenv(key, "secret")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        changes = {"target": f"s3:http://127.0.0.1:{silent.getsockname()[1]}/bucket"}
        with pytest.raises(OperationError, match="has not finished checking"):
            schedule_command._edit_schedule(client, Terminal(), "s3", changes, is_confirmed=True)
        until(lambda: not client.call("task.get_jobs"), what="the check is cancelled")
    (record,) = client.call("pool.get_all_records").values()
    assert not record["backup_schedules"]
    assert not record["other_config"].get("backup-secrets")


def test_a_schedule_asks_before_it_prunes_a_target_that_only_the_pool_reads(
    pool: RunningPool, xenapi: Any
) -> None:
    def schedule(*options: str, code: int = 0) -> str:
        return " ".join(
            vmpool(pool, "backup", "schedule", "old", *options, code=code).stderr.split()
        )

    (own,) = xenapi.pool.get_all_records().values()
    sr = xenapi.SR.get_record(own["default_SR"])
    store = Store(Path(xenapi.PBD.get_device_config(sr["PBDs"][0])["location"], "old"))
    store.initialize()
    backed_up = BackedUpVm(store, writer=Owner(own["uuid"]))
    for value in range(1, 4):
        backed_up.back_up({0: value})
    time = f"{datetime.now(UTC) + timedelta(hours=12):%H:%M}"
    options = ("--to", sr["uuid"], "--time", time, "--keep-daily", "1", "--keep-weekly", "0")
    try:
        assert "delete 2 of the 3 backups" in schedule(*options, code=1)
        assert xenapi.pool.get_backup_schedules(*xenapi.pool.get_all())["old"]["time"] == ""
        assert "delete 2 of 3 backups" in schedule(*options, code=1)
        schedule(*options, "--yes")
    finally:
        schedule("--off")
        shutil.rmtree(store.directory)


def test_an_unknown_name_does_not_prevent_the_pools_backup_of_the_other_vms(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm, tmp_path: Path
) -> None:
    make_vm("still here")
    (pool_ref,) = xenapi.pool.get_all()
    xenapi.pool.set_backup_schedule(pool_ref, {"target": str(tmp_path)})
    try:
        vmpool(pool, "backup", "run", "--vm", "renamed", "--vm", "deleted", code=1)
        result = vmpool(pool, "backup", "run", "--vm", "renamed", "--vm", "still here", code=1)
    finally:
        xenapi.pool.set_backup_schedule(pool_ref, {})
    assert [backup.name for backup in Store(tmp_path).backups()] == ["still here"]
    assert "renamed" in result.stderr
