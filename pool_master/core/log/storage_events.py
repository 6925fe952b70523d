"""Events about storage. The rules in events.py apply."""

from msgspec import field

from pool_master.core.schema.datamodel import StringMap
from pool_master.core.schema.event import Event
from pool_master.core.state.arguments import StorageArguments
from pool_master.core.state.storage import NewDisk, RestoreResult, StorageTask, VbdConfig, VdiConfig
from shared.backup.managed_state import OwningJob
from shared.protocol.storage import SharedSpace
from shared.xenapi.refs import (
    NULL_HOST,
    NULL_TASK,
    NULL_VDI,
    NULL_VM,
    CrashdumpRef,
    HostRef,
    PbdRef,
    SrRef,
    TaskRef,
    VbdRef,
    VdiRef,
    VmRef,
)


class SrCreated(Event, frozen=True, kw_only=True):
    """An SR was created or introduced."""

    sr: SrRef
    uuid: str
    name_label: str
    type: str
    name_description: str = ""
    content_type: str = ""
    shared: bool = False
    sm_config: StringMap = field(default_factory=dict)


class SrForgotten(Event, frozen=True, kw_only=True):
    """The SR was removed from the pool, with the records of its disks."""

    sr: SrRef


class SrMeasured(Event, frozen=True, kw_only=True):
    """A host reported a change in the SR's size or usage (bytes).

    `shared_space` is None if it was not measured. It also applies to the SRs that share it.
    """

    sr: SrRef
    physical_size: int
    physical_utilisation: int
    shared_space: SharedSpace | None = None


class SrOvercommitChanged(Event, frozen=True, kw_only=True):
    """The SR became overcommitted, or is no longer overcommitted.

    `growth` is the total virtual size of the disks that can still grow (bytes). The SR is
    overcommitted while that exceeds its physical size.
    """

    sr: SrRef
    growth: int
    is_overcommitted: bool


class PbdCreated(Event, frozen=True, kw_only=True):
    """A host was configured to reach an SR; it is not attached yet."""

    pbd: PbdRef
    uuid: str
    host: HostRef
    sr: SrRef
    device_config: StringMap = field(default_factory=dict)
    other_config: StringMap = field(default_factory=dict)


class PbdDestroyed(Event, frozen=True, kw_only=True):
    """The host's connection to the SR was removed."""

    pbd: PbdRef


class PbdAttached(Event, frozen=True, kw_only=True):
    """The host has attached the SR. With `needs_scan`, it scans the SR until that succeeds."""

    pbd: PbdRef
    needs_scan: bool = False


class PbdDetached(Event, frozen=True, kw_only=True):
    """The host has detached the SR."""

    pbd: PbdRef


class PbdPlugScheduled(Event, frozen=True, kw_only=True):
    """The pool plugs the PBD automatically, until that succeeds or the PBD is unplugged.

    Attributes:
        failures: the number of failed attempts, which determines the delay before the next one.
        obstacle: the reason why the host must not connect now, or "".
    """

    pbd: PbdRef
    failures: int = 0
    obstacle: str = ""


class PbdScanScheduled(Event, frozen=True, kw_only=True):
    """A scan has left abandoned images in the SR, so the host scans it again after a delay."""

    pbd: PbdRef


class PbdPathsChanged(Event, frozen=True, kw_only=True):
    """The host has these paths to the SR's LUN. Each name maps to whether the path works."""

    pbd: PbdRef
    paths: dict[str, bool]


class VdiCreated(Event, frozen=True, kw_only=True):
    """A disk was created or discovered.

    Attributes:
        managed: false if the disk exists only as the backing file of other disks, or is not yet
            usable (see `is_incomplete`).
        image_of: the VM whose memory a suspend in progress will write to the disk.
        is_found: the disk existed before the pool knew of it, so it may have been written to.
        is_incomplete: the content is not there yet. Either a migration is moving a disk of
            `image_of` to it, or the disk is not `managed`: a lost host may have created it for a
            failed snapshot, or a client will upload an ISO to it.
        is_temporary: the pool will delete the disk (see `Vdi`).
        job: the job that has created the disk and will delete it.
        is_unverified, restore_result: set if a restored pool has found the image (see `Vdi`).
    """

    vdi: VdiRef
    uuid: str
    config: VdiConfig
    location: str
    format: str
    physical_utilisation: int = 0
    parent: VdiRef = NULL_VDI
    managed: bool = True
    snapshot_of: VdiRef = NULL_VDI
    image_of: VmRef = NULL_VM
    is_found: bool = False
    is_incomplete: bool = False
    is_temporary: bool = False
    job: OwningJob | None = None
    is_unverified: bool = False
    restore_result: RestoreResult | None = None


