"""The notice for a client that sets a value which vmpool only stores (schema/ignored_values.py).

Clients such as Xen Orchestra set these values routinely, so the calls must succeed. XenAPI has no
warnings. The call therefore raises the informational alert SETTING_HAS_NO_EFFECT instead.

See docs/design/guests.md#rate-limits.
"""

import functools
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.schema.datamodel import ApiMethod, ClassModel
from pool_master.core.schema.ignored_values import IGNORED, describe_ignored
from pool_master.core.schema.marshal import field_value
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.pool import Pool
from shared.alerts import catalog
from shared.xenapi.enums import MessageClass

_ALERT_CLASSES: Final = {
    "VM": MessageClass.VM,
    "host": MessageClass.HOST,
    "SR": MessageClass.SR,
    "VDI": MessageClass.VDI,
}


def with_notice(model: ClassModel, method: ApiMethod) -> ApiMethod:
    """Wrap a setter or `create`, so that it raises an alert if it sets an ignored value.

    Other methods are returned unchanged. Copies and imports raise no alert, because their caller
    has not chosen the values.
    """
    decide, field = method.decide, method.name.removeprefix("set_").removeprefix("add_to_")
    if decide is None or (method.name != "create" and f"{model.name}.{field}" not in IGNORED):
        return method

    @functools.wraps(decide)
    def decide_with_notice(pool: Pool, request: Any, context: Context) -> list[ev.Event]:
        events = decide(pool, request, context)
        return [*events, *(alert for event in events for alert in _notices(pool, model, event))]

    return replace(method, decide=decide_with_notice)


def _notices(pool: Pool, model: ClassModel, event: ev.Event) -> Iterator[ev.Event]:
    """Yield an alert for each field in which an event sets an ignored value.

    An object has at most one alert per field. That of a VIF or VBD belongs to its VM.
    """
    record: Any
    changes: list[tuple[str, Any, Any]] = []
    if isinstance(event, ev.VmCreated | nev.VifCreated | sev.VbdCreated):
        record = event
        inherited = _inherited_values(pool, event)
        changes = [
            (x.name, getattr(event.config, x.name, None), inherited.get(x.name))
            for x in model.fields
        ]
    elif isinstance(event, ev.FieldSet | ev.MapKeySet) and event.object_class == model.name:
        record = pool.tables[model.name].get(event.ref)
        value = {event.key: event.value} if isinstance(event, ev.MapKeySet) else event.value
        if record is not None and (field := model.field(event.field)):
            changes = [(field.name, value, field_value(pool, record, field))]
    else:
        return
    for name, value, old in changes:
        if sentence := describe_ignored(model.name, name, value, old=old):
            cls, uuid, label = _subject(pool, model.name, record)
            yield new_alert_event(
                f"ignored/{uuid}/{model.name}.{name}",
                catalog.SETTING_HAS_NO_EFFECT,
                f"{label}: {sentence}" if label else sentence,
                cls=cls,
                obj_uuid=uuid,
                about=f"{model.name}.{name}",
            )


def _inherited_values(pool: Pool, event: ev.Event) -> dict[str, object]:
    """Return the values that a new object gets anyway, by field. Clients often repeat them."""
    if isinstance(event, nev.VifCreated):
        return {"MTU": pool.networks[event.config.network].config.MTU}
    return {}


def _subject(pool: Pool, class_name: str, record: Any) -> tuple[MessageClass, str, str]:
    """Return the class and UUID of the object that gets a record's alert, and the record's name."""
    if class_name in {"VIF", "VBD"}:
        class_name, record = "VM", pool.vms[record.config.VM]
    label = getattr(getattr(record, "config", record), "name_label", "")
    if class_name in _ALERT_CLASSES:
        return _ALERT_CLASSES[class_name], record.uuid, label
    return MessageClass.POOL, pool.record.uuid, label
