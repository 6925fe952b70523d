"""The failover planner: computes whether every protected VM can be restarted when hosts fail.

A plan for n failures exists if the restart algorithm can place every protected VM whichever n hosts
fail, simultaneously or one after another in any order. For small pools, all cases are simulated.
For large pools, a sufficient condition (plan_bound.py) is used, which can miss a plan but never
reports one that does not exist. For one failure, the hosts that it leaves unproven are simulated.

The planner is conservative. Each VM counts with the memory that a start reserves for it, and only
on the hosts on which it could boot now. Of the conditions of hosts, only those that block a start
count. The others are preferences, which restart_plan.py applies if the plan allows it. A VM that
requests PCI devices from groups counts only on hosts on which enough of them are free.

In the planner, "protected" means the restart priority `restart` only. Best-effort VMs are also
subject to self-fencing and are restarted, but no capacity is reserved for them.
"""

import functools
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import combinations
from math import comb, factorial
from operator import attrgetter
from typing import Final, NamedTuple

from pool_master.core.ha.host_guests import HostGuests
from pool_master.core.ha.plan_bound import PlanBound
from pool_master.core.ha.restart_hosts import Requirement, RestartHosts, restart_requirements
from pool_master.core.ha.restricted_vms import Restrictions
from pool_master.core.rules.allowed.vm_operations import restart_error
from pool_master.core.rules.capacity.impairments import usage_of, without_blocked_hosts
from pool_master.core.rules.capacity.placement import (
    allocatable_memory,
    eligible_hosts,
    guest_to_place,
    memory_needed,
)
from pool_master.core.rules.hardware.compatibility import (
    BootPreferences,
    avoided_hosts,
    boot_preferences,
)
from pool_master.core.rules.hardware.pci import device_demand, free_devices
from pool_master.core.rules.managed_state import is_test_vm
from pool_master.core.rules.networks.vifs import hosts_using, is_internal
from pool_master.core.rules.replica_queries import failover_hosts, protecting_replicas
from pool_master.core.rules.scheduling.affinity import (
    count_members,
    group_rules_of,
    preferred_hosts,
)
from pool_master.core.rules.scheduling.reservations import RESTARTS_BY_HOST, reserved_vms
from pool_master.core.rules.scheduling.scheduler import (
    GroupRule,
    Guest,
    HostAssignments,
    HostCapacity,
    placing_all,
    placing_all_or_most,
    placing_greedily,
)
from pool_master.core.rules.storage.disks import disks_of, srs_of_vm, vdi_in
from pool_master.core.schema.streaming import Work, finish
from pool_master.core.state.derived import Index, cached, refresh_inputs
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.xenapi.enums import PowerState
from shared.xenapi.refs import (
    NULL_HOST,
    HostRef,
    NetworkRef,
    PbdRef,
    SrRef,
    VifRef,
    VmGroupRef,
    VmRef,
)

RESTART: Final = "restart"
BEST_EFFORT: Final = "best-effort"
PRIORITIES: Final = (RESTART, BEST_EFFORT, "")
ALIVE: Final = (PowerState.RUNNING, PowerState.PAUSED)

# The maximum number of VM placements in a simulation of host failures.
SIMULATION_STEPS_MAX: Final = 30_000
# In a large pool, a placement counts as one more step for this many hosts that it compares.
HOSTS_PER_STEP: Final = 8
# The order among VMs of equal size. It makes the result independent of when they reached their
# hosts.
_BY_VM: Final = attrgetter("vm")


def is_protected(vm: Vm) -> bool:
    """Return whether HA must keep the VM running: priority `restart` with `ha_always_run` set.

    Best-effort VMs, templates, test VMs and control domains do not count.
    """
    config = vm.config
    is_wanted = config.ha_always_run and config.ha_restart_priority == RESTART
    return is_wanted and not (config.is_a_template or vm.is_control_domain or is_test_vm(vm))


_PROTECTED: Final = Index("vms", is_protected)


