"""Backup schedules: the API method that edits them, and their due times.

No two schedules share a target location. Each schedule has its own working snapshot of a VM, and
deletes only the backups that it owns (docs/design/backups.md#owners). A schedule can therefore
neither delete nor depend on the data of another schedule or pool.

Only one snapshot of a VM is taken at a time. Each VM's scrub date is in the event log.
`VBD.exclude_from_backups` survives moves and reverts, and a clone keeps it only for a
pool-operator. The working snapshot omits such a disk, so it pins no data. A restore creates an
empty one, of full size on a thick SR.
"""

import re
from datetime import datetime, time, timedelta
from typing import Final

import msgspec

from pool_master.core.apply.backup import settings_of, target_of
from pool_master.core.log import backup_events as bev
from pool_master.core.log import events as ev
from pool_master.core.rules.alerts import ALERTS_BY_OBJECT
from pool_master.core.rules.calls import call
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.schema.datamodel import command
from pool_master.core.schema.ranges import validate_number
from pool_master.core.state.pool import Pool
from pool_master.core.state.pool_record import PoolRecord
from pool_master.core.state.protection.backup import (
    BackupAction,
    BackupJobRecord,
    BackupSchedule,
    VmBackup,
)
from pool_master.core.vm.time_zones import validate_zone
from pool_master.core.vm.working_snapshots import (
    delete_working_snapshot,
    is_backing_up,
    is_in_backup_schedule,
    is_in_use,
    snapshots_released_by_edit,
)
from shared.alerts import catalog
from shared.backup.restore_points import last_usable
from shared.limits.names import is_directory_path, is_share
from shared.limits.ranges import RETAINED_COUNT_RANGE
from shared.protocol.codec import EPOCH
from shared.schedules.recurrence import (
    DAYS,
    EVERY_DAY,
    Recurrence,
    normalize_recurrence,
    parse_days,
)
from shared.xenapi.enums import BackupCompression, Role
from shared.xenapi.errors import OperationNotAllowed, ValueNotSupported
from shared.xenapi.refs import PbdRef, SrRef
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT

# A schedule's name becomes a directory next to the VMs' directories, which are named by UUID.
NAME_PATTERN: Final = re.compile(r"[A-Za-z][\w-]{0,29}", re.ASCII)
TIME_PATTERN: Final = re.compile(r"([01]\d|2[0-3]):[0-5]\d")
# The syntax of restic's S3 repositories.
S3_PATTERN: Final = re.compile(r"s3:(https?://)?[\w.:\[\]-]+(/[\w.-]+)+", re.ASCII)
_COUNT_SETTINGS: Final = ("keep_hourly", "keep_daily", "keep_weekly", "keep_monthly", "verify")
HOURS_PER_DAY: Final = 24
HOUR: Final = timedelta(hours=1)
BACKUP_AGE_MAX: Final = timedelta(hours=48)
WEEKLY_BACKUP_AGE_MAX: Final = timedelta(days=8)


