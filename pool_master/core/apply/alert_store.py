"""Stores alerts with their status, resolves them, and limits their number.

The reference of an alert that an event causes is derived from the event, so it is the same on every
master. Above ALERTS_MAX, alerts about current problems are deleted last, so that many VM starts and
stops cannot displace the alert about a failed host.

A recovery alert resolves the condition with the same object and `about`. The newest 100 alerts are
kept unless they have priority 5, so that each is sent before its deletion.

See docs/design/monitoring.md#alerts.
"""

from collections.abc import Iterable
from datetime import datetime, timedelta
from functools import lru_cache
from itertools import islice
from typing import Final, NamedTuple

from pool_master.core.apply.applies import applies
from pool_master.core.log import events as ev
from pool_master.core.rules.alerts import active_alert, alerts_of
from pool_master.core.rules.names import alert_text
from pool_master.core.state.alert import (
    ALERTS_MAX,
    Alert,
    AlertNotificationSent,
    AlertNotificationStarted,
    AlertRaised,
    AlertsDismissed,
    AlertsResolved,
)
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.with_changes import with_changes
from shared.alerts.alert_type import ROUTINE, AlertType, Kind
from shared.alerts.catalog import ALERT_TYPES
from shared.protocol.codec import datetime_from_us
from shared.xenapi.enums import AlertStatus, MessageClass
from shared.xenapi.refs import REF_PREFIX, MessageRef

# A guest can cause at most this many alerts of one kind per period, and no more are retained. A
# further alert updates the newest one, and no notification is sent for it.
GUEST_ALERTS_MAX: Final = 5
GUEST_ALERT_PERIOD: Final = timedelta(days=1)
_REPEATED: Final = " This has happened repeatedly; the audit log has the events."
# By the name of an alert, the types of alerts that it resolves.
_RESOLVES: Final = {
    by.name: [x for x in ALERT_TYPES.values() if by in x.resolved_by]
    for each in ALERT_TYPES.values()
    for by in each.resolved_by
}
_CONDITIONS: Final = frozenset(x.name for x in ALERT_TYPES.values() if x.kind is Kind.CONDITION)
_INFORMATION: Final = frozenset(x.name for x in ALERT_TYPES.values() if x.kind is Kind.INFORMATION)


class AlertSpec(NamedTuple):
    """The content of an alert that has not been stored yet.

    `about` distinguishes alerts with the same name and object. With `is_deduplicated`, a repetition
    only updates the text of the active alert. With `is_by_guest`, the alert is rate-limited by
    GUEST_ALERTS_MAX. `priority` overrides that of the type.
    """

    type: AlertType
    cls: MessageClass
    obj_uuid: str
    body: str
    about: str = ""
    is_deduplicated: bool = False
    is_by_guest: bool = False
    priority: int | None = None


# None if the event causes no alert.
MaybeAlert = AlertSpec | None


def raise_alert(pool: Pool, recorded: ev.RecordedEvent, spec: AlertSpec) -> Touched:
    """Store the alert that an event causes, applying deduplication and the rate limit for guests.

    `spec` was built from the state before the event. A duplicate only updates the text of the
    active alert. At GUEST_ALERTS_MAX, a guest's alert replaces the oldest of its kind if that has
    reached the age GUEST_ALERT_PERIOD, and otherwise overwrites the newest. Above ALERTS_MAX, old
    alerts are evicted.
    """
    alert_type, cls, obj_uuid, body, about, is_deduplicated, is_by_guest, priority = spec
    body = alert_text(pool, alert_type.name, obj_uuid, body)
    if is_deduplicated and (known := active_alert(pool, alert_type, obj_uuid, about)):
        return pool.put(with_changes(known, body=body))
    now, uuid = datetime_from_us(recorded.time_us), _alert_uuid(recorded, obj_uuid)
    earlier = [*alerts_of(pool, alert_type, obj_uuid, about)] if is_by_guest else []
    dropped: Touched = []
    if len(earlier) >= GUEST_ALERTS_MAX:
        if now - earlier[0].timestamp < GUEST_ALERT_PERIOD:
            uuid, body = earlier[-1].uuid, body + _REPEATED
        else:
            dropped = pool.drop("message", earlier[0].ref)
    priority = priority or alert_type.priority
    alert = Alert(
        ref=MessageRef(REF_PREFIX + uuid),
        uuid=uuid,
        name=alert_type.name,
        priority=priority,
        cls=cls,
        obj_uuid=obj_uuid,
        timestamp=now,
        body=body,
        about=about,
        status=_initial_status(alert_type.name, priority),
    )
    return dropped + _put_alert(pool, alert)


def _initial_status(name: str, priority: int) -> AlertStatus:
    needs_action = priority < ROUTINE and name not in _INFORMATION
    return AlertStatus.ACTIVE if needs_action else AlertStatus.INFORMATIONAL


