"""A store has the same rules with and without --from, and accounts for every VM (I48)."""

import shutil
import subprocess
from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from shared.backup.restore_points import restore_points_of
from tests.e2e.sdk.transfers import attach, new_disk
from tests.support.backup_store import BackedUpVm
from tests.support.cli import argv, create_vm, json_output, vmpool
from tests.support.pool import RunningPool, running_pool, until
from vmpool.backup.store.directory import Store
from vmpool.backup.store.ownership import Owner

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningPool]:
    with running_pool(tmp_path_factory.mktemp("site"), hosts=1) as running:
        yield running


@pytest.fixture
def api(site: RunningPool) -> Iterator[Any]:
    with site.session() as xenapi:
        yield xenapi
        xenapi.pool.set_backup_schedule(*xenapi.pool.get_all(), {})


@pytest.fixture
def store(tmp_path: Path) -> Store:
    (created := Store(tmp_path / "store")).initialize()
    return created


def refusal(site: RunningPool, *words: str) -> str:
    return " ".join(vmpool(site, "backup", *words, code=1).stderr.split())


def own_id(api: Any) -> str:
    return str(api.pool.get_uuid(*api.pool.get_all()))


def later() -> str:
    return f"{datetime.now(UTC) + timedelta(hours=12):%H:%M}"


def test_no_command_defaults_to_the_newer_backup_of_another_pool(
    site: RunningPool, api: Any, store: Store
) -> None:
    vm = BackedUpVm(store, writer=Owner(own_id(api), ""))
    own = vm.back_up({0: 1})
    api.pool.set_backup_schedule(*api.pool.get_all(), {"target": store.name})
    api.VM_backup.scan()
    vm.writer = Owner("recovery-test")
    foreign = vm.back_up({0: 9})
    source = ("--from", store.name)

    for words in (["restore"], ["restore", *source], ["pin", *source], ["files", *source]):
        text = refusal(site, *words, "db1")
        assert f"{foreign.made} (made by pool recovery-test); {own.made} (made by this" in text
    assert own.made in refusal(site, "restore", "--all", *source)
    for words in (["destroy", "--yes"], ["unpin"]):
        assert "take-over" in refusal(site, *words, "db1", "--restore-point", foreign.made, *source)
    assert (api.VM.get_by_name_label("db1"), store.backups()) == ([], [own, foreign])


def test_a_pin_that_only_the_pool_knows_protects_a_backup_from_commands_with_from(
    site: RunningPool, api: Any, store: Store, tmp_path: Path
) -> None:
    vm = BackedUpVm(store, writer=Owner(own_id(api), ""))
    first, _, last = (vm.back_up({0: value}) for value in (1, 2, 3))
    api.pool.set_backup_schedule(*api.pool.get_all(), {"target": store.name})
    api.VM_backup.scan()
    api.VM_backup.pin(*api.VM_backup.get_all(), first.made)
    (store.path(first) / "pinned").unlink()
    (tmp_path / "mount").symlink_to(store.directory)
    selected = ("db1", "--restore-point", first.made)

    for path in (store.name, str(tmp_path / "mount")):
        vmpool(site, "backup", "prune", "--keep-daily", "1", "--from", path)
        assert "is pinned" in refusal(site, "destroy", *selected, "--yes", "--from", path)
    assert store.backups() == [first, last]
    vmpool(site, "backup", "unpin", *selected, "--from", store.name)
    vmpool(site, "backup", "destroy", *selected, "--yes", "--from", store.name)
    assert store.backups() == [last]


@pytest.mark.nightly
def test_a_confirmation_counts_the_backups_that_the_pool_has_not_seen_yet(
    site: RunningPool, api: Any, store: Store
) -> None:
    api.pool.set_backup_schedule(*api.pool.get_all(), {"target": store.name, "time": later()})
    api.VM_backup.scan()
    vm = BackedUpVm(store, writer=Owner(own_id(api)))
    first, *_ = [vm.back_up({0: value}) for value in (1, 2, 3)]
    shorten = ("schedule", "--keep-daily", "1", "--keep-weekly", "0")
    assert "delete 2 of 3 backups" in refusal(site, *shorten)
    vmpool(site, "backup", *shorten, "--yes")

    vm.writer = Owner("lost-pool", "")
    vm.back_up({0: 9})
    vm.back_up({0: 8})
    text = refusal(site, "take-over")
    assert "including 2 of other pools" in text
    assert "up to 3 backups" in text

    shutil.rmtree(store.path(vm.history[-1][0]))
    assert "1 of 4 backups" in refusal(site, "destroy", "db1", "--restore-point", first.made)


def test_a_confirmation_says_so_if_the_store_cannot_be_read(
    site: RunningPool, api: Any, tmp_path: Path
) -> None:
    settings = {"target": str(tmp_path / "unmounted"), "time": later()}
    api.pool.set_backup_schedule(*api.pool.get_all(), settings)
    assert "cannot be counted" in refusal(site, "schedule", "--keep-daily", "1")
    text = refusal(site, "take-over")
    assert "does not exist" in text
    assert "up to" not in text


