"""Applies events about the storage operations that hosts carry out.

Until it ends, an operation is listed in `current_operations` of every object that it works on. If
its host is declared dead or loses its lease, the state of the SR is unknown until that same host
has scanned the SR (see `scan_due`). A failed scan is retried.
"""

from datetime import datetime, timedelta
from typing import Final

from pool_master.core.apply.applies import applies
from pool_master.core.apply.operation_task import begin_task, move_task
from pool_master.core.apply.plugging import touched_by_disk
from pool_master.core.apply.vm import put_vm
from pool_master.core.log import storage_events as ev
from pool_master.core.log.events import RecordedEvent, TaskFailed, TaskSucceeded
from pool_master.core.rules.storage.disks import destination_vdis, layers_of, pbd_of
from pool_master.core.rules.storage.merges import retried_image, updated_retry_state
from pool_master.core.rules.storage.unknown_disks import (
    has_found_unknown_child,
    mark_changed_during_scan,
    may_have_changed_volume,
    may_have_left_disks,
)
from pool_master.core.schema.datamodel import EMPTY_MAP
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.storage import Pbd, StorageOperationRecord, StorageTask
from pool_master.core.state.task import Operation
from pool_master.core.state.with_changes import with_changes
from shared.process.backoff import backoff_delay_s
from shared.protocol.codec import EPOCH, datetime_from_us
from shared.protocol.fields import struct_from
from shared.xenapi.enums import StorageOperation, VdiOperation, VmOperation
from shared.xenapi.refs import NULL_HOST, HostRef, SrRef, TaskRef, VdiRef, VmRef

SR_MARKS: Final = {
    StorageTask.ATTACH: StorageOperation.PLUG,
    StorageTask.REATTACH: StorageOperation.PLUG,
    StorageTask.DETACH: StorageOperation.UNPLUG,
    StorageTask.RELOCATE: StorageOperation.UNPLUG,
    StorageTask.UNINSTALL: StorageOperation.UNPLUG,
    StorageTask.FORGET: StorageOperation.DESTROY,
    StorageTask.SCAN: StorageOperation.SCAN,
    StorageTask.INTRODUCE: StorageOperation.VDI_INTRODUCE,
    StorageTask.CREATE: StorageOperation.VDI_CREATE,
    StorageTask.CLONE: StorageOperation.VDI_CLONE,
    StorageTask.SNAPSHOT: StorageOperation.VDI_SNAPSHOT,
    StorageTask.COPY: StorageOperation.VDI_CREATE,
    StorageTask.MOVE: StorageOperation.VDI_CREATE,
    StorageTask.COPY_LIVE: StorageOperation.VDI_SNAPSHOT,
    StorageTask.SNAPSHOT_LIVE: StorageOperation.VDI_SNAPSHOT,
    StorageTask.MERGE: StorageOperation.VDI_DESTROY,
    StorageTask.MERGE_AT_REST: StorageOperation.VDI_DESTROY,
    StorageTask.RESIZE: StorageOperation.VDI_RESIZE,
    StorageTask.DESTROY: StorageOperation.VDI_DESTROY,
    StorageTask.IMPORT: StorageOperation.VDI_DATA_DESTROY,
    StorageTask.EXPORT: StorageOperation.VDI_MIRROR,
    StorageTask.RESTORE: StorageOperation.VDI_SNAPSHOT,
}
VDI_MARKS: Final = {
    StorageTask.SCAN: VdiOperation.UPDATE,
    StorageTask.CLONE: VdiOperation.CLONE,
    StorageTask.SNAPSHOT: VdiOperation.SNAPSHOT,
    StorageTask.SNAPSHOT_LIVE: VdiOperation.SNAPSHOT,
    StorageTask.COPY: VdiOperation.COPY,
    StorageTask.COPY_LIVE: VdiOperation.COPY,
    StorageTask.MOVE: VdiOperation.MIRROR,
    StorageTask.MERGE: VdiOperation.UPDATE,
    StorageTask.MERGE_AT_REST: VdiOperation.UPDATE,
    StorageTask.RESIZE: VdiOperation.RESIZE,
    StorageTask.DESTROY: VdiOperation.DESTROY,
    StorageTask.IMPORT: VdiOperation.DATA_DESTROY,
    StorageTask.EXPORT: VdiOperation.COPY,
    StorageTask.RESTORE: VdiOperation.SNAPSHOT,
}
SCAN_RETRY_DELAY: Final = timedelta(minutes=1)
COMPARISON_RETRY_DELAY_S: Final = 5.0
# These operations do not create, resize or delete disks.
_NO_SCAN_NEEDED: Final = (
    StorageTask.ATTACH,
    StorageTask.REATTACH,
    StorageTask.DETACH,
    StorageTask.RELOCATE,
    StorageTask.UNINSTALL,
    StorageTask.FORGET,
    StorageTask.SCAN,
    StorageTask.INTRODUCE,
    StorageTask.IMPORT,
    StorageTask.EXPORT,
    StorageTask.RESTORE,
)
_TRANSFERS: Final = (StorageTask.IMPORT, StorageTask.EXPORT)


