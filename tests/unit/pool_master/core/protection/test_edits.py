"""An edit keeps the settings that it omits, counts the restore points that it deletes, and removes
working snapshots.
"""

from datetime import UTC, datetime, timedelta
from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.protection import edit_previews
from pool_master.core.protection.backup.backups import decide_scheduled_backup
from pool_master.core.protection.host_replication.failover import decide_automatic_failover
from pool_master.core.rules.replica_queries import protecting_replicas, replicas_of
from pool_master.core.vm.working_snapshots import decide_working_snapshots
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.refs import NULL, VmRef
from shared.xenapi.vm_keys import (
    RESTORE_POINT_FORMAT,
)
from tests.support.controllers import context_of, run_until_stable
from tests.support.facts import HOST, HOST_2, POOL, VM, VM_UUID, vm_started
from tests.support.spec import Example
from tests.support.storage import a_disk, record
from tests.unit.pool_master.core.protection.backup.schedules import overdue
from tests.unit.pool_master.core.protection.host_replication.steps import EVERY, go_on, ordered
from tests.unit.pool_master.core.protection.site_replication import replicas as held
from tests.unit.pool_master.core.protection.snapshot_schedules import runs as vmss

STORE: Final = "0f6b1c52-7d0e-4a39-9c41-52e8a7b3d6f0"
OTHER_STORE: Final = "aaaaaaaa-7d0e-4a39-9c41-52e8a7b3d6f0"
OURS: Final = f"backup for store {STORE}"
FOREIGN: Final = f"backup for store {OTHER_STORE}"
FOR_ATTIC: Final = ("site_replication", "attic")
SCHEDULE: Final = {"target": "/srv/backups", "time": "02:00", "tags": "books", "keep_daily": "30"}


def call(example: Example, *request: Any) -> Example:
    return example.when_called(*request).then_apply()


def take_snapshots(example: Example, *requests: tuple[object, ...]) -> None:
    for request in requests:
        call(example, "VM.create_working_snapshot", VM, *request)
        go_on(example)


def remaining(example: Example) -> list[str]:
    """Return the names of the VM's snapshots once the pool has cleaned up."""
    run_until_stable(example, decide_working_snapshots)
    go_on(example)
    refs = example.pool.linked_refs("VM.snapshots", VM)
    assert sum(vdi.is_a_snapshot for vdi in example.pool.vdis.values()) == len(refs)
    return [example.vm(VmRef(ref)).config.name_label for ref in refs]


def backed_up(tag: str = "books") -> Example:
    """Return a pool whose VM has working snapshots for the schedule's store and for another store."""
    example = call(a_disk(hosts=1), "VM.add_tags", VM, tag)
    call(example, "pool.set_backup_schedule", POOL, SCHEDULE)
    call(example, "VM_backup.set_store", "", STORE)
    take_snapshots(example, ("backup", STORE), ("backup", OTHER_STORE))
    return example


def test_an_edit_of_a_backup_schedule_keeps_the_other_settings() -> None:
    example = backed_up()
    old = record(example, "pool", POOL)["backup_schedule"]
    call(example, "pool.set_backup_schedule", POOL, {"time": "03:00"})
    assert record(example, "pool", POOL)["backup_schedule"] == old | {"time": "03:00"}
    call(example, "pool.set_backup_schedule", POOL, {"tags": ""})
    assert record(example, "pool", POOL)["backup_schedule"] == old | {"time": "03:00", "tags": ""}
    assert remaining(example) == [OURS, FOREIGN]


@pytest.mark.parametrize(
    "edit",
    [
        ("pool.set_backup_schedule", POOL, {}),
        ("pool.set_backup_schedule", POOL, {"target": "/srv/other"}),
        ("pool.set_backup_schedule", POOL, {"tags": "other"}),
        ("VM.remove_tags", VM, "books"),
    ],
)
def test_a_vm_that_leaves_a_schedule_loses_only_its_working_snapshot(edit: tuple[Any, ...]) -> None:
    assert remaining(call(backed_up(), *edit)) == [FOREIGN]


