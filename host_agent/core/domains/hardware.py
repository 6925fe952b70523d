"""The hardware of an adopted domain, which its VM keeps: machine type, processor, clock, addresses and further devices.

Rules: a definition may come from a user of the API or from another host, so it is filtered wherever it is used. Only the
content in shared/protocol/hardware_allow_list.py is kept. Disks,
networks, memory, VCPUs and consoles are the pool's.
"""

import copy
import math
import re
from typing import Final
from xml.etree.ElementTree import Element, SubElement, tostring

from shared.protocol.found_domains import HARDWARE
from shared.protocol.hardware_allow_list import DISK_DRIVER, filter_hardware, parse_hardware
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
# Where the adopted domain has such devices, they take the place of the usual ones.
_REPLACING: Final = ("controller", "video", "memballoon", "panic")
# Time zones have slashes too, and begin with a capital: Europe/Berlin.
ZONE: Final = re.compile(r"[A-Z][\w+-]*(/[A-Z][\w+-]*)+", re.ASCII)
RANDOMNESS: Final = ("/dev/urandom", "/dev/random")
# What the pool's own disks and interfaces keep of the adopted domain's.
_OF_DISK: Final = ("serial", "wwn", "address")
_OF_NIC: Final = ("model", "address", "driver", "mtu")
# What follows from what the pool knows of them.
_KNOWN_OF_DISK: Final = (
    *("driver", "source", "backingStore", "target", "readonly", "shareable", "boot", "alias"),
    *("name", "type", "cache", "error_policy", "rerror_policy"),
)
_KNOWN_OF_NIC: Final = ("mac", "source", "boot", "alias")


def hardware_of(definition: Element) -> str:
    """Return the hardware in a domain's definition."""
    return tostring(filter_hardware(_selected(definition))[0], encoding="unicode")


def hardware_lost(definition: Element) -> list[str]:
    """Return the paths of the hardware settings in a domain's definition that are not allowed."""
    return [path for path in filter_hardware(_selected(definition))[1] if "/alias" not in path]


def is_kept(device: Element) -> bool:
    """Return whether a device is kept as it is; one that is connected to anything on the host is not."""
    return device.tag in DEVICES and is_harmless(device) and device.find(".//source") is None


def settings_lost(device: Element) -> list[str]:
    """Return the names of the settings that the disk or interface of an adopted domain will not have any more."""
    names = [part.tag for part in device]
    if device.tag == "interface":
        return [name for name in names if name not in (*_OF_NIC, *_KNOWN_OF_NIC)]
    names += _driver_of(device)
    return [name for name in names if name not in (*_OF_DISK, *DISK_DRIVER, *_KNOWN_OF_DISK)]


def add_hardware(domain: Element, hardware: str) -> None:
    """Give a definition the hardware of an adopted domain.

    Raises:
        InvalidValue: it is not XML.
    """
    if (definition := parse_hardware(hardware)) is None:
        raise InvalidValue(f"platform:{HARDWARE}", hardware[:100])
    kept, _ = filter_hardware(definition)
    for setting in kept:
        if setting.tag in _SETTINGS:
            for own in domain.findall(setting.tag):
                domain.remove(own)
            domain.append(setting)
    _fit_topology(domain)
    _keep_pool_devices(domain, kept)
    _set_machine(domain, kept)
    _add_devices(domain, kept)


def _selected(definition: Element) -> Element:
    """Return the parts of a definition that the pool does not set itself."""
    kept = Element("domain")
    kept.extend(x for x in definition if x.tag in _SETTINGS and is_harmless(x))
    os = definition.find("os")
    if os is not None:
        kept.append(_part_of(os, ("type", "bootmenu")))
    devices = SubElement(kept, "devices")
    for device in definition.iterfind("devices/*"):
        if device.tag == "disk":
            part = _part_of(device, ("target", "readonly", *_OF_DISK))
            tuning = {name: x for name, x in _driver_of(device).items() if name in DISK_DRIVER}
            if tuning and is_harmless(driver := Element("driver", tuning)):
                part.append(driver)
            devices.append(part)
        elif device.tag == "interface":
            devices.append(_part_of(device, ("mac", *_OF_NIC)))
        elif is_kept(device):
            devices.append(device)
    return kept


def _driver_of(disk: Element) -> dict[str, str]:
    driver = disk.find("driver")
    return {} if driver is None else driver.attrib


