"""`vmpool network bridge` with each network manager, and after a power cut."""

import re
from pathlib import Path
from typing import Final

import pytest

from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.machines import clean_machines
from tests.support.pool import until

pytestmark = BOOTED
# $ADDRESS is the machine's address, and $ROUTER is the router's.
WAYS: Final = {
    "systemd-networkd": """
systemctl disable --now NetworkManager networking
ip address flush dev eth0
cd /etc/systemd/network
printf '[Match]\\nName=eth0\\n[Network]\\nAddress=%s/24\\nGateway=%s\\n' $ADDRESS $ROUTER >10-lan.network
systemctl enable --now systemd-networkd
""",
    "ifupdown": """
systemctl disable --now NetworkManager
ip address flush dev eth0
printf 'auto eth0\\niface eth0 inet static\\n address %s/24\\n gateway %s\\n' $ADDRESS $ROUTER >/etc/network/interfaces
systemctl restart networking
""",
    "NetworkManager": """
nmcli connection add type ethernet con-name lan ifname eth0 ipv4.method manual ipv4.addresses $ADDRESS/24 \
    ipv4.gateway $ROUTER
nmcli connection up lan
""",
}
DEAF: Final = """
table arp deaf {
    chain input { type filter hook input priority 0; iifname "br0" drop; }
}
"""


class MachineWithEachWay(BootedMachine):
    """A machine on which each way to set up networks is installed."""

    packages = (*BootedMachine.packages, "iproute2", "ifupdown", "network-manager")

    def set_up_by(self, way: str) -> None:
        router = re.sub(r"\d+$", "254", self.address)
        settings = f"ADDRESS={self.address} ROUTER={router}"
        self.command("sh", "-ec", f"{settings}; {WAYS[way]}")
        until(lambda: self.has_address("eth0"), what=f"{way} has set up eth0")

    def has_address(self, interface: str) -> bool:
        # Unlike "dev", "label" does not fail for an interface that has yet to be created.
        shown = self.command("ip", "-4", "-o", "address", "show", "label", interface)
        return f" {self.address}/24 " in shown

    def cut_power(self) -> None:
        """Stop it; the kernel forgets what it knew of its network, but keeps the cable."""
        self.stop()
        self.in_network("ip", "link", "delete", "br0").check_returncode()
        self.in_network("ip", "address", "flush", "dev", "eth0").check_returncode()


@pytest.mark.parametrize("way", WAYS)
def test_a_machine_keeps_its_address_on_the_bridge_or_rolls_back(
    way: str, package: Path, tmp_path: Path
) -> None:
    with clean_machines(tmp_path, "way", 1, MachineWithEachWay) as (machine,):
        machine.boot()
        machine.install(package)
        machine.set_up_by(way)

        machine.command("nft", DEAF)
        refused = machine.run("network", "bridge")
        assert "no neighbour responded on br0" in refused.stderr
        assert machine.has_address("eth0")
        assert "br0" not in machine.command("ip", "link")

        machine.command("nft", "delete table arp deaf")
        machine.vmpool("network", "bridge")
        assert machine.has_address("br0")
        machine.cut_power()
        machine.boot()
        until(lambda: machine.has_address("br0"), what="the bridge is back")
