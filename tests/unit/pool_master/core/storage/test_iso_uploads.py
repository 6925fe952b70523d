"""Uploads into ISO libraries are atomic, and never replace an existing file."""

import pytest

from pool_master.core.log.context import Context
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.transfers import DiskTransfer, decide_import
from shared.protocol.storage import (
    ConfiguredStorage,
    CreateDisks,
    DeleteDisk,
    DiskObservation,
    ImportDisk,
)
from shared.xenapi.errors import SrOperationNotSupported, ValueNotSupported, XenApiError
from shared.xenapi.refs import SrRef, VdiRef, derive_ref
from tests.support.facts import VM, a_pool, host_described, inventory, vm_created
from tests.support.spec import Example, given
from tests.support.storage import (
    SR,
    VDI,
    action_of,
    an_sr,
    host_failed,
    host_succeeded,
    record,
    vbd_record,
    vdi_created,
)

DISKS = SrRef(derive_ref("disks", "SR"))
FOLDER = "/srv/iso"
SIZE = 4096


def a_library() -> Example:
    library = an_sr(1, type="iso", content_type="iso", device_config={"location": FOLDER})
    return given(*a_pool(1), *library, *an_sr(1, sr=DISKS), vdi_created(sr=DISKS), vm_created())


def wanted(name: str = "debian.iso") -> dict[str, object]:
    """What VDI.create takes."""
    return {
        "SR": SR,
        "name_label": name,
        "virtual_size": str(SIZE),
        "type": "user",
        "sharable": False,
        "read_only": False,
        "other_config": {},
    }


def an_iso(name: str = "debian.iso") -> DiskObservation:
    return DiskObservation(
        location=name, virtual_size=SIZE, physical_utilisation=SIZE, format="raw", backing=""
    )


def begun(name: str = "debian.iso") -> tuple[Example, VdiRef]:
    """A library for which a client has created a VDI, but sent nothing yet."""
    example = a_library().when_called("VDI.create", wanted(name)).then_apply()
    host_succeeded(example, 1).then_apply()
    return example, VdiRef(derive_ref("c1", "VDI/0"))


def send(example: Example, vdi: VdiRef, content: str = "raw") -> int:
    """Accept what a client sends, and return the number of its command."""
    context: Context = example.next_context("import")
    example.record(decide_import(example.pool, DiskTransfer(vdi=vdi, content=content), context))
    return example._commands


def inserts(example: Example, vdi: VdiRef) -> XenApiError | None:
    """Whether a VM boots with it."""
    drive = vbd_record(VM, vdi, type="CD", mode="RO")
    example.when_called("VBD.create", drive).then_apply()
    return example.when_called("VM.start", VM, False, False).refusal


def test_an_upload_is_a_medium_once_all_of_it_is_there() -> None:
    example, vdi = begun()
    assert record(example, "VDI", vdi)["missing"]

    number = send(example, vdi)
    upload = action_of(example, number)
    assert isinstance(upload, ImportDisk)
    assert (upload.location, upload.format, upload.size) == ("debian.iso", "raw", SIZE)
    refusal = inserts(example, vdi)
    assert refusal is not None
    assert refusal.code == "VDI_MISSING"
    host_succeeded(example, number, an_iso()).then_apply()

    seen = record(example, "VDI", vdi)
    assert (seen["missing"], seen["read_only"], seen["virtual_size"]) == (False, True, SIZE)
    assert example.when_called("VM.start", VM, False, False).refusal is None


def test_its_file_has_the_name_that_the_client_has_chosen() -> None:
    example = a_library().when_called("VDI.create", wanted("Debian 13")).then_apply()
    made = action_of(example, 1)
    assert isinstance(made, CreateDisks)
    assert [order.name for order in made.specs] == ["Debian 13.iso"]
    host_succeeded(example, 1).then_apply()
    vdi = record(example, "VDI", derive_ref("c1", "VDI/0"))
    assert (vdi["name_label"], vdi["location"]) == ("Debian 13", "Debian 13.iso")


@pytest.mark.parametrize("name", ["../passwd", "a/b.iso", "two\nlines", "x" * 252])
def test_no_name_leads_out_of_the_library(name: str) -> None:
    a_library().when_called("VDI.create", wanted(name)).then_refused(
        "INVALID_VALUE", "name_label", f"{name.removesuffix('.iso')}.iso"
    )


def test_no_file_is_replaced() -> None:
    example = a_library().when_called("VDI.create", wanted()).then_apply()
    taken = ("LOCATION_NOT_UNIQUE", SR, "debian.iso")
    example.when_called("VDI.create", wanted()).then_refused(*taken)
    host_succeeded(example, 1).then_apply()
    example.when_called("VDI.create", wanted("debian")).then_refused(*taken)

    vdi = VdiRef(derive_ref("c1", "VDI/0"))
    number = send(example, vdi)
    host_succeeded(example, number, an_iso()).then_apply()

    with pytest.raises(SrOperationNotSupported):
        send(example, vdi)


def test_neither_a_scan_nor_an_inventory_decides_about_an_upload() -> None:
    example, vdi = begun()
    found = ConfiguredStorage(type="iso", location=FOLDER, disks=(an_iso(),))

    example.and_given(with_changes(host_described(1), storage_directories=(found.location,)))
    example.when_host_reports(inventory(1, storages=(found,)), sequence=9).then_nothing_new()
    example.when_called("SR.scan", SR).then_apply()
    host_succeeded(example, example._commands).then_apply()

    assert record(example, "VDI", vdi)["missing"]


def test_an_upload_that_fails_can_be_repeated_or_destroyed() -> None:
    example, vdi = begun()
    host_failed(example, send(example, vdi), "VDI_IO_ERROR", "broke off").then_apply()
    host_failed(example, send(example, vdi), "VDI_IO_ERROR", "broke off").then_apply()

    example.when_called("VDI.destroy", vdi).then_apply()

    deleted = action_of(example, example._commands)
    assert isinstance(deleted, DeleteDisk)
    assert (deleted.location, deleted.is_incomplete) == ("debian.iso", True)
    host_succeeded(example, example._commands).then_apply()
    assert vdi not in example.pool.vdis


def test_only_installers_are_uploaded() -> None:
    example, vdi = begun()
    with pytest.raises(ValueNotSupported):
        send(example, vdi, content="qcow2")
    for copied in (("VDI.copy", VDI, SR), ("VM.copy", VM, "copy", SR)):
        example.when_called(*copied).then_refused("SR_OPERATION_NOT_SUPPORTED", SR)
    example.when_called("VDI.set_read_only", vdi, False).then_refused(
        "SR_OPERATION_NOT_SUPPORTED", SR
    )


def test_what_can_be_done_to_a_library_and_its_files_is_advertised() -> None:
    example, vdi = begun()
    assert not example.pool.in_flight(StorageOperationRecord)
    assert {"vdi_create", "vdi_destroy"} <= {*record(example, "SR", SR)["allowed_operations"]}
    assert record(example, "VDI", vdi)["allowed_operations"] == ["destroy", "forget", "update"]
