"""The settings of the libvirt adapter, and the host's preparations and checks for guests.

Nothing in this module calls libvirt.
"""

import shutil
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from host_agent.core.domains.cpu_levels import offered_cpu_levels
from host_agent.core.domains.disk_io import with_io_uring
from host_agent.core.domains.images_xml import Images, with_backing_chains
from host_agent.core.domains.metadata_cache import with_metadata_caches
from host_agent.core.domains.migration_destinations import is_destination, is_migration_address
from host_agent.core.domains.xml import (
    DomainEmulation,
    domain_name,
    read_disks,
    read_metadata,
)
from host_agent.shell.images.merges import roll_back_unrecorded_merges
from host_agent.shell.libvirt.usb import usb_devices
from host_agent.shell.machine import bios_strings, boot_id, boot_time_s, system_versions
from host_agent.shell.networks.bridges import (
    can_create_bridges,
    create_internal_bridges,
    free_interfaces,
)
from host_agent.shell.networks.mtu import protect_bridges
from host_agent.shell.ports.hypervisor import HostDescription
from host_agent.shell.qemu.firmware import firmware_capabilities, write_nvram
from host_agent.shell.qemu.io_uring import suits_io_uring
from shared.hardware.machine_types import MACHINE_TYPES
from shared.images.chains import read_virtual_size, resolve_chain
from shared.limits.names import is_device
from shared.protocol.hotplug import HOTPLUG
from shared.protocol.messages import DomainConfig, HostNetwork, MigrateDomain, NicConfig
from shared.protocol.migration import READ_ONLY_MIGRATION, mirrored_disks
from shared.protocol.requests.found_domains import EXACT_HARDWARE
from shared.protocol.requests.migration_checks import MIGRATION_CHECKS
from shared.protocol.storage import RELOCATION_CAPABILITY, DiskConfig
from shared.protocol.vtpm import LOCAL_VTPM, VTPM
from shared.storage.disk_images import QCOW2_DELTA_CAPABILITY
from shared.storage.metadata_cache import METADATA_CACHE_CAPABILITY
from shared.xenapi.errors import BootloaderFailed, VdiMissing, VmMigrateFailed
from shared.xenapi.virtual_hardware import HARDWARE_3_CAPABILITY

# The directory for the guests' sockets under an embedded driver. libvirt's own directory is nested
# too deeply, because a socket path is limited to 107 characters.
SOCKET_DIRECTORY: Final = "agents"
# How long libvirt lets a call wait for a locked domain.
DOMAIN_LOCK_TIMEOUT_S: Final = 30.0
QEMU_CAPABILITIES: Final = (
    "crash-detection",
    "live-snapshots",
    "live-resize",
    "checkpoints",
    "storage-migration",
    READ_ONLY_MIGRATION,
    HOTPLUG,
    EXACT_HARDWARE,
)
_TRUE: Final = ("true", "on", "1", "yes")