def test_a_vm_that_is_backed_up_on_demand_keeps_its_working_snapshot() -> None:
    example = call(backed_up("other"), "pool.set_backup_schedule", POOL, {"verify": "0"})
    assert remaining(example) == [OURS, FOREIGN]
    assert remaining(call(example, "pool.set_backup_schedule", POOL, {})) == [FOREIGN]


def test_a_running_backup_keeps_its_working_snapshots() -> None:
    example = call(backed_up(), "VM_backup.run", [])
    refusal = example.when_called("pool.set_backup_schedule", POOL, {"tags": "other"}).refusal
    assert isinstance(refusal, OperationNotAllowed)
    call(example, "VM.remove_tags", VM, "books")
    assert decide_working_snapshots(example.pool, example.next_context("clean up")) == []


@pytest.mark.parametrize(
    ("edit", "deleted"),
    [
        ({"time": "03:00"}, 0),
        ({"keep_daily": "60"}, 0),
        ({"keep_daily": "10", "keep_weekly": "0"}, 20),
        ({"keep_daily": "0", "keep_weekly": "1"}, 29),
        ({"keep_daily": "1", "target": "/srv/other"}, 0),
        ({}, 0),
    ],
)
def test_the_preview_counts_the_backups_that_an_edit_deletes(
    edit: dict[str, str], deleted: int
) -> None:
    example, last = backed_up(), datetime(2024, 4, 20, 2, tzinfo=UTC)
    backups = {
        f"{last - timedelta(days=day):{RESTORE_POINT_FORMAT}}": "untested"
        for day in range(29, -1, -1)
    }
    call(example, "VM_backup.introduce", VM_UUID, "web", backups)
    found = edit_previews.preview_set_backup_schedule(example.pool, example.pool.record, edit)
    assert (found["deleted"], found["restore_points"]) == (deleted, 30)


@pytest.mark.parametrize(("keep", "deleted"), [(10, 0), (5, 0), (4, 0), (3, 1), (1, 3)])
def test_the_preview_counts_the_scheduled_snapshots_that_an_edit_deletes(
    keep: int, deleted: int
) -> None:
    example = vmss.scheduled(retained_snapshots="5")
    vmss.hours(example, 3)
    schedule = example.pool.snapshot_schedules[vmss.VMSS]
    found = edit_previews.preview_set_retained_snapshots(example.pool, schedule, keep)
    assert found == {"restore_points": 3, "deleted": deleted}
    call(example, "VMSS.set_retained_snapshots", vmss.VMSS, keep)
    vmss.hours(example, 1)
    assert len(vmss.snapshots(example)) == 4 - deleted


def test_the_replicas_of_another_pool_are_not_lost_by_an_edit() -> None:
    example = held.a_replica(keep=(9,))
    for number in range(4):
        held.completed(example, number)
    vm = held.replica_of(example)
    found = edit_previews.preview_replicate_to_pool(example.pool, example.vm(vm), "home", keep=(1,))
    assert found == {"restore_points": 4, "deleted": 3}
    call(example, "VM.replicate_to_pool", vm, "home", 60)
    refusal = example.when_called("VM.replicate_to_pool", vm, "").refusal
    assert isinstance(refusal, OperationNotAllowed)
    assert len(held.kept(held.pruned(example.after(99 * held.HOURS)))) == 4


@pytest.mark.parametrize("site", ["", "cellar"])
def test_the_working_snapshots_for_a_former_site_are_deleted(site: str) -> None:
    example = call(a_disk(hosts=1), "VM.replicate_to_pool", VM, "attic", 900, [24, 7])
    take_snapshots(example, FOR_ATTIC, (*FOR_ATTIC, True))
    take_snapshots(example, FOR_ATTIC)
    last = example.pool.linked_refs("VM.snapshots", VM)[-1]
    label = call(example, "VM.convert_to_replica", last).vm(VmRef(last)).config.name_label
    assert len(remaining(example)) == 3
    call(example, "VM.replicate_to_pool", VM, site)
    assert remaining(example) == [label], "the snapshot that is a replica"
    if site:
        order = record(example, "VM", VM)["site_replication"]
        assert (order["every"], order["keep"]) == ("900", "24,7")


