"""Live snapshots capture all disks at one moment, and lose no guest write."""

from typing import Any, Final

import pytest
from msgspec.structs import replace

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.halt_causes import HaltCause
from pool_master.core.reconciler.commands import plan_commands
from pool_master.core.rules.storage.disks import backing_locations, layers_of
from pool_master.core.rules.storage.lineage import in_lineage
from pool_master.core.state.savepoint import decode_pool, encode_pool
from pool_master.core.state.storage import StorageOperationRecord, StorageTask
from pool_master.core.storage.live_disks import LIVE_SNAPSHOT_CAPABILITY
from shared.protocol.messages import (
    CommandSucceeded,
    DomainChange,
    DomainChanged,
    DomainState,
)
from shared.protocol.storage import (
    CopyLiveDisks,
    CreateDisks,
    DeleteDisk,
    MergeImages,
    SnapshotLiveDisks,
)
from shared.xenapi.enums import Quiescence, VmOperation
from shared.xenapi.refs import NULL, VdiRef, VmRef, derive, derive_ref
from tests.support.facts import (
    HOST,
    VM,
    domain_observation,
    host_described,
    inventory,
    task,
    vm_started,
)
from tests.support.merges import coalesce
from tests.support.spec import Example
from tests.support.storage import (
    OTHER_VDI,
    SECOND,
    SR,
    VBD,
    VDI,
    a_disk,
    action_of,
    disk_observation,
    host_failed,
    host_lost_while_cloning,
    host_succeeded,
    record,
    vbd_created,
    vdi_created,
)

KEPT: Final = VmRef(derive_ref("c1", "VM"))
KEPT_VDI: Final = VdiRef(derive_ref("c1", "VDI/0"))
NEW_VDI: Final = VdiRef(derive_ref("c11", "VDI/0"))


def made_by(command: str, *what: str) -> tuple[Any, ...]:
    return tuple(disk_observation(f"{derive(command, name)}.qcow2") for name in what)


def live() -> Example:
    """A running VM with a disk, and one that it does not have yet, is being snapshotted."""
    second = vbd_created(SECOND, vdi=OTHER_VDI, userdevice="1")
    example = a_disk(vm_started(), vdi_created(OTHER_VDI), second)
    return example.when_called("VM.snapshot", VM, "live", []).then_apply()


def test_a_running_guests_disks_are_copied_by_its_host_as_of_one_moment() -> None:
    example = live()
    ((host, command),) = plan_commands(example.pool, [task(1)])
    action = command.action
    assert isinstance(action, CopyLiveDisks)
    assert (host, action.vm_uuid, action.incarnation) == (HOST, example.vm().uuid, 1)
    first, second = action.specs
    assert action.device_names == {first.name: "vda"}
    assert (first.source, first.base) == (example.pool.vdis[VDI].location, "")
    assert second.source == example.pool.vdis[OTHER_VDI].location
    again = decode_pool(encode_pool(example.pool))
    assert plan_commands(again, [task(1)]) == plan_commands(example.pool, [task(1)])

    example = host_succeeded(example, 1, *made_by("c1", "VDI/0", "VDI/1")).then_apply()

    kept = record(example, "VDI", KEPT_VDI)
    assert (kept["snapshot_of"], kept["parent"], kept["read_only"]) == (VDI, NULL, False)
    made = record(example, "VM", KEPT)
    assert made["power_state"] == "Halted"
    # By this Xen Orchestra starts a VM again that it has reverted.
    assert made["snapshot_info"] == {"power-state-at-snapshot": "Running"}
    assert record(example, "VBD", VBD)["currently_attached"] is True


def sharing(*more: ev.Event) -> Example:
    """A running VM with a disk, on a host that supports live snapshots."""
    return a_disk(
        host_described(1, capabilities=(LIVE_SNAPSHOT_CAPABILITY,)), vm_started(), *more, hosts=1
    )


def overlay_of(command: str, number: int = 0) -> str:
    return f"{in_lineage(derive(command, f'overlay/{number}'), a_disk().pool.vdis[VDI])}.qcow2"


