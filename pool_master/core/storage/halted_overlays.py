"""Clones and snapshots of halted disks in SRs without hard links, such as LVM volume groups.

In a directory, the host renames the source's file to the base image's name, and atomically puts an
overlay in its place. Volumes cannot be replaced atomically. The source's image therefore keeps its
name and becomes the base, and the disk moves to a new overlay, as in a live snapshot.

Safety: the host does not change the source's image, and the operation locks the disk. The event log
records the base, the overlay and the clone together. Until then the disk is its old image, so the
overlay and the clone of an interrupted operation are worthless, and are recorded for deletion.
"""

from pool_master.core.log import storage_events as sev
from pool_master.core.rules.storage.sr_types import new_disk_location, type_of
from pool_master.core.rules.storage.unknown_disks import record_abandoned_image
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import NewDisk, StorageOperationRecord, Vdi
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.live_disks import record_base_image
from shared.protocol.storage import DiskObservation, DiskSpec
from shared.storage.sr_types import QCOW2
from shared.xenapi.refs import NULL_VDI, derive


def needs_overlay(pool: Pool, new_disk: NewDisk) -> bool:
    """Return whether the source of a new disk must move to an overlay with a new name."""
    has_new_base = bool(new_disk.base) and new_disk.base_ref not in pool.vdis
    kind = type_of(pool.srs.get(new_disk.config.SR))
    return has_new_base and new_disk.source in pool.vdis and not kind.has_files


def planned_disks(pool: Pool, operation: StorageOperationRecord) -> list[NewDisk]:
    """Return the operation's new disks, of which at most one moves each source to an overlay.

    If a VM has the same disk twice, the second clone is a full copy.
    """
    planned: list[NewDisk] = []
    for new_disk in operation.new_disks:
        is_repeated = needs_overlay(pool, new_disk) and any(
            earlier.source == new_disk.source for earlier in planned
        )
        planned.append(
            with_changes(new_disk, base="", base_ref=NULL_VDI) if is_repeated else new_disk
        )
    return planned


def overlay_spec(new_disk: NewDisk, source: Vdi, clone: DiskSpec) -> DiskSpec:
    """Return the specification of the source's overlay, given that of the clone."""
    name, is_read_only = _overlay_location(new_disk), source.is_a_snapshot
    return with_changes(clone, name=name, is_read_only=is_read_only, replaces_base=True)


def record_overlay(
    new_disk: NewDisk, source: Vdi, disks: dict[str, DiskObservation]
) -> list[sev.VdiCreated | sev.VdiRebased | sev.VdiMeasured]:
    """Return the events that make the source's image a base, and move the source to its overlay."""
    location = _overlay_location(new_disk)
    used = {disk.location: disk.physical_utilisation for disk in disks.values()}
    base_bytes = used.get(source.location, source.physical_utilisation)
    size = source.config.virtual_size
    return [
        record_base_image(new_disk, source, source.location, base_bytes),
        sev.VdiRebased(vdi=source.ref, parent=new_disk.base_ref, location=location),
        # Without a location, the event also marks the disk as pristine: no guest has written to it.
        sev.VdiRebased(vdi=source.ref, parent=new_disk.base_ref),
        sev.VdiMeasured(
            vdi=source.ref, virtual_size=size, physical_utilisation=used.get(location, 0)
        ),
    ]


def record_abandoned_volumes(pool: Pool, operation: StorageOperationRecord) -> list[sev.VdiCreated]:
    """Return the events that record the images which an interrupted operation may have created.

    A scan then deletes them. It would otherwise record them as disks without a name, which take
    space and keep their base images from being merged. An ISO library has no such images, because
    an upload gets its name only when it is complete.
    """
    events = []
    for new_disk in planned_disks(pool, operation):
        if type_of(pool.srs.get(new_disk.config.SR)).has_isos:
            continue
        overlays = [_overlay_location(new_disk)] if needs_overlay(pool, new_disk) else []
        locations = [*overlays, new_disk_location(pool, new_disk)]
        events += [
            record_abandoned_image(operation, f"abandoned/{location}", new_disk.config, location)
            for location in locations
        ]
    return events


def _overlay_location(new_disk: NewDisk) -> str:
    return f"{new_disk.overlay or derive(new_disk.base, 'overlay')}.{QCOW2}"
