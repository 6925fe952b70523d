"""`vmpool backup schedule`: shows, creates, changes and removes backup schedules.

An edit sends only the settings that were given as options. The pool leaves the others unchanged.
"""

import json
import os
from contextlib import ExitStack, suppress
from pathlib import Path
from time import monotonic
from typing import Annotated, Final

import typer

from shared.backup.restore_points import restore_points_of
from shared.backup.retention import Retention
from shared.limits.names import is_share
from shared.schedules.time_zones import UTC_NAME
from shared.xenapi.enums import BackupCompression
from shared.xenapi.jobs import CHECK_SECRETS
from shared.xenapi.vm_keys import BACKUP_SECRETS
from shared.xenapi.windows import is_windows_guest, vss_advice
from vmpool.backup.store.directory import Store
from vmpool.backup.store.ownership import TAKEOVER_ADVICE, Owner
from vmpool.backup.targets.schedule_secrets import PASSWORD, PASSWORD_OVERRIDES
from vmpool.backup.targets.target import resolve_target
from vmpool.backup.targets.view import StoreView
from vmpool.cli.backup.pool_backups import OnlyTags, OnlyVms, schedule_records
from vmpool.client.backup_scan import scan_store
from vmpool.client.changes import Changes
from vmpool.client.confirmation import confirm, confirm_edit
from vmpool.client.errors import ApiError, ClientError, NotFound, OperationError, UsageError
from vmpool.client.lookup import backup_owner_id, find
from vmpool.client.options import JsonFlag, TimeZoneOption, YesFlag, pool_session
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import PoolClient
from vmpool.client.tables import read_tables
from vmpool.client.tasks import start_task, wait_for_task

Settings = dict[str, str]

SET_SCHEDULE: Final = "pool.set_backup_schedule"
SELECTION_KEYS: Final = ("tags", "VMs", "excluded_VMs")
HOURS_PER_DAY: Final = 24
CHECK_TIMEOUT_S: Final = 60.0
# The retention of a new schedule, as the pool sets it.
DEFAULT_RETENTION: Final = {"hourly": 0, "daily": 7, "weekly": 4, "monthly": 0}

ScheduleArgument = Annotated[
    str,
    typer.Argument(metavar="SCHEDULE", help="Name of the schedule. Default: the unnamed schedule."),
]
TargetOption = Annotated[
    str | None,
    typer.Option(
        "--to",
        metavar="STORE",
        help="Backup store: a directory that is mounted on every master, an NFS share "
        "(SERVER:/PATH) that the masters mount automatically, a shared SR, or s3://BUCKET/PATH.",
    ),
]
TimeOption = Annotated[
    str | None,
    typer.Option(
        metavar="HH:MM",
        help="Start time, in the schedule's time zone. If empty, the schedule runs only on demand.",
    ),
]
HoursOption = Annotated[
    int | None,
    typer.Option(
        "--every",
        metavar="HOURS",
        min=1,
        max=24,
        help="Hours between runs. Default for a new schedule: 24.",
    ),
]
DaysOption = Annotated[
    str | None,
    typer.Option(
        "--days",
        metavar="DAYS",
        help="Weekdays, such as Mon-Fri or Sat,Sun. If empty, the schedule runs every day.",
    ),
]
ExcludeOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="VM",
        help="Do not back up this VM (repeatable). Replaces the earlier exclusions, and an empty "
        "value clears them.",
    ),
]
AllVmsFlag = Annotated[
    bool,
    typer.Option("--all-vms", help="Back up all VMs. Clears --vm, --tag and earlier exclusions."),
]
KeepHourlyOption = Annotated[
    int | None, typer.Option(metavar="N", min=0, help="Number of hourly backups to keep.")
]
KeepDailyOption = Annotated[
    int | None,
    typer.Option(
        metavar="N", min=0, help="Number of daily backups to keep. Default for a new schedule: 7."
    ),
]
KeepWeeklyOption = Annotated[
    int | None,
    typer.Option(
        metavar="N", min=0, help="Number of weekly backups to keep. Default for a new schedule: 4."
    ),
]
KeepMonthlyOption = Annotated[
    int | None, typer.Option(metavar="N", min=0, help="Number of monthly backups to keep.")
]
VerifyOption = Annotated[
    int | None,
    typer.Option(
        metavar="N",
        min=0,
        help="Number of boot tests after each run. Default for a new schedule: 1.",
    ),
]
CompressionOption = Annotated[
    BackupCompression | None,
    typer.Option(
        help="Compression of new backups in a directory or share. Backups on S3 are always "
        "compressed. Default for a new schedule: none."
    ),
]
OffFlag = Annotated[bool, typer.Option("--off", help="Remove the schedule. Its backups remain.")]


