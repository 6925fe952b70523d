"""Describes the settings of a backup schedule for the audit log."""

from collections.abc import Mapping
from typing import Any

from msgspec import convert


def describe_schedule(fields: Mapping[str, Any]) -> str:
    """Return a schedule's target, times, VMs and retention, from the fields in an event."""
    # The CLI imports this module, and must start without the data model.
    from pool_master.core.state.protection.backup import BackupSchedule  # noqa: PLC0415

    schedule = convert(fields, BackupSchedule)
    when = f"at {schedule.time} {schedule.time_zone}" if schedule.time else "on demand"
    when += f" every {schedule.every_hours} h" * (
        schedule.time != "" and schedule.every_hours != 24
    )
    when += f" on {schedule.days}" * bool(schedule.days)
    selected = [
        f"the tags {schedule.tags}" * bool(schedule.tags),
        _count(schedule.VMs, "chosen"),
    ]
    vms = " and ".join(filter(None, selected)) or "all VMs"
    vms += f" without {_count(schedule.excluded_VMs, 'excluded')}" * bool(schedule.excluded_VMs)
    periods = {x: getattr(schedule, f"keep_{x}") for x in ("hourly", "daily", "weekly", "monthly")}
    kept = ", ".join(f"{count} {period}" for period, count in periods.items() if count)
    return f"to {schedule.target}, {when}, for {vms}" + f", keeping {kept}" * bool(kept)


def _count(uuids: str, adjective: str) -> str:
    count = len(uuids.replace(",", " ").split())
    return f"{count} {adjective} VM{'s' * (count > 1)}" * bool(count)
