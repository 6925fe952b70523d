"""A guest that is announced for an incoming migration, and its definition."""

from typing import Final

from host_agent.core.domains.xml import DomainEmulation, domain_xml
from shared.protocol.messages import DomainConfig, IncomingVmPermit, NicConfig
from shared.protocol.storage import DiskConfig
from shared.storage.drivers.device_config import NetworkAccess, NetworkProtocol

DRIVER: Final = "qemu:///system"
VM, OTHER = "3f8e6b1c-7d52-4a09-9c1e-5b2a8d4f6e70", "11111111-7d52-4a09-9c1e-5b2a8d4f6e70"
DISK, KERNEL, CONSOLE = "/srv/vms/a.qcow2", "/srv/kernel/vmlinuz", f"/consoles/vmpool-{VM}.log"
RBD: Final = DiskConfig(
    device="vdb",
    source="rbd:pool/b",
    format="raw",
    network_access=NetworkAccess(protocol=NetworkProtocol.RBD, hosts=("mon:6789",)),
)
CONFIG: Final = DomainConfig(
    vm_uuid=VM,
    name_label="</title>",
    incarnation=3,
    memory_static_max=1 << 30,
    memory_target=1 << 30,
    vcpus_max=2,
    vcpus_at_startup=1,
    kernel=KERNEL,
    kernel_args="root=/dev/vda1",
    disks=(DiskConfig(device="vda", source=DISK, format="qcow2"), RBD),
    nics=(NicConfig(device="0", mac="02:00:00:00:00:01", bridge="br0", mtu=1500),),
)
ARRIVAL: Final = IncomingVmPermit(
    vm_uuid=VM, source="10.0.0.1", files=(DISK, "rbd:pool/b", KERNEL), networks=("br0",)
)
XML: Final = domain_xml(
    CONFIG, DomainEmulation(driver="qemu", accelerator="kvm", console_directory="/consoles")
)
