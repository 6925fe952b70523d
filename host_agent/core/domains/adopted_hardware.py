"""Preserves an adopted domain's hardware: machine type, CPU, clock, addresses and other devices.

A hardware definition may come from an API user or from another host, so it is filtered wherever it
is used. Only the content that shared/hardware/hardware_allow_list.py allows is preserved. The pool
itself defines the disks, networks, memory, VCPUs and consoles.
"""

import copy
import math
import re
from typing import Final
from xml.etree.ElementTree import Element, SubElement, tostring

from shared.hardware.device_addresses import Addresses, disk_key
from shared.hardware.hardware_allow_list import DISK_DRIVER, filter_hardware, parse_hardware
from shared.protocol.requests.found_domains import HARDWARE
from shared.xenapi.errors import InvalidValue

_SETTINGS: Final = ("features", "cpu", "clock", "pm")
DEVICES: Final = (
    "controller",
    "input",
    "video",
    "sound",
    "rng",
    "watchdog",
    "memballoon",
    "panic",
    "iommu",
)
# If the adopted domain has devices of these types, they replace the default ones.
_REPLACING: Final = ("controller", "video", "memballoon", "panic", "watchdog")
# Time zones contain slashes like paths, but begin with a capital letter: Europe/Berlin.
ZONE: Final = re.compile(r"[A-Z][\w+-]*(/[A-Z][\w+-]*)+", re.ASCII)
RANDOM_DEVICES: Final = ("/dev/urandom", "/dev/random")
# The settings that the pool's disks and interfaces inherit from those of the adopted domain.
_PRESERVED_DISK_TAGS: Final = ("serial", "wwn", "address")
_PRESERVED_NIC_TAGS: Final = ("model", "address", "driver", "mtu")
# The settings that the pool derives from its own records.
_MANAGED_DISK_SETTINGS: Final = (
    *("driver", "source", "backingStore", "target", "readonly", "shareable", "boot", "alias"),
    *("name", "type", "cache", "error_policy", "rerror_policy"),
)
_MANAGED_NIC_TAGS: Final = ("mac", "source", "link", "boot", "alias")


def hardware_of(definition: Element) -> str:
    """Return the allowed hardware settings of a definition, for `VM.platform`.

    The result is always a `<domain>` XML document, even if no setting is allowed.
    """
    return tostring(filter_hardware(_select_hardware(definition))[0], encoding="unicode")


def lost_hardware(definition: Element) -> list[str]:
    """Return the XML paths of the domain's hardware settings that the allow list removes.

    Device aliases are not listed.
    """
    return [
        path for path in filter_hardware(_select_hardware(definition))[1] if "/alias" not in path
    ]


def is_preserved_device(device: Element) -> bool:
    """Return whether adoption preserves a device: a known type that uses no host resource."""
    return device.tag in DEVICES and is_harmless(device) and device.find(".//source") is None


def lost_settings(device: Element) -> list[str]:
    """Return the names of the settings that a disk or interface loses through adoption.

    These are its child elements, and a disk's driver attributes, that the pool neither preserves
    nor sets itself.
    """
    names = [part.tag for part in device]
    if device.tag == "interface":
        return [name for name in names if name not in (*_PRESERVED_NIC_TAGS, *_MANAGED_NIC_TAGS)]
    names += _driver_of(device)
    return [
        name
        for name in names
        if name not in (*_PRESERVED_DISK_TAGS, *DISK_DRIVER, *_MANAGED_DISK_SETTINGS)
    ]


