"""Converts a DomainConfig into libvirt's domain XML, and reads vmpool's data from domain XML.

- The definition contains the VM, incarnation and config as metadata, so that an agent without a
  journal still recognizes its host's domains.
- Domain names are safe whatever the VM is called, and characters that XML cannot contain are
  removed.
- When a guest shuts down, reboots or crashes, its domain stops, and the pool decides what follows.
  Only a reset in place is left to libvirt.
"""

import base64
import binascii
import re
from dataclasses import dataclass
from itertools import chain
from typing import Final
from xml.etree.ElementTree import Element, ParseError, SubElement, register_namespace, tostring

import defusedxml.ElementTree
from msgspec.structs import replace

from host_agent.core.domains.adopted_hardware import add_hardware
from host_agent.core.domains.default_devices import add_default_devices
from host_agent.core.domains.device_limits import set_limits
from host_agent.core.domains.graphics import listen_on_socket, vnc_address
from host_agent.core.domains.hardware_xml import (
    add_firmware,
    add_machine,
    add_root_ports,
    add_video,
    add_watchdog,
    attach_disk_to_sata,
    attach_to_sata,
    has_sata_disks,
    is_q35,
)
from host_agent.core.domains.hotplug import add_memory_slots
from host_agent.core.domains.hyperv import add_enlightenments
from host_agent.core.domains.images_xml import source_kind, source_path
from host_agent.core.domains.nic_locks import add_nic_lock, add_nic_source
from host_agent.core.domains.pci_xml import add_first_functions
from host_agent.core.domains.platform_xml import add_firmware_tables, add_platform, add_sleep_states
from host_agent.core.domains.pygrub import add_grub, has_grub, wants_grub
from host_agent.core.domains.scheduling import (
    CAP_PERIOD_US,
    assert_cpuset,
    int_parameter,
    quota_of,
    shares_of,
)
from host_agent.core.guest_agent.responses import CHANNEL
from shared.limits.names import (
    host_and_port,
    is_directory_path,
    is_image_format,
    is_server,
    is_store_name,
    is_uuid,
    validate,
)
from shared.protocol.codec import DecodeError, decode, encode
from shared.protocol.messages import (
    AttachedDisk,
    DomainConfig,
    GuestCpu,
    NicConfig,
)
from shared.protocol.requests.found_domains import HARDWARE
from shared.protocol.requests.metrics import SAMPLE_INTERVAL_S
from shared.protocol.storage import DiskConfig
from shared.storage.disk_names import drive_letters
from shared.storage.drivers.device_config import NetworkAccess, NetworkProtocol
from shared.xenapi.enums import OnCrashBehaviour, OnNormalExit
from shared.xenapi.virtual_hardware import CPU_FEATURES, MACHINE, PYGRUB, has_version_3_devices

METADATA_NAMESPACE: Final = "urn:vmpool:domain:1"
METADATA_KEY: Final = "vmpool"
_METADATA_PATH: Final = f"metadata/{{{METADATA_NAMESPACE}}}domain"
NAME_PREFIX: Final = "vmpool-"

register_namespace(METADATA_KEY, METADATA_NAMESPACE)

# XML 1.0, production Char; line breaks and tabs are legal there but not in a title or an argument.
_UNPRINTABLE: Final = re.compile("[^\x20-\x7e\x85\xa0-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]+")
_UNSAFE_IN_NAME: Final = re.compile(r"[^A-Za-z0-9-]+")

_BOOT_PATHS: Final = {
    "c": "devices/disk[@device='disk']",
    "d": "devices/disk[@device='cdrom']",
    "n": "devices/interface",
}
_DOMAIN_TYPES: Final = {("qemu", "kvm"): "kvm", ("qemu", "tcg"): "qemu"}

