"""Sends a locked guest's frames through libvirt's and the agent's rules. test_locks.py runs this.

A veth pair stands in for the tap device. The arguments are the names of stories. One line of JSON is
printed for each.
"""

import asyncio
import json
import struct
import subprocess
import sys
import traceback
from collections.abc import Awaitable, Callable
from ipaddress import ip_address
from pathlib import Path
from typing import Final
from unittest.mock import patch
from xml.etree.ElementTree import Element, SubElement, tostring

from msgspec.structs import replace

from host_agent.core.domains.nic_locks import CHECKED_CODE, add_nic_lock
from host_agent.core.networks import address_locks
from host_agent.core.networks.address_locks import NEW_ADDRESSES_MAX
from host_agent.core.networks.frame_rules import LOCK_TABLE
from host_agent.shell.networks import enforcement, frame_filter
from host_agent.shell.networks.bindings import Bindings
from shared.protocol.devices import AttachNic, NicConfig
from tests.support.lab import frames as f
from tests.support.lab.lone_host import LoneHost, lone_host, sh

NETNS: Final = Path("/proc/self/ns/net")
TIMEOUT_S: Final = 60.0
OWN4, OWN6, OTHER4, OTHER6 = "192.0.2.66", "2001:db8::66", "192.0.2.7", "2001:db8::7"
OTHER_MAC: Final = "02:00:00:00:00:07"
# Link-local addresses: those from the two MAC addresses, and two random ones.
OWN_DERIVED, OTHER_DERIVED = "fe80::ff:fe00:66", "fe80::ff:fe00:7"
RANDOM, OTHER_RANDOM = "fe80::9c1d:52e7:3ab0:41f8", "fe80::7d02:e6a4:18bb:c935"
SOLICIT_ROUTER, ADVERTISE_ROUTER, MULTICAST_REPORT = 133, 134, 143
NONCE: Final = b"\x0e\1random"
# The host has no address in this network, so only the lock filters the guest.
PREPARE: Final = f"""
sysctl -qw net.ipv6.conf.default.disable_ipv6=1
ip link add tenants up type bridge mcast_snooping 0
ip link add vnet9 type veth peer name guest address {f.GUEST_MAC}
ip link add port type veth peer name neighbor address {OTHER_MAC}
for x in vnet9 port; do ip link set $x master tenants up; done
for x in guest neighbor; do ip link set $x up; done
"""
ADD_BRIDGE: Final = "ip link add trial type bridge; ip link add spare master trial type veth"


def option(kind: int, mac: str = f.GUEST_MAC) -> bytes:
    return bytes((kind, 1)) + f.mac_bytes(mac)


def icmp(kind: int, body: bytes, source: str = OWN6, mac: str = f.GUEST_MAC) -> bytes:
    packet = f.ipv6(58, f.icmpv6(kind, body, source=source), source=source)
    return f.frame(f.IPV6, packet, source=mac)


def advertise(target: str, options: bytes = option(2), source: str = OWN6) -> bytes:
    return icmp(f.ADVERTISEMENT, b"\x20\0\0\0" + ip_address(target).packed + options, source)


def solicit(target: str, options: bytes = option(1), source: str = OWN6) -> bytes:
    return icmp(f.SOLICITATION, bytes(4) + ip_address(target).packed + options, source)


def probe(target: str) -> bytes:
    return solicit(target, NONCE, "::")


def behind(header: int, extension: bytes, frame: bytes) -> bytes:
    """Return an IPv6 frame with an extension header before its payload."""
    return f.frame(f.IPV6, f.ipv6(header, extension + frame[54:], source=OWN6))


def udp6(source: str, mac: str = f.GUEST_MAC) -> bytes:
    return f.frame(
        f.IPV6, f.ipv6(17, struct.pack("!4H", 546, 547, 8, 0), source=source), source=mac
    )


def dhcp(mac: str) -> bytes:
    body = b"\1\1\6" + bytes(25) + f.mac_bytes(mac) + bytes(206)
    datagram = struct.pack("!4H", 68, 67, 8 + len(body), 0) + body
    return f.frame(f.IPV4, f.ipv4(str(ip_address(0)), "255.255.255.255", 17, datagram))


