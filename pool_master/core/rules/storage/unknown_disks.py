"""Creates VDI records for disks that a scan or VDI.introduce finds in an SR.

A disk is recorded as it is found. A disk that backs other disks becomes an unmanaged base image. A
disk whose own base is missing or outside its SR stays unknown. Disks that a running operation is
creating are skipped, as are disks that were created or deleted during the scan. The next scan
handles them.
"""

from collections.abc import Iterator
from typing import Final

from pool_master.core.log.storage_events import PbdScanScheduled, VdiCreated, VdiRebased
from pool_master.core.rules.storage.disks import destination_vdis, pbd_of
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import NewDisk, StorageOperationRecord, StorageTask, VdiConfig
from pool_master.core.state.task import Operation
from pool_master.core.state.with_changes import with_changes
from shared.limits.names import is_image_format
from shared.protocol.storage import UNKNOWN_CHILD_ADVICE, DiskObservation, StorageObservation
from shared.xenapi.errors import HostNotLive, SrBackendFailure, SrBusy
from shared.xenapi.refs import NULL_VDI, SrRef, VdiRef, derive, derive_ref

SCANNING_TASKS: Final = (StorageTask.SCAN, StorageTask.INTRODUCE)
# XenAPI's name for a base image.
BASE_COPY: Final = "base copy"
_OUTAGE_CODES: Final = (SrBackendFailure.code, SrBusy.code)


def may_have_left_disks(pool: Pool, operation: StorageOperationRecord, error_code: str) -> bool:
    """Return whether a failed operation may have changed its SRs, so that they need a scan.

    A host that has lost its lease no longer tracks the operation. A host that cannot reach a shared
    LUN, or gets no lock for it, cannot remove the volumes that it has created. The same holds for
    linked disks, which would keep their sources' data from being freed.
    """
    is_on_lun = any(type_of(pool.srs.get(x.config.SR)).needs_fencing for x in operation.new_disks)
    is_exposed = is_on_lun or any(x.is_linked for x in operation.new_disks)
    return error_code == HostNotLive.code or (is_exposed and error_code in _OUTAGE_CODES)


def record_abandoned_image(
    operation: StorageOperationRecord, purpose: str, config: VdiConfig, location: str
) -> VdiCreated:
    """Return the event that records an image which may exist, so that a scan deletes it."""
    return VdiCreated(
        vdi=VdiRef(derive_ref(operation.identity, purpose)),
        uuid=derive(operation.identity, purpose),
        config=with_changes(config, name_label=BASE_COPY, read_only=True),
        location=location,
        format=location.rpartition(".")[2],
        managed=False,
        is_incomplete=True,
    )


def may_have_changed_volume(pool: Pool, operation: StorageOperationRecord, error_code: str) -> bool:
    """Return whether a failed deletion or resize on a shared LUN may still have taken effect.

    An LVM command that has timed out is not killed, and can complete later. An outage can also
    interrupt the operation between two of its LVM commands.
    """
    is_change = operation.kind in {StorageTask.DESTROY, StorageTask.RESIZE}
    is_on_lun = type_of(pool.srs.get(operation.sr)).needs_fencing
    return is_change and is_on_lun and error_code in _OUTAGE_CODES


def has_found_unknown_child(error_info: tuple[str, ...]) -> bool:
    """Return whether a host has refused a merge because of an image that the log does not link.

    An example is the unused overlay that a pool restore cuts from its chain.
    """
    is_backend_failure = error_info[:1] == (SrBackendFailure.code,)
    return is_backend_failure and error_info[-1].endswith(UNKNOWN_CHILD_ADVICE)


def mark_changed_during_scan(pool: Pool, sr: SrRef, name: str) -> None:
    """Record in the SR's running scans that the disk `name` was just created or deleted.

    Their results for that disk may be outdated.
    """
    for task, operation in pool.in_flight(StorageOperationRecord).items():
        if operation.sr == sr and operation.kind in SCANNING_TASKS:
            gone = (*operation.gone, _stem(name))
            pool.operations[task] = with_changes(operation, gone=gone)