_ON_CRASH: Final = {
    OnCrashBehaviour.DESTROY: "destroy",
    # Preserved until the leader has dumped its memory to an SR, and then destroyed.
    OnCrashBehaviour.COREDUMP_AND_DESTROY: "preserve",
    # The leader restarts it as a new incarnation, maybe elsewhere.
    OnCrashBehaviour.RESTART: "destroy",
    OnCrashBehaviour.COREDUMP_AND_RESTART: "preserve",
    # QEMU cannot rename a running domain, and a VM must not have two: the crashed one is destroyed.
    OnCrashBehaviour.RENAME_RESTART: "destroy",
    OnCrashBehaviour.PRESERVE: "preserve",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class DomainEmulation:
    """The host-specific settings for building domain XML.

    Attributes:
        driver: libvirt's driver, "qemu", or "test" in tests.
        accelerator: "kvm" or "tcg".
        console_directory: the directory for serial console logs, one file per VM; "" for none.
        socket_directory: holds the guest agent and VNC sockets, if libvirt's own directory has
            too long a path for them.
        cgroup: the version of the kernel's CPU cgroup.
        grub_image: the path of the image that replaces pygrub; "" to boot through the firmware.
    """

    driver: str
    accelerator: str = "tcg"
    arch: str = "x86_64"
    console_directory: str = ""
    socket_directory: str = ""
    has_vnc: bool = True
    cgroup: int = 2
    grub_image: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class DomainMetadata:
    """vmpool's metadata in a domain's definition."""

    vm_uuid: str
    incarnation: int
    config: DomainConfig


@dataclass(frozen=True, slots=True, kw_only=True)
class DomainConsoles:
    """The VNC address and the serial PTY path of a running domain; "" for a missing console."""

    rfb: str = ""
    vt100: str = ""


def domain_xml(config: DomainConfig, emulation: DomainEmulation, *, first_disk: int = 0) -> str:
    """Return the libvirt XML of a domain, including vmpool's metadata.

    If `platform` holds the hardware of an adopted domain, it is merged in. `first_disk` is the
    index of the disk that the firmware tries to boot before the other disks. It applies only to
    QEMU guests without a direct kernel boot.

    Raises:
        InvalidValue: `VCPUs_params` or `platform` has an invalid value, or a disk or a Ceph setting
            has an invalid name.
    """
    domain_type = _DOMAIN_TYPES.get((emulation.driver, emulation.accelerator), emulation.driver)
    domain = Element("domain", type=domain_type)
    _add_text(domain, "name", domain_name(config.vm_uuid))
    _add_text(domain, "uuid", config.vm_uuid)
    if title := _printable(config.name_label):
        _add_text(domain, "title", title)
    if config.generation and emulation.driver == "qemu":
        _add_text(domain, "genid", validate(config.generation, is_uuid, "generation"))
    add_metadata(domain, config)
    _add_text(domain, "memory", str(config.memory_static_max), unit="b")
    _add_text(domain, "currentMemory", str(config.memory_target), unit="b")
    _add_vcpus(domain, config, emulation)
    _add_boot(domain, config, emulation)
    add_platform(domain, config.platform, domain_type, config.cpu)
    if emulation.driver == "qemu":
        add_memory_slots(domain, config)
        add_firmware_tables(domain, config.platform, config.bios_strings)
        add_enlightenments(domain, config)
    _add_text(domain, "on_poweroff", "destroy")
    resets = config.actions_after_reboot is OnNormalExit.RESTART
    _add_text(domain, "on_reboot", "restart" if resets else "destroy")
    _add_text(domain, "on_crash", _ON_CRASH[config.actions_after_crash])
    _add_devices(domain, config, emulation)
    if config.platform.get(HARDWARE):
        add_hardware(domain, config)
    if emulation.driver == "qemu":
        add_default_devices(domain, config)
        add_sleep_states(domain, config.platform)
    if emulation.grub_image and wants_grub(config):
        add_grub(domain, config, emulation.grub_image, first_disk=first_disk)
        # The BIOS offers GRUB only the disks in the boot order.
        _set_boot_order(domain, f"{config.boot_order}c", first_disk)
    elif emulation.driver == "qemu" and not config.kernel:
        _set_boot_order(domain, config.boot_order, first_disk)
    set_limits(domain, config.limits)
    _strip_unprintable(domain)
    return tostring(domain, encoding="unicode")


def domain_name(vm_uuid: str) -> str:
    """Return the domain's name, `vmpool-UUID`.

    Any character other than ASCII letters, digits and hyphens is removed, so the name is safe as a
    file name and on a command line.
    """
    return NAME_PREFIX + _UNSAFE_IN_NAME.sub("", vm_uuid)


def console_path(vm_uuid: str, emulation: DomainEmulation) -> str:
    """Return the path of the guest's serial console log, or "" if logging is disabled."""
    directory = emulation.console_directory
    return f"{directory}/{domain_name(vm_uuid)}.log" if directory else ""


def vnc_path(vm_uuid: str, emulation: DomainEmulation) -> str:
    """Return the path of the guest's VNC socket, or "" if libvirt chooses it."""
    directory = emulation.socket_directory
    # Without hyphens, the path is no longer than that of the guest agent's socket.
    return f"{directory}/{vm_uuid.replace('-', '')}.vnc" if directory else ""


def read_metadata(xml: str) -> DomainMetadata | None:
    """Return vmpool's metadata from domain XML, or None if it is missing or unreadable."""
    try:
        domain = defusedxml.ElementTree.fromstring(xml)
    except ParseError:
        return None
    found = domain.find(_METADATA_PATH)
    return None if found is None else decode_metadata(found)


def decode_metadata(element: Element) -> DomainMetadata | None:
    """Return the content of vmpool's metadata element, or None if it is unreadable."""
    try:
        config = decode(base64.b64decode(element.text or "", validate=True), DomainConfig)
    except DecodeError, binascii.Error:
        return None
    return DomainMetadata(vm_uuid=config.vm_uuid, incarnation=config.incarnation, config=config)


def read_consoles(xml: str) -> DomainConsoles:
    """Return the consoles of a running domain."""
    domain = defusedxml.ElementTree.fromstring(xml)
    rfb, vt100 = vnc_address(domain), ""
    console = domain.find("devices/console[@type='pty']/source")
    if console is not None:
        vt100 = console.get("path", "")
    return DomainConsoles(rfb=rfb, vt100=vt100)


def nic_xml(nic: NicConfig) -> str:
    """Return the XML of one network interface, for hot-plugging into a running domain."""
    holder = Element("devices")
    _add_nic(holder, nic)
    return tostring(holder[0], encoding="unicode")


def read_hardware(xml: str, cpu: GuestCpu | None, offered: dict[str, str]) -> dict[str, str]:
    """Return the machine type and the CPU features with which a domain was booted.

    The keys are MACHINE, "features", and PYGRUB if the GRUB image is the kernel. The features are
    separated by spaces. With KVM, they are those of `cpu` or, if it is None, those in the host's
    `cpu_info` (`offered`), less any that the domain disables. Without KVM they are empty, because
    emulated CPUs are the same on every host.
    """
    domain = defusedxml.ElementTree.fromstring(xml)
    machine = domain.find("os/type")
    lacks = {each.get("name") for each in domain.iterfind("cpu/feature[@policy='disable']")}
    offers = cpu.has if cpu else offered.get(CPU_FEATURES, "").split()
    has = [name for name in offers if name not in lacks] if domain.get("type") == "kvm" else []
    return {
        "features": " ".join(has),
        MACHINE: "" if machine is None else machine.get("machine", ""),
        **({PYGRUB: "true"} if has_grub(domain) else {}),
    }


def read_nics(xml: str) -> tuple[str, ...]:
    """Return the MACs of a domain's network interfaces, in lower case and in the domain's order."""
    domain = defusedxml.ElementTree.fromstring(xml)
    found = (mac.get("address", "") for mac in domain.iterfind("devices/interface/mac"))
    return tuple(mac.lower() for mac in found)


def disk_xml(
    disk: DiskConfig, emulation: DomainEmulation, *, present: Element | None = None
) -> str:
    """Return the XML of one disk or CD drive, for a change to a running domain.

    `present` is the drive's current element, whose bus, address, boot order and rate limit are
    preserved. An invalid path, format or server raises InvalidValue.
    """
    holder = Element("devices")
    target = _add_disk(holder, disk, disk.device, emulation)
    if present is not None:
        # libvirt refuses to change the bus, the address, the boot order and the rate limit.
        for known in present.iterfind("target"):
            target.set("bus", known.get("bus", ""))
        holder[0].extend([x for x in present if x.tag in {"address", "boot", "iotune"}])
    return tostring(holder[0], encoding="unicode")


def read_disks(xml: str) -> tuple[AttachedDisk, ...]:
    """Return a domain's disks and CD drives in order.

    The source is a path, PROTOCOL:NAME for a network disk, or "" for an empty drive.
    """
    domain = defusedxml.ElementTree.fromstring(xml)
    found = []
    for disk in domain.iterfind("devices/disk"):
        target, source = disk.find("target"), disk.find("source")
        device = "" if target is None else target.get("dev", "")
        found.append(AttachedDisk(device=device, source=disk_source(source)))
    return tuple(found)


def read_disk_aliases(xml: str) -> dict[str, str]:
    """Return the target name of each drive by its ID in QEMU, or {} for an unmanaged domain."""
    domain = defusedxml.ElementTree.fromstring(xml)
    if domain.find(_METADATA_PATH) is None:
        return {}
    disks = domain.iterfind("devices/disk[alias]")
    return {disk.find("alias").get("name"): disk.find("target").get("dev") for disk in disks}


def disk_source(source: Element | None) -> str:
    """Return the path in a `<source>` element, or PROTOCOL:NAME for a network disk."""
    if source is not None and source.get("protocol") in list(NetworkProtocol):
        return NetworkProtocol(source.attrib["protocol"]).prefix + source.get("name", "")
    return source_path(source)


def metadata_with(xml: str, disk: DiskConfig) -> str:
    """Return the XML of vmpool's metadata with `disk` added or replaced.

    The result is only the metadata element, not the domain. It is "" if the metadata already has
    exactly this disk, or if the domain has no metadata.
    """
    metadata = read_metadata(xml)
    if metadata is None or disk in metadata.config.disks:
        return ""
    others = tuple(other for other in metadata.config.disks if other.device != disk.device)
    return metadata_of(replace(metadata.config, disks=(*others, disk)))


def metadata_of(config: DomainConfig) -> str:
    """Return the XML of vmpool's metadata for `config`, to update an existing domain.

    It is one element without a namespace, with the incarnation as an attribute and the encoded
    `config` as base64 text.
    """
    element = Element("domain", incarnation=str(config.incarnation))
    element.text = base64.b64encode(encode(config)).decode()
    return tostring(element, encoding="unicode")


def add_metadata(domain: Element, config: DomainConfig) -> None:
    """Add vmpool's metadata, the incarnation and the encoded `config`, to a new definition."""
    metadata = SubElement(SubElement(domain, "metadata"), f"{{{METADATA_NAMESPACE}}}domain")
    metadata.set("incarnation", str(config.incarnation))
    metadata.text = base64.b64encode(encode(config)).decode()


def _add_vcpus(domain: Element, config: DomainConfig, emulation: DomainEmulation) -> None:
    params = config.vcpus_params
    possible = max(config.vcpus_max, config.vcpus_limit if emulation.driver == "qemu" else 0)
    vcpu = _add_text(domain, "vcpu", str(possible), placement="static")
    vcpu.set("current", str(config.vcpus_at_startup))
    if mask := params.get("mask"):
        assert_cpuset(mask)
        vcpu.set("cpuset", mask)
    weight, cap = int_parameter(params, "weight"), int_parameter(params, "cap")
    if weight or cap:
        tune = SubElement(domain, "cputune")
        if weight:
            _add_text(tune, "shares", str(shares_of(weight, cgroup=emulation.cgroup)))
        if cap:
            _add_text(tune, "global_period", str(CAP_PERIOD_US))
            _add_text(tune, "global_quota", str(quota_of(cap)))


def _add_boot(domain: Element, config: DomainConfig, emulation: DomainEmulation) -> None:
    os = SubElement(domain, "os")
    machine = _add_text(os, "type", "hvm", arch=emulation.arch)
    if emulation.driver == "qemu":
        add_machine(machine, config)
        add_firmware(os, config.uefi)
    if config.kernel:
        _add_text(os, "kernel", config.kernel)
        if config.ramdisk:
            _add_text(os, "initrd", config.ramdisk)
        if arguments := _printable(config.kernel_args):
            _add_text(os, "cmdline", arguments)


def _set_boot_order(domain: Element, boot_order: str, first_disk: int) -> None:
    """Add a `<boot order>` to every device of the types in `boot_order`, so the firmware tries all.

    `boot_order` has XenAPI's letters, such as "dc". The disk with the index `first_disk` precedes
    the other disks.
    """
    devices = {letter: domain.findall(path) for letter, path in _BOOT_PATHS.items()}
    disks = devices["c"]
    disks[:0] = disks[first_disk : first_disk + 1]
    found = chain.from_iterable(devices.get(letter, ()) for letter in boot_order)
    for order, device in enumerate(dict.fromkeys(found), 1):
        SubElement(device, "boot", order=str(order))


def _add_devices(domain: Element, config: DomainConfig, emulation: DomainEmulation) -> None:
    devices = SubElement(domain, "devices")
    has_q35 = emulation.driver == "qemu" and is_q35(config)
    if has_q35:
        add_root_ports(devices, config)
    cdroms = 0
    for index, disk in enumerate(config.disks):
        name = _target_name(disk, index - cdroms, cdroms)
        target = _add_disk(devices, disk, name, emulation)
        if disk.is_cdrom and has_q35:
            attach_to_sata(devices[-1], target, cdroms)
        elif not (disk.is_cdrom or disk.read_only) and has_sata_disks(config):
            attach_disk_to_sata(devices[-1], target, index - cdroms)
        cdroms += disk.is_cdrom
    for nic in config.nics:
        _add_nic(devices, nic)
    serial = SubElement(devices, "serial", type="pty")
    if emulation.driver == "qemu" and emulation.console_directory:
        # Append, or a migration or a resume would truncate the log.
        SubElement(serial, "log", file=console_path(config.vm_uuid, emulation), append="on")
    SubElement(serial, "target", port="0")
    if emulation.driver == "qemu":
        if emulation.has_vnc:
            vnc = SubElement(devices, "graphics", type="vnc")
            listen_on_socket(vnc, vnc_path(config.vm_uuid, emulation))
            add_video(devices, config)
        agent = SubElement(devices, "channel", type="unix")
        if emulation.socket_directory:
            socket = f"{emulation.socket_directory}/{config.vm_uuid}"
            SubElement(agent, "source", mode="bind", path=socket)
        SubElement(agent, "target", type="virtio", name=CHANNEL)
        balloon = SubElement(devices, "memballoon", model="virtio")
        if has_version_3_devices(config.platform):
            balloon.set("freePageReporting", "on")
        # Its driver reports how much memory is free in the guest.
        SubElement(balloon, "stats", period=str(SAMPLE_INTERVAL_S))
        if config.has_vtpm:
            tpm = SubElement(devices, "tpm", model="tpm-crb")
            # Without persistent_state, the TPM's state would be deleted with the domain's
            # definition.
            SubElement(tpm, "backend", type="emulator", version="2.0", persistent_state="yes")
        # Without a panic device, a guest that panics would seem to hang.
        SubElement(devices, "panic", model="isa")
        add_watchdog(devices, config)
        add_first_functions(devices, config.pci_devices)


def _target_name(disk: DiskConfig, disk_index: int, cdrom_index: int) -> str:
    """Return a drive's libvirt target name, such as "vda" or "hdc".

    The name follows from the drive's position among the VM's disks (`disk_index`) or CD drives
    (`cdrom_index`), not from the VBD's `userdevice`.
    """
    if disk.is_cdrom:
        # As in a PC, CD drives begin at the second IDE channel, which has room for two.
        return (
            f"hd{drive_letters(cdrom_index + 2)}"
            if cdrom_index < 2
            else f"sd{drive_letters(cdrom_index)}"
        )
    return f"vd{drive_letters(disk_index)}"


def _add_disk(
    devices: Element, disk: DiskConfig, target: str, emulation: DomainEmulation
) -> Element:
    """Add a disk or CD drive with the device name `target`, and return its `<target>`.

    The source is a network disk, a block device or a file. The bus follows from the device name.
    A CD drive is always read-only. With QEMU, the host cache is disabled. A disk then also frees
    trimmed blocks, and pauses the guest on an I/O error. An invalid path, format or server
    raises InvalidValue.
    """
    kind, attribute = source_kind(disk.source)
    element = SubElement(devices, "disk", type="network" if disk.network_access else kind)
    element.set("device", "cdrom" if disk.is_cdrom else "disk")
    if emulation.driver == "qemu":
        # With no host cache, flushed data is on the disk and visible to the other host of a
        # migration.
        image_format = validate(disk.format, is_image_format, "format")
        driver = SubElement(element, "driver", name="qemu", type=image_format, cache="none")
        if not disk.is_cdrom:
            # Pause on I/O errors. A guest that sees one treats the disk as broken, even if the SR
            # is only briefly unreachable.
            driver.attrib |= {"error_policy": "stop", "rerror_policy": "stop"}
            # Trimmed blocks are freed for other disks, and are left out of backups.
            driver.set("discard", "unmap")
            if disk.network_access:
                # QEMU 7.2 maps an RBD clone as all data. A mirror inherits this setting.
                driver.set("detect_zeroes", "unmap")
    if access := disk.network_access:
        name = disk.source.removeprefix(access.protocol.prefix)
        source = SubElement(element, "source", protocol=access.protocol.value, name=name)
        add_network_access(source, access)
    elif disk.source:
        path = validate(disk.source, is_directory_path, "location")
        SubElement(element, "source", {attribute: path})
    bus = {"hd": "ide", "sd": "sata"}.get(target[:2], "virtio")
    target_element = SubElement(element, "target", dev=target, bus=bus)
    if disk.serial:
        _add_text(element, "serial", disk.serial)
    if disk.is_sharable:
        SubElement(element, "shareable")
    if disk.read_only or disk.is_cdrom:
        SubElement(element, "readonly")
    return target_element


def add_network_access(source: Element, access: NetworkAccess) -> None:
    """Add the servers' addresses and the credentials to a `<source>` element.

    The credentials are the user and the UUID of a libvirt secret. They are omitted if `access` has
    no user.

    Raises:
        InvalidValue: an address, the user or the secret's UUID is invalid.
    """
    for each in access.hosts:
        name, port = host_and_port(validate(each, is_server, "hosts"))
        SubElement(source, "host", {"name": name, **({"port": port} if port else {})})
    if access.user:
        user, kind = validate(access.user, is_store_name, "user"), access.protocol.secret_type
        auth = SubElement(source, "auth", username=user)
        SubElement(auth, "secret", type=kind, uuid=validate(access.secret, is_uuid, "secret"))


def _add_nic(devices: Element, nic: NicConfig) -> None:
    element = SubElement(devices, "interface")
    SubElement(element, "mac", address=nic.mac)
    add_nic_source(element, nic)
    SubElement(element, "model", type=nic.model)
    SubElement(element, "mtu", size=str(nic.mtu))
    add_nic_lock(element, nic)


def _add_text(parent: Element, tag: str, text: str, **attributes: str) -> Element:
    element = SubElement(parent, tag, attributes)
    element.text = text
    return element


def _strip_unprintable(domain: Element) -> None:
    """Replace unprintable characters in all texts and attributes with spaces.

    This includes tabs and line breaks. Leading and trailing spaces are then removed.
    """
    for element in domain.iter():
        element.text = element.text and _printable(element.text)
        for name, value in element.attrib.items():
            element.set(name, _printable(value))


def _printable(text: str) -> str:
    return _UNPRINTABLE.sub(" ", text).strip()
