"""Messages that discover domains which the pool did not create, so that it can adopt them.

The master sends the request on the host's console subject, and the host responds immediately. The
adoption itself is a StartDomain with `adopts` set.
"""

from collections.abc import Mapping
from typing import Final

from msgspec import Struct

from shared.protocol.messages import DomainState

# The key of VM.platform with the hardware of an adopted domain, as libvirt's XML.
HARDWARE: Final = "hardware-xml"
# The key of VM.platform that, if "true", keeps hosts from adding devices to that hardware. It is
# also a capability, which only a leader with 0.3.0 checks.
EXACT_HARDWARE: Final = "exact-hardware"
# Far below the message size limit of the bus.
RESPONSE_BYTES_MAX: Final = 400_000


def has_exact_hardware(platform: Mapping[str, str]) -> bool:
    """Return whether a VM with this `VM.platform` gets only the devices of its adopted domain."""
    return platform.get(EXACT_HARDWARE) == "true" and bool(platform.get(HARDWARE))


class FoundDisk(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A disk of an unmanaged domain.

    `source` is the file's path with symbolic links resolved. `size` is the virtual size and `taken`
    the allocated size, both in bytes. `is_overlay` means that the file has a backing file.
    """

    device: str
    source: str
    format: str
    size: int
    taken: int = 0
    read_only: bool = False
    is_sharable: bool = False
    is_overlay: bool = False


class FoundNic(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A NIC of an unmanaged domain, on a bridge or a libvirt network."""

    mac: str
    bridge: str = ""
    network: str = ""
    is_disconnected: bool = False


class FoundDomain(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An unmanaged domain on a host. Memory sizes are in bytes.

    Attributes:
        incarnation: Nonzero if the domain has the metadata of a pool that no longer knows it.
        hardware: The libvirt XML that gives the VM the same hardware at its next start.
        disks: The disks without the CD drives, in boot order.
        cd_drives: The device names of the CD drives.
        has_sata_disks: The domain has disks, and all are on SATA.
        bootloader: `VM.PV_bootloader`, if a pool has booted the domain with its GRUB image.
        cloud_identity: `VM.platform:cloud-init`, if a pool has created the domain.
        obstacles: The reasons why the domain cannot be adopted.
        changes: The differences that the guest will see after its next start.
    """

    uuid: str
    name: str
    state: DomainState
    memory_max: int
    memory: int
    vcpus_max: int
    vcpus: int
    incarnation: int = 0
    is_autostarted: bool = False
    kernel: str = ""
    ramdisk: str = ""
    kernel_args: str = ""
    boot_order: str = "cd"
    has_uefi: bool = False
    has_secure_boot: bool = False
    restarts_after_reboot: bool = True
    restarts_after_crash: bool = False
    description: str = ""
    hardware: str = ""
    disks: tuple[FoundDisk, ...] = ()
    nics: tuple[FoundNic, ...] = ()
    obstacles: tuple[str, ...] = ()
    changes: tuple[str, ...] = ()
    cd_drives: tuple[str, ...] = ()
    has_sata_disks: bool = False
    has_tpm: bool = False
    bootloader: str = ""
    bootloader_args: str = ""
    cloud_identity: str = ""
    bios_strings: dict[str, str] = {}


class FindDomains(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request one page of unmanaged domains, starting after the UUID `after`.

    If `only` is not empty, only the domains that it lists are returned.
    """

    after: str = ""
    only: tuple[str, ...] = ()


class DomainsFound(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Response to FindDomains, sorted by UUID. It is empty after the last page."""

    domains: tuple[FoundDomain, ...] = ()
