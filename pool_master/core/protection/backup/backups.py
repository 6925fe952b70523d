"""API methods of the VM_backup class, which queue backup jobs and record existing backups.

The leader only decides which jobs run. Its machine executes them as an API client
(`vmpool/backup/jobs/backup.py`). That client takes jobs from the queue (`jobs/job_queue.py`), and
reports the existing backups with VM_backup.introduce.
"""

from collections.abc import Iterable
from datetime import datetime
from typing import Any, Final

import msgspec

from pool_master.core.apply.backup import settings_of, vm_backup_ref
from pool_master.core.log import backup_events as bev
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.protection.backup.coverage import (
    covering_schedules,
    covers_any_vm,
    describe_empty_schedule,
)
from pool_master.core.protection.backup.schedules import (
    last_due,
    resolve_target,
    validate_schedule_name,
)
from pool_master.core.rules.calls import call
from pool_master.core.rules.lookup import network_of, sr_of, vm_of
from pool_master.core.schema.datamodel import (
    EMPTY_MAP,
    STRING,
    StringMap,
    command,
    map_of,
    operation,
    query,
    ref_to,
    set_of,
)
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.backup import (
    BackupAction,
    BackupJobRecord,
    BackupSchedule,
    VmBackup,
)
from pool_master.core.state.with_changes import with_changes
from pool_master.core.vm.creation import result_of_task, vm_of_task
from pool_master.core.vm.working_snapshots import is_backing_up, is_in_backup_schedule
from shared.backup.deletion import ChangeRefused, assert_owned, select_deletions
from shared.backup.restore_points import parse_restore_points
from shared.backup.selection import AmbiguousRestorePoint, select_restore_point
from shared.limits.names import is_uuid, validate
from shared.xenapi.enums import BackupState, Role
from shared.xenapi.errors import InvalidValue, OperationNotAllowed, ValueNotSupported
from shared.xenapi.refs import (
    NULL_NETWORK,
    NULL_SR,
    NetworkRef,
    SrRef,
    TaskRef,
    VmBackupRef,
    VmRef,
    is_null,
)
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT, backup_schedule_label

# PATH_MAX on Linux.
PATH_CHARACTERS_MAX: Final = 4_096
# Any user can request a preview, which compares each of its tags with the tags of all VMs.
PREVIEW_TAGS_CHARACTERS_MAX: Final = 1_000
_SELECTION_KEYS: Final = ("tags", "VMs", "excluded_VMs")


@call(operation, role=Role.POOL_OPERATOR)
def run(pool: Pool, context: Context, VMs: tuple[VmRef, ...], schedule: str = "") -> list[ev.Event]:
    """Back up these VMs to the schedule's target now, or all its VMs if the list is empty.

    Without `schedule`, the VMs go to the schedule that VM_backup.get_destinations returns, and the
    call is refused if there are several. An empty list then runs the default schedule, which is the
    unnamed one, or else the first. If a VM cannot be backed up, the other VMs are still processed,
    and the task fails at the end. An empty list is refused if the schedule covers no VM.
    """
    name, *others = (
        [schedule] if schedule else get_destinations(pool, VMs) or [_default_schedule(pool)]
    )
    if others:
        names = ", ".join(x or "the default schedule" for x in (name, *others))
        raise OperationNotAllowed(
            f"different schedules cover these VMs ({names}): name one, or back them up separately"
        )
    vms = (vm_of(pool, ref).uuid for ref in VMs)
    events = _accept_job(pool, context, BackupAction.RUN, name, vms)
    settings = pool.record.schedules[name].settings
    if events and not VMs and not covers_any_vm(pool, settings):
        reason = describe_empty_schedule(settings)
        raise OperationNotAllowed(f"{backup_schedule_label(name)}: {reason}")
    return events


@call(query, returns=map_of(STRING, set_of(ref_to("VM"))))
def get_destinations(pool: Pool, VMs: tuple[VmRef, ...]) -> dict[str, list[VmRef]]:
    """Group VMs by the name of the schedule whose store receives their backups on demand.

    That is the first schedule that covers the VM, or else the default schedule.
    """
    found: dict[str, list[VmRef]] = {}
    for ref in VMs:
        name = next(iter(covering_schedules(pool, vm_of(pool, ref))), _default_schedule(pool))
        found.setdefault(name, []).append(ref)
    return found


