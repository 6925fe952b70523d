"""Which addresses are protected on which bridge, and which guests and bridges are special."""

from ipaddress import ip_address, ip_interface
from typing import Any

import pytest

from host_agent.core.domains.migration_xml import without_tap_names
from host_agent.core.networks.filter_state import (
    FilterState,
    Tap,
    apply_sync_request,
    find_serving_vms,
    reported_hosts,
)
from host_agent.core.networks.frame_rules import Ruleset, render_rules
from host_agent.core.networks.links import Link, Links, guest_only_bridges, parse_links, tap_group
from host_agent.core.networks.segments import Protected, Segment, find_allowance, find_segments
from shared.protocol.guest_networks import GuestNic
from shared.protocol.requests.frame_filter import Attachment, FilterPolicy, SyncFrameFilter
from vmpool.machine.doctor.frame_filter import assess_advertisements

NAS = ip_address("10.5.0.9")
LINKS = Links(
    [
        Link(name="br0", index=1, kind="bridge", configured=(ip_interface("10.0.0.2/24"),)),
        Link(name="eth0", index=2, master="br0"),
        Link(name="storage", index=3, kind="bridge"),
        Link(name="eth0.5", index=4, kind="vlan", vlan=5, master="storage"),
        Link(name="office", index=5, kind="bridge"),
        Link(name="eth0.7", index=6, kind="vlan", vlan=7, master="office"),
        Link(name="private", index=7, kind="bridge"),
        Link(name="br1", index=8, kind="bridge"),
        Link(name="eth1", index=9, master="br1"),
    ]
)
REMOTE = (
    Attachment(addresses=("10.0.0.1/24", "2001:db8::1/64"), macs=("02:00:00:00:00:01",)),
    Attachment(addresses=("10.5.0.1/24",), vlan=5),
    Attachment(addresses=("0.0.0.0/32", "; flush ruleset"), macs=("1 } accept",), bridge="br0"),
)
MANAGEMENT = {"10.0.0.1", "10.0.0.2", "2001:db8::1"}
STORAGE = {"10.5.0.1", "10.5.0.9"}


def segments() -> dict[str, Segment]:
    servers = {NAS: ("02:00:00:00:00:09",), ip_address("192.0.2.1"): ()}
    own = [LINKS.by_name["br0"]]
    return find_segments(LINKS, own=own, remote=REMOTE, servers=servers, twins={"br1": ["br0"]})


def texts(protected: Protected) -> set[str]:
    return set(map(str, protected.ips))


def test_an_address_is_protected_only_in_the_network_that_has_it() -> None:
    found = {name: texts(segment.untagged) for name, segment in segments().items()}
    empty = {name: set[str]() for name in ("office", "private")}
    assert found == {"br0": MANAGEMENT, "br1": MANAGEMENT, "storage": STORAGE, **empty}
    assert segments()["storage"].untagged.macs == {"02:00:00:00:00:09"}


def test_a_tag_reaches_its_vlan_only_from_a_trunk() -> None:
    trunk, vlan = segments()["br0"].tagged, segments()["storage"].tagged
    assert {tag: texts(x) for tag, x in trunk.items()} == {0: MANAGEMENT, 1: MANAGEMENT, 5: STORAGE}
    assert {tag: texts(x) for tag, x in vlan.items()} == {0: STORAGE}


def test_a_report_cannot_inject_rules() -> None:
    script = render_rules(Ruleset(segments=segments()))
    assert "flush" not in script
    assert "1 } accept" not in script


def test_a_tap_that_is_being_moved_is_filtered_against_all_networks() -> None:
    def has_own_rules(group: int) -> bool:
        tap = Link(name="vnet0", index=20, master="private", group=group, is_tap=True)
        return "20 . " in render_rules(Ruleset(segments=segments(), filtered=[tap]))

    groups = (0, tap_group("private"), tap_group("br0"))
    assert [has_own_rules(group) for group in groups] == [True, True, False]


def test_an_arriving_guest_cannot_choose_the_name_of_its_tap() -> None:
    nic = "<interface type='bridge'><target dev='unfiltered'/></interface>"
    assert "unfiltered" not in without_tap_names(f"<domain><devices>{nic}</devices></domain>")


