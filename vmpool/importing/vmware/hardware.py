"""Translates the configuration of a VMware VM or snapshot into vmpool's description of a VM."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import unquote

from pyVmomi import vim

from pool_master.shell.transfers.ovf import MIB, OvfVm
from pool_master.shell.transfers.ovf_properties import list_keys
from vmpool.importing.vmware.session import Session

DEVICE: Final = vim.vm.device
# VMware's limit is 62 TiB. A pass needs one byte of memory for each 64 KiB.
DISK_BYTES_MAX: Final = 64 << 40
TRUNK: Final = 4095
_BUSES: Final = {
    "ide": DEVICE.VirtualIDEController,
    "nvme": DEVICE.VirtualNVMEController,
    "sata": DEVICE.VirtualSATAController,
    "scsi": DEVICE.VirtualSCSIController,
}
# The devices that are imported, or that every VM has. The import names all others as left out.
_KEPT: Final = (
    *(DEVICE.VirtualDisk, DEVICE.VirtualEthernetCard, DEVICE.VirtualTPM),
    *(DEVICE.VirtualCdrom, DEVICE.VirtualFloppy, DEVICE.VirtualController, DEVICE.VirtualVideoCard),
    *(DEVICE.VirtualKeyboard, DEVICE.VirtualPointingDevice),
    *(DEVICE.VirtualVMCIDevice, DEVICE.VirtualVMIROM),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Disk:
    """A virtual disk of `size` bytes.

    Attributes:
        file: The descriptor, as "[DATASTORE] PATH". `datastore` is the managed object.
        has_parent: Whether the file is a delta, and thus not the whole disk.
        obstacle: The reason why no reader can copy the disk, with advice; or "".
    """

    key: int
    label: str
    size: int
    file: str
    datastore: Any
    uuid: str
    content_id: str
    change_id: str
    has_parent: bool
    is_flat: bool
    obstacle: str

    @property
    def tracking_id(self) -> str:
        """The part of the change ID that stays the same until the tracking is reset."""
        return self.change_id.partition("/")[0]

    @property
    def identity(self) -> str:
        """A text that changes if the disk is replaced or resized."""
        return f"{self.key}/{self.uuid}/{self.size}"

    @property
    def datastore_name(self) -> str:
        """The name of the disk's datastore."""
        return self.file[1:].partition("] ")[0]

    @property
    def path(self) -> str:
        """The path of the descriptor in its datastore."""
        return self.file.partition("] ")[2]


@dataclass(frozen=True, slots=True)
class PortGroup:
    """A NIC's network. `vlan` is 0 if it is untagged or unknown, and TRUNK if it has several."""

    name: str
    vlan: int = 0

    def __str__(self) -> str:
        """Return the key in the plan. Two hosts can use one name for different VLANs."""
        return f"{self.name} (VLAN {self.vlan})" if self.vlan else self.name


def devices_of(config: Any, kind: Any) -> list[Any]:
    """Return the devices of a type, in the order of their keys."""
    return sorted((x for x in config.hardware.device if isinstance(x, kind)), key=lambda x: x.key)


def disks_in(config: Any) -> list[Disk]:
    """Return the disks, with the boot disk first."""
    keys = _boot_disks(config)
    controllers = devices_of(config, DEVICE.VirtualSCSIController)
    shared_buses = {x.key for x in controllers if x.sharedBus != "noSharing"}
    return [
        Disk(
            key=x.key,
            label=x.deviceInfo.label if x.deviceInfo else f"disk {x.key}",
            size=int(x.capacityInBytes or x.capacityInKB << 10),
            file=getattr(x.backing, "fileName", ""),
            datastore=getattr(x.backing, "datastore", None),
            uuid=getattr(x.backing, "uuid", "") or "",
            content_id=getattr(x.backing, "contentId", "") or "",
            change_id=str(getattr(x.backing, "changeId", "") or ""),
            has_parent=getattr(x.backing, "parent", None) is not None,
            is_flat=isinstance(x.backing, DEVICE.VirtualDisk.FlatVer2BackingInfo),
            obstacle=_disk_obstacle(x, is_bus_shared=x.controllerKey in shared_buses),
        )
        for x in sorted(devices_of(config, DEVICE.VirtualDisk), key=lambda x: x.key not in keys[:1])
    ]