@call(command, role=Role.POOL_OPERATOR, of="pool")
def set_backup_schedule(
    pool: Pool, self: PoolRecord, value: dict[str, str], name: str = ""
) -> list[ev.Event]:
    """vmpool extension: set where and when VMs are backed up.

    An empty map removes the schedule, but deletes no backups. A pool can have any number of named
    schedules, and one unnamed schedule.

    `target` is a directory that is mounted on every master, an NFS share as SERVER:/PATH, the UUID
    of a shared SR of one of these kinds, or s3:https://SERVER/BUCKET. A named schedule uses a
    subdirectory with its name.

    `time` is HH:MM in `time_zone`. Backups run daily at that time, or at intervals of `every_hours`
    from that time. Without `time`, they run only on demand. Without `time_zone`, an existing
    schedule keeps its zone, and a new schedule gets the pool's zone. `days` restricts the runs to
    some weekdays, such as Mon-Fri or Saturday,Sunday.

    `tags` and `VMs` (UUIDs) are comma-separated lists. If both are empty, all VMs are backed up.
    A tag includes its nested tags: `prod` also selects the VMs with the tag `prod/web`.
    `excluded_VMs` lists the UUIDs of VMs that are not backed up, even if they are selected.

    `keep_hourly`, `keep_daily`, `keep_weekly` and `keep_monthly` are the numbers of hours, days,
    weeks and months for which the last backup is retained. `verify` is the number of VMs whose
    backups are boot-tested in each run. `compression` is none or zstd, and applies to the new
    backups in a directory or share. Backups on S3 are always compressed.

    Settings that the map omits keep their values, and an empty value clears `time`, `days` or a
    list. The pool deletes the working snapshots that the schedule no longer needs.
    preview_set_backup_schedule counts the backups that a change would delete. The target is not
    accessed. VM_backup.check_target tests it, and creates its store. Unless that store is recorded
    with the schedule, the first leader that can write to the directory creates one, mounted or not.
    """
    schedule = schedule_after_edit(pool, value, name)
    if schedule == settings_of(self, name):
        return []
    released = (
        x for x in snapshots_released_by_edit(pool, name, schedule) if not is_in_use(pool, x)
    )
    deletions = [event for each in released for event in delete_working_snapshot(pool, each)]
    return [bev.BackupScheduleSet(name=name, schedule=schedule), *deletions]


def schedule_after_edit(pool: Pool, value: dict[str, str], name: str) -> BackupSchedule | None:
    """Return schedule `name` with the settings in `value` applied, or None if `value` is empty.

    Raises:
        XenApiError: a setting is invalid, or a running task prevents the change.
    """
    validate_schedule_name(name)
    existing = settings_of(pool.record, name)
    current = {} if existing is None else _as_map(existing)
    schedule = _parse_schedule(pool, current | value, name) if value else None
    if target_of(schedule) != target_of(existing):
        jobs = pool.in_flight(BackupJobRecord).values()
        if any(job.schedule == name and job.action is not BackupAction.CHECK for job in jobs):
            raise OperationNotAllowed(
                "the schedule has backup tasks in progress; wait for them, or cancel them"
            )
        others = (each for key, each in pool.record.schedules.items() if key != name)
        if any(each.settings.target == target_of(schedule) for each in others):
            reason = (
                "another schedule uses this target; give this schedule a name, so that it "
                "gets its own subdirectory"
            )
            raise ValueNotSupported("target", target_of(schedule), reason)
    elif (
        existing and schedule and is_backing_up(pool, name) and _drops_vms(pool, existing, schedule)
    ):
        # The run would leave a new working snapshot of such a VM behind.
        raise OperationNotAllowed(
            "VMs cannot leave a schedule while it runs: wait for the backup, or cancel its task"
        )
    return schedule


def validate_schedule_name(name: str) -> None:
    """Raise ValueNotSupported unless `name` is empty or can be the name of a directory."""
    if name and not NAME_PATTERN.fullmatch(name):
        raise ValueNotSupported(
            "name",
            name,
            "use up to 30 letters, digits, hyphens and underscores, starting with a letter",
        )


def _drops_vms(pool: Pool, old: BackupSchedule, new: BackupSchedule) -> bool:
    """Return whether schedule `old` includes a VM that schedule `new` does not."""
    return any(
        is_in_backup_schedule(old, vm) and not is_in_backup_schedule(new, vm)
        for vm in pool.vms.values()
    )


