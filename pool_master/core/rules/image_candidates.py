"""Finds the images with which a disk of a restored pool could continue.

The evidence is the images that guests have open, the chains in the storage, and the lineage in the
names of images. Times are never evidence, because a merge or a copy changes them too.

See docs/design/event-log.md#disks-after-a-restore.
"""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

from pool_master.core.rules.host_conditions import is_stalled, storage_usage
from pool_master.core.rules.replica_queries import replicas_of
from pool_master.core.rules.storage.disks import (
    children_of,
    disks_of,
    hosts_with_access,
    layers_of,
    vbds_of_vdi,
    vdi_in,
)
from pool_master.core.rules.storage.lineage import lineage_of, was_created_as_replica
from pool_master.core.rules.storage.merges import images_above
from pool_master.core.state.derived import Index, cached
from pool_master.core.state.host import GuestImages
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.host_replication import ConfiguredReplication
from pool_master.core.state.storage import ChainFault, Doubt, RestoreResult, Sr, Vdi
from pool_master.core.state.vm import Vm
from shared.storage.disk_names import boot_image
from shared.xenapi.enums import VdiType
from shared.xenapi.refs import NULL_VDI, NULL_VM, HostRef, SrRef, VdiRef

UNVERIFIED_DISKS: Final = Index[Vdi]("vdis", lambda vdi: vdi.is_unverified)
UNCOMPARED_SRS: Final = Index[Sr]("srs", lambda sr: sr.comparison is not None)
DISKS_BY_RESULT: Final = Index[Vdi]("vdis", lambda vdi: vdi.restore_result)
DISKS_BY_LINEAGE: Final = Index[Vdi]("vdis", lambda vdi: vdi.managed and lineage_of(vdi))
UNREADABLE_DISKS: Final = Index[Vdi]("vdis", lambda vdi: is_unreadable(vdi) and vdi.config.SR)
_WITH_LEFTOVERS: Final = Index[Vm]("vms", lambda vm: bool(vm.replication and vm.replication.unused))
_BY_LOCATION: Final = Index[Vdi]("vdis", lambda vdi: vdi.location)
_BY_BOOT_IMAGE: Final = Index[Vdi](
    "vdis", lambda vdi: vdi.is_unverified and vdi.managed and boot_image(vdi.location)
)
# The last of this many scans accepts unreadable images. If it fails too, no disk waits for the SR.
COMPARISON_ATTEMPTS: Final = 3
UNRELATED_CANDIDATES_MAX: Final = 100
_DOUBTS: Final = {
    Doubt.RIVALS: "another image may have had its current data",
    Doubt.IMPORT: "an import into it has failed, so it may be partly overwritten",
}


class Assessment(NamedTuple):
    """The evidence about a disk that no guest has open.

    Attributes:
        candidates: the VDIs whose images may be the disk's current one, including the disk itself.
        doubt: the reason why a person must choose, or "" if the only candidate is certain.
        is_lasting: the doubt does not end with the scan of an SR, or with the loss of a candidate.
    """

    candidates: list[Vdi]
    doubt: str = ""
    is_lasting: bool = False


def is_compared(pool: Pool, vdi: Vdi) -> bool:
    """Return whether the VDI's record has been compared with its SR since the last restore."""
    return pool.srs[vdi.config.SR].comparison is None


def awaited_srs(pool: Pool) -> list[Sr]:
    """Return the uncompared SRs whose scan can be expected soon.

    A disk without a guest is not assessed until then. An SR that is inaccessible or keeps failing
    is a doubt instead (`unscanned_srs`).
    """
    return [
        sr
        for sr in UNCOMPARED_SRS.find(pool)
        if sr.comparison and sr.comparison.failures < COMPARISON_ATTEMPTS and scan_hosts(pool, sr)
    ]


@cached
def unscanned_srs(pool: Pool) -> tuple[SrRef, ...]:
    """Return the SRs that may have a later image of any disk, and that no user has skipped."""
    return tuple(
        x.ref for x in UNCOMPARED_SRS.find(pool) if x.comparison and x.comparison.is_awaited
    )


def scan_hosts(pool: Pool, sr: Sr) -> list[HostRef]:
    """Return the live hosts on which a scan of the SR would not stall."""
    usage = storage_usage(pool, [sr.ref])
    return [x for x in hosts_with_access(pool, [sr.ref]) if not is_stalled(pool, x, usage)]


def guests_with_images(pool: Pool) -> GuestImages:
    """Return the reported images of all guests whose disks have not been verified yet."""
    return {uuid: x for host in pool.hosts.values() for uuid, x in host.guest_images.items()}


