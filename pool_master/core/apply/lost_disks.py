"""Maintains `Vm.lost_disks`, the disks of a VM that have vanished from the pool's storage (I60).

A disk has vanished if a scan does not find it, or if no host has a PBD for its SR any more. It keeps
its VBD until the pool forgets it. The VM would then look complete: it would start without the disk,
and its backups and replicas would replace those with the data. The entry therefore outlives the VBD,
until the disk returns or a user accepts the loss (vm/disk_loss.py).

The state follows from the storage events, so it changes in the same log record as the disk.
"""

from collections.abc import Iterable

from pool_master.core.rules.access.replicator import source_of
from pool_master.core.rules.storage.disks import disks_of, vbds_of_vdi, vdi_in
from pool_master.core.rules.storage.lineage import lineage_of
from pool_master.core.state.lost_disk import LostDisk
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.storage import Vbd, Vdi
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.xenapi.enums import VbdType
from shared.xenapi.refs import NULL_VBD, PbdRef, SrRef, VdiRef


def refresh_users_of_disk(pool: Pool, ref: VdiRef) -> Touched:
    """Update the lost disks of the VMs that have this VDI, which has changed."""
    if (vdi := pool.vdis.get(ref)) is None or not pool.linked_refs("VDI.VBDs", ref):
        return []
    has_vanished, touched = _has_vanished(pool, vdi), Touched()
    for vbd in vbds_of_vdi(pool, ref):
        if (vm := pool.vms.get(vbd.config.VM)) and (has_vanished or vm.lost_disks):
            touched += refresh_vm(pool, vm)
    return touched


def refresh_users_of_srs(pool: Pool, srs: Iterable[SrRef]) -> Touched:
    """Update the lost disks of the VMs in the SRs that have lost their last PBD, or got a first."""
    changed = (sr for sr in srs if len(pool.linked_refs("SR.PBDs", sr)) <= 1)
    disks = (VdiRef(ref) for sr in changed for ref in pool.linked_refs("SR.VDIs", sr))
    return [touched for ref in disks for touched in refresh_users_of_disk(pool, ref)]


def refresh_vm(pool: Pool, vm: Vm) -> Touched:
    """Update the VM's lost disks from its VBDs. A user who removes a VBD accepts that loss."""
    vbds = [vbd for vbd in disks_of(pool, vm) if vbd.config.VDI in pool.vdis]
    entries = {vbd.ref: _entry(vbd, vdi_in(pool, vbd)) for vbd in vbds}
    vanished = [entries[x.ref] for x in vbds if _has_vanished(pool, vdi_in(pool, x))]
    forgotten = [
        lost
        for lost in vm.lost_disks
        if lost.vbd == NULL_VBD and not any(_replaces(vm, x, lost) for x in entries.values())
    ]
    lost_disks = (*forgotten, *vanished)
    return [] if lost_disks == vm.lost_disks else pool.put(with_changes(vm, lost_disks=lost_disks))


def record_dropped_disk(pool: Pool, vbd: Vbd, vdi: Vdi, *, is_lost: bool) -> Touched:
    """Update the lost disks of a VM whose VBD has just been deleted together with its VDI.

    `is_lost` is false if a user has removed this disk on purpose.
    """
    if (vm := pool.vms.get(vbd.config.VM)) is None or vbd.config.type is not VbdType.DISK:
        return []
    others = tuple(x for x in vm.lost_disks if x.vbd != vbd.ref)
    lost_disks = (*others, with_changes(_entry(vbd, vdi), vbd=NULL_VBD)) if is_lost else others
    return [] if lost_disks == vm.lost_disks else pool.put(with_changes(vm, lost_disks=lost_disks))


def is_out_of_reach(pool: Pool, vdi: Vdi) -> bool:
    """Return whether the disk has vanished, or no host has plugged its SR."""
    pbds = (pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("SR.PBDs", vdi.config.SR))
    return _has_vanished(pool, vdi) or not any(pbd.currently_attached for pbd in pbds)


def _has_vanished(pool: Pool, vdi: Vdi) -> bool:
    # An incomplete disk is still being written, and a pool restore has its own alert.
    is_missing = vdi.missing and not (vdi.is_incomplete or vdi.is_unverified)
    return is_missing or not pool.linked_refs("SR.PBDs", vdi.config.SR)


def _entry(vbd: Vbd, vdi: Vdi) -> LostDisk:
    return LostDisk(
        userdevice=vbd.config.userdevice,
        name=vdi.config.name_label or vdi.uuid,
        image=lineage_of(vdi) or vdi.location,
        vbd=vbd.ref,
    )


def _replaces(vm: Vm, disk: LostDisk, lost: LostDisk) -> bool:
    """Return whether a disk of the VM is the lost one, or continues it as a revert or replica does.

    The replica of another pool's VM gets all its data again in a new disk.
    """
    return disk.image == lost.image or bool(source_of(vm) and disk.userdevice == lost.userdevice)
