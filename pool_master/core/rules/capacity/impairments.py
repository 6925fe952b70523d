"""Which conditions of a host affect a VM, and which of them exclude the host.

placement.py applies these rules to every start and migration:

- A host is excluded if the VM cannot work there (`Effect.BLOCKED`).
- A VM that has no host starts on a degraded host only if no better host can take it now.
- A running VM never migrates into a degradation that its own host does not have.

See docs/design/host-health.md#conditions.
"""

import shlex
from collections.abc import Callable, Iterable

from pool_master.core.rules.host_conditions import (
    Effect,
    Usage,
    blocking_condition,
    conditions_of,
    describe_condition,
    effect_of,
    impairments_of,
    storage_usage,
    without_impaired,
)
from pool_master.core.rules.storage.disks import srs_of_vm
from pool_master.core.state.host import RecordedCondition
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.xenapi.errors import HostImpaired
from shared.xenapi.refs import NULL_HOST, HostRef, SrRef, VifRef


def usage_of(pool: Pool, vm: Vm, srs: Iterable[SrRef] | None = None) -> Usage:
    """Return the SRs and bridges that the VM needs on another host, or at its next start.

    `srs` replaces the VM's present SRs. The CDs of a running VM do not count, because a migration
    can eject them.
    """
    if srs is None:
        srs = srs_of_vm(pool, vm.ref, with_media=vm.resident_on == NULL_HOST)
    vifs = (pool.vifs[VifRef(ref)] for ref in pool.linked_refs("VM.VIFs", vm.ref))
    bridges = [pool.networks[vif.config.network].config.bridge for vif in vifs]
    return Usage(storage_usage(pool, srs).srs, bridges)


def conditions_affecting(pool: Pool, vm: Vm, host: HostRef) -> list[RecordedCondition]:
    """Return the host's conditions about dependencies that the VM uses there, including its CDs."""
    return conditions_of(pool, host, usage_of(pool, vm, srs_of_vm(pool, vm.ref)))


def impaired_hosts(
    pool: Pool, vm: Vm, at_least: Effect = Effect.WARNING
) -> tuple[frozenset[HostRef], ...]:
    """Return the hosts that the scheduler should avoid for the VM, as `Guest.impaired`."""
    return tuple(x.hosts for x in impairments_of(pool, usage_of(pool, vm), at_least))


def excluded_hosts(
    pool: Pool, vm: Vm, usage: Usage, fits: Callable[[HostRef], bool]
) -> dict[HostRef, RecordedCondition]:
    """Return the hosts to which the VM must not be sent, each with the condition that is the cause.

    `fits` returns whether a host could take the VM now if it had no conditions.
    """
    impairments = impairments_of(pool, usage, Effect.DEGRADED)
    excluded: dict[HostRef, RecordedCondition] = {}
    candidates: list[HostRef] | None = None
    for effect, conditions, _ in impairments:
        if effect is Effect.BLOCKED:
            excluded = conditions | excluded
        elif effect is Effect.DEGRADED and vm.resident_on != NULL_HOST:
            key = next(iter(conditions.values())).key
            own = conditions_of(pool, vm.resident_on, usage)
            if not any(x.key == key and effect_of(x) >= effect for x in own):
                excluded = conditions | excluded
        elif effect is Effect.DEGRADED:
            if candidates is None:
                stalled = {
                    x for each in impairments if each.effect > effect for x in each.conditions
                }
                candidates = [x for x in pool.hosts if x not in stalled and fits(x)]
            if better := [x for x in candidates if x not in conditions]:
                candidates, excluded = better, conditions | excluded
    return excluded


def without_blocked_hosts(pool: Pool, hosts: list[HostRef], usage: Usage) -> list[HostRef]:
    """Return the hosts on which the failover plan may count for a VM with this usage.

    If the VM is blocked on all of them, the result is all of them. Its restart then only waits, and
    its capacity must stay reserved for the end of the outage.
    """
    impaired = (x for x in hosts if pool.hosts[x].reported_conditions)
    return without_impaired(hosts, [{x for x in impaired if blocking_condition(pool, x, usage)}])


def is_move_unwise(pool: Pool, vm: Vm, destination: HostRef) -> bool:
    """Return whether conditions speak against an optional migration of a running VM.

    That is the case if the migration would stall on either host, or if the destination has any
    condition that affects the VM and that the VM's host does not have to the same degree.
    """
    usage = usage_of(pool, vm)
    here, there = (conditions_of(pool, x, usage) for x in (vm.resident_on, destination))
    effects: dict[object, int] = {x.key: effect_of(x) for x in here}
    return any(effect_of(x) >= Effect.DELAYED for x in here) or any(
        effect_of(x) > effects.get(x.key, 0) for x in there
    )


def impairment_error(
    pool: Pool, vm: Vm, host: HostRef, condition: RecordedCondition
) -> HostImpaired:
    """Return the error for a host that a condition excludes."""
    name, cause = pool.hosts[host].name_label, describe_condition(pool, condition)
    reason = (
        f"{name} is degraded: {cause}. Choose another host, or see `vmpool why {shlex.quote(name)}`"
    )
    return HostImpaired(vm.ref, host, reason, cause=cause)
