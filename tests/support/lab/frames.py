"""Builds the Ethernet frames of a hostile guest, and observes which of them pass a bridge."""

import secrets
import socket
import struct
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from tests.support.linux.network import join_network_namespace

GUEST_MAC: Final = "02:00:00:00:00:66"
GUEST_IPV6: Final = "fe80::66"
BROADCAST: Final = "ff:ff:ff:ff:ff:ff"
# Bridges pass frames for this address to the host without consulting nftables.
LLDP: Final = "01:80:c2:00:00:0e"
ARP, RARP, IPV4, IPV6, DOT1Q, DOT1AD = 0x0806, 0x8035, 0x0800, 0x86DD, 0x8100, 0x88A8
SOLICITATION, ADVERTISEMENT, REDIRECT = 135, 136, 137
_ALL: Final = 0x0003
_TIMEOUT_S: Final = 20.0


def mac_bytes(mac: str) -> bytes:
    return bytes.fromhex(mac.replace(":", ""))


def frame(kind: int, payload: bytes, *, source: str = GUEST_MAC, to: str = BROADCAST) -> bytes:
    """Return an Ethernet frame with the EtherType `kind`."""
    return mac_bytes(to) + mac_bytes(source) + struct.pack("!H", kind) + payload


def tagged(untagged: bytes, *tags: int, kind: int = DOT1Q) -> bytes:
    """Return the frame with these VLAN tags, outermost first, of the EtherType `kind`."""
    return untagged[:12] + b"".join(struct.pack("!HH", kind, tag) for tag in tags) + untagged[12:]


def arp(sender: str, target: str = "", *, mac: str = GUEST_MAC, operation: int = 1) -> bytes:
    """Return an ARP packet. Without `target`, it is a gratuitous ARP for `sender`."""
    header = struct.pack("!HHBBH", 1, IPV4, 6, 4, operation) + mac_bytes(mac)
    return header + ip_address(sender).packed + bytes(6) + ip_address(target or sender).packed


def ipv4(source: str, target: str, protocol: int, payload: bytes) -> bytes:
    start = struct.pack("!BBHHHBB", 0x45, 0, 20 + len(payload), 0, 0, 64, protocol)
    addresses = ip_address(source).packed + ip_address(target).packed
    return start + _checksum(start + addresses) + addresses + payload


def udp(source: str, target: str, port: int) -> bytes:
    return ipv4(source, target, 17, struct.pack("!HHHH", port, port, 8, 0))


def ipv6(next_header: int, payload: bytes, *, source: str = GUEST_IPV6) -> bytes:
    header = struct.pack("!IHBB", 6 << 28, len(payload), next_header, 255)
    return header + ip_address(source).packed + ip_address("ff02::1").packed + payload


def icmpv6(kind: int, body: bytes, *, source: str = GUEST_IPV6) -> bytes:
    addresses = ip_address(source).packed + ip_address("ff02::1").packed
    start = bytes((kind, 0))
    return (
        start + _checksum(addresses + struct.pack("!HH", 4 + len(body), 58) + start + body) + body
    )


def discovery(kind: int, target: str, *, mac: str = GUEST_MAC) -> bytes:
    """Return a neighbor solicitation or advertisement with a link-layer address option."""
    option = bytes((1 if kind == SOLICITATION else 2, 1)) + mac_bytes(mac)
    return icmpv6(kind, b"\x20\0\0\0" + ip_address(target).packed + option)


def router_advertisement() -> bytes:
    """Return a packet that offers a default route and the prefix 2001:db8:bad::/64."""
    prefix = struct.pack("!BBBBIII", 3, 4, 64, 0xC0, 3600, 3600, 0)
    body = struct.pack("!BBHII", 64, 0, 1800, 0, 0) + prefix + ip_address("2001:db8:bad::").packed
    return ipv6(58, icmpv6(134, body))


def _checksum(data: bytes) -> bytes:
    return struct.pack("!H", -int.from_bytes(data, "big") % 0xFFFF)


def socket_in(netns: Path, family: int, kind: int) -> socket.socket:
    """Return a new socket in the network namespace `netns`, without moving the caller."""

    def create() -> socket.socket:
        with netns.open("rb") as namespace:
            join_network_namespace(namespace)
        return socket.socket(family, kind)

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(create).result()


def wire_in(netns: Path, interface: str) -> socket.socket:
    """Return a packet socket that sends and receives all frames of an interface."""
    wire = socket_in(netns, socket.AF_PACKET, socket.SOCK_RAW)
    wire.bind((interface, _ALL))
    wire.settimeout(_TIMEOUT_S)
    return wire


def forwarded_frames(
    frames: Mapping[str, bytes], send: Callable[[bytes], object], wire: socket.socket
) -> set[str]:
    """Send frames, and return the names of those that appear on the wire.

    Each frame is recognized by a random multicast destination. A harmless last frame ends the wait.
    """
    marks = {b"\3" + secrets.token_bytes(5): name for name in frames}
    last = frame(0x88B6, secrets.token_bytes(46), source="02:00:00:00:00:67")
    for mark, name in marks.items():
        send(mark + frames[name][6:])
    send(last)
    seen, deadline = set[str](), time.monotonic() + _TIMEOUT_S
    while (received := wire.recv(2048)) != last:
        assert time.monotonic() < deadline, "the harmless frame has not arrived"
        seen.update(name for mark, name in marks.items() if received.startswith(mark))
    return seen
