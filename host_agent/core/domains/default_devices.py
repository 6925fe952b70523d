"""Adds the tablet, the random number generator and the NIC queues of hardware version 2.

The functions apply only to QEMU. A device or setting that an adopted domain already has is kept.

See docs/design/guests.md#hardware-versions.
"""

from typing import Final
from xml.etree.ElementTree import Element, SubElement, tostring

import defusedxml.ElementTree

from host_agent.core.domains.platform_xml import is_not_disabled
from shared.protocol.messages import DomainConfig
from shared.xenapi.virtual_hardware import has_version_2_devices

# Each queue costs the host a kernel thread and two file descriptors, and the guest its buffers.
NIC_QUEUES_MAX: Final = 8


def add_default_devices(domain: Element, config: DomainConfig) -> None:
    """Add the devices of hardware version 2 to a complete definition. Version 1 gets none.

    As in XenServer, `usb_tablet` or `usb` set to false in `platform` omits the tablet.
    """
    if not has_version_2_devices(config.platform):
        return
    (devices,) = domain.findall("devices")
    wants_tablet = all(is_not_disabled(config.platform, key) for key in ("usb", "usb_tablet"))
    has_usb = devices.find("controller[@type='usb'][@model='none']") is None
    if wants_tablet and has_usb and devices.find("input[@type='tablet']") is None:
        # A tablet reports absolute positions, so the guest's pointer follows that of a VNC client.
        SubElement(devices, "input", type="tablet", bus="usb")
    if devices.find("rng") is None:
        rng = SubElement(devices, "rng", model="virtio")
        SubElement(rng, "backend", model="random").text = "/dev/urandom"
    for interface in devices.iterfind("interface"):
        _add_queues(interface, config)


def with_nic_queues(nic_xml: str, config: DomainConfig) -> str:
    """Return the XML of a NIC with the queues that it gets in the running domain of `config`."""
    if not has_version_2_devices(config.platform):
        return nic_xml
    interface: Element = defusedxml.ElementTree.fromstring(nic_xml)
    _add_queues(interface, config)
    return tostring(interface, encoding="unicode")


def _add_queues(interface: Element, config: DomainConfig) -> None:
    """Give a virtio NIC one pair of queues for each VCPU, up to NIC_QUEUES_MAX."""
    queues = min(config.vcpus_max, NIC_QUEUES_MAX)
    is_virtio = interface.find("model[@type='virtio']") is not None
    if is_virtio and queues > 1 and interface.find("driver") is None:
        SubElement(interface, "driver", queues=str(queues))
