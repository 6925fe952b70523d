"""Crashes a host during a merge of disk images, which is detected from the pool state."""

import asyncio
from collections.abc import Callable
from typing import Final

from pool_master.core.rules.storage.merges import merges_in_flight
from pool_master.core.state.pool import Pool
from vmpool.simulator.faults.schedule import AgentCrash, MergeCrash, PowerCut, start_fault
from vmpool.simulator.world.cluster import Cluster, Host

POLL_INTERVAL_S: Final = 0.1
DOWNTIME_S: Final = 3.0


async def crash_next_merge(
    cluster: Cluster, current_pool: Callable[[], Pool], fault: MergeCrash
) -> None:
    """Wait for a merge, then kill its host's agent or cut its power, and restart it.

    Nothing happens if no merge starts within `fault.lasts` seconds.
    """
    clock = asyncio.get_running_loop().time
    until = clock() + fault.lasts
    while (host := merging_host(cluster, current_pool())) is None:
        if clock() >= until:
            return
        await asyncio.sleep(POLL_INTERVAL_S)
    await asyncio.sleep(fault.after_s)
    kind = PowerCut if fault.loses_power else AgentCrash
    undo = start_fault(cluster, kind(at=fault.at, host=host.number))
    await asyncio.sleep(DOWNTIME_S)
    undo()


def merging_host(cluster: Cluster, pool: Pool) -> Host | None:
    """Return a host that is currently merging images, or None."""
    merges = merges_in_flight(pool)
    names = [pool.hosts[x.host].name_label for x in merges if x.host in pool.hosts]
    return next((host for host in cluster.hosts if host.name in names), None)
