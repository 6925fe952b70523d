"""SR, PBD, VDI, VBD and crashdump: their records, and the operations that hosts carry out on storage.

Rules: a reference is stored once, in the record that holds it (VBD.VM, VDI.SR…); the reverse direction is the index `links`
of the Pool. The user's settings of a disk or device are in VdiConfig and VbdConfig, as a VM's are in VmConfig.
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
from shared.protocol.codec import EPOCH
from shared.protocol.ranges import DISK_SIZE_RANGE, SPACE_RESERVE_RANGE
from shared.xenapi.enums import OnBoot, StorageOperation, VbdMode, VbdType, VdiOperation, VdiType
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


class Sr(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """SR: a storage repository, which holds disks.

    `is_overcommitted`: its disks may grow to more than it has room for.
    """

    ref: SrRef
    is_overcommitted: bool = False
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    name_label: Annotated[str, constructor("a human-readable name")] = ""
    name_description: Annotated[str, constructor("a notes field")] = ""
    current_operations: Annotated[
        dict[TaskRef, StorageOperation], runtime("what is being done to it, by task")
    ] = NO_ENTRIES
    physical_utilisation: Annotated[int, runtime("bytes that are taken")] = 0
    physical_size: Annotated[int, constructor("bytes that there are")] = 0
    type: Annotated[str, constructor("type of the storage repository")] = ""
    content_type: Annotated[str, constructor("the type of the SR's content")] = ""
    shared: Annotated[bool, runtime("whether several hosts can use it at once")] = False
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES
    tags: Annotated[tuple[str, ...], rw("user-specified tags for categorization purposes")] = ()
    sm_config: Annotated[StringMap, rw("data that the storage itself keeps")] = NO_ENTRIES
    space_reserve: Annotated[
        int,
        rw(
            "vmpool's own: bytes that merges, copies and imports leave free for running guests;"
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
    """PBD: how one host reaches one SR.

    `scan_due`: when the host is to scan the SR, because it was lost during an operation there; EPOCH: no scan is due.
    `maybe_built_on`: images on which it may have built disks then that the log does not have.
    """

    ref: PbdRef
    scan_due: datetime = EPOCH
    maybe_built_on: tuple[VdiRef, ...] = ()
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    host: Annotated[HostRef, constructor("the host")]
    SR: Annotated[SrRef, constructor("the SR")]
    device_config: Annotated[StringMap, constructor("how the host reaches it")]
    currently_attached: Annotated[bool, runtime("whether the host can use the SR")] = False
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES


class VdiConfig(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The arguments with which a VDI is created."""

    SR: Annotated[SrRef, constructor("the SR in which it is")]
    virtual_size: Annotated[
        int, constructor("size as the guest sees it (bytes)", range=DISK_SIZE_RANGE)
    ]
    type: Annotated[VdiType, constructor("what it is used for")] = VdiType.USER
    sharable: Annotated[bool, constructor("whether several VMs may write to it at once")] = False
    read_only: Annotated[bool, constructor("whether nobody may write to it")] = False
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES
    name_label: Annotated[str, constructor("a human-readable name")] = ""
    name_description: Annotated[str, constructor("a notes field")] = ""
    xenstore_data: Annotated[StringMap, rw("data for the guest; stored only")] = NO_ENTRIES
    sm_config: Annotated[StringMap, rw("type raw or qcow2; else stored only")] = NO_ENTRIES
    tags: Annotated[tuple[str, ...], rw("user-specified tags for categorization purposes")] = ()


