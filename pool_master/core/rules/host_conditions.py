"""The conditions of hosts, and their effect on the choice of a host for new work.

Agents report most conditions. The pool itself observes two: a host that misses its heartbeats
(`Host.is_unresponsive`), and a host that is fenced from a shared LUN until it has a new key.

A condition matters only to work that uses the impaired dependency (`Usage`). Hosts are always
compared with the other candidates for the same work, so a condition that all candidates share
changes no choice. capacity/impairments.py has the rules for VMs.

`HOST_BROKEN` has no parameters and means emergency mode, so a refusal is
`VM_INCOMPATIBLE_WITH_THIS_HOST`. An unplugged PBD or PIF is no condition, because an operator may
intend it. Nor is the loss of some paths to a LUN.

See docs/design/host-health.md#conditions.
"""

import re
from collections.abc import Collection, Container, Iterable, Iterator
from enum import IntEnum
from typing import Final, NamedTuple

from pool_master.core.state.derived import Index, cached
from pool_master.core.state.host import Host, RecordedCondition
from pool_master.core.state.pool import Pool
from pool_master.core.state.sr_access import KeyState, SrAccess
from shared.hardware.host_conditions import Dependency, Failure, HostCondition
from shared.xenapi.refs import HostRef, NetworkRef, PbdRef, SrRef

UNRESPONSIVE: Final = RecordedCondition(dependency=Dependency.HEARTBEAT, failure=Failure.HANGS)
# A start can succeed although one of these dependencies hangs or fails.
_NOT_NEEDED_TO_START: Final = (Dependency.NETWORK, Dependency.FRAME_FILTER, Dependency.PROCESSES)


class Effect(IntEnum):
    """The consequence of a condition for new work that uses the dependency, mildest first."""

    # The work succeeds. Other hosts are preferred.
    WARNING = 1
    # The work can succeed, but the guest would suffer. The host is the last resort.
    DEGRADED = 2
    # The work waits until the host recovers or is declared dead. No call is refused.
    DELAYED = 3
    # The work cannot succeed.
    BLOCKED = 4


class Usage(NamedTuple):
    """The SRs (by UUID) and the bridges that a VM or a storage operation uses.

    Work with a bridge also uses the frame filter. All work uses the other dependencies of its host,
    except for its disks: an SR that no longer works has its own condition.
    """

    srs: Collection[str] = ()
    bridges: Collection[str] = ()

    def includes(self, condition: HostCondition) -> bool:
        """Return whether the condition is about a dependency that this work uses."""
        if condition.dependency is Dependency.DISK:
            return False
        if condition.dependency is Dependency.STORAGE:
            return condition.subject in self.srs
        if condition.dependency is Dependency.FRAME_FILTER:
            return bool(self.bridges)
        return condition.dependency is not Dependency.NETWORK or condition.subject in self.bridges


class Impairment(NamedTuple):
    """The hosts on which one dependency is impaired with the same effect, with their conditions."""

    effect: Effect
    conditions: dict[HostRef, RecordedCondition]
    hosts: frozenset[HostRef]

    @property
    def example(self) -> RecordedCondition:
        """One of the conditions. All of them have the same `key`."""
        return next(iter(self.conditions.values()))


def effect_of(condition: HostCondition) -> Effect:
    """Return the effect of a condition on the work that uses its dependency."""
    if condition.failure is Failure.LOW or condition.dependency is Dependency.DISK:
        return Effect.WARNING
    if condition.failure is Failure.FENCED or condition.dependency is Dependency.HEARTBEAT:
        return Effect.DELAYED
    if condition.failure is Failure.FULL or condition.dependency in _NOT_NEEDED_TO_START:
        return Effect.DEGRADED
    return Effect.BLOCKED


def storage_usage(pool: Pool, srs: Iterable[SrRef]) -> Usage:
    """Return the usage of an operation on these SRs."""
    return Usage([pool.srs[sr].uuid for sr in srs if sr in pool.srs])


def conditions_of(pool: Pool, host: HostRef, usage: Usage | None = None) -> list[RecordedCondition]:
    """Return the host's conditions, or those that affect `usage`; none for an unknown host.

    For an unreachable host, these are the conditions that it reported last.
    """
    record = pool.hosts.get(host)
    if record is None:
        return []
    fenced = _fenced(pool, pool.sr_access if usage is None else usage.srs)
    return [*_own_conditions(record, usage), *(x for ref, x in fenced if ref == host)]


