"""Removes the snapshots that cannot affect a failover from the state that a forecast simulates.

Snapshots and their images are most of a real pool's state, and each simulated master has its own
copy of that state. A restart needs none of them, unless its VM fails over to a replica.

A snapshot is kept if it concerns replication, has a memory image, or has an operation in flight. A
tree of images is kept whole if such a snapshot or a replicated VM uses it, or if any of its images
is busy or missing. In every other tree, the remaining disks lose their backing images, so that the
simulated pool has nothing to merge.
"""

from collections import defaultdict
from collections.abc import Container, Iterator

from pool_master.core.rules.storage.disks import children_of, layers_of, vbds_of_vdi
from pool_master.core.state.pool import TABLE_TYPES, Pool
from pool_master.core.state.savepoint import SCALARS
from pool_master.core.state.storage import Vdi
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.xenapi.refs import NULL_VDI, NULL_VM, VdiRef
from vmpool.simulator.runs.incident import Incident


def without_snapshots(incident: Incident) -> Incident:
    """Return the pool without the snapshots and images that no failover needs.

    The argument is unchanged, and the result shares its records.
    """
    pool = incident.pool
    removed: set[str] = set()
    for vm in (vm for vm in pool.vms.values() if _is_removable(pool, vm)):
        removed.update((vm.ref, vm.metrics, *vm.VTPMs))
        removed.update(pool.linked_refs("VM.VBDs", vm.ref), pool.linked_refs("VM.VIFs", vm.ref))
    if not removed:
        return incident
    removed.update(list(_removable_images(pool, removed)))
    reduced = _copy_without(pool, removed)
    for vm in [vm for vm in reduced.vms.values() if vm.parent in removed]:
        reduced.put(with_changes(vm, parent=NULL_VM))
    for vdi in [vdi for vdi in reduced.vdis.values() if vdi.parent in removed]:
        reduced.put(with_changes(vdi, parent=NULL_VDI))
    return Incident(reduced)


def _is_removable(pool: Pool, vm: Vm) -> bool:
    origin = pool.vms.get(vm.snapshot_of)
    if not vm.is_a_snapshot or origin is None or vm.suspend_VDI != NULL_VDI or vm.VUSBs:
        return False
    return not vm.replicates and _is_idle(vm) and _is_idle(origin)


def _is_idle(vm: Vm) -> bool:
    return vm.replication is None and not vm.current_operations


def _removable_images(pool: Pool, removed: Container[str]) -> Iterator[VdiRef]:
    """Yield the disks of the `removed` snapshots and the backing images, of the trees that allow it."""
    trees = defaultdict[VdiRef, list[Vdi]](list)
    roots: dict[VdiRef, VdiRef] = {}
    for vdi in pool.vdis.values():
        root = roots[vdi.ref] = roots.get(vdi.parent) or layers_of(pool, vdi)[-1].ref
        trees[root].append(vdi)
    for images in trees.values():
        if all(_allows_flattening(pool, image, images[0], removed) for image in images):
            for image in images:
                vbds = vbds_of_vdi(pool, image.ref)
                is_backing = not image.managed and children_of(pool, image.ref)
                if is_backing or (vbds and all(vbd.ref in removed for vbd in vbds)):
                    yield image.ref


def _allows_flattening(pool: Pool, image: Vdi, first: Vdi, removed: Container[str]) -> bool:
    """Return whether an image is idle, in the SR of its tree's `first` image, and not needed."""
    if image.current_operations or image.missing or image.image_of != NULL_VM:
        return False
    users = (pool.vms[x.config.VM] for x in vbds_of_vdi(pool, image.ref) if x.ref not in removed)
    is_needed = any(vm.is_a_snapshot or not _is_idle(vm) for vm in users)
    return image.config.SR == first.config.SR and not is_needed


def _copy_without(pool: Pool, removed: Container[str]) -> Pool:
    """Return a copy of the pool without these objects, and without their entries in any index."""
    copy = Pool(**{name: getattr(pool, name) for name in SCALARS})
    for name in (*TABLE_TYPES, "stamps"):
        if name not in {"links", "uuids"}:
            table = getattr(copy, name)
            for key, record in getattr(pool, name).items():
                if key not in removed:
                    table[key] = record
    for key, refs in pool.links.items():
        if key[1] not in removed and (left := tuple(x for x in refs if x not in removed)):
            copy.links[key] = left
    for key, ref in pool.uuids.items():
        if ref not in removed:
            copy.uuids[key] = ref
    return copy
