"""`vmpool network bridge` keeps every address and route, with real network managers."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import pytest

from deploy.lab.preflight import lab_unavailable_reason
from tests.support.lab.routed_server import BRIDGE_COMMAND, RoutedServer, routed_server
from tests.support.pool import until

pytestmark = [
    pytest.mark.lab,
    pytest.mark.timeout(600),
    pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces"),
]
MAIN: Final = "/etc/network/interfaces"
DBUS: Final = "dbus-daemon --system --fork"


@dataclass(frozen=True)
class Setup:
    """A server's network configuration, and the number of addresses that it results in."""

    files: dict[str, str]
    address_count: int
    packages: tuple[str, ...] = ("ifupdown", "net-tools")
    boot: str = "ifup --all --allow=hotplug; ifup --all"
    has_dhcp: bool = False


def networkd(settings: str, address_count: int) -> Setup:
    return Setup(
        {"/etc/systemd/network/10-lan.network": f"[Match]\nName=eth0\n[Network]\n{settings}"},
        address_count,
        packages=(),
        boot=f"{DBUS}; install -d -o systemd-network -g systemd-network /run/systemd/netif; "
        "/lib/systemd/systemd-networkd >/run/log 2>&1 &",
    )


def network_manager(settings: str, address_count: int) -> Setup:
    profile = (
        "[connection]\nid=lan\nuuid=714ba10c-55db-4fb6-aa0b-da6c12233214\ntype=ethernet\n"
        f"interface-name=eth0\nautoconnect-priority=120\n{settings}"
    )
    files = {
        "/etc/NetworkManager/system-connections/lan.nmconnection": profile,
        "/etc/NetworkManager/conf.d/eth1.conf": "[keyfile]\nunmanaged-devices=interface-name:eth1",
    }
    return Setup(files, address_count, ("network-manager",), f"{DBUS}; NetworkManager")


