"""Overcommit protection (HA admission control): refuses changes that break the failover plan.

It protects an existing failover plan. Nothing is refused if no host failures are to be tolerated,
or if `ha_allow_overcommit` is set.

- Every API method is checked by default (api/plan_check.py). Controllers call the check themselves.
- A change that leaves the planner's layout as it is is never refused (see also plan_inputs.py).
- A VM that no other host could restart does not end the protection of the other VMs.
- A change must not tie a protected VM to its host, unless the pool already has such a VM.
- A change must also keep the plan that will exist after the running operations (settled_pool.py).
- Without a plan, a change is refused only if it takes the capacity of a protected VM that is about
  to be restarted. Automatic starts have a further limit (headroom.py).
"""

from collections.abc import Callable
from dataclasses import replace

from pool_master.core.apply.transaction import Draft
from pool_master.core.ha.host_guests import HostGuests
from pool_master.core.ha.plan_inputs import may_affect_plan
from pool_master.core.ha.planner import (
    Layout,
    layout_of,
    max_failures,
    plan_exists,
    srs_needed_for_failover,
)
from pool_master.core.ha.settled_pool import (
    DEVICE_CHANGES,
    after_operations,
    expected_device_changes,
)
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.allowed.vm_operations import restart_error
from pool_master.core.rules.capacity.placement import agile_error, eligible_hosts
from pool_master.core.rules.replica_queries import (
    hosts_for_replica,
    protecting_replicas,
    usable_replicas,
)
from pool_master.core.rules.scheduling.scheduler import COARSE_BANDS, FINE_BANDS
from pool_master.core.state.derived import cached
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.xenapi.errors import HaOperationWouldBreakFailoverPlan
from shared.xenapi.refs import HostRef, VmRef


def guard_failover_plan(pool: Pool, events: list[ev.Event], context: Context) -> list[ev.Event]:
    """Return the events unchanged, after checking that they keep the pool's failover plan intact.

    Nothing is checked if HA is disabled, tolerates no host failures or allows overcommitment, or if
    the protected VMs that are down do not fit even without the events.

    Raises:
        HaOperationWouldBreakFailoverPlan: the events would break an existing plan, tie a protected
            VM to its host, or take the capacity for a pending restart. A subclass names the SR or
            network that would tie the VM.
    """
    if not pool.pools:  # A state without a pool record has no plan.
        return events
    return _guard(pool, events, context, pool.record.ha_host_failures_to_tolerate)


def place_within_plan(
    choose: Callable[..., HostRef], place: Callable[[HostRef], list[ev.Event]]
) -> list[ev.Event]:
    """Return the events that place a VM on a lightly loaded host, if the failover plan allows it.

    The least loaded host may hold the memory that the plan needs. The host is then chosen again
    with coarse load bands, so that a difference in load does not prevent the start.

    Args:
        choose: returns a host, given the keyword argument `bands`.
        place: returns the events for a host, checked by `guard_failover_plan`.
    """
    host = choose(bands=FINE_BANDS)
    try:
        return place(host)
    except HaOperationWouldBreakFailoverPlan:
        if (other := choose(bands=COARSE_BANDS)) == host:
            raise
        return place(other)


def guard_pending_restarts(pool: Pool, events: list[ev.Event], context: Context) -> list[ev.Event]:
    """Return the events unchanged, after checking that protected VMs that are down still fit.

    Nothing is checked if HA is disabled, tolerates no host failures or allows overcommitment, or if
    the VMs do not fit even without the events.

    Raises:
        HaOperationWouldBreakFailoverPlan: the events would take the capacity for a pending restart.
    """
    return _guard(pool, events, context, 0)


def _guard(pool: Pool, events: list[ev.Event], context: Context, failures: int) -> list[ev.Event]:
    """Return the events unchanged, or raise if they break the plan for `failures` host failures.

    HaOperationWouldBreakFailoverPlan is also raised if they take the capacity for a pending
    restart, or tie a protected VM to its host. With `failures` 0, only pending restarts are
    checked. See `guard_failover_plan` for the cases in which nothing is checked.
    """
    record = pool.record
    is_guarded = record.ha_enabled and record.ha_host_failures_to_tolerate
    if not is_guarded or record.ha_allow_overcommit:
        return events
    if not any(may_affect_plan(pool, event) for event in events):
        return events
    is_changed = _check_plan(pool, events, context, failures)
    # Migrations cannot give an effect to events that have none now, but a change of devices can.
    if (is_changed or DEVICE_CHANGES.total(pool)) and (settled := after_operations(pool, context)):
        _check_plan(settled, events, context, failures)
    return events


