"""Bonds combine free interfaces with the same names, on all hosts that have them."""

from typing import Any

import pytest

from shared.protocol.messages import ConnectNetwork, DisconnectNetwork, HostNetwork
from shared.xenapi.errors import (
    InvalidValue,
    MacDoesNotExist,
    NetworkAlreadyConnected,
    OperationNotAllowed,
    PifAlreadyBonded,
    PifBondNeedsMoreMembers,
    PifCannotBondCrossHost,
)
from shared.xenapi.refs import NetworkRef, PifRef
from tests.support.facts import HOST, HOST_2, a_pool, inventory, live_host
from tests.support.spec import Example, given
from tests.unit.pool_master.core.networks.interfaces import answer, commands, record

BRIDGE = HostNetwork(bridge="br0", device="eth0")
BONDED = ConnectNetwork(
    bridge="xapi0", device="bond1", members=("eth1", "eth2"), mode="active-backup"
)


def report(example: Example, number: int, **more: Any) -> None:
    """A host with two free interfaces tells of itself."""
    free = {f"eth{n}": f"02:00:00:00:0{number}:0{n}" for n in (1, 2)}
    says = {"networks": (BRIDGE,), "free_interfaces": free, **more}
    example.when_host_reports(inventory(number, **says), number=number).then_apply()


def a_pool_with_free_interfaces(hosts: int = 2) -> tuple[Example, NetworkRef, list[PifRef]]:
    """Also a network that none has yet, and the PIFs of the first host's free interfaces."""
    example = given(*a_pool(hosts))
    for number in range(1, hosts + 1):
        report(example, number)
    example.when_called("network.create", {"name_label": "storage"}).then_apply()
    network = list(example.pool.networks)[-1]
    example.when_called("PIF.scan", HOST).then_apply()
    pifs = [x.ref for x in example.pool.pifs.values() if not x.currently_attached]
    return example, network, pifs


def test_a_bond_connects_all_hosts_that_have_its_interfaces_and_those_that_join() -> None:
    example, storage, members = a_pool_with_free_interfaces()

    example.when_called("Bond.create", storage, members, "", "balance-slb", {}).then_apply()
    assert {host: told.action for host, told in commands(example).items()} == {
        HOST: BONDED,
        HOST_2: BONDED,
    }
    answer(example)
    answer(example, HOST_2)

    first, second = record(example, "network", storage)["PIFs"]
    assert record(example, "PIF", second)["currently_attached"] is True
    (ref,) = record(example, "PIF", first)["bond_master_of"]
    bond = record(example, "Bond", ref)
    assert (bond["master"], bond["slaves"], bond["primary_slave"]) == (first, members, members[0])
    # A switch that knows nothing of it would not take guests' frames from several ports.
    assert bond["mode"] == "active-backup"
    assert record(example, "PIF", members[0])["bond_slave_of"] == ref

    example.and_given(*live_host(3))
    report(example, 3, free_interfaces={"eth1": "02:00:00:00:03:01"})
    assert commands(example) == {}
    report(example, 3)
    (told,) = commands(example).values()
    assert told.action == BONDED


def test_a_destroyed_bond_leaves_its_interfaces_free() -> None:
    example, storage, members = a_pool_with_free_interfaces(1)
    example.when_called("Bond.create", storage, members, "", "lacp", {}).then_apply()
    answer(example)
    (bond,) = example.pool.bonds
    example.when_called("PIF.forget", members[0]).then_refused(PifAlreadyBonded.code, members[0])

    example.skip_commands(20).when_called("Bond.destroy", bond).then_apply()
    (told,) = commands(example).values()
    assert isinstance(told.action, DisconnectNetwork)
    assert (told.action.connection.members, told.action.connection.mode) == (BONDED.members, "lacp")
    answer(example)

    assert (list(example.pool.bonds), example.pool.networks[storage].uplink) == ([], None)
    assert record(example, "PIF", members[0])["bond_slave_of"] == "OpaqueRef:NULL"
    example.when_called("PIF.forget", members[0]).then_apply()


def test_an_invalid_bond_is_refused() -> None:
    example, storage, (first, second) = a_pool_with_free_interfaces()
    uplink = next(x.ref for x in example.pool.pifs.values() if x.currently_attached)
    example.when_called("PIF.introduce", HOST_2, "02:00:00:00:02:01").then_apply()
    other = list(example.pool.pifs)[-1]
    call: Any = "Bond.create"

    example.when_called(call, storage, [first, first]).then_refused(PifBondNeedsMoreMembers.code)
    example.when_called(call, storage, [first, other]).then_refused(PifCannotBondCrossHost.code)
    refusal = example.when_called(call, storage, [first, uplink]).refusal
    assert refusal is not None
    assert refusal.code == OperationNotAllowed.code
    mac = "02:00:00:00:00:01"
    example.when_called(call, storage, [first, second], mac).then_refused(
        InvalidValue.code, "MAC", mac
    )
    taken = example.pool.pifs[uplink].network
    example.when_called(call, taken, [first, second]).then_refused(
        NetworkAlreadyConnected.code, HOST, uplink
    )


@pytest.mark.parametrize(
    ("mac", "device", "is_there"),
    [
        ("02:00:00:00:01:01", "", True),
        ("", "eth1", True),
        ("02:00:00:00:01:01", "eth2", False),
        ("x", "", False),
        ("", "", False),
    ],
)
def test_a_free_interface_is_introduced_by_its_address(
    mac: str, device: str, is_there: bool
) -> None:
    example = given(*a_pool(1))
    report(example, 1)
    outcome = example.when_called("PIF.introduce", HOST, mac, device)
    if is_there:
        outcome.then_apply()
        shown = record(example, "PIF", list(example.pool.pifs)[-1])
        assert (shown["device"], shown["currently_attached"]) == ("eth1", False)
        assert shown["MAC"] == "02:00:00:00:01:01"
    else:
        outcome.then_refused(MacDoesNotExist.code, mac)
