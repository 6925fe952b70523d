"""The records of SRs, PBDs, VDIs, VBDs and crash dumps, and of storage operations.

A reference is stored once, in the record that holds it (such as `VBD.VM` or `VDI.SR`). The index
`Pool.links` provides the reverse direction. The user's settings of a disk or device are in
`VdiConfig` and `VbdConfig`, like those of a VM in `VmConfig`.
"""

from datetime import datetime
from enum import StrEnum
from typing import Annotated, ClassVar, Final

from msgspec import Struct

from pool_master.core.schema.datamodel import (
    NO_ENTRIES,
    StringMap,
    constructor,
    runtime,
    rw,
)
from pool_master.core.state import arguments as args
from pool_master.core.state.sr_generation import SrRollback
from shared.backup.managed_state import OwningJob
from shared.hardware.key_rules import VBD_QOS_PARAMETERS
from shared.limits.ranges import DISK_SIZE_RANGE, SPACE_RESERVE_RANGE
from shared.protocol.codec import EPOCH
from shared.protocol.storage import SharedSpace
from shared.xenapi.enums import (
    OnBoot,
    Role,
    StorageOperation,
    VbdMode,
    VbdType,
    VdiOperation,
    VdiType,
)
from shared.xenapi.refs import (
    NULL_TASK,
    NULL_VDI,
    NULL_VM,
    CrashdumpRef,
    HostRef,
    PbdRef,
    SmRef,
    SrRef,
    TaskRef,
    VbdRef,
    VdiRef,
    VmRef,
)
from shared.xenapi.vm_keys import OVF_ENVIRONMENT


