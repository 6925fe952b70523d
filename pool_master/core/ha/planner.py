"""The failover plan: whether every protected VM can be restarted when hosts fail.

Rules: never optimistic. A VM counts with what a start reserves for it, and only with hosts on which it may boot now.
A plan for n failures exists if every protected VM can be placed, by the same algorithm as for restarts, whichever n hosts
fail, at once or one after another in any order. For small pools all cases are tried. For large ones a sufficient condition
is used, which may miss a plan but never reports one that does not exist.
"""

import functools
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import combinations
from math import comb, factorial
from typing import Final

from pool_master.core.rules.affinity import members_of
from pool_master.core.rules.disks import disks_of, srs_of_vm, vdi_in
from pool_master.core.rules.placement import (
    guest_to_place,
    lasting_hosts,
    memory_needed,
)
from pool_master.core.rules.replicas import hosts_for_replica, protecting_replicas
from pool_master.core.rules.scheduler import Guest, Room, place
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.xenapi.enums import PowerState
from shared.xenapi.refs import NULL_HOST, HostRef, PbdRef, SrRef

RESTART: Final = "restart"
BEST_EFFORT: Final = "best-effort"
PRIORITIES: Final = (RESTART, BEST_EFFORT, "")
ALIVE: Final = (PowerState.RUNNING, PowerState.PAUSED)

# The placements that trying all cases may take.
PLAY_STEPS_MAX: Final = 30_000


def is_protected(vm: Vm) -> bool:
    """Whether high availability must keep the VM running."""
    config = vm.config
    is_wanted = config.ha_always_run and config.ha_restart_priority == RESTART
    return is_wanted and not config.is_a_template and not vm.is_control_domain


@dataclass(frozen=True, slots=True)
class Layout:
    """What hosts that accept VMs have left, and where protected VMs are.

    `guests` has all hosts that can fail, with their protected VMs; `homeless` are protected VMs without a host.
    """

    room: Room
    guests: Mapping[HostRef, tuple[Guest, ...]]
    homeless: tuple[Guest, ...] = ()

    def __hash__(self) -> int:
        """Return a hash that is quickly made, as each decision asks for a plan."""
        return hash((tuple(self.room.memory.values()), len(self.homeless)))

    def without(self, hosts: Iterable[HostRef]) -> "Layout":
        """Return the layout after the loss of these hosts: their guests have no host."""
        lost = dict.fromkeys(hosts)
        return Layout(
            room=self.room.without(lost),
            guests={host: own for host, own in self.guests.items() if host not in lost},
            homeless=(*self.homeless, *(g for host in lost for g in self.guests.get(host, ()))),
        )

    def all_placed(self) -> "Layout | None":
        """Return the layout after placing all VMs without a host; None if not all can be placed."""
        if not self.homeless:
            return self
        places = place(self.homeless, self.room)
        if places is None:
            return None
        room, guests = self.room.without(), dict(self.guests)
        for guest in self.homeless:
            host = places[guest.vm]
            room.take(guest, host)
            guests[host] = (*guests.get(host, ()), guest)
        return Layout(room, guests)


def guest_of(pool: Pool, vm: Vm) -> Guest:
    """Return a VM as the planner's input; cached until it or the pool's shape changes, as every start asks for all.

    Its VCPUs count, not what they do at the moment: a plan is not made anew for that.
    """
    needed = memory_needed(vm)
    config, home, shape, guest = pool.planned.get(vm.ref, (None, None, None, None))
    is_same = config is vm.config and home == vm.resident_on and shape is pool.shape
    if not (is_same and isinstance(guest, Guest) and guest.need == needed):
        found = [lasting_hosts(pool, vm, srs=srs_without_host(pool, vm))]
        found += [hosts_for_replica(pool, vm, replica) for replica in protecting_replicas(pool, vm)]
        homes = dict.fromkeys(x for hosts in found for x in hosts if pool.hosts[x].enabled)
        guest = guest_to_place(pool, vm, needed, homes)
        guest = replace(guest, cpu=100 * vm.config.VCPUs_max)
        pool.planned[vm.ref] = (vm.config, vm.resident_on, pool.shape, guest)
    assert isinstance(guest, Guest)
    return guest


def srs_without_host(pool: Pool, vm: Vm) -> list[SrRef]:
    """Return the SRs that the VM needs once its host is lost: a CD that only that has is ejected then (vm/replicas.py)."""
    disks = {vdi_in(pool, vbd).config.SR for vbd in disks_of(pool, vm)}

    def is_lost_with_host(sr: SrRef) -> bool:
        hosts = [pool.pbds[PbdRef(ref)].host for ref in pool.linked("SR.PBDs", sr)]
        return sr not in disks and hosts == [vm.resident_on]

    return [sr for sr in srs_of_vm(pool, vm.ref) if not is_lost_with_host(sr)]


