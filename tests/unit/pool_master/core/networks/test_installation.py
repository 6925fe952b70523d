"""One call creates or deletes a network with its VLAN or bond, also on hosts that return later."""

from typing import Any

import pytest

from pool_master.core.networks.installation import decide_deleted_networks
from shared.protocol.messages import DisconnectNetwork, HostNetwork
from shared.xenapi.refs import NetworkRef
from tests.support.facts import HOST, HOST_2, VM, a_pool, inventory, vm_created
from tests.support.spec import Example, given
from tests.unit.pool_master.core.networks.interfaces import answer, commands

TRUNK = HostNetwork(bridge="br0", device="eth0")
FREE = {"eth1": "52:54:00:00:00:01", "eth2": "52:54:00:00:00:02"}
OFFICE = {"name_label": "office"}


def report(example: Example, number: int) -> None:
    body = inventory(number, networks=(TRUNK,), free_interfaces=FREE, is_first=False)
    example.when_host_reports(body, number=number).then_apply()


def two_hosts() -> Example:
    example = given(*a_pool(), vm_created())
    report(example, 1)
    report(example, 2)
    return example


def create(example: Example, kind: str) -> NetworkRef:
    more: Any = (next(iter(example.pool.pifs)), 5) if kind == "VLAN" else ([*FREE], "lacp")
    example.when_called(f"network.create_with_{kind}", OFFICE, *more).then_apply()
    answer(example, HOST)
    answer(example, HOST_2)
    return next(x.ref for x in example.pool.networks.values() if x.config.name_label == "office")


def finish(example: Example) -> None:
    example.and_given(*decide_deleted_networks(example.pool, example.next_context("deletion")))


@pytest.mark.parametrize("kind", ["VLAN", "bond"])
def test_a_host_that_was_down_removes_a_deleted_network_when_it_returns(kind: str) -> None:
    example = two_hosts()
    before = [*example.pool.networks], {*example.pool.pifs}
    office = create(example, kind)
    example.when_lost(HOST_2).then_apply()

    example.when_called("network.uninstall", office).then_apply()
    answer(example, HOST)
    finish(example)

    assert example.pool.networks[office].is_being_deleted
    nic = {"VM": VM, "network": office, "device": "0", "MAC": "02:00:00:00:00:07"}
    assert example.when_called("VIF.create", nic).refusal is not None

    report(example, 2)
    assert isinstance(commands(example)[HOST_2].action, DisconnectNetwork)
    answer(example, HOST_2)
    finish(example)
    assert ([*example.pool.networks], {*example.pool.pifs}) == before


def test_another_call_retries_on_the_host_that_has_failed() -> None:
    example = two_hosts()
    office = create(example, "VLAN")
    example.when_called("network.uninstall", office).then_apply()
    answer(example, HOST)
    answer(example, HOST_2, code="PIF_CONFIGURATION_ERROR")

    example.when_called("network.uninstall", office).then_apply()

    assert [*commands(example)] == [HOST_2]


def test_only_confirmed_vifs_are_deleted_with_a_network() -> None:
    example = two_hosts()
    office = create(example, "VLAN")
    nic = {"VM": VM, "network": office, "device": "0", "MAC": "02:00:00:00:00:07"}
    (vif,) = example.when_called("VIF.create", nic).then_apply().pool.vifs

    example.when_called("network.uninstall", office).then_refused("NETWORK_CONTAINS_VIF", vif)

    assert not example.when_called("network.uninstall", office, [vif]).then_apply().pool.vifs


def test_a_network_that_the_machines_configure_is_not_deleted() -> None:
    example = two_hosts()
    (trunk,) = example.pool.networks
    outcome = example.when_called("network.uninstall", trunk)
    outcome.then_refused("NETWORK_CONTAINS_PIF", *example.pool.pifs)


def test_a_tag_or_an_interface_in_use_creates_no_network() -> None:
    example = two_hosts()
    trunk = next(iter(example.pool.pifs))
    create(example, "VLAN")
    example.when_called("network.create_with_VLAN", OFFICE, trunk, 5).then_refused(
        "PIF_VLAN_EXISTS", "eth0"
    )
    example.when_called("network.create_with_bond", OFFICE, ["eth1", "eth0"], "lacp").then_refused(
        "MAC_DOES_NOT_EXIST", "eth1 and eth0"
    )
