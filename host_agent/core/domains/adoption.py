"""Describes domains that vmpool did not create, for adoption as VMs.

A description lists the settings that the VM would have, and the obstacles to adopting it. Any
setting that is not known to be preserved is an obstacle, unless it is reported as a change.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from shlex import quote
from typing import Final
from xml.etree.ElementTree import Element, tostring

import defusedxml.ElementTree
from msgspec.structs import replace

from host_agent.core.domains.adopted_hardware import (
    DEVICES,
    hardware_of,
    is_preserved_device,
    lost_hardware,
    lost_settings,
    ordered_drives,
)
from host_agent.core.domains.pygrub import has_grub
from host_agent.core.domains.smbios import read_smbios
from host_agent.core.domains.xml import read_metadata
from shared.protocol.messages import DomainConfig, DomainState
from shared.protocol.requests.found_domains import FoundDisk, FoundDomain, FoundNic
from shared.xenapi.virtual_hardware import BIOS_STRINGS
from shared.xenapi.vm_keys import CLOUD_INIT

ARCH: Final = "x86_64"
FORMATS: Final = ("qcow2", "raw")
HEADER_BYTES: Final = 80
_QCOW2: Final = b"QFI\xfb"
_EXTERNAL_DATA: Final = 4
# libvirt writes all sizes in KiB.
_KIB: Final = 1024
_BOOT_LETTERS: Final = {"hd": "c", "cdrom": "d", "network": "n", "disk": "c", "interface": "n"}

# Settings that the pool sets for every VM, or that adopted_hardware.py preserves.
_KNOWN_SETTINGS: Final = (
    *("name", "uuid", "title", "description", "metadata", "genid", "resource", "seclabel"),
    *("memory", "currentMemory", "vcpu", "vcpus", "os", "features", "cpu", "clock", "pm"),
    *("on_poweroff", "on_reboot", "on_crash", "devices", "sysinfo"),
)
_LOST_SETTINGS: Final = {
    "cputune": "its CPU tuning",
    "numatune": "its NUMA placement",
    "memtune": "its memory limits",
    "blkiotune": "its I/O limits",
    "memoryBacking": "its memory backing settings",
    "iothreads": "its I/O threads",
}
_KNOWN_DEVICES: Final = (
    *("emulator", "disk", "interface", "serial", "console", "channel", "graphics", "audio"),
    *("hub", "redirdev", "redirfilter", "tpm"),
)
_DISK_BUSES: Final = ("virtio", "sata", "ide", "scsi", "usb")
_LOOPBACK: Final = ("127.0.0.1", "::1", "localhost")
_NIC_RULES: Final = ("virtualport", "vlan", "filterref", "bandwidth")
# The remedies of obstacles.
_REMOVE: Final = "remove that with virsh edit"
_IMPORT: Final = "shut the guest down, and copy the disk with vmpool vm import"
_CONVERT: Final = "shut the guest down, and make a plain copy with qemu-img convert"
_TO_BRIDGE: Final = "with virsh edit, connect it to a bridge"
_AFTERWARDS: Final = (
    f"{_REMOVE}, and give the adopted NIC a VLAN network, a lock or a limit instead"
)
_DROP_TPM: Final = f"suspend the guest's disk encryption, and {_REMOVE}"


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskFile:
    """The file of a disk.

    Attributes:
        path: its path, with symbolic links resolved.
        header: its first bytes.
        length: its apparent size in bytes.
        allocated: the bytes that it occupies on storage.
    """

    path: str
    header: bytes
    length: int
    allocated: int


@dataclass(frozen=True, slots=True, kw_only=True)
class DomainFacts:
    """The information that libvirt reports about a domain.

    Attributes:
        live_xml: its current definition.
        inactive_xml: its definition for the next start.
        snapshots: the number of its libvirt snapshots.
        files: the readable files of its disks, by their paths in the definition.
    """

    live_xml: str
    inactive_xml: str
    state: DomainState
    incarnation: int = 0
    is_autostarted: bool = False
    has_saved_memory: bool = False
    snapshots: int = 0
    files: Mapping[str, DiskFile]


def describe_domain(facts: DomainFacts) -> FoundDomain:
    """Describe a domain for adoption: its settings, the obstacles, and what would change.

    The disks, the NICs and Secure Boot are read from the live definition, and the other settings
    from the definition for the next start. It is an obstacle if the two have different drives or
    NICs. CD drives and disks without a readable file are not listed as disks.
    """
    live: Element = defusedxml.ElementTree.fromstring(facts.live_xml)
    inactive: Element = defusedxml.ElementTree.fromstring(facts.inactive_xml)
    memory_max = _size_bytes(inactive, "memory")
    vcpus_max = inactive.findtext("vcpu") or "1"
    vcpu = inactive.find("vcpu")
    names = [_name_of(drive) for drive in ordered_drives(inactive)]
    disks = {disk.device: disk for disk in _disks(live, facts.files)}
    buses = {_child_attribute(disk, "target", "bus") for disk in _plain_disks(inactive)}
    found = FoundDomain(
        uuid=inactive.findtext("uuid") or "",
        name=inactive.findtext("name") or "",
        state=facts.state,
        memory_max=memory_max,
        memory=_size_bytes(inactive, "currentMemory") or memory_max,
        vcpus_max=int(vcpus_max),
        vcpus=int(vcpus_max if vcpu is None else vcpu.get("current", vcpus_max)),
        incarnation=facts.incarnation,
        is_autostarted=facts.is_autostarted,
        kernel=inactive.findtext("os/kernel") or "",
        ramdisk=inactive.findtext("os/initrd") or "",
        kernel_args=inactive.findtext("os/cmdline") or "",
        boot_order=_boot_order(inactive),
        has_uefi=_has_uefi(inactive),
        has_secure_boot=_has_uefi(inactive) and _has_secure_boot(live),
        restarts_after_reboot=inactive.findtext("on_reboot") != "destroy",
        restarts_after_crash="restart" in inactive.findtext("on_crash", ""),
        description=inactive.findtext("description") or "",
        hardware=hardware_of(inactive),
        bios_strings=read_smbios(inactive).strings,
        disks=tuple(disks[name] for name in dict.fromkeys((*names, *disks)) if name in disks),
        cd_drives=tuple(names[len(_plain_disks(inactive)) :]),
        has_sata_disks=buses == {"sata"},
        has_tpm=inactive.find("devices/tpm") is not None,
        nics=tuple(_nics(live, inactive)),
        obstacles=tuple(dict.fromkeys(_obstacles(live, inactive, facts))),
        changes=tuple(_changes(inactive)),
    )
    metadata = read_metadata(facts.live_xml)
    return found if metadata is None else _with_own_settings(found, metadata.config, inactive)


def _with_own_settings(found: FoundDomain, config: DomainConfig, domain: Element) -> FoundDomain:
    """Add the settings of a domain that a pool has created, which are in its SMBIOS tables."""
    identity = config.platform.get(CLOUD_INIT, "")
    strings = {key: x for key, x in config.bios_strings.items() if x and key in BIOS_STRINGS}
    found = replace(found, cloud_identity=identity, bios_strings=strings)
    if not has_grub(domain):
        return found
    return replace(
        found,
        kernel="",
        kernel_args=config.kernel_args,
        bootloader=config.bootloader,
        bootloader_args=config.bootloader_args,
    )


def _obstacles(live: Element, inactive: Element, facts: DomainFacts) -> Iterator[str]:
    yield from _obstacles_of_state(facts)
    yield from _obstacles_of_settings(inactive, is_from_pool=bool(read_metadata(facts.live_xml)))
    yield from _obstacles_of_devices(inactive)
    yield from _obstacles_of_disks(live, facts)
    yield from _obstacles_of_nics(live)
    yield from _obstacles_of_tpm(live)
    yield from _obstacles_of_tpm(inactive)
    if _devices(live) != _devices(inactive):
        yield "its running devices differ from its persistent definition: shut it down first"


def file_disks(definition: str) -> tuple[str, ...]:
    """Return the paths of a domain's file-backed disks, excluding CD drives."""
    domain = defusedxml.ElementTree.fromstring(definition)
    return tuple(path for disk in _plain_disks(domain) if (path := _file_of(disk)))


