"""Decides when a host that has just joined gets its first lease.

Problem: a host without a lease keeps its guests while all peers *that it knows* promise to start
nothing. A new host has promised nothing, and could restart those guests (split brain).

Mechanism: the new host becomes a full member when every other host knows it, or is lost while a
peer that it does know is steady (`LeaseTable.is_steady`). Hosts that were removed from the pool can
no longer be checked; if there were any, some host must be steady.

An unresponsive host would delay that for the whole HA timeout. The new host then gets leases as a
provisional member, which the log records first. The wait moves to the failure detector:

- The leases of a provisional member are no evidence that another host has stopped its guests.
- While the pool has a provisional member, a lease expiry proves a host dead only if a full member is steady.

Safety: the guests of an unresponsive host can start elsewhere only after it has been declared lost.
With these two rules that happens no earlier than the new host could have become a full member.
"""

from collections.abc import Callable
from typing import Final

from pool_master.core.log.ha_events import HostAdmitted
from pool_master.core.state.derived import Index
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from shared.xenapi.refs import HostRef


def is_full_member(host: Host) -> bool:
    """Return whether the host has been live and is not a provisional member.

    Every host that may rely on peer promises is then known to require one from this host.
    """
    return host.has_been_live and not host.is_provisional


def may_be_full_member(
    pool: Pool,
    newcomer: Host,
    *,
    knows_all: Callable[[str], bool],
    is_steady: Callable[[str], bool],
) -> bool:
    """Return whether a host qualifies as a full member, whose leases have no restrictions.

    It does if it is one already, or if it is provisional and no full member is left. Otherwise
    every other host that was ever live must know it, or be declared dead while a full member is
    steady. If hosts were removed from the pool, a full member must be steady too, unless no other
    host was ever live.

    Args:
        pool: the current state.
        newcomer: the host that has joined.
        knows_all: returns whether the host with this UUID has confirmed the current list of hosts.
        is_steady: returns whether the host with this UUID has held leases for so long that every
            host that relied on its promise has stopped its guests.
    """
    if newcomer.is_provisional and not any(map(is_full_member, pool.hosts.values())):
        return True  # The hosts that did not know it have all been declared dead and removed.
    return is_full_member(newcomer) or _is_accepted(
        pool, newcomer, accepts=lambda host: knows_all(host.uuid), is_steady=is_steady
    )


def decide_admission(
    pool: Pool,
    ref: HostRef,
    *,
    knows_all: Callable[[str], bool],
    is_steady: Callable[[str], bool],
) -> list[HostAdmitted]:
    """Return the event that admits a new host provisionally, or promotes it to a full member.

    Provisional admission requires that some full member knows the host, and that only unresponsive
    or unreachable hosts delay its full membership. There is no event for an unknown host, for one
    that must wait, or for one that qualifies as a full member without being provisional. The
    callbacks are the same as for `may_be_full_member`.
    """
    host = pool.hosts.get(ref)
    if host is None:
        return []
    if may_be_full_member(pool, host, knows_all=knows_all, is_steady=is_steady):
        return [HostAdmitted(host=ref, is_provisional=False)] if host.is_provisional else []

    def accepts(other: Host) -> bool:
        is_overdue = other.is_unresponsive or other.is_unreachable
        return knows_all(other.uuid) or (is_overdue and not pool.is_lost(other.ref))

    is_admitted = (
        not host.is_provisional
        and any(is_full_member(other) and knows_all(other.uuid) for other in pool.hosts.values())
        and _is_accepted(pool, host, accepts=accepts, is_steady=is_steady)
    )
    return [HostAdmitted(host=ref, is_provisional=True)] if is_admitted else []


_PROVISIONAL_HOSTS: Final = Index[Host]("hosts", lambda host: host.is_provisional)


def lacks_steady_member(pool: Pool, suspect: Host, is_steady: Callable[[str], bool]) -> bool:
    """Return whether a provisional member prevents declaring `suspect` dead by timeout.

    That is the case if another host is provisional and no other full member is steady.
    `is_steady(uuid)` returns whether a host has held leases for so long that no peer relies on its
    promises.
    """
    if all(ref == suspect.ref for ref in _PROVISIONAL_HOSTS.refs(pool)):
        return False
    return not _has_steady([x for x in pool.hosts.values() if x.ref != suspect.ref], is_steady)


def _is_accepted(
    pool: Pool,
    newcomer: Host,
    *,
    accepts: Callable[[Host], bool],
    is_steady: Callable[[str], bool],
) -> bool:
    """Return whether every other host passes `accepts`, or has certainly stopped its guests.

    Hosts that were never live are ignored. A host has certainly stopped its guests if it was
    declared dead and another full member passes `is_steady`. A pool from which hosts were removed
    always needs such a member, unless it has no other hosts.
    """
    others = [x for x in pool.hosts.values() if x.ref != newcomer.ref and x.has_been_live]
    if others and pool.record.forgotten_hosts and not _has_steady(others, is_steady):
        return False
    return all(
        accepts(other)
        or (
            pool.is_lost(other.ref)
            and _has_steady([host for host in others if host.ref != other.ref], is_steady)
        )
        for other in others
    )


def _has_steady(hosts: list[Host], is_steady: Callable[[str], bool]) -> bool:
    return any(is_full_member(host) and is_steady(host.uuid) for host in hosts)
