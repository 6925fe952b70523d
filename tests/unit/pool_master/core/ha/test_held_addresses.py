"""An automatic start creates no new pair of guests with one MAC address, and is never refused."""

from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log.network_events import NetworkCreated
from pool_master.core.rules.networks.vifs import new_vif, vifs_of
from pool_master.core.state.evacuation import EvacuatedGuest
from pool_master.core.state.network import NetworkConfig, VifConfig
from pool_master.core.state.with_changes import with_changes
from shared.xenapi.refs import NetworkRef, VmRef
from tests.support.facts import HOST, HOST_2, OTHER_VM, VM, a_pool, inventory, running, vm_created
from tests.support.spec import Example, given
from tests.unit.pool_master.core.ha.restarts import POOL_ON, begun, look

MAC, OTHER_MAC = "02:00:00:00:00:01", "02:00:00:00:00:02"
LAN, DMZ = NetworkRef("OpaqueRef:lan"), NetworkRef("OpaqueRef:dmz")
ON: Final[dict[str, Any]] = {"other_config": {"auto_poweron": "true"}}


def a_nic(vm: VmRef, **changes: Any) -> ev.Event:
    return new_vif(vm, with_changes(VifConfig(VM=vm, device="0", network=LAN, MAC=MAC), **changes))


def two_hosts(*facts: ev.Event) -> Example:
    config = NetworkConfig(other_config={"assume_network_is_shared": "true"})
    networks = (NetworkCreated(network=ref, uuid=ref, config=config) for ref in (LAN, DMZ))
    return given(*a_pool(2), POOL_ON, *networks, *facts)


def awaiting_power_on(**nic: Any) -> Example:
    """Return a pool in which the host of `VM` has lost power, and `OTHER_VM` runs with `MAC`."""
    vms = (*running(**ON), a_nic(VM, **nic), *running(OTHER_VM, HOST_2), a_nic(OTHER_VM))
    return two_hosts(*vms).after(1_000).when_host_reports(inventory(1)).then_apply()


def refusal(example: Example, method: str, *values: Any) -> str:
    error = example.when_called(method, *values).refusal
    return "" if error is None else " ".join(error.parameters)


@pytest.mark.parametrize(
    ("nic", "method", "values"),
    [
        ({"MAC": OTHER_MAC}, "VIF.set_MAC", [MAC]),
        ({"MAC": OTHER_MAC}, "VIF.reconfigure", [LAN, MAC]),
        ({"network": DMZ}, "VIF.move", [LAN]),
        ({"disconnected": True}, "VIF.set_disconnected", [False]),
    ],
)
def test_a_vm_that_awaits_its_power_on_takes_no_address_of_a_running_one(
    nic: dict[str, Any], method: str, values: list[Any]
) -> None:
    example = awaiting_power_on(**nic)
    assert MAC in refusal(example, method, vifs_of(example.pool, VM)[0].ref, *values)


def test_a_guest_that_already_shared_its_address_is_powered_on() -> None:
    assert list(begun(look(awaiting_power_on()))) == [VM]


def test_a_vm_that_maintenance_has_shut_down_keeps_its_address() -> None:
    other = running(OTHER_VM)[0]
    example = two_hosts(vm_created(), a_nic(VM), other, a_nic(OTHER_VM))
    example.pool.put(with_changes(example.pool.hosts[HOST], evacuated={VM: EvacuatedGuest()}))
    assert MAC in refusal(example, "VM.start_on", OTHER_VM, HOST_2, False, False)
    assert not refusal(example, "VM.start_on", VM, HOST_2, False, False)