@call(query, returns=set_of(ref_to("task")))
def get_restore_tasks(pool: Pool, VM_uuid: str) -> list[TaskRef]:
    """Return the unfinished tasks that restore a backup of this VM as a new VM."""
    jobs = pool.in_flight(BackupJobRecord).values()
    return [x.task for x in jobs if x.action is BackupAction.RESTORE and VM_uuid in x.vms]


def _default_schedule(pool: Pool) -> str:
    return next(iter(pool.record.schedules), "")


@call(operation, role=Role.POOL_OPERATOR, result=vm_of_task)
def restore(
    pool: Pool,
    context: Context,
    self: VmBackup,
    *,
    restore_point: str = "",
    new_name: str = "",
    sr: SrRef = NULL_SR,
    network: NetworkRef = NULL_NETWORK,
    force: bool = False,
    disconnected: bool = False,
) -> list[ev.Event]:
    """Restore a backup as a halted VM, and return the VM.

    `restore_point` is the timestamp of the backup, by default the latest. The default is refused if
    that backup may be from another copy of the VM, lacks a lost disk, or may be older than an
    unreadable entry of the store. If the original VM no longer exists, the restored VM takes over
    its identity. Otherwise it gets a new identity. By default, the VM has the original's name and
    networks, and its disks are in the pool's default SR. `new_name`, `network` and `sr` override
    this. With `disconnected`, its VIFs stay disconnected until VIF.set_disconnected connects them.

    The restore of a damaged backup fails and creates nothing. With `force` it also fails, but the
    VM is created from the readable data, and the error lists the bad byte ranges.
    """
    _assert_selectable(self, restore_point)
    target_sr = NULL_SR if is_null(sr) else sr_of(pool, sr).ref
    target_network = NULL_NETWORK if is_null(network) else network_of(pool, network).ref
    options = {
        "restore_point": restore_point,
        "new_name": new_name,
        "sr": target_sr,
        "network": target_network,
        "force": force,
        "is_disconnected": disconnected,
    }
    return _accept_job(
        pool, context, BackupAction.RESTORE, self.schedule, (self.VM_uuid,), **options
    )


@call(operation, role=Role.POOL_OPERATOR)
def verify(pool: Pool, context: Context, self: VmBackup, restore_point: str = "") -> list[ev.Event]:
    """Test a backup: restore it, boot it in an isolated network, and delete the VM.

    `restore_point` selects the backup as in VM_backup.restore.
    """
    _assert_selectable(self, restore_point)
    vms = (self.VM_uuid,)
    return _accept_job(
        pool, context, BackupAction.VERIFY, self.schedule, vms, restore_point=restore_point
    )


@call(query)
def get_by_VM_uuid(pool: Pool, VM_uuid: str) -> tuple[VmBackupRef, ...]:
    """Return the VM_backup objects of a VM, one for each schedule that has backups of it."""
    refs = (vm_backup_ref(VM_uuid, name) for name in pool.record.schedules)
    return tuple(ref for ref in refs if ref in pool.vm_backups)


@call(query)
def get_candidates(pool: Pool, VM_uuid: str) -> tuple[StringMap, ...]:
    """Return the default restore point of a VM among all schedules, or the ones to choose from.

    Each entry has the keys `schedule`, `restore_point` and `reason`. The reason explains why there
    is no default, and is empty for the default. The result is empty if the VM has no backups.
    """
    records = [pool.vm_backups[ref] for ref in get_by_VM_uuid(pool, VM_uuid)]
    schedules = {point: record.schedule for record in records for point in record.points}
    points, reason = sorted(schedules, key=lambda point: point.order), ""
    try:
        points = [select_restore_point(points, "", (x.points for x in records))] if points else []
    except AmbiguousRestorePoint as error:
        points, reason = list(error.candidates), error.reason
    return tuple(
        {"schedule": schedules[x], "restore_point": x.made, "reason": reason} for x in points
    )


