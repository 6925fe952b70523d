"""Decides which disks a clean-up may delete together with a VM or snapshot (I36).

Users can attach any disk that they see to their snapshots and to the VMs that jobs create, while
clean-up runs with the pool's rights. It therefore deletes only disks that were created with the
VM (`Vbd.is_added` is false), that no other VM has, and that are not in an ISO library.
"""

from pool_master.core.rules.storage.disks import disks_of, vbds_of_vdi, vdi_in
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vbd, Vdi
from pool_master.core.state.vm import Vm
from shared.xenapi.enums import VmOperation


def own_disks(pool: Pool, vm: Vm) -> list[Vdi]:
    """Return the disks that a clean-up may delete together with the VM.

    CDs, ISOs, disks that have another VBD, and disks that were attached later (`Vbd.is_added`) are
    excluded. The result is empty if the VM's `destroy` is blocked, because clean-ups delete the
    disks first.
    """
    if VmOperation.DESTROY in vm.config.blocked_operations:
        return []
    return [vdi_in(pool, vbd) for vbd in disks_of(pool, vm) if has_own_disk(pool, vbd)]


def has_own_disk(pool: Pool, vbd: Vbd) -> bool:
    """Return whether a clean-up may delete the VBD's disk together with the VBD's VM.

    The disk must have no other VBD, must not be an ISO, and must not have been attached later
    (`Vbd.is_added`). The VBD must not be empty.
    """
    vdi = vdi_in(pool, vbd)
    sr = pool.srs.get(vdi.config.SR)
    is_iso = sr is not None and type_of(sr).has_isos
    return not (vbd.is_added or is_iso) and len(vbds_of_vdi(pool, vdi.ref)) == 1


def is_subject_to_cleanup(vm: Vm) -> bool:
    """Return whether a clean-up may delete disks of this VM: a snapshot, job VM or replica."""
    return bool(vm.is_a_snapshot or vm.job or vm.held_replica)
