"""Validates the domain definition of an incoming migration against the leader's announcement.

Problem: the source host may be compromised. libvirt would run any definition that it sends, with
access to any file, device or program on this host.

Mechanism: the guest must be the VM that the leader has announced. Every host resource that its
definition names must be on an allow list, either the leader's or this module's.

Safety: XML that libvirt could parse differently from this module is rejected. That is XML with a
declaration, a document type or processing instructions.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Final
from xml.etree.ElementTree import Element, ParseError, tostring

import defusedxml.ElementTree

from host_agent.core.domains.adopted_hardware import DEVICES, RANDOM_DEVICES, ZONE, is_harmless
from host_agent.core.domains.disk_io import with_io_uring
from host_agent.core.domains.graphics import with_graphics_sockets
from host_agent.core.domains.images_xml import Images, with_backing_chains
from host_agent.core.domains.metadata_cache import SizeOf, with_metadata_caches
from host_agent.core.domains.migration_destinations import is_migration_address
from host_agent.core.domains.migration_xml import with_console, without_tap_names
from host_agent.core.domains.pygrub import GRUB_IMAGE
from host_agent.core.domains.topology_features import QemuHost, adapt_cookie
from host_agent.core.domains.xml import domain_name, read_metadata
from host_agent.core.incoming_migration.calls import Call, NotAllowed, replace_string
from shared.protocol.migration import IncomingVmPermit
from shared.storage.drivers.device_config import NetworkProtocol
from shared.storage.metadata_cache import reserved_cache_bytes
from shared.xenapi.wording import format_sizes

_DEFINITION, _NAME, _ADDRESS = "destination_xml", "destination_name", "migrate_uri"
# Parameters that name no host resource. Any other could: a listen address, a socket, or another
# definition.
_HARMLESS: Final = ("migrate_disks", "compression", "tls.destination")
# The allowed types of each device that is connected to the host.
_CONNECTED: Final = {
    "disk": ("file", "block", "network"),
    "interface": ("bridge", "network", "ethernet"),
    "serial": ("pty",),
    "console": ("pty",),
    "channel": ("unix", "spicevmc"),
    "redirdev": ("spicevmc",),
    "graphics": ("vnc", "spice"),
    "audio": ("none", "spice"),
    "tpm": ("",),
    "emulator": ("",),
    "hub": ("usb",),
}
# These attributes name a file even if their value has no slash.
_FILES: Final = ("file", "path", "dir", "socket")
_EMULATOR: Final = re.compile(r"/usr/(bin|libexec)/qemu-(system-\w+|kvm)", re.ASCII)
_FIRMWARE: Final = re.compile(r"/usr/share(/\w[\w.-]*)+", re.ASCII)
_GROUP: Final = "/machine"
_NVRAM: Final = "/var/lib/libvirt/qemu/nvram"
# libvirt writes memory sizes in KiB, and rounds a running guest's size up to whole MiB.
_KIB: Final = re.compile(r"\d{1,16}", re.ASCII)
_ROUNDING_BYTES: Final = 1024 * 1024


def with_local_backing_chains(data: bytes, call: Call, images: Images) -> bytes:
    """Return the PREPARE message `data` with each disk's backing chain as this host resolves it.

    libvirt then takes no backing file from an image header.
    """
    for name, text in call.texts:
        if name == _DEFINITION:
            data = replace_string(data, text, with_backing_chains(text, images))
    return data


def with_local_io_modes(data: bytes, call: Call, suits_io_uring: Callable[[str], bool]) -> bytes:
    """Return the PREPARE message `data` with io_uring for the files that suit it on this host."""
    for name, text in call.texts:
        if name == _DEFINITION:
            data = replace_string(data, text, with_io_uring(text, suits_io_uring))
    return data


def with_local_caches(data: bytes, call: Call, size_of: SizeOf) -> bytes:
    """Return the PREPARE message `data` with metadata caches for the images on this host."""
    xml = definition_of(call)
    return replace_string(data, xml, with_metadata_caches(xml, size_of))


def with_adapted_cpu(data: bytes, call: Call, destination: QemuHost) -> bytes:
    """Return the PREPARE message `data` with the guest's CPU as `destination` will report it."""
    if not call.cookie:
        return data
    cookie = adapt_cookie(call.cookie, definition_of(call), destination)
    if cookie == call.cookie:
        return data
    return replace_string(data, f"{call.cookie}\0", f"{cookie}\0")


