"""Deletion protection and orphaned snapshots in the CLI and the web UI, on local storage."""

import shutil
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import XenAPI

from shared.xenapi.refs import VmRef
from tests.e2e.conftest import MakeVm
from tests.e2e.maintenance import target_of
from tests.support.browser import needs_browser, open_view, table_row
from tests.support.cli import json_output, refusal, vmpool
from tests.support.pool import RunningPool, until
from tests.support.storage import vbd_record, vdi_record
from vmpool.backup.restore import vm as restore_vm
from vmpool.backup.targets.target import resolve_target
from vmpool.client.pool_client import open_client
from vmpool.client.progress import BackgroundProgress


@pytest.fixture
def ledger(xenapi: Any, make_vm: MakeVm, homes: dict[str, str]) -> Iterator[str]:
    """A halted VM with a disk on a local SR and a TPM. All VMs on that SR are deleted afterwards."""
    vm, sr = VmRef(make_vm("ledger")), homes["host1"]
    disk = xenapi.VDI.create(vdi_record(SR=sr, name_label="ledger disk"))
    xenapi.VBD.create(vbd_record(vm, disk))
    xenapi.VTPM.create(vm, False)
    yield vm
    disks = [
        ref for ref, x in xenapi.VDI.get_all_records().items() if x["SR"] == sr and x["managed"]
    ]
    for owner in {xenapi.VBD.get_VM(x) for disk in disks for x in xenapi.VDI.get_VBDs(disk)}:
        xenapi.VM.set_blocked_operations(owner, {})
        xenapi.VM.destroy(owner)
    for disk in disks:
        with suppress(XenAPI.Failure):  # The test has begun its deletion.
            xenapi.VDI.destroy(disk)


def orphan(xenapi: Any, vm: str, name: str) -> tuple[str, str]:
    """Take a snapshot, delete its VM as the web UI of 0.2.0 did, and return it with its disk."""
    snapshot = xenapi.VM.snapshot(vm, name)
    (disk,), (saved,) = (xenapi.VM.get_own_disks(each) for each in (vm, snapshot))
    xenapi.VM.destroy(vm)
    xenapi.VDI.destroy(disk)
    return snapshot, saved


def assert_is_complete_vm(xenapi: Any, name: str) -> None:
    """Check that the VM with this name has one disk and a TPM, and starts."""
    (vm,) = xenapi.VM.get_by_name_label(name)
    assert len(xenapi.VM.get_own_disks(vm)) == len(xenapi.VM.get_VTPMs(vm)) == 1
    xenapi.VM.start(vm, False, False)
    xenapi.VM.hard_shutdown(vm)


def test_the_cli_protects_a_vm_and_its_advice_ends_the_protection(
    pool: RunningPool, xenapi: Any, ledger: str
) -> None:
    xenapi.VM.add_to_blocked_operations(ledger, "pause", "unrelated")
    snapshot = xenapi.VM.snapshot(ledger, "ledger on Monday")
    for _ in range(2):
        assert json_output(pool, "vm", "set", "ledger", "--deletion-protection")[
            "deletion_protection"
        ]

    advice = "`vmpool vm set ledger --no-deletion-protection`"
    assert advice in refusal(pool, "vm", "destroy", "ledger", "--disks", "--yes")
    assert advice in vmpool(pool, "vm", "destroy-disk", "ledger", "0", "--yes", code=1).stderr
    assert xenapi.VM.get_snapshots(ledger) == [snapshot]

    vmpool(pool, *advice.strip("`").split()[1:])
    assert xenapi.VM.get_blocked_operations(ledger) == {"pause": "unrelated"}
    vmpool(pool, "vm", "destroy", "ledger", "--disks", "--yes")


