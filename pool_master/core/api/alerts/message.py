"""API methods of the class `message`, which create, read, resolve and destroy alerts."""

from datetime import datetime
from typing import Annotated, Any, Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.protection.backup.overdue import waive_backups
from pool_master.core.rules import alerts
from pool_master.core.rules.calls import call
from pool_master.core.rules.lookup import lookup_record
from pool_master.core.schema.datamodel import (
    command,
    fields_of,
    map_of,
    query,
    record_of,
    ref_to,
)
from pool_master.core.schema.marshal import cached_record_builder
from pool_master.core.state.alert import Alert, AlertRaised, AlertsDismissed
from pool_master.core.state.pool import Pool
from shared.limits.ranges import INT64_RANGE
from shared.xenapi.enums import MessageClass, Role
from shared.xenapi.errors import InvalidValue, UuidInvalid
from shared.xenapi.refs import MessageRef, derive, derive_ref

BODY_CHARACTERS_MAX: Final = 65_536
# The name becomes a label of a metric, and a part of the daily summary.
NAME_CHARACTERS_MAX: Final = 256
_build = cached_record_builder(fields_of(Alert))
Records = dict[str, dict[str, Any]]


def created_alert(context: Context) -> MessageRef:
    """Return the reference of the alert that this call creates."""
    return MessageRef(derive_ref(context.command_id, "message"))


@call(command, role=Role.POOL_OPERATOR, result=created_alert)
def create(
    pool: Pool,
    context: Context,
    name: str,
    *,
    priority: Annotated[int, INT64_RANGE],
    cls: MessageClass,
    obj_uuid: str,
    body: str,
    about: str = "",
) -> list[ev.Event]:
    """Create an alert about an object.

    Priority 1 is critical, and 5 or higher is informational. `about` is a vmpool extension: the affected
    part of the object.
    """
    if created_alert(context) in pool.alerts:
        return []
    if len(name) > NAME_CHARACTERS_MAX:
        raise InvalidValue("name", f"longer than {NAME_CHARACTERS_MAX} characters")
    for field, text in (("body", body), ("about", about)):
        if len(text) > BODY_CHARACTERS_MAX:
            raise InvalidValue(field, f"longer than {BODY_CHARACTERS_MAX} characters")
    if not alerts.has_object(pool, cls, obj_uuid):
        raise UuidInvalid(cls, obj_uuid)
    return [
        AlertRaised(
            message=created_alert(context),
            uuid=derive(context.command_id, "message"),
            name=name,
            priority=priority,
            object_class=cls,
            body=body,
            obj_uuid=obj_uuid,
            about=about,
        )
    ]


@call(command, role=Role.POOL_OPERATOR)
def resolve(pool: Pool, name: str, *, obj_uuid: str, about: str = "") -> list[ev.Event]:
    """vmpool extension: resolve the active alerts with this name, object and `about` field.

    A client calls this when a problem that it has reported has ended. The call also succeeds if
    there is no such alert.
    """
    return alerts.resolve(alerts.ALERTS_BY_SUBJECT.find(pool, (name, obj_uuid, about)))


@call(command, role=Role.POOL_OPERATOR)
def destroy(pool: Pool, self: Alert) -> list[ev.Event]:
    """Destroy an alert."""
    return [AlertsDismissed(messages=(self.ref,)), *waive_backups(pool, [self])]


@call(command, role=Role.POOL_OPERATOR)
def destroy_many(pool: Pool, messages: tuple[MessageRef, ...]) -> list[ev.Event]:
    """Destroy several alerts. If one of them does not exist, none is destroyed."""
    refs = tuple(lookup_record(pool.alerts, "message", ref).ref for ref in messages)
    waived = waive_backups(pool, (pool.alerts[ref] for ref in refs))
    return [AlertsDismissed(messages=refs), *waived] if refs else []


_RECORDS: Final = map_of(ref_to("message"), record_of("message"))


@call(query, returns=_RECORDS)
def get(pool: Pool, cls: MessageClass, obj_uuid: str, since: datetime) -> Records:
    """Get the alerts about an object that were created after the given time."""
    about = (cls, obj_uuid)
    return {
        alert.ref: _build(pool, alert)
        for alert in pool.alerts.values()
        if (alert.cls, alert.obj_uuid) == about and alert.timestamp > since
    }


@call(query, returns=_RECORDS)
def get_since(pool: Pool, since: datetime) -> Records:
    """Get the alerts that were created after the given time."""
    return {
        alert.ref: _build(pool, alert) for alert in pool.alerts.values() if alert.timestamp > since
    }
