"""The arguments of operations, as stored in the event log and in the state.

Each class is tagged with its name in the field `class`. The classes are part of events, so their
format is permanent too (I20).
"""

from msgspec import Struct, field

from pool_master.core.schema.datamodel import StringMap
from pool_master.core.state.size import VmSize
from shared.backup.managed_state import HeldReplica, OwningJob, WorkingSnapshot
from shared.backup.resume_point import ResumePoint
from shared.protocol.address_policy import AddressPolicy
from shared.protocol.certificate import HostCa
from shared.protocol.migration import MigrateDomain
from shared.xenapi.enums import OnCrashBehaviour, Quiescence, VmOperation, VmTrigger
from shared.xenapi.refs import (
    NULL_TASK,
    NULL_VDI,
    HostRef,
    NetworkRef,
    PbdRef,
    SrRef,
    SubjectRef,
    TaskRef,
    VdiRef,
    VifRef,
    VmRef,
)


class Arguments(
    Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False, tag_field="class", tag=True
):
    """The base class for the arguments of one kind of operation."""


class Start(Arguments, frozen=True):
    """Arguments of a start."""

    start_paused: bool = False


class Adoption(Start, frozen=True):
    """Arguments of a start that adopts an existing domain.

    Attributes:
        vdis: the VDIs that the adoption has created.
        devices: the device names in the domain, by userdevice.
    """

    start_paused: bool = True
    vdis: tuple[VdiRef, ...] = ()
    devices: StringMap = field(default_factory=dict)


class Suspend(Arguments, frozen=True):
    """Arguments of a suspend. `vdi` receives the memory, unless it is saved to a file."""

    vdi: VdiRef = NULL_VDI


class Resume(Arguments, frozen=True):
    """Arguments of a resume. The memory is in `vdi`, or the file `image` in the suspend directory."""

    start_paused: bool = False
    image: str = ""
    vdi: VdiRef = NULL_VDI


class Shutdown(Arguments, frozen=True):
    """Arguments of a shutdown.

    With `tries_clean_shutdown`, a clean shutdown is requested before a forced stop. With `unpauses`,
    the guest is unpaused first.
    """

    tries_clean_shutdown: bool = True
    unpauses: bool = False


class Crash(Arguments, frozen=True):
    """Arguments of the hard shutdown after a guest has crashed.

    `then` is the action that follows. `dump` is the VDI for the crash dump, or null.
    """

    reason: str
    then: OnCrashBehaviour
    dump: VdiRef = NULL_VDI


class StorageLoss(Arguments, frozen=True):
    """Arguments of the hard shutdown of a guest whose host has lost all paths to the SRs `srs`.

    `destination` is reserved for the restart. `since_us` is when the host first reported the loss.
    """

    destination: HostRef
    srs: tuple[SrRef, ...]
    since_us: int


class Overload(Struct, frozen=True, kw_only=True, gc=False):
    """The reason for a migration for load. Loads are in percent of each host's CPUs."""

    source: HostRef
    source_percent: int
    minutes: int
    destination_percent: int


class MigrationRoute(Struct, frozen=True, kw_only=True, gc=False):
    """The IP addresses of two hosts on a migration network."""

    source: str
    destination: str


class Migration(Arguments, frozen=True):
    """Arguments of a migration within the pool.

    Attributes:
        options: the client's options, unchanged.
        activates_disks: the destination must activate the VM's disks before the guest is sent.
        overload: set if the migration relieves an overloaded host.
        route: the addresses for the guest's data, or None for the hosts' management addresses.
    """

    options: StringMap
    route: MigrationRoute | None = None
    activates_disks: bool = False
    overload: Overload | None = None


class DiskMigration(Arguments, frozen=True):
    """Arguments of a migration that moves disks.

    Attributes:
        options: the client's options.
        vdis: the destination disk of each source disk.
        returns: the reference that the task returns.
        above: for each source disk, the backing image whose content the destination already has as
            a backing image. Only the data above it is copied.
        activates_disks, route: as in `Migration`.
        vtpm_target: the UUID of the SR to which the TPM state moves, HOST_DIRECTORY, or "" if it
            stays.
        awaits_vtpm: the destination has yet to store the TPM state, before it resumes the guest.
    """

    options: StringMap = field(default_factory=dict)
    vdis: dict[VdiRef, VdiRef] = field(default_factory=dict)
    returns: str = ""
    above: dict[VdiRef, VdiRef] = field(default_factory=dict)
    route: MigrationRoute | None = None
    activates_disks: bool = False
    vtpm_target: str = ""
    awaits_vtpm: bool = False


class Outgoing(Arguments, frozen=True):
    """Arguments of a migration to another pool.

    Attributes:
        ticket: the destination pool's permission for the migration.
        masters: the URLs of that pool's masters, separated by commas.
        authority: the CA certificate (PEM) that authenticates those masters.
        srs: the destination SR of each disk.
        networks: the destination network of each VIF.
        is_check: the migration is only checked, not performed.
        is_halted: the VM was halted, so the destination pool copies its disks.
        migrate_command: the command for the VM's host, once the destination pool has specified it.
    """

    ticket: str
    masters: str
    authority: str = ""
    options: StringMap = field(default_factory=dict)
    srs: dict[VdiRef, SrRef] = field(default_factory=dict)
    networks: dict[VifRef, NetworkRef] = field(default_factory=dict)
    is_check: bool = False
    is_halted: bool = False
    migrate_command: MigrateDomain | None = None