def with_hop_limit(limit: int, frame: bytes) -> bytes:
    return frame[:21] + bytes((limit,)) + frame[22:]


PADDING: Final = b"\x3a\0\1\4\0\0\0\0"
REPORT: Final = f.icmpv6(MULTICAST_REPORT, bytes(4), source="::")
# QEMU sends this after a migration. Every lock must pass it.
ANNOUNCEMENT: Final = struct.pack("!HHBBH", 1, f.IPV4, 6, 4, 3) + 2 * (
    f.mac_bytes(f.GUEST_MAC) + bytes(4)
)
ALLOWED: Final = {
    "ARP": f.frame(f.ARP, f.arp(OWN4)),
    "DHCP": dhcp(f.GUEST_MAC),
    "DHCPv6": udp6(RANDOM),
    "advertisement": advertise(OWN6),
    "advertisement without options": advertise(OWN6, b""),
    "advertisement of a random address": advertise(RANDOM, source=RANDOM),
    "advertisement of the derived address": advertise(OWN_DERIVED, source=OWN_DERIVED),
    "solicitation": solicit(OTHER6),
    "solicitation from a random address": solicit(OTHER_RANDOM, source=RANDOM),
    "probe": probe(OWN6),
    "probe of a random address": probe(RANDOM),
    "router solicitation": icmp(SOLICIT_ROUTER, bytes(4) + option(1), RANDOM),
    "first router solicitation": icmp(SOLICIT_ROUTER, bytes(4), "::"),
    "multicast report": with_hop_limit(
        1, f.frame(f.IPV6, f.ipv6(0, PADDING + REPORT, source="::"))
    ),
    "echo request": icmp(128, bytes(4)),
    "fragmented echo request": behind(44, b"\x3a\0\0\1\0\0\0\1", icmp(128, bytes(4))),
}
FORBIDDEN: Final = {
    "ARP sender": f.frame(f.ARP, f.arp(OTHER4)),
    "ARP sender's MAC": f.frame(f.ARP, f.arp(OWN4, mac=OTHER_MAC)),
    "RARP": f.frame(f.RARP, f.arp(OTHER4, operation=3)),
    "IPv4 source": f.frame(f.IPV4, f.udp(OTHER4, OWN4, 9)),
    "DHCP for another MAC": dhcp(OTHER_MAC),
    "source MAC": udp6(OWN6, OTHER_MAC),
    "IPv6 source": udp6(OTHER6),
    "derived source": udp6(OTHER_DERIVED),
    "source beside the link-local prefix": udp6("fe90::7"),
    "other EtherType": f.frame(0x88B6, bytes(46)),
    "LLC/SNAP": f.frame(36, b"\xaa\xaa\3\0\0\0\x08\x06" + f.arp(OTHER4)),
    "advertisement": advertise(OTHER6),
    "advertisement from a random address": advertise(OTHER6, source=RANDOM),
    "advertisement of a derived address": advertise(OTHER_DERIVED),
    "advertised MAC": advertise(OWN6, option(2, OTHER_MAC)),
    "MAC in a second option": advertise(OWN6, NONCE + option(2, OTHER_MAC)),
    "MAC in a third option": advertise(OWN6, 2 * NONCE + option(2, OTHER_MAC)),
    "MAC in a long option": advertise(OWN6, b"\2\2" + f.mac_bytes(f.GUEST_MAC) + NONCE),
    "solicitation's source": solicit(OWN6, source=OTHER6),
    "solicitation's derived source": solicit(OWN6, source=OTHER_DERIVED),
    "solicitation's MAC": solicit(OTHER6, option(1, OTHER_MAC)),
    "probe": probe(OTHER6),
    "probe of a derived address": probe(OTHER_DERIVED),
    "router solicitation's MAC": icmp(SOLICIT_ROUTER, bytes(4) + option(1, OTHER_MAC)),
    "router advertisement": icmp(ADVERTISE_ROUTER, bytes(12)),
    "redirect": icmp(f.REDIRECT, bytes(4) + 2 * ip_address(OTHER6).packed),
    "forged check": advertise(OTHER6)[:55] + bytes((CHECKED_CODE,)) + advertise(OTHER6)[56:],
    "hop-by-hop options": behind(0, PADDING, advertise(OTHER6)),
    "destination options": behind(60, PADDING, advertise(OTHER6)),
    "authentication header": behind(51, b"\x3a\2" + bytes(14), advertise(OTHER6)),
    "atomic fragment": behind(44, b"\x3a" + bytes(7), advertise(OTHER6)),
    "fragment without its header": behind(44, b"\x3c\0\0\1\0\0\0\1" + PADDING, b""),
    **{
        f"{name} with the tags {tags} of {kind:x}": f.tagged(frame, *tags, kind=kind)
        for name, frame in (("ARP", ALLOWED["ARP"]), ("advertisement", advertise(OTHER6)))
        for tags in ((0,), (5,), (0, 0))
        for kind in (f.DOT1Q, f.DOT1AD)
    },
}


