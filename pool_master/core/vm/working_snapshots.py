"""The working snapshots of backups and replication to other pools, and their garbage collection.

An incremental backup or replica is computed against a snapshot that stays in the pool, its working
snapshot. The next run replaces that snapshot. Without a next run, it would occupy storage forever.

A working snapshot is recognized by its `working_snapshot` field (I36), which it loses when a user
renames it. Deletion first sets its state, so that no later run uses a snapshot that has lost some
of its disks. The cleanup in host_replication/controller.py, which any leader can continue, then
deletes it.

The export of a running VM uses a working snapshot too, so that it is deleted if the client dies.

Backups and replicas are never deleted here. Neither are the working snapshots of
`vmpool backup run --to`, whose stores no schedule has reported.
"""

from collections.abc import Iterator
from datetime import timedelta
from functools import lru_cache
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.calls import call
from pool_master.core.rules.managed_state import assert_pool_operator, is_test_vm, set_state
from pool_master.core.rules.scheduling.dependency_graph import is_guest
from pool_master.core.rules.storage.disks import disks_of, is_merge, vdi_in
from pool_master.core.rules.storage.lost_disks import lost_disk_error
from pool_master.core.schema.datamodel import command, operation
from pool_master.core.state.derived import vms_where
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.backup import BackupAction, BackupJobRecord, BackupSchedule
from pool_master.core.state.protection.host_replication import (
    PendingDeletion,
)
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.vm.creation import created_vm
from pool_master.core.vm.snapshots import decide_snapshot
from shared.backup.managed_state import WorkingSnapshot
from shared.limits.names import is_uuid
from shared.xenapi.enums import Role, SnapshotPurpose, SnapshotState, VmOperation
from shared.xenapi.errors import InvalidValue, OperationNotAllowed, ValueNotSupported
from shared.xenapi.refs import NULL_SR, NULL_VBD, VdiRef
from shared.xenapi.tags import matches_tags
from shared.xenapi.vm_keys import SITE_NAME

# A client deletes the snapshot of its export itself. It may pause between two disks to convert one.
EXPORT_SNAPSHOT_LIFETIME: Final = timedelta(days=1)


@call(
    operation,
    operation=VmOperation.SNAPSHOT,
    role=Role.VM_POWER_ADMIN,
    result=created_vm,
    errors=("SR_FULL",),
)
def create_working_snapshot(
    pool: Pool,
    context: Context,
    vm: Vm,
    purpose: SnapshotPurpose,
    target: str,
    *,
    resumable: bool = False,
    ignore_vdis: tuple[VdiRef, ...] = (),
) -> list[ev.Event]:
    """vmpool extension: take and return the snapshot from which a backup or a replica is copied.

    `target` is the UUID of the backup store, or the name of the pool to which the VM is replicated.
    With `resumable`, the snapshot is incomplete until VM.complete_working_snapshot is called. Roles
    below pool-operator can take working snapshots only for a backup store that no schedule uses.
    A backup omits its excluded disks with `ignore_vdis`. It also omits the VM's `lost_disks`,
    with which no other purpose is allowed.

    The snapshot for an `export` has the VM's name and is no template, so that it is imported as
    that VM. Its `target` is any UUID. The pool deletes it when it is idle and a day old. `purpose`
    is `backup`, `site_replication` or `export`. A pool to which the VM is not replicated is
    OPERATION_NOT_ALLOWED. A working snapshot that is renamed becomes an ordinary snapshot.
    """
    if created_vm(context) in pool.vms:
        return []
    is_for_site = purpose is SnapshotPurpose.SITE_REPLICATION
    stores = (each.store for record in pool.pools.values() for each in record.schedules.values())
    if is_for_site or resumable or target in stores:
        assert_pool_operator(context.actor, "VM.create_working_snapshot/target")
    if not (SITE_NAME.fullmatch(target) if is_for_site else is_uuid(target)):
        raise InvalidValue("target", target)
    if is_for_site and not is_replicated_to(vm, target):
        # Garbage collection would delete the snapshot immediately.
        raise OperationNotAllowed(f"{vm.config.name_label} is not replicated to pool {target}")
    if is_for_site and ignore_vdis:
        raise ValueNotSupported("ignore_vdis", ignore_vdis[0], "a replica needs all disks")
    if purpose is not SnapshotPurpose.BACKUP and (error := lost_disk_error(vm)):
        raise error
    ignore_vdis += tuple(pool.vbds[x.vbd].config.VDI for x in vm.lost_disks if x.vbd != NULL_VBD)
    state = SnapshotState.INCOMPLETE if resumable else SnapshotState.COMPLETE
    name = f"for the replica in pool {target}" if is_for_site else f"backup for store {target}"
    name = vm.config.name_label if purpose is SnapshotPurpose.EXPORT else name
    working = WorkingSnapshot(purpose, target, state)
    return decide_snapshot(
        pool, context, vm, new_name=name, working_snapshot=working, ignore_vdis=ignore_vdis
    )


