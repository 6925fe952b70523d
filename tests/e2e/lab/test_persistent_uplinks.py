"""VLANs and bonds persist across a reboot, with each network manager.

The test changes the machine's network, so it runs only under a dedicated kernel, which
test_uplinks.py starts.
"""

import os
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Final

import pytest

from host_agent.shell.networks.interfaces import MachineNetworks, parse_connection, plan_connection
from shared.protocol.messages import ConnectNetwork
from shared.xenapi.errors import PifConfigurationError
from tests.e2e.lab.uplinks import OWN_KERNEL
from tests.support.pool import until
from vmpool.machine.system.bridge import make_bridge

VLAN: Final = ConnectNetwork(bridge="xapi5", device="eth0", vlan=5)
BOND: Final = ConnectNetwork(bridge="xapi6", device="bond1", members=("eth1", "eth2"))
BOND_WITH_VLAN: Final = """\
auto bond0 bond0.5
iface bond0 inet static
    bond-slaves eth1 eth2
    bond-mode active-backup
    address 192.0.2.10/24
    gateway 192.0.2.1
iface bond0.5 inet static
    address 198.51.100.10/24
    up ip route add 203.0.113.0/24 via 198.51.100.1 dev bond0.5
"""

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(
        OWN_KERNEL not in os.environ,
        reason="changes the machine's network; test_uplinks.py runs it under User Mode Linux",
    ),
]


@contextmanager
def systemd_networkd() -> Iterator[None]:
    """Configure eth0 with systemd-networkd."""
    Path("/etc/systemd/network").mkdir(parents=True, exist_ok=True)
    Path("/etc/systemd/network/10-lan.network").write_text(
        "[Match]\nName=eth0\n[Network]\nAddress=10.9.0.1/24\n"
    )
    run("install", "-d", "-o", "systemd-network", "/run/systemd/netif")
    for name in ("links", "leases", "lldp"):
        run("install", "-d", "-o", "systemd-network", f"/run/systemd/netif/{name}")
    with running("/lib/systemd/systemd-networkd"):
        until(lambda: has_address("eth0"), what="eth0 is set up")
        yield


@contextmanager
def network_manager() -> Iterator[None]:
    """Configure eth0 with NetworkManager."""
    connection = Path("/etc/NetworkManager/system-connections/lan.nmconnection")
    connection.write_text(
        "[connection]\nid=lan\nuuid=714ba10c-55db-4fb6-aa0b-da6c12233214\ntype=ethernet\ninterface-name=eth0\n"
        "[ipv4]\nmethod=manual\naddress1=10.9.0.1/24\n"
    )
    connection.chmod(0o600)
    with running("/usr/sbin/NetworkManager", "--no-daemon"):
        until(lambda: has_address("eth0"), what="eth0 is set up")
        yield


@contextmanager
def ifupdown() -> Iterator[None]:
    """Configure eth0, and the other interfaces that start at boot, with ifupdown."""
    shutil.rmtree("/run/network", ignore_errors=True)
    Path("/run/network").mkdir()
    interfaces = Path("/etc/network/interfaces")
    if not interfaces.exists():
        interfaces.parent.mkdir(parents=True, exist_ok=True)
        interfaces.write_text("auto eth0\niface eth0 inet static\n address 10.9.0.1/24\n")
    run("ifup", "--all")
    yield


@pytest.mark.parametrize("way", [systemd_networkd, network_manager, ifupdown])
def test_a_vlan_and_a_bond_are_there_again_after_a_reboot(
    way: Callable[[], AbstractContextManager[None]],
) -> None:
    networks = MachineNetworks()
    Path("/run/dbus").mkdir(parents=True, exist_ok=True)
    Path("/run/dbus/pid").unlink(missing_ok=True)
    with running("dbus-daemon", "--system", "--nofork"):
        until(Path("/run/dbus/system_bus_socket").exists, what="D-Bus has started")
        with plugged_in(), way():
            for asked in (VLAN, BOND):
                networks.connect(asked)
                networks.connect(asked)
                assert plan_connection(parse_connection(asked)).kept, "nothing would be kept"
            assert connected() == {"xapi5": ("eth0", 5), "xapi6": ("bond1", -1)}
        assert connected() == {}

        with plugged_in(), way():
            until(lambda: len(connected()) == 2, what="both links are connected again")
            for asked in (VLAN, BOND):
                networks.disconnect(asked)
            assert connected() == {}
            assert has_address("eth0")
        with plugged_in(), way():
            assert connected() == {}


@pytest.mark.parametrize(
    ("asked", "commands"),
    [
        (VLAN, ["link add link eth0 name eth0.5 type vlan id 5"]),
        (
            VLAN,
            [
                "link add br0 type bridge",
                "link set eth0 master br0",
                "link add link br0 name br0.5 type vlan id 5",
            ],
        ),
        (BOND, ["link add link eth1 name eth1.7 type vlan id 7"]),
        (BOND, ["link add name bond1 type bond"]),
    ],
)
def test_an_uplink_neither_takes_nor_removes_an_interface_with_the_hosts_address(
    asked: ConnectNetwork, commands: list[str]
) -> None:
    name = commands[-1].partition(" name ")[2].split()[0]
    with plugged_in():
        for command in (*commands, f"address add 10.9.0.1/24 dev {name}"):
            run("ip", *command.split())
        with pytest.raises(PifConfigurationError, match=name):
            MachineNetworks().connect(asked)
        MachineNetworks().disconnect(asked)
        assert has_address(name)


@pytest.mark.parametrize("uplink", ["bond0", "bond0.5"])
def test_bridging_a_bond_or_its_vlan_keeps_the_routes_of_both(uplink: str) -> None:
    interfaces = Path("/etc/network/interfaces")
    interfaces.write_text(BOND_WITH_VLAN)
    try:
        with plugged_in(), ifupdown():
            expected = gateway_routes().replace(f" {uplink} ", " br0 ")
            make_bridge(uplink)
            assert gateway_routes() == expected
        with plugged_in(), ifupdown():
            assert gateway_routes() == expected
            assert Path(f"/sys/class/net/br0/brif/{uplink}").exists()
            assert Path("/sys/class/net/bond0/bonding/slaves").read_text() == "eth1 eth2\n"
    finally:
        interfaces.unlink()


def gateway_routes() -> str:
    """Return the IPv4 routes that have a gateway."""
    return run("ip", "route", "show", "scope", "global").replace("linkdown ", "")


def connected() -> dict[str, tuple[str, int]]:
    """Return by what each bridge is connected."""
    return {each.bridge: (each.device, each.vlan) for each in MachineNetworks().observe()}


@contextmanager
def plugged_in() -> Iterator[None]:
    """Interfaces as hardware has them; afterwards there is nothing, as after a power cut."""
    for number in range(3):
        run("ip", "link", "add", f"eth{number}", "type", "veth", "peer", "name", f"far{number}")
        run("ip", "link", "set", f"far{number}", "up")
    try:
        yield
    finally:
        for path in sorted(Path("/sys/class/net").iterdir()):
            if path.name not in {"lo", "bonding_masters"}:
                subprocess.run(["ip", "link", "delete", path.name], check=False)


def has_address(name: str) -> bool:
    """Return whether the interface has the machine's address."""
    return "10.9.0.1/24" in run("ip", "-4", "-o", "address", "show", "dev", name)


@contextmanager
def running(*command: str) -> Iterator[None]:
    """Keep a program running."""
    process = subprocess.Popen(command)
    try:
        yield
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(30)


def run(*command: str) -> str:
    """Return what a command prints."""
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout
