"""The format of device addresses, which the pool records so that they never change.

An address map has these entries:

- `chipset`: "i440fx" or "q35". The other entries apply only to that chipset.
- `ports`: the highest index of a PCIe root port, on Q35.
- A device's key with its PCI bus and slot in hexadecimal, such as `memballoon.0=00:07`. The bus is
  the index of libvirt's PCI controller. A bridge's key is its model and its own index. A
  passed-through card's key is `hostdev.NUMBER`.
- A drive's key with its position on IDE or SATA, counted across controllers, such as `sata6`.

In commands and reports, a NIC's key is `nic.MAC` and a drive's key is `disk.NAME`. MACs change in
a clone, and names such as vdb change when another disk is removed. `VM.platform` therefore has the
keys `vif.DEVICE` and `vbd.USERDEVICE` instead.

See docs/design/guests.md#device-addresses.
"""

import re
from collections.abc import Mapping
from typing import Final

from shared.hardware.key_rules import KeyRule

Addresses = Mapping[str, str]

CHIPSET: Final = "chipset"
I440FX: Final = "i440fx"
PORTS: Final = "ports"
PCI_BRIDGE: Final = "pci-bridge"
PCIE_BRIDGE: Final = "pcie-to-pci-bridge"
# Lower slots of an i440FX belong to the chipset and the video adapter.
FIRST_I440FX_SLOT: Final = 3
LAST_SLOT: Final = 31
# The slots of an i440FX that are left to libvirt, for a bridge and for new controllers.
SPARE_SLOTS: Final = 3
# Bus 0 of a Q35 machine has room for this number of root ports.
BUS_MAX: Final = 224
SATA_UNITS: Final = 6
# More than the disks, NICs and controllers of any VM.
ENTRIES_MAX: Final = 400

_KEY: Final = re.compile(r"[a-z][a-z0-9.:-]{0,39}")
_VALUE: Final = re.compile(r"[a-z0-9:]{1,10}")
_PCI: Final = re.compile(r"([0-9a-f]{2}):([01][0-9a-f])")
_NUMBER: Final = re.compile(r"[1-9][0-9]{0,2}")


def nic_key(mac: str) -> str:
    """Return the key of the NIC with this MAC address in commands and reports."""
    return f"nic.{mac.lower()}"


def disk_key(device: str) -> str:
    """Return the key of the drive with this name, such as vda, in commands and reports."""
    return f"disk.{device}"


def hostdev_key(number: int) -> str:
    """Return the key of the passed-through PCI device with this `PciAssignment.number`."""
    return f"hostdev.{number}"


def format_pci(bus: int, slot: int) -> str:
    """Return a PCI address as "BUS:SLOT" in hexadecimal."""
    return f"{bus:02x}:{slot:02x}"


def parse_pci(address: str) -> tuple[int, int] | None:
    """Return the bus and the slot of a PCI address, or None for any other text."""
    found = _PCI.fullmatch(address)
    if found is None or int(found[1], 16) > BUS_MAX:
        return None
    return int(found[1], 16), int(found[2], 16)


def last_port(addresses: Addresses) -> int:
    """Return the highest index of a PCIe root port, or 0 if it is missing or invalid."""
    return _bus_index(addresses.get(PORTS, ""))


def bridges_of(addresses: Addresses) -> dict[int, str]:
    """Return the model of each PCI bridge by its index, in ascending order."""
    parts = (key.partition(".") for key in addresses)
    found = {_bus_index(index): x for x, _, index in parts if x in {PCI_BRIDGE, PCIE_BRIDGE}}
    return {index: found[index] for index in sorted(found) if index}


def _bus_index(text: str) -> int:
    return int(text) if _NUMBER.fullmatch(text) and int(text) <= BUS_MAX else 0


def format_addresses(addresses: Addresses) -> str:
    """Return the value for `VM.platform`: sorted KEY=VALUE pairs, without malformed entries."""
    valid = [f"{key}={value}" for key, value in addresses.items() if _is_valid(key, value)]
    return " ".join(sorted(valid[:ENTRIES_MAX]))


def parse_addresses(text: str) -> dict[str, str]:
    """Return the well-formed entries of a value in `VM.platform`, at most ENTRIES_MAX."""
    pairs = (entry.partition("=") for entry in text.split(maxsplit=ENTRIES_MAX)[:ENTRIES_MAX])
    return {key: value for key, _, value in pairs if _is_valid(key, value)}


def _is_valid(key: str, value: str) -> bool:
    return bool(_KEY.fullmatch(key) and _VALUE.fullmatch(value))


def _check(text: str) -> tuple[str, str]:
    addresses = parse_addresses(text)
    if len(addresses) == len(text.split()):
        return text, ""
    return format_addresses(addresses), f"it takes {ADDRESSES_RULE.takes}"


ADDRESSES_RULE: Final = KeyRule(
    f"up to {ENTRIES_MAX} entries such as vif.0=00:03, separated by spaces", _check
)
