"""The breakdown of an SR's storage usage."""

from typing import Final

from msgspec.structs import replace

from pool_master.core.log.storage_events import VdiMeasured
from shared.protocol.storage import DirectoryUsage
from shared.xenapi.refs import NULL, VbdRef, VdiRef
from tests.support.facts import GIB, OTHER_VM, VM, a_pool, running
from tests.support.spec import Example, given
from tests.support.storage import (
    SR,
    VDI,
    a_disk,
    an_sr,
    host_succeeded,
    vbd_created,
    vdi_created,
)

BASE: Final = VdiRef("OpaqueRef:base")
OTHER: Final = VdiRef("OpaqueRef:other")


def usage(example: Example, **sizes: int) -> list[tuple[str, int, int]]:
    """Who takes how much for disks and for snapshots, if the images have these sizes."""
    vdis = {"own": VDI, "base": BASE, "other": OTHER}
    for name, size in sizes.items():
        seen = VdiMeasured(vdi=vdis[name], virtual_size=GIB, physical_utilisation=size)
        example.record([seen])
    found = example.answer("SR.get_usage", SR)
    return [(each["VM"], int(each["disks"]), int(each["snapshots"])) for each in found]


def test_the_largest_is_first_and_a_disk_that_no_vm_has_is_named() -> None:
    example = a_disk(vdi_created(OTHER, name_label="left"))
    assert usage(example, own=5, other=7) == [(NULL, 7, 0), (VM, 5, 0)]


def test_what_only_snapshots_need_counts_as_theirs() -> None:
    example = a_disk(replace(vdi_created(OTHER), snapshot_of=VDI))
    assert usage(example, own=5, other=7) == [(VM, 5, 7)]


def test_an_image_that_several_vms_share_is_of_none_of_them() -> None:
    example = a_disk(
        replace(vdi_created(BASE), managed=False),
        vdi_created(OTHER, parent=BASE),
        vbd_created(VbdRef("OpaqueRef:vbd-2"), vm=OTHER_VM, vdi=OTHER),
    )
    assert usage(example, own=5, base=9, other=1) == [(OTHER_VM, 10, 0), (VM, 5, 0)]
    shared = a_disk(
        replace(vdi_created(BASE), managed=False),
        vdi_created(OTHER, parent=BASE),
        *(
            vbd_created(VbdRef(f"OpaqueRef:vbd-{vm}"), vm=vm, vdi=OTHER, userdevice="1")
            for vm in (VM, OTHER_VM)
        ),
    )
    assert usage(shared, base=9) == [(NULL, 9, 0)]


def said(used: int, image: int) -> DirectoryUsage:
    """What a host sees of the disk."""
    location = a_disk().pool.vdis[VDI].location
    return DirectoryUsage(size=100 * GIB, used=used, images={location: image})


def test_what_a_running_guest_has_written_is_known_without_a_scan() -> None:
    example = given(*a_pool(2), *an_sr(1, 2), vdi_created(), *running(), vbd_created())
    example.when_host_reports(said(9 * GIB, GIB), number=2).then()
    example.when_host_reports(said(9 * GIB, GIB)).then_apply()
    assert usage(example) == [(VM, GIB, 0)]
    assert example.pool.srs[SR].physical_utilisation == 9 * GIB
    example.when_host_reports(said(9 * GIB + 4096, GIB + 4096)).then()


def test_an_iso_is_of_no_vm_that_has_it_in_its_drive() -> None:
    example = given(*a_pool(1), *an_sr(1, type="iso"), vdi_created(), *running(), vbd_created())
    assert usage(example, own=5) == [(NULL, 5, 0)]


def test_the_data_of_a_cloned_disk_counts_once() -> None:
    example = a_disk(hosts=1)
    assert usage(example, own=9) == [(VM, 9, 0)]
    host_succeeded(example.when_called("VDI.clone", VDI, {}).then_apply(), 1).then_apply()
    assert len(example.pool.vdis) == 3
    assert sum(size for _, size, _ in usage(example)) == 9
