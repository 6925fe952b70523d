"""The elements, attributes and values that `platform:hardware-xml` may contain.

The key holds the virtual hardware of an adopted domain as libvirt XML, and a VM's administrator can
write it. libvirt XML can name host files and devices, and can allocate host memory that the pool
does not count (I8). Everything that this module does not list is therefore refused by setters,
removed by imports, and ignored by the host that defines the domain, which does not rely on the
leader's checks.

Video memory is the only listed setting with a significant cost, and the pool counts it.
"""

import functools
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final
from xml.etree.ElementTree import Element, ParseError, tostring

import defusedxml.ElementTree

from shared.hardware.key_rules import KeyRule
from shared.limits.ranges import MTU_RANGE, VCPUS_RANGE, Range

# A regular expression, or the range of a decimal number.
Allowed = str | Range

REMOVED_LISTED_MAX: Final = 5
_NAME_CHARACTERS_MAX: Final = 40
_DECIMAL: Final = re.compile(r"[0-9]{1,12}")


@dataclass(frozen=True, slots=True)
class Node:
    """One allowed element.

    Attributes:
        attributes: The allowed attributes. Any other attribute or value is removed.
        children: The allowed child elements.
        text: The allowed text. An element with any other text is removed.
        essential: Attributes that select the kind of device. If one has a value that is not
            allowed, the whole element is removed, because libvirt would use another kind.
        count_max: How often the element may occur in its parent.
    """

    attributes: Mapping[str, Allowed] = field(default_factory=dict)
    children: Mapping[str, Node] = field(default_factory=dict)
    text: str = ""
    essential: tuple[str, ...] = ()
    count_max: int = 1


_SWITCH: Final = "on|off"
_YES_NO: Final = "yes|no"
_NAME: Final = r"[A-Za-z0-9][\w.-]{0,63}"
_LABEL: Final = r"[\w .+-]{1,64}"
_SLOT: Final = "0x[0-9a-fA-F]{1,4}|[0-9]{1,5}"
_QUEUES: Final = Range(1, 64)
_QUEUE_SIZE: Final = Range(2, 1024)
_STATE: Final = Node({"state": _SWITCH})
_VIRTIO_MODELS: Final = "virtio|virtio-transitional|virtio-non-transitional"
_VIRTIO: Final = dict.fromkeys(("iommu", "ats", "packed", "page_per_vq"), _SWITCH)
_NOTIFICATIONS: Final = dict.fromkeys(("ioeventfd", "event_idx"), _SWITCH)
_ADDRESS: Final = Node(
    {
        "type": "pci|drive|usb|isa|virtio-serial|ccid",
        **dict.fromkeys(("domain", "bus", "slot", "function", "controller"), _SLOT),
        **dict.fromkeys(("target", "unit", "iobase", "irq"), _SLOT),
        "port": r"[0-9]{1,3}(\.[0-9]{1,3}){0,3}",
        "multifunction": _SWITCH,
    },
    essential=("type",),
)
_PLUGGED: Final = {"address": _ADDRESS, "driver": Node(_VIRTIO)}

