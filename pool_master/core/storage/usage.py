"""SR.get_usage, which attributes the used space of an SR to VMs.

Each image is counted once. An image that the disks of several VMs share, as after a clone, is
attributed to none of them. An image that only snapshots need counts as snapshot space, because
deleting them releases it.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import Any, Final

from pool_master.core.rules.calls import call
from pool_master.core.rules.storage.disks import layers_of, vbds_of_vdi
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.schema.datamodel import STRING, map_of, query, set_of
from pool_master.core.schema.streaming import Part, Steps, Streamed, batches, collect
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Sr, Vdi
from shared.xenapi.refs import NULL_VM, VdiRef, VmRef

# A VM that needs an image, and whether it needs it only through a snapshot.
ImageUser = tuple[VmRef, bool]
SHARED: Final = "images that several VMs share"
_VDIS_PER_PART: Final = 200


@call(query, returns=set_of(map_of(STRING, STRING)), has_steps=True)
def get_usage(pool: Pool, self: Sr) -> Steps[Any]:
    """vmpool extension: return the used space of the SR by VM, largest first.

    Each entry has `name_label`, the reference `VM`, and the bytes that its `disks` and its
    `snapshots` occupy. `VM` is null for a disk without a VM. It is also null for ISOs and for
    images that several VMs share, which have the key `is_shared`.
    """
    with pool.view() as view:
        return (yield from collect(Streamed(False, _usage_parts(view, self))))


def _usage_parts(pool: Pool, sr: Sr) -> Iterator[Part]:
    # A disk's layers are in the disk's SR.
    refs = pool.linked_refs("SR.VDIs", sr.ref)
    needs: dict[VdiRef, tuple[ImageUser, ...]] = {}
    for batch in batches(refs, _VDIS_PER_PART):
        for vdi in (pool.vdis[VdiRef(ref)] for ref in batch):
            users = _users_of(pool, vdi) if vdi.managed else set()
            for layer in layers_of(pool, vdi) if users else ():
                needs[layer.ref] = _merge_users(needs.get(layer.ref, ()), users)
        yield []
    bytes_of: defaultdict[tuple[VmRef, str, bool], list[int]] = defaultdict(lambda: [0, 0])
    for batch in batches(refs, _VDIS_PER_PART):
        for vdi in (pool.vdis[VdiRef(ref)] for ref in batch):
            if vdi.physical_utilisation:
                needed_by = needs.get(vdi.ref, ())
                owner = _owner_of(pool, vdi, {vm for vm, _ in needed_by})
                is_snapshot = bool(needed_by) and all(is_via for _, is_via in needed_by)
                bytes_of[owner][is_snapshot] += vdi.physical_utilisation
        yield []
    found = sorted(bytes_of.items(), key=lambda entry: (-sum(entry[1]), entry[0]))
    for entries in batches(found, _VDIS_PER_PART):
        yield [
            {
                "VM": vm,
                "name_label": name,
                "disks": str(disks),
                "snapshots": str(snapshots),
                **({"is_shared": "true"} if is_shared else {}),
            }
            for (vm, name, is_shared), (disks, snapshots) in entries
        ]


def _merge_users(known: tuple[ImageUser, ...], more: set[ImageUser]) -> tuple[ImageUser, ...]:
    """Return enough of both to tell whether several VMs need an image, and whether any directly.

    A template's image can have thousands of users.
    """
    return tuple(sorted({*known, *more}, key=lambda user: (user[1], user[0]))[:3])


def _users_of(pool: Pool, vdi: Vdi) -> set[ImageUser]:
    """Return a pair (VM, whether through a snapshot) for each user of a disk.

    A VM snapshot counts for the VM that it was taken of, if that VM exists. A VDI snapshot without
    users counts for the users of its source disk.
    """
    users = {vbd.config.VM for vbd in vbds_of_vdi(pool, vdi.ref)} | {vdi.image_of} - {NULL_VM}
    found = set()
    for user in users:
        vm = pool.vms.get(user)
        if vm is not None:
            origin = vm.snapshot_of if vm.snapshot_of in pool.vms else vm.ref
            found.add((origin, vm.is_a_snapshot))
    origin = pool.vdis.get(vdi.snapshot_of)
    if not found and origin is not None:
        return {(vm, True) for vm, _ in _users_of(pool, origin)}
    return found


def _owner_of(pool: Pool, vdi: Vdi, vms: set[VmRef]) -> tuple[VmRef, str, bool]:
    """Return the VM (or NULL_VM), the label and `is_shared` for an image that `vms` need."""
    if type_of(pool.srs[vdi.config.SR]).has_isos:
        return NULL_VM, vdi.location, True
    if len(vms) > 1:
        return NULL_VM, SHARED, True
    for vm in vms:
        return vm, pool.vms[vm].config.name_label, False
    return NULL_VM, vdi.config.name_label or vdi.location, False
