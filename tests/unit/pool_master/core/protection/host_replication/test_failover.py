"""Replicas are complete and point-in-time. A failover keeps the VM's identity and data."""

import asyncio
from types import SimpleNamespace
from typing import Any, Final

import pytest
from msgspec.structs import replace

from pool_master.core.ha.planner import guest_of, layout_of, max_failures
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.vtpm_events import VtpmCreated
from pool_master.core.protection.host_replication.failover import decide_automatic_failover
from pool_master.core.reconciler.commands import plan_commands
from pool_master.core.reconciler.host_death import decide_host_lost
from pool_master.core.recovery.restarts import decide_restarts
from pool_master.core.rules.managed_state import set_state
from pool_master.core.rules.storage.disks import disks_of, layers_of
from pool_master.core.rules.storage.own_disks import own_disks
from pool_master.core.state.storage import StorageOperationRecord, StorageTask
from pool_master.shell.log.changes import ChangeNotifier
from pool_master.shell.transfers.access import TransferCaller
from shared.protocol.codec import EPOCH
from shared.protocol.messages import CommandSucceeded
from shared.protocol.storage import DeleteDisk, MergeImages
from shared.xenapi.enums import HostOperation
from shared.xenapi.refs import SrRef, VbdRef, VdiRef, VmRef, VtpmRef, derive_ref
from tests.support.facts import (
    HOST,
    HOST_2,
    HOST_3,
    OTHER_VM,
    OTHER_VM_UUID,
    POOL,
    VM,
    a_pool,
    live_host,
    vm_created,
    vm_started,
)
from tests.support.merges import coalesce, running_merge
from tests.support.spec import Example, given
from tests.support.storage import (
    SECOND,
    SR,
    VBD,
    VDI,
    an_sr,
    host_succeeded,
    plugged_on,
    record,
    vbd_created,
    vdi_created,
)

THERE: Final = SrRef(derive_ref("there", "SR"))
COPY: Final = VdiRef(derive_ref("copy", "VDI"))
LOST: Final = ev.HostDeclaredDead(host=HOST, evidence="no lease")


def a_snapshot(*facts: ev.Event) -> tuple[Example, VmRef, VdiRef]:
    """A running VM on the disks of host 1, its snapshot and that one's disk; host 2 has an SR, too."""
    example = given(
        *a_pool(2),
        *an_sr(1),
        *an_sr(2, sr=THERE),
        vm_created(),
        vdi_created(),
        vbd_created(),
        vdi_created(COPY, sr=THERE),
        *facts,
    )
    example = example.when_called("VM.snapshot", VM, "now", []).then_apply()
    number = example._commands
    example = host_succeeded(example, number).then_apply().and_given(vm_started())
    (snapshot,) = [vm.ref for vm in example.pool.vms.values() if vm.is_a_snapshot]
    (vbd,) = example.pool.linked_refs("VM.VBDs", snapshot)
    return example, snapshot, example.pool.vbds[VbdRef(vbd)].config.VDI


def replicated() -> tuple[Example, VmRef]:
    example, snapshot, disk = a_snapshot()
    example = example.when_called("VM.add_replica", snapshot, "on n2", {disk: COPY}).then_apply()
    (replica,) = [x.ref for x in example.pool.vms.values() if x.config.name_label == "on n2"]
    return example, replica


def test_a_replica_is_a_snapshot_of_the_same_moment_with_disks_elsewhere() -> None:
    example, replica = replicated()
    made = record(example, "VM", replica)
    (source,) = [x for x in example.pool.vms.values() if x.config.name_label == "now"]
    assert (made["snapshot_of"], made["is_a_snapshot"]) == (VM, True)
    assert made["snapshot_time"] == source.snapshot_time
    assert made["replicates"] == source.uuid
    (vbd,) = made["VBDs"]
    assert record(example, "VBD", vbd)["VDI"] == COPY


