"""VIF.plug and VIF.unplug: a device of a running VM is changed by its host, in the VM's lane."""

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log.network_events import PifUnplugged
from pool_master.core.reconciler.commands import plan_all_commands, plan_commands
from pool_master.core.state.savepoint import decode_pool, encode_pool
from shared.protocol.messages import (
    AttachNic,
    CommandSucceeded,
    DetachNic,
    NicConfig,
)
from shared.xenapi.enums import TaskStatus, VmOperation
from shared.xenapi.errors import OperationNotAllowed, OtherOperationInProgress
from tests.support.facts import (
    HOST,
    VM,
    VM_UUID,
    domain_observation,
    inventory,
    operation_accepted,
    task,
)
from tests.unit.pool_master.core.devices.vifs import (
    MAC,
    a_vm_with_a_vif,
    answered,
    plugged,
    plugging,
    record,
)

VIF_TASK = task(101)


def test_plug_is_sent_to_the_host_and_marks_only_the_vif() -> None:
    example, vif = plugging()

    ((host, command),) = plan_commands(example.pool, [VIF_TASK])
    assert (host, command.vm_uuid, command.incarnation) == (HOST, VM_UUID, 1)
    assert command.action == AttachNic(nic=NicConfig(device="0", mac=MAC, bridge="br0"))
    assert record(example, vif)["current_operations"] == {VIF_TASK: "plug"}
    assert record(example, vif)["allowed_operations"] == []
    assert example.vm().current_operations == {}
    assert example.pool.tasks[VIF_TASK].status is TaskStatus.PENDING


def test_the_same_command_is_sent_after_a_leader_change_or_reconnect() -> None:
    example, _ = plugging()

    again = decode_pool(encode_pool(example.pool))

    assert plan_all_commands(again) == plan_commands(example.pool, [VIF_TASK])


def test_a_plugged_vif_is_attached_and_may_be_unplugged() -> None:
    example, vif = plugged()

    shown = record(example, vif)
    assert (shown["currently_attached"], shown["current_operations"]) == (True, {})
    assert shown["allowed_operations"] == ["unplug"]
    assert example.pool.tasks[VIF_TASK].status is TaskStatus.SUCCESS
    assert plan_all_commands(example.pool) == []


def test_an_unplugged_vif_is_not_attached() -> None:
    example, vif = plugged()

    example.skip_commands(200).when_called("VIF.unplug", vif).then_apply()
    ((_, command),) = plan_commands(example.pool, [task(201)])
    assert isinstance(command.action, DetachNic)
    assert command.action.mac == MAC
    answered(example, domain_observation())

    assert record(example, vif)["currently_attached"] is False
    example.when_called("VIF.destroy", vif).then_apply()


def test_a_vif_that_the_guest_does_not_release_stays_attached() -> None:
    example, vif = plugged()
    example.skip_commands(200).when_called("VIF.unplug", vif).then_apply()

    answered(example, domain_observation(nics=(MAC,)), code="DEVICE_DETACH_TIMEOUT")

    assert example.pool.tasks[task(201)].error_info == ("DEVICE_DETACH_TIMEOUT", "VIF", vif)
    assert record(example, vif)["currently_attached"] is True


def test_a_failed_operation_records_the_observed_state() -> None:
    example, vif = plugged()
    example.skip_commands(200).when_called("VIF.unplug", vif).then_apply()

    answered(example, domain_observation(), code="INTERNAL_ERROR")

    assert example.pool.tasks[task(201)].status is TaskStatus.FAILURE
    assert record(example, vif)["currently_attached"] is False


def test_a_result_for_an_older_incarnation_is_ignored() -> None:
    example, vif = plugging()
    example.skip_commands(300).when_called("VM.hard_reboot", VM).then_apply()
    example.when_done(301, domain_observation(incarnation=2)).then_apply()

    answered(example, domain_observation(nics=(MAC,)))

    assert record(example, vif)["currently_attached"] is False
    assert example.pool.tasks[VIF_TASK].is_finished


def test_a_result_is_applied_once() -> None:
    example, _ = plugged()
    about = CommandSucceeded(
        command_id=f"{VIF_TASK}/device", task=VIF_TASK, vm_uuid=VM_UUID, incarnation=1
    )

    example.when_host_reports(about).then_nothing_new()


def test_a_lost_host_plugs_nothing() -> None:
    example, vif = plugging()

    example.when_lost(HOST).then_apply()

    assert example.pool.tasks[VIF_TASK].error_info == ("HOST_OFFLINE", HOST)
    example.when_called("VIF.plug", vif).then_refused("HOST_OFFLINE", HOST)


