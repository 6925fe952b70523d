"""Reads the addresses of a domain's devices, and gives a definition the recorded ones.

Problem: libvirt numbers devices in the order of the definition, so adding or removing one device
moves the others. Guests name their NICs and disks by these addresses.

Mechanism: libvirt first expands the definition with its implicit devices and controllers. The
recorded addresses then replace those that libvirt has chosen. No list of device types is needed.

Safety: users can edit the record. An address is used only if it exists on the machine and is free,
and libvirt assigns all others. shared/hardware/device_addresses.py describes the format.

Empty root ports and bridges stay, because the guest counts its buses. A record never prevents a
start: if libvirt rejects the result, it assigns all PCI addresses.

See docs/design/guests.md#device-addresses.
"""

import re
from collections import Counter
from collections.abc import Iterator
from itertools import chain, count
from typing import Final
from xml.etree.ElementTree import Element, SubElement, tostring

import defusedxml.ElementTree

from host_agent.core.domains.pci_xml import assignment_number
from shared.hardware.device_addresses import (
    BUS_MAX,
    CHIPSET,
    FIRST_I440FX_SLOT,
    I440FX,
    LAST_SLOT,
    PCI_BRIDGE,
    PCIE_BRIDGE,
    PORTS,
    SATA_UNITS,
    SPARE_SLOTS,
    Addresses,
    bridges_of,
    disk_key,
    format_pci,
    hostdev_key,
    last_port,
    nic_key,
    parse_pci,
)
from shared.xenapi.virtual_hardware import Q35

_ROOT_PORT: Final = "pcie-root-port"
_PCIE_PORTS: Final = (_ROOT_PORT, "pcie-switch-downstream-port")
# libvirt gives this slot of an i440FX to another device if there is no video adapter.
_VIDEO_SLOT: Final = 2
# The lowest slot for a device on each kind of bus. A root port has only slot 0.
_FIRST_SLOTS: Final = {"pci-root": _VIDEO_SLOT, PCI_BRIDGE: 1, PCIE_BRIDGE: 1}
_POSITION: Final = re.compile(r"(ide|sata)(0|[1-9][0-9]{0,2})")
_IDE_UNITS: Final = 2
_IDE_CD_POSITIONS: Final = ("ide2", "ide3")
_IDE_POSITIONS: Final = ("ide0", "ide1", *_IDE_CD_POSITIONS)
# One controller for CD drives, and room for 255 disks.
_SATA_POSITIONS: Final = SATA_UNITS + 255


def read_addresses(xml: str) -> dict[str, str]:
    """Return the addresses of a domain that libvirt has expanded; {} without an x86 chipset.

    Devices at a fixed address, such as the parts of the chipset, are omitted.
    """
    return _read(defusedxml.ElementTree.fromstring(xml))


def with_drive_positions(xml: str, addresses: Addresses) -> str:
    """Return a new definition whose IDE and SATA drives are at their recorded positions.

    A drive without a valid position keeps its default one if that is free, or gets the next.
    """
    domain: Element = defusedxml.ElementTree.fromstring(xml)
    if addresses.get(CHIPSET) != _chipset(domain):
        return xml
    place_drives(domain, addresses)
    return tostring(domain, encoding="unicode")


def place_drives(domain: Element, wanted: Addresses) -> None:
    """Give each IDE and SATA drive its valid position in `wanted`, or else a free position."""
    drives = {key: x for key, x in _keyed_devices(domain) if _bus_of(x) in {"ide", "sata"}}
    chipset, positions = _chipset(domain), dict[str, str]()
    for key, drive in drives.items():
        position = wanted.get(key, "")
        if _is_valid_position(position, drive, chipset) and position not in positions.values():
            positions[key] = position
    for key, drive in drives.items():
        if key not in positions:
            free = (x for x in _default_positions(drive) if x not in positions.values())
            positions[key] = next(free)
        _set_position(drive, positions[key])


def with_pci_addresses(expanded: str, addresses: Addresses, *, keeps_buses: bool) -> str | None:
    """Return the definition with the recorded PCI addresses, or None if it needs no change.

    Args:
        expanded: the definition as libvirt returns it, with an address for every device.
        keeps_buses: leave the PCI controllers unchanged, as for an adopted domain. Otherwise the
            recorded bridges and root ports are retained even if they are empty, because the guest
            numbers its buses by counting them.
    """
    domain: Element = defusedxml.ElementTree.fromstring(expanded)
    assigned = _read(domain)
    is_same = assigned.items() <= addresses.items() and bridges_of(assigned) == bridges_of(
        addresses
    )
    if is_same or addresses.get(CHIPSET) != _chipset(domain):
        return None
    movable = {
        key: device
        for key, device in _keyed_devices(domain)
        if _movable_address(device, assigned[CHIPSET]) and not _is_bus(device)
    }
    for device in movable.values():
        _remove_address(device)
    if not keeps_buses:
        _rebuild_buses(domain, addresses, needed=assigned)
    for key, device in movable.items():
        _place(domain, device, addresses.get(key, ""))
    return tostring(domain, encoding="unicode")