def _pool_after(pool: Pool, events: list[ev.Event], context: Context) -> Pool:
    """Return a fork with the events, and with the expected results of the operations among them."""
    draft = Draft(pool, context)
    draft.add(*events)
    accepted = ev.DeviceOperationAccepted | sev.StorageOperationAccepted | ev.MoveAccepted
    tasks = [event.task for event in events if isinstance(event, accepted)]
    draft.add(*expected_device_changes(draft.pool, tasks))
    return draft.pool


@cached
def _cached_layout(pool: Pool) -> Layout:
    """Return the layout. A fork shares it, unless its events have changed a fact that it reads."""
    return layout_of(pool)


def _check_plan(pool: Pool, events: list[ev.Event], context: Context, failures: int) -> bool:
    """Raise an error if the events break the plan; return whether they change the layout."""
    layout = _cached_layout(pool)  # Before the fork, which then inherits the cached parts.
    changed = _pool_after(pool, events, context)
    new_layout = _cached_layout(changed)
    if new_layout is layout or new_layout == layout:
        return False
    hosts = layout.capacity.memory.keys()
    ignored = {guest.vm for guest in layout.unplaced if hosts.isdisjoint(guest.may_boot_on)}
    if (before := _layout_after_restarts(pool, layout, ignored)) is None:
        return True
    has_plan = failures > 0 and plan_exists(before.protectable_subset(), failures)
    if not (has_plan or layout.unplaced or pool.restarts):
        return True
    if (after := _layout_after_restarts(changed, new_layout, ignored)) is None:
        raise HaOperationWouldBreakFailoverPlan()
    if has_plan and (tied := _find_tied_vm(changed, after)) and not _find_tied_vm(pool, before):
        vm, home = tied
        raise _tie_error(changed, vm, [host for host in hosts if host != home])
    if has_plan and not plan_exists(after.protectable_subset(), failures):
        raise HaOperationWouldBreakFailoverPlan()
    return True


def _layout_after_restarts(pool: Pool, layout: Layout, ignored: set[VmRef]) -> Layout | None:
    """Return the layout with all unplaced protected VMs placed, or None if they do not fit.

    The VMs in `ignored`, and VMs whose start is not allowed, are dropped instead.
    """
    due = (x for x in layout.unplaced if not (x.vm in ignored or restart_error(pool.vms[x.vm])))
    return replace(layout, unplaced=tuple(due)).with_all_placed()


def _find_tied_vm(pool: Pool, layout: Layout) -> tuple[Vm, HostRef] | None:
    """Return a protected VM that can run only on its current host, and that host; None if none."""
    tied = (
        (pool.vms[guest.vm], host)
        for host, host_guests in layout.guests.items()
        if not HostGuests.of(host_guests).are_all_mobile
        for guest in host_guests
        if guest.may_boot_on <= {host} and _is_tied(pool, pool.vms[guest.vm], host)
    )
    return next(tied, None)


def _tie_error(pool: Pool, vm: Vm, others: list[HostRef]) -> HaOperationWouldBreakFailoverPlan:
    """Return the error for a tied VM. It names an SR or network if each of `others` lacks one.

    The SRs of a replicated VM are not the cause, because the host of its replica never has them.
    """
    errors = [agile_error(pool, vm, [host]) for host in others]
    cause = errors[0] if errors and all(errors) and not protecting_replicas(pool, vm) else None
    if isinstance(cause, HaOperationWouldBreakFailoverPlan):
        return cause
    return HaOperationWouldBreakFailoverPlan()


def _is_tied(pool: Pool, vm: Vm, home: HostRef) -> bool:
    """Return whether no enabled host other than `home` could run the VM.

    A blocked start and the `max_loss` limit of a replica are ignored.
    """
    hosts = eligible_hosts(pool, vm, srs=srs_needed_for_failover(pool, vm))
    hosts += [x for each in usable_replicas(pool, vm) for x in hosts_for_replica(pool, vm, each)]
    return not any(host != home and pool.hosts[host].enabled for host in hosts)


def decide_failover_plan(pool: Pool) -> list[ev.Event]:
    """Return the event that updates the failover plan in the pool record, if it has changed.

    There is no event while HA is disabled.
    """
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
