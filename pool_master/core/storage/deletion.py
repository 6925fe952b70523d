"""Deletion of disks, and garbage collection of the base images that no disk needs.

Disks share read-only base images. A base image must be deleted when its last child is gone, but
deleting it earlier would destroy the data of its children.

A deletion removes the disk and then walks down its chain, one step per image, as long as the next
image is unmanaged and had no other child. A scan of the SR collects the unused images that remain.
coalescing.py merges images that still have one child. If the host is declared dead, another host of
the SR finishes the deletion.

Safety: a host that failed while creating a disk on top of an image may have succeeded, although the
event log does not have the new disk. That image is neither merged nor deleted until the host has
scanned the SR. A scan deletes an image only if neither the event log nor the storage shows a child.
Such a host can also create its disk after another host has deleted it. The disk's name therefore
stays recorded until that scan, which would otherwise take it for a user's disk.
"""

from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.storage.disks import (
    children_of,
    hosts_with_access,
    may_have_unknown_child,
)
from pool_master.core.rules.storage.sr_access import is_mapped_by_dead_host
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.rules.storage.unknown_disks import record_abandoned_image
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageOperationRecord, Vdi
from pool_master.core.storage.disk_configs import storage_config
from pool_master.core.storage.operations import (
    StorageSaga,
    fail_host_offline,
    record_sr_size,
    task_succeeded,
)
from pool_master.core.storage.suspend_images import delete_images
from shared.protocol.codec import EPOCH
from shared.protocol.messages import HostAction
from shared.protocol.storage import DeleteDisk, StorageObservation
from shared.xenapi.enums import VdiOperation
from shared.xenapi.refs import NULL_VM, PbdRef, VdiRef


def _delete_action(pool: Pool, operation: StorageOperationRecord) -> HostAction | None:
    vdi = pool.vdis.get(operation.vdi)
    storage = storage_config(pool, operation.sr, operation.host)
    if vdi is None or storage is None:
        return None
    return DeleteDisk(storage=storage, location=vdi.location, is_incomplete=vdi.is_incomplete)


def _on_deleted(
    pool: Pool, operation: StorageOperationRecord, observed: StorageObservation, _context: Context
) -> list[ev.Event]:
    """Return the events that record a deletion, and then end it or continue with the base.

    The base image is deleted next only if it is unmanaged and certainly had no other child. The
    events also update the SR's size and usage.
    """
    sizes, vdi = record_sr_size(pool, operation, observed), pool.vdis.get(operation.vdi)
    if vdi is None:
        return [*sizes, task_succeeded(operation)]
    destroyed = [sev.VdiDestroyed(vdi=vdi.ref), *_record_late_image(pool, operation, vdi)]
    parent = pool.vdis.get(vdi.parent)
    if (
        parent is None
        or parent.managed
        or parent.is_unverified
        or children_of(pool, parent.ref) != (vdi.ref,)
        or may_have_unknown_child(pool, parent)
    ):
        return [*sizes, *destroyed, task_succeeded(operation)]
    task, step = operation.task, operation.step + 1
    return [*sizes, *destroyed, sev.StorageOperationAdvanced(task=task, step=step, vdi=parent.ref)]


def _record_late_image(pool: Pool, deletion: StorageOperationRecord, vdi: Vdi) -> list[ev.Event]:
    """Return the event that records a deleted image again, if a lost host may still create it.

    On a shared LUN, a host that loses its lease stops creating disks.
    """
    is_abandoned = vdi.is_incomplete and (not vdi.managed or vdi.image_of != NULL_VM)
    if not is_abandoned or type_of(pool.srs.get(deletion.sr)).needs_fencing:
        return []
    pbds = (pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("SR.PBDs", deletion.sr))
    if not any(pbd.currently_attached and pbd.scan_due != EPOCH for pbd in pbds):
        return []
    return [record_abandoned_image(deletion, f"late/{vdi.location}", vdi.config, vdi.location)]


def _continue_on_other_host(pool: Pool, operation: StorageOperationRecord) -> list[ev.Event]:
    """Return the event that moves a deletion to another host, or fails it if there is none.

    The dead host may have deleted the disk without reporting it, and the event log must not retain
    a disk that does not exist.
    """
    others = [host for host in hosts_with_access(pool, [operation.sr]) if host != operation.host]
    if not others:
        return fail_host_offline(pool, operation)
    task, step, vdi = operation.task, operation.step + 1, operation.vdi
    return [sev.StorageOperationAdvanced(task=task, step=step, vdi=vdi, host=others[0])]


DESTROY: Final = StorageSaga(
    steps=(_delete_action,), on_success=_on_deleted, on_host_lost=_continue_on_other_host
)


def is_briefly_busy(pool: Pool, ref: VdiRef) -> bool:
    """Return whether a merge or a snapshot currently locks the disk.

    The pool starts both automatically, for example snapshots for replication, and they end soon.
    """
    vdi = pool.vdis.get(ref)
    brief = {VdiOperation.UPDATE, VdiOperation.SNAPSHOT}
    return vdi is not None and not brief.isdisjoint(vdi.current_operations.values())


def collect_unused_images(
    pool: Pool, scan: StorageOperationRecord, observed: StorageObservation
) -> list[ev.Event]:
    """Return the events that start garbage collection of unused images after an SR scan.

    An unmanaged image is unused if it has no child, neither in the event log nor in the scan's
    result. An image is retained if another host may have created a child that is not recorded.
    An abandoned volume is retained while a dead host has it mapped, because fencing would pause
    that host's guests. The host scans the SR when it returns.
    """
    used = {disk.backing for disk in observed.disks}
    vdis = [pool.vdis[VdiRef(ref)] for ref in pool.linked_refs("SR.VDIs", scan.sr)]
    unused = [
        vdi.ref
        for vdi in vdis
        if not (vdi.managed or vdi.location in used or children_of(pool, vdi.ref))
        and not may_have_unknown_child(pool, vdi, except_host=scan.host)
        and not (vdi.is_incomplete and is_mapped_by_dead_host(pool, vdi))
    ]
    return delete_images(pool, unused, scan.identity)
