"""The hardware of a simulated host, and how long its operations take."""

from dataclasses import dataclass
from typing import Final

from host_agent.shell.networks.interfaces import MachineNetworks
from shared.hardware.pci import PciDevice, PciObstacle
from shared.protocol.devices import HostNetwork
from shared.protocol.migration import READ_ONLY_MIGRATION
from shared.protocol.storage import RELOCATION_CAPABILITY
from shared.protocol.usb import UsbDevice
from shared.storage.disk_images import QCOW2_DELTA_CAPABILITY
from shared.storage.metadata_cache import METADATA_CACHE_CAPABILITY
from shared.xenapi.virtual_hardware import CPU_LEVELS, HARDWARE_3_CAPABILITY


@dataclass(frozen=True, slots=True, kw_only=True)
class SimulatedTimings:
    """The durations of a simulated host's operations, in seconds.

    `call_s` is the latency of each hypervisor call, which is added to the other durations. `poll_s`
    is the interval for polling a store that other processes share, or 0 for no polling.
    """

    call_s: float = 0.0
    start_s: float = 0.0
    shutdown_s: float = 0.0
    migrate_s: float = 0.0
    merge_s: float = 0.0
    poll_s: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class SimulatedMachine:
    """The hardware and capabilities of a simulated host.

    Attributes:
        pci_devices: The host's PCI functions, for example from `simulated_card`.
        guests_have_agents: Whether a guest has an agent if its VM's settings do not specify that.
        real_networks: If set, the real bridges of this machine are used instead of `bridges`.
        address: The host's IP address on the first of `bridges`.
    """

    memory_total: int = 64 << 30
    cpu_count: int = 16
    vendor: str = "GenuineSimulation"
    features: str = "00000000-00000000-00000000-00000000"
    bridges: tuple[str, ...] = ("xenbr0",)
    free_interfaces: tuple[str, ...] = ("eth8", "eth9")
    usb_devices: tuple[UsbDevice, ...] = (
        UsbDevice(path="1-1", vendor_id="1050", product_id="0407", product="Security key"),
    )
    pci_devices: tuple[PciDevice, ...] = ()
    capabilities: tuple[str, ...] = (
        "pause",
        "live-migration",
        "cross-pool-migration",
        "live-snapshots",
        "live-resize",
        "checkpoints",
        QCOW2_DELTA_CAPABILITY,
        RELOCATION_CAPABILITY,
        HARDWARE_3_CAPABILITY,
        *CPU_LEVELS,
        METADATA_CACHE_CAPABILITY,
        "storage-migration",
        READ_ONLY_MIGRATION,
        "memory-hotplug",
        "crash-detection",
        "vtpm",
        "uefi",
        "secure-boot",
        "exact-hardware",
        "pygrub",
        "internal-networks",
    )
    guests_have_agents: bool = False
    real_networks: MachineNetworks | None = None
    boot_time_s: int = 0
    boot_id: str = ""
    address: str = ""

    @property
    def bios_strings(self) -> dict[str, str]:
        """The manufacturer and product name that the simulated firmware reports."""
        return {"system-manufacturer": "vmpool", "system-product-name": "Simulated host"}

    @property
    def networks(self) -> tuple[HostNetwork, ...]:
        """The host's bridges: the real ones, or simulated ones with one NIC each."""
        if self.real_networks is not None:
            return self.real_networks.observe()
        return tuple(
            HostNetwork(bridge=name, device=f"eth{number}", ip="" if number else self.address)
            for number, name in enumerate(self.bridges)
        )

    @property
    def cpu_info(self) -> dict[str, str]:
        """The description of the simulated CPU, in the format of `host.cpu_info`."""
        return {
            "cpu_count": str(self.cpu_count),
            "socket_count": "1",
            "vendor": self.vendor,
            "speed": "3000",
            "modelname": "simulated",
            "family": "6",
            "model": "1",
            "stepping": "1",
            "arch": "x86_64",
            "features": self.features,
        }


def simulated_card(bus: int, *, functions: int = 1, serial: str = "") -> tuple[PciDevice, ...]:
    """Return the functions of a GPU at 0000:BUS:00, alone in the IOMMU group with that number."""
    addresses = [f"0000:{bus:02x}:00.{function}" for function in range(functions)]
    return tuple(
        PciDevice(
            address=address,
            vendor_id="1234",
            device_id=f"{0x1111 + function:04x}",
            class_id="0403" if function else "0300",
            serial=serial,
            vendor="vmpool",
            product="Simulated audio device" if function else "Simulated GPU",
            class_name="Audio device" if function else "VGA compatible controller",
            iommu_group=bus,
            siblings=tuple(other for other in addresses if other != address),
        )
        for function, address in enumerate(addresses)
    )


# The devices of a simulated host with a real agent, as in `vmpool up`.
DEMO_PCI_DEVICES: Final = (
    PciDevice(
        address="0000:00:00.0",
        vendor_id="1234",
        device_id="0001",
        class_id="0600",
        vendor="vmpool",
        product="Simulated host bridge",
        class_name="Host bridge",
        iommu_group=0,
        obstacle=PciObstacle.SYSTEM_DEVICE,
        obstacle_address="0000:00:00.0",
    ),
    PciDevice(
        address="0000:01:00.0",
        vendor_id="1234",
        device_id="0002",
        class_id="0200",
        vendor="vmpool",
        product="Simulated NIC",
        class_name="Ethernet controller",
        iommu_group=1,
        obstacle=PciObstacle.NETWORK,
        obstacle_address="0000:01:00.0",
        obstacle_user="eth0",
    ),
    *simulated_card(3, functions=2),
)
INSTANT: Final = SimulatedTimings()
DEFAULT_MACHINE: Final = SimulatedMachine()
