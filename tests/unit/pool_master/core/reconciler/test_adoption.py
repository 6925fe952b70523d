"""SRs and disks that the pool does not know: found by a scan, introduced by name, and forgotten."""

from typing import Any

import pytest

from pool_master.core.log import storage_events as sev
from pool_master.core.reconciler.commands import plan_commands
from pool_master.core.state.storage import StorageOperationRecord
from shared.protocol.storage import AttachStorage, DiskObservation, ScanStorage
from shared.xenapi.refs import NULL, NULL_VDI, SrRef, VdiRef, derive, derive_ref
from tests.support.facts import GIB, HOST, VM, a_pool, task, vm_started
from tests.support.spec import Example, given
from tests.support.storage import (
    SR,
    SR_UUID,
    VDI,
    a_disk,
    action_of,
    an_sr,
    host_failed,
    host_succeeded,
    record,
    vdi_created,
)

BASE, OVERLAY, OTHER = (derive(name, "disk") for name in ("base", "overlay", "other"))


def lying(uuid: str, backing: str | None = "", made_as: str = "qcow2") -> DiskObservation:
    """A disk as a host finds it."""
    return DiskObservation(
        location=f"{uuid}.{made_as}",
        virtual_size=2 * GIB,
        physical_utilisation=4096,
        format=made_as,
        backing=f"{backing}.qcow2" if backing else backing,
    )


def scanned(*disks: DiskObservation) -> Example:
    """An SR of which the pool knew no disk, after a scan that found these."""
    begun = given(*a_pool(1), *an_sr(1)).when_called("SR.scan", SR).then_apply()
    return host_succeeded(begun, 1, *disks).then_apply()


def by_location(example: Example) -> dict[str, dict[str, Any]]:
    return {
        vdi.location.rpartition(".")[0]: record(example, "VDI", ref)
        for ref, vdi in example.pool.vdis.items()
    }


def test_a_scan_finds_disks_that_the_pool_does_not_know() -> None:
    found = by_location(scanned(lying(OTHER, made_as="raw"), lying(OVERLAY)))

    assert found[OTHER]["uuid"] == OTHER
    assert found[OTHER]["virtual_size"] == 2 * GIB
    assert found[OTHER]["managed"] is True
    assert found[OTHER]["allowed_operations"] == found[OVERLAY]["allowed_operations"]
    assert "forget" in found[OTHER]["allowed_operations"]


def test_a_found_disk_keeps_its_base_and_is_not_taken_for_unwritten() -> None:
    example = scanned(lying(OVERLAY, BASE), lying(BASE))
    found = by_location(example)
    base = next(ref for ref, vdi in example.pool.vdis.items() if vdi.uuid == BASE)
    overlay = next(vdi for vdi in example.pool.vdis.values() if vdi.uuid == OVERLAY)

    assert (found[BASE]["managed"], found[BASE]["name_label"]) == (False, "base copy")
    assert found[OVERLAY]["parent"] == base
    # A clone of a disk that was never written to is a clone of its base. This disk may hold a
    # guest's data.
    assert overlay.is_pristine is False
    example.when_called("VDI.forget", overlay.ref).then_refused(
        "OPERATION_NOT_ALLOWED",
        "the VDI shares its data with other disks; copy it or destroy it instead",
    )


@pytest.mark.parametrize(
    "disks",
    [
        (lying(OVERLAY, None),),
        (lying(OVERLAY, BASE),),
        (lying(OVERLAY, BASE), lying(BASE, OVERLAY)),
        (lying(OVERLAY, BASE), lying(BASE, None)),
    ],
    ids=["leads elsewhere", "base not there", "circle", "base leads elsewhere"],
)
def test_a_disk_that_cannot_be_read_whole_within_its_sr_stays_unknown(
    disks: tuple[DiskObservation, ...],
) -> None:
    assert by_location(scanned(*disks)) == {}


