"""A VM moves between hosts with its snapshots, memory images and TPM state (I56)."""

from typing import Any, Final

import pytest
from msgspec.structs import replace

from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import HostBecameUnreachable
from pool_master.core.log.storage_events import VdiMeasured
from pool_master.core.log.vtpm_events import VtpmCreated
from pool_master.core.migration.disk_migration import STORAGE_MIGRATION_CAPABILITY
from pool_master.core.migration.hand_over import empty_destinations
from pool_master.core.migration.moves import (
    TRANSFERS_PER_SR_MAX,
    decide_move_steps,
    decide_vtpm_copied,
    pending_vtpm_step,
)
from pool_master.core.reconciler.commands import plan_commands
from pool_master.core.reconciler.restored import decide_pool_restore
from pool_master.core.recovery.crashes import halt_and_restart
from pool_master.core.recovery.restarts import decide_restarts
from pool_master.core.rules.storage.disks import disks_of, layers_of, srs_of_vm, vdi_in
from pool_master.core.state.move import Move
from pool_master.core.state.storage import StorageOperationRecord, StorageTask, Vdi
from pool_master.core.state.task import Operation
from pool_master.core.storage.live_disks import LIVE_SNAPSHOT_CAPABILITY
from shared.protocol.messages import CommandSucceeded, HostAction, MigrateDomain, MoveDisk
from shared.protocol.storage import ExportDisk, ImportDisk
from shared.protocol.vtpm import LOCAL_VTPM
from shared.storage.drivers.device_config import NetworkAccess, NetworkProtocol
from shared.xenapi.enums import TaskStatus, VbdMode, VmOperation
from shared.xenapi.errors import CannotContactHost, OtherOperationInProgress
from shared.xenapi.refs import NULL, NULL_VDI, SrRef, TaskRef, VdiRef, VmRef, VtpmRef, derive_ref
from tests.support.facts import (
    GIB,
    HOST,
    HOST_2,
    OTHER_VM,
    OTHER_VM_UUID,
    POOL,
    VM,
    a_pool,
    domain_observation,
    host_uuid,
    live_host,
    vm_created,
    vm_started,
)
from tests.support.merges import coalesce
from tests.support.spec import Example, Outcome, given
from tests.support.storage import (
    OTHER_VBD,
    OTHER_VDI,
    SR,
    VDI,
    an_sr,
    vbd_created,
    vdi_created,
)
from tests.unit.pool_master.core.migration.local_storage import CD, LIBRARY, THERE
from tests.unit.pool_master.core.protection.host_replication.steps import EVERY, THIRD, go_on, work

CAPABILITIES: Final = (STORAGE_MIGRATION_CAPABILITY, LIVE_SNAPSHOT_CAPABILITY, LOCAL_VTPM)
SEED_DISK: Final = (
    vdi_created(OTHER_VDI, name_label="seed"),
    vbd_created(OTHER_VBD, vdi=OTHER_VDI, userdevice="1", mode=VbdMode.RO),
)
VTPM: Final = VtpmCreated(vtpm=VtpmRef(derive_ref("tpm", "VTPM")), uuid="tpm", vm=VM)
UNREACHABLE: Final = HostBecameUnreachable(host=HOST_2, evidence="test")
ROUNDS_MAX: Final = 60


def halted_vm(*more: ev.Event, snapshots: int = 0, size: int = GIB) -> Example:
    """Return a VM in the local SR of host 1, whose guest has written before and after each snapshot."""
    example = given(
        *a_pool(2, capabilities=CAPABILITIES),
        *an_sr(1),
        *an_sr(2, sr=THERE, device_config={"location": "/srv/there"}),
        *(vm_created(), vdi_created(virtual_size=size), vbd_created(), *more),
    )
    for number in range(snapshots):
        work(example.after(1).when_called("VM.snapshot", VM, f"s{number}", []).then_apply())
        example.and_given(vm_started(), ev.VmHalted(vm=VM, reason="test"))
    return example


def migrate(example: Example) -> Outcome:
    return example.when_called("VM.pool_migrate", VM, HOST_2, {"move_disks": "true"})


def begin(outcome: Outcome) -> TaskRef:
    (task,) = outcome.then_apply().pool.in_flight(Move)
    return task


def advance(example: Example) -> None:
    example.record(decide_move_steps(example.pool, example.next_context("moves")))