def test_an_incomplete_replica_is_refused() -> None:
    example, snapshot, disk = a_snapshot(vdi_created(VdiRef("OpaqueRef:big"), virtual_size=1))
    add = ("VM.add_replica", snapshot, "on n2")
    example.when_called(*add, {}).then_refused(
        "OPERATION_NOT_ALLOWED", f"disk {disk} has no replica"
    )
    other = VdiRef("OpaqueRef:big")
    example.when_called(*add, {disk: other}).then_refused(
        "OPERATION_NOT_ALLOWED", f"disk {other} does not have the same size as {disk}"
    )
    example.when_called(*add, {disk: VDI}).then_refused("VDI_IN_USE", VDI, "snapshot")


def test_a_client_cannot_register_a_replica_that_lacks_local_tpm_state() -> None:
    """The VM would start with an empty TPM, and its disks may be encrypted."""
    tpm = VtpmCreated(vtpm=VtpmRef("OpaqueRef:tpm"), uuid="tpm", vm=VM, is_unique=False)
    example, snapshot, disk = a_snapshot()
    example = example.and_given(tpm)
    refused = example.when_called("VM.add_replica", snapshot, "on n2", {disk: COPY}).refusal
    assert refused is not None
    assert "TPM state is stored only on its host" in refused.parameters[0]


def test_a_vm_fails_over_only_when_it_has_certainly_stopped() -> None:
    example, replica = replicated()
    example.when_called("VM.fail_over", replica).then_refused(
        "VM_BAD_POWER_STATE", VM, "halted", "running"
    )


def test_a_vm_does_not_fail_over_during_an_operation_on_its_own_disk() -> None:
    """The operation's result would be applied to the replica's content."""
    example, replica = replicated()
    example = example.and_given(ev.VmHalted(vm=VM, reason="shut down"))
    example = example.when_called("VDI.clone", VDI, {}).then_apply()
    refusal = example.when_called("VM.fail_over", replica).refusal
    assert refusal is not None
    assert refusal.description[:3] == ["OTHER_OPERATION_IN_PROGRESS", "VDI", VDI]

    lost = decide_host_lost(example.pool, HOST, "no lease")
    example.and_given(*lost).when_called("VM.fail_over", replica).then_apply()


def test_snapshots_of_a_vm_reverted_to_a_replica_are_not_replicas() -> None:
    example, snapshot, _ = a_snapshot()
    example = example.and_given(set_state(snapshot, "replicates", "x"))
    example.when_called("VM.fail_over", snapshot).then_refused(
        "OPERATION_NOT_ALLOWED", "the object is not a replica of a VM"
    )


def test_a_failover_keeps_the_vms_identity_and_previous_data() -> None:
    example, replica = replicated()
    example = example.and_given(ev.VmHalted(vm=VM, reason="its host is lost"), LOST)
    before = {ref: example.pool.vdis[ref] for ref in (VDI, COPY)}
    (kept,) = example.pool.linked_refs("VM.VBDs", replica)

    example = example.when_called("VM.fail_over", replica).then_apply()

    mine, old = (example.pool.vdis[ref] for ref in (VDI, COPY))
    assert (mine.uuid, mine.config.SR, mine.location) == (
        before[VDI].uuid,
        THERE,
        before[COPY].location,
    )
    assert (old.config.SR, old.location, old.parent) == (
        SR,
        before[VDI].location,
        before[VDI].parent,
    )
    assert example.pool.vbds[VBD].config.VDI == VDI
    assert example.pool.vbds[VbdRef(kept)].config.VDI == COPY
    assert record(example, "VM", replica)["replicates"] == ""
    assert example.when_called("VM.start", VM, False, False).refusal is None
    example.when_called("VM.fail_over", replica).then_refused(
        "OPERATION_NOT_ALLOWED", "the object is not a replica of a VM"
    )


def test_a_disk_added_after_the_replica_moves_to_the_lost_data_snapshot() -> None:
    example, replica = replicated()
    late, vbd = VdiRef("OpaqueRef:late"), VbdRef("OpaqueRef:vbd")
    example = example.and_given(
        vdi_created(late),
        vbd_created(vbd, vdi=late, userdevice="1"),
        ev.VmHalted(vm=VM, reason="its host is lost"),
        LOST,
    )
    example = example.when_called("VM.fail_over", replica).then_apply()
    held = [
        example.pool.vbds[VbdRef(x)].config for x in example.pool.linked_refs("VM.VBDs", replica)
    ]
    assert [(x.userdevice, x.VDI) for x in held] == [("0", COPY), ("1", late)]
    assert example.pool.linked_refs("VM.VBDs", VM) == (VBD,)
    assert [x.ref for x in own_disks(example.pool, example.vm(replica))] == [COPY]


