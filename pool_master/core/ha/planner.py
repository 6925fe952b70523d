"""The failover plan: whether every protected VM can be restarted when hosts fail.

Rules: never optimistic. A VM counts with what a start reserves for it, and only with hosts on which it may boot now.
A plan for n failures exists if every protected VM can be placed, by the same algorithm as for restarts, whichever n hosts
fail, at once or one after another in any order. For small pools all cases are tried. For large ones a sufficient condition
is used, which may miss a plan but never reports one that does not exist.
"""

import functools
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import combinations
from math import comb, factorial
from operator import attrgetter
from typing import Final

from pool_master.core.rules.affinity import members_of
from pool_master.core.rules.disks import disks_of, srs_of_vm, vdi_in
from pool_master.core.rules.placement import (
    guest_to_place,
    lasting_hosts,
    memory_needed,
)
from pool_master.core.rules.replicas import failover_hosts
from pool_master.core.rules.reservations import reserved_host
from pool_master.core.rules.scheduler import Guest, Places, Room, Tie, place, place_all_or_most
from pool_master.core.rules.vifs import hosts_using, is_internal
from pool_master.core.rules.vm_operations import restart_error
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.xenapi.enums import PowerState
from shared.xenapi.refs import NULL_HOST, HostRef, PbdRef, SrRef, VifRef, VmGroupRef

RESTART: Final = "restart"
BEST_EFFORT: Final = "best-effort"
PRIORITIES: Final = (RESTART, BEST_EFFORT, "")
ALIVE: Final = (PowerState.RUNNING, PowerState.PAUSED)

# The placements that trying all cases may take.
PLAY_STEPS_MAX: Final = 30_000
# VMs of equal size are placed in this order, so that the result does not depend on when they came to their hosts.
_BY_VM: Final = attrgetter("vm")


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

    def without_guests(self, is_removed: Callable[[Guest, HostRef], bool]) -> "Layout":
        """Return the layout in which the selected VMs have left their hosts, and are homeless."""
        room, guests, homeless = self.room.without(), dict(self.guests), [*self.homeless]
        for host, own in self.guests.items():
            if removed := [guest for guest in own if is_removed(guest, host)]:
                guests[host] = tuple(guest for guest in own if not is_removed(guest, host))
                homeless += removed
                for guest in removed if host in room.memory else ():
                    room.take(guest, host, -1)
        return Layout(room, guests, tuple(homeless))

    def places(self) -> Places:
        """Return hosts for as many homeless VMs as possible. Restarts use exactly these hosts."""
        hosts = self.room.memory.keys()
        possible = (guest for guest in self.homeless if not hosts.isdisjoint(guest.may_boot_on))
        return place_all_or_most(sorted(possible, key=_BY_VM), self.room)

    def with_places(self, places: Places) -> "Layout":
        """Return the layout after moving homeless VMs to these hosts."""
        room, guests, homeless = self.room.without(), dict(self.guests), []
        for guest in self.homeless:
            if host := places.get(guest.vm):
                room.take(guest, host)
                guests[host] = (*guests.get(host, ()), guest)
            else:
                homeless.append(guest)
        return Layout(room, guests, tuple(homeless))

    def all_placed(self) -> "Layout | None":
        """Return the layout after placing all VMs without a host; None if not all can be placed."""
        if not self.homeless:
            return self
        places = place(sorted(self.homeless, key=_BY_VM), self.room)
        return None if places is None else self.with_places(places)

    def protectable(self) -> "Layout":
        """Return the layout with homeless VMs placed, without the VMs that no other host could restart.

        One such VM means that there is no failover plan. The others still deserve their capacity.
        """
        placed = self.with_places(self.places()) if self.homeless else self
        guests = {
            host: tuple(x for x in own if len(x.may_boot_on) > (host in x.may_boot_on))
            for host, own in placed.guests.items()
        }
        return Layout(placed.room, guests)


def guest_of(pool: Pool, vm: Vm) -> Guest:
    """Return a VM as the planner's input; cached until it or the pool's shape changes, as every start asks for all.

    Its VCPUs count, not what they do at the moment: a plan is not made anew for that.
    """
    needed = memory_needed(vm)
    config, known_home, shape, guest = pool.planned.get(vm.ref, (None, None, None, None))
    is_same = config is vm.config and known_home == vm.resident_on and shape is pool.shape
    if not (is_same and isinstance(guest, Guest) and guest.need == needed):
        guest = _restart_candidate(pool, vm, needed)
        ties = (*guest.ties, *_network_ties(pool, vm))
        guest = replace(guest, cpu=100 * vm.config.VCPUs_max, ties=ties)
        pool.planned[vm.ref] = (vm.config, vm.resident_on, pool.shape, guest)
    assert isinstance(guest, Guest)
    return guest


def _restart_candidate(pool: Pool, vm: Vm, needed: int) -> Guest:
    """Return the VM with the hosts on which the pool would restart it, regardless of their free memory."""
    if restart_error(vm):
        return guest_to_place(pool, vm, needed, ())
    with_disks = lasting_hosts(pool, vm, srs=srs_without_host(pool, vm))
    with_replica = failover_hosts(pool, vm)
    hosts = (host for host in (*with_disks, *with_replica) if pool.hosts[host].enabled)
    guest = guest_to_place(pool, vm, needed, hosts)
    if with_replica and vm.resident_on == NULL_HOST:
        # A halted VM restarts with its own disks as long as their host is live.
        return replace(guest, preferred=(*with_disks, *guest.preferred))
    return guest


