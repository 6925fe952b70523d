"""A partial import is cleaned up, even if its host is unreachable when the task ends."""

from dataclasses import replace
from datetime import timedelta

from pool_master.core.log import events as ev
from pool_master.core.log.storage_events import StorageOperationAccepted, VdiDestroyed
from pool_master.core.schema.default_records import disk_record
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.vm.interrupted_transfers import (
    DELETE_DELAY_MIN_S,
    decide_transfer_cleanup,
    decide_transfer_started,
)
from pool_master.shell.leader.task_expiry import decide_task_expiry
from shared.protocol.messages import CommandFailed
from shared.xenapi.enums import TaskStatus
from shared.xenapi.refs import TaskRef
from tests.support.controllers import run_until_stable
from tests.support.facts import VM, live_host, master_elected
from tests.support.spec import Example
from tests.support.storage import OTHER_VDI, SR, VDI, a_disk, vdi_created

OWN = TaskRef("OpaqueRef:own")


def next_step(example: Example) -> list[ev.Event]:
    events = decide_transfer_cleanup(
        example.pool, example.next_context("cleanup of interrupted transfers")
    )
    example.record(events)
    return events


def test_a_disk_is_removed_when_its_unreachable_host_returns() -> None:
    task = ev.TaskCreated(task=OWN, uuid="own", name_label="mine")
    example = a_disk(task, vdi_created(OTHER_VDI), hosts=1)
    made = (OTHER_VDI, VDI)
    example.record(decide_transfer_started(example.pool, OWN, made, example.next_context("import")))
    assert next_step(example) == [], "its leader is at work"
    example.when_called("task.set_progress", OWN, 0.5).then_apply()

    example.when_lost().then_apply()
    example.and_given(master_elected(2))
    run_until_stable(example, decide_transfer_cleanup)
    example.when_called("task.destroy", OWN).then_apply()
    assert example.pool.tasks[OWN].status is TaskStatus.FAILURE
    assert decide_task_expiry(example.pool) == next_step(example) == []

    example.and_given(*live_host(1))
    (removal,) = next_step(example)
    assert next_step(example) == [], "it is being removed"
    assert isinstance(removal, StorageOperationAccepted)
    example.and_given(VdiDestroyed(vdi=OTHER_VDI), ev.TaskSucceeded(task=removal.task))
    assert next_step(example) == [], "a VM has the other disk"
    assert ev.TaskDestroyed(task=OWN) in decide_task_expiry(example.pool)


def test_a_partly_restored_vm_is_removed_despite_the_protection_of_its_original() -> None:
    example = a_disk(ev.TaskCreated(task=OWN, uuid="own", name_label="mine"), hosts=1)
    example.when_called("VM.set_blocked_operations", VM, {"destroy": "precious"}).then_apply()
    example.record(
        decide_transfer_started(example.pool, OWN, (VM,), example.next_context("import"))
    )
    next_step(example.and_given(master_elected(2)))
    assert VM not in example.pool.vms


def interrupted(example: Example, *refs: str) -> Example:
    example.and_given(ev.TaskCreated(task=OWN, uuid="own", name_label="mine"))
    example.record(decide_transfer_started(example.pool, OWN, refs, example.next_context("import")))
    return example.and_given(master_elected(2))


def test_a_vm_that_has_run_is_kept_and_so_are_its_disks_after_its_deletion() -> None:
    example = a_disk(hosts=1)
    example.when_called("VM.start", VM, False, False).then_apply()
    (start,) = example.pool.operations
    example.and_given(ev.TaskFailed(task=start, error_info=("HOST_OFFLINE",)))
    run_until_stable(interrupted(example, VM, VDI), decide_transfer_cleanup)
    assert example.pool.tasks[OWN].is_finished
    example.when_called("VM.destroy", VM).then_apply()
    assert next_step(example) == []


def test_a_failed_deletion_is_repeated_after_a_delay() -> None:
    example = interrupted(a_disk(vdi_created(OTHER_VDI), hosts=1), OTHER_VDI)
    (removal,) = next_step(example)
    assert isinstance(removal, StorageOperationAccepted)
    example.and_given(ev.TaskFailed(task=removal.task, error_info=("SR_BACKEND_FAILURE",)))
    context = example.next_context("cleanup")
    for delay_s, expected in ((0, ev.TaskFailed), (DELETE_DELAY_MIN_S, StorageOperationAccepted)):
        now = example.pool.tasks[removal.task].finished + timedelta(seconds=delay_s)
        (event,) = decide_transfer_cleanup(example.pool, replace(context, now=now))
        assert isinstance(event, expected)


def test_a_disk_whose_host_dies_while_it_creates_it_is_recorded_for_deletion() -> None:
    example = a_disk(ev.TaskCreated(task=OWN, uuid="own", name_label="mine"), hosts=1)
    example.when_called("VDI.create", disk_record("new", SR, 1 << 20)).then_apply()
    (creation,) = example.pool.in_flight(StorageOperationRecord).values()
    (disk,) = creation.new_disks
    context = example.next_context("import")
    example.record(decide_transfer_started(example.pool, OWN, (disk.vdi,), context))
    example.when_lost().then_apply()
    (image,) = (x for x in example.pool.vdis.values() if x.location.startswith(disk.uuid))
    assert (image.managed, image.is_incomplete) == (False, True)


def test_a_task_that_was_named_at_a_host_after_its_leader_had_failed_ends() -> None:
    """Only that leader would have heard of it there."""
    own = ev.TaskCreated(task=OWN, uuid="own", name_label="mine")
    said = CommandFailed(
        command_id="visit", task=OWN, vm_uuid="", incarnation=0, code="SR_BACKEND_FAILURE"
    )
    example = a_disk(own, hosts=1)
    example.when_host_reports(said).then(ev.TaskFailed(task=OWN, error_info=(said.code,)))

    begun = a_disk(own, hosts=1)
    begun.record(decide_transfer_started(begun.pool, OWN, (VDI,), begun.next_context("import")))
    begun.when_host_reports(said).then()
