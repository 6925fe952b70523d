"""Makes the records of an SR's images match the storage, after the event log was rewound.

Problem: snapshots, merges, moves and reverts since the pool backup have added, removed and relinked
images. A merge or a deletion that follows the old chains would destroy data.

Mechanism: the first scan of an SR after a restore is a comparison. Each unknown image gets a VDI:
a base image if it has children, and otherwise a found disk. The VDIs of known images get their
actual parents. A disk whose image is gone, or has become a base, is marked as missing.
recovery/restored_disks.py then decides which image each disk continues with.

Safety: a comparison changes only records. A found disk is a managed VDI, which garbage collection
never deletes. All images of the SR stay unverified until the comparison is complete, so it can take
several scans. A disk whose chain cannot be followed gets a `chain_fault`, which protects its
possible bases.

See docs/design/event-log.md#disks-after-a-restore.
"""

from collections.abc import Iterator
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log import restore_events as rev
from pool_master.core.log import storage_events as sev
from pool_master.core.rules.image_candidates import COMPARISON_ATTEMPTS, guests_with_images
from pool_master.core.rules.names import sr_name
from pool_master.core.rules.storage.disks import layers_of
from pool_master.core.rules.storage.lineage import in_lineage, lineage_of
from pool_master.core.rules.storage.unknown_disks import BASE_COPY, names_to_skip
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import (
    ChainFault,
    Doubt,
    RestoreResult,
    Sr,
    StorageOperationRecord,
    Vdi,
    VdiConfig,
)
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.departures import block_departed_vms
from pool_master.core.storage.operations import task_succeeded
from shared.alerts import catalog
from shared.limits.names import is_image_name
from shared.protocol.sr_marks import MarkKind, image_mark, is_mark
from shared.protocol.storage import SKIPPED_MAX, DiskObservation, StorageObservation
from shared.storage.disk_names import boot_image
from shared.xenapi.enums import MessageClass
from shared.xenapi.errors import SrBackendFailure
from shared.xenapi.refs import NULL_VDI, SrRef, VdiRef, derive, derive_ref

FOUND_DISK: Final = "Found after a pool restore"
# Limits the size of one decision. The next scan continues the comparison.
EVENTS_PER_SCAN_MAX: Final = 2_000


def compare_sr(
    pool: Pool, sr: Sr, scan: StorageOperationRecord, observed: StorageObservation
) -> list[ev.Event]:
    """Return the events that adapt the SR's records to a scan's result, and end the scan's task.

    The task fails if the host could not list all images. It also fails during the first attempts if
    an image was unreadable, because that may be temporary.
    """
    assert sr.comparison is not None
    is_retried = observed.skipped and sr.comparison.failures + 1 < COMPARISON_ATTEMPTS
    if is_retried or len(observed.skipped) >= SKIPPED_MAX:
        why = f"the scan could not read {observed.skipped[0]}, or the SR has too many images"
        error = SrBackendFailure("", "", why)
        return [ev.TaskFailed(task=scan.task, error_info=tuple(error.description))]
    comparison, events = _Comparison(pool, scan, observed), list[ev.Event]()
    for step in comparison.steps():
        if len(events) >= EVENTS_PER_SCAN_MAX:
            return [*events, task_succeeded(scan)]
        events += step
    alerts = []
    if comparison.found_count:
        body = (
            f"The SR {sr_name(pool, sr)} has images that the restored event log does not know "
            f"({comparison.found_count} in total). All are kept. Run `vmpool pool restore-report` "
            "to see which ones were adopted, and which ones are left over."
        )
        identity, kind = f"{scan.identity}/found", catalog.RESTORE_FOUND_IMAGES
        alerts.append(new_alert_event(identity, kind, body, cls=MessageClass.SR, obj_uuid=sr.uuid))
    marks = list(filter(is_mark, observed.marks))
    events += [*_doubt_marked_disks(pool, sr, marks), *block_departed_vms(pool, marks)]
    return [*events, task_succeeded(scan), rev.SrCompared(sr=sr.ref), *alerts]