def passing(frames: dict[str, bytes], start: str = "guest", end: str = "neighbor") -> set[str]:
    """Send frames, and return the names of those that arrive. They must arrive unchanged."""
    marked = {
        b"\3\0\0\0\1" + bytes((n,)) + x[6:]: name for n, (name, x) in enumerate(frames.items())
    }
    last, seen = f.frame(f.RARP, ANNOUNCEMENT), set[str]()
    with f.wire_in(NETNS, start) as sender, f.wire_in(NETNS, end) as receiver:
        for frame in (*marked, last):
            sender.send(frame)
        while (received := receiver.recv(2048)) != last:
            for frame, name in marked.items():
                seen.update(
                    [name if received == frame else f"changed {name}"] * (received[:6] == frame[:6])
                )
    return seen


async def until(is_done: Callable[[], object]) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while not is_done():  # noqa: ASYNC110 - no event exists
            await asyncio.sleep(0.05)


def bind(*addresses: str) -> None:
    """Let libvirt lock a device, as it does for a guest's NIC."""
    binding, tap, mac = Element("filterbinding"), "vnet9", f.GUEST_MAC
    owner = SubElement(binding, "owner")
    SubElement(owner, "name").text = "locked"
    SubElement(owner, "uuid").text = "6b1f7a52-0000-4a53-8d5c-2f3c0a9be601"
    SubElement(binding, "portdev", name=tap)
    SubElement(binding, "mac", address=mac)
    add_nic_lock(binding, NicConfig(device="0", mac=mac, bridge="", addresses=addresses))
    Path("/run/binding.xml").write_bytes(tostring(binding))
    # Like the agent, repeat a call whose ebtables commands have met another change of the rules.
    again = f"virsh nwfilter-binding-delete {tap}; virsh nwfilter-binding-create /run/binding.xml"
    sh(f"exec 2>&1; set +e; for _ in 1 2 3; do {again} && exit; done; exit 1")


async def lock(host: LoneHost, *addresses: str) -> None:
    # The agent keeps a guest's old lock while libvirt changes it, but this device has no domain.
    # ebtables 1.8.9 fails if the agent changes its rules at that moment.
    await host.frame_filter.wait_until_enforced()
    with patch.object(Bindings, "read", return_value=host.frame_filter._bindings.read()):
        await asyncio.to_thread(bind, *addresses)
    await host.frame_filter.wait_until_enforced()


async def only_the_guests_own_addresses_pass(host: LoneHost) -> None:
    unlocked = passing(FORBIDDEN | {"ARP": ALLOWED["ARP"]})
    assert len(unlocked) == len(FORBIDDEN) + 1, unlocked
    await lock(host, OWN4, OWN6)
    assert (found := passing(FORBIDDEN)) == set(), found
    assert (found := passing(ALLOWED)) == {*ALLOWED}, found ^ {*ALLOWED}


async def the_agents_rules_hold_without_those_of_libvirt(host: LoneHost) -> None:
    await lock(host, OWN4, OWN6)
    sh("ebtables -t nat -F libvirt-I-vnet9")
    # Receivers discard this packet unless they share a key with the guest.
    assert (found := passing(FORBIDDEN)) <= {"authentication header"}, found


