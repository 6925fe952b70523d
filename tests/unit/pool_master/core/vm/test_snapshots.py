"""VM.snapshot and VM.revert: the saved state, its owner, and its restoration."""

from typing import Any, Final

from pool_master.core.reconciler.commands import plan_commands
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.state.with_changes import with_changes
from shared.protocol.messages import (
    HostNetwork,
)
from shared.protocol.storage import (
    CreateDisks,
    DeleteDisk,
)
from shared.xenapi.enums import VmOperation
from shared.xenapi.refs import NULL, VdiRef, VmRef, derive, derive_ref
from tests.support.facts import (
    VM,
    inventory,
    operation_accepted,
    task,
    vm_started,
)
from tests.support.spec import Example
from tests.support.storage import (
    OTHER_VBD,
    OTHER_VDI,
    SECOND,
    VBD,
    VDI,
    a_disk,
    action_of,
    disk_observation,
    host_failed,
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


def snapped() -> Example:
    """A halted VM with one disk, and its snapshot."""
    example = a_disk(hosts=1).when_called("VM.snapshot", VM, "before", []).then_apply()
    return host_succeeded(example, 1, *made_by("c1", "base/0", "VDI/0")).then_apply()


def reverting() -> Example:
    return snapped().skip_commands(10).when_called("VM.revert", KEPT).then_apply()


def reverted() -> Example:
    return host_succeeded(reverting(), 11, *made_by("c11", "VDI/0")).then_apply()


def test_a_snapshot_records_its_vm_and_time() -> None:
    example = snapped()
    made = record(example, "VM", KEPT)
    assert (made["name_label"], made["is_a_snapshot"], made["is_a_template"]) == (
        "before",
        True,
        True,
    )
    assert (made["snapshot_of"], made["parent"]) == (VM, NULL)
    assert made["snapshot_time"] > record(example, "VM", VM)["snapshot_time"]
    allowed = "clone copy destroy export metadata_export revert"
    assert " ".join(made["allowed_operations"]) == allowed
    origin = record(example, "VM", VM)
    assert (origin["snapshots"], origin["parent"], origin["is_a_snapshot"]) == (
        [KEPT],
        KEPT,
        False,
    )
    assert made["children"] == [VM]
    disk = record(example, "VDI", KEPT_VDI)
    assert (disk["is_a_snapshot"], disk["snapshot_of"], disk["read_only"]) == (True, VDI, False)
    assert record(example, "VDI", VDI)["snapshots"] == [KEPT_VDI]
    assert example.pool.tasks[task(1)].result == f"<value>{KEPT}</value>"


def test_snapshots_follow_one_another() -> None:
    example = snapped().skip_commands(20).when_called("VM.snapshot", VM, "later", []).then_apply()
    example = host_succeeded(example, 21, *made_by("c21", "VDI/0")).then_apply()
    later = VmRef(derive_ref("c21", "VM"))
    assert record(example, "VM", later)["parent"] == KEPT
    assert record(example, "VM", KEPT)["children"] == [later]
    assert record(example, "VM", VM)["snapshots"] == [KEPT, later]
    example = example.when_called("VM.destroy", later).then_apply()
    assert record(example, "VM", VM)["parent"] == KEPT
    example = example.when_called("VM.destroy", VM).then_apply()
    left = record(example, "VM", KEPT)
    assert (left["snapshot_of"], left["children"]) == (NULL, [])


def test_disks_that_are_ignored_are_not_kept() -> None:
    second = vbd_created(OTHER_VBD, vdi=OTHER_VDI, userdevice="1")
    example = a_disk(vdi_created(OTHER_VDI), second, hosts=1)
    example = example.when_called("VM.snapshot", VM, "before", [OTHER_VDI]).then_apply()
    action = action_of(example, 1)
    assert isinstance(action, CreateDisks)
    assert [order.source for order in action.specs] == [example.pool.vdis[VDI].location]
    example = host_succeeded(example, 1, *made_by("c1", "base/0", "VDI/0")).then_apply()
    assert len(record(example, "VM", KEPT)["VBDs"]) == 1


def test_a_snapshot_that_fails_leaves_nothing() -> None:
    example = a_disk(hosts=1).when_called("VM.snapshot", VM, "before", []).then_apply()
    assert example.vm().current_operations == {task(1): VmOperation.SNAPSHOT}
    host_failed(example, 1, "SR_FULL", "2", "1").then_apply()
    assert list(example.pool.vdis) == [VDI]
    assert KEPT not in example.pool.vms
    assert example.vm().current_operations == {}


def test_a_vm_without_disks_is_snapshotted_immediately() -> None:
    example = a_disk(hosts=1).when_called("VBD.destroy", VBD).then_apply()
    example = example.skip_commands(5).when_called("VM.snapshot", VM, "bare", []).then_apply()
    kept = derive_ref("c6", "VM")
    assert record(example, "VM", kept)["snapshot_of"] == VM
    example.when_called("VM.revert", kept).then_apply()


def test_invalid_snapshot_requests_are_refused() -> None:
    example = snapped()
    example.when_called("VM.snapshot_with_quiesce", VM, "x").then_refused(
        "VM_BAD_POWER_STATE", VM, "running", "halted"
    )
    example.when_called("VM.checkpoint", VM, "x").then_refused(
        "VM_BAD_POWER_STATE", VM, "paused, running, suspended", "halted"
    )
    example.when_called("VM.snapshot", KEPT, "x", []).then_refused(
        "VM_IS_SNAPSHOT", KEPT, "snapshot"
    )
    example.when_called("VM.start", KEPT, False, False).then_refused(
        "VM_IS_SNAPSHOT", KEPT, "start"
    )
    example.when_called("VM.revert", VM).then_refused("REVERT_ONLY_ALLOWED_ON_SNAPSHOT")
    example.and_given(vm_started())
    example.when_called("VM.snapshot_with_quiesce", VM, "x").then_refused(
        "VM_SNAPSHOT_WITH_QUIESCE_NOT_SUPPORTED", VM
    )


# --- revert


def test_a_reverted_vm_has_new_disks_and_what_they_replace_is_destroyed() -> None:
    example = reverted()
    (vbd,) = record(example, "VM", VM)["VBDs"]
    new = record(example, "VBD", vbd)["VDI"]
    assert new == NEW_VDI
    disk = record(example, "VDI", new)
    assert (disk["read_only"], disk["is_a_snapshot"], disk["snapshots"]) == (
        False,
        False,
        [KEPT_VDI],
    )
    assert record(example, "VDI", KEPT_VDI)["snapshot_of"] == new
    assert record(example, "VM", VM)["parent"] == KEPT
    (left,) = example.pool.in_flight(StorageOperationRecord).values()
    ((_, command),) = plan_commands(example.pool, [left.task])
    assert isinstance(command.action, DeleteDisk)
    assert command.action.location == example.pool.vdis[VDI].location
    example.when_called("VM.start", VM, False, False).then_apply()


def test_a_revert_keeps_a_disk_that_was_detached_after_the_snapshot() -> None:
    later = with_changes(vdi_created(OTHER_VDI), snapshot_of=VDI)
    example = snapped().when_called("VBD.destroy", VBD).then_apply().and_given(later)
    example = example.skip_commands(10).when_called("VM.revert", KEPT).then_apply()
    host_succeeded(example, 11, *made_by("c11", "VDI/0")).then_apply()
    (vbd,) = record(example, "VM", VM)["VBDs"]
    assert record(example, "VBD", vbd)["VDI"] == NEW_VDI
    assert record(example, "VDI", VDI)["current_operations"] == {}
    assert not example.pool.in_flight(StorageOperationRecord)
    assert record(example, "VDI", VDI)["snapshots"] == [OTHER_VDI]
    assert record(example, "VDI", NEW_VDI)["snapshots"] == [KEPT_VDI]


def test_changed_blocks_are_still_tracked_after_a_revert() -> None:
    example = snapped().when_called("VDI.enable_cbt", VDI).then_apply()
    example = example.skip_commands(10).when_called("VM.revert", KEPT).then_apply()
    host_succeeded(example, 11, *made_by("c11", "VDI/0")).then_apply()
    assert record(example, "VDI", NEW_VDI)["cbt_enabled"] is True


def test_nothing_of_the_vm_changes_before_all_its_new_disks_are_there() -> None:
    example = reverting()
    assert record(example, "VM", VM)["current_operations"] == {task(11): "reverting"}
    assert record(example, "VM", KEPT)["current_operations"] == {task(11): "revert"}
    for vm, what in ((VM, "reverting"), (KEPT, "revert")):
        example.when_called("VM.destroy", vm).then_refused(
            "OTHER_OPERATION_IN_PROGRESS", "VM", vm, what, task(11)
        )
    example.when_called("VM.start", VM, False, False).then_refused(
        "OTHER_OPERATION_IN_PROGRESS", "VM", VM, "reverting", task(11)
    )
    host_failed(example, 11, "SR_FULL", "2", "1").then_apply()
    assert record(example, "VBD", VBD)["VDI"] == VDI
    assert record(example, "VM", KEPT)["current_operations"] == {}


def test_settings_and_interfaces_are_again_what_they_were() -> None:
    example = a_disk(hosts=1)
    bridge = HostNetwork(bridge="br0")
    example.when_host_reports(inventory(1, networks=(bridge,))).then_apply()
    (network,) = example.pool.networks
    vif = {"device": "0", "network": network, "VM": VM, "MAC": "02:00:00:00:00:0a"}
    example.when_called("VIF.create", {**vif, "other_config": {}}).then_apply()
    example.skip_commands(0).when_called("VM.snapshot", VM, "before", []).then_apply()
    host_succeeded(example, 1, *made_by("c1", "base/0", "VDI/0")).then_apply()
    (old,) = record(example, "VM", VM)["VIFs"]
    example.skip_commands(30).when_called("VIF.destroy", old).then_apply()
    example.when_called("VM.set_name_label", VM, "renamed").then_apply()
    example.when_called("VM.set_user_version", VM, "9").then_apply()

    example.skip_commands(10).when_called("VM.revert", KEPT).then_apply()
    host_succeeded(example, 11, *made_by("c11", "VDI/0")).then_apply()

    vm = record(example, "VM", VM)
    assert (vm["user_version"], vm["name_label"], vm["is_a_template"]) == (1, "renamed", False)
    (new,) = vm["VIFs"]
    assert record(example, "VIF", new)["MAC"] == "02:00:00:00:00:0a"


def test_a_disk_that_was_added_since_stays_but_not_in_the_vm() -> None:
    example = snapped().and_given(
        vdi_created(OTHER_VDI), vbd_created(SECOND, vdi=OTHER_VDI, userdevice="1")
    )
    example.skip_commands(10).when_called("VM.revert", KEPT).then_apply()
    host_succeeded(example, 11, *made_by("c11", "VDI/0")).then_apply()
    assert record(example, "VDI", OTHER_VDI)["VBDs"] == []


def test_a_disk_that_another_vm_has_too_is_not_destroyed() -> None:
    example = reverting().and_given(vbd_created(SECOND, vm=KEPT, vdi=VDI, userdevice="1"))
    host_succeeded(example, 11, *made_by("c11", "VDI/0")).then_apply()
    assert example.pool.in_flight(StorageOperationRecord) == {}
    assert VDI in example.pool.vdis


def test_a_busy_vm_is_not_reverted() -> None:
    example = snapped().and_given(operation_accepted(VmOperation.START, 9))
    example.skip_commands(10).when_called("VM.revert", KEPT).then_refused(
        "OTHER_OPERATION_IN_PROGRESS", "VM", VM, "start", task(9)
    )


def test_a_snapshot_whose_vm_is_gone_is_not_reverted_to() -> None:
    example = snapped().when_called("VM.destroy", VM).then_apply()
    example.when_called("VM.revert", KEPT).then_refused("HANDLE_INVALID", "VM", NULL)


def test_a_clone_of_a_snapshot_can_be_written_to() -> None:
    example = snapped().skip_commands(10).when_called("VM.clone", KEPT, "twin").then_apply()
    host_succeeded(example, 11, *made_by("c11", "VDI/0")).then_apply()
    twin = record(example, "VM", derive_ref("c11", "VM"))
    assert (twin["is_a_snapshot"], twin["snapshot_of"], twin["parent"]) == (False, NULL, NULL)
    assert record(example, "VDI", NEW_VDI)["read_only"] is False
