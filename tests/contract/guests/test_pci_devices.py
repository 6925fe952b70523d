"""The definitions, starts and self-fencing of guests with PCI devices.

No test touches a device of this machine. tests/servers/test_pci.py passes one through.

See docs/design/guests.md#pci-devices.
"""

from typing import Any, Final

import libvirt
import pytest
from defusedxml.ElementTree import fromstring
from msgspec.structs import replace

from host_agent.core.domains.addresses import read_addresses
from host_agent.core.domains.adopted_hardware import hardware_of
from host_agent.core.domains.pci_xml import with_address_bits
from host_agent.core.domains.xml import DomainEmulation, domain_xml
from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from host_agent.shell.simulated.machine import SimulatedMachine, simulated_card
from shared.hardware.device_addresses import hostdev_key
from shared.hardware.pci import PciAssignment
from shared.protocol.fencing_exemptions import UnboundGuests
from shared.protocol.messages import DomainChange, DomainConfig, GuestCpu
from shared.xenapi.errors import InvalidValue, PciDeviceInUse, PciDeviceMissing
from tests.contract.hypervisors import (
    EMBEDDED,
    SIMULATED,
    config,
    listening,
    opened,
    running_hypervisor,
)
from tests.support.defined_guests import EMULATION, embedded_libvirt, expand

CARDS: Final = (simulated_card(0xF1, functions=2), simulated_card(0xF2), simulated_card(0xF3))


def with_cards(cards: dict[int, int], **changes: Any) -> DomainConfig:
    """Return a guest that has, by the numbers of its assignments, these entries of CARDS."""
    assignments = (PciAssignment(number=x, functions=CARDS[card]) for x, card in cards.items())
    return config(pci_devices=tuple(assignments), **changes)


def guest_addresses(xml: str) -> dict[str, str]:
    """Return the address in the guest of each function, by its bus and function on the host."""
    found = {}
    for hostdev in fromstring(xml).iterfind("devices/hostdev[@managed='yes']"):
        host, guest = (hostdev.findall(x)[0].attrib for x in ("source/address", "address"))
        name = "{bus}.{function}".format(**host)
        found[name.replace("0x", "")] = "{bus}:{slot}.{function}".format(**guest).replace("0x", "")
    return found


@pytest.mark.libvirt
@pytest.mark.parametrize("chipset", ["pc", "q35"])
@pytest.mark.parametrize("is_adopted", [False, True])
def test_a_card_has_one_slot_that_survives_other_changes(chipset: str, *, is_adopted: bool) -> None:
    platform = {"device-model": chipset, "hardware-version": "2"}
    if is_adopted:
        original = expand(domain_xml(config(platform=platform), EMULATION))
        platform["hardware-xml"] = hardware_of(fromstring(original))
    first = expand(domain_xml(with_cards({0: 1, 1: 0}, platform=platform), EMULATION))
    recorded = read_addresses(first)
    slot, other = recorded[hostdev_key(1)], recorded[hostdev_key(0)]
    card = {"f1.0": f"{slot}.0", "f1.1": f"{slot}.1"}
    assert guest_addresses(first) == {**card, "f2.0": f"{other}.0"}

    # Without the first assignment, and then with a new one and with another host's device.
    alone = with_cards({1: 0}, platform=platform, addresses=recorded)
    assert guest_addresses(expand(domain_xml(alone, EMULATION))) == card
    changed = with_cards({2: 1, 1: 0, 0: 2}, platform=platform, addresses=recorded)
    last = expand(domain_xml(changed, EMULATION))
    assert guest_addresses(last).items() > {**card, "f3.0": f"{other}.0"}.items()
    assert read_addresses(last).items() > {x for x in recorded.items() if x[0] != "ports"}


@pytest.mark.libvirt
@pytest.mark.parametrize("cpu", [None, GuestCpu(model="Nehalem")])
def test_libvirt_accepts_the_definition_with_room_for_large_bars(cpu: GuestCpu | None) -> None:
    guest = with_cards({0: 0}, platform={"device-model": "q35"}, cpu=cpu)
    xml = with_address_bits(
        domain_xml(guest, DomainEmulation(driver="qemu", accelerator="kvm")), 40
    )
    # The test machine need not have KVM.
    expanded = expand(xml.replace('type="kvm"', 'type="qemu"', 1))
    assert "<maxphysaddr mode='emulate' bits='40'/>" in expanded
    assert "multifunction='on'" in expanded.partition("<hostdev")[2]
    embedded_libvirt().defineXMLFlags(expanded, libvirt.VIR_DOMAIN_DEFINE_VALIDATE).undefine()


@pytest.mark.parametrize(
    "kind", [*SIMULATED, pytest.param(EMBEDDED, marks=[pytest.mark.libvirt, pytest.mark.nightly])]
)
async def test_a_start_with_a_missing_device_leaves_nothing(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        for address, error in (("fffe:ff:1f.7", PciDeviceMissing), ("../0", InvalidValue)):
            functions = (replace(CARDS[1][0], address=address),)
            guest = config(pci_devices=(PciAssignment(number=0, functions=functions),))
            with pytest.raises(error):
                await hypervisor.start(guest, paused=False)
        assert await hypervisor.inventory() == ()


async def test_self_fencing_kills_a_guest_with_a_device_and_frees_the_device() -> None:
    machine = SimulatedMachine(pci_devices=sum(CARDS, ()))
    simulated = SimulatedHypervisor(SimulatedFabric(), "host", machine=machine)
    async with opened(simulated) as hypervisor, listening(hypervisor) as listener:
        bound, spared, plain, successor = with_cards({0: 0}), with_cards({0: 1}), config(), config()
        successor = replace(successor, pci_devices=bound.pci_devices)
        for guest in (bound, bound, spared, plain):
            await hypervisor.start(guest, paused=False)
        with pytest.raises(PciDeviceInUse, match=bound.vm_uuid):
            await hypervisor.start(successor, paused=False)

        frozen = await hypervisor.freeze_guests(UnboundGuests(vms=(spared.vm_uuid,)))

        assert frozen == (plain.vm_uuid,)
        assert (await listener.wait_for(DomainChange.FENCED)).vm_uuid == bound.vm_uuid
        assert [x.vm_uuid for x in await hypervisor.inventory() if x.domid < 0] == [bound.vm_uuid]
        await hypervisor.start(successor, paused=False)
