"""Looks up alerts by their type, their object and their `about` key, never by their text."""

from collections.abc import Iterable, Iterator
from typing import Final

from pool_master.core.log.events import Event
from pool_master.core.state.alert import Alert, AlertsResolved
from pool_master.core.state.derived import Index
from pool_master.core.state.pool import Pool
from shared.alerts.alert_type import AlertType
from shared.xenapi.enums import MessageClass

# The classes whose objects can have alerts. The pool has no objects of the other `MessageClass`
# values.
_CLASSES: Final = {
    MessageClass.VM: "VM",
    MessageClass.HOST: "host",
    MessageClass.SR: "SR",
    MessageClass.POOL: "pool",
    MessageClass.VDI: "VDI",
    MessageClass.VMSS: "VMSS",
}

ALERTS_BY_OBJECT: Final = Index[Alert]("alerts", lambda x: x.obj_uuid)
ALERTS_BY_NAME: Final = Index[Alert]("alerts", lambda x: x.name)
ALERTS_BY_SUBJECT: Final = Index[Alert]("alerts", lambda x: (x.name, x.obj_uuid, x.about))
ACTIVE_ALERTS: Final = Index[Alert]("alerts", lambda x: x.is_active)
_ACTIVE_BY_NAME: Final = Index[Alert]("alerts", lambda x: x.is_active and x.name)


def has_object(pool: Pool, cls: MessageClass, obj_uuid: str) -> bool:
    """Return whether the pool has this object, and can have alerts about it."""
    return (_CLASSES.get(cls, ""), obj_uuid) in pool.uuids


def alerts_of(pool: Pool, alert_type: AlertType, obj_uuid: str, about: str = "") -> Iterator[Alert]:
    """Yield the alerts with this type, object and `about` key, of any status, oldest first."""
    return iter(ALERTS_BY_SUBJECT.find(pool, (alert_type.name, obj_uuid, about)))


def last_alert(pool: Pool, alert_type: AlertType, obj_uuid: str, about: str = "") -> Alert | None:
    """Return the newest alert with this type, object and `about` key, or None."""
    return next(reversed([*alerts_of(pool, alert_type, obj_uuid, about)]), None)


def active_alert(pool: Pool, alert_type: AlertType, obj_uuid: str, about: str = "") -> Alert | None:
    """Return the newest active alert with this type, object and `about` key, or None.

    Only an active alert may suppress a repetition, so that a problem that returns is reported.
    """
    alerts = reversed([*alerts_of(pool, alert_type, obj_uuid, about)])
    return next((x for x in alerts if x.is_active), None)


def active_alerts(pool: Pool, alert_type: AlertType) -> list[Alert]:
    """Return the active alerts of a type, oldest first."""
    return _ACTIVE_BY_NAME.find(pool, alert_type.name)


def resolve(alerts: Iterable[Alert]) -> list[Event]:
    """Return the event that resolves the active ones of these alerts; none if there are none."""
    refs = tuple(x.ref for x in alerts if x.is_active)
    return [AlertsResolved(messages=refs)] if refs else []
