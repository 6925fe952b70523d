"""Takes a pool backup, loses all masters and the log store, and restores the pool from the backup.

Hosts and guests keep running. The restore runs the production code of `vmpool pool restore` on a log
store without faults, whose content then replaces that of the simulated one. A restore that fails is
rolled back and repeated, so it has no other outcome.
"""

import asyncio
import random
from copy import copy
from dataclasses import dataclass
from datetime import timedelta
from typing import cast

from pool_master.shell.log.replica import LogReplica
from pool_master.shell.log.restore import mark_restored_from_backup, plan_restore, restore
from pool_master.shell.log.stream import JetStreamLog
from shared.protocol.codec import datetime_to_us
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.checks.responses import check_responses
from vmpool.simulator.faults.fault import Fault
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus
from vmpool.simulator.memory.replica import MemoryLogReplica, MemoryReplicaDisk
from vmpool.simulator.world.cluster import Cluster
from vmpool.simulator.world.disruptions import Disruption


@dataclass(frozen=True, slots=True, kw_only=True)
class PoolRestore(Fault):
    """A pool backup is taken at the start, and restored at the end.

    All masters and the log store are lost `downtime_s` before the end. With `declares_dead`, the
    operator declares the hosts dead that are off after the restore, instead of waiting for them.
    """

    downtime_s: float
    declares_dead: bool = False


async def run_pool_restore(cluster: Cluster, checks: Checks, fault: PoolRestore) -> None:
    """Inject the fault, and return when the masters of the restored pool have been started."""
    backup = _back_up(cluster)
    checks.log(f"pool backup of {len(backup.records)} records")
    await asyncio.sleep(fault.lasts - fault.downtime_s)
    outage = Disruption(affects_all_hosts=True, began_at=cluster.loop.time())
    cluster.disruptions.append(outage)
    lose_masters(cluster)
    checks.log("all masters and the log store are lost")
    await asyncio.sleep(fault.downtime_s)
    check_responses(checks)
    await _restore(cluster, checks, backup)
    outage.ended_at = cluster.loop.time()
    cluster.links.start_broker()
    for node in cluster.masters:
        cluster.start_master(node)


def _back_up(cluster: Cluster) -> MemoryReplicaDisk:
    """Return a copy of the longest log replica."""
    disk = max((node.disk for node in cluster.masters), key=lambda x: len(x.records))
    backup = MemoryReplicaDisk()
    backup.records, backup.rows = copy(disk.records), copy(disk.rows)
    backup.savepoints = copy(disk.savepoints)
    return backup


def lose_masters(cluster: Cluster) -> None:
    """Stop the log store and all masters, and empty their log replicas."""
    cluster.links.stop_broker()
    for node in cluster.masters:
        cluster.kill_master(node)
        node.process = None  # The end of another fault must not restart this master.
        node.disk.truncate_from(1)


async def _restore(cluster: Cluster, checks: Checks, backup: MemoryReplicaDisk) -> None:
    """Restore the log store and the first master's log replica, and rewind the checks."""
    node, topics, store = cluster.masters[0], cluster.topics, MemoryBroker(random.Random(0))
    store.ensure_streams(topics)
    log = JetStreamLog(MemoryBus(store, "restore"), topics)
    replica = cast("LogReplica", MemoryLogReplica(backup))
    now = cluster.beginning + timedelta(seconds=cluster.loop.time()) + node.skew
    restored = await restore(log, replica, await plan_restore(log, [replica]))
    await mark_restored_from_backup(log, replica, lambda: datetime_to_us(now))
    node.disk.records, node.disk.rows = backup.records, backup.rows
    node.disk.savepoints = backup.savepoints
    messages = list(store.streams[topics.log_stream].messages.values())
    cluster.broker.reset(topics.log_stream, messages[:restored])
    checks.rewind(restored)
    for message in messages[restored:]:
        cluster.broker.store(message.subject, message.data)