class VdiRebased(Event, frozen=True, kw_only=True):
    """The disk's backing file is now `parent`, after a snapshot, clone, merge or scan.

    Attributes:
        is_found: the disk may contain data of its own, for example because the change was
            discovered afterwards.
        location: the disk's new name within the SR, if any. The parent keeps the old name because a
            running guest is writing to the disk.
    """

    vdi: VdiRef
    parent: VdiRef
    is_found: bool = False
    location: str = ""


class VdiMeasured(Event, frozen=True, kw_only=True):
    """A host reported a change in the disk's size or usage (bytes), or in whether it is missing.

    `content` is the UUID of the image that was imported into the disk.
    """

    vdi: VdiRef
    virtual_size: int
    physical_utilisation: int
    missing: bool = False
    content: str = ""


class VdiChainMeasured(Event, frozen=True, kw_only=True):
    """The disk's chain of `depth` images became deep enough for an alert, or is short again."""

    vdi: VdiRef
    depth: int
    is_deep: bool


class VdiReplaced(Event, frozen=True, kw_only=True):
    """The disk `by` replaced the disk `vdi` in its VM, and inherited its snapshots."""

    vdi: VdiRef
    by: VdiRef


class VdiMoved(Event, frozen=True, kw_only=True):
    """The content of `vdi` moved to the disk `to`, which replaces it and inherits its snapshots.

    `vdi` is null if the old disk is in another pool, or was only copied. `left_by` is the VM that no longer needs the
    old disk, which the pool then deletes. If `left_by` is null, the old disk is retained.
    """

    vdi: VdiRef
    to: VdiRef
    left_by: VmRef = NULL_VM


class VdisSwapped(Event, frozen=True, kw_only=True):
    """Two disks swapped their content and storage location, but not their names, UUIDs or VBDs."""

    vdi: VdiRef
    other: VdiRef


class VdiDestroyed(Event, frozen=True, kw_only=True):
    """The disk was deleted."""

    vdi: VdiRef


class VdiForgotten(Event, frozen=True, kw_only=True):
    """The disk's record was removed. Its content stays in the SR."""

    vdi: VdiRef


class CrashdumpCreated(Event, frozen=True, kw_only=True):
    """The memory of a crashed VM was completely dumped to this disk."""

    crashdump: CrashdumpRef
    uuid: str
    vm: VmRef
    vdi: VdiRef


class CrashdumpFailed(Event, frozen=True, kw_only=True):
    """The memory of a crashed guest could not be dumped. `error_info` gives the reason."""

    vm: VmRef
    error_info: tuple[str, ...]


class VbdCreated(Event, frozen=True, kw_only=True):
    """A disk or drive was added to a VM, effective from its next start.

    `is_added` means that a client attached it, instead of the pool creating it with the VM's disks.
    """

    vbd: VbdRef
    uuid: str
    config: VbdConfig
    is_added: bool = False


class VmDiskLossEnded(Event, frozen=True, kw_only=True):
    """A user has accepted the loss of these disks of a VM, or a failover has replaced them."""

    vm: VmRef
    userdevices: tuple[str, ...]


class VbdDestroyed(Event, frozen=True, kw_only=True):
    """The disk or drive was removed from the VM. The VDI is not deleted."""

    vbd: VbdRef


class VbdPlugged(Event, frozen=True, kw_only=True):
    """The VBD was attached to the running guest, under the name `device` in its domain."""

    vbd: VbdRef
    device: str


class VbdUnplugged(Event, frozen=True, kw_only=True):
    """The VBD was detached from the running guest."""

    vbd: VbdRef


class VbdInserted(Event, frozen=True, kw_only=True):
    """The medium was inserted into the drive."""

    vbd: VbdRef
    vdi: VdiRef


class VbdEjected(Event, frozen=True, kw_only=True):
    """The medium was ejected; the drive is empty."""

    vbd: VbdRef


class StorageOperationAccepted(Event, frozen=True, kw_only=True):
    """A storage operation was accepted. `StorageOperationRecord` and `Task` describe the fields."""

    task: TaskRef
    task_uuid: str
    name_label: str
    is_transient: bool = False
    kind: StorageTask
    host: HostRef
    sr: SrRef
    vdi: VdiRef = NULL_VDI
    vm: VmRef = NULL_VM
    identity: str = ""
    new_disks: tuple[NewDisk, ...] = ()
    arguments: StorageArguments | None = None
    subtask_of: TaskRef = NULL_TASK


class StorageOperationAdvanced(Event, frozen=True, kw_only=True):
    """The operation advanced to its next step, on disk `vdi` and, if it is not null, on `host`.

    With `kind`, it continues as an operation of that kind.
    """

    task: TaskRef
    step: int
    vdi: VdiRef
    host: HostRef = NULL_HOST
    kind: StorageTask | None = None
