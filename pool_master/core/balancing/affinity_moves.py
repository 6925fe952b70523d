"""Migrates running VMs to satisfy their host preferences and VM group rules.

The same controller then relieves overloaded hosts (load_balancing.py).

This includes failback: after a failed host has recovered, the VMs that prefer it migrate back.

Rules:
- The destination must have been healthy for the time that `FAILBACK_DELAY` sets, and the VM must not
  have moved for as long. A failed migration is retried after the same time.
- A host that a user chose when starting or migrating the VM outranks all others. The choice no
  longer counts if a strict rule now forbids it, or if the user has since changed the VM's preferred
  hosts or groups.
- VMs that strict affinity groups keep together form a unit: either all of them move, or none.
- Every move reduces the violations, so the moves terminate.
- No VM moves to a host that it would overload, unless a strict rule requires the move.
- No VM moves to or from an unresponsive host.
- No VM moves during an evacuation or while a restart is pending, and no move may break the failover
  plan. A restart or evacuation that makes no progress delays moves only for a limited time
  (rules/scheduling/wait_limits.py).
"""

from functools import partial
from itertools import chain, islice
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.balancing.load_balancing import relieve_overloads
from pool_master.core.balancing.move_limits import (
    HOST_MIGRATIONS_MAX,
    free_migration_slots,
    healthy_hosts,
    is_recovering,
    migrating_hosts,
    move_context,
)
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.migration.acceptance import destination_error
from pool_master.core.migration.pool_migration import pool_migrate
from pool_master.core.rules.capacity.impairments import is_move_unwise
from pool_master.core.rules.capacity.load import would_overload
from pool_master.core.rules.capacity.placement import (
    choose_among,
    constraint_error,
    memory_available,
    memory_needed,
    requirements_of,
)
from pool_master.core.rules.internal_errors import contain_errors
from pool_master.core.rules.managed_state import is_test_vm
from pool_master.core.rules.scheduling.affinity import (
    colocated_vms,
    count_members,
    effective_host,
    group_rules_of,
    has_affinity,
    placed_members,
    preferred_hosts,
)
from pool_master.core.rules.scheduling.scheduler import GroupRule, count_violations
from pool_master.core.state.derived import Index
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.protocol.codec import datetime_to_us
from shared.settings.definitions import FAILBACK_DELAY
from shared.xenapi.enums import PowerState
from shared.xenapi.errors import XenApiError
from shared.xenapi.refs import NULL_HOST, HostRef, VmGroupRef

# The number of VMs that one decision examines.
CANDIDATES_MAX: Final = 20
# A VM that a user has placed counts as this many more members of its affinity group, so that the
# other members follow it.
USER_PLACED_WEIGHT: Final = 1_000


