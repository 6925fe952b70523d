"""Writes OVF files, which describe a VM whose disks are in the same archive.

Only the properties that vmpool uses are written: CPUs, memory, disks in their order, networks by
name, the firmware, the presence of a TPM, the disk and NIC types, and the hardware version. Only
vmpool and XenServer's tools read the last two. A section that only vmpool reads has the hardware
identity (docs/design/guests.md#device-addresses). ovf_reader.py reads OVF files.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final
from xml.sax.saxutils import escape, quoteattr

from shared.hardware.device_addresses import ADDRESSES_RULE
from shared.hardware.key_rules import PLATFORM_NUMBERS
from shared.hardware.machine_types import MACHINE_TYPE_RULE
from shared.hardware.rtc import LOCAL_TIME, TIME_OFFSET
from shared.xenapi.virtual_hardware import (
    BASELINE_HARDWARE_VERSION,
    CPU_LEVEL,
    CPU_LEVELS,
    CURRENT_HARDWARE_VERSION,
    DEVICE_ADDRESSES,
    HARDWARE_VERSION,
    MACHINE_TYPE,
    NO_SLEEP_STATES,
    Q35,
)
from shared.xenapi.windows import WINDOWS_PLATFORM

MIB: Final = 1 << 20
# CIM resource types.
OTHER, CPU, MEMORY, _SCSI, NIC, DISK = "1", "3", "4", "6", "10", "17"
_FORMAT: Final = "http://www.vmware.com/interfaces/specifications/vmdk.html#streamOptimized"
# A key of VM.platform.
CORES_PER_SOCKET: Final = "cores-per-socket"
# The name of vmpool's own section, and its keys for the device numbers of the disks and NICs.
OWN_SECTION, DISK_DEVICES, NIC_DEVICES = "vmpool", "disks", "nics"
_IDENTITY_RULES: Final = {
    MACHINE_TYPE: MACHINE_TYPE_RULE,
    DEVICE_ADDRESSES: ADDRESSES_RULE,
    TIME_OFFSET: PLATFORM_NUMBERS[TIME_OFFSET],
}
_IDENTITY_CHOICES: Final = {
    "device-model": (Q35,),
    LOCAL_TIME: ("true", "1"),
    CPU_LEVEL: tuple(CPU_LEVELS),
    # The platform section names at most the baseline version.
    HARDWARE_VERSION: (CURRENT_HARDWARE_VERSION,),
}
_SIZE_DIGITS: Final = 20
# VMware's resource subtype for a TPM, and its configuration keys for the firmware.
VTPM: Final = "vmware.vtpm"
FIRMWARE, SECURE_BOOT = "firmware", "bootOptions.efiSecureBootEnabled"
_SETTING: Final = """
      <vmw:Config ovf:required="false" vmw:key="{}" vmw:value="{}"/>"""
_XEN: Final = """
      <xen:VirtualSystemOtherConfigurationData ovf:required="false" Name="{}">
        <xen:Value>{}</xen:Value>
      </xen:VirtualSystemOtherConfigurationData>"""
_CORES: Final = """
        <vmw:CoresPerSocket ovf:required="false">{}</vmw:CoresPerSocket>"""
_NETWORKS: Final = """\
  <NetworkSection>
    <Info>Networks</Info>{}
  </NetworkSection>
"""
_ENVELOPE: Final = """\
<?xml version="1.0" encoding="UTF-8"?>
<Envelope xmlns="http://schemas.dmtf.org/ovf/envelope/1" xmlns:ovf="http://schemas.dmtf.org/ovf/envelope/1"
    xmlns:rasd="http://schemas.dmtf.org/wbem/wscim/1/cim-schema/2/CIM_ResourceAllocationSettingData"
    xmlns:vssd="http://schemas.dmtf.org/wbem/wscim/1/cim-schema/2/CIM_VirtualSystemSettingData"
    xmlns:vmw="http://www.vmware.com/schema/ovf" xmlns:xen="http://schemas.citrix.com/ovf/envelope/1">
  <References>{files}
  </References>
  <DiskSection>
    <Info>Virtual disks</Info>{sizes}
  </DiskSection>
{networks}  <VirtualSystem ovf:id={id}>
    <Info>A virtual machine</Info>
    <Name>{name}</Name>
    <OperatingSystemSection ovf:id="1">
      <Info>The guest operating system</Info>
    </OperatingSystemSection>
    <VirtualHardwareSection>
      <Info>Virtual hardware</Info>
      <System>
        <vssd:ElementName>Virtual Hardware Family</vssd:ElementName>
        <vssd:InstanceID>0</vssd:InstanceID>
        <vssd:VirtualSystemIdentifier>{name}</vssd:VirtualSystemIdentifier>
        <vssd:VirtualSystemType>vmx-10</vssd:VirtualSystemType>
      </System>{hardware}
    </VirtualHardwareSection>
  </VirtualSystem>