def test_before_a_guest_writes_to_an_overlay_the_log_has_it() -> None:
    example = sharing().when_called("VM.snapshot", VM, "live", []).then_apply()
    before, overlay = example.pool.vdis[VDI].location, overlay_of("c1")
    made = action_of(example, 1)
    assert isinstance(made, CreateDisks)
    ((name, source, base),) = [(x.name, x.source, x.base) for x in made.specs]
    assert (name, source, base) == (overlay, before, before)

    example = host_succeeded(example, 1, disk_observation(overlay)).then_apply()

    assert example.pool.vdis[VDI].location == overlay
    base_disk = example.pool.vdis[example.pool.vdis[VDI].parent]
    assert (base_disk.location, base_disk.managed) == (before, False)
    action = action_of(example, 1)
    assert isinstance(action, SnapshotLiveDisks)
    assert [(x.device, x.source) for x in action.overlays] == [("vda", f"/srv/disks/{overlay}")]
    assert [(x.source, x.base) for x in action.specs] == [(before, before)]
    assert not action.specs[0].turns_source_into_base


def test_a_running_guests_snapshot_shares_a_base_with_its_disk() -> None:
    example = sharing().when_called("VM.snapshot", VM, "live", []).then_apply()
    example = host_succeeded(example, 1, disk_observation(overlay_of("c1"))).then_apply()
    example = host_succeeded(example, 1, *made_by("c1", "VDI/0")).then_apply()

    kept, disk = record(example, "VDI", KEPT_VDI), record(example, "VDI", VDI)
    assert (kept["snapshot_of"], kept["read_only"]) == (VDI, False)
    assert kept["parent"] == disk["parent"] != NULL
    assert record(example, "VM", KEPT)["snapshot_of"] == VM
    assert example.pool.tasks[task(1)].result == f"<value>{KEPT}</value>"
    assert disk["current_operations"] == {}


@pytest.mark.parametrize("result", [Quiescence.QUIESCED, Quiescence.FAILED, None])
def test_a_snapshot_records_the_result_of_its_freeze_unless_that_is_disabled(
    result: Quiescence | None,
) -> None:
    setting = ev.FieldSet(object_class="VM", ref=VM, field="quiesce", value=result is not None)
    example = sharing(setting).when_called("VM.snapshot", VM, "live", []).then_apply()
    example = host_succeeded(example, 1, disk_observation(overlay_of("c1"))).then_apply()
    action = action_of(example, 1)
    assert isinstance(action, SnapshotLiveDisks)
    assert action.quiesce is setting.value
    example = host_succeeded(example, 1, *made_by("c1", "VDI/0"), quiescence=result).then_apply()
    assert record(example, "VM", KEPT)["snapshot_quiescence"] == (result or "disabled")


def test_a_snapshot_that_fails_half_way_leaves_the_disk_as_the_log_has_it() -> None:
    example = sharing().when_called("VM.snapshot", VM, "live", []).then_apply()
    example = host_succeeded(example, 1, disk_observation(overlay_of("c1"))).then_apply()
    example = host_failed(example, 1, "SR_FULL", "2", "1").then_apply()
    assert KEPT not in example.pool.vms
    assert KEPT_VDI not in example.pool.vdis
    assert example.pool.vdis[VDI].location == overlay_of("c1")


@pytest.mark.parametrize("message", ["snapshot", "clone"])
def test_a_disk_in_use_is_snapshotted_and_cloned_by_its_guests_host(message: str) -> None:
    example = sharing().when_called(f"VDI.{message}", VDI, {}).then_apply()
    assert example.vm().current_operations == {task(1): VmOperation.SNAPSHOT}
    example.when_called("VDI.snapshot", VDI, {}).then_refused(
        "OTHER_OPERATION_IN_PROGRESS", "VDI", VDI, "snapshot", task(1)
    )
    example = host_succeeded(example, 1, disk_observation(overlay_of("c1"))).then_apply()
    example = host_succeeded(example, 1, *made_by("c1", "VDI/0")).then_apply()
    made = record(example, "VDI", KEPT_VDI)
    assert made["is_a_snapshot"] is (message == "snapshot")
    assert made["parent"] == record(example, "VDI", VDI)["parent"]
    assert example.pool.tasks[task(1)].result == f"<value>{KEPT_VDI}</value>"


def snapped_live(*names: str) -> tuple[Example, list[VmRef]]:
    """A running VM with snapshots that were made one after another."""
    example, kept = sharing(), []
    for name in names:
        example = example.when_called("VM.snapshot", VM, name, []).then_apply()
        number = example._commands
        command = f"c{number}"
        example = host_succeeded(
            example, number, disk_observation(overlay_of(command))
        ).then_apply()
        example = host_succeeded(example, number, *made_by(command, "VDI/0")).then_apply()
        kept.append(VmRef(derive_ref(command, "VM")))
    return example, kept


