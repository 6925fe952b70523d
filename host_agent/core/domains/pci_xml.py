"""Builds the XML for PCI passthrough of host devices.

The functions of an assignment share one slot in the guest, as drivers expect of a card. libvirt
would give each its own slot. A new definition therefore has only the first function, and the others
are added once that one has an address.

See docs/design/guests.md#pci-devices.
"""

import re
from collections.abc import Sequence
from typing import Final
from xml.etree.ElementTree import Element, SubElement, tostring

import defusedxml.ElementTree

from shared.hardware.pci import PciAssignment
from shared.limits.names import is_pci_address, validate
from shared.xenapi.errors import InvalidValue

_FIRST_ALIAS: Final = re.compile(r"ua-pci-(\d+)-0", re.ASCII)


def add_first_functions(devices: Element, assignments: Sequence[PciAssignment]) -> None:
    """Add the first function of each assignment to a definition's `<devices>`."""
    for assignment in assignments:
        if not assignment.functions:
            raise InvalidValue("functions", "")
        _add_function(devices, assignment, 0)


def with_further_functions(expanded: str, assignments: Sequence[PciAssignment]) -> str:
    """Return a definition that libvirt has expanded, with the remaining functions in their slots."""
    domain: Element = defusedxml.ElementTree.fromstring(expanded)
    (devices,) = domain.findall("devices")
    firsts = {assignment_number(hostdev): hostdev for hostdev in devices.iterfind("hostdev")}
    for assignment in assignments:
        (slot,) = firsts[assignment.number].findall("address")
        for index in range(1, len(assignment.functions)):
            hostdev = _add_function(devices, assignment, index)
            address = {key: slot.attrib[key] for key in ("type", "domain", "bus", "slot")}
            SubElement(hostdev, "address", address, function=hex(index))
            slot.set("multifunction", "on")
    return tostring(domain, encoding="unicode")


def assignment_number(device: Element) -> int | None:
    """Return `PciAssignment.number` if a device is the first function of an assignment."""
    alias = device.find("alias")
    found = None if alias is None else _FIRST_ALIAS.fullmatch(alias.get("name", ""))
    return int(found[1]) if found and device.tag == "hostdev" else None


def with_address_bits(xml: str, bits: int) -> str:
    """Return a KVM domain's XML with this width of its physical addresses; 0 changes nothing.

    OVMF gives an eighth of the address space to large BARs. With QEMU's default of 40 bits, which
    it does not trust on Intel CPUs, it gives them only 32 GiB.
    """
    domain: Element = defusedxml.ElementTree.fromstring(xml)
    cpu = domain.find("cpu")
    if not bits or cpu is None or domain.get("type") != "kvm":
        return xml
    # The libvirt of Debian 12 accepts the mode "passthrough" only for host-passthrough CPUs.
    if cpu.find("maxphysaddr") is None:
        SubElement(cpu, "maxphysaddr", mode="emulate", bits=str(bits))
    return tostring(domain, encoding="unicode")


def _add_function(devices: Element, assignment: PciAssignment, index: int) -> Element:
    address = validate(assignment.functions[index].address, is_pci_address, "address")
    # libvirt binds the function to vfio-pci. It returns the function to the host's driver when the
    # guest's process ends or fails to start, even if no agent runs.
    hostdev = SubElement(devices, "hostdev", mode="subsystem", type="pci", managed="yes")
    SubElement(hostdev, "driver", name="vfio")
    parts = zip(("domain", "bus", "slot", "function"), re.split("[:.]", address), strict=True)
    SubElement(SubElement(hostdev, "source"), "address", {key: f"0x{x}" for key, x in parts})
    SubElement(hostdev, "alias", name=f"ua-pci-{assignment.number}-{index}")
    return hostdev