def test_a_disk_built_on_one_that_a_guest_may_write_to_stays_unknown() -> None:
    known = vdi_created()
    begun = given(*a_pool(1), *an_sr(1), known).when_called("SR.scan", SR).then_apply()
    below = lying(known.uuid)
    found = by_location(host_succeeded(begun, 1, below, lying(OVERLAY, known.uuid)).then_apply())
    assert list(found) == [known.uuid]


def test_a_scan_ignores_disks_that_are_created_or_deleted_meanwhile() -> None:
    example = a_disk(hosts=1).when_called("SR.scan", SR).then_apply()
    location = example.pool.vdis[VDI].location
    forgotten = given(*a_pool(1), *an_sr(1), vdi_created()).when_called("SR.scan", SR).then_apply()
    forgotten = forgotten.when_called("VDI.forget", VDI).then(sev.VdiForgotten(vdi=VDI))
    seen = lying(location.rpartition(".")[0])
    assert by_location(host_succeeded(forgotten, 1, seen).then_apply()) == {}

    cloning = example.when_called("VDI.clone", VDI, {}).then_apply()
    (new_disk,) = cloning.pool.in_flight(StorageOperationRecord)[task(2)].new_disks
    looked = host_succeeded(
        cloning, 1, seen, lying(new_disk.uuid, new_disk.base), lying(new_disk.base)
    ).then_apply()
    assert list(looked.pool.vdis) == [VDI]


def test_the_uuid_of_a_file_that_was_copied_from_another_sr_stays_with_the_first() -> None:
    other = vdi_created(sr=SrRef(derive_ref("other", "SR")))
    begun = given(*a_pool(1), *an_sr(1), *an_sr(1, sr=other.config.SR), other)
    begun = begun.when_called("SR.scan", SR).then_apply()
    example = host_succeeded(begun, 1, lying(other.uuid)).then_apply()
    assert example.pool.uuids["VDI", other.uuid] == VDI
    assert len({vdi.uuid for vdi in example.pool.vdis.values()}) == 2


def introduce(
    uuid: str = "", location: str = f"{OTHER}.qcow2", *, is_snapshot: bool = False
) -> tuple[Any, ...]:
    """The parameters of VDI.introduce, all of them."""
    names = ("old disk", "found again")
    more = (True, "0", "0", NULL, is_snapshot, "19700101T00:00:00Z", NULL_VDI)
    return (uuid, *names, SR, "user", False, False, {"k": "v"}, location, {}, {}, *more)


def test_a_disk_is_introduced_when_a_host_has_found_it() -> None:
    begun = given(*a_pool(1), *an_sr(1)).when_called("VDI.introduce", *introduce(BASE)).then_apply()
    assert isinstance(action_of(begun, 1), ScanStorage)
    assert list(record(begun, "SR", SR)["current_operations"].values()) == ["vdi_introduce"]
    assert not begun.pool.vdis

    ended = host_succeeded(begun, 1, lying(OVERLAY), lying(OTHER)).then_apply()

    vdi = VdiRef(derive_ref("c1", "VDI/0"))
    assert list(ended.pool.vdis) == [vdi]
    made = record(ended, "VDI", vdi)
    assert (made["uuid"], made["name_label"], made["other_config"]) == (
        BASE,
        "old disk",
        {"k": "v"},
    )
    assert (made["virtual_size"], made["location"]) == (2 * GIB, f"{OTHER}.qcow2")
    assert ended.pool.tasks[task(1)].result == f"<value>{vdi}</value>"
    assert plan_commands(ended.pool, [task(1)]) == []


def test_a_disk_that_is_not_there_is_not_introduced() -> None:
    begun = given(*a_pool(1), *an_sr(1)).when_called("VDI.introduce", *introduce()).then_apply()
    ended = host_succeeded(begun, 1).then_apply()
    assert not ended.pool.vdis
    assert ended.pool.tasks[task(1)].error_info[0] == "SR_BACKEND_FAILURE"


