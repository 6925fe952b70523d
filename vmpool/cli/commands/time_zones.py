"""Finds the schedules outside the pool's time zone, and moves them into that zone."""

import shlex
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

import typer

from shared.schedules.recurrence import split_zone
from shared.schedules.time_zones import UTC_NAME
from shared.settings.schedule_settings import SCHEDULE_KEYS, zone_of
from vmpool.client.confirmation import confirm
from vmpool.client.errors import ApiError, OperationError
from vmpool.client.object_settings import change_settings
from vmpool.client.options import JsonFlag, YesFlag, pool_session
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import PoolClient
from vmpool.client.tables import read_tables


@dataclass(frozen=True, slots=True, kw_only=True)
class OtherZoneSchedule:
    """A schedule whose time zone differs from the pool's.

    Calling `move` switches it to the pool's zone. `command` is the equivalent CLI command.
    """

    name: str
    time_zone: str
    command: str
    move: Callable[[], object]


def report_other_zones(client: PoolClient, terminal: Terminal) -> None:
    """Print the pool's time zone, the schedules in other zones, and how to move them."""
    zone, schedules = _other_zone_schedules(client)
    terminal.print_note(f"New schedules use the time zone {zone}.")
    for each in schedules:
        terminal.print_note(f"{each.name} stays in {each.time_zone}. To move it: {each.command}")
    if len(schedules) > 1:
        terminal.print_note(f"Run `vmpool schedule move-all` to move all of them to {zone}.")


def move_all(context: typer.Context, *, yes: YesFlag = False, as_json: JsonFlag = False) -> None:
    """Move all schedules to the pool's time zone: 02:00 UTC becomes 02:00 in that zone."""
    terminal, moved, failed = Terminal(is_json=as_json), [], []
    with pool_session(context) as client:
        zone, schedules = _other_zone_schedules(client)
        for each in schedules:
            terminal.print_note(f"{each.name} is in {each.time_zone}.")
        if schedules:
            confirm(
                f"These schedules will run at the same clock times in {zone}.", is_confirmed=yes
            )
        for each in schedules:
            try:
                each.move()
                moved.append(each.name)
            except ApiError as error:
                failed.append(f"{each.name} ({error})")
    terminal.print_json({"time_zone": zone, "moved": moved})
    if failed:
        raise OperationError(f"the other schedules are now in {zone}, but not: {'; '.join(failed)}")
    terminal.print_text(f"All schedules are in {zone}.")


def _other_zone_schedules(client: PoolClient) -> tuple[str, list[OtherZoneSchedule]]:
    """Return the pool's zone, and the schedules that are in another one.

    Backup schedules, snapshot schedules, and the schedules in the settings of the pool and of VMs
    are searched. Templates and replicas are skipped.
    """
    ((ref, pool),) = client.call("pool.get_all_records").items()
    zone = pool["time_zone"]
    found = [
        OtherZoneSchedule(
            name=f"The backup schedule {name or 'without a name'}",
            time_zone=schedule.get("time_zone", UTC_NAME),
            command=_command("backup", "schedule", *filter(None, [name]), "--time-zone", zone),
            move=partial(client.call, "pool.set_backup_schedule", ref, {"time_zone": zone}, name),
        )
        for name, schedule in pool["backup_schedules"].items()
    ]
    found += [
        OtherZoneSchedule(
            name=f"The snapshot schedule {schedule['name_label']}",
            time_zone=schedule.get("time_zone", UTC_NAME),
            command=_command("schedule", "set", schedule["name_label"], "--time-zone", zone),
            move=partial(client.call, "VMSS.set_time_zone", vmss, zone),
        )
        for vmss, schedule in client.call("VMSS.get_all_records").items()
    ]
    found += _schedules_in_settings(client, "pool", ref, record=pool, zone=zone)
    fields = ["name_label", "other_config", "is_a_template", "held_replica"]
    for vm, record in read_tables(client, {"vm": fields})["vm"].items():
        # The settings of a replica belong to the pool that runs its VM.
        if not (record["is_a_template"] or "source" in record["held_replica"]):
            found += _schedules_in_settings(client, "VM", vm, record=record, zone=zone)
    return zone, [each for each in found if each.time_zone != zone]


def _schedules_in_settings(
    client: PoolClient, class_name: str, ref: str, *, record: dict[str, Any], zone: str
) -> Iterator[OtherZoneSchedule]:
    """Yield every schedule in the `other_config` of a VM or of the pool, whatever its time zone.

    Each result can move its schedule to the time zone `zone`.
    """
    name = record["name_label"]
    words = ("vm", "set", name) if class_name == "VM" else ("pool", "set")
    for key in SCHEDULE_KEYS[class_name]:
        if text := record["other_config"].get(key):
            times = split_zone(text)[0]
            yield OtherZoneSchedule(
                name=f"{key}={times} of {name}",
                time_zone=zone_of(text),
                command=_command(*words, f"{key}={times} {zone}"),
                move=partial(change_settings, client, class_name, ref, {key: f"{times} {zone}"}),
            )


def _command(*words: str) -> str:
    return shlex.join(("vmpool", *words))