def find_condition(
    pool: Pool, host: HostRef, dependency: Dependency, subject: str = ""
) -> RecordedCondition | None:
    """Return the condition that the host's agent reports for one dependency, or None."""
    record = pool.hosts.get(host)
    reported = () if record is None else record.reported_conditions
    return next((x for x in reported if x.key == (dependency, subject)), None)


def blocking_condition(pool: Pool, host: HostRef, usage: Usage) -> RecordedCondition | None:
    """Return a condition because of which this work cannot succeed on the host, or None."""
    reported = pool.hosts[host].reported_conditions
    return next((x for x in reported if effect_of(x) is Effect.BLOCKED and usage.includes(x)), None)


def is_stalled(pool: Pool, host: HostRef, usage: Usage) -> bool:
    """Return whether this work would wait or fail on the host, so that optional work is postponed."""
    return any(effect_of(x) >= Effect.DELAYED for x in conditions_of(pool, host, usage))


_HOSTS_WITH_CONDITIONS: Final = Index[Host](
    "hosts", lambda x: bool(x.reported_conditions) or x.is_unresponsive
)


def impairments_of(pool: Pool, usage: Usage, at_least: Effect = Effect.WARNING) -> list[Impairment]:
    """Return the impairments of all hosts that affect this work, the most severe first."""
    own = (x for x in _own_impairments(pool) if usage.includes(x.example))
    found = [x for x in (*own, *_grouped(_fenced(pool, usage.srs))) if x.effect >= at_least]
    return sorted(found, key=lambda x: (x.effect, *x.example.key), reverse=True)


@cached
def _own_impairments(pool: Pool) -> list[Impairment]:
    """Return the impairments for any work. In an outage, every host has several conditions."""
    hosts = _HOSTS_WITH_CONDITIONS.find(pool)
    return _grouped((host.ref, x) for host in hosts for x in _own_conditions(host, None))


def _grouped(conditions: Iterable[tuple[HostRef, RecordedCondition]]) -> list[Impairment]:
    found: dict[tuple[Effect, Dependency, str], dict[HostRef, RecordedCondition]] = {}
    for ref, condition in conditions:
        found.setdefault((effect_of(condition), *condition.key), {})[ref] = condition
    return [Impairment(key[0], x, frozenset(x)) for key, x in found.items()]


def prefer_healthy(
    pool: Pool, hosts: list[HostRef], usage: Usage, at_least: Effect = Effect.WARNING
) -> list[HostRef]:
    """Return the hosts that are least impaired for this work. The result is empty only if `hosts` is.

    Conditions with a milder effect than `at_least` are ignored.
    """
    return without_impaired(hosts, (x.conditions for x in impairments_of(pool, usage, at_least)))


def without_impaired(hosts: list[HostRef], impaired: Iterable[Container[HostRef]]) -> list[HostRef]:
    """Return `hosts` without each set of impaired hosts in turn, unless that would leave none."""
    for each in impaired:
        hosts = [host for host in hosts if host not in each] or hosts
    return hosts


def reachable_hosts(
    pool: Pool, hosts: Iterable[HostRef], srs: Iterable[SrRef] = ()
) -> list[HostRef]:
    """Return the live hosts among `hosts`. Those that are impaired for work on `srs` come last."""
    live = list(filter(pool.is_reachable, hosts))
    impairments = impairments_of(pool, storage_usage(pool, srs)) if len(live) > 1 else []
    return sorted(live, key=lambda host: [host in x.conditions for x in impairments])


def is_shared_by_all(pool: Pool, condition: HostCondition) -> bool:
    """Return whether the agents of all live hosts that have the dependency report it as impaired.

    The cause is then probably outside the hosts, so another host would not do better. A warning
    (`Failure.LOW`) does not count as an impairment.
    """
    hosts: list[HostRef] = list(pool.hosts)
    if condition.dependency is Dependency.STORAGE:
        refs = pool.linked_refs("SR.PBDs", sr_of(pool, condition))
        hosts = [pbd.host for ref in refs if (pbd := pool.pbds[PbdRef(ref)]).currently_attached]
    found = (find_condition(pool, x, *condition.key) for x in filter(pool.is_reachable, hosts))
    return all(x is not None and x.failure is not Failure.LOW for x in found)


