"""Turns a host's reports of drift into alerts, and lists the bridges that it may repair.

One fault usually affects all guests of a host. A host therefore has one alert for each item, which
names the VMs. The alerts are the only record, so a new leader needs nothing from the old one.

See docs/design/host-health.md#drift.
"""

from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Final

from msgspec.structs import replace

from pool_master.core.apply.alert_store import GUEST_ALERT_PERIOD, GUEST_ALERTS_MAX
from pool_master.core.log.context import Context
from pool_master.core.log.events import Event
from pool_master.core.networks.uplinks import connection_of
from pool_master.core.rules.alerts import active_alert, alerts_of, resolve
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.rules.names import has_text
from pool_master.core.rules.networks.pifs import is_pool_managed, pifs_of
from pool_master.core.rules.networks.vifs import guest_networks, is_internal
from pool_master.core.state.alert import AlertRaised, new_alert_event
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from shared.alerts import catalog
from shared.alerts.alert_type import AlertType
from shared.process.control_characters import sanitize_line
from shared.protocol.guest_limits import printable
from shared.protocol.requests.drift import DETAIL_CHARACTERS_MAX, Drift, Item, PoolBridges
from shared.xenapi.enums import MessageClass
from shared.xenapi.refs import HostRef

LISTED_VMS_MAX: Final = 200
NAME_CHARACTERS_MAX: Final = 64
_ITEMS: Final = tuple(x.value for x in Item)
_SEE: Final = "See docs/reference/host-state.md."


def pool_bridges(pool: Pool, host: HostRef) -> PoolBridges:
    """Return the internal networks, VLANs and bonds of a host's guests."""
    used = {ref: pool.networks[ref] for ref in sorted(guest_networks(pool, host))}
    return PoolBridges(
        internal=tuple(x.config.bridge for x in used.values() if is_internal(pool, x)),
        connections=tuple(
            # The MTU of a PIF is an observation, and would follow the drift.
            replace(connection_of(pool, pif, network.config.bridge), mtu=network.config.MTU)
            for pif in pifs_of(pool, host)
            if (network := used.get(pif.network)) and is_pool_managed(pool, pif)
        ),
    )


def describe_drift(pool: Pool, host: Host, reported: Iterable[Drift]) -> dict[str, str]:
    """Return the cause and the affected VMs of each item in an untrusted report, by item.

    Only the host's own VMs count. An item without such a VM is omitted.
    """
    texts = {}
    for drift in islice((x for x in reported if x.item in _ITEMS), len(_ITEMS)):
        uuids, guests = frozenset(drift.vms), (pool.vms[x] for x in pool.residents_of(host.ref))
        names = sorted(x.config.name_label[:NAME_CHARACTERS_MAX] for x in guests if x.uuid in uuids)
        cause = "".join(map(printable, sanitize_line(drift.detail[:DETAIL_CHARACTERS_MAX])))
        if names:
            texts[drift.item] = f"{cause}. Affected VMs: {join_truncated(names, LISTED_VMS_MAX)}."
    return texts


def decide_unrepaired(
    pool: Pool, context: Context, host: Host, texts: Mapping[str, str]
) -> list[Event]:
    """Return the events that make a host's active alerts match the result of `describe_drift`."""
    events: list[Event] = []
    alert_type = catalog.HOST_DRIFT_UNREPAIRED
    for item in _ITEMS:
        if item not in texts:
            events += resolve(alerts_of(pool, alert_type, host.uuid, item))
            continue
        body = f"{host.name_label} cannot repair a fault: {texts[item]} {_SEE}"
        raised = _new_alert(context.command_id, alert_type, host, item=item, body=body)
        if (active := active_alert(pool, alert_type, host.uuid, item)) is None:
            events.append(_rate_limited(pool, context, raised))
        elif not has_text(pool, active, body):
            events.append(replace(raised, message=active.ref, uuid=active.uuid))
    return events


def decide_lapses(
    pool: Pool, context: Context, host: Host, lapses: Mapping[str, Drift]
) -> list[Event]:
    """Return an alert for each lapse of protection whose ID has not been recorded yet."""
    events: list[Event] = []
    for lapse_id, lapse in islice(lapses.items(), len(_ITEMS)):
        for item, text in describe_drift(pool, host, [lapse]).items():
            body = f"A protection of guests has lapsed on {host.name_label}: {text} {_SEE}"
            raised = _new_alert(
                lapse_id, catalog.HOST_PROTECTION_LAPSED, host, item=item, body=body
            )
            if raised.message not in pool.alerts:
                events.append(_rate_limited(pool, context, raised))
    return events


def _new_alert(key: str, alert_type: AlertType, host: Host, *, item: str, body: str) -> AlertRaised:
    identity = f"{alert_type.name}/{host.uuid}/{item}/{key}"
    return new_alert_event(
        identity, alert_type, body, cls=MessageClass.HOST, obj_uuid=host.uuid, about=item
    )


def _rate_limited(pool: Pool, context: Context, raised: AlertRaised) -> AlertRaised:
    """Make a frequent alert overwrite the newest of its kind, so that it is not sent again."""
    earlier = alerts_of(pool, catalog.ALERT_TYPES[raised.name], raised.obj_uuid, raised.about)
    recent = [x for x in earlier if context.now - x.timestamp < GUEST_ALERT_PERIOD]
    if len(recent) < GUEST_ALERTS_MAX:
        return raised
    return replace(raised, message=recent[-1].ref, uuid=recent[-1].uuid)