def _part_of(element: Element, tags: tuple[str, ...]) -> Element:
    part = Element(element.tag, element.attrib)
    part.extend(x for x in element if x.tag in tags and is_harmless(x))
    return part


def is_harmless(element: Element) -> bool:
    """Return whether the element names no file of the host, except sources of randomness."""
    texts = (
        text
        for each in element.iter()
        for text in (*each.attrib.values(), (each.text or "").strip())
    )
    # A path may also begin elsewhere: QEMU runs in some directory.
    return all(text in RANDOMNESS or ZONE.fullmatch(text) for text in texts if "/" in text)


def _fit_topology(domain: Element) -> None:
    """Put all VCPUs into one socket if the VM has another number by now than fits the processor's topology."""
    cpu = domain.find("cpu")
    topology = None if cpu is None else cpu.find("topology")
    if cpu is None or topology is None:
        return
    counts = map(int, topology.attrib.values())
    vcpus = domain.findtext("vcpu", "1")
    if str(math.prod(counts)) != vcpus:
        topology.attrib.clear()
        topology.attrib.update(sockets="1", cores=vcpus, threads="1")


def _keep_pool_devices(domain: Element, kept: Element) -> None:
    """Remove adopted settings that would take memory or bandwidth from other guests."""
    # Without a balloon, the guest would have its static maximum instead of its target.
    if domain.findtext("currentMemory") != domain.findtext("memory"):
        for devices in kept.findall("devices"):
            for balloon in devices.findall("memballoon[@model='none']"):
                devices.remove(balloon)
    # A bridge can take the smallest MTU of its ports.
    own = {_mac(nic): _mtu(nic) for nic in domain.iterfind("devices/interface")}
    for nic in kept.iterfind("devices/interface"):
        for mtu in nic.findall("mtu") if _mtu(nic) < own.get(_mac(nic), 0) else ():
            nic.remove(mtu)


def _mtu(nic: Element) -> int:
    mtu = nic.find("mtu")
    return 0 if mtu is None else int(mtu.get("size", "0"))


def _set_machine(domain: Element, kept: Element) -> None:
    own, adopted = domain.find("os/type"), kept.find("os/type")
    if own is not None and adopted is not None and adopted.get("machine"):
        own.set("machine", adopted.get("machine", ""))
    for os in domain.findall("os"):
        os.extend(kept.findall("os/bootmenu"))


def _add_devices(domain: Element, kept: Element) -> None:
    devices = domain.find("devices")
    assert devices is not None
    disks = {_name(disk): disk for disk in kept.iterfind("devices/disk")}
    for disk in devices.findall("disk"):
        adopted = disks.pop(_name(disk), None)
        _take_over(disk, adopted, _OF_DISK)
        if adopted is not None:
            _driver_of(disk).update(_driver_of(adopted))
        _fit_drive(domain, disk)
    nics = {_mac(nic): nic for nic in kept.iterfind("devices/interface")}
    for nic in devices.findall("interface"):
        _take_over(nic, nics.get(_mac(nic)), _OF_NIC)
    # Drives that the pool does not know stay, without a medium.
    devices.extend(disk for disk in disks.values() if disk.get("device") == "cdrom")
    others = [device for device in kept.iterfind("devices/*") if device.tag in DEVICES]
    for tag in dict.fromkeys(device.tag for device in others if device.tag in _REPLACING):
        for own in devices.findall(tag):
            devices.remove(own)
    devices.extend(others)


def _take_over(device: Element, adopted: Element | None, tags: tuple[str, ...]) -> None:
    for part in () if adopted is None else adopted:
        if part.tag in tags:
            for own in device.findall(part.tag):
                device.remove(own)
            device.append(copy.copy(part))


def _fit_drive(domain: Element, disk: Element) -> None:
    """Put a CD drive on SATA if the machine has no IDE."""
    target, machine = disk.find("target"), domain.find("os/type")
    is_modern = machine is not None and "q35" in machine.get("machine", "")
    if is_modern and target is not None and target.get("bus") in {"ide", "sata"}:
        target.set("bus", "sata")
        # Its place follows from its name: the usual one may be that of an adopted drive.
        for place in disk.findall("address"):
            disk.remove(place)


def _name(disk: Element) -> str:
    target = disk.find("target")
    return "" if target is None else target.get("dev", "")


def _mac(nic: Element) -> str:
    mac = nic.find("mac")
    return "" if mac is None else mac.get("address", "").lower()