def layout_of(pool: Pool) -> Layout:
    """Return the pool's present layout."""
    room = Room({}, members=members_of(pool, pool.vm_groups))
    guests: dict[HostRef, tuple[Guest, ...]] = {}
    for host in pool.hosts.values():
        if pool.is_lost(host.ref):
            continue
        residents = [pool.vms[ref] for ref in pool.residents_of(host.ref)]
        if host.enabled and pool.is_reachable(host.ref):
            metrics = pool.host_metrics[host.metrics]
            free = metrics.memory_total - sum(memory_needed(vm) for vm in residents)
            cpu_used = 100 * sum(vm.config.VCPUs_max for vm in residents)
            room.add(host.ref, free, metrics.cpu_count, cpu_used)
        guests[host.ref] = tuple(
            guest_of(pool, vm) for vm in residents if is_protected(vm) and _home(vm) == host.ref
        )
    homeless = tuple(
        guest_of(pool, vm)
        for vm in pool.vms.values()
        if is_protected(vm) and _home(vm) not in guests
    )
    return Layout(room, guests, homeless)


def _home(vm: Vm) -> HostRef:
    """Return the VM's host, or the one where it is being started."""
    return vm.resident_on if vm.resident_on != NULL_HOST else vm.scheduled_to_be_resident_on


@functools.lru_cache(maxsize=64)
def plan_exists(layout: Layout, failures: int) -> bool:
    """Whether every protected VM can be restarted after the loss of any `failures` hosts.

    Cached, because every decision asks again, and trying all cases takes long: a layout is never changed.
    """
    placed = layout.all_placed()
    if placed is None:
        return False
    if failures <= 0:
        return True
    has_guests = any(placed.guests.values())
    if failures > len(placed.guests) or (has_guests and failures == len(placed.guests)):
        return False
    return (
        not has_guests
        or _has_slots(placed, failures)
        or (_is_small(placed, failures) and _survives(placed, failures))
    )


def max_failures(layout: Layout, at_most: int | None = None) -> int:
    """Return for how many host failures a plan exists, up to `at_most`."""
    limit = len(layout.guests) if at_most is None else min(at_most, len(layout.guests))
    found = 0
    while found < limit and plan_exists(layout, found + 1):
        found += 1
    return found


def _has_slots(layout: Layout, failures: int) -> bool:
    """Whether there is enough room even if every VM were as large as the largest, and the worst hosts failed.

    Slots of that size are counted, on hosts that may boot every protected VM. A moved VM takes at most one slot, wherever it
    is placed, so this also covers failures one after another. Slots on hosts from which a strict group may keep a VM apart
    do not count; where one keeps VMs together, this says nothing.
    """
    everyone = [guest for own in layout.guests.values() for guest in own]
    strict = dict.fromkeys(tie for guest in everyone for tie in guest.ties if tie.is_strict)
    if not all(tie.is_apart for tie in strict):
        return False
    members = layout.room.members
    barred = sum(sum(members.get(tie.group, {}).values()) for tie in strict)
    biggest = max(guest.need for guest in everyone)
    anywhere = frozenset.intersection(*(guest.may_boot_on for guest in everyone))
    slots = {
        host: max(0, room) // biggest
        for host, room in layout.room.memory.items()
        if host in anywhere
    }
    costs = sorted(
        (len(own) + slots.get(host, 0) for host, own in layout.guests.items()), reverse=True
    )
    return sum(costs[:failures]) <= sum(sorted(slots.values(), reverse=True)[barred:])


def _is_small(layout: Layout, failures: int) -> bool:
    # A lower bound of the number of cases. Counting them exactly takes exponential time.
    if factorial(failures) > PLAY_STEPS_MAX:
        return False
    guests = sum(len(own) for own in layout.guests.values())
    return _plays(len(layout.guests), failures) * guests <= PLAY_STEPS_MAX


def _plays(hosts: int, failures: int) -> int:
    """Return the number of ways in which so many of the hosts can fail: some at once, then some more, and so on."""
    if not failures:
        return 1
    return sum(
        comb(hosts, at_once) * _plays(hosts - at_once, failures - at_once)
        for at_once in range(1, failures + 1)
    )


def _survives(layout: Layout, failures: int) -> bool:
    for at_once in range(1, failures + 1):
        for lost in combinations(layout.guests, at_once):
            after = layout.without(lost).all_placed()
            if after is None:
                return False
            left = min(failures - at_once, len(after.guests))
            if left and not _survives(after, left):
                return False
    return True