def run_steps(example: Example, rounds: int = ROUNDS_MAX) -> list[HostAction]:
    """Let the leader and the hosts work, and return the hosts' actions."""
    actions: list[HostAction] = []
    for _ in range(rounds):
        advance(example)
        for move in example.pool.in_flight(Move).values():
            if pending_vtpm_step(example.pool, move):
                example.record(decide_vtpm_copied(example.pool, move, None))
        actions += work(coalesce(example)) + _migrate_guest(example)
    return actions


def _migrate_guest(example: Example) -> list[HostAction]:
    """Complete the current phase of a live migration, if there is one, and return its action."""
    for operation in example.pool.in_flight(Operation).values():
        ((_, command), *_) = plan_commands(example.pool, [operation.task])
        body = CommandSucceeded(
            command_id=command.command_id,
            task=command.task,
            vm_uuid=command.vm_uuid,
            incarnation=command.incarnation,
            observation=domain_observation(),
        )
        example.when_host_reports(body, number=1 if operation.host == HOST else 2).then_apply()
        return [command.action]
    return []


def images(example: Example, sr: SrRef) -> dict[str, str]:
    """Return the location of each VDI in an SR."""
    return {x.ref: x.location for x in example.pool.vdis.values() if sr == x.config.SR}


def family_disks(example: Example) -> list[Vdi]:
    """Return the disks of the VM's snapshots, oldest first, and then its own."""
    pool = example.pool
    vms = [pool.vms[VmRef(x)] for x in (*pool.linked_refs("VM.snapshots", VM), VM)]
    return [vdi_in(pool, vbd) for vm in vms for vbd in disks_of(pool, vm)]


def test_snapshots_move_as_changes_and_share_their_data_again() -> None:
    example = halted_vm(snapshots=3)
    before = [(x.ref, x.uuid, x.snapshot_of, x.snapshot_time) for x in family_disks(example)]
    task = begin(migrate(example))
    exports = [x for x in run_steps(example) if isinstance(x, ExportDisk)]
    assert example.pool.tasks[task].status is TaskStatus.SUCCESS
    assert [x.base is not None for x in exports] == [False, True, True, True]
    disks = family_disks(example)
    assert [(x.ref, x.uuid, x.snapshot_of, x.snapshot_time) for x in disks] == before
    assert len({layers_of(example.pool, x)[-1].ref for x in disks}) == 1
    assert images(example, SR) == {}
    assert {x.ref for x in example.pool.vdis.values() if x.managed} == {x.ref for x in disks}


def test_the_moved_disk_of_a_snapshot_still_replaces_the_disk_of_the_vm() -> None:
    near = SrRef(derive_ref("near", "SR"))
    example = halted_vm(*an_sr(1, sr=near, device_config={"location": "/srv/near"}), snapshots=1)
    (snapshot,), (saved, own) = example.pool.linked_refs("VM.snapshots", VM), family_disks(example)
    example.when_called("VDI.pool_migrate", saved.ref, near, {}).then_apply()
    assert example.when_called("VM.revert", snapshot).refusal
    run_steps(example)
    moved, _ = family_disks(example)
    assert (moved.config.SR, moved.snapshot_of) == (near, own.ref)
    run_steps(example.when_called("VM.revert", snapshot).then_apply())
    assert own.ref not in example.pool.vdis
    assert not family_disks(example)[-1].config.read_only


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("steps_done", range(6))
@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_move_that_ends_early_leaves_only_the_originals(
    steps_done: int, is_cancelled: bool, is_running: bool
) -> None:
    example = halted_vm(snapshots=3).and_given(*[vm_started()] * is_running)
    before, task = images(example, SR), begin(migrate(example))
    run_steps(example, steps_done)
    advance(example)
    if is_cancelled:
        example.when_called("task.cancel", task).then_apply()
    else:
        *_, step = example.pool.in_flight(StorageOperationRecord)
        # A client may delete the failed task before the controller has seen it.
        example.and_given(
            ev.TaskFailed(task=step, error_info=("SR_FULL",)), ev.TaskDestroyed(task=step)
        )
    run_steps(example, 10)
    assert example.pool.tasks[task].error_info[0] == (
        "TASK_CANCELLED" if is_cancelled else "SR_FULL"
    )
    assert (images(example, SR), images(example, THERE)) == (before, {})
    assert not example.vm().current_operations
    assert not any(x.current_operations for x in family_disks(example))


