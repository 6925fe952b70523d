"""VLANs: one call connects a network on all hosts, and on those that join or come back."""

import pytest

from pool_master.core.explain.reasons import reasons_of
from pool_master.core.log import network_events as nev
from pool_master.core.networks.drift import pool_bridges
from shared.protocol.messages import (
    ConnectNetwork,
    DisconnectNetwork,
    HostNetwork,
)
from shared.xenapi.enums import BondMode
from shared.xenapi.errors import (
    CannotAddVlanToBondSlave,
    HostOffline,
    NetworkAlreadyConnected,
    OperationNotAllowed,
    OtherOperationInProgress,
    PifDeviceNotFound,
    PifIsVlan,
    PifVlanExists,
    PifVlanStillExists,
    VifInUse,
    VlanTagInvalid,
)
from shared.xenapi.refs import BondRef, NetworkRef, PifRef
from tests.support.controllers import active_alerts
from tests.support.facts import (
    HOST,
    HOST_2,
    VM,
    a_pool,
    inventory,
    live_host,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, bind, given
from tests.unit.pool_master.core.networks.interfaces import answer, commands, record

TAG = 5
VLAN = HostNetwork(bridge="xapi0", device="eth0", vlan=TAG, mac="52:54:00:00:00:05")


def trunk(number: int) -> HostNetwork:
    """The bridge that all hosts have; the interface is called differently."""
    return HostNetwork(bridge="br0", device=f"eth{number - 1}")


def a_pool_with_an_office(hosts: int = 2) -> tuple[Example, NetworkRef]:
    """Hosts on one network, and another one that none has yet."""
    example = given(*a_pool(hosts), vm_created())
    for number in range(1, hosts + 1):
        report(example, number, trunk(number))
    example.when_called("network.create", {"name_label": "office"}).then_apply()
    return example, list(example.pool.networks)[-1]


def report(example: Example, number: int, *networks: HostNetwork, is_first: bool = False) -> None:
    example.when_host_reports(
        inventory(number, networks=networks, is_first=is_first), number=number
    ).then_apply()


def test_a_vlan_is_connected_on_all_hosts_by_the_interface_that_each_has() -> None:
    example, office = a_pool_with_an_office()
    (first, _) = example.pool.pifs

    example.when_called("pool.create_VLAN_from_PIF", first, office, TAG).then_apply()

    told = {host: command.action for host, command in commands(example).items()}
    assert told == {
        HOST: ConnectNetwork(bridge="xapi0", device="eth0", vlan=TAG),
        HOST_2: ConnectNetwork(bridge="xapi0", device="eth1", vlan=TAG),
    }
    pifs = record(example, "network", office)["PIFs"]
    assert [record(example, "PIF", pif)["currently_attached"] for pif in pifs] == [False, False]

    answer(example)
    answer(example, HOST_2, code="PIF_CONFIGURATION_ERROR")

    alert = list(example.pool.alerts.values())[-1]
    assert (alert.name, alert.priority) == ("PIF_PLUG_FAILED", 3)
    assert alert.body.startswith("host-2 cannot connect VMs to office: no VLANs.")
    shown = [record(example, "PIF", pif) for pif in pifs]
    assert [pif["currently_attached"] for pif in shown] == [True, False]
    assert [(pif["device"], pif["VLAN"]) for pif in shown] == [("eth0", TAG), ("eth1", TAG)]
    vlan = record(example, "VLAN", shown[0]["VLAN_master_of"])
    assert (vlan["tagged_PIF"], vlan["untagged_PIF"], vlan["tag"]) == (first, pifs[0], TAG)
    assert record(example, "PIF", first)["VLAN_slave_of"] == [shown[0]["VLAN_master_of"]]
    # What the host then reports is the same PIF.
    report(example, 1, trunk(1), VLAN)
    assert record(example, "PIF", pifs[0])["MAC"] == VLAN.mac
    assert record(example, "PIF", pifs[0])["VLAN_master_of"] == shown[0]["VLAN_master_of"]


def test_a_vlan_can_be_named_by_its_interface() -> None:
    example, office = a_pool_with_an_office()
    example.when_called("pool.create_VLAN", "eth7", office, TAG).then_refused(
        PifDeviceNotFound.code
    )
    example.when_called("pool.create_VLAN", "eth0", office, TAG).then_apply()
    assert list(commands(example)) == [HOST, HOST_2]


def test_a_joining_or_returning_host_connects_the_vlan() -> None:
    example, office = a_pool_with_an_office(1)
    example.when_called("pool.create_VLAN", "eth0", office, TAG).then_apply()
    answer(example)
    example.and_given(*live_host(2))

    report(example, 2, trunk(2))
    assert list(commands(example)) == [HOST_2]
    answer(example, HOST_2)

    # Gone for no reason that is known: told again only after the agent was away.
    report(example, 1, trunk(1))
    assert commands(example) == {}
    report(example, 1, trunk(1), is_first=True)
    assert list(commands(example)) == [HOST]
    report(example, 1, trunk(1), is_first=True)
    assert list(commands(example)) == [HOST]


def test_a_host_that_could_not_connect_a_vlan_retries_on_request() -> None:
    example, office = a_pool_with_an_office(1)
    (trunk_pif,) = example.pool.pifs
    example.when_called("pool.create_VLAN", "eth0", office, TAG).then_apply()
    pif = record(example, "network", office)["PIFs"][0]
    example.when_called("PIF.plug", pif).then_refused(
        OtherOperationInProgress.code, "PIF", pif, "plug", next(iter(example.pool.tasks))
    )
    answer(example, code="PIF_CONFIGURATION_ERROR")
    assert commands(example) == {}

    (lacks,) = (
        x for x in reasons_of(example.pool, office) if "is not connected to office" in x.state
    )
    assert "no VLANs. After fixing the cause, run `vmpool network plug 'office'`" in lacks.advice

    for code in ("PIF_CONFIGURATION_ERROR", ""):
        example.skip_commands(20).when_called("PIF.plug", pif).then_apply()
        assert commands(example)[HOST].action == ConnectNetwork(
            bridge="xapi0", device="eth0", vlan=TAG
        )
        assert [alert.name for alert in example.pool.alerts.values()] == ["PIF_PLUG_FAILED"]
        answer(example, code=code)

    assert record(example, "PIF", pif)["currently_attached"]
    assert not active_alerts(example)
    example.skip_commands(20).when_called("PIF.plug", pif).then()
    example.when_called("PIF.plug", trunk_pif).then()


def test_a_vlan_gets_the_mtu_of_its_network_when_it_is_plugged_again() -> None:
    """Xen Orchestra does this when a user changes the MTU."""
    example, office = a_pool_with_an_office(1)
    example.when_called("pool.create_VLAN", "eth0", office, TAG).then_apply()
    trunk_pif, pif = example.pool.pifs
    answer(example)
    example.when_called("network.set_MTU", office, 1400).then_apply()
    example.skip_commands(20).when_called("PIF.unplug", pif).then_apply()
    assert isinstance(commands(example)[HOST].action, DisconnectNetwork)
    answer(example)
    assert not record(example, "PIF", pif)["currently_attached"]
    example.skip_commands(20).when_called("PIF.unplug", pif).then()
    example.when_called("PIF.plug", pif).then_apply()
    assert commands(example)[HOST].action == ConnectNetwork(
        bridge="xapi0", device="eth0", vlan=TAG, mtu=1400
    )
    answer(example)
    example.when_called("PIF.unplug", trunk_pif).then_refused(
        OperationNotAllowed.code, "eth0 is neither a VLAN nor a bond of the pool"
    )


def test_plug_is_refused_for_an_offline_host_and_for_a_physical_interface() -> None:
    example, office = a_pool_with_an_office(1)
    example.when_called("pool.create_VLAN", "eth0", office, TAG).then_apply()
    trunk_pif, pif = example.pool.pifs
    answer(example, code="PIF_CONFIGURATION_ERROR")
    report(example, 1)
    example.skip_commands(20).when_called("PIF.plug", trunk_pif).then_refused(
        OperationNotAllowed.code, "eth0 is neither a VLAN nor a bond of the pool"
    )
    example.when_lost().then_apply()
    example.when_called("PIF.plug", pif).then_refused(HostOffline.code, HOST)


def test_vlan_create_waits_only_for_its_own_host_and_accepts_an_existing_vlan() -> None:
    example, office = a_pool_with_an_office()
    first, second = example.pool.pifs

    example.when_called("VLAN.create", first, TAG, office).then_apply()
    assert list(commands(example)) == [HOST_2, HOST]
    answer(example)
    answer(example, HOST_2)
    example.skip_commands(20).when_called("VLAN.create", second, TAG, office).then_apply()

    assert list(commands(example)) == [HOST_2]
    assert len(example.pool.vlans) == 2


def a_pool_with_second_cards() -> tuple[Example, NetworkRef, PifRef]:
    """Hosts with a card that no bridge uses, and the PIF that the first one has of it."""
    example, office = a_pool_with_an_office()
    for number in (1, 2):
        tell_of_card(example, number)
    example.when_called("PIF.scan", HOST).then_apply()
    return example, office, list(example.pool.pifs)[-1]


def tell_of_card(example: Example, number: int) -> None:
    free = {"eth7": f"02:00:00:00:07:0{number}"}
    says = inventory(number, networks=(trunk(number),), free_interfaces=free)
    example.when_host_reports(says, number=number).then_apply()


def test_a_vlan_can_be_on_an_unbridged_nic() -> None:
    example, office, card = a_pool_with_second_cards()
    connect = ConnectNetwork(bridge="xapi0", device="eth7", vlan=TAG)

    example.when_called("VLAN.create", card, TAG, office).then_apply()

    assert {host: x.action for host, x in commands(example).items()} == {
        HOST: connect,
        HOST_2: connect,
    }
    answer(example)
    answer(example, HOST_2)
    shown = [record(example, "PIF", x) for x in record(example, "network", office)["PIFs"]]
    assert [(x["device"], x["currently_attached"]) for x in shown] == [("eth7", True)] * 2
    assert not example.pool.operations
    example.and_given(*live_host(3))
    tell_of_card(example, 3)
    assert [x.action for x in commands(example).values()] == [connect]

    example.skip_commands(20).when_called("PIF.forget", card).then_refused(
        PifVlanStillExists.code, record(example, "network", office)["PIFs"][0]
    )


@pytest.mark.parametrize("call", ["pool.create_VLAN_from_PIF", "pool.create_VLAN"])
def test_the_pifs_of_a_vlan_on_an_unbridged_nic_are_returned(call: str) -> None:
    example, office, card = a_pool_with_second_cards()
    message, request = bind(call, card if call.endswith("PIF") else "eth7", office, TAG)
    assert message.result is not None
    said = message.result(example.pool, request, None)

    example.when(request).then_apply()

    assert list(said) == record(example, "network", office)["PIFs"]
    assert len(said) == len(commands(example)) == 2


def test_a_vlan_is_refused_on_a_member_of_a_bond() -> None:
    example, office, card = a_pool_with_second_cards()
    bonded, mode = next(iter(example.pool.pifs)), BondMode.LACP
    example.and_given(
        nev.BondCreated(bond=BondRef("b"), uuid="b", pif=bonded, members=(card,), mode=mode)
    )
    for call, arguments in (
        ("VLAN.create", (card, TAG, office)),
        ("pool.create_VLAN_from_PIF", (card, office, TAG)),
    ):
        example.when_called(call, *arguments).then_refused(CannotAddVlanToBondSlave.code, card)


def test_an_invalid_vlan_is_refused() -> None:
    example, office = a_pool_with_an_office()
    (pif, second) = example.pool.pifs
    call = "pool.create_VLAN_from_PIF"
    example.when_called(call, pif, office, 4095).then_refused(VlanTagInvalid.code, "4095")
    example.when_called(call, pif, office, TAG).then_apply()
    # Each is told of its own host's.
    for trunk_pif, host, connected in zip(
        (pif, second), (HOST, HOST_2), record(example, "network", office)["PIFs"], strict=True
    ):
        example.when_called(call, trunk_pif, office, 6).then_refused(
            NetworkAlreadyConnected.code, host, connected
        )
    example.skip_commands(20).when_called("network.create", {"name_label": "other"}).then_apply()
    other = list(example.pool.networks)[-1]
    example.when_called(call, pif, other, TAG).then_refused(PifVlanExists.code, "eth0")
    (vlan, _) = record(example, "network", office)["PIFs"]
    example.when_called(call, vlan, other, 6).then_refused(PifIsVlan.code, vlan)


def test_a_destroyed_vlan_is_removed_from_its_host_and_created_on_no_other() -> None:
    example, office = a_pool_with_an_office(1)
    example.when_called("pool.create_VLAN", "eth0", office, TAG).then_apply()
    answer(example)
    (vlan,) = example.pool.vlans

    example.skip_commands(20).when_called("VLAN.destroy", vlan).then_apply()
    connected = ConnectNetwork(bridge="xapi0", device="eth0", vlan=TAG)
    assert commands(example)[HOST].action == DisconnectNetwork(connection=connected)
    answer(example)

    assert (list(example.pool.vlans), record(example, "network", office)["PIFs"]) == ([], [])
    example.and_given(*live_host(2))
    report(example, 2, trunk(2))
    assert commands(example) == {}
    example.when_called("network.destroy", office).then_apply()


def test_a_vlan_stays_while_a_guest_uses_it() -> None:
    example, office = a_pool_with_an_office(1)
    example.when_called("pool.create_VLAN", "eth0", office, TAG).then_apply()
    answer(example)
    mac = "02:00:00:00:00:0a"
    vif = {"device": "0", "network": office, "VM": VM, "MAC": mac, "other_config": {}}
    example.skip_commands(20).when_called("VIF.create", vif).then_apply()
    example.and_given(vm_started(nics=(mac,)))
    (vlan,) = example.pool.vlans

    example.when_called("VLAN.destroy", vlan).then_refused(
        VifInUse.code, office, next(iter(example.pool.vifs))
    )
    # The host must also repair a bridge that has vanished.
    example.and_given(nev.PifUnplugged(pif=example.pool.vlans[vlan].untagged_PIF))
    assert pool_bridges(example.pool, HOST).connections == (
        ConnectNetwork(bridge="xapi0", device="eth0", vlan=TAG),
    )


def test_an_unresponsive_host_connects_the_vlan_when_it_returns() -> None:
    example, office = a_pool_with_an_office()
    (_, second) = example.pool.pifs
    example.when_lost(HOST_2).then_apply()
    example.when_called("pool.create_VLAN", "eth0", office, TAG).then_apply()
    assert list(commands(example)) == [HOST]
    example.when_called("VLAN.create", second, TAG, office).then_refused(HostOffline.code, HOST_2)

    report(example, 2, trunk(2))
    assert HOST_2 in commands(example)


@pytest.mark.parametrize("device", ["eth0", "gone"])
def test_removing_a_host_removes_its_vlans(device: str) -> None:
    example, office = a_pool_with_an_office(1)
    (pif,) = example.pool.pifs
    example.when_called("pool.create_VLAN", "eth0", office, TAG).then_apply()
    answer(example, code="" if device == "eth0" else "PIF_CONFIGURATION_ERROR")
    example.when_lost().then_apply()
    example.when_called("host.destroy", HOST).then_apply()
    assert (list(example.pool.vlans), PifRef(pif) in example.pool.pifs) == ([], False)
