"""API methods that query the failover planner, the pending restarts and the last failover."""

from collections.abc import Container
from dataclasses import dataclass, replace
from typing import Annotated

from pool_master.core.apply.record import apply
from pool_master.core.ha.headroom import Headroom
from pool_master.core.ha.planner import (
    BEST_EFFORT,
    PRIORITIES,
    RESTART,
    Layout,
    checking_plan,
    counting_failures,
    guest_of,
    is_protected,
    layout_of,
    prepare_layout,
    protecting_only,
)
from pool_master.core.ha.restart_plan import avoiding_impaired_hosts, with_conditions
from pool_master.core.ha.restart_throttle import awaited_hosts
from pool_master.core.log import events as ev
from pool_master.core.rules.allowed.vm_operations import restart_error
from pool_master.core.rules.calls import call
from pool_master.core.rules.capacity.impairments import usage_of
from pool_master.core.rules.capacity.obstacles import LISTED_HOSTS_MAX, boot_obstacles
from pool_master.core.rules.hardware.pci import device_demand
from pool_master.core.rules.host_conditions import blocking_condition, describe_condition
from pool_master.core.rules.lookup import host_of, vm_of
from pool_master.core.rules.scheduling.scheduler import Guest, HostAssignments, HostCapacity
from pool_master.core.rules.storage.disks import srs_of_vm
from pool_master.core.schema.datamodel import BOOL, INT, STRING, map_of, query, ref_to, shell_call
from pool_master.core.schema.streaming import Steps, Work, in_steps
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.limits.ranges import HOST_FAILURES_RANGE
from shared.xenapi.enums import PowerState, Role
from shared.xenapi.errors import (
    HaOperationWouldBreakFailoverPlan,
    HostNotEnoughFreeMemory,
    InvalidValue,
    NoHostsAvailable,
    OperationBlocked,
    PciDeviceInUse,
)
from shared.xenapi.refs import NULL_HOST, HostRef, VmRef


def _declare_dead(draft: Pool, host: HostRef) -> None:
    header = (draft.sequence + 1, draft.term, draft.time_us)
    actor = ev.Actor(ev.ActorKind.MASTER, draft.master)
    event = ev.HostDeclaredDead(host=host, evidence="what if")
    apply(draft, ev.RecordedEvent(*header, actor, "", "what if", event))


@call(query, returns=BOOL, has_steps=True)
def ha_failover_plan_exists(pool: Pool, n: Annotated[int, HOST_FAILURES_RANGE]) -> Steps[bool]:
    """Return true if a VM failover plan exists for up to 'n' host failures."""
    for _ in prepare_layout(pool):
        yield
    return (yield from in_steps(checking_plan(layout_of(pool), n)))


@call(query, returns=INT, has_steps=True)
def ha_compute_max_host_failures_to_tolerate(pool: Pool) -> Steps[int]:
    """Return the maximum number of host failures after which all protected VMs can be restarted."""
    for _ in prepare_layout(pool):
        yield
    return (yield from in_steps(counting_failures(layout_of(pool))))


@call(query, returns=INT, has_steps=True)
def ha_compute_hypothetical_max_host_failures_to_tolerate(
    pool: Pool, configuration: dict[VmRef, str]
) -> Steps[int]:
    """Return the maximum number of tolerable host failures for the given restart priorities.

    VMs that are not in the configuration count as unprotected.
    """
    for ref, priority in configuration.items():
        vm_of(pool, ref)
        if priority not in PRIORITIES:
            raise InvalidValue("ha_restart_priority", priority)
    return _max_failures_with(pool, [x for x in configuration if configuration[x] == RESTART])


def _max_failures_with(pool: Pool, protected: list[VmRef]) -> Steps[int]:
    for _ in prepare_layout(pool):
        yield
    with pool.view() as view:
        layout = yield from in_steps(protecting_only(view, (x for x in protected if x in view.vms)))
    return (yield from in_steps(counting_failures(layout)))