_HYPERV: Final = Node(
    {"mode": "custom|passthrough"},
    {
        **dict.fromkeys(("relaxed", "vapic", "vpindex", "runtime", "synic", "reset"), _STATE),
        **dict.fromkeys(("frequencies", "reenlightenment", "ipi", "evmcs", "avic"), _STATE),
        **dict.fromkeys(("emsr_bitmap", "xmm_input"), _STATE),
        "tlbflush": Node({"state": _SWITCH}, {"direct": _STATE, "extended": _STATE}),
        "stimer": Node({"state": _SWITCH}, {"direct": _STATE}),
        "spinlocks": Node({"state": _SWITCH, "retries": Range(4095, 2**32 - 1)}),
        "vendor_id": Node({"state": _SWITCH, "value": r"[\w .-]{1,12}"}),
    },
)
_FEATURES: Final = Node(
    children={
        **dict.fromkeys(("acpi", "pae", "viridian"), Node()),
        **dict.fromkeys(("hap", "pmu", "vmport", "pvspinlock", "vmcoreinfo", "ps2"), _STATE),
        "apic": Node({"eoi": _SWITCH}),
        "hyperv": _HYPERV,
        "ioapic": Node({"driver": "kvm|qemu"}),
        "kvm": Node(children=dict.fromkeys(("hidden", "poll-control", "pv-ipi"), _STATE)),
        "msrs": Node({"unknown": "ignore|fault"}),
        # TSEG is a part of the guest's own memory.
        "smm": Node({"state": _SWITCH}, {"tseg": Node({"unit": "KiB|MiB"}, text="[0-9]{1,5}")}),
    }
)
# Without <numa>: libvirt takes the size of the guest's memory from the cells.
_CPU: Final = Node(
    {
        "mode": "custom|host-model|host-passthrough|maximum",
        "match": "minimum|exact|strict",
        "check": "none|partial|full",
        "migratable": _SWITCH,
    },
    {
        "model": Node({"fallback": "allow|forbid", "vendor_id": r"[\w ]{12}"}, text=f"({_NAME})?"),
        "vendor": Node(text=_NAME),
        "topology": Node(
            dict.fromkeys(
                ("sockets", "dies", "clusters", "cores", "threads"), Range(1, VCPUS_RANGE.maximum)
            )
        ),
        "feature": Node(
            {"policy": "force|require|optional|disable|forbid", "name": _NAME},
            essential=("policy", "name"),
            count_max=512,
        ),
        "cache": Node({"level": Range(1, 3), "mode": "emulate|passthrough|disable"}),
        "maxphysaddr": Node(
            {"mode": "emulate|passthrough", "bits": Range(32, 64), "limit": Range(32, 64)}
        ),
    },
)
_CLOCK: Final = Node(
    {
        "offset": "utc|localtime|timezone|variable",
        "basis": "utc|localtime",
        "adjustment": "reset|-?[0-9]{1,9}",
        "timezone": r"[A-Z][\w+-]{0,30}(/[A-Z][\w+-]{0,30}){0,2}",
    },
    {
        "timer": Node(
            {
                "name": "platform|pit|rtc|hpet|tsc|kvmclock|hypervclock",
                "present": _YES_NO,
                "tickpolicy": "delay|catchup|merge|discard",
                "track": "boot|guest|wall|realtime",
                "mode": "auto|native|emulate|paravirt|smpsafe",
                "frequency": Range(1, 10**11),
            },
            essential=("name",),
            count_max=8,
        )
    },
)
_OS: Final = Node(
    {"firmware": "bios|efi"},
    {
        "type": Node({"arch": "x86_64|i686", "machine": r"pc|q35|pc-[\w.+-]{1,40}"}, text="(hvm)?"),
        "bootmenu": Node({"enable": _YES_NO, "timeout": Range(0, 65_535)}),
    },
)