@applies
def _(pool: Pool, event: ev.StorageOperationAccepted, recorded: RecordedEvent) -> Touched:
    is_cancellable = bool(event.new_disks) or event.kind in _TRANSFERS
    touched = begin_task(
        pool, event, recorded, is_cancellable=is_cancellable, subtask_of=event.subtask_of
    )
    if event.kind is StorageTask.IMPORT and (vdi := pool.vdis.get(event.vdi)) is not None:
        pool.put(with_changes(vdi, missing=True, is_incomplete=True, is_pristine=False, content=""))
    if any(new_disk.is_temporary for new_disk in event.new_disks):
        _record_overlay_attempt(pool, event.vdi)
    operation = struct_from(StorageOperationRecord, event)
    pool.operations[event.task] = operation
    return touched + _mark(pool, operation)


@applies
def _(pool: Pool, event: ev.StorageOperationAdvanced, _recorded: RecordedEvent) -> Touched:
    old = pool.operations.get(event.task)
    if not isinstance(old, StorageOperationRecord):
        return []
    touched = _unmark(pool, old)
    host = old.host if event.host == NULL_HOST else event.host
    operation = with_changes(old, step=event.step, vdi=event.vdi, host=host)
    operation = with_changes(operation, kind=event.kind or old.kind)
    pool.operations[event.task] = operation
    if host != old.host:
        touched += move_task(pool, event.task, host)
    return touched + _mark(pool, operation)


@applies
def _(pool: Pool, _event: ev.PbdScanScheduled, recorded: RecordedEvent, pbd: Pbd) -> Touched:
    due = datetime_from_us(recorded.time_us) + SCAN_RETRY_DELAY
    return pool.put(with_changes(pbd, scan_due=due)) if pbd.scan_due == EPOCH else []


def _record_overlay_attempt(pool: Pool, ref: VdiRef) -> None:
    """Count an attempt to add an overlay to a disk as a merge failure of its backing image.

    The image also stops waiting for free space. This ensures that a failed block pull causes only
    one such attempt. Nothing changes unless the image already has a `merge_retry`.
    """
    base = pool.vdis.get(pool.vdis[ref].parent) if ref in pool.vdis else None
    if base is not None and base.merge_retry is not None:
        failures = base.merge_retry.failures + 1
        retry = with_changes(base.merge_retry, awaited_free_bytes=0, failures=failures)
        pool.put(with_changes(base, merge_retry=retry))


def _srs_of(operation: StorageOperationRecord) -> list[SrRef]:
    if isinstance(operation.arguments, args.NewLocation):
        return sorted(operation.arguments.device_configs)
    return list(
        dict.fromkeys((operation.sr, *(new_disk.config.SR for new_disk in operation.new_disks)))
    )


def _vdis_of(operation: StorageOperationRecord) -> list[VdiRef]:
    arguments, sources = operation.arguments, (x.source for x in operation.new_disks)
    locked = arguments.locked if isinstance(arguments, args.Merge) and not operation.step else ()
    if isinstance(arguments, args.Restore):
        locked = (*arguments.disks, *arguments.disks.values())
    return list(dict.fromkeys((operation.vdi, *sources, *locked)))


