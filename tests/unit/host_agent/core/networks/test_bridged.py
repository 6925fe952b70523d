"""Each network manager's configuration for making an interface a bridge port."""

from pathlib import Path
from typing import Any

import pytest

from host_agent.core.networks import ifupdown, iproute, network_manager, networkd
from host_agent.core.networks.change import NetworkChangeError
from host_agent.core.networks.ip_state import IPV4, parse_state
from tests.unit.host_agent.core.networks.bridge_plans import BR0, ETH0, plan

LAN = Path("/etc/systemd/network/10-lan.network")


def by_name(files: dict[Path, str]) -> dict[str, str]:
    return {path.name: text for path, text in files.items()}


def test_trial_files_end_with_a_reboot_and_are_committed_verbatim() -> None:
    netplans = "[Match]\nName=eth0\n\n[Network]\nDHCP=ipv4\n"
    keyfile = "[connection]\nid=lan\nuuid=u\ntype=ethernet\n\n[ipv4]\nmethod=auto\n"
    for change in (
        networkd.bridge_change(ETH0, BR0, {LAN: netplans}),
        network_manager.bridge_change(ETH0, BR0, network_manager.Configuration(profile=keyfile)),
    ):
        assert all(path.is_relative_to("/run") for path in change.trial)
        assert all(path.is_relative_to("/etc") for path in change.kept)
        assert [*change.trial.values()] == [*change.kept.values()]
    change = plan("auto eth0\niface eth0 inet dhcp\n")
    assert all(path.is_relative_to("/run") for path in change.trial)
    assert change.kept == {
        ifupdown.MAIN_FILE: f"auto eth0 br0\n{change.trial[ifupdown.TRIAL_FILE]}"
    }


# --- systemd-networkd


def test_networkd_gives_all_but_the_match_to_the_bridge_and_leaves_vlans_where_they_are() -> None:
    text = """\
[Match]
MACAddress=52:54:00:00:00:01

[Network]
Address=10.0.0.1/24
VLAN=eth0.7

[Route]
Gateway=10.0.0.254
"""
    files = by_name(networkd.bridge_change(ETH0, BR0, {LAN: text}).trial)

    bridge, port = files["05-vmpool-br0.network"], files["05-vmpool-eth0.network"]
    assert bridge.startswith("[Match]\nName=br0\n")
    assert "[Network]\nAddress=10.0.0.1/24\n\n[Route]\nGateway=10.0.0.254\n" in bridge
    assert "MACAddress=52:54:00:00:00:01\nMTUBytes=9000\n" in files["05-vmpool-br0.netdev"]
    assert port.endswith("[Network]\nBridge=br0\nVLAN=eth0.7\n")


def test_networkd_stays_the_same_client_for_a_dhcp_server() -> None:
    dhcp = "[Network]\nDHCP=yes\n"
    name = "05-vmpool-br0.network"
    text = by_name(networkd.bridge_change(ETH0, BR0, {LAN: dhcp}, "0x1a2b").trial)[name]
    assert text.endswith("[DHCPv4]\nIAID=0x1a2b\n")
    own = f"{dhcp}[DHCPv4]\nIAID=7\n"
    assert (
        "0x1a2b" not in by_name(networkd.bridge_change(ETH0, BR0, {LAN: own}, "0x1a2b").trial)[name]
    )


def test_networkd_refuses_files_with_which_the_bridge_would_lack_an_address() -> None:
    with pytest.raises(NetworkChangeError, match=r"10-lan\.network:2"):
        networkd.bridge_change(ETH0, BR0, {LAN: "[IPv6AcceptRA]\nToken=prefixstable\n"})
    with pytest.raises(NetworkChangeError, match="precedence"):
        networkd.bridge_change(ETH0, BR0, {LAN.with_name("00-lan.network"): ""})


# --- NetworkManager


def test_networkmanager_refuses_a_vlan_that_would_activate_the_old_profile() -> None:
    current = network_manager.Configuration(
        profile="[connection]\nuuid=714ba10c\n", keyfiles={Path("v5"): "[vlan]\nparent=714ba10c\n"}
    )
    with pytest.raises(NetworkChangeError, match="v5:2"):
        network_manager.bridge_change(ETH0, BR0, current)


def test_networkmanager_moves_the_addresses_and_prefers_the_new_connections() -> None:
    text = """\
[connection]
id=lan
uuid=714ba10c
type=ethernet

[ethernet]
cloned-mac-address=permanent

[ipv4]
address1=10.0.0.1/24,10.0.0.254
method=manual

[.nmmeta]
nm-generated=true
"""
    change = network_manager.bridge_change(ETH0, BR0, network_manager.Configuration(profile=text))
    files = by_name(change.trial)

    bridge, port = files["vmpool-br0.nmconnection"], files["vmpool-eth0.nmconnection"]
    assert "[ipv4]\nmethod=manual\nroute-metric=100\naddress1=10.0.0.1/24,10.0.0.254\n" in bridge
    assert "mac-address=52:54:00:00:00:01\nstp=false\n" in bridge
    assert "master=br0\nslave-type=bridge\n" in port
    assert "cloned-mac-address=permanent" in port
    assert "ipv4" not in port
    assert all("autoconnect-priority=999" in each for each in files.values())
    assert not any("nmmeta" in each for each in files.values())
    assert change.undo[-1][-1] == "714ba10c"


# --- by hand


def test_iproute_moves_addresses_then_direct_routes_then_gateway_routes() -> None:
    addresses: list[dict[str, Any]] = [
        {"local": "10.0.0.1", "prefixlen": 24, "scope": "global", "broadcast": "10.0.0.255"},
    ]
    routes = """\
default via 10.9.0.1 dev eth0 metric 100 onlink
10.9.0.0/16 dev eth0 src 10.0.0.1 linkdown
10.0.0.0/24 dev eth0 proto kernel
"""
    state = parse_state(IPV4, [{"ifname": "eth0", "addr_info": addresses}], routes=routes, rules="")
    change = iproute.bridge_change(ETH0, BR0, state)

    assert [" ".join(command) for command in change.begin[-3:]] == [
        "ip -4 address replace 10.0.0.1/24 dev br0 broadcast 10.0.0.255",
        "ip -4 route prepend 10.9.0.0/16 dev br0 src 10.0.0.1",
        "ip -4 route prepend default via 10.9.0.1 dev br0 metric 100 onlink",
    ]
    assert change.kept == {}


def test_a_handwritten_keyfile_without_a_uuid_is_refused() -> None:
    current = network_manager.Configuration(profile="[connection]\nid=wan\ntype=ethernet\n")
    with pytest.raises(NetworkChangeError, match="no `uuid=` line"):
        network_manager.bridge_change(ETH0, BR0, current)