def destroy(example: Example, snapshot: VmRef) -> Example:
    """Destroy a snapshot's disk."""
    (vbd,) = record(example, "VM", snapshot)["VBDs"]
    disk = record(example, "VBD", vbd)["VDI"]
    example = example.when_called("VDI.destroy", disk).then_apply()
    return host_succeeded(example, example._commands).then_apply()


def lose(example: Example, snapshot: VmRef) -> Example:
    """Destroy a snapshot's disk, and run the coalescing controller."""
    return coalesce(destroy(example, snapshot))


def test_images_that_no_snapshot_needs_are_merged_while_the_guest_runs() -> None:
    example, (first, second) = snapped_live("first", "second")
    example = destroy(example, first)
    before = [layer.location for layer in layers_of(example.pool, example.pool.vdis[VDI])]
    example = lose(example, second)

    (merging,) = example.pool.in_flight(StorageOperationRecord).values()
    ((host, command),) = plan_commands(example.pool, [merging.task])
    action = command.action
    assert isinstance(action, MergeImages)
    assert (host, action.device) == (HOST, "vda")
    assert [action.above, action.top, action.base] == before
    body = CommandSucceeded(
        command_id=command.command_id, task=merging.task, vm_uuid="", incarnation=0
    )
    example = example.when_host_reports(body).then_apply()
    ((_, command),) = plan_commands(example.pool, [merging.task])
    assert isinstance(command.action, DeleteDisk)
    assert command.action.location == before[1]
    body = replace(body, command_id=command.command_id)
    example = example.when_host_reports(body).then_apply()
    after = [layer.location for layer in layers_of(example.pool, example.pool.vdis[VDI])]
    assert after == [before[0], before[2]]
    assert merging.task not in example.pool.in_flight(StorageOperationRecord)


def test_images_of_all_disks_are_merged_one_disk_after_another() -> None:
    """Or those of all but one would become more and more with each backup."""
    second = vbd_created(SECOND, vdi=OTHER_VDI, userdevice="1")
    has_overlays = host_described(1, capabilities=(LIVE_SNAPSHOT_CAPABILITY,))
    example = a_disk(has_overlays, vdi_created(OTHER_VDI), second, vm_started(), hosts=1)
    kept = list[VdiRef]()
    for name in ("first", "second"):
        example = example.when_called("VM.snapshot", VM, name, []).then_apply()
        number = example._commands
        own = f"c{number}"
        overlays = (disk_observation(overlay_of(own, place)) for place in (0, 1))
        example = host_succeeded(example, number, *overlays).then_apply()
        example = host_succeeded(example, number, *made_by(own, "VDI/0", "VDI/1")).then_apply()
        kept += (VdiRef(derive_ref(own, f"VDI/{place}")) for place in (0, 1))
    for disk in kept:
        example = example.when_called("VDI.destroy", disk).then_apply()
        example = host_succeeded(example, example._commands).then_apply()

    merged = list[str]()
    while operations := coalesce(example).pool.in_flight(StorageOperationRecord):
        ((_, command),) = plan_commands(example.pool, [*operations])
        if isinstance(command.action, MergeImages):
            merged.append(command.action.device)
        example = example.when_host_reports(
            CommandSucceeded(
                command_id=command.command_id, task=command.task, vm_uuid="", incarnation=0
            )
        ).then_apply()
    assert merged == ["vda", "vda", "vdb", "vdb"]  # A commit and a pull for each disk.


def test_no_merge_begins_while_a_snapshot_is_being_made() -> None:
    """It will be built on an image into which the merge would write."""
    example, (first, second) = snapped_live("first", "second")
    example = destroy(example, first).when_called("VM.snapshot", VM, "third", []).then_apply()
    (snapshot,) = example.pool.in_flight(StorageOperationRecord)
    assert list(lose(example, second).pool.in_flight(StorageOperationRecord)) == [snapshot]


@pytest.mark.parametrize("source", [VDI, OTHER_VDI])
def test_only_images_on_which_a_lost_host_may_have_built_are_not_merged(source: VdiRef) -> None:
    example, (first, second) = snapped_live("first", "second")
    example = destroy(example.and_given(vdi_created(OTHER_VDI)), first)
    example = lose(example.and_given(*host_lost_while_cloning(2, source)), second)
    merging = [x.kind for x in example.pool.in_flight(StorageOperationRecord).values()]
    assert merging == ([] if source == VDI else [StorageTask.MERGE])