async def a_lock_stays_while_libvirt_changes_it_and_ends_with_its_definition(
    host: LoneHost,
) -> None:
    nic = NicConfig(device="0", mac="02:00:00:00:00:09", bridge="br0", addresses=("192.0.2.9",))
    vm = await host.start_guest("shop", nic)
    await until(lambda: nic.mac in enforcement.list_table(LOCK_TABLE))
    # The agent loads its rules again once it knows the device's owner, which would disturb ebtables.
    await until(lambda: any(x and x.nic.vm_uuid == vm for x in host.frame_filter._taps.values()))
    await host.frame_filter.wait_until_enforced()
    sh("virsh nwfilter-binding-delete vnet0")
    await host.frame_filter.wait_until_enforced()
    assert nic.mac in enforcement.list_table(LOCK_TABLE)
    await host.hypervisor.unpause(vm, 1)
    await host.hypervisor.change(vm, 1, AttachNic(nic=replace(nic, addresses=())))
    await host.hypervisor.pause(vm, 1)
    await until(lambda: nic.mac not in enforcement.list_table(LOCK_TABLE))
    await host.hypervisor.destroy(vm, 1)


async def a_guest_without_ipv4_probes_no_ipv4_address(host: LoneHost) -> None:
    await lock(host, OWN6)
    assert not passing({"probe": f.frame(f.ARP, f.arp(str(ip_address(0)), OTHER4))})


async def a_link_local_address_stays_with_its_first_user(host: LoneHost) -> None:
    await lock(host, OWN6)
    assert passing({"use": udp6(OTHER_RANDOM, OTHER_MAC)}, "neighbor", "guest")
    await lock(host, OWN4, OWN6)  # The rules are loaded again.
    claims = {
        "source": udp6(OTHER_RANDOM),
        "advertisement": advertise(OTHER_RANDOM),
        "solicitation": solicit(OTHER6, source=OTHER_RANDOM),
    }
    # A clone must learn that its address is taken.
    assert (found := passing({"probe": probe(OTHER_RANDOM)} | claims)) == {"probe"}, found
    await lock(host, OWN6, OTHER_RANDOM)
    assert passing(claims) == {*claims}
    sh("nft list ruleset 2>&1")


async def a_guest_cannot_take_the_address_of_a_router_or_a_starting_machine(host: LoneHost) -> None:
    await lock(host, OWN6)
    router, starting = "fe80::1", "fe80::2"
    assert passing({"claim": advertise(router)})
    frames = {
        "router": icmp(ADVERTISE_ROUTER, bytes(12), router, OTHER_MAC),
        "probe": icmp(f.SOLICITATION, bytes(4) + ip_address(starting).packed, "::", OTHER_MAC),
    }
    assert passing(frames, "neighbor", "guest") == {*frames}
    claims = {"probe": probe(starting), "answer": advertise(starting), "router": advertise(router)}
    assert (found := passing(claims)) == set(), found


async def a_new_lock_passes_no_claim_before_the_agent_has_seen_it(host: LoneHost) -> None:
    claims = {"other": advertise(OTHER6), "own": advertise(OWN6)}
    with patch.object(Bindings, "read", return_value={}):
        await lock(host, OWN6)
        assert not passing(claims)
        # The code is not reset, so the receiver discards the packet.
        assert passing({"forged": FORBIDDEN["forged check"]}) == {"forged"}
    await host.frame_filter.wait_until_enforced()
    assert passing(claims) == {"own"}


async def a_lock_is_not_weaker_without_nft(host: LoneHost) -> None:
    await lock(host, OWN6)
    with patch.object(enforcement, "load_rules", return_value="nft is missing"):
        sh("nft delete table bridge vmpool_locks")
        await until(lambda: host.frame_filter.error)
        assert not passing({"claim": advertise(OTHER6)})
    await host.frame_filter.wait_until_enforced()
    assert passing({"own": advertise(OWN6)})