</Envelope>
"""


class OvfError(ValueError):
    """An OVF file or manifest is invalid or unsupported. The message gives the reason."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OvfDisk:
    """A disk in an OVF file. All sizes are in bytes.

    Attributes:
        file: the name of the image in the archive, or "" for an empty disk.
        capacity: the virtual size.
        file_size: the size of the image file, or 0 if it is unknown.
        chunk_size: if not 0, the image is split into files of this size, from FILE.000000000 on.
    """

    file: str
    capacity: int
    file_size: int = 0
    chunk_size: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class OvfProperty:
    """A property with its full key, and its default `value`, which may be a password."""

    key: str
    value: str = field(repr=False)
    type: str
    qualifiers: str
    is_configurable: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class OvfVm:
    """A VM as described by an OVF file.

    Attributes:
        memory: the size in bytes, or 0 if the file does not specify it.
        networks: the network name for each NIC.
        disconnected_nics: the indexes in `networks` of the NICs whose link is down.
        macs: the index and the unchecked MAC address of each NIC that has one.
        nic_slots: the index and VMware's PCI slot number of each NIC that has one.
        is_foreign: whether the VM comes from another hypervisor, and so gets the current hardware.
        is_windows: whether such a VM gets the settings for Windows.
        disk_type: the value for VM.platform, or "" for the default. The same applies to `nic_type`.
        has_current_hardware: whether vmpool has exported the VM with hardware version 2 or later.
        has_viridian: whether such a VM has Hyper-V enlightenments.
        identity: the result of `identity_entries` for the exported VM.
        disk_devices: the `VBD.userdevice` of each disk, or () to number the disks from 0. Serial
            numbers and recorded addresses depend on it. `nic_devices` is the same for `VIF.device`.
        order: the VM's position in the start order.
        start_delay: the delay in seconds that belongs to the start order.
        transports: the ways in which the guest can read its `properties`, such as "iso".
        environment: the keys and values that the guest gets. `with_properties` sets it.
        left_out: descriptions of the devices and other items in the file that are not imported.
        adjusted: one sentence for each number that was clamped to its valid range.
    """

    name: str
    vcpus: int
    memory: int
    disks: tuple[OvfDisk, ...]
    networks: tuple[str, ...] = ()
    disconnected_nics: tuple[int, ...] = ()
    macs: tuple[tuple[int, str], ...] = ()
    nic_slots: tuple[tuple[int, int], ...] = ()
    is_foreign: bool = False
    is_windows: bool = False
    cores_per_socket: int = 1
    has_uefi: bool = False
    has_secure_boot: bool = False
    has_vtpm: bool = False
    disk_type: str = ""
    nic_type: str = ""
    has_current_hardware: bool = False
    has_viridian: bool = False
    identity: tuple[tuple[str, str], ...] = ()
    disk_devices: tuple[str, ...] = ()
    nic_devices: tuple[str, ...] = ()
    order: int = 0
    start_delay: int = 0
    properties: tuple[OvfProperty, ...] = ()
    transports: tuple[str, ...] = ()
    environment: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    left_out: tuple[str, ...] = ()
    adjusted: tuple[str, ...] = ()

    @property
    def platform(self) -> dict[str, str]:
        """The entries of VM.platform for the CPU topology, devices, sleep states and identity."""
        cores = self.cores_per_socket
        topology = {CORES_PER_SOCKET: str(cores)} if cores > 1 and not self.vcpus % cores else {}
        defaults = {} if self.has_current_hardware else NO_SLEEP_STATES
        if self.is_foreign:
            defaults = foreign_platform(is_windows=self.is_windows)
        return {**defaults, **self.device_platform, **dict(self.identity), **topology}

    @property
    def vif_devices(self) -> tuple[str, ...]:
        """The `VIF.device` of each NIC."""
        return self.nic_devices or tuple(map(str, range(len(self.networks))))

    @property
    def device_platform(self) -> dict[str, str]:
        """The entries of VM.platform that select devices, for which OVF has no elements."""
        entries = {
            "disk_type": self.disk_type,
            "nic_type": self.nic_type,
            HARDWARE_VERSION: BASELINE_HARDWARE_VERSION if self.has_current_hardware else "",
            "viridian": "true" if self.has_viridian else "",
        }
        return {key: value for key, value in entries.items() if value}


def foreign_platform(*, is_windows: bool) -> dict[str, str]:
    """Return the entries of VM.platform for a VM from another hypervisor."""
    return {HARDWARE_VERSION: CURRENT_HARDWARE_VERSION} | (WINDOWS_PLATFORM if is_windows else {})


