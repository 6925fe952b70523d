"""Starts scheduled backups and scrubs, and raises alerts about empty and slow ones."""

from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Final

import structlog

from pool_master.core.apply.backup import settings_of
from pool_master.core.log.context import Context
from pool_master.core.log.events import Actor, ActorKind, Event
from pool_master.core.protection.backup.backups import decide_scheduled_backup
from pool_master.core.protection.backup.concurrency import store_concurrency
from pool_master.core.protection.backup.coverage import covers_any_vm, describe_empty_schedule
from pool_master.core.protection.backup.overdue import has_overdue_backups
from pool_master.core.protection.backup.schedules import (
    backup_that_resolves_alert,
    last_due,
    next_due,
    scheduled_run_start,
)
from pool_master.core.protection.backup.scrubs import (
    decide_scrub,
    overdue_scrubs,
    required_scrub_mbit,
)
from pool_master.core.rules.alerts import active_alerts
from pool_master.core.rules.clock import occurrence_id
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.backup import SCRUB_INTERVAL
from pool_master.shell.leader.alerts import raise_alert, resolve_alerts
from pool_master.shell.log.writer import Proposal, Writer
from shared.alerts import catalog
from shared.alerts.alert_type import NOTE, AlertType
from shared.process.periodic_jobs import periodic
from shared.process.slices import in_slices
from shared.protocol.codec import datetime_from_us
from shared.schedules.time_zones import format_time
from shared.settings.definitions import BACKUP_RATE, PARALLEL_COPIES, SCRUB_RATE
from shared.xenapi.errors import XenApiError
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT, backup_schedule_label

log = structlog.get_logger(__name__)

VMS_LISTED_MAX: Final = 10


@periodic("backup schedules", every_s=10.0)
async def run_backup_schedules(writer: Writer) -> None:
    """Start the due backups and scrubs, and raise the alerts about the schedules."""
    # Each schedule is a slice, because its checks scan all VMs.
    async for ((name, scheduled),) in in_slices(writer.pool.record.schedules.items(), 1):
        now = datetime_from_us(writer.now_us())
        with writer.internal_errors.isolate(backup_schedule_label(name)):
            if scheduled.settings.time:
                due = occurrence_id(
                    writer.pool, f"{last_due(scheduled.settings, now):{RESTORE_POINT_FORMAT}}"
                )
                context = _context(writer, f"backup/{name}/{due}", "Scheduled backup", now)
                await _submit_if_due(writer, context, name, decide_scheduled_backup)
            await _check_selection(writer, name)
            await _check_run_duration(writer, name, now)
            await _run_scrub_schedule(writer, name, now)
            await _check_scrub_rate(writer, name, now)
            last_backup = backup_that_resolves_alert(writer.pool, name, now)
            if last_backup and not has_overdue_backups(writer.pool, name):
                text = (
                    f"{backup_schedule_label(name)}: backups succeed again; the latest was at "
                    f"{last_backup}."
                )
                command_id = f"{catalog.VM_BACKED_UP}/{name}/{last_backup}"
                await raise_alert(
                    writer, catalog.VM_BACKED_UP, command_id, text, about=name, priority=NOTE
                )


async def _check_selection(writer: Writer, name: str) -> None:
    """Raise an alert if the schedule's tags and VMs match no VM, or resolve it.

    A schedule for all VMs gets no alert in an empty pool, where no VM can lack its backup.
    """
    kind, schedule = catalog.VM_BACKUP_SCHEDULE_EMPTY, settings_of(writer.pool.record, name)
    if schedule and (schedule.tags or schedule.VMs) and not covers_any_vm(writer.pool, schedule):
        await _raise_once(writer, kind, name, f"{describe_empty_schedule(schedule)}.", occasion="")
    else:
        await resolve_alerts(writer, kind, lambda alert: alert.about == name)


