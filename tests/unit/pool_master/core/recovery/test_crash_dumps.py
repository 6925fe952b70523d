"""A crashed guest's memory is dumped if its VM says so. The guest is ended in any case."""

from typing import Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.halt_causes import HaltCause
from pool_master.core.reconciler.commands import plan_all_commands
from pool_master.core.recovery.crashes import max_dump_size
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.state.task import Operation
from shared.protocol.messages import DestroyDomain, DomainState, DumpDomain
from shared.xenapi.enums import OnCrashBehaviour, PowerState, VmOperation
from shared.xenapi.refs import VdiRef
from tests.support.facts import (
    HOST,
    HOST_2,
    VM,
    a_pool,
    domain_observation,
    inventory,
    running,
)
from tests.support.spec import Example, given
from tests.support.storage import SR, SR_UUID, an_sr, pbd_ref, record
from tests.unit.pool_master.core.recovery.crashes import (
    DESTROY,
    POOL,
    STANDING,
    a_guest,
    answered,
    crashed,
    ending,
)

RESTART: Final = OnCrashBehaviour.COREDUMP_AND_RESTART
GONE: Final = domain_observation(DomainState.CRASHED, domid=-1)


def the_dump(example: Example) -> VdiRef:
    (vdi,) = example.pool.vdis
    return vdi


def test_a_crashed_guest_is_dumped_then_ended_then_started_again() -> None:
    example = crashed(a_guest(RESTART)).then_apply()
    ((host, command),) = plan_all_commands(example.pool)
    vdi = record(example, "VDI", the_dump(example))
    room = max_dump_size(example.vm())
    assert (vdi["type"], vdi["SR"], vdi["virtual_size"]) == ("crashdump", SR, room)
    told = command.action
    assert isinstance(told, DumpDomain)
    assert (host, told.image, told.required_bytes) == (HOST, vdi["location"], room)
    assert told.storage.sr_uuid == SR_UUID
    assert record(example, "VM", VM)["crash_dumps"] == []

    example = answered(example).then_apply()
    (dump,) = record(example, "VM", VM)["crash_dumps"]
    of_dump = record(example, "crashdump", dump)
    assert (of_dump["VM"], of_dump["VDI"]) == (VM, the_dump(example))
    vdi = record(example, "VDI", the_dump(example))
    assert (vdi["crash_dumps"], vdi["virtual_size"]) == ([dump], 9)
    ((_, command),) = plan_all_commands(example.pool)
    assert command.action == DestroyDomain()

    example = answered(example).then_apply()
    ((_, again),) = example.pool.in_flight(Operation).items()
    assert (again.kind, again.host, again.incarnation) == (VmOperation.START_ON, HOST, 2)
    assert example.vm().power_state is PowerState.HALTED
    assert record(example, "VM", VM)["crash_dumps"] == [dump]


def test_a_crashed_guest_that_is_set_to_be_destroyed_is_not_restarted() -> None:
    example = answered(crashed(a_guest(DESTROY)).then_apply()).then_apply()
    task = ending(example)
    answered(example).then(
        ev.VmHalted(vm=VM, reason="the guest crashed", cause=HaltCause.CRASHED),
        ev.TaskSucceeded(task=task),
    )


def test_a_guest_that_crashed_just_after_its_boot_is_dumped_and_not_restarted() -> None:
    example = given(*a_pool(2), *an_sr(1, 2), *running(actions_after_crash=RESTART))
    ref = next(iter(example.pool.pools))
    example.and_given(ev.FieldSet(object_class="pool", ref=ref, field=POOL, value=SR))
    example = answered(answered(crashed(example).then_apply()).then_apply()).then_apply()
    assert list(example.pool.operations) == []
    assert len(record(example, "VM", VM)["crash_dumps"]) == 1


@pytest.mark.parametrize("action", [DESTROY, RESTART])
def test_a_failed_dump_is_reported_and_removed_and_the_guest_is_ended(
    action: OnCrashBehaviour,
) -> None:
    example = crashed(a_guest(action)).then_apply()
    vdi, task = the_dump(example), ending(example)
    example = answered(example, code="SR_FULL", parameters=("2", "1")).then(
        sev.VdiDestroyed(vdi=vdi),
        sev.CrashdumpFailed(vm=VM, error_info=("SR_FULL", "2", "1")),
        ev.OperationAdvanced(task=task, step=1, host=HOST),
    )
    example = answered(example).then_apply()
    assert example.vm().power_state is PowerState.HALTED
    assert [x.kind for x in example.pool.in_flight(Operation).values()] == (
        [VmOperation.START_ON] if action is RESTART else []
    )