def add_hardware(domain: Element, hardware: str, *, addresses: Addresses) -> None:
    """Merge the `hardware` XML of an adopted domain, after filtering it, into `domain`.

    The adopted features, CPU, clock, power management and machine type replace the pool's. Disks
    inherit settings such as their serial numbers, matched by the recorded `addresses` or by device
    name. NICs are matched by MAC. The other adopted devices are added, and replace the pool's
    controllers, video adapter, balloon, watchdog and panic device. The exceptions are a CPU topology
    that no longer fits, a disabled balloon that the memory target needs, and a smaller MTU.

    Raises:
        InvalidValue: `hardware` is not valid XML.
    """
    if (definition := parse_hardware(hardware)) is None:
        raise InvalidValue(f"platform:{HARDWARE}", hardware[:100])
    allowed, _ = filter_hardware(definition)
    for setting in allowed:
        if setting.tag in _SETTINGS:
            for own in domain.findall(setting.tag):
                domain.remove(own)
            domain.append(setting)
    _fit_topology(domain)
    _drop_resource_overrides(domain, allowed)
    _set_machine(domain, allowed)
    _add_devices(domain, allowed, addresses)


def _select_hardware(definition: Element) -> Element:
    """Return a new `<domain>` with the settings and devices that adoption preserves.

    Settings that the pool generates itself, such as the sources of disks and NICs, are left out. So
    are elements that contain a host path.
    """
    selected = Element("domain")
    selected.extend(x for x in definition if x.tag in _SETTINGS and is_harmless(x))
    os = definition.find("os")
    if os is not None:
        selected.append(_copy_with_children(os, ("type", "bootmenu")))
    devices = SubElement(selected, "devices")
    for device in definition.iterfind("devices/*"):
        if device.tag == "disk":
            part = _copy_with_children(device, ("target", "readonly", *_PRESERVED_DISK_TAGS))
            tuning = {name: x for name, x in _driver_of(device).items() if name in DISK_DRIVER}
            if tuning and is_harmless(driver := Element("driver", tuning)):
                part.append(driver)
            devices.append(part)
        elif device.tag == "interface":
            devices.append(_copy_with_children(device, ("mac", *_PRESERVED_NIC_TAGS)))
        elif is_preserved_device(device):
            devices.append(device)
    return selected


def _driver_of(disk: Element) -> dict[str, str]:
    driver = disk.find("driver")
    return {} if driver is None else driver.attrib


def _copy_with_children(element: Element, tags: tuple[str, ...]) -> Element:
    """Return a copy of `element` with only those children in `tags` that name no host file."""
    part = Element(element.tag, element.attrib)
    part.extend(x for x in element if x.tag in tags and is_harmless(x))
    return part


def is_harmless(element: Element) -> bool:
    """Return whether the element and its descendants contain no host path.

    Any value with a slash counts as a path, except for time zones and the kernel's random devices.
    """
    texts = (
        text
        for each in element.iter()
        for text in (*each.attrib.values(), (each.text or "").strip())
    )
    # Relative paths count too, because QEMU resolves them against its working directory.
    return all(text in RANDOM_DEVICES or ZONE.fullmatch(text) for text in texts if "/" in text)


def _fit_topology(domain: Element) -> None:
    """Put all VCPUs into one socket if their number no longer matches the adopted topology."""
    cpu = domain.find("cpu")
    topology = None if cpu is None else cpu.find("topology")
    if cpu is None or topology is None:
        return
    counts = map(int, topology.attrib.values())
    vcpus = domain.findtext("vcpu", "1")
    if str(math.prod(counts)) != vcpus:
        topology.attrib.clear()
        topology.attrib.update(sockets="1", cores=vcpus, threads="1")


def _drop_resource_overrides(domain: Element, allowed: Element) -> None:
    """Remove settings from the adopted hardware `allowed` that would harm other guests.

    These are a disabled balloon, if the memory target in the pool's definition `domain` differs
    from its maximum, and any NIC MTU that is smaller than the one in `domain`.
    """
    # Without a balloon, the guest would have its static maximum instead of its target.
    if domain.findtext("currentMemory") != domain.findtext("memory"):
        for devices in allowed.findall("devices"):
            for balloon in devices.findall("memballoon[@model='none']"):
                devices.remove(balloon)
    # A bridge can take the smallest MTU of its ports.
    own = {_mac(nic): _mtu(nic) for nic in domain.iterfind("devices/interface")}
    for nic in allowed.iterfind("devices/interface"):
        for mtu in nic.findall("mtu") if _mtu(nic) < own.get(_mac(nic), 0) else ():
            nic.remove(mtu)


