"""API methods that query the failover planner and the pending restarts."""

from dataclasses import replace
from typing import Annotated

from pool_master.core.apply.transaction import Transaction
from pool_master.core.ha.headroom import Headroom
from pool_master.core.ha.planner import (
    BEST_EFFORT,
    PRIORITIES,
    RESTART,
    Layout,
    guest_of,
    is_protected,
    layout_of,
    plan_exists,
    prepare_layout,
)
from pool_master.core.ha.restart_plan import avoid_impaired_hosts, with_conditions
from pool_master.core.ha.restart_throttle import awaited_hosts
from pool_master.core.log import events as ev
from pool_master.core.rules.allowed.vm_operations import restart_error
from pool_master.core.rules.calls import call
from pool_master.core.rules.capacity.impairments import usage_of
from pool_master.core.rules.host_conditions import blocking_condition, describe_condition
from pool_master.core.rules.lookup import host_of, vm_of
from pool_master.core.rules.scheduling.scheduler import Guest, HostAssignments
from pool_master.core.rules.storage.disks import srs_of_vm
from pool_master.core.schema.datamodel import BOOL, INT, STRING, map_of, query, ref_to
from pool_master.core.schema.streaming import RECORDS_PER_PART, Steps, batches
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.limits.ranges import HOST_FAILURES_RANGE
from shared.xenapi.enums import PowerState
from shared.xenapi.errors import (
    HaOperationWouldBreakFailoverPlan,
    HostNotEnoughFreeMemory,
    InvalidValue,
    NoHostsAvailable,
    OperationBlocked,
)
from shared.xenapi.refs import NULL_HOST, HostRef, VmRef


def _simulate(pool: Pool, events: list[ev.Event]) -> Pool:
    """Return a fork of the pool with these events applied."""
    transaction = Transaction(pool, term=pool.term, now_us=pool.time_us)
    actor = ev.Actor(ev.ActorKind.MASTER, pool.master)
    transaction.record(events, actor=actor, command_id="", cause="what if")
    return transaction.pool


@call(query, returns=BOOL, has_steps=True)
def ha_failover_plan_exists(pool: Pool, n: Annotated[int, HOST_FAILURES_RANGE]) -> Steps[bool]:
    """Return true if a VM failover plan exists for up to 'n' host failures. XenAPI reference 6.4."""
    for _ in prepare_layout(pool):
        yield
    return plan_exists(layout_of(pool), n)


@call(query, returns=INT, has_steps=True)
def ha_compute_max_host_failures_to_tolerate(pool: Pool) -> Steps[int]:
    """Return the maximum number of host failures after which all protected VMs can be restarted.

    XenAPI reference 6.4.
    """
    for _ in prepare_layout(pool):
        yield
    return (yield from _max_failures(layout_of(pool)))


def _max_failures(layout: Layout) -> Steps[int]:
    """Return `planner.max_failures`, with one step for each number of failures."""
    for failures in range(len(layout.guests)):
        yield
        if not plan_exists(layout, failures + 1):
            return failures
    return len(layout.guests)


@call(query, returns=INT, has_steps=True)
def ha_compute_hypothetical_max_host_failures_to_tolerate(
    pool: Pool, configuration: dict[VmRef, str]
) -> Steps[int]:
    """Return the maximum number of tolerable host failures for the given restart priorities.

    VMs that are not in the configuration count as unprotected. XenAPI reference 6.4.
    """
    for ref, priority in configuration.items():
        vm_of(pool, ref)
        if priority not in PRIORITIES:
            raise InvalidValue("ha_restart_priority", priority)
    return _max_failures_with(pool, configuration)


