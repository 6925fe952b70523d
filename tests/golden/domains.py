"""Sample domains of hardware version 1, whose definitions are pinned in version_1_domains.xml.

The file was written by the last version without hardware versions. Never regenerate it: a
difference means that an update would change the hardware of existing VMs.
"""

from typing import Any, Final
from xml.etree.ElementTree import Element, indent, tostring

import defusedxml.ElementTree

from host_agent.core.domains.xml import DomainEmulation, domain_xml
from shared.protocol.messages import DomainConfig, NicConfig, UefiConfig
from shared.protocol.storage import DiskConfig

_COMMON: Final[dict[str, Any]] = {
    "vm_uuid": "5b6bd8d8-8f0c-4a7c-a9f2-8a1e6dd0c0de",
    "name_label": "guest",
    "incarnation": 1,
    "memory_static_max": 1 << 30,
    "memory_target": 1 << 30,
    "vcpus_max": 4,
    "vcpus_at_startup": 2,
    "disks": (
        DiskConfig(device="vda", source="/srv/a.qcow2", format="qcow2"),
        DiskConfig(device="hdc", source="/srv/b.iso", read_only=True, is_cdrom=True),
    ),
    "nics": (NicConfig(device="0", mac="02:00:00:00:00:01", bridge="br0"),),
}
SAMPLES: Final = (
    DomainConfig(**_COMMON),
    # An import from XenServer has keys that version 2 interprets.
    DomainConfig(**_COMMON, platform={"viridian": "true", "usb": "true", "usb_tablet": "true"}),
    DomainConfig(
        **_COMMON,
        platform={"disk_type": "sata", "secureboot": "true"},
        uefi=UefiConfig(has_secure_boot=True),
        has_vtpm=True,
    ),
)


def definitions(samples: tuple[DomainConfig, ...] = SAMPLES) -> str:
    """Return the samples' definitions for KVM, without vmpool's metadata."""
    root, emulation = Element("domains"), DomainEmulation(driver="qemu", accelerator="kvm")
    for config in samples:
        domain: Element = defusedxml.ElementTree.fromstring(domain_xml(config, emulation))
        domain[:] = [part for part in domain if part.tag != "metadata"]
        root.append(domain)
    indent(root)
    return tostring(root, encoding="unicode") + "\n"
