"""Lists this machine's PCI functions, and checks them before a guest takes them.

The sources are sysfs and udev's database, from which libvirt also builds its list of node devices.
Reading them directly gives the current state, and works while libvirt hangs.

See docs/design/guests.md#pci-devices.
"""

import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import anyio
import structlog

from host_agent.core.domains.pci_devices import (
    as_reported,
    assert_assignable,
    find_siblings,
    is_system_device,
    with_obstacle,
)
from host_agent.core.domains.pci_xml import with_address_bits
from host_agent.shell.luns.devices import read_attribute
from host_agent.shell.qemu.pci_users import (
    DiskProbes,
    HostUsage,
    Use,
    link_name,
    read_udev_properties,
)
from host_agent.shell.qemu.processes import find_guests
from shared.hardware.pci import PciDevice, PciObstacle
from shared.limits.names import is_pci_address
from shared.process.threads import PartitionedThreads
from shared.protocol.messages import DomainConfig

TEXT_MAX: Final = 100
SCAN_TIMEOUT_S: Final = 15.0
# This leaves 512 GiB for BARs. The OVMF of Debian 12 hangs with 44 bits or more.
ADDRESS_BITS_MAX: Final = 42
# `addr_assign_type` of an interface whose MAC address is that of its hardware.
_PERMANENT_ADDRESS: Final = "0"

log = structlog.get_logger(__name__)


def find_iommu_obstacle(root: Path = Path("/")) -> PciObstacle | None:
    """Return why this machine cannot isolate any device, or None if it can.

    Without interrupt remapping, a guest could inject interrupts into the host. That remains an
    obstacle even if an administrator has told VFIO to allow it.
    """
    if not any(root.glob("sys/class/iommu/*")):
        return PciObstacle.NO_IOMMU
    chips = map(read_attribute, root.glob("sys/kernel/irq/*/chip_name"))
    return None if any(x.startswith("IR-") for x in chips) else PciObstacle.NO_INTERRUPT_REMAPPING