def nvram_file(definition: str) -> str:
    """Return the path of a domain's NVRAM file, or "" if its definition names none."""
    domain: Element = defusedxml.ElementTree.fromstring(definition)
    return domain.findtext("os/nvram", "").strip()


def with_volumes_as_files(definition: str, path_of: Callable[[str, str], str]) -> str:
    """Return a definition in which the disks from libvirt's storage pools name their files.

    `path_of(pool, volume)` returns the path, or "" if the volume is not a file.
    """
    domain: Element = defusedxml.ElementTree.fromstring(definition)
    is_changed = False
    for disk in _plain_disks(domain):
        source = disk.find("source") if disk.get("type") == "volume" else None
        if source is not None and (
            path := path_of(source.get("pool", ""), source.get("volume", ""))
        ):
            disk.set("type", "file")
            source.attrib, is_changed = {"file": path}, True
    return tostring(domain, encoding="unicode") if is_changed else definition


def _size_bytes(domain: Element, tag: str) -> int:
    return int(domain.findtext(tag) or "0") * _KIB


def _boot_order(domain: Element) -> str:
    """Return the domain's boot order in XenAPI's letters, or "c" if it has none.

    The `<os>` settings take precedence over those of the devices.
    """
    named = [boot.get("dev", "") for boot in domain.iterfind("os/boot")]
    ordered = [
        (int(boot.get("order", "0")), _kind_of(device))
        for device in domain.iterfind("devices/*")
        if (boot := device.find("boot")) is not None
    ]
    kinds = named or [kind for _, kind in sorted(ordered)]
    return "".join(dict.fromkeys(_BOOT_LETTERS.get(kind, "") for kind in kinds)) or "c"