def open_images(pool: Pool, *, except_vms: Sequence[Vm] = ()) -> frozenset[VdiRef]:
    """Return the VDIs that the `guests_with_images` have open, and the disks of their VMs."""
    refs: list[VdiRef] = []
    for uuid, images in guests_with_images(pool).items():
        if (vm := pool.vm_of_uuid(uuid)) not in except_vms:
            refs += [x.ref for name in images.values() for x in _images_named(pool, name)]
            refs += [vbd.config.VDI for vbd in (disks_of(pool, vm) if vm else ())]
    return frozenset(refs)


@cached
def _all_open_images(pool: Pool) -> frozenset[VdiRef]:
    return open_images(pool)


def _images_named(pool: Pool, name: str) -> list[Vdi]:
    """Return the VDIs with this image, or with this temporary overlay for a reset at boot."""
    return _BY_LOCATION.find(pool, name) or _BY_BOOT_IMAGE.find(pool, name)


def guest_disks(pool: Pool, vm: Vm, images: dict[str, str]) -> dict[str, Vdi] | None:
    """Return the VDI for each device of a guest, or None unless all its images are identified.

    A guest still writes to the base of its disk if a snapshot was interrupted before the switch.
    """
    disks, own = {}, [vdi_in(pool, vbd) for vbd in disks_of(pool, vm)]
    for device, name in images.items():
        found = _images_named(pool, name)
        if len(found) == 1 and not found[0].managed:
            found = [
                x for x in own if children_of(pool, found[0].ref) == (x.ref,) and not x.missing
            ]
        if len(found) != 1 or not is_compared(pool, found[0]) or is_unreadable(found[0]):
            return None
        disks[device] = found[0]
    return disks


def owners_of(pool: Pool, vdi: Vdi) -> list[Vm]:
    """Return the VMs, templates and snapshots that have a VBD for the disk."""
    refs = dict.fromkeys(vbd.config.VM for vbd in vbds_of_vdi(pool, vdi.ref))
    return [pool.vms[ref] for ref in refs if ref in pool.vms]


def is_found(vdi: Vdi) -> bool:
    """Return whether a restore has found the VDI's image, and no disk has adopted it."""
    return vdi.restore_result is RestoreResult.FOUND


def is_unreadable(vdi: Vdi) -> bool:
    """Return whether a restored pool could not read an image of the disk's chain."""
    return vdi.chain_fault is ChainFault.UNREADABLE


def may_be_unknown_base(pool: Pool, image: Vdi) -> bool:
    """Return whether an unreadable disk may depend on this base image or found disk."""
    is_possible = not image.managed or (is_found(image) and not is_unreadable(image))
    return is_possible and bool(UNREADABLE_DISKS.find(pool, image.config.SR))


def possible_overlays(pool: Pool, image: Vdi) -> list[Vdi]:
    """Return the unreadable disks that a write to this candidate could corrupt."""
    others = [x for x in UNREADABLE_DISKS.find(pool, image.config.SR) if x.ref != image.ref]
    if may_be_unknown_base(pool, image):
        return others
    return [x for x in others if lineage_of(x) == lineage_of(image)]


def is_auxiliary(pool: Pool, vdi: Vdi) -> bool:
    """Return whether the VDI is not a disk that guests write to, so that it needs no decision.

    That holds for base images, found disks, memory images, and the disks of snapshots and replicas.
    It also holds for a disk that a replication will delete, which must get no other disk's image.
    """
    is_memory = vdi.image_of != NULL_VM or vdi.config.type in {VdiType.SUSPEND, VdiType.CRASHDUMP}
    if not vdi.managed or vdi.is_a_snapshot or is_found(vdi) or is_memory:
        return True
    owners = owners_of(pool, vdi)
    return all(vm.is_a_snapshot for vm in owners) if owners else vdi.ref in _leftovers(pool)


@cached
def _leftovers(pool: Pool) -> frozenset[str]:
    replications = filter(None, (vm.replication for vm in _WITH_LEFTOVERS.find(pool)))
    return frozenset(ref for replication in replications for ref in replication.unused)


def successors_of(pool: Pool, disk: Vdi) -> list[Vdi]:
    """Return the other disks with the lineage of `disk` that were found, or that no VM has."""
    relatives = (x for x in DISKS_BY_LINEAGE.find(pool, lineage_of(disk)) if x.ref != disk.ref)
    return [x for x in relatives if is_found(x) or (is_unattached(pool, x) and not x.missing)]


