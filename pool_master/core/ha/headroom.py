"""Keeps automatic starts of unprotected VMs from using the capacity that the failover plan needs.

A pool that tolerates two failures and has lost one host must still survive the second failure. A
best-effort VM therefore starts only on a host where it leaves a plan for the remaining failures.
The same applies to VMs that start with their host or by a schedule. `ha_allow_overcommit` disables
this.

Checking a plan is expensive, and a VM that is held back is checked again in every decision. The
work per decision is therefore limited. A VM that could not be checked waits for a later decision.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from typing import Final

from pool_master.core.ha.plan_bound import PlanBound
from pool_master.core.ha.planner import (
    SIMULATION_STEPS_MAX,
    Layout,
    guest_of,
    layout_of,
    max_failures,
    plan_exists,
    simulation_steps,
)
from pool_master.core.ha.settled_pool import after_operations
from pool_master.core.log.context import Context
from pool_master.core.rules.scheduling.scheduler import DeviceDemand, GroupRule, Guest
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.xenapi.refs import NULL_HOST, HostRef, VmRef

# The budget for all checks of one decision, in the unit of SIMULATION_STEPS_MAX.
CHECK_STEPS_MAX: Final = 2 * SIMULATION_STEPS_MAX


def lost_host_count(pool: Pool) -> int:
    """Return the number of hosts that are declared dead, except after a planned stop.

    Hosts that have never been live do not count.
    """
    candidates = (x for x in pool.hosts.values() if x.has_been_live and not x.has_planned_stop)
    return sum(pool.is_lost(host.ref) for host in candidates)


def remaining_failures(pool: Pool) -> int:
    """Return the number of further host failures that the pool is configured to tolerate."""
    tolerated = min(pool.record.ha_host_failures_to_tolerate, len(pool.hosts))
    return max(0, tolerated - lost_host_count(pool))


class Headroom:
    """The capacity that unprotected VMs may use, during one decision.

    `waiting` are the unprotected VMs that are due for a start. `chance` in [0, 1) selects one of
    them, and one of its hosts, for a check beyond CHECK_STEPS_MAX, so that no VM is skipped
    forever. `layout` replaces the pool's present layout, for a simulated failure. With a `context`,
    a plan that running migrations have suspended is protected too.
    """

    def __init__(
        self,
        pool: Pool,
        waiting: Sequence[VmRef],
        *,
        chance: float,
        layout: Layout | None = None,
        context: Context | None = None,
    ) -> None:
        self._pool = pool
        self._initial = layout
        self._context = context
        self._steps = CHECK_STEPS_MAX
        index, self._chance = divmod(chance * len(waiting), 1)
        self._sampled = waiting[int(index)] if waiting else None
        # The least memory that was refused, by host, groups and devices. Larger VMs fail unchecked.
        self._refused: dict[tuple[HostRef, tuple[GroupRule, ...], DeviceDemand], int] = {}

    @cached_property
    def _layout(self) -> Layout:
        """The layout with the VMs admitted so far. It is built when the first VM needs it."""
        present = (self._initial or layout_of(self._pool)).protectable_subset()
        settled = after_operations(self._pool, self._context) if self._context else None
        if settled is None:
            return present
        layouts = present, layout_of(settled).protectable_subset()
        return max(layouts, key=lambda x: max_failures(x, remaining_failures(self._pool)))

    @cached_property
    def _failures(self) -> int:
        if self._pool.record.ha_allow_overcommit:
            return 0
        return max_failures(self._layout, remaining_failures(self._pool))

    @cached_property
    def _bound(self) -> PlanBound:
        return PlanBound(self._layout.guests)

    def admit(self, vm: Vm, hosts: Sequence[HostRef]) -> HostRef:
        """Reserve the VM's capacity on the first of `hosts` that keeps the failover plan intact.

        Returns:
            That host, on which the caller must start the VM. NULL_HOST if the VM has to wait,
            because no host qualifies or this decision's budget of checks is used up.
        """
        guest = guest_of(self._pool, vm)
        for host in hosts:
            if self._steps > 0 and self._try_reserve(guest, host):
                return host
        if self._steps <= 0 and vm.ref == self._sampled:
            host = hosts[int(self._chance * len(hosts))]
            return host if self._try_reserve(guest, host) else NULL_HOST
        return NULL_HOST

    def _try_reserve(self, guest: Guest, host: HostRef) -> bool:
        """Reserve capacity on the host if the VM fits and a plan remains; return whether it did.

        A refusal for lack of a failover plan is cached. VMs with the same groups and at least as
        much memory are then refused on this host without a check.
        """
        key = host, guest.ties, guest.devices
        if guest.need >= self._refused.get(key, guest.need + 1):
            return False
        if self._layout.capacity.can_place(guest, host):
            after = replace(self._layout, capacity=self._layout.capacity.without())
            after.capacity.assign(guest, host)
            if self._has_plan(after):
                self._layout = after
                return True
            self._refused[key] = guest.need
        return False

    def _has_plan(self, layout: Layout) -> bool:
        if not self._failures or not any(layout.guests.values()):
            return True
        before = self._bound.steps
        unproven = self._bound.unproven_hosts(layout.capacity, self._failures)
        self._steps -= self._bound.steps - before
        if not unproven:
            return True
        if (steps := simulation_steps(layout, self._failures, unproven)) > SIMULATION_STEPS_MAX:
            return False
        self._steps -= steps
        return plan_exists(layout, self._failures)
