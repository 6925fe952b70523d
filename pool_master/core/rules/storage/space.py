"""The pool's estimates of disk data, for hosts that cannot read the disk themselves.

See docs/design/storage.md#free-space.
"""

from pool_master.core.rules.storage.disks import layers_of
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vdi


def allocated_bytes(pool: Pool, vdi: Vdi) -> int:
    """Return an estimate of the data in a disk, as of the last measurement of its images.

    The result is positive, so that the destination of a migration monitors its space. It is 1 for a
    thick volume, whose allocation says nothing about its data. For a disk in Ceph, it omits the data
    that is shared with snapshots and ancestors.
    """
    if (kind := type_of(pool.srs[vdi.config.SR])).is_thick:
        return 1
    if kind.has_linked_disks:
        return max(1, vdi.physical_utilisation)
    in_chain = sum(layer.physical_utilisation for layer in layers_of(pool, vdi))
    return max(1, min(in_chain, vdi.config.virtual_size))