def test_a_failover_does_not_change_a_disk_that_another_vm_has() -> None:
    example, replica = replicated()
    example = example.and_given(
        ev.VmHalted(vm=VM, reason="its host is lost"),
        vm_created(OTHER_VM, OTHER_VM_UUID),
        vbd_created(SECOND, vm=OTHER_VM),
        # After a migration to the replica's host, a read-only snapshot becomes the replica.
        ev.FieldSet(object_class="VDI", ref=COPY, field="read_only", value=True),
        LOST,
    )
    before = example.pool.vdis[VDI].location
    example = example.when_called("VM.fail_over", replica).then_apply()
    assert example.pool.vdis[VDI].location == before
    for vm, disk in ((VM, COPY), (replica, VDI), (OTHER_VM, VDI)):
        (vbd,) = disks_of(example.pool, example.vm(vm))
        assert (vbd.config.userdevice, disk) == ("0", vbd.config.VDI)
    assert example.when_called("VM.start", VM, False, False).refusal is None


def test_a_failover_keeps_a_shared_disk_that_is_still_accessible() -> None:
    example, replica = replicated()
    example.and_given(
        ev.VmHalted(vm=VM, reason="its host is lost"),
        vm_created(OTHER_VM, OTHER_VM_UUID),
        vbd_created(SECOND, vm=OTHER_VM),
        *plugged_on(2),
        LOST,
    )
    before = example.pool.vdis[VDI]
    example.when_called("VM.fail_over", replica).then_apply()
    assert example.pool.vdis[VDI] == before
    for vm, disk in ((VM, VDI), (replica, COPY), (OTHER_VM, VDI)):
        assert [vbd.config.VDI for vbd in disks_of(example.pool, example.vm(vm))] == [disk]


def test_a_vm_that_shares_a_writable_disk_is_not_replicated() -> None:
    example, snapshot, disk = a_snapshot()
    example.and_given(vm_created(OTHER_VM, OTHER_VM_UUID), vbd_created(SECOND, vm=OTHER_VM))
    requests = (("VM.replicate", VM, HOST_2), ("VM.add_replica", snapshot, "n2", {disk: COPY}))
    for request in requests:
        assert "shares the writable disk" in str(example.when_called(*request).refusal)
    example.when_called("VBD.destroy", SECOND).then_apply()
    example.when_called(*requests[0]).then_apply()


def test_a_halted_vm_with_the_disk_of_a_replica_keeps_its_contents_in_a_failover() -> None:
    example, replica = replicated()
    example.and_given(
        ev.VmHalted(vm=VM, reason="shut down"),
        vm_created(OTHER_VM, OTHER_VM_UUID),
        vbd_created(SECOND, vm=OTHER_VM, vdi=COPY),
    )
    before = example.pool.vdis[COPY].location
    example.when_called("VM.fail_over", replica).then_apply()
    assert example.pool.vdis[COPY].location == before
    assert [vbd.config.VDI for vbd in disks_of(example.pool, example.vm())] == [COPY]


def test_a_vm_does_not_fail_over_to_a_disk_that_another_guest_uses() -> None:
    example, replica = replicated()
    example.and_given(
        ev.VmHalted(vm=VM, reason="shut down"),
        vm_created(OTHER_VM, OTHER_VM_UUID),
        vbd_created(SECOND, vm=OTHER_VM, vdi=COPY),
    ).when_called("VM.start", OTHER_VM, False, False).then_apply()
    example.when_called("VM.fail_over", replica).then_refused("VDI_IN_USE", COPY, "update")


def _image(ref: VdiRef, **changes: Any) -> sev.VdiCreated:
    """A disk of the other SR, or with `managed` False an image on which disks are built."""
    managed = changes.pop("managed", True)
    return replace(vdi_created(ref, sr=THERE, **changes), managed=managed)


def _next(example: Example) -> Any:
    (merging,) = example.pool.in_flight(StorageOperationRecord)
    ((_, command),) = plan_commands(example.pool, [merging])
    return command.action