class PciBus:
    """The PCI functions of the machine whose root directory is `root`. Its plain methods block.

    `uri` is libvirt's, and identifies the guests of this host.
    """

    def __init__(self, uri: str, root: Path = Path("/")) -> None:
        self._uri, self._root = uri, root
        self._directory = root / "sys/bus/pci/devices"
        self._probes = DiskProbes(root)
        self._scanner = PartitionedThreads(1, "pci-scan")
        self._latest: tuple[PciDevice, ...] = ()

    async def inventory(self) -> tuple[PciDevice, ...]:
        """Return `devices`, or its previous result while a scan is running or hangs.

        A hung driver must not stop the host's inventories. Each start checks its devices anyway.
        """
        if not self._scanner.is_busy(None):
            with anyio.move_on_after(SCAN_TIMEOUT_S) as wait:
                self._latest = await self._scanner.run(None, self.devices)
            if wait.cancelled_caught:
                log.warning("pci.scan_timed_out", timeout_s=SCAN_TIMEOUT_S)
        return self._latest

    def devices(self) -> tuple[PciDevice, ...]:
        """Return all functions, with their obstacles."""
        return self._scan(None)[0]

    def prepare(self, xml: str, config: DomainConfig) -> str:
        """Check the functions that a guest is about to take, and return the XML to start it with.

        Raises:
            XenApiError: See `assert_assignable`.
        """
        wanted = {x.address for assignment in config.pci_devices for x in assignment.functions}
        devices, owners = self._scan(wanted)
        others = {group: vm_uuid for group, vm_uuid in owners.items() if vm_uuid != config.vm_uuid}
        assert_assignable(config.pci_devices, devices, others)
        return with_address_bits(xml, self._address_bits()) if config.uefi else xml

    def _scan(self, wanted: Collection[str] | None) -> tuple[tuple[PciDevice, ...], dict[int, str]]:
        """Return these functions with their siblings, or all, and the VMs by IOMMU group."""
        usage, common = HostUsage(self._root), find_iommu_obstacle(self._root)
        paths = [path for path in self._directory.glob("*") if is_pci_address(path.name)]
        devices = {x.name: found for x in paths if (found := self._read(x, usage, common))}
        sets = find_siblings(devices.values(), {path.name: _card_of(path) for path in paths})
        sets = [x for x in sets if wanted is None or any(address in wanted for address in x)]
        candidates = [
            devices[address]
            for members in sets
            if not any(devices[address].obstacle for address in members)
            for address in members
        ]
        uses, owners = self._find_uses(candidates, usage)
        devices |= {address: with_obstacle(devices[address], *use) for address, use in uses.items()}
        return as_reported([devices[address] for address in members] for members in sets), owners

    def _find_uses(
        self, devices: Sequence[PciDevice], usage: HostUsage
    ) -> tuple[dict[str, Use], dict[int, str]]:
        """Return the host's uses by address, and the VMs of the pool's guests by IOMMU group."""
        uses: dict[str, Use] = {}
        owners: dict[int, str] = {}
        guests: dict[int, str] = {}
        for device in devices:
            try:
                if use := usage.find_use(self._directory / device.address):
                    uses[device.address] = use
                holders = usage.group_holders(device.iommu_group)
            except OSError:
                uses[device.address] = Use(PciObstacle.UNKNOWN_USE, "")
                continue
            for pid in holders:
                if pid not in guests:
                    guests = {guest: vm for vm, guest in find_guests(self._uri).items()}
                if pid in guests:
                    owners[device.iommu_group] = guests[pid]
                # A guest that is exiting has no command line, and gives the group back.
                elif name := read_attribute(self._root / f"proc/{pid}/cmdline").partition("\0")[0]:
                    user = _printable(f"{Path(name).name} (PID {pid})")
                    uses[device.address] = Use(PciObstacle.FOREIGN_GUEST, user)
        unused = [device.address for device in devices if device.address not in uses]
        return uses | self._probes.find_uses(usage, unused), owners

    def _read(self, path: Path, usage: HostUsage, common: PciObstacle | None) -> PciDevice | None:
        """Return a function with the obstacles that do not depend on its use; None if it is gone."""

        def read_id(name: str) -> str:
            return read_attribute(path / name).removeprefix("0x")

        names, group = read_udev_properties(self._root, f"+pci:{path.name}"), path / "iommu_group"
        kind = names.get("ID_PCI_SUBCLASS_FROM_DATABASE") or names.get("ID_PCI_CLASS_FROM_DATABASE")
        device = PciDevice(
            address=path.name,
            vendor_id=read_id("vendor"),
            device_id=read_id("device"),
            class_id=read_id("class")[:4],
            subsystem_vendor_id=read_id("subsystem_vendor"),
            subsystem_device_id=read_id("subsystem_device"),
            serial=_printable(_serial_of(path, usage)),
            vendor=_printable(names.get("ID_VENDOR_FROM_DATABASE", "")),
            product=_printable(names.get("ID_MODEL_FROM_DATABASE", "")),
            class_name=_printable(kind or ""),
            driver=link_name(path / "driver"),
            iommu_group=int(link_name(group) or -1),
            physical_function=link_name(path / "physfn"),
        )
        if not (device.vendor_id and device.device_id and device.class_id):
            return None
        if is_system_device(device):
            return with_obstacle(device, PciObstacle.SYSTEM_DEVICE)
        if common or device.iommu_group < 0:
            return with_obstacle(device, common or PciObstacle.NO_IOMMU)
        # Reading `sriov_numvfs` would wait while the function's driver hangs.
        if link_name(path / "virtfn0"):
            return with_obstacle(device, PciObstacle.HAS_VIRTUAL_FUNCTIONS)
        return device

    def _address_bits(self) -> int:
        """Return the address width that both the CPU and the IOMMU support, or 0 if unknown."""
        cpu = re.search(r"(\d+) bits physical", read_attribute(self._root / "proc/cpuinfo"))
        widths = [ADDRESS_BITS_MAX, int(cpu[1]) if cpu else 0]
        for file in self._root.glob("sys/class/iommu/*/intel-iommu/cap"):
            with suppress(ValueError):
                # The field MGAW of VT-d's capability register.
                widths.append((int(read_attribute(file), 16) >> 16 & 0x3F) + 1)
        return min(widths)


def _card_of(function: Path) -> str:
    """Return the common prefix of a card's addresses. With ARI, a card has a whole bus."""
    separator = ":" if read_attribute(function / "ari_enabled") == "1" else "."
    return function.name.rpartition(separator)[0]


def _serial_of(function: Path, usage: HostUsage) -> str:
    """Return the serial number of an NVMe controller, or the permanent MAC address of a NIC."""
    with suppress(OSError):
        for controller in (function / "nvme").iterdir():
            return read_attribute(controller / "serial")
    # A virtual function gets its address from the host, and a USB controller's NIC can be replaced.
    if read_attribute(function / "class").startswith("0x02") and not link_name(function / "physfn"):
        ports = usage.provided_by(function.name, "class/net")
        if len(ports) == 1 and read_attribute(ports[0] / "addr_assign_type") == _PERMANENT_ADDRESS:
            return read_attribute(ports[0] / "address")
    return ""


def _printable(text: str) -> str:
    return "".join(character for character in text if character.isprintable())[:TEXT_MAX]
