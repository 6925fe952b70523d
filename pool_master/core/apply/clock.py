"""Applies steps of the wall clock to the times that are stored in the pool's state.

Each stored time is of one of four kinds (docs/design/event-log.md#time):

- A timer measures a duration, such as a backoff. It moves with the clock, so that the remaining
  duration is unchanged.
- An age bounds the data that a failover loses, and must never be understated (I26). It moves
  backwards, but not forwards, because a step forwards can be real time during which the leader was
  suspended. The exception is a step that exactly undoes a long step backwards.
- A schedule mark is the last time for which a schedule ran. It must not stay in the future.
- A date records what the clock showed. It never changes, and must not be used for ordering.

A test requires such a rule for every stored time.
"""

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final, get_args

from msgspec import Struct

from pool_master.core.apply.applies import applies
from pool_master.core.log.clock_events import ClockStatusChanged, ClockStepped
from pool_master.core.log.events import RecordedEvent
from pool_master.core.rules.clock import retention_suspension_reason
from pool_master.core.state.clock import ClockStatus, ClockSteps
from pool_master.core.state.ejection import Ejection
from pool_master.core.state.evacuation import EvacuatedGuest, Evacuation, MigrationFailures
from pool_master.core.state.guest_alerts import GuestAlerts
from pool_master.core.state.ha.downtime import Downtime
from pool_master.core.state.ha.forecast import ForecastState
from pool_master.core.state.ha.restart import Restart
from pool_master.core.state.host import Host, HostMetrics, RecordedCondition
from pool_master.core.state.packages import MachinePackages
from pool_master.core.state.pool import TABLE_OF_CLASS, TABLE_TYPES, Pool, Touched
from pool_master.core.state.pool_record import PoolRecord
from pool_master.core.state.protection.backup import BackupScheduleState
from pool_master.core.state.protection.host_replication import (
    ActiveReplication,
    Replication,
    StoppedReplication,
)
from pool_master.core.state.protection.replication import FailoverRequest, SiteReplication
from pool_master.core.state.schedule import PowerScheduleState, SnapshotRun, Vmss
from pool_master.core.state.storage import MergeRetry, Pbd, PendingComparison, Sr, Vdi
from pool_master.core.state.task import Task
from pool_master.core.state.validation import Validation, ValidationState
from pool_master.core.state.vm import PendingLimits, Vm
from pool_master.core.state.with_changes import with_changes
from shared.backup.managed_state import StagedRestore
from shared.protocol.codec import datetime_from_us, datetime_to_us

TIMERS: Final[dict[type, tuple[str, ...]]] = {
    EvacuatedGuest: ("left_at", "failed_at"),
    Downtime: ("since", "alerted_at"),
    Ejection: ("accepted_us",),
    FailoverRequest: ("requested_at",),
    ForecastState: ("attempted_at", "requested_at"),
    GuestAlerts: ("filesystem_bucket_full_at", "address_bucket_full_at"),
    Host: (
        "healthy_since_us",
        "presumed_dead_at",
        "failback_until",
        "busy_changed_us",
        "load_outdated_until_us",
    ),
    MachinePackages: ("reported_at", "security_since", "unchecked_since"),
    MergeRetry: ("ended_at",),
    Pbd: ("scan_due", "plug_due", "access_since"),
    PendingComparison: ("due",),
    PendingLimits: ("not_before",),
    PoolRecord: ("ha_restarts_held_until", "ha_paused_until", "conditions_settle_at"),
    RecordedCondition: ("since_us",),
    **dict.fromkeys(get_args(Replication), ("not_before",)),
    Restart: ("due_at", "not_before", "tried_at", "waits_until", "locked_since"),
    MigrationFailures: ("failed_at",),
    SiteReplication: ("not_before", "handover_until"),
    StagedRestore: ("expires",),
    SnapshotRun: ("advanced_at",),
    Task: ("created", "finished", "progressed_at"),
    Validation: ("accepted_at",),
    ValidationState: ("cleanup_due",),
    Vm: ("booted_at", "restart_bucket_full_at", "placed_us", "chosen_us", "balanced_us"),
}
AGES: Final[dict[type, tuple[str, ...]]] = {
    HostMetrics: ("last_updated",),
    **dict.fromkeys(get_args(ActiveReplication), ("ordered_at", "snapshot_time", "started_at")),
    StoppedReplication: ("snapshot_time",),
    SiteReplication: ("ordered_at", "snapshot_time"),
}
SCHEDULE_MARKS: Final[dict[type, tuple[str, ...]]] = {
    PowerScheduleState: ("due",),
    BackupScheduleState: ("since", "due"),
    Vmss: ("due",),
}
# A schedule does not run a second time for a time that a step of at most this size repeats.
REPEAT_GUARD: Final = timedelta(minutes=10)
# A step forwards undoes a step backwards of at least UNDONE_MIN if they differ by at most
# UNDONE_TOLERANCE. A shorter step could match a pause of the leader by chance.
UNDONE_MIN: Final = timedelta(hours=1)
UNDONE_TOLERANCE: Final = timedelta(seconds=60)
_LATEST_US: Final = datetime_to_us(datetime.fromisoformat("9000-01-01T00:00Z"))
_API_TABLES: Final = frozenset(TABLE_OF_CLASS.values())