def _assert_selectable(self: VmBackup, restore_point: str) -> None:
    """Refuse an unknown restore point, and an ambiguous default. The job checks the store again."""
    if restore_point and restore_point not in self.backups:
        raise InvalidValue("restore_point", restore_point)
    try:
        select_restore_point(self.points, restore_point)
    except AmbiguousRestorePoint as error:
        raise OperationNotAllowed(f"{self.name_label}: {error}") from None


@call(operation, role=Role.POOL_OPERATOR)
def read_files(
    pool: Pool, context: Context, self: VmBackup, *, restore_point: str, path: str, download: bool
) -> list[ev.Event]:
    """Start a job that lists the files at `path` in a backup or, with `download`, downloads them.

    `restore_point` is the backup's timestamp, a key of `backups`. This method is used by GET
    /backup_files, which passes the result to its client.
    """
    if restore_point not in self.backups:
        raise InvalidValue("restore_point", restore_point)
    if len(path) > PATH_CHARACTERS_MAX:
        raise InvalidValue("path", path[:PATH_CHARACTERS_MAX])
    action = BackupAction.DOWNLOAD if download else BackupAction.LIST
    vms = (self.VM_uuid,)
    return _accept_job(
        pool, context, action, self.schedule, vms, restore_point=restore_point, path=path
    )


@call(operation, role=Role.POOL_OPERATOR)
def pin(pool: Pool, context: Context, self: VmBackup, restore_point: str) -> list[ev.Event]:
    """Start a job that pins a backup, which protects it from retention and from deletion.

    `restore_point` is the backup's timestamp, a key of `backups` such as 2026-12-24T02-00-00Z. Any
    other value is refused with INVALID_VALUE. The job stores the pin with the backup on the target,
    and the task ends with the job.
    """
    return _accept_backup_change(
        pool, context, self, action=BackupAction.PIN, names=(restore_point,)
    )


@call(operation, role=Role.POOL_OPERATOR)
def unpin(pool: Pool, context: Context, self: VmBackup, restore_point: str) -> list[ev.Event]:
    """Start a job that unpins a backup, so that retention may delete it.

    `restore_point` is the backup's timestamp, a key of `backups`.
    """
    return _accept_backup_change(
        pool, context, self, action=BackupAction.UNPIN, names=(restore_point,)
    )


@call(operation, role=Role.POOL_OPERATOR)
def delete(
    pool: Pool, context: Context, self: VmBackup, restore_points: tuple[str, ...]
) -> list[ev.Event]:
    """Start a job that deletes backups, including damaged ones.

    `restore_points` lists the timestamps of the backups, which are keys of `backups`. The call
    is refused if a backup is pinned or foreign. The task fails if a damaged backup depends on one.
    """
    return _accept_backup_change(
        pool, context, self, action=BackupAction.DELETE, names=restore_points
    )


def _accept_backup_change(
    pool: Pool, context: Context, self: VmBackup, *, action: BackupAction, names: tuple[str, ...]
) -> list[ev.Event]:
    """Return the event that queues a job to pin, unpin or delete the backups in `names`.

    Raises:
        InvalidValue: `names` is empty, or contains a name that is not a backup of this VM.
        OperationNotAllowed: another pool or schedule owns one of the backups, or one that is to be
            deleted is pinned.
    """
    for name in names or ("",):
        if name not in self.backups:
            raise InvalidValue("restore_point", name)
    is_repeated = False
    try:
        if action is BackupAction.DELETE:
            select_deletions(self.points, names, context.now)
        else:
            assert_owned(point := select_restore_point(self.points, names[0]))
            is_repeated = bool(point.pinned) == (action is BackupAction.PIN)
    except ChangeRefused as error:
        raise OperationNotAllowed(f"{self.name_label}: {error}") from None
    joined = ",".join(dict.fromkeys(names))
    return _accept_job(
        pool,
        context,
        action,
        self.schedule,
        (self.VM_uuid,),
        restore_point=joined,
        is_repeated=is_repeated,
    )


