"""pool.pause_ha: before work on the network, all VMs run on wherever their hosts cannot reach the pool, for a limited time.

Rules: meanwhile no host has to stop a guest without a lease (bindings.py), so none starts elsewhere, unless an operator says
that its host is dead. A VM that stops on a live host starts again as ever. The pause ends by itself, which is said before.
"""

from datetime import timedelta
from typing import Annotated, Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.ha_events import HaPaused
from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import command
from pool_master.core.state.pool import Pool
from shared.protocol.codec import EPOCH, moment_to_us
from shared.protocol.ranges import POSTPONEMENT_RANGE
from shared.xenapi.enums import Role
from shared.xenapi.errors import HaNotEnabled

# So long before its end there is an alert.
ENDING_S: Final = 600.0


@call(command, role=Role.POOL_OPERATOR, reaches_hosts=True)
def pause_ha(
    pool: Pool, context: Context, seconds: Annotated[int, POSTPONEMENT_RANGE]
) -> list[ev.Event]:
    """vmpool's own: let all VMs run on without the pool for so long, and start none elsewhere; 0 ends that.

    XenAPI reference 6.4.
    """
    if not pool.record.ha_enabled:
        raise HaNotEnabled()
    if not seconds:
        return [HaPaused(pool=pool.record.ref)] if is_paused(pool) else []
    until_us = max(moment_to_us(context.now), pool.time_us) + seconds * 1_000_000
    is_short = seconds <= ENDING_S
    return [HaPaused(pool=pool.record.ref, until_us=until_us, is_ending=is_short)]


def is_paused(pool: Pool) -> bool:
    """Whether high availability is on, but paused."""
    return pool.record.ha_paused_until != EPOCH


def decide_pause(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the event that ends a pause, or announces its end."""
    record = pool.record
    if not is_paused(pool):
        return []
    if context.now >= record.ha_paused_until:
        return [HaPaused(pool=record.ref)]
    is_near = context.now >= record.ha_paused_until - timedelta(seconds=ENDING_S)
    if record.is_pause_ending or not is_near:
        return []
    until_us = moment_to_us(record.ha_paused_until)
    return [HaPaused(pool=record.ref, until_us=until_us, is_ending=True)]