def _max_failures_with(pool: Pool, priorities: dict[VmRef, str]) -> Steps[int]:
    # The priorities are not applied to the view. After each commit, its cache would recompute the
    # results for all changed VMs in one step.
    with pool.view() as view:
        for _ in prepare_layout(view):
            yield
        protected: list[Guest] = []
        wanted = (ref for ref, priority in priorities.items() if priority == RESTART)
        for refs in batches(wanted, RECORDS_PER_PART):
            vms = filter(None, map(view.vms.get, refs))
            protected += (guest_of(view, vm) for vm in vms if _can_be_protected(vm))
            yield
        layout = layout_of(view, protected)
    return (yield from _max_failures(layout))


def _can_be_protected(vm: Vm) -> bool:
    config = with_changes(vm.config, ha_restart_priority=RESTART, ha_always_run=True)
    return is_protected(with_changes(vm, config=config))


@call(query, returns=map_of(ref_to("VM"), map_of(STRING, STRING)))
def ha_compute_vm_failover_plan(
    pool: Pool, failed_hosts: tuple[HostRef, ...], failed_vms: tuple[VmRef, ...]
) -> dict[str, dict[str, str]]:
    """Return a VM failover plan for the case that these hosts and VMs fail.

    XenAPI reference 6.4. The result gives each VM's new host and the reason for the choice, or the
    error with which its restart would fail. Protected VMs are placed before all others. The error
    is OPERATION_BLOCKED if the VM's blocked_operations contain start. It is
    HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN for a best-effort VM that would take the capacity
    reserved for further failures. The reason is empty if only the free capacity has decided.

    Two keys are vmpool extensions. `awaits_hosts` means that so many hosts fail simultaneously that
    restarts would wait for their return. `awaits_confirmation` means that the restart would wait
    until an operator declares the VM's host dead. That host has no working fence agent, and either
    has no watchdog or uses a LUN without persistent reservations for the VM.
    """
    failed = {ref: vm_of(pool, ref) for ref in failed_vms}
    before = layout_of(pool)
    for host in failed_hosts:
        host_guests = before.guests.get(host_of(pool, host).ref, ())
        vms = (pool.vms[ref] for ref in (*pool.residents_of(host), *(x.vm for x in host_guests)))
        failed |= {
            vm.ref: vm for vm in vms if is_protected(vm) and vm.resident_on in {host, NULL_HOST}
        }
    layout = before.without_hosts(failed_hosts).without_guests(lambda guest, _: guest.vm in failed)
    due = tuple(x for x in layout.unplaced if x.vm in failed or x.vm in pool.restarts)
    layout = replace(layout, unplaced=due)
    others = [vm for vm in failed.values() if not is_protected(vm)]
    for vm in (vm for vm in others if vm.resident_on in layout.capacity.memory):
        layout.capacity.assign(guest_of(pool, vm), vm.resident_on, -1)
    placements = _place_protected(pool, layout)
    lost: list[ev.Event] = [
        ev.HostDeclaredDead(host=host, evidence="what if") for host in failed_hosts
    ]
    after = _simulate(pool, lost)
    # Unprotected VMs get only the capacity that protected ones leave.
    unprotected, held = _place_unprotected(after, layout.with_placements(placements), others)
    placements |= unprotected
    waits = {"awaits_hosts": "true"} if awaited_hosts(after) else {}
    plan = {}
    for vm in failed.values():
        guest = with_conditions(pool, guest_of(pool, vm))
        host = placements.get(vm.ref, NULL_HOST)
        if host != NULL_HOST and (cause := blocking_condition(pool, host, usage_of(pool, vm))):
            reason = f"{describe_condition(pool, cause)} on every host that could take it"
            plan[str(vm.ref)] = {"error_code": NoHostsAvailable.code, "reason": reason}
        elif vm.ref in placements:
            reason = layout.capacity.explain_choice(guest, placements[vm.ref])
            plan[str(vm.ref)] = {"host": str(placements[vm.ref]), "reason": reason, **waits}
            if vm.resident_on in failed_hosts and not _can_be_fenced(pool, vm):
                plan[str(vm.ref)]["awaits_confirmation"] = "true"
        elif vm.ref in held:
            plan[str(vm.ref)] = {"error_code": HaOperationWouldBreakFailoverPlan.code}
        else:
            plan[str(vm.ref)] = _refusal(vm, has_host=not guest.may_boot_on <= {*failed_hosts})
    return plan