def _doubt_marked_disks(pool: Pool, sr: Sr, marks: list[str]) -> list[ev.Event]:
    """Return the events for the disks whose marks reveal an import that the log does not know."""
    marked, disks = set(marks), (pool.vdis[VdiRef(x)] for x in pool.linked_refs("SR.VDIs", sr.ref))
    doubted = tuple(
        x.ref
        for x in disks
        if x.is_unverified and image_mark(MarkKind.IMPORT, x.location) in marked
    )
    return [rev.VdisDoubted(vdis=doubted, doubt=Doubt.IMPORT)] if doubted else []


def clear_chain_faults(
    pool: Pool, sr: SrRef, observed: StorageObservation
) -> list[rev.VdiChainChecked]:
    """Return the events for the disks whose whole chain an ordinary scan has read and linked.

    A disk that is based on another disk keeps its fault. Only a comparison turns that into a base.
    """
    vdis = [pool.vdis[VdiRef(ref)] for ref in pool.linked_refs("SR.VDIs", sr)]
    bases = {x.location for x in vdis if not (x.managed or x.is_incomplete)}
    backing = {x.location: x.backing for x in observed.disks}

    def is_linked(name: str) -> bool:
        chain = [name]
        while (below := backing.get(chain[-1])) and below in bases and below not in chain:
            chain.append(below)
        return below == ""

    return [rev.VdiChainChecked(vdi=x.ref) for x in vdis if x.chain_fault and is_linked(x.location)]