def _boot_disks(config: Any) -> list[int]:
    """Return the keys of the disks that the boot options name, and then those in bios.hddOrder."""
    order = config.bootOptions.bootOrder if config.bootOptions else ()
    keys = [x.deviceKey for x in order if isinstance(x, vim.vm.BootOptions.BootableDiskDevice)]
    buses = {
        x.key: f"{n}{x.busNumber}" for n, kind in _BUSES.items() for x in devices_of(config, kind)
    }
    disks = devices_of(config, DEVICE.VirtualDisk)
    by_name = {f"{buses.get(x.controllerKey)}:{x.unitNumber}": x.key for x in disks}
    for option in config.extraConfig or ():
        if option.key.lower() == "bios.hddorder":
            keys += [by_name.get(x.strip(), 0) for x in str(option.value).lower().split(",")]
    return [key for key in keys if key in {x.key for x in disks}]


def _disk_obstacle(disk: Any, *, is_bus_shared: bool) -> str:
    backing, kinds = disk.backing, DEVICE.VirtualDisk
    is_file = isinstance(backing, kinds.FlatVer2BackingInfo | kinds.SeSparseBackingInfo)
    size = disk.capacityInBytes or disk.capacityInKB << 10
    reasons = {
        "is a raw device mapping: convert it to a virtual disk, or detach it": isinstance(
            backing, kinds.RawDiskMappingVer1BackingInfo
        ),
        "is not a VMDK on an accessible datastore: detach it": not (is_file and backing.datastore),
        "is independent: set its mode to dependent": is_file and backing.diskMode != "persistent",
        "is shared: turn off multi-writer and bus sharing, or detach it": is_bus_shared
        or getattr(backing, "sharing", "") == "sharingMultiWriter",
        "is encrypted: decrypt it in vSphere": getattr(backing, "keyId", None),
        "has an invalid size: check its files": not 0 < size <= DISK_BYTES_MAX,
    }
    return next((reason for reason, applies in reasons.items() if applies), "")


def port_group_of(session: Session, host: Any, nic: Any) -> PortGroup:
    """Return the standard port group, distributed port group or NSX segment of a NIC."""
    if port := getattr(nic.backing, "port", None):
        if not port.portgroupKey:
            return PortGroup(f"port {port.portKey} of {port.switchUuid}")
        (config,) = session.read_cached(
            vim.dvs.DistributedVirtualPortgroup(port.portgroupKey), "config"
        )
        vlan = getattr(getattr(config.defaultPortConfig, "vlan", None), "vlanId", 0)
        return PortGroup(unquote(config.name), vlan if isinstance(vlan, int) else TRUNK)
    name = getattr(nic.backing, "deviceName", "") or getattr(nic.backing, "opaqueNetworkId", "none")
    (groups,) = session.read_cached(host, "config.network.portgroup")
    return PortGroup(
        unquote(name), next((x.spec.vlanId for x in groups or () if x.spec.name == name), 0)
    )


def describe_vm(name: str, config: Any, port_groups: list[PortGroup]) -> OvfVm:
    """Return the description of a VM without its disks."""
    nics = [*enumerate(devices_of(config, DEVICE.VirtualEthernetCard))]
    return OvfVm(
        name=name,
        vcpus=config.hardware.numCPU,
        cores_per_socket=config.hardware.numCoresPerSocket or 1,
        memory=config.hardware.memoryMB * MIB,
        disks=(),
        networks=tuple(map(str, port_groups)),
        disconnected_nics=tuple(n for n, x in nics if not x.connectable.startConnected),
        macs=tuple((n, x.macAddress.lower()) for n, x in nics if x.macAddress),
        nic_slots=tuple(
            (n, slot) for n, x in nics if (slot := getattr(x.slotInfo, "pciSlotNumber", 0)) > 0
        ),
        is_foreign=True,
        is_windows=(config.guestId or "").startswith("win"),
        has_uefi=config.firmware == "efi",
        has_secure_boot=bool(config.bootOptions and config.bootOptions.efiSecureBootEnabled),
        has_vtpm=bool(devices_of(config, DEVICE.VirtualTPM)),
        left_out=tuple(_left_out(config)),
    )


def _left_out(config: Any) -> Iterator[str]:
    """Yield the parts that are not imported. The value of a vApp property may be a password."""
    for device in devices_of(config, DEVICE.VirtualDevice):
        if not isinstance(device, _KEPT):
            yield device.deviceInfo.label if device.deviceInfo else f"device {device.key}"
    for drive in devices_of(config, (DEVICE.VirtualCdrom, DEVICE.VirtualFloppy)):
        if file := getattr(drive.backing, "fileName", ""):
            yield f"{file} in {drive.deviceInfo.label if drive.deviceInfo else 'a drive'}"
    if properties := config.vAppConfig and config.vAppConfig.property:
        keys = (".".join(filter(None, (x.classId, x.id, x.instanceId))) for x in properties)
        yield f"the vApp properties {list_keys([*keys])}"
