"""VM.migrate_send and VDI.pool_migrate leave exactly one set of disks after any failure."""

from collections.abc import Callable
from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log.events import FieldSet
from pool_master.core.log.ha_events import HostBecameUnreachable
from pool_master.core.log.storage_events import VdiMeasured
from pool_master.core.migration.hand_over import decide_space_exhausted, incoming_permits
from pool_master.core.reconciler.commands import plan_commands
from pool_master.core.reconciler.storage.scans import has_pending_scans
from pool_master.core.rules.storage.space import allocated_bytes
from pool_master.core.state.savepoint import decode_pool, encode_pool
from pool_master.core.state.storage import StorageOperationRecord, StorageTask
from shared.protocol.messages import (
    CommitMigration,
    DomainState,
    MigrateDomain,
    MoveDisk,
)
from shared.protocol.storage import CreateDisks, SpaceExhausted
from shared.xenapi.enums import PowerState, VbdMode, VbdType
from shared.xenapi.refs import NULL_VM, HostRef, SrRef, VdiRef, derive_ref
from tests.support.facts import (
    HOST,
    HOST_2,
    OTHER_VM,
    OTHER_VM_UUID,
    VM,
    domain_observation,
    inventory,
    task,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, assert_halted, request_for
from tests.support.storage import (
    OTHER_VDI,
    SECOND,
    VBD,
    VDI,
    an_sr,
    disk_observation,
    host_succeeded,
    record,
    vbd_created,
    vdi_created,
)
from tests.unit.pool_master.core.migration.local_storage import THERE, apart

NEW: Final = VdiRef(derive_ref("c1", "VDI/0"))
TO_HOST_2: Final[dict[str, str]] = {"host": HOST_2}


def migrating() -> Example:
    call: tuple[Any, ...] = ("VM.migrate_send", VM, TO_HOST_2, True, {VDI: THERE}, {}, {}, {})
    return apart().when_called(*call).then_apply()


def moving() -> Example:
    return migrating().when_done(1, number=2).then_apply()


def settling() -> Example:
    return moving().when_done(1).then_apply()


def disk_of(example: Example) -> VdiRef:
    return example.pool.vbds[VBD].config.VDI


def deleted(example: Example) -> list[tuple[VdiRef, HostRef]]:
    """Which disks are being deleted, and where."""
    operations = example.pool.in_flight(StorageOperationRecord).values()
    return [(each.vdi, each.host) for each in operations if each.kind is StorageTask.DESTROY]


def test_a_guest_moves_with_its_disk_in_three_steps() -> None:
    example = migrating()
    ((host, command),) = plan_commands(example.pool, [task(1)])
    assert host == HOST_2
    assert isinstance(command.action, CreateDisks)
    (order,) = command.action.specs
    assert (order.storage.sr_uuid, order.source) == (example.pool.srs[THERE].uuid, "")

    example.when_done(1, number=2).then(ev.OperationAdvanced(task=task(1), step=1, host=HOST))
    ((host, command),) = plan_commands(example.pool, [task(1)])
    assert isinstance(command.action, MigrateDomain)
    (disk,) = command.action.disks
    assert (host, disk.device, disk.source) == (HOST, "vda", f"/srv/there/{order.name}")
    assert plan_commands(decode_pool(encode_pool(example.pool)), [task(1)]) == [(host, command)]

    example.when_done(1).then(ev.OperationAdvanced(task=task(1), step=2, host=HOST_2))
    ((host, command),) = plan_commands(example.pool, [task(1)])
    assert (host, command.action) == (HOST_2, CommitMigration(moves_disks=True))
    # Both sides have all written data, and nothing is writing.
    assert disk_of(example) == VDI

    example.when_done(1, domain_observation()).then_apply()
    assert (disk_of(example), example.vm().resident_on) == (NEW, HOST_2)
    assert example.pool.tasks[task(1)].result == f"<value>{VM}</value>"
    assert record(example, "VDI", NEW)["missing"] is False
    assert record(example, "VBD", VBD)["currently_attached"] is True
    assert deleted(example) == [(VDI, HOST)]


def test_another_vm_cannot_start_with_a_sharable_disk_that_is_moving() -> None:
    sharable = FieldSet(object_class="VDI", ref=VDI, field="sharable", value=True)
    other = sharable, vm_created(OTHER_VM, OTHER_VM_UUID), vbd_created(SECOND, vm=OTHER_VM)
    start = ("VM.start", OTHER_VM, False, False)
    assert apart().and_given(*other).when_called(*start).refusal is None
    refusal = migrating().and_given(*other).when_called(*start).refusal
    assert refusal is not None
    assert refusal.description[:2] == ["VDI_IN_USE", VDI]


def test_a_destination_disk_cannot_be_used_during_the_migration() -> None:
    example = migrating()
    made = record(example, "VDI", NEW)
    assert (made["missing"], made["VBDs"], made["SR"]) == (True, [], THERE)
    example.when_called("VDI.destroy", NEW).then_refused("VDI_IN_USE", NEW, "destroy")


@pytest.mark.parametrize("begin", [migrating, moving])
def test_a_failed_migration_keeps_the_source_disk_and_deletes_the_copy(
    begin: Callable[[], Example],
) -> None:
    example = begin()
    example.when_failed(1, "SR_FULL", observation=domain_observation()).then_apply()
    assert (disk_of(example), example.vm().resident_on) == (VDI, HOST)
    assert example.vm().power_state is PowerState.RUNNING
    assert deleted(example) == [(NEW, HOST_2)]


def test_the_destination_receives_an_estimate_and_the_reserve() -> None:
    size = apart().pool.vdis[VDI].config.virtual_size
    example = apart(VdiMeasured(vdi=VDI, virtual_size=size, physical_utilisation=4096))
    example.when_called("SR.set_space_reserve", THERE, 512).then_apply()
    example.when_called(
        "VM.migrate_send", VM, TO_HOST_2, True, {VDI: THERE}, {}, {}, {}
    ).then_apply()
    ((_, command),) = plan_commands(example.pool, list(example.pool.operations))
    assert isinstance(command.action, CreateDisks)
    (order,) = command.action.specs
    assert (order.incoming_bytes, order.storage.space_reserve) == (4096, 512)


def test_the_destination_monitors_a_disk_whose_data_is_all_in_ceph_snapshots() -> None:
    ceph = SrRef(derive_ref("ceph", "SR"))
    example = apart(
        *an_sr(1, sr=ceph, type="rbd", device_config={"hosts": "mon", "pool": "disks"}),
        vdi_created(OTHER_VDI, sr=ceph),
    )
    disk = example.pool.vdis[OTHER_VDI]

    assert (disk.physical_utilisation, allocated_bytes(example.pool, disk) > 0) == (0, True)


def test_the_destination_monitors_a_thick_volume() -> None:
    lvm = SrRef(derive_ref("lvm", "SR"))
    example = apart(
        *an_sr(1, sr=lvm, type="lvm", device_config={"vg": "disks"}),
        vdi_created(OTHER_VDI, sr=lvm),
    )
    assert allocated_bytes(example.pool, example.pool.vdis[OTHER_VDI]) == 1


def test_the_destination_monitors_a_disk_that_was_never_measured() -> None:
    ((_, command),) = plan_commands(migrating().pool, [task(1)])
    assert isinstance(command.action, CreateDisks)
    assert [x.incoming_bytes for x in command.action.specs] == [1]


def test_a_migration_is_cancelled_when_the_destination_runs_out_of_space() -> None:
    shortage = SpaceExhausted(task=task(1), needed=2, available=1)
    assert decide_space_exhausted(moving().pool, HOST, shortage) == []
    assert decide_space_exhausted(settling().pool, HOST_2, shortage) == []
    example = moving().when_host_reports(shortage, number=2).then_apply()
    assert example.pool.operations[task(1)].is_cancelling
    example.when_failed(1, "TASK_CANCELLED", observation=domain_observation()).then_apply()
    assert example.pool.tasks[task(1)].error_info == ("SR_FULL", "2", "1")
    assert (disk_of(example), deleted(example)) == (VDI, [(NEW, HOST_2)])


def test_a_guest_that_ends_before_it_has_left_keeps_its_disk() -> None:
    example = moving()
    ended = domain_observation(DomainState.SHUTOFF)
    example.when_failed(1, "VM_BAD_POWER_STATE", observation=ended).then_apply()
    assert_halted(example)
    assert (disk_of(example), deleted(example)) == (VDI, [(NEW, HOST_2)])


def test_a_guest_keeps_its_original_disk_if_the_source_host_is_lost() -> None:
    """The guest may have written to it after the last of what has arrived."""
    example = moving().when_lost(HOST).then_apply()
    assert (disk_of(example), deleted(example)) == (VDI, [(NEW, HOST_2)])


@pytest.mark.parametrize("begin", [migrating, moving])
def test_a_partial_disk_on_a_dead_destination_is_deleted_when_it_returns(
    begin: Callable[[], Example],
) -> None:
    example = begin().when_lost(HOST_2).then_apply()
    if begin is moving:
        example.when_failed(
            1, "TASK_CANCELLED", task(1), observation=domain_observation()
        ).then_apply()
    assert (disk_of(example), deleted(example)) == (VDI, [])
    assert record(example, "VDI", NEW)["missing"] is True
    example.when_host_reports(inventory(number=2), number=2).then_apply()
    assert deleted(example) == [(NEW, HOST_2)]


@pytest.mark.parametrize(("begin", "is_scanned"), [(migrating, True), (moving, False)])
def test_a_destination_that_is_declared_dead_while_it_creates_the_disks_scans_its_sr(
    begin: Callable[[], Example], is_scanned: bool
) -> None:
    """The host may finish a disk after another host of a shared SR has deleted its VDI."""
    example = begin().when_lost(HOST_2).then_apply()
    assert has_pending_scans(example.pool) is is_scanned


def test_a_partial_disk_on_an_unreachable_destination_is_deleted_when_it_responds() -> None:
    example = moving().and_given(HostBecameUnreachable(host=HOST_2, evidence="no heartbeat"))
    example.when_failed(1, "VM_MIGRATE_FAILED", observation=domain_observation()).then_apply()
    assert deleted(example) == []
    example.when_host_reports(inventory(number=2), number=2).then_apply()
    assert deleted(example) == [(NEW, HOST_2)]


def test_a_guest_that_never_ran_on_the_destination_keeps_its_old_disk() -> None:
    example = settling().when_done(1, number=2).then_apply()
    assert_halted(example)
    assert (disk_of(example), deleted(example)) == (VDI, [(NEW, HOST_2)])


def test_a_guest_that_ran_and_stopped_on_the_destination_gets_the_new_disk() -> None:
    example = (
        settling().when_done(1, domain_observation(DomainState.SHUTOFF), number=2).then_apply()
    )
    assert_halted(example)
    assert (disk_of(example), deleted(example)) == (NEW, [(VDI, HOST)])


def test_the_disk_of_a_guest_that_was_lost_on_arrival_is_kept_on_both_sides() -> None:
    """It may have run there; but if the host never comes back, the old disk is all that there is."""
    example = settling().when_lost(HOST_2).then_apply()
    assert_halted(example)
    assert (disk_of(example), deleted(example)) == (NEW, [])
    assert example.pool.vdis[VDI].image_of == NULL_VM
    example.when_host_reports(inventory(number=2), number=2).then_apply()
    assert deleted(example) == []


def test_a_clean_shutdown_follows_the_guest() -> None:
    example = migrating().when(request_for("VM.clean_shutdown", vm=VM)).then_apply()
    assert plan_commands(example.pool, [task(2)]) == []
    for _ in range(2):
        example.when_done(1).then_apply()
    example.when_done(1, domain_observation(), number=2).then_apply()
    assert [host for host, _ in plan_commands(example.pool, [task(2)])] == [HOST_2]


# --- without another host


def beside() -> Example:
    """The running VM's host has another SR."""
    return apart(*an_sr(1, sr=SrRef(derive_ref("beside", "SR")), uuid="u"))


BESIDE: Final = SrRef(derive_ref("beside", "SR"))


def test_the_disk_of_a_running_guest_moves_within_its_host() -> None:
    example = beside().when_called("VDI.pool_migrate", VDI, BESIDE, {}).then_apply()
    example.when_done(1).then_apply()
    ((host, command),) = plan_commands(example.pool, [task(1)])
    assert (host, type(command.action)) == (HOST, MoveDisk)
    example.when_done(1, domain_observation(DomainState.PAUSED)).then_apply()
    # Its host is asked to let it run only now that the log has the new disk's turn.
    assert disk_of(example) == VDI
    ((host, command),) = plan_commands(example.pool, [task(1)])
    assert (host, type(command.action)) == (HOST, CommitMigration)
    example.when_done(1, domain_observation()).then_apply()
    assert (disk_of(example), deleted(example)) == (NEW, [(VDI, HOST)])
    assert example.pool.tasks[task(1)].result == f"<value>{NEW}</value>"
    assert example.pool.stale_domains == {}


def test_the_medium_in_the_drive_of_a_running_guest_does_not_move() -> None:
    drive = vbd_created(SECOND, vdi=OTHER_VDI, userdevice="1", mode=VbdMode.RO, type=VbdType.CD)
    example = beside().and_given(vdi_created(OTHER_VDI), drive, vm_started(incarnation=2))
    example.when_called("VDI.pool_migrate", OTHER_VDI, BESIDE, {}).then_refused(
        "OPERATION_NOT_ALLOWED",
        f"{example.pool.vdis[OTHER_VDI].config.name_label} is in the CD drive of a running VM, and "
        "cannot be moved; eject it first",
    )


def test_a_failed_disk_move_within_a_host_never_removes_the_guest() -> None:
    example = beside().when_called("VDI.pool_migrate", VDI, BESIDE, {}).then_apply()
    example.when_done(1).then_apply()
    example.when_failed(1, "SR_BACKEND_FAILURE", observation=domain_observation()).then_apply()
    assert (example.pool.stale_domains, disk_of(example)) == ({}, VDI)
    assert deleted(example) == [(NEW, HOST)]


def test_the_host_removes_the_domain_of_a_guest_that_stopped_during_a_disk_move() -> None:
    example = beside().when_called("VDI.pool_migrate", VDI, BESIDE, {}).then_apply()
    for _ in range(2):
        example.when_done(1, domain_observation(DomainState.PAUSED)).then_apply()
    example.when_done(1, domain_observation(DomainState.SHUTOFF)).then_apply()
    assert_halted(example)
    assert disk_of(example) == NEW
    assert [(each.host, each.incarnation) for each in example.pool.stale_domains.values()] == [
        (HOST, 1)
    ]


def test_the_disk_of_a_halted_vm_is_copied_and_replaced() -> None:
    example = beside().and_given(ev.VmHalted(vm=VM, reason="test"))
    example.when_called("VDI.pool_migrate", VDI, BESIDE, {}).then_apply()
    assert disk_of(example) == VDI
    location = f"{example.pool.in_flight(StorageOperationRecord)[task(1)].new_disks[0].uuid}.qcow2"
    host_succeeded(example, 1, disk_observation(location)).then_apply()
    assert (disk_of(example), deleted(example)) == (NEW, [(VDI, HOST)])


def test_allowed_operations_of_other_disks_are_updated_during_an_offline_move() -> None:
    second = vbd_created(SECOND, vdi=OTHER_VDI, userdevice="1")
    halted = ev.VmHalted(vm=VM, reason="test")
    example = beside().and_given(halted, vdi_created(OTHER_VDI), second)
    before = record(example, "VDI", OTHER_VDI)["allowed_operations"]
    example = example.when_called("VDI.pool_migrate", VDI, BESIDE, {}).then_apply()
    assert record(example, "VDI", OTHER_VDI)["allowed_operations"] != before
    assert example.pool.stamps[OTHER_VDI].changed == example.pool.sequence


# --- refusals


def test_a_disk_that_the_destination_cannot_access_must_be_in_the_vdi_map() -> None:
    call: tuple[Any, ...] = ("VM.migrate_send", VM, TO_HOST_2, True, {}, {}, {}, {})
    apart().when_called(*call).then_refused("VDI_NOT_IN_MAP", VDI)


def test_a_target_sr_that_the_destination_cannot_access_is_refused() -> None:
    call: tuple[Any, ...] = ("VM.migrate_send", VM, TO_HOST_2, True, {VDI: BESIDE}, {}, {}, {})
    beside().when_called(*call).then_refused("VM_REQUIRES_SR", VM, BESIDE)


def test_assert_can_migrate_refuses_what_the_migration_would_refuse() -> None:
    example = apart()
    asked: tuple[Any, ...] = (TO_HOST_2, True, {VDI: THERE}, {}, {}, {})
    example.when_called("VM.assert_can_migrate", VM, *asked).then()
    paused = apart(ev.VmPaused(vm=VM))
    refused = ("VM_BAD_POWER_STATE", VM, "halted, running, suspended", "paused")
    paused.when_called("VM.assert_can_migrate", VM, *asked).then_refused(*refused)


def test_the_incoming_permit_lists_the_disks_as_configured_on_the_destination() -> None:
    example = migrating()
    pool = example.pool
    assert incoming_permits(pool, HOST_2, pool.vms[VM].uuid) == ()
    pool = example.when_done(1).then_apply().pool
    (arrival,) = incoming_permits(pool, HOST_2, pool.vms[VM].uuid)
    (file,) = arrival.files
    assert file.startswith("/srv/there/")


def with_waiting_reboot(example: Example) -> Example:
    """Request a hard reboot, which has task 101 and waits for the migration."""
    return example.skip_commands(100).when_called("VM.hard_reboot", VM).then_apply()


def assert_reboot_failed_for_the_new_sr(example: Example) -> None:
    assert disk_of(example) == NEW
    assert example.pool.tasks[task(101)].error_info == ("VM_REQUIRES_SR", VM, THERE)


def test_a_waiting_reboot_fails_if_the_destination_with_the_disks_is_lost() -> None:
    example = with_waiting_reboot(settling()).when_lost(HOST_2).then_apply()

    assert_reboot_failed_for_the_new_sr(example)


def test_a_waiting_reboot_fails_if_the_source_sent_the_guest_to_a_lost_destination() -> None:
    example = with_waiting_reboot(moving()).when_lost(HOST_2).then_apply()

    assert_reboot_failed_for_the_new_sr(example.when_done(1).then_apply())


def test_a_waiting_reboot_fails_if_the_guest_stopped_on_its_new_disks() -> None:
    example = with_waiting_reboot(settling())

    example.when_done(1, domain_observation(DomainState.SHUTOFF), number=2).then_apply()

    assert_reboot_failed_for_the_new_sr(example)


def test_a_waiting_reboot_starts_the_vm_at_the_source_if_its_disks_have_stayed() -> None:
    example = with_waiting_reboot(settling())

    example.when_done(1, number=2).then_apply()

    assert [host for host, _ in plan_commands(example.pool, [task(101)])] == [HOST]


@pytest.mark.parametrize("method", ["VM.hard_reboot", "VM.clean_reboot"])
def test_a_reboot_is_refused_if_the_host_cannot_reach_a_disk_added_since_the_start(
    method: str,
) -> None:
    example = apart(
        vdi_created(OTHER_VDI, SR=THERE), vbd_created(SECOND, vdi=OTHER_VDI, userdevice="1")
    )

    example.when_called(method, VM).then_refused("VM_REQUIRES_SR", VM, THERE)
