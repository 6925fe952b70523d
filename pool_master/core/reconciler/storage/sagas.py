"""Drives storage operations through their sagas: commands, results and host failure."""

from collections.abc import Mapping
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.reconciler.storage.new_disks import COPY_LIVE, CREATE_DISKS, SNAPSHOT_LIVE
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageOperationRecord, StorageTask
from pool_master.core.storage.deletion import DESTROY
from pool_master.core.storage.merges import MERGE
from pool_master.core.storage.operations import StorageSaga
from pool_master.core.storage.pbd import ATTACH, DETACH
from pool_master.core.storage.sr import DESTROY_SR, SCAN
from pool_master.core.storage.sr_introduction import REATTACH
from pool_master.core.storage.sr_relocation import RELOCATE
from pool_master.core.storage.sr_uninstallation import UNINSTALL
from pool_master.core.storage.transfers import EXPORT, IMPORT
from pool_master.core.storage.vdi import RESIZE
from pool_master.core.storage.vdi_introduction import INTRODUCE
from pool_master.core.vm.in_place.swap import RESTORE
from shared.protocol.messages import CommandFailed, CommandSucceeded, HostAction
from shared.protocol.storage import StorageObservation
from shared.xenapi.refs import derive

NO_INCARNATION: Final = 0
STORAGE_SAGAS: Final[Mapping[StorageTask, StorageSaga]] = {
    StorageTask.ATTACH: ATTACH,
    StorageTask.REATTACH: REATTACH,
    StorageTask.DETACH: DETACH,
    StorageTask.FORGET: DESTROY_SR,
    StorageTask.UNINSTALL: UNINSTALL,
    StorageTask.SCAN: SCAN,
    StorageTask.RELOCATE: RELOCATE,
    StorageTask.CREATE: CREATE_DISKS,
    StorageTask.CLONE: CREATE_DISKS,
    StorageTask.SNAPSHOT: CREATE_DISKS,
    StorageTask.COPY: CREATE_DISKS,
    StorageTask.MOVE: CREATE_DISKS,
    StorageTask.COPY_LIVE: COPY_LIVE,
    StorageTask.SNAPSHOT_LIVE: SNAPSHOT_LIVE,
    StorageTask.DESTROY: DESTROY,
    StorageTask.MERGE: MERGE,
    StorageTask.MERGE_AT_REST: MERGE,
    StorageTask.RESIZE: RESIZE,
    StorageTask.IMPORT: IMPORT,
    StorageTask.EXPORT: EXPORT,
    StorageTask.INTRODUCE: INTRODUCE,
    StorageTask.RESTORE: RESTORE,
}


def storage_target(pool: Pool, operation: StorageOperationRecord) -> tuple[str, int]:
    """Return the command's target: the UUID of the disk or SR, and incarnation 0.

    The operation's existing disk takes precedence, then its first new disk, and then the SR.
    """
    if (vdi := pool.vdis.get(operation.vdi)) is not None:
        return vdi.uuid, NO_INCARNATION
    if operation.new_disks:
        return operation.new_disks[0].uuid, NO_INCARNATION
    if isinstance(operation.arguments, args.NewLocation):
        return pool.srs[operation.arguments.sr_at(operation.step)].uuid, NO_INCARNATION
    sr = pool.srs.get(operation.sr)
    return derive(operation.identity, "SR") if sr is None else sr.uuid, NO_INCARNATION


def storage_action(pool: Pool, operation: StorageOperationRecord) -> HostAction | None:
    """Return the action of the current step, or None if there is nothing to send."""
    if operation.awaits_shutdown:
        return None
    steps = STORAGE_SAGAS[operation.kind].steps
    return steps[min(operation.step, len(steps) - 1)](pool, operation)


def decide_storage_result(
    pool: Pool,
    operation: StorageOperationRecord,
    result: CommandSucceeded | CommandFailed,
    context: Context,
) -> list[ev.Event]:
    """Return the events for the host's result of a storage command, as its saga defines them.

    A failure always fails the task, with the host's names in the error replaced by references.
    """
    saga = STORAGE_SAGAS[operation.kind]
    if isinstance(result, CommandSucceeded):
        observed = result.storage or StorageObservation(physical_size=0, physical_utilisation=0)
        return saga.on_success(pool, operation, observed, context)
    known = _refs_by_host_side_name(pool, operation)
    info = tuple(known.get(word, word) for word in (result.code, *result.parameters))
    failed = ev.TaskFailed(task=operation.task, error_info=info)
    return [*saga.on_failure(pool, operation, result), failed]


def _refs_by_host_side_name(pool: Pool, operation: StorageOperationRecord) -> dict[str, str]:
    """Map the UUIDs and locations of the operation's SRs and disks to their references.

    Hosts use UUIDs and locations in errors, but clients expect references.
    """
    known: dict[str, str] = {}
    srs = {operation.sr}
    for ref in (operation.vdi, *(new_disk.source for new_disk in operation.new_disks)):
        if (vdi := pool.vdis.get(ref)) is not None:
            known |= {vdi.uuid: vdi.ref, vdi.location: vdi.ref}
            srs.add(vdi.config.SR)
    return known | {pool.srs[ref].uuid: ref for ref in srs if ref in pool.srs}


def decide_storage_host_lost(pool: Pool, operation: StorageOperationRecord) -> list[ev.Event]:
    """Return the events that end or reassign an operation whose host was declared dead."""
    return STORAGE_SAGAS[operation.kind].on_host_lost(pool, operation)
