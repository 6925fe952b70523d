"""The kernel's verdicts on generated frames equal those of a model. See test_stock_kernel.py."""

import socket
import struct
from contextlib import suppress
from dataclasses import dataclass, replace
from ipaddress import ip_address
from itertools import count

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from host_agent.shell.networks.netlink import NETLINK_NETFILTER, query
from shared.network.security_rules import parse_rule
from tests.contract.networks.rig import Host, sh

MACS = {"a": "02:00:00:00:00:0a", "b": "02:00:00:00:00:0b", "lan": "02:00:00:00:00:0c"}
FORGED, BROADCAST = "02:00:00:00:00:ff", "ff:ff:ff:ff:ff:ff"
ADDRESSES = {4: ["10.0.0.1", "10.0.1.1", "10.1.0.1"], 6: ["fd00::1", "fd00:1::1", "2001:db8::1"]}
PREFIXES = ["10.0.0.0/8", "10.0.0.0/16", "10.0.0.1", "10.1.0.0/24", "fd00::/16", "fd00::1", "::/0"]
NUMBERS = count()


@dataclass(frozen=True)
class Packet:
    port: str
    source_mac: str
    destination_mac: str
    source: str
    destination: str
    protocol: int
    ports: tuple[int, int]
    is_fragmented: bool
    is_tagged: bool


def subsets(values):
    return st.lists(st.sampled_from(values), max_size=3, unique=True).map(",".join)


@st.composite
def rules(draw):
    direction, word = draw(st.sampled_from([("in", "from"), ("out", "to")]))
    protocol = draw(st.sampled_from(["any", "udp", "tcp", "udp", "icmp", "253"]))
    ports = draw(subsets(["22", "20-80", "80", "81-90"])) if protocol in {"tcp", "udp"} else ""
    prefixes = draw(subsets(PREFIXES))
    return f"{direction} {protocol} {ports} {prefixes and word} {prefixes}"


@st.composite
def exchanges(draw):
    """Draw a packet, and others with the same addresses from any port, most of them replies."""
    version = draw(st.sampled_from([4, 6]))
    source, destination, _ = draw(st.permutations(ADDRESSES[version]))
    protocol = draw(st.sampled_from([17, 6, 17, 253, 1 if version == 4 else 58]))
    ports = draw(st.tuples(*[st.sampled_from([22, 80, 85, 1000])] * 2))
    sender, receiver, other = draw(st.permutations(list(MACS)))
    packets, rarely = [], st.sampled_from([False] * 5 + [True])
    for is_reply in [False, *draw(st.lists(st.sampled_from([True, True, False]), max_size=3))]:
        port, to = (receiver, sender) if is_reply else (sender, receiver)
        port = draw(st.sampled_from([port] * 4 + [other]))
        packet = Packet(
            port,
            draw(st.sampled_from([MACS[port]] * 3 + [FORGED, MACS[to]])),
            draw(st.sampled_from([MACS[to]] * 5 + [FORGED, BROADCAST])),
            *(source, destination, protocol, ports, draw(rarely), draw(rarely)),
        )
        reply = replace(packet, source=destination, destination=source, ports=ports[::-1])
        packets.append(reply if is_reply else packet)
    return packets


class Model:
    """A NIC passes what its rules allow, and the replies to what it has passed."""

    def __init__(self, groups):
        self.rules = {nic: [parse_rule(x) for y in each for x in y] for nic, each in groups.items()}
        self.flows = {}

    def allows(self, nic, is_incoming, remote, protocol, port):
        return any(
            x.is_incoming == is_incoming
            and x.protocol in {None, 1 if protocol == 58 else protocol}
            and (not x.ports or any(first <= port <= last for first, last in x.ports))
            and (not x.prefixes or any(ip_address(remote) in prefix for prefix in x.prefixes))
            for x in self.rules[nic]
        )

    def receivers(self, packet):
        owner = next((name for name, mac in MACS.items() if mac == packet.destination_mac), None)
        is_tracked = packet.port in self.rules or owner in self.rules
        is_tracked &= not packet.is_tagged and packet.destination_mac != BROADCAST
        ports = packet.ports if packet.protocol in {6, 17} else (0, 0)
        key = packet.protocol, packet.source, packet.destination, ports
        reverse = packet.protocol, packet.destination, packet.source, ports[::-1]
        is_reply = is_tracked and reverse in self.flows and packet.protocol not in {1, 58}
        flow = self.flows[reverse] if is_reply else self.flows.get(key, {}) if is_tracked else {}
        # The kernel reassembles only what it tracks. The last fragment has no ports.
        ports = ports if is_tracked or not packet.is_fragmented else (0, 0)

        def is_passed(nic, is_to_guest):
            remote = packet.source if is_to_guest else packet.destination
            if nic not in self.rules or packet.is_tagged:
                return nic not in self.rules
            if is_reply and flow.get(not is_to_guest) == nic:
                return self.allows(nic, not is_to_guest, remote, packet.protocol, ports[0])
            is_allowed = self.allows(nic, is_to_guest, remote, packet.protocol, ports[1])
            if is_allowed and not is_reply:
                flow[is_to_guest] = nic
            return is_allowed

        if not is_passed(packet.port, False):
            return set()
        # A bridge floods the port that was added last first.
        exits = [x for x in ([owner] if owner else reversed(MACS)) if x != packet.port]
        reached = {x for x in exits if is_passed(x, True)}
        if reached and is_tracked and not is_reply:
            self.flows[key] = flow
        return reached