def test_the_cli_lists_clones_and_deletes_an_orphaned_snapshot(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm, ledger: str
) -> None:
    other = xenapi.VM.snapshot(make_vm("alive"), "has its VM")
    snapshot, disk = orphan(xenapi, ledger, "year-end")

    listed = {x["ref"]: x["orphaned_disks"] for x in json_output(pool, "vm", "list", "--orphaned")}
    assert (listed[snapshot], other in listed) == (["ledger disk"], False)
    xenapi.VM.destroy(other)
    for command in ("clone", "copy"):
        vmpool(pool, "vm", command, "year-end", f"ledger {command}")
    vmpool(pool, "vm", "destroy", "year-end", "--disks", "--yes")

    assert snapshot not in xenapi.VM.get_all()
    assert disk not in xenapi.VDI.get_all()
    for command in ("clone", "copy"):
        assert_is_complete_vm(xenapi, f"ledger {command}")


@pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")
def test_only_a_complete_restore_in_place_of_the_original_is_protected(
    pool: RunningPool, xenapi: Any, ledger: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (disk,), store = xenapi.VM.get_own_disks(ledger), tmp_path / "backups"
    sr, block = xenapi.VDI.get_SR(disk), {"destroy": "precious"}
    xenapi.VM.set_blocked_operations(ledger, block)
    for options in (["--new"], []):
        vmpool(pool, "backup", "run", "--vm", ledger, "--to", str(store), *options)
    assert len(xenapi.VM.get_snapshots(ledger)) == 1, "the first working snapshot is deleted"
    source = resolve_target(str(store))

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    with open_client(target_of(pool)) as client, source.read_lock():
        start = partial(restore_vm.restore, client, BackgroundProgress(), sr=sr)
        restore = partial(source.with_local_backup, source.backups()[-1], start)
        assert xenapi.VM.get_blocked_operations(restore()) == {}
        xenapi.VM.set_blocked_operations(ledger, {})
        vmpool(pool, "vm", "destroy", ledger, "--disks", "--yes")
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):  # noqa: PT012
            patch.setattr(restore_vm, "restore_tpm", interrupt)
            restore()
        assert xenapi.VM.get_by_name_label("ledger") == []
        assert xenapi.VM.get_blocked_operations(restore()) == block


def switch_protection(page: Any, *, is_on: bool) -> None:
    page.get_by_role("link", name="Overview").click()
    page.get_by_role("button", name="Edit", exact=True).click()
    form = page.get_by_role("form", name="Settings of ledger")
    form.get_by_label("Deletion protection").set_checked(is_on)
    form.get_by_role("button", name="Save").click()
    form.wait_for(state="detached")
    shown = page.get_by_text("Deletion protection", exact=True)
    shown.wait_for(state="visible" if is_on else "detached")


@needs_browser
def test_the_web_ui_protects_a_vm_and_its_disks(page: Any, xenapi: Any, ledger: str) -> None:
    open_view(page, "VMs").get_by_role("link", name="ledger", exact=True).click()

    switch_protection(page, is_on=True)

    assert "destroy" in xenapi.VM.get_blocked_operations(ledger)
    page.get_by_role("link", name="Devices").click()
    remove = page.get_by_role("button", name="Remove ledger disk")
    assert remove.is_disabled()
    assert "deletion protection" in remove.get_attribute("title")
    switch_protection(page, is_on=False)
    assert xenapi.VM.get_blocked_operations(ledger) == {}


@needs_browser
def test_the_web_ui_creates_a_vm_from_an_orphaned_snapshot_and_deletes_the_snapshot(
    page: Any, xenapi: Any, ledger: str
) -> None:
    _, disk = orphan(xenapi, ledger, "year-end")
    page.reload()  # The first load omits the disks of snapshots.
    open_view(page, "VMs")
    page.get_by_role("link", name="Orphaned snapshots").click()
    row, dialog = table_row(page, "year-end"), page.get_by_role("dialog")
    row.get_by_text("ledger disk").wait_for()

    row.get_by_role("button", name="Create VM").click()
    dialog.get_by_label("Name of the new VM").fill("ledger again")
    dialog.get_by_role("button", name="Create VM").click()
    dialog.wait_for(state="detached")
    row.get_by_role("button", name="Delete").click()
    dialog.get_by_role("button", name="Delete").click()

    row.wait_for(state="detached")
    until(lambda: disk not in xenapi.VDI.get_all(), what="the snapshot's disk is deleted")
    assert_is_complete_vm(xenapi, "ledger again")