def with_hotplug_address(device_xml: str, address: str, domain_xml: str) -> str:
    """Return a device's XML with a PCI address, if that is free in the running domain."""
    device: Element = defusedxml.ElementTree.fromstring(device_xml)
    _place(defusedxml.ElementTree.fromstring(domain_xml), device, address)
    return tostring(device, encoding="unicode")


def has_free_slot(xml: str, *, is_emulated: bool = False) -> bool:
    """Return whether a virtio device, or an emulated NIC, can be hot-plugged into a domain.

    On Q35, a virtio device needs its own PCIe port. An i440FX keeps SPARE_SLOTS free, because a
    start without a slot for another bridge would change the addresses of all devices. The result is
    True for a domain without PCI controllers.
    """
    domain: Element = defusedxml.ElementTree.fromstring(xml)
    if not (buses := _buses(domain)):
        return True
    is_q35 = _chipset(domain) == Q35
    if is_q35 and not is_emulated:
        slots = {(bus, 0) for bus, model in buses.items() if model in _PCIE_PORTS}
    else:
        slots = {
            (bus, slot)
            for bus, model in buses.items()
            if model in _FIRST_SLOTS
            for slot in range(1 if bus else FIRST_I440FX_SLOT, LAST_SLOT + 1)
        }
    fixed = domain.iterfind("devices/controller[@type='pci']/target[@hotplug='off']/..")
    fixed_buses = {int(controller.get("index", "0")) for controller in fixed}
    slots -= set(map(_slot_of, domain.iterfind("devices/*/address[@type='pci']")))
    return sum(bus not in fixed_buses for bus, _ in slots) > (0 if is_q35 else SPARE_SLOTS)


def with_spare_bridge(expanded: str) -> str | None:
    """Return a full i440FX's definition with another PCI bridge, or None for any other domain.

    No device moves, because each has its address in `expanded`.
    """
    domain: Element = defusedxml.ElementTree.fromstring(expanded)
    is_fixed = domain.find("devices/controller[@model='pci-root']/target[@hotplug='off']")
    if _chipset(domain) != I440FX or is_fixed is not None or has_free_slot(expanded):
        return None
    (devices,) = domain.findall("devices")
    index = str(max(_buses(domain)) + 1)
    SubElement(devices, "controller", type="pci", index=index, model=PCI_BRIDGE)
    return tostring(domain, encoding="unicode")


def _read(domain: Element) -> dict[str, str]:
    if not (chipset := _chipset(domain)):
        return {}
    addresses = {CHIPSET: chipset}
    if ports := [index for index, model in _buses(domain).items() if model == _ROOT_PORT]:
        addresses[PORTS] = str(max(ports))
    for key, device in _keyed_devices(domain):
        if address := _movable_address(device, chipset) or drive_position(device):
            addresses[key] = address
    return addresses


def _chipset(domain: Element) -> str:
    os_type = domain.find("os/type")
    machine = "" if os_type is None else os_type.get("machine", "pc")
    return Q35 if Q35 in machine else I440FX if machine.startswith("pc") else ""


def _keyed_devices(domain: Element) -> Iterator[tuple[str, Element]]:
    """Yield each device with its key. Devices without an identifier are numbered by their type."""
    counts = Counter[str]()
    for device in domain.iterfind("devices/*"):
        mac, target = device.find("mac"), device.find("target")
        if device.tag == "interface" and mac is not None:
            yield nic_key(mac.get("address", "")), device
        elif device.tag == "disk" and target is not None:
            yield disk_key(target.get("dev", "")), device
        elif device.tag == "controller":
            kind = device.get("model" if _is_bus(device) else "type")
            yield f"{kind}.{device.get('index')}", device
        elif (number := assignment_number(device)) is not None:
            yield hostdev_key(number), device
        elif (kind := _numbered_kind(device)) is not None:
            yield f"{kind}.{counts[kind]}", device
            counts[kind] += 1


def _numbered_kind(device: Element) -> str | None:
    # Only PCI devices count, so that a new DIMM or PS/2 mouse does not renumber the others.
    return device.tag if device.find("address[@type='pci']") is not None else None


def _remove_address(device: Element) -> None:
    for address in device.findall("address"):
        device.remove(address)


# --- PCI


def _is_bus(device: Element) -> bool:
    return device.tag == "controller" and device.get("type") == "pci"


def _buses(domain: Element) -> dict[int, str]:
    controllers = domain.iterfind("devices/controller[@type='pci']")
    return {int(each.get("index", "0")): each.get("model", "") for each in controllers}


def _slot_of(address: Element) -> tuple[int, int]:
    return int(address.get("bus", "0"), 0), int(address.get("slot", "0"), 0)


def _movable_address(device: Element, chipset: str) -> str:
    """Return the device's PCI address, or "" if it has none, a fixed one or a shared slot.

    The first function of a passed-through card stands for its whole slot.
    """
    address, is_card = device.find("address[@type='pci']"), assignment_number(device) is not None
    if address is None or (address.get("multifunction") == "on" and not is_card):
        return ""
    bus, slot = _slot_of(address)
    is_chipset = slot < _VIDEO_SLOT or (slot == _VIDEO_SLOT and device.tag == "video")
    is_fixed = bus == 0 and (chipset == Q35 or is_chipset)
    return "" if is_fixed or int(address.get("function", "0"), 0) else format_pci(bus, slot)