class TicketTerms(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The conditions under which a ticket from `host.migrate_receive` admits a VM.

    Attributes:
        subjects: digests of the subjects that gave the ticket's user a role
            (rules/access/revocation.py).
        address_policy: the limits for the addresses from which the host reads the disks.
    """

    subjects: dict[SubjectRef, str] = field(default_factory=dict)
    address_policy: AddressPolicy = AddressPolicy()


class Incoming(Arguments, frozen=True):
    """Arguments of a migration from another pool.

    Attributes:
        source: the name of the source pool.
        address: the address of the host that sends the guest.
        vdis: the new disks.
        devices: the device names in the guest's domain, by userdevice.
        contents: the URL from which a new disk is read, if it is read-only or the VM `is_halted`.
        authority: the CA of the source pool's hosts.
        allocated: the source pool's estimate of each disk's data (bytes).
    """

    source: str
    address: str = ""
    vdis: tuple[VdiRef, ...] = ()
    devices: StringMap = field(default_factory=dict)
    is_halted: bool = False
    contents: dict[VdiRef, str] = field(default_factory=dict)
    authority: HostCa = HostCa()
    allocated: dict[VdiRef, int] = field(default_factory=dict)
    terms: TicketTerms = TicketTerms()


class Vcpus(Arguments, frozen=True):
    """The new number of VCPUs of a running guest."""

    VCPUs_at_startup: int


class Scheduler(Arguments, frozen=True):
    """Entries to add to the VCPUs_params of a running guest."""

    params: StringMap


class Memory(Arguments, frozen=True):
    """The new dynamic memory range (bytes) of a running guest."""

    memory_dynamic_min: int
    memory_dynamic_max: int


class Balloon(Arguments, frozen=True):
    """The new balloon target of a running guest (bytes)."""

    target: int


class Sysrq(Arguments, frozen=True):
    """The SysRq key to send."""

    key: str


class Trigger(Arguments, frozen=True):
    """The trigger to send."""

    trigger: VmTrigger


class Growth(Arguments, frozen=True):
    """The size to which a running guest grows. `remark` says why other changes stay pending."""

    size: VmSize
    remark: str = ""


class Reboot(Arguments, frozen=True):
    """Arguments of a reboot that gives the VM a new size."""

    size: VmSize


# The arguments of operations that reserve a new size for the VM.
NewSize = Growth | Reboot
# The arguments of operations that change a running guest.
LiveArguments = Vcpus | Scheduler | Memory | Balloon | Sysrq | Trigger
VmArguments = (
    Start
    | Adoption
    | Suspend
    | Resume
    | Shutdown
    | Crash
    | StorageLoss
    | Migration
    | DiskMigration
    | Outgoing
    | Incoming
    | LiveArguments
    | NewSize
)


class NewSr(Arguments, frozen=True):
    """Arguments of the attach operation that creates an SR.

    With `is_default`, the SR becomes the pool's default SR if there is none. With
    `replaces_local_default`, it does unless the default SR is shared.
    """

    name_label: str
    name_description: str
    type: str
    content_type: str
    shared: bool
    device_config: StringMap
    sm_config: StringMap
    is_default: bool = False
    replaces_local_default: bool = False


class ExistingSr(Arguments, frozen=True):
    """Arguments of SR.reattach. `replaces_local_default` is as in `NewSr`."""

    replaces_local_default: bool = False


class NewLocation(Arguments, frozen=True):
    """Arguments of SR.relocate.

    Attributes:
        device_configs: the new `device_config` of each SR that moves.
        hosts: the hosts that release the old location, in this order.
        plugged: the PBDs that are plugged again after a failure.
    """

    device_configs: dict[SrRef, StringMap]
    hosts: tuple[HostRef, ...]
    plugged: tuple[PbdRef, ...]
    allow_missing: bool = False
    allow_older: bool = False

    @property
    def release_steps(self) -> int:
        """The number of steps that precede the inspection of the new location."""
        return len(self.hosts) * len(self.device_configs)

    def sr_at(self, step: int) -> SrRef:
        """Return the SR on which a step acts."""
        return sorted(self.device_configs)[step % len(self.device_configs)]


class Introduce(Arguments, frozen=True):
    """Arguments for introducing an existing disk as a VDI: its location within the SR."""

    location: str


class Resize(Arguments, frozen=True):
    """The new size of the disk (bytes)."""

    size: int


class LiveResize(Resize, frozen=True):
    """Arguments for resizing a disk in use: device `device_name` of this incarnation of the guest."""

    device_name: str
    incarnation: int


class Transfer(Arguments, frozen=True):
    """Arguments of the import or export of a disk's content.

    Attributes:
        content: the data format.
        was_missing: the disk had no usable content before.
        base: the snapshot since which changes are exported; null for a full export.
        holds: the UUIDs of the images that have the same content as the disk, separated by spaces.
        sender: the export task of another host that supplies this import; null if a client does.
        base_name: the name by which the export refers to `base`, if that is not its UUID.
        start: the first byte to export, if `end` is set.
        end: the offset at which the export stops (exclusive); 0 for the whole disk.
        is_compact: the export uses the most compact block size, which only hosts can read.
        is_disposable: the disk is deleted if the import fails, so it may be left partly written.
    """

    content: str
    was_missing: bool = False
    base: VdiRef = NULL_VDI
    holds: str = ""
    sender: TaskRef = NULL_TASK
    base_name: str = ""
    start: int = 0
    end: int = 0
    is_compact: bool = False
    is_disposable: bool = False


class Clone(Arguments, frozen=True):
    """Arguments of a VM clone or copy, which creates `new_vm`.

    `scope` is the caller's scope, if the caller has a scoped role. `job` owns the new VM.
    `device_names` maps each disk to which the running domain of `incarnation` writes to its device
    name. With `adds_vtpm`, the new VM gets an empty VTPM. An empty `description` keeps that of the
    original.
    """

    vm_operation: VmOperation
    new_vm: VmRef
    new_name: str
    scope: tuple[str, ...] = ()
    job: OwningJob | None = None
    incarnation: int = 0
    device_names: dict[VdiRef, str] = field(default_factory=dict)
    adds_vtpm: bool = False
    description: str = ""


class Snapshot(Clone, frozen=True):
    """Arguments of a VM snapshot.

    `quiescence` applies unless the host reports the result of a freeze. `working_snapshot`,
    `held_replica` and `resume_points` become those fields of the snapshot.
    """

    quiescence: Quiescence = Quiescence.UNAVAILABLE
    working_snapshot: WorkingSnapshot | None = None
    held_replica: HeldReplica | None = None
    resume_points: dict[str, ResumePoint] = field(default_factory=dict)


class Checkpoint(Snapshot, frozen=True):
    """Arguments of a checkpoint: a snapshot that also saves the guest's memory to the VDI `memory`.

    `cpu_flags` and `devices` (the device names by userdevice) describe the saved domain.
    """

    memory: VdiRef = NULL_VDI
    cpu_flags: StringMap = field(default_factory=dict)
    devices: StringMap = field(default_factory=dict)


class LiveDisk(Arguments, frozen=True):
    """Arguments for copying one disk that a running VM uses.

    `device_names` maps each disk to which the running domain of `incarnation` writes to its device
    name.
    """

    incarnation: int
    device_names: dict[VdiRef, str] = field(default_factory=dict)


class Revert(Arguments, frozen=True):
    """Arguments of a revert to `snapshot`. `shutdown` is the task that first halts the VM, if any.

    With `promotes`, the revert is a site failover, which is a switchover if `is_planned`.
    """

    vm_operation: VmOperation
    snapshot: VmRef
    shutdown: TaskRef = NULL_TASK
    promotes: bool = False
    is_planned: bool = False


class Restore(Arguments, frozen=True):
    """Arguments of the swap that ends a restore in place.

    `disks` maps each disk of the `staging` VM to the disk that it replaces, or to null.
    """

    staging: VmRef
    disks: dict[VdiRef, VdiRef]


class Relocation(Arguments, frozen=True):
    """Arguments for moving disks that no running guest uses. `returns` is the task's result.

    `vtpm_target` is the UUID of the SR to which the VM's TPM state moves, or "" if it stays.
    """

    vm_operation: VmOperation
    returns: str
    vtpm_target: str = ""


class Uninstall(Arguments, frozen=True):
    """Arguments for removing an SR: the IDs of the confirmed losses, and the attached PBDs."""

    confirmed: tuple[str, ...]
    pbds: tuple[PbdRef, ...]


class Provision(Arguments, frozen=True):
    """Arguments for provisioning the disks that a template describes.

    Attributes:
        devices: the userdevice of each disk.
        bootable: whether each disk is bootable.
        postinstall: the script that a host runs on the new disks before they are used, if any.
    """

    vm_operation: VmOperation
    devices: tuple[str, ...]
    bootable: tuple[bool, ...]
    postinstall: str = ""


class Merge(Arguments, frozen=True):
    """Arguments for merging two images of a disk chain.

    Attributes:
        device_name: in a live merge, the device name of `disk` in the guest's `incarnation`.
        is_pull: the image is copied into its child instead of being committed into its parent.
        locked: all disks that depend on the images.
        delay_s: how long the host waits before it starts.
    """

    device_name: str
    incarnation: int
    disk: VdiRef = NULL_VDI
    is_pull: bool = False
    locked: tuple[VdiRef, ...] = ()
    delay_s: float = 0.0


StorageArguments = (
    NewSr
    | ExistingSr
    | NewLocation
    | Introduce
    | Resize
    | LiveResize
    | Transfer
    | Clone
    | Snapshot
    | Checkpoint
    | LiveDisk
    | Merge
    | Revert
    | Restore
    | Provision
    | Relocation
    | Uninstall
)