def test_nothing_changes_the_originals_or_the_copies_during_a_move() -> None:
    example = halted_vm(snapshots=1)
    begin(migrate(example))
    run_steps(example, 3)
    snapshot, copy = family_disks(example)[0], next(iter(images(example, THERE)))
    calls: list[tuple[Any, ...]] = [
        ("VM.start", VM, False, False),
        ("VM.revert", example.vm().parent),
        ("VDI.destroy", snapshot.ref),
        ("VDI.resize", VDI, str(2 * GIB)),
        ("VDI.destroy", copy),
    ]
    for call in calls:
        refusal = example.when_called(*call).refusal
        assert refusal is not None, call
        assert refusal.code in {"OTHER_OPERATION_IN_PROGRESS", "VDI_IN_USE"}, call


def test_the_base_of_a_linked_clone_stays_for_the_other_clones() -> None:
    example = halted_vm()
    work(example.when_called("VM.clone", VM, "twin").then_apply())
    base = example.pool.vdis[VDI].parent
    begin(migrate(example))
    run_steps(example)
    assert example.pool.vdis[VDI].config.SR == THERE
    assert base in images(example, SR)
    assert len(images(example, SR)) == 2


def test_a_disk_does_not_leave_another_vm_behind_that_has_it() -> None:
    other = (vm_created(OTHER_VM, OTHER_VM_UUID), vbd_created(OTHER_VBD, vm=OTHER_VM))
    migrate(halted_vm(*other)).then_refused("VDI_IN_USE", VDI, "mirror")


def test_a_running_guest_sends_only_its_top_image_and_keeps_its_read_only_disk() -> None:
    example = halted_vm(*SEED_DISK, snapshots=2).and_given(vm_started())
    base = example.pool.vdis[example.pool.vdis[VDI].parent].location
    task = begin(migrate(example))
    (migration,) = (x for x in run_steps(example) if isinstance(x, MigrateDomain))
    assert example.pool.tasks[task].status is TaskStatus.SUCCESS
    assert (example.vm().resident_on, migration.above) == (HOST_2, {"vda": base})
    *_, snapshot, _, disk, seed = family_disks(example)
    assert disk.parent == snapshot.parent
    assert (seed.config.name_label, seed.missing, seed.is_temporary) == ("seed", False, False)
    assert images(example, SR) == {}


def running_clone(size: int, data: int) -> Example:
    """Return a running VM without snapshots, whose backing image has this many bytes of data."""
    example = halted_vm(size=size)
    work(example.when_called("VM.clone", VM, "twin").then_apply())
    base = example.pool.vdis[VDI].parent
    return example.and_given(
        VdiMeasured(vdi=base, virtual_size=size, physical_utilisation=data),
        vm_started(),
    )


def test_the_backing_image_of_a_sparse_disk_is_sent_before_the_mirror() -> None:
    example = running_clone(4_096 * GIB, GIB)
    base = example.pool.vdis[example.pool.vdis[VDI].parent].location
    task = begin(migrate(example))
    actions = run_steps(example)
    assert [x.location for x in actions if isinstance(x, ExportDisk)] == [base]
    assert [x.above for x in actions if isinstance(x, MigrateDomain)] == [{"vda": base}]
    assert example.pool.tasks[task].status is TaskStatus.SUCCESS
    assert not any(vdi.is_temporary for vdi in example.pool.vdis.values())


@pytest.mark.parametrize(("size_gib", "data_gib"), [(30, 0), (100, 10)])
def test_one_mirror_sends_a_small_or_full_disk(size_gib: int, data_gib: int) -> None:
    example = running_clone(size_gib * GIB, data_gib * GIB)
    assert not migrate(example).then_apply().pool.in_flight(Move)


def test_holes_are_skipped_only_in_files_and_volumes() -> None:
    example = migrate(running_clone(GIB, 0)).then_apply()
    (migration,) = (x for x in run_steps(example) if isinstance(x, MigrateDomain))
    assert migration.above == {"vda": ""}
    raw = replace(migration.disks[0], device="vdb", format="raw")
    rbd = replace(raw, network_access=NetworkAccess(protocol=NetworkProtocol.RBD, hosts=("ceph",)))
    assert empty_destinations((*migration.disks, rbd)) == {}
    assert empty_destinations((*migration.disks, raw)) == {"vda": "", "vdb": ""}