def is_outdated(scan: StorageOperationRecord, location: str) -> bool:
    """Return whether the disk at `location` was created or deleted while the scan was running."""
    return _stem(location) in scan.gone


def is_plain_location(location: str) -> bool:
    """Return whether a location that a host reported is a plain, printable name inside the SR.

    A path is refused because it could lead to any file of another host.
    """
    return location.isprintable() and "/" not in location and location not in {"", ".", ".."}


def discovery_events(
    pool: Pool,
    operation: StorageOperationRecord,
    seen: StorageObservation,
    *,
    new_disk: NewDisk | None = None,
    location: str = "",
) -> list[VdiCreated]:
    """Return the events that create VDIs for the unknown disks in `seen`, bases first.

    A disk that backs others becomes an unmanaged, read-only base image. A disk is skipped if its
    name or format is invalid, if its base is missing or is a managed disk, or if an image of its
    chain is being created or has changed during the scan.

    With `location`, only that disk and the bases that it needs are created. `new_disk` then
    supplies its identity and settings.
    """
    known = {
        pool.vdis[VdiRef(ref)].location: VdiRef(ref)
        for ref in pool.linked_refs("SR.VDIs", operation.sr)
    }
    disks = {
        disk.location: disk
        for disk in seen.disks
        if is_plain_location(disk.location) and is_image_format(disk.format)
    }
    bases = {disk.backing for disk in disks.values() if disk.backing}
    skipped = set(names_to_skip(pool, operation))
    events: list[VdiCreated] = []
    for chain in (_unknown_chain(disks, known, disk) for disk in disks.values()):
        if location and (not chain or chain[-1].location != location):
            continue
        if any(_stem(disk.location) in skipped for disk in chain):
            continue
        for disk in chain:
            if disk.location in known or not _has_stable_base(pool, known, disk):
                continue
            introduced = new_disk if disk.location == location else None
            created = _creation_event(pool, operation, disk, introduced)
            parent = known[disk.backing] if disk.backing else NULL_VDI
            is_base = disk.location in bases
            config = created.config
            if is_base:
                config = with_changes(config, name_label=BASE_COPY, read_only=True)
            events.append(with_changes(created, parent=parent, managed=not is_base, config=config))
            known[disk.location] = created.vdi
    return events


def rebase_events(
    pool: Pool, sr: SrRef, seen: StorageObservation, new: list[VdiCreated]
) -> list[VdiRebased]:
    """Return events that correct known disks whose base in the SR differs from the log.

    `new` are the disks that the same scan has discovered.

    A host that fails during a clone leaves such a difference. Without the correction, the base
    would be deleted with the clone, and the original disk would lose its content.

    Three cases are not corrected. After a merge whose end was never reported, the log is right: the
    lower image may lack the merged data, and the disk's next host undoes the merge. An abandoned
    image is about to be deleted, so its base is recorded only if nothing else needs that base,
    which is then deleted with it. An unused overlay that a pool restore has found on a disk is not
    linked to that disk, because a disk with a child cannot be snapshotted, moved or deleted.
    """
    refs = {created.location: created.vdi for created in new}
    vdis = [pool.vdis[VdiRef(ref)] for ref in pool.linked_refs("SR.VDIs", sr)]
    refs |= {vdi.location: vdi.ref for vdi in vdis}
    built_on = {disk.location: refs.get(disk.backing or "", NULL_VDI) for disk in seen.disks}
    below = {vdi.ref: built_on.get(vdi.location, NULL_VDI) for vdi in vdis}
    abandoned = {vdi.location for vdi in vdis if vdi.is_incomplete and not vdi.managed}
    needed = {parent for location, parent in built_on.items() if location not in abandoned}
    needed |= {vdi.parent for vdi in vdis if vdi.location not in abandoned}
    needed |= {vdi.ref for vdi in vdis if vdi.managed}
    disks = {vdi.ref for vdi in vdis if vdi.managed and not vdi.is_incomplete}
    return [
        VdiRebased(vdi=vdi.ref, parent=parent, is_found=True)
        for vdi in vdis
        if not (vdi.is_incomplete and below[vdi.ref] in disks)
        and (vdi.location not in abandoned or below[vdi.ref] not in needed)
        and (parent := below[vdi.ref]) not in {NULL_VDI, vdi.parent, below.get(vdi.parent)}
    ]


