"""`vmpool schedule`: manages snapshot schedules, and lists scheduled starts and stops."""

import shlex
from typing import Annotated, Any, Final

import typer

from shared.schedules.recurrence import DAYS, EVERY_DAY, parse_recurrence, split_zone
from shared.schedules.time_zones import UTC_NAME, zone_error
from shared.settings.definitions import START_AT, STOP_AT
from shared.settings.schedule_settings import zone_of
from shared.xenapi.refs import NULL
from vmpool.cli.commands.time_zones import move_all
from vmpool.client.batch import Batch, require_selection, select_vms
from vmpool.client.changes import Changes
from vmpool.client.confirmation import confirm_edit
from vmpool.client.errors import UsageError
from vmpool.client.lookup import find
from vmpool.client.options import JsonFlag, TimeZoneOption, VmNames, VmTags, YesFlag, pool_session
from vmpool.client.output.render import Terminal, table
from vmpool.client.output.tasks import run_command_task
from vmpool.client.pool_client import PoolClient
from vmpool.client.tables import NO_SNAPSHOTS, read_tables, read_vms

app = typer.Typer(
    no_args_is_help=True,
    help="Manage snapshot schedules. To schedule starts and stops, use `vmpool vm set VM "
    "start-at=07:00 stop-at=19:00`.",
)

ScheduleName = Annotated[str, typer.Argument(metavar="SCHEDULE", help="Name, UUID or reference.")]
TIME_HELP: Final = (
    "Time in the schedule's zone: :15 (hourly), 02:00 (daily) or 'Sat,Sun 02:00' (weekly)."
)
KEEP_HELP: Final = "Number of snapshots to retain per VM, from 1 to 10."
MEMORY_HELP: Final = "Include the memory of running VMs (checkpoints)."