@call(operation, role=Role.POOL_OPERATOR)
def scrub(
    pool: Pool, context: Context, schedule: str = "", VM_uuids: tuple[str, ...] = ()
) -> list[ev.Event]:
    """Verify the checksums of all backups in a schedule, or only those of the given VMs.

    The task fails if a backup is damaged. The pool also does this automatically every three weeks.
    """
    name = schedule or _default_schedule(pool)
    all_uuids = [record.VM_uuid for record in pool.vm_backups.values() if record.schedule == name]
    for uuid in VM_uuids:
        if vm_backup_ref(uuid, name) not in pool.vm_backups:
            raise InvalidValue("VM_uuids", uuid)
    return _accept_job(pool, context, BackupAction.SCRUB, name, VM_uuids or all_uuids)


@call(operation, role=Role.POOL_OPERATOR)
def scan(
    pool: Pool, context: Context, schedule: str = "", VM_uuids: tuple[str, ...] = ()
) -> list[ev.Event]:
    """Start a job that reads a schedule's store, and updates the VM_backup records.

    A preview counts only the backups in these records, so call this first. The default schedule is
    the unnamed one, or else the first. With `VM_uuids`, only the records of these VMs are certain to
    be updated, which is faster in a large store.
    """
    for uuid in VM_uuids:
        validate(uuid, is_uuid, "VM_uuids")
    name = schedule or _default_schedule(pool)
    return _accept_job(pool, context, BackupAction.SCAN, name, VM_uuids)


@call(operation, role=Role.POOL_ADMIN)
def take_over(pool: Pool, context: Context, schedule: str = "") -> list[ev.Event]:
    """Start a job that makes a schedule the owner of all existing backups in its store.

    A schedule can restore the backups of other pools and schedules, but neither deletes nor pins
    them. After this call, its retention applies to them, and that of their former owners does not.
    The default schedule is the unnamed one, or else the first.
    """
    name = schedule or _default_schedule(pool)
    return _accept_job(pool, context, BackupAction.TAKE_OVER, name, ())


@call(operation, role=Role.POOL_OPERATOR)
def back_up_pool(pool: Pool, context: Context, schedule: str = "") -> list[ev.Event]:
    """Start a job that adds an encrypted backup of the pool's state to a schedule's store.

    The pool also does this daily. The task fails unless root has created a recovery key on a master.
    The default schedule is the unnamed one, or else the first.
    """
    return _accept_job(pool, context, BackupAction.POOL, schedule or _default_schedule(pool), ())


@call(operation, role=Role.POOL_OPERATOR, result=result_of_task)
def check_target(
    pool: Pool, context: Context, target: str, schedule: str = "", *, allow_read_only: bool = False
) -> list[ev.Event]:
    """Start a job that checks whether the leader's machine can write backups to `target`.

    `target` has the format of pool.set_backup_schedule. The schedule need not exist, and is not
    changed. `allow_read_only` accepts an existing store that is not writable. For S3, a missing
    repository is created, and the backup secrets named vmpool-target-check override the schedule's.
    Cancel the task if the target does not respond. If the target is unusable, the task fails with
    BACKUP_FAILED, and no alert is raised.

    For a directory or share that no schedule uses, a missing store is created, and the result is the
    store's identity. Otherwise the result is empty. Pass the identity to VM_backup.set_store, in the
    same pool.apply_changes that sets the schedule's target.
    """
    validate_schedule_name(schedule)
    if len(target) > PATH_CHARACTERS_MAX:
        raise InvalidValue("target", target[:PATH_CHARACTERS_MAX])
    location = resolve_target(pool, target, schedule)
    return _accept_job(
        pool, context, BackupAction.CHECK, schedule, (), path=location, force=allow_read_only
    )


@call(command, role=Role.POOL_OPERATOR)
def report_scrub(pool: Pool, uuid: str, schedule: str = "") -> list[ev.Event]:
    """Record that the backups of a VM were scrubbed. The leader's machine calls this."""
    is_known = vm_backup_ref(uuid, schedule) in pool.vm_backups
    return [bev.VmBackupsScrubbed(uuid=uuid, schedule=schedule)] if is_known else []


def _accept_job(
    pool: Pool,
    context: Context,
    action: BackupAction,
    schedule: str,
    vms: Iterable[str],
    **options: Any,
) -> list[ev.Event]:
    """Return the event that queues a backup job, or no event if its task is already queued.

    `vms` are UUIDs, and `options` are further fields of the event.

    Raises:
        OperationNotAllowed: the schedule does not exist.
    """
    if schedule not in pool.record.schedules and action is not BackupAction.CHECK:
        raise OperationNotAllowed(
            "the pool has no such backup schedule; set a backup schedule first"
        )
    if context.task in pool.operations:
        return []
    accepted = bev.BackupJobAccepted(
        task=context.task,
        task_uuid=context.task_uuid,
        name_label=context.label,
        action=action,
        schedule=schedule,
        vms=tuple(dict.fromkeys(vms)),
        **options,
    )
    return [accepted]


