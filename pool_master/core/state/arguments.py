"""The arguments of operations, as the log and the state hold them: each kind under its name, as `class`.

Rule: they are parts of events, so the same is true of them (I20).
"""

from msgspec import Struct, field

from pool_master.core.schema.datamodel import StringMap
from shared.protocol.address_policy import AddressPolicy
from shared.protocol.certificate import HostsAuthority
from shared.protocol.migration import MigrateDomain
from shared.xenapi.enums import OnCrashBehaviour, VmOperation, VmTrigger
from shared.xenapi.refs import (
    NULL_TASK,
    NULL_VDI,
    NetworkRef,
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
    """The arguments of one kind of operation."""


class Start(Arguments, frozen=True):
    """Arguments of start."""

    start_paused: bool = False


class Adoption(Start, frozen=True):
    """Arguments of the start that only takes over a domain; `vdis`: the disks recorded for it, in its order."""

    start_paused: bool = True
    vdis: tuple[VdiRef, ...] = ()


class Suspend(Arguments, frozen=True):
    """Arguments of suspend; `vdi` receives the memory, if it is saved to a VDI."""

    vdi: VdiRef = NULL_VDI


class Resume(Arguments, frozen=True):
    """Arguments of resume; the memory is in `vdi`, or in the file `image` of the hosts' suspend folder."""

    start_paused: bool = False
    image: str = ""
    vdi: VdiRef = NULL_VDI


class Shutdown(Arguments, frozen=True):
    """Arguments of shutdown; `asks`: the guest is asked to shut down before it is stopped."""

    asks: bool = True


class Crash(Arguments, frozen=True):
    """Arguments of the hard shutdown after a crash: the reason, the action that follows, and the VDI for the dump if any."""

    reason: str
    then: OnCrashBehaviour
    dump: VdiRef = NULL_VDI


class Migration(Arguments, frozen=True):
    """Arguments of migration: the client's options, unchanged."""

    options: StringMap


class DiskMigration(Arguments, frozen=True):
    """Arguments of a migration with disks: the client's options, and the disk to which each one moves.

    `returns`: the reference that the task returns. `above`: on which image each disk is built, if the one to which it moves
    is built on another that holds the same.
    """

    options: StringMap = field(default_factory=dict)
    vdis: dict[VdiRef, VdiRef] = field(default_factory=dict)
    returns: str = ""
    above: dict[VdiRef, VdiRef] = field(default_factory=dict)


class Outgoing(Arguments, frozen=True):
    """Arguments of a migration to another pool, whose `ticket` permits it; `masters` are that pool's URLs, joined by commas.

    `authority` is the certificate (PEM) by which these prove who they are. `srs` and `networks` are those of the other pool
    for the VM's disks and network interfaces. `is_check`: it is only checked. `is_halted`: the VM was so, and the other pool
    copies its disks. `there`: what the VM's host has to do, once the other pool has said so.
    """

    ticket: str
    masters: str
    authority: str = ""
    options: StringMap = field(default_factory=dict)
    srs: dict[VdiRef, SrRef] = field(default_factory=dict)
    networks: dict[VifRef, NetworkRef] = field(default_factory=dict)
    is_check: bool = False
    is_halted: bool = False
    there: MigrateDomain | None = None


class TicketTerms(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The conditions under which a ticket of host.migrate_receive lets a VM arrive.

    Attributes:
        subjects: The digests of the subjects that gave the ticket's user a role (rules/revocation.py).
        address_policy: The limits for the addresses from which the host reads the disks.
    """

    subjects: dict[SubjectRef, str] = field(default_factory=dict)
    address_policy: AddressPolicy = AddressPolicy()


class Incoming(Arguments, frozen=True):
    """Arguments of a migration from another pool: the new disks, and the names in the guest by userdevice.

    `source` is the name of the other pool, `authority` who has certified its hosts, `address` that of the one that sends the
    guest. If the VM `is_halted`,
    `contents` are the URLs at which its disks are read, by the new ones. `allocated` is the other pool's estimate of each
    disk's data in bytes.
    """

    source: str
    address: str = ""
    vdis: tuple[VdiRef, ...] = ()
    devices: StringMap = field(default_factory=dict)
    is_halted: bool = False
    contents: dict[VdiRef, str] = field(default_factory=dict)
    authority: HostsAuthority = HostsAuthority()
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
    """The share of its host's memory (bytes) that a running guest is to have now."""

    target: int


class Sysrq(Arguments, frozen=True):
    """The SysRq key to send."""

    key: str


class Trigger(Arguments, frozen=True):
    """The trigger to send."""

    trigger: VmTrigger


# Changes of a running guest.
LiveArguments = Vcpus | Scheduler | Memory | Balloon | Sysrq | Trigger
VmArguments = (
    Start
    | Adoption
    | Suspend
    | Resume
    | Shutdown
    | Crash
    | Migration
    | DiskMigration
    | Outgoing
    | Incoming
    | LiveArguments
)


class NewSr(Arguments, frozen=True):
    """Arguments of the attach that creates an SR; `is_default`: make it the pool's default SR if there is none."""

    name_label: str
    name_description: str
    type: str
    content_type: str
    shared: bool
    device_config: StringMap
    sm_config: StringMap
    is_default: bool = False


class Introduce(Arguments, frozen=True):
    """Location in its SR of the disk that becomes a VDI."""

    location: str


class Resize(Arguments, frozen=True):
    """The new size of the disk (bytes)."""

    size: int


class LiveResize(Resize, frozen=True):
    """As Resize, by the guest that has the disk as `place`, in this incarnation."""

    place: str
    incarnation: int


class Transfer(Arguments, frozen=True):
    """The format in which a disk's content is imported or exported; `was_missing`: the disk had none that can be used.

    `base`: only what has changed since that snapshot is exported, which is called `base_name` if not by its own uuid.
    `holds`: the uuids of the images that the disk equals.
    `sender`: the export from which another host gets the content of this import; null if a client brings it.
    With `end`, only the bytes from `start` to before it are exported.
    `is_compact`: an export that only a host reads.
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


class Clone(Arguments, frozen=True):
    """The VM that a clone or copy creates; `scope` is that of its maker, who may have rights for some VMs only."""

    vm_operation: VmOperation
    new_vm: VmRef
    new_name: str
    scope: tuple[str, ...] = ()


class Snapshot(Clone, frozen=True):
    """As Clone; `places` has the device names in the running domain, by the disks that it writes to."""

    incarnation: int = 0
    places: dict[VdiRef, str] = field(default_factory=dict)


class Checkpoint(Snapshot, frozen=True):
    """As Snapshot; `memory` receives the guest's memory.

    `cpu_flags` and `devices`, the names of its disks by their userdevices, are those of its domain.
    """

    memory: VdiRef = NULL_VDI
    cpu_flags: StringMap = field(default_factory=dict)
    devices: StringMap = field(default_factory=dict)


class LiveDisk(Arguments, frozen=True):
    """As the last two of Snapshot, where only a disk is copied that a VM has in use."""

    incarnation: int
    places: dict[VdiRef, str] = field(default_factory=dict)


class Revert(Arguments, frozen=True):
    """The snapshot to revert to, and the task that first shuts the VM down, if it was not halted."""

    vm_operation: VmOperation
    snapshot: VmRef
    shutdown: TaskRef = NULL_TASK


class Relocation(Arguments, frozen=True):
    """Arguments of moving disks that no guest has; `returns`: the reference that the task returns."""

    vm_operation: VmOperation
    returns: str


class Provision(Arguments, frozen=True):
    """The userdevices of the template's disks, whether each is bootable, and the program that runs on them first."""

    vm_operation: VmOperation
    devices: tuple[str, ...]
    bootable: tuple[bool, ...]
    postinstall: str = ""


class Merge(Arguments, frozen=True):
    """A merge of images. In a live merge, the guest's incarnation has `disk` as the device `place`.

    `is_pull`: the image is copied into its child, not committed into its parent. `locked` are all
    disks that depend on the images. The host waits for `delay_s` before it starts.
    """

    place: str
    incarnation: int
    disk: VdiRef = NULL_VDI
    is_pull: bool = False
    locked: tuple[VdiRef, ...] = ()
    delay_s: float = 0.0


StorageArguments = (
    NewSr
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
    | Provision
    | Relocation
)