# Tuning of a disk's driver. The format and the cache mode are set by the pool.
DISK_DRIVER: Final[Mapping[str, Allowed]] = {
    "io": "threads|native|io_uring",
    "discard": "unmap|ignore",
    "detect_zeroes": "on|off|unmap",
    "copy_on_read": _SWITCH,
    "queues": _QUEUES,
    "queue_size": _QUEUE_SIZE,
    **_NOTIFICATIONS,
    **_VIRTIO,
}
_DISK: Final = Node(
    {"type": "file|block", "device": "disk|cdrom"},
    {
        "target": Node(
            {"dev": "(vd|sd|hd)[a-z]{1,2}", "bus": "virtio|sata|ide|scsi|usb"}
            | {"tray": "open|closed"}
        ),
        "readonly": Node(),
        "serial": Node(text=_LABEL),
        "wwn": Node(text="(0x)?[0-9a-fA-F]{16}"),
        "address": _ADDRESS,
        "driver": Node(DISK_DRIVER),
    },
    essential=("device",),
    count_max=255,
)
_OFFLOADS: Final = Node(
    dict.fromkeys(("csum", "gso", "tso4", "tso6", "ecn", "ufo", "mrg_rxbuf"), _SWITCH)
)
_INTERFACE: Final = Node(
    {"type": "bridge|network"},
    {
        "mac": Node({"address": "[0-9a-fA-F]{2}(:[0-9a-fA-F]{2}){5}"}),
        "model": Node(
            {"type": f"{_VIRTIO_MODELS}|e1000|e1000e|igb|rtl8139|vmxnet3|pcnet|ne2k_pci"},
            essential=("type",),
        ),
        "address": _ADDRESS,
        "driver": Node(
            {
                "name": "qemu|vhost",
                "txmode": "iothread|timer",
                "queues": _QUEUES,
                "rx_queue_size": _QUEUE_SIZE,
                "tx_queue_size": _QUEUE_SIZE,
                **_NOTIFICATIONS,
                **_VIRTIO,
            },
            {"host": _OFFLOADS, "guest": _OFFLOADS},
        ),
        "mtu": Node({"size": Range(MTU_RANGE.minimum, MTU_RANGE.maximum)}, essential=("size",)),
    },
    count_max=16,
)
_CONTROLLER: Final = Node(
    {
        "type": "pci|usb|sata|ide|scsi|fdc|virtio-serial|ccid",
        "index": Range(0, 255),
        "model": "pci-root|pcie-root|pcie-root-port|pci-bridge|pcie-to-pci-bridge|dmi-to-pci-bridge"
        "|pcie-switch-(up|down)stream-port|none|(qemu|nec)-xhci|ehci|piix[34](-uhci)?|ich6"
        "|ich9-(ehci1|uhci[123])|pci-ohci|vt82c686b-uhci|auto|virtio-scsi|lsilogic|lsisas10[67]8"
        f"|vmpvscsi|{_VIRTIO_MODELS}",
        "ports": Range(0, 31),
        "vectors": Range(0, 64),
    },
    {
        "model": Node(
            {
                "name": "pcie-root-port|ioh3420|pci-bridge|pcie-pci-bridge|i82801b11-bridge"
                "|x3130-upstream|xio3130-downstream"
            },
            essential=("name",),
        ),
        "target": Node({"chassis": _SLOT, "chassisNr": _SLOT, "port": _SLOT, "hotplug": _SWITCH}),
        "master": Node({"startport": Range(0, 15)}),
        "address": _ADDRESS,
        "driver": Node({"queues": _QUEUES, "ioeventfd": _SWITCH, **_VIRTIO}),
    },
    essential=("type", "model"),
    count_max=64,
)
_VIDEO_KIB: Final = Range(0, 256 * 1024)
_VIDEO: Final = Node(
    children={
        "model": Node(
            {
                "type": "vga|cirrus|vmvga|qxl|virtio|bochs|ramfb|none",
                **dict.fromkeys(("ram", "vram", "vram64", "vgamem"), _VIDEO_KIB),
                "heads": Range(1, 16),
                "primary": _YES_NO,
            },
            {
                "resolution": Node(dict.fromkeys("xy", Range(1, 8192))),
                "acceleration": Node(dict.fromkeys(("accel2d", "accel3d"), "no")),
            },
        ),
        **_PLUGGED,
    },
    count_max=4,
)
_DEVICES: Final = {
    "disk": _DISK,
    "interface": _INTERFACE,
    "controller": _CONTROLLER,
    "video": _VIDEO,
    "input": Node(
        {"type": "mouse|tablet|keyboard", "bus": "ps2|usb|virtio", "model": _VIRTIO_MODELS},
        _PLUGGED,
        essential=("type",),
        count_max=8,
    ),
    "sound": Node(
        {"model": "ich6|ich7|ich9|ac97|es1370|sb16|pcspk|usb|virtio"},
        {"codec": Node({"type": "duplex|micro|output"}, count_max=3), "address": _ADDRESS},
        essential=("model",),
        count_max=2,
    ),
    "rng": Node(
        {"model": _VIRTIO_MODELS},
        {
            "backend": Node(
                {"model": "random|builtin"}, text="(/dev/u?random)?", essential=("model",)
            ),
            "rate": Node({"bytes": Range(1, 2**31 - 1), "period": Range(1, 2**31 - 1)}),
            **_PLUGGED,
        },
        count_max=2,
    ),
    # Without the action "dump", which writes the guest's memory to the host's disk each time.
    "watchdog": Node(
        {"model": "i6300esb|ib700|itco", "action": "reset|shutdown|poweroff|pause|none|inject-nmi"},
        {"address": _ADDRESS},
        essential=("model",),
        count_max=2,
    ),
    "memballoon": Node(
        {"model": f"{_VIRTIO_MODELS}|none", "autodeflate": _SWITCH}
        | {"freePageReporting": _SWITCH},
        {"stats": Node({"period": Range(0, 3600)}), **_PLUGGED},
        essential=("model",),
    ),
    "panic": Node({"model": "isa|hyperv|pvpanic"}, {"address": _ADDRESS}, count_max=3),
    # Only the interface. The VM's VTPM decides whether the guest has a TPM.
    "tpm": Node({"model": "tpm-crb|tpm-tis"}, essential=("model",)),
    "iommu": Node(
        {"model": "intel|virtio"},
        {
            "driver": Node(
                dict.fromkeys(("intremap", "caching_mode", "eim", "iotlb"), _SWITCH)
                | {"aw_bits": Range(39, 57)}
            ),
            "address": _ADDRESS,
        },
        essential=("model",),
    ),
}
DOMAIN: Final = Node(
    children={
        "features": _FEATURES,
        "cpu": _CPU,
        "clock": _CLOCK,
        "pm": Node(
            children=dict.fromkeys(
                ("suspend-to-mem", "suspend-to-disk"), Node({"enabled": _YES_NO})
            )
        ),
        "os": _OS,
        "devices": Node(children=_DEVICES),
    }
)


