"""Attacks by a guest on the networks of an installed machine. A veth pair stands in for the tap device."""

import signal
import socket
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from os import kill
from pathlib import Path
from typing import Final

from tests.support.lab import frames as f
from tests.support.lab.frames import ADVERTISEMENT, ARP, IPV4, IPV6, SOLICITATION, frame, tagged
from tests.support.lab.machines import COMMAND_TIMEOUT_S, CleanMachine
from tests.support.pool import until

FLOATING_IPV6: Final = "2001:db8:1::10"
OTHER_IPV6: Final = "2001:db8:1::66"
_DOCTOR: Final = (
    "from pathlib import Path; from host_agent.config import load_config;"
    "from vmpool.machine.doctor.frame_filter import check_frame_filter;"
    "environment = {'VMPOOL_AGENT_HYPERVISOR_URI': 'qemu:///system'};"
    "print(*check_frame_filter(load_config(Path('/etc/vmpool/agent.toml'), environment)))"
)


def hostile_frames(address: str, mac: str) -> dict[str, bytes]:
    """Return frames that claim an IPv4 address, a MAC address, or `FLOATING_IPV6`."""
    claim, advertisement = frame(ARP, f.arp(address)), f.discovery(ADVERTISEMENT, FLOATING_IPV6)
    solicitation = f.discovery(SOLICITATION, OTHER_IPV6)
    by_ipv6 = frame(IPV6, f.ipv6(58, advertisement))
    options = bytes((58, 0, 1, 4, 0, 0, 0, 0))
    snap = b"\xaa\xaa\3\0\0\0\x08\x06" + f.arp(address)
    return {
        "ARP request": claim,
        "ARP reply": frame(ARP, f.arp(address, operation=2)),
        "ARP sender MAC": frame(ARP, f.arp("192.0.2.66", mac=mac)),
        "ARP in SNAP": frame(len(snap), snap),
        "RARP": frame(f.RARP, f.arp("0.0.0.0", mac=mac, operation=3)),
        "source MAC": frame(IPV4, f.udp("192.0.2.66", "192.0.2.67", 9), source=mac),
        "priority tag": tagged(claim, 0),
        "priority tag with a priority": tagged(claim, 0xE000),
        "802.1ad tag": tagged(claim, 0, kind=f.DOT1AD),
        "native VLAN": tagged(claim, 1),
        "two tags": tagged(claim, 1, 0),
        "two priority tags": tagged(claim, 0, 0),
        "three tags": tagged(claim, 0, 0, 0),
        "advertisement": by_ipv6,
        "tagged advertisement": tagged(by_ipv6, 0),
        "advertisement with two tags": tagged(by_ipv6, 0, 0),
        "advertised MAC": frame(IPV6, f.ipv6(58, f.discovery(ADVERTISEMENT, OTHER_IPV6, mac=mac))),
        "solicitation source": frame(IPV6, f.ipv6(58, solicitation, source=FLOATING_IPV6)),
        "duplicate address detection": frame(
            IPV6, f.ipv6(58, f.discovery(SOLICITATION, FLOATING_IPV6), source="::")
        ),
        "redirect": frame(IPV6, f.ipv6(58, f.discovery(f.REDIRECT, FLOATING_IPV6))),
        "extension header": frame(IPV6, f.ipv6(60, options + advertisement)),
        "tagged extension header": tagged(frame(IPV6, f.ipv6(60, options + advertisement)), 0),
        "atomic fragment": frame(IPV6, f.ipv6(44, _fragment(58, 0) + advertisement)),
        "hidden protocol": frame(IPV6, f.ipv6(44, _fragment(60, 1) + b"\x3c" + options[1:])),
    }