def _has_uefi(domain: Element) -> bool:
    return (
        _child_attribute(domain, "os/loader", "type") == "pflash"
        or _child_attribute(domain, "os", "firmware") == "efi"
    )


def _has_secure_boot(domain: Element) -> bool:
    """Return whether the UEFI firmware that the domain has, or will get, supports Secure Boot."""
    if domain.findtext("os/loader"):
        return _child_attribute(domain, "os/loader", "secure") == "yes"
    # libvirt 9.0 selects the firmware at each start, and Debian lists the secure one first.
    is_declined = (
        domain.find("os/firmware/feature[@enabled='no']") is not None
        or _child_attribute(domain, "os/loader", "secure") == "no"
        or _child_attribute(domain, "features/smm", "state") == "off"
    )
    return "q35" in _child_attribute(domain, "os/type", "machine") and not is_declined


def _name_of(drive: Element) -> str:
    return _child_attribute(drive, "target", "dev")


def _kind_of(device: Element) -> str:
    return "cdrom" if device.get("device") == "cdrom" else device.tag


# --- disks


def _plain_disks(domain: Element) -> list[Element]:
    """Return the domain's disk elements, excluding CD drives."""
    return [disk for disk in domain.iterfind("devices/disk") if _kind_of(disk) != "cdrom"]


def _file_of(disk: Element) -> str:
    source = disk.find("source")
    return "" if source is None else source.get("file", "")


def _child_attribute(element: Element, tag: str, name: str) -> str:
    """Return the attribute `name` of the child element `tag`, or "" if either is missing."""
    part = element.find(tag)
    return "" if part is None else part.get(name, "")


def _disks(domain: Element, files: Mapping[str, DiskFile]) -> Iterator[FoundDisk]:
    for disk in _plain_disks(domain):
        if file := files.get(_file_of(disk)):
            image_format = _child_attribute(disk, "driver", "type") or "raw"
            is_qcow2 = image_format == "qcow2"
            yield FoundDisk(
                device=_child_attribute(disk, "target", "dev"),
                source=file.path,
                format=image_format,
                size=_header_field(file.header, 24, 8) if is_qcow2 else file.length,
                taken=file.allocated,
                read_only=disk.find("readonly") is not None,
                is_sharable=disk.find("shareable") is not None,
                is_overlay=is_qcow2 and _is_overlay(file.header),
            )


def _header_field(header: bytes, start: int, length: int) -> int:
    return int.from_bytes(header[start : start + length])


def _is_overlay(header: bytes) -> bool:
    return bool(_header_field(header, 8, 8))


def _drives_with_media(domain: Element) -> list[Element]:
    drives = domain.iterfind("devices/disk[@device='cdrom']")
    # An empty drive of a running domain can have a source with only an index.
    return [x for x in drives if any(set(y.attrib) - {"index"} for y in x.iterfind("source"))]


