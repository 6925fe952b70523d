"""The failover plan still exists after every accepted call and its operations (I52).

Calls are drawn for every method of `method_table()`, so new methods are tested automatically. The
decision of each call is tried on a fork, because that is fast. Calls that hosts or the master's
shell continue are also made in a simulated pool, which then runs until they are complete.
"""

import random
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from typing import Any, Final

import pytest

from pool_master.core.api.classes import method_table
from pool_master.core.apply.transaction import Draft
from pool_master.core.ha.plan_inputs import may_affect_plan
from pool_master.core.ha.planner import Layout, is_protected, layout_of, plan_exists
from pool_master.core.log.context import Context
from pool_master.core.rules.allowed.vm_operations import restart_error
from pool_master.core.rules.replica_queries import has_replication, protecting_replicas
from pool_master.core.schema.datamodel import MethodKind
from pool_master.core.state.pool import Pool
from shared.protocol.codec import datetime_from_us
from shared.xenapi.errors import HaOperationWouldBreakFailoverPlan, XenApiError
from tests.property.tight_pool import TightPool, draw_parameters
from tests.support.facts import ALICE
from tests.support.refusals import assert_documented
from tests.support.spec import bind

DRAWS: Final = 30
DRAWS_MAX: Final = 300  # For an operation, until one call is valid.
# These classes concern only the caller's session, which their methods could end or block.
SESSION_CLASSES: Final = ("session", "event")
# These calls make hosts count as failed. `is_excused` has the other intended exceptions.
FAILURES: Final = ("host.fence", "host.declare_dead", "pool.declare_rewound")
# No valid call of these operations is drawn.
UNREACHED: Final = (
    # They take no host from a running VM.
    *("VM_backup.", "VMSS.", "VIF.add_", "SR.create", "VDI.create_for_job", "VDI.revert"),
    *("VM.add_to_VCPUs_params_live", "VM.send_trigger", "VM.create_working_snapshot"),
    *("VM.clone_replica", "VM.complete_replica", "VM.set_replica_disks", "VUSB.unplug"),
    *("crashdump.destroy", "VM.fail_over_site", "SR.reattach", "VUSB.uninstall_all"),
    *("VDI.create_for_restore", "VM.complete_restore"),
    # They need a foreign domain, a load or a machine service.
    *("host.adopt", "host.apply_balance_recommendation", "pool.eject_machine"),
)


def must_be_reached(method: str) -> bool:
    """Return whether the method starts an operation for which a valid call must be drawn."""
    is_operation = method_table()[method][1].kind is MethodKind.OPERATION
    return is_operation and not method.startswith(UNREACHED)


def has_plan(pool: Pool) -> bool:
    return plan_exists(layout_of(pool), 1)


def planner_facts(pool: Pool) -> Layout:
    """Return the planner's layout, without the groups and internal networks that no guest uses."""
    layout = layout_of(pool)
    members = {group: hosts for group, hosts in layout.capacity.members.items() if hosts}
    return replace(layout, capacity=replace(layout.capacity, members=members))


def is_guarded(pool: Pool) -> bool:
    record = pool.record
    is_wanted = record.ha_enabled and record.ha_host_failures_to_tolerate > 0
    return is_wanted and not record.ha_allow_overcommit


def is_excused(pool: Pool, method: str, request: Any) -> bool:
    """Return whether the call, which has led to `pool`, is an intended exception of I52."""
    protected = [vm for vm in pool.vms.values() if is_protected(vm)]
    replicated = filter(has_replication, protected)
    sets_max_loss = method in {"VM.replicate", "pool.set_ha_timeout"}
    return (
        method in FAILURES
        or not is_guarded(pool)
        or getattr(request, "allow_overcommit", False)
        or ("blocked_operations" in method and any(map(restart_error, protected)))
        or (sets_max_loss and not all(protecting_replicas(pool, vm) for vm in replicated))
    )


