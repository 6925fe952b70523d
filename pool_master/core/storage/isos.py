"""Synchronizes the VDIs of ISO libraries with their .iso files, and validates uploads.

A host's inventory only adds VDIs, because a directory whose network storage is not mounted looks
empty. Only SR.scan removes them. An upload is marked as incomplete, and has no file under its final
name, until all its data has arrived.
"""

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.rules.storage.disks import vbds_of_vdi
from pool_master.core.rules.storage.luns import type_of_operation
from pool_master.core.rules.storage.sr_types import new_disk_location
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import NewDisk, StorageOperationRecord, Vdi, VdiConfig
from shared.limits.names import is_iso_name, validate
from shared.protocol.storage import DiskObservation
from shared.storage.sr_types import RAW
from shared.xenapi.errors import LocationNotUnique
from shared.xenapi.refs import SrRef, VdiRef, derive, derive_ref

Disks = tuple[DiskObservation, ...]


def is_library(pool: Pool, operation: StorageOperationRecord) -> bool:
    """Return whether the operation's SR, existing or new, is an ISO library."""
    return type_of_operation(pool, operation).has_isos


def check_new_iso(pool: Pool, new_disk: NewDisk) -> None:
    """Check that an uploaded ISO can have the name that the client has chosen.

    Raises:
        InvalidValue: the name is not a valid ISO file name.
        LocationNotUnique: an existing or pending file in the library has that name.
    """
    sr, name = new_disk.config.SR, new_disk_location(pool, new_disk)
    validate(name, is_iso_name, "name_label")
    pending = (
        new_disk_location(pool, other)
        for operation in pool.in_flight(StorageOperationRecord).values()
        for other in operation.new_disks
        if sr == other.config.SR
    )
    if name in {*(vdi.location for vdi in _vdis_of(pool, sr)), *pending}:
        raise LocationNotUnique(sr, name)


def record_found_isos(pool: Pool, sr: SrRef, disks: Disks, identity: str) -> list[ev.Event]:
    """Return the events that create VDIs for new ISO files and update the known VDIs.

    The references and UUIDs of new VDIs are derived from `identity`. Files without a valid ISO name
    and incomplete uploads are skipped.
    """
    known = {vdi.location: vdi for vdi in _vdis_of(pool, sr)}
    events: list[ev.Event] = []
    for disk in disks:
        if not is_iso_name(disk.location):
            continue
        vdi = known.get(disk.location)
        if vdi is None:
            events.append(_creation_event(sr, disk, identity))
        elif vdi.is_incomplete:
            continue  # The uploading host reports when the file is complete.
        elif vdi.missing or vdi.config.virtual_size != disk.virtual_size:
            events.append(_size_event(vdi, disk.virtual_size, missing=False))
    return events


def record_missing_isos(pool: Pool, sr: SrRef, disks: Disks) -> list[ev.Event]:
    """Return the events that forget the VDIs whose ISO files are not among `disks`.

    A VDI that is in a VM's drive is marked as missing instead. Incomplete uploads are skipped.
    """
    names = {disk.location for disk in disks}
    events: list[ev.Event] = []
    for vdi in _vdis_of(pool, sr):
        if vdi.location in names or vdi.is_incomplete:
            continue
        if not vbds_of_vdi(pool, vdi.ref):
            events.append(sev.VdiForgotten(vdi=vdi.ref))
        elif not vdi.missing:
            events.append(_size_event(vdi, vdi.config.virtual_size, missing=True))
    return events


def _vdis_of(pool: Pool, sr: SrRef) -> list[Vdi]:
    return [pool.vdis[VdiRef(ref)] for ref in pool.linked_refs("SR.VDIs", sr)]


def _creation_event(sr: SrRef, disk: DiskObservation, identity: str) -> sev.VdiCreated:
    purpose = f"{sr}/{disk.location}"
    return sev.VdiCreated(
        vdi=VdiRef(derive_ref(identity, purpose)),
        uuid=derive(identity, purpose),
        config=VdiConfig(
            SR=sr, virtual_size=disk.virtual_size, name_label=disk.location, read_only=True
        ),
        location=disk.location,
        format=RAW,
        physical_utilisation=disk.physical_utilisation,
        is_found=True,
    )


def _size_event(vdi: Vdi, size: int, *, missing: bool) -> sev.VdiMeasured:
    return sev.VdiMeasured(
        vdi=vdi.ref, virtual_size=size, physical_utilisation=size, missing=missing
    )
