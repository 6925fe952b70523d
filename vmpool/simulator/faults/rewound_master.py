"""Starts all masters from older images of their disks, without telling the pool.

An image has the log replica and the log store with its keys. Hosts and guests keep running, unless a
host is on a master's machine: it then loses its power, and boots with its older command journal.
"""

import asyncio
import random
from contextlib import suppress
from copy import copy
from dataclasses import asdict, dataclass
from typing import Final

from shared.messaging.bus import StoredMessage
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.checks.responses import check_responses
from vmpool.simulator.faults.pool_restore import PoolRestore, lose_masters
from vmpool.simulator.world.cluster import Cluster, Host
from vmpool.simulator.world.disruptions import Disruption

WHOLE_MACHINE_SHARE: Final = 0.4
# The operator waits this long for the alert. There is none if no host has seen a lost record.
ALERT_TIMEOUT_S: Final = 30.0
POLL_INTERVAL_S: Final = 0.5


@dataclass(frozen=True, slots=True, kw_only=True)
class RewoundMaster(PoolRestore):
    """The images are taken at the start, and the masters start from them at the end.

    `host` is the number of a host whose command journal is in an image too, or 0.
    """

    host: int = 0


def draw_rewound_master(times: PoolRestore, seed: int, hosts: int) -> RewoundMaster:
    """Return the fault for a seed, with the times of a pool restore."""
    rng = random.Random(f"rewound master/{seed}")
    has_host = hosts > 1 and rng.random() < WHOLE_MACHINE_SHARE
    return RewoundMaster(**asdict(times), host=rng.randint(1, hosts) if has_host else 0)


async def run_rewound_master(cluster: Cluster, checks: Checks, fault: RewoundMaster) -> None:
    """Inject the fault, and return when the pool has noticed it, or has had the time for that."""
    image = MasterImages(cluster, checks, cluster.hosts[fault.host - 1] if fault.host else None)
    checks.log(f"images with {len(image.messages)} records")
    await asyncio.sleep(fault.lasts - fault.downtime_s)
    outage = Disruption(affects_all_hosts=True, began_at=cluster.loop.time())
    cluster.disruptions.append(outage)
    image.power_off()
    checks.log("all masters are off")
    await asyncio.sleep(fault.downtime_s)
    check_responses(checks)
    outage.ended_at = cluster.loop.time()
    image.boot()
    with suppress(TimeoutError):
        async with asyncio.timeout(ALERT_TIMEOUT_S):
            while checks.is_rewind_unnoticed:  # noqa: ASYNC110 - an operator polls too
                await asyncio.sleep(POLL_INTERVAL_S)


class MasterImages:
    """The content of the masters' disks, and of the journal of `host`, at one instant."""

    def __init__(self, cluster: Cluster, checks: Checks, host: Host | None) -> None:
        self._cluster, self._checks, self._host = cluster, checks, host
        subject = cluster.topics.log
        self.messages = [StoredMessage(n, subject, x) for n, x in enumerate(checks.data, 1)]
        self._keys = cluster.broker.copy_keys()
        self._replicas = [
            (copy(x.disk.records), copy(x.disk.rows), copy(x.disk.savepoints))
            for x in cluster.masters
        ]
        self._journals = [
            (x.disk, x.disk.name, copy(x.disk.changes), copy(x.disk.named_values))
            for x in filter(None, [host])
        ]

    def power_off(self) -> None:
        """Stop the masters, the log store and the host."""
        lose_masters(self._cluster)
        if self._host is not None:
            self._cluster.cut_power(self._host)

    def boot(self) -> None:
        """Start them from the images. Call this once, after `power_off`."""
        cluster = self._cluster
        self._restore_disks()
        self._checks.rewind(len(self.messages))
        self._checks.is_rewind_unnoticed = True
        cluster.links.start_broker()
        if self._host is not None:
            cluster.restore_power(self._host)
        for node in (node for node in cluster.masters if not node.is_up):
            cluster.start_master(node)

    def _restore_disks(self) -> None:
        cluster = self._cluster
        cluster.broker.reset(cluster.topics.log_stream, self.messages)
        cluster.broker.restore_keys(self._keys)
        for node, replica in zip(cluster.masters, self._replicas, strict=True):
            # The end of another fault may have booted the master's machine.
            cluster.kill_master(node)
            node.disk.records, node.disk.rows, node.disk.savepoints = replica
        if self._host is not None and cluster.store.has_power(self._host.name):
            cluster.cut_power(self._host)
        for disk, name, changes, values in self._journals:
            disk.name, disk.changes, disk.named_values = name, changes, values
            disk.synced_values = copy(values)
