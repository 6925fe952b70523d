"""Preserves an adopted domain's hardware: machine type, CPU, clock, addresses and other devices.

A hardware definition may come from an API user or from another host, so it is filtered wherever it
is used. Only the content that shared/hardware/hardware_allow_list.py allows is preserved. The pool
itself defines the disks, networks, memory, VCPUs and consoles.
"""

import copy
import math
import re
from itertools import count, filterfalse
from typing import Final
from xml.etree.ElementTree import Element, SubElement, tostring

from host_agent.core.domains.addresses import drive_position, place_drives
from shared.hardware.device_addresses import disk_key
from shared.hardware.hardware_allow_list import DISK_DRIVER, filter_hardware, parse_hardware
from shared.protocol.messages import DomainConfig
from shared.protocol.requests.found_domains import HARDWARE, has_exact_hardware
from shared.storage.disk_names import drive_letters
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
# The pool's devices that a VM with exact hardware gets only if its domain had this device.
_ADDED_DEVICES: Final = {
    "panic": "panic",
    "video": "video",
    "channel": "controller[@type='virtio-serial']",
}
_ATA_BUSES: Final = ("ide", "sata")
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


def ordered_drives(definition: Element) -> list[Element]:
    """Return a domain's disks in boot order, followed by its CD drives.

    A drive's index in the result is the `userdevice` of its VBD.
    """

    def rank(drive: Element) -> tuple[bool, float]:
        boot = drive.find("boot")
        return _is_cd(drive), math.inf if boot is None else int(boot.get("order", "0"))

    return sorted(definition.iterfind("devices/disk"), key=rank)


def add_hardware(domain: Element, config: DomainConfig) -> None:
    """Merge the hardware XML in `config.platform`, after filtering it, into `domain`.

    The adopted features, CPU, clock, power management and machine type replace the pool's. Drives
    inherit their buses, addresses and serial numbers. NICs are matched by MAC. The other adopted
    devices are added, and replace the pool's controllers, video adapter, balloon, watchdog and panic
    device. The exceptions are a CPU topology that no longer fits, a disabled balloon that the memory
    target needs, a smaller MTU, and the buses of disks if `platform:disk_type` selects another.

    Raises:
        InvalidValue: the hardware is not valid XML.
    """
    hardware = config.platform[HARDWARE]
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
    if has_exact_hardware(config.platform):
        _remove_added_devices(domain, allowed)
    _add_drives(domain, allowed, config)
    _add_devices(domain, allowed)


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
    drives = iter(ordered_drives(definition))
    for each in definition.iterfind("devices/*"):
        device = next(drives) if each.tag == "disk" else each
        if device.tag == "disk":
            part = _copy_with_children(device, ("target", "readonly", *_PRESERVED_DISK_TAGS))
            tuning = {name: x for name, x in _driver_of(device).items() if name in DISK_DRIVER}
            if tuning and is_harmless(driver := Element("driver", tuning)):
                part.append(driver)
            devices.append(part)
        elif device.tag == "interface":
            devices.append(_copy_with_children(device, ("mac", *_PRESERVED_NIC_TAGS)))
        elif device.tag == "tpm":
            devices.append(_copy_with_children(device, ()))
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


def _add_devices(domain: Element, allowed: Element) -> None:
    (devices,) = domain.findall("devices")
    for tpm, adopted in zip(devices.findall("tpm"), allowed.findall("devices/tpm"), strict=False):
        tpm.attrib.update(adopted.attrib)
    nics = {_mac(nic): nic for nic in allowed.iterfind("devices/interface")}
    for nic in devices.findall("interface"):
        _inherit_children(nic, nics.get(_mac(nic)), _PRESERVED_NIC_TAGS)
    others = [device for device in allowed.iterfind("devices/*") if device.tag in DEVICES]
    for tag in dict.fromkeys(device.tag for device in others if device.tag in _REPLACING):
        for own in devices.findall(tag):
            devices.remove(own)
    devices.extend(others)


def _remove_added_devices(domain: Element, allowed: Element) -> None:
    """Remove the pool's devices that would be new to the guest.

    The guest agent's channel stays if the guest has a controller for it.
    """
    (devices,) = domain.findall("devices")
    for tag, needed in _ADDED_DEVICES.items():
        for device in devices.findall(tag) if allowed.find(f"devices/{needed}") is None else ():
            devices.remove(device)
    if allowed.find("devices/video") is None:
        # libvirt would add an adapter for the VNC console.
        SubElement(SubElement(devices, "video"), "model", type="none")


