"""The lineage of images: the part of an image's name that identifies its disk.

A live snapshot, a move, a revert and a replica each give a disk's data a new image. Only the event
log says which image that is, so a restored pool would not find it. The new image's name therefore
ends with the same 12 digits as the name of the image that it succeeds. Snapshots and clones are
other disks, and get a lineage of their own. The name of a replica also has a mark, because a
replica is older than its disk unless the VM has failed over.

See docs/design/event-log.md#disks-after-a-restore.
"""

from typing import Final

from pool_master.core.state.storage import NewDisk, Vdi
from pool_master.core.state.with_changes import with_changes
from shared.limits.names import is_image_name

# The last group of a UUID. The other groups still have 74 random bits.
_DIGITS: Final = 12
# The second group of a replica's UUID. Another image that has it by chance only needs a choice.
_REPLICA_MARK: Final = "cccc"


def lineage_of(image: Vdi) -> str:
    """Return the lineage of a VDI's image, or "" if its name is not of the form UUID.FORMAT."""
    return image.location.rpartition(".")[0][-_DIGITS:] if is_image_name(image.location) else ""


def in_lineage(uuid: str, disk: Vdi) -> str:
    """Return a new image's UUID, changed so that the image has the lineage of `disk`."""
    lineage = lineage_of(disk)
    return uuid[: len(uuid) - len(lineage)] + lineage


def as_successor(new_disk: NewDisk, disk: Vdi | None) -> NewDisk:
    """Return the plan of a disk that can replace `disk`. With None, the plan is unchanged."""
    return with_changes(new_disk, uuid=in_lineage(new_disk.uuid, disk)) if disk else new_disk


def as_replica(new_disk: NewDisk, disk: Vdi | None) -> NewDisk:
    """Return the plan of a disk that receives a replica of `disk`."""
    first, _, *others = as_successor(new_disk, disk).uuid.split("-")
    return with_changes(new_disk, uuid="-".join((first, _REPLICA_MARK, *others)))


def was_created_as_replica(image: Vdi) -> bool:
    """Return whether the name of a VDI's image has the mark of `as_replica`."""
    return image.location.split("-")[1:2] == [_REPLICA_MARK]