def _place_protected(pool: Pool, layout: Layout) -> HostAssignments:
    """Return the hosts that real restarts would reserve for the unplaced VMs of the layout."""
    due = frozenset(guest.vm for guest in layout.unplaced)
    placed = avoid_impaired_hosts(pool, layout.with_placements(layout.choose_hosts()), due)
    return {x.vm: host for host, guests in placed.guests.items() for x in guests if x.vm in due}


def _place_unprotected(
    pool: Pool, layout: Layout, vms: list[Vm]
) -> tuple[HostAssignments, set[VmRef]]:
    """Return hosts for unprotected VMs, and the VMs that `Headroom` would hold back.

    The pool restarts best-effort VMs one by one. The others are placed as if a user started them.
    """
    layout = replace(layout, unplaced=())
    headroom = Headroom(pool, (), chance=0.0, layout=layout)
    capacity, placements, held, manual = (
        layout.capacity.without(),
        HostAssignments(),
        set[VmRef](),
        [],
    )
    rank = {x: n for n, x in enumerate(x for host in pool.hosts for x in pool.residents_of(host))}
    for vm in sorted(vms, key=lambda vm: rank.get(vm.ref, len(rank))):
        guest = with_conditions(pool, guest_of(pool, vm))
        if vm.config.ha_restart_priority != BEST_EFFORT:
            manual.append(guest)
        elif best := capacity.choose(guest):
            fitting = (x for x in capacity.memory if x != best and capacity.can_place(guest, x))
            if (host := headroom.admit(vm, [best, *fitting])) == NULL_HOST:
                held.add(vm.ref)
            else:
                capacity.assign(guest, host)
                placements[vm.ref] = host
    return placements | Layout(capacity, layout.guests, tuple(manual)).choose_hosts(), held


def _can_be_fenced(pool: Pool, vm: Vm) -> bool:
    """Return whether the pool can prove, without an operator, that the VM's guest writes no more."""
    host = pool.hosts[vm.resident_on]
    needs_power_off = any(pool.srs[sr].lacks_reservations for sr in srs_of_vm(pool, vm.ref))
    return (host.has_watchdog and not needs_power_off) or bool(host.trusted_fence_device)


def _refusal(vm: Vm, *, has_host: bool) -> dict[str, str]:
    """Return the plan entry of a VM that would not be restarted.

    `has_host` means that a remaining host could run the VM if it had enough free memory.

    The entry's `error_code` is that of the error which prevents the VM's start, if any. Otherwise
    it is HOST_NOT_ENOUGH_FREE_MEMORY if `has_host` is true, or else NO_HOSTS_AVAILABLE.
    """
    error = restart_error(vm)
    if isinstance(error, OperationBlocked):
        return {"error_code": error.code, "reason": "its blocked_operations contain start"}
    shortage = HostNotEnoughFreeMemory if has_host else NoHostsAvailable
    return {"error_code": (error or shortage).code}


@call(query, returns=map_of(ref_to("VM"), STRING))
def ha_get_pending_restarts(pool: Pool) -> dict[str, str]:
    """vmpool extension: return the halted VMs that the pool is going to restart.

    Each value gives the reason for the restart, and the disk lock for which it waits, if any.
    """
    return {
        restart.vm: "; ".join(filter(None, (restart.reason, restart.lock_wait)))
        for restart in pool.restarts.values()
        if (vm := pool.vms.get(restart.vm)) is not None
        and vm.power_state is PowerState.HALTED
        and (restart.is_locked or not restart.is_abandoned)
        and not isinstance(restart_error(vm), OperationBlocked)
    }