def _obstacles_of_disks(domain: Element, facts: DomainFacts) -> Iterator[str]:
    # A running guest may be reading its CD.
    for drive in () if facts.state is DomainState.SHUTOFF else _drives_with_media(domain):
        command = f"virsh change-media {quote(domain.findtext('name', ''))} {_name_of(drive)}"
        yield f"its CD drive {_name_of(drive)} contains a medium: run {command} --eject"
    for disk in _plain_disks(domain):
        device, bus = _name_of(disk), _child_attribute(disk, "target", "bus")
        if disk.get("device", "disk") != "disk" or bus not in _DISK_BUSES:
            yield f"its drive {device} is not a virtio, SATA, IDE, SCSI or USB disk: {_REMOVE}"
        elif disk.get("type") == "volume" and facts.state is not DomainState.SHUTOFF:
            yield f"its disk {device} is a volume of a libvirt storage pool: shut it down first"
        elif disk.get("type") == "volume":
            yield f"its disk {device} is not a file in an active storage pool: start that pool, or {_IMPORT}"
        elif not _file_of(disk):
            yield f"its disk {device} is not a file: {_IMPORT}"
        elif (file := facts.files.get(_file_of(disk))) is None:
            yield f"the file of its disk {device} cannot be read: restore the file, or {_REMOVE}"
        elif reason := _image_obstacle(
            _child_attribute(disk, "driver", "type") or "raw",
            file.header,
            is_from_pool=facts.incarnation > 0,
        ):
            yield f"its disk {device} {reason}"


def _image_obstacle(image_format: str, header: bytes, *, is_from_pool: bool) -> str:
    """Return the reason why an SR cannot hold this image, or "" if it can.

    An SR accepts raw images, and qcow2 images whose `header` shows no backing file, encryption or
    external data file. If a pool has created the domain, the leader decides about backing files.
    """
    if image_format not in FORMATS:
        return f"has the unsupported format {image_format}: {_IMPORT}"
    if image_format == "raw":
        return ""
    if not header.startswith(_QCOW2):
        return "is not qcow2, although its definition says so: correct that with virsh edit"
    if _is_overlay(header) and not is_from_pool:
        return "is an overlay on a backing file: merge them first with virsh blockpull"
    if _header_field(header, 32, 4):
        return f"is encrypted: {_CONVERT}"
    has_features = _header_field(header, 4, 4) > 2
    is_split = has_features and _header_field(header, 72, 8) & _EXTERNAL_DATA
    return f"has an external data file: {_CONVERT}" if is_split else ""


# --- network interfaces


def _nics(live: Element, inactive: Element) -> Iterator[FoundNic]:
    """Yield the NICs of `live`. A NIC is disconnected if its link is down in either definition."""
    disconnected = {
        _mac_of(nic)
        for nic in (*live.iterfind("devices/interface"), *inactive.iterfind("devices/interface"))
        if _child_attribute(nic, "link", "state") == "down"
    }
    for nic in live.iterfind("devices/interface"):
        yield FoundNic(
            mac=_mac_of(nic),
            bridge=_child_attribute(nic, "source", "bridge"),
            network=_child_attribute(nic, "source", "network"),
            is_disconnected=_mac_of(nic) in disconnected,
        )


def _mac_of(nic: Element) -> str:
    return _child_attribute(nic, "mac", "address").lower()


def _obstacles_of_nics(domain: Element) -> Iterator[str]:
    for nic in domain.iterfind("devices/interface"):
        mac, kind = _child_attribute(nic, "mac", "address"), nic.get("type", "")
        if kind not in {"bridge", "network"}:
            yield f"its interface {mac} is not on a bridge, but has type {kind}: {_TO_BRIDGE}"
        for rule in _NIC_RULES:
            if nic.find(rule) is not None:
                yield f"its interface {mac} has an unsupported {rule} setting: {_AFTERWARDS}"
        # Without these settings, the guest would reach other VLANs or other guests.
        if _child_attribute(nic, "source", "portgroup"):
            yield f"its interface {mac} is in a port group: {_TO_BRIDGE}"
        if _child_attribute(nic, "port", "isolated") == "yes":
            yield f"its interface {mac} is an isolated port: {_TO_BRIDGE} that only it uses"


