"""A restore in place replaces a VM's data, keeps its identity, and can be undone (I64)."""

import base64
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, Final

import pytest

from pool_master.core.schema.default_records import OWNED_BOOT_VBD
from tests.e2e.maintenance import target_of
from tests.support.browser import needs_browser, open_view
from tests.support.cli import json_output, vmpool
from tests.support.conversions import NEW, OLD, create_guest
from tests.support.pool import RunningPool, until
from vmpool.client import transfers
from vmpool.client.disks import create_disk, disk_vbds, disks_of
from vmpool.client.errors import ApiError, ignore_deleted
from vmpool.client.interfaces import default_network
from vmpool.client.pool_client import PoolClient, open_client

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")
RESTORE: Final = ("backup", "restore", "moved", "--in-place")
SAVED: Final = (["old", "old"], "old", "old")
BROKEN: Final = (["new", "new"], "new", "new")


@dataclass(frozen=True)
class Guest:
    """A UEFI VM with two disks, a TPM, a cloud-init seed and a snapshot."""

    client: PoolClient
    ref: str

    def write(self, word: str) -> None:
        """Give the writable disks, the TPM and the UEFI variables the content "old" or "new"."""
        call, data = self.client.call, {"old": OLD, "new": NEW}[word]
        for vdi in disks_of(self.client, self.ref, writable_only=True):
            path, size = transfers.IMPORT_PATH, len(data)
            transfers.upload(self.client, path, BytesIO(data), lambda *_: None, size=size, vdi=vdi)
        (tpm,) = call("VM.get_VTPMs", self.ref)
        call("VTPM.set_contents", tpm, base64.b64encode(word.encode()).decode())
        call("VM.set_NVRAM", self.ref, {"word": word})

    def state(self) -> tuple[list[str], str, str]:
        """Return the data from `write` in the disks, the TPM and the UEFI variables."""
        disks = [self._read(x) for x in disks_of(self.client, self.ref, writable_only=True)]
        record = self.client.call("VM.get_record", self.ref)
        tpm = base64.b64decode(self.client.call("VTPM.get_contents", record["VTPMs"][0]))
        return disks, tpm.decode(), record["NVRAM"]["word"]

    def _read(self, vdi: str) -> str:
        def export() -> bytes:
            with TemporaryFile() as file:  # Unlike a BytesIO, it grows over zeros at the end.
                try:
                    path = transfers.EXPORT_PATH
                    transfers.receive(self.client, path, file, lambda *_: None, vdi=vdi)
                except ApiError:  # A merge uses the disk.
                    return b""
                file.seek(0)
                return file.read()

        words = {OLD: "old", NEW: "new", bytes(len(NEW)): "empty"}
        return words.get(until(export, what="the disk is idle"), "damaged")

    def identity(self) -> object:
        """Return the parts of the VM that a restore in place must keep."""
        record = self.client.call("VM.get_record", self.ref)
        fields = ("uuid", "VIFs", "VBDs", "VTPMs", "tags", "platform", "blocked_operations")
        return [record[x] for x in fields], disks_of(self.client, self.ref)


@pytest.fixture
def guest(pool: RunningPool, tmp_path: Path) -> Iterator[Guest]:
    """A `Guest` that was backed up as "old", and is now "new"."""
    with open_client(target_of(pool)) as client:
        vifs, call = [{"network": default_network(client)}], client.call
        vm = create_guest(client, vifs=vifs, options={"TPM": True}, cloud_init={"user": "anna"})
        (own,), made = call("pool.get_all"), Guest(client, vm)
        call("VM.set_HVM_boot_params", vm, {"firmware": "uefi"})
        call("VM.set_tags", vm, ["web"])
        made.write("old")
        settings = {"target": str(tmp_path), "VMs": call("VM.get_uuid", vm)}
        call("pool.set_backup_schedule", own, settings, "")
        call("VM_backup.run", [vm])
        call("VM.snapshot", vm, "earlier")
        made.write("new")
        yield made
        call("pool.set_backup_schedule", own, {}, "")
        call("VM.set_blocked_operations", vm, {})
        if call("VM.get_power_state", vm) != "Halted":
            call("VM.hard_shutdown", vm)
        until(lambda: not any(working_snapshots(client, vm)), what="the working snapshot is gone")
        for each in (*call("VM.get_by_name_label", "moved restored"), vm):
            call("VM.uninstall", each, call("VM.get_uninstalled_objects", each))
        until(lambda: not staged_objects(client), what="no staged object remains")


def working_snapshots(client: PoolClient, vm: str) -> Iterator[object]:
    for ref in client.call("VM.get_snapshots", vm):
        with ignore_deleted():
            yield client.call("VM.get_working_snapshot", ref)


def staged_objects(client: PoolClient) -> list[Any]:
    records = (x for name in ("VM", "VDI") for x in client.call(f"{name}.get_all_records").values())
    return [x for x in records if x["job"].get("purpose") == "staging"]


