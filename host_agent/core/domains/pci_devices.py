"""Decides which PCI functions go to a guest together, and whether a start may take them.

The real and the simulated hypervisor use the same rules.

See docs/design/guests.md#pci-devices.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from shared.hardware.pci import (
    PCI_DEVICES_MAX,
    PCI_FUNCTIONS_MAX,
    PciAssignment,
    PciDevice,
    PciObstacle,
)
from shared.limits.names import is_pci_address, validate
from shared.xenapi.errors import PciDeviceInUse, PciDeviceMissing, PciDeviceUnavailable

# The prefixes of the classes of RAM controllers, CXL memory, bridges, interrupt controllers, timers,
# the IOMMU, parts of the CPU, SMBus controllers, IPMI interfaces (whose watchdog sysfs does not
# list), performance counters and placeholders.
_SYSTEM_CLASSES: Final = (
    *("0500", "0502", "06", "0800", "0801", "0802", "0803", "0804", "0806", "0807", "0880"),
    *("0c05", "0c07", "1101", "13"),
)
_HOST_BRIDGE: Final = "0600"
_PCI_BRIDGES: Final = ("0604", "0609")


def is_system_device(device: PciDevice) -> bool:
    """Return whether a function is a bridge, or a part of the chipset or the CPU."""
    return device.class_id.startswith(_SYSTEM_CLASSES)


def with_obstacle(device: PciDevice, obstacle: PciObstacle, user: str = "") -> PciDevice:
    """Return the function with an obstacle that it causes itself."""
    return replace(device, obstacle=obstacle, obstacle_address=device.address, obstacle_user=user)


def find_siblings(devices: Iterable[PciDevice], cards: Mapping[str, str]) -> list[list[str]]:
    """Partition the functions' addresses into the sets that go to a guest together, in order.

    `cards` identifies the card of each address. Two functions are in one set if a chain of common
    cards and IOMMU groups connects them.
    """
    sets: dict[str, list[str]] = {}
    sharing: dict[str | int, list[str]] = defaultdict(list)
    for device in devices:
        sets[device.address] = [device.address]
        # VFIO ignores the bridges in a group.
        is_idle_host_bridge = device.class_id == _HOST_BRIDGE and not device.driver
        if device.class_id in _PCI_BRIDGES or is_idle_host_bridge:
            continue
        if device.iommu_group >= 0:
            sharing[device.iommu_group].append(device.address)
        if not device.physical_function:
            sharing[cards[device.address]].append(device.address)
    for addresses in sharing.values():
        merged = sorted({member for address in addresses for member in sets[address]})
        sets |= dict.fromkeys(merged, merged)
    return [members for address, members in sorted(sets.items()) if address == members[0]]


def as_reported(sets: Iterable[Sequence[PciDevice]]) -> tuple[PciDevice, ...]:
    """Return the functions with their siblings, and with the first obstacle of their set.

    At most PCI_DEVICES_MAX are returned, in whole sets. System devices are the first to be omitted,
    and usable functions the last.
    """
    reported: list[PciDevice] = []
    joined = map(_join, sets)
    for members in sorted(joined, key=lambda x: (bool(x[0].obstacle), is_system_device(x[0]))):
        if len(reported) + len(members) <= PCI_DEVICES_MAX:
            reported += members
    return tuple(sorted(reported, key=lambda device: device.address))


def _join(members: Sequence[PciDevice]) -> list[PciDevice]:
    cause = next((device for device in members if device.obstacle), members[0])
    # The lists of a large set would grow with the square of its size.
    is_too_large = len(members) > PCI_FUNCTIONS_MAX
    if is_too_large and not cause.obstacle:
        cause = with_obstacle(cause, PciObstacle.GROUP_TOO_LARGE)
    return [
        replace(
            device,
            siblings=() if is_too_large else tuple(x.address for x in members if x is not device),
            obstacle=cause.obstacle,
            obstacle_address=cause.obstacle_address,
            obstacle_user=cause.obstacle_user,
        )
        for device in members
    ]


def assert_assignable(
    assignments: Iterable[PciAssignment], devices: Iterable[PciDevice], owners: Mapping[int, str]
) -> None:
    """Check that a guest may take these functions of the host now.

    Args:
        devices: The host's functions, as it would report them now.
        owners: By IOMMU group, the UUID of the other VM whose guest has the group.

    Raises:
        InvalidValue: An address is malformed.
        PciDeviceMissing: The hardware differs from that which the pool has assigned.
        PciDeviceUnavailable: A function has an obstacle.
        PciDeviceInUse: Another guest has a function's IOMMU group.
    """
    present = {device.address: device for device in devices}
    for assignment in assignments:
        addresses = sorted(wanted.address for wanted in assignment.functions)
        for wanted in assignment.functions:
            found = present.get(validate(wanted.address, is_pci_address, "address"))
            model = f"{wanted.vendor_id}:{wanted.device_id}"
            if found is None or not found.is_same_as(wanted):
                raise PciDeviceMissing(wanted.address, model)
            if found.obstacle:
                raise PciDeviceUnavailable(found.address, found.obstacle, found.obstacle_user)
            # A function that has joined the card or the group has not been released.
            if sorted((found.address, *found.siblings)) != addresses:
                raise PciDeviceMissing(wanted.address, model)
            if owner := owners.get(found.iommu_group):
                raise PciDeviceInUse(found.address, owner)