def _alert_uuid(recorded: ev.RecordedEvent, obj_uuid: str) -> str:
    """Return a version 8 UUID (RFC 9562) that is unique to the event.

    Replay creates many of these UUIDs, so this avoids hashing and number formatting.
    """
    last = recorded.sequence.to_bytes(6).hex()
    return f"{obj_uuid[:8]}-{_term_digits(recorded.term)}-{last}"


@lru_cache(maxsize=8)
def _term_digits(term: int) -> str:
    """Return the three middle groups of an alert's UUID, which encode the term."""
    digits = f"{term & 0xFFFFFFF:07x}"
    return f"{digits[:4]}-8{digits[4:]}-8000"


def _put_alert(pool: Pool, alert: Alert) -> Touched:
    """Store an alert, resolve the alerts that it ends, and evict old ones above ALERTS_MAX."""
    if alert.is_active and (vm := pool.vm_of_uuid(alert.obj_uuid)):
        alert = with_changes(alert, domain=(vm.resident_on, vm.incarnation))
    touched = pool.put(alert)
    for ended in _RESOLVES.get(alert.name, ()):
        earlier = [*alerts_of(pool, ended, alert.obj_uuid, alert.about)]
        touched += _resolve(pool, earlier, alert.timestamp)
    if len(pool.alerts) > ALERTS_MAX:
        for ref in _alerts_to_evict(pool):
            touched += pool.drop("message", ref)
    return touched


def _resolve(pool: Pool, alerts: Iterable[Alert], now: datetime) -> Touched:
    status = AlertStatus.RESOLVED
    resolved = (with_changes(x, status=status, resolved_at=now) for x in alerts if x.is_active)
    return [touched for alert in resolved for touched in pool.put(alert)]


def _alerts_to_evict(pool: Pool) -> list[MessageRef]:
    """Return the oldest routine alerts, or else the oldest of the least important alerts.

    Routine alerts are evicted in batches of up to a tenth of ALERTS_MAX. Finding the first entry of
    a dict becomes slower and slower if the first entry is removed every time.

    The other alerts are evicted in this order: inactive alerts, alerts that a newer active one
    repeats, notices, and conditions. The newest tenth is exempt, because it may not have been sent.
    A batch has up to a hundredth of ALERTS_MAX, so that not every further alert causes a scan.
    """
    tenth, hundredth = max(1, ALERTS_MAX // 10), max(1, ALERTS_MAX // 100)
    routine = (alert.ref for alert in pool.alerts.values() if alert.priority >= ROUTINE)
    if batch := list(islice(routine, tenth)):
        return batch
    alerts = [*pool.alerts.values()]
    older = alerts[:-tenth]
    if inactive := [x.ref for x in older if not x.is_active]:
        return inactive[:hundredth]
    newest = {(x.name, x.obj_uuid, x.about): x for x in alerts if x.is_active}
    repeated = [x for x in older if newest[x.name, x.obj_uuid, x.about] is not x]
    evicted = repeated or [x for x in older if x.name not in _CONDITIONS] or older
    return [x.ref for x in evicted[:hundredth]]


@applies
def _(pool: Pool, event: AlertRaised, recorded: ev.RecordedEvent) -> Touched:
    # A reactivated alert is not sent again, so it keeps the time at which it was first raised.
    known = pool.alerts.get(event.message)
    alert = Alert(
        ref=event.message,
        uuid=event.uuid,
        name=event.name,
        priority=event.priority,
        cls=event.object_class,
        obj_uuid=event.obj_uuid,
        timestamp=known.timestamp if known else datetime_from_us(recorded.time_us),
        body=alert_text(pool, event.name, event.obj_uuid, event.body),
        about=event.about,
        status=_initial_status(event.name, event.priority),
    )
    return _put_alert(pool, alert)


@applies
def _(pool: Pool, event: AlertsResolved, recorded: ev.RecordedEvent) -> Touched:
    alerts = (pool.alerts[ref] for ref in event.messages if ref in pool.alerts)
    return _resolve(pool, alerts, datetime_from_us(recorded.time_us))


@applies
def _(pool: Pool, event: AlertsDismissed, _recorded: ev.RecordedEvent) -> Touched:
    return [touched for ref in event.messages for touched in pool.drop("message", ref)]


@applies
def _(pool: Pool, event: AlertNotificationStarted, _recorded: ev.RecordedEvent) -> Touched:
    for record in list(pool.pools.values()):
        pool.put(
            with_changes(record, alerts_due={**record.alerts_due, event.channel: event.sequence})
        )
    return []


@applies
def _(pool: Pool, event: AlertNotificationSent, _recorded: ev.RecordedEvent) -> Touched:
    days = {event.channel: event.day} if event.day else {}
    for record in list(pool.pools.values()):
        sent = with_changes(
            record,
            alerts_sent={**record.alerts_sent, event.channel: event.sequence},
            summaries_sent={**record.summaries_sent, **days},
        )
        pool.put(sent)
    return []
