"""Backups omit an excluded disk, and every restore creates it empty and says so.

See docs/design/backups.md#schedules.
"""

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from tests.e2e.conftest import MakeVm
from tests.e2e.maintenance import target_of
from tests.e2e.sdk.transfers import CONTENT, SIZE, attach, get, new_disk, put
from tests.support.browser import needs_browser, open_view
from tests.support.cli import json_output, vmpool
from tests.support.pool import RunningPool, until
from tests.support.s3 import PASSWORD, create_repository
from vmpool.backup.jobs.operations import back_up
from vmpool.backup.restore.vm import restore
from vmpool.backup.store.directory import Store
from vmpool.backup.targets.s3_store import S3Store
from vmpool.backup.targets.states import restore_points
from vmpool.backup.targets.target import BackupTarget
from vmpool.client.pool_client import open_client
from vmpool.client.progress import BackgroundProgress

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")
QUIET: Final = BackgroundProgress()
FULL: Final = CONTENT.ljust(SIZE, b"\0")
EMPTY: Final = bytes(SIZE)
NOTICE: Final = "were created empty: recordings"


@pytest.fixture
def vm(pool: RunningPool, xenapi: Any, make_vm: MakeVm, homes: dict[str, str]) -> Iterator[str]:
    """The VM "cameras" with two local disks that hold data. It is deleted with its copies."""
    made = make_vm("cameras")
    for device, name in enumerate(("system", "recordings")):
        attach(xenapi, made, disk := new_disk(xenapi, sr=homes["host1"]), device)
        xenapi.VDI.set_name_label(disk, name)
        assert put(pool, CONTENT, vdi=disk) == (200, b"")
    yield made
    if xenapi.VM.get_replication(made):
        vmpool(pool, "vm", "replicate", made, "--stop", "--destroy-replica", "--yes")
        until(lambda: not xenapi.VM.get_replication(made), what="the replicas are deleted")
    for each in (*xenapi.VM.get_by_name_label("cameras restored"), made):
        xenapi.VM.uninstall(each, xenapi.VM.get_uninstalled_objects(each))


