"""A replica from another pool keeps its UUID, and cannot be started by mistake."""

from typing import Any

import pytest

from pool_master.core.log import storage_events as sev
from pool_master.core.protection.status import decide_overdue_replicas
from pool_master.core.reconciler.commands import plan_commands
from pool_master.core.rules.managed_state import set_state
from pool_master.core.rules.storage.disks import layers_of
from pool_master.core.state.alert import AlertRaised
from pool_master.core.state.storage import StorageOperationRecord
from shared.backup.managed_state import HeldReplica
from shared.protocol.messages import CommandSucceeded
from shared.protocol.storage import DeleteDisk, MergeImages
from shared.xenapi.jobs import FailoverJob, SiteReplicationJob
from shared.xenapi.refs import VdiRef
from tests.support.facts import HOST, VM, a_pool, vm_created, vm_started
from tests.support.jobs import queued_jobs
from tests.support.merges import an_image, coalesce
from tests.support.spec import Example, given
from tests.support.storage import VDI, a_disk, host_succeeded, record
from tests.support.vms import vm_record

UUID = "11111111-2222-3333-4444-555555555555"


def held(example: Example) -> str:
    return str(example.pool.uuids["VM", UUID])


def refused(example: Example, method: str, *asked: object) -> str:
    refusal = example.when_called(method, *asked).refusal
    assert refusal is not None
    return refusal.code


def a_copy(**changes: object) -> Example:
    return (
        given(*a_pool(1))
        .when_called("VM.prepare_replica", UUID, vm_record("db", **changes), "home", False)
        .then_apply()
    )


def test_a_replica_has_the_vms_uuid_and_is_not_started() -> None:
    example = a_copy(blocked_operations={"destroy": "mine"}, affinity=HOST)
    copy = record(example, "VM", held(example))
    assert copy["held_replica"]["source"] == "home"
    assert copy["affinity"] == "OpaqueRef:NULL"
    assert copy["blocked_operations"].keys() == {"destroy", "start", "start_on"}
    assert refused(example, "VM.start", held(example), False, False) == "OPERATION_BLOCKED"


def test_a_replica_needs_a_uuid_and_the_name_of_its_pool() -> None:
    example = given(*a_pool(1))
    for uuid, source in (("db", "home"), (UUID.upper().replace("1", "A"), "home"), (UUID, "")):
        asked = ("VM.prepare_replica", uuid, vm_record("db"), source, False)
        assert refused(example, *asked) == "INVALID_VALUE"


def test_a_replica_follows_the_settings_of_the_vm() -> None:
    example = a_copy()
    copy = held(example)
    asked = ("VM.prepare_replica", UUID, vm_record("db2", VCPUs_max="4"), "home", False)
    example = example.when_called(*asked).then_apply()
    changed = record(example, "VM", copy)
    assert (changed["name_label"], changed["VCPUs_max"]) == ("db2", 4)
    assert held(example) == copy
    example.when_called(*asked).then_nothing_new()


def test_a_local_vm_becomes_a_replica_only_on_request() -> None:
    example = given(*a_pool(1), vm_created())
    uuid = example.pool.vms[VM].uuid
    asked = ("VM.prepare_replica", uuid, vm_record("db"), "home")
    assert refused(example, *asked, False) == "OPERATION_NOT_ALLOWED"
    example = example.and_given(vm_started())
    assert refused(example, *asked, True) == "VM_BAD_POWER_STATE"


def test_a_halted_vm_is_taken_over() -> None:
    example = given(*a_pool(1), vm_created())
    uuid = example.pool.vms[VM].uuid
    example = example.when_called(
        "VM.prepare_replica", uuid, vm_record("db"), "home", True
    ).then_apply()
    assert record(example, "VM", VM)["held_replica"]["source"] == "home"


def test_a_request_for_a_replica_survives_its_next_update() -> None:
    example = a_copy()
    copy = held(example)
    assert queued_jobs(example, FailoverJob) == []
    asked = ("VM.request_failover", copy, "planned-failover")
    example = example.when_called(*asked).then_apply()
    theirs = vm_record("db", failover_request={"action": "test-failover"})
    example = example.when_called("VM.prepare_replica", UUID, theirs, "home", False).then_apply()
    assert [work.action for work in queued_jobs(example, FailoverJob)] == ["planned-failover"]