def _mtu(nic: Element) -> int:
    mtu = nic.find("mtu")
    return 0 if mtu is None else int(mtu.get("size", "0"))


def _set_machine(domain: Element, allowed: Element) -> None:
    own, adopted = domain.find("os/type"), allowed.find("os/type")
    if own is not None and adopted is not None and adopted.get("machine"):
        own.set("machine", adopted.get("machine", ""))
    for os in domain.findall("os"):
        os.extend(allowed.findall("os/bootmenu"))


def _add_devices(domain: Element, allowed: Element, addresses: Addresses) -> None:
    devices = domain.find("devices")
    assert devices is not None
    disks = {_name(disk): disk for disk in allowed.iterfind("devices/disk")}
    for disk, adopted in _match_disks(devices.findall("disk"), disks, addresses):
        _inherit_children(disk, adopted, _PRESERVED_DISK_TAGS)
        if adopted is not None:
            _driver_of(disk).update(_driver_of(adopted))
        _fit_drive(domain, disk)
    nics = {_mac(nic): nic for nic in allowed.iterfind("devices/interface")}
    for nic in devices.findall("interface"):
        _inherit_children(nic, nics.get(_mac(nic)), _PRESERVED_NIC_TAGS)
    # CD drives that the pool does not know are retained, without a medium.
    devices.extend(disk for disk in disks.values() if disk.get("device") == "cdrom")
    others = [device for device in allowed.iterfind("devices/*") if device.tag in DEVICES]
    for tag in dict.fromkeys(device.tag for device in others if device.tag in _REPLACING):
        for own in devices.findall(tag):
            devices.remove(own)
    devices.extend(others)


def _match_disks(
    disks: list[Element], adopted: dict[str, Element], addresses: Addresses
) -> list[tuple[Element, Element | None]]:
    """Pair each of the pool's drives with an adopted one or None, and remove those from `adopted`.

    Removing a disk renames the later ones. The recorded PCI address therefore takes precedence over
    the name, or a disk would get its predecessor's serial number.
    """
    names = {slot: name for name, disk in adopted.items() if (slot := _own_pci_slot(disk))}
    by_address = [
        adopted.pop(names.pop(slot), None) if slot in names else None
        for slot in (addresses.get(disk_key(_name(disk)), "") for disk in disks)
    ]
    return [
        (disk, adopted.pop(_name(disk), None) if found is None else found)
        for disk, found in zip(disks, by_address, strict=True)
    ]


def _own_pci_slot(disk: Element) -> str:
    """Return a disk's PCI address in the format of the record; "" if it has no slot of its own."""
    address = disk.find("address[@type='pci'][@function='0x0']")
    if address is None or address.get("multifunction") == "on":
        return ""
    return f"{address.get('bus')}:{address.get('slot')}".replace("0x", "")


def _inherit_children(device: Element, adopted: Element | None, tags: tuple[str, ...]) -> None:
    """Replace the children of `device` in `tags` with those that the `adopted` device has."""
    for part in () if adopted is None else adopted:
        if part.tag in tags:
            for own in device.findall(part.tag):
                device.remove(own)
            device.append(copy.copy(part))


def _fit_drive(domain: Element, disk: Element) -> None:
    """On a Q35 machine, put an IDE or SATA drive on SATA and remove its address."""
    target, machine = disk.find("target"), domain.find("os/type")
    is_q35 = machine is not None and "q35" in machine.get("machine", "")
    if is_q35 and target is not None and target.get("bus") in {"ide", "sata"}:
        target.set("bus", "sata")
        # Let libvirt derive the address from the name, because an adopted drive may have the
        # default address.
        for address in disk.findall("address"):
            disk.remove(address)


def _name(disk: Element) -> str:
    target = disk.find("target")
    return "" if target is None else target.get("dev", "")


def _mac(nic: Element) -> str:
    mac = nic.find("mac")
    return "" if mac is None else mac.get("address", "").lower()