def test_a_merge_whose_image_got_another_user_is_sent_without_images_so_that_it_ends() -> None:
    example, (first, second) = snapped_live("first", "second")
    example = lose(destroy(example, first), second)
    (merging,) = example.pool.in_flight(StorageOperationRecord).values()
    example = example.and_given(vdi_created(OTHER_VDI, parent=merging.vdi))
    ((_, command),) = plan_commands(example.pool, [merging.task])
    assert isinstance(command.action, MergeImages)
    assert (command.action.above, command.action.top, command.action.base) == ("", "", "")


def test_a_merge_whose_vm_was_destroyed_is_sent_all_the_same_so_that_it_ends() -> None:
    example, (first, second) = snapped_live("first", "second")
    example = lose(destroy(example, first), second)
    (merging,) = example.pool.in_flight(StorageOperationRecord).values()
    example = example.and_given(ev.VmHalted(vm=VM, reason="ended"), ev.VmDestroyed(vm=VM))
    ((_, command),) = plan_commands(example.pool, [merging.task])
    assert isinstance(command.action, MergeImages)
    assert command.action.vm_uuid not in {"", VM}


def test_a_merge_counts_only_for_the_guest_that_has_made_it() -> None:
    """Its host takes it back before another one starts: what was merged must not be deleted then."""
    example, (first, second) = snapped_live("first", "second")
    example = lose(destroy(example, first), second)
    before = backing_locations(example.pool, example.pool.vdis[VDI])
    (merging,) = example.pool.in_flight(StorageOperationRecord).values()
    example = example.and_given(
        ev.VmHalted(vm=VM, reason="killed"), ev.VmStarted(vm=VM, host=HOST, domid=2, incarnation=2)
    )
    body = CommandSucceeded(
        command_id=merging.command_id, task=merging.task, vm_uuid="", incarnation=0
    )
    example = example.when_host_reports(body).then_apply()
    assert example.pool.in_flight(StorageOperationRecord) == {}
    assert backing_locations(example.pool, example.pool.vdis[VDI]) == before


def test_a_scan_that_began_before_a_snapshot_misses_no_disk() -> None:
    example = sharing().when_called("SR.scan", SR).then_apply()
    before = disk_observation(example.pool.vdis[VDI].location)
    example = example.when_called("VM.snapshot", VM, "live", []).then_apply()
    example = host_succeeded(example, 2, disk_observation(overlay_of("c2"))).then_apply()
    example = host_succeeded(example, 2, *made_by("c2", "VDI/0")).then_apply()
    example = host_succeeded(example, 1, before).then_apply()
    assert len(example.pool.vdis) == 3
    assert not any(vdi.missing for vdi in example.pool.vdis.values())


@pytest.mark.parametrize("is_made", [True, False])
def test_the_overlays_of_a_snapshot_whose_host_was_lost_are_deleted(is_made: bool) -> None:
    """No scan could tell them from disks of which the log does not know yet."""
    example = sharing().when_called("VM.snapshot", VM, "live", []).then_apply()
    disk, overlay = example.pool.vdis[VDI].location, overlay_of("c1")
    example = example.when_lost(HOST).then_apply().and_given(ev.HostBecameLive(host=HOST))
    example = example.when_called("SR.scan", SR).then_apply()
    left = [replace(disk_observation(overlay), backing=disk)] if is_made else []

    example = host_succeeded(example, example._commands, disk_observation(disk), *left).then_apply()

    assert "snapshot" in record(example, "VDI", VDI)["allowed_operations"]
    (deleting,) = example.pool.in_flight(StorageOperationRecord).values()
    ((_, command),) = plan_commands(example.pool, [deleting.task])
    assert isinstance(command.action, DeleteDisk)
    assert command.action.location == overlay
    body = CommandSucceeded(
        command_id=command.command_id, task=command.task, vm_uuid="", incarnation=0
    )
    example = example.when_host_reports(body).then_apply()
    assert list(example.pool.vdis) == [VDI]


def test_a_scan_does_not_treat_an_unreported_merge_as_complete() -> None:
    """If the host died at its end, the disk names the lower image, which may not have the data yet."""
    example, (first, second) = snapped_live("first", "second")
    example = lose(destroy(example, first), second)
    disk, top, base = (x.location for x in layers_of(example.pool, example.pool.vdis[VDI]))
    example = example.when_lost(HOST).then_apply().and_given(ev.HostBecameLive(host=HOST))
    example = example.when_called("SR.scan", SR).then_apply()
    found = {disk: base, top: base, base: ""}
    seen_now = [replace(disk_observation(name), backing=below) for name, below in found.items()]
    example = host_succeeded(example, example._commands, *seen_now).then_apply()
    assert backing_locations(example.pool, example.pool.vdis[VDI]) == (top, base)