STATIC: Final = "auto eth0\niface eth0 inet static\n address 192.0.2.10/24\n gateway 192.0.2.1\n"
STOCK: Final = "allow-hotplug eth0\niface eth0 inet dhcp\niface eth0 inet6 auto\n"
SUBNET_THROUGH_GATEWAY: Final = """\
auto eth0
iface eth0 inet static
  address 192.0.2.10
  netmask 255.255.255.192
  gateway 192.0.2.1
  up route add -net 192.0.2.0 netmask 255.255.255.192 gw 192.0.2.1 dev eth0
iface eth0 inet6 static
  address 2001:db8::10
  netmask 64
  gateway fe80::1
"""
GATEWAY_IN_HOOKS: Final = """\
auto eth0
iface eth0 inet static
    address 192.0.2.10/32
    post-up /sbin/route add 192.0.2.1 dev eth0 && route add default gw 192.0.2.1 || true
    post-up /sbin/ifconfig eth0:1 198.51.100.11 netmask 255.255.255.255
    pre-down /sbin/ifconfig eth0:1 down
iface eth0 inet6 static
    address 2001:db8::10/128
    post-up /sbin/ip -f inet6 route add 2001:db8::1 dev eth0 || true
    post-up route add -A inet6 default gw 2001:db8::1 eth0 || true
    pre-down /sbin/ip -f inet6 route del 2001:db8::1 dev eth0
"""
SOURCED_FILES: Final = {
    MAIN: "source lan/*.cfg\nsource-directory /etc/network/more\n",
    "/etc/network/lan/50-cloud-init.cfg": STATIC.replace("/24", "/32\n pointopoint 192.0.2.1"),
    "/etc/network/more/alias": "auto eth0:0\niface eth0:0 inet static\n address 198.51.100.10/32\n",
    "/etc/network/more/alias.old": "iface eth0 inet ppp\n",
    "/etc/network/more/ipv6": "iface eth0 inet6 static\n address 2001:db8::10/64\n up /etc/routes\n",
    "/etc/routes": '#!/bin/sh\nip -6 route add default via fe80::1 dev "$IFACE"\n',
}
POLICY_COMMANDS: Final = (
    "ip link set eth0 up",
    "ip address add 192.0.2.10 peer 192.0.2.1 dev eth0",
    "ip address add 198.51.100.10/32 \\\n dev eth0 label eth0:x",
    "ip address add 2001:db8::10/64 dev eth0",
    "ip route add default via 192.0.2.1",
    "ip route add default via 198.51.100.1 dev eth0 onlink table 7",
    "ip route add blackhole 198.51.100.128/25",
    "ip rule add from 198.51.100.10 table 7 priority 70",
    "ip rule add oif eth0 table 7",
    "ip route add ::/0 nexthop via fe80::1 dev eth0 nexthop via 2001:db8::1 dev eth0",
)
POLICY_HOOKS: Final = "".join(f" pre-up {command}\n" for command in POLICY_COMMANDS)
NETWORKD_STATIC: Final = """\
Address=192.0.2.10/32
Address=2001:db8::10/64
Gateway=fe80::1
[Route]
Gateway=192.0.2.1
GatewayOnLink=yes
[Route]
Destination=198.51.100.0/24
Table=7
[RoutingPolicyRule]
OutgoingInterface=eth0
Table=7
"""
KEYFILE_STATIC: Final = """\
[ipv4]
method=manual
address1=192.0.2.10/32,192.0.2.1
route1=198.51.100.0/24
route1_options=table=7
routing-rule1=priority 70 from 0.0.0.0/0 oif eth0 table 7
[ipv6]
method=manual
address1=2001:db8::10/64,fe80::1
"""
KEYFILE_STOCK: Final = "[ipv4]\nmethod=auto\n[ipv6]\nmethod=auto\naddr-gen-mode=stable-privacy\n"
SETUPS: Final = {
    "subnet-through-gateway": Setup({MAIN: SUBNET_THROUGH_GATEWAY}, 2),
    "gateway-in-hooks": Setup({MAIN: GATEWAY_IN_HOOKS}, 3),
    "sourced-files": Setup(SOURCED_FILES, 3),
    "policy-routing": Setup({MAIN: f"auto eth0\niface eth0 inet manual\n{POLICY_HOOKS}"}, 3),
    "dhclient": Setup({MAIN: STOCK}, 3, ("ifupdown", "isc-dhcp-client"), has_dhcp=True),
    "dhcpcd": Setup({MAIN: STOCK}, 6, ("ifupdown", "dhcpcd-base"), has_dhcp=True),
    "networkd-static": networkd(NETWORKD_STATIC, 2),
    "networkd-dhcp": replace(networkd("DHCP=yes\n", 4), has_dhcp=True),
    "keyfile-static": network_manager(KEYFILE_STATIC, 2),
    "keyfile-dhcp": replace(network_manager(KEYFILE_STOCK, 4), has_dhcp=True),
}
UNMANAGED: Final = Setup({}, 3, (), "\n".join(POLICY_COMMANDS))
IN_CI: Final = ("gateway-in-hooks", "sourced-files")
MANUAL_ADDITIONS: Final = """
ip address add 2001:db8::99/64 dev eth0 nodad
ip address add 198.51.100.99/32 dev eth0
ip route add 2001:db8:9::/48 via fe80::1 dev eth0 table 9
"""


@contextmanager
def booted(setup: Setup, directory: Path) -> Iterator[RoutedServer]:
    with routed_server(directory, setup.packages) as server:
        server.write(setup.files)
        if setup.has_dhcp:
            server.start_dhcp_server()
        server.boot(setup.boot)
        until(lambda: len(server.addresses()) >= setup.address_count, what="eth0 is configured")
        server.await_reachable(server.addresses())
        yield server


def on_bridge(state: set[str]) -> set[str]:
    return {entry.replace("eth0", "br0") for entry in state}


def has_moved(state: set[str], expected: set[str]) -> bool:
    # NetworkManager's token adds an address in the second prefix.
    return state >= expected and all("local dst=fd00:" in each for each in state - expected)


def failure(server: RoutedServer) -> str:
    done = server.run(BRIDGE_COMMAND)
    assert done.returncode, done.stdout
    assert "br0" not in server.command("ip link")
    return " ".join(done.stderr.split())


