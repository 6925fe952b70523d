"""Clones of halted disks in SRs without hard links, and the formats of local LVM SRs."""

from pool_master.core.log import events as ev
from pool_master.core.log.storage_events import VdiCreated
from pool_master.core.reconciler.storage.sagas import decide_storage_host_lost
from pool_master.core.rules.storage.sr_types import formats_of
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.state.with_changes import with_changes
from shared.protocol.storage import DiskObservation
from shared.storage.sr_types import LVM_OVERLAYS_CAPABILITY
from tests.support.facts import HOST, a_pool, task
from tests.support.spec import Example, given
from tests.support.storage import SR, VDI, action_of, an_sr, host_succeeded, vdi_created


def a_disk_on_lvm() -> Example:
    example = given(*a_pool(1), *an_sr(1, type="lvm", device_config={"vg": "a"}), vdi_created())
    host = example.pool.hosts[HOST]
    assert formats_of(example.pool, example.pool.srs[SR]) == ("raw",), "an earlier release"
    capabilities = (*host.capabilities, LVM_OVERLAYS_CAPABILITY)
    example.pool.put(with_changes(host, capabilities=capabilities))
    return example


def test_a_halted_disk_moves_to_an_overlay_and_its_image_becomes_the_base() -> None:
    example = a_disk_on_lvm()
    image = example.pool.vdis[VDI].location
    example.when_called("VDI.snapshot", VDI, {}).then_apply()
    overlay, snapshot = action_of(example, 1).specs
    assert (overlay.base, overlay.replaces_base, overlay.is_read_only) == (image, True, False)
    assert (snapshot.base, snapshot.is_read_only) == (image, True)

    host_succeeded(example, 1).then_apply()

    disk = example.pool.vdis[VDI]
    assert (disk.location, example.pool.vdis[disk.parent].location) == (overlay.name, image)
    example.when_called("VDI.clone", VDI, {}).then_apply()
    assert [spec.base for spec in action_of(example, 3).specs] == [image]


def test_the_images_of_a_lost_host_are_recorded_for_deletion() -> None:
    example = a_disk_on_lvm()
    example.when_called("VDI.clone", VDI, {}).then_apply()
    names = [spec.name for spec in action_of(example, 1).specs]
    operation = example.pool.in_flight(StorageOperationRecord)[task(1)]

    *created, failed = decide_storage_host_lost(example.pool, operation)

    assert isinstance(failed, ev.TaskFailed)
    assert [(x.location, x.managed) for x in created if isinstance(x, VdiCreated)] == [
        (name, False) for name in names
    ]


def test_a_disk_that_was_ordered_before_the_update_of_its_host_stays_raw() -> None:
    example = a_disk_on_lvm()
    updated = example.pool.hosts[HOST]
    example.pool.put(with_changes(updated, capabilities=()))
    example.when_called("VDI.copy", VDI, SR).then_apply()
    (copy,) = action_of(example, 1).specs
    example.pool.put(updated)

    disk = DiskObservation(
        location=copy.name, virtual_size=copy.size, physical_utilisation=0, format="raw"
    )
    host_succeeded(example, 1, disk).then_apply()

    assert copy.format == "raw"
    assert (copy.name, "raw") in {(x.location, x.format) for x in example.pool.vdis.values()}
