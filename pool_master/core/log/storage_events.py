"""Events of storage, under the rules of events.py."""

from msgspec import field

from pool_master.core.schema.datamodel import StringMap
from pool_master.core.schema.event import Event
from pool_master.core.state.arguments import StorageArguments
from pool_master.core.state.storage import NewDisk, StorageTask, VbdConfig, VdiConfig
from shared.xenapi.refs import (
    NULL_HOST,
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
    """A host reported the SR's size (bytes), and it differs from the one known."""

    sr: SrRef
    physical_size: int
    physical_utilisation: int


class SrPromised(Event, frozen=True, kw_only=True):
    """The disks of an SR may now grow to more (bytes) than it has room for, or again only to what it has."""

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
    """The host has attached the SR."""

    pbd: PbdRef


class PbdDetached(Event, frozen=True, kw_only=True):
    """The host has detached the SR."""

    pbd: PbdRef


class VdiCreated(Event, frozen=True, kw_only=True):
    """A complete disk exists. Not `managed`: it exists only as the base of others.

    `image_of`: it is for the memory of that VM, which a suspend in progress will write. `is_found`: it existed before the
    pool knew of it, so others may have written to it. `is_incomplete`: a migration moves a disk of that VM to it, or it is
    not `managed`, and a lost host may have made it for a snapshot that has failed, or a client will upload an ISO to it.
    `is_temporary`: a snapshot that the pool deletes again.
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


class VdiRebased(Event, frozen=True, kw_only=True):
    """The disk's content was moved to its parent, which other disks share; later writes go to the disk itself.

    `is_found`: this was discovered afterwards, and the disk may have been written to since. `location`: its new name within
    the SR, where its parent has the old one, because a running guest writes to it.
    """

    vdi: VdiRef
    parent: VdiRef
    is_found: bool = False
    location: str = ""


class VdiMeasured(Event, frozen=True, kw_only=True):
    """A host reported the disk's size (bytes), or that it is missing, and that differs from what was known.

    `content`: the uuid of the image that was imported into it.
    """

    vdi: VdiRef
    virtual_size: int
    physical_utilisation: int
    missing: bool = False
    content: str = ""


class VdiChainMeasured(Event, frozen=True, kw_only=True):
    """The disk's chain of `depth` images has become deep enough for an alert, or is short again."""

    vdi: VdiRef
    depth: int
    is_deep: bool


class VdiReplaced(Event, frozen=True, kw_only=True):
    """The disk `by` took the place of this one in its VM, and this one's snapshots now belong to it."""

    vdi: VdiRef
    by: VdiRef


class VdiMoved(Event, frozen=True, kw_only=True):
    """The content of the disk has moved to the disk `to`, which VMs have in its place, and to which its snapshots belong.

    `left_by`: the VM that needs the old disk no longer, so that the pool deletes it. Without it, the old disk is kept.
    `vdi` is null if the old disk is in another pool.
    """

    vdi: VdiRef
    to: VdiRef
    left_by: VmRef = NULL_VM


class VdisExchanged(Event, frozen=True, kw_only=True):
    """Each of the two disks has what the other held, with its place in storage; their names, uuids and devices stay."""

    vdi: VdiRef
    other: VdiRef


class VdiDestroyed(Event, frozen=True, kw_only=True):
    """The disk was deleted."""

    vdi: VdiRef


class VdiForgotten(Event, frozen=True, kw_only=True):
    """The disk's record was removed; its content stays in the SR."""

    vdi: VdiRef


class CrashdumpCreated(Event, frozen=True, kw_only=True):
    """The memory of a crashed VM was dumped to this disk, completely."""

    crashdump: CrashdumpRef
    uuid: str
    vm: VmRef
    vdi: VdiRef


class CrashdumpFailed(Event, frozen=True, kw_only=True):
    """The guest crashed, and its memory could not be dumped; `error_info` says why."""

    vm: VmRef
    error_info: tuple[str, ...]


class VbdCreated(Event, frozen=True, kw_only=True):
    """A VM was given a disk or drive, from its next start on."""

    vbd: VbdRef
    uuid: str
    config: VbdConfig


class VbdDestroyed(Event, frozen=True, kw_only=True):
    """The disk or drive was removed from the VM; the VDI stays."""

    vbd: VbdRef


class VbdPlugged(Event, frozen=True, kw_only=True):
    """The running guest has the disk, as `device` of its domain."""

    vbd: VbdRef
    device: str


class VbdUnplugged(Event, frozen=True, kw_only=True):
    """The running guest has released the disk."""

    vbd: VbdRef


class VbdInserted(Event, frozen=True, kw_only=True):
    """The medium was inserted into the drive."""

    vbd: VbdRef
    vdi: VdiRef


class VbdEjected(Event, frozen=True, kw_only=True):
    """The medium was ejected; the drive is empty."""

    vbd: VbdRef


class StorageOperationAccepted(Event, frozen=True, kw_only=True):
    """An operation on storage was accepted, and will be carried to its end."""

    task: TaskRef
    task_uuid: str
    name_label: str
    kind: StorageTask
    host: HostRef
    sr: SrRef
    vdi: VdiRef = NULL_VDI
    vm: VmRef = NULL_VM
    identity: str = ""
    new_disks: tuple[NewDisk, ...] = ()
    arguments: StorageArguments | None = None


class StorageOperationAdvanced(Event, frozen=True, kw_only=True):
    """The operation went on to its next step, on this disk; on another host if `host` names one."""

    task: TaskRef
    step: int
    vdi: VdiRef
    host: HostRef = NULL_HOST
