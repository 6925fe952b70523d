"""VIF locking applies at the VM's next start, and immediately to a running guest."""

import pytest
from msgspec.structs import replace

from pool_master.core.reconciler.commands import plan_all_commands, plan_commands
from pool_master.core.rules.networks.vifs import nics_on
from shared.protocol.messages import AttachNic, NicConfig
from shared.xenapi.refs import VifRef
from tests.support.facts import HOST, VM, domain_observation, task
from tests.support.spec import Example
from tests.unit.pool_master.core.devices.vifs import MAC, a_vm_with_a_vif, answered, plugged, record

OPEN = NicConfig(device="0", mac=MAC, bridge="br0")
ADDRESS = "10.0.0.5"


def nic_of(example: Example) -> NicConfig:
    """With what the VM would start now."""
    (nic,) = nics_on(example.pool, example.vm(), HOST)
    return nic


def changed_live(
    example: Example, number: int, method: str, vif: VifRef, value: object
) -> NicConfig:
    """What the guest's host is told when a client changes that."""
    example.skip_commands(number).when_called(method, vif, value).then_apply()
    ((host, command),) = plan_commands(example.pool, [task(number + 1)])
    assert host == HOST
    assert isinstance(command.action, AttachNic)
    answered(example, domain_observation(nics=(MAC,)))
    assert plan_all_commands(example.pool) == []
    return command.action.nic


def test_the_host_disconnects_and_reconnects_a_running_guest() -> None:
    example, vif = plugged()
    cut = changed_live(example, 200, "VIF.set_locking_mode", vif, "disabled")
    assert (cut.is_cut, cut.addresses) == (True, ())
    assert record(example, vif)["locking_mode"] == "disabled"
    assert changed_live(example, 300, "VIF.set_locking_mode", vif, "unlocked") == OPEN


def test_a_disconnected_vif_starts_with_its_link_down_and_connecting_lifts_no_lock() -> None:
    example, vif = plugged()
    assert changed_live(example, 200, "VIF.set_disconnected", vif, value=True).is_cut
    assert nic_of(example).is_cut
    assert changed_live(example, 300, "VIF.set_disconnected", vif, value=False) == OPEN
    changed_live(example, 400, "VIF.set_locking_mode", vif, "disabled")
    assert changed_live(example, 500, "VIF.set_disconnected", vif, value=False).is_cut


def test_a_locked_vif_allows_only_its_addresses_and_blocks_all_traffic_without_any() -> None:
    example, vif = plugged()
    assert changed_live(example, 200, "VIF.set_locking_mode", vif, "locked").is_cut
    allowed = changed_live(example, 300, "VIF.add_ipv4_allowed", vif, ADDRESS)
    assert (allowed.is_cut, allowed.addresses) == (False, (ADDRESS,))
    both = changed_live(example, 400, "VIF.set_ipv4_allowed", vif, [ADDRESS, "10.0.0.6"])
    assert both.addresses == (ADDRESS, "10.0.0.6")
    left = changed_live(example, 500, "VIF.remove_ipv4_allowed", vif, ADDRESS)
    assert left.addresses == ("10.0.0.6",)
    assert nic_of(example) == left


def test_addresses_count_only_while_the_vif_is_locked() -> None:
    example, vif = plugged()
    example.skip_commands(200).when_called("VIF.add_ipv4_allowed", vif, ADDRESS).then_apply()
    assert plan_all_commands(example.pool) == []
    assert nic_of(example) == OPEN
    assert record(example, vif)["ipv4_allowed"] == [ADDRESS]


def test_a_vif_is_created_with_the_addresses_of_both_kinds_that_its_guest_may_have() -> None:
    example, vif = a_vm_with_a_vif()
    example.when_called("VIF.destroy", vif).then_apply()
    (network,) = example.pool.networks
    allowed = {"locking_mode": "locked", "ipv4_allowed": [ADDRESS], "ipv6_allowed": ["fd00::5"]}
    new = {"device": "0", "network": network, "VM": VM, "MAC": MAC, **allowed}
    example.when_called("VIF.create", new).then_apply()
    assert nic_of(example) == replace(OPEN, addresses=(ADDRESS, "fd00::5"))


def test_a_locked_guest_can_have_ipv6_alone() -> None:
    example, vif = plugged()
    assert changed_live(example, 200, "VIF.set_locking_mode", vif, "locked").is_cut
    allowed = changed_live(example, 300, "VIF.add_ipv6_allowed", vif, "fd00::5")
    assert (allowed.is_cut, allowed.addresses) == (False, ("fd00::5",))
    assert changed_live(example, 400, "VIF.remove_ipv6_allowed", vif, "fd00::5").is_cut


@pytest.mark.parametrize(
    ("field", "address"),
    [
        *(("ipv4_allowed", address) for address in ("10.0.0.0/24", "fd00::1", "web")),
        *(
            ("ipv6_allowed", address)
            for address in ("fd00::/64", "10.0.0.1", "web", "fe80::1%eth0")
        ),
    ],
)
def test_an_invalid_address_is_refused(field: str, address: str) -> None:
    example, vif = a_vm_with_a_vif()
    refusal = ("INVALID_IP_ADDRESS_SPECIFIED", field)
    example.when_called(f"VIF.add_{field}", vif, address).then_refused(*refusal)
    (network,) = example.pool.networks
    new = {"device": "1", "network": network, "VM": VM, field: [address]}
    example.when_called("VIF.create", new).then_refused(*refusal)


def test_the_networks_default_locking_mode_applies_to_vifs_without_their_own() -> None:
    example, vif = a_vm_with_a_vif()
    (network,) = example.pool.networks
    change = ("network.set_default_locking_mode", network, "disabled")
    example.when_called(*change).then_refused("VIF_IN_USE", network, vif)
    example.when_called("VIF.set_locking_mode", vif, "unlocked").then_apply()
    example.when_called(*change).then_apply()
    assert nic_of(example) == OPEN
    example.when_called("VIF.set_locking_mode", vif, "network_default").then_apply()
    assert nic_of(example).is_cut


def test_only_frames_of_its_vlans_pass_unless_addresses_are_locked() -> None:
    example, vif = plugged()
    assert changed_live(example, 200, "VIF.add_trunks", vif, 10).vlans == (10,)
    assert changed_live(example, 300, "VIF.set_trunks", vif, [0, 11, 0]).vlans == (0, 11)
    assert changed_live(example, 400, "VIF.remove_trunks", vif, 11).vlans == (0,)
    example.when_called("VIF.add_trunks", vif, 4095).then_refused("VLAN_TAG_INVALID", "4095")
    allowed = changed_live(example, 500, "VIF.set_locking_mode", vif, "locked")
    assert (allowed.is_cut, allowed.vlans) == (True, ())