@app.command("list")
def list_schedules(context: typer.Context, *, as_json: JsonFlag = False) -> None:
    """List all scheduled snapshots, starts and stops, each with its time zone."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        vms = read_vms(client, ("name_label", "other_config", "is_a_template"), NO_SNAPSHOTS)
        rows = [
            _schedule_row(ref, x, vms) for ref, x in client.call("VMSS.get_all_records").items()
        ]
    rows += [
        {"ref": ref, "name_label": "", "action": action, "VMs": [vm["name_label"]]}
        | {"when": split_zone(when)[0], "time_zone": zone_of(when)}
        for ref, vm in vms.items()
        for action, setting in (("start", START_AT), ("stop", STOP_AT))
        if (when := vm["other_config"].get(setting.key)) and not vm["is_a_template"]
    ]
    if terminal.is_json:
        terminal.print_json(rows)
        return
    listing = table("ACTION", "WHEN", "VMS", "SCHEDULE", "RETENTION")
    for row in sorted(rows, key=lambda row: (row["name_label"], row["VMs"])):
        when = _format_time(row) if row.get("enabled", True) else f"{_format_time(row)} (disabled)"
        retention = str(row.get("retained_snapshots", ""))
        listing.add_row(row["action"], when, ", ".join(row["VMs"]), row["name_label"], retention)
    terminal.out.print(listing)


def _schedule_row(ref: str, record: dict[str, Any], vms: dict[str, Any]) -> dict[str, Any]:
    """Return a VMSS record for output, with its time as text and its VMs as sorted names.

    The added keys are "ref", "action" (the snapshot type) and "when", such as ":15", "02:00" or
    "Sat,Sun 02:00". `vms` has the VM records by reference; VMs that it lacks are omitted.
    """
    schedule = record["schedule"]
    when = f":{schedule.get('min', '0'):0>2}"
    if record["frequency"] != "hourly":
        when = f"{schedule.get('hour', '0'):0>2}{when}"
    if record["frequency"] == "weekly":
        when = f"{','.join(day[:3] for day in schedule.get('days', DAYS[0]).split(','))} {when}"
    names = sorted(vms[vm]["name_label"] for vm in record["VMs"] if vm in vms)
    return {"ref": ref, **record, "action": record["type"], "when": when, "VMs": names}


def _format_time(row: dict[str, Any]) -> str:
    return f"{row['when']} {row.get('time_zone', UTC_NAME)}"


def _validate_zone(name: str | None) -> None:
    """Raise a `UsageError` for an invalid --time-zone."""
    if name is not None and (error := zone_error(name)):
        raise UsageError(f"--time-zone: {error}")


def _parse_times(text: str) -> tuple[str, dict[str, str]]:
    """Parse the value of --time into the `frequency` and `schedule` fields of a VMSS.

    ":15" is hourly, "02:00" is daily, and "Sat,Sun 02:00" is weekly. `schedule` has the keys "min",
    "hour" and "days", as far as they apply.

    Raises:
        UsageError: The value is invalid, or includes seconds or a time zone.
    """
    if split_zone(text)[1]:
        raise UsageError(f"--time cannot be {text}. {TIME_HELP} The zone is set with --time-zone.")
    is_hourly = text.startswith(":")
    try:
        times = parse_recurrence(f"00{text}" if is_hourly else text)
    except ValueError:
        times = None
    if times is None or times.at.second:
        raise UsageError(f"--time cannot be {text}. {TIME_HELP}")
    if is_hourly:
        return "hourly", {"min": str(times.at.minute)}
    daily = {"hour": str(times.at.hour), "min": str(times.at.minute)}
    if times.days == EVERY_DAY:
        return "daily", daily
    return "weekly", {**daily, "days": ",".join(DAYS[day] for day in times.days)}


@app.command()
def create(
    context: typer.Context,
    name: Annotated[
        str, typer.Argument(metavar="NAME", help="Name of the schedule, and of its snapshots.")
    ],
    *,
    time: Annotated[str, typer.Option(metavar="TIME", help=TIME_HELP)],
    time_zone: TimeZoneOption = None,
    keep: Annotated[int, typer.Option(metavar="N", help=KEEP_HELP)] = 7,
    memory: Annotated[bool, typer.Option("--memory", help=MEMORY_HELP)] = False,
    as_json: JsonFlag = False,
) -> None:
    """Create a snapshot schedule."""
    terminal, (frequency, schedule) = Terminal(is_json=as_json), _parse_times(time)
    _validate_zone(time_zone)
    record = {
        "name_label": name,
        "type": "checkpoint" if memory else "snapshot",
        "retained_snapshots": keep,
        "frequency": frequency,
        "schedule": schedule,
    }
    with pool_session(context) as client:
        changes = Changes()
        new = changes.add("VMSS.create", record)
        if time_zone is not None:
            changes.add("VMSS.set_time_zone", new, time_zone)
        changes.apply(client)
        ref = client.call("VMSS.get_by_name_label", name)[-1]
        row = _schedule_row(ref, client.call("VMSS.get_record", ref), {})
    terminal.print_json({"ref": ref, **record, "time_zone": row.get("time_zone", UTC_NAME)})
    terminal.print_text(
        f"Created schedule {name}. Add VMs with `vmpool schedule add-vm {shlex.quote(name)} VM`."
    )
    terminal.print_text(f"It runs at {_format_time(row)}.")


@app.command("set")
def set_schedule(
    context: typer.Context,
    schedule: ScheduleName,
    *,
    time: Annotated[str | None, typer.Option(metavar="TIME", help=TIME_HELP)] = None,
    time_zone: TimeZoneOption = None,
    keep: Annotated[int | None, typer.Option(metavar="N", help=KEEP_HELP)] = None,
    memory: Annotated[bool | None, typer.Option("--memory/--no-memory", help=MEMORY_HELP)] = None,
    enabled: Annotated[
        bool | None, typer.Option("--enable/--disable", help="Enable or disable the schedule.")
    ] = None,
    yes: YesFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Change a snapshot schedule. Settings that are not given remain unchanged."""
    terminal, times = Terminal(is_json=as_json), None if time is None else _parse_times(time)
    _validate_zone(time_zone)
    with pool_session(context) as client:
        ref, changes = find(client, "VMSS", schedule), Changes()
        if keep is not None:
            confirm_edit(client, "VMSS.set_retained_snapshots", ref, keep, is_confirmed=yes)
            changes.add("VMSS.set_retained_snapshots", ref, keep)
        if times is not None:
            _set_times(client, changes, ref, *times, names_days=" " in str(time).strip())
        if time_zone is not None:
            changes.add("VMSS.set_time_zone", ref, time_zone)
        if memory is not None:
            changes.add("VMSS.set_type", ref, "checkpoint" if memory else "snapshot")
        if enabled is not None:
            changes.add("VMSS.set_enabled", ref, enabled)
        changes.apply(client)
        record = client.call("VMSS.get_record", ref)
        vms = read_tables(client, {"vm": ["name_label"]}, record["VMs"])["vm"]
        row = _schedule_row(ref, record, vms)
    terminal.print_json(row)
    state = "" if row["enabled"] else "; it is disabled"
    retained = row["retained_snapshots"]
    terminal.print_text(
        f"{row['name_label']}: {row['action']}s at {_format_time(row)}, keeps {retained}{state}."
    )