# --- everything else


def _obstacles_of_state(facts: DomainFacts) -> Iterator[str]:
    if facts.has_saved_memory:
        yield (
            "it has a managed save image: start it, or discard the image with virsh "
            "managedsave-remove"
        )
    if facts.snapshots:
        yield "it has libvirt snapshots: delete them first with virsh snapshot-delete"
    if facts.state is DomainState.CRASHED:
        yield "it has crashed: stop it with virsh destroy"


def _obstacles_of_tpm(domain: Element) -> Iterator[str]:
    for backend in domain.iterfind("devices/tpm/backend"):
        if backend.get("type") != "emulator":
            yield f"its TPM is a device of this host, not an emulated one: {_DROP_TPM}"
        elif backend.get("version", "2.0") != "2.0":
            yield f"its TPM does not have version 2.0: {_DROP_TPM}"
        elif backend.find("encryption") is not None or backend.find("source") is not None:
            yield f"the state of its TPM is encrypted, or is not in libvirt's directory: {_DROP_TPM}"


def _obstacles_of_settings(domain: Element, *, is_from_pool: bool) -> Iterator[str]:
    # A pool's own tables hold only what `_with_own_settings` preserves.
    for name in () if is_from_pool else read_smbios(domain).unsupported:
        yield f"it has the unsupported system information {name}: {_REMOVE}"
    for setting in domain:
        if setting.tag not in (*_KNOWN_SETTINGS, *_LOST_SETTINGS):
            yield f"it has the unsupported setting {setting.tag.rpartition('}')[2]}: {_REMOVE}"
    machine = domain.find("os/type")
    if machine is None or machine.text != "hvm" or machine.get("arch") != ARCH:
        yield f"it is not an HVM guest for {ARCH}: leave it outside the pool"
    if domain.find("os/loader") is not None and not _has_uefi(domain):
        yield f"it has custom firmware: {_REMOVE}"
    if domain.find("cpu/numa") is not None:
        yield f"it has NUMA cells: {_REMOVE}"


def _obstacles_of_devices(domain: Element) -> Iterator[str]:
    for device in domain.iterfind("devices/*"):
        is_known = device.tag in _KNOWN_DEVICES or (
            device.tag in DEVICES and is_preserved_device(device)
        )
        if not is_known:
            yield f"it has an unsupported device of type {device.tag}: {_REMOVE}"


def _changes(domain: Element) -> Iterator[str]:
    """Yield a description of each setting that the VM loses or changes at its next start."""
    for tag, description in _LOST_SETTINGS.items():
        if domain.find(tag) is not None:
            yield f"loses {description}"
    if lost := lost_hardware(domain):
        yield f"loses hardware settings: {', '.join(lost)}"
    if domain.find("devices/graphics[@type='spice']") is not None:
        yield "has VNC instead of SPICE"
    vncs = domain.iterfind("devices/graphics[@type='vnc']")
    if any(vnc.get("listen", "127.0.0.1") not in _LOOPBACK for vnc in vncs):
        yield "serves VNC only through the pool instead of at a host address"
    for drive in _drives_with_media(domain):
        yield f"has no medium in its CD drive {_name_of(drive)}"
    for disk in _plain_disks(domain):
        device, cache = (
            _child_attribute(disk, "target", "dev"),
            _child_attribute(disk, "driver", "cache") or "writeback",
        )
        if cache != "none":
            yield f"writes to {device} with cache none instead of {cache}"
        if lost := lost_settings(disk):
            yield f"loses settings of {device}: {', '.join(lost)}"
    for nic in domain.iterfind("devices/interface"):
        if lost := lost_settings(nic):
            yield f"loses settings of {_child_attribute(nic, 'mac', 'address')}: {', '.join(lost)}"


def _devices(domain: Element) -> list[str]:
    """Return the names of a domain's drives, the files of its disks, and its MAC addresses."""
    drives = [
        f"{_name_of(drive)} {'' if _kind_of(drive) == 'cdrom' else _file_of(drive)}"
        for drive in domain.iterfind("devices/disk")
    ]
    others = [*map(_mac_of, domain.iterfind("devices/interface"))]
    return sorted([*drives, *others, *(tpm.tag for tpm in domain.iterfind("devices/tpm"))])