@call(command, role=Role.POOL_OPERATOR)
def complete_working_snapshot(self: Vm) -> list[ev.Event]:
    """vmpool extension: record that the resumable transfer of a working snapshot has finished.

    The call has no effect on any other VM, such as a snapshot that a user has taken over or that
    the pool is deleting.
    """
    working = self.working_snapshot
    if working is None or working.state is not SnapshotState.INCOMPLETE:
        return []
    return [set_state(self.ref, "working_snapshot", working.in_state(SnapshotState.COMPLETE))]


def decide_working_snapshots(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that delete idle working snapshots which no job needs any more.

    A snapshot becomes unneeded when its VM leaves the backup schedule, or is no longer replicated
    to that pool. That of an export expires.
    """
    exported = vms_where(pool, _is_for_export)
    expired = (x for x in exported if context.now >= x.snapshot_time + EXPORT_SNAPSHOT_LIFETIME)
    unneeded = [*_unneeded_for_sites(pool), *_unneeded_for_backups(pool), *expired]
    idle = (each for each in unneeded if not is_in_use(pool, each))
    return [event for each in idle for event in delete_working_snapshot(pool, each)]


def _unneeded_for_sites(pool: Pool) -> Iterator[Vm]:
    """Yield the working snapshots for pools to which their VMs are no longer replicated.

    Snapshots of VMs that no longer exist are skipped.
    """
    for snapshot in vms_where(pool, _is_for_site):
        if (vm := pool.vms.get(snapshot.snapshot_of)) is None:
            continue
        if (working := snapshot.working_snapshot) and not is_replicated_to(vm, working.target):
            yield snapshot


def is_replicated_to(vm: Vm, site: str) -> bool:
    """Return whether the VM has a replication policy for the pool named `site`."""
    return vm.site_replication is not None and vm.site_replication.pool == site


def _unneeded_for_backups(pool: Pool) -> Iterator[Vm]:
    """Yield the working snapshots of VMs that a schedule used to select, but no longer does.

    A VM outside the schedule that is backed up on demand keeps its working snapshot.

    Schedules that are running a backup, and snapshots of VMs that no longer exist, are skipped.
    """
    for name, scheduled in pool.record.schedules.items() if pool.pools else ():
        if is_backing_up(pool, name):
            continue
        for snapshot, vm in _snapshots_with_vms(pool, name):
            if is_in_backup_schedule(scheduled.settings, vm):
                continue
            if _selects(scheduled.settings, with_changes(snapshot, uuid=vm.uuid)):
                yield snapshot


def snapshots_released_by_edit(pool: Pool, name: str, new: BackupSchedule | None) -> list[Vm]:
    """Return the working snapshots that schedule `name` would not need with settings `new`.

    `new` is None if the schedule is removed.
    """
    if (old := pool.record.schedules.get(name)) is None:
        return []
    if new is None or new.target != old.settings.target:
        return _snapshots_of_schedule(pool, name)
    return [
        snapshot
        for snapshot, vm in _snapshots_with_vms(pool, name)
        if not is_in_backup_schedule(new, vm)
        if _selects(old.settings, vm)
        or _selects(old.settings, with_changes(snapshot, uuid=vm.uuid))
    ]


def delete_working_snapshot(pool: Pool, snapshot: Vm) -> list[ev.Event]:
    """Return the events that begin the deletion of a working snapshot and its disks.

    The snapshot is marked first, so that no later run uses it.
    """
    working = snapshot.working_snapshot
    assert working is not None
    deleting = working.in_state(SnapshotState.DELETING)
    return [
        set_state(snapshot.ref, "working_snapshot", deleting),
        delete_with_disks(pool, snapshot),
    ]


def delete_with_disks(pool: Pool, snapshot: Vm) -> ev.Event:
    """Return the event that queues a snapshot and its disks for deletion.

    The replication controller (host_replication/controller.py) deletes them.
    """
    disks = [vdi_in(pool, vbd) for vbd in disks_of(pool, snapshot)]
    sr = disks[0].config.SR if disks else NULL_SR
    deletion = PendingDeletion(sr=sr, unused=(snapshot.ref,))
    return ev.VmReplicationAdvanced(vm=snapshot.ref, replication=deletion)


def is_in_use(pool: Pool, snapshot: Vm) -> bool:
    """Return whether an operation, such as an export, uses a snapshot or one of its disks.

    Merges of its disks do not count, because a deletion cancels them.
    """
    disks = (vdi_in(pool, vbd) for vbd in disks_of(pool, snapshot))
    tasks = (task for disk in disks for task in disk.current_operations)
    # A deletion cancels the merges that it has to wait for.
    return bool(snapshot.current_operations) or not all(is_merge(pool, task) for task in tasks)


def is_backing_up(pool: Pool, name: str) -> bool:
    """Return whether a run of the backup schedule is in progress."""
    runs = pool.in_flight(BackupJobRecord).values()
    return any((job.schedule, job.action) == (name, BackupAction.RUN) for job in runs)


def is_in_backup_schedule(schedule: BackupSchedule, vm: Vm) -> bool:
    """Return whether the schedule selects this VM by UUID or by tag, or selects all VMs."""
    return is_subject_to_backups(vm) and _selects(schedule, vm)


def is_subject_to_backups(vm: Vm) -> bool:
    """Return whether schedules can cover the VM: no template, snapshot, control domain or test VM."""
    return is_guest(vm) and not is_test_vm(vm)


def _selects(schedule: BackupSchedule, vm: Vm) -> bool:
    """Return whether the schedule selects the VM by UUID or by tag, or selects all VMs.

    An exclusion takes precedence.
    """
    if vm.uuid in uuids_in(schedule.excluded_VMs):
        return False
    if vm.uuid in uuids_in(schedule.VMs):
        return True
    is_for_all = not (schedule.VMs or schedule.tags)
    return is_for_all or matches_tags(vm.config.tags, schedule.tags.split(","))


@lru_cache(maxsize=256)
def uuids_in(text: str) -> frozenset[str]:
    """Return the UUIDs in a comma-separated setting of a backup schedule."""
    return frozenset(uuid.strip() for uuid in text.split(",")) - {""}


def _snapshots_with_vms(pool: Pool, name: str) -> Iterator[tuple[Vm, Vm]]:
    for snapshot in _snapshots_of_schedule(pool, name):
        if (vm := pool.vms.get(snapshot.snapshot_of)) is not None:
            yield snapshot, vm


def _snapshots_of_schedule(pool: Pool, name: str) -> list[Vm]:
    """Return the working snapshots for the backup store of schedule `name`.

    The result is empty if the store's ID is not known yet, or if another schedule has the same
    store.
    """
    stores = {key: each.store for key, each in pool.record.schedules.items()}
    store = stores.pop(name)
    if not store or store in stores.values():
        return []
    wanted = WorkingSnapshot(SnapshotPurpose.BACKUP, store)
    return [each for each in vms_where(pool, _is_for_backup) if each.working_snapshot == wanted]


def _is_for_backup(vm: Vm) -> bool:
    return _is_deletable(vm) and _purpose_of(vm) is SnapshotPurpose.BACKUP


def _is_for_site(vm: Vm) -> bool:
    return _is_deletable(vm) and _purpose_of(vm) is SnapshotPurpose.SITE_REPLICATION


def _is_for_export(vm: Vm) -> bool:
    return _is_deletable(vm) and _purpose_of(vm) is SnapshotPurpose.EXPORT


def _purpose_of(vm: Vm) -> SnapshotPurpose | None:
    return working.purpose if (working := vm.working_snapshot) else None


def _is_deletable(vm: Vm) -> bool:
    """Return whether a VM is a snapshot that garbage collection may delete.

    It must not be a replica, be in the process of deletion, or have `destroy` blocked.
    """
    if not vm.is_a_snapshot or vm.replication is not None or vm.held_replica is not None:
        return False
    return VmOperation.DESTROY not in vm.config.blocked_operations