def _set_times(
    client: PoolClient,
    changes: Changes,
    ref: str,
    frequency: str,
    schedule: dict[str, str],
    *,
    names_days: bool,
) -> None:
    """Set when a snapshot schedule (VMSS) runs.

    If a weekly schedule is given a daily `frequency`, it stays weekly and keeps its days, unless
    `names_days`, which means that --time included weekdays.
    """
    record = client.call("VMSS.get_record", ref)
    if (record["frequency"], frequency) == ("weekly", "daily") and not names_days:
        frequency, schedule = "weekly", record["schedule"] | schedule
        changes.expect("VMSS", ref, "schedule", record["schedule"])
    changes.add("VMSS.set_frequency", ref, frequency)
    changes.add("VMSS.set_schedule", ref, schedule)


@app.command()
def add_vm(
    context: typer.Context,
    schedule: ScheduleName,
    vms: VmNames = None,
    *,
    tag: VmTags = None,
    as_json: JsonFlag = False,
) -> None:
    """Add VMs to a schedule, replacing their previous schedule.

    VMs that get the tag later are not added.
    """
    terminal = Terminal(is_json=as_json)
    require_selection(vms, tag)
    with pool_session(context) as client:
        ref, found = find(client, "VMSS", schedule), select_vms(client, terminal, vms, tag)
        terminal.print_json({"ref": ref, "VMs": _assign(client, found, ref)})
    terminal.print_text(f"{schedule} takes snapshots of {', '.join(found.values())}.")


@app.command()
def remove_vm(
    context: typer.Context, vms: VmNames = None, *, tag: VmTags = None, as_json: JsonFlag = False
) -> None:
    """Remove VMs from their schedules. Their snapshots are not deleted."""
    terminal = Terminal(is_json=as_json)
    require_selection(vms, tag)
    with pool_session(context) as client:
        found = select_vms(client, terminal, vms, tag)
        terminal.print_json({"VMs": _assign(client, found, NULL)})
    terminal.print_text(
        f"No schedule takes snapshots of {', '.join(found.values())}. Existing snapshots remain."
    )


def _assign(client: PoolClient, found: dict[str, str], schedule: str) -> list[str]:
    """Set the snapshot schedule of VMs, given their names by reference, and return the references.

    A `schedule` of NULL removes the VMs from their schedules. A failure for one VM does not stop
    the others, and an error is raised at the end.
    """
    batch = Batch(client, Terminal(), len(found))
    for ref, name in found.items():
        with batch.item(name):
            client.call("VM.set_snapshot_schedule", ref, schedule)
    batch.finish()
    return [*found]


@app.command()
def run(context: typer.Context, schedule: ScheduleName, *, as_json: JsonFlag = False) -> None:
    """Take a schedule's snapshots now, and delete those beyond its retention."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "VMSS", schedule)
        run_command_task(
            client, terminal, "VMSS.snapshot_now", ref, label=f"Snapshots of {schedule}"
        )
    terminal.print_json({"ref": ref, "status": "success"})
    terminal.print_text(f"Took the snapshots of {schedule}.")


@app.command()
def destroy(context: typer.Context, schedule: ScheduleName, *, as_json: JsonFlag = False) -> None:
    """Delete a schedule. Its VMs and their snapshots are not deleted."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "VMSS", schedule)
        client.call("VMSS.destroy", ref, True)
    terminal.print_json({"ref": ref, "destroyed": True})
    terminal.print_text(f"Deleted schedule {schedule}. Its snapshots were not deleted.")


app.command("move-all")(move_all)