def identity_entries(platform: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    """Return the valid entries of `platform` that vmpool's own section preserves."""
    found = {key: rule.check(platform.get(key, ""))[0] for key, rule in _IDENTITY_RULES.items()}
    for key, choices in _IDENTITY_CHOICES.items():
        if (value := platform.get(key, "").lower()) in choices:
            found[key] = value
    return tuple((key, value) for key, value in found.items() if value)


def render_ovf(vm: OvfVm) -> str:
    """Return the OVF document for a VM. Its length is independent of the disk file sizes."""
    disks = list(enumerate(vm.disks, 1))
    files = "".join(
        f"""
    <File ovf:href={quoteattr(disk.file)} ovf:id="file{number}" ovf:size="{disk.file_size:0{_SIZE_DIGITS}}"/>"""
        for number, disk in disks
    )
    sizes = "".join(
        f"""
    <Disk ovf:capacity="{disk.capacity}" ovf:diskId="vmdisk{number}" ovf:fileRef="file{number}" ovf:format="{_FORMAT}"/>"""
        for number, disk in disks
    )
    networks = "".join(
        f"""
    <Network ovf:name={quoteattr(name)}><Description/></Network>"""
        for name in dict.fromkeys(vm.networks)
    )
    items = [
        _item(1, CPU, f"{vm.vcpus} virtual CPU(s)", quantity=vm.vcpus, cores=vm.cores_per_socket),
        _item(2, MEMORY, "Memory", quantity=-(-vm.memory // MIB), units="byte * 2^20"),
        _item(3, _SCSI, "SCSI controller", address=0, subtype="lsilogic"),
    ]
    for number, _ in disks:
        name, resource = f"Hard disk {number}", f"ovf:/disk/vmdisk{number}"
        disk = _item(
            3 + number, DISK, name, resource=resource, parent=3, address_on_parent=number - 1
        )
        items.append(disk)
    for index, name in enumerate(vm.networks):
        number, is_connected = 4 + len(disks) + index, index not in vm.disconnected_nics
        items.append(
            _item(
                number,
                NIC,
                "Network adapter",
                connection=name,
                is_connected=is_connected,
                subtype="E1000",
            )
        )
    if vm.has_vtpm:
        items.append(_item(4 + len(disks) + len(vm.networks), OTHER, "Virtual TPM", subtype=VTPM))
    settings = _SETTING.format(FIRMWARE, "efi") if vm.has_uefi else ""
    settings += _SETTING.format(SECURE_BOOT, "true") if vm.has_secure_boot else ""
    return _ENVELOPE.format(
        files=files,
        sizes=sizes,
        networks=_NETWORKS.format(networks) if networks else "",
        id=quoteattr(vm.name),
        name=escape(vm.name),
        hardware="".join(items) + settings + _xen_sections(vm),
    )


def _xen_sections(vm: OvfVm) -> str:
    """Return the XML of the settings that OVF has no elements for, in XenServer's format.

    The identity has its own section, because XenServer would pass those values to its emulator.
    """
    devices = {DISK_DEVICES: ",".join(vm.disk_devices), NIC_DEVICES: ",".join(vm.nic_devices)}
    sections = {"platform": vm.device_platform, OWN_SECTION: dict(vm.identity) | devices}
    return "".join(
        _XEN.format(name, escape(text))
        for name, entries in sections.items()
        if (text := ";".join(f"{key}={value}" for key, value in entries.items() if value))
    )


def _item(
    number: int,
    kind: str,
    name: str,
    *,
    quantity: int | None = None,
    units: str = "",
    address: int | None = None,
    address_on_parent: int | None = None,
    connection: str = "",
    is_connected: bool | None = None,
    resource: str = "",
    parent: int | None = None,
    subtype: str = "",
    cores: int = 1,
) -> str:
    """Return the XML of an OVF hardware Item, with its children in the order of the schema.

    `number` is the InstanceID, `kind` the ResourceType, and `name` the ElementName. The keyword
    arguments set the corresponding elements, which are omitted by default. `cores` is the number of
    cores per socket.
    """
    elements = {
        "Address": address,
        "AddressOnParent": address_on_parent,
        "AllocationUnits": units or None,
        "AutomaticAllocation": None if is_connected is None else str(is_connected).lower(),
        "Connection": connection or None,
        "ElementName": name,
        "HostResource": resource or None,
        "InstanceID": number,
        "Parent": parent,
        "ResourceSubType": subtype or None,
        "ResourceType": kind,
        "VirtualQuantity": quantity,
    }
    lines = "".join(
        f"\n        <rasd:{element}>{escape(str(value))}</rasd:{element}>"
        for element, value in elements.items()
        if value is not None
    )
    lines += _CORES.format(cores) if cores > 1 else ""
    return f"\n      <Item>{lines}\n      </Item>"