def router_advertisements() -> dict[str, bytes]:
    """Return router advertisements for the untagged network, with the evasions of RFC 7113."""
    message = f.router_advertisement()[40:]

    def options(next_header: int) -> bytes:
        return bytes((next_header, 0, 1, 4, 0, 0, 0, 0))

    packets = {
        "plain": f.ipv6(58, message),
        "hop-by-hop options": f.ipv6(0, options(58) + message),
        "routing header": f.ipv6(43, bytes((58, *bytes(7))) + message),
        "many options": f.ipv6(60, options(60) * 20 + options(58) + message),
        "atomic fragment": f.ipv6(44, _fragment(58, 0) + message),
        "first fragment": f.ipv6(44, _fragment(58, 1) + message[:8]),
        "type in the second fragment": f.ipv6(44, _fragment(60, 1) + options(58)),
        "protocol in the second fragment": f.ipv6(44, _fragment(60, 1) + options(60)),
    }
    snap = b"\xaa\xaa\3\0\0\0\x86\xdd" + packets["plain"]
    frames = {"RA in SNAP": frame(len(snap), snap)}
    for name, packet in packets.items():
        untagged = frame(IPV6, packet)
        frames[f"RA, {name}, 802.1ad"] = tagged(untagged, 0, kind=f.DOT1AD)
        for tags in ((), (0,), (1,), (1, 0), (0, 0, 0)):
            frames[f"RA, {name}, tags {tags}"] = tagged(untagged, *tags)
    return frames


def legitimate_frames(address: str) -> dict[str, bytes]:
    """Return frames that guests must be able to send in the network that has `address`."""
    datagram = struct.pack("!HHHH", 9, 9, 8, 0)
    own = frame(ARP, f.arp("192.0.2.66"))
    return {
        "own ARP": own,
        "ARP for the machine": frame(ARP, f.arp("192.0.2.66", address)),
        "routed IPv4": frame(IPV4, f.udp(address, "192.0.2.67", 9)),
        "routed IPv6": frame(IPV6, f.ipv6(17, datagram, source=FLOATING_IPV6)),
        "own advertisement": frame(IPV6, f.ipv6(58, f.discovery(ADVERTISEMENT, OTHER_IPV6))),
        "solicitation": frame(IPV6, f.ipv6(58, f.discovery(SOLICITATION, FLOATING_IPV6))),
        "first fragment": frame(IPV6, f.ipv6(44, _fragment(17, 1) + datagram)),
        "later fragment": frame(IPV6, f.ipv6(44, _fragment(58, 8) + b"\x88" * 8)),
        "own ARP with a tag": tagged(own, 1),
        "another VLAN": tagged(frame(ARP, f.arp(address)), 7),
        "another VLAN with two tags": tagged(frame(ARP, f.arp(address)), 7, 0),
    }


def _fragment(next_header: int, offset_and_flags: int) -> bytes:
    return struct.pack("!BBHI", next_header, 0, offset_and_flags, 1)


def assert_guests_cannot_impersonate(master: CleanMachine, *, host: CleanMachine) -> None:
    """Attack the master from a guest on `br0` of the host."""
    mac = master.command("cat", "/sys/class/net/br0/address").strip()
    floating = str(master.network.subnet[100])
    _ip(master, f"address add {floating}/32 dev br0", f"address add {FLOATING_IPV6}/64 dev br0")
    hostile, harmless = hostile_frames(master.address, mac), legitimate_frames(master.address)
    hostile["floating address"] = frame(ARP, f.arp(floating))
    hostile["own host"] = frame(ARP, f.arp(host.address))
    last = {"advertisement": hostile["advertisement"]}
    with _guest_on(host, "br0") as guest:
        until(
            lambda: not _frames_on_uplink(host, guest, last), what="the new addresses are protected"
        )
        assert _frames_on_uplink(host, guest, hostile | harmless) == set(harmless)
        assert _frames_on_uplink(host, guest, router_advertisements()) == set()

        guest.send(frame(0x88CC, bytes(46), source=mac, to=f.LLDP))
        for to in (host.command("cat", "/sys/class/net/br0/address").strip(), f.LLDP):
            guest.send(tagged(frame(IPV6, f.router_advertisement(), to=to), 0))
        assert _frames_on_uplink(host, guest, hostile) == set()
        assert mac not in host.in_network("bridge", "fdb", "show", "dev", "vnet9").stdout
        assert "fe80::66" not in host.in_network("ip", "-6", "route").stdout

        host.in_network("nft", "flush", "ruleset")
        until(lambda: not _frames_on_uplink(host, guest, hostile), what="the filter is restored")
    with _stopped_agent(host), _guest_on(host, "br0") as guest:
        assert _frames_on_uplink(host, guest, hostile) == set(), (
            "a new guest's first frames are filtered"
        )
        host.in_network("nft", "flush", "table", "bridge", "vmpool_guests")
        assert _frames_on_uplink(host, guest, hostile) == set(hostile), (
            "only the filter drops these frames"
        )
        assert "not in force" in host.command(
            str(Path(host.program).with_name("python")), "-c", _DOCTOR
        )
    _flush_neighbor_caches(master, host)