def sr_of(pool: Pool, condition: HostCondition) -> SrRef:
    """Return the SR of a storage condition, or "" if the pool does not know that SR."""
    return SrRef(pool.uuids.get(("SR", condition.subject), ""))


def network_of(pool: Pool, condition: HostCondition) -> NetworkRef:
    """Return the network of a network condition, or "" if no network has that bridge."""
    found = (x.ref for x in pool.networks.values() if x.config.bridge == condition.subject)
    return next(found, NetworkRef(""))


def _own_conditions(host: Host, usage: Usage | None) -> Iterator[RecordedCondition]:
    if host.is_unresponsive:
        yield UNRESPONSIVE
    yield from (x for x in host.reported_conditions if usage is None or usage.includes(x))


def _fenced(pool: Pool, sr_uuids: Iterable[str]) -> Iterator[tuple[HostRef, RecordedCondition]]:
    """Yield a condition for each live host that lacks a valid key for one of these SRs."""
    for uuid in sr_uuids:
        for access in pool.sr_access.get(uuid, ()):
            if access.state is not KeyState.VALID and _is_current_boot(pool, access):
                storage, fenced = Dependency.STORAGE, Failure.FENCED
                yield (
                    access.host,
                    RecordedCondition(dependency=storage, failure=fenced, subject=uuid),
                )


def _is_current_boot(pool: Pool, access: SrAccess) -> bool:
    host = access.host
    return pool.is_reachable(host) and pool.hosts[host].machine.is_same_boot(access.boot_id)


# --- texts

_UUID: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_SUBJECTS: Final = {
    Dependency.HEARTBEAT: "the agent",
    Dependency.PROCESSES: "the capacity for processes and open files",
}
_PREDICATES: Final = {
    Failure.HANGS: "does not respond",
    Failure.FAILS: "has failed",
    Failure.FULL: "is full",
    Failure.LOW: "is almost full",
    Failure.FENCED: "is fenced off",
}
_EFFECTS: Final = {
    Effect.WARNING: "New VMs{} prefer other hosts.",
    Effect.DEGRADED: "New VMs{} start on such a host only if no better host can take them.",
    Effect.DELAYED: "New VMs{} go to other hosts, if possible.",
    Effect.BLOCKED: "New VMs{} do not start on such a host.",
}


def describe_effect(condition: HostCondition) -> str:
    """Return a sentence about the consequence of a condition for new VMs."""
    if condition.dependency is Dependency.DISK:
        return "No VM is moved or refused because of this."
    is_specific = not Usage().includes(condition)
    return _EFFECTS[effect_of(condition)].format(" that use it" if is_specific else "")


def describe_condition(pool: Pool, condition: HostCondition, *, with_detail: bool = False) -> str:
    """Return a clause such as "the SR nfs1 does not respond", optionally with the agent's detail."""
    dependency, name = condition.key
    predicate = _PREDICATES[condition.failure]
    if dependency is Dependency.STORAGE:
        sr = pool.srs.get(sr_of(pool, condition))
        subject = f"the SR {sr.name_label if sr else name}"
        predicate = "is not accessible" if condition.failure is Failure.FAILS else predicate
    elif dependency is Dependency.NETWORK:
        network = pool.networks.get(network_of(pool, condition))
        subject = f"the network {network.config.name_label if network else name}"
        predicate = "is down" if condition.failure is Failure.FAILS else predicate
        predicate = "lacks a tunnel" if condition.failure is Failure.LOW else predicate
    elif dependency is Dependency.DISK:
        subject, predicate = (
            f"the {name}",
            "is failing" if name.startswith("disk") else "is degraded",
        )
        predicate = "is worn out" if condition.failure is Failure.LOW else predicate
    else:
        subject = _SUBJECTS.get(dependency, f"the {dependency.replace('_', ' ')}")
        subject += f" ({name})" if name else ""
        if dependency is Dependency.PROCESSES:
            predicate = "is low" if condition.failure is Failure.LOW else "is exhausted"
    detail = condition.detail.rstrip(". ") if with_detail else ""
    if dependency is Dependency.DISK:
        detail = _UUID.sub(lambda found: _sr_name(pool, found[0]), detail)
    return f"{subject} {predicate}" + (f" ({detail})" if detail else "")


def _sr_name(pool: Pool, uuid: str) -> str:
    sr = pool.srs.get(SrRef(pool.uuids.get(("SR", uuid), "")))
    return sr.name_label if sr else uuid
