"""Storage commands and reports. The conventions of messages.py apply."""

from typing import Annotated, ClassVar, Final

from msgspec import Meta, Struct, field

from shared.protocol.action import Action
from shared.protocol.address_policy import AddressPolicy
from shared.protocol.certificate import HostCa
from shared.storage.drivers.device_config import DeviceConfig, NetworkAccess
from shared.storage.sr_types import SrType, type_named, type_or_default
from shared.xenapi.enums import Quiescence

# The host executes ReleaseStorage and InspectStorage.
RELOCATION_CAPABILITY: Final = "sr-relocation"
# The host has no shared `storage_directory`, and puts its storage heartbeat on the pool's choice.
HEARTBEAT_SR_CAPABILITY: Final = "heartbeat-sr"
# The same for an SR in Ceph.
CEPH_HEARTBEAT_CAPABILITY: Final = "heartbeat-ceph"
# Ends the error of a MergeImages that would affect an unlisted image. The pool then scans the SR.
UNKNOWN_CHILD_ADVICE: Final = "scan the SR to register it"


class StorageConfig(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An SR as one host accesses it: XenAPI's SR.type and PBD.device_config.

    `space_reserve` is the number of bytes that bulk writes leave free; 0 selects the default.
    `vtpm_key` is set if the SR is given as the location of TPM state that must be encrypted there.
    """

    sr_uuid: str
    type: str
    shared: bool = False
    device_config: dict[str, str] = field(default_factory=dict)
    space_reserve: int = 0
    vtpm_key: str = ""

    @property
    def kind(self) -> SrType:
        """Return the SR's type, which says what the SR can do.

        Raises:
            SrUnknownDriver: This version does not know the type.
        """
        return type_named(self.type)

    @property
    def parsed(self) -> DeviceConfig:
        """Return `device_config` as the SR's type understands it."""
        return type_or_default(self.type).parse(self.device_config, self.sr_uuid)

    @property
    def location(self) -> str:
        """Return the SR's location on the host."""
        return self.parsed.location


class CopyVtpm(Struct, frozen=True, kw_only=True):
    """Copy the TPM state of the VM `source` to the VM `target` (vtpm.py).

    Either one VM is a snapshot of the other, or both are the same VM, whose state moves to an SR.

    Attributes:
        has_state: The source has had state, so that a missing copy is an error.
        incarnation: The target's last incarnation, whose late copies must not replace the new one.
        incarnation_min: A copy of the source from before this incarnation counts as missing.
    """

    source: str
    target: str
    source_storage: StorageConfig | None = None
    target_storage: StorageConfig | None = None
    has_state: bool = False
    incarnation: int = 0
    incarnation_min: int = 0


class DiskConfig(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A disk of a domain.

    Attributes:
        source: A file or block device on the host or, with `network_access`, PROTOCOL:NAME.
        is_shared: The disk is on shared storage.
        is_sharable: Several VMs may attach the disk.
        layers: The names of its backing files, from the top of the chain down.
        serial: The serial number that the guest sees, or "" for none.
        storage: The disk's SR, if a host must activate the disk before a guest can open it.
    """

    device: str
    source: str
    format: str = "raw"
    read_only: bool = False
    is_cdrom: bool = False
    is_shared: bool = False
    is_sharable: bool = False
    network_access: NetworkAccess | None = None
    layers: tuple[str, ...] = ()
    serial: str = ""
    storage: StorageConfig | None = None

    @property
    def location(self) -> str:
        """The name of the disk's image within its SR."""
        return self.source.rpartition("/")[2]


class DiskSpec(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The specification of a disk to create in `storage`, as `name` with `size` bytes.

    Without `source`, the disk is empty. Otherwise it starts with the content of `source`, either as
    a full copy, or with `base` as an overlay, or with `is_linked` as a clone by the storage itself.

    Attributes:
        source: The source disk in `source_storage`. Without `source_storage`, it is the NBD URL at
            which a host of another pool exports the disk (`nbds:` with TLS).
        source_layers: The source's backing files, from the top of the chain down.
        base: The backing file of the new disk. `source` is renamed to `base` and replaced by an
            overlay on it. If `source` already is `base`, it is a read-only image and stays
            unchanged.
        is_linked: The storage shares the data of `source` with the new disk. The two disks can be
            written and deleted independently, and neither has a backing file.
        is_live: A running guest writes to the source. It will switch to the new disk or, with
            `is_linked`, the new disk gets the content that `Storage.capture` has preserved.
        is_read_only: The new disk is a snapshot, so thick storage reserves no space for writes.
        replaces_base: The new disk takes over from `base`, which no guest uses and which is
            read-only from now on.
        incoming_bytes: The pool's estimate of the data that another host sends to the new disk,
            over NBD or in a live migration; 0 if there is none, and 1 if it is unknown.
    """

    storage: StorageConfig
    name: str
    size: int
    format: str = "qcow2"
    source: str = ""
    source_format: str = "qcow2"
    source_storage: StorageConfig | None = None
    source_layers: tuple[str, ...] = ()
    base: str = ""
    is_linked: bool = False
    is_live: bool = False
    is_read_only: bool = False
    replaces_base: bool = False
    incoming_bytes: int = 0

    @property
    def is_full_copy(self) -> bool:
        """Return whether all data of `source` is written to the new disk."""
        return bool(self.source) and not (self.base or self.is_linked)

    @property
    def needs_capture(self) -> bool:
        """Return whether the storage must snapshot the source while a guest writes to it."""
        return self.is_linked and self.is_live

    @property
    def turns_source_into_base(self) -> bool:
        """Return whether `source` must become `base`, and be replaced by an overlay on it."""
        return bool(self.base) and self.source != self.base


class DiskObservation(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The observed properties of a disk.

    Attributes:
        location: The disk's name within the SR.
        backing: The location of its backing file, or "" if it has none. None means that this was
            not read, or that the backing file is not one that a guest may read.
        content: The UUID of the image that was just imported.
    """

    location: str
    virtual_size: int
    physical_utilisation: int
    format: str = "qcow2"
    backing: str | None = None
    content: str = ""


SKIPPED_MAX: Final = 100


class SharedSpace(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The free bytes of the file system or ZFS pool that holds a local SR.

    The SRs of a host whose space has the same `name` compete for `free`. A quota can leave an SR
    less than that. An empty name means that the SR has its free space to itself.
    """

    name: Annotated[str, Meta(max_length=255)] = ""
    free: int = 0


class StorageObservation(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The observed properties of an SR.

    Attributes:
        disks: The disks that the command affected, or all disks after a scan.
        skipped: Up to SKIPPED_MAX images that a scan found but did not read.
        quiescence: The result of the freeze that a live snapshot has requested, if any.
        generation: The stamp that InspectStorage has found, or "". An older agent leaves it None.
        marks: The marks that ScanStorage has found (sr_marks.py).
        drafts: Up to SKIPPED_MAX incomplete or deleted images that a scan could not remove yet.
        shared_space: None unless the SR is a local directory.
    """

    physical_size: int
    physical_utilisation: int
    disks: tuple[DiskObservation, ...] = ()
    skipped: tuple[str, ...] = ()
    quiescence: Quiescence | None = None
    generation: str | None = None
    marks: tuple[str, ...] = ()
    drafts: tuple[str, ...] = ()
    shared_space: SharedSpace | None = None


class ConfiguredStorage(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A directory that the host's configuration declares as an SR.

    Attributes:
        shared: All hosts have the directory at this path.
        share: The NFS share that contains the directory, if hosts mount it themselves.
        disks: The content of an ISO library.
    """

    type: str
    location: str
    shared: bool = False
    share: str = ""
    disks: tuple[DiskObservation, ...] = ()


class AttachStorage(Action, frozen=True, kw_only=True):
    """Attach an SR to this host: create it if `is_new`, otherwise verify that it is the same SR."""

    storage: StorageConfig
    is_new: bool


class DetachStorage(Action, frozen=True, kw_only=True):
    """Detach an SR from this host. With `is_final`, also delete its remains if it has no disks."""

    storage: StorageConfig
    is_final: bool = False


class ScanStorage(Action, frozen=True, kw_only=True):
    """Report the SR's size and disks."""

    storage: StorageConfig


class ReleaseStorage(Action, frozen=True, kw_only=True):
    """Detach an SR whose server may be gone. This fails while a guest has one of its files open."""

    storage: StorageConfig


class InspectStorage(Action, frozen=True, kw_only=True):
    """Attach an existing SR, report its disks, and detach it again."""

    storage: StorageConfig


class PostInstall(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A script that the host runs on a VM's new disks.

    `devices` has the VBD's userdevice for each disk that is created.
    """

    script: str
    vm: str
    devices: tuple[str, ...] = ()


class CreateDisks(Action, frozen=True, kw_only=True):
    """Create all of the disks in `specs`, or none. An existing disk counts as created.

    Attributes:
        post_install: A script to run on the disks. Existing disks are then deleted first, because
            an interrupted run may have changed them. If the script fails, all disks are deleted.
        authority: The CA of the pool from which the VM comes, if that is another pool.
        address_policy: Limits the URLs from which the disks are read.
        incoming: The disks to activate for the command's VM, which is about to migrate here.
    """

    needs_lease: ClassVar[bool] = True

    specs: tuple[DiskSpec, ...]
    post_install: PostInstall | None = None
    vtpm: CopyVtpm | None = None
    authority: HostCa = HostCa()
    address_policy: AddressPolicy = AddressPolicy()
    incoming: tuple[DiskConfig, ...] = ()


class DeleteDisk(Action, frozen=True, kw_only=True):
    """Delete a disk. Succeeds if it does not exist.

    With `is_incomplete`, only the partial upload is deleted from an ISO library, because a file
    with the final name is not this disk.
    """

    needs_lease: ClassVar[bool] = True

    storage: StorageConfig
    location: str
    is_incomplete: bool = False


class ResizeDisk(Action, frozen=True, kw_only=True):
    """Grow a disk to `size` bytes, online if the running incarnation has it as `device`."""

    needs_lease: ClassVar[bool] = True

    storage: StorageConfig
    location: str
    format: str
    size: int
    vm_uuid: str = ""
    incarnation: int = 0
    device: str = ""


class CopyLiveDisks(Action, frozen=True, kw_only=True):
    """Create all of the disks in `specs`, or none, as copies of disks that may be in use.

    `device_names` maps the name of each new disk whose source the running incarnation uses to that
    source's device name. These disks are copied as of one point in time, at which the sources of
    linked disks are captured too.
    """

    needs_lease: ClassVar[bool] = True

    vm_uuid: str
    incarnation: int
    specs: tuple[DiskSpec, ...]
    device_names: dict[str, str]
    vtpm: CopyVtpm | None = None


class SnapshotLiveDisks(Action, frozen=True, kw_only=True):
    """Switch a running domain to `overlays` atomically, then create all of `specs` or none.

    The sources of linked disks get no overlay, and are captured at the same instant.

    Attributes:
        overlays: An empty overlay for each device, on top of the device's current image, which
            becomes read-only.
        memory: An image that receives the guest's memory as of the same moment, provided that its
            size is free in the SR.
        quiesce: Freeze the guest's file systems during the switch. Ignored with `memory`.
    """

    needs_lease: ClassVar[bool] = True

    vm_uuid: str
    incarnation: int
    overlays: tuple[DiskConfig, ...]
    specs: tuple[DiskSpec, ...]
    memory: DiskSpec | None = None
    vtpm: CopyVtpm | None = None
    quiesce: bool = False


class MergeImages(Action, frozen=True, kw_only=True):
    """Remove the image `top` from its chain, so that `above` and `siblings` are based on `base`.

    The data of `top` is committed into `base`, or with `is_pull` copied into `above`. `top` itself
    does not change.

    Attributes:
        vm_uuid: The VM whose running incarnation has `above` in the chain of its disk `device`, or
            "" if no guest uses the images.
        base: The backing file of `top`. It is "" for a pull of the lowest image.
        layers: The images below `base`, from the top down.
        delay_s: The time that the host waits before it starts.
    """

    needs_lease: ClassVar[bool] = True

    vm_uuid: str
    incarnation: int
    storage: StorageConfig
    device: str
    above: str
    top: str
    base: str
    siblings: tuple[str, ...] = ()
    layers: tuple[str, ...] = ()
    is_pull: bool = False
    delay_s: float = 0.0

    @property
    def target(self) -> str:
        """The image that receives the data: `above` with `is_pull`, otherwise `base`."""
        return self.above if self.is_pull else self.base


class ImportDisk(Action, frozen=True, kw_only=True):
    """Replace a disk's content with the data of a transfer (see requests/transfer.py).

    If the data is shorter than the disk, the rest reads as zeros. A differencing VHD or a qcow2
    delta changes only the blocks that it contains. A failure with `was_started` False has not
    changed the disk.

    Attributes:
        format: The format of the disk in its SR.
        content: The format of the transferred data.
        holds: The UUIDs of the images whose content the disk has. If a differencing image names a
            parent, it must be one of these.
        is_disposable: Another host sends the data, and the pool deletes the disk after a failure.
            A qcow2 delta is then written while it arrives, instead of being staged in a file.
    """

    needs_lease: ClassVar[bool] = True

    storage: StorageConfig
    location: str
    format: str
    size: int
    content: str = "raw"
    holds: tuple[str, ...] = ()
    is_disposable: bool = False


class BaseDisk(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An earlier state of a disk, which a differencing image names as its parent by `uuid`.

    `layers` are its backing files, from the top down.
    """

    storage: StorageConfig
    location: str
    format: str
    uuid: str
    layers: tuple[str, ...] = ()


class ExportDisk(Action, frozen=True, kw_only=True):
    """Offer a disk's content to a transfer (see requests/transfer.py).

    Attributes:
        format: The format of the disk in its SR.
        content: The format of the exported data.
        is_compact: Use the VHD block size that gives the smallest export, which only hosts can
            read.
        uuid: The UUID of the exported image.
        base: If set, export only the blocks that may differ from this disk.
        common: The location of the nearest backing file that the disk shares with `base`. Without
            one, all blocks may differ, unless the storage can compare the disks.
        layers: All backing files of the disk, from the top down.
        start: The first byte of a partial export.
        end: If nonzero, export only the bytes, or the changes, from `start` up to this offset. The
            result is a difference for a disk that already has all earlier bytes.
        parent: The UUID of that disk's content.
    """

    storage: StorageConfig
    location: str
    format: str
    size: int
    content: str = "raw"
    is_compact: bool = False
    uuid: str = ""
    base: BaseDisk | None = None
    common: str = ""
    layers: tuple[str, ...] = ()
    start: int = 0
    end: int = 0
    parent: str = ""


StorageAction = (
    AttachStorage
    | DetachStorage
    | ScanStorage
    | ReleaseStorage
    | InspectStorage
    | CreateDisks
    | CopyLiveDisks
    | SnapshotLiveDisks
    | MergeImages
    | DeleteDisk
    | ResizeDisk
    | ImportDisk
    | ExportDisk
)


class DirectoryUsage(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """A report of the size and usage of a directory's file system, in bytes.

    `images` has the space that each guest image in the directory uses, by name. `is_refresh`
    asks the leader to record small changes too. A report about a local SR, which need not have a
    guest, has `sr_uuid` and `shared_space` instead of `images`.
    """

    size: int
    used: int
    images: dict[str, int] = {}
    is_refresh: bool = False
    sr_uuid: str = ""
    shared_space: SharedSpace | None = None


class SpaceExhausted(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """A report that the disks which the migration `task` sends here no longer fit (in bytes)."""

    task: str
    needed: int
    available: int