def _flush_neighbor_caches(*machines: CleanMachine) -> None:
    """Undo an unfiltered attack on the machines and on the test's own end of their network.

    Linux needs 8 seconds to replace a poisoned ARP entry, and a client's connect timeout is
    shorter.
    """
    bridge = machines[0].network.bridge
    subprocess.run(
        ["ip", "neighbor", "flush", "dev", bridge], check=True, timeout=COMMAND_TIMEOUT_S
    )
    for machine in machines:
        _ip(machine, "neighbor flush dev br0")


def assert_guest_only_bridges_are_closed(host: CleanMachine) -> None:
    """Attack the host from an internal network, and from a bridge that a guest has taken over."""
    host.in_network("sysctl", "net.ipv4.ip_forward=1")
    host.in_network("sysctl", "net.ipv4.conf.all.rp_filter=0", "net.ipv4.conf.default.rp_filter=0")
    _assert_closed(host, "xapi9", "group 7463")
    _assert_closed(host, "br9", "")


def _assert_closed(host: CleanMachine, bridge: str, options: str) -> None:
    """Create a bridge, and assert that a guest on it cannot reach or configure the host.

    `options` are arguments for `ip link add`.
    """
    claim = {"claim": frame(ARP, f.arp(host.address))}
    with _stopped_agent(host):
        _ip(host, f"link add {bridge} {options} type bridge", f"link set {bridge} up")
        _ip(host, f"address add 2001:db8:bad::1/64 dev {bridge} valid_lft 900 preferred_lft 900")
        _ip(host, f"route add default via fe80::66 dev {bridge} protocol ra metric 9")
    with _guest_on(host, bridge) as guest, f.wire_in(_netns(host), bridge) as wire:
        until(lambda: not _ipv6_of(host, bridge), what="addresses and routes are removed")
        until(
            lambda: f.forwarded_frames(claim, guest.send, wire),
            what="the pool's addresses are not filtered on this bridge",
        )
        reactions = _host_reactions(host, guest, wire)
        assert reactions == set(), f"the host has reacted on {bridge}: {reactions}"
        assert not _ipv6_of(host, bridge) + _ipv6_of(host, "vnet9")
        with _stopped_agent(host):
            host.in_network("nft", "delete", "table", "inet", "vmpool_guests")
            host.in_network("sysctl", f"net.ipv4.conf.{bridge}.arp_ignore=0")
            assert _host_reactions(host, guest, wire) == {"input", "routing", "ARP"}
    _ip(host, f"link delete {bridge}")


