"""The PCI functions that hosts report, and their assignment to guests.

See docs/design/guests.md#pci-devices.
"""

from enum import StrEnum
from typing import Final

from msgspec import Struct

# A host reports at most this number of functions. Those that can be passed through come first.
PCI_DEVICES_MAX: Final = 512
# The most functions that go to a guest together. One slot of a guest has room for them.
PCI_FUNCTIONS_MAX: Final = 8


class PciObstacle(StrEnum):
    """The reason why a PCI function cannot be passed through."""

    NO_IOMMU = "no_iommu"
    NO_INTERRUPT_REMAPPING = "no_interrupt_remapping"
    # A bridge, or a part of the chipset or the CPU.
    SYSTEM_DEVICE = "system_device"
    # More than PCI_FUNCTIONS_MAX functions would have to go together.
    GROUP_TOO_LARGE = "group_too_large"
    HAS_VIRTUAL_FUNCTIONS = "has_virtual_functions"
    # The host uses a disk behind the function for a file system, for swap, or in another way: the
    # disk is open, or belongs to RAID, LVM, multipath, ZFS or a Ceph OSD.
    FILE_SYSTEM = "file_system"
    SWAP = "swap"
    DISK_IN_USE = "disk_in_use"
    WATCHDOG = "watchdog"
    # An interface has an address, or belongs to a VLAN, a bridge or a bond.
    NETWORK = "network"
    # The host's console is on this display adapter.
    CONSOLE = "console"
    # A process of the host has a device node of the function open, such as a GPU's or a tape's.
    OPEN_DEVICE = "open_device"
    # A domain that vmpool does not manage, or another user of VFIO, has the function.
    FOREIGN_GUEST = "foreign_guest"
    # The host could not find out whether it uses the function.
    UNKNOWN_USE = "unknown_use"


class PciDevice(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A PCI function of a host. IDs are lower-case hexadecimal, without "0x".

    Attributes:
        address: The domain, bus, slot and function, such as 0000:03:00.1.
        class_id: The class and subclass, such as 0108 for NVMe.
        serial: The serial number of a disk, or the permanent MAC address of a NIC. It is "" if the
            function has none, and while a guest has the function.
        driver: The host's driver, which is vfio-pci while a guest has the function.
        iommu_group: The number of the IOMMU group, or -1 for none. A reboot can change it.
        physical_function: For an SR-IOV virtual function, the address of its physical function.
        siblings: The addresses of the other functions that go to a guest with this one, in order:
            those of its card and of its IOMMU group, without bridges. The relation is symmetric and
            transitive. A virtual function has only those of its IOMMU group.
        obstacle: Why the function cannot be passed through, or None. Siblings have the same
            obstacle. A guest of the pool that has the function is no obstacle.
        obstacle_address: The function that causes the obstacle: this one or a sibling.
        obstacle_user: For display, the name of the disk, interface, device node or process, or "".
    """

    address: str
    vendor_id: str
    device_id: str
    class_id: str = ""
    subsystem_vendor_id: str = ""
    subsystem_device_id: str = ""
    serial: str = ""
    vendor: str = ""
    product: str = ""
    class_name: str = ""
    driver: str = ""
    iommu_group: int = -1
    physical_function: str = ""
    siblings: tuple[str, ...] = ()
    obstacle: PciObstacle | None = None
    obstacle_address: str = ""
    obstacle_user: str = ""

    @property
    def identity(self) -> tuple[str, ...]:
        """The address and the IDs of the model. `is_same_as` also compares the serial number."""
        model = self.vendor_id, self.device_id, self.subsystem_vendor_id, self.subsystem_device_id
        return self.address, *model

    def is_same_as(self, other: PciDevice) -> bool:
        """Return whether two reports describe the same hardware at the same address.

        Serial numbers count if both reports have one. Whoever stores a device must therefore retain
        its serial number when a later report has none.
        """
        has_serials = bool(self.serial and other.serial)
        return self.identity == other.identity and (not has_serials or self.serial == other.serial)


class PciAssignment(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A function and all its siblings, which a guest gets in one slot.

    The host refuses the start unless each function `is_same_as` the one that it finds, and the
    functions are exactly one function and its siblings.

    Attributes:
        number: Identifies the assignment in its VM, on every host. The slot in the guest is the
            entry `hostdev_key(number)` of the VM's device addresses.
        functions: The functions as the host has reported them, in the order of their addresses.
    """

    number: int
    functions: tuple[PciDevice, ...]