def _mark(pool: Pool, operation: StorageOperationRecord) -> Touched:
    """Add the operation to current_operations of every object that it works on."""
    task, touched = operation.task, []
    for ref in _srs_of(operation):
        if (sr := pool.srs.get(ref)) is not None:
            marks = {**sr.current_operations, task: SR_MARKS[operation.kind]}
            touched += pool.put(with_changes(sr, current_operations=marks))
    for disk in _vdis_of(operation):
        if (vdi := pool.vdis.get(disk)) is not None and operation.kind in VDI_MARKS:
            on_disk = {**vdi.current_operations, task: VDI_MARKS[operation.kind]}
            pool.put(with_changes(vdi, current_operations=on_disk))
            touched += touched_by_disk(pool, disk)
    for vm_ref, kind in _vms_of(operation):
        if (vm := pool.vms.get(vm_ref)) is not None:
            on_vm = {**vm.current_operations, task: kind}
            touched += put_vm(pool, with_changes(vm, current_operations=on_vm))
    return touched


def _vms_of(operation: StorageOperationRecord) -> list[tuple[VmRef, VmOperation]]:
    is_live = operation.kind in {StorageTask.SNAPSHOT_LIVE, StorageTask.COPY_LIVE}
    match operation.arguments:
        case args.Revert(vm_operation=kind, snapshot=snapshot):
            return [(operation.vm, kind), (snapshot, VmOperation.REVERT)]
        case args.Restore(staging=staging):
            return [(operation.vm, VmOperation.REVERTING), (staging, VmOperation.REVERTING)]
        case args.Clone(vm_operation=VmOperation.CLONE) if is_live:
            # The clone of a guest conflicts with the same operations as its snapshot.
            return [(operation.vm, VmOperation.SNAPSHOT)]
        case (
            args.Clone(vm_operation=kind)
            | args.Provision(vm_operation=kind)
            | args.Relocation(vm_operation=kind)
        ):
            return [(operation.vm, kind)]
        case args.LiveDisk():
            return [(operation.vm, VmOperation.SNAPSHOT)]
        case _:
            return []


def _unmark(pool: Pool, operation: StorageOperationRecord) -> Touched:
    task, touched = operation.task, []
    for ref in _srs_of(operation):
        if (sr := pool.srs.get(ref)) is not None:
            left = without_task(sr.current_operations, task)
            touched += pool.put(with_changes(sr, current_operations=left))
    for disk in _vdis_of(operation):
        if (vdi := pool.vdis.get(disk)) is not None:
            pool.put(
                with_changes(vdi, current_operations=without_task(vdi.current_operations, task))
            )
            touched += touched_by_disk(pool, disk)
    for vm_ref, _ in _vms_of(operation):
        if (vm := pool.vms.get(vm_ref)) is not None:
            marks = without_task(vm.current_operations, task)
            touched += put_vm(pool, with_changes(vm, current_operations=marks))
    return touched


def without_task[Mark](marks: dict[TaskRef, Mark], task: TaskRef) -> dict[TaskRef, Mark]:
    """Return a copy of a `current_operations` map without the task's entry."""
    return {key: kind for key, kind in marks.items() if key != task} or EMPTY_MAP


def end_storage_operation(
    pool: Pool,
    operation: StorageOperationRecord,
    event: TaskSucceeded | TaskFailed,
    recorded: RecordedEvent,
) -> Touched:
    """Record the end of a storage operation, and remove it from all `current_operations`.

    A failure with an unknown result, or because of an unknown image, schedules a scan of the
    operation's SRs. A failed merge updates the image's `merge_retry`. A scheduled scan is cleared
    if it succeeded, and otherwise rescheduled. Scans in flight are told that the operation's new
    images have changed.
    """
    has_succeeded, now = isinstance(event, TaskSucceeded), datetime_from_us(recorded.time_us)
    record_scan_result(pool, operation, now, has_succeeded=has_succeeded)
    if isinstance(event, TaskFailed):
        _postpone_comparison(pool, operation, event.error_info, now)
    error_info = event.error_info if isinstance(event, TaskFailed) else ()
    error_code = "".join(error_info[:1])
    if may_have_left_disks(pool, operation, error_code) or has_found_unknown_child(error_info):
        _schedule_scans(pool, operation, now)
    if isinstance(event, TaskFailed) and (image := retried_image(pool, operation)):
        pool.put(
            with_changes(image, merge_retry=updated_retry_state(pool, image, event.error_info, now))
        )
    elif may_have_changed_volume(pool, operation, error_code):
        _schedule_delayed_scan(pool, operation, now)
    for new_disk in operation.new_disks:
        for uuid in (new_disk.uuid, new_disk.base):
            mark_changed_during_scan(pool, new_disk.config.SR, uuid)
    return _unmark(pool, operation)


