"""Definitions of domains that go on elsewhere: at another host, from an image of their memory, or with other disks.

Rules: as in xml.py. What the guest sees of its devices stays the same.
"""

from xml.etree.ElementTree import Element, tostring

import defusedxml.ElementTree
from msgspec.structs import replace

from host_agent.core.domains.xml import (
    DomainEmulation,
    add_metadata,
    disk_xml,
    nic_xml,
    read_disks,
    read_metadata,
)
from shared.protocol.messages import DomainConfig, NicConfig
from shared.protocol.storage import DiskConfig
from shared.xenapi.errors import OperationNotAllowed


def renewed(xml: str, incarnation: int, disks: tuple[DiskConfig, ...] = ()) -> str:
    """Return the definition of a restored domain, with another incarnation, and `disks` where it had others.

    Its UEFI variables are in its memory.

    Raises:
        OperationNotAllowed: it was saved without one of the disks.
    """
    before = {disk.device: disk.source for disk in read_disks(xml)}
    xml = moved(xml, tuple(disk for disk in disks if before.get(disk.device) != disk.source))
    now = {disk.source for disk in read_disks(xml)}
    if missing := [disk.device for disk in disks if disk.source and disk.source not in now]:
        raise OperationNotAllowed(f"the guest was saved without {missing[0]}")
    metadata = read_metadata(xml)
    assert metadata is not None, "only vmpool's domains are restored"
    domain: Element = defusedxml.ElementTree.fromstring(xml)
    config = metadata.config
    # Images on which the disks were built then may have been merged since.
    noted = {disk.device: disk for disk in (*config.disks, *disks)}
    uefi = config.uefi and replace(config.uefi, variables="")
    config = replace(config, incarnation=incarnation, uefi=uefi, disks=tuple(noted.values()))
    _change_metadata(domain, config)
    return tostring(domain, encoding="unicode")


def moved(xml: str, disks: tuple[DiskConfig, ...], nics: tuple[NicConfig, ...] = ()) -> str:
    """Return the definition for another host, where the domain has `disks` instead of those with the same names.

    It is without the images on which disks are built: libvirt then reads that from the images. `nics` replace the network
    interfaces with the same MACs.
    """
    domain: Element = defusedxml.ElementTree.fromstring(xml)
    _remove_chains(domain)
    _remove_tap_names(domain)
    metadata = read_metadata(xml)
    if (disks or nics) and metadata is not None:
        config = metadata.config
        others = {disk.device: disk for disk in config.disks}
        others |= {disk.device: disk for disk in disks}
        _change_metadata(
            domain, replace(config, disks=tuple(others.values()), nics=nics or config.nics)
        )
    for disk in disks:
        _put_image(domain, disk)
    for nic in nics:
        _connect(domain, nic)
    return tostring(domain, encoding="unicode")


def with_console(xml: str, file: str) -> str:
    """Return the definition of a guest whose serial output goes to this file, "" for none, whatever it had before."""
    domain: Element = defusedxml.ElementTree.fromstring(xml)
    for device in domain.iterfind("devices/*"):
        for log in device.findall("log"):
            if file:
                log.set("file", file)
            else:
                device.remove(log)
    return tostring(domain, encoding="unicode")


def without_tap_names(xml: str) -> str:
    """Return a definition in which libvirt chooses the names of the tap devices."""
    domain: Element = defusedxml.ElementTree.fromstring(xml)
    _remove_tap_names(domain)
    return tostring(domain, encoding="unicode")


def pool_disks(xml: str) -> tuple[DiskConfig, ...]:
    """Return the domain's disks as the pool names them: an adopted domain still has their former names, which are links."""
    metadata = read_metadata(xml)
    noted = metadata.config.disks if metadata else ()
    return tuple(disk for disk in noted if disk.source and not disk.is_cdrom)


def has_only_shared_disks(xml: str, disks: tuple[DiskConfig, ...] = ()) -> bool:
    """Return whether all disks that the guest writes to are shared, but for `disks`; False where there is no other."""
    metadata = read_metadata(xml)
    present = {disk.device for disk in read_disks(xml)} - {disk.device for disk in disks}
    noted = metadata.config.disks if metadata else ()
    staying = [disk for disk in noted if disk.device in present]
    return bool(staying) and all(disk.is_shared or disk.read_only for disk in staying)


def _remove_chains(domain: Element) -> None:
    for disk in domain.iterfind("devices/disk"):
        for backing in disk.findall("backingStore"):
            disk.remove(backing)


def _remove_tap_names(domain: Element) -> None:
    """Let libvirt name the tap devices, because the frame filter recognizes new ones by name."""
    for interface in domain.iterfind("devices/interface"):
        for target in interface.findall("target") if interface.get("type") != "ethernet" else ():
            interface.remove(target)


def _change_metadata(domain: Element, config: DomainConfig) -> None:
    for old in domain.findall("metadata"):
        domain.remove(old)
    add_metadata(domain, config)


def _put_image(domain: Element, disk: DiskConfig) -> None:
    """Exchange only what says where the disk is, and in which format."""
    new: Element = defusedxml.ElementTree.fromstring(disk_xml(disk, DomainEmulation(driver="qemu")))
    for old in domain.iterfind("devices/disk"):
        target = old.find("target")
        if target is None or target.get("dev") != disk.device:
            continue
        old.set("type", new.get("type", "file"))
        for driver in old.findall("driver"):
            driver.set("type", disk.format)
        for source in old.findall("source"):
            old.remove(source)
        old.extend(new.findall("source"))


def _connect(domain: Element, nic: NicConfig) -> None:
    """Exchange only what says to which network the interface is connected."""
    new: Element = defusedxml.ElementTree.fromstring(nic_xml(nic))
    for old in domain.iterfind("devices/interface"):
        mac = old.find("mac")
        if mac is None or mac.get("address", "").lower() != nic.mac:
            continue
        old.set("type", new.get("type", "bridge"))
        # Of a running domain, libvirt also says which device of the host is the interface's other end.
        for name in ("source", "target"):
            for each in old.findall(name):
                old.remove(each)
        old.extend(new.findall("source"))
