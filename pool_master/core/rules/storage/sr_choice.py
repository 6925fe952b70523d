"""Chooses the SRs that receive disks on a host, for migrations and installations.

See docs/design/migration.md#mirrored-disks.
"""

from collections import Counter
from collections.abc import Mapping, Sequence

from pool_master.core.rules.storage.space import allocated_bytes, unplanned_bytes
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Sr, Vdi
from shared.storage.space_reserve import reserve_bytes
from shared.xenapi.errors import OperationNotAllowed, SrFull
from shared.xenapi.refs import NULL_SR, HostRef, PbdRef, SrRef, VdiRef


def choose_srs(
    pool: Pool, disks: Sequence[Vdi], host: HostRef, *, preferred: SrRef = NULL_SR
) -> dict[VdiRef, SrRef]:
    """Return an SR on `host` for each of these disks.

    Of the SRs with space for a disk, the order of preference is: `preferred`, an SR that receives
    another of the disks, a local SR, an SR of the disk's current type, and the most free space.

    Raises:
        OperationNotAllowed: the host has no SR for disks.
        SrFull: no SR has space for one of the disks.
    """
    candidates = srs_for_disks(pool, host) if disks else []
    if disks and not candidates:
        name = pool.hosts[host].name_label
        raise OperationNotAllowed(
            f"{name} has no SR for disks; create one with `vmpool sr create`, or choose another host"
        )
    chosen, planned = dict[VdiRef, SrRef](), Counter[SrRef]()
    for vdi in sorted(disks, key=lambda x: allocated_bytes(pool, x), reverse=True):
        free = {sr.ref: free_bytes(pool, sr, planned) for sr in candidates}
        needed = {sr.ref: _needed_bytes(pool, vdi, sr) for sr in candidates}
        fitting = [x for x in candidates if not x.physical_size or needed[x.ref] <= free[x.ref]]
        if not fitting:
            largest = max(free, key=free.__getitem__)
            raise SrFull(str(needed[largest]), str(max(0, free[largest])))
        kind = pool.srs[vdi.config.SR].type
        *_, best = max(
            (x.ref == preferred, x.ref in planned, not x.shared, x.type == kind, free[x.ref], x.ref)
            for x in fitting
        )
        chosen[vdi.ref] = best
        planned[best] += needed[best]
    return {vdi.ref: chosen[vdi.ref] for vdi in disks}


def srs_for_disks(pool: Pool, host: HostRef) -> list[Sr]:
    """Return the SRs for disks that the host has plugged."""
    pbds = (pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("host.PBDs", host))
    srs = (pool.srs[pbd.SR] for pbd in pbds if pbd.currently_attached)
    return [sr for sr in srs if not (type_of(sr).has_isos or sr.content_type == "iso")]


def free_bytes(pool: Pool, sr: Sr, planned: Mapping[SrRef, int]) -> int:
    """Return the space that copies may use in the SR, besides the bytes that are `planned`.

    The result is negative within the SR's reserve.
    """
    return unplanned_bytes(pool, sr, planned) - reserve_bytes(sr.physical_size, sr.space_reserve)


def _needed_bytes(pool: Pool, vdi: Vdi, sr: Sr) -> int:
    return vdi.config.virtual_size if type_of(sr).is_thick else allocated_bytes(pool, vdi)
