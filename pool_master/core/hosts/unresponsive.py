"""Marks hosts as unresponsive, and describes their status.

The log holds only the mark. The time until a failover changes with every heartbeat of a flapping
host, and with every new leader, so the leader computes it when a client asks. It is a duration,
which does not depend on the client's clock.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime

from pool_master.core.ha.bindings import is_bound, survivors_on
from pool_master.core.ha.restart_throttle import SIMULTANEOUS_WINDOW_S, is_storm
from pool_master.core.log.events import Event
from pool_master.core.log.ha_events import HostResponsive, HostUnresponsive
from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import STRING, map_of, ref_to, shell_call
from pool_master.core.state.pool import Pool
from shared.xenapi.enums import Role
from shared.xenapi.host_status import HostState, HostStatus
from shared.xenapi.refs import HostRef


@call(
    shell_call,
    name="get_unresponsive_hosts",
    returns=map_of(ref_to("host"), map_of(STRING, STRING)),
    role=Role.READ_ONLY,
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetUnresponsiveHosts:
    """vmpool extension: return the status of each host whose is_unresponsive is true.

    Each entry has the keys state and text. The state is "unresponsive", or "recovering" if the host
    sends heartbeats again, but has not done so for long enough to be given new work. The text is for
    display: "unresponsive, failover in N s" if high availability will restart VMs of the host.
    """


def decide_responsiveness(pool: Pool, changes: Mapping[HostRef, bool]) -> list[Event]:
    """Return the events that set `is_unresponsive` of live hosts to the given values.

    Hosts that already have the given value get no event.
    """
    return [
        HostUnresponsive(host=ref) if is_unresponsive else HostResponsive(host=ref)
        for ref, is_unresponsive in changes.items()
        if pool.is_reachable(ref) and pool.hosts[ref].is_unresponsive != is_unresponsive
    ]


def unresponsive_hosts(pool: Pool) -> frozenset[HostRef]:
    """Return the hosts that are marked as unresponsive."""
    return frozenset(host.ref for host in pool.hosts.values() if host.is_unresponsive)


def host_statuses(
    pool: Pool, dead_in_s: Mapping[HostRef, float], now: datetime
) -> dict[HostRef, HostStatus]:
    """Return the status of each unresponsive host, for host.get_unresponsive_hosts.

    Args:
        pool: the current state.
        dead_in_s: for each live host whose heartbeats are overdue, the number of seconds until it
            is declared dead.
        now: the leader's time.
    """
    restarts_suspended_s = (pool.record.ha_restarts_held_until - now).total_seconds()
    has_target = any(pool.is_reachable(ref) and ref not in dead_in_s for ref in pool.hosts)

    def status(ref: HostRef) -> HostStatus:
        if ref not in dead_in_s:
            return HostStatus(HostState.RECOVERING)
        left_s = max(0.0, dead_in_s[ref], restarts_suspended_s)
        together = sum(
            abs(other_s - dead_in_s[ref]) <= SIMULTANEOUS_WINDOW_S for other_s in dead_in_s.values()
        )
        may_fail_over = has_target and not is_storm(pool, together)
        if may_fail_over and math.isfinite(left_s) and _has_vms_to_restart(pool, ref):
            return HostStatus(HostState.UNRESPONSIVE, math.ceil(left_s))
        return HostStatus(HostState.UNRESPONSIVE)

    return {host.ref: status(host.ref) for host in pool.hosts.values() if host.is_unresponsive}


def _has_vms_to_restart(pool: Pool, host: HostRef) -> bool:
    """Return whether the expiry of the host's timeout lets high availability restart any VM."""
    survivors = survivors_on(pool, host)
    vms = (pool.vms[ref] for ref in pool.residents_of(host) if ref not in survivors)
    return pool.hosts[host].has_watchdog and any(is_bound(pool, vm) for vm in vms)
