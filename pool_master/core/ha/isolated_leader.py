"""Postpones a failover that could restart no VM, while the leader may itself be isolated.

See docs/design/leases-and-fencing.md#freezing.

Problem: a pool with a single master keeps its leader when the whole network is down, and the host
on the leader's machine keeps its lease. The leader would declare all other hosts dead. That kills
their frozen guests, even if no VM could be restarted.

Mechanism: while the leader has contact with only one host and no other master, it asks whether that
host could restart anything. If not, the other hosts are only marked as unreachable. They get the
full HA timeout again when the postponement ends.

Safety (I1, I12): only the time at which a host is declared dead changes, and only to a later one.
Until then none of its VMs starts elsewhere, so its frozen guests may resume.

The host could restart nothing if the throttle would hold the VMs back, or if it has lost their
storage and they have no replicas. Hosts without a watchdog do not count for this. Meanwhile the
host reports no time with leases, from which peers would infer a failover. A fence device that was
unreachable gets the full timeout again too, since it may return before its host. If the leader's
host can restart a VM, it must: it cannot tell a dead peer from a dead switch.
"""

from collections.abc import Mapping

from pool_master.core.ha.bindings import bound_guests, is_drained
from pool_master.core.ha.restart_throttle import (
    SIMULTANEOUS_WINDOW_S,
    counts_towards_storm,
    is_storm,
)
from pool_master.core.rules.capacity.impairments import conditions_affecting
from pool_master.core.rules.replica_queries import replicas_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.hardware.host_conditions import Dependency, Failure
from shared.xenapi.refs import HostRef


def is_failover_futile(pool: Pool, remaining: HostRef, silence_s: Mapping[HostRef, float]) -> bool:
    """Return whether declaring the other hosts dead would kill guests, but restart none of them.

    That is the case if the restart storm protection would hold the restarts back, or if the
    remaining host cannot reach the storage of any of these guests.

    Args:
        remaining: the only host with which the leader has contact.
        silence_s: for each other host, the time since its last lease.
    """
    hosts = [pool.hosts[ref] for ref in silence_s if not pool.is_lost(ref)]
    guests = [vm for host in hosts for vm in bound_guests(pool, host)]
    if not guests:
        return False
    silences_s = [
        silence_s[host.ref]
        for host in hosts
        if counts_towards_storm(pool, host) and not is_drained(pool, host)
    ]
    if (
        is_storm(pool, len(silences_s))
        and max(silences_s) - min(silences_s) <= SIMULTANEOUS_WINDOW_S
    ):
        return True
    return all(_lacks_storage(pool, vm, remaining) for vm in guests)


def _lacks_storage(pool: Pool, vm: Vm, host: HostRef) -> bool:
    """Return whether the host has lost an SR of the VM, and no replica could replace the disks."""
    is_lost = any(
        each.dependency is Dependency.STORAGE and each.failure in {Failure.HANGS, Failure.FAILS}
        for each in conditions_affecting(pool, vm, host)
    )
    return is_lost and not replicas_of(pool, vm)