def _done(example: Example) -> Example:
    (merging,) = example.pool.in_flight(StorageOperationRecord).values()
    body = CommandSucceeded(
        command_id=merging.command_id, task=merging.task, vm_uuid="", incarnation=0
    )
    return example.when_host_reports(body, number=2).then_apply()


@pytest.mark.parametrize("is_snapshot", [True, False])
def test_images_below_a_replica_are_merged_unless_a_running_vm_may_plug_its_disk(
    *, is_snapshot: bool
) -> None:
    example, names = merging(is_snapshot=is_snapshot)
    merges = [
        x
        for x in example.pool.in_flight(StorageOperationRecord).values()
        if x.kind is StorageTask.MERGE_AT_REST
    ]
    assert len(merges) == is_snapshot
    if not is_snapshot:
        return
    assert record(example, "VDI", COPY)["allowed_operations"] == []
    action = _next(example)
    assert isinstance(action, MergeImages)
    assert [action.above, action.top, action.base, action.vm_uuid] == [*names, ""]
    example = _done(example)
    assert isinstance(action := _next(example), DeleteDisk)
    assert action.location == names[1]
    example = _done(example)
    left = layers_of(example.pool, example.pool.vdis[COPY])
    assert [x.location for x in left] == [names[0], names[2]]


async def test_who_wants_what_a_disk_holds_waits_until_the_images_below_it_are_merged() -> None:
    example, _ = merging(is_snapshot=True)

    async def submit(proposal: Any) -> None:
        example.record(proposal.decide(example.pool))

    changes, writer = ChangeNotifier(), SimpleNamespace(pool=example.pool, term=1, submit=submit)
    writer.tail, writer.context = SimpleNamespace(position=1), lambda _, x: example.next_context(x)
    requester: Any = SimpleNamespace(services=SimpleNamespace(changes=changes, writer=writer))
    unused: Any = None
    caller = TransferCaller(unused, requester, unused)
    waiting = asyncio.create_task(caller.wait_until_free(COPY))
    await asyncio.wait({waiting}, timeout=0.01)
    assert not waiting.done()
    assert running_merge(example).is_cancelling
    writer.pool = _done(example).pool
    changes.wake(COPY)
    await waiting


def merging(*, is_snapshot: bool) -> tuple[Example, list[str]]:
    """Return a replica on two images, and the names of all three; another disk on the upper one has been destroyed."""
    example, _ = replicated()
    images = [VdiRef(f"OpaqueRef:image{number}") for number in range(3)]
    base, top, other = images
    hidden = {"managed": False}
    example = example.and_given(
        _image(base, **hidden),
        _image(top, parent=base, **hidden),
        _image(other, parent=top),
        sev.VdiRebased(vdi=COPY, parent=top, is_found=True),
    )
    if not is_snapshot:
        example = example.and_given(vbd_created(VbdRef("OpaqueRef:own"), vdi=COPY, userdevice="5"))
    example = example.when_called("VDI.destroy", other).then_apply()
    names = [example.pool.vdis[x].location for x in (COPY, top, base)]
    example = host_succeeded(example, example._commands, host=2).then_apply()
    return coalesce(example), names


@pytest.mark.parametrize("is_stopped_in_order", [False, True])
def test_a_protected_vm_whose_disks_are_lost_with_its_host_restarts_from_its_newest_replica(
    *, is_stopped_in_order: bool
) -> None:
    """This does not apply if a user has shut the host down.

    It will return with all of the VM's data.
    """
    example, old = replicated()
    newer = VdiRef(derive_ref("newer", "VDI"))
    example = example.and_given(vdi_created(newer, sr=THERE))
    (source,) = [x for x in example.pool.vms.values() if x.config.name_label == "now"]
    (vbd,) = example.pool.linked_refs("VM.VBDs", source.ref)
    disk = example.pool.vbds[VbdRef(vbd)].config.VDI
    example = example.when_called("VM.add_replica", source.ref, "new", {disk: newer}).then_apply()
    later = replace(example.pool.vms[old], snapshot_time=EPOCH)
    example.pool.vms[old] = later
    protected = ev.FieldSet(object_class="VM", ref=VM, field="ha_restart_priority", value="restart")
    always = ev.FieldSet(object_class="VM", ref=VM, field="ha_always_run", value=True)
    example = example.and_given(protected, always, ev.HaEnabled(pool=POOL), LOST)
    if is_stopped_in_order:
        host = example.pool.hosts[HOST]
        example.pool.hosts[HOST] = replace(
            host, enabled=False, pending_power_action=HostOperation.SHUTDOWN
        )
    events = decide_restarts(example.pool, example.next_context("restart"))
    exchanged = [event.other for event in events if isinstance(event, sev.VdisSwapped)]
    started = [event.host for event in events if isinstance(event, ev.OperationAccepted)]
    assert exchanged == ([] if is_stopped_in_order else [newer])
    assert started == ([] if is_stopped_in_order else [HOST_2])