def test_a_guest_that_stops_ends_the_move_that_would_delay_its_restart() -> None:
    example = halted_vm(snapshots=2).and_given(vm_started())
    task = begin(migrate(example))
    run_steps(example, 2)
    run_steps(example.and_given(ev.VmHalted(vm=VM, reason="crashed")), 1)
    assert example.pool.tasks[task].error_info[0] == "VM_BAD_POWER_STATE"


def test_the_memory_image_of_a_suspended_vm_moves_with_it() -> None:
    example = halted_vm()
    example.and_given(replace(vm_started(), cpu_flags=example.host().cpu_info))
    example.when_called("VM.suspend", VM).then_apply().when_done(1).then_apply()
    begin(migrate(example))
    run_steps(example)
    assert set(images(example, THERE)) == {VDI, example.vm().suspend_VDI}
    example.when_called("VM.resume_on", VM, HOST_2, False, False).then_apply()


@pytest.mark.parametrize("has_failed", [False, True])
def test_only_the_unused_tpm_state_is_deleted(has_failed: bool) -> None:
    example = halted_vm(VTPM)
    task = begin(migrate(example))
    run_steps(example, 2)
    if has_failed:
        move = example.pool.in_flight(Move)[task]
        example.record(decide_vtpm_copied(example.pool, move, CannotContactHost(HOST_2)))
    assert not example.pool.stale_domains
    run_steps(example)
    assert (SR if has_failed else THERE) == example.pool.vdis[VDI].config.SR
    assert [x.host for x in example.pool.stale_domains.values()] == [HOST_2 if has_failed else HOST]


def test_a_template_is_copied_to_another_host() -> None:
    example = halted_vm(ev.FieldSet(object_class="VM", ref=VM, field="is_a_template", value=True))
    before, task = images(example, SR), begin(example.when_called("VM.copy", VM, "copy", THERE))
    run_steps(example)
    (copy,) = (x for x in example.guests.values() if x.config.name_label == "copy")
    assert copy.ref in example.pool.tasks[task].result
    assert [x.config.VDI for x in disks_of(example.pool, copy)] == list(images(example, THERE))
    assert images(example, SR) == before


@pytest.mark.parametrize(("method", "disks_left"), [("VDI.copy", 2), ("VDI.pool_migrate", 1)])
def test_a_disk_without_a_vm_reaches_another_host(method: str, disks_left: int) -> None:
    example = halted_vm(vdi_created(OTHER_VDI))
    task = begin(example.when_called(method, OTHER_VDI, THERE))
    run_steps(example)
    (arrived,) = images(example, THERE)
    assert example.pool.tasks[task].result == f"<value>{arrived}</value>"
    assert len(images(example, SR)) == disks_left


def test_a_restored_pool_keeps_the_copies_because_the_move_may_have_ended() -> None:
    example = halted_vm()
    begin(migrate(example))
    run_steps(example, 2)
    example.record(decide_pool_restore(example.pool))
    assert [x.is_temporary for x in example.pool.vdis.values()] == [False, False]


def test_a_move_that_does_not_fit_is_refused() -> None:
    example = halted_vm(size=200 * GIB)
    example.and_given(replace(vdi_created(virtual_size=200 * GIB), physical_utilisation=150 * GIB))
    call: tuple[Any, ...] = ("VM.migrate_send", VM, {"host": HOST_2}, True, {VDI: THERE})
    example.when_called(*call).then_refused("SR_FULL", str(150 * GIB), str(100 * GIB))


def test_one_disk_of_a_suspended_vm_moves_to_another_sr_of_its_host() -> None:
    nearby = SrRef(derive_ref("nearby", "SR"))
    example = halted_vm(*an_sr(1, sr=nearby)).and_given(vm_started())
    example.when_called("VM.suspend", VM).then_apply().when_done(1).then_apply()
    assert "vmpool vm migrate" in str(example.when_called("VDI.pool_migrate", VDI, THERE).refusal)
    task = begin(example.when_called("VDI.pool_migrate", VDI, nearby))
    run_steps(example)
    assert example.pool.tasks[task].result == f"<value>{VDI}</value>"
    assert list(images(example, nearby)) == [VDI]


