"""Derives the alerts about host conditions from events, under the rules of alerts.py.

A failed array or switch impairs many hosts at once. An SR or a network therefore has one alert,
whose text lists the hosts. The alerts are rate-limited like those of guests, because a dependency
can fail repeatedly.

See docs/design/host-health.md#conditions.
"""

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from pool_master.core.apply.alert_store import AlertSpec, MaybeAlert
from pool_master.core.log.events import HostConditionBegan, HostConditionEnded
from pool_master.core.rules.alerts import active_alert
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.rules.host_conditions import (
    describe_condition,
    describe_effect,
    find_condition,
)
from pool_master.core.rules.networks.link_conditions import describe_remedy
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from shared.alerts import catalog
from shared.alerts.alert_type import AlertType
from shared.hardware.host_conditions import Dependency, Failure, HostCondition
from shared.protocol.fields import struct_from
from shared.xenapi.enums import MessageClass

LISTED_HOSTS_MAX: Final = 5
_SR_ALERTS: Final = {Failure.LOW: catalog.SR_SPACE_LOW, Failure.FULL: catalog.SR_SPACE_EXHAUSTED}


class AlertKey(NamedTuple):
    """The identity of the alert that reports a condition."""

    type: AlertType
    cls: MessageClass
    obj_uuid: str
    about: str


def reported_in(pool: Pool, key: AlertKey) -> Iterator[tuple[Host, HostCondition]]:
    """Yield the current conditions that the alert with this key is about, with their hosts."""
    own, subjects = pool.host_of_uuid(key.obj_uuid), (key.obj_uuid, key.about)
    for host in pool.hosts.values() if own is None else (own,):
        for condition in host.reported_conditions:
            # After a switch has failed, each host has a condition for every network.
            is_related = own is not None or condition.subject in subjects
            if is_related and _alert_key(pool, host, condition) == key:
                yield host, condition


def _alert_key(pool: Pool, host: Host, condition: HostCondition) -> AlertKey:
    dependency, subject = condition.key
    if dependency is Dependency.STORAGE:
        alert_type = _SR_ALERTS.get(condition.failure, catalog.SR_INACCESSIBLE)
        return AlertKey(alert_type, MessageClass.SR, subject, "")
    if dependency is Dependency.NETWORK:
        return AlertKey(catalog.NETWORK_DEGRADED, MessageClass.POOL, pool.record.uuid, subject)
    if dependency is Dependency.DISK:
        return AlertKey(catalog.HOST_DISK_FAILING, MessageClass.HOST, host.uuid, subject)
    is_low = condition.failure is Failure.LOW
    alert_type = catalog.HOST_RESOURCE_LOW if is_low else catalog.HOST_DEGRADED
    return AlertKey(alert_type, MessageClass.HOST, host.uuid, dependency.value)


def _began_alert(pool: Pool, event: HostConditionBegan) -> MaybeAlert:
    host, condition = pool.hosts.get(event.host), struct_from(HostCondition, event)
    if host is None:
        return None
    key = _alert_key(pool, host, condition)
    return _alert(pool, key, [(host, condition), *_others(pool, key, host, condition)])


def _ended_alert(pool: Pool, event: HostConditionEnded) -> MaybeAlert:
    """Return the new text for an active alert that is also about other hosts."""
    condition = find_condition(pool, event.host, event.dependency, event.subject)
    if condition is None:
        return None
    host = pool.hosts[event.host]
    key = _alert_key(pool, host, condition)
    others = _others(pool, key, host, condition)
    is_active = others and active_alert(pool, key.type, key.obj_uuid, key.about)
    return _alert(pool, key, others) if is_active else None


def _others(
    pool: Pool, key: AlertKey, host: Host, condition: HostCondition
) -> list[tuple[Host, HostCondition]]:
    own = host.ref, condition.key
    return [(x, y) for x, y in reported_in(pool, key) if (x.ref, y.key) != own]


def _alert(pool: Pool, key: AlertKey, reported: list[tuple[Host, HostCondition]]) -> AlertSpec:
    """Return the alert that names all these hosts, with the cause that the first one gives."""
    host, condition = reported[0]
    names = [*dict.fromkeys(x.name_label for x, _ in reported[1:] if x.ref != host.ref)]
    text = f"On {host.name_label}, {describe_condition(pool, condition, with_detail=True)}."
    if names:
        text += f" Also affected: {join_truncated(names, LISTED_HOSTS_MAX)}."
    text += f" {describe_effect(condition)} {describe_remedy(pool, host, condition)}"
    return AlertSpec(*key[:3], text, key.about, is_deduplicated=True, is_by_guest=True)


CONDITION_ALERTS: Final[dict[type, Callable[[Pool, Any], MaybeAlert]]] = {
    HostConditionBegan: _began_alert,
    HostConditionEnded: _ended_alert,
}
