"""VM.checkpoint captures disks and memory together; each revert yields a suspended VM."""

from typing import Any, Final

import pytest
from msgspec.structs import replace

from pool_master.core.log import events as ev
from pool_master.core.log.storage_events import VbdDestroyed, VdiDestroyed
from pool_master.core.reconciler.commands import plan_all_commands
from pool_master.core.rules.storage.disks import vbds_of_vm
from pool_master.core.rules.storage.lineage import in_lineage
from pool_master.core.state.savepoint import decode_pool, encode_pool
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.storage.live_disks import LIVE_SNAPSHOT_CAPABILITY
from pool_master.core.storage.suspend_images import suspend_image_size
from pool_master.core.vm.checkpoints import CHECKPOINT_CAPABILITY
from shared.protocol.messages import ResumeDomain
from shared.protocol.storage import CreateDisks, DiskObservation, SnapshotLiveDisks
from shared.xenapi.errors import OtherOperationInProgress
from shared.xenapi.refs import NULL, VdiRef, VmRef, derive, derive_ref
from tests.support.facts import VM, host_described, vm_started
from tests.support.scopes import two_teams
from tests.support.spec import Example
from tests.support.storage import (
    OTHER_VBD,
    OTHER_VDI,
    SR,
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
MEMORY: Final = VdiRef(derive_ref("c1", "VDI/1"))
DEFAULT: Final = ev.FieldSet(
    object_class="pool", ref=derive_ref("pool", "pool"), field="default_SR", value=SR
)
ABLE: Final = host_described(1, capabilities=(LIVE_SNAPSHOT_CAPABILITY, CHECKPOINT_CAPABILITY))


def made(command: str, disk: str, memory: str) -> tuple[DiskObservation, ...]:
    """A new disk and a memory image, as their host reports them."""
    image = DiskObservation(
        location=f"{derive(command, memory)}.raw",
        virtual_size=99,
        physical_utilisation=9,
        format="raw",
    )
    return disk_observation(f"{derive(command, disk)}.qcow2"), image


def running(*more: ev.Event) -> Example:
    """A running VM with a disk and CPU flags, on a host that can make checkpoints."""
    started = vm_started(cpu_flags={"vendor": "GenuineIntel"})
    return a_disk(ABLE, DEFAULT, started, *more, hosts=1)


def begun() -> Example:
    """The overlay exists, and the guest is about to switch to it."""
    example = running().when_called("VM.checkpoint", VM, "then").then_apply()
    overlay = f"{derive('c1', 'overlay/0')}.qcow2"
    return host_succeeded(example, 1, disk_observation(overlay)).then_apply()


def kept() -> Example:
    return host_succeeded(begun(), 1, *made("c1", "VDI/0", "VDI/1")).then_apply()


def reverted() -> Example:
    """The VM ran on, ended, and is what it was."""
    example = kept().and_given(ev.VmHalted(vm=VM, reason="x"))
    example = example.skip_commands(10).when_called("VM.revert", KEPT).then_apply()
    return host_succeeded(example, 11, *made("c11", "VDI/0", "VDI/1")).then_apply()


def test_a_master_that_starts_from_a_savepoint_continues_a_checkpoint() -> None:
    example = begun()
    again = decode_pool(encode_pool(example.pool))
    assert plan_all_commands(again) == plan_all_commands(example.pool) != []


def test_memory_is_saved_at_the_instant_of_the_switch_to_overlays() -> None:
    action: Any = action_of(begun(), 1)
    assert isinstance(action, SnapshotLiveDisks)
    assert [disk.device for disk in action.overlays] == ["vda"]
    assert action.memory is not None
    assert action.memory.name == f"{derive('c1', 'VDI/1')}.raw"
    assert action.memory.size == suspend_image_size(running().vm())
    assert len(action.specs) == 1


def test_the_snapshot_is_suspended_with_its_own_memory_and_the_vm_runs_on() -> None:
    example = kept()
    snapshot = record(example, "VM", KEPT)
    assert (snapshot["power_state"], snapshot["suspend_VDI"]) == ("Suspended", MEMORY)
    assert snapshot["last_boot_CPU_flags"] == {"vendor": "GenuineIntel"}
    assert record(example, "VM", VM)["power_state"] == "Running"
    (vbd,) = snapshot["VBDs"]
    assert record(example, "VBD", vbd)["currently_attached"] is False
    example.when_called("VDI.destroy", MEMORY).then_refused("VDI_IN_USE", MEMORY, "destroy")


def test_a_checkpoint_of_a_diskless_vm_has_memory_but_no_overlays() -> None:
    (vbd,) = running().pool.linked_refs("VM.VBDs", VM)
    example = a_disk(ABLE, DEFAULT, hosts=1).when_called("VBD.destroy", vbd).then_apply()
    example = example.and_given(vm_started()).skip_commands(10)
    action = action_of(example.when_called("VM.checkpoint", VM, "then").then_apply(), 11)
    assert isinstance(action, SnapshotLiveDisks)
    assert (action.overlays, action.specs) == ((), ())
    assert action.memory is not None


def test_a_revert_copies_the_memory_so_that_the_snapshot_can_be_returned_to_again() -> None:
    example = kept().and_given(ev.VmHalted(vm=VM, reason="x"))
    example = example.skip_commands(10).when_called("VM.revert", KEPT).then_apply()
    action = action_of(example, 11)
    assert isinstance(action, CreateDisks)
    _, memory = action.specs
    assert (memory.source, memory.base) == (f"{derive('c1', 'VDI/1')}.raw", "")

    example = host_succeeded(example, 11, *made("c11", "VDI/0", "VDI/1")).then_apply()

    vm = record(example, "VM", VM)
    assert (vm["power_state"], vm["suspend_VDI"]) == ("Suspended", derive_ref("c11", "VDI/1"))
    assert record(example, "VM", KEPT)["suspend_VDI"] == MEMORY


def test_a_vm_that_is_suspended_by_a_revert_waits_for_its_user() -> None:
    """As one that was suspended by a call: high availability does not want it to run."""
    protected = ev.FieldSet(object_class="VM", ref=VM, field="ha_always_run", value=True)
    example = kept().and_given(protected, ev.VmHalted(vm=VM, reason="x"))
    example = example.skip_commands(10).when_called("VM.revert", KEPT).then_apply()
    example = host_succeeded(example, 11, *made("c11", "VDI/0", "VDI/1")).then_apply()
    assert not record(example, "VM", VM)["ha_always_run"]


def test_the_guest_is_resumed_with_the_disks_of_the_revert_and_not_with_those_of_the_snapshot() -> (
    None
):
    example = reverted().skip_commands(10).when_called("VM.resume", VM, False, False).then_apply()
    told = [command.action for _, command in plan_all_commands(example.pool)]
    (action,) = [action for action in told if isinstance(action, ResumeDomain)]
    (disk,) = action.disks
    name = in_lineage(derive("c11", "VDI/0"), a_disk().pool.vdis[VDI])
    assert (disk.device, disk.source) == ("vda", f"/srv/disks/{name}.qcow2")


def test_a_snapshot_that_is_shut_down_loses_its_memory_and_its_vm_is_halted_after_a_revert() -> (
    None
):
    example = kept().skip_commands(10).when_called("VM.hard_shutdown", KEPT).then_apply()
    assert record(example, "VM", KEPT)["power_state"] == "Halted"
    example.when_called("VM.clone", KEPT, "new").then_apply()


@pytest.mark.parametrize("keeps_disk", [True, False])
def test_a_checkpoint_that_has_lost_a_drive_is_reverted_without_its_memory(
    keeps_disk: bool,
) -> None:
    """The saved guest would write to the image that it had, which other disks are based on."""
    example = kept().and_given(ev.VmHalted(vm=VM, reason="x")).skip_commands(10)
    (vbd,) = vbds_of_vm(example.pool, KEPT)
    example.and_given(VbdDestroyed(vbd=vbd.ref) if keeps_disk else VdiDestroyed(vdi=vbd.config.VDI))
    example.when_called("VBD.destroy", VBD).then_apply().when_called("VM.revert", KEPT).then_apply()
    assert not example.pool.operations
    assert record(example, "VM", VM)["power_state"] == "Halted"
    assert any("needs the drive 0" in x.body for x in example.pool.alerts.values())


def test_a_checkpoint_that_has_lost_a_vif_is_reverted_without_its_memory() -> None:
    with two_teams() as teams:
        call = teams.pool.call
        call("VM.start", teams.web, False, False)
        checkpoint = call("VM.checkpoint", teams.web, "then")
        call("VM.revert", checkpoint)
        assert call("VM.get_power_state", teams.web) == "Suspended"
        call("VIF.destroy", *call("VM.get_VIFs", checkpoint))
        call("VM.revert", checkpoint)
        assert call("VM.get_power_state", teams.web) == "Halted"


def test_a_checkpoint_keeps_its_memory_if_the_saved_guest_never_had_the_lost_disk() -> None:
    added = vbd_created(OTHER_VBD, vm=KEPT, vdi=OTHER_VDI, userdevice="1")
    example = kept().and_given(vdi_created(OTHER_VDI), added, VdiDestroyed(vdi=OTHER_VDI))
    example.and_given(ev.VmHalted(vm=VM, reason="x")).skip_commands(10)
    example.when_called("VM.revert", KEPT).then_apply()
    host_succeeded(example, 11, *made("c11", "VDI/0", "VDI/1")).then_apply()
    assert record(example, "VM", VM)["power_state"] == "Suspended"


def test_a_suspended_vm_that_has_lost_a_disk_starts_but_does_not_resume() -> None:
    example = reverted()
    (vbd,) = vbds_of_vm(example.pool, VM)
    example.and_given(VdiDestroyed(vdi=vbd.config.VDI)).skip_commands(10)
    refusal = example.when_called("VM.resume", VM, False, False).refusal
    assert refusal is not None
    assert "needs the drive 0" in refusal.parameters[0]
    assert f"`vmpool vm stop {example.vm().uuid} --force`" in refusal.parameters[0]
    bypass = example.when_called("VM.checkpoint", VM, "bypass").refusal
    assert bypass is not None
    assert bypass.parameters == refusal.parameters
    example.when_called("VM.hard_shutdown", VM).then_apply()
    assert not example.vm().lost_drive
    example.when_called("VM.start", VM, False, False).then_apply()


def test_the_disk_of_a_checkpoint_cannot_become_a_cd_that_a_revert_would_share() -> None:
    example = kept()
    (vbd,) = vbds_of_vm(example.pool, KEPT)
    for method, value in (("VBD.set_mode", "RO"), ("VBD.set_type", "CD")):
        refusal = example.when_called(method, vbd.ref, value).refusal
        assert refusal is not None
        assert "saved guest" in refusal.parameters[0]


def test_a_checkpoint_keeps_its_drives_during_a_revert() -> None:
    example = kept().skip_commands(10).when_called("VM.revert", KEPT).then_apply()
    (vbd,) = vbds_of_vm(example.pool, KEPT)
    assert isinstance(example.when_called("VBD.destroy", vbd.ref).refusal, OtherOperationInProgress)


def test_a_new_vm_of_a_checkpoint_begins_with_its_disks_alone() -> None:
    example = kept().skip_commands(10).when_called("VM.clone", KEPT, "new").then_apply()
    example = host_succeeded(
        example, 11, disk_observation(f"{derive('c11', 'VDI/0')}.qcow2")
    ).then_apply()
    new = record(example, "VM", derive_ref("c11", "VM"))
    assert (new["power_state"], new["suspend_VDI"]) == ("Halted", NULL)


def test_a_checkpoint_that_fails_leaves_neither_snapshot_nor_memory() -> None:
    example = host_failed(begun(), 1, "SR_FULL", "2", "1").then_apply()
    assert KEPT not in example.pool.vms
    assert MEMORY not in example.pool.vdis
    assert record(example, "VM", VM)["power_state"] == "Running"


@pytest.mark.parametrize(
    ("event", "refusal"),
    [
        (host_described(1, capabilities=(LIVE_SNAPSHOT_CAPABILITY,)), "OPERATION_NOT_ALLOWED"),
        (ev.FieldSet(object_class="VDI", ref=VDI, field="sharable", value=True), "OPERATION_NOT"),
        (replace(vdi_created(), format="raw"), "SR_OPERATION_NOT_SUPPORTED"),
    ],
)
def test_an_inconsistent_checkpoint_is_refused(event: ev.Event, refusal: str) -> None:
    error = running(event).when_called("VM.checkpoint", VM, "then").refusal
    assert error is not None
    assert error.code.startswith(refusal)


def test_without_a_configured_sr_the_memory_is_stored_with_the_disks() -> None:
    example = (
        running(replace(DEFAULT, value=NULL)).when_called("VM.checkpoint", VM, "then").then_apply()
    )
    (operation,) = example.pool.in_flight(StorageOperationRecord).values()
    assert {disk.config.SR for disk in operation.new_disks} == {SR}