def decide_moves(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that start the next automatic migrations: for affinity, then for load.

    One controller decides both kinds, so that they share their limits and never undo each other.
    """
    if not pool.pools:
        return []
    draft = Draft(pool, context)
    _restore_affinity(pool, draft)
    relieve_overloads(draft)
    return draft.events


def _restore_affinity(pool: Pool, draft: Draft) -> None:
    """Add the events that start migrations to hosts with a better affinity.

    Nothing moves if the failback delay is 0, or while restarts or evacuations are active. No move
    exceeds the limits on migrations in the pool or on its two hosts.
    """
    context, delay_s = draft.context, FAILBACK_DELAY.value_in(pool.record.other_config)
    if not delay_s or is_recovering(pool, context):
        return
    before_us = datetime_to_us(context.now) - delay_s * 1_000_000
    refs = _CANDIDATES.refs(pool)
    # Start at a random position, so that VMs that fit nowhere do not starve the others.
    first = int(len(refs) * context.chance_at_this_time)
    rotated = (pool.vms[ref] for ref in chain(refs[first:], refs[:first]))
    vms = list(islice((vm for vm in rotated if _is_settled(vm, before_us)), CANDIDATES_MAX))
    if not vms:
        return
    hosts, free_slots = healthy_hosts(pool, before_us), free_migration_slots(pool)
    for vm in vms:
        own_context = move_context(context, vm, "satisfy its affinity")
        move = partial(_migrate_to_better_host, draft.pool, vm, hosts, own_context)
        if free_slots > 0 and (events := contain_errors(draft.pool, own_context.label, move)):
            ends = (x.destination for x in events if isinstance(x, ev.OperationAccepted))
            busy = migrating_hosts(draft.pool)
            if all(busy[host] < HOST_MIGRATIONS_MAX for host in (vm.resident_on, *ends)):
                draft.add(*events)
                free_slots -= 1


def _is_candidate(vm: Vm) -> bool:
    # A control domain's affinity is its host.
    is_guest = vm.power_state is PowerState.RUNNING and not vm.is_control_domain
    return is_guest and has_affinity(vm) and not is_test_vm(vm)


_CANDIDATES: Final = Index[Vm]("vms", _is_candidate)


def _is_settled(vm: Vm, before_us: int) -> bool:
    """Return whether the VM is running, has no operation, and has not moved since `before_us`.

    `before_us` is a UTC time in microseconds.
    """
    is_idle = vm.power_state is PowerState.RUNNING and not vm.current_operations
    return is_idle and vm.placed_us <= before_us


def _migrate_to_better_host(
    pool: Pool, vm: Vm, hosts: list[HostRef], context: Context
) -> list[ev.Event]:
    """Return the events that migrate the VM to the best of `hosts`; none if that is refused.

    The result is also empty if no host is better than the current one.
    """
    host = better_host(pool, vm, hosts)
    if host is None:
        return []
    try:
        return pool_migrate(pool, context, vm, pool.hosts[host])
    except XenApiError:
        return []


def better_host(pool: Pool, vm: Vm, hosts: list[HostRef]) -> HostRef | None:
    """Return the candidate host that best satisfies the VM's affinity rules.

    The result is None if no possible destination is better than the current host, or if the strict
    rules contradict each other. All VMs that must stay together with this VM get the same result,
    even while some of them are migrating.
    """
    unit = colocated_vms(pool, vm)
    chosen = max(unit, key=lambda mate: (mate.chosen_host != NULL_HOST, mate.chosen_us)).chosen_host
    preferred = [preferred_hosts(pool, mate) for mate in unit]
    needs = [requirements_of(pool, mate) for mate in unit]
    rules, members = _external_rules(pool, unit)
    if _is_contradictory(rules):
        return None

    def violations(host: HostRef) -> tuple[bool | int, ...]:
        return (
            any(constraint_error(pool, each, host) for each in needs),
            host != chosen,
            sum(first.index(host) if host in first else len(first) for first in preferred),
            count_violations(rules, members, host),
            sum(effective_host(mate) != host for mate in unit),
            host != effective_host(unit[0]),
        )

    current_score = not _can_colocate(pool, unit, vm.resident_on), *violations(vm.resident_on)
    if current_score == (False, False, chosen == NULL_HOST, 0, 0, 0, False):
        return None  # No host can have a lower score.
    better = {
        host: score for host in hosts if (False, *(score := violations(host))) < current_score
    }
    # A violated strict rule, including a unit that is split, outranks the destination's load.
    is_optional = not any(current_score[:2]) and len({effective_host(mate) for mate in unit}) == 1
    possible = [
        host
        for host in better
        if _can_colocate(pool, unit, host)
        and not any(is_move_unwise(pool, x, host) for x in unit if effective_host(x) != host)
        and not (is_optional and would_overload(pool, unit, host))
    ]
    if not possible:
        return None
    # Only the last two criteria depend on the unit's current hosts, so they rank all other hosts
    # equally.
    best_score = min(better[host] for host in possible)
    return choose_among(pool, vm, [host for host in possible if better[host] == best_score])


def _external_rules(
    pool: Pool, unit: list[Vm]
) -> tuple[list[GroupRule], dict[VmGroupRef, dict[HostRef, int]]]:
    """Return the group rules of the VMs in `unit`, and the other members per group and host.

    `unit` is a set of VMs that must run on the same host. Strict affinity rules are omitted,
    because all their members belong to the unit. A member that a user has placed weighs
    USER_PLACED_WEIGHT more. That extra weight applies only in affinity groups, and only on the host
    that the user chose.
    """
    rules = [
        rule
        for vm in unit
        for rule in group_rules_of(pool, vm)
        if rule.is_apart or not rule.is_strict
    ]
    refs = [vm.ref for vm in unit]
    members = count_members(pool, (rule.group for rule in rules), without=refs)
    for group in dict.fromkeys(rule.group for rule in rules if not rule.is_apart):
        for mate in placed_members(pool, refs, group):
            if mate.chosen_host == effective_host(mate):
                members[group][effective_host(mate)] += USER_PLACED_WEIGHT
    return rules, members


def _is_contradictory(rules: list[GroupRule]) -> bool:
    """Return whether two VMs of the unit are in the same strict anti-affinity group."""
    apart = [rule.group for rule in rules if rule.is_apart and rule.is_strict]
    return len(apart) > len(dict.fromkeys(apart))


def _can_colocate(pool: Pool, unit: list[Vm], host: HostRef) -> bool:
    """Return whether all VMs in `unit` that are on other hosts can migrate to `host`.

    They must be running, and must fit into the host's available memory together.
    """
    incoming = [vm for vm in unit if effective_host(vm) != host]
    if sum(map(memory_needed, incoming)) > memory_available(pool, host):
        return False
    return all(
        vm.power_state is PowerState.RUNNING and destination_error(pool, vm, host) is None
        for vm in incoming
    )
