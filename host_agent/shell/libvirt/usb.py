"""Lists this machine's USB devices from sysfs, for passthrough to guests."""

import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from host_agent.core.domains.usb_xml import UsbAddress, with_usb_devices
from shared.limits.names import is_usb_port, validate
from shared.protocol.usb import UsbDevice
from shared.xenapi.errors import OperationNotAllowed

DEVICES: Final = Path("/sys/bus/usb/devices")
# The limits on the number of reported devices, and on the length of their strings.
DEVICES_MAX: Final = 100
TEXT_MAX: Final = 100
_HUB: Final = "09"
_ID: Final = re.compile(r"[0-9a-f]{4}", re.ASCII)


def usb_devices(directory: Path = DEVICES) -> tuple[UsbDevice, ...]:
    """Return up to DEVICES_MAX USB devices that are available for passthrough (no hubs)."""
    if not directory.is_dir():
        return ()
    ports = sorted(path for path in directory.iterdir() if is_usb_port(path.name))
    return tuple(found for port in ports if (found := _read_device(port)))[:DEVICES_MAX]


def with_usb(xml: str, devices: Iterable[UsbDevice]) -> str:
    """Return the domain XML with these USB devices of the host added.

    Raises:
        OperationNotAllowed: a device is not connected to its port.
    """
    return with_usb_devices(xml, {usb_address(device): device for device in devices})


def usb_address(device: UsbDevice, directory: Path = DEVICES) -> UsbAddress:
    """Return the current bus and device number of a USB device.

    Raises:
        OperationNotAllowed: the device's port is empty, or has a different device.
    """
    port = directory / validate(device.path, is_usb_port, "path")
    found = _read_device(port)
    if found is None or found.identity != device.identity:
        usb_id = f"{device.vendor_id}:{device.product_id}"
        raise OperationNotAllowed(f"the USB device {usb_id} is not at port {device.path}")
    return UsbAddress(int(_read(port / "busnum")), int(_read(port / "devnum")))


def _read_device(port: Path) -> UsbDevice | None:
    """Return the device at a sysfs port, or None if the port is empty or has a hub."""
    vendor, product = _read(port / "idVendor"), _read(port / "idProduct")
    is_device = _ID.fullmatch(vendor) and _ID.fullmatch(product)
    if not is_device or _read(port / "bDeviceClass") == _HUB:
        return None
    speed = 0.0
    with suppress(ValueError):
        speed = float(_read(port / "speed"))
    return UsbDevice(
        path=port.name,
        vendor_id=vendor,
        product_id=product,
        vendor=_read(port / "manufacturer"),
        product=_read(port / "product"),
        serial=_read(port / "serial"),
        version=_read(port / "version"),
        speed=speed,
    )


def _read(path: Path) -> str:
    """Read an untrusted sysfs attribute as printable, truncated text, or "" on error."""
    try:
        text = path.read_text(errors="replace").strip()
    except OSError:
        return ""
    return "".join(character for character in text if character.isprintable())[:TEXT_MAX]