_EMBEDDED_QEMU_CONF: Final = """\
# Written once by vmpool, for the driver that is embedded in the agent. You may edit this file.
security_driver = "none"
user = "+0"
group = "+0"
swtpm_user = "+0"
swtpm_group = "+0"
dynamic_ownership = 0
remember_owner = 0
cgroup_controllers = []
namespaces = []
# An embedded driver has no virtlogd. Without this setting, guest starts would hang.
stdio_handler = "file"
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class LibvirtSettings:
    """The configuration of the libvirt adapter. Fields that end in `_s_max` are timeouts.

    Attributes:
        migrate_uri: the URI at which other hosts reach this libvirtd. If empty, `qemu+tls` with
            this host's name is used.
        migrate_tls: encrypt the memory of guests that migrate from this host.
        has_migration_proxy: libvirt is local, and all incoming migrations pass through the agent.
        accelerator: "kvm" or "tcg". If empty, a probe selects it.
        console_directory: the directory for the guests' serial console logs.
        suspend_directory: the directory for suspend images, which all hosts share.
        vtpm_directory: the directory of the VTPM store. If empty, guests cannot have a TPM.
        vtpm_location_file: the file that records the last used `vtpm_directory`.
        shares_vtpms: all hosts share `vtpm_directory`.
        kernel_directory: the only directory from which kernels and ramdisks may be read.
        memory_reserve: the host reserve in bytes; 0 selects the default.
        start_s_max: the limit for a start, to which time for the guest's memory is added.
        save_s_max: how long saving or restoring a guest's memory may make no progress.
        state_directories: the directories in which the machine's services may keep their state.
    """

    uri: str
    migrate_uri: str = ""
    migrate_tls: bool = False
    has_migration_proxy: bool = False
    accelerator: str = ""
    console_directory: str = ""
    suspend_directory: str = ""
    vtpm_directory: str = ""
    vtpm_location_file: str = ""
    shares_vtpms: bool = True
    kernel_directory: str = "/"
    memory_reserve: int = 0
    state_directories: tuple[Path, ...] = ()
    has_vnc: bool = True
    calls_max: int = 8
    migrations_max: int = 4
    call_s_max: float = 3 * DOMAIN_LOCK_TIMEOUT_S + 10.0
    start_s_max: float = 180.0
    save_s_max: float = 1800.0
    reconnect_s_max: float = 10.0


@dataclass(frozen=True, slots=True, kw_only=True)
class HostFacts:
    """The host as libvirt describes it. Memory is in bytes. `guest_cpu` applies only to KVM."""

    hostname: str
    memory_total: int
    memory_free: int
    cpu_count: int
    cpu: dict[str, str]
    guest_cpu: dict[str, str]
    libvirt_version: str
    hypervisor_version: str
    machine_types: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class MigrationTarget:
    """The destination of a migration, and the devices that differ there.

    Attributes:
        destination_uri: the URI of the destination's libvirt.
        migrate_uri: the address to which the memory is sent. If empty, libvirt chooses it.
        tls_hostname: the name to verify in the destination's certificate, if not its address.
        rate_mib: the bandwidth limit over the memory and all disks in MiB/s, or 0 for none.
        disks: the disks that move with the guest, as configured on the destination.
        above: by device, a backing image whose content the destination already has. Only the data
            above that image is then copied.
        has_proxy: the guest arrives through the destination's migration proxy
            (docs/design/migration.md#the-migration-proxy).
        qemu_version: the version of the destination's QEMU, or () if it is unknown.
    """

    destination_uri: str
    migrate_uri: str = ""
    is_compressed: bool = False
    is_encrypted: bool = False
    tls_hostname: str = ""
    rate_mib: int = 0
    disks: tuple[DiskConfig, ...] = ()
    nics: tuple[NicConfig, ...] = ()
    above: Mapping[str, str] = field(default_factory=dict)
    has_proxy: bool = False
    qemu_version: tuple[int, ...] = ()

    @property
    def mirrored(self) -> tuple[DiskConfig, ...]:
        """The moving disks that libvirt copies. The destination already has the others."""
        return mirrored_disks(self.disks)


def migration_target(
    destination: MigrateDomain, *, is_encrypted: bool, has_proxy: bool = False
) -> MigrationTarget:
    """Convert a `MigrateDomain` into a `MigrationTarget`. A bare address becomes a TCP URI.

    Raises:
        VmMigrateFailed: the destination's URI or address does not name a host.
    """
    address = destination.migrate_uri
    if not is_destination(destination.destination_uri) or not is_migration_address(address):
        raise VmMigrateFailed(
            "", "", destination.destination_host, "the destination's address is not valid"
        )
    has_scheme = not address or "://" in address
    return MigrationTarget(
        destination_uri=destination.destination_uri,
        migrate_uri=address if has_scheme else f"tcp://{address}",
        is_compressed=destination.options.get("compress", "").lower() in _TRUE,
        is_encrypted=is_encrypted,
        tls_hostname=destination.tls_hostname,
        rate_mib=destination.rate_mib,
        disks=destination.disks,
        nics=destination.nics,
        above=destination.above,
        has_proxy=has_proxy,
        qemu_version=destination.qemu_version,
    )


def version_text(number: int) -> str:
    """Format a libvirt version number as "major.minor.release"."""
    return f"{number // 1_000_000}.{number // 1_000 % 1_000}.{number % 1_000}"


def assert_bootable(config: DomainConfig, kernel_directory: str) -> None:
    """Check the kernel and ramdisk of a domain that boots a kernel directly.

    Raises:
        BootloaderFailed: a file is missing on this host, or is outside `kernel_directory`. The
            files of a domain that is being adopted may be in any directory.
    """
    directory = Path(kernel_directory).resolve()
    for path in (config.kernel, config.ramdisk if config.kernel else ""):
        # A guest can read its ramdisk, so the path is restricted, except for an adopted guest,
        # which already has its files. This check comes first, so that errors do not reveal which
        # other files exist.
        if path and not config.adopts and not Path(path).resolve().is_relative_to(directory):
            raise BootloaderFailed(
                config.vm_uuid,
                f"{path}: not in {directory}, the kernel_directory of this host's agent",
            )
        if path and not Path(path).is_file():
            raise BootloaderFailed(config.vm_uuid, f"{path}: no such file on this host")


def prepare_host(uri: str, xml: str, *, is_resume: bool = False) -> str:
    """Prepare the host for a domain's start, and return its XML with backing chains and I/O modes.

    This creates the domain's internal bridges and NVRAM, and undoes merges of its images that the
    pool has not recorded. It also keeps the domain from lowering the MTU of a bridge.

    Raises:
        UnsafeImage: an image refers to a file outside its SR.
        VdiMissing: a disk is missing. The error contains its path.
        VmIncompatibleWithThisHost: the host lacks the domain's firmware.
        InvalidValue: the domain's UEFI variables are not valid.
    """
    sources = [disk.source for disk in read_disks(xml)]
    for source in sources:
        assert_disk_exists(source)
    if metadata := read_metadata(xml):
        config = metadata.config
        roll_back_unrecorded_merges([disk for disk in config.disks if disk.source in sources])
        if config.uefi:
            write_nvram(
                uri, domain_name(config.vm_uuid), config.vm_uuid, config.uefi, is_resume=is_resume
            )
        create_internal_bridges(config.nics)
    protect_bridges(xml)
    xml = with_metadata_caches(add_backing_chains(xml), read_virtual_size)
    return with_io_uring(xml, suits_io_uring)


def assert_disk_exists(source: str) -> None:
    """Check that a disk's file or block device exists. libvirt checks network disks.

    Raises:
        VdiMissing: the path does not exist.
    """
    if source.startswith("/") and not Path(source).exists():
        raise VdiMissing("", source)


def add_backing_chains(xml: str, images: Images = resolve_chain) -> str:
    """Return the XML of a domain or disk with the backing chains found on this host.

    Raises:
        UnsafeImage: an image refers to a file outside its SR.
        VdiMissing: an image is missing.
    """
    try:
        return with_backing_chains(xml, images)
    except FileNotFoundError as error:
        raise VdiMissing("", str(error.filename)) from error


def assert_safe_files(xml: str) -> None:
    """Raise as `add_backing_chains` does, but skip volumes, which may not be active yet."""

    def images(path: Path, image_format: str) -> list[Path]:
        return [path] if is_device(str(path)) else resolve_chain(path, image_format)

    add_backing_chains(xml, images)


def cgroup_version() -> int:
    """Return the version of this host's CPU cgroup. It is 1 on a hybrid host."""
    return 2 if Path("/sys/fs/cgroup/cgroup.controllers").exists() else 1


def optional_hardware(settings: LibvirtSettings) -> tuple[str, ...]:
    """Return the capabilities for the optional hardware that this host supports: VTPM, UEFI.

    A VTPM requires swtpm and a directory for the VTPM store.
    """
    has_swtpm = all(map(shutil.which, ("swtpm", "swtpm_setup")))
    vtpm = (VTPM if settings.shares_vtpms else LOCAL_VTPM,)
    return (
        *(vtpm if has_swtpm and settings.vtpm_directory else ()),
        *firmware_capabilities(settings.uri),
    )


def prepare_embedded(root: Path) -> None:
    """Create an embedded driver's socket directory, and its qemu.conf if that is missing.

    The driver would hang without this configuration.
    """
    (root / SOCKET_DIRECTORY).mkdir(parents=True, exist_ok=True)
    (root / SOCKET_DIRECTORY).chmod(0o700)  # The sockets in it require no password.
    conf = root / "etc" / "qemu.conf"
    if not conf.exists():
        conf.parent.mkdir(parents=True, exist_ok=True)
        conf.write_text(_EMBEDDED_QEMU_CONF)


def build_host_description(
    facts: HostFacts,
    emulation: DomainEmulation,
    *,
    migrate_uri: str,
    networks: tuple[HostNetwork, ...],
    hardware: tuple[str, ...] = (),
) -> HostDescription:
    """Build the host's description from libvirt's facts and from the local machine.

    The boot ID and time, BIOS strings, free interfaces and USB devices are read from the machine.
    The capabilities depend on the driver and on the permission to create bridges. An empty
    `migrate_uri` means no migration support. `hardware` lists further capabilities, which apply
    only to QEMU.
    """
    return HostDescription(
        hostname=facts.hostname,
        hypervisor=emulation.driver,
        migrate_uri=migrate_uri,
        memory_total=facts.memory_total,
        memory_free=min(facts.memory_free, facts.memory_total),
        cpu_count=facts.cpu_count,
        cpu_info={
            "cpu_count": str(facts.cpu_count),
            "arch": emulation.arch,
            **facts.cpu,
            **(facts.guest_cpu if emulation.accelerator == "kvm" else {}),
        },
        software_version={
            "hypervisor": facts.hypervisor_version,
            "libvirt": facts.libvirt_version,
            **system_versions(),
            "accelerator": emulation.accelerator,
            **({MACHINE_TYPES: facts.machine_types} if facts.machine_types else {}),
        },
        capabilities=(
            "pause",
            QCOW2_DELTA_CAPABILITY,
            # A leader with 0.3.0 takes a host without these three for 0.2.0. Remove after 0.4.0.
            RELOCATION_CAPABILITY,
            HARDWARE_3_CAPABILITY,
            METADATA_CACHE_CAPABILITY,
            *(("live-migration", "cross-pool-migration", MIGRATION_CHECKS) if migrate_uri else ()),
            *((*QEMU_CAPABILITIES, *hardware) if emulation.driver == "qemu" else ()),
            *offered_cpu_levels(emulation.accelerator, facts.guest_cpu, facts.hypervisor_version),
            *(("internal-networks",) if can_create_bridges() else ()),
        ),
        networks=networks,
        boot_id=boot_id(),
        boot_time_s=boot_time_s(),
        bios_strings=bios_strings(),
        free_interfaces=free_interfaces(),
        usb_devices=usb_devices() if emulation.driver == "qemu" else (),
    )
