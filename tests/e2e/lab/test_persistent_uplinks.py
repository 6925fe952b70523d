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
from tests.support.pool import until

OWN_KERNEL: Final = "VMPOOL_TEST_OWN_KERNEL"
PACKAGES: Final = ("ifupdown", "network-manager")
VLAN: Final = ConnectNetwork(bridge="xapi5", device="eth0", vlan=5)
BOND: Final = ConnectNetwork(bridge="xapi6", device="bond1", members=("eth1", "eth2"))

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(OWN_KERNEL not in os.environ, reason="changes the machine's network"),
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
