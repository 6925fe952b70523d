"""SR.get_usage: what fills an SR, and whose it is.

Rules: an image counts once. One on which the disks of several VMs are built, as after a clone, is of none of them. What only
snapshots need counts as theirs, as deleting them sets it free.
"""

from collections import defaultdict
from typing import Final

from pool_master.core.rules.calls import call
from pool_master.core.rules.disks import layers_of, vbds_of_vdi
from pool_master.core.rules.sr_types import type_of
from pool_master.core.schema.datamodel import STRING, map_of, query, set_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Sr, Vdi
from shared.xenapi.refs import NULL_VM, VdiRef, VmRef

# A VM, and whether it is a snapshot of it that needs the image.
Need = tuple[VmRef, bool]
SHARED: Final = "images that several VMs share"


@call(query, returns=set_of(map_of(STRING, STRING)))
def get_usage(pool: Pool, self: Sr) -> list[dict[str, str]]:
    """vmpool's own: what fills the SR, the largest first: of each VM the bytes that its `disks` and its `snapshots` take.

    Each has the `name_label` and the reference `VM`, which is null for a disk that no VM has, and for ISOs and images that
    several VMs share; these have `is_shared`.
    """
    needs: defaultdict[VdiRef, set[Need]] = defaultdict(set)
    for vdi in pool.vdis.values():
        if vdi.managed:
            for layer in layers_of(pool, vdi):
                needs[layer.ref] |= _needs_of(pool, vdi)
    bytes_of: defaultdict[tuple[VmRef, str], list[int]] = defaultdict(lambda: [0, 0])
    for vdi in pool.vdis.values():
        if self.ref == vdi.config.SR and vdi.physical_utilisation:
            owner, name = _owner_of(pool, vdi, {vm for vm, _ in needs[vdi.ref]})
            is_kept = bool(needs[vdi.ref]) and all(is_kept for _, is_kept in needs[vdi.ref])
            bytes_of[owner, name][is_kept] += vdi.physical_utilisation
    found = sorted(bytes_of.items(), key=lambda entry: (-sum(entry[1]), entry[0]))
    return [
        {
            "VM": vm,
            "name_label": name,
            "disks": str(disks),
            "snapshots": str(snapshots),
            **({"is_shared": "true"} if name == SHARED or type_of(self).has_isos else {}),
        }
        for (vm, name), (disks, snapshots) in found
    ]


def _needs_of(pool: Pool, vdi: Vdi) -> set[Need]:
    """Return who needs the disk: VMs and, for what snapshots have, the VMs of which they are."""
    users = {vbd.config.VM for vbd in vbds_of_vdi(pool, vdi.ref)} | {vdi.image_of} - {NULL_VM}
    found = set()
    for user in users:
        vm = pool.vms.get(user)
        if vm is not None:
            origin = vm.snapshot_of if vm.snapshot_of in pool.vms else vm.ref
            found.add((origin, vm.is_a_snapshot))
    origin = pool.vdis.get(vdi.snapshot_of)
    if not found and origin is not None:
        return {(vm, True) for vm, _ in _needs_of(pool, origin)}
    return found


def _owner_of(pool: Pool, vdi: Vdi, vms: set[VmRef]) -> tuple[VmRef, str]:
    if type_of(pool.srs[vdi.config.SR]).has_isos:
        return NULL_VM, vdi.location
    if len(vms) > 1:
        return NULL_VM, SHARED
    for vm in vms:
        return vm, pool.vms[vm].config.name_label
    return NULL_VM, vdi.config.name_label or vdi.location