def _parse_schedule(pool: Pool, value: dict[str, str], name: str) -> BackupSchedule:
    """Validate the settings of schedule `name`, and resolve its target and time zone.

    Raises:
        XenApiError: a setting is unknown or invalid, or no backup would be retained.
    """
    for key in value:
        if key not in BackupSchedule.__struct_fields__:
            raise ValueNotSupported("backup_schedule", key, "unknown schedule setting")
    if value.get("compression", BackupCompression.NONE) not in tuple(BackupCompression):
        reason = f"use {' or '.join(BackupCompression)}"
        raise ValueNotSupported("compression", value["compression"], reason)
    try:
        schedule = msgspec.convert(value, BackupSchedule, strict=False)
    except msgspec.ValidationError as error:
        raise ValueNotSupported("backup_schedule", value, str(error)) from error
    at = normalize_recurrence(schedule.time)
    if at and not TIME_PATTERN.fullmatch(at := re.sub(r"(?<=:\d\d):00$", "", at)):
        raise ValueNotSupported("time", schedule.time, "use the format HH:MM")
    if schedule.every_hours < 1 or HOURS_PER_DAY % schedule.every_hours:
        reason = "the interval must divide 24 hours evenly: 1, 2, 3, 4, 6, 8, 12 or 24"
        raise ValueNotSupported("every_hours", schedule.every_hours, reason)
    retained = [
        getattr(schedule, f"keep_{each}") for each in ("hourly", "daily", "weekly", "monthly")
    ]
    if min(*retained, schedule.verify) < 0 or not any(retained):
        raise ValueNotSupported(
            "keep_daily",
            schedule.keep_daily,
            "retain at least one backup, and use no negative counts",
        )
    for key in _COUNT_SETTINGS:
        validate_number(key, getattr(schedule, key), RETAINED_COUNT_RANGE)
    zone = _resolve_time_zone(pool, name, value.get("time_zone", ""))
    target = resolve_target(pool, schedule.target, name)
    days = _normalize_days(schedule.days)
    return msgspec.structs.replace(schedule, target=target, time=at, time_zone=zone, days=days)


def _normalize_days(text: str) -> str:
    """Return a list of weekdays with their full names, or "" for every day."""
    try:
        days = parse_days(text) if text else EVERY_DAY
    except ValueError as error:
        raise ValueNotSupported(
            "days", text, "list weekdays, such as Mon-Fri or Sat,Sun"
        ) from error
    return "" if days == EVERY_DAY else ",".join(DAYS[day] for day in days)


def _resolve_time_zone(pool: Pool, name: str, given: str) -> str:
    """Return the `given` time zone, or if empty that of the existing schedule or the pool.

    A given zone is validated if it differs from the current zone.
    """
    current = (settings_of(pool.record, name) or pool.record).time_zone
    if given and given != current:
        validate_zone(given)
    return given or current


def resolve_target(pool: Pool, target: str, name: str) -> str:
    """Validate `target`, and return the location of the schedule's backups.

    An SR's UUID is replaced by its directory or share. A named schedule gets a subdirectory.

    The name is not appended again if `target` already ends with it.

    Raises:
        ValueNotSupported: `target` is no directory, NFS share, suitable SR or S3 repository.
    """
    if (sr := pool.uuids.get(("SR", target))) is not None:
        target = _sr_location(pool, SrRef(sr), name)
    if not (is_directory_path(target) or is_share(target) or S3_PATTERN.fullmatch(target)):
        reason = (
            "specify a directory that every master has mounted, an NFS share as "
            "SERVER:/PATH, a shared SR, or s3:https://SERVER/BUCKET"
        )
        raise ValueNotSupported("target", target, reason)
    location = target.rstrip("/") or "/"
    return location if not name or location.endswith(f"/{name}") else f"{target.rstrip('/')}/{name}"


def _sr_location(pool: Pool, ref: SrRef, name: str) -> str:
    """Return the directory or NFS share in which a shared SR stores its disks.

    Raises:
        ValueNotSupported: the SR is not a shared nfs or file SR, or the schedule's `name` is empty.
    """
    sr = pool.srs[ref]
    for pbd in (pool.pbds[PbdRef(each)] for each in pool.linked_refs("SR.PBDs", ref)):
        if type_of(sr).has_files and sr.shared and name:
            config = type_of(sr).parse(pbd.device_config)
            return config.share or config.location
    reason = "backups on an SR require a named schedule and a shared SR of type nfs or file"
    raise ValueNotSupported("target", sr.name_label, reason)


