"""Events about a restored pool and its disks. The rules in events.py apply.

See docs/design/event-log.md#disks-after-a-restore.
"""

from pool_master.core.schema.event import Event
from pool_master.core.state.host import GuestImages
from pool_master.core.state.storage import ChainFault, Doubt
from shared.xenapi.refs import NULL_VDI, HostRef, PoolRef, SrRef, VdiRef


class LogKeyCreated(Event, frozen=True, kw_only=True):
    """The pool has the key `credential`, with which it signs the marks that reveal older state."""

    pool: PoolRef
    credential: str = ""


class DiskRecordsOutdated(Event, frozen=True, kw_only=True):
    """The log may be older than the storage. All disks are unverified, and all SRs must be compared.

    `abandoned` are the disks that interrupted moves and replicas were filling. A VM may have
    switched to them since, so they count as found disks, and are not deleted.
    """

    abandoned: tuple[VdiRef, ...] = ()


class GuestImagesReported(Event, frozen=True, kw_only=True):
    """A host of a restored pool has reported the images that its guests have open."""

    host: HostRef
    guests: GuestImages


class GuestImagesSettled(Event, frozen=True, kw_only=True):
    """The reported images of a guest have been adopted, or no longer matter."""

    vm_uuid: str


class VdiImageLost(Event, frozen=True, kw_only=True):
    """The disk's image is gone or unreadable, or has become the base of other images.

    Attributes:
        parent: the uppermost image of the disk's former chain that still exists.
        location: the disk's new name, under which no image exists, if the base has the old one.
    """

    vdi: VdiRef
    parent: VdiRef = NULL_VDI
    location: str = ""


class SrCompared(Event, frozen=True, kw_only=True):
    """The records of the SR's images match the storage again."""

    sr: SrRef


class SrWaitEnded(Event, frozen=True, kw_only=True):
    """A user has skipped an SR that cannot be scanned. The disks in other SRs stop waiting for it."""

    sr: SrRef


class VdiChainChecked(Event, frozen=True, kw_only=True):
    """A scan could not follow the disk's chain to its end. Without a `fault`, it now can."""

    vdi: VdiRef
    fault: ChainFault | None = None


class VdisDoubted(Event, frozen=True, kw_only=True):
    """These disks stay unverified until a person chooses their images."""

    vdis: tuple[VdiRef, ...]
    doubt: Doubt


class VdisVerified(Event, frozen=True, kw_only=True):
    """The disks have their current images, and can be used again.

    With `are_adopted`, these are not the images that the restored log had.
    """

    vdis: tuple[VdiRef, ...]
    are_adopted: bool = False
