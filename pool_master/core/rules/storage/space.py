"""The pool's estimates of disk data, for hosts that cannot read the disk themselves.

See docs/design/storage.md#free-space.
"""

from collections.abc import Mapping

from pool_master.core.rules.storage.disks import layers_of
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Sr, Vdi
from shared.xenapi.refs import PbdRef, SrRef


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


def unplanned_bytes(pool: Pool, sr: Sr, planned: Mapping[SrRef, int]) -> int:
    """Return the SR's free space after the bytes in `planned` have been written to their SRs.

    The result is negative if they do not fit.
    """
    free = sr.physical_size - sr.physical_utilisation - planned.get(sr.ref, 0)
    if sr.shared_space is None or not sr.shared_space.name:
        return free
    competing = sum(planned.get(x.ref, 0) for x in (sr, *srs_sharing_space(pool, sr)))
    return min(free, sr.shared_space.free - competing)


def srs_sharing_space(pool: Pool, sr: Sr) -> list[Sr]:
    """Return the other SRs on the same file system or ZFS pool of the SR's host."""
    if sr.shared_space is None or not (name := sr.shared_space.name):
        return []
    hosts = (pool.pbds[PbdRef(x)].host for x in pool.linked_refs("SR.PBDs", sr.ref))
    pbds = (pool.pbds[PbdRef(x)] for host in hosts for x in pool.linked_refs("host.PBDs", host))
    others = (pool.srs[x] for x in dict.fromkeys(pbd.SR for pbd in pbds) if x != sr.ref)
    return [x for x in others if x.shared_space is not None and x.shared_space.name == name]
