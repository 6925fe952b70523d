"""Decides whether a clone from VDI.clone_for_conversion can still replace its original (I58).

The pool must notice every write to the original, also to a raw disk that shares no image with the
clone. It therefore adds an ID that is derived from the clone to the original's `content`, which every
write clears. The clone is a temporary disk, which the pool deletes once the original lacks that ID.
"""

from typing import Final

from pool_master.core.rules.storage.disks import vbds_of_vdi
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vdi
from shared.xenapi.enums import JobPurpose
from shared.xenapi.refs import VdiRef

# Key of stored data: do not reword.
_ID_PREFIX: Final = "cccccccc-cccc"


def content_with_clone(original: Vdi, clone_uuid: str) -> str:
    """Return the original's `content` with the ID of this clone, and without that of earlier ones."""
    others = (x for x in original.content.split() if not is_clone_id(x))
    return " ".join((*others, _content_id(clone_uuid)))


def unchanged_original(pool: Pool, clone: Vdi) -> Vdi | None:
    """Return the disk that a conversion's clone may replace, or None for any other VDI."""
    if (
        not clone.is_temporary
        or clone.job is None
        or clone.job.purpose is not JobPurpose.CONVERSION
    ):
        return None
    original = pool.vdis.get(VdiRef(pool.uuids.get(("VDI", clone.job.id), "")))
    if original is None or _content_id(clone.uuid) not in original.content.split():
        return None
    old, new = original.config, clone.config
    is_alike = (old.SR, old.virtual_size) == (new.SR, new.virtual_size)
    return original if is_alike and vbds_of_vdi(pool, original.ref) else None


def is_clone_id(content_id: str) -> bool:
    """Return whether an ID in a disk's `content` is that of a clone. No export has such an ID."""
    return content_id.startswith(_ID_PREFIX)


def _content_id(clone_uuid: str) -> str:
    return _ID_PREFIX + clone_uuid[len(_ID_PREFIX) :]
