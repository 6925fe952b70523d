"""Who owns the copies of a validation's objects, and how the pool treats the VMs of tests."""

from typing import Any, Final

import pytest
from msgspec import to_builtins

from pool_master.core.api.alerts.notifications import is_in_maintenance
from pool_master.core.ha.fence_devices import needs_power_cut
from pool_master.core.jobs.preemption import decide_preemptions
from pool_master.core.log import events as ev
from pool_master.core.maintenance.evacuation_steps import decide_evacuations
from pool_master.core.protection.snapshot_schedules.methods import is_schedulable
from pool_master.core.recovery.restarts import decide_restarts
from pool_master.core.rules.capacity.load import host_load
from pool_master.core.rules.managed_state import set_state
from pool_master.core.state.protection.backup import BackupSchedule
from pool_master.core.state.task import Operation
from pool_master.core.vm.working_snapshots import is_in_backup_schedule
from shared.backup.managed_state import OwningJob
from shared.xenapi.enums import JobPurpose, TaskStatus, VmOperation
from shared.xenapi.refs import NULL, VmRef
from tests.support import load
from tests.support.controllers import run_until_stable
from tests.support.facts import (
    ALICE,
    HOST,
    HOST_2,
    HOST_3,
    OTHER_VM,
    POOL,
    VM,
    VM_UUID,
    a_pool,
    running,
    task,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given
from tests.support.storage import (
    OTHER_VDI,
    SR,
    VDI,
    a_disk,
    an_sr,
    host_succeeded,
    record,
    vbd_created,
    vbd_record,
    vdi_created,
)
from tests.unit.pool_master.core.balancing import affinity_moves
from tests.unit.pool_master.core.ha.restarts import (
    BEST_EFFORT,
    BREAKS_PLAN,
    ENABLED,
    NO_ROOM,
    POOL_ON,
    a_loss,
    failed_there,
    guest,
    memory,
    started_there,
    vm_ref,
)

JOB: Final = OwningJob(JobPurpose.VALIDATION, VM_UUID)
WORKER: Final = ev.Actor(ev.ActorKind.MACHINE, "vmpool-machine", "session/job")
OWNED: Final = (
    set_state(VM, "job", JOB),
    ev.FieldSet(object_class="VDI", ref=VDI, field="job", value=to_builtins(JOB)),
)
each_test = pytest.mark.parametrize("purpose", [JobPurpose.VALIDATION, JobPurpose.BOOT_TEST])


def owned(purpose: JobPurpose, vm: VmRef = VM) -> ev.Event:
    return set_state(vm, "job", OwningJob(purpose, VM_UUID))


def operations(example: Example) -> dict[VmRef, VmOperation]:
    return {x.vm: x.kind for x in example.pool.in_flight(Operation).values()}


@pytest.mark.parametrize("actor", [WORKER, ALICE])
@pytest.mark.parametrize(
    "request_",
    [
        ("VM.clone", VM, "copy"),
        ("VM.copy", VM, "copy", SR),
        ("VM.snapshot", VM, "copy"),
        ("VM.create_working_snapshot", VM, "backup", VM_UUID),
        ("VDI.clone", VDI, {}),
        ("VDI.snapshot", VDI, {}),
    ],
    ids=lambda request: request[0],
)
def test_a_copy_belongs_to_the_validation_unless_a_user_requested_it(
    actor: ev.Actor, request_: tuple[Any, ...]
) -> None:
    example = a_disk(*OWNED, hosts=1)
    before = {*example.pool.vms, *example.pool.vdis}
    example.actor = actor
    host_succeeded(example.when_called(*request_).then_apply(), 1).then_apply()
    disks = (ref for ref, vdi in example.pool.vdis.items() if vdi.managed)
    copies = {*example.pool.vms, *disks} - before
    assert copies
    removed = example.answer("pool.get_validation_objects").keys()
    assert removed == {VM, VDI, *(copies if actor is WORKER else ())}


def test_a_suspend_image_belongs_to_the_validation() -> None:
    example = a_disk(*OWNED, vm_started(), hosts=1)
    example.when_called("VM.set_suspend_SR", VM, SR).then_apply()
    example.when_called("VM.suspend", VM).then_apply()
    assert [vdi.job for vdi in example.pool.vdis.values()] == [JOB, JOB]


def test_an_imported_vm_of_a_validation_has_a_new_identity_and_raises_no_alert() -> None:
    example = a_disk()
    exported = record(example, "VM", VM)
    example.when_called(
        "VM.import_record", exported, [], [], {}, "", "validation", JOB.id
    ).then_apply()
    new = [*example.guests.values()][-1]
    assert (new.job, new.config.other_config["mac_seed"] == "seed") == (JOB, False)
    assert [x for x in example.pool.alerts.values() if x.obj_uuid == new.uuid] == []


def test_a_running_validation_shares_no_disk_with_other_vms() -> None:
    example = a_disk(*OWNED, vdi_created(OTHER_VDI)).when_called("pool.validate").then_apply()
    for vm, vdi in ((VM, OTHER_VDI), (OTHER_VM, VDI)):
        attach = example.when_called("VBD.create", vbd_record(vm, vdi, userdevice="1"))
        attach.then_refused(
            "OPERATION_NOT_ALLOWED", "a validation cannot share disks with other VMs"
        )


def test_the_cleanup_spares_a_users_disk_and_a_disk_that_a_users_vm_has() -> None:
    example = a_disk(*OWNED, vdi_created(OTHER_VDI))
    for vm, vdi in ((VM, OTHER_VDI), (OTHER_VM, VDI)):
        example.when_called("VBD.create", vbd_record(vm, vdi, userdevice="1")).then_apply()
    assert example.answer("pool.get_validation_objects") == {VM: "VM"}


@each_test
def test_schedules_and_replication_ignore_a_test_vm(purpose: JobPurpose) -> None:
    example = a_disk(owned(purpose))
    assert not is_schedulable(example.vm())
    assert not is_in_backup_schedule(BackupSchedule(target="/backups"), example.vm())
    for request in (("VM.replicate", VM, NULL), ("VM.replicate_to_pool", VM, "attic")):
        refusal = "vm is a temporary VM of a test"
        example.when_called(*request).then_refused("OPERATION_NOT_ALLOWED", refusal)


@each_test
def test_a_test_vm_does_not_overload_its_host(purpose: JobPurpose) -> None:
    guests = (*load.guest("web", HOST, 50), *load.guest("test", HOST, 45))
    example = given(*a_pool(), *guests, owned(purpose, load.ref_of("test")))
    assert host_load(example.pool, HOST) == pytest.approx(0.5, abs=0.01)


@each_test
@pytest.mark.parametrize("priority", ["restart", "best-effort", ""])
def test_a_test_vm_is_not_restarted_after_a_host_failure(
    purpose: JobPurpose, priority: str
) -> None:
    vm = guest("test", ha_restart_priority=priority, other_config={"auto_poweron": "true"})
    example = a_loss(POOL_ON, *vm, owned(purpose, vm_ref("test")))
    run_until_stable(example, decide_restarts)
    assert (operations(example), dict(example.pool.restarts)) == ({}, {})


@each_test
def test_the_alerts_of_a_test_vm_are_not_sent_and_end_with_it(purpose: JobPurpose) -> None:
    failed = ev.VmRestartAbandoned(vm=VM, error_info=("HOST_OFFLINE",))
    example = given(*a_pool(), *running(), owned(purpose), failed)
    alerts = [x for x in example.pool.alerts.values() if x.obj_uuid == VM_UUID]
    assert alerts
    assert all(is_in_maintenance(example.pool, alert) for alert in alerts)
    example.and_given(ev.VmDestroyed(vm=VM))
    assert not any(alert.ref in example.pool.alerts for alert in alerts)


@pytest.mark.parametrize(
    ("purpose", "hosts_of_sr", "expected"),
    [
        (JobPurpose.VALIDATION, (1,), VmOperation.HARD_SHUTDOWN),
        (JobPurpose.VALIDATION, (1, 2), VmOperation.HARD_SHUTDOWN),
        (JobPurpose.BOOT_TEST, (1,), VmOperation.HARD_SHUTDOWN),
        (JobPurpose.BOOT_TEST, (1, 2), VmOperation.POOL_MIGRATE),
    ],
)
def test_a_test_vm_does_not_block_an_evacuation(
    purpose: JobPurpose, hosts_of_sr: tuple[int, ...], expected: VmOperation
) -> None:
    created, started = running()
    disk = (*an_sr(*hosts_of_sr), vdi_created(), created, vbd_created())
    example = given(*a_pool(), *disk, started, owned(purpose))
    example.when_called("pool.validate").then_apply()
    run_until_stable(example, decide_preemptions)
    assert operations(example) == {}
    example.when_called("host.evacuate", HOST).then_apply()
    run_until_stable(example, decide_preemptions, decide_evacuations)
    assert operations(example) == {VM: expected}
    aborted = (
        "VALIDATION_ABORTED",
        f"it gave way to the evacuation of {example.host().name_label}",
    )
    is_aborted = example.pool.tasks[task(1)].error_info == aborted
    assert is_aborted is (purpose is JobPurpose.VALIDATION)
    if expected is VmOperation.HARD_SHUTDOWN:
        (stop,) = example.vm().current_operations
        example.record([ev.TaskFailed(task=stop, error_info=("X",))])
        run_until_stable(example.after(29), decide_preemptions)
        assert operations(example) == {}
        run_until_stable(example.after(1), decide_preemptions)
        (stop,) = example.vm().current_operations
        example.record([ev.VmHalted(vm=VM, reason="x"), ev.TaskSucceeded(task=stop)])
        run_until_stable(example, decide_evacuations)
        assert example.pool.tasks[task(2)].status is TaskStatus.SUCCESS


@each_test
@pytest.mark.parametrize(("gib", "is_in_the_way"), [(1, False), (5, True), (20, False)])
def test_a_test_vm_gives_way_only_to_a_restart_that_needs_its_memory(
    purpose: JobPurpose, gib: int, *, is_in_the_way: bool
) -> None:
    facts = (*guest("db", **memory(gib)), *running(VM, HOST_2, **memory(4)), owned(purpose))
    example = given(*a_pool(2), ENABLED, *facts).after(1_000)
    run_until_stable(example.when_lost(HOST).then_apply(), decide_restarts, decide_preemptions)
    assert (operations(example).get(VM) is VmOperation.HARD_SHUTDOWN) is is_in_the_way


def start_test_vm(example: Example, purpose: JobPurpose, gib: int) -> None:
    """Start a test VM on the second host, as its job would."""
    example.after(1).and_given(vm_created(**memory(gib)), owned(purpose))
    example.when_called("VM.start_on", VM, HOST_2, False, False).then_apply()
    started_there(example)


@each_test
@pytest.mark.parametrize("is_abandoned", [False, True])
def test_a_test_vm_gives_way_to_the_retry_of_a_restart(
    purpose: JobPurpose, *, is_abandoned: bool
) -> None:
    example = a_loss(*guest("db", **memory(5), **BEST_EFFORT), hosts=2)
    run_until_stable(example, decide_restarts)
    failed_there(example, vm_ref("db"))
    if is_abandoned:
        example.and_given(ev.VmRestartAbandoned(vm=vm_ref("db"), error_info=("X",)))
    start_test_vm(example, purpose, 4)
    run_until_stable(example.after(600), decide_restarts, decide_preemptions)
    assert operations(example) == ({} if is_abandoned else {VM: VmOperation.HARD_SHUTDOWN})


@each_test
@pytest.mark.parametrize(("gib", "is_in_the_way"), [(4, True), (7, False)])
def test_a_later_test_vm_gives_way_only_if_the_restart_then_fits(
    purpose: JobPurpose, gib: int, *, is_in_the_way: bool
) -> None:
    other = guest("other", HOST_2, ha_restart_priority="", **memory(2))
    example = a_loss(*guest("db", **memory(gib), **BEST_EFFORT), *other, NO_ROOM, hosts=2)
    run_until_stable(example, decide_restarts)
    example.when_called("host.enable", HOST_2).then_apply()
    start_test_vm(example, purpose, 3)
    run_until_stable(example, decide_restarts, decide_preemptions)
    assert operations(example) == ({VM: VmOperation.HARD_SHUTDOWN} if is_in_the_way else {})


@each_test
def test_a_migrating_test_vm_gives_way_on_its_destination(purpose: JobPurpose) -> None:
    facts = (*guest("db", **memory(5)), *running(VM, HOST_3, **memory(4)), owned(purpose))
    example = given(*a_pool(3), ENABLED, *facts, ev.HostDisabled(host=HOST_3))
    example.when_called("VM.pool_migrate", VM, HOST_2, {}).then_apply()
    example.after(1_000).when_lost(HOST).then_apply()
    run_until_stable(example, decide_restarts, decide_preemptions)
    assert VmOperation.HARD_SHUTDOWN in example.vm().current_operations.values()


@each_test
def test_no_host_is_powered_off_for_a_test_vm(purpose: JobPurpose) -> None:
    example = given(*a_pool(), ENABLED, *guest("test"))
    assert needs_power_cut(example.pool, example.host())
    example.and_given(owned(purpose, vm_ref("test")))
    assert not needs_power_cut(example.pool, example.host())


@each_test
def test_a_test_vm_is_not_moved_to_its_preferred_host(purpose: JobPurpose) -> None:
    example = given(*a_pool(), *running(affinity=HOST_2), owned(purpose))
    assert affinity_moves.look(example.after(2 * affinity_moves.WAIT_S)) == {}


def test_the_failover_plan_refuses_the_start_and_the_migration_of_a_test_vm() -> None:
    # Only the second host has room for "db". The third one has room for the test VM.
    other = guest("other", HOST_3, ha_restart_priority="", **memory(3))
    example = given(
        *a_pool(3), *guest("db", **memory(5)), *other, vm_created(**memory(4)), OWNED[0]
    )
    example.when_called("pool.set_ha_host_failures_to_tolerate", POOL, "1").then_apply()
    example.when_called("pool.enable_ha", [], {}).then_apply()
    example.actor = WORKER
    example.when_called("VM.start_on", VM, HOST_2, False, False).then_refused(BREAKS_PLAN)
    example.when_called("VM.start_on", VM, HOST_3, False, False).then_apply()
    started_there(example)
    example.when_called("VM.pool_migrate", VM, HOST_2, {}).then_refused(BREAKS_PLAN)