class MergeRetry(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The unsuccessful attempts to merge or delete an unnecessary image.

    `is_interrupted`: the last one, which ended at `ended_at`, gave way to another operation.
    `awaited_free_bytes`: it lacked space, and is retried early once the SR has this much free.
    """

    ended_at: datetime = EPOCH
    is_interrupted: bool = False
    failures: int = 0
    interruptions: int = 0
    awaited_free_bytes: int = 0


class Vdi(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """VDI: a disk.

    `is_pristine`: not written to since it was created from its parent, so cloning it can clone the parent instead.
    `is_incomplete`: an import of its content has begun, and none has succeeded since; it then counts as missing.
    `image_of`: the VM whose memory it was created for, or between whose disks it moved; the pool deletes it when that VM no
    longer needs it.
    `content`: the uuid of the image that was imported into it, while nobody has written to it since.
    `is_temporary`: a snapshot that only gave its disk a new overlay; the pool deletes it.
    `is_deep`: an alert says that its chain has too many images.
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
    merge_retry: MergeRetry | None = None
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    current_operations: Annotated[
        dict[TaskRef, VdiOperation], runtime("what is being done to it, by task")
    ] = NO_ENTRIES
    physical_utilisation: Annotated[int, runtime("bytes that it takes in its SR")] = 0
    location: Annotated[str, runtime("its name within the SR")] = ""
    managed: Annotated[bool, runtime("false: only there because others are built on it")] = True
    missing: Annotated[
        bool, runtime("the last scan did not find it, or its import is incomplete")
    ] = False
    parent: Annotated[VdiRef, runtime("the disk that it is built on", is_deprecated=True)] = (
        NULL_VDI
    )
    is_a_snapshot: Annotated[bool, runtime("true if this is a snapshot")] = False
    snapshot_of: Annotated[VdiRef, runtime("the disk that it is a snapshot of")] = NULL_VDI
    snapshot_time: Annotated[datetime, runtime("when the snapshot was made")] = EPOCH
    cbt_enabled: Annotated[bool, runtime("whether changed blocks can be listed")] = False
    on_boot: Annotated[
        OnBoot, runtime("reset: its next boot discards what a guest has written to it")
    ] = OnBoot.PERSIST
    job: Annotated[
        str, runtime("vmpool's own: the job that has created it and will delete it; else empty")
    ] = ""


class VbdConfig(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The arguments with which a VBD is created."""

    VM: Annotated[VmRef, constructor("the virtual machine")]
    VDI: Annotated[VdiRef, constructor("the virtual disk")]
    userdevice: Annotated[str, rw("user-friendly device name: a number, or autodetect")]
    bootable: Annotated[bool, rw("true if this VBD is bootable")]
    mode: Annotated[VbdMode, constructor("how it is mounted: RO or RW")]
    type: Annotated[VbdType, rw("how the guest sees it: CD, Disk or Floppy")]
    empty: Annotated[bool, constructor("whether there is no disk in the drive")]
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES
    qos_algorithm_type: Annotated[str, rw("stored only")] = ""
    qos_algorithm_params: Annotated[StringMap, rw("stored only")] = NO_ENTRIES
    unpluggable: Annotated[bool, rw("true if it supports hot-unplug")] = True


class Vbd(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """VBD: a disk, or an empty drive, of a VM.

    `is_added`: its VM is a snapshot, a replica or a job's, and the disk was not created with that VM.
    No clean-up deletes such a disk.
    """

    ref: VbdRef
    config: VbdConfig
    is_added: bool = False
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    device: Annotated[str, constructor("the device as the guest sees it")] = ""
    currently_attached: Annotated[bool, constructor("whether the running guest has it")] = False


class Crashdump(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """crashdump: a VM's memory at the time of its crash, on a VDI; created only by the pool, and deleted with the VDI.

    Destroying the VM keeps the VDI, as it keeps all disks.
    """

    ref: CrashdumpRef
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    VM: Annotated[VmRef, constructor("the virtual machine")]
    VDI: Annotated[VdiRef, constructor("the virtual disk that has it")]
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES


class StorageTask(StrEnum):
    """The kinds of commands for storage."""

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


MERGES: Final = (StorageTask.MERGE, StorageTask.MERGE_AT_REST)


class NewDisk(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A disk that an operation creates.

    Its initial content is that of `source`. If `base` is set, both share that content through a read-only base disk with
    this uuid, which the operation makes of the source (as `base_ref`) or which already exists.
    """

    vdi: VdiRef
    uuid: str
    config: VdiConfig
    source: VdiRef = NULL_VDI
    base_ref: VdiRef = NULL_VDI
    base: str = ""
    is_a_snapshot: bool = False
    is_temporary: bool = False


class StorageOperationRecord(
    Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False, tag=True
):
    """An accepted operation on storage, from acceptance to its one end; `host` carries it out.

    `new_disks` are the disks that it creates, `vdi` is the one it acts on. `vm` is the VM whose disks are cloned or copied,
    or which gets them. `identity` is the id of the client's command; references of new objects are derived from it. `gone`
    are disks that were created or deleted during a scan, which may list them wrongly.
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
        """The id of the command for the present step; the same under every leader."""
        return f"{self.task}/{self.step}"

    @property
    def is_behind_shutdown(self) -> bool:
        """Whether it must wait for the VM's shutdown before a host can begin."""
        arguments = self.arguments
        return (
            self.step == 0
            and isinstance(arguments, args.Revert)
            and arguments.shutdown != NULL_TASK
        )