@dataclass(frozen=True, slots=True)
class Layout:
    """The planner's model of a pool: the free capacity and the location of the protected VMs.

    Attributes:
        capacity: the free capacity of the hosts that accept VMs.
        guests: every host that can still fail, with its protected VMs.
        unplaced: the protected VMs that have no host.
    """

    capacity: HostCapacity
    guests: Mapping[HostRef, tuple[Guest, ...]]
    unplaced: tuple[Guest, ...] = ()

    def __hash__(self) -> int:
        """Return a hash that is cheap to compute, because every decision looks up a cached plan."""
        return hash((tuple(self.capacity.memory.values()), len(self.unplaced)))

    def without_hosts(self, hosts: Iterable[HostRef]) -> Layout:
        """Return the layout after these hosts have failed. Their protected VMs become unplaced."""
        lost = dict.fromkeys(hosts)
        return Layout(
            capacity=self.capacity.without(lost),
            guests={
                host: host_guests for host, host_guests in self.guests.items() if host not in lost
            },
            unplaced=(*self.unplaced, *(g for host in lost for g in self.guests.get(host, ()))),
        )

    def without_guests(self, is_removed: Callable[[Guest, HostRef], bool]) -> Layout:
        """Return the layout in which the VMs selected by `is_removed(guest, host)` are unplaced.

        Their capacity is released on their hosts.
        """
        capacity, guests, unplaced = self.capacity.without(), dict(self.guests), [*self.unplaced]
        for host, host_guests in self.guests.items():
            if removed := [guest for guest in host_guests if is_removed(guest, host)]:
                guests[host] = tuple(guest for guest in host_guests if not is_removed(guest, host))
                unplaced += removed
                for guest in removed if host in capacity.memory else ():
                    capacity.assign(guest, host, -1)
        return Layout(capacity, guests, tuple(unplaced))

    def choose_hosts(self, only: Container[VmRef] | None = None) -> HostAssignments:
        """Return the result of `choosing_hosts`."""
        return finish(self.choosing_hosts(only))

    def choosing_hosts(self, only: Container[VmRef] | None = None) -> Work[HostAssignments]:
        """Return hosts for as many unplaced VMs as possible. Real restarts use exactly these hosts.

        With `only`, the other unplaced VMs get no host, but memory is still held for them.
        """
        hosts = self.capacity.memory.keys()
        wanted = (guest for guest in self.unplaced if only is None or guest.vm in only)
        possible = sorted((x for x in wanted if not hosts.isdisjoint(x.may_boot_on)), key=_BY_VM)
        found = yield from self._placing_around_held_memory(possible)
        return found or (yield from placing_all_or_most(possible, self.capacity))

    def _placing_around_held_memory(self, guests: list[Guest]) -> Work[HostAssignments | None]:
        return Restrictions(self.capacity, self.guests, self.unplaced).placing(guests)

    def with_placements(self, placements: HostAssignments) -> Layout:
        """Return the layout after the unplaced VMs have been assigned to the given hosts."""
        capacity, guests, unplaced = self.capacity.without(), dict(self.guests), []
        for guest in self.unplaced:
            if host := placements.get(guest.vm):
                capacity.assign(guest, host)
                guests[host] = (*guests.get(host, ()), guest)
            else:
                unplaced.append(guest)
        return Layout(capacity, guests, tuple(unplaced))

    def with_all_placed(self) -> Layout | None:
        """Return the result of `placing_all`."""
        return finish(self.placing_all())

    def placing_all(self) -> Work[Layout | None]:
        """Return the layout with every unplaced VM assigned to a host, or None if they do not fit."""
        if not self.unplaced:
            return self
        guests = sorted(self.unplaced, key=_BY_VM)
        found = yield from self._placing_around_held_memory(guests)
        placements = found or (yield from placing_all(guests, self.capacity))
        return None if placements is None else self.with_placements(placements)

    def protectable_subset(self) -> Layout:
        """Return the layout reduced to the VMs that have a host and could restart on another one.

        Unplaced VMs are placed first, and dropped if they do not fit. A single VM that cannot fail
        over means that there is no failover plan, but capacity must still be reserved for the
        others.
        """
        placed = self.with_placements(self.choose_hosts()) if self.unplaced else self
        guests = {
            host: own
            if HostGuests.of(own).are_all_mobile
            else tuple(x for x in own if len(x.may_boot_on) > (host in x.may_boot_on))
            for host, own in placed.guests.items()
        }
        return Layout(placed.capacity, guests)


