"""The pool expects a bridge's uplink until an operator accepts its removal.

See docs/design/host-health.md#a-hung-qemu.
"""

from typing import Final

import pytest
from msgspec.structs import replace

from pool_master.core.hosts.conditions import dependencies_of
from pool_master.core.log.events import TaskSucceeded
from pool_master.core.log.ha_events import HostBootAccepted
from pool_master.core.log.network_events import NetworkUplinkSet
from pool_master.core.networks.uplinks import connection_of
from pool_master.core.state.network import Pif
from shared.hardware.host_conditions import Dependency, Failure
from shared.protocol.machine import MachineIdentity
from shared.protocol.messages import HostNetwork
from tests.support.facts import HOST, a_pool, condition_began, inventory
from tests.support.spec import Example, given

BARE: Final = HostNetwork(bridge="br0")
CONNECTED: Final = replace(BARE, device="eth0", speed_mbps=1000)
DOWN: Final = condition_began(HOST, Dependency.NETWORK, Failure.FAILS, "br0")


def report(example: Example, *bridges: HostNetwork) -> Example:
    return example.when_host_reports(inventory(networks=bridges, is_first=True)).then_apply()


def accept(example: Example, bridge: str = "br0") -> str:
    """Accept the change, and return the error code or ""."""
    outcome = example.when_called("host.accept_change", HOST, bridge)
    if outcome.refusal:
        return outcome.refusal.code
    outcome.then_apply()
    return ""


def expected_uplinks(example: Example) -> list[str]:
    return [x.device for x in dependencies_of(example.pool, HOST).networks]


@pytest.mark.parametrize(
    "connected", [CONNECTED, replace(CONNECTED, vlan=7), replace(CONNECTED, speed_mbps=0)]
)
@pytest.mark.parametrize("is_recreated", [False, True])
def test_an_uplink_is_expected_until_its_removal_is_accepted(
    connected: HostNetwork, *, is_recreated: bool
) -> None:
    example = report(given(*a_pool(1)), connected).and_given(DOWN)
    assert expected_uplinks(report(report(example) if is_recreated else example, BARE)) == ["eth0"]
    example.when_host_reports(inventory(networks=(BARE,))).then()
    alerts = example.pool.alerts.values()
    assert any("`vmpool host accept-change host-1 br0`" in x.body for x in alerts)

    assert accept(example) == ""

    assert expected_uplinks(report(example, BARE)) == [""]
    assert expected_uplinks(report(example, connected)) == ["eth0"]


def test_only_a_removal_can_be_accepted() -> None:
    example = report(given(*a_pool(1)), replace(CONNECTED, has_carrier=False))
    assert [accept(example), accept(example, "br9")] == ["OPERATION_NOT_ALLOWED", "INVALID_VALUE"]
    assert accept(report(example)) == ""
    assert not example.pool.pifs


def a_vlan_without_its_uplink() -> tuple[Example, Pif]:
    example = report(given(*a_pool(1)), CONNECTED)
    example.when_called("network.create", {"name_label": "office"}).then_apply()
    example.when_called("pool.create_VLAN", "eth0", [*example.pool.networks][-1], 5).then_apply()
    report(example, CONNECTED, HostNetwork(bridge="xapi0"))
    return example, next(x for x in example.pool.pifs.values() if x.has_lost_uplink)


def test_a_vlan_of_the_pool_keeps_its_tag_without_its_uplink() -> None:
    example, pif = a_vlan_without_its_uplink()
    assert pif.VLAN == 5
    assert accept(example, "xapi0") == "OPERATION_NOT_ALLOWED"
    # The VLAN of another host is destroyed.
    example.and_given(NetworkUplinkSet(network=pif.network))
    assert accept(example, "xapi0") == "OPERATION_NOT_ALLOWED"


def test_a_vlan_without_its_uplink_can_be_plugged_again() -> None:
    example, pif = a_vlan_without_its_uplink()
    example.and_given(*(TaskSucceeded(task=x.task) for x in example.pool.operations_on(pif.ref)))
    assert not example.pool.operations_on(pif.ref)
    example.when_called("PIF.plug", pif.ref).then_apply()
    assert example.pool.operations_on(pif.ref)
    down = condition_began(HOST, Dependency.NETWORK, Failure.FAILS, "xapi0")
    alerts = example.and_given(down).pool.alerts.values()
    assert any("`vmpool network plug " in x.body for x in alerts)


def test_a_vlan_is_repaired_with_its_tag_even_if_an_older_leader_has_cleared_it() -> None:
    example, pif = a_vlan_without_its_uplink()
    assert connection_of(example.pool, replace(pif, VLAN=-1), "xapi0").vlan == 5


@pytest.mark.parametrize("bridges", [(), (BARE,), (replace(CONNECTED, has_carrier=False),)])
def test_a_dead_link_stays_a_condition_while_its_host_is_down_or_reboots(
    bridges: tuple[HostNetwork, ...],
) -> None:
    example = report(report(given(*a_pool(2)), CONNECTED), *bridges).and_given(DOWN)
    example.when_lost(HOST).then_apply()
    example.and_given(HostBootAccepted(host=HOST, machine=MachineIdentity(boot_id="next")))
    assert [x.subject for x in dependencies_of(example.pool, HOST).conditions] == ["br0"]