def test_one_operation_at_a_time() -> None:
    example, vif = plugging()

    for method in ("VIF.plug", "VIF.unplug", "VIF.destroy"):
        example.when_called(method, vif).then_refused(
            "OTHER_OPERATION_IN_PROGRESS", "VIF", vif, "plug", VIF_TASK
        )


def test_a_redundant_plug_or_unplug_is_refused() -> None:
    example, vif = a_vm_with_a_vif()
    example.when_called("VIF.unplug", vif).then_refused("DEVICE_ALREADY_DETACHED", vif)

    example, vif = plugged()
    example.when_called("VIF.plug", vif).then_refused("DEVICE_ALREADY_ATTACHED", vif)


@pytest.mark.parametrize("event", [ev.VmPaused(vm=VM), ev.VmHalted(vm=VM, reason="test")])
def test_plug_requires_a_running_guest(event: ev.Event) -> None:
    example, vif = a_vm_with_a_vif()
    example.and_given(event)

    assert record(example, vif)["allowed_operations"] == []
    actual = example.vm().power_state.lower()
    example.when_called("VIF.plug", vif).then_refused("VM_BAD_POWER_STATE", VM, "running", actual)


@pytest.mark.parametrize("operation", [VmOperation.POOL_MIGRATE, VmOperation.CLEAN_SHUTDOWN])
def test_plug_is_refused_while_the_guest_stops_or_migrates(operation: VmOperation) -> None:
    example, vif = a_vm_with_a_vif()
    example.and_given(operation_accepted(operation))

    example.when_called("VIF.plug", vif).then_refused(
        "OPERATION_NOT_ALLOWED", f"Current operation on VM:{VM} is {operation}"
    )


def test_a_network_that_the_guests_host_lacks_cannot_be_plugged() -> None:
    example, vif = a_vm_with_a_vif()
    example.when_host_reports(inventory(1, domain_observation())).then_apply()
    (network,) = example.pool.networks

    example.when_called("VIF.plug", vif).then_refused("VM_REQUIRES_NETWORK", VM, network)


@pytest.mark.parametrize("message", ["VM.hard_reboot", "VM.clean_reboot"])
def test_a_guest_is_not_stopped_for_a_reboot_whose_network_its_host_lacks(message: str) -> None:
    example, _ = a_vm_with_a_vif()
    example.when_host_reports(inventory(1, domain_observation())).then_apply()
    (network,) = example.pool.networks

    example.when_called(message, VM).then_refused("VM_REQUIRES_NETWORK", VM, network)


def test_a_vif_is_not_attached_any_more_when_its_vm_is_halted() -> None:
    example, vif = plugged()

    example.skip_commands(300).when_called("VM.hard_shutdown", VM).then_apply()
    example.when_done(301).then_apply()

    assert record(example, vif)["currently_attached"] is False


def test_the_record_of_a_vif_follows_the_networks_of_its_host() -> None:
    example, vif = a_vm_with_a_vif()
    (pif,) = example.pool.pifs
    assert record(example, vif)["allowed_operations"] == ["plug"]

    example.and_given(PifUnplugged(pif=pif))

    assert record(example, vif)["allowed_operations"] == []


def test_only_an_unplugged_vif_of_an_idle_vm_gets_another_mac() -> None:
    other, new = "02:00:00:00:00:b1", "02:00:00:00:00:b2"
    example, vif = plugged()
    assert isinstance(example.when_called("VIF.set_MAC", vif, new).refusal, OperationNotAllowed)
    example, vif = plugging()
    assert isinstance(
        example.when_called("VIF.set_MAC", vif, new).refusal, OtherOperationInProgress
    )

    example, vif = a_vm_with_a_vif()
    second = {"VM": VM, "device": "1", "network": record(example, vif)["network"], "MAC": other}
    example.when_called("VIF.create", second).then_apply()
    example.when_called("VIF.set_MAC", vif, "02:00").then_refused("MAC_INVALID", "02:00")
    taken = other.upper()
    example.when_called("VIF.set_MAC", vif, taken).then_refused("MAC_STILL_EXISTS", taken)
    example.when_called("VIF.set_MAC", vif, new).then_apply()
    assert (record(example, vif)["MAC"], record(example, vif)["MAC_autogenerated"]) == (new, False)
    example.when_called("VIF.set_MAC", vif, "").then_apply()
    assert record(example, vif)["MAC"] != new
    assert record(example, vif)["MAC_autogenerated"]
    example.and_given(operation_accepted(VmOperation.HARD_REBOOT))
    assert isinstance(
        example.when_called("VIF.set_MAC", vif, new).refusal, OtherOperationInProgress
    )