class PendingComparison(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The scan with which a restored pool compares an SR with its records.

    See docs/design/event-log.md#disks-after-a-restore.

    Attributes:
        due: when the next attempt starts.
        error: the description of the last attempt's failure, or "".
        is_storage_older: the SR was rolled back, so a base image may be a disk again.
        is_awaited: the disks in other SRs wait, because this SR may have later images of them.
    """

    due: datetime
    failures: int = 0
    error: str = ""
    is_storage_older: bool = False
    is_awaited: bool = True


class Sr(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """SR: a storage repository, which holds disks.

    `is_overcommitted` means that its disks can grow beyond its physical size. `comparison` is set
    while the records of its disks may differ from the storage. `rollback` is set while the SR is an
    older copy of itself, which no user has accepted (I62). `shared_space` is the latest
    measurement of the space that a local SR may share with others.
    """

    ref: SrRef
    shared_space: SharedSpace | None = None
    comparison: PendingComparison | None = None
    rollback: SrRollback | None = None
    is_overcommitted: bool = False
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    name_label: Annotated[str, constructor("a human-readable name")] = ""
    name_description: Annotated[str, constructor("a notes field")] = ""
    current_operations: Annotated[
        dict[TaskRef, StorageOperation], runtime("the operations in progress, by task")
    ] = NO_ENTRIES
    physical_utilisation: Annotated[int, runtime("the physical space in use (bytes)")] = 0
    physical_size: Annotated[int, constructor("the total physical size (bytes)")] = 0
    type: Annotated[str, constructor("type of the storage repository")] = ""
    content_type: Annotated[str, constructor("the type of the SR's content")] = ""
    shared: Annotated[bool, runtime("whether several hosts can use the SR concurrently")] = False
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES
    tags: Annotated[tuple[str, ...], rw("user-specified tags for categorization purposes")] = ()
    sm_config: Annotated[StringMap, rw("data specific to the storage backend; stored only")] = (
        NO_ENTRIES
    )
    lacks_reservations: Annotated[
        bool,
        runtime(
            "vmpool extension: the SR's shared LUN has no SCSI-3 persistent reservations, so only a"
            " fence agent or an operator can fence a failed host"
        ),
    ] = False
    space_reserve: Annotated[
        int,
        rw(
            "vmpool extension: bytes that merges, copies and imports leave free for running guests;"
            " 0 selects a default that depends on the SR's size",
            range=SPACE_RESERVE_RANGE,
        ),
    ] = 0


class Sm(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """SM: a type of SR that hosts can attach."""

    ref: SmRef
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    type: Annotated[str, runtime("SR.type")]
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES


class PbdConfig(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The arguments with which a PBD is created."""

    host: HostRef
    SR: SrRef
    device_config: StringMap
    other_config: StringMap = NO_ENTRIES


class Pbd(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """PBD: the connection of one host to one SR.

    Attributes:
        scan_due: when the host must scan the SR, for example because the host was lost during an
            operation there; EPOCH if no scan is due.
        maybe_built_on: the images on which that operation may have created overlays that the log
            does not record.
        plug_due: when the pool next plugs the PBD automatically; EPOCH if no plug is due.
        plug_failures: the number of failed attempts of that plug.
        plug_obstacle: the reason why that plug is not attempted, or "".
        access_since: the time since which the pool knows that the host has neither lost nor
            regained its access to the SR. The delay after a storage loss counts from it.
    """

    ref: PbdRef
    plug_due: datetime = EPOCH
    plug_failures: int = 0
    plug_obstacle: str = ""
    access_since: datetime = EPOCH
    scan_due: datetime = EPOCH
    maybe_built_on: tuple[VdiRef, ...] = ()
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    host: Annotated[HostRef, constructor("the host")]
    SR: Annotated[SrRef, constructor("the SR")]
    device_config: Annotated[
        StringMap, constructor("the settings with which the host connects to the SR")
    ]
    currently_attached: Annotated[bool, runtime("whether the host can use the SR")] = False
    paths: Annotated[
        dict[str, bool],
        runtime("vmpool extension: whether each of the host's paths to a shared LUN works"),
    ] = NO_ENTRIES
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES


class VdiConfig(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The arguments with which a VDI is created."""

    SR: Annotated[SrRef, constructor("the SR that contains the disk")]
    virtual_size: Annotated[
        int, constructor("size as the guest sees it (bytes)", range=DISK_SIZE_RANGE)
    ]
    type: Annotated[VdiType, constructor("the purpose of the disk")] = VdiType.USER
    sharable: Annotated[
        bool, constructor("whether several VMs may write to the disk concurrently")
    ] = False
    read_only: Annotated[bool, constructor("whether the disk is read-only")] = False
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES
    name_label: Annotated[str, constructor("a human-readable name")] = ""
    name_description: Annotated[str, constructor("a notes field")] = ""
    xenstore_data: Annotated[StringMap, rw("data for the guest; stored only")] = NO_ENTRIES
    sm_config: Annotated[
        StringMap,
        rw("at creation, the key type selects the format (raw or qcow2); otherwise stored only"),
    ] = NO_ENTRIES
    tags: Annotated[tuple[str, ...], rw("user-specified tags for categorization purposes")] = ()


class MergeRetry(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The retry state for merging or deleting an image that is no longer needed.

    Attributes:
        ended_at: when the last attempt ended.
        is_interrupted: the last attempt was interrupted in favor of another operation.
        awaited_free_bytes: the last attempt lacked space, and is retried early once the SR has this
            much free.
    """

    ended_at: datetime = EPOCH
    is_interrupted: bool = False
    failures: int = 0
    interruptions: int = 0
    awaited_free_bytes: int = 0


class RestoreResult(StrEnum):
    """How a restored pool came by the image of a VDI that its event log did not have."""

    FOUND = "found"  # no disk has claimed the image
    ADOPTED = "adopted"  # the image is the current one of a disk


class Doubt(StrEnum):
    """A reason why the image of an unverified disk is uncertain, which only a person can end."""

    RIVALS = "rivals"  # another image or disk was in question, even if it has gone since
    IMPORT = "import"  # an import that the log does not know has failed


class ChainFault(StrEnum):
    """The reason why a restored pool does not know on which images a disk depends."""

    UNREADABLE = "unreadable"  # an image of its chain, so any image of its SR may be its base
    UNLINKED = "unlinked"  # its base is gone, or it is the overlay of an interrupted snapshot


class Vdi(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """VDI: a virtual disk.

    Attributes:
        is_pristine: the disk has not been written to since it was created from its parent, so a
            clone can be made from the parent instead.
        is_incomplete: an import has begun, and none has succeeded since. The disk counts as
            missing.
        image_of: the VM for whose memory or disk migration the disk exists. The pool deletes the
            disk when that VM no longer needs it.
        content: the UUID of the imported image, as long as the disk has not been written to.
        is_deep: an alert has reported that the disk's chain has too many images.
        is_temporary: the pool deletes the disk as soon as no move holds it. It is a snapshot that was
            taken only to give its source a new overlay, or has an unused image of a move. A
            conversion holds its clones too (rules/storage/conversion_clones.py).
        is_unverified: the pool was restored, and this may not be the disk's current image. The disk
            cannot be used (I47).
        doubt: the reason why a person must choose the image of this unverified disk.
        chain_fault: the reason why `parent` may not be the base of the disk's image.
    """

    ref: VdiRef
    config: VdiConfig
    format: str = "qcow2"
    is_pristine: bool = False
    is_incomplete: bool = False
    image_of: VmRef = NULL_VM
    content: str = ""
    is_deep: bool = False
    is_temporary: bool = False
    is_unverified: bool = False
    doubt: Doubt | None = None
    chain_fault: ChainFault | None = None
    restore_result: RestoreResult | None = None
    merge_retry: MergeRetry | None = None
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    current_operations: Annotated[
        dict[TaskRef, VdiOperation], runtime("the operations in progress, by task")
    ] = NO_ENTRIES
    physical_utilisation: Annotated[
        int, runtime("the space that the disk takes in its SR (bytes)")
    ] = 0
    location: Annotated[str, runtime("the name of the disk within the SR")] = ""
    managed: Annotated[
        bool,
        runtime(
            "false if the disk exists only as the backing file of other disks, or is not yet usable"
        ),
    ] = True
    missing: Annotated[
        bool, runtime("true if the last scan did not find the disk, or its import is incomplete")
    ] = False
    parent: Annotated[VdiRef, runtime("the backing file of this disk", is_deprecated=True)] = (
        NULL_VDI
    )
    is_a_snapshot: Annotated[bool, runtime("true if this is a snapshot")] = False
    snapshot_of: Annotated[VdiRef, runtime("the disk of which this is a snapshot")] = NULL_VDI
    snapshot_time: Annotated[datetime, runtime("when the snapshot was taken")] = EPOCH
    cbt_enabled: Annotated[bool, runtime("whether changed block tracking (CBT) is enabled")] = False
    on_boot: Annotated[
        OnBoot, runtime("reset: the guest's writes are discarded at the next boot")
    ] = OnBoot.PERSIST
    job: OwningJob | None = None


class VbdConfig(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The arguments with which a VBD is created."""

    VM: Annotated[VmRef, constructor("the virtual machine")]
    VDI: Annotated[VdiRef, constructor("the virtual disk")]
    userdevice: Annotated[str, rw("user-friendly device name: a number, or autodetect")]
    bootable: Annotated[bool, rw("true if this VBD is bootable")]
    mode: Annotated[VbdMode, constructor("the access mode: RO or RW")]
    type: Annotated[VbdType, rw("the device type in the guest: CD, Disk or Floppy")]
    empty: Annotated[bool, constructor("true if the drive has no medium")]
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES
    qos_algorithm_type: Annotated[
        str, rw("ratelimit (vmpool extension): limit the guest's I/O; other values are stored only")
    ] = ""
    qos_algorithm_params: Annotated[
        StringMap,
        rw(
            "kbps and iops limit reads and writes together, unless 0; other keys are stored only",
            keys=VBD_QOS_PARAMETERS,
        ),
    ] = NO_ENTRIES
    qos_self_imposed: Annotated[
        bool, constructor("vmpool extension: a vm-admin has set the rate limit, and may change it")
    ] = False
    unpluggable: Annotated[bool, rw("true if it supports hot-unplug")] = True
    exclude_from_backups: Annotated[
        bool,
        rw(
            "vmpool extension: backups omit this disk's data, and a restore creates it empty",
            role=Role.POOL_OPERATOR,
        ),
    ] = False


class Vbd(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """VBD: a disk or drive of a VM.

    `is_added` means that the VM is a snapshot, a replica or a job's VM, and that this disk was
    attached after the VM was created. Clean-up never deletes such a disk.

    `device` is the guest's name, such as vda. A shutdown moves it to `last_device`, which only the
    API's view reads.
    """

    ref: VbdRef
    config: VbdConfig
    is_added: bool = False
    last_device: str = ""
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    device: Annotated[
        str,
        constructor("the device's current or last name: xvda for the guest's vda"),
    ] = ""
    currently_attached: Annotated[
        bool, constructor("whether the VBD is attached to the running guest")
    ] = False

    @property
    def appears_as_cd(self) -> bool:
        """Whether the guest sees a CD drive. To the pool, an OVF environment is a disk."""
        config = self.config
        is_environment = config.mode is VbdMode.RO and OVF_ENVIRONMENT in config.other_config
        return config.type is VbdType.CD or is_environment


class Crashdump(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """crashdump: the memory of a crashed VM, stored on a VDI.

    Only the pool creates crash dumps. The record is deleted with its VDI. Destroying the VM retains
    the VDI, like all its other disks.
    """

    ref: CrashdumpRef
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    VM: Annotated[VmRef, constructor("the virtual machine")]
    VDI: Annotated[VdiRef, constructor("the virtual disk that contains the dump")]
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES


class StorageTask(StrEnum):
    """The kinds of storage operation."""

    ATTACH = "attach"
    DETACH = "detach"
    FORGET = "forget"
    SCAN = "scan"
    INTRODUCE = "introduce"
    CREATE = "create"
    CLONE = "clone"
    SNAPSHOT = "snapshot"
    COPY = "copy"
    MOVE = "move"
    COPY_LIVE = "copy_live"
    SNAPSHOT_LIVE = "snapshot_live"
    MERGE = "merge"
    MERGE_AT_REST = "merge_at_rest"
    RESIZE = "resize"
    DESTROY = "destroy"
    IMPORT = "import"
    EXPORT = "export"
    RELOCATE = "relocate"
    UNINSTALL = "uninstall"
    REATTACH = "reattach"
    RESTORE = "restore"


MERGES: Final = (StorageTask.MERGE, StorageTask.MERGE_AT_REST)


class NewDisk(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A disk that an operation creates, with the content of `source` if that is set.

    If `base` is set, both disks share that content through a read-only backing file with this UUID.
    The operation either creates the backing file from the source (as `base_ref`), or it already
    exists. With `is_linked`, the storage itself shares the content, and there is no backing file.
    `overlay` is the UUID of the image in which the source continues, if it needs a new one. An
    operation that 0.2.0 has accepted lacks it.
    """

    vdi: VdiRef
    uuid: str
    config: VdiConfig
    source: VdiRef = NULL_VDI
    base_ref: VdiRef = NULL_VDI
    base: str = ""
    overlay: str = ""
    is_linked: bool = False
    is_a_snapshot: bool = False
    is_temporary: bool = False
    job: OwningJob | None = None


class StorageOperationRecord(
    Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False, tag=True
):
    """A storage operation in flight, which `host` executes.

    Attributes:
        vdi: the disk on which it acts.
        vm: the VM whose disks are cloned or copied, or that receives the new disks.
        identity: the ID of the client's command. References of new objects are derived from it.
        new_disks: the disks that it creates.
        gone: the disks that were created or deleted during a scan, whose result may therefore be
            wrong about them.
    """

    object_class: ClassVar[str] = "SR"
    task: TaskRef
    kind: StorageTask
    host: HostRef
    sr: SrRef
    vdi: VdiRef = NULL_VDI
    vm: VmRef = NULL_VM
    identity: str = ""
    new_disks: tuple[NewDisk, ...] = ()
    arguments: args.StorageArguments | None = None
    gone: tuple[str, ...] = ()
    step: int = 0
    is_cancelling: bool = False

    @property
    def command_id(self) -> str:
        """The ID of the host command for the current step. It is the same under every leader."""
        return f"{self.task}/{self.step}"

    @property
    def awaits_shutdown(self) -> bool:
        """Whether this is a revert or restore that cannot start until the VM is halted."""
        arguments = self.arguments
        is_stopping = isinstance(arguments, args.Revert) and arguments.shutdown != NULL_TASK
        return self.step == 0 and (is_stopping or isinstance(arguments, args.Restore))
