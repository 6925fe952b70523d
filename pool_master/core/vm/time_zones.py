"""The pool's time zone, and the zones of its schedules.

Every schedule stores its own zone, which is the pool's zone at the time of its creation. Changing
the pool's zone therefore never moves an existing schedule (docs/design/api.md#time-zones).

`start-at`, `stop-at` and `mail-summary-at` include their zone, so it moves with the VM. Each backup
records its UTC offset for retention. If two masters have different zone databases, an election can
repeat or delay one run. A leader that lacks a zone raises `TIME_ZONE_UNKNOWN`, runs backups and
snapshots in UTC, and skips starts and stops.
"""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.alerts import active_alert, active_alerts, resolve
from pool_master.core.rules.calls import call
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.rules.scheduling.dependency_graph import is_guest
from pool_master.core.schema.datamodel import command
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.derived import vms_where
from pool_master.core.state.pool import Pool
from pool_master.core.state.pool_record import PoolRecord
from pool_master.core.state.vm import Vm
from shared.alerts import catalog
from shared.schedules.time_zones import is_zone_name, zone_error, zone_or_utc
from shared.settings.definitions import SUMMARY_AT
from shared.settings.schedule_settings import SCHEDULE_KEYS, zone_of
from shared.xenapi.enums import MessageClass, Role
from shared.xenapi.errors import ValueNotSupported

ALERT_INTERVAL: Final = timedelta(days=1)
# An imported VM can name any zone, so the number of alerts needs a limit.
ALERTS_MAX: Final = 10
NAMES_MAX: Final = 10


@call(command, role=Role.POOL_OPERATOR, of="pool")
def set_time_zone(self: PoolRecord, value: str) -> list[ev.Event]:
    """vmpool extension: set the time zone of new schedules, such as Europe/Berlin.

    The value is an IANA name. Existing schedules keep their zones, and therefore their times.
    """
    validate_zone(value)
    if value == self.time_zone:
        return []
    return [ev.FieldSet(object_class="pool", ref=self.ref, field="time_zone", value=value)]


def validate_zone(name: str) -> None:
    """Raise ValueNotSupported unless the name is a time zone that this master knows."""
    if error := zone_error(name):
        raise ValueNotSupported("time_zone", name, error)


def local_time(pool: Pool, now: datetime) -> datetime:
    """Return the wall-clock time in the pool's zone, labelled as UTC like every XenAPI date."""
    return now.astimezone(zone_or_utc(pool.record.time_zone)).replace(tzinfo=UTC)


def decide_unknown_zones(pool: Pool, context: Context) -> list[ev.Event]:
    """Return a daily alert for each time zone in use that this master does not know.

    Only the first ALERTS_MAX unknown zones are reported. The alerts about other zones than the
    unknown ones are resolved.
    """
    schedules_by_zone: dict[str, list[str]] = {}
    for zone, schedule in _schedule_zones(pool):
        schedules_by_zone.setdefault(zone, []).append(schedule)
    uuid, unknown = pool.record.uuid, [*filter(zone_error, schedules_by_zone)]
    events = resolve(
        x for x in active_alerts(pool, catalog.TIME_ZONE_UNKNOWN) if x.about not in unknown
    )
    for zone in unknown[:ALERTS_MAX]:
        last = active_alert(pool, catalog.TIME_ZONE_UNKNOWN, uuid, zone)
        if last is not None and abs(context.now - last.timestamp) < ALERT_INTERVAL:
            continue
        text = (
            f"The leader does not know the time zone {zone}, which is used by "
            f"{join_truncated(schedules_by_zone[zone], NAMES_MAX)}. In this zone, backups and snapshots run "
            "at their times in UTC, and scheduled starts, stops and summaries are skipped. "
            "Update the tzdata package on all masters, or choose another zone."
        )
        identity, message_class = f"{context.command_id}/{zone}", MessageClass.POOL
        events.append(
            new_alert_event(
                identity,
                catalog.TIME_ZONE_UNKNOWN,
                text,
                cls=message_class,
                obj_uuid=uuid,
                about=zone,
            )
        )
    return events


def _schedule_zones(pool: Pool) -> Iterator[tuple[str, str]]:
    """Yield the zone and a description of every schedule."""
    for name, scheduled in pool.record.schedules.items():
        yield scheduled.settings.time_zone, f"the backup schedule {name}".rstrip()
    for vmss in pool.snapshot_schedules.values():
        yield vmss.config.time_zone, f"the snapshot schedule {vmss.config.name_label}"
    if text := pool.record.other_config.get(SUMMARY_AT.key):
        yield zone_of(text), SUMMARY_AT.key
    for vm in vms_where(pool, _has_power_schedule):
        for key in SCHEDULE_KEYS["VM"]:
            zone = zone_of(vm.config.other_config.get(key, ""))
            if is_zone_name(zone):
                yield zone, f"{key} of {vm.config.name_label}"


def _has_power_schedule(vm: Vm) -> bool:
    return is_guest(vm) and any(key in vm.config.other_config for key in SCHEDULE_KEYS["VM"])