def with_local_consoles(data: bytes, call: Call, file: str) -> bytes:
    """Return the message `data` with the guest's consoles and tap names reset to local values.

    The only console log is `file`, or there is none if that is "". Graphical consoles get a Unix
    socket whose path libvirt chooses, whatever the source host has sent. A definition that is
    malformed or ambiguous raises NotAllowed.
    """
    for name, text in call.texts:
        if name == _DEFINITION:
            _parse_strictly(text)  # Rejects XML that libvirt could parse differently.
            own = without_tap_names(with_graphics_sockets(with_console(text, file)))
            data = replace_string(data, text, own)
    return data


def vm_of(call: Call) -> str:
    """Return the VM's UUID from the definition in a PREPARE call, or "" if it has none.

    Raises:
        NotAllowed: the call has no valid definition.
    """
    return _parse_strictly(definition_of(call)).findtext("uuid", "")


def definition_of(call: Call) -> str:
    """Return the domain XML of a PREPARE call, or raise NotAllowed if it has none."""
    for name, text in call.texts:
        if name == _DEFINITION:
            return text
    raise NotAllowed("the call has no domain definition")


def assert_expected(call: Call, arrival: IncomingVmPermit, console: str = "") -> None:
    """Raise NotAllowed unless a PREPARE or FINISH call concerns only the announced VM.

    The domain must get vmpool's name for that VM. The call's definition, and any persistent
    definition in its cookie, are checked as in `validate_definition`: they may name only resources
    that `arrival` lists, and `console`, the VM's serial console log on this host. Only a valid
    migration address and harmless migration parameters are allowed, and the guest's memory must not
    exceed any limit in `arrival`.
    """
    names = [text for name, text in call.texts if name == _NAME]
    for name, text in call.texts:
        if name == _DEFINITION:
            domain = _parse_strictly(text)
            _validate_domain(domain, arrival, console)
            # An adopted guest is renamed to vmpool's domain name by the migration.
            names = names or [domain.findtext("name", "")]
        elif name == _ADDRESS and not is_migration_address(text):
            raise NotAllowed(f"{text} is not a valid migration address")
        elif name not in {_NAME, _ADDRESS, *_HARMLESS}:
            raise NotAllowed(f"the parameter {name} is not allowed")
    if names != [domain_name(arrival.vm_uuid)]:
        raise NotAllowed("the domain's name does not match the VM")
    if call.cookie:
        for domain in _parse_strictly(call.cookie).findall("domain"):
            _validate_domain(domain, arrival, console)
            if domain.findtext("name") != domain_name(arrival.vm_uuid):
                raise NotAllowed("the name in the persistent definition does not match the VM")


def _parse_strictly(text: str) -> Element:
    """Parse XML, and raise NotAllowed if it is malformed or ambiguous.

    Any declaration, comment, CDATA section, document type or processing instruction is rejected,
    because libvirt could parse it differently.
    """
    if "<?" in text or "<!" in text:
        raise NotAllowed(
            "the XML contains a declaration, comment, document type or processing instruction"
        )
    try:
        parsed: Element = defusedxml.ElementTree.fromstring(text)
    except (ParseError, ValueError) as error:
        raise NotAllowed(f"the XML cannot be parsed: {error}") from error
    return parsed


def validate_definition(xml: str, arrival: IncomingVmPermit, console: str) -> None:
    """Raise NotAllowed unless untrusted domain XML is this VM's, and uses only its resources.

    `arrival` lists the VM's files and networks, and `console` is its serial console log. The VM's
    NVRAM file and the standard paths of QEMU, its firmware and GRUB are allowed too. The devices
    must be of allowed types, network disks must use a `NetworkProtocol`, the security label must be
    dynamic, and the memory must not exceed any limit in `arrival`. Malformed or ambiguous XML and
    QEMU pass-through options are rejected.
    """
    _validate_domain(_parse_strictly(xml), arrival, console)