def test_a_snapshot_that_garbage_collection_would_delete_immediately_is_refused() -> None:
    example = call(a_disk(hosts=1), "VM.replicate_to_pool", VM, "attic")
    refusal = example.when_called(
        "VM.create_working_snapshot", VM, "site_replication", "cellar"
    ).refusal
    assert isinstance(refusal, OperationNotAllowed)
    go_on(call(example, "VM.snapshot", VM, "for the replica in pool cellar"))
    assert remaining(example) == ["for the replica in pool cellar"]


def test_a_single_replication_to_a_site_keeps_its_working_snapshots() -> None:
    example = call(a_disk(hosts=1), "VM.replicate_to_pool", VM, "attic")
    take_snapshots(example, FOR_ATTIC, (*FOR_ATTIC, True))
    call(example, "VM.report_site_replica", VM, "", "", "20200101T00:00:00Z")
    assert len(remaining(example.after(7 * 24 * 3_600))) == 2


def test_an_edit_of_a_replication_keeps_the_other_settings() -> None:
    example = call(ordered(max_loss=600), "VM.replicate", VM, NULL)
    order = record(example, "VM", VM)["replication"]
    assert (order["every"], order["max_loss"]) == (str(EVERY), "600")


def stopped() -> Example:
    example = ordered()
    go_on(example)
    go_on(call(example, "VM.stop_replication", VM))
    return example


def test_a_stopped_replication_keeps_its_replica_until_that_is_deleted() -> None:
    example = stopped()
    (replica,) = replicas_of(example.pool, example.vm())
    assert example.pool.linked_refs("VM.snapshots", VM) == (replica.ref,)
    order = record(example, "VM", VM)["replication"]
    assert (order["state"], order["retained_replica"]) == ("off", order["snapshot_time"])
    go_on(call(example, "VM.stop_replication", VM, True))
    assert (example.vm().replication, example.pool.linked_refs("VM.snapshots", VM)) == (None, ())


def test_only_an_operator_fails_over_to_the_replica_of_a_stopped_replication() -> None:
    example = stopped()
    (replica,) = replicas_of(example.pool, example.vm())
    assert protecting_replicas(example.pool, example.vm()) == []
    example.and_given(
        ev.VmHalted(vm=VM, reason="lost"), ev.HostDeclaredDead(host=HOST, evidence="none")
    )
    (alert,) = decide_automatic_failover(
        example.pool, example.vm(), example.next_context("failover")
    )
    assert "its replication is stopped" in str(alert)

    call(example, "VM.fail_over", replica.ref)
    example.and_given(vm_started(host=HOST_2, incarnation=2), ev.HostBecameLive(host=HOST))
    go_on(call(example.after(1), "VM.replicate", VM, NULL))
    assert record(example, "VM", VM)["replication"]["state"] == "ok"
    assert replica.ref in example.pool.vms, "it has what the VM wrote on the lost host"


def test_an_edit_neither_skips_a_due_backup_nor_hides_a_late_one() -> None:
    example = backed_up()
    call(example, "VM_backup.introduce", VM_UUID, "vm", {"2024-04-19T02-00-00Z": "untested"})
    call(example.after(24 * 3_600), "pool.set_backup_schedule", POOL, {"keep_daily": "40"})
    assert overdue(example) == ["vm"]
    assert decide_scheduled_backup(example.pool, context_of(example), "") != []

    call(example, "pool.set_backup_schedule", POOL, {"time": "03:00"})
    assert overdue(example) == ["vm"]
    assert decide_scheduled_backup(example.pool, context_of(example), "") == []