def schedule(
    context: typer.Context,
    schedule_name: ScheduleArgument = "",
    *,
    to: TargetOption = None,
    time: TimeOption = None,
    time_zone: TimeZoneOption = None,
    every: HoursOption = None,
    days: DaysOption = None,
    vm: OnlyVms = None,
    tag: OnlyTags = None,
    exclude: ExcludeOption = None,
    all_vms: AllVmsFlag = False,
    keep_hourly: KeepHourlyOption = None,
    keep_daily: KeepDailyOption = None,
    keep_weekly: KeepWeeklyOption = None,
    keep_monthly: KeepMonthlyOption = None,
    verify: VerifyOption = None,
    compression: CompressionOption = None,
    off: OffFlag = False,
    yes: YesFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Show, create, change or remove backup schedules.

    Without options, all schedules are shown. Settings that you omit keep their values.

    The leader's machine checks the target of --to first. If it cannot use the target, the schedule
    is not changed.

    With an S3 target, the pool stores AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and RESTIC_PASSWORD
    from your environment.
    """
    if all_vms and (vm or tag):
        raise UsageError("--all-vms cannot be combined with --vm or --tag")
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        options = {
            "target": None if to is None else _resolve_target(client, to),
            "time": time,
            "time_zone": time_zone,
            "every_hours": every,
            "days": days,
            **_selection(client, vm, tags=tag, excluded=exclude, is_all=all_vms),
            "keep_hourly": keep_hourly,
            "keep_daily": keep_daily,
            "keep_weekly": keep_weekly,
            "keep_monthly": keep_monthly,
            "verify": verify,
            "compression": compression,
        }
        given = {key: str(value) for key, value in options.items() if value is not None}
        if off and given:
            raise UsageError("--off removes the schedule, and cannot be combined with settings")
        if off or given:
            _edit_schedule(client, terminal, schedule_name, given, is_confirmed=yes)
        _print_schedules(
            terminal, client.call("pool.get_backup_schedules", *client.call("pool.get_all"))
        )


def _edit_schedule(
    client: PoolClient, terminal: Terminal, name: str, changes: Settings, *, is_confirmed: bool
) -> None:
    """Apply `changes` to the schedule `name`, or remove the schedule if there are none.

    A schedule that does not exist is created, and the defaults that --every implies are added. A
    target in `changes` is checked first. For S3, the backup secrets in the environment are stored
    in the pool. The effects of the edit are printed.

    The user is asked before a change that deletes backups, unless `is_confirmed`. If the backups in
    a new target cannot be counted locally, the question comes after the edit, once the pool has
    scanned the target.

    Raises:
        NotFound: The schedule does not exist, and `changes` has no target.
    """
    (pool,) = client.call("pool.get_all")
    schedules = client.call("pool.get_backup_schedules", pool)
    old = schedules.get(name, {})
    if not old and "target" not in changes:
        known = ", ".join(each or "an unnamed schedule" for each in schedules) or "none"
        raise NotFound(
            f"there is no backup schedule {name or 'without a name'} (the pool has {known})."
            " Name an existing schedule, or create one with --to"
        )
    changes = _add_implied_settings(changes, old)
    counts = confirm_edit(client, SET_SCHEDULE, pool, changes, name, is_confirmed=is_confirmed)
    is_s3 = changes.get("target", "").startswith("s3:")
    secrets = _secrets_in_environment(terminal) if is_s3 else {}
    store = ""
    if "target" in changes:
        store = _check_target(client, terminal, name, old | changes, secrets=secrets)
    is_adopting, accepted = bool("target" in changes and (old | changes).get("time")), 0
    if is_adopting:
        owner = Owner(backup_owner_id(client), name)
        accepted = _confirm_adoption(owner, old, changes, is_confirmed=is_confirmed)
    before = client.call("VM_backup.get_scheduled_VMs", name) if old else []
    if secrets:
        edit = json.dumps([SET_SCHEDULE, pool, changes, name])
        client.call("pool.set_backup_secrets", name, secrets, [edit])
        terminal.print_note(f"Stored {', '.join(secrets)} from the environment.")
    elif store:
        request = Changes()
        request.add(SET_SCHEDULE, pool, changes, name)
        request.add("VM_backup.set_store", name, store)
        request.apply(client)
    else:
        client.call(SET_SCHEDULE, pool, changes, name)
    new = client.call("pool.get_backup_schedules", pool).get(name, {})
    _print_edit_effects(terminal, old, new, counts)
    if new:
        _print_coverage(client, terminal, name, new, before=before)
    if is_adopting and old.get("target") != new["target"]:
        _confirm_after_scan(
            client, terminal, name, new, accepted=None if is_confirmed else accepted
        )


def _print_coverage(
    client: PoolClient, terminal: Terminal, name: str, new: Settings, *, before: list[str]
) -> None:
    """Say how many VMs a selection covers, and what newly covered Windows VMs need."""
    covered = client.call("VM_backup.get_scheduled_VMs", name)
    if any(new.get(key) for key in SELECTION_KEYS):
        text = f"The schedule covers {len(covered) or 'no'} VM{'s' if len(covered) > 1 else ''}."
        terminal.print_note(text, "" if covered else "yellow")
    if added := {*covered} - {*before}:
        fields = ("name_label", "platform", "quiesce", "guest_metrics")
        tables = read_tables(client, {"vm": fields, "vm_guest_metrics": ("os_version",)})
        systems = {ref: x["os_version"] for ref, x in tables["vm_guest_metrics"].items()}
        if names := sorted(
            vm["name_label"]
            for ref, vm in tables["vm"].items()
            if ref in added
            and vm["quiesce"]
            and is_windows_guest(vm["platform"], systems.get(vm["guest_metrics"], {}))
        ):
            terminal.print_note(vss_advice(", ".join(names)), "yellow")


def _secrets_in_environment(terminal: Terminal) -> Settings:
    """Return the backup secrets to store, and warn about a password that is set in another way."""
    for name in filter(os.environ.get, PASSWORD_OVERRIDES):
        text = f"{name} is ignored: a schedule takes its password only from {PASSWORD}."
        terminal.print_note(text, "yellow")
    return {key: os.environ[key] for key in BACKUP_SECRETS if os.environ.get(key)}


def _check_target(
    client: PoolClient, terminal: Terminal, name: str, settings: Settings, *, secrets: Settings
) -> str:
    """Have the leader's machine check the target in the `settings` of the schedule `name`.

    A schedule without a time may have a read-only store, from which it can restore. `secrets` are
    stored only for the duration of the check. The result is the ID of the store in a new directory
    or share, or "". A leader with 0.3.0, which lacks pool.apply_changes, returns none.

    Raises:
        OperationError: The target is unusable, or the check took longer than CHECK_TIMEOUT_S.
    """
    target, deadline = settings["target"], monotonic() + CHECK_TIMEOUT_S

    def enforce_deadline(share: float, remark: str = "") -> None:
        if monotonic() >= deadline:
            raise OperationError(
                f"the leader's machine has not finished checking {target} within "
                f"{CHECK_TIMEOUT_S:.0f} s, so the schedule was not changed. Check that the target "
                "responds, and run `vmpool doctor` on that machine"
            )

    def call_if_possible(method: str, *parameters: object) -> None:
        with suppress(ClientError):
            client.call(method, *parameters)

    with ExitStack() as cleanup, terminal.track_task(f"Checking {target}"):
        if secrets:
            cleanup.callback(call_if_possible, "pool.set_backup_secrets", CHECK_SECRETS, {})
            client.call("pool.set_backup_secrets", CHECK_SECRETS, secrets)
        task = start_task(client, "VM_backup.check_target", target, name, not settings.get("time"))
        try:
            return wait_for_task(client, task, enforce_deadline).value
        except ApiError as error:
            if error.code == "BACKUP_FAILED":
                error.description[-1] = (
                    f"the schedule was not changed, because the leader's machine cannot use "
                    f"{target}: {error.description[-1]}"
                )
            raise
        except OperationError, KeyboardInterrupt:
            client.disconnect()  # An interrupted call may be pending on the connection.
            call_if_possible("task.cancel", task)
            raise


def _add_implied_settings(given: Settings, old: Settings) -> Settings:
    """Return the `given` schedule settings, plus the defaults that --every implies.

    Without "every_hours", `given` is returned unchanged. Otherwise, a schedule whose `old` settings
    have no time starts at 00:00, and a new schedule that runs more than once a day keeps 24 hourly
    backups. Values in `given` take precedence.
    """
    if "every_hours" not in given:
        return given
    is_subdaily = int(given["every_hours"]) < HOURS_PER_DAY
    implied = {"time": "00:00"} if not old.get("time") else {}
    if is_subdaily and not old:
        # Otherwise only the last backup of each day would be kept.
        implied["keep_hourly"] = str(HOURS_PER_DAY)
    return implied | given


def _confirm_adoption(owner: Owner, old: Settings, given: Settings, *, is_confirmed: bool) -> int:
    """Ask for confirmation if the retention would delete existing backups in a new target.

    `old` has the current settings of the schedule `owner`, and `given` the changes. The pool does
    not know these backups yet, so they are counted in the schedule's directory on this machine.

    Returns:
        The number of deletions that the user has confirmed. A refusal raises an error.
    """
    directory, name = Path(given["target"]), owner.schedule or ""
    directory = directory if directory.name == name else directory / name
    if str(directory) == old.get("target") or not directory.is_absolute():
        return 0
    if not os.access(directory, os.R_OK | os.X_OK) or not (store := Store(directory)).exists:
        return 0
    new = old | given
    retention = {
        key: int(new.get(f"keep_{key}", default)) for key, default in DEFAULT_RETENTION.items()
    }
    view = StoreView(store, store.listing(), owner)
    if deleted := view.expired(Retention(**retention)):
        share = f"{len(deleted)} of the {len(view.listing.backups)} backups in {directory}"
        confirm(f"The schedule's next run will delete {share}.", is_confirmed=is_confirmed)
    return len(deleted)


def _note_foreign(terminal: Terminal, store: str, count: int) -> None:
    if count:
        terminal.print_note(
            f"{store} contains backups of another pool or schedule ({count}). This schedule can"
            f" restore them, but does not delete them. {TAKEOVER_ADVICE}.",
            "yellow",
        )


def _confirm_after_scan(
    client: PoolClient, terminal: Terminal, name: str, new: Settings, *, accepted: int | None
) -> None:
    """Have the pool scan a new target, and ask before its backups are pruned.

    Only scheduled runs delete backups, so the schedule's time is cleared until the user has
    confirmed. The user is asked if the scan fails, or if more backups would expire than the user
    has `accepted`. None accepts any number.

    Raises:
        OperationError: The deletion was not confirmed. The schedule then runs only on demand.
    """
    (pool,) = client.call("pool.get_all")
    with terminal.track_task(f"Reading {new['target']}"):
        error = scan_store(client, name)
    points = (x for record in schedule_records(client, name) for x in restore_points_of(record))
    _note_foreign(terminal, new["target"], sum(point.foreign for point in points))
    counts = client.call("pool.preview_set_backup_schedule", pool, {"time": new["time"]}, name)
    if accepted is None or (not error and int(counts["expiring"]) <= accepted):
        return
    client.call(SET_SCHEDULE, pool, {"time": ""}, name)
    share = f"{counts['expiring']} of the {counts['restore_points']} backups in {new['target']}"
    warning = f"The schedule's next run will delete {share}."
    if error:
        warning = (
            f"The schedule's next run may delete backups in {new['target']}. They cannot be counted,"
            f" because the store cannot be read: {error}."
        )
    try:
        confirm(warning, is_confirmed=False)
    except OperationError, typer.Abort:
        raise OperationError(
            f"{warning} That was not confirmed, so the schedule now runs only on demand. Repeat"
            f" the command with --time {new['time']}, and with a longer retention or --yes."
        ) from None
    client.call(SET_SCHEDULE, pool, {"time": new["time"]}, name)


def _print_edit_effects(
    terminal: Terminal, old: Settings, new: Settings, counts: dict[str, int]
) -> None:
    """Print the effects of a schedule edit on working snapshots and existing backups.

    Also warn if the schedule runs more than once a day but keeps no hourly backups. `old` is empty
    for a new schedule, and `new` for a removed one. `counts` is the pool's preview of the edit.
    """
    is_moved = old.get("target") != new.get("target")
    if count := counts["working_snapshots"]:
        terminal.print_note(
            f"Working snapshots that are now deleted: {count}. No backup needs them."
        )
    if old and is_moved:
        terminal.print_note(
            f"The backups in {old['target']} remain ({counts['restore_points']} known), and the pool"
            " no longer prunes them. `vmpool backup list --from` and `restore --from` read them."
        )
    elif any(old.get(key, "") != new.get(key, "") for key in SELECTION_KEYS) and old:
        terminal.print_note("The backups of VMs that have left the schedule remain.")
    if new and is_moved:
        terminal.print_note(
            "The retention also applies to this pool's earlier backups in the target."
        )
    if new and int(new["every_hours"]) < HOURS_PER_DAY and not int(new["keep_hourly"]):
        terminal.print_note(
            "Only the last backup of each day is kept: see --keep-hourly.", "yellow"
        )


def _selection(
    client: PoolClient,
    vms: list[str] | None,
    *,
    tags: list[str] | None,
    excluded: list[str] | None,
    is_all: bool,
) -> dict[str, str | None]:
    """Return the settings that select a schedule's VMs. None leaves a setting unchanged."""
    return {
        "VMs": "" if is_all else _vm_uuids(client, vms),
        "tags": "" if is_all else ",".join(filter(None, tags)) if tags else None,
        "excluded_VMs": "" if is_all and not excluded else _vm_uuids(client, excluded),
    }


def _vm_uuids(client: PoolClient, names: list[str] | None) -> str | None:
    """Return the comma-separated UUIDs of the named VMs, or None if the option was not given.

    Empty names are skipped, so `--vm ""` yields "".
    """
    if not names:
        return None
    return ",".join(client.call("VM.get_uuid", find(client, "VM", x)) for x in names if x)


def _resolve_target(client: PoolClient, to: str) -> str:
    """Convert the value of --to to a schedule's target: a path, share, S3 URL or SR UUID.

    Any value other than an absolute path, a share or an S3 URL is looked up as an SR. An empty
    value raises `UsageError`.
    """
    if not to:
        raise UsageError("--to cannot be empty: use --off to remove the schedule")
    if to.startswith("s3:"):
        return resolve_target(to).name
    if to.startswith("/") or is_share(to):
        return to
    return str(client.call("SR.get_uuid", find(client, "SR", to)))


def _print_schedules(terminal: Terminal, schedules: dict[str, Settings]) -> None:
    terminal.print_json(schedules)
    for name, settings in schedules.items():
        terminal.print_text(f"{name or 'unnamed schedule'}:")
        for key, value in settings.items():
            zone = f" {settings.get('time_zone', UTC_NAME)}" if key == "time" and value else ""
            terminal.print_text(f"  {key}: {value}{zone}")
    if not schedules:
        terminal.print_note("the pool has no backup schedule: create one with --to")
