"""Automatic replication proceeds in steps under any leader, and is all-or-nothing."""

from typing import Any

import pytest
from msgspec.structs import replace

from pool_master.core.ha.planner import layout_of, max_failures
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.clock_events import ClockStepped
from pool_master.core.protection.host_replication import controller, slots
from pool_master.core.protection.host_replication.configuration import RETRY_DELAY_S_MIN
from pool_master.core.protection.host_replication.failover import decide_automatic_failover
from pool_master.core.rules.replica_queries import protecting_replicas, replicas_of
from pool_master.core.rules.storage.disks import disks_of
from pool_master.core.state.alert import AlertRaised
from pool_master.core.state.protection.host_replication import (
    ActiveReplication,
)
from pool_master.core.state.storage import StorageOperationRecord, StorageTask
from pool_master.core.storage.live_disks import LIVE_SNAPSHOT_CAPABILITY
from pool_master.shell.leader.task_expiry import decide_task_expiry
from shared.protocol.codec import EPOCH
from shared.protocol.messages import CommandFailed
from shared.protocol.storage import (
    DeleteDisk,
    ExportDisk,
)
from shared.xenapi.refs import NULL, SrRef, VbdRef, VdiRef, derive, derive_ref
from tests.support.facts import (
    GIB,
    HOST,
    HOST_2,
    OTHER_VM,
    OTHER_VM_UUID,
    POOL,
    VM,
    a_pool,
    condition_began,
    live_host,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given
from tests.support.storage import (
    OTHER_VBD,
    OTHER_VDI,
    SECOND,
    SR,
    VBD,
    VDI,
    an_sr,
    plugged_on,
    record,
    vbd_created,
    vdi_created,
)
from tests.unit.pool_master.core.protection.host_replication.steps import (
    EVERY,
    THERE,
    THIRD,
    _done,
    go_on,
    ordered,
    step,
    work,
)


def _fail(example: Example, operation: StorageOperationRecord, code: str, *parameters: str) -> None:
    """Let the operation's host report this error."""
    failed = CommandFailed(
        command_id=operation.command_id,
        task=operation.task,
        vm_uuid="",
        incarnation=0,
        code=code,
        parameters=parameters,
    )
    example.when_host_reports(failed, number=1 if operation.host == HOST else 2).then_apply()


def test_the_pool_creates_a_full_replica_and_then_an_incremental_one() -> None:
    example = ordered()
    go_on(example)
    (first,) = replicas_of(example.pool, example.vm())
    assert record(example, "VM", VM)["replication"]["state"] == "ok"
    told = go_on(example.after(EVERY))
    (second,) = replicas_of(example.pool, example.vm())
    assert second.snapshot_time > first.snapshot_time
    assert [x.base is not None for x in told if isinstance(x, ExportDisk)] == [True]
    kept = example.pool.linked_refs("VM.snapshots", VM)
    assert len(kept) == 2, "the replica, and what the next is compared with"
    assert go_on(example.after(EVERY / 2)) == []


@pytest.mark.parametrize("is_source_in_ceph", [False, True])
def test_replicas_to_and_from_ceph_are_incremental(*, is_source_in_ceph: bool) -> None:
    ceph, files = (SR, THERE) if is_source_in_ceph else (THERE, SR)
    disk = vdi_created()
    example = given(
        *a_pool(2, capabilities=(LIVE_SNAPSHOT_CAPABILITY,)),
        *an_sr(1, 2, sr=ceph, type="rbd", device_config={"hosts": "mon", "pool": "disks"}),
        *an_sr(1, 2, sr=files),
        vm_created(),
        replace(disk, format="raw") if is_source_in_ceph else disk,
        vbd_created(),
        vm_started(),
    )
    example.when_called("VM.replicate", VM, NULL, THERE, EVERY, 0).then_apply()

    told = [action for _ in range(3) for action in go_on(example.after(EVERY))]

    assert [x.base is not None for x in told if isinstance(x, ExportDisk)] == [False, True, True]
    assert "full_copy_side" not in record(example, "VM", VM)["replication"]


def test_replication_does_not_displace_other_alerts() -> None:
    example = ordered()
    go_on(example)
    go_on(example.after(EVERY))
    assert [each.name for each in example.pool.alerts.values()] == ["VM_STARTED"]


def test_only_the_tasks_of_replication_steps_expire_on_their_success() -> None:
    example = ordered()
    go_on(example)
    go_on(example.after(EVERY))
    steps = {*example.pool.tasks}
    example.when_called("task.create", "VM.replicate", "").then_apply()
    (namesake,) = example.pool.tasks.keys() - steps
    example.record([ev.TaskSucceeded(task=namesake)])
    assert steps
    example.record(decide_task_expiry(example.pool))
    assert [*example.pool.tasks] == [namesake]


def test_a_replica_requested_during_another_follows_it() -> None:
    example = ordered().when_called("VM.replicate", VM, NULL, NULL, 0, 0).then_apply()
    step(example)
    example = example.after(1).when_called("VM.replicate", VM, NULL, NULL, 0, 0).then_apply()
    go_on(example.after(1))
    (replica,) = replicas_of(example.pool, example.vm())
    order = example.vm().replication
    assert isinstance(order, ActiveReplication)
    assert replica.snapshot_time >= order.ordered_at


def test_a_one_time_replica_restarts_if_its_snapshot_fails() -> None:
    example = ordered().when_called("VM.replicate", VM, NULL, NULL, 0, 0).then_apply()
    step(example)
    (operation,) = example.pool.in_flight(StorageOperationRecord).values()
    _fail(example, operation, "VM_BAD_POWER_STATE")
    step(example)
    assert record(example, "VM", VM)["replication"]["error"] == "VM_BAD_POWER_STATE"
    go_on(example.after(EVERY))
    assert record(example, "VM", VM)["replication"]["state"] == "ok"


def test_a_replica_that_lacks_a_disk_does_not_count() -> None:
    second = VdiRef(derive_ref("second", "VDI"))
    example = ordered().and_given(
        vdi_created(second), vbd_created(SECOND, vdi=second, userdevice="1")
    )
    while not (snapshots := example.pool.linked_refs("VM.snapshots", VM)):
        for operation in example.pool.in_flight(StorageOperationRecord).values():
            _done(example, operation)
        step(example)
    (first, _) = example.pool.linked_refs("VM.VBDs", snapshots[0])
    gone = example.pool.vbds[VbdRef(first)].config.VDI
    go_on(example.and_given(sev.VdiDestroyed(vdi=gone)))
    (replica,) = replicas_of(example.pool, example.vm())
    assert len(example.pool.linked_refs("VM.VBDs", replica.ref)) == 2


def test_a_disk_that_a_user_attaches_during_its_transfer_is_replaced_and_not_deleted() -> None:
    example = ordered()
    while not (copies := [x.ref for x in example.pool.vdis.values() if x.config.SR == THERE]):
        step(example)
        work(example)
    other = vm_created(OTHER_VM, OTHER_VM_UUID), vbd_created(OTHER_VBD, vm=OTHER_VM, vdi=copies[0])
    go_on(example.and_given(*other))
    assert len(replicas_of(example.pool, example.vm())) == 1
    assert [*example.pool.linked_refs("VDI.VBDs", copies[0])] == [OTHER_VBD]


def test_a_replica_whose_deletion_is_blocked_keeps_its_disk_and_replication_continues() -> None:
    example = ordered()
    go_on(example)
    (kept,) = replicas_of(example.pool, example.vm())
    block = ("VM.add_to_blocked_operations", kept.ref, "destroy", "evidence")
    example = example.when_called(*block).then_apply()
    for _ in range(2):
        go_on(example.after(EVERY))
    assert record(example, "VM", VM)["replication"]["state"] == "ok"
    (latest,) = replicas_of(example.pool, example.vm())
    assert latest.ref != kept.ref
    (vbd,) = record(example, "VM", kept.ref)["VBDs"]
    assert record(example, "VBD", vbd)["VDI"] in example.pool.vdis


def test_a_failover_does_not_change_a_disk_that_has_replaced_the_replicated_one() -> None:
    example = ordered()
    go_on(example)
    (replica,) = replicas_of(example.pool, example.vm())
    (copy,) = (vbd.config.VDI for vbd in disks_of(example.pool, replica))
    example.and_given(ev.VmHalted(vm=VM, reason="shut down"))
    example.when_called("VBD.destroy", VBD).then_apply()
    example.and_given(vdi_created(OTHER_VDI), vbd_created(OTHER_VBD, vdi=OTHER_VDI))
    before = example.pool.vdis[OTHER_VDI].location
    example.when_called("VM.fail_over", replica.ref).then_apply()
    assert example.pool.vdis[OTHER_VDI].location == before
    assert [vbd.config.VDI for vbd in disks_of(example.pool, example.vm())] == [copy]


def test_a_partial_replica_is_discarded_and_recreated() -> None:
    example = ordered()
    while not (running := example.pool.in_flight(StorageOperationRecord)) or not any(
        x.kind is StorageTask.IMPORT for x in running.values()
    ):
        for operation in running.values():
            _done(example, operation)
        step(example)
    for operation in running.values():
        _fail(example, operation, "VDI_IO_ERROR", "the transfer broke off")
    step(example)
    assert replicas_of(example.pool, example.vm()) == []
    assert "broke off" in record(example, "VM", VM)["replication"]["error"]
    assert step(example) == [], "it waits a little"
    (half,) = [vdi.ref for vdi in example.pool.vdis.values() if vdi.missing]
    told = go_on(example.after(EVERY))
    assert any(isinstance(x, DeleteDisk) for x in told)
    assert half not in example.pool.vdis
    assert len(replicas_of(example.pool, example.vm())) == 1


def _fail_next(example: Example, kind: StorageTask) -> None:
    """Let the replication proceed until its next operation of this kind, which then fails."""
    for _ in range(40):
        step(example)
        for operation in example.pool.in_flight(StorageOperationRecord).values():
            if operation.kind is kind:
                _fail(example, operation, "VDI_IO_ERROR")
                step(example)
                return
        work(example)
    raise AssertionError(f"the replication started no {kind}")


@pytest.mark.parametrize("kind", [StorageTask.DESTROY, StorageTask.CLONE])
def test_a_failure_after_the_replica_is_complete_is_cleared_by_its_retry(kind: StorageTask) -> None:
    example = ordered()
    go_on(example)
    _fail_next(example.after(EVERY), kind)
    shown = record(example, "VM", VM)["replication"]
    assert (shown["is_copying"], shown["error"]) == ("false", "VDI_IO_ERROR")
    go_on(example.after(RETRY_DELAY_S_MIN))
    assert "error" not in record(example, "VM", VM)["replication"]


def test_a_failed_deletion_of_a_stopped_replication_is_cleared_by_its_retry() -> None:
    example = ordered()
    go_on(example)
    _fail_next(
        example.when_called("VM.stop_replication", VM, False).then_apply(), StorageTask.DESTROY
    )
    assert record(example, "VM", VM)["replication"]["error"] == "VDI_IO_ERROR"
    go_on(example.after(RETRY_DELAY_S_MIN))
    assert "error" not in record(example, "VM", VM)["replication"]


def test_the_retry_delay_of_a_stopped_replication_is_no_retention_period() -> None:
    example = ordered()
    go_on(example)
    _fail_next(
        example.when_called("VM.stop_replication", VM, True).then_apply(), StorageTask.DESTROY
    )
    assert "ends" not in record(example, "VM", VM)["replication"]
    example.after(-3600).and_given(ClockStepped(by_us=-3600 * 1_000_000))
    go_on(example.after(RETRY_DELAY_S_MIN))
    assert example.vm().replication is None


def test_stopping_the_replication_of_a_retained_snapshot_does_not_delete_it() -> None:
    example = ordered()
    go_on(example)
    (replica,) = replicas_of(example.pool, example.vm())
    example = example.and_given(ev.VmHalted(vm=VM, reason="shut down"))
    go_on(example.when_called("VM.destroy", VM).then_apply())
    go_on(example.when_called("VM.stop_replication", replica.ref, False).then_apply())
    assert replica.ref in example.pool.vms


def test_a_replica_in_progress_waits_for_its_dead_host() -> None:
    example = ordered()
    step(example)
    while snapshots := example.pool.in_flight(StorageOperationRecord):
        for operation in snapshots.values():
            _done(example, operation)
    example = example.and_given(ev.HostDeclaredDead(host=HOST_2, evidence="no lease"))
    assert not [event for event in step(example) if isinstance(event, AlertRaised)]
    assert record(example, "VM", VM)["replication"]["error"] == "host-2 does not respond"


def test_a_huge_max_loss_in_an_old_log_does_not_prevent_the_failover() -> None:
    example = ordered()
    go_on(example)
    order = example.vm().replication
    assert isinstance(order, ActiveReplication)
    huge = ev.VmReplicationConfigured(vm=VM, replication=replace(order, loss_s_max=10**18))
    example.and_given(
        huge,
        ev.HostDeclaredDead(host=HOST, evidence="x"),
        ev.VmPowerStateReset(vm=VM, evidence="x"),
    )
    events = decide_automatic_failover(example.pool, example.vm(), example.next_context("failover"))
    assert "VM_FAILED_OVER" in [x.name for x in events if isinstance(x, AlertRaised)]


def test_replication_resumes_as_soon_as_the_host_returns() -> None:
    example = ordered()
    go_on(example)
    example = example.and_given(ev.HostDeclaredDead(host=HOST_2, evidence="no lease"))
    told = [event for _ in range(20) for event in step(example.after(EVERY))]
    assert len(told) <= 3, "that it waits, and that the replica is late"
    example = example.and_given(ev.HostBecameLive(host=HOST_2))
    step(example)
    assert example.pool.in_flight(StorageOperationRecord)


def test_a_replica_on_a_dead_host_does_not_block_other_replicas(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(slots, "CONCURRENT_REPLICAS_MAX", 1)
    third = SrRef(derive_ref("third", "SR"))
    example = given(*a_pool(3), *an_sr(1), *an_sr(2, sr=THERE), *an_sr(3, sr=third))
    for vm, vdi, vbd in ((VM, VDI, VBD), (OTHER_VM, OTHER_VDI, OTHER_VBD)):
        uuid = derive(vm, "VM")
        example.and_given(vm_created(vm, uuid), vdi_created(vdi), vbd_created(vbd, vm=vm, vdi=vdi))
    example = example.when_called("VM.replicate", VM, HOST_2, NULL, EVERY, 0).then_apply()
    step(example)
    example = example.when_called("VM.replicate", OTHER_VM, NULL, third, EVERY, 0).then_apply()
    assert not step(example), "one after the other"
    example = example.and_given(ev.HostDeclaredDead(host=HOST_2, evidence="no lease"))
    go_on(example)
    assert replicas_of(example.pool, example.vm()) == []
    assert len(replicas_of(example.pool, example.vm(OTHER_VM))) == 1


def test_the_failover_plan_counts_on_the_last_replica_while_the_next_is_made() -> None:
    example = ordered()
    go_on(example)
    protected = ev.FieldSet(object_class="VM", ref=VM, field="ha_restart_priority", value="restart")
    always = ev.FieldSet(object_class="VM", ref=VM, field="ha_always_run", value=True)
    example = example.and_given(protected, always).after(EVERY)
    assert max_failures(layout_of(example.pool)) == 1
    step(example)
    assert example.pool.in_flight(StorageOperationRecord)
    assert max_failures(layout_of(example.pool)) == 1


def test_the_failover_plan_does_not_count_on_a_replica_that_could_exceed_max_loss() -> None:
    example = ordered(max_loss=EVERY + 80)
    go_on(example)
    example.when_called("VM.set_ha_restart_priority", VM, "restart").then_apply()
    example.when_called("pool.enable_ha", [], {}).then_apply()
    assert max_failures(layout_of(example.pool)) == 1
    example.when_called("pool.set_ha_timeout", POOL, 70).then_apply()
    assert max_failures(layout_of(example.pool)) == 0
    example.when_called("VM.replicate", VM, NULL, NULL, EVERY, EVERY + 90).then_apply()
    assert max_failures(layout_of(example.pool)) == 1


def test_a_vm_whose_replica_could_exceed_max_loss_can_still_be_protected() -> None:
    example = ordered(max_loss=EVERY + 10)
    go_on(example)
    example.when_called("pool.enable_ha", [], {}).then_apply()
    example.when_called("pool.set_ha_host_failures_to_tolerate", POOL, 1).then_apply()
    example.when_called("VM.set_ha_restart_priority", VM, "restart").then_apply()
    assert max_failures(layout_of(example.pool)) == 0


def test_an_overdue_replica_gives_no_protection() -> None:
    example = ordered()
    go_on(example)
    example = example.and_given(ev.HostDeclaredDead(host=HOST_2, evidence="no lease")).after(
        4 * EVERY + 60
    )
    events = [event for event in step(example) if isinstance(event, AlertRaised)]
    assert [event.name for event in events] == ["VM_REPLICATION_OVERDUE"]
    assert record(example, "VM", VM)["replication"]["state"] == "overdue"
    assert protecting_replicas(example.pool, example.vm()) == []
    assert not any(isinstance(event, AlertRaised) for event in step(example.after(EVERY)))


def among_three(host: str) -> Example:
    """A VM with a replica on host 2, which a person or the pool has chosen; host 3 could have it, too, but has less room."""
    example = ordered().and_given(
        *live_host(3, capabilities=(LIVE_SNAPSHOT_CAPABILITY,)),
        *an_sr(3, sr=THIRD),
        sev.SrMeasured(sr=THIRD, physical_size=90 * GIB, physical_utilisation=0),
    )
    example = example.when_called("VM.replicate", VM, host, NULL, EVERY, 0).then_apply()
    go_on(example)
    assert place_of(example) == THERE
    return example


def place_of(example: Example) -> SrRef:
    """Where the last replica is."""
    newest = replicas_of(example.pool, example.vm())[0]
    (vbd,) = example.pool.linked_refs("VM.VBDs", newest.ref)
    return example.pool.vdis[example.pool.vbds[VbdRef(vbd)].config.VDI].config.SR


@pytest.mark.parametrize(("host", "place"), [(NULL, THIRD), (HOST_2, THERE)])
@pytest.mark.parametrize(
    "fault",
    [ev.HostDeclaredDead(host=HOST_2, evidence="no lease"), condition_began(HOST_2)],
    ids=["dead", "hung"],
)
def test_replicas_move_if_an_automatically_chosen_host_stays_down(
    host: str, place: SrRef, fault: ev.Event
) -> None:
    example = among_three(host).and_given(fault)
    go_on(example.after(EVERY))
    assert place_of(example) == THERE, "it may only be rebooted"
    go_on(example.after(controller.HOST_GRACE_PERIOD_S))
    assert place_of(example) == place


def test_replicas_go_elsewhere_if_their_sr_is_full() -> None:
    full = sev.SrMeasured(sr=THERE, physical_size=100 * GIB, physical_utilisation=99 * GIB)
    example = among_three(NULL).and_given(full)
    go_on(example.after(EVERY))
    assert record(example, "VM", VM)["replication"]["error"].startswith("SR_FULL")
    go_on(example.after(EVERY))
    assert place_of(example) == THIRD


def test_reconfiguring_replication_keeps_existing_replicas() -> None:
    example = among_three(NULL).and_given(
        sev.SrMeasured(sr=THIRD, physical_size=900 * GIB, physical_utilisation=0)
    )
    shown = record(example, "VM", VM)["replication"]
    assert (shown["is_config_applied"], shown["is_anywhere"]) == ("true", "true")
    example = (
        example.after(1).when_called("VM.replicate", VM, NULL, NULL, 2 * EVERY, 0).then_apply()
    )
    assert record(example, "VM", VM)["replication"]["is_config_applied"] == "false"
    go_on(example)
    assert place_of(example) == THERE


def test_replicas_leave_free_space_for_the_vms_in_their_sr() -> None:
    example = ordered().and_given(
        sev.SrMeasured(sr=THERE, physical_size=100 * GIB, physical_utilisation=91 * GIB)
    )
    for _ in range(5):
        step(example)
        for operation in example.pool.in_flight(StorageOperationRecord).values():
            _done(example, operation)
    assert record(example, "VM", VM)["replication"]["error"].startswith("SR_FULL")


def test_stopping_replication_frees_the_space() -> None:
    example = ordered()
    go_on(example)
    example = example.when_called("VM.stop_replication", VM, True).then_apply()
    go_on(example)
    assert example.vm().replication is None
    assert example.pool.linked_refs("VM.snapshots", VM) == ()
    assert [x for x in example.pool.vdis.values() if x.config.SR == THERE] == []


@pytest.mark.parametrize("steps", range(1, 8))
def test_stopping_replication_during_a_step_leaves_nothing(steps: int) -> None:
    example = ordered()
    for _ in range(steps):
        work(example)
        step(example)
    example = example.when_called("VM.stop_replication", VM, True).then_apply()
    step(example)
    go_on(example)
    assert example.vm().replication is None
    assert example.pool.linked_refs("VM.snapshots", VM) == ()
    assert [x for x in example.pool.vdis.values() if x.config.SR == THERE] == []


def test_a_replica_marked_for_deletion_no_longer_counts() -> None:
    """Some of its disks may be gone; and what the VM had on its lost host would be deleted in its stead."""
    example = ordered()
    go_on(example)
    (replica,) = replicas_of(example.pool, example.vm())
    example = example.when_called("VM.stop_replication", VM, True).then_apply()
    lost = ev.HostDeclaredDead(host=HOST, evidence="no lease")
    example = example.and_given(ev.VmHalted(vm=VM, reason="lost"), lost)
    assert replicas_of(example.pool, example.vm()) == []
    refusal = example.when_called("VM.fail_over", replica.ref).refusal
    assert refusal is not None
    assert refusal.wire_code == "OPERATION_NOT_ALLOWED"


def test_the_replica_of_a_destroyed_vm_is_kept_for_a_week() -> None:
    example = ordered()
    go_on(example)
    (replica,) = replicas_of(example.pool, example.vm())
    example = example.and_given(ev.VmHalted(vm=VM, reason="shut down"))
    example = example.when_called("VM.destroy", VM).then_apply()
    go_on(example)
    left = [vm.ref for vm in example.pool.vms.values() if vm.is_a_snapshot]
    assert left == [replica.ref]
    assert "ends" in record(example, "VM", replica.ref)["replication"]
    go_on(example.after(8 * 24 * 3600))
    assert not [vm.ref for vm in example.pool.vms.values() if vm.is_a_snapshot]
    assert [x for x in example.pool.vdis.values() if x.config.SR == THERE] == []


def test_nothing_is_left_of_a_destroyed_vm_whose_replicated_data_was_deleted() -> None:
    example = ordered()
    go_on(example)
    order = example.vm().replication
    assert isinstance(order, ActiveReplication)
    example = example.when_called("VM.destroy", order.base).then_apply()
    example = example.and_given(ev.VmHalted(vm=VM, reason="shut down"))
    example = example.when_called("VM.destroy", VM).then_apply()
    go_on(example)
    go_on(example.after(8 * 24 * 3600))
    assert [x for x in example.pool.vdis.values() if x.config.SR == THERE] == []


def test_inaccessible_objects_are_deleted_when_their_host_returns() -> None:
    example = ordered()
    go_on(example)
    example = example.and_given(ev.HostDeclaredDead(host=HOST_2, evidence="no lease"))
    example = example.when_called("VM.stop_replication", VM, True).then_apply()
    go_on(example)
    assert record(example, "VM", VM)["replication"]["state"] == "ending"
    go_on(example.and_given(ev.HostBecameLive(host=HOST_2)))
    assert example.vm().replication is None
    assert [x for x in example.pool.vdis.values() if x.config.SR == THERE] == []


def test_data_on_a_dead_host_is_deleted_only_after_the_configured_retention() -> None:
    example = ordered()
    key = {"field": "other_config", "key": "replication-keep-lost-days", "value": "3"}
    example = example.and_given(ev.MapKeySet(object_class="pool", ref=POOL, **key))
    go_on(example)
    (replica,) = replicas_of(example.pool, example.vm())
    example = example.and_given(ev.VmHalted(vm=VM, reason="lost"))
    example = example.and_given(ev.HostDeclaredDead(host=HOST, evidence="no lease"))
    example = example.when_called("VM.fail_over", replica.ref).then_apply()
    example = example.and_given(ev.HostBecameLive(host=HOST)).after(2 * 24 * 3600)
    go_on(example)
    assert replica.ref in example.pool.vms
    go_on(example.after(2 * 24 * 3600))
    assert replica.ref not in example.pool.vms


def test_pool_wide_replication_covers_all_vms_except_stopped_replications() -> None:
    example = ordered()
    example.pool.vms[VM] = replace(example.vm(), replication=None)
    key = {"field": "other_config", "key": "replication-every-s", "value": "60"}
    example = example.and_given(ev.MapKeySet(object_class="pool", ref=POOL, **key))
    go_on(example)
    assert record(example, "VM", VM)["replication"]["state"] == "ok"
    example = example.when_called("VM.stop_replication", VM, True).then_apply()
    go_on(example.after(EVERY))
    assert record(example, "VM", VM)["replication"]["state"] == "off"


def test_reverse_replication_is_incremental_and_keeps_the_newer_data() -> None:
    example = ordered()
    go_on(example)
    (replica,) = replicas_of(example.pool, example.vm())
    example = example.and_given(
        ev.VmHalted(vm=VM, reason="lost"), ev.HostDeclaredDead(host=HOST, evidence="no lease")
    )
    example = example.when_called("VM.fail_over", replica.ref).then_apply()
    go_on(example)
    assert record(example, "VM", VM)["replication"]["state"] == "first", "it has no replica now"
    example = example.and_given(
        vm_started(host=HOST_2, incarnation=2), ev.HostBecameLive(host=HOST)
    )
    told = go_on(example.after(EVERY))
    assert [x.base is not None for x in told if isinstance(x, ExportDisk)] == [True]
    assert record(example, "VM", VM)["replication"]["state"] == "ok"
    kept = example.pool.vms[replica.ref]
    assert kept.config.name_label.startswith("vm until ")
    (vbd,) = example.pool.linked_refs("VM.VBDs", kept.ref)
    assert example.pool.vdis[example.pool.vbds[VbdRef(vbd)].config.VDI].config.SR == SR


def test_replication_turns_to_the_sr_of_a_disk_that_the_failover_has_exchanged() -> None:
    """The first disk is shared and kept, so its replica is not where the VM's former data is."""
    example, local = ordered(), SrRef(derive_ref("local", "SR"))
    example.and_given(
        *(*an_sr(1, sr=local), *plugged_on(2), vdi_created(OTHER_VDI, sr=local)),
        vbd_created(OTHER_VBD, vdi=OTHER_VDI, userdevice="1"),
    )
    go_on(example)
    (replica,) = replicas_of(example.pool, example.vm())
    example.and_given(
        *(vm_created(OTHER_VM, OTHER_VM_UUID), vbd_created(SECOND, vm=OTHER_VM)),
        *(ev.VmHalted(vm=VM, reason="lost"), ev.HostDeclaredDead(host=HOST, evidence="no lease")),
    )
    go_on(example.when_called("VM.fail_over", replica.ref).then_apply())
    assert record(example, "VM", VM)["replication"]["sr"] == example.pool.srs[local].uuid
    example.when_called("VBD.destroy", SECOND).then_apply()
    example.and_given(vm_started(host=HOST_2, incarnation=2), ev.HostBecameLive(host=HOST))
    told = go_on(example.after(EVERY))
    assert [x.base is not None for x in told if isinstance(x, ExportDisk)] == [False, True]


def test_a_vm_that_moves_back_right_after_a_failover_gets_no_replica_without_a_date() -> None:
    example = ordered()
    go_on(example)
    (replica,) = replicas_of(example.pool, example.vm())
    example = example.and_given(
        ev.VmHalted(vm=VM, reason="lost"), ev.HostDeclaredDead(host=HOST, evidence="no lease")
    )
    go_on(example.when_called("VM.fail_over", replica.ref).then_apply())
    back = VdiRef(derive_ref("moved", "VDI"))
    example.and_given(vdi_created(back), sev.VdiMoved(vdi=VDI, to=back, left_by=VM))

    go_on(example.after(EVERY))

    order = example.vm().replication
    assert isinstance(order, ActiveReplication)
    assert order.sr == THERE
    assert [
        x for x in example.pool.vms.values() if x.is_a_snapshot and x.snapshot_time == EPOCH
    ] == []


def test_a_failover_whose_snapshot_is_refused_leaves_no_working_snapshot_behind() -> None:
    example = ordered()
    go_on(example)
    (replica,) = replicas_of(example.pool, example.vm())
    example = example.and_given(ev.VmHalted(vm=VM, reason="shut down"))
    example = example.when_called("VM.set_blocked_operations", VM, {"snapshot": ""}).then_apply()
    example = example.when_called("VM.fail_over", replica.ref).then_apply()
    example = example.when_called("VM.set_blocked_operations", VM, {}).then_apply()
    told = go_on(example)
    assert [x.base for x in told if isinstance(x, ExportDisk)] == [None]
    example = example.when_called("VM.stop_replication", VM, True).then_apply()
    go_on(example)
    assert [*example.pool.linked_refs("VM.snapshots", VM)] == [replica.ref]


def test_a_replication_that_is_stopped_during_the_snapshot_of_a_failover_deletes_it() -> None:
    example = ordered()
    go_on(example)
    (replica,) = replicas_of(example.pool, example.vm())
    example = example.and_given(ev.VmHalted(vm=VM, reason="shut down"))
    example = example.when_called("VM.fail_over", replica.ref).then_apply()
    example = example.when_called("VM.stop_replication", VM, True).then_apply()
    while step(example):
        for operation in [*example.pool.in_flight(StorageOperationRecord).values()]:
            if operation.kind is not StorageTask.SNAPSHOT:
                _done(example, operation)
    go_on(example)
    assert [*example.pool.linked_refs("VM.snapshots", VM)] == [replica.ref]


@pytest.mark.parametrize(("is_at_rest", "lost"), [(True, "0 s"), (False, "127 s")])
def test_failover_to_the_replica_of_an_unchanged_vm_loses_nothing(
    *, is_at_rest: bool, lost: str
) -> None:
    example = ordered()
    if is_at_rest:
        example = example.and_given(ev.VmHalted(vm=VM, reason="shut down"))
    go_on(example)
    if not is_at_rest:
        example = example.and_given(ev.VmHalted(vm=VM, reason="shut down"))
    (replica,) = replicas_of(example.pool, example.vm())
    example = example.after(2 * EVERY).when_called("VM.fail_over", replica.ref).then_apply()
    said = next(x.body for x in example.pool.alerts.values() if x.name == "VM_FAILED_OVER")
    assert f"at most the last {lost} of writes are lost" in said


def test_a_start_that_the_host_never_reported_counts_as_a_change_of_the_disks() -> None:
    example = ordered().and_given(ev.VmHalted(vm=VM, reason="shut down"))
    go_on(example)
    (replica,) = replicas_of(example.pool, example.vm())
    example.when_called("VM.start", VM, False, False).then_apply()
    assert not example.pool.vdis[VDI].is_pristine
    example.after(EVERY).when_lost(HOST).then_apply()
    example.when_called("VM.fail_over", replica.ref).then_apply()
    said = next(x.body for x in example.pool.alerts.values() if x.name == "VM_FAILED_OVER")
    assert "the last 0 s" not in said


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        ((NULL, NULL, 1, 0), "INVALID_VALUE"),
        ((NULL, NULL, EVERY, -1), "INVALID_VALUE"),
        ((HOST, NULL, EVERY, 0), "OPERATION_NOT_ALLOWED"),
        ((NULL, SR, EVERY, 0), "OPERATION_NOT_ALLOWED"),
    ],
)
def test_useless_replications_are_refused(arguments: tuple[Any, ...], code: str) -> None:
    refusal = ordered().when_called("VM.replicate", VM, *arguments).refusal
    assert refusal is not None
    assert refusal.wire_code == code


def test_a_vm_that_moved_to_its_replicas_sr_is_replicated_to_another_host() -> None:
    example = ordered()
    go_on(example)
    there = VdiRef(derive_ref("moved", "VDI"))
    example = example.and_given(
        vdi_created(there, sr=THERE),
        sev.VdiMoved(vdi=VDI, to=there, left_by=VM),
        ev.VmMigrated(vm=VM, host=HOST_2, domid=2),
    )
    go_on(example.after(EVERY))
    order = example.vm().replication
    assert isinstance(order, ActiveReplication)
    assert order.sr == SR
