"""Applies the events with which a restored pool verifies its disks.

See docs/design/event-log.md#disks-after-a-restore.
"""

from pool_master.core.apply.applies import applies
from pool_master.core.apply.plugging import touched_by_disk
from pool_master.core.log import restore_events as ev
from pool_master.core.log.events import RecordedEvent
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.schema.datamodel import EMPTY_MAP
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.pool_record import PoolRecord
from pool_master.core.state.storage import PendingComparison, RestoreResult, Sr, Vdi
from pool_master.core.state.with_changes import with_changes
from shared.backup.managed_state import is_staging
from shared.protocol.codec import datetime_from_us
from shared.xenapi.refs import NULL_VM


@applies
def _(pool: Pool, event: ev.LogKeyCreated, _recorded: RecordedEvent, record: PoolRecord) -> Touched:
    pool.put(with_changes(record, log_key=event.credential))
    return []


@applies
def _(pool: Pool, event: ev.DiskRecordsOutdated, recorded: RecordedEvent) -> Touched:
    """Mark the SRs and their disks, and forget what is known about the content of the disks.

    A clone of a disk that is wrongly taken for pristine would get the old data of its parent. ISO
    libraries are left out, because their files never change.
    """
    comparison, touched = PendingComparison(due=datetime_from_us(recorded.time_us)), []
    for sr in [sr for sr in pool.srs.values() if not type_of(sr).has_isos]:
        is_older = sr.comparison is not None and sr.comparison.is_storage_older
        pending = with_changes(comparison, is_storage_older=is_older)
        touched += pool.put(with_changes(sr, comparison=pending))
    abandoned = frozenset(event.abandoned)
    for vdi in list(pool.vdis.values()):
        if vdi.config.SR not in pool.srs or type_of(pool.srs[vdi.config.SR]).has_isos:
            continue
        is_staged = is_staging(vdi.job)
        # The lost records may have swapped a staged disk in. As a found disk, it is a candidate.
        for vbd in pool.linked_refs("VDI.VBDs", vdi.ref) if is_staged else ():
            touched += pool.drop("VBD", vbd)
        released = with_changes(vdi, job=None) if is_staged else vdi
        mark_unverified(pool, released, is_abandoned=is_staged or vdi.ref in abandoned)
        touched += touched_by_disk(pool, vdi.ref)
    for host in [host for host in pool.hosts.values() if host.guest_images]:
        pool.put(with_changes(host, guest_images=EMPTY_MAP))
    return touched


def mark_unverified(pool: Pool, vdi: Vdi, *, is_abandoned: bool = False) -> None:
    """Block a disk until it is verified, and forget what is known about its content."""
    unverified = with_changes(
        vdi,
        is_unverified=True,
        is_pristine=False,
        content="",
        restore_result=RestoreResult.FOUND if is_abandoned else None,
        # A person can choose the image of any other disk, which then gets the current one.
        is_temporary=vdi.is_temporary and vdi.is_a_snapshot and not is_abandoned,
        image_of=NULL_VM if vdi.is_incomplete else vdi.image_of,
    )
    pool.put(unverified)


@applies
def _(pool: Pool, event: ev.GuestImagesReported, _recorded: RecordedEvent, host: Host) -> Touched:
    """Store the images. They replace those of older domains on hosts that reported earlier."""
    _forget_guests(pool, *event.guests)
    pool.put(with_changes(pool.hosts[host.ref], guest_images=event.guests))
    return []


@applies
def _(pool: Pool, event: ev.GuestImagesSettled, _recorded: RecordedEvent) -> Touched:
    _forget_guests(pool, event.vm_uuid)
    return []


def _forget_guests(pool: Pool, *uuids: str) -> None:
    for host in [x for x in pool.hosts.values() if not x.guest_images.keys().isdisjoint(uuids)]:
        others = {uuid: x for uuid, x in host.guest_images.items() if uuid not in uuids}
        pool.put(with_changes(host, guest_images=others or EMPTY_MAP))


@applies
def _(pool: Pool, event: ev.VdiImageLost, _recorded: RecordedEvent, vdi: Vdi) -> Touched:
    lost = with_changes(
        vdi,
        parent=event.parent,
        location=event.location or vdi.location,
        missing=True,
        is_incomplete=False,
        physical_utilisation=0,
    )
    return pool.put(lost)


@applies
def _(pool: Pool, event: ev.VdiChainChecked, _recorded: RecordedEvent, vdi: Vdi) -> Touched:
    pool.put(with_changes(vdi, chain_fault=event.fault))
    return []


@applies
def _(pool: Pool, _event: ev.SrCompared, _recorded: RecordedEvent, sr: Sr) -> Touched:
    return pool.put(with_changes(sr, comparison=None))


@applies
def _(pool: Pool, _event: ev.SrWaitEnded, _recorded: RecordedEvent, sr: Sr) -> Touched:
    comparison = sr.comparison and with_changes(sr.comparison, is_awaited=False)
    return pool.put(with_changes(sr, comparison=comparison))


@applies
def _(pool: Pool, event: ev.VdisDoubted, _recorded: RecordedEvent) -> Touched:
    for vdi in (pool.vdis[ref] for ref in event.vdis if ref in pool.vdis):
        pool.put(with_changes(vdi, doubt=event.doubt))
    return []


@applies
def _(pool: Pool, event: ev.VdisVerified, _recorded: RecordedEvent) -> Touched:
    touched: Touched = []
    for vdi in (pool.vdis[ref] for ref in event.vdis if ref in pool.vdis):
        result = RestoreResult.ADOPTED if event.are_adopted else vdi.restore_result
        pool.put(with_changes(vdi, is_unverified=False, doubt=None, restore_result=result))
        touched += touched_by_disk(pool, vdi.ref)
    return touched