def _validate_domain(domain: Element, arrival: IncomingVmPermit, console: str) -> None:
    metadata = read_metadata(tostring(domain, encoding="unicode"))
    uuids = {domain.findtext("uuid"), arrival.vm_uuid if metadata is None else metadata.vm_uuid}
    if uuids != {arrival.vm_uuid}:
        raise NotAllowed("the definition belongs to another VM")
    for label in domain.iterfind("seclabel"):
        if label.get("type") != "dynamic" or label.find("baselabel") is not None:
            raise NotAllowed("the definition overrides the guest's security label")
    for device in domain.iterfind("devices/*"):
        is_usual = device.get("type", "") in _CONNECTED.get(device.tag, ())
        if (
            not is_usual
            and not _is_plain_dimm(device)
            and not (device.tag in DEVICES and is_harmless(device))
        ):
            raise NotAllowed(
                f"the device {device.tag} of type {device.get('type', '')!r} is not allowed"
            )
    owned = {*arrival.files, console, f"{_NVRAM}/{domain_name(arrival.vm_uuid)}_VARS.fd", _GROUP}
    for tag, name, value in _values(domain):
        is_network = tag == "source" and name in {"bridge", "network"}
        if is_network and value not in arrival.networks:
            raise NotAllowed(f"the network {value} is not allowed for this VM")
        if name == "protocol" and value not in list(NetworkProtocol):
            raise NotAllowed(f"the disk protocol {value} is not allowed")
        is_path = "/" in value or name in _FILES or (tag, name) == ("source", "dev")
        if is_path and not _is_allowed_path(tag, value, owned):
            raise NotAllowed(f"{tag} names {value}, which does not belong to this VM")
    if arrival.memory_max is not None:
        _assert_memory_reserved(domain, arrival.memory_max)
    _assert_caches_reserved(metadata.config.platform if metadata else {}, arrival.cache_max)


def _assert_caches_reserved(platform: Mapping[str, str], cache_max: int | None) -> None:
    if cache_max is not None and reserved_cache_bytes(platform) > cache_max:
        raise NotAllowed(
            "the guest has larger metadata caches than its record: shut the VM down and migrate it again"
        )


def _is_plain_dimm(device: Element) -> bool:
    """Return whether a device is a DIMM in ordinary host memory, without a file or huge pages."""
    is_dimm = device.tag == "memory" and device.attrib == {"model": "dimm"}
    return is_dimm and all(part.tag in {"target", "address", "alias"} for part in device)


def _assert_memory_reserved(domain: Element, memory_max: int) -> None:
    """Raise NotAllowed if the guest has more memory than its static maximum.

    The guest's memory is the larger of `<memory>` and the sum of its NUMA cells and DIMMs. A size
    that is not a number of KiB is rejected too. `memory_max` is in bytes. An excess of 1 MiB is
    tolerated, for libvirt's rounding.

    See docs/design/placement.md#memory.
    """
    sizes = [_memory_bytes(each, "".join(each.itertext())) for each in domain.iterfind("memory")]
    cells = [
        _memory_bytes(each, each.get("memory", "")) for each in domain.iterfind("cpu/numa/cell")
    ]
    dimms = [
        _memory_bytes(each, "".join(each.itertext()))
        for each in domain.iterfind("devices/memory/target/size")
    ]
    size = max([*sizes, sum(cells) + sum(dimms)])
    if size > memory_max + _ROUNDING_BYTES:
        actual, allowed = format_sizes(size, memory_max)
        raise NotAllowed(
            f"the guest has {actual} of memory, but its memory_static_max is {allowed}:"
            " shut the VM down and migrate it again"
        )


def _memory_bytes(element: Element, number: str) -> int:
    if element.get("unit", "KiB") != "KiB" or not _KIB.fullmatch(number):
        raise NotAllowed("the guest's memory size is not a number of KiB")
    return int(number) * 1024


def _values(domain: Element) -> Iterator[tuple[str, str, str]]:
    """Yield (tag, attribute, value) for every value that the host interprets.

    The attribute is "" for an element's text. Values that only guests or people read are skipped:
    the metadata, title, description, SMBIOS tables and kernel command line. An element in an XML
    namespace, such as a QEMU pass-through option, raises NotAllowed.
    """
    for child in domain:
        is_read_by_guest = child.tag == "sysinfo" and child.get("type") == "smbios"
        if is_read_by_guest or child.tag in {"metadata", "title", "description"}:
            continue
        for element in child.iter():
            if element.tag.startswith("{"):
                raise NotAllowed(f"the QEMU pass-through option {element.tag} is not allowed")
            if element.tag != "cmdline":
                yield element.tag, "", (element.text or "").strip()
            for name, value in element.attrib.items():
                yield element.tag, name, value


def _is_allowed_path(tag: str, value: str, owned: set[str]) -> bool:
    is_network_disk = any(protocol.prefix + value in owned for protocol in NetworkProtocol)
    if value in owned or is_network_disk or value in RANDOM_DEVICES:
        return True
    if tag == "kernel":
        return value == GRUB_IMAGE
    if tag == "emulator":
        return _EMULATOR.fullmatch(value) is not None
    if tag == "clock":
        return ZONE.fullmatch(value) is not None
    return tag in {"loader", "nvram"} and _FIRMWARE.fullmatch(value) is not None