class _Comparison:
    """Derives the events for the images of one scan.

    Attributes:
        found_count: the number of found disks in the SR, once all steps have been taken.
    """

    def __init__(
        self, pool: Pool, scan: StorageOperationRecord, observed: StorageObservation
    ) -> None:
        self._pool, self._scan, self.found_count = pool, scan, 0
        comparison = pool.srs[scan.sr].comparison
        self._is_storage_older = comparison is not None and comparison.is_storage_older
        self._marks, self._skipped = frozenset(observed.marks), frozenset(observed.skipped)
        vdis = (pool.vdis[VdiRef(ref)] for ref in pool.linked_refs("SR.VDIs", scan.sr))
        self._known = {vdi.location: vdi for vdi in vdis}
        unreadable = (
            DiskObservation(location=name, virtual_size=0, physical_utilisation=0)
            for name in observed.skipped
        )
        images = {x.location: x for x in (*observed.disks, *unreadable)}
        ignored = {boot_image(name) for name in (*images, *self._known)}
        busy = set(names_to_skip(pool, scan))
        self._images: dict[str, DiskObservation] = {
            name: image
            for name, image in images.items()
            if is_image_name(name) and name not in ignored and name.partition(".")[0] not in busy
        }
        self._children: dict[str, list[str]] = {}
        for name in self._images:
            if (below := self._backing(name)) is not None:
                self._children.setdefault(below, []).append(name)
        self._detach_unused_overlays()
        self._former_disks = self._find_former_disks()
        # The VDI of each image with a complete chain, as far as the steps have come.
        self._refs = {"": NULL_VDI}

    def _backing(self, name: str) -> str | None:
        """Return the image's backing file: "" for none, and None if the header is unreadable.

        As in an ordinary scan, the log is right about a merge whose end was never recorded.
        """
        below, vdi = self._images[name].backing, self._known.get(name)
        parent = self._pool.vdis.get(vdi.parent) if vdi else None
        skipped = self._images.get(parent.location) if parent else None
        is_merged = skipped is not None and below is not None and skipped.backing == below
        return skipped.location if skipped and is_merged else below

    def _detach_unused_overlays(self) -> None:
        """Keep the images on top of a disk that is known to be current from displacing it.

        Those on a disk from after the restore belong to current operations, and are left out. An
        interrupted snapshot leaves one empty overlay on an image that a guest has open. It is cut
        from its chain, and so becomes an incomplete found disk, which a person can destroy.
        """
        opened = {name for x in guests_with_images(self._pool).values() for name in x.values()}
        for name, children in list(self._children.items()):
            vdi, (child, *others) = self._known.get(name), children
            is_disk = child in self._known and not self._known[child].is_incomplete
            if vdi and not vdi.is_unverified:
                self._forget_above(name)
            elif name in opened and not (others or is_disk or child in self._children):
                del self._children[name]

    def _find_former_disks(self) -> dict[str, VdiRef]:
        """Return the disks whose image is gone, by the childless base that was once that image.

        The SR may have returned to an older copy in the lost part of the log. The guest has then
        written to that base again.
        """
        disks = (x for x in self._known.values() if x.managed and not x.is_a_snapshot)
        return {
            base.location: disk.ref
            for disk in disks
            if disk.is_unverified and disk.location not in self._images
            for base in layers_of(self._pool, disk)[1:]
            if base.location in self._images and base.location not in self._children
            if lineage_of(base) == lineage_of(disk)
        }

    def _is_disk_again(self, image: Vdi) -> bool:
        """Return whether a base image can be the disk that it was before a snapshot."""
        is_possible = self._is_storage_older or image.location in self._former_disks
        return is_possible and not image.managed and image.location not in self._children

    def _forget_above(self, name: str) -> None:
        waiting = self._children.pop(name, [])
        for child in waiting:
            self._images.pop(child, None)
            waiting += self._children.pop(child, [])

    def steps(self) -> Iterator[list[ev.Event]]:
        """Yield the events for one image at a time. The comparison can stop after any step."""
        complete = list(self._children.get("", ()))
        for name in complete:  # From the bottom up.
            yield self._record_image(self._images[name])
            complete += self._children.get(name, ())
        for name, image in self._images.items():
            if name not in self._refs and name not in self._known:
                created = self._created(image, parent=NULL_VDI, is_base=False)
                fault = self._chain_fault(name, is_incomplete=True)
                checked = rev.VdiChainChecked(vdi=created.vdi, fault=fault)
                yield [with_changes(created, is_incomplete=True), checked]
        for vdi in (x for x in self._known.values() if x.managed and x.is_unverified):
            fault = self._chain_fault(vdi.location, is_incomplete=vdi.is_incomplete)
            if fault != vdi.chain_fault:
                yield [rev.VdiChainChecked(vdi=vdi.ref, fault=fault)]
        lost = [x for x in self._known.values() if x.is_unverified and x.location not in self._refs]
        # Children come first, so that no record refers to a forgotten base.
        for vdi in sorted(lost, key=lambda x: -len(layers_of(self._pool, x))):
            yield self._record_loss(vdi)

    def _chain_fault(self, name: str, *, is_incomplete: bool) -> ChainFault | None:
        """Return the fault of a disk, once all images with a complete chain have been recorded.

        A complete disk whose base is gone needs none, because it counts as lost.
        """
        if name in self._refs or name not in self._images:
            return None
        chain = [name]
        while (below := self._backing(chain[-1])) and below in self._images and below not in chain:
            chain.append(below)
        if chain[-1] in self._skipped:
            return ChainFault.UNREADABLE
        return ChainFault.UNLINKED if is_incomplete else None

    def _record_image(self, image: DiskObservation) -> list[ev.Event]:
        """Return the events for an image whose backing files have all been recorded."""
        name, vdi = image.location, self._known.get(image.location)
        parent, is_base = self._refs[self._backing(name) or ""], name in self._children
        is_disk_again = vdi is not None and self._is_disk_again(vdi)
        if vdi is None or is_disk_again or (is_base and (vdi.managed or vdi.is_incomplete)):
            created = self._created(image, parent=parent, is_base=is_base)
            if not is_base and image_mark(MarkKind.IMPORT, name) in self._marks:
                created = with_changes(created, is_incomplete=True)
            self._refs[name] = created.vdi
            events: list[ev.Event] = [created, *([] if vdi is None else [_displace(vdi, created)])]
            if not self._is_storage_older and (disk := self._former_disks.get(name)):
                # The base may also be left over from a disk that was deleted.
                events.append(rev.VdisDoubted(vdis=(disk,), doubt=Doubt.RIVALS))
            return events
        self._refs[name] = vdi.ref
        self.found_count += vdi.restore_result is RestoreResult.FOUND
        events = []
        if not vdi.is_unverified:
            return events
        if vdi.parent != parent:
            events.append(sev.VdiRebased(vdi=vdi.ref, parent=parent, is_found=True))
        # An image that a running guest writes to grows between two scans, which is not recorded.
        if (vdi.config.virtual_size, vdi.missing) != (image.virtual_size, vdi.is_incomplete):
            measured = sev.VdiMeasured(
                vdi=vdi.ref,
                virtual_size=image.virtual_size,
                physical_utilisation=image.physical_utilisation,
                missing=vdi.is_incomplete,
            )
            events.append(measured)
        return events

    def _created(self, image: DiskObservation, *, parent: VdiRef, is_base: bool) -> sev.VdiCreated:
        """Return the event that records a base image or a found disk."""
        self.found_count += not is_base
        identity, purpose = self._scan.identity, f"VDI/{image.location}"
        stem, _, image_format = image.location.partition(".")
        config = VdiConfig(
            SR=self._scan.sr,
            virtual_size=image.virtual_size,
            name_label=BASE_COPY if is_base else FOUND_DISK,
            read_only=is_base,
        )
        return sev.VdiCreated(
            vdi=VdiRef(derive_ref(identity, purpose)),
            uuid=derive(identity, purpose) if ("VDI", stem) in self._pool.uuids else stem,
            config=config,
            location=image.location,
            format=image_format,
            physical_utilisation=image.physical_utilisation,
            parent=parent,
            managed=not is_base,
            is_found=True,
            is_unverified=True,
            restore_result=None if is_base else RestoreResult.FOUND,
        )

    def _record_loss(self, vdi: Vdi) -> list[ev.Event]:
        """Return the event for a VDI whose image is gone or has no complete chain, if it is news.

        A disk keeps the link to the rest of its chain, above which its successor may be. For a
        snapshot, that link would only prevent merges.
        """
        if vdi.location in self._images and (not vdi.managed or vdi.is_incomplete):
            return []
        is_unreadable = self._chain_fault(vdi.location, is_incomplete=False) is not None
        if not vdi.managed or (vdi.restore_result is RestoreResult.FOUND and not is_unreadable):
            return [sev.VdiForgotten(vdi=vdi.ref)]
        below = () if vdi.is_a_snapshot else layers_of(self._pool, vdi)[1:]
        bases = (x for x in below if not self._is_disk_again(x))
        parent = next((self._refs[x.location] for x in bases if x.location in self._refs), NULL_VDI)
        is_recorded = (vdi.missing, vdi.is_incomplete, vdi.parent) == (True, False, parent)
        return [] if is_recorded else [rev.VdiImageLost(vdi=vdi.ref, parent=parent)]


def _displace(vdi: Vdi, base: sev.VdiCreated) -> ev.Event:
    """Return the event for a VDI whose image now belongs to `base`."""
    if not vdi.managed or vdi.restore_result is RestoreResult.FOUND:
        return sev.VdiForgotten(vdi=vdi.ref)
    location = f"{in_lineage(derive(base.uuid, 'displaced'), vdi)}.{vdi.format}"
    parent = NULL_VDI if vdi.is_a_snapshot else base.vdi
    return rev.VdiImageLost(vdi=vdi.ref, parent=parent, location=location)
