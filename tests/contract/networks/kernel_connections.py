"""Real connections through security groups. See test_stock_kernel.py."""

import asyncio
import socket
import time
from itertools import count
from pathlib import Path

import pytest

from host_agent.shell.networks.group_filter import HOST_CONNECTIONS, can_filter
from tests.contract.networks.rig import Host, new_socket, passes, sh

NUMBERS = {"host": 1, "a": 2, "b": 3, "free": 4, "lan": 5}
# These are in another network, with the addresses of a and lan.
TWINS = {"twin": 2, "far": 5}
MACS = {name: f"02:00:00:00:00:0{number}" for name, number in (NUMBERS | TWINS).items()}
OPEN, CLOSED = count(2000), count(3000)
SERVER = ["out any", "in tcp 2000-2999", "in udp 2000-2999"]
TABLE_SIZE = Path("/proc/sys/net/netfilter/nf_conntrack_max")


def address_of(name, version=4):
    return f"{'192.0.2.' if version == 4 else 'fd00::'}{(NUMBERS | TWINS)[name]}"


def connect(source, target, ports=CLOSED, version=4):
    """Return the client's and the server's socket, or None if the connection times out."""
    address = address_of(target, version), next(ports)
    with new_socket(target, address[0]) as listener:
        listener.bind(address)
        listener.listen()
        client = new_socket(source, address[0])
        if client.connect_ex(address):
            return client.close()
        server = listener.accept()[0]
    server.settimeout(1.5)
    return client, server


def datagrams(source, target, ports, version=4):
    """Return two UDP sockets that are connected to each other."""
    ends = (
        (source, (address_of(source, version), next(CLOSED))),
        (target, (address_of(target, version), next(ports))),
    )
    pair = [new_socket(name, address[0], socket.SOCK_DGRAM) for name, address in ends]
    for end, (_, own), (_, other) in zip(pair, ends, ends[::-1], strict=True):
        end.bind(own)
        end.connect(other)
    return pair


def tracked():
    return int(TABLE_SIZE.with_name("nf_conntrack_count").read_text())


@pytest.fixture(scope="module")
def machine():
    sh("""ip link add br0 up address 02:00:00:00:00:01 type bridge; ip link add br1 up type bridge
        ip address add 192.0.2.1/24 dev br0; ip address add fd00::1/64 dev br0 nodad""")
    for name in (*list(NUMBERS)[1:], *TWINS):
        port, bridge = name if name in {"lan", "far"} else f"vnet_{name}", f"br{int(name in TWINS)}"
        sh(
            f"ip netns add {name}; ip link add {port} up master {bridge} type veth peer name eth0 netns {name}"
        )
        sh(
            f"ip -n {name} -batch -",
            f"""link set eth0 address {MACS[name]} up
            address add {address_of(name)}/24 dev eth0
            address add {address_of(name, 6)}/64 dev eth0 nodad\n""",
        )


@pytest.fixture(params=["plain", "br_netfilter"])
def host(request, machine, tmp_path):
    sh(
        f"nft flush ruleset; {'rmmod' if request.param == 'plain' else 'modprobe'} br_netfilter || true"
    )
    made = Host(tmp_path, MACS)
    made.identify()
    yield made
    made.assign()


def test_the_test_of_the_kernel_and_a_host_without_groups_leave_no_rules(host):
    assert can_filter()
    host.assign(a=[SERVER])
    listed = sh("nft list ruleset")
    host.assign()
    assert not sh("nft list ruleset")
    sh("nft --check -f -", listed)  # Administrators save the ruleset in this way.


@pytest.mark.parametrize("version", [4, 6])
def test_only_an_open_port_answers_the_lan_another_guest_and_the_host(host, version):
    host.assign(a=[SERVER], b=[["out any"]])
    for other in ("lan", "b", "host"):
        assert passes(*connect(other, "a", OPEN, version)[::-1]), other
        assert not connect(other, "a", CLOSED, version), other
        asked, answering = datagrams(other, "a", OPEN, version)
        assert passes(asked, answering, bytes(4000)), other
        assert passes(answering, asked, bytes(4000)), other
    for other in ("lan", "host"):
        assert passes(*connect("a", other, CLOSED, version)[::-1]), other
    assert not connect("a", "b", OPEN, version)
    assert host.runner.run(host.filter.read("a"))[MACS["a"]].dropped >= 3


def test_dhcp_and_related_errors_pass_without_a_rule(host):
    host.assign(a=[["out udp 3000-3999"]])
    client, server = (new_socket(x, "", socket.SOCK_DGRAM) for x in ("a", "lan"))
    for end, own, other, name in ((client, 68, 67, "lan"), (server, 67, 68, "a")):
        end.bind(("", own))
        end.connect((address_of(name), other))
    with client, server:
        assert passes(server, client)
        assert passes(client, server)
    asking, closed = datagrams("a", "lan", CLOSED)
    closed.close()
    with pytest.raises(ConnectionRefusedError):
        passes(asking, asking)