@pytest.fixture(params=["directory", pytest.param("s3", marks=pytest.mark.nightly)])
def target(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> BackupTarget:
    if request.param == "directory":
        (store := Store(tmp_path / "backups")).initialize()
        return store
    monkeypatch.setenv("RESTIC_PASSWORD", PASSWORD)
    monkeypatch.setenv("RESTIC_CACHE_DIR", str(tmp_path / "cache"))
    create_repository(tmp_path / "repository")
    return S3Store(str(tmp_path / "repository"), tmp_path / "staging")


def vbds_of(xenapi: Any, vm: str) -> list[dict[str, Any]]:
    vbds = ({**xenapi.VBD.get_record(x), "ref": x} for x in xenapi.VM.get_VBDs(vm))
    return sorted(vbds, key=lambda vbd: vbd["userdevice"])


def exclusions(xenapi: Any, vm: str) -> list[bool]:
    return [vbd["exclude_from_backups"] for vbd in vbds_of(xenapi, vm)]


def contents(pool: RunningPool, xenapi: Any, vm: str) -> list[bytes]:
    """Return the content of each disk, once no merge uses the disks."""

    def export() -> list[bytes]:
        results = [get(pool, vdi=vbd["VDI"]) for vbd in vbds_of(xenapi, vm)]
        return [data for _, data in results] if all(x == 200 for x, _ in results) else []

    return until(export, what="the disks are idle")


def test_each_restore_point_has_the_disks_that_were_included_at_its_time(
    pool: RunningPool, xenapi: Any, vm: str, target: BackupTarget
) -> None:
    settings = [(False, True), (True, True), (False, False)]
    with open_client(target_of(pool)) as client:
        for setting in settings:
            for vbd, is_excluded in zip(vbds_of(xenapi, vm), setting, strict=True):
                xenapi.VBD.set_exclude_from_backups(vbd["ref"], is_excluded)
            assert len(back_up(client, QUIET, vm, target).disks) == setting.count(False)
            (working,) = xenapi.VM.get_snapshots(vm)
            assert len(xenapi.VM.get_VBDs(working)) == setting.count(False)

        points = restore_points(target.listing().items, ())
        assert [x.excluded for x in points] == ["recordings", "system, recordings", ""]
        for backup, setting in zip(target.backups(), settings, strict=True):
            copy = target.with_local_backup(backup, lambda *x: restore(client, QUIET, *x))
            assert contents(pool, xenapi, copy) == [EMPTY if x else FULL for x in setting]
            assert exclusions(xenapi, copy) == [*setting]
            xenapi.VM.uninstall(copy, xenapi.VM.get_uninstalled_objects(copy))
    assert contents(pool, xenapi, vm) == [FULL, FULL]


@pytest.fixture
def schedule(xenapi: Any, vm: str, tmp_path: Path) -> Iterator[None]:
    (own,) = xenapi.pool.get_all()
    settings = {"target": str(tmp_path), "VMs": xenapi.VM.get_uuid(vm)}
    xenapi.pool.set_backup_schedule(own, settings, "")
    yield
    xenapi.pool.set_backup_schedule(own, {}, "")


@pytest.mark.nightly
@pytest.mark.usefixtures("schedule")
def test_the_cli_shows_the_exclusion_with_the_pools_jobs_and_with_its_own(
    pool: RunningPool, xenapi: Any, vm: str, tmp_path: Path
) -> None:
    vmpool(pool, "vm", "exclude-disk", "cameras", "recordings")
    assert "excluded from backups" in vmpool(pool, "vm", "show", "cameras").stdout
    vmpool(pool, "backup", "run", "--vm", "cameras")
    for source in ((), ("--from", str(tmp_path))):
        (row,) = json_output(pool, "backup", "list", *source)
        assert row["excluded"] == "recordings"
        result = vmpool(pool, "backup", "restore", "cameras", *source)
        assert " ".join(result.stderr.split()).count(NOTICE) == 1
        copy = xenapi.VM.get_by_uuid(result.stdout.strip())
        assert contents(pool, xenapi, copy) == [FULL, EMPTY]
    vmpool(pool, "backup", "verify", "cameras")
    assert contents(pool, xenapi, vm) == [FULL, FULL]
    vmpool(pool, "vm", "include-disk", "cameras", "1")
    assert exclusions(xenapi, vm) == [False, False]


@pytest.mark.nightly
def test_snapshots_moves_and_failovers_keep_the_data_and_the_setting(
    pool: RunningPool, xenapi: Any, vm: str
) -> None:
    xenapi.VBD.set_exclude_from_backups(vbds_of(xenapi, vm)[1]["ref"], True)
    snapshot = xenapi.VM.snapshot(vm, "complete")
    vmpool(pool, "vm", "replicate", vm, "--to", "host2", "--wait")
    vmpool(pool, "vm", "failover", vm, "--yes")
    if xenapi.VM.get_power_state(vm) != "Halted":
        xenapi.VM.hard_shutdown(vm)
    assert (exclusions(xenapi, vm), contents(pool, xenapi, vm)) == ([False, True], [FULL, FULL])
    assert contents(pool, xenapi, snapshot) == [FULL, FULL]
    (own,) = xenapi.pool.get_all()
    xenapi.VDI.pool_migrate(vbds_of(xenapi, vm)[1]["VDI"], xenapi.pool.get_default_SR(own), {})
    assert (exclusions(xenapi, vm), contents(pool, xenapi, vm)) == ([False, True], [FULL, FULL])


@needs_browser
@pytest.mark.nightly
@pytest.mark.usefixtures("schedule")
def test_the_web_ui_excludes_a_disk_and_clones_a_running_vm(
    page: Any, xenapi: Any, vm: str
) -> None:
    xenapi.VM.start(vm, False, False)
    open_view(page, "VMs")
    page.get_by_role("link", name="cameras", exact=True).first.click()
    panel, dialog = page.get_by_role("complementary", name="cameras"), page.get_by_role("dialog")
    panel.get_by_role("link", name="Devices").click()
    panel.get_by_role("button", name="Backup of recordings").click()
    dialog.get_by_label("Exclude from backups").check()
    dialog.get_by_role("button", name="Save").click()
    panel.get_by_text("excluded from backups").wait_for()

    panel.get_by_role("button", name="More").click()
    panel.get_by_role("button", name="Clone").click()
    dialog.get_by_label("Name of the clone").fill("cameras restored")
    dialog.get_by_role("button", name="Clone").click()
    until(lambda: xenapi.VM.get_by_name_label("cameras restored"), what="the clone exists")
    xenapi.VM.hard_shutdown(vm)

    xenapi.VM_backup.run([vm])
    open_view(page, "Backups")
    row = page.get_by_role("row").filter(has_text="excludes recordings")
    row.get_by_role("button", name="Restore cameras").click()
    dialog.get_by_text("are created empty: recordings").wait_for()