def test_the_disks_of_a_guest_that_stays_on_its_host_move_one_after_another() -> None:
    nearby = SrRef(derive_ref("nearby", "SR"))
    example = halted_vm(*an_sr(1, sr=nearby), *SEED_DISK, snapshots=1).and_given(vm_started())
    task = begin(example.when_called("VM.pool_migrate", VM, HOST, {"sr": nearby}))
    assert sum(isinstance(x, MoveDisk) for x in run_steps(example)) == 2
    assert example.pool.tasks[task].status is TaskStatus.SUCCESS
    assert images(example, SR) == {}


def test_a_stored_move_sends_its_parts_so_that_they_build_on_each_other() -> None:
    example = halted_vm(size=10 * GIB)
    (accepted,) = (x for x in migrate(example).events if isinstance(x, ev.MoveAccepted))
    create, send, *rest = accepted.steps
    parts = (replace(send, start=x * GIB, end=min(x + 4, 10) * GIB) for x in (0, 4, 8))
    actions = run_steps(example.and_given(replace(accepted, steps=(create, *parts, *rest))))
    exports = [x for x in actions if isinstance(x, ExportDisk)]
    assert [(x.start // GIB, x.end // GIB) for x in exports] == [(0, 4), (4, 8), (8, 10)]
    held = ["".join(x.holds) for x in actions if isinstance(x, ImportDisk)]
    assert held == [x.parent for x in exports] == ["", *(x.uuid for x in exports[:-1])]


def test_a_large_disk_is_written_while_it_arrives_in_one_transfer() -> None:
    disk = replace(vdi_created(virtual_size=10 * GIB), physical_utilisation=9 * GIB)
    example = halted_vm(disk)
    begin(migrate(example))
    assert [x.is_disposable for x in run_steps(example) if isinstance(x, ImportDisk)] == [True]


def test_further_moves_wait_for_the_transfers_of_an_sr() -> None:
    disks = [VdiRef(derive_ref(str(x), "VDI")) for x in range(TRANSFERS_PER_SR_MAX + 2)]
    example = halted_vm(*map(vdi_created, disks))
    for disk in disks:
        example.when_called("VDI.pool_migrate", disk, THERE).then_apply()
    assert sum(isinstance(x, ExportDisk) for x in run_steps(example, 2)) == TRANSFERS_PER_SR_MAX
    run_steps(example)
    assert set(images(example, THERE)) == set(disks)


def test_the_error_of_a_transfer_is_its_cause_and_not_the_interruption_of_the_other_host() -> None:
    example = halted_vm()
    task = begin(migrate(example))
    run_steps(example, 1)
    advance(example)
    sender, receiver = example.pool.in_flight(StorageOperationRecord)
    example.and_given(
        ev.TaskFailed(task=sender, error_info=("VDI_IO_ERROR", "the transfer was interrupted")),
        ev.TaskFailed(task=receiver, error_info=("SR_FULL", "2", "1")),
    )
    advance(example)
    assert example.pool.tasks[task].error_info == ("SR_FULL", "2", "1")


def test_replication_continues_after_a_move_and_its_snapshots_do_not_move() -> None:
    example = halted_vm(*live_host(3, capabilities=CAPABILITIES), *an_sr(3, sr=THIRD))
    go_on(example.when_called("VM.replicate", VM, NULL, THIRD, EVERY, 0).then_apply())
    begin(migrate(example))
    assert sum(isinstance(x, ExportDisk) for x in run_steps(example)) == 1
    (export,) = (x for x in go_on(example.after(2 * EVERY)) if isinstance(x, ExportDisk))
    assert (export.storage.location, export.base) == ("/srv/there", None)
    assert images(example, SR) == {}


def test_a_guest_can_reboot_while_its_read_only_disk_is_copied() -> None:
    example = halted_vm(*SEED_DISK).and_given(vm_started())
    begin(migrate(example))
    run_steps(example, 1)
    advance(example)
    rebooted = ev.VmHalted(vm=VM, reason="reboot", incarnation_left=1)
    events = halt_and_restart(
        example.pool, rebooted, example.next_context("report"), is_restart=True
    )
    advance(example.and_given(*events))
    assert [x.host for x in example.pool.operations_of(example.vm())] == [HOST]
    assert not any(x.is_cancelling for x in example.pool.operations.values())


def copy_everything(example: Example) -> None:
    """Run all steps of the only move, but do not end it."""
    (move,) = example.pool.in_flight(Move).values()
    for _ in move.steps:
        advance(example)
        work(example)


@pytest.mark.parametrize("is_own_move", [True, False])
def test_a_guest_that_reboots_starts_once_its_unplugged_disk_is_free(is_own_move: bool) -> None:
    unplugged = vdi_created(OTHER_VDI), vbd_created(OTHER_VBD, vdi=OTHER_VDI, userdevice="1")
    example = halted_vm().and_given(vm_started(), *unplugged)
    begin(migrate(example) if is_own_move else example.when_called("VDI.copy", OTHER_VDI, THERE))
    run_steps(example, 1)
    rebooted, context = ev.VmHalted(vm=VM, reason="reboot"), example.next_context("report")
    example.record(halt_and_restart(example.pool, rebooted, context, is_restart=True))
    example.record(decide_restarts(example.pool, example.next_context("restarts")))
    assert not example.pool.operations_of(example.vm())
    run_steps(example, 3)
    example.record(decide_restarts(example.pool, example.next_context("restarts")))
    starts = [(x.kind, x.host) for x in example.pool.operations_of(example.vm())]
    assert starts == [(VmOperation.START_ON, HOST)]


@pytest.mark.parametrize("steps_done", [0, 1, 2])
def test_a_cancelled_move_does_not_wait_for_an_unreachable_destination(steps_done: int) -> None:
    example = halted_vm(snapshots=1)
    before, task = images(example, SR), begin(migrate(example))
    run_steps(example, steps_done)
    advance(example)
    example.and_given(UNREACHABLE).when_called("task.cancel", task).then_apply()
    advance(example)
    for step in example.pool.in_flight(StorageOperationRecord).values():
        if step.host == HOST:
            assert task in example.pool.operations
            example.and_given(ev.TaskFailed(task=step.task, error_info=("TASK_CANCELLED",)))
    advance(example)
    assert example.pool.tasks[task].status is TaskStatus.CANCELLED
    assert example.when_called("VM.start", VM, False, False).refusal is None
    example.and_given(ev.HostBecameLive(host=HOST_2))
    for step in list(example.pool.in_flight(StorageOperationRecord).values()):
        if step.kind is StorageTask.IMPORT:
            example.and_given(ev.TaskFailed(task=step.task, error_info=("TASK_CANCELLED",)))
    run_steps(example, 5)
    assert (images(example, SR), images(example, THERE)) == (before, {})


def test_the_originals_stay_if_the_destination_fails_after_the_last_copy() -> None:
    example = halted_vm()
    before, task = images(example, SR), begin(migrate(example))
    copy_everything(example)
    advance(example.and_given(UNREACHABLE))
    assert example.pool.tasks[task].status is TaskStatus.FAILURE
    assert images(example, SR) == before == {VDI: before[VDI]}


def test_nothing_moves_to_a_host_that_is_being_removed() -> None:
    example = halted_vm()
    example.when_called("pool.set_machines", POOL, {host_uuid(2): {"name": "n2"}}).then_apply()
    task = begin(migrate(example))
    copy_everything(example)
    advance(example.when_called("pool.eject", HOST_2).then_apply())
    assert "is being removed" in str(example.pool.tasks[task].error_info)
    assert example.pool.vdis[VDI].config.SR == SR
    assert "is being removed" in str(migrate(example).refusal)


def test_a_memory_image_is_not_mapped_to_an_sr_without_files() -> None:
    volumes = SrRef(derive_ref("volumes", "SR"))
    example = halted_vm(*an_sr(2, sr=volumes, type="lvm", device_config={"device": "/dev/sdb"}))
    example.and_given(vm_started())
    example.when_called("VM.suspend", VM).then_apply().when_done(1).then_apply()
    memory, force = example.vm().suspend_VDI, {"force": "true"}
    vdi_map = {VDI: THERE, memory: volumes}
    begin(example.when_called("VM.migrate_send", VM, {"host": HOST_2}, True, vdi_map, {}, force))
    (move,) = example.pool.in_flight(Move).values()
    assert {x.config.SR for x in move.new_disks} == {THERE}


def test_the_copied_tpm_state_of_a_deleted_snapshot_is_deleted_too() -> None:
    example = halted_vm(VTPM, snapshots=1)
    snapshot = example.pool.vms[example.vm().parent]
    task = begin(migrate(example))
    copy_everything(example)
    example.record(decide_vtpm_copied(example.pool, example.pool.in_flight(Move)[task], None))
    example.when_called("VM.destroy", snapshot.ref).then_apply()
    run_steps(example, 5)
    stale = example.pool.stale_domains.values()
    assert {x.host for x in stale if x.vm_uuid == snapshot.uuid} == {HOST, HOST_2}


def test_no_vm_gets_a_disk_that_is_leaving_its_host() -> None:
    example = halted_vm(vdi_created(OTHER_VDI), vm_created(OTHER_VM, OTHER_VM_UUID))
    begin(example.when_called("VDI.pool_migrate", OTHER_VDI, THERE))
    record = {"VM": OTHER_VM, "VDI": OTHER_VDI, "userdevice": "1", "bootable": False}
    record |= {"mode": "RW", "type": "Disk", "empty": False}
    assert isinstance(example.when_called("VBD.create", record).refusal, OtherOperationInProgress)


def test_a_restored_pool_does_not_delete_a_disk_whose_image_a_person_can_choose() -> None:
    example = halted_vm()
    begin(migrate(example))
    copy_everything(example)
    advance(example)
    (old,) = (x.ref for x in example.pool.vdis.values() if x.is_temporary)
    example.record(decide_pool_restore(example.pool))
    # VDI.choose_image would give it the VM's current image.
    assert not example.pool.vdis[old].is_temporary


INSTALLER: Final = (
    *an_sr(1, sr=LIBRARY, type="iso", device_config={"location": "/isos"}),
    vdi_created(OTHER_VDI, sr=LIBRARY),
    vbd_created(OTHER_VBD, vdi=OTHER_VDI, **CD),
)


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_cd_is_ejected_only_if_the_move_succeeds(is_cancelled: bool, is_shared: bool) -> None:
    shared = SrRef(derive_ref("shared", "SR"))
    example = halted_vm(*INSTALLER, *an_sr(1, 2, sr=shared))
    options = {"sr": shared if is_shared else THERE}
    task = begin(example.when_called("VM.pool_migrate", VM, HOST_2, options))
    if is_cancelled:
        example.when_called("task.cancel", task).then_apply()
    run_steps(example, 10)
    assert (OTHER_VDI if is_cancelled else NULL_VDI) == example.pool.vbds[OTHER_VBD].config.VDI


@pytest.mark.parametrize("has_moved", [False, True])
def test_a_revert_does_not_bring_back_a_cd_that_the_vm_has_left_behind(has_moved: bool) -> None:
    example = halted_vm(*INSTALLER, snapshots=1)
    if has_moved:
        begin(migrate(example))
        run_steps(example, 10)
    work(example.when_called("VM.revert", example.vm().parent).then_apply())
    assert (LIBRARY in srs_of_vm(example.pool, VM)) != has_moved
    example.when_called("VM.start", VM, False, False).then_apply()


def test_a_snapshot_moves_alone_only_if_its_vm_was_deleted() -> None:
    example = halted_vm(VTPM, snapshots=1)
    snapshot, (disk, _) = example.vm().parent, family_disks(example)
    call = ("VM.pool_migrate", snapshot, HOST_2, {"move_disks": "true"})
    example.when_called(*call).then_refused("VM_IS_SNAPSHOT", snapshot, "migrate_send")
    example.when_called("VM.destroy", VM).then_apply()
    send = ("VM.migrate_send", snapshot, {"host": HOST_2}, True, {disk.ref: THERE})
    example.when_called(*send).then_refused("VM_IS_SNAPSHOT", snapshot, "migrate_send")
    begin(example.when_called(*call))
    run_steps(example, 10)
    moved = example.pool.vdis[disk.ref]
    assert (moved.config.SR, moved.is_a_snapshot) == (THERE, True)
    assert example.pool.vdis[VDI].config.SR == SR
    stale = example.pool.stale_domains.values()
    assert [x.host for x in stale if x.vm_uuid == example.vm(snapshot).uuid] == [HOST]
