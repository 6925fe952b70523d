"""Hot-plugs and unplugs the devices of a running domain through libvirt.

The conventions of actions.py apply. Each change inspects the domain first, so it can be repeated.
"""

from typing import Any, Final
from xml.etree.ElementTree import Element

import defusedxml.ElementTree
import libvirt
from msgspec.structs import replace

from host_agent.core.domains.addresses import has_free_slot, with_hotplug_address
from host_agent.core.domains.default_devices import with_nic_queues
from host_agent.core.domains.device_limits import with_limit
from host_agent.core.domains.disk_io import with_io_uring
from host_agent.core.domains.errors import IMAGE_MISSING
from host_agent.core.domains.metadata_cache import with_metadata_caches
from host_agent.core.domains.nic_locks import nic_update_xml, read_taps
from host_agent.core.domains.nic_mtu import interface_mtu
from host_agent.core.domains.usb_xml import has_device, usb_alias
from host_agent.core.domains.xml import (
    DomainEmulation,
    disk_xml,
    nic_xml,
    read_disks,
    read_metadata,
    read_nics,
)
from host_agent.shell.images.merges import roll_back_unrecorded_merges
from host_agent.shell.libvirt.apparmor import allow_new_nic, protect_new_disk
from host_agent.shell.libvirt.device_nodes import reset_device_nodes
from host_agent.shell.libvirt.image_chains import record_disk_in_metadata, use_mirror, use_overlays
from host_agent.shell.libvirt.merge_jobs import abort_merges
from host_agent.shell.libvirt.process import retry_ebtables_conflict, run_qmp
from host_agent.shell.libvirt.settings import add_backing_chains, assert_disk_exists
from host_agent.shell.networks.bridges import create_internal_bridges
from host_agent.shell.networks.enforcement import prepare_tap_move
from host_agent.shell.networks.mtu import pin_bridges, usable_mtus
from host_agent.shell.ports.hypervisor import UseMirror, UseOverlays
from host_agent.shell.qemu.io_uring import suits_io_uring
from shared.images.chains import read_virtual_size
from shared.protocol.messages import (
    AttachDisk,
    AttachNic,
    ChangeMedium,
    DetachDisk,
    DetachNic,
    DetachUsb,
    DeviceChange,
    NicConfig,
)
from shared.protocol.storage import DiskConfig
from shared.xenapi.errors import OperationNotAllowed, VdiMissing, VmPciBusFull

_LIVE: Final = 1
# Without this flag, a guest that has locked its drive keeps the medium.
_FORCE: Final = 4
_ALREADY_UNPLUGGING: Final = "already in the process of unplug"
_TRAY_CLOSED: Final = ("Tray of", "is not open")


def change_device(
    domain: Any, change: DeviceChange | UseOverlays | UseMirror, emulation: DomainEmulation
) -> None:
    """Apply a device change to a running domain, unless it is already in effect.

    The change attaches a device, updates a NIC, requests a detach, replaces a medium, or switches
    disks to overlays or to a mirror. It affects only the live domain, because the next incarnation
    is defined from the pool's configuration. A new disk or medium is also recorded in the domain's
    metadata. A new device or medium, and the detaching of a disk, first abort the domain's merges.

    Raises:
        OperationNotAllowed: another disk uses the device name, or the drive does not exist.
        VdiMissing: an image of the new disk or medium is missing.
        VmPciBusFull: the domain has no slot for the new disk or NIC. Nothing was changed.
    """
    xml = domain.XMLDesc(0)
    match change:
        case AttachNic():
            _attach_nic(domain, xml, change, emulation)
        case DetachNic(mac=mac):
            if mac in read_nics(xml):
                _request_detach(domain, nic_xml(NicConfig(device="", mac=mac, bridge="")))
        case AttachDisk():
            _attach_disk(domain, xml, change, emulation)
        case DetachDisk(device=device):
            if device in _sources(xml):
                abort_merges(domain)
                _request_detach(domain, disk_xml(DiskConfig(device=device, source=""), emulation))
        case DetachUsb(device=device):
            if has_device(xml, usb_alias(device)):
                domain.detachDeviceAlias(usb_alias(device), _LIVE)
        case ChangeMedium(disk=disk):
            _change_medium(domain, xml, disk, emulation)
        case UseOverlays(disks=disks, memory=memory):
            use_overlays(domain, disks, memory)
        case UseMirror(disk=disk):
            use_mirror(domain, disk)


