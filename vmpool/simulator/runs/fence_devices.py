"""Adds fence devices to the hosts of a seed, and checks the pool's power fencing (I33)."""

import random
from functools import partial
from typing import Final

from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.world.cluster import Cluster, Host
from vmpool.simulator.world.disruptions import Disruption
from vmpool.simulator.world.processes import WORLD, Process

# The possible response times of a device. A slow response may be outdated when it arrives.
DELAYS_S: Final = (0.1, 0.5, 3.0)
# The time after which an operator switches a fenced host on again.
POWER_ON_DELAY_S: Final = 10.0


def add_fence_devices(cluster: Cluster, checks: Checks, seed: int) -> None:
    """Give every host a working fence device. Call this before the masters start."""
    cluster.add_fence_devices()
    watch_fence_devices(cluster, checks, seed)


def watch_fence_devices(cluster: Cluster, checks: Checks, seed: int) -> None:
    """Check each power cut by an existing fence device, and switch the host on again later."""
    rng = random.Random(f"fence devices/{seed}")
    for host in (host for host in cluster.hosts if host.uuid in cluster.fence_devices):
        device = cluster.fence_devices[host.uuid]
        device.delay_s = rng.choice(DELAYS_S)
        device.switch = partial(_switch, cluster, checks, host)


def _switch(cluster: Cluster, checks: Checks, host: Host, is_on: bool) -> None:
    """Cut a host's power for its fence device, and restore it after POWER_ON_DELAY_S.

    Unless the host has been declared dead, an outage must justify the power cut (I33). `is_on` must
    be False.
    """
    assert not is_on, "the clients of random seeds do not call host.power_on"
    record = checks.pool.host_of_uuid(host.uuid)
    if record is not None and not checks.pool.is_lost(record.ref):
        checks.fencing.check_kill(host.name, "all its guests through its fence device")
    disruption = Disruption(hosts=(host.name,), began_at=cluster.loop.time())
    cluster.disruptions.append(disruption)

    def power_on(stopped: Process | None) -> None:
        if host.name in cluster.store.frozen:
            # The fault that froze the machine must end before it can boot.
            cluster.loop.call_later(1.0, power_on, stopped, context=WORLD)
            return
        disruption.ended_at = cluster.loop.time()
        if host.process is stopped:  # The end of another fault may have restored the power.
            cluster.restore_power(host)

    # The caller is a master's process, and the effects must outlive it.
    WORLD.copy().run(cluster.cut_power, host)
    cluster.loop.call_later(POWER_ON_DELAY_S, power_on, host.process, context=WORLD)
