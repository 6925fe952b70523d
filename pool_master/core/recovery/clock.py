"""Detects an unreliable pool clock, and ends the resulting retention hold.

A clock that jumps forward could make retention delete data too early. Retention is therefore on
hold after a step of the leader's clock, and while that clock disagrees with the majority of
machines. A step is accepted when the clock steps back, when it has run steadily for as long as the
size of the step, or when an operator confirms the time.

Safety: only a confirmation can shorten a retention period. In the other cases, the time that the
clock has skipped is added to the running periods.

An idle leader writes one event an hour, and a new leader accepts a gap of 25 hours as downtime.
Longer downtime, or a suspended leader, counts as a step. A shorter jump on all machines while no
master runs goes unnoticed.

See docs/design/event-log.md#time.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log.clock_events import ClockStatusChanged
from pool_master.core.log.context import Context
from pool_master.core.protection.site_replication.recovery_site import minimum_retention
from pool_master.core.rules.calls import call
from pool_master.core.rules.clock import CLOCK_TOLERANCE_S, retention_suspension_reason
from pool_master.core.rules.managed_state import change_replica
from pool_master.core.schema.datamodel import shell_call
from pool_master.core.schema.units import describe_offset
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.clock import ClockComparison, ClockStatus, ClockSteps
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.host_replication import (
    PendingDeletion,
)
from pool_master.core.state.with_changes import with_changes
from shared.alerts import catalog
from shared.alerts.alert_type import AlertType
from shared.protocol.codec import EPOCH, datetime_from_us
from shared.settings.definitions import LOST_DISK_RETENTION, REPLICA_RETENTION
from shared.xenapi.enums import MessageClass, Role
from shared.xenapi.errors import OperationNotAllowed

REMINDER_INTERVAL: Final = timedelta(days=1)
# An idle leader writes an event this often, so that a gap in the log means downtime or a step.
IDLE_EVENT_INTERVAL: Final = timedelta(hours=1)


@call(
    shell_call,
    name="confirm_time",
    of="pool",
    role=Role.POOL_ADMIN,
    errors=("OPERATION_NOT_ALLOWED",),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class ConfirmTime:
    """vmpool extension: confirm the leader's time after a jump, so that retention resumes.

    The call fails while the leader's clock differs from the clocks of the other machines.
    """


def decide_time_confirmation(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that accept the leader's time at an operator's request.

    The result is empty if no clock step is pending. Otherwise retention resumes, and retention
    periods that end later than a new one would are shortened.

    Raises:
        OperationNotAllowed: the clocks of the machines disagree.
    """
    status = pool.record.clock
    if status.comparison.is_disputed:
        raise OperationNotAllowed(
            f"the time cannot be confirmed. {retention_suspension_reason(status)}"
        )
    if status.steps is None:
        return []
    periods = _adjust_retention_periods(pool, context.now, timedelta())
    return [*periods, *_change_status(pool, context, with_changes(status, steps=None))]