def schedules_map(_pool: Pool, record: PoolRecord) -> dict[str, dict[str, str]]:
    """Return the settings of all schedules by name, in the format of set_backup_schedule."""
    return {name: _as_map(each.settings) for name, each in record.schedules.items()}


def schedule_map(_pool: Pool, record: PoolRecord) -> dict[str, str]:
    """Return the settings of the unnamed schedule, or an empty map if there is none."""
    settings = settings_of(record, "")
    return {} if settings is None else _as_map(settings)


def _as_map(schedule: BackupSchedule) -> dict[str, str]:
    return {key: str(value) for key, value in msgspec.structs.asdict(schedule).items()}


def last_due(schedule: BackupSchedule, now: datetime) -> datetime:
    """Return the schedule's most recent due time, or EPOCH if it runs only on demand."""
    return _recurrence_of(schedule).last(now) if schedule.time else EPOCH


def next_due(schedule: BackupSchedule, now: datetime) -> datetime:
    """Return the schedule's next due time, or EPOCH if it runs only on demand."""
    return _recurrence_of(schedule).next(now) if schedule.time else EPOCH


def _recurrence_of(schedule: BackupSchedule) -> Recurrence:
    at = time.fromisoformat(schedule.time)
    days = parse_days(schedule.days) if schedule.days else EVERY_DAY
    return Recurrence(at, schedule.every_hours, days, schedule.time_zone)


def scheduled_run_start(pool: Pool, name: str) -> datetime | None:
    """Return when the current scheduled run of schedule `name` began; None if there is none."""
    jobs = pool.in_flight(BackupJobRecord).values()
    tasks = (pool.tasks.get(job.task) for job in jobs if job.is_scheduled and job.schedule == name)
    return next((task.created for task in tasks if task), None)


def grace_period(schedule: BackupSchedule) -> timedelta:
    """Return how long after its due time a backup may take: a quarter of the interval, or an hour."""
    return max(HOUR, schedule.every_hours * HOUR / 4)


def backup_age_max(schedule: BackupSchedule) -> timedelta:
    """Return the age at which a backup of this schedule does not protect its VM any more."""
    return WEEKLY_BACKUP_AGE_MAX if schedule.time and schedule.days else BACKUP_AGE_MAX


def latest_backup_name(record: VmBackup | None, now: datetime) -> str:
    """Return the name of the newest intact own backup that is not dated in the future, or "".

    A backup's name is its timestamp, such as 2026-12-24T02-00-00Z, so names sort by time.
    """
    point = last_usable(record.own_points, now) if record else None
    return point.made if point else ""


def backup_that_resolves_alert(pool: Pool, name: str, now: datetime) -> str:
    """Return the name of the backup that resolves the schedule's alert about a failed run.

    This is the schedule's newest backup, if it is newer than that alert. Otherwise,
    or if there is no unresolved alert, the result is "".
    """
    names = catalog.VM_BACKUP_FAILED.name, catalog.VM_BACKED_UP.name
    about_pool = ALERTS_BY_OBJECT.find(pool, pool.record.uuid)
    alerts = [x for x in about_pool if x.name in names and x.about == name]
    if not alerts or alerts[-1].name == catalog.VM_BACKED_UP.name:
        return ""
    records = (each for each in pool.vm_backups.values() if each.schedule == name)
    newest = max((latest_backup_name(each, now) for each in records), default="")
    since, schedule = alerts[-1].timestamp, settings_of(pool.record, name)
    if since > now and schedule and schedule.time:
        # The alert was raised while the clock was ahead.
        since = last_due(schedule, now)
    return newest if newest > f"{since:{RESTORE_POINT_FORMAT}}" else ""