@call(query, returns=map_of(ref_to("VM"), map_of(STRING, STRING)), has_steps=True)
def ha_compute_vm_failover_plan(
    pool: Pool, failed_hosts: tuple[HostRef, ...], failed_vms: tuple[VmRef, ...]
) -> Steps[dict[str, dict[str, str]]]:
    """Return a VM failover plan for the case that these hosts and VMs fail.

    The result gives each VM's new host and the reason for the choice, or the error with which its
    restart would fail. Protected VMs are placed before all others. The error is OPERATION_BLOCKED
    if the VM's blocked_operations contain start. It is HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN for a
    best-effort VM that would take the capacity reserved for further failures. The reason is empty
    if only the free capacity has decided. For NO_HOSTS_AVAILABLE, it says what the hosts lack.

    Two keys are vmpool extensions. `awaits_hosts` means that so many hosts fail simultaneously that
    restarts would wait for their return. `awaits_confirmation` means that the restart would wait
    until an operator declares the VM's host dead. That host has no working fence agent, and either
    has no watchdog or uses a LUN without persistent reservations for the VM.
    """
    for _ in prepare_layout(pool):
        yield
    hosts = dict.fromkeys(failed_hosts)
    # Unlike a plain fork, a view stays valid between the steps.
    with pool.view() as view, pool.view() as after:
        failed = {ref: vm_of(view, ref) for ref in failed_vms}
        return (yield from in_steps(_failover_plan(view, after, hosts=hosts, failed=failed)))


def _failover_plan(
    pool: Pool, after: Pool, *, hosts: dict[HostRef, None], failed: dict[VmRef, Vm]
) -> Work[dict[str, dict[str, str]]]:
    """Return the plan. `after` is a copy of the pool, in which the hosts are then declared dead."""
    before = layout_of(pool)
    for host in hosts:
        host_guests = before.guests.get(host_of(pool, host).ref, ())
        vms = (pool.vms[ref] for ref in (*pool.residents_of(host), *(x.vm for x in host_guests)))
        failed |= {
            vm.ref: vm for vm in vms if is_protected(vm) and vm.resident_on in {host, NULL_HOST}
        }
        _declare_dead(after, host)
        yield 1 + len(pool.residents_of(host))
    layout = before.without_hosts(hosts).without_guests(lambda guest, _: guest.vm in failed)
    due = tuple(x for x in layout.unplaced if x.vm in failed or x.vm in pool.restarts)
    layout = replace(layout, unplaced=due)
    others = [vm for vm in failed.values() if not is_protected(vm)]
    for vm in (vm for vm in others if vm.resident_on in layout.capacity.memory):
        layout.capacity.assign(guest_of(pool, vm), vm.resident_on, -1)
        yield 1
    placements = yield from _place_protected(pool, layout)
    # Unprotected VMs get only the capacity that protected ones leave.
    unprotected, held = yield from _place_unprotected(
        after, layout.with_placements(placements), others
    )
    placements |= unprotected
    waits = {"awaits_hosts": "true"} if awaited_hosts(after) else {}
    plan, filled = {}, _after_placements(pool, layout.capacity, placements)
    for vm in failed.values():
        guest = with_conditions(pool, guest_of(pool, vm))
        host = placements.get(vm.ref, NULL_HOST)
        if host != NULL_HOST and (cause := blocking_condition(pool, host, usage_of(pool, vm))):
            reason = f"{describe_condition(pool, cause)} on every host that could take it"
            plan[str(vm.ref)] = {"error_code": NoHostsAvailable.code, "reason": reason}
        elif vm.ref in placements:
            reason = layout.capacity.explain_choice(guest, placements[vm.ref])
            plan[str(vm.ref)] = {"host": str(placements[vm.ref]), "reason": reason, **waits}
            if vm.resident_on in hosts and not _can_be_fenced(pool, vm):
                plan[str(vm.ref)]["awaits_confirmation"] = "true"
        elif vm.ref in held:
            plan[str(vm.ref)] = {"error_code": HaOperationWouldBreakFailoverPlan.code}
        else:
            plan[str(vm.ref)] = _refusal(vm, guest, guest.may_boot_on - hosts.keys(), filled)
            if plan[str(vm.ref)]["error_code"] == NoHostsAvailable.code:
                plan[str(vm.ref)]["reason"] = _why_no_host(after, vm, hosts)
        yield 1
    return plan