def test_the_lowest_images_are_merged_first_as_a_merge_may_have_ended_unseen() -> None:
    example, kept = snapped_live("first", "second", "third")
    disks = [disk.ref for disk in example.pool.vdis.values() if disk.is_a_snapshot]
    assert len(disks) == len(kept)
    coalesce(example.and_given(*(sev.VdiDestroyed(vdi=disk) for disk in disks)))

    (merging,) = example.pool.in_flight(StorageOperationRecord).values()
    ((_, command),) = plan_commands(example.pool, [merging.task])
    assert isinstance(command.action, MergeImages)
    layers = [layer.location for layer in layers_of(example.pool, example.pool.vdis[VDI])]
    assert [command.action.above, command.action.top, command.action.base] == layers[-3:]
    assert len(layers) > 3


def test_a_disk_in_use_is_copied_as_of_one_moment() -> None:
    example = sharing().when_called("VDI.copy", VDI, NULL, NULL, NULL).then_apply()
    action = action_of(example, 1)
    assert isinstance(action, CopyLiveDisks)
    assert list(action.device_names.values()) == ["vda"]
    example.when_called("VM.snapshot", VM, "live", []).then_refused(
        "OTHER_OPERATION_IN_PROGRESS", "VM", VM, "snapshot", task(1)
    )


def test_a_guest_that_ends_meanwhile_is_not_overlooked() -> None:
    example = live()
    gone = DomainChanged(
        change=DomainChange.DESTROYED, observation=domain_observation(DomainState.SHUTOFF)
    )
    halted = ev.VmHalted(
        vm=VM, reason="stopped outside the pool", cause=HaltCause.DESTROYED, incarnation_left=1
    )
    example.when_host_reports(gone).then(halted)
    assert example.when_host_reports(inventory(1)).then_apply().vm().resident_on == NULL


def test_a_guest_on_its_way_to_another_host_is_not_copied() -> None:
    example = live()
    example.when_called("VM.pool_migrate", VM, HOST, {}).then_refused(
        "OTHER_OPERATION_IN_PROGRESS", "VM", VM, "snapshot", task(1)
    )
    example.when_called("VM.hard_shutdown", VM).then_apply()


def test_a_lost_host_copies_nothing() -> None:
    example = live().when_lost(HOST).then_apply()
    assert example.pool.tasks[task(1)].error_info == ("HOST_OFFLINE", HOST)
    example.when_called("VM.snapshot", VM, "live", []).then_refused("HOST_OFFLINE", HOST)


def test_a_suspended_guests_disks_are_copied_in_full_because_its_image_names_them() -> None:
    example = a_disk(vm_started(), ev.VmSuspended(vm=VM, image="image"))
    example = example.when_called("VM.snapshot", VM, "saved", []).then_apply()
    action = action_of(example, 1)
    assert isinstance(action, CopyLiveDisks)
    assert (action.device_names, action.specs[0].base) == ({}, "")
    example.when_called("VM.resume", VM, False, False).then_refused(
        "OTHER_OPERATION_IN_PROGRESS", "VM", VM, "snapshot", task(1)
    )


def cloning_live() -> Example:
    """A guest is being cloned. It has its overlay, and the leader has changed since."""
    example = sharing().when_called("VM.clone_live", VM, "twin").then_apply()
    example = host_succeeded(example, 1, disk_observation(overlay_of("c1"))).then_apply()
    again = decode_pool(encode_pool(example.pool))
    assert plan_commands(again, [task(1)]) == plan_commands(example.pool, [task(1)])
    return example


def test_the_clone_of_a_guest_is_thin_and_appears_with_its_disks_in_one_commit() -> None:
    example = cloning_live()
    assert KEPT not in example.pool.vms
    assert example.vm().current_operations == {task(1): VmOperation.SNAPSHOT}

    example = host_succeeded(example, 1, *made_by("c1", "VDI/0")).then_apply()

    disk = example.pool.vdis[KEPT_VDI]
    assert (disk.parent, disk.is_a_snapshot) == (example.pool.vdis[VDI].parent, False)
    assert not example.pool.vms[KEPT].config.is_a_template
    assert example.pool.operations == {}
