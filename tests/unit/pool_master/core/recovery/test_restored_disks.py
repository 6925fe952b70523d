"""A restored pool uses no disk until it knows the disk's current image (I47)."""

import re
import uuid
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log import vtpm_events as vev
from pool_master.core.log.context import Context
from pool_master.core.log.generation_events import SrRollbackDetected
from pool_master.core.rules.image_candidates import is_found
from pool_master.core.rules.replica_queries import replicas_of
from pool_master.core.rules.storage import lineage
from pool_master.core.rules.storage.disks import disks_of, hosts_with_sr
from pool_master.core.state.protection.host_replication import IdleReplication
from pool_master.core.state.sr_generation import SrRollback
from pool_master.core.state.storage import NewDisk
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage import comparison
from pool_master.core.storage.transfers import DiskTransfer, decide_import
from pool_master.core.vm.interrupted_transfers import (
    INSTALLATION_METHOD,
    TRANSFER_METHOD,
    decide_transfer_cleanup,
)
from shared.protocol.codec import EPOCH
from shared.protocol.sr_marks import MarkKind, departure_mark, image_mark
from shared.protocol.storage import DiskObservation
from shared.storage.disk_names import boot_image
from shared.xenapi.enums import PowerState, VmOperation
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.refs import SrRef, VdiRef, VmRef, VtpmRef, derive
from tests.support.controllers import active_alerts, run_until_stable
from tests.support.facts import GIB, HOST_2, OTHER_VM, OTHER_VM_UUID, VM, task, vm_created
from tests.support.rewound_pool import LOCAL_SR, SECOND_SR, RewoundPool
from tests.support.storage import (
    OTHER_VBD,
    OTHER_VDI,
    SR,
    SR_UUID,
    VBD,
    VDI,
    vbd_created,
    vdi_created,
)

Change = Callable[[RewoundPool], object]


def revert(pool: RewoundPool) -> None:
    was_running = pool.example.vm().power_state is PowerState.RUNNING
    pool.call("VM.revert", pool.snapshot())
    if was_running:
        pool.start()


def move(pool: RewoundPool) -> None:
    disk = pool.disk()
    pool.call("VDI.pool_migrate", disk.ref, SECOND_SR if disk.config.SR == SR else SR, {})


def toggle_power(pool: RewoundPool) -> None:
    is_running = pool.example.vm().power_state is PowerState.RUNNING
    _ = pool.call("VM.hard_shutdown", VM) if is_running else pool.start()


def delete_oldest_snapshot(pool: RewoundPool) -> None:
    for ref in pool.example.pool.linked_refs("VM.snapshots", VM)[:1]:
        pool.destroy(VmRef(ref))


CHANGES: dict[str, Change] = {
    "snapshot": RewoundPool.snapshot,
    "backup": lambda pool: pool.destroy(pool.snapshot()),
    "deleted snapshot": delete_oldest_snapshot,
    "revert": revert,
    "move": move,
    "clone": lambda pool: pool.call("VM.clone", pool.snapshot(), "clone"),
    "power": toggle_power,
}


def decisions(pool: RewoundPool) -> list[str]:
    return [alert.body for alert in active_alerts(pool.example, "RESTORE_NEEDS_DECISION")]


def candidates(pool: RewoundPool) -> list[str]:
    """Return the UUIDs that the only alert offers."""
    (text,) = decisions(pool)
    assert pool.report("decision")[-1] == text
    return re.findall(r"([0-9a-f-]{36}) \(in ", text)


def choose(pool: RewoundPool, uuid: str) -> None:
    pool.call("VDI.choose_image", pool.disk().ref, pool.example.pool.uuids["VDI", uuid])


def assert_blocked(pool: RewoundPool) -> None:
    outcome = pool.example.when_called("VM.start", VM, False, False)
    outcome.then_refused("VDI_NOT_AVAILABLE", pool.disk().ref)


def current_image(pool: RewoundPool) -> str:
    return pool.chains(of=pool.lost)[0][0]