def _attach_nic(domain: Any, xml: str, change: AttachNic, emulation: DomainEmulation) -> None:
    """Attach a NIC, or update it if the domain already has its MAC address.

    The NIC's bridge is created first if its network is internal. An update also prepares the move
    of the NIC's tap device to that bridge. Neither change lowers the bridge's MTU.
    """
    nic = change.nic
    if nic.mac not in read_nics(xml):
        if not has_free_slot(xml, is_emulated=nic.model != "virtio"):
            raise VmPciBusFull(domain.UUIDString())
        create_internal_bridges((nic,))
        nic = replace(nic, mtu=min(nic.mtu, usable_mtus().get(nic.bridge, nic.mtu)))
        pin_bridges({nic.bridge: nic.mtu})
        definition, metadata = with_limit(nic_xml(nic), change.limit), read_metadata(xml)
        if metadata is not None and emulation.driver == "qemu":
            definition = with_nic_queues(definition, metadata.config)
        abort_merges(domain)
        if nic.model == "virtio":
            allow_new_nic(domain)
        definition = with_hotplug_address(definition, change.address, xml)
        retry_ebtables_conflict(domain.attachDeviceFlags, definition, _LIVE)
    elif update_xml := nic_update_xml(xml, nic):
        create_internal_bridges((nic,))
        pin_bridges({nic.bridge: interface_mtu(update_xml)})
        prepare_tap_move(read_taps(xml).get(nic.mac, ""), nic.bridge)
        retry_ebtables_conflict(domain.updateDeviceFlags, update_xml, _LIVE)


def _request_detach(domain: Any, device: str) -> None:
    """Ask the guest to release the device with this XML. A repeated request is ignored."""
    try:
        domain.detachDeviceFlags(device, _LIVE)
    except libvirt.libvirtError as error:
        if _ALREADY_UNPLUGGING not in str(error):
            raise


def _disk_definition(
    disk: DiskConfig, emulation: DomainEmulation, current_drive: Element | None = None
) -> str:
    """Return a disk's XML with its backing chain, or raise VdiMissing if an image is missing.

    `current_drive` is the drive's XML element, if its medium is being changed.
    """
    xml = disk_xml(disk, emulation, present=current_drive)
    assert_disk_exists(disk.source)
    return add_backing_chains(xml)


def _attach_disk(domain: Any, xml: str, change: AttachDisk, emulation: DomainEmulation) -> None:
    disk, sources = change.disk, _sources(xml)
    if disk.device not in sources and not has_free_slot(xml):
        raise VmPciBusFull(domain.UUIDString())
    # Update the metadata first, because a migration uses it to decide whether all disks are shared.
    record_disk_in_metadata(domain, xml, disk)
    if disk.device not in sources:
        roll_back_unrecorded_merges([disk])
        if f"<serial>{disk.serial}</serial>" in xml:
            # An attached disk had this device number at boot, and keeps its serial until a stop.
            disk = replace(disk, serial=f"{disk.serial}-{disk.device}")
        definition = with_hotplug_address(_disk_definition(disk, emulation), change.address, xml)
        definition = with_metadata_caches(definition, read_virtual_size, domain_xml=xml)
        definition = with_io_uring(
            with_limit(definition, change.limit), suits_io_uring, domain_xml=xml
        )
        abort_merges(domain)
        protect_new_disk(domain, definition)
        reset_device_nodes(domain, [disk.source])
        try:
            domain.attachDeviceFlags(definition, _LIVE)
        except libvirt.libvirtError as error:
            if IMAGE_MISSING.search(str(error)):
                raise VdiMissing("", disk.source) from error
            raise
    elif sources[disk.device] != disk.source:
        raise OperationNotAllowed(
            f"device {disk.device} is already used by another disk: {sources[disk.device]}"
        )


def _change_medium(domain: Any, xml: str, disk: DiskConfig, emulation: DomainEmulation) -> None:
    sources = _sources(xml)
    if disk.device not in sources:
        raise OperationNotAllowed(f"the guest has no drive {disk.device}")
    record_disk_in_metadata(domain, xml, disk)
    if sources[disk.device] != disk.source:
        definition = _disk_definition(disk, emulation, _drive(domain, disk.device))
        abort_merges(domain)
        protect_new_disk(domain, definition)
        try:
            domain.updateDeviceFlags(definition, _LIVE | _FORCE)
        except libvirt.libvirtError as error:
            if not all(part in str(error) for part in _TRAY_CLOSED):
                raise
            _open_tray(domain, disk.device)
            domain.updateDeviceFlags(definition, _LIVE | _FORCE)


def _sources(xml: str) -> dict[str, str]:
    """Return the source of each disk in the domain XML, by device name."""
    return {disk.device: disk.source for disk in read_disks(xml)}


def _drive(domain: Any, device: str) -> Any:
    """Return the XML element of the drive `device`."""
    disks = defusedxml.ElementTree.fromstring(domain.XMLDesc(0)).iterfind("devices/disk")
    return next(disk for disk in disks if disk.find("target").get("dev") == device)


def _open_tray(domain: Any, device: str) -> None:
    """Open the drive's tray directly in QEMU, to match the state that libvirt assumes.

    A guest reset closes the tray without an event, so libvirt's state can be outdated.
    """
    alias = _drive(domain, device).find("alias").get("name")
    run_qmp(domain, "blockdev-open-tray", id=alias, force=True)