def is_unattached(pool: Pool, vdi: Vdi) -> bool:
    """Return whether the VDI is a disk that belongs to no VM, and so can give its image away."""
    is_disk = vdi.managed and not vdi.is_a_snapshot and vdi.image_of == NULL_VM
    return is_disk and not vbds_of_vdi(pool, vdi.ref)


def replica_disks_of(pool: Pool, disk: Vdi) -> Iterator[Vdi]:
    """Yield the disks that would take the place of `disk` in a failover of its VM."""
    for vbd in vbds_of_vdi(pool, disk.ref):
        for replica in replicas_of(pool, pool.vms[vbd.config.VM]):
            for copy in disks_of(pool, replica):
                if copy.config.userdevice == vbd.config.userdevice:
                    yield vdi_in(pool, copy)


def assess(pool: Pool, disk: Vdi) -> Assessment:
    """Return the candidates for a disk that no guest has open, and any doubt about them."""
    own = [] if disk.missing and not disk.is_incomplete else [disk]
    images = (*own, *successors_of(pool, disk), *replica_disks_of(pool, disk))
    candidates = [x for x in {x.ref: x for x in images}.values() if is_compared(pool, x)]
    if not is_compared(pool, disk):
        return Assessment(candidates, "its SR has not been scanned since the restore")
    if is_unreadable(disk):
        has_rivals = any(x.ref != disk.ref for x in candidates)
        return Assessment(candidates, "an image of its chain is unreadable", is_lasting=has_rivals)
    if not candidates:
        return Assessment(_unrelated_candidates(pool, disk), "its image is gone")
    if doubt := _lasting_doubt(pool, disk, candidates):
        return Assessment(candidates, doubt, is_lasting=True)
    if unscanned_srs(pool) and not disk.is_a_snapshot:
        return Assessment(candidates, "an SR that has not been scanned may have a later image")
    return Assessment(candidates)


def _lasting_doubt(pool: Pool, disk: Vdi, candidates: list[Vdi]) -> str:
    if len(candidates) > 1:
        return "several images may have its current data"
    recorded = _DOUBTS[disk.doubt] if disk.doubt else ""
    return _failover_doubt(pool, disk) or _doubt(pool, disk, candidates[0]) or recorded


def _failover_doubt(pool: Pool, disk: Vdi) -> str:
    """Return a doubt if a failover, which leaves the disk's image as it is, may have happened."""
    for vm in owners_of(pool, disk):
        if vm.site_replication or vm.held_replica:
            return "the VM may have failed over to another site, or from it"
        if isinstance(vm.replication, ConfiguredReplication) or replicas_of(pool, vm):
            return "the VM may have failed over to a replica"
    return ""


def _doubt(pool: Pool, disk: Vdi, image: Vdi) -> str:
    """Return the reason why the only candidate may not be the disk's current image, or ""."""
    if image.is_incomplete:
        return "its image is unreadable, or was still being written at the time of the pool backup"
    if image.ref == disk.ref:
        return ""
    if may_be_unknown_base(pool, image):
        return "the only candidate may be the base of an unreadable image"
    if was_created_as_replica(image):
        return "the only candidate is a replica, which may be older"
    relatives = DISKS_BY_LINEAGE.find(pool, lineage_of(disk))
    has_rival = any(x.ref != disk.ref and not is_auxiliary(pool, x) for x in relatives)
    is_free = is_found(image) and is_unattached(pool, image)
    if has_rival or not is_free or image.ref in _all_open_images(pool):
        return "the only candidate may belong to another disk"
    size = max(x.config.virtual_size for x in layers_of(pool, image))
    return "the only candidate is smaller than its base" if image.config.virtual_size < size else ""


def _unrelated_candidates(pool: Pool, disk: Vdi) -> list[Vdi]:
    """Return the found disks that could be the disk's, if 0.2.0 has named them without a lineage.

    If some of them are based on the rest of the disk's chain, only these are returned.
    """
    size = disk.config.virtual_size
    refs = _found_disks(pool, size, disk.parent) or _found_disks(pool, size, NULL_VDI)
    return [pool.vdis[ref] for ref in refs]


@cached
def _found_disks(pool: Pool, size_min: int, base: VdiRef) -> tuple[VdiRef, ...]:
    """Return some of the unused found disks with at least this size: above `base`, unless null."""
    images = (
        images_above(pool, pool.vdis[base])
        if base in pool.vdis
        else DISKS_BY_RESULT.find(pool, RestoreResult.FOUND)
    )
    found = (x.ref for x in images if is_found(x) and x.config.virtual_size >= size_min)
    unused = (ref for ref in found if not vbds_of_vdi(pool, ref))
    return tuple(islice(unused, UNRELATED_CANDIDATES_MAX))
