"""Plans the migration of a VM to a host: which disks move to which SRs, and which CDs are ejected.

This is the only place that chooses destination SRs (ADR 152). Clients show the plan, and request it
with the option MOVE_DISKS of VM.pool_migrate. A plan does not mean that the VM can migrate.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple

from pool_master.core.rules.storage.disks import (
    can_access_sr,
    disks_of,
    inaccessible_media,
    vdi_in,
)
from pool_master.core.rules.storage.space import allocated_bytes
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.host_replication import ConfiguredReplication
from pool_master.core.state.storage import Sr, Vbd, Vdi
from pool_master.core.state.vm import Vm
from shared.storage.space_reserve import reserve_bytes
from shared.xenapi.errors import OperationNotAllowed, SrFull, VmRequiresSr
from shared.xenapi.refs import NULL_SR, HostRef, PbdRef, SrRef, VdiRef

# The options of VM.pool_migrate that let disks move, and that name their destination SR.
MOVE_DISKS: Final = "move_disks"
DESTINATION_SR: Final = "sr"


class MigrationPlan(NamedTuple):
    """The changes of storage that a migration needs.

    Attributes:
        vdi_map: the destination SR of each disk of the VM that moves.
        ejected: the CD drives whose media the host cannot access.
    """

    vdi_map: dict[VdiRef, SrRef]
    ejected: tuple[Vbd, ...]


def plan_migration(pool: Pool, vm: Vm, host: HostRef, sr: SrRef = NULL_SR) -> MigrationPlan:
    """Return the plan for moving a VM or template to `host`.

    With `sr`, all disks move to that SR. Otherwise only the disks that the host cannot access move,
    to the SRs that `choose_srs` returns.

    Raises:
        VmRequiresSr: the host cannot access `sr`.
        XenApiError: as for `choose_srs`.
    """
    disks = [vdi_in(pool, vbd) for vbd in disks_of(pool, vm)]
    if sr != NULL_SR:
        if not can_access_sr(pool, host, sr):
            raise VmRequiresSr(vm.ref, sr)
        vdi_map = {vdi.ref: sr for vdi in disks if sr != vdi.config.SR}
    else:
        moving = [vdi for vdi in disks if not can_access_sr(pool, host, vdi.config.SR)]
        replication = vm.replication
        preferred = replication.sr if isinstance(replication, ConfiguredReplication) else NULL_SR
        vdi_map = choose_srs(pool, moving, host, preferred=preferred)
    return MigrationPlan(vdi_map, tuple(inaccessible_media(pool, vm.ref, [host])))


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
    candidates = _srs_for_disks(pool, host) if disks else []
    if disks and not candidates:
        name = pool.hosts[host].name_label
        raise OperationNotAllowed(
            f"{name} has no SR for disks; create one with `vmpool sr create`, or choose another host"
        )
    chosen, planned = dict[VdiRef, SrRef](), Counter[SrRef]()
    for vdi in sorted(disks, key=lambda x: allocated_bytes(pool, x), reverse=True):
        free = {sr.ref: free_bytes(sr) - planned[sr.ref] for sr in candidates}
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


def _srs_for_disks(pool: Pool, host: HostRef) -> list[Sr]:
    """Return the SRs for disks that the host has plugged."""
    pbds = (pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("host.PBDs", host))
    srs = (pool.srs[pbd.SR] for pbd in pbds if pbd.currently_attached)
    return [sr for sr in srs if not (type_of(sr).has_isos or sr.content_type == "iso")]


def free_bytes(sr: Sr) -> int:
    """Return the space that copies may use in the SR. It is negative within the SR's reserve."""
    reserve = reserve_bytes(sr.physical_size, sr.space_reserve)
    return sr.physical_size - sr.physical_utilisation - reserve


def _needed_bytes(pool: Pool, vdi: Vdi, sr: Sr) -> int:
    return vdi.config.virtual_size if type_of(sr).is_thick else allocated_bytes(pool, vdi)
