"""The checks of bridges, uplinks and libvirt's DHCP servers, on a copy of sysfs."""

import os
import shutil
from pathlib import Path

import pytest

from host_agent.shell.networks.link_checks import LinkChecks
from shared.protocol.messages import HostNetwork

# A bridge with a guest, on a VLAN of a bond of two NICs.
FILES = {
    "br0/flags": "0x1003",
    "br0/brif/vnet0/state": "3",
    "br0/brif/bond0.7/state": "3",
    "bond0.7/uevent": "DEVTYPE=vlan",
    **dict.fromkeys(("bond0.7/lower_bond0", "bond0/lower_eth0", "bond0/lower_eth1"), ""),
    **{f"{name}/carrier": "1" for name in ("vnet0", "bond0.7", "bond0", "eth0", "eth1")},
    "default.pid": str(os.getpid()),
}
NETWORK = HostNetwork(bridge="br0", libvirt_network="default")


def checks_on(directory: Path, changes: dict[str, str]) -> LinkChecks:
    for name, text in (FILES | changes).items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(f"{text}\n")
    return LinkChecks(directory, directory)


def problem(checks: LinkChecks, network: HostNetwork = NETWORK) -> str:
    return "".join(x.detail for x in checks.check([network]))


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, ""),
        ({"eth0/carrier": "0"}, ""),
        ({"eth0/carrier": "0", "eth1/carrier": "0"}, "the uplink bond0.7 of br0 has no carrier"),
        ({"bond0.7/carrier": ""}, "the uplink bond0.7 of br0 has no carrier"),
        ({"br0/flags": "0x1002"}, "the bridge br0 is down"),
        (
            {"default.pid": "99999999"},
            "dnsmasq, the DHCP server of libvirt's network default, has exited",
        ),
    ],
)
def test_a_network_needs_its_bridge_a_path_out_and_its_dhcp_server(
    tmp_path: Path, changes: dict[str, str], expected: str
) -> None:
    assert problem(checks_on(tmp_path, changes)) == expected


def test_a_bridge_needs_an_uplink_only_if_the_pool_expects_one(tmp_path: Path) -> None:
    checks, lost = checks_on(tmp_path, {}), "the bridge br0 has lost its uplink"
    assert not problem(checks)
    shutil.rmtree(tmp_path / "br0/brif/bond0.7")

    assert problem(LinkChecks(tmp_path), HostNetwork(bridge="br0", device="bond0")) == lost
    assert not problem(checks, HostNetwork(bridge="br0"))
    assert problem(checks, HostNetwork(bridge="br1")) == "the bridge br1 does not exist"
