"""VM.pool_migrate with disks to the host of their replicas sends only the changes."""

from itertools import count

import pytest

from pool_master.core.log import events as ev
from pool_master.core.migration.disk_migration import STORAGE_MIGRATION_CAPABILITY
from pool_master.core.reconciler.commands import plan_commands
from pool_master.core.rules.replica_queries import replicas_of
from pool_master.core.rules.storage.disks import disks_of, vdi_in
from pool_master.core.state.storage import Vdi
from pool_master.core.state.task import Operation
from pool_master.core.storage.live_disks import LIVE_SNAPSHOT_CAPABILITY
from pool_master.core.storage.transfers import DiskTransfer, decide_export
from pool_master.shell.leader.reconcile_loop import CONTROLLERS
from shared.protocol.messages import MigrateDomain
from shared.protocol.storage import CreateDisks, ExportDisk
from shared.storage.disk_images import VHD
from shared.xenapi.enums import VmOperation
from shared.xenapi.errors import VdiContentIdMismatch
from shared.xenapi.refs import NULL, HostRef, VdiRef, VmRef
from tests.support.facts import (
    HOST,
    HOST_2,
    POOL,
    VM,
    a_pool,
    domain_observation,
    task,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given
from tests.support.storage import (
    OTHER_VBD,
    OTHER_VDI,
    SR,
    an_sr,
    record,
    vbd_created,
    vdi_created,
)
from tests.unit.pool_master.core.protection.host_replication.steps import (
    EVERY,
    THERE,
    THIRD,
    go_on,
    ordered,
    step,
    work,
)


def disk_of(example: Example, vm: VmRef = VM) -> Vdi:
    (vbd,) = disks_of(example.pool, example.pool.vms[vm])
    return vdi_in(example.pool, vbd)


def copied() -> Example:
    """A running VM whose copy on host 2 is complete."""
    example = ordered()
    go_on(example)
    return example


def _number(example: Example) -> int:
    """Under which number the example knows the migration."""
    (operation,) = example.pool.in_flight(Operation)
    return next(number for number in count(1) if task(number) == operation)


def migrate(example: Example, host: HostRef = HOST_2) -> tuple[CreateDisks, MigrateDomain]:
    """Let the VM migrate with its disks, and return what the hosts were told."""
    example.when_called("VM.pool_migrate", VM, host, {}).then_apply()
    told = []
    for answer in (None, None, domain_observation()):
        (operation,) = example.pool.in_flight(Operation).values()
        ((_, command),) = plan_commands(example.pool, [operation.task])
        told.append(command.action)
        example.when_done(_number(example), answer).then_apply()
    made, sent, _ = told
    assert isinstance(made, CreateDisks)
    assert isinstance(sent, MigrateDomain)
    return made, sent


def look(example: Example) -> None:
    """All controllers of the leader look once what is next."""
    for controller in CONTROLLERS:
        context = example.next_context(controller.name)
        events = controller.decide(example.pool, context)
        example.record(events, command_id=context.command_id)


def test_a_vm_migrates_to_its_replica_incrementally() -> None:
    example = copied()
    (replica,) = replicas_of(example.pool, example.vm())
    here, there = disk_of(example), disk_of(example, replica.ref)
    made, sent = migrate(example)
    (order,) = made.specs
    assert order.base == order.source == example.pool.vdis[there.parent].location
    assert sent.above == {"vda": example.pool.vdis[here.parent].location}
    assert example.vm().resident_on == HOST_2
    assert (disk_of(example).config.SR, disk_of(example).parent) == (THERE, there.parent)


def test_replication_reverses_and_the_vm_migrates_back_incrementally() -> None:
    example = copied()
    for host, other in ((HOST_2, SR), (HOST, THERE)):
        migrate(example, host)
        told = go_on(example.after(1))
        assert [x.base is not None for x in told if isinstance(x, ExportDisk)] == [True]
        (replica,) = replicas_of(example.pool, example.vm())
        assert other == disk_of(example, replica.ref).config.SR
        assert record(example, "VM", VM)["replication"]["state"] == "ok"
        assert len(example.pool.linked_refs("VM.snapshots", VM)) == 2, (
            "the copy, and what it equals"
        )


def test_a_migrated_vm_fails_over_to_its_former_host() -> None:
    """Also before there is another copy: what the last one was made of is still there."""
    example = copied().and_given(
        ev.FieldSet(object_class="VM", ref=VM, field="ha_restart_priority", value="restart"),
        ev.FieldSet(object_class="VM", ref=VM, field="ha_always_run", value=True),
        ev.HaEnabled(pool=POOL),
        ev.FieldSet(object_class="pool", ref=POOL, field="ha_host_failures_to_tolerate", value=1),
    )
    (copy,) = replicas_of(example.pool, example.vm())
    look(example)
    migrate(example)
    look(example)
    assert example.pool.record.ha_plan_exists_for == 1
    assert not [x for x in example.pool.alerts.values() if x.name.startswith("HA_POOL")]
    (left,) = replicas_of(example.pool, example.vm())
    assert left.snapshot_time == copy.snapshot_time
    lost = ev.HostDeclaredDead(host=HOST_2, evidence="no lease")
    example = example.and_given(ev.VmHalted(vm=VM, reason="lost"), lost)
    example = example.when_called("VM.fail_over", left.ref).then_apply()
    assert disk_of(example).config.SR == SR
    back = (vm_started(incarnation=2), ev.HostBecameLive(host=HOST_2))
    told = go_on(example.and_given(*back).after(EVERY))
    assert [x.base is not None for x in told if isinstance(x, ExportDisk)] == [True]


def test_a_vm_that_has_crashed_starts_again_before_it_is_replicated() -> None:
    """A snapshot of it takes minutes if its disks are raw."""
    example = copied().and_given(
        ev.FieldSet(object_class="VM", ref=VM, field="ha_restart_priority", value="restart"),
        ev.FieldSet(object_class="VM", ref=VM, field="ha_always_run", value=True),
        ev.HaEnabled(pool=POOL),
    )
    example = example.after(EVERY).and_given(ev.VmHalted(vm=VM, reason="it has crashed"))
    look(example)
    assert [*example.vm().current_operations.values()] == [VmOperation.START_ON]


def test_a_vm_with_a_shared_disk_migrates_to_its_replica_and_replicates_back() -> None:
    example = given(
        *a_pool(2, capabilities=(LIVE_SNAPSHOT_CAPABILITY, STORAGE_MIGRATION_CAPABILITY)),
        *(*an_sr(1), *an_sr(2, sr=THERE), *an_sr(1, 2, sr=THIRD)),
        *(vm_created(), vdi_created(OTHER_VDI, sr=THIRD), vdi_created()),
        *(vbd_created(OTHER_VBD, vdi=OTHER_VDI), vbd_created(userdevice="1"), vm_started()),
    )
    example = example.when_called("VM.replicate", VM, NULL, THERE, EVERY, 0).then_apply()
    go_on(example)
    migrate(example)
    told = go_on(example.after(1))
    assert [x.base is not None for x in told if isinstance(x, ExportDisk)] == [False, True]
    (replica,) = replicas_of(example.pool, example.vm())
    disks = [vdi_in(example.pool, x) for x in disks_of(example.pool, replica)]
    assert [disk.config.SR for disk in disks] == [SR, SR]


def test_after_a_migration_the_last_backup_snapshot_is_not_comparable() -> None:
    """It is on the host where the VM was. Then they export whole disks; no host would ever answer."""
    example, disks = copied(), list[VdiRef]()
    for host in (HOST, HOST_2):
        if example.vm().resident_on != host:
            go_on(example.after(EVERY))
            migrate(example, host)
        example = example.when_called("VM.snapshot", VM, f"backup at {host}").then_apply()
        go_on(example)
        (vm,) = (x for x in example.pool.vms.values() if x.config.name_label.endswith(host))
        disks.append(disk_of(example, vm.ref).ref)
    first, second = disks
    request = DiskTransfer(vdi=second, content=VHD, base=first)
    with pytest.raises(VdiContentIdMismatch):
        decide_export(example.pool, request, example.next_context("export"))


def test_a_migration_that_fails_leaves_the_replica_as_it_was() -> None:
    example = copied()
    (replica,) = replicas_of(example.pool, example.vm())
    before = (disk_of(example), disk_of(example, replica.ref), example.vm().replication)
    example.when_called("VM.pool_migrate", VM, HOST_2, {}).then_apply()
    example.when_done(_number(example)).then_apply()
    example.when_failed(
        _number(example), "VM_MIGRATE_FAILED", observation=domain_observation()
    ).then_apply()
    go_on(example)
    assert replicas_of(example.pool, example.vm()) == [replica]
    assert before == (
        disk_of(example),
        disk_of(example, replica.ref),
        example.vm().replication,
    )


def test_a_migration_waits_for_a_replica_that_is_being_made() -> None:
    example = copied().after(EVERY)
    step(example)
    refusal = example.when_called("VM.pool_migrate", VM, HOST_2, {}).refusal
    assert refusal is not None
    assert refusal.wire_code == "OTHER_OPERATION_IN_PROGRESS"
    go_on(example)
    migrate(example)


def test_a_migration_waits_for_the_replication_task_not_for_a_vm_change() -> None:
    example, waits_for = copied().after(EVERY), set[str]()
    step(example)
    while refusal := example.when_called("VM.pool_migrate", VM, HOST_2, {}).refusal:
        if example.pool.operations and not example.vm().current_operations:
            assert refusal.parameters[1] in example.pool.operations
            waits_for.add(refusal.parameters[1])
        work(example)
        step(example)
    assert waits_for


@pytest.mark.parametrize(("options", "expected"), [({}, "true"), ({"compress": "false"}, "false")])
def test_the_pool_can_compress_migrations_by_default(
    options: dict[str, str], expected: str
) -> None:
    example = given(*a_pool(2), vm_created(), vm_started())
    example.when_called("pool.set_migration_compression", POOL, True).then_apply()
    example.when_called("VM.pool_migrate", VM, HOST_2, options).then_apply()
    ((_, command),) = plan_commands(example.pool, [task(2)])
    assert isinstance(command.action, MigrateDomain)
    assert command.action.options["compress"] == expected