@pytest.mark.nightly
def test_restore_all_leaves_out_deleted_vms_and_fails_until_the_user_decides(
    site: RunningPool, api: Any, store: Store
) -> None:
    for name in ("alive", "retired"):
        create_vm(site, name, "--disk", "1MiB")
    vmpool(site, "backup", "schedule", "--to", store.name, "--vm", "alive", "--vm", "retired")
    vmpool(site, "backup", "run")
    vmpool(site, "vm", "destroy", "retired", "--disks", "--yes")
    until(lambda: any(x.is_vm_deleted for x in store.listing().items), what="the store knows it")
    vmpool(site, "vm", "destroy", "alive", "--disks", "--yes")  # The store learns of this later.
    restore_all = ("backup", "restore", "--all", "--from", store.name)

    undecided = vmpool(site, *restore_all, code=1)
    assert "alive: not restored, because it was deleted" in undecided.stdout
    vmpool(site, "backup", "restore", "alive")
    assert "retired: not restored, because it was deleted" in undecided.stdout
    for decision in (("--destroyed", "skip"), ("--exclude", "retired")):
        result = json_output(site, *restore_all, *decision)
        assert [x["name"] for x in result["excluded"]] == ["retired"]
    assert api.VM.get_by_name_label("retired") == []
    assert "retired: restored" in vmpool(site, *restore_all, "--destroyed", "restore").stdout

    vmpool(site, "backup", "run", "--vm", "alive")
    until(lambda: not any(x.is_vm_deleted for x in store.listing().items), what="no VM is deleted")


def test_concurrent_runs_of_restore_all_restore_each_vm_once(
    site: RunningPool, api: Any, store: Store
) -> None:
    names = [f"twice{number}" for number in range(3)]
    for name in names:
        create_vm(site, name, "--disk", "1MiB")
    vmpool(site, "backup", "run", *(f"--vm={name}" for name in names), "--to", store.name)
    for name in names:
        vmpool(site, "vm", "destroy", name, "--disks", "--yes")
    command = argv(
        "--data",
        str(site.data),
        "backup",
        "restore",
        "--all",
        "--destroyed",
        "restore",
        "--from",
        store.name,
    )

    with subprocess.Popen(command) as first, subprocess.Popen(command) as second:
        assert (first.wait(), second.wait()) == (0, 0)
    labels = (vm["name_label"] for vm in api.VM.get_all_records().values())
    assert Counter(x for x in labels if x.startswith("twice")) == dict.fromkeys(names, 1)


@pytest.mark.nightly
def test_the_backups_of_a_vm_that_has_lost_a_disk_do_not_replace_the_last_complete_one(
    site: RunningPool, api: Any, store: Store, tmp_path: Path
) -> None:
    (tmp_path / "sr").mkdir()
    config = {"location": str(tmp_path / "sr")}
    sr = api.SR.create(*api.host.get_all(), config, "0", "doomed", "", "file", "user", False, {})
    create_vm(site, "payroll", "--disk", "1MiB")
    (vm,) = api.VM.get_by_name_label("payroll")
    attach(api, vm, new_disk(api, sr=sr, name="ledger"), device=5)
    vmpool(site, "backup", "schedule", "--to", store.name, "--vm", "payroll")
    api.VM_backup.run([])
    api.PBD.unplug(*api.SR.get_PBDs(sr))
    api.SR.forget(sr)
    for _ in range(2):
        api.VM_backup.run([])
    complete, _, partial = store.backups()
    prune = ("backup", "prune", "--keep-daily", "1", "--from", store.name)

    assert (len(partial.disks), partial.lost_disks()) == (1, {"5": "ledger"})
    (record,) = api.VM_backup.get_all_records().values()
    assert [x.lost for x in restore_points_of(record)] == ["", "ledger", "ledger"]
    assert "incomplete" in vmpool(site, "backup", "list").stdout
    assert "lack the disks" in str([x["body"] for x in api.message.get_all_records().values()])
    for source in ([], ["--from", store.name]):
        assert complete.made in refusal(site, "restore", "payroll", *source)
    assert "has lost disks" in refusal(site, "restore", "--all", "--from", store.name)
    chosen = ("backup", "restore", "payroll", "--restore-point", partial.made, "--name", "rest")
    assert "missing: ledger" in " ".join(vmpool(site, *chosen).stderr.split())
    assert api.VM.get_lost_disks(*api.VM.get_by_name_label("rest")) == {}
    vmpool(site, *prune)
    assert store.backups() == [complete, partial]

    vmpool(site, "vm", "destroy", "payroll", "--disks", "--yes")
    vmpool(site, "backup", "restore", "payroll", "--restore-point", partial.made)
    api.VM_backup.run([])
    vmpool(site, *prune)
    assert store.backups()[0] == complete, "the VM has returned with its identity and its loss"

    vmpool(site, "vm", "accept-disk-loss", "payroll", "--yes")
    api.VM_backup.run([])
    vmpool(site, *prune)
    assert [x.lost_disks() for x in store.backups()] == [{}]
