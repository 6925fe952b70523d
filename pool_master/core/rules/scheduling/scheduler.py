"""The scheduler: chooses hosts for one starting VM, or for the VMs of a failed or evacuated host.

It works on plain values, not on the pool's records. The rules, in order of priority:

1. The host must be allowed for the VM, have enough memory and free PCI devices, and violate no
   strict group.
2. The host should have no condition that affects the VM, and offer the VM's machine type.
3. The host should be the VM's most preferred host.
4. The host should violate the VM's affinity and anti-affinity groups as little as possible.
5. The host should be in the lowest band of CPU load. Within a band, it should have the most free
   memory. A band is a fifth of the host's CPUs for a VM that starts, and all its CPUs in plans for
   failovers and evacuations, where packing the memory matters more.

Only the first rule is mandatory. The others are relaxed if guests would otherwise not fit.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from pool_master.core.rules.host_conditions import without_impaired
from pool_master.core.schema.streaming import VMS_PER_STEP, Work, finish
from shared.xenapi.refs import HostRef, PciGroupRef, VmGroupRef, VmRef

# The step limit of the backtracking search, which runs if greedy placement fails.
SEARCH_STEPS_MAX: Final = 2_000
# Larger than the memory of any host in bytes, so that CPU load dominates the score.
_CPU_LOAD_PENALTY: Final = 2**60
# The number of load bands between an idle and a fully used host. Hosts in one band count as equally
# loaded, so that simultaneous starts are spread over them.
FINE_BANDS: Final = 5
COARSE_BANDS: Final = 1

# The number of PCI devices that a VM needs from each group, sorted.
DeviceDemand = tuple[tuple[PciGroupRef, int], ...]
# The number of free PCI devices of each group on each host.
FreeDevices = Mapping[PciGroupRef, Mapping[HostRef, int]]


class GroupRule(NamedTuple):
    """A VM's membership in an anti-affinity (`is_apart`) or affinity group.

    A strict rule is never violated.
    """

    group: VmGroupRef
    is_apart: bool = True
    is_strict: bool = False


@dataclass(frozen=True, slots=True)
class Guest:
    """A VM to place.

    `need` is its memory in bytes, and `cpu` its CPU usage in percent of one CPU. `may_boot_on` are
    the eligible hosts, `preferred` its preferred hosts (best first), and `ties` its group rules.
    `avoided` are the hosts that lack its machine type. `impaired` has the hosts with each condition
    that affects the VM, the most severe condition first. `devices` are the PCI devices that it
    needs from groups.
    """

    vm: VmRef
    need: int
    may_boot_on: frozenset[HostRef]
    cpu: int = 0
    preferred: tuple[HostRef, ...] = ()
    ties: tuple[GroupRule, ...] = ()
    avoided: frozenset[HostRef] = frozenset()
    impaired: tuple[frozenset[HostRef], ...] = ()
    devices: DeviceDemand = ()


HostAssignments = dict[VmRef, HostRef]
# The number of VMs of each group on each host.
MemberCounts = Mapping[VmGroupRef, Mapping[HostRef, int]]


def violates_strict_group(ties: Iterable[GroupRule], members: MemberCounts, host: HostRef) -> bool:
    """Return whether placing a VM with these group rules on the host would violate a strict group."""
    for group, is_apart, is_strict in ties:
        mates = members.get(group, {}) if is_strict else {}
        if mates.get(host, 0) if is_apart else any(mates.values()) and not mates.get(host, 0):
            return True
    return False


def count_violations(ties: Iterable[GroupRule], members: MemberCounts, host: HostRef) -> int:
    """Return how many group members would conflict with placing a VM on this host.

    These are the anti-affinity members on this host, and the affinity members on other hosts.
    """
    wrong = 0
    for group, is_apart, _ in ties:
        mates = members.get(group, {})
        here = mates.get(host, 0)
        wrong += here if is_apart else sum(mates.values()) - here
    return wrong


@dataclass(slots=True)
class HostCapacity:
    """The free capacity of a set of hosts, which is updated as guests are placed.

    Attributes:
        memory: the free bytes per host; negative if the host is overcommitted.
        cpu_total: the CPU capacity per host, in percent of one CPU.
        cpu_used: the CPU usage per host, in the same unit.
        members: the number of VMs of each group on each host. Copies share a group's counts, so
            a change replaces them.
        score: ranks the hosts, highest first. A lower band of CPU load wins; then more free memory.
        bands: the number of load bands into which a host's CPU capacity is divided.
        devices: the free PCI devices. A change replaces the whole mapping, which copies share.
    """

    memory: dict[HostRef, int]
    cpu_total: dict[HostRef, int] = field(default_factory=dict)
    cpu_used: dict[HostRef, int] = field(default_factory=dict)
    members: dict[VmGroupRef, dict[HostRef, int]] = field(default_factory=dict)
    score: dict[HostRef, int] = field(default_factory=dict)
    bands: int = COARSE_BANDS
    devices: FreeDevices = field(default_factory=dict)

    def __post_init__(self) -> None:
        """Score the hosts by their free memory alone, if no scores were given."""
        self.score = self.score or dict(self.memory)

    def add(self, host: HostRef, memory: int, cpu_count: int, cpu_used: int) -> None:
        """Add a host with its free memory (bytes), CPU count and CPU usage (percent of one CPU)."""
        self.memory[host], self.cpu_total[host] = memory, max(1, cpu_count) * 100
        self.cpu_used[host] = cpu_used
        self.score[host] = (
            memory - cpu_used * self.bands // self.cpu_total[host] * _CPU_LOAD_PENALTY
        )

    def without(self, hosts: Iterable[HostRef] = ()) -> HostCapacity:
        """Return an independent copy without these hosts and the group members on them."""
        copy = HostCapacity(
            dict(self.memory),
            self.cpu_total,
            dict(self.cpu_used),
            dict(self.members),
            dict(self.score),
            self.bands,
            self.devices,
        )
        for host in hosts:
            copy.memory.pop(host, None)
            copy.score.pop(host, None)
            for group in [group for group, mates in copy.members.items() if host in mates]:
                copy.members[group] = {x: n for x, n in copy.members[group].items() if x != host}
        return copy

    def assign(self, guest: Guest, host: HostRef, count: int = 1) -> None:
        """Charge the guest's resources to the host. A `count` of -1 undoes that."""
        self.memory[host] -= count * guest.need
        if total := self.cpu_total.get(host, 0):
            self.cpu_used[host] = used = self.cpu_used[host] + count * guest.cpu
            self.score[host] = self.memory[host] - used * self.bands // total * _CPU_LOAD_PENALTY
        else:
            self.score[host] = self.memory[host]
        for tie in guest.ties:
            mates = self.members.get(tie.group, {})
            self.members[tie.group] = {**mates, host: mates.get(host, 0) + count}
        for group, number in guest.devices:
            free = self.devices.get(group, {})
            left = {**free, host: free.get(host, 0) - count * number}
            self.devices = {**self.devices, group: left}

    def spare_devices(self, demand: DeviceDemand, host: HostRef) -> int:
        """Return the fewest devices that a demand leaves in any of its groups; negative if unmet."""
        left = (self.devices.get(group, {}).get(host, 0) - number for group, number in demand)
        return min(left, default=0)

    def charge(self, host: HostRef, memory: int) -> None:
        """Reduce the host's free memory by this number of bytes."""
        self.memory[host] -= memory
        self.score[host] -= memory

    def can_place(self, guest: Guest, host: HostRef) -> bool:
        """Return whether the host is eligible, has the resources, and violates no strict group."""
        fits = self.memory.get(host, -1) >= guest.need and host in guest.may_boot_on
        if guest.devices and self.spare_devices(guest.devices, host) < 0:
            return False
        return fits and not violates_strict_group(guest.ties, self.members, host)

    def best_for(self, guest: Guest) -> list[HostRef]:
        """Return the hosts that are equally best for the guest; empty if none fits.

        Among the hosts that fit, the least impaired win, then those with the guest's machine type,
        then its most preferred host, then the hosts with the fewest group violations.
        CPU load and spare memory are not compared.
        """
        need, eligible, ties = guest.need, guest.may_boot_on, guest.ties
        fitting = [host for host, free in self.memory.items() if free >= need and host in eligible]
        if guest.devices:
            fitting = [host for host in fitting if self.spare_devices(guest.devices, host) >= 0]
        if ties:
            fitting = [
                host for host in fitting if not violates_strict_group(ties, self.members, host)
            ]
        if guest.impaired:
            fitting = without_impaired(fitting, guest.impaired)
        if guest.avoided:
            fitting = [host for host in fitting if host not in guest.avoided] or fitting
        for host in guest.preferred:
            if host in fitting:
                return [host]
        if ties and fitting:
            violations = {host: count_violations(ties, self.members, host) for host in fitting}
            least = min(violations.values())
            fitting = [host for host in fitting if violations[host] == least]
        return fitting

    def choose(self, guest: Guest, chance: float = 0.0) -> HostRef | None:
        """Return a host for the guest, or None if none fits. The capacity is not changed.

        `chance` is a random number in [0, 1). It selects index floor(n * chance^2) among the n best
        hosts with the lowest CPU load, ordered by free memory.
        """
        best = self.best_for(guest)
        if not best:
            return None
        if not chance:
            return max(best, key=self.score.__getitem__)
        ranked = sorted(best, key=self.score.__getitem__, reverse=True)
        least = self.score[ranked[0]] // _CPU_LOAD_PENALTY
        least_loaded = [host for host in ranked if self.score[host] // _CPU_LOAD_PENALTY == least]
        return least_loaded[int(len(least_loaded) * chance * chance)]

    def explain_choice(self, guest: Guest, host: HostRef) -> str:
        """Return the reason for placing the guest on this host, as a clause about the VM.

        The result is "" if no rule applies, so that only the free capacity has decided.
        """
        fitting = [other for other in self.memory if self.can_place(guest, other)]
        if host in guest.preferred:
            return "it prefers this host"
        if fitting == [host]:
            return "no other host can take it"
        if without_impaired(fitting, guest.impaired) == [host]:
            return "no other healthy host can take it"
        if [other for other in fitting if other not in guest.avoided] == [host]:
            return "no other host that can take it offers its machine type"
        violations = {other: count_violations(guest.ties, self.members, other) for other in fitting}
        missed = "none of its preferred hosts can take it, and " if guest.preferred else ""
        if violations and violations.get(host, 0) < max(violations.values()):
            return f"{missed}this host best satisfies its VM groups"
        return missed and f"{missed}this host has the most free capacity"


def place_all(guests: Iterable[Guest], capacity: HostCapacity) -> HostAssignments | None:
    """Return the result of `placing_all`."""
    return finish(placing_all(guests, capacity))


def placing_all(guests: Iterable[Guest], capacity: HostCapacity) -> Work[HostAssignments | None]:
    """Return a host for every guest, or None if no complete placement is found.

    If `placing_greedily` fails, a backtracking search runs for a limited number of steps. As a last
    resort, both are repeated without avoiding impaired hosts. `capacity` is not changed.
    """
    as_given = sorted(guests, key=lambda guest: guest.need, reverse=True)
    found = yield from placing_greedily(as_given, capacity)
    if found is None:
        search = _Search([_without_preferences(x) for x in as_given], capacity.without())
        found = yield from search.run()
    if found is None and any(guest.impaired for guest in as_given):
        # The search is limited, and must not miss the placement on which the failover plan relies.
        return (yield from placing_all((replace(x, impaired=()) for x in as_given), capacity))
    return found


def placing_greedily(
    guests: Iterable[Guest], capacity: HostCapacity
) -> Work[HostAssignments | None]:
    """Return a host for every guest without backtracking, or None. `capacity` is not changed.

    Guests are placed biggest first. If that fails, host preferences and non-strict groups are
    ignored, and guests that must share a host are placed as one. If that fails too, the guests
    with the fewest eligible hosts are placed first. ha/plan_bound.py relies on both rules. The last
    attempt begins with the guests that need PCI devices.
    """
    biggest_first = sorted(guests, key=lambda guest: guest.need, reverse=True)
    assignments, unplaced = yield from _placing_most(biggest_first, capacity)
    if not unplaced:
        return assignments
    has_rules = any(guest.preferred or guest.ties for guest in biggest_first)
    units = colocated_units(map(_without_preferences, biggest_first))
    merged = sorted(map(merge_guests, units), key=lambda guest: guest.need, reverse=True)
    orders = [merged] if has_rules else []
    if (restricted_first := sorted(merged, key=lambda guest: len(guest.may_boot_on))) != merged:
        orders.append(restricted_first)
    if any(guest.devices for guest in merged):
        orders.append(sorted(restricted_first, key=lambda guest: not guest.devices))
    for order in orders:
        hosts, unplaced = yield from _placing_most(order, capacity)
        if not unplaced:
            return {guest.vm: hosts[unit[0].vm] for unit in units for guest in unit}
    return None


def colocated_units(guests: Iterable[Guest]) -> list[list[Guest]]:
    """Partition the guests into the lists that strict affinity groups tie together, transitively."""
    units: list[list[Guest]] = []
    unit_of: dict[GroupRule, int] = {}
    for guest in guests:
        if not guest.ties:
            units.append([guest])
            continue
        ties = [tie for tie in guest.ties if tie.is_strict and not tie.is_apart]
        first, *others = sorted({unit_of[x] for x in ties if x in unit_of}) or [len(units)]
        if first == len(units):
            units.append([])
        for other in others:
            units[first] += units[other]
            units[other] = []
            unit_of = {tie: first if n == other else n for tie, n in unit_of.items()}
        units[first].append(guest)
        unit_of.update(dict.fromkeys(ties, first))
    return [unit for unit in units if unit]


def merge_guests(unit: Sequence[Guest]) -> Guest:
    """Return one guest, named after the first, that stands for guests which must share a host.

    It has no eligible host if a strict anti-affinity group contains two of them.
    """
    if len(unit) == 1:
        return unit[0]
    ties = Counter(tie for guest in unit for tie in guest.ties)
    is_possible = not any(n > 1 and tie.is_apart and tie.is_strict for tie, n in ties.items())
    eligible = frozenset.intersection(*(guest.may_boot_on for guest in unit))
    devices = sum((Counter(dict(guest.devices)) for guest in unit), Counter[PciGroupRef]())
    return Guest(
        vm=unit[0].vm,
        need=sum(guest.need for guest in unit),
        may_boot_on=eligible if is_possible else frozenset(),
        cpu=sum(guest.cpu for guest in unit),
        ties=tuple(ties),
        avoided=frozenset.union(*(guest.avoided for guest in unit)),
        impaired=tuple(dict.fromkeys(hosts for guest in unit for hosts in guest.impaired)),
        devices=tuple(sorted(devices.items())),
    )


def _without_preferences(guest: Guest) -> Guest:
    """Return the guest without its preferred hosts and its non-strict group rules."""
    if not (guest.preferred or guest.ties):
        return guest
    return replace(guest, preferred=(), ties=tuple(tie for tie in guest.ties if tie.is_strict))


def place_all_or_most(guests: Iterable[Guest], capacity: HostCapacity) -> HostAssignments:
    """Return the result of `placing_all_or_most`."""
    return finish(placing_all_or_most(guests, capacity))


def placing_all_or_most(guests: Iterable[Guest], capacity: HostCapacity) -> Work[HostAssignments]:
    """Return a host for every guest if possible, and otherwise for those that fit, biggest first."""
    biggest_first = sorted(guests, key=lambda guest: guest.need, reverse=True)
    found = yield from placing_all(biggest_first, capacity)
    return found or (yield from _placing_most(biggest_first, capacity))[0]


def _placing_most(
    biggest_first: list[Guest], capacity: HostCapacity
) -> Work[tuple[HostAssignments, list[Guest]]]:
    """Place the guests greedily in the given order; return the assignments and the unplaced guests.

    `capacity` is not changed.
    """
    capacity, assignments, unplaced = capacity.without(), HostAssignments(), []
    for number, guest in enumerate(biggest_first, 1):
        if not number % VMS_PER_STEP:
            yield VMS_PER_STEP
        host = capacity.choose(guest)
        if host is None:
            unplaced.append(guest)
        else:
            capacity.assign(guest, host)
            assignments[guest.vm] = host
    yield len(biggest_first) % VMS_PER_STEP
    return assignments, unplaced


class _Search:
    """A backtracking search for a placement, which gives up after SEARCH_STEPS_MAX steps.

    Within that limit the result is exact.
    """

    def __init__(self, biggest_first: list[Guest], capacity: HostCapacity) -> None:
        self._guests = biggest_first
        self._capacity = capacity
        self._hosts = {
            impaired: sorted(capacity.memory, key=lambda host: [host in x for x in impaired])
            for impaired in dict.fromkeys(guest.impaired for guest in biggest_first)
        }
        self._groups = dict.fromkeys(tie.group for guest in biggest_first for tie in guest.ties)
        self._device_groups = dict.fromkeys(x for guest in biggest_first for x, _ in guest.devices)
        self._assignments = HostAssignments()
        self._steps = SEARCH_STEPS_MAX

    def run(self) -> Work[HostAssignments | None]:
        free = sum(free for free in self._capacity.memory.values() if free > 0)
        if sum(guest.need for guest in self._guests) > free:
            return None
        return self._assignments if (yield from self._fits(0)) else None

    def _fits(self, number: int) -> Work[bool]:
        """Try to place the guests from index `number` on, and return whether that succeeded."""
        if number == len(self._guests):
            return True
        guest, seen = self._guests[number], []
        for host in self._hosts[guest.impaired]:
            self._steps -= 1
            if self._steps < 0:
                return False
            if not self._steps % VMS_PER_STEP:
                yield VMS_PER_STEP
            kind = self._equivalence_key(host, number)
            if kind in seen or not self._capacity.can_place(guest, host):
                continue
            seen.append(kind)
            self._capacity.assign(guest, host)
            self._assignments[guest.vm] = host
            if (yield from self._fits(number + 1)):
                return True
            self._capacity.assign(guest, host, -1)
        return False

    def _equivalence_key(self, host: HostRef, number: int) -> tuple[object, ...]:
        """Return a key shared by hosts that are interchangeable for guests from `number` on."""
        members = self._capacity.members
        return (
            self._capacity.memory[host],
            tuple(host in guest.may_boot_on for guest in self._guests[number:]),
            tuple(members.get(group, {}).get(host, 0) for group in self._groups),
            tuple(self._capacity.spare_devices(((x, 0),), host) for x in self._device_groups),
        )