@call(command, role=Role.POOL_OPERATOR)
def introduce(
    pool: Pool,
    uuid: str,
    name_label: str,
    backups: dict[str, BackupState],
    schedule: str = "",
    *,
    details: dict[str, dict[str, str]] = EMPTY_MAP,
) -> list[ev.Event]:
    """Report which backups of a VM exist on a schedule's target.

    The keys of `backups` are timestamps such as 2026-12-24T02-00-00Z. The call changes nothing on
    the target. With an empty map, the pool removes its record of the VM's backups. `details` is the
    value of the field with that name.
    """
    validate(uuid, is_uuid, "uuid")
    for name in backups:
        try:
            datetime.strptime(name, RESTORE_POINT_FORMAT)  # noqa: DTZ007 - checks only the format
        except ValueError as error:
            raise InvalidValue("backups", name) from error
    try:
        details = {
            x.made: x.details for x in parse_restore_points(backups, details) if x.made in details
        }
    except msgspec.ValidationError as error:
        raise InvalidValue("details", str(error)) from error
    record = pool.vm_backups.get(vm_backup_ref(uuid, schedule))
    reported = (name_label, backups, details)
    is_unchanged = record and (record.name_label, record.backups, record.details) == reported
    if is_unchanged or not (record or backups) or schedule not in pool.record.schedules:
        return []
    return [
        bev.VmBackupsReported(
            uuid=uuid, schedule=schedule, name_label=name_label, backups=backups, details=details
        )
    ]


@call(command, role=Role.POOL_OPERATOR)
def set_store(pool: Pool, schedule: str, store: str) -> list[ev.Event]:
    """Record the identity (a UUID) of the store at a schedule's target.

    From then on, a job fails instead of creating a store in the schedule's directory. The pool
    deletes the snapshots that are named after this store when the schedule no longer needs them.
    """
    validate(store, is_uuid, "store")
    scheduled = pool.record.schedules.get(schedule)
    if scheduled is None or scheduled.store == store:
        return []
    return [bev.BackupStoreIdentified(name=schedule, store=store)]


@call(query)
def get_scheduled_VMs(
    pool: Pool, schedule: str = "", selection: dict[str, str] = EMPTY_MAP
) -> tuple[VmRef, ...]:
    """Return the VMs that this schedule backs up.

    `selection` previews an edit. It replaces the schedule's `tags`, `VMs` or `excluded_VMs`, and the
    schedule then need not exist.
    """
    settings = settings_of(pool.record, schedule)
    if selection:
        for key in selection:
            if key not in _SELECTION_KEYS:
                raise ValueNotSupported("selection", key, f"use {', '.join(_SELECTION_KEYS)}")
        if len(tags := selection.get("tags", "")) > PREVIEW_TAGS_CHARACTERS_MAX:
            reason = f"a preview accepts at most {PREVIEW_TAGS_CHARACTERS_MAX} characters of tags"
            raise ValueNotSupported("tags", tags[:PREVIEW_TAGS_CHARACTERS_MAX], reason)
        settings = with_changes(settings or BackupSchedule(target=""), **selection)
    if settings is None:
        return ()
    return tuple(vm.ref for vm in pool.vms.values() if is_in_backup_schedule(settings, vm))


def decide_scheduled_backup(pool: Pool, context: Context, name: str) -> list[ev.Event]:
    """Return the event that starts the schedule's backup job, once for each due time.

    The job is postponed while another backup of the same schedule is running.
    """
    scheduled = pool.record.schedules.get(name)
    is_busy = is_backing_up(pool, name)
    if (
        scheduled is None
        or is_busy
        or (due := last_due(scheduled.settings, context.now)) <= scheduled.due
    ):
        return []
    return _accept_job(pool, context, BackupAction.RUN, name, (), due=due)
