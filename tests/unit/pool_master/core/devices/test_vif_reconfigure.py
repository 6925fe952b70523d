"""VIF.reconfigure changes a NIC's network and address together, or neither."""

from typing import Any

import pytest

from pool_master.core.api.guards.authorization import decide_authorized
from pool_master.core.log import events as ev
from pool_master.core.reconciler.commands import plan_all_commands
from pool_master.core.state.with_changes import with_changes
from shared.protocol.messages import AttachNic, DetachNic, HostNetwork
from shared.xenapi.enums import Role, TaskStatus
from shared.xenapi.errors import PermissionDenied
from shared.xenapi.refs import VifRef
from tests.support.facts import ALICE, VM, domain_observation, inventory, task
from tests.support.spec import Example, bind
from tests.unit.pool_master.core.devices.vifs import BRIDGE, MAC, answered, plugged, record

NEW_MAC = "02:00:00:00:00:0b"


def a_nic_and_another_network() -> tuple[Example, VifRef, str]:
    example, vif = plugged()
    bridges = (BRIDGE, HostNetwork(bridge="br1"))
    report = inventory(1, domain_observation(nics=(MAC,)), networks=bridges, is_first=False)
    example.when_host_reports(report).then_apply()
    return example.skip_commands(200), vif, list(example.pool.networks)[-1]


def state(example: Example, vif: VifRef) -> tuple[Any, ...]:
    shown = record(example, vif)
    return shown["network"], shown["MAC"].lower(), shown["currently_attached"]


def test_a_running_guest_gives_up_its_nic_and_gets_the_new_one_under_one_task() -> None:
    example, vif, other = a_nic_and_another_network()
    example.when_called("VIF.reconfigure", vif, other, NEW_MAC).then_apply()
    ((_, first),) = plan_all_commands(example.pool)
    assert isinstance(first.action, DetachNic)
    assert first.action.mac == MAC

    answered(example, domain_observation())

    ((_, second),) = plan_all_commands(example.pool)
    assert isinstance(second.action, AttachNic)
    assert (second.action.nic.mac, second.action.nic.bridge) == (NEW_MAC, "br1")
    assert second.command_id != first.command_id
    answered(example, domain_observation(nics=(NEW_MAC,)))
    assert state(example, vif) == (other, NEW_MAC, True)
    assert example.pool.tasks[task(201)].status is TaskStatus.SUCCESS


def test_an_invalid_address_is_refused_before_the_network_changes() -> None:
    example, vif, other = a_nic_and_another_network()
    example.when_called("VIF.reconfigure", vif, other, "nonsense").then_refused(
        "MAC_INVALID", "nonsense"
    )


def test_a_guest_that_keeps_its_nic_keeps_its_settings() -> None:
    example, vif, other = a_nic_and_another_network()
    before = state(example, vif)
    example.when_called("VIF.reconfigure", vif, other, NEW_MAC).then_apply()

    answered(example, domain_observation(nics=(MAC,)), "DEVICE_DETACH_TIMEOUT")

    assert state(example, vif) == before
    assert example.pool.tasks[task(201)].status is TaskStatus.FAILURE


def test_the_old_nic_returns_if_the_address_was_taken_meanwhile() -> None:
    example, vif, other = a_nic_and_another_network()
    before = state(example, vif)
    example.when_called("VIF.reconfigure", vif, other, NEW_MAC).then_apply()
    rival = {"VM": VM, "network": other, "device": "1", "MAC": NEW_MAC}
    example.when_called("VIF.create", rival).then_apply()

    answered(example, domain_observation())
    answered(example, domain_observation(nics=(MAC,)))

    assert state(example, vif) == before
    assert example.pool.tasks[task(201)].error_info[0] == "MAC_STILL_EXISTS"


def test_a_vm_admin_cannot_change_the_address_of_a_locked_nic() -> None:
    example, vif, _ = a_nic_and_another_network()
    example.and_given(
        ev.FieldSet(object_class="VIF", ref=vif, field="locking_mode", value="locked")
    )
    example.actor = with_changes(ALICE, role=Role.VM_ADMIN.value)
    values = [vif, state(example, vif)[0], NEW_MAC]
    method, request = bind("VIF.reconfigure", *values)
    context = example.next_context("VIF.reconfigure")

    with pytest.raises(PermissionDenied):
        decide_authorized(example.pool, context, api_method=method, request=request, values=values)