def _why_no_host(pool: Pool, vm: Vm, failed: Container[HostRef]) -> str:
    """Return why the first few of the remaining hosts cannot run the VM."""
    remaining = [x for x in pool.hosts.values() if x.ref not in failed][:LISTED_HOSTS_MAX]
    return "; ".join(boot_obstacles(pool, vm, remaining)) or "no remaining host can run it"


def _place_protected(pool: Pool, layout: Layout) -> Work[HostAssignments]:
    """Return the hosts that real restarts would reserve for the unplaced VMs of the layout."""
    due = frozenset(guest.vm for guest in layout.unplaced)
    placed = layout.with_placements((yield from layout.choosing_hosts()))
    placed = yield from avoiding_impaired_hosts(pool, placed, due)
    return {x.vm: host for host, guests in placed.guests.items() for x in guests if x.vm in due}


def _place_unprotected(
    pool: Pool, layout: Layout, vms: list[Vm]
) -> Work[tuple[HostAssignments, set[VmRef]]]:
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
        yield 1
    placements |= yield from Layout(capacity, layout.guests, tuple(manual)).choosing_hosts()
    return placements, held


def _can_be_fenced(pool: Pool, vm: Vm) -> bool:
    """Return whether the pool can prove, without an operator, that the VM's guest writes no more."""
    host = pool.hosts[vm.resident_on]
    needs_power_off = any(pool.srs[sr].lacks_reservations for sr in srs_of_vm(pool, vm.ref))
    return (host.has_watchdog and not needs_power_off) or bool(host.trusted_fence_device)


def _after_placements(pool: Pool, capacity: HostCapacity, hosts: HostAssignments) -> HostCapacity:
    """Return a capacity whose free PCI devices are those that these placements leave."""
    filled = capacity.without()
    for vm, host in hosts.items() if capacity.devices else ():
        filled.assign(Guest(vm, 0, frozenset(), devices=device_demand(pool, pool.vms[vm])), host)
    return filled


def _refusal(
    vm: Vm, guest: Guest, hosts: frozenset[HostRef], filled: HostCapacity
) -> dict[str, str]:
    """Return the plan entry of a VM that would not be restarted.

    `hosts` are the remaining hosts that could run the VM if it were alone, and `filled` has the
    PCI devices that the other VMs leave free.

    The entry's `error_code` is that of the error which prevents the VM's start, if any. Otherwise
    it is NO_HOSTS_AVAILABLE if `hosts` is empty, PCI_DEVICE_IN_USE if they all lack a free device,
    or else HOST_NOT_ENOUGH_FREE_MEMORY.
    """
    error = restart_error(vm)
    if isinstance(error, OperationBlocked):
        return {"error_code": error.code, "reason": "its blocked_operations contain start"}
    if hosts and all(filled.spare_devices(guest.devices, host) < 0 for host in hosts):
        return {
            "error_code": PciDeviceInUse.code,
            "reason": "no remaining host has a free PCI device",
        }
    shortage = HostNotEnoughFreeMemory if hosts else NoHostsAvailable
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


@call(shell_call, name="get_last_failover", returns=STRING, role=Role.READ_ONLY, has_async=False)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetLastFailover:
    """vmpool extension: return the report of the last failover as JSON, or "" if there is none.

    The report is that of `vmpool ha report --json`. A failover that began more than seven days ago
    is not reported. The caller needs a role for the whole pool.
    """
