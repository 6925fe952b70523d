"""Parses OVF files, as specified by DMTF DSP0243 and as written by other products.

The essential properties of a VM are its disks, CPUs, memory and firmware. Each is either
understood, or rejected with an error that names it. Devices that are not imported are listed in
`OvfVm.left_out`.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import chain
from posixpath import basename
from tarfile import TarError
from typing import Any, Final
from xml.etree.ElementTree import Element, ParseError

import defusedxml.ElementTree

from pool_master.core.schema.adjustment import Adjustment
from pool_master.shell.transfers.checksum_lists import Manifest
from pool_master.shell.transfers.ovf import (
    CORES_PER_SOCKET,
    CPU,
    DISK,
    DISK_DEVICES,
    FIRMWARE,
    MEMORY,
    NIC,
    NIC_DEVICES,
    OWN_SECTION,
    SECURE_BOOT,
    VTPM,
    OvfDisk,
    OvfError,
    OvfVm,
    identity_entries,
)
from pool_master.shell.transfers.ovf_properties import read_properties
from shared.hardware.rtc import TIME_OFFSET
from shared.limits.ranges import DELAY_RANGE, MEMORY_RANGE, ORDER_RANGE, VCPUS_RANGE
from shared.limits.spellings import normalize_mac
from shared.xenapi.virtual_hardware import (
    DISK_TYPES,
    NIC_TYPES,
    has_current_enlightenments,
    has_version_2_devices,
)

# CIM resource types. Some products, such as XenServer, describe disks as storage extents (19).
_DISKS: Final = (DISK, "19", "31", "32")
_DEVICE_NUMBER: Final = re.compile(r"0|[1-9][0-9]{0,2}")
_DRIVES: Final = ("14", "15", "16")  # floppy, CD and DVD drives
# Devices that every VM has: IDE, SCSI, other storage and USB controllers, and a display adapter.
_STANDARD_TYPES: Final = ("5", "6", "20", "23", "24")
_STANDARD_SUBTYPES: Final = ("vmware.vmci", "vmware.keyboard", "vmware.pointingdevice")
_ITEMS: Final = ("Item", "StorageItem", "EthernetPortItem")  # the last two since OVF 2
_DISK_REFERENCE: Final = re.compile(r"(?:.*/)?disk/([^,]+)")
_XEN_DISK_REFERENCE: Final = re.compile(r"([^,]+)")
# Units such as "byte * 2^20" or "bytes*1024 * 1024". Older files use MB, MegaByte or KiloBytes.
_UNIT: Final = re.compile(r"bytes?((?:\s*\*\s*\d{1,9}(?:\s*\^\s*\d{1,2})?){0,4})")
_FACTOR: Final = re.compile(r"(\d+)(?:\s*\^\s*(\d+))?")
_OLD_UNIT: Final = re.compile(r"(|k|m|g|t)(?:i|ilo|ega|iga|era)?b(?:yte)?s?")
_OLD_FACTORS: Final = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30, "t": 1 << 40}
_DEFAULT_UNIT: Final = "MegaBytes"  # for memory
_BYTES_MAX: Final = 1 << 60
_RANGES: Final = {
    "vcpus": VCPUS_RANGE,
    "cores_per_socket": VCPUS_RANGE,
    "memory": MEMORY_RANGE,
    "order": ORDER_RANGE,
    "start_delay": DELAY_RANGE,
}
_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_MAC_CHARACTERS_MAX: Final = 40
_PCI_SLOTS: Final = range(1, 1 << 13)
# The elements that the exports of all builds of vmpool have in common.
_OWN_ENVELOPE: Final = (
    "OperatingSystemSection[@id='1']",
    "VirtualHardwareSection[Info='Virtual hardware']/System[VirtualSystemType='vmx-10']",
)
# OVF 0.9 identifies sections by their type attribute.
_OLD_SECTION: Final = re.compile(r"(?:.*:)?(\w+(?:Section|System))_Type")
# Standard sections, which are accepted even if they are marked as required.
_SECTIONS: Final = (
    *("AnnotationSection", "BootDeviceSection", "DeploymentOptionSection", "DiskSection"),
    *("EnvironmentFilesSection", "EulaSection", "InstallSection", "NetworkSection"),
    *("OperatingSystemSection", "ProductSection", "ResourceAllocationSection", "StartupSection"),
    "VirtualHardwareSection",
)
_PROPERTY: Final = re.compile(r"\$\{(.+)\}")
MANIFEST_SUFFIX: Final = ".mf"
# The exceptions that a corrupt tar archive causes. The last two come from a corrupt sparse map.
TAR_ERRORS: Final = (TarError, ValueError, IndexError)
# XenCenter writes UTF-8, but declares UTF-16.
_NOT_UTF16: Final = re.compile(rb"""^(<\?xml [^>]*)encoding=["']utf-16["']""", re.IGNORECASE)
_MANUAL_IMPORT_ADVICE: Final = (
    "unpack it, and import its disks with `vmpool vm import` and `vmpool vdi import`"
)


def read_ovf(text: bytes) -> tuple[OvfVm, ...]:
    """Return the VMs that an OVF document describes, in document order.

    Raises:
        OvfError: the document is invalid, has no VM, or has a VM that cannot be imported
            faithfully.
    """
    try:
        envelope: Element = defusedxml.ElementTree.fromstring(_NOT_UTF16.sub(rb"\1", text))
    except (ParseError, ValueError, LookupError) as error:  # LookupError: unknown encoding
        raise OvfError(f"the OVF file is corrupt: {error}") from error
    for element in envelope.iter():
        # Strip the namespaces, which differ between versions. The names are unique without them.
        element.tag = element.tag.rpartition("}")[2]
        element.attrib = {key.rpartition("}")[2]: value for key, value in element.attrib.items()}
        if kind := _OLD_SECTION.fullmatch(element.get("type", "")):
            element.tag = kind[1]
    systems = [*envelope.iter("VirtualSystem")]
    if not systems:
        raise OvfError("the OVF file describes no VM")
    return tuple(_SystemReader(envelope, system).read_vm() for system in systems)


def is_package_file(path: str, suffix: str) -> bool:
    """Return whether a file has the suffix, and is not one that macOS adds to archives (._x.ovf)."""
    return path.lower().endswith(suffix) and not basename(path).startswith("._")


def read_manifest(name: str, content: bytes) -> Manifest:
    """Parse the manifest with the file name `name`, or raise OvfError."""
    try:
        return Manifest(content)
    except ValueError as error:
        raise OvfError(f"the manifest {name} cannot be used: {error}") from None


def _is_true(text: str | None) -> bool:
    return (text or "").strip().lower() in {"true", "1"}


@dataclass(frozen=True, slots=True)
class _Item:
    """A hardware item. `number` is its index in its hardware section."""

    element: Element
    number: int

    def text(self, name: str) -> str:
        """Return the stripped text of the child element `name`, or "" if it is missing."""
        return (self.element.findtext(name) or "").strip()

    @property
    def kind(self) -> str:
        return self.text("ResourceType")

    @property
    def id(self) -> str:
        return self.text("InstanceID") or self.text("InstanceId")

    @property
    def name(self) -> str:
        return self.text("ElementName") or self.text("Caption") or f"device of type {self.kind}"

    @property
    def disk_id(self) -> str:
        """The ID of the disk that this item refers to, or "" if the item is not a disk."""
        if self.kind in _DRIVES:
            return ""
        if found := _DISK_REFERENCE.fullmatch(self.text("HostResource")):
            return found[1]
        if self.kind not in _DISKS:
            return ""
        # Old files from XenServer's tools have the ID only in these elements.
        named = _XEN_DISK_REFERENCE.match(self.text("HostResource") or self.text("Connection"))
        return named[1] if named else self.name


class _SystemReader:
    """Reads one VirtualSystem of an OVF file, using the default deployment option."""

    def __init__(self, envelope: Element, system: Element) -> None:
        self._envelope = envelope
        self._system = system
        options = [*envelope.iterfind("DeploymentOptionSection/Configuration")]
        default = next((x for x in options if _is_true(x.get("default"))), None)
        self._options = [each.get("id", "") for each in options]
        self._option = "" if default is None else default.get("id", "")
        self._option = self._option or next(iter(self._options), "")
        # Each section describes the complete VM, for a different hypervisor.
        sections = [x for x in system.iter("VirtualHardwareSection") if self._applies(x)]
        if not sections:
            raise OvfError("the OVF file does not describe the VM's hardware")
        self._hardware = sections[0]
        self._items = self._read_items(sections[0])
        collections = chain.from_iterable(envelope.iter("VirtualSystemCollection"))
        for section in (*envelope, *collections, *system, *sections[0]):
            is_needed = _is_true(section.get("required")) or section.tag == "EncryptionSection"
            name = section.get("key", section.tag)
            if is_needed and name not in {*_SECTIONS, *_ITEMS, FIRMWARE, SECURE_BOOT}:
                raise OvfError(f"the VM requires {name}, which is not supported")

    def read_vm(self) -> OvfVm:
        """Return the VM's description, with its numeric settings clamped to their valid ranges.

        Raises:
            OvfError: a disk, a size or the firmware is invalid, or a required device is
                unsupported.
        """
        memory, cpus, has_uefi = self._find_item(MEMORY), self._find_item(CPU), self._has_uefi()
        platform = self._xen_settings("platform")
        secure = self._vmware_settings.get(SECURE_BOOT, platform.get("secureboot"))
        startup = self._startup_item()
        device_types = _device_types(platform)
        vm = OvfVm(
            name=self._system.findtext("Name") or self._system.get("id") or "",
            vcpus=_quantity(cpus, "") if cpus else 1,
            cores_per_socket=self._cores_per_socket(cpus, platform),
            memory=_quantity(memory, _DEFAULT_UNIT) if memory else 0,
            disks=tuple(self._read_disks()),
            networks=tuple(map(_network_name, self._nics)),
            disconnected_nics=tuple(self._disconnected_nics()),
            macs=tuple(self._macs()),
            nic_slots=tuple(self._nic_slots()),
            has_uefi=has_uefi,
            has_secure_boot=has_uefi and _is_true(secure),
            has_vtpm=any(map(_is_vtpm, self._items)),
            disk_type=device_types.get("disk_type", ""),
            nic_type=device_types.get("nic_type", ""),
            has_current_hardware=has_version_2_devices(platform),
            has_viridian=has_current_enlightenments(platform),
            order=_parse_number(startup.get("order", "")),
            start_delay=_parse_number(startup.get("startDelay", "")),
            properties=tuple(read_properties(self._envelope, self._system, self._option)),
            transports=tuple(self._hardware.get("transport", "").split()),
            left_out=tuple(self._omitted_items()),
        )
        section = self._xen_settings(OWN_SECTION)
        if not (section or vm.has_current_hardware or self._has_own_envelope()):
            vm = replace(vm, is_foreign=True, is_windows=self._is_windows(platform))
            section = {TIME_OFFSET: self._rtc_offset(platform)}
        return _clamp_to_ranges(_with_identity(vm, section))

    def _has_own_envelope(self) -> bool:
        """Return whether vmpool has written the file. Not every export has vmpool's section."""
        return all(self._system.find(path) is not None for path in _OWN_ENVELOPE)

    def _is_windows(self, platform: dict[str, str]) -> bool:
        guest = next(self._system.iter("OperatingSystemSection"), Element(""))
        return (
            "windows" in " ".join([*guest.attrib.values(), *guest.itertext()]).lower()
            or guest.get("osType", "").startswith("win")
            or _is_true(platform.get("viridian"))
        )

    def _rtc_offset(self, platform: dict[str, str]) -> str:
        """Return the RTC's offset in the settings of VirtualBox, VMware or XenServer, or ""."""
        if self._system.find("Machine//RTC[@localOrUTC='UTC']") is not None:
            return "0"
        return self._vmware_settings.get("rtc.diffFromUTC", platform.get(TIME_OFFSET, ""))

    @cached_property
    def _nics(self) -> list[_Item]:
        return [each for each in self._items if each.kind == NIC]

    @cached_property
    def _nic_settings(self) -> list[dict[str, str]]:
        """For each NIC, VMware's Config entries and the attributes of VirtualBox's adapter."""
        found = self._system.iterfind("Machine/Hardware/Network/Adapter")
        adapters = dict(enumerate(x.attrib for x in found if _is_true(x.get("enabled"))))
        return [
            {x.get("key", ""): x.get("value", "") for x in nic.element.iter("Config")}
            | adapters.get(index, {})
            for index, nic in enumerate(self._nics)
        ]

    def _disconnected_nics(self) -> Iterator[int]:
        """Yield the indexes of the NICs that the file describes as disconnected."""
        for index, settings in enumerate(self._nic_settings):
            standard = self._nics[index].text("AutomaticAllocation")
            links = (standard, settings.get("connectable.startConnected"), settings.get("cable"))
            if any(text and not _is_true(text) for text in links):
                yield index

    def _macs(self) -> Iterator[tuple[int, str]]:
        """Yield the members of `OvfVm.macs`. A well-formed address gets colons as separators."""
        for index, settings in enumerate(self._nic_settings):
            if text := (
                self._nics[index].text("Address") or settings.get("MACAddress", "")
            ).lower():
                yield index, normalize_mac(text)[:_MAC_CHARACTERS_MAX]

    def _nic_slots(self) -> Iterator[tuple[int, int]]:
        """Yield the members of `OvfVm.nic_slots`."""
        for index, settings in enumerate(self._nic_settings):
            extra = self._vmware_settings.get(f"ethernet{index}.pciSlotNumber", "")
            if (slot := _parse_number(settings.get("slotInfo.pciSlotNumber", extra))) in _PCI_SLOTS:
                yield index, slot

    def _startup_item(self) -> Element:
        """Return the VM's item in the StartupSection, or an empty element if there is none."""
        items = self._envelope.iterfind(".//StartupSection/Item")
        return next((x for x in items if x.get("id") == self._system.get("id")), Element(""))

    def _cores_per_socket(self, cpus: _Item | None, platform: dict[str, str]) -> int:
        """Return the cores per socket from VMware's or XenServer's settings, by default 1.

        A VirtualBox VM has all its CPUs in one socket.
        """
        found = platform.get(CORES_PER_SOCKET, "")
        if cpus is not None:
            kind = self._hardware.findtext("System/VirtualSystemType", "")
            is_virtualbox = kind.startswith("virtualbox")
            found = (
                cpus.text("VirtualQuantity")
                if is_virtualbox
                else cpus.text("CoresPerSocket") or found
            )
        return _parse_number(found) or 1

    def _applies(self, element: Element) -> bool:
        """Return whether an element applies to the selected deployment option."""
        options = element.get("configuration", "").split()
        return not options or self._option in options

    def _read_items(self, section: Element) -> list[_Item]:
        """Return the hardware items that apply to the selected deployment option.

        An item that is specific to the option replaces earlier items with the same ID.
        """
        found: list[_Item] = []
        for number, element in enumerate(x for x in section if x.tag in _ITEMS):
            # Items with another bound only specify the minimum or maximum of a range.
            if self._applies(element) and element.get("bound", "normal") == "normal":
                item = _Item(element, number)
                if element.get("configuration"):
                    found = [x for x in found if not item.id or x.id != item.id]
                found.append(item)
        return found

    def _find_item(self, kind: str) -> _Item | None:
        """Return the item of resource type `kind`, preferring one for the selected option."""
        found = [each for each in self._items if each.kind == kind]
        return min(found, key=lambda each: not each.element.get("configuration"), default=None)

    @cached_property
    def _vmware_settings(self) -> dict[str, str]:
        """VMware's Config and ExtraConfig entries, by key."""
        found = (*self._hardware.iter("Config"), *self._hardware.iter("ExtraConfig"))
        return {each.get("key", ""): each.get("value", "") for each in found}

    def _xen_settings(self, name: str) -> dict[str, str]:
        """Return the map `name` of XenServer's VM record, which is written as a=b;c=d."""
        for each in self._hardware.iter("VirtualSystemOtherConfigurationData"):
            if each.get("Name") == name:
                pairs = (x.partition("=") for x in (each.findtext("Value") or "").split(";"))
                return {key.strip(): value.strip() for key, _, value in pairs}
        return {}

    @cached_property
    def _disks_by_id(self) -> dict[str, Element]:
        """All Disk elements of the file, by disk ID."""
        disks = self._envelope.iterfind("DiskSection/Disk")
        return {each.get("diskId", ""): each for each in disks}

    def _has_uefi(self) -> bool:
        """Return whether the VM boots with UEFI, or raise OvfError for an unknown firmware."""
        virtualbox = next(self._system.iter("Firmware"), Element(""))
        firmware = (
            self._vmware_settings.get(FIRMWARE)
            or virtualbox.get("type")
            or self._xen_settings("HVM_boot_params").get("firmware")
            or "bios"
        ).lower()
        if not firmware.startswith(("bios", "efi", "uefi")):
            raise OvfError(f"the VM requires an unsupported firmware: {firmware}")
        return firmware != "bios"

    def _read_disks(self) -> Iterator[OvfDisk]:
        """Yield the VM's disks: the boot disk first, the others by controller and address.

        Raises:
            OvfError: a disk is undefined, invalid or a delta of another disk, or the file has disks
                but its only VM uses none of them.
        """
        disks = self._disks_by_id
        if any(disk.get("parentRef") for disk in disks.values()):
            raise OvfError("a disk is a delta of another disk: export the VM without snapshots")
        items = [each for each in self._items if each.disk_id]
        if disks and not items and len([*self._envelope.iter("VirtualSystem")]) == 1:
            raise OvfError(
                f"the OVF file has disks, but attaches them to no VM: {_MANUAL_IMPORT_ADVICE}"
            )
        boot = next(self._system.iter("BootOrderSection"), Element("")).get("instanceId")

        def sort_key(item: _Item) -> tuple[bool, tuple[int, ...]]:
            # oVirt uses the `boot` attribute.
            is_first = item.id == boot or _is_true(disks[item.disk_id].get("boot"))
            return not is_first, self._bus_position(item)

        if missing := [each.name for each in items if each.disk_id not in disks]:
            raise OvfError(f"the OVF file does not define the disk for {missing[0]}")
        for item in sorted(items, key=sort_key):
            yield self._read_disk(disks[item.disk_id], item.name)

    def _bus_position(self, item: _Item) -> tuple[int, ...]:
        """Return a sort key for a disk: controller type, controller, and address on it."""
        parent, address = item.text("Parent"), _parse_number(item.text("AddressOnParent"))
        controller = next((each for each in self._items if parent and each.id == parent), None)
        if controller is None:
            return 0, 0, 0, address
        first = min(each.number for each in self._items if each.kind == controller.kind)
        return first, _parse_number(controller.text("Address")), controller.number, address

    def _read_disk(self, disk: Element, name: str) -> OvfDisk:
        """Return the size and image file of a Disk element. `name` is used in error messages.

        Raises:
            OvfError: the image file is undefined, or the size is too large or in an unknown unit. A
                missing size is an error only for a disk without an image.
        """
        reference = disk.get("fileRef")
        size = _parse_number(self._expand_property(disk.get("capacity", "")))
        size *= bytes_per_unit(disk.get("capacityAllocationUnits") or "byte")
        if size >= _BYTES_MAX or not (size or reference):
            raise _SizeUnknown(name)
        if not reference:
            return OvfDisk(file="", capacity=size)
        files = {each.get("id"): each for each in self._envelope.iterfind("References/File")}
        if reference not in files:
            raise OvfError(f"the OVF file does not specify the image file for {name}")
        file = files[reference]
        return OvfDisk(
            file=file.get("href", ""),
            capacity=size,
            file_size=_parse_number(file.get("size", "")),
            chunk_size=_parse_number(file.get("chunkSize", "")),
        )

    def _expand_property(self, text: str) -> str:
        """Return the default value of a `${property}` reference, or other text unchanged.

        An unknown property results in "".
        """
        if match := _PROPERTY.fullmatch(text.strip()):
            properties = (x for x in self._envelope.iter("Property") if x.get("key") == match[1])
            return next(properties, Element("")).get("value", "")
        return text

    def _omitted_items(self) -> Iterator[str]:
        """Yield a description of each device or other item that is not imported.

        Raises:
            OvfError: an unsupported device is marked as required.
        """
        if others := [each for each in self._options if each != self._option]:
            yield f"deployment options {', '.join(others)}"
        files = {each.get("id"): each for each in self._envelope.iterfind("References/File")}
        variables = files.get(self._vmware_settings.get("nvram", "").rpartition("/")[2])
        if variables is not None:
            yield f"the firmware settings in {variables.get('href')}"
        used_disks = {
            _Item(each, 0).disk_id for kind in _ITEMS for each in self._envelope.iter(kind)
        }
        for name, disk in self._disks_by_id.items():
            if disk.get("fileRef") and name not in used_disks:
                yield f"disk {name}, which the VM does not use"
        for item in self._items:
            is_known = item.kind in {CPU, MEMORY, NIC, *_STANDARD_TYPES} or item.disk_id
            if _is_vtpm(item):
                yield (
                    "the TPM state, which OVF files do not contain (encrypted disks will ask "
                    "for their recovery key)"
                )
                continue
            if is_known or item.text("ResourceSubType").lower() in _STANDARD_SUBTYPES:
                continue
            file = files.get(item.text("HostResource").rpartition("/")[2])
            if item.kind not in _DRIVES:
                if _is_true(item.element.get("required")):
                    raise OvfError(f"the VM requires an unsupported device: {item.name}")
                yield item.name
            elif file is not None:
                yield f"{file.get('href')} in {item.name}"


def _device_types(platform: dict[str, str]) -> dict[str, str]:
    """Return the file's disk and NIC types, or {} if one of them is invalid."""
    found = {key: platform.get(key, "") for key in ("disk_type", "nic_type")}
    return found if found["disk_type"] in DISK_TYPES and found["nic_type"] in NIC_TYPES else {}


def _is_vtpm(item: _Item) -> bool:
    return item.text("ResourceSubType").lower() == VTPM


class _SizeUnknown(OvfError):
    def __init__(self, name: str) -> None:
        super().__init__(f"the OVF file does not specify a valid size for {name}")


def _quantity(item: _Item, default_unit: str) -> int:
    """Return an item's quantity: in bytes if `default_unit` is given, else as a count.

    Raises:
        OvfError: the quantity is missing or out of range, or its unit is unknown.
    """
    quantity = _parse_number(item.text("VirtualQuantity") or item.text("Reservation"))
    quantity *= bytes_per_unit(item.text("AllocationUnits") or default_unit) if default_unit else 1
    if not 0 < quantity < _BYTES_MAX:
        raise _SizeUnknown(item.name)
    return quantity


def _with_identity(vm: OvfVm, section: dict[str, str]) -> OvfVm:
    """Return the VM with the valid parts of vmpool's own section, which may be empty."""
    return replace(
        vm,
        identity=identity_entries(section),
        disk_devices=_device_numbers(section.get(DISK_DEVICES, ""), len(vm.disks)),
        nic_devices=_device_numbers(section.get(NIC_DEVICES, ""), len(vm.networks)),
    )


def _device_numbers(text: str, count: int) -> tuple[str, ...]:
    """Return the numbers in a comma-separated list, or () unless these are `count` distinct ones."""
    numbers = tuple(text.split(","))
    is_valid = len(numbers) == len({*numbers}) == count
    return numbers if is_valid and all(map(_DEVICE_NUMBER.fullmatch, numbers)) else ()


def _clamp_to_ranges(vm: OvfVm) -> OvfVm:
    """Return the VM with each number clamped to its range, and the changes in `adjusted`."""
    changes = [
        Adjustment(name, f"the range is {valid}", old, valid.clamp(old))
        for name, valid in _RANGES.items()
        if (old := getattr(vm, name)) not in valid
    ]
    values: dict[str, Any] = {each.part: each.new for each in changes}
    return replace(vm, **values, adjusted=tuple(map(str, changes)))


def _parse_number(text: str) -> int:
    """Return the non-negative integer in `text`, or 0 if it is invalid or too long."""
    text = text.strip()
    return int(text) if text.isdecimal() and len(text) < len(str(_BYTES_MAX)) else 0


def _network_name(item: _Item) -> str:
    """Return the name of a NIC's network.

    XenServer's tools write the network's UUID as the connection, and its name as the item's name.
    """
    name = item.text("Connection")
    return item.name if _UUID.fullmatch(name) else name


def bytes_per_unit(units: str) -> int:
    """Return the number of bytes in an OVF allocation unit, such as "byte * 2^20".

    Raises:
        OvfError: the unit is unknown.
    """
    text = units.strip().lower()
    if match := _UNIT.fullmatch(text):
        product = 1
        for base, power in _FACTOR.findall(match[1]):
            product *= int(base) ** int(power or 1)
        return product
    if old := _OLD_UNIT.fullmatch(text):
        return _OLD_FACTORS[old[1]]
    raise OvfError(f"the OVF file uses an unknown unit: {units}")
