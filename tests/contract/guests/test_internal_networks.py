"""Real bridges for internal networks, which connect only guests. Requires root."""

import subprocess
from pathlib import Path

import pytest

from host_agent.shell.networks.bridges import (
    INTERFACES,
    can_create_bridges,
    create_internal_bridges,
    host_bridges,
)
from shared.protocol.messages import AttachNic, DomainObservation, NicConfig
from tests.contract.guests.conftest import remove
from tests.contract.guests.devices import nic
from tests.contract.hypervisors import EMBEDDED, config, running_hypervisor

pytestmark = [
    pytest.mark.libvirt,
    pytest.mark.skipif(not can_create_bridges(), reason="making bridges needs root and ip"),
]


def add_bridge(name: str, address: str) -> None:
    subprocess.run(["ip", "link", "add", "name", name, "type", "bridge"], check=True)
    subprocess.run(["ip", "address", "add", f"{address}/32", "dev", name], check=True)


def macs_on(bridge: str) -> int:
    return len(list((INTERFACES / bridge / "brif").iterdir()))


def test_an_internal_bridge_is_created_once_and_is_not_reported_as_a_host_network(
    bridge: str,
) -> None:
    outside = NicConfig(device="0", mac="02:00:00:00:00:09", bridge=f"{bridge}x")
    for _ in range(2):
        create_internal_bridges((nic(bridge), outside))

    assert (INTERFACES / bridge / "mtu").read_text().strip() == "1400"
    assert bridge not in Path("/proc/net/if_inet6").read_text().split()
    assert bridge not in [seen.bridge for seen in host_bridges()]
    assert not (INTERFACES / outside.bridge).exists()


async def test_a_missing_bridge_is_created_for_guests_that_start_or_are_plugged_in(
    bridge: str,
) -> None:
    async with running_hypervisor(EMBEDDED) as hypervisor:
        guest, other = config(nics=(nic(bridge),)), config()
        started = await hypervisor.start(guest, paused=False)
        assert macs_on(bridge) == 1

        await hypervisor.start(other, paused=False)
        plugged = await hypervisor.change(other.vm_uuid, 1, AttachNic(nic=nic(bridge, 2)))

        assert (started.nics, plugged.nics) == (("02:00:00:00:00:01",), ("02:00:00:00:00:02",))
        assert macs_on(bridge) == 2


async def test_a_running_guest_moves_from_one_network_to_another(bridge: str) -> None:
    other = f"{bridge}b"
    async with running_hypervisor(EMBEDDED) as hypervisor:
        guest = config(nics=(nic(bridge),))
        await hypervisor.start(guest, paused=False)
        try:
            for _ in range(2):
                moved = await hypervisor.change(guest.vm_uuid, 1, AttachNic(nic=nic(other)))
                assert moved.nics == ("02:00:00:00:00:01",)
                assert (macs_on(bridge), macs_on(other)) == (0, 1)
        finally:
            remove(other)


async def test_a_resumed_guest_finds_its_bridge_again(bridge: str) -> None:
    async with running_hypervisor(EMBEDDED) as hypervisor:
        guest = config(nics=(nic(bridge),))
        await hypervisor.start(guest, paused=False)
        await hypervisor.suspend(guest.vm_uuid, 1, "image")
        remove(bridge)

        resumed: DomainObservation = await hypervisor.resume(guest.vm_uuid, 2, "image")

        assert resumed.nics == ("02:00:00:00:00:01",)
        assert macs_on(bridge) == 1


async def test_a_host_reports_its_address_on_a_bridge(bridge: str) -> None:
    """By it clients find the interface for management."""
    address = "198.51.100.7"
    add_bridge(bridge, address)
    async with running_hypervisor(EMBEDDED) as hypervisor:
        told = (await hypervisor.describe()).networks
    assert [each.ip for each in told if each.bridge == bridge] == [address]