@pytest.mark.parametrize(
    ("ports", "is_new", "serving"),
    [
        (["vnet0"], True, {str(NAS): "nas"}),
        (["vnet0"], False, {}),
        (["vnet0", "eth0"], True, {}),
        (["vnet0", "vnet1"], True, {}),
        ([], True, {}),
    ],
)
def test_only_the_sole_owner_of_a_new_address_is_a_server(
    ports: list[str], is_new: bool, serving: dict[str, str]
) -> None:
    mac = "02:00:00:00:00:09"
    taps = {"vnet0": Tap(GuestNic("nas", mac)), "vnet1": Tap(GuestNic("impostor", mac))}
    owners = {NAS: dict.fromkeys(ports, mac)}
    assert find_serving_vms(owners, taps, new=[NAS] * is_new) == serving


def test_a_guest_that_is_a_server_gets_no_address_of_another_machine() -> None:
    own, host = [LINKS.attachment(LINKS.by_name["br0"])], "02:00:00:00:00:01"
    servers = {NAS: ("02:00:00:00:00:09", host), ip_address("10.0.0.1"): ()}
    nas = find_allowance([NAS], own=own, hosts=[REMOTE], servers=servers)
    assert (texts(nas), set(nas.macs)) == ({str(NAS)}, {"02:00:00:00:00:09"})
    nested = find_allowance([ip_address("10.0.0.1")], own=own, hosts=[REMOTE], servers={})
    assert (texts(nested), set(nested.macs)) == ({"10.0.0.1", "10.5.0.1", "2001:db8::1"}, {host})


def test_doctor_names_the_bridges_that_a_router_advertisement_has_opened() -> None:
    assert not list(assess_advertisements(LINKS))
    taken = Link(name="br1", index=8, kind="bridge", automatic=(ip_interface("2001:db8::2/64"),))
    (finding,) = assess_advertisements(Links([taken, LINKS.by_name["eth1"]]))
    assert finding.text.startswith("br1 is open to guests")


def test_the_mac_of_an_exempt_vif_exempts_no_other_vm() -> None:
    state = FilterState(policy=FilterPolicy(exempt=(GuestNic("nas", "02:00:00:00:00:09"),)))
    assert state.is_exempt(Tap(GuestNic("nas", "02:00:00:00:00:09")))
    assert not state.is_exempt(Tap(GuestNic("impostor", "02:00:00:00:00:09")))


def test_an_exemption_that_was_revoked_before_the_next_poll_is_not_reported_again() -> None:
    state = FilterState(serving_vms={str(NAS): "nas"})
    assert apply_sync_request(state, SyncFrameFilter(policy=FilterPolicy())) == state
    assert apply_sync_request(state, SyncFrameFilter(acknowledged=(str(NAS),))) == FilterState()


def test_an_unreachable_host_stays_protected_until_it_leaves_the_pool() -> None:
    policy = FilterPolicy(hosts={"self": (), "unreachable": None})
    state = FilterState(policy=policy, hosts={"unreachable": REMOTE, "removed": REMOTE})
    assert reported_hosts(state, "self") == {"unreachable": REMOTE}


SLAAC = {"family": "inet6", "local": "2001:db8::2", "prefixlen": 64, "dynamic": True}
DHCP = {"family": "inet", "local": "10.0.0.2", "prefixlen": 24, "dynamic": True}


@pytest.mark.parametrize(
    ("address", "kind", "is_guest_only"),
    [
        ({"family": "inet6", "local": "fe80::1", "prefixlen": 64}, "uplink", True),
        (SLAAC, "isolated", True),
        (SLAAC, "created", True),
        (SLAAC, "uplink", False),
        (DHCP, "created", False),
        (DHCP, "isolated", False),
        (DHCP, "internal", True),
    ],
)
def test_a_bridge_is_for_guests_unless_the_host_was_given_an_address(
    address: dict[str, Any], kind: str, is_guest_only: bool
) -> None:
    bridge = {"ifname": "b", "ifindex": 1, "linkinfo": {"info_kind": "bridge"}}
    bridge |= {"addr_info": [address], "group": "7463" if kind == "internal" else "default"}
    port: dict[str, Any] = {
        "ifname": "eth0" if kind in {"uplink", "created"} else "vnet0",
        "ifindex": 2,
    }
    port |= {"linkinfo": {"info_kind": "tun" if port["ifname"] == "vnet0" else ""}}
    links = parse_links([bridge, port | {"master": "b"}])
    found = guest_only_bridges(links, created=["b"] * (kind == "created"), in_use=())
    assert bool(found) == is_guest_only