def _postpone_comparison(
    pool: Pool, operation: StorageOperationRecord, error_info: tuple[str, ...], now: datetime
) -> None:
    """Count the failure of a scan that was to compare its SR, and delay the next attempt."""
    sr = pool.srs.get(operation.sr)
    if operation.kind is not StorageTask.SCAN or sr is None or sr.comparison is None:
        return
    failures, max_s = sr.comparison.failures, SCAN_RETRY_DELAY.total_seconds()
    delay_s = backoff_delay_s(failures, initial_s=COMPARISON_RETRY_DELAY_S, max_s=max_s)
    comparison = with_changes(
        sr.comparison,
        due=now + timedelta(seconds=delay_s),
        failures=failures + 1,
        error=" ".join(filter(None, error_info)),
    )
    pool.put(with_changes(sr, comparison=comparison))


def schedule_scans_for_dead_host(pool: Pool, host: HostRef, now: datetime) -> None:
    """Schedule scans of the SRs in which a host was changing disks when it was declared dead.

    That includes the first step of a migration, which creates the destination disks. The host may
    still create them after another host has deleted their VDIs.
    """
    for operation in pool.in_flight(StorageOperationRecord).values():
        if operation.host == host:
            _schedule_scans(pool, operation, now)
    for migration in pool.in_flight(Operation).values():
        is_creating = migration.host == host and migration.step == 0
        for ref in destination_vdis(migration) if is_creating else ():
            vdi = pool.vdis.get(ref)
            if vdi is not None and (pbd := pbd_of(pool, vdi.config.SR, host)) is not None:
                pool.put(with_changes(pbd, scan_due=now))


def _schedule_scans(pool: Pool, operation: StorageOperationRecord, now: datetime) -> None:
    """Schedule scans of the SRs that an interrupted operation may have partly changed.

    The source disks and their backing images are recorded in the `maybe_built_on` of the PBDs of
    the operation's host. Nothing happens for the kinds of operation in _NO_SCAN_NEEDED.
    """
    if operation.kind in _NO_SCAN_NEEDED:
        return
    sources = [pool.vdis.get(new_disk.source) for new_disk in operation.new_disks]
    below = {layer.ref for vdi in sources if vdi for layer in layers_of(pool, vdi)}
    for sr in _srs_of(operation):
        if (pbd := pbd_of(pool, sr, operation.host)) is not None:
            built_on = tuple(sorted(below.union(pbd.maybe_built_on)))
            pool.put(with_changes(pbd, scan_due=now, maybe_built_on=built_on))


def _schedule_delayed_scan(pool: Pool, operation: StorageOperationRecord, now: datetime) -> None:
    """Schedule a scan of the operation's SR on its host, unless one is already scheduled.

    On that host, the scan waits for an LVM command that is still running. The scan is delayed
    because it can start the same deletion again, which would otherwise fail in a tight loop.
    """
    pbd = pbd_of(pool, operation.sr, operation.host)
    if pbd is not None and pbd.scan_due == EPOCH:
        pool.put(with_changes(pbd, scan_due=now + SCAN_RETRY_DELAY))


def record_scan_result(
    pool: Pool, operation: StorageOperationRecord, now: datetime, *, has_succeeded: bool
) -> None:
    """Clear a PBD's scheduled scan after a successful scan, or reschedule it after a failed one.

    Does nothing if the operation is not a scan, or if no scan was scheduled.
    """
    pbd = pbd_of(pool, operation.sr, operation.host)
    if operation.kind is StorageTask.SCAN and pbd is not None and pbd.scan_due != EPOCH:
        due, built_on = (
            (EPOCH, ()) if has_succeeded else (now + SCAN_RETRY_DELAY, pbd.maybe_built_on)
        )
        pool.put(with_changes(pbd, scan_due=due, maybe_built_on=built_on))