def _place(domain: Element, device: Element, address: str) -> None:
    """Give the device a PCI address, unless the domain lacks that slot or another device has it."""
    if (wanted := parse_pci(address)) is None:
        return
    bus, slot = wanted
    model = _buses(domain).get(bus, "")
    exists = slot == 0 if model == _ROOT_PORT else slot >= _FIRST_SLOTS.get(model, BUS_MAX)
    taken = map(_slot_of, domain.iterfind("devices/*/address[@type='pci']"))
    if exists and wanted not in taken:
        SubElement(device, "address", type="pci", bus=hex(bus), slot=hex(slot), function="0x0")


def _rebuild_buses(domain: Element, addresses: Addresses, *, needed: Addresses) -> None:
    """Replace the PCI controllers with the recorded ones, and add those that `needed` has in excess.

    libvirt gives root ports consecutive addresses in the order of their indexes, so further ports
    do not move the existing ones.
    """
    (devices,) = domain.findall("devices")
    for controller in devices.findall("controller[@type='pci']"):
        if controller.get("index") != "0":
            devices.remove(controller)
    is_q35 = needed[CHIPSET] == Q35
    bridges = {
        index: (model, addresses[f"{model}.{index}"])
        for index, model in bridges_of(addresses).items()
        if is_q35 or model == PCI_BRIDGE
    }
    last = max(last_port(addresses), last_port(needed), *bridges) if is_q35 else 0
    if PCIE_BRIDGE in bridges_of(needed).values() and not bridges:
        # A bridge raises the guest's numbers of all later buses, so it follows the ports in use.
        port = 1 + max(
            (bus for bus, _ in filter(None, map(parse_pci, addresses.values()))), default=0
        )
        last = max(last, port)
        bridges[last + 1] = PCIE_BRIDGE, format_pci(port, 0)
    # QEMU creates the buses in this order, so a bridge needs a slot on an earlier bus.
    for index in sorted({*range(1, last + 1), *bridges}):
        model, address = bridges.get(index, (_ROOT_PORT, ""))
        bus = Element("controller", type="pci", index=str(index), model=model)
        _place(domain, bus, address)
        if bus.find("address") is not None:
            devices.append(bus)
        elif is_q35:
            SubElement(devices, "controller", type="pci", index=str(index), model=_ROOT_PORT)


# --- IDE and SATA


def _bus_of(device: Element) -> str:
    target = device.find("target")
    return target.get("bus", "") if device.tag == "disk" and target is not None else ""


def drive_position(drive: Element) -> str:
    """Return the position of an IDE or SATA drive, such as sata6; "" if it has no such address."""
    address, bus = drive.find("address[@type='drive']"), _bus_of(drive)
    if address is None or bus not in {"ide", "sata"}:
        return ""
    group, units = ("bus", _IDE_UNITS) if bus == "ide" else ("controller", SATA_UNITS)
    index, unit = address.get(group, "0"), address.get("unit", "0")
    # Users can edit the addresses of adopted drives.
    if not (index.isdecimal() and unit.isdecimal()):
        return ""
    position = f"{bus}{int(index) * units + int(unit)}"
    return position if _POSITION.fullmatch(position) else ""


def _is_valid_position(position: str, drive: Element, chipset: str) -> bool:
    if position in _IDE_POSITIONS:
        is_usual = position in _IDE_CD_POSITIONS and drive.get("device") == "cdrom"
        # Only an adopted domain has disks on IDE, or a CD drive on the first channel.
        return chipset == I440FX and (is_usual or position == drive_position(drive))
    found = _POSITION.fullmatch(position)
    return found is not None and found[1] == "sata" and int(found[2]) < _SATA_POSITIONS


def _default_positions(drive: Element) -> Iterator[str]:
    """Return the positions for a drive without a recorded one, in order of preference."""
    target = drive.find("target")
    name = "" if target is None else target.get("dev", "")
    # libvirt derives a missing address from the name: hdc is at ide2, and sdc at sata2.
    number = -1
    for letter in name[2:]:
        number = (number + 1) * 26 + ord(letter) - ord("a")
    default = drive_position(drive) or f"{_bus_of(drive)}{number}"
    if default.startswith("ide"):
        return chain((default, *_IDE_CD_POSITIONS), (f"sata{x}" for x in count()))
    return (f"sata{x}" for x in count(int(default.removeprefix("sata"))))


def _set_position(drive: Element, position: str) -> None:
    found = _POSITION.fullmatch(position)
    assert found is not None
    group, units = ("bus", _IDE_UNITS) if found[1] == "ide" else ("controller", SATA_UNITS)
    index, unit = divmod(int(found[2]), units)
    for target in drive.findall("target"):
        target.set("bus", found[1])
    _remove_address(drive)
    address = {"controller": "0", "bus": "0", "target": "0", group: str(index), "unit": str(unit)}
    SubElement(drive, "address", {"type": "drive", **address})
