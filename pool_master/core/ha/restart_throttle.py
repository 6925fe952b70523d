"""Restart storm protection: holds restarts back when many hosts are lost simultaneously.

If many hosts stop responding together, the likely cause is the network or the leader itself. Only
hosts that were declared dead because of missing heartbeats count, not hosts whose power is off or
whose death an operator has confirmed. Failures are simultaneous if they occur within
SIMULTANEOUS_WINDOW_S of the last one.

The restarts wait until enough of these hosts have returned or are confirmed dead. There is no
timeout. The awaited hosts are in the event log, so a change of leader does not affect the wait.

`RestartStormProtectionChanged` records the hosts that it waits for, including those that die
meanwhile. A host that is confirmed to be off leaves the list, and its VMs restart at once. Only
then can it be removed.

Hosts whose leases expire together are declared dead together, up to 4 s later than the first could
be. Otherwise its VMs would restart before the last failure is seen. The throttle never applies to a
pool of two hosts, or to one failure among three.
"""

from datetime import timedelta
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import RestartStormProtectionChanged
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from shared.protocol.codec import EPOCH
from shared.settings.definitions import HA_STORM_FRACTION
from shared.xenapi.refs import HostRef

SIMULTANEOUS_WINDOW_S: Final = 5.0


def is_storm(pool: Pool, lost_count: int) -> bool:
    """Return whether the simultaneous loss of `lost_count` hosts triggers the storm protection.

    It does if HA is enabled and the count exceeds 1, the number of tolerated failures, and the
    share of all hosts that the `ha-storm-share` setting gives.
    """
    record = pool.record
    share = HA_STORM_FRACTION.value_in(record.other_config)
    limit = max(1, record.ha_host_failures_to_tolerate, share * len(pool.hosts))
    return record.ha_enabled and lost_count > limit


def unprovable_death_reason(pool: Pool, host: Host) -> str:
    """Return why no timeout can prove that the host has self-fenced, or "" if a timeout can."""
    if host.ref in pool.unconfirmed_hosts:
        return "it has not reported since the pool was restored, and may not have found this master yet"
    if not host.has_watchdog:
        return "it has no watchdog, so its guests may still run if its agent is frozen"
    return ""


def counts_towards_storm(pool: Pool, host: Host) -> bool:
    """Return whether `awaited_hosts` would count this host after its HA timeout has expired."""
    return not (
        pool.is_lost(host.ref) or host.has_planned_stop or unprovable_death_reason(pool, host)
    )


def awaited_hosts(pool: Pool) -> tuple[HostRef, ...]:
    """Return the lost hosts for which restarts must wait; empty if there is no storm."""
    unconfirmed = [host for host in pool.hosts.values() if host.presumed_dead_at != EPOCH]
    last = max((host.presumed_dead_at for host in unconfirmed), default=EPOCH)
    before = pool.record.ha_awaited_hosts
    found = tuple(
        host.ref
        for host in unconfirmed
        if host.ref in before
        or last - host.presumed_dead_at <= timedelta(seconds=SIMULTANEOUS_WINDOW_S)
    )
    return found if is_storm(pool, len(found)) else ()


def decide_awaited_hosts(pool: Pool) -> list[ev.Event]:
    """Return the event that updates `pool.ha_awaited_hosts`, if the list has changed."""
    hosts = awaited_hosts(pool)
    if hosts == pool.record.ha_awaited_hosts:
        return []
    return [RestartStormProtectionChanged(pool=pool.record.ref, hosts=hosts)]
