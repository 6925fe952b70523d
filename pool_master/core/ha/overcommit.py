"""Overcommit protection: refuses changes after which protected VMs would have no host if hosts failed.

Rules: it protects an existing failover plan (XenAPI reference 6.4). Everything is allowed if there is none, if no host
failures are to be tolerated, or if ha_allow_overcommit is set. There are two exceptions while the pool is overcommitted:
the pool's own actions must leave a plan for the remaining failures, and no action may take the place of a protected VM
that is about to be restarted.
"""

from pool_master.core.apply.transaction import Draft
from pool_master.core.ha.headroom import remaining_failures
from pool_master.core.ha.planner import layout_of, max_failures, plan_exists
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.state.pool import Pool
from shared.xenapi.errors import HaOperationWouldBreakFailoverPlan


def preserving_plan(pool: Pool, events: list[ev.Event], context: Context) -> list[ev.Event]:
    """Return the events unchanged, if there is still a failover plan after them.

    Raises:
        HaOperationWouldBreakFailoverPlan: there is none.
    """
    record = pool.record
    failures = record.ha_host_failures_to_tolerate
    if not record.ha_enabled or record.ha_allow_overcommit or not failures or not events:
        return events
    layout = layout_of(pool)
    guarded = [failures]
    if context.actor.kind is ev.ActorKind.MASTER:
        guarded += range(remaining_failures(pool), 0, -1)
    if layout.homeless or pool.restarts:
        guarded.append(0)
    kept = next((count for count in guarded if plan_exists(layout, count)), None)
    if kept is not None:
        draft = Draft(pool, context)
        draft.add(*events)
        if not plan_exists(layout_of(draft.pool), kept):
            raise HaOperationWouldBreakFailoverPlan()
    return events


def planned(pool: Pool) -> list[ev.Event]:
    """Return the event that updates the failover plan in the pool's record; none if it has not changed."""
    record = pool.record
    if not record.ha_enabled:
        return []
    layout, wanted = layout_of(pool), record.ha_host_failures_to_tolerate
    exists_for = max_failures(layout, wanted)
    is_overcommitted = exists_for < wanted or not plan_exists(layout, 0)
    if (exists_for, is_overcommitted) == (record.ha_plan_exists_for, record.ha_overcommitted):
        return []
    return [
        ev.FailoverPlanned(
            pool=record.ref, plan_exists_for=exists_for, is_overcommitted=is_overcommitted
        )
    ]