@applies
def _(pool: Pool, event: ClockStepped, recorded: RecordedEvent) -> Touched:
    if not pool.pools:
        return []
    status, now = pool.record.clock, datetime_from_us(recorded.time_us)
    before = status.steps or ClockSteps(left_at=_add(now, -event.by_us), arrived_at=now)
    step, touched = _Step(event, before, now), Touched()
    for name in TABLE_TYPES:
        table = getattr(pool, name)
        for key, record in list(table.items()):
            if (moved := step.move(record)) is record:
                continue
            if name in _API_TABLES:
                touched += pool.put(moved)
            else:
                table[key] = moved
    net_us = before.net_us + event.by_us
    steps = ClockSteps(
        left_at=before.left_at,
        arrived_at=now,
        net_us=net_us,
        lowest_us=min(before.lowest_us, net_us),
        may_be_downtime=event.may_be_downtime,
    )
    status = with_changes(
        status,
        steps=steps,
        alerted_at=step.move_timer(status.alerted_at),
        step_count=status.step_count + 1,
    )
    return touched + _put_status(pool, status)


@applies
def _(pool: Pool, event: ClockStatusChanged, _recorded: RecordedEvent) -> Touched:
    is_new = pool.pools and event.status != pool.record.clock
    return _put_status(pool, event.status) if is_new else []


def _put_status(pool: Pool, status: ClockStatus) -> Touched:
    return pool.put(
        with_changes(pool.record, clock=status, retention_hold=retention_suspension_reason(status))
    )


@dataclass(frozen=True, slots=True)
class _Step:
    """One step of the clock to `now`; `before` holds the unconfirmed steps that preceded it."""

    event: ClockStepped
    before: ClockSteps
    now: datetime

    def move(self, value: Any) -> Any:
        """Return a record, map or tuple with its times adjusted; the same object if none changes."""
        if isinstance(value, dict):
            entries = {key: self.move(each) for key, each in value.items()}
            return value if all(entries[key] is value[key] for key in value) else entries
        if isinstance(value, tuple):
            items = tuple(map(self.move, value))
            return value if items == value else items
        if not isinstance(value, Struct):
            return value
        fields = {name: self.move(getattr(value, name)) for name in _NESTED.get(type(value), ())}
        fields |= self._move_times(value)
        new = {name: each for name, each in fields.items() if each != getattr(value, name)}
        return with_changes(value, **new) if new else value

    def _move_times(self, record: Any) -> dict[str, Any]:
        kinds = (TIMERS, self.move_timer), (AGES, self._move_age), (SCHEDULE_MARKS, self._move_mark)
        moved = {
            name: move(getattr(record, name))
            for table, move in kinds
            for name in table.get(type(record), ())
        }
        match record:
            case Vm() if record.is_a_snapshot and record.replicates:
                moved["snapshot_time"] = self._move_age(record.snapshot_time)
            case Host(unremoved_domains=kept):
                moved["unremoved_domains"] = {
                    x: (n, self.move_timer(at)) for x, (n, at) in kept.items()
                }
            case _:
                pass
        return moved

    def move_timer(self, value: Any) -> Any:
        """Return a deadline shifted by the clock step, so that its remaining time is unchanged.

        `value` and the result are both datetimes or both microseconds. An unset time (EPOCH) is not
        shifted, and no time is shifted if the step may have been downtime of the pool.
        """
        by_us = 0 if self.event.may_be_downtime else self.event.by_us
        if isinstance(value, datetime):
            return _add(value, by_us)
        return datetime_to_us(_add(datetime_from_us(value), by_us))

    def _move_age(self, moment: datetime) -> datetime:
        """Return a timestamp from which the age of data is measured, adjusted for the clock step.

        The age must never be understated (I26). A step backwards moves the timestamp back, except
        as far as it undoes a step forwards. A step forwards moves it only if it undoes a long step
        backwards. An unset time (EPOCH) is not moved.
        """
        if self.event.by_us > 0:
            behind_us = -self.before.net_us
            difference = timedelta(microseconds=abs(self.event.by_us - behind_us))
            is_undone = timedelta(microseconds=behind_us) >= UNDONE_MIN
            is_undone &= difference <= UNDONE_TOLERANCE
            return _add(moment, min(self.event.by_us, behind_us)) if is_undone else moment
        moved = _add(moment, self.event.by_us)
        if self.before.net_us <= 0:
            return moved
        # The step undoes a step forwards, which did not move the times that preceded it.
        overshoot_us = min(0, self.before.net_us + self.event.by_us)
        return max(moved, _add(min(moment, self.before.left_at), overshoot_us))

    def _move_mark(self, due: datetime) -> datetime:
        """Return the last time for which a schedule ran (`due`), adjusted for the clock step.

        A time that is now more than REPEAT_GUARD in the future becomes the present. If the clock
        steps forwards after it was set back, the time instead advances to the point from which it
        was set back, at most to the present, so that no run is repeated.
        """
        if self.event.by_us > 0 and self.before.net_us < 0:
            # Schedules have run for all times before the clock was set back.
            return max(due, min(self.before.left_at, self.now))
        return self.now if due > self.now + REPEAT_GUARD else due


_NESTED: Final[dict[type, tuple[str, ...]]] = {
    Evacuation: ("migration_failures",),
    Sr: ("comparison",),
    Host: ("evacuated", "reported_conditions"),
    PoolRecord: ("schedules", "forecast", "validation"),
    Vdi: ("merge_retry",),
    Vm: ("replication", "site_replication", "downtime", "guest_alerts", "failover_request"),
}


def _add(moment: datetime, by_us: int) -> datetime:
    """Return `moment` shifted by `by_us`, but no later than the year 9000.

    EPOCH means "not set": it is neither moved nor produced.
    """
    moment_us = datetime_to_us(moment)
    return datetime_from_us(min(max(1, moment_us + by_us), _LATEST_US)) if moment_us else moment
