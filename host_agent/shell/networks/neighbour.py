"""Connects to a guest as its neighbour: a program of its own, with an interface in the guest's network and nothing else.

Nobody gives out addresses there. IPv6 needs none, and a guest names its own when it is asked for its multicast groups. With
IPv4 it names its address when it looks for somebody, by ARP; one that asks for an address by DHCP gets one, if dnsmasq is
installed, as it is where libvirt has networks of its own.

That is for a guest that is ALONE. Among others that do their work it is QUIET: it takes no address that may be theirs and
gives out none, so that only IPv6 is left.

Arguments: port, seconds, ALONE or QUIET, MACs. Exit code: 0 if one of them accepts a connection, CLOSED if not.
"""

import select
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

INTERFACE: Final = "neighbour"
CLOSED: Final = 3
ALONE, QUIET = "alone", "quiet"
# Follows from its MAC, so that no guest has it.
OWN_IPV6: Final = "fe80::76:6dff:fe70:6f6c/64"
ARP, IPV6, ALL = 0x0806, 0x86DD, 0x0003
PACKET_BYTES_MAX: Final = 65_536
# "Which groups are you in?", and the option without which guests ignore it (RFC 2710).
QUERY, ROUTER_ALERT = b"\x82\0\0\0\0\1\0\0" + bytes(16), b"\0\0\5\2\0\0\1\0"
# Addresses for guests that ask: of the block for examples (RFC 5737), which no network uses.
OWN: Final = "192.0.2.1/24"
GIVEN_MAX: Final = 120
DHCP: Final = (
    *("setpriv", "--pdeathsig", "KILL", "dnsmasq", "--conf-file=/dev/null", "--user=root"),
    *("--keep-in-foreground", "--pid-file", "--port=0", f"--interface={INTERFACE}", "--no-ping"),
    *("--leasefile-ro", "--dhcp-authoritative", "--dhcp-range=192.0.2.0,static"),
)


class Neighbour:
    """Looks for one open port."""

    def __init__(self, port: int, macs: list[bytes], *, is_quiet: bool) -> None:
        self.port, self.is_quiet = port, is_quiet
        self.given = {mac: bytes((192, 0, 2, 2 + 2 * n)) for n, mac in enumerate(macs[:GIVEN_MAX])}
        self.knocked: set[bytes] = set()
        self.waiting: list[socket.socket] = []

    def is_open(self, seconds: float) -> bool:
        """Return whether a guest accepts a connection in time."""
        if not self.is_quiet:
            _ip("address", "add", OWN, "dev", INTERFACE)
        _ip("address", "add", OWN_IPV6, "dev", INTERFACE, "nodad")
        _ip("link", "set", INTERFACE, "allmulticast", "on", "up")
        wire = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ALL))
        wire.bind((INTERFACE, ALL))
        for mac, address in self.given.items():
            self.knock(mac, address)
        _ask_for_groups()
        deadline = time.monotonic() + seconds
        while (left := deadline - time.monotonic()) > 0:
            heard, answered, _ = select.select([wire], self.waiting, [], left)
            for each in answered:
                self.waiting.remove(each)
                with suppress(OSError):
                    each.getpeername()
                    return True
            if wire in heard:
                packet, (_, kind, _, _, mac) = wire.recvfrom(PACKET_BYTES_MAX)
                if mac in self.given:
                    self.knock(mac, _sender(packet, kind))
        return False

    def knock(self, mac: bytes, address: bytes) -> None:
        """Begin a connection to this address of a guest."""
        lengths = {16} if self.is_quiet else {4, 16}
        if len(address) not in lengths or not any(address) or address in self.knocked:
            return
        self.knocked.add(address)
        family = socket.AF_INET if len(address) == 4 else socket.AF_INET6
        text = socket.inet_ntop(family, address)
        if family == socket.AF_INET and address != self.given.get(mac):
            _ip("address", "replace", f"{socket.inet_ntoa(_beside(address))}/31", "dev", INTERFACE)
        _ip("neighbour", "replace", text, "lladdr", mac.hex(":"), "dev", INTERFACE)
        knocking = socket.socket(family, socket.SOCK_STREAM)
        knocking.setblocking(False)
        scope = (0, socket.if_nametoindex(INTERFACE)) if family == socket.AF_INET6 else ()
        knocking.connect_ex((text, self.port, *scope))
        self.waiting.append(knocking)


def _ip(*arguments: str) -> None:
    subprocess.run(("ip", *arguments), check=True)  # noqa: S603, S607 - addresses, no shell


def _ask_for_groups() -> None:
    with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as wire:
        wire.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_HOPOPTS, ROUTER_ALERT)
        wire.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 1)
        wire.sendto(QUERY, ("ff02::1", 0, 0, socket.if_nametoindex(INTERFACE)))


def _sender(packet: bytes, kind: int) -> bytes:
    """Return the link-local address or, of ARP, the IPv4 address from which a packet comes; else none."""
    if kind == ARP:
        return packet[14:18]
    return packet[8:24] if kind == IPV6 and packet[8:10] == b"\xfe\x80" else b""


def _beside(address: bytes) -> bytes:
    """Return the address from which we speak to a guest: in its network, however small that is."""
    return address[:3] + bytes((address[3] ^ 1,))


@contextmanager
def _dhcp(given: dict[bytes, bytes]) -> Iterator[None]:
    """Meanwhile, guests that ask for an address get this one."""
    if not (given and shutil.which("dnsmasq")):
        yield
        return
    hosts = (f"--dhcp-host={mac.hex(':')},{socket.inet_ntoa(each)}" for mac, each in given.items())
    with subprocess.Popen((*DHCP, *hosts)) as server:  # noqa: S603 - addresses, no shell
        try:
            yield
        finally:
            server.kill()


if __name__ == "__main__":
    guests = [bytes.fromhex(mac.replace(":", "")) for mac in sys.argv[4:]]
    looking = Neighbour(int(sys.argv[1]), guests, is_quiet=sys.argv[3] == QUIET)
    with _dhcp({} if looking.is_quiet else looking.given):
        found = looking.is_open(float(sys.argv[2]))
    sys.exit(0 if found else CLOSED)
