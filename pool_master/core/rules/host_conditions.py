"""Queries about the conditions of hosts (ADR 111).

capacity/impairments.py has the queries that also depend on a VM.
"""

from pool_master.core.state.host import RecordedCondition
from pool_master.core.state.pool import Pool
from shared.hardware.host_conditions import Dependency, Failure, HostCondition
from shared.xenapi.refs import HostRef, NetworkRef, PbdRef, SrRef


def conditions_of(pool: Pool, host: HostRef) -> tuple[RecordedCondition, ...]:
    """Return the host's current conditions, oldest first; none for an unknown host.

    For an unreachable host, these are the conditions that it reported last.
    """
    record = pool.hosts.get(host)
    return () if record is None else record.reported_conditions


def find_condition(
    pool: Pool, host: HostRef, dependency: Dependency, subject: str = ""
) -> RecordedCondition | None:
    """Return the condition that the host's agent reports for one dependency, or None."""
    record = pool.hosts.get(host)
    reported = () if record is None else record.reported_conditions
    return next((x for x in reported if x.key == (dependency, subject)), None)


def is_shared_by_all(pool: Pool, condition: HostCondition) -> bool:
    """Return whether the dependency is impaired on every live host that has it.

    The cause is then probably outside the hosts, so another host would not do better. A warning
    (`Failure.LOW`) does not count as an impairment.
    """
    hosts: list[HostRef] = list(pool.hosts)
    if condition.dependency is Dependency.STORAGE:
        refs = pool.linked_refs("SR.PBDs", sr_of(pool, condition))
        hosts = [pbd.host for ref in refs if (pbd := pool.pbds[PbdRef(ref)]).currently_attached]
    return all(
        any(x.key == condition.key and x.failure is not Failure.LOW for x in conditions_of(pool, h))
        for h in filter(pool.is_reachable, hosts)
    )


def sr_of(pool: Pool, condition: HostCondition) -> SrRef:
    """Return the SR of a storage condition, or "" if the pool does not know that SR."""
    return SrRef(pool.uuids.get(("SR", condition.subject), ""))


def network_of(pool: Pool, condition: HostCondition) -> NetworkRef:
    """Return the network of a network condition, or "" if no network has that bridge."""
    found = (x.ref for x in pool.networks.values() if x.config.bridge == condition.subject)
    return next(found, NetworkRef(""))