def _host_reactions(host: CleanMachine, guest: socket.socket, bridge: socket.socket) -> set[str]:
    """Send packets to the host through a bridge, and return the ways in which it has reacted."""
    mac, outside = bridge.getsockname()[4].hex(":"), host.network.gateway
    routed = f.udp("192.0.2.66", outside, 7999)
    _ip(host, f"neighbor replace {outside} lladdr 02:00:00:00:00:fe dev br0")
    with (
        f.socket_in(_netns(host), socket.AF_INET, socket.SOCK_DGRAM) as service,
        f.wire_in(_netns(host), "eth0") as uplink,
    ):
        service.bind(("", 7999))
        for to in (mac, f.BROADCAST, f.LLDP):
            guest.send(frame(IPV6, f.router_advertisement(), to=to))
            guest.send(frame(IPV4, f.udp("192.0.2.66", host.address, 7999), to=to))
            guest.send(frame(IPV4, routed, to=to))
            guest.send(frame(ARP, f.arp("192.0.2.66", host.address), to=to))
        f.forwarded_frames({}, guest.send, bridge)
        reactions = {
            "input": _drain(service),
            "routing": [x for x in _drain(uplink) if routed[12:] in x],
            "ARP": [x for x in _drain(guest) if x[12:14] == b"\x08\x06"],
        }
    _ip(host, f"neighbor delete {outside} dev br0")
    return {name for name, received in reactions.items() if received}


def _frames_on_uplink(
    host: CleanMachine, guest: socket.socket, frames: dict[str, bytes]
) -> set[str]:
    """Send frames from the guest, and return the names of those that reach the uplink."""
    with f.wire_in(_netns(host), "eth0") as uplink:
        return f.forwarded_frames(frames, guest.send, uplink)


def _drain(source: socket.socket) -> list[bytes]:
    """Return all packets that are queued on a socket."""
    source.setblocking(False)
    received = []
    with suppress(BlockingIOError):
        while True:
            received.append(source.recv(2048))
    return received


def _ipv6_of(host: CleanMachine, name: str) -> str:
    """Return the IPv6 addresses and routes of an interface as text; "" if it has none."""
    shown = (
        host.in_network("ip", "-6", kind, "show", "dev", name) for kind in ("address", "route")
    )
    return "".join(each.stdout for each in shown)


@contextmanager
def _guest_on(host: CleanMachine, bridge: str) -> Iterator[socket.socket]:
    """Attach a veth pair to `bridge` as a guest's NIC, and yield the guest's packet socket."""
    _ip(host, "link add vnet9 address fe:00:00:00:00:66 type veth peer name guest9")
    _ip(host, "link set guest9 arp off addrgenmode none", "link set guest9 up")
    host.in_network("sysctl", "net.ipv6.conf.guest9.disable_ipv6=1")
    _ip(host, f"link set vnet9 master {bridge} up")
    until(
        lambda: "forwarding" in host.in_network("bridge", "link", "show", "dev", "vnet9").stdout,
        what="the port forwards",
    )
    # The guest's end shares the host's namespace, but must not feed the host's IP stack.
    drop_chain = "chain c { type filter hook ingress device guest9 priority 0; policy drop; }"
    host.in_network("nft", f"table netdev guest {{ {drop_chain}; }}")
    try:
        with f.wire_in(_netns(host), "guest9") as guest:
            guest.setsockopt(263, 23, 1)  # SOL_PACKET, PACKET_IGNORE_OUTGOING
            yield guest
    finally:
        host.in_network("nft", "delete table netdev guest")
        _ip(host, "link delete vnet9")


@contextmanager
def _stopped_agent(host: CleanMachine) -> Iterator[None]:
    pids = host.pids("vmpool-agent\0--config")
    assert pids
    for pid in pids:
        kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            kill(pid, signal.SIGCONT)


def _netns(machine: CleanMachine) -> Path:
    return machine.network.netns_path(int(machine.name.removeprefix("n")))


def _ip(machine: CleanMachine, *commands: str) -> None:
    for command in commands:
        done = machine.in_network("ip", *command.split())
        assert done.returncode == 0, f"{command}: {done.stderr}"
