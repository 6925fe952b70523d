"""Tracks the MTU of hosts' bridges in `network.MTU`, and reports hosts that disagree.

The MTU of an unmanaged network follows its smallest bridge. The MTU of a managed network is a
setting, which the pool applies to the bridges that it creates.

See docs/design/guests.md#clocks-mtu-and-sleep.
"""

from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log.context import Context
from pool_master.core.rules.alerts import alerts_of, resolve
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.rules.networks.pifs import bridge_mtus
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.network import Network
from pool_master.core.state.pool import Pool
from shared.alerts import catalog
from shared.limits.ranges import MTU_RANGE
from shared.xenapi.enums import MessageClass
from shared.xenapi.refs import HostRef

HOSTS_LISTED_MAX: Final = 10


def decide_mtu(pool: Pool, reported: nev.PifIntroduced, context: Context) -> list[ev.Event]:
    """Return the events that follow if a host's bridge is new, or has a new MTU."""
    network = pool.networks.get(reported.network)
    if network is None:
        return []  # The network is being created with the MTU of this bridge.
    before = bridge_mtus(pool, network.ref)
    after = {**before, reported.host: reported.MTU}
    if after == before:
        return []
    events = _update_alert(pool, network, after, context)
    smallest = min(after.values())
    # A lower MTU that a user has set is retained until the smallest bridge changes.
    has_changed = smallest != min(before.values(), default=0) or smallest < network.config.MTU
    mtu = MTU_RANGE.clamp(smallest)
    if has_changed and not network.config.managed and mtu != network.config.MTU:
        events.append(ev.FieldSet(object_class="network", ref=network.ref, field="MTU", value=mtu))
    return events


def _update_alert(
    pool: Pool, network: Network, mtus: dict[HostRef, int], context: Context
) -> list[ev.Event]:
    """Return the events that resolve the network's old alert, and raise one if `mtus` differ."""
    pool_uuid = pool.record.uuid
    events = resolve(alerts_of(pool, catalog.NETWORK_MTU_MISMATCH, pool_uuid, network.uuid))
    if min(mtus.values()) == max(mtus.values()):
        return events
    by_mtu = sorted((mtu, pool.hosts[host].name_label) for host, mtu in mtus.items())
    listed = join_truncated([f"{name} has {mtu}" for mtu, name in by_mtu], HOSTS_LISTED_MAX)
    text = (
        f"The hosts of {network.config.name_label} have different MTUs: {listed}. "
        "Guests that start now get the smallest MTU. A running guest with a larger MTU loses "
        f"large packets on a host with a smaller one. Give the bridge {network.config.bridge} and "
        "its uplink the same MTU on all hosts."
    )
    raised = new_alert_event(
        f"{context.command_id}/{network.uuid}",
        catalog.NETWORK_MTU_MISMATCH,
        text,
        cls=MessageClass.POOL,
        obj_uuid=pool_uuid,
        about=network.uuid,
    )
    return [*events, raised]
