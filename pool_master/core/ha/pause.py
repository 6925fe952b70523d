"""Pauses high availability for a limited time, for planned work on the network.

During a pause no host self-fences (bindings.py). The VMs of an unreachable host therefore do not
start elsewhere unless an operator declares that host dead. A VM that stops on a live host is
restarted as usual. The pause ends automatically, after an alert that announces the end.
"""

from datetime import timedelta
from typing import Annotated, Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.ha_events import HaPaused
from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import command
from pool_master.core.state.pool import Pool
from shared.limits.ranges import POSTPONEMENT_RANGE
from shared.protocol.codec import EPOCH, datetime_to_us
from shared.xenapi.enums import Role
from shared.xenapi.errors import HaNotEnabled

# An alert is raised this long before a pause ends.
END_WARNING_S: Final = 600.0


@call(command, role=Role.POOL_OPERATOR, reaches_hosts=True)
def pause_ha(
    pool: Pool, context: Context, seconds: Annotated[int, POSTPONEMENT_RANGE]
) -> list[ev.Event]:
    """vmpool extension: pause high availability for this many seconds; 0 ends the pause.

    During the pause, hosts that cannot reach the pool keep all their VMs running, and these VMs are
    not restarted elsewhere. The field `ha_paused_until` shows the end of the pause.
    """
    if not pool.record.ha_enabled:
        raise HaNotEnabled()
    if not seconds:
        return [HaPaused(pool=pool.record.ref)] if is_paused(pool) else []
    until_us = max(datetime_to_us(context.now), pool.time_us) + seconds * 1_000_000
    is_short = seconds <= END_WARNING_S
    return [HaPaused(pool=pool.record.ref, until_us=until_us, is_ending=is_short)]


def is_paused(pool: Pool) -> bool:
    """Return whether high availability is paused."""
    return pool.record.ha_paused_until != EPOCH


def decide_pause(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the event that ends an expired pause, or announces that the pause ends soon."""
    record = pool.record
    if not is_paused(pool):
        return []
    if context.now >= record.ha_paused_until:
        return [HaPaused(pool=record.ref)]
    is_near = context.now >= record.ha_paused_until - timedelta(seconds=END_WARNING_S)
    if record.is_pause_ending or not is_near:
        return []
    until_us = datetime_to_us(record.ha_paused_until)
    return [HaPaused(pool=record.ref, until_us=until_us, is_ending=True)]
