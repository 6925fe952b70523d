"""Chooses the hosts that are reserved for protected VMs until they have restarted.

The failover plan simulates host failures with `Layout.choose_hosts`. Its result is only true if
real restarts use the same hosts, so they get them from the same function, and keep them while they
wait (rules/scheduling/reservations.py). A reservation moves only if its host can no longer take the
VM, has a condition that affects the VM, or has failed to start the VM.
"""

from collections.abc import Sequence
from dataclasses import replace
from itertools import islice
from typing import Final

from pool_master.core.ha.headroom import remaining_failures
from pool_master.core.ha.planner import (
    Layout,
    checking_plan,
    counting_failures,
    layout_of,
)
from pool_master.core.rules.capacity.impairments import impaired_hosts
from pool_master.core.rules.host_conditions import (
    Effect,
    conditions_of,
    effect_of,
    without_impaired,
)
from pool_master.core.rules.scheduling.scheduler import (
    Guest,
    HostAssignments,
    place_all,
    placing_all,
)
from pool_master.core.schema.streaming import Work, finish
from pool_master.core.state.derived import Index
from pool_master.core.state.ha.restart import Restart
from pool_master.core.state.pool import Pool
from shared.xenapi.refs import HostRef, VmRef

# One decision examines at most this many reservations on hosts with conditions.
IMPAIRED_CHECKS_MAX: Final = 300

_TRIED: Final = Index[Restart]("restarts", lambda x: bool(x.tried))


def plan_restarts(pool: Pool, waiting: Sequence[VmRef]) -> HostAssignments:
    """Return the host to reserve for each of these halted, protected VMs that fits on one."""
    if not waiting:
        return {}
    layout, wanted = layout_of(pool), frozenset(waiting)
    layout = layout.with_placements(layout.choose_hosts(wanted))
    layout = replace(layout, unplaced=tuple(x for x in layout.unplaced if x.vm in wanted))
    layout = finish(avoiding_impaired_hosts(pool, layout, wanted))
    return _avoid_failed_hosts(pool, layout, wanted)


def _avoid_failed_hosts(pool: Pool, layout: Layout, waiting: frozenset[VmRef]) -> HostAssignments:
    """Return the hosts of the waiting VMs, moved off hosts that failed to start them.

    A VM keeps its host if it fits on no untried host, or if it would move to a host whose
    conditions are worse, warnings aside. VMs that a strict group keeps together move together, or
    not at all.
    """
    guests = [x for host_guests in layout.guests.values() for x in host_guests if x.vm in waiting]
    placements = {
        x.vm: host
        for host, host_guests in layout.guests.items()
        for x in host_guests
        if x.vm in waiting
    }
    capacity = layout.capacity.without()
    tried = set(_TRIED.refs(pool))
    for guest in (x for x in guests if x.vm in tried):
        failed = _failed_hosts(pool, guest)
        if placements[guest.vm] not in failed or guest.may_boot_on <= failed:
            continue
        together = frozenset(tie for tie in guest.ties if tie.is_strict and not tie.is_apart)
        unit = [x for x in guests if not together.isdisjoint(x.ties)] if together else [guest]
        for each in unit:
            capacity.assign(each, placements[each.vm], -1)
        untried = [replace(x, may_boot_on=x.may_boot_on - _failed_hosts(pool, x)) for x in unit]
        moved = place_all((with_conditions(pool, x) for x in untried), capacity) or {}
        if not any(_is_worse(pool, vm, host, placements[vm]) for vm, host in moved.items()):
            placements |= moved
        for each in unit:
            capacity.assign(each, placements[each.vm])
    return placements


def avoiding_impaired_hosts(pool: Pool, layout: Layout, waiting: frozenset[VmRef]) -> Work[Layout]:
    """Return the layout with the waiting VMs moved off hosts whose conditions affect them.

    The layout is returned unchanged if the VMs do not all fit, or if fewer host failures could be
    tolerated afterwards.
    """
    affected: dict[VmRef, Guest] = {}
    # The eligible hosts of a VM already account for the conditions that block it.
    hosts = (
        host
        for host in layout.guests
        if any(effect_of(x) is not Effect.BLOCKED for x in conditions_of(pool, host))
    )
    examined = ((host, x) for host in hosts for x in layout.guests[host] if x.vm in waiting)
    for host, reserved in islice(examined, IMPAIRED_CHECKS_MAX):
        guest = with_conditions(pool, reserved)
        others = [x for x in layout.capacity.memory if x in guest.may_boot_on]
        if guest.impaired and host not in without_impaired(others, guest.impaired):
            affected[guest.vm] = guest
        yield 1
    if not affected:
        return layout
    released = replace(layout, unplaced=()).without_guests(lambda guest, _: guest.vm in affected)
    placements = yield from placing_all(affected.values(), released.capacity)
    if placements is None:
        return layout
    moved = released.with_placements(placements)
    failures = yield from counting_failures(layout.protectable_subset(), remaining_failures(pool))
    return moved if (yield from checking_plan(moved.protectable_subset(), failures)) else layout


def _failed_hosts(pool: Pool, guest: Guest) -> frozenset[HostRef]:
    restart = pool.restarts.get(guest.vm)
    return frozenset(restart.tried if restart else ())


def with_conditions(pool: Pool, guest: Guest) -> Guest:
    """Return the planner's guest with the hosts that it should avoid because of their conditions."""
    return replace(guest, impaired=impaired_hosts(pool, pool.vms[guest.vm]))


def _is_worse(pool: Pool, vm: VmRef, host: HostRef, other: HostRef) -> bool:
    """Return whether `host` is more impaired for the VM than `other`, apart from warnings."""
    impaired = impaired_hosts(pool, pool.vms[vm], Effect.DEGRADED)
    return host not in without_impaired([host, other], impaired)