def decide_clock(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that accept a step of the leader's clock, and the alerts that are due.

    A step is accepted once it has cancelled out or the clock has run for as long as its size, and
    the other machines agree. An idle leader also logs its clock status once per hour. Accepting a
    step extends the retention of replicas by the skipped time.
    """
    status, steps = pool.record.clock, pool.record.clock.steps
    if steps is not None and _is_settled(steps, context.now) and _is_undisputed(status, context):
        skipped = timedelta(microseconds=steps.net_us - steps.lowest_us)
        periods = _adjust_retention_periods(pool, context.now, skipped)
        return [*periods, *_change_status(pool, context, with_changes(status, steps=None))]
    is_idle = context.now - datetime_from_us(pool.time_us) >= IDLE_EVENT_INTERVAL
    events = _change_status(pool, context, status)
    return events or ([ClockStatusChanged(status=status)] if is_idle else [])


def compare_clocks(offsets_s: Mapping[str, int], previous: ClockComparison) -> ClockComparison:
    """Return the machines whose clocks differ from the leader's, and whether they outvote it.

    `offsets_s` is how far each other machine is ahead of the leader. For a machine that differed in
    `previous`, the tolerance is halved, so that its alert does not flap. The leader is outvoted if
    at least half of all machines, counting itself, differ from it.
    """
    differing = {
        name: offset_s
        for name, offset_s in sorted(offsets_s.items())
        if abs(offset_s) > CLOCK_TOLERANCE_S / (2 if name in previous.offsets_s else 1)
    }
    is_disputed = 2 * len(differing) >= len(offsets_s) + 1
    return ClockComparison(offsets_s=differing, is_disputed=is_disputed)


def is_same_result(one: ClockComparison, other: ClockComparison) -> bool:
    """Return whether two comparisons name the same machines with about the same offsets.

    They must also agree on whether the leader's clock is disputed.
    """
    if (one.is_disputed, [*one.offsets_s]) != (other.is_disputed, [*other.offsets_s]):
        return False
    return all(abs(x - other.offsets_s[n]) <= CLOCK_TOLERANCE_S for n, x in one.offsets_s.items())


def decide_comparison(pool: Pool, context: Context, comparison: ClockComparison) -> list[ev.Event]:
    """Return the events that record a clock comparison, with alerts about individual machines.

    No machine is reported as wrong while the leader's clock is disputed. The events include any due
    alert that retention is suspended or has resumed.
    """
    status = pool.record.clock
    # During a dispute it is unknown which clock is wrong, and the hold's alert names the machines.
    old, new = ({} if x.is_disputed else x.offsets_s for x in (status.comparison, comparison))
    events = _change_status(pool, context, with_changes(status, comparison=comparison))
    for name in (x for x in new if x not in old):
        text = (
            f"The clock of {name} is {describe_offset(new[name])}, compared with the other"
            f" machines. Correct it, and check time synchronization with `vmpool doctor` on {name}."
        )
        events.append(_alert(pool, context, catalog.HOST_CLOCK_SKEW, text, about=name))
    for name in (x for x in old if x not in new):
        text = f"The clock of {name} is no longer the one that differs from the other machines."
        events.append(_alert(pool, context, catalog.HOST_CLOCK_OK, text, about=name))
    return events


def _is_undisputed(status: ClockStatus, context: Context) -> bool:
    """Return whether the other machines are known to agree with the leader's clock."""
    return context.is_clock_compared and not status.comparison.is_disputed


def _is_settled(steps: ClockSteps, now: datetime) -> bool:
    """Return whether the steps cancel out, or the clock has since run for their net size."""
    size = timedelta(microseconds=abs(steps.net_us))
    return size <= timedelta(seconds=CLOCK_TOLERANCE_S) or now - steps.arrived_at >= size


def _change_status(pool: Pool, context: Context, status: ClockStatus) -> list[ev.Event]:
    """Return the event that stores `status`, and any due alert about retention.

    An alert is due when retention is suspended, again after each REMINDER_INTERVAL, and when
    retention resumes. The result is empty if the status is unchanged and no alert is due.
    """
    reason, alerts = retention_suspension_reason(status), list[ev.Event]()
    is_reported = status.alerted_at != EPOCH
    if reason and not (is_reported and context.now - status.alerted_at < REMINDER_INTERVAL):
        status = with_changes(status, alerted_at=context.now)
        alerts.append(_alert(pool, context, catalog.POOL_CLOCK_SUSPECT, reason))
    elif is_reported and not reason:
        status = with_changes(status, alerted_at=EPOCH)
        text = "The leader's clock is considered correct again, and retention has resumed."
        alerts.append(_alert(pool, context, catalog.POOL_CLOCK_OK, text))
    return [] if status == pool.record.clock else [ClockStatusChanged(status=status), *alerts]


def _adjust_retention_periods(pool: Pool, now: datetime, skipped: timedelta) -> Iterator[ev.Event]:
    """Yield the events that extend the retention of replicas by the time that the clock skipped.

    No period ends later than a new one would. That also corrects the periods that began while the
    clock was ahead.
    """
    config = pool.record.other_config
    longest = timedelta(
        days=max(REPLICA_RETENTION.value_in(config), LOST_DISK_RETENTION.value_in(config))
    )

    def adjust(end: datetime, period: timedelta) -> datetime:
        return min(end, now + period - skipped) + skipped

    for vm in pool.vms.values():
        replication, replica = vm.replication, vm.held_replica
        if (
            isinstance(replication, PendingDeletion)
            and replication.retained_until != EPOCH
            and (end := adjust(replication.retained_until, longest)) != replication.retained_until
        ):
            yield ev.VmReplicationAdvanced(vm=vm.ref, replication=replication.with_retention(end))
        if vm.is_a_snapshot and replica and replica.copied and replica.kept_until != EPOCH:
            period = max(
                minimum_retention(pool, replica.source), replica.kept_until - vm.snapshot_time
            )
            until = adjust(replica.kept_until, period).replace(microsecond=0)
            if until != replica.kept_until:
                yield change_replica(vm, kept_until=until)


def _alert(
    pool: Pool, context: Context, alert_type: AlertType, text: str, *, about: str = ""
) -> ev.Event:
    return new_alert_event(
        f"{context.command_id}/{alert_type}/{about}",
        alert_type,
        text,
        cls=MessageClass.POOL,
        obj_uuid=pool.record.uuid,
        about=about,
    )