class _Resident(NamedTuple):
    """The planner's facts about a VM, which most changes of hosts do not affect.

    Attributes:
        guest: the VM. Unless `requirements` is None, its eligible and avoided hosts are missing.
        preferences: its pinned machine type, and whether it boots with GRUB.
        home: its current or scheduled host if it is protected, and otherwise None.
    """

    guest: Guest
    requirements: tuple[Requirement, ...] | None
    preferences: BootPreferences
    home: HostRef | None


class _HostSize(NamedTuple):
    """A host's allocatable memory in bytes, and its number of CPUs."""

    memory: int
    cpu: int


class _HostVms(NamedTuple):
    """The memory and CPUs of all VMs that count on a host, and the host's protected VMs."""

    memory: int
    cpu: int
    guests: HostGuests


def guest_of(pool: Pool, vm: Vm) -> Guest:
    """Return the VM in the form that the planner and the scheduler take as input.

    CPU demand is the number of VCPUs, so that changes in load do not invalidate a plan.
    """
    is_stored = pool.vms.get(vm.ref) is vm
    resident = _stored_resident(pool, vm.ref) if is_stored else _resident(pool, vm)
    return next(_guests_of(pool, [resident]))


class StartableHosts:
    """Finds supersets of the hosts on which halted VMs could boot, without checking each host."""

    def __init__(self, pool: Pool) -> None:
        self._pool, self._hosts = pool, RestartHosts(pool)
        self._known: dict[tuple[Requirement, ...], frozenset[HostRef]] = {}

    def of(self, vm: VmRef) -> frozenset[HostRef]:
        """Return the hosts for a VM. Free memory and VM groups are not considered."""
        guest, requirements, _, _ = _stored_resident(self._pool, vm)
        if requirements is None:
            return guest.may_boot_on
        if (hosts := self._known.get(requirements)) is None:
            hosts = self._known[requirements] = self._hosts.meeting_now(requirements)
        return hosts


def _guests_of(pool: Pool, residents: Iterable[_Resident]) -> Iterator[Guest]:
    """Yield the guest of each VM, completed with its eligible and avoided hosts."""
    eligible = RestartHosts(pool)
    avoided: dict[BootPreferences, frozenset[HostRef]] = {}
    for guest, requirements, preferences, _ in residents:
        if requirements is None:
            yield guest
            continue
        if preferences not in avoided:
            avoided[preferences] = avoided_hosts(pool, preferences)
        hosts = eligible.meeting(requirements)
        yield Guest(
            guest.vm,
            guest.need,
            hosts,
            guest.cpu,
            guest.preferred,
            guest.ties,
            avoided[preferences],
            (),
            guest.devices,
        )


@cached
def _stored_resident(pool: Pool, vm: VmRef) -> _Resident:
    return _resident(pool, pool.vms[vm])


def _resident(pool: Pool, vm: Vm) -> _Resident:
    needed, cpu = memory_needed(vm), 100 * vm.config.VCPUs_max
    ties = (*group_rules_of(pool, vm), *_internal_network_rules(pool, vm))
    requirements = None
    if not (restart_error(vm) or protecting_replicas(pool, vm)):
        requirements = restart_requirements(pool, vm, srs_needed_for_failover(pool, vm))
    if requirements is None:
        guest = replace(_restart_candidate(pool, vm, needed), cpu=cpu, ties=ties)
    else:
        guest = Guest(vm.ref, needed, frozenset(), cpu, preferred_hosts(pool, vm), ties)
    if devices := device_demand(pool, vm):
        guest = replace(guest, devices=devices)
    home = _assigned_host(vm) if is_protected(vm) else None
    return _Resident(guest, requirements, boot_preferences(vm.config), home)