def assert_is_current(pool: RewoundPool) -> None:
    assert pool.chains()[0][0] == current_image(pool)
    disk = pool.disk()
    assert (disk.is_unverified, disk.missing, disk.is_pristine) == (False, False, False)


def an_image(name: str, backing: str = "") -> DiskObservation:
    return DiskObservation(location=name, virtual_size=GIB, physical_utilisation=0, backing=backing)


def successor_name(pool: RewoundPool) -> str:
    return f"{lineage.in_lineage(derive('extra', 'image'), pool.disk())}.qcow2"


@settings(deadline=None, max_examples=30)
@given(*[st.lists(st.sampled_from(list(CHANGES)), max_size=size) for size in (3, 5)])
def test_a_disk_continues_with_its_current_image_and_no_image_is_lost(
    before: list[str], after: list[str]
) -> None:
    pool = RewoundPool().start()
    for change in before:
        CHANGES[change](pool)
    pool.back_up()
    for change in after:
        CHANGES[change](pool)
    pool.restore()
    assert_is_current(pool)
    assert not pool.report("decision")
    assert not pool.report("waiting")
    images = [
        {x.location for x in each.pool.vdis.values() if x.managed and not x.missing}
        for each in (pool.example, pool.lost)
    ]
    assert images[0] == images[1]


@pytest.mark.parametrize("is_running", [True, False])
@pytest.mark.parametrize("change", ["snapshot", "backup", "revert", "move", "clone"])
def test_one_change_after_the_backup_needs_no_choice(change: str, *, is_running: bool) -> None:
    pool = RewoundPool().start().back_up()
    CHANGES[change](pool)
    if not is_running:
        toggle_power(pool)
    pool.restore()
    assert_is_current(pool)
    assert pool.disk().ref == VDI
    assert len(pool.report("adopted")) == 1


