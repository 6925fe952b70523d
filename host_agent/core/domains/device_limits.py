"""Converts the rate limits of NICs and drives into libvirt's XML and parameters.

libvirt enforces a NIC's limit with a policer on its tap device, which drops the excess frames. QEMU
enforces a drive's limit by delaying the guest's requests. It does not delay block jobs.

See docs/design/guests.md#rate-limits.
"""

from collections.abc import Iterator
from typing import Final
from xml.etree.ElementTree import Element, SubElement, tostring

import defusedxml.ElementTree

from shared.protocol.devices import NO_LIMIT, DeviceLimit, DeviceLimits

# A policer never passes a packet that exceeds its burst, and a guest's packets have up to 64 KiB.
BURST_KIB_MIN: Final = 128
BURST_KIB_MAX: Final = 1 << 20
_AVERAGE_MAX: Final = 2**32 - 1


def nic_parameters(limit: DeviceLimit) -> dict[str, int]:
    """Return the attributes of libvirt's `<outbound>` element. An `average` of 0 means no limit.

    `average` is in units of 1,000 bytes per second, and `burst` in KiB. A burst of one second lets
    TCP reach the rate, although frames are dropped.
    """
    if not limit.kib_per_s:
        return {"average": 0}
    return {
        "average": min(round(limit.kib_per_s * 1.024), _AVERAGE_MAX),
        "burst": min(max(limit.kib_per_s, BURST_KIB_MIN), BURST_KIB_MAX),
    }


def drive_parameters(limit: DeviceLimit) -> dict[str, int]:
    """Return the children of libvirt's `<iotune>` element. 0 means no limit."""
    return {"total_bytes_sec": limit.kib_per_s * 1024, "total_iops_sec": limit.iops}


def set_limits(domain: Element, limits: DeviceLimits) -> None:
    """Replace the limits of all NICs and drives in a definition. Unlisted devices get no limit."""
    for name, device in _devices(domain):
        _set_limit(device, limits.get(name, NO_LIMIT))


def with_limits(xml: str, limits: DeviceLimits) -> str:
    """Return a domain's XML after `set_limits`."""
    domain: Element = defusedxml.ElementTree.fromstring(xml)
    set_limits(domain, limits)
    return tostring(domain, encoding="unicode")


def with_limit(xml: str, limit: DeviceLimit) -> str:
    """Return the XML of one `<interface>` or `<disk>` with this limit."""
    device: Element = defusedxml.ElementTree.fromstring(xml)
    _set_limit(device, limit)
    return tostring(device, encoding="unicode")


def changed_limits(xml: str, limits: DeviceLimits) -> tuple[DeviceLimits, DeviceLimits]:
    """Return the entries of `limits` that differ from a domain's XML: of drives, and of NICs.

    The drives have libvirt's names. Devices that the domain lacks are omitted.
    """
    drives, nics = DeviceLimits(), DeviceLimits()
    for name, device in _devices(defusedxml.ElementTree.fromstring(xml)):
        if (limit := limits.get(name)) is None:
            continue
        if device.tag == "disk":
            wanted = drive_parameters(limit).items()
            if any(device.findtext(f"iotune/{key}", "0") != str(value) for key, value in wanted):
                drives[_attribute(device, "target", "dev")] = limit
        else:
            average = _attribute(device, "bandwidth/outbound", "average") or "0"
            if average != str(nic_parameters(limit)["average"]):
                nics[name] = limit
    return drives, nics


def _devices(domain: Element) -> Iterator[tuple[str, Element]]:
    """Yield each drive and NIC with its key in `DeviceLimits`."""
    for disk in domain.iterfind("devices/disk"):
        yield _attribute(disk, "target", "dev"), disk
    for interface in domain.iterfind("devices/interface"):
        yield _attribute(interface, "mac", "address").lower(), interface


def _attribute(device: Element, path: str, name: str) -> str:
    element = device.find(path)
    return "" if element is None else element.get(name, "")


def _set_limit(device: Element, limit: DeviceLimit) -> None:
    for old in (*device.findall("iotune"), *device.findall("bandwidth")):
        device.remove(old)
    if device.tag == "disk" and limit:
        iotune = SubElement(device, "iotune")
        for key, value in drive_parameters(limit).items():
            SubElement(iotune, key).text = str(value)
    elif limit.kib_per_s:
        attributes = {key: str(value) for key, value in nic_parameters(limit).items()}
        SubElement(SubElement(device, "bandwidth"), "outbound", attributes)