def checksum(data):
    total = sum(struct.unpack(f"!{len(data) // 2}H", data))
    return struct.pack("!H", 0xFFFF - (total % 0xFFFF or 0xFFFF) or 0xFFFF)


def frames(packet, number, tag):
    source, destination = (ip_address(x).packed for x in (packet.source, packet.destination))
    body, protocol = bytes(1_240 if packet.is_fragmented else 40) + tag, packet.protocol
    header, at = {
        17: (struct.pack("!HHHH", *packet.ports, 8 + len(body), 0), 6),
        6: (struct.pack("!HHIIHHHH4x", *packet.ports, 1, 0, 0x6002, 1000, 0, 0), 16),
        1: (bytes([8, 0, 0, 0, 0, 1, 0, 1]), 2),
        58: (bytes([128, 0, 0, 0, 0, 1, 0, 1]), 2),
        253: (bytes(8), 2),
    }[protocol]
    data = header + body
    pseudo = (
        b"" if protocol == 1 else source + destination + struct.pack("!HH", protocol, len(data))
    )
    data = data[:at] + checksum(pseudo + data) + data[at + 2 :]
    # A bridge drops the IPv6 fragments that it has reassembled if none had 1,280 bytes.
    parts = (
        [(0, 1, data[:1_240]), (1_240, 0, data[1_240:])] if packet.is_fragmented else [(0, 0, data)]
    )
    ethernet = bytes.fromhex((packet.destination_mac + packet.source_mac).replace(":", ""))
    ethernet += b"\x81\x00\x00\x07" * packet.is_tagged
    for offset, has_more, part in parts:
        if len(source) == 4:
            fields = (
                0x4500,
                20 + len(part),
                number & 0xFFFF,
                has_more << 13 | offset // 8,
                64,
                protocol,
            )
            first = struct.pack("!HHHHBB", *fields)
            addresses = source + destination
            yield ethernet + b"\x08\x00" + first + checksum(first + addresses) + addresses + part
        else:
            extension = (
                struct.pack("!BxHI", protocol, offset | has_more, number) * packet.is_fragmented
            )
            first = struct.pack(
                "!IHBB", 6 << 28, len(extension + part), 44 if extension else protocol, 64
            )
            yield ethernet + b"\x86\xdd" + first + source + destination + extension + part


@pytest.fixture(scope="module")
def rig(tmp_path_factory):
    sh("echo 1 >/proc/sys/net/ipv6/conf/default/disable_ipv6; ip link add br0 up type bridge")
    sockets = {}
    for name, mac in MACS.items():
        port = "uplink" if name == "lan" else f"vnet_{name}"
        sh(f"""ip link add {port} up master br0 type veth peer name end_{name}
            ip link set end_{name} up; bridge link set dev {port} learning off
            bridge fdb add {mac} dev {port} master static""")
        sockets[name] = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
        sockets[name].bind((f"end_{name}", 3))
        sockets[name].setblocking(False)
    host = Host(tmp_path_factory.mktemp("agent"), MACS)
    host.identify()
    return host, sockets


def has_received(end, tag):
    found = False
    with suppress(BlockingIOError):
        while True:
            found |= tag in end.recv(2000)
    return found


GROUPS = st.lists(st.lists(rules(), min_size=1, max_size=4), min_size=1, max_size=2)


@pytest.mark.parametrize("has_br_netfilter", [False, True])
def test_the_kernel_agrees_with_the_model(rig, has_br_netfilter):
    host, sockets = rig
    sh("modprobe br_netfilter" if has_br_netfilter else "test ! -d /proc/sys/net/bridge")
    verdicts = set()

    @settings(
        max_examples=40,
        deadline=None,
        derandomize=True,
        database=None,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    @given(
        st.fixed_dictionaries({"a": GROUPS}, optional={"b": GROUPS}),
        st.lists(exchanges(), min_size=25, max_size=30),
    )
    def check(groups, drawn):
        host.assign(**groups)
        list(query(NETLINK_NETFILTER, 0x102, 0x5, bytes(4)))  # Empty the table of connections.
        model, sent = Model(groups), []
        for packet in (x for exchange in drawn for x in exchange):
            number = next(NUMBERS)
            tag = b"tag!" + number.to_bytes(4)
            for frame in frames(packet, number, tag):
                sockets[packet.port].send(frame)
            reached = {x for x, end in sockets.items() if has_received(end, tag)} - {packet.port}
            related = [
                x
                for x in sent
                if {x.source, x.destination} == {packet.source, packet.destination}
                and x.protocol == packet.protocol
            ]
            if reached != model.receivers(packet):
                pytest.fail(
                    f"{reached} have got {packet}\nwith {groups}\nafter {related}", pytrace=False
                )
            sent.append(packet)
            verdicts.add("a" in reached)

    check()
    assert verdicts == {False, True}