def test_the_failover_plan_counts_the_host_that_has_a_replica() -> None:
    example, snapshot, disk = a_snapshot()
    protected = ev.FieldSet(object_class="VM", ref=VM, field="ha_restart_priority", value="restart")
    always = ev.FieldSet(object_class="VM", ref=VM, field="ha_always_run", value=True)
    example = example.and_given(protected, always)
    assert max_failures(layout_of(example.pool)) == 0
    example = example.when_called("VM.add_replica", snapshot, "on n2", {disk: COPY}).then_apply()
    assert max_failures(layout_of(example.pool)) == 1


def test_the_plan_does_not_count_on_a_replica_while_a_guest_uses_its_disk() -> None:
    example, _ = replicated()
    example.and_given(
        ev.FieldSet(object_class="VM", ref=VM, field="ha_restart_priority", value="restart"),
        ev.FieldSet(object_class="VM", ref=VM, field="ha_always_run", value=True),
        vm_created(OTHER_VM, OTHER_VM_UUID),
        vbd_created(SECOND, vm=OTHER_VM, vdi=COPY),
    )
    assert max_failures(layout_of(example.pool)) == 1
    example.when_called("VM.start", OTHER_VM, False, False).then_apply()
    assert max_failures(layout_of(example.pool)) == 0


def test_the_plan_does_not_count_on_a_replica_while_another_host_reaches_the_disks() -> None:
    example, _ = replicated()
    example.record([*live_host(3), *plugged_on(3)])
    assert guest_of(example.pool, example.vm()).may_boot_on == {HOST, HOST_3}


def test_the_plan_counts_only_on_the_replica_that_a_failover_would_use() -> None:
    third, copy = SrRef(derive_ref("third", "SR")), VdiRef(derive_ref("second copy", "VDI"))
    example, snapshot, disk = a_snapshot(
        *live_host(3), *an_sr(3, sr=third), vdi_created(copy, sr=third)
    )
    for name, target in (("on n2", COPY), ("on n3", copy)):
        example.when_called("VM.add_replica", snapshot, name, {disk: target}).then_apply()
    assert guest_of(example.pool, example.vm()).may_boot_on == {HOST, HOST_2}


def test_a_busy_replica_does_not_make_the_pool_fail_over_to_an_older_one() -> None:
    example, _older = replicated()
    newer_disk = VdiRef(derive_ref("newer", "VDI"))
    example.and_given(ev.VmHalted(vm=VM, reason="shut down"), vdi_created(newer_disk, sr=THERE))
    example.after(60).when_called("VM.snapshot", VM, "later", []).then_apply()
    host_succeeded(example, example._commands).then_apply()
    (later,) = [x.ref for x in example.pool.vms.values() if x.config.name_label == "later"]
    (vbd,) = example.pool.linked_refs("VM.VBDs", later)
    disks = {example.pool.vbds[VbdRef(vbd)].config.VDI: newer_disk}
    example.when_called("VM.add_replica", later, "newer", disks).then_apply()
    example.when_called("VDI.clone", newer_disk, {}).then_apply()
    cloning = example._commands
    example.and_given(LOST)
    assert (
        decide_automatic_failover(example.pool, example.vm(), example.next_context("failover"))
        == []
    )
    host_succeeded(example, cloning, host=2).then_apply()
    events = decide_automatic_failover(example.pool, example.vm(), example.next_context("failover"))
    assert sev.VdisSwapped(vdi=VDI, other=newer_disk) in events