async def _check_run_duration(writer: Writer, name: str, now: datetime) -> None:
    """Raise an alert if a scheduled run outlasts its interval, or resolve it between two runs.

    The run after a slow one starts immediately, so the alert stays active until a run ends in time.
    """
    pool, began = writer.pool, scheduled_run_start(writer.pool, name)
    if (scheduled := pool.record.schedules.get(name)) is None or pool.record.retention_hold:
        return  # The schedule was removed in the meantime, or the clock is unreliable.
    hours, config = scheduled.settings.every_hours, pool.record.other_config
    if began is None and last_due(scheduled.settings, now) <= scheduled.due:
        await resolve_alerts(writer, catalog.VM_BACKUP_TOO_SLOW, lambda x: x.about == name)
    elif began and now > max(began + timedelta(hours=hours), next_due(scheduled.settings, began)):
        limits = {
            BACKUP_RATE.key: BACKUP_RATE.value_in(config),
            PARALLEL_COPIES.key: store_concurrency(pool, name),
        }
        text = (
            f"the run that began at {format_time(began)} takes longer than the interval of "
            f"{hours} h, so later runs are delayed. Raise the pool setting "
            f"{' or '.join(f'{key} (now {x})' for key, x in limits.items() if x)}, choose a "
            "longer interval, or divide the VMs among several schedules."
        )
        await _raise_once(
            writer,
            catalog.VM_BACKUP_TOO_SLOW,
            name,
            text,
            occasion=f"{began:{RESTORE_POINT_FORMAT}}",
        )


async def _check_scrub_rate(writer: Writer, name: str, now: datetime) -> None:
    """Raise an alert if the rate limit is too low for the scrub's interval, or resolve it."""
    if mbit := required_scrub_mbit(writer.pool, name):
        text = (
            f"a scrub of all backups takes longer than its interval of {SCRUB_INTERVAL.days} days. "
            f"Raise the pool setting {SCRUB_RATE.key} to at least {mbit}."
        )
        month = f"{now.year}-{now.month}"
        await _raise_once(writer, catalog.VM_BACKUP_SCRUB_TOO_SLOW, name, text, occasion=month)
    else:
        await resolve_alerts(writer, catalog.VM_BACKUP_SCRUB_TOO_SLOW, lambda x: x.about == name)


async def _raise_once(
    writer: Writer, alert_type: AlertType, name: str, text: str, *, occasion: str
) -> None:
    """Raise an alert about the schedule `name`, unless one of this type is active.

    A dismissed alert is raised again only for another `occasion`.
    """
    if not any(alert.about == name for alert in active_alerts(writer.pool, alert_type)):
        text = f"{backup_schedule_label(name)}: {text}"
        await raise_alert(writer, alert_type, f"{alert_type}/{name}/{occasion}", text, about=name)


async def _run_scrub_schedule(writer: Writer, name: str, now: datetime) -> None:
    """Begin the scrub that is due, and raise an alert each day while one is overdue."""
    context = _context(writer, f"scrub/{name}/{now:{RESTORE_POINT_FORMAT}}", "Scheduled scrub", now)
    await _submit_if_due(writer, context, name, decide_scrub)
    if overdue := overdue_scrubs(writer.pool, name, now):
        text = (
            f"{backup_schedule_label(name)}: the backups of {join_truncated(overdue, VMS_LISTED_MAX)} "
            "were not scrubbed for more than a month. Run `vmpool backup scrub` to see why, or "
            f"raise the pool setting {SCRUB_RATE.key} if the scrub is too slow."
        )
        command_id = f"{catalog.VM_BACKUP_SCRUB_OVERDUE}/{name}/{now.date()}"
        await raise_alert(writer, catalog.VM_BACKUP_SCRUB_OVERDUE, command_id, text, about=name)
    elif not writer.pool.record.retention_hold:  # No scrub counts as overdue during a hold.
        await resolve_alerts(writer, catalog.VM_BACKUP_SCRUB_OVERDUE, lambda x: x.about == name)


def _context(writer: Writer, command_id: str, label: str, now: datetime) -> Context:
    actor = Actor(ActorKind.MASTER, writer.pool.master)
    return Context(command_id=command_id, now=now, actor=actor, label=label)


async def _submit_if_due(
    writer: Writer, context: Context, name: str, decide: Callable[[Pool, Context, str], list[Event]]
) -> None:
    """Write the events that `decide` returns for the backup schedule `name`, if there are any.

    A failed write is only logged.
    """
    if not decide(writer.pool, context, name):
        return
    proposal = Proposal(
        lambda pool: decide(pool, context, name),
        context.actor,
        context.command_id,
        "schedule",
    )
    try:
        await writer.submit(proposal)
    except XenApiError as error:
        log.info("backups.not_begun", why=str(error))