def _add_drives(domain: Element, allowed: Element, config: DomainConfig) -> None:
    """Put the pool's drives where the adopted ones were, and new drives at free positions.

    The drives keep the pool's names, such as vda, on any bus. The guest does not see these names.
    """
    (devices,) = domain.findall("devices")
    own, adopted = devices.findall("disk"), ordered_drives(allowed)
    pairs = _match_drives(own, adopted, config)
    wanted = {}
    for drive, original in pairs.items():
        _inherit_drive(drive, original, keeps_bus=_keeps_bus(drive, original, config))
        if _bus(drive) == _bus(original):
            wanted[disk_key(_name(drive))] = drive_position(original)
    # CD drives that the pool does not know are retained, without a medium.
    free = (x for n in count() if (x := f"sd{drive_letters(n)}") not in map(_name, devices))
    for drive in (x for x in adopted if _is_cd(x) and x not in pairs.values()):
        if _name(drive) in map(_name, devices):
            _set_target(drive, "dev", next(free))
        devices.append(drive)
        wanted[disk_key(_name(drive))] = drive_position(drive)
    for drive in own:
        _fit_drive(domain, drive, is_placed=bool(wanted.get(disk_key(_name(drive)))))
    place_drives(domain, wanted)


def _keeps_bus(drive: Element, original: Element, config: DomainConfig) -> bool:
    """Return whether a drive gets the adopted bus. QEMU has no read-only disks on IDE or SATA."""
    is_unsupported = drive.find("readonly") is not None and _bus(original) in _ATA_BUSES
    return _is_cd(drive) or not (config.platform.get("disk_type") or is_unsupported)


def _match_drives(
    own: list[Element], adopted: list[Element], config: DomainConfig
) -> dict[Element, Element]:
    """Return the adopted drive for each of the pool's drives that has one.

    Removing a disk renames the later ones, so drives are matched by their numbers. A command in a
    journal of 0.2.0 has none. The recorded PCI address decides then, and then the order.
    """
    slots = {slot: drive for drive in adopted if (slot := _own_pci_slot(drive))}
    numbered = dict(enumerate(adopted))
    candidates = [(x, numbered.get(config.drive_numbers.get(_name(x), -1))) for x in own]
    if not config.drive_numbers:
        candidates += [(x, slots.get(config.addresses.get(disk_key(_name(x)), ""))) for x in own]
        candidates += zip(filterfalse(_is_cd, own), adopted, strict=False)
    # A new CD drive replaces an adopted one that has no VBD and the same name.
    candidates += [(x, y) for x in own for y in adopted if _is_cd(x) and _name(x) == _name(y)]
    pairs: dict[Element, Element] = {}
    for drive, original in candidates:
        is_free = drive not in pairs and original not in pairs.values()
        if original is not None and is_free and _is_cd(drive) == _is_cd(original):
            pairs[drive] = original
    return pairs


def _inherit_drive(drive: Element, original: Element, *, keeps_bus: bool) -> None:
    """Copy the settings of an adopted drive. On another bus, only the serial number applies."""
    if keeps_bus and _bus(original) not in {"", _bus(drive)}:
        _set_target(drive, "bus", _bus(original))
        drive[:] = [part for part in drive if part.tag != "address"]
    is_same_bus = _bus(original) in {"", _bus(drive)}
    _inherit_children(drive, original, _PRESERVED_DISK_TAGS if is_same_bus else ("serial",))
    _driver_of(drive).update(_driver_of(original) if is_same_bus else {})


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


def _fit_drive(domain: Element, drive: Element, *, is_placed: bool) -> None:
    """On a Q35 machine, put an IDE drive on SATA, and let a new drive's name select its port."""
    machine = domain.find("os/type")
    if machine is not None and "q35" in machine.get("machine", "") and _bus(drive) in _ATA_BUSES:
        _set_target(drive, "bus", "sata")
        if not is_placed:
            drive[:] = [part for part in drive if part.tag != "address"]


def _is_cd(drive: Element) -> bool:
    return drive.get("device") == "cdrom"


def _bus(drive: Element) -> str:
    target = drive.find("target")
    return "" if target is None else target.get("bus", "")


def _set_target(drive: Element, attribute: str, value: str) -> None:
    for target in drive.findall("target"):
        target.set(attribute, value)


def _name(disk: Element) -> str:
    target = disk.find("target")
    return "" if target is None else target.get("dev", "")


def _mac(nic: Element) -> str:
    mac = nic.find("mac")
    return "" if mac is None else mac.get("address", "").lower()