def test_a_released_replica_is_a_vm_like_any_other() -> None:
    example = a_copy(blocked_operations={"destroy": "mine"})
    copy = held(example)
    example = example.when_called("VM.promote_replica", copy).then_apply()
    assert record(example, "VM", copy)["blocked_operations"] == {"destroy": "mine"}
    assert record(example, "VM", copy)["held_replica"] == {}
    assert "start" in record(example, "VM", copy)["allowed_operations"]
    example.when_called("VM.promote_replica", copy).then_nothing_new()


def test_a_replica_reverted_to_a_local_snapshot_is_released_too() -> None:
    example = a_copy()
    copy = held(example)
    example.and_given(set_state(copy, "held_replica", None))
    example.when_called("VM.promote_replica", copy).then_apply()
    assert "start" in record(example, "VM", copy)["allowed_operations"]


def merging(example: Example) -> Any:
    """What the host is to do next."""
    (operation,) = example.pool.in_flight(StorageOperationRecord)
    ((_, command),) = plan_commands(example.pool, [operation])
    return command.action


@pytest.mark.parametrize("is_copy", [True, False])
def test_images_of_old_replicas_are_merged_though_newer_ones_are_built_on_them(
    *, is_copy: bool
) -> None:
    """Else each replica would make the next start slower."""
    mark = set_state(VM, "held_replica", HeldReplica(source="home"))
    example = a_disk(*([mark] if is_copy else []), hosts=1).and_given(
        an_image("first"),
        an_image("second", "first"),
        an_image("third", "second"),
        an_image("old replica", "second", managed=True),
        an_image("new replica", "third", managed=True),
        sev.VdiRebased(vdi=VDI, parent=VdiRef("third")),
    )
    example = example.when_called("VDI.destroy", "old replica").then_apply()
    example = host_succeeded(example, example._commands).then_apply()
    coalesce(example)
    action = merging(example)
    assert isinstance(action, MergeImages)
    assert bool(action.delay_s) != is_copy, "only a VM that can start is likely to be used soon"
    names = [example.pool.vdis[VdiRef(x)].location for x in ("third", "second", "first")]
    assert [action.above, action.top, action.base] == names
    (begun,) = example.pool.in_flight(StorageOperationRecord).values()
    body = CommandSucceeded(command_id=begun.command_id, task=begun.task, vm_uuid="", incarnation=0)
    example = example.when_host_reports(body).then_apply()
    assert isinstance(merging(example), DeleteDisk)
    for disk in (VDI, VdiRef("new replica")):
        layers = layers_of(example.pool, example.pool.vdis[disk])
        assert [layer.ref for layer in layers] == [disk, "third", "first"]


def an_ordered_vm() -> Example:
    made = vm_created()
    asked = ("VM.replicate_to_pool", VM, "attic", 900, [24, 7])
    return given(*a_pool(1), made).when_called(*asked).then_apply()


def test_a_replica_is_overdue_after_three_intervals_with_one_alert() -> None:
    example = an_ordered_vm()
    assert record(example, "VM", VM)["site_replication"]["state"] == "first"
    made = example.next_context("copy").now
    example = example.when_called("VM.report_site_replica", VM, "", "", made, 4096, -1).then_apply()
    for after_s, told in ((2_760, 0), (1, 1), (900, 0)):
        example, context = example.after(after_s), example.next_context("overdue")
        events = decide_overdue_replicas(example.pool, context)
        assert sum(isinstance(x, AlertRaised) for x in events) == told
        example = example.and_given(*events)
    assert record(example, "VM", VM)["site_replication"]["state"] == "overdue"


def test_a_halted_vm_is_replicated_once() -> None:
    example = an_ordered_vm()
    (work,) = queued_jobs(example, SiteReplicationJob)
    told = ("", "", example.next_context("copy").now, 4096, work.halted_incarnation)
    example = example.when_called("VM.report_site_replica", VM, *told).then_apply()
    assert queued_jobs(example, SiteReplicationJob) == []
    example = example.and_given(vm_started())
    assert len(queued_jobs(example, SiteReplicationJob)) == 1