def test_the_removal_of_a_rule_ends_only_the_connections_that_need_it(host):
    host.assign(a=[SERVER, [f"in tcp from {address_of('free')}"]])
    lost, kept, outgoing = (
        connect("lan", "a", OPEN),
        connect("free", "a", OPEN),
        connect("a", "lan"),
    )
    host.assign(a=[["out any"], [f"in tcp from {address_of('free')}"]])
    assert [passes(*x) for x in (lost, lost[::-1], kept, outgoing[::-1])] == [
        False,
        False,
        True,
        True,
    ]


def test_a_connection_opens_no_port_in_another_network(host):
    host.assign(a=[["out any"]], twin=[["out any"]])
    ports = next(CLOSED), next(CLOSED)
    own, remote, twin, far = ends = [
        new_socket(x, "", socket.SOCK_DGRAM) for x in ("a", "lan", "twin", "far")
    ]
    for number, end in enumerate(ends):
        end.bind(("", ports[number % 2]))
        end.connect((address_of("a" if number % 2 else "lan"), ports[1 - number % 2]))
    assert [passes(own, remote), passes(far, twin), passes(remote, own)] == [True, False, True]


def test_no_guest_fills_the_table_of_connections(host):
    sh("modprobe nf_conntrack")
    TABLE_SIZE.write_text("100")
    host.assign(a=[SERVER], most=40)
    assert int(TABLE_SIZE.read_text()) >= HOST_CONNECTIONS + 40
    assert not host.runner.run(host.filter.limited_nics())
    before, kept = tracked(), [connect("free", "lan") for _ in range(60)]
    assert (all(kept), tracked() <= before) == (True, True)
    made = list(iter(lambda: connect("a", "lan"), None))
    assert (len(made), passes(*made[0])) == (40, True)
    assert [x.vm_uuid for x in host.runner.run(host.filter.limited_nics())] == ["a"]
    host.assign(a=[[*SERVER, "in icmp"]], most=40)
    assert not connect("a", "lan")
    assert connect("host", "lan")
    full = tracked()
    host.assign()
    assert tracked() <= full - 40


def test_the_firewall_of_the_administrator_keeps_working(host):
    sh(
        "nft -f -",
        """table inet own {
      chain input { type filter hook input priority 0; policy drop;
        ct state established,related accept; ct state new tcp dport 2000-2999 accept; }
      chain forward { type filter hook forward priority 0; policy drop;
        ct state established,related accept; ct state new tcp dport 2000-2999 accept; }
    }""",
    )
    host.assign(a=[SERVER])
    for other in ("lan", "a", "free"):
        assert connect(other, "host", OPEN), other
        assert connect("host", other, OPEN), other
    assert connect("free", "lan", OPEN)
    assert connect("lan", "a", OPEN)
    assert not connect("lan", "host")


def test_a_tap_device_is_closed_until_its_owner_is_known(host):
    host.identify(unknown=["free"])
    host.assign(a=[SERVER])
    assert not connect("lan", "free")
    assert not connect("free", "lan")
    host.identify()
    host.assign(a=[SERVER], most=999)
    assert connect("lan", "free")


def test_the_rules_return_after_a_flush_and_after_a_boot(host, tmp_path):
    host.assign(a=[SERVER])

    async def flush():
        enforcing = asyncio.create_task(host.filter.enforce())
        await asyncio.sleep(3)
        assert not host.filter.take_lapse()
        sh("nft flush ruleset")
        deadline = time.monotonic() + 10
        while not host.filter.take_lapse():
            assert time.monotonic() < deadline
            await asyncio.sleep(0.1)
        enforcing.cancel()

    host.runner.run(flush())
    assert (bool(connect("lan", "a", OPEN)), connect("lan", "a")) == (True, None)
    sh("nft flush ruleset")
    booted = Host(tmp_path, MACS)
    booted.runner.run(booted.filter.prepare())
    assert not connect("lan", "a")


@pytest.mark.parametrize("version", [4, 6])
def test_copied_connections_continue_on_the_destination(host, version):
    host.assign(a=[SERVER], b=[["in tcp 2000-2999"]])
    others = [connect("a", x, OPEN, version) for x in ("lan", "host")]
    outgoing, incoming = connect("a", "lan", CLOSED, version), connect("lan", "a", OPEN, version)
    asking, answering = datagrams("a", "lan", CLOSED, version)
    shared = connect("a", "b", OPEN, version)
    assert passes(asking, answering)
    connections = host.runner.run(host.filter.read_connections("a"))
    host.assign(b=[["in tcp 2000-2999"]])
    host.assign(a=[SERVER], b=[["in tcp 2000-2999"]])
    assert not passes(answering, asking, b"lost")
    assert passes(*incoming[::-1])  # This makes the guest the opener.
    error = host.runner.run(host.filter.adopt_connections(connections))
    assert not error, error
    assert passes(answering, asking)
    assert all(passes(*x[::-1]) for x in (outgoing, shared, *others))
    host.assign(a=[SERVER[1:]])
    assert passes(*incoming)
