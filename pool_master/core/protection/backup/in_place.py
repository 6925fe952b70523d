"""VM_backup.restore_in_place, which queues the job that stages a backup (core/vm/in_place)."""

from pool_master.core.log import events as ev
from pool_master.core.log.backup_events import BackupJobAccepted
from pool_master.core.log.context import Context
from pool_master.core.rules.calls import call
from pool_master.core.rules.lookup import sr_of
from pool_master.core.rules.storage.disks import disks_of
from pool_master.core.schema.datamodel import StringMap, operation, query
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.backup import BackupAction, BackupJobRecord, VmBackup
from pool_master.core.vm.creation import vm_of_task
from pool_master.core.vm.in_place.planning import (
    assert_in_backup,
    assert_restorable,
    preview_disks,
    refusal,
)
from shared.backup.restore_points import UNKNOWN_DEVICE
from shared.xenapi.enums import Role
from shared.xenapi.errors import InvalidValue, OperationNotAllowed
from shared.xenapi.refs import NULL_SR, SrRef, is_null


@call(query)
def preview_restore_in_place(
    pool: Pool, self: VmBackup, restore_point: str, devices: tuple[str, ...] = ()
) -> tuple[StringMap, ...]:
    """Return the disks that VM_backup.restore_in_place is expected to restore, or its refusal.

    The entries are those of VM.preview_complete_restore, and of the kind `skipped`. Their IDs are
    valid for VM.complete_restore if the guest stays halted and keeps its disks. The entry of a
    restored disk also has its `userdevice`.
    """
    if (point := next((x for x in self.points if x.made == restore_point), None)) is None:
        raise InvalidValue("restore_point", restore_point)
    if (vm := pool.vm_of_uuid(self.VM_uuid)) is None:
        raise OperationNotAllowed(
            f"{self.name_label} no longer exists. Restore it as a new VM, which takes its identity"
        )
    assert_restorable(vm)
    known = [x for x in point.devices.split(",") if x]
    if UNKNOWN_DEVICE in known or not (known or point.diskless):
        known = [*devices] or [x.config.userdevice for x in disks_of(pool, vm)]
    assert_in_backup(vm, devices, known)
    chosen = [x for x in known if not devices or x in devices]
    return tuple(preview_disks(pool, vm, chosen, is_named=bool(devices)))


@call(operation, role=Role.POOL_OPERATOR, result=vm_of_task)
def restore_in_place(
    pool: Pool,
    context: Context,
    self: VmBackup,
    restore_point: str,
    *,
    devices: tuple[str, ...] = (),
    sr: SrRef = NULL_SR,
) -> list[ev.Event]:
    """Restore a backup into new disks for its VM, and return the staging VM that holds them.

    The VM keeps running, and is unchanged until VM.complete_restore swaps the disks in.
    `restore_point` is a key of `backups`. `devices` selects disks by their `userdevice` in the
    backup. Without it, the restore has all disks, the TPM state and the UEFI variables, but no disk
    that is shared, read-only or excluded from backups.

    Each disk stays in its SR. `sr` is for the disks whose SR is unavailable, and for those that the
    VM no longer has, which are attached again. The restore of a damaged backup fails.
    """
    if context.task in pool.operations:
        return []
    preview_restore_in_place(pool, self, restore_point, devices)
    jobs = pool.in_flight(BackupJobRecord).values()
    if any((x.action, x.vms) == (BackupAction.STAGE, (self.VM_uuid,)) for x in jobs):
        vm = pool.vm_of_uuid(self.VM_uuid)
        assert vm is not None
        raise refusal(vm, "such a restore is in progress. Wait for its task, or cancel it")
    accepted = BackupJobAccepted(
        task=context.task,
        task_uuid=context.task_uuid,
        name_label=context.label,
        action=BackupAction.STAGE,
        schedule=self.schedule,
        vms=(self.VM_uuid,),
        restore_point=restore_point,
        sr=NULL_SR if is_null(sr) else sr_of(pool, sr).ref,
        devices=tuple(dict.fromkeys(devices)),
    )
    return [accepted]
