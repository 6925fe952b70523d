"""Messages for live migration. Import them from messages.py, whose conventions apply.

A guest must never run on both hosts (split brain). MigrateDomain therefore leaves it paused on the destination,
and only CommitMigration lets it run, after the source's success is in the event log.

The destination images of moving disks already exist, as empty disks of the same size. libvirt cannot
mirror a read-only disk to another host, so such a disk already has its content there.
"""

from typing import ClassVar, Final

from msgspec import Struct, field

from shared.protocol.action import Action
from shared.protocol.address_policy import AddressPolicy
from shared.protocol.certificate import HostCa
from shared.protocol.devices import NicConfig
from shared.protocol.storage import DiskConfig, DiskSpec, StorageConfig

# The capability of hosts that can send a guest whose read-only disks have been copied beforehand.
READ_ONLY_MIGRATION: Final = "read-only-disk-migration"


class MigrateDomain(Action, frozen=True, kw_only=True):
    """Migrate the running domain to another host, where it stays paused.

    The command goes to the source, whose result decides the outcome. It succeeds once the domain no
    longer exists on the source. Until then, the domain belongs to the source and continues there.

    Attributes:
        disks: The disks that move with the domain, as configured on the destination. The source
            images are not modified afterwards.
        nics: The NICs as configured on the destination, if that is in another pool.
        above: An image for each device, if the destination disks have backing files with the same
            content. Only the data above these images is then copied. All data is copied if the
            guest no longer writes directly above each of them. "" stands for no image: the
            destination reads as zeros, so a disk without backing files is copied without its holes.
        drives: The drives to eject first, because the destination lacks their media.
        authority: The CA of the destination's pool, if that is another pool.
        address_policy: Limits the URIs that another pool has supplied.
        tls_hostname: The name for which the destination's certificate must be valid. It is set if
            `migrate_uri` is an address on a migration network, or has replaced a host name.
        rate_mib: The bandwidth limit over the memory and all disks in MiB/s, or 0 for none.
        qemu_version: The version of the destination's QEMU, or () if it is unknown.
        vtpm_target: The SR to which the guest's TPM state moves, if any
            (docs/design/guests.md#tpm-state).
    """

    needs_lease: ClassVar[bool] = True
    waits_for_guest: ClassVar[bool] = True

    destination_host: str
    destination_uri: str
    migrate_uri: str
    options: dict[str, str] = field(default_factory=dict)
    disks: tuple[DiskConfig, ...] = ()
    nics: tuple[NicConfig, ...] = ()
    above: dict[str, str] = field(default_factory=dict)
    drives: tuple[DiskConfig, ...] = ()
    authority: HostCa = HostCa()
    address_policy: AddressPolicy | None = None
    tls_hostname: str = ""
    rate_mib: int = 0
    qemu_version: tuple[int, ...] = ()
    vtpm_target: StorageConfig | None = None


def mirrored_disks(disks: tuple[DiskConfig, ...]) -> tuple[DiskConfig, ...]:
    """Return the disks of a `MigrateDomain` whose content the migration itself copies."""
    return tuple(disk for disk in disks if not disk.read_only)


class MigrationProgress(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of a running `MigrateDomain`. The sizes are 0 until the transfer has begun.

    Attributes:
        throttle_percent: The share of the time for which the guest's CPUs are stopped.
        stalled_s: The time since the migration last made progress.
        sent_bytes: The data sent so far, including data that was sent repeatedly.
    """

    total_bytes: int = 0
    remaining_bytes: int = 0
    throttle_percent: int = 0
    stalled_s: int = 0
    sent_bytes: int = 0

    @property
    def fraction(self) -> float:
        """The share of the data that the destination has, from 0 to 1."""
        return max(0.0, 1 - self.remaining_bytes / self.total_bytes) if self.total_bytes else 0.0


class CommitMigration(Action, frozen=True, kw_only=True):
    """Let the migrated guest run on the destination, once the source's success is in the log.

    The command succeeds with an observation if the guest runs here, or has run here and stopped.
    Otherwise the host ensures that no incoming copy can ever run, and succeeds without an
    observation.

    `moves_disks` is set if disks moved with the guest. The two outcomes then also determine which
    images have its latest writes. `vtpm_storage` is the SR that holds the guest's TPM state from
    now on, if any (vtpm.py). `disks` are the guest's disks in Ceph, whose clients are recorded first.
    """

    needs_lease: ClassVar[bool] = True

    moves_disks: bool = False
    disks: tuple[DiskConfig, ...] = ()
    vtpm_storage: StorageConfig | None = None


class MoveDisk(Action, frozen=True, kw_only=True):
    """Mirror a disk of the running domain to another image, and switch the domain to that image.

    The two images are identical at the moment of the switch, and the domain is left paused.

    Attributes:
        disk: The disk's new configuration. Its device name selects the disk to move.
        copy: The same disk described as a copy of its source, from which the host estimates its
            size.
        vtpm_target: The SR to which the guest's TPM state moves, if any
            (docs/design/guests.md#tpm-state).
    """

    needs_lease: ClassVar[bool] = True
    waits_for_guest: ClassVar[bool] = True

    disk: DiskConfig
    copy: DiskSpec | None = None
    vtpm_target: StorageConfig | None = None


class IncomingVmPermit(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Permission for a VM to arrive on a host, with all host resources that its guest may use.

    Attributes:
        source: The address of the source host.
        data_source: The source host's address on the migration network, if one is used. Only that
            address may then send the memory and disks.
        files: The permitted disks, as domains name them, and kernels.
        networks: The permitted bridges and libvirt networks.
        authority: The CA of the source host's pool, if that is another pool.
        memory_max: The static maximum in bytes that another pool has declared for the VM. It is
            None within a pool, which has defined or adopted the guest itself.
        vm_ref: The VM's reference, which owns its console log.
        cache_max: The bytes that another pool has declared for the VM's metadata caches, or None.
        needs_policy: The host must first fetch its network policy (I65).
    """

    vm_uuid: str
    source: str
    data_source: str = ""
    files: tuple[str, ...] = ()
    networks: tuple[str, ...] = ()
    authority: HostCa = HostCa()
    memory_max: int | None = None
    vm_ref: str = ""
    cache_max: int | None = None
    needs_policy: bool = False
