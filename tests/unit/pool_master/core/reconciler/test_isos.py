"""ISO libraries: their files are VDIs that VMs' drives take and nobody writes to."""

import pytest

from pool_master.core.state.storage import StorageOperationRecord, StorageTask
from shared.protocol.messages import HostInventory
from shared.protocol.storage import ConfiguredStorage, DiskObservation
from shared.storage.sr_types import type_named
from shared.xenapi.errors import InvalidValue
from shared.xenapi.refs import NULL_VDI, PbdRef, VbdRef, VdiRef, derive_ref
from tests.support.facts import HOST, VM, a_pool, inventory, vm_created
from tests.support.spec import Example, given
from tests.support.storage import SR, action_of, an_sr, host_succeeded, vbd_record

FOLDER = "/srv/iso"


def an_iso(name: str, size: int = 2048) -> DiskObservation:
    return DiskObservation(
        location=name, virtual_size=size, physical_utilisation=size, format="raw", backing=""
    )


def a_library() -> Example:
    library = an_sr(1, type="iso", content_type="iso", device_config={"location": FOLDER})
    return given(*a_pool(1), *library, vm_created())


def seen(*isos: DiskObservation) -> HostInventory:
    """The host's periodic inventory."""
    storage = ConfiguredStorage(type="iso", location=FOLDER, disks=isos)
    return inventory(1, storages=(storage,))


def reported(example: Example, *isos: DiskObservation) -> Example:
    return example.when_host_reports(seen(*isos)).then_apply()


def names(example: Example) -> dict[str, VdiRef]:
    return {vdi.config.name_label: vdi.ref for vdi in example.pool.vdis.values()}


def test_a_new_library_has_the_files_in_its_directory() -> None:
    where = {"location": FOLDER}
    begun = given(*a_pool(1)).when_called(
        "SR.create", HOST, where, "0", "isos", "", "iso", "iso", False, {}
    )
    example = begun.then_apply()
    host_succeeded(example, 1, an_iso("debian.iso")).then_apply()
    assert list(names(example)) == ["debian.iso"]


def test_a_new_file_is_found_by_the_inventory_and_one_that_grows_has_its_size() -> None:
    example = reported(a_library(), an_iso("debian.iso", 512))
    first = names(example)
    assert list(first) == ["debian.iso"]

    reported(example, an_iso("debian.iso"), an_iso("alpine.iso"))

    assert list(names(example)) == ["debian.iso", "alpine.iso"]
    vdi = example.pool.vdis[first["debian.iso"]]
    assert (vdi.config.virtual_size, vdi.config.read_only) == (2048, True)
    example.when_host_reports(
        seen(an_iso("debian.iso"), an_iso("alpine.iso")), sequence=3
    ).then_nothing_new()


def test_new_files_are_found_in_libraries_that_no_configuration_names_also_by_a_new_agent() -> None:
    example = a_library()
    library = ConfiguredStorage(type="iso", location=FOLDER, disks=(an_iso("debian.iso"),))
    example.when_host_reports(inventory(1, libraries=(library,))).then_apply()
    assert list(names(example)) == ["debian.iso"]

    # It does not know which are plugged.
    example.when_host_reports(inventory(1, is_first=True), sequence=3).then_apply()

    (told,) = example.pool.in_flight(StorageOperationRecord).values()
    assert (told.kind, told.host, told.sr) == (StorageTask.ATTACH, HOST, SR)


def test_an_nfs_share_is_at_the_same_path_on_every_host() -> None:
    share = {"location": "nas:/export/isos"}
    library = an_sr(2, type="iso", content_type="iso", shared=True, device_config=share)
    example = given(*a_pool(2), *library)
    type_named("iso").parse(share).validate()
    with pytest.raises(InvalidValue):
        type_named("file").parse(share).validate()
    places = {
        type_named("iso").parse(example.pool.pbds[PbdRef(ref)].device_config).location
        for ref in example.pool.linked_refs("SR.PBDs", SR)
    }
    assert len(places) == 1
    assert places.pop().startswith("/run/vmpool/isos/")


def test_a_directory_that_seems_empty_removes_no_vdi_until_it_is_scanned() -> None:
    """A host whose network storage is not mounted sees such a folder."""
    example = reported(a_library(), an_iso("debian.iso"), an_iso("alpine.iso"))
    reported(example)
    assert len(names(example)) == 2
    inserted = names(example)["debian.iso"]
    drive = vbd_record(VM, inserted, type="CD", mode="RO")
    example.skip_commands(10).when_called("VBD.create", drive).then_apply()

    example.skip_commands(20).when_called("SR.scan", SR).then_apply()
    host_succeeded(example, 21).then_apply()

    assert names(example) == {"debian.iso": inserted}
    assert example.pool.vdis[inserted].missing


def test_an_installer_is_inserted_and_ejected_but_never_changed() -> None:
    example = reported(a_library(), an_iso("debian.iso"))
    iso = names(example)["debian.iso"]
    drive = vbd_record(VM, NULL_VDI, type="CD", mode="RO", empty=True)
    example.skip_commands(10).when_called("VBD.create", drive).then_apply()
    vbd = VbdRef(derive_ref("c11", "VBD"))
    example.when_called("VBD.insert", vbd, iso).then_apply()
    example.when_called("VBD.eject", vbd).then_apply()

    for method, *more in (("resize", "4096"), ("clone", {}), ("snapshot", {})):
        example.when_called(f"VDI.{method}", iso, *more).then_refused(
            "SR_OPERATION_NOT_SUPPORTED", SR
        )
    example.when_called("VDI.destroy", iso).then_apply()
    assert action_of(example, example._commands).location == "debian.iso"


def test_a_host_makes_no_disk_of_a_file_outside_of_the_library() -> None:
    """All hosts that share the library would open it."""
    example = a_library()
    reported(example, *map(an_iso, ("../../etc/shadow.iso", "/etc/x.iso", "shadow", "..")))
    assert names(example) == {}