def _restart_candidate(pool: Pool, vm: Vm, needed: int) -> Guest:
    """Return the VM as a `Guest`, with the enabled hosts on which it could be restarted.

    These hosts have access to its disks or its replica; their free memory is ignored. There are
    none if the VM's start is not allowed. `needed` is the memory that the VM needs, in bytes.
    """
    if restart_error(vm):
        return guest_to_place(pool, vm, needed, (), ignores_conditions=True)
    srs = srs_needed_for_failover(pool, vm)
    with_disks, with_replica = eligible_hosts(pool, vm, srs=srs), failover_hosts(pool, vm)
    hosts = [host for host in (*with_disks, *with_replica) if pool.hosts[host].takes_work]
    for replica in protecting_replicas(pool, vm) if with_replica else ():
        srs += srs_of_vm(pool, replica.ref)
    hosts = without_blocked_hosts(pool, hosts, usage_of(pool, vm, srs))
    guest = guest_to_place(pool, vm, needed, hosts, ignores_conditions=True)
    if with_replica and vm.resident_on == NULL_HOST:
        # A halted VM restarts with its own disks as long as their host is live.
        return replace(guest, preferred=(*with_disks, *guest.preferred))
    return guest


def _internal_network_rules(pool: Pool, vm: Vm) -> list[GroupRule]:
    """Return a strict group for each of the VM's internal networks, whose VMs must share a host."""
    refs = (pool.vifs[VifRef(ref)].config.network for ref in pool.linked_refs("VM.VIFs", vm.ref))
    return [
        GroupRule(VmGroupRef(ref), is_apart=False, is_strict=True)
        for ref in dict.fromkeys(refs)
        if _is_internal(pool, ref)
    ]


@cached
def _is_internal(pool: Pool, network: NetworkRef) -> bool:
    return is_internal(pool, pool.networks[network])


def srs_needed_for_failover(pool: Pool, vm: Vm) -> list[SrRef]:
    """Return the SRs that the VM needs in order to restart after its host has failed.

    A restart boots the VM, so it needs no memory image. An SR that holds only a CD of the VM is left
    out if only the VM's host or failed hosts can reach it, because the failover ejects that CD
    (host_replication/failover.py). The host of a VM that is starting or resuming is its scheduled
    host.
    """
    disks, home = {vdi_in(pool, vbd).config.SR for vbd in disks_of(pool, vm)}, _assigned_host(vm)
    srs = srs_of_vm(pool, vm.ref, with_memory=False)
    return [sr for sr in srs if sr in disks or not _is_lost_with_host(pool, sr, home)]


@cached
def _is_lost_with_host(pool: Pool, sr: SrRef, home: HostRef) -> bool:
    hosts = _connected_hosts(pool, sr)
    is_gone = all(pool.is_lost(x) and not pool.hosts[x].has_planned_stop for x in hosts)
    return bool(hosts) and (hosts == [home] or is_gone)


@cached
def _connected_hosts(pool: Pool, sr: SrRef) -> list[HostRef]:
    return [pool.pbds[PbdRef(ref)].host for ref in pool.linked_refs("SR.PBDs", sr)]


def layout_of(pool: Pool) -> Layout:
    """Return the pool's current layout. A VM that awaits its restart counts on its reserved host.

    The work grows with the number of hosts, and with the VMs of the hosts that have changed.
    """
    capacity = HostCapacity({}, members=dict(_group_members(pool)), devices=free_devices(pool))
    guests: dict[HostRef, tuple[Guest, ...]] = {}
    for host, size in _host_sizes(pool).items():
        memory, cpu, guests[host] = _host_vms(pool, host)
        if size is not None:
            capacity.add(host, size.memory - memory, size.cpu, cpu)
    for host in RESTARTS_BY_HOST.keys(pool):
        fitting = []
        for guest in _reserved_guests(pool, host) if host in capacity.memory else ():
            if capacity.can_place(guest, host):
                capacity.assign(guest, host)
                fitting.append(guest)
        if fitting:
            guests[host] = (*guests[host], *fitting)
    unplaced = (_stored_resident(pool, ref) for ref in _without_host(pool, guests))
    return Layout(capacity, guests, tuple(_guests_of(pool, unplaced)))


def prepare_layout(pool: Pool) -> Iterator[object]:
    """Compute the cached parts of `layout_of`, and yield after each. The pool may change meanwhile."""
    yield from refresh_inputs(pool, _host_vms)
    for host in list(pool.hosts):
        yield _host_vms(pool, host)
    for host in RESTARTS_BY_HOST.keys(pool):
        yield _reserved_guests(pool, host)
    for ref in RESTARTS_BY_HOST.refs(pool, NULL_HOST):
        yield ref in pool.vms and _stored_resident(pool, ref)
    yield _group_members(pool)
    yield from refresh_inputs(pool, free_devices)
    yield _PROTECTED.total(pool)


