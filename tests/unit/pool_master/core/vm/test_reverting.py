"""VM.revert first shuts down a VM that is not halted, and blocks other operations."""

from typing import Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.reconciler.commands import plan_commands
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.vm.reverting import decide_reverts
from shared.protocol.codec import datetime_from_us
from shared.protocol.messages import DestroyDomain
from shared.protocol.storage import CreateDisks
from shared.xenapi.enums import VmOperation
from shared.xenapi.errors import OtherOperationInProgress
from shared.xenapi.refs import TaskRef, VdiRef, VmRef, derive, derive_ref
from tests.fuzz.pools import NEW_DRIVE
from tests.support.facts import HOST, MASTER, VM, a_pool, running, task, vm_started
from tests.support.spec import Example, given
from tests.support.storage import (
    OTHER_VDI,
    VBD,
    a_disk,
    disk_observation,
    host_succeeded,
    record,
    vdi_created,
)

KEPT: Final = VmRef(derive_ref("c1", "VM"))
SHUTDOWN: Final = TaskRef(derive_ref("c11/shutdown", "task"))


def reverting(state: str = "running") -> Example:
    """A VM with one disk was snapshotted and started, and is now to be what it was."""
    example = a_disk(hosts=1).when_called("VM.snapshot", VM, "before", []).then_apply()
    made = (disk_observation(f"{derive('c1', name)}.qcow2") for name in ("base/0", "VDI/0"))
    host_succeeded(example, 1, *made).then_apply()
    example.and_given(vm_started())
    if state == "paused":
        example.and_given(ev.VmPaused(vm=VM))
    return example.skip_commands(10).when_called("VM.revert", KEPT).then_apply()


def look(example: Example) -> list[ev.Event]:
    """The leader looks once, and what it decides becomes true."""
    now = datetime_from_us(example.now_us)
    context = Context(command_id="look", now=now, actor=MASTER, label="revert")
    events = decide_reverts(example.pool, context)
    example.record(events, MASTER)
    return events


def shut_down(example: Example) -> None:
    """Its host has done the shutdown."""
    halted = ev.VmHalted(vm=VM, reason="hard_shutdown")
    example.record([halted, ev.TaskSucceeded(task=SHUTDOWN)], MASTER)


@pytest.mark.parametrize("state", ["running", "paused"])
def test_a_vm_that_runs_is_shut_down_and_then_reverted(state: str) -> None:
    example = reverting(state)
    told = plan_commands(example.pool, example.pool.operations)
    assert [type(command.action) for _, command in told] == [DestroyDomain]
    assert look(example) == []

    shut_down(example)
    look(example)

    ((host, command),) = plan_commands(example.pool, example.pool.operations)
    assert (host, type(command.action)) == (HOST, CreateDisks)
    host_succeeded(example, 11, disk_observation(f"{derive('c11', 'VDI/0')}.qcow2")).then_apply()
    vm = record(example, "VM", VM)
    assert vm["power_state"] == "Halted"
    assert record(example, "VBD", vm["VBDs"][0])["VDI"] == VdiRef(derive_ref("c11", "VDI/0"))
    assert vm["VBDs"] != [VBD]


def test_a_running_vm_without_disks_is_reverted_when_it_is_halted() -> None:
    example = given(*a_pool(1), *running()).when_called("VM.snapshot", VM, "then", []).then_apply()
    example.when_called("VM.set_user_version", VM, "9").then_apply()
    example.skip_commands(10).when_called("VM.revert", KEPT).then_apply()
    shut_down(example)
    look(example)
    assert record(example, "VM", VM)["user_version"] == 1
    assert example.pool.operations == {}


def test_a_vm_gets_no_disk_that_its_running_revert_would_detach() -> None:
    example = reverting().and_given(vdi_created(OTHER_VDI))
    drive = {**NEW_DRIVE, "userdevice": "1", "VM": VM, "VDI": OTHER_VDI}
    assert isinstance(example.when_called("VBD.create", drive).refusal, OtherOperationInProgress)


def test_a_vm_that_could_not_be_shut_down_is_not_reverted() -> None:
    example = reverting()
    example.record([ev.TaskFailed(task=SHUTDOWN, error_info=("INTERNAL_ERROR",))], MASTER)
    (failed,) = look(example)
    assert isinstance(failed, ev.TaskFailed)
    assert failed.error_info == ("VM_BAD_POWER_STATE", VM, "halted", "running")
    assert record(example, "VM", VM)["VBDs"] == [VBD]


def test_a_revert_that_is_cancelled_ends_with_the_shutdown() -> None:
    example = reverting().and_given(ev.CancelRequested(task=task(11)))
    shut_down(example)
    (failed,) = look(example)
    assert isinstance(failed, ev.TaskFailed)
    assert failed.error_info == ("TASK_CANCELLED", task(11))
    assert example.pool.in_flight(StorageOperationRecord) == {}


def test_a_vm_that_may_not_be_shut_down_is_not_reverted() -> None:
    example = given(*a_pool(1), *running()).when_called("VM.snapshot", VM, "then", []).then_apply()
    example.when_called(
        "VM.add_to_blocked_operations", VM, VmOperation.HARD_SHUTDOWN.value, "no"
    ).then_apply()
    example.when_called("VM.revert", KEPT).then_refused("OPERATION_BLOCKED", VM, "no")
