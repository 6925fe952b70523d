"""Overcommit protection: refuses changes after which protected VMs would have no host if hosts failed.

It protects an existing failover plan (XenAPI reference 6.4). Nothing is refused if no host failures
are to be tolerated, or if ha_allow_overcommit is set.

- A VM that no other host would restart does not end the protection of the other VMs.
- A change must not tie a protected VM to its host, unless the pool already has such a VM.
- Without a plan, a change is refused only if it takes the place of a protected VM that is about to
  be restarted. Automatic starts have a further limit (headroom.py).
"""

from dataclasses import replace

from pool_master.core.apply.transaction import Draft
from pool_master.core.ha.planner import (
    Layout,
    layout_of,
    max_failures,
    plan_exists,
    srs_without_host,
)
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.placement import lasting_hosts
from pool_master.core.rules.replicas import hosts_for_replica, is_stopped_replica, replicas_of
from pool_master.core.rules.vm_operations import restart_error
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.xenapi.errors import HaOperationWouldBreakFailoverPlan
from shared.xenapi.refs import HostRef, VmRef


def preserving_plan(pool: Pool, events: list[ev.Event], context: Context) -> list[ev.Event]:
    """Return the events unchanged, if there is still a failover plan after them.

    Raises:
        HaOperationWouldBreakFailoverPlan: there is none.
    """
    return _preserving(pool, events, context, pool.record.ha_host_failures_to_tolerate)


def preserving_restarts(pool: Pool, events: list[ev.Event], context: Context) -> list[ev.Event]:
    """Return the events unchanged, if they leave room for the protected VMs that are down now.

    Raises:
        HaOperationWouldBreakFailoverPlan: they do not.
    """
    return _preserving(pool, events, context, 0)


def _preserving(
    pool: Pool, events: list[ev.Event], context: Context, failures: int
) -> list[ev.Event]:
    record = pool.record
    is_guarded = record.ha_enabled and record.ha_host_failures_to_tolerate
    if not is_guarded or record.ha_allow_overcommit or not events:
        return events
    layout = layout_of(pool)
    hosts = layout.room.memory.keys()
    ignored = {guest.vm for guest in layout.homeless if hosts.isdisjoint(guest.may_boot_on)}
    if (before := _placed(pool, layout, ignored)) is None:
        return events
    has_plan = failures > 0 and plan_exists(before.protectable(), failures)
    if not (has_plan or layout.homeless or pool.restarts):
        return events
    draft = Draft(pool, context)
    draft.add(*events)
    after = _placed(draft.pool, layout_of(draft.pool), ignored)
    if after is None or (has_plan and not plan_exists(after.protectable(), failures)):
        raise HaOperationWouldBreakFailoverPlan()
    if has_plan and _has_tied_vm(draft.pool, after) and not _has_tied_vm(pool, before):
        raise HaOperationWouldBreakFailoverPlan()
    return events


def _placed(pool: Pool, layout: Layout, ignored: set[VmRef]) -> Layout | None:
    """Return the layout after the restarts that are due; None if one of them has no room."""
    due = (x for x in layout.homeless if not (x.vm in ignored or restart_error(pool.vms[x.vm])))
    return replace(layout, homeless=tuple(due)).all_placed()


def _has_tied_vm(pool: Pool, layout: Layout) -> bool:
    return any(
        guest.may_boot_on <= {host} and _is_tied(pool, pool.vms[guest.vm], host)
        for host, own in layout.guests.items()
        for guest in own
    )


def _is_tied(pool: Pool, vm: Vm, home: HostRef) -> bool:
    """Whether no other host could run the VM, even if its start were unblocked or `max_loss` ignored."""
    hosts = lasting_hosts(pool, vm, srs=srs_without_host(pool, vm))
    if vm.replication is None or not vm.replication.is_late:
        replicas = (x for x in replicas_of(pool, vm) if not is_stopped_replica(vm, x))
        hosts += [x for each in replicas for x in hosts_for_replica(pool, vm, each)]
    return not any(host != home and pool.hosts[host].enabled for host in hosts)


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