def protecting_only(pool: Pool, refs: Iterable[VmRef]) -> Work[Layout]:
    """Return the layout that the pool would have if only these VMs had the priority `restart`."""
    present, wanted = layout_of(pool), dict[VmRef, Guest]()
    for vm in (pool.vms[ref] for ref in refs):
        config = with_changes(vm.config, ha_restart_priority=RESTART, ha_always_run=True)
        if is_protected(with_changes(vm, config=config)):
            wanted[vm.ref] = guest_of(pool, vm)
        yield 1
    capacity, guests = present.capacity.without(), {}
    for host, host_guests in present.guests.items():
        residents = pool.residents_of(host)
        own = [x for x in residents if _assigned_host(pool.vms[x]) == host]
        for guest in (x for x in host_guests if x.vm not in residents):  # It has a reservation.
            own.append(guest.vm)
            if guest.vm not in wanted:
                capacity.assign(guest, host, -1)
        guests[host] = HostGuests([wanted.pop(ref) for ref in own if ref in wanted])
        yield len(own)
    return Layout(capacity, guests, tuple(wanted.values()))


def _without_host(pool: Pool, guests: Mapping[HostRef, tuple[Guest, ...]]) -> list[VmRef]:
    """Return the protected VMs that are not among `guests`, in the pool's order."""
    if sum(map(len, guests.values())) == _PROTECTED.total(pool):
        return []
    placed = {guest.vm for own in guests.values() for guest in own}
    return [ref for ref in _PROTECTED.refs(pool) if ref not in placed]


@cached
def _host_sizes(pool: Pool) -> dict[HostRef, _HostSize | None]:
    """Return the hosts that can still fail, with their size if they accept VMs."""
    return {
        x.ref: _HostSize(allocatable_memory(pool, x.ref), pool.host_metrics[x.metrics].cpu_count)
        if x.takes_work and pool.is_reachable(x.ref)
        else None
        for x in pool.hosts.values()
        if not pool.is_lost(x.ref)
    }


@cached
def _host_vms(pool: Pool, host: HostRef) -> _HostVms:
    residents = [_stored_resident(pool, ref) for ref in pool.residents_of(host)]
    return _HostVms(
        memory=sum(x.guest.need for x in residents),
        cpu=sum(x.guest.cpu for x in residents),
        guests=HostGuests(_guests_of(pool, (x for x in residents if x.home == host))),
    )


@cached
def _reserved_guests(pool: Pool, host: HostRef) -> tuple[Guest, ...]:
    """Return the protected VMs for whose restarts the host is reserved."""
    residents = (_stored_resident(pool, vm.ref) for vm in reserved_vms(pool, host))
    return tuple(_guests_of(pool, (x for x in residents if x.home == NULL_HOST)))


@cached
def _group_members(pool: Pool) -> dict[VmGroupRef, dict[HostRef, int]]:
    members = {group: _members_of(pool, group) for group in pool.vm_groups}
    for network in pool.networks:
        if _is_internal(pool, network):
            members[VmGroupRef(network)] = _users_of(pool, network)
    return members


@cached
def _members_of(pool: Pool, group: VmGroupRef) -> dict[HostRef, int]:
    return count_members(pool, [group])[group]


@cached
def _users_of(pool: Pool, network: NetworkRef) -> dict[HostRef, int]:
    return dict.fromkeys(hosts_using(pool, pool.networks[network]), 1)


def _assigned_host(vm: Vm) -> HostRef:
    """Return the host on which the VM runs or is being started, or NULL_HOST."""
    return vm.resident_on if vm.resident_on != NULL_HOST else vm.scheduled_to_be_resident_on


def plan_exists(layout: Layout, failures: int) -> bool:
    """Return the result of `checking_plan`."""
    return finish(checking_plan(layout, failures))


def checking_plan(layout: Layout, failures: int) -> Work[bool]:
    """Return whether every protected VM can be restarted after any `failures` hosts have failed.

    The result is cached, because every decision needs it and the simulation is slow. The layout
    must therefore not be modified afterwards.

    The result is False if the pool is too large to simulate and `PlanBound` does not hold, even
    though a plan may exist.
    """
    verdict = _cached_verdict(layout, failures)
    if not verdict:
        verdict[:] = [(yield from _has_plan(layout, failures))]
    return verdict[0]