def filter_hardware(definition: Element) -> tuple[Element, list[str]]:
    """Return a copy with only the allowed content, and the paths of everything that was removed.

    The root is treated as `domain`, whatever its tag. Each path is listed once, as in
    "domain/devices/hostdev" or "domain/cpu/@mode".
    """
    removed: list[str] = []
    return _copy(definition, DOMAIN, "domain", removed), list(dict.fromkeys(removed))


def parse_hardware(text: str) -> Element | None:
    """Return the root element, or None if the text is not well-formed XML without entities."""
    try:
        root: Element = defusedxml.ElementTree.fromstring(text)
    except ParseError, ValueError, LookupError:  # The last two: entities and unknown encodings.
        return None
    return root


def _copy(element: Element, node: Node, path: str, removed: list[str]) -> Element:
    copy = Element(path.rpartition("/")[2])
    copy.text = ((element.text or "").strip() or None) if node.text else None
    for name, value in element.attrib.items():
        if _is_allowed(value, node.attributes.get(name)):
            copy.set(name, value)
        else:
            removed.append(f"{path}/@{name[:_NAME_CHARACTERS_MAX]}")
    for child in element:
        rule, child_path = (
            node.children.get(child.tag),
            f"{path}/{child.tag[:_NAME_CHARACTERS_MAX]}",
        )
        if rule and len(copy.findall(child.tag)) < rule.count_max and _is_usable(child, rule):
            copy.append(_copy(child, rule, child_path, removed))
        else:
            removed.append(child_path)
    return copy


def _is_usable(element: Element, node: Node) -> bool:
    """Return whether an XML element may be retained under its allow-list rule `node`.

    Its essential attributes, and its `backend` child or else its text, must be allowed. Other
    attributes and children are not checked, because they can be removed individually.
    """
    given = (name for name in node.essential if name in element.attrib)
    if not all(_is_allowed(element.attrib[name], node.attributes[name]) for name in given):
        return False
    # libvirt refuses a random number generator that has lost its back end.
    if (backend := node.children.get("backend")) and (
        source := element.find("backend")
    ) is not None:
        return _is_usable(source, backend)
    return not node.text or _is_allowed((element.text or "").strip(), node.text)


def _is_allowed(value: str, allowed: Allowed | None) -> bool:
    if isinstance(allowed, Range):
        return _DECIMAL.fullmatch(value) is not None and int(value) in allowed
    return allowed is not None and re.fullmatch(allowed, value, re.ASCII) is not None


def _check(text: str) -> tuple[str, str]:
    """Return the allowed part of the XML, and the reason why the rest is refused, or "".

    The allowed part is "" if the text is not well-formed XML.
    """
    if (definition := parse_hardware(text)) is None:
        return "", "it is not well-formed XML"
    filtered, removed = filter_hardware(definition)
    if not removed:
        return text, ""
    listed = ", ".join(removed[:REMOVED_LISTED_MAX]) + (
        ", ..." * (len(removed) > REMOVED_LISTED_MAX)
    )
    return tostring(
        filtered, encoding="unicode"
    ), f"these parts or their values are not allowed: {listed}"


HARDWARE_RULE: Final = KeyRule("the allowed part of a libvirt domain definition", _check)

_KIB: Final = 1024
_VGA_KIB: Final = 16 * _KIB
_QXL_KIB: Final = 64 * _KIB
# QEMU's default for max_hostmem, which the guest can fill.
_VIRTIO_GPU_KIB: Final = 256 * _KIB


@functools.lru_cache(maxsize=1024)
def video_bytes(text: str) -> int | None:
    """Return the host memory that the video adapters in the XML can use, or None if it has none.

    Only adapters that the allow list retains are counted. Malformed XML also gives None.
    """
    definition = parse_hardware(text)
    videos = [] if definition is None else filter_hardware(definition)[0].findall("devices/video")
    return _KIB * sum(_video_kib(video.find("model")) for video in videos) if videos else None


def _video_kib(model: Element | None) -> int:
    given = {} if model is None else model.attrib

    def size(name: str, default: int) -> int:
        # libvirt and QEMU round up to a power of two, and 0 selects the default.
        kib = int(given.get(name, "0")) or default
        return kib and 1 << (kib - 1).bit_length()

    match given.get("type"):
        case "none":
            return 0
        case "virtio":
            return _VIRTIO_GPU_KIB
        case "qxl":
            ram = max(size("ram", _QXL_KIB), 2 * size("vgamem", _VGA_KIB))
            return ram + max(size("vram", _QXL_KIB), size("vram64", 0))
        case _:
            return size("vram", _VGA_KIB)