async def linux_configures_itself_behind_a_lock(host: LoneHost) -> None:
    """The guest gets a random link-local address and a SLAAC address, and answers for both."""
    automatic = "2001:db8:bad::ff:fe00:66"
    await lock(host, automatic)
    sh("ip netns add guest; ip link set guest netns guest; ip netns add lan")
    sh("ip link set neighbor netns lan; ip -n lan link set neighbor up")
    sh("ip -n lan address add 2001:db8:bad::1/64 dev neighbor nodad")
    sh(f"ip -n guest link set guest up; ip -n guest address add {RANDOM}/64 dev guest")
    with f.wire_in(Path("/run/netns/lan"), "neighbor") as router:
        sent = f.frame(f.IPV6, f.router_advertisement(), source=OTHER_MAC, to="33:33:00:00:00:01")
        await until(
            lambda: router.send(sent) and automatic in sh("ip -n guest address show -tentative")
        )
    await until(lambda: RANDOM in sh("ip -n guest address show -tentative"))
    for address in (RANDOM, automatic):
        entry = f"{address} dev neighbor"
        await until(
            lambda x=entry: (
                f.GUEST_MAC  # type: ignore[misc]
                in sh(f"ip -n lan neighbor replace {x} use; ip -n lan neighbor show {x}")
            )
        )
    sh(
        "ip -n lan address add fe80::99/64 dev neighbor nodad; ip -n guest address add fe80::99/64 dev guest"
    )
    await until(lambda: "fe80::99" in sh("ip -n guest address show dadfailed"))


async def a_guest_cannot_fill_the_sets(host: LoneHost) -> None:
    await lock(host, OWN6)
    flood = {str(n): udp6(f"fe80::5:{n}") for n in range(4 * NEW_ADDRESSES_MAX)}
    assert 0 < len(passing(flood)) <= NEW_ADDRESSES_MAX + 1
    assert passing({"known": udp6("fe80::5:0")})
    sh("nft flush set bridge vmpool_locks newcomers")


async def the_listing_can_be_loaded_again(host: LoneHost) -> None:
    """Administrators save their firewall with `nft list ruleset`."""
    await lock(host, OWN4, OWN6)
    assert passing({"use": udp6(RANDOM)})
    sh("nft list table bridge vmpool_locks | sed s/vmpool_locks/saved/ | nft --check --file - 2>&1")


async def a_removed_bridge_leaves_no_rules_and_is_no_lapse(host: LoneHost) -> None:
    await lock(host, OWN6)
    before = enforcement.list_table(LOCK_TABLE).count("{")
    host.frame_filter.take_lapse()
    for script in (ADD_BRIDGE, "ip link delete spare; ip link delete trial"):
        sh(script)
        await host.frame_filter.wait_until_enforced()
    assert enforcement.list_table(LOCK_TABLE).count("{") == before
    assert not host.frame_filter.take_lapse()


# The first story needs an unlocked device, and the last one moves the devices away.
STORIES: Final[dict[str, Callable[[LoneHost], Awaitable[None]]]] = {
    story.__name__: story
    for story in (
        only_the_guests_own_addresses_pass,
        the_agents_rules_hold_without_those_of_libvirt,
        a_lock_stays_while_libvirt_changes_it_and_ends_with_its_definition,
        a_guest_without_ipv4_probes_no_ipv4_address,
        a_link_local_address_stays_with_its_first_user,
        a_guest_cannot_take_the_address_of_a_router_or_a_starting_machine,
        a_new_lock_passes_no_claim_before_the_agent_has_seen_it,
        a_lock_is_not_weaker_without_nft,
        a_guest_cannot_fill_the_sets,
        the_listing_can_be_loaded_again,
        a_removed_bridge_leaves_no_rules_and_is_no_lapse,
        linux_configures_itself_behind_a_lock,
    )
}


async def main(names: list[str]) -> None:
    async with lone_host() as host:
        sh(PREPARE)
        await until(lambda: sh("bridge link").count("master tenants state forwarding") == 2)
        for name in names:
            result = "ok"
            try:
                await STORIES[name](host)
            except (AssertionError, OSError, subprocess.CalledProcessError) as error:
                result = traceback.format_exc() + str(getattr(error, "output", ""))
            sys.stdout.write(json.dumps([name, result]) + "\n")
            sys.stdout.flush()


if __name__ == "__main__":
    with (
        patch.object(address_locks, "PROBE_TIMEOUT_S", 600),
        patch.object(frame_filter, "DEBOUNCE_DELAY_S", 0.05),
        patch.object(frame_filter, "ENFORCE_INTERVAL_S", 600),
    ):
        asyncio.run(main(sys.argv[1:]))