def test_a_missing_dump_sr_is_reported_and_the_guest_is_ended() -> None:
    example = crashed(a_guest(RESTART, 2)).then_apply()
    failed = [x.event for x in example.log if isinstance(x.event, sev.CrashdumpFailed)]
    assert failed == [sev.CrashdumpFailed(vm=VM, error_info=("VM_NO_CRASHDUMP_SR", VM))]
    ((_, command),) = plan_all_commands(example.pool)
    assert command.action == DestroyDomain()
    example = answered(example).then_apply()
    ((_, again),) = example.pool.in_flight(Operation).items()
    assert again.kind is VmOperation.START_ON


def test_a_guest_whose_domain_is_gone_has_no_memory_to_dump() -> None:
    outcome = crashed(a_guest(DESTROY), GONE)
    told, halted = outcome.main_events()
    assert isinstance(told, sev.CrashdumpFailed)
    assert halted == ev.VmHalted(
        vm=VM, reason="the guest crashed", cause=HaltCause.CRASHED, incarnation_left=1
    )


def test_a_host_that_dies_while_it_dumps_leaves_nothing_of_the_dump() -> None:
    example = crashed(a_guest(DESTROY)).then_apply().when_lost().then_apply()
    ((_, removal),) = example.pool.in_flight(StorageOperationRecord).items()
    assert (removal.host, removal.vdi) == (HOST_2, the_dump(example))


def test_a_host_that_dies_after_it_has_dumped_leaves_the_dump() -> None:
    example = answered(crashed(a_guest(DESTROY)).then_apply()).then_apply().when_lost().then_apply()
    assert list(example.pool.in_flight(StorageOperationRecord)) == []
    example = example.when_host_reports(inventory(1), journal="j2").then_apply()
    assert list(example.pool.in_flight(StorageOperationRecord)) == []


def test_a_crash_that_was_missed_is_found_by_the_inventory() -> None:
    example = a_guest(DESTROY).when_host_reports(inventory(1, STANDING)).then_apply()
    ((_, command),) = plan_all_commands(example.pool)
    assert isinstance(command.action, DumpDomain)


@pytest.mark.parametrize("is_well", [True, False])
def test_a_crash_is_detected_from_the_result_of_another_operation(is_well: bool) -> None:
    example = a_guest(DESTROY).when_called("VM.send_sysrq", VM, "c").then_apply()
    crashed(example).then()
    if is_well:
        example = example.when_done(1, STANDING).then_apply()
    else:
        example = example.when_failed(1, "OPERATION_NOT_ALLOWED", observation=STANDING).then_apply()
    ((_, command),) = plan_all_commands(example.pool)
    assert isinstance(command.action, DumpDomain)


def test_the_sr_stays_plugged_while_a_dump_is_written_to_it() -> None:
    example = crashed(a_guest(DESTROY)).then_apply()
    vdi = the_dump(example)
    example.when_called("PBD.unplug", pbd_ref(1)).then_refused("VDI_IN_USE", vdi, "unplug")
    example.when_called("VDI.destroy", vdi).then_refused("VDI_IN_USE", vdi, "destroy")


def finished() -> Example:
    return answered(answered(crashed(a_guest(DESTROY)).then_apply()).then_apply()).then_apply()


def test_a_crashdump_is_destroyed_with_its_vdi() -> None:
    example = finished()
    (dump,) = record(example, "VM", VM)["crash_dumps"]
    example = example.when_called("crashdump.destroy", dump).then_apply()
    ((_, removal),) = example.pool.in_flight(StorageOperationRecord).items()
    assert removal.vdi == the_dump(example)
    example.and_given(sev.VdiDestroyed(vdi=removal.vdi))
    assert record(example, "VM", VM)["crash_dumps"] == []
    example.when_called("crashdump.destroy", dump).then_refused("HANDLE_INVALID", "crashdump", dump)


def test_destroying_a_vm_keeps_the_vdi_of_its_crash_dump() -> None:
    example = finished().when_called("VM.destroy", VM).then_apply()
    assert list(example.pool.crashdumps) == []
    assert record(example, "VDI", the_dump(example))["crash_dumps"] == []
    assert list(example.pool.in_flight(StorageOperationRecord)) == []


def test_a_crashed_domain_of_an_old_incarnation_is_dropped() -> None:
    example = a_guest(DESTROY).and_given(ev.VmHalted(vm=VM, reason="test"))
    example = example.when_host_reports(inventory(1, STANDING)).then_apply()
    assert [x.incarnation for x in example.pool.stale_domains.values()] == [1]