def test_all_data_is_restored_and_a_revert_undoes_it(pool: RunningPool, guest: Guest) -> None:
    call = guest.client.call
    call("VM.set_blocked_operations", guest.ref, {"destroy": "precious"})
    identity, generation = guest.identity(), call("VM.get_generation_id", guest.ref)
    assert "--yes" in vmpool(pool, *RESTORE, code=1).stderr
    result = json_output(pool, *RESTORE, "--yes")
    assert (guest.state(), guest.identity()) == (SAVED, identity)
    assert call("VM.get_awaits_manual_start", guest.ref)
    assert call("VM.get_generation_id", guest.ref) != generation
    assert not staged_objects(guest.client)
    assert "staged restore) was deleted" not in vmpool(pool, "audit").stdout

    seed = disk_vbds(guest.client, guest.ref)[-1]
    call("VM.revert", call("VM.get_by_uuid", result["snapshot"]), [])
    assert (guest.state(), disk_vbds(guest.client, guest.ref)[-1]) == (BROKEN, seed)


@pytest.mark.nightly
def test_the_next_backup_has_the_restored_data(pool: RunningPool, guest: Guest) -> None:
    """The restored disk lacks blocks that the base of the next incremental backup has."""
    client, call = guest.client, guest.client.call
    empty = create_disk(client, "empty", len(NEW))
    call("VBD.create", OWNED_BOOT_VBD | {"VM": guest.ref, "VDI": empty, "userdevice": "9"})
    call("VM_backup.run", [guest.ref])
    *_, point = (x["restore_point"] for x in json_output(pool, "backup", "list"))
    guest.write("old")
    call("VM_backup.run", [guest.ref])
    vmpool(pool, *RESTORE, "--yes", "--restore-point", point)
    call("VM_backup.run", [guest.ref])
    copy = Guest(client, json_output(pool, *RESTORE[:-1])["ref"])
    assert copy.state() == guest.state() == (["new", "new", "empty"], "new", "new")


@pytest.mark.nightly
def test_one_disk_of_a_running_vm_is_restored_from_a_store(
    pool: RunningPool, guest: Guest, tmp_path: Path
) -> None:
    guest.client.call("VM.start", guest.ref, False, False)
    options = ("--from", str(tmp_path), "--yes", "--hard-shutdown", "--disk")
    assert "has no disk 7" in vmpool(pool, *RESTORE, *options, "7", code=1).stderr
    assert guest.client.call("VM.get_power_state", guest.ref) == "Running"
    guest.client.call("VDI.set_name_label", disks_of(guest.client, guest.ref)[1], "data")
    assert "has run since you confirmed" in vmpool(pool, *RESTORE, *options, "data").stderr
    assert guest.state() == (["new", "old"], "new", "new")
    assert "swapped their contents" not in vmpool(pool, "audit").stdout


@pytest.mark.nightly
def test_a_staging_vm_is_neither_started_nor_copied(pool: RunningPool, guest: Guest) -> None:
    call = guest.client.call
    ((ref, record),) = call("VM_backup.get_all_records").items()
    staging = call("VM_backup.restore_in_place", ref, max(record["backups"]), ["0"])
    for words in (("start",), ("clone", "copy"), ("snapshot", "copy")):
        name = call("VM.get_uuid", staging)
        error = vmpool(pool, "vm", words[0], name, *words[1:], code=1).stderr
        assert "OPERATION_BLOCKED" in error
        assert "deletion" not in error
    call("VM.complete_restore", staging)
    assert "moved was restored to its backup" in vmpool(pool, "audit").stdout


@pytest.mark.nightly
def test_a_damaged_backup_changes_nothing(pool: RunningPool, guest: Guest, tmp_path: Path) -> None:
    disk = guest.client.call("VDI.get_uuid", disks_of(guest.client, guest.ref)[1])
    (image,) = tmp_path.rglob(f"{disk}.qcow2")
    image.chmod(0o600)
    image.write_bytes(image.read_bytes().replace(OLD[:64], bytes(64)))
    assert "damaged" in vmpool(pool, *RESTORE, "--yes", code=1).stderr
    assert guest.state() == BROKEN
    assert not guest.client.call("VM.get_awaits_manual_start", guest.ref)


@needs_browser
@pytest.mark.nightly
def test_the_web_ui_asks_again_before_it_stops_the_guest(page: Any, guest: Guest) -> None:
    call, dialog = guest.client.call, page.get_by_role("dialog")
    call("VM.start", guest.ref, False, False)
    open_view(page, "Backups")
    page.get_by_role("button", name="More actions for moved").click()
    page.get_by_role("button", name="Restore in place").click()
    dialog.get_by_text("is read-only").wait_for()
    dialog.get_by_role("button", name="Restore in place").click()
    dialog.get_by_text("has run since you confirmed").wait_for()
    dialog.get_by_role("button", name="Cancel").click()
    assert call("VM.get_power_state", guest.ref) == "Running"

    open_view(page, "VMs")
    page.get_by_role("link", name="moved", exact=True).first.click()
    page.get_by_role("button", name="Complete restore").click()
    dialog.get_by_label("Power off").check()
    dialog.get_by_role("button", name="Shut down and swap disks").click()
    until(lambda: call("VM.get_awaits_manual_start", guest.ref), what="the disks are swapped")
    assert guest.state()[0] == SAVED[0]