def _network_ties(pool: Pool, vm: Vm) -> list[Tie]:
    """Return a strict group for each of the VM's internal networks, whose VMs must share a host."""
    refs = (pool.vifs[VifRef(ref)].config.network for ref in pool.linked("VM.VIFs", vm.ref))
    return [
        Tie(VmGroupRef(ref), is_apart=False, is_strict=True)
        for ref in dict.fromkeys(refs)
        if is_internal(pool, pool.networks[ref])
    ]


def srs_without_host(pool: Pool, vm: Vm) -> list[SrRef]:
    """Return the SRs that the VM needs once its host is lost: a CD that only that has is ejected then (vm/replicas.py)."""
    disks = {vdi_in(pool, vbd).config.SR for vbd in disks_of(pool, vm)}

    def is_lost_with_host(sr: SrRef) -> bool:
        hosts = [pool.pbds[PbdRef(ref)].host for ref in pool.linked("SR.PBDs", sr)]
        is_gone = all(pool.is_lost(x) and not pool.hosts[x].is_stopped_in_order for x in hosts)
        return sr not in disks and bool(hosts) and (hosts == [vm.resident_on] or is_gone)

    return [sr for sr in srs_of_vm(pool, vm.ref) if not is_lost_with_host(sr)]


def layout_of(pool: Pool) -> Layout:
    """Return the pool's present layout. A VM that waits for its restart counts on its reserved host."""
    room = Room({}, members=members_of(pool, pool.vm_groups))
    for network in pool.networks.values():
        if is_internal(pool, network):
            room.members[VmGroupRef(network.ref)] = dict.fromkeys(hosts_using(pool, network), 1)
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
    homeless = []
    for vm in pool.vms.values():
        if is_protected(vm) and _home(vm) not in guests:
            guest, reserved = guest_of(pool, vm), reserved_host(pool, vm)
            if room.takes(guest, reserved):
                room.take(guest, reserved)
                guests[reserved] = (*guests[reserved], guest)
            else:
                homeless.append(guest)
    return Layout(room, guests, tuple(homeless))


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
        or SlotBound.of(placed).holds(placed, failures)
        or (play_steps(placed, failures) <= PLAY_STEPS_MAX and _survives(placed, failures))
    )


def max_failures(layout: Layout, at_most: int | None = None) -> int:
    """Return for how many host failures a plan exists, up to `at_most`."""
    limit = len(layout.guests) if at_most is None else min(at_most, len(layout.guests))
    found = 0
    while found < limit and plan_exists(layout, found + 1):
        found += 1
    return found


@dataclass(frozen=True, slots=True)
class SlotBound:
    """A sufficient condition for a plan: there is room even if every VM were as large as the largest.

    Slots of that size are counted, on hosts that may boot every protected VM. A moved VM takes at most one slot, wherever it
    is placed, so this also covers failures one after another. Slots on hosts from which a strict group may keep a VM apart
    do not count; where one keeps protected VMs together, this says nothing.

    The fields depend only on the protected VMs, so one object can check many states of free memory.
    """

    slot_size: int
    hosts: frozenset[HostRef]
    strict: Mapping[Tie, list[HostRef]]  # the host of each protected VM, by strict group

    @classmethod
    def of(cls, layout: Layout) -> "SlotBound":
        """Return the condition for a layout that has protected VMs, none of them homeless."""
        everyone = [guest for own in layout.guests.values() for guest in own]
        strict: dict[Tie, list[HostRef]] = {}
        for host, own in layout.guests.items():
            for tie in (tie for guest in own for tie in guest.ties if tie.is_strict):
                strict.setdefault(tie, []).append(host)
        return cls(
            slot_size=max(guest.need for guest in everyone),
            hosts=frozenset.intersection(*(guest.may_boot_on for guest in everyone)),
            strict=strict,
        )

    def holds(self, layout: Layout, failures: int) -> bool:
        """Whether there are enough slots even if the worst hosts fail."""
        barred = 0
        for tie, homes in self.strict.items():
            members = layout.room.members.get(tie.group, {})
            if tie.is_apart:
                barred += sum(members.values())
            elif len(homes) > 1 or any(n and host not in homes for host, n in members.items()):
                return False
        slots = {
            host: max(0, room) // self.slot_size
            for host, room in layout.room.memory.items()
            if host in self.hosts
        }
        costs = sorted(
            (len(own) + slots.get(host, 0) for host, own in layout.guests.items()), reverse=True
        )
        return sum(costs[:failures]) <= sum(sorted(slots.values(), reverse=True)[barred:])


def play_steps(layout: Layout, failures: int) -> int:
    """Return the placements that trying all cases may take; far above PLAY_STEPS_MAX, only a lower bound."""
    # A lower bound of the number of cases. Counting them exactly takes exponential time.
    if factorial(failures) > PLAY_STEPS_MAX:
        return factorial(failures)
    guests = sum(len(own) for own in layout.guests.values())
    return _plays(len(layout.guests), failures) * guests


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