def test_a_disk_that_came_to_be_known_meanwhile_is_not_introduced_again() -> None:
    begun = given(*a_pool(1), *an_sr(1)).when_called("VDI.introduce", *introduce()).then_apply()
    begun = begun.when_called("VDI.introduce", *introduce()).then_apply()
    first = host_succeeded(begun, 1, lying(OTHER)).then_apply()
    ended = host_succeeded(first, 2, lying(OTHER)).then_apply()
    assert len(ended.pool.vdis) == 1
    assert ended.pool.tasks[task(2)].error_info == ("LOCATION_NOT_UNIQUE", SR, f"{OTHER}.qcow2")


def test_what_cannot_be_introduced_is_refused_at_once() -> None:
    known = vdi_created()
    pool = given(*a_pool(1), *an_sr(1), known)

    def refused(*parameters: Any) -> Any:
        return pool.when_called("VDI.introduce", *parameters)

    refused(*introduce(location=known.location)).then_refused(
        "LOCATION_NOT_UNIQUE", SR, known.location
    )
    refused(*introduce(known.uuid)).then_refused(
        "UNIQUENESS_CONSTRAINT_VIOLATION", "VDI", "uuid", known.uuid
    )
    refused(*introduce("mine")).then_refused("INVALID_VALUE", "uuid", "mine")
    refused(*introduce(is_snapshot=True)).then_refused(
        "VALUE_NOT_SUPPORTED", "is_a_snapshot", "true", "a snapshot cannot be introduced"
    )
    given(*a_pool(1), *an_sr()).when_called("VDI.introduce", *introduce()).then_refused(
        "SR_HAS_NO_PBDS", SR
    )


def test_a_forgotten_disk_leaves_the_pool_and_a_scan_finds_it_again() -> None:
    location = a_disk(hosts=1).pool.vdis[VDI].location
    forgotten = a_disk(hosts=1).when_called("VDI.forget", VDI).then(sev.VdiForgotten(vdi=VDI))
    assert not forgotten.pool.vdis
    assert not forgotten.pool.vbds
    scanning = forgotten.when_called("SR.scan", SR).then_apply()
    again = host_succeeded(scanning, 2, lying(location.rpartition(".")[0])).then_apply()
    assert [vdi.location for vdi in again.pool.vdis.values()] == [location]
    a_disk(vm_started()).when_called("VDI.forget", VDI).then_refused("VDI_IN_USE", VDI, "forget")


def test_an_sr_that_was_made_before_is_introduced_and_found_by_its_uuid() -> None:
    said = (OTHER, "old", "brought", "file", "user", False, {"k": "v"})
    example = given(*a_pool(1)).when_called("SR.introduce", *said).then_apply()
    sr = derive_ref("c1", "SR")
    made = record(example, "SR", sr)
    assert (made["uuid"], made["name_label"], made["shared"]) == (OTHER, "old", False)
    assert made["VDIs"] == []

    pbd = {"host": HOST, "SR": sr, "device_config": {"location": "/srv/old"}, "other_config": {}}
    example = example.when_called("PBD.create", pbd).then_apply()
    example = example.when_called("PBD.plug", derive_ref("c2", "PBD")).then_apply()
    action = action_of(example, 3)
    assert isinstance(action, AttachStorage)
    assert (action.is_new, action.storage.sr_uuid) == (False, OTHER)

    example.when_called("SR.introduce", *said).then_refused("SR_UUID_EXISTS", OTHER)
    example.when_called("SR.introduce", "mine", *said[1:]).then_refused(
        "INVALID_VALUE", "uuid", "mine"
    )
    example.when_called("SR.introduce", BASE, "a", "b", "zfs", "", False, {}).then_refused(
        "SR_UNKNOWN_DRIVER", "zfs"
    )


def test_an_image_that_its_host_does_not_find_is_missing_by_the_names_that_clients_know() -> None:
    begun = a_disk(hosts=1).when_called("VM.clone", VM, "twin").then_apply()
    failed = host_failed(
        begun, 1, "VDI_MISSING", SR_UUID, begun.pool.vdis[VDI].location
    ).then_apply()
    assert failed.pool.tasks[task(1)].error_info == ("VDI_MISSING", SR, VDI)