def calls_to_complete(
    pool: Pool, method: str, chance: random.Random, seen: Counter[str]
) -> Iterator[list[Any]]:
    """Decide random calls of a method, and yield the parameters of those that are not complete.

    The others must keep the plan. `seen` counts the errors by code, and the valid calls by method.
    """
    context = Context(
        command_id="drawn", now=datetime_from_us(pool.time_us), actor=ALICE, label=method
    )
    facts = planner_facts(pool)
    drawn = (draw_parameters(pool, method, chance) for _ in range(DRAWS_MAX))
    tried = set[str]()
    for number, values in enumerate(drawn):
        if number >= DRAWS and (seen[method] or not must_be_reached(method)):
            return
        if repr(values) in tried:
            continue
        tried.add(repr(values))
        try:
            message, request = bind(method, *values)
            events = message.decide(pool, request, context) if message.decide else []
        except XenApiError as error:
            seen[error.code] += 1
            if isinstance(error, HaOperationWouldBreakFailoverPlan):
                assert_documented(method, error.code)
                seen[method] += 1
            continue
        seen[method] += 1
        draft = Draft(pool, context)
        draft.add(*events)
        if not any(may_affect_plan(pool, event) for event in events):
            assert planner_facts(draft.pool) == facts, f"{method}{values} must not skip the check"
        is_replication = method == "VM.replicate"  # A controller continues it.
        if message.decide is None or draft.pool.operations or is_replication:
            yield values
        else:
            is_kept = has_plan(draft.pool) or is_excused(draft.pool, method, request)
            assert is_kept, f"{method}{values} ends the failover plan"


def is_still_tight(pool: Pool, protected: int) -> bool:
    """Return whether the pool has a plan to defend, and all its hosts and protected VMs."""
    hosts = [x for x in pool.hosts.values() if x.enabled and pool.is_reachable(x.ref)]
    is_whole = len(hosts) == TightPool.hosts and not pool.operations
    has_vms = sum(map(is_protected, pool.vms.values())) >= protected
    return is_whole and has_vms and is_guarded(pool) and has_plan(pool)


def check_methods(methods: list[str], seed: int, completed: int) -> Counter[str]:
    """Test the methods, and return the errors seen.

    `completed` calls of each method are completed, or all if there is at most one for each host.
    """
    seen = Counter[str]()
    pending: list[tuple[str, list[Any]]] = []
    with closing(TightPool()) as running:
        protected = sum(map(is_protected, running.state.vms.values()))
        assert is_still_tight(running.state, protected)
        for method in methods:
            chance = random.Random(f"{seed}/{method}")  # A new method changes no other draws.
            calls = list(calls_to_complete(running.state, method, chance, seen))
            chosen = calls if len(calls) <= TightPool.hosts else calls[:completed]
            pending += [(method, values) for values in chosen]
    random.Random(seed).shuffle(pending)
    while pending:
        with closing(TightPool()) as running:
            while pending and is_still_tight(running.state, protected):
                method, values = pending.pop()
                running.complete(method, values)
                is_kept = has_plan(running.state)
                is_kept = is_kept or is_excused(running.state, method, bind(method, *values)[1])
                assert is_kept, f"{method}{values} ends the failover plan when it is complete"
    return seen


@pytest.mark.parametrize(
    ("seed", "completed"),
    [(0, 1), *(pytest.param(seed, 10, marks=pytest.mark.nightly) for seed in (1, 2, 3))],
)
def test_every_accepted_call_keeps_the_failover_plan(seed: int, completed: int) -> None:
    methods = [
        name
        for name, (model, method) in method_table().items()
        if method.kind is not MethodKind.QUERY and not method.name.startswith("get_")
        if model.name not in SESSION_CLASSES
    ]
    seen = check_methods(methods, seed, completed)
    refusals = {code for code in seen if code.startswith(("HA_CONSTRAINT", "HA_OPERATION"))}
    assert len(refusals) == 3, "the calls no longer reach each kind of refusal"
    assert [x for x in methods if must_be_reached(x) and not seen[x]] == []