@pytest.mark.parametrize(
    "name", [pytest.param(x, marks=() if x in IN_CI else pytest.mark.nightly) for x in SETUPS]
)
def test_the_bridge_has_every_address_and_route_also_after_a_reboot(
    name: str, tmp_path: Path
) -> None:
    setup = SETUPS[name]
    with booted(setup, tmp_path) as server:
        expected, addresses = on_bridge(server.state()), server.addresses()
        clients = server.dhcp_clients() if setup.has_dhcp else set()

        server.command(BRIDGE_COMMAND)
        assert has_moved(server.state(), expected)
        server.await_reachable(addresses)

        server.boot(setup.boot)
        until(
            lambda: has_moved(server.state(), expected), what="the bridge is configured as before"
        )
        server.await_reachable(addresses)
        assert not clients or server.dhcp_clients() == clients


def test_without_a_network_manager_all_tables_and_rules_move(tmp_path: Path) -> None:
    with booted(UNMANAGED, tmp_path) as server:
        expected = on_bridge(server.state())
        server.command(BRIDGE_COMMAND)
        assert server.state() >= expected
        server.await_reachable(server.addresses())


@pytest.mark.nightly
@pytest.mark.parametrize("name", ["dhclient", "dhcpcd", "networkd-dhcp", "keyfile-dhcp"])
def test_entries_that_are_not_configured_cause_a_complete_rollback(
    name: str, tmp_path: Path
) -> None:
    with booted(SETUPS[name], tmp_path) as server:
        server.command(MANUAL_ADDITIONS)
        before = server.state()
        error = failure(server)
        assert "2001:db8:9::/48" in error
        assert error.endswith("was rolled back")
        assert server.state() == before
        assert "br0" not in server.command("ps -eo args")
        server.await_reachable(server.addresses())


@pytest.mark.nightly
def test_an_unreachable_ipv6_router_causes_a_rollback(tmp_path: Path) -> None:
    with booted(UNMANAGED, tmp_path) as server:
        before = server.state()
        chain = "chain input { type filter hook input priority 0; iifname br0 drop; }"
        server.command(f"nft 'table ip6 deaf {{ {chain}; }}'")
        assert "no neighbour responded on br0 at fe80::1" in failure(server)
        assert server.state() == before
        server.await_reachable(server.addresses())


def test_a_hook_that_would_fail_at_boot_causes_a_complete_rollback(tmp_path: Path) -> None:
    text = f"{SETUPS['policy-routing'].files[MAIN]} up test $IFACE != br0\n"
    with booted(Setup({MAIN: text}, 3), tmp_path) as server:
        server.command(MANUAL_ADDITIONS)
        before = server.state(), server.command("ip rule")
        assert failure(server).endswith("was rolled back")
        assert (server.state(), server.command("ip rule")) == before


def test_a_failed_commit_restores_the_files_that_it_has_written(tmp_path: Path) -> None:
    with booted(SETUPS["sourced-files"], tmp_path) as server:
        before = server.state()
        server.command("mount -o bind,ro /etc/network/more /etc/network/more")
        assert "Read-only file system" in failure(server)
        assert server.state() == before
        assert {path: server.file(path).read_text() for path in SOURCED_FILES} == SOURCED_FILES


def test_scripts_and_firewalls_for_the_interface_are_refused_before_any_change(
    tmp_path: Path,
) -> None:
    script = "#!/bin/sh\nip route add 198.51.100.0/24 dev eth0\n"
    files = {MAIN: f"{STATIC} up /etc/routes\n down touch /stopped\n", "/etc/routes": script}
    with booted(Setup(files, 1), tmp_path) as server:
        assert "/etc/routes:2: `ip route add" in failure(server)
        server.write({"/etc/routes": script.replace("eth0", "$IFACE")})
        server.command("nft 'table inet filter { chain input { iifname eth0 accept; }; }'")
        assert 'iifname "eth0" accept' in failure(server)
        assert not server.file("/stopped").exists()

        server.command(f"nft add rule inet filter input iifname br0 accept; {BRIDGE_COMMAND}")


def test_ctrl_c_does_not_interrupt_the_change(tmp_path: Path) -> None:
    hook = " down pid=$(cat /run/pid); kill -INT $pid; while kill -0 $pid; do sleep 0.1; done\n"
    with booted(Setup({MAIN: STATIC + hook}, 1), tmp_path) as server:
        assert server.run(
            f"echo $$ >/run/pid; exec env --default-signal=INT {BRIDGE_COMMAND}"
        ).returncode
        until(lambda: "br0" in server.file(MAIN).read_text(), what="the change is committed")
        server.await_reachable(["192.0.2.10"])
