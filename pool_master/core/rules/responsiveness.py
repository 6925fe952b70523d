"""Host selection when some hosts are unresponsive.

A host that misses its heartbeats stays live until it is declared dead, which takes the whole HA
timeout. A command that is sent to it waits for that long. The leader therefore marks such a host
(`Host.is_unresponsive`), and code that has a choice between hosts uses the functions here. They
also avoid a host that was fenced from a shared LUN, until the host has a new key.

This is a preference. It never causes a call to be refused, and the failover plan ignores it.
"""

from collections.abc import Iterable

from pool_master.core.state.pool import Pool
from pool_master.core.state.sr_access import KeyState
from shared.xenapi.refs import HostRef


def reachable_hosts(pool: Pool, hosts: Iterable[HostRef]) -> list[HostRef]:
    """Return the live hosts among `hosts`. Avoided hosts come last."""
    fenced, reachable = _hosts_without_key(pool), filter(pool.is_reachable, hosts)
    return sorted(reachable, key=lambda host: pool.hosts[host].is_unresponsive or host in fenced)


def prefer_responsive(pool: Pool, hosts: list[HostRef]) -> list[HostRef]:
    """Return the hosts that are not avoided, or all the hosts if all are avoided."""
    fenced = _hosts_without_key(pool)
    return [x for x in hosts if not (pool.hosts[x].is_unresponsive or x in fenced)] or hosts


def avoided_hosts(pool: Pool) -> frozenset[HostRef]:
    """Return the hosts that get new work only if no other host can take it."""
    return unresponsive_hosts(pool).union(_hosts_without_key(pool))


def unresponsive_hosts(pool: Pool) -> frozenset[HostRef]:
    """Return the hosts that are marked as unresponsive."""
    return frozenset(host.ref for host in pool.hosts.values() if host.is_unresponsive)


def _hosts_without_key(pool: Pool) -> list[HostRef]:
    return [
        access.host
        for records in pool.sr_access.values()
        for access in records
        if access.state is not KeyState.VALID
        and pool.is_reachable(access.host)
        and pool.hosts[access.host].machine.is_same_boot(access.boot_id)
    ]