def test_a_comparison_that_takes_many_scans_has_the_same_result(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(comparison, "EVENTS_PER_SCAN_MAX", 1)
    pool = RewoundPool().start()
    pool.snapshot()
    pool.back_up()
    for change in ("snapshot", "deleted snapshot", "snapshot", "power"):
        CHANGES[change](pool)
    assert pool.restore().chains() == pool.chains(of=pool.lost)


@pytest.mark.parametrize(
    "call",
    [
        ("VM.snapshot", VM, "snapshot", []),
        ("VM.hard_reboot", VM),
        ("VM.pool_migrate", VM, HOST_2, {}),
        ("VDI.snapshot", VDI),
        ("VDI.copy", VDI),
        ("VDI.pool_migrate", VDI, SECOND_SR, {}),
        ("VDI.resize", VDI, str(2 * GIB)),
        ("VDI.destroy", VDI),
    ],
    ids=lambda call: call[0],
)
def test_an_unverified_disk_cannot_be_used(call: tuple[Any, ...]) -> None:
    pool = RewoundPool().start().back_up().restore(settles=False)
    pool.example.when_called(*call).then_refused("VDI_NOT_AVAILABLE", VDI)


def test_a_snapshot_of_a_disk_that_was_written_after_the_backup_has_these_writes() -> None:
    pool = RewoundPool()
    pool.snapshot()
    assert pool.disk().is_pristine
    pool.back_up().start().call("VM.hard_shutdown", VM).restore()
    base = pool.disk().parent
    assert pool.disk(pool.snapshot()).parent != base


def test_the_images_of_a_lost_snapshot_are_kept_and_reported() -> None:
    pool = RewoundPool().start().back_up()
    lost_disk = pool.disk(pool.snapshot())
    pool.restore().call("SR.scan", SR)
    (text,) = pool.report("leftover")
    assert f"{lost_disk.uuid} in 'disks' is a snapshot or clone of the disk" in text
    assert "of VM 'web'" in text
    # The report's advice works, and the chain is then merged.
    pool.call("VDI.destroy", pool.example.pool.uuids["VDI", lost_disk.uuid])
    assert pool.chains() == [[current_image(pool)]]


def test_a_deleted_snapshot_is_reported_and_prevents_no_merge() -> None:
    pool = RewoundPool().start()
    snapshot = pool.snapshot()
    pool.back_up().destroy(snapshot).restore()
    assert "has lost its disks" in pool.report("leftover")[0]
    assert not pool.destroy(snapshot).report("leftover")
    assert pool.chains() == [[current_image(pool)]]


def test_a_person_chooses_between_two_versions_of_a_halted_disk() -> None:
    # given: a move was interrupted, and has left a second image
    pool = RewoundPool(vdi_created(OTHER_VDI), vm_created(OTHER_VM, OTHER_VM_UUID))
    pool.example.and_given(vbd_created(OTHER_VBD, vm=OTHER_VM, vdi=OTHER_VDI))
    pool.images[SECOND_SR] = [an_image(copy := successor_name(pool))]
    pool.back_up().restore()
    # then: only that VM is blocked
    assert_blocked(pool)
    pool.start(OTHER_VM)
    assert candidates(pool) == [pool.disk().uuid, copy.partition(".")[0]]
    assert not pool.report("leftover")
    # when
    choose(pool, candidates(pool)[1])
    # then: the VM starts from the chosen image, and the other one is kept
    assert pool.start().chains() == [[copy]]
    assert not decisions(pool)
    assert "another version of" in pool.report("leftover")[0]


def test_the_disk_of_another_vm_cannot_be_chosen() -> None:
    pool = RewoundPool(vdi_created(OTHER_VDI), vm_created(OTHER_VM, OTHER_VM_UUID))
    pool.example.and_given(vbd_created(OTHER_VBD, vm=OTHER_VM, vdi=OTHER_VDI))
    pool.images[SECOND_SR] = [an_image(successor_name(pool))]
    pool.back_up().restore()
    outcome = pool.example.when_called("VDI.choose_image", VDI, VDI)
    assert outcome.refusal is None
    for disk, image in ((VDI, OTHER_VDI), (OTHER_VDI, OTHER_VDI)):
        refusal = pool.example.when_called("VDI.choose_image", disk, image).refusal
        assert refusal is not None
        assert refusal.code == "OPERATION_NOT_ALLOWED"


@pytest.mark.parametrize("is_running", [True, False])
def test_the_history_of_a_release_without_lineage_needs_a_choice_only_if_halted(
    monkeypatch: pytest.MonkeyPatch, *, is_running: bool
) -> None:
    pool = RewoundPool().start().back_up()
    with monkeypatch.context() as patch:
        patch.setattr(lineage, "lineage_of", lambda _image: "")
        pool.snapshot()
    pool.images[SR] = [an_image(f"{derive('unrelated', 'image')}.qcow2")]
    if not is_running:
        toggle_power(pool)
    pool.restore()
    if not is_running:
        assert len(candidates(pool)) == 2
        choose(pool, current_image(pool).partition(".")[0])
    assert_is_current(pool)


def test_a_vm_that_was_deleted_after_the_backup_can_be_deleted_again() -> None:
    pool = RewoundPool().back_up().destroy(VM).restore()
    assert_blocked(pool)
    assert f"`vmpool vdi destroy {pool.disk().uuid}`" in decisions(pool)[0]
    pool.example.when_called("VDI.choose_image", VDI, VDI).then_refused("VDI_MISSING", SR, VDI)
    assert not decisions(pool.destroy(VM))


def test_the_advice_for_the_deleted_disk_of_a_suspended_vm_works() -> None:
    pool = RewoundPool().start().call("VM.suspend", VM).back_up()
    pool.images[SR] = [an_image(pool.example.pool.vdis[pool.example.vm().suspend_VDI].location)]
    pool.call("VM.hard_shutdown", VM).destroy(VM).restore()
    vm, disk = pool.example.vm(), pool.disk()
    assert (
        f"`vmpool vm poweroff {vm.uuid}` and `vmpool vdi destroy {disk.uuid}`" in decisions(pool)[0]
    )
    assert not decisions(pool.call("VM.hard_shutdown", VM).call("VDI.destroy", VDI))


def test_the_disks_on_a_host_that_returns_later_wait_for_it() -> None:
    pool = RewoundPool(sr=LOCAL_SR).start(host=2).back_up()
    pool.snapshot()
    pool.call("VM.hard_shutdown", VM).restore(dead=(2,))
    assert pool.disk().is_unverified
    assert "'disks' on host-2 has not been scanned" in pool.report("decision")[0]
    pool.report_inventory(2)
    assert_is_current(pool.settle())


def test_a_halted_disk_waits_for_a_dead_host_that_may_have_a_later_image() -> None:
    pool = RewoundPool().back_up()
    pool.images[LOCAL_SR] = [an_image(successor_name(pool))]
    assert_blocked(pool.restore(dead=(2,)))
    pool.report_inventory(2)
    assert_blocked(pool.settle())
    assert len(candidates(pool)) == 2


def test_a_person_can_give_up_the_sr_of_a_dead_host() -> None:
    pool = RewoundPool().start().back_up()
    pool.snapshot()
    assert_blocked(pool.call("VM.hard_shutdown", VM).restore(dead=(2,)))
    assert "sr-stop-waiting" in pool.report("decision")[0]
    assert_is_current(pool.call("SR.stop_waiting", LOCAL_SR))


def test_a_dead_host_does_not_block_the_disks_of_running_guests() -> None:
    pool = RewoundPool().start().back_up()
    pool.snapshot()
    assert_is_current(pool.restore(dead=(2,)))


@pytest.mark.parametrize("is_examined", [True, False])
def test_a_doubt_outlasts_the_other_candidate(
    monkeypatch: pytest.MonkeyPatch, *, is_examined: bool
) -> None:
    pool = RewoundPool().back_up()
    name = successor_name(pool)
    pool.images[SECOND_SR] = [an_image(name)]
    if not is_examined:  # In a large pool, the disk's own turn can come late.
        monkeypatch.setattr(Context, "sample", lambda _, refs, _n: [x for x in refs if x != VDI])
    pool.restore()
    pool.call("VDI.destroy", pool.example.pool.uuids["VDI", name.partition(".")[0]])
    monkeypatch.undo()
    assert_blocked(pool.settle())
    assert "another image may have had its current data" in decisions(pool)[0]
    choose(pool, pool.disk().uuid)
    assert_is_current(pool)


def test_an_import_after_the_backup_needs_a_choice() -> None:
    pool = RewoundPool().back_up()
    pool.marks[SR] = [image_mark(MarkKind.IMPORT, pool.disk().location)]
    assert_blocked(pool.restore())
    assert "has failed" in decisions(pool)[0]
    choose(pool, pool.disk().uuid)
    assert_is_current(pool)


def test_a_found_disk_whose_import_has_failed_is_incomplete() -> None:
    pool, name = RewoundPool().back_up(), f"{derive('new', 'image')}.qcow2"
    pool.images[SR], pool.marks[SR] = [an_image(name)], [image_mark(MarkKind.IMPORT, name)]
    (found,) = filter(is_found, pool.restore().example.pool.vdis.values())
    assert (found.missing, found.is_incomplete) == (True, True)


def test_a_vm_that_has_left_for_another_pool_does_not_start() -> None:
    pool = RewoundPool().back_up()
    pool.marks[SECOND_SR] = [departure_mark(VM), departure_mark(OTHER_VM)]
    outcome = pool.restore().example.when_called("VM.start", VM, False, False)
    outcome.then_refused(
        "OPERATION_BLOCKED", VM, pool.example.vm().config.blocked_operations[VmOperation.START]
    )
    assert "vm-cancel-departure" in pool.report("decision")[0]
    assert not pool.call("VM.cancel_departure", VM).start().report("decision")


def test_a_disk_that_may_have_moved_on_to_a_dead_host_is_not_adopted() -> None:
    pool = RewoundPool().back_up()
    move(pool)
    assert_blocked(pool.restore(dead=(2,)))
    pool.report_inventory(2)
    assert_is_current(pool.settle())


def test_the_images_of_an_unknown_guest_are_neither_merged_nor_deleted() -> None:
    pool = RewoundPool().back_up().call("VM.clone", VM, "clone")
    (clone,) = (ref for ref in pool.example.guests if ref != VM)
    pool.start(clone).restore()
    (found,) = filter(is_found, pool.example.pool.vdis.values())
    assert "vmpool host adopt host-1 --vm" in pool.report("decision")[0]
    pool.example.when_called("VDI.destroy", found.ref).then_refused("VDI_NOT_AVAILABLE", found.ref)
    pool.destroy(VM)
    assert pool.example.pool.vdis[found.ref].parent == found.parent


def test_a_halted_vm_does_not_adopt_an_image_that_an_unknown_guest_has_open() -> None:
    pool = RewoundPool().back_up()
    pool.example.and_given(sev.VbdDestroyed(vbd=VBD), vm_created(OTHER_VM, uuid=OTHER_VM_UUID))
    pool.example.and_given(vbd_created(OTHER_VBD, vm=OTHER_VM))
    pool.start(OTHER_VM).call("VM.snapshot", OTHER_VM, "snapshot", []).restore()
    assert_blocked(pool)
    assert "the only candidate may belong to another disk" in decisions(pool)[0]


def test_a_disk_that_was_added_to_a_running_vm_stays_with_it() -> None:
    pool = RewoundPool().back_up()
    added = vbd_created(OTHER_VBD, vdi=OTHER_VDI, userdevice="1")
    pool.example.and_given(vdi_created(OTHER_VDI), added)
    pool.start().restore()
    assert pool.chains() == pool.chains(of=pool.lost)
    assert [x.device for x in disks_of(pool.example.pool, pool.example.vm())] == ["vda", "vdb"]


def test_a_disk_that_was_replaced_in_a_running_vm_keeps_its_data() -> None:
    pool = RewoundPool().back_up()
    old = pool.disk().location
    pool.example.and_given(sev.VbdDestroyed(vbd=VBD), vdi_created(OTHER_VDI))
    pool.example.and_given(vbd_created(OTHER_VBD, vdi=OTHER_VDI))
    assert_is_current(pool.start().restore())
    assert pool.example.pool.vdis[VDI].location == old


def test_the_overlay_of_an_interrupted_snapshot_does_not_displace_the_guests_image() -> None:
    pool = RewoundPool().start().back_up()
    pool.images[SR] = [an_image(name := successor_name(pool), pool.disk().location)]
    assert_is_current(pool.restore())
    # The host refuses to merge a chain with such an overlay, so it must be possible to remove it.
    (leftover,) = pool.report("leftover")
    assert f"vmpool vdi destroy {name.partition('.')[0]}" in leftover


def test_a_scan_does_not_let_the_overlay_of_an_interrupted_snapshot_block_the_disk() -> None:
    pool = RewoundPool().start().back_up()
    pool.images[SR] = [an_image(successor_name(pool), pool.disk().location)]
    pool.restore().lost = pool.example
    pool.call("SR.scan", SR).snapshot()


def test_no_data_is_imported_into_an_overlay_whose_base_the_pool_may_delete() -> None:
    pool = RewoundPool().start().back_up()
    pool.images[SR] = [an_image(successor_name(pool), pool.disk().location)]
    (overlay,) = filter(is_found, pool.restore().example.pool.vdis.values())
    context = pool.example.next_context("import")
    with pytest.raises(OperationNotAllowed, match="import into a new disk"):
        decide_import(pool.example.pool, DiskTransfer(vdi=overlay.ref), context)


def test_a_scan_links_incomplete_found_images_so_that_the_lower_one_is_kept() -> None:
    pool = RewoundPool().back_up()
    gone, lower, upper = (f"{uuid.UUID(int=number)}.qcow2" for number in (1, 2, 3))
    pool.images[SR] = [an_image(lower, gone), an_image(upper, lower)]
    pool.restore().lost = pool.example
    vdis = {x.location: x for x in pool.call("SR.scan", SR).example.pool.vdis.values()}
    assert vdis[upper].parent == vdis[lower].ref


def test_the_overlay_of_a_disk_that_is_reset_at_boot_is_not_its_successor() -> None:
    pool = RewoundPool().call("VDI.set_on_boot", VDI, "reset").start().back_up()
    pool.images[SR] = [an_image(boot_image(pool.disk().location), pool.disk().location)]
    assert_is_current(pool.restore())
    assert len(pool.example.pool.vdis) == 1


def test_an_unreadable_successor_blocks_the_disk() -> None:
    pool = RewoundPool().back_up()
    pool.images[SR] = [an_image(name := successor_name(pool), pool.disk().location)]
    pool.unreadable = (name,)
    pool.restore()
    for _ in range(2):
        assert pool.report("waiting")
        pool.example.after(60)
        pool.settle()
    assert_blocked(pool)
    assert len(candidates(pool)) == 2


def test_a_suspended_vm_whose_memory_image_is_gone_is_halted() -> None:
    pool = RewoundPool()
    pool.call("pool.set_default_SR", pool.example.pool.record.ref, SR)
    pool.start().call("VM.suspend", VM).back_up()
    pool.call("VM.hard_shutdown", VM).restore()
    assert pool.example.vm().power_state is PowerState.HALTED


def test_the_tpm_state_follows_a_disk_that_has_moved() -> None:
    vtpm = VtpmRef("OpaqueRef:vtpm")
    pool = RewoundPool(vev.VtpmCreated(vtpm=vtpm, uuid=derive("tpm", ""), vm=VM, sr_uuid=SR_UUID))
    move(pool.back_up())
    moved_to = pool.lost.pool.vtpms[vtpm].sr_uuid
    assert pool.restore().example.pool.vtpms[vtpm].sr_uuid == moved_to != SR_UUID


def test_an_import_that_was_in_progress_at_the_backup_is_not_removed() -> None:
    begun = ev.TaskCreated(
        task=task(99),
        uuid="u",
        name_label="import",
        method=TRANSFER_METHOD,
        parameters=(1, VM, VDI),
    )
    pool = RewoundPool(begun).back_up().restore()
    run_until_stable(pool.example, decide_transfer_cleanup)
    assert_is_current(pool)


@pytest.mark.parametrize("runs", [True, False])
def test_an_installation_during_the_backup_counts_as_made_after_it(*, runs: bool) -> None:
    begun = ev.TaskCreated(
        task=task(99),
        uuid="u",
        name_label="VM.install",
        method=INSTALLATION_METHOD,
        parameters=(1, VM, VDI),
    )
    pool = RewoundPool(begun).back_up()
    (pool.start() if runs else pool).restore()
    run_until_stable(pool.example, decide_transfer_cleanup)

    state = pool.example.pool
    assert VM not in state.vms
    assert not state.stale_domains
    assert is_found(state.vdis[VDI])
    if runs:
        assert "vmpool host adopt host-1 --vm" in pool.report("decision")[0]
    else:
        assert len(pool.report("leftover")) == 1


def replicated(sr: SrRef = LOCAL_SR) -> tuple[RewoundPool, VmRef]:
    """Return a pool whose VM has a replica in `sr`, and that replica."""
    pool = RewoundPool(vdi_created(OTHER_VDI, sr=sr))
    snapshot = pool.snapshot()
    pool.call("VM.add_replica", snapshot, "replica", {pool.disk(snapshot).ref: OTHER_VDI})
    (replica,) = replicas_of(pool.example.pool, pool.example.vm())
    replication = IdleReplication(sr=sr, replica=replica.ref, base=snapshot)
    pool.example.and_given(ev.VmReplicationConfigured(vm=VM, replication=replication))
    return pool, replica.ref


def test_a_disk_that_a_replication_will_delete_cannot_get_the_current_image_of_the_vm() -> None:
    pool, leftover = RewoundPool(vdi_created(OTHER_VDI)), OTHER_VDI
    replication = IdleReplication(sr=LOCAL_SR, unused=(leftover,))
    pool.example.and_given(ev.VmReplicationConfigured(vm=VM, replication=replication))
    pool.back_up().call("VDI.destroy", leftover).snapshot()
    pool.restore()
    assert len(decisions(pool)) == 1
    image = pool.example.answer("VDI.get_by_uuid", candidates(pool)[-1])
    chosen = pool.example.when_called("VDI.choose_image", leftover, image)
    assert "needs no choice" in str(chosen.refusal)


def test_a_replica_in_an_accepted_copy_may_be_incomplete_and_is_not_used() -> None:
    pool, replica = replicated()
    pool.example.and_given(SrRollbackDetected(sr=LOCAL_SR, rollback=SrRollback(host=HOST_2)))
    pool.call("SR.accept_rollback", LOCAL_SR)
    vm = pool.example.vm()
    assert replicas_of(pool.example.pool, vm) == []
    assert isinstance(vm.replication, IdleReplication)
    assert replica not in (vm.replication.replica, *vm.replication.unused)


@pytest.mark.parametrize("is_running", [True, False])
def test_a_failover_after_the_backup_is_not_undone(*, is_running: bool) -> None:
    pool, replica = replicated()
    old = pool.disk().location
    pool.back_up().call("VM.fail_over", replica).start(host=2)
    if not is_running:
        toggle_power(pool)
    pool.restore()
    if not is_running:
        assert_blocked(pool)
        choose(pool, candidates(pool)[1])
    assert_is_current(pool)
    assert hosts_with_sr(pool.example.pool, pool.disk().config.SR) == {HOST_2}
    # The former data is kept, is no replica, and replication is reversed.
    assert pool.disk(replica).location == old
    assert not replicas_of(pool.example.pool, pool.example.vm())
    replication = pool.example.vm().replication
    assert isinstance(replication, IdleReplication)
    assert (replication.sr, replica in replication.leftover_refs) == (SR, False)


def test_a_replica_that_was_not_chosen_is_not_replaced_by_the_next_one() -> None:
    pool, replica = replicated()
    pool.back_up().call("VM.fail_over", replica).restore()
    choose(pool, pool.disk().uuid)
    replication = pool.example.vm().replication
    assert isinstance(replication, IdleReplication)
    copying = replication.copy_started(OTHER_VM, 1, EPOCH)
    assert replica not in copying.copy_completed(OTHER_VM, 0).leftover_refs


@pytest.mark.parametrize("is_running", [True, False])
def test_all_disks_of_a_vm_follow_its_failover(*, is_running: bool) -> None:
    second, copies = VdiRef("OpaqueRef:second"), [VdiRef(f"OpaqueRef:copy-{x}") for x in "ab"]
    pool = RewoundPool(vdi_created(second), *(vdi_created(x, sr=LOCAL_SR) for x in copies))
    pool.example.and_given(vbd_created(OTHER_VBD, vdi=second, userdevice="1"))
    snapshot = pool.example.vm(pool.snapshot())
    copied = [vbd.config.VDI for vbd in disks_of(pool.example.pool, snapshot)]
    pool.call("VM.add_replica", snapshot.ref, "replica", dict(zip(copied, copies, strict=True)))
    (replica,) = replicas_of(pool.example.pool, pool.example.vm())
    pool.back_up().call("VM.fail_over", replica.ref).start(host=2)
    if not is_running:
        toggle_power(pool)
    pool.restore()
    if not is_running:
        pool.call("VDI.choose_image", VDI, copies[0])
    assert decisions(pool) == []
    assert [x[0] for x in pool.chains()] == [x[0] for x in pool.chains(of=pool.lost)]
    disks = disks_of(pool.example.pool, pool.example.vm())
    assert [vbd.config.VDI for vbd in disks] == [VDI, second]


def test_a_replica_whose_disk_is_gone_is_not_used_for_a_failover() -> None:
    pool, replica = replicated()
    pool.start().back_up().destroy(replica).restore()
    assert not replicas_of(pool.example.pool, pool.example.vm())


def test_the_disks_of_an_incomplete_replica_are_kept() -> None:
    pool = RewoundPool(vdi_created(OTHER_VDI, sr=LOCAL_SR))
    replication = with_changes(IdleReplication(sr=LOCAL_SR), ahead={VDI: OTHER_VDI})
    pool.example.and_given(ev.VmReplicationConfigured(vm=VM, replication=replication))
    rewound = pool.start().back_up().restore().example.vm().replication
    assert rewound is not None
    assert not rewound.leftover_refs
    assert is_found(pool.example.pool.vdis[OTHER_VDI])


def test_a_replica_from_after_the_backup_is_not_taken_for_the_disk() -> None:
    pool = RewoundPool().back_up()
    planned = NewDisk(vdi=OTHER_VDI, uuid=derive("replica", "image"), config=pool.disk().config)
    pool.images[LOCAL_SR] = [an_image(f"{lineage.as_replica(planned, pool.disk()).uuid}.qcow2")]
    assert_blocked(pool.destroy(VM).restore())  # The disk may have moved to an unknown SR.
    assert "is a replica" in decisions(pool)[0]
    assert "possibly incomplete" in decisions(pool)[0]


def test_an_image_that_was_rejected_once_is_not_adopted_by_the_next_restore() -> None:
    pool = RewoundPool()
    pool.images[SR] = [an_image(successor_name(pool))]
    choose(pool.back_up().restore(), pool.disk().uuid)
    pool.lost, pool.images = pool.example, {}
    pool.back_up().call("VDI.pool_migrate", VDI, LOCAL_SR, {})
    assert_blocked(pool.restore(dead=(2,)))


def test_a_found_disk_that_a_vm_has_is_verified_by_the_next_restore() -> None:
    pool = RewoundPool(sev.VbdDestroyed(vbd=VBD))
    pool.images[SR] = [an_image(f"{derive('found', 'image')}.qcow2")]
    (found,) = filter(is_found, pool.back_up().restore().example.pool.vdis.values())
    pool.lost, pool.images = pool.example.and_given(vbd_created(vdi=found.ref)), {}
    move(pool.back_up())
    assert_is_current(pool.restore())


def test_a_disk_of_two_vms_does_not_get_the_image_that_replaced_it_in_one() -> None:
    pool = RewoundPool(vm_created(OTHER_VM, OTHER_VM_UUID), vbd_created(OTHER_VBD, vm=OTHER_VM))
    move(pool.back_up())
    pool.example.and_given(sev.VbdDestroyed(vbd=VBD), vdi_created(OTHER_VDI))
    pool.example.and_given(vbd_created(vdi=OTHER_VDI))
    assert_is_current(pool.start().restore())
    assert pool.chains(OTHER_VM) == pool.chains(OTHER_VM, of=pool.lost)


def test_the_image_in_a_reattached_sr_can_be_chosen() -> None:
    pool = RewoundPool().back_up()
    name = successor_name(pool)
    pool.destroy(VM).restore()
    assert "reattach that SR" in decisions(pool)[0]
    pool.images[SECOND_SR] = [an_image(name)]
    (candidate,) = candidates(pool.call("SR.scan", SECOND_SR))
    choose(pool, candidate)
    assert pool.start().chains() == [[name]]


@pytest.mark.parametrize("has_host_died", [True, False])
def test_the_disks_of_an_unknown_guest_are_released_when_it_stops(*, has_host_died: bool) -> None:
    pool = RewoundPool().back_up().call("VM.clone", VM, "clone")
    (clone,) = (ref for ref in pool.example.guests if ref != VM)
    assert not pool.start(clone).restore().report("leftover")
    if has_host_died:
        pool.example.when_lost().then_apply()
    else:
        pool.lost.and_given(ev.VmHalted(vm=clone, reason="shut down"))
        pool.report_inventory(1)
    assert len(pool.settle().report("leftover")) == 1


def test_a_base_that_has_become_the_disk_again_is_offered_instead_of_deleted() -> None:
    """The lost part of the log has accepted a copy of the SR from before a live snapshot."""
    pool = RewoundPool().start()
    earlier = pool.disk().location
    pool.snapshot()
    toggle_power(pool)
    pool.back_up().lost = RewoundPool().example
    pool.restore()
    assert_blocked(pool)
    choose(pool, *candidates(pool))
    assert pool.chains() == [[earlier]]