def _unknown_chain(
    disks: dict[str, DiskObservation], known: dict[str, VdiRef], disk: DiskObservation
) -> list[DiskObservation]:
    """Return the disk preceded by its unknown bases.

    The result is empty if the disk is known, a base is missing, or the chain has a cycle.
    """
    chain: list[DiskObservation] = []
    name: str | None = disk.location
    while name and name not in known:
        below = disks.get(name)
        if below is None or below.backing is None or below in chain:
            return []
        chain.insert(0, below)
        name = below.backing
    return chain


def _has_stable_base(pool: Pool, known: dict[str, VdiRef], disk: DiskObservation) -> bool:
    """Return whether the disk has no base, or an unmanaged one. A managed base could be written to."""
    if not disk.backing:
        return True
    below = pool.vdis.get(known[disk.backing]) if disk.backing in known else None
    # A base that is not in the log yet has just been recorded as a base by this scan.
    return disk.backing in known and (below is None or not below.managed)


def _creation_event(
    pool: Pool,
    operation: StorageOperationRecord,
    disk: DiskObservation,
    new_disk: NewDisk | None,
) -> VdiCreated:
    """Return the event that records a found disk.

    `new_disk` supplies its identity and settings. If it is None, the disk's UUID is its file name
    without the suffix, or a derived UUID if that is taken.
    """
    if new_disk is None:
        purpose, stem = f"VDI/{disk.location}", _stem(disk.location)
        free = stem if ("VDI", stem) not in pool.uuids else derive(operation.identity, purpose)
        config = VdiConfig(SR=operation.sr, virtual_size=disk.virtual_size)
        vdi = VdiRef(derive_ref(operation.identity, purpose))
        new_disk = NewDisk(vdi=vdi, uuid=free, config=config)
    return VdiCreated(
        vdi=new_disk.vdi,
        uuid=new_disk.uuid,
        config=with_changes(new_disk.config, virtual_size=disk.virtual_size),
        location=disk.location,
        format=disk.format,
        physical_utilisation=disk.physical_utilisation,
        is_found=True,
    )


def names_to_skip(pool: Pool, operation: StorageOperationRecord) -> Iterator[str]:
    """Yield the names of disks that other operations are creating, or changed during the scan."""
    yield from operation.gone
    for other in pool.in_flight(StorageOperationRecord).values():
        for new_disk in () if other.task == operation.task else other.new_disks:
            yield new_disk.uuid
            if new_disk.base:
                yield new_disk.base


def repeat_for_drafts(
    pool: Pool, scan: StorageOperationRecord, observed: StorageObservation
) -> list[PbdScanScheduled]:
    """Return the event that schedules another scan, if one has left drafts that nothing fills.

    It must follow the end of the scan's task, which clears the schedule.
    """
    pbd = pbd_of(pool, scan.sr, scan.host)
    if pbd is None or not observed.drafts:
        return []
    migrating = (ref for x in pool.in_flight(Operation).values() for ref in destination_vdis(x))
    filled = {*names_to_skip(pool, scan), *(pool.vdis[x].uuid for x in migrating if x in pool.vdis)}
    is_abandoned = any(_stem(name) not in filled for name in observed.drafts)
    return [PbdScanScheduled(pbd=pbd.ref)] if is_abandoned else []


def _stem(name: str) -> str:
    return name.rpartition(".")[0] or name