@functools.lru_cache(maxsize=64)
def _cached_verdict(_layout: Layout, _failures: int) -> list[bool]:
    """Return the list in which the first check that finishes stores its result."""
    return []


def _has_plan(layout: Layout, failures: int) -> Work[bool]:
    placed = yield from layout.placing_all()
    if placed is None:
        return False
    if failures <= 0:
        return True
    has_guests = any(placed.guests.values())
    if failures > len(placed.guests) or (has_guests and failures == len(placed.guests)):
        return False
    return (yield from _is_proven(placed, failures))


def _is_proven(placed: Layout, failures: int) -> Work[bool]:
    """Return whether the bound, or a simulation within its limit, shows that a plan exists."""
    unproven = PlanBound(placed.guests).unproven_hosts(placed.capacity, failures)
    if not unproven:
        return True
    if simulation_steps(placed, failures, unproven) > SIMULATION_STEPS_MAX:
        return False
    if _exhaustive_steps(placed, failures) <= SIMULATION_STEPS_MAX:
        return (yield from _survives(placed, failures))
    for case in (placed.without_hosts([host]) for host in unproven):
        if not (yield from placing_greedily(sorted(case.unplaced, key=_BY_VM), case.capacity)):
            return False
    return True


def max_failures(layout: Layout, at_most: int | None = None) -> int:
    """Return the result of `counting_failures`."""
    return finish(counting_failures(layout, at_most))


def counting_failures(layout: Layout, at_most: int | None = None) -> Work[int]:
    """Return the largest number of host failures for which a plan exists, up to `at_most`."""
    limit = len(layout.guests) if at_most is None else min(at_most, len(layout.guests))
    found = 0
    while found < limit and (yield from checking_plan(layout, found + 1)):
        found += 1
        yield len(layout.guests)  # The bound examines each host.
    return found


def simulation_steps(layout: Layout, failures: int, unproven: Sequence[HostRef]) -> int:
    """Return the cost of the simulation that decides about a plan if hosts are `unproven`.

    In a large pool, only single failures of those hosts are simulated, without backtracking.
    """
    steps = _exhaustive_steps(layout, failures)
    if steps <= SIMULATION_STEPS_MAX or failures > 1:
        return steps
    placements = sum(len(layout.guests[host]) for host in unproven)
    return placements * (1 + len(layout.guests) // HOSTS_PER_STEP)


def _exhaustive_steps(layout: Layout, failures: int) -> int:
    """Return the maximum number of VM placements needed to simulate all cases of host failure.

    Far above SIMULATION_STEPS_MAX, the result is only a lower bound.
    """
    # A lower bound of the number of cases. Counting them exactly takes exponential time.
    if factorial(failures) > SIMULATION_STEPS_MAX:
        return factorial(failures)
    guests = sum(len(host_guests) for host_guests in layout.guests.values())
    hosts = len(layout.guests)
    # Each case copies the capacity of all hosts, however few VMs it places.
    return _count_failure_sequences(hosts, failures) * max(guests, hosts // HOSTS_PER_STEP)


def _count_failure_sequences(hosts: int, failures: int) -> int:
    """Return the number of ways in which `failures` of the hosts can fail, in one or more groups."""
    if not failures:
        return 1
    return sum(
        comb(hosts, group_size)
        * _count_failure_sequences(hosts - group_size, failures - group_size)
        for group_size in range(1, failures + 1)
    )


def _survives(layout: Layout, failures: int) -> Work[bool]:
    """Return whether all protected VMs can be placed in every sequence of `failures` host failures."""
    for group_size in range(1, failures + 1):
        for lost in combinations(layout.guests, group_size):
            case = layout.without_hosts(lost)
            guests = sorted(case.unplaced, key=_BY_VM)
            # After the last failure any placement will do, and this one is the cheapest to find.
            if group_size == failures and (yield from placing_greedily(guests, case.capacity)):
                continue
            if (after := (yield from case.placing_all())) is None:
                return False
            remaining = min(failures - group_size, len(after.guests))
            if remaining and not (yield from _survives(after, remaining)):
                return False
    return True
