"""Finds hosts for VMs, on plain values: for one that starts, and for many that a host has lost or is to lose.

Rules, in this order:
1. A VM goes only where it may run, has enough memory, and breaks no strict group.
2. It goes to a responsive host.
3. It goes to the first host that it prefers.
4. Few VMs from which a group keeps it apart are there, and few elsewhere with which one keeps it together.
5. The host's processors are the least taken, and of equal ones it has the most free memory.

Only the first is kept to whatever happens: the others yield where guests would otherwise find no place.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from shared.xenapi.refs import HostRef, VmGroupRef, VmRef

# The steps that the search for a placement may take if the biggest guest first leads to none.
SEARCH_STEPS_MAX: Final = 2_000
# Outweighs the memory (bytes) of any host.
_CROWDED: Final = 2**60


class Tie(NamedTuple):
    """A VM's membership in a group that keeps its VMs apart, or else together."""

    group: VmGroupRef
    is_apart: bool = True
    is_strict: bool = False


@dataclass(frozen=True, slots=True)
class Guest:
    """A VM to place: its memory (bytes), where it may run, how much it uses of processors (percent of one), and affinity."""

    vm: VmRef
    need: int
    may_boot_on: frozenset[HostRef]
    cpu: int = 0
    preferred: tuple[HostRef, ...] = ()
    ties: tuple[Tie, ...] = ()


Places = dict[VmRef, HostRef]
# How many VMs of each group are on each host.
Members = Mapping[VmGroupRef, Mapping[HostRef, int]]


def is_forbidden(ties: Iterable[Tie], members: Members, host: HostRef) -> bool:
    """Whether a strict group keeps a VM off this host."""
    for group, is_apart, is_strict in ties:
        mates = members.get(group, {}) if is_strict else {}
        if mates.get(host, 0) if is_apart else any(mates.values()) and not mates.get(host, 0):
            return True
    return False


def misplaced(ties: Iterable[Tie], members: Members, host: HostRef) -> int:
    """Return how many VMs would be on the wrong host for this one: here instead of elsewhere, or the other way round."""
    wrong = 0
    for group, is_apart, _ in ties:
        mates = members.get(group, {})
        here = mates.get(host, 0)
        wrong += here if is_apart else sum(mates.values()) - here
    return wrong


@dataclass(slots=True)
class Room:
    """What hosts have left: free memory (bytes; negative if overcommitted), and processors with their use (percent of one).

    `appeal` ranks the hosts: by free memory, but behind all hosts whose processors are taken fewer times.
    `avoided` are the unresponsive hosts, which get only the guests that fit nowhere else.
    """

    memory: dict[HostRef, int]
    cpu_total: dict[HostRef, int] = field(default_factory=dict)
    cpu_used: dict[HostRef, int] = field(default_factory=dict)
    members: dict[VmGroupRef, dict[HostRef, int]] = field(default_factory=dict)
    appeal: dict[HostRef, int] = field(default_factory=dict)
    avoided: frozenset[HostRef] = frozenset()

    def __post_init__(self) -> None:
        """Rank hosts that are only known by their memory."""
        self.appeal = self.appeal or dict(self.memory)

    def add(self, host: HostRef, memory: int, processors: int, cpu_used: int) -> None:
        """Add a host."""
        self.memory[host], self.cpu_total[host] = memory, max(1, processors) * 100
        self.cpu_used[host] = cpu_used
        self.appeal[host] = memory - cpu_used // self.cpu_total[host] * _CROWDED

    def without(self, hosts: Iterable[HostRef] = ()) -> "Room":
        """Return a copy without these hosts and all that is on them."""
        room = Room(
            dict(self.memory),
            self.cpu_total,
            dict(self.cpu_used),
            {group: dict(mates) for group, mates in self.members.items()},
            dict(self.appeal),
            self.avoided,
        )
        for host in hosts:
            for known in (room.memory, room.appeal, *room.members.values()):
                known.pop(host, None)
        return room

    def take(self, guest: Guest, host: HostRef, count: int = 1) -> None:
        """Count the guest on this host; with a `count` of -1 no longer."""
        self.memory[host] -= count * guest.need
        if total := self.cpu_total.get(host, 0):
            self.cpu_used[host] = used = self.cpu_used[host] + count * guest.cpu
            self.appeal[host] = self.memory[host] - used // total * _CROWDED
        else:
            self.appeal[host] = self.memory[host]
        for tie in guest.ties:
            mates = self.members.setdefault(tie.group, {})
            mates[host] = mates.get(host, 0) + count

    def takes(self, guest: Guest, host: HostRef) -> bool:
        """Whether the guest can go to this host."""
        has_room = self.memory.get(host, -1) >= guest.need and host in guest.may_boot_on
        return has_room and not is_forbidden(guest.ties, self.members, host)

    def best_for(self, guest: Guest) -> list[HostRef]:
        """Return the hosts that are best by the VM's affinity rules, none if it can go nowhere."""
        need, homes, ties = guest.need, guest.may_boot_on, guest.ties
        fitting = [host for host, free in self.memory.items() if free >= need and host in homes]
        if ties:
            fitting = [host for host in fitting if not is_forbidden(ties, self.members, host)]
        if self.avoided:
            fitting = [host for host in fitting if host not in self.avoided] or fitting
        for host in guest.preferred:
            if host in fitting:
                return [host]
        if ties and fitting:
            wrong = {host: misplaced(ties, self.members, host) for host in fitting}
            least = min(wrong.values())
            fitting = [host for host in fitting if wrong[host] == least]
        return fitting

    def choose(self, guest: Guest, chance: float = 0.0) -> HostRef | None:
        """Return a host for the guest; `chance` in [0, 1) picks among the best: index floor(n * chance^2)."""
        best = self.best_for(guest)
        if not best:
            return None
        if not chance:
            return max(best, key=self.appeal.__getitem__)
        ranked = sorted(best, key=self.appeal.__getitem__, reverse=True)
        least = self.appeal[ranked[0]] // _CROWDED
        calm = [host for host in ranked if self.appeal[host] // _CROWDED == least]
        return calm[int(len(calm) * chance * chance)]

    def why(self, guest: Guest, host: HostRef) -> str:
        """Return why the guest goes to this host, as a part of a sentence about the VM."""
        fitting = [other for other in self.memory if self.takes(guest, other)]
        if host in guest.preferred:
            return "it prefers this host"
        if fitting == [host]:
            return "no other host can take it"
        if [other for other in fitting if other not in self.avoided] == [host]:
            return "no other responsive host can take it"
        wrong = {other: misplaced(guest.ties, self.members, other) for other in fitting}
        missed = "no host that it prefers can take it, and " if guest.preferred else ""
        if wrong and wrong.get(host, 0) < max(wrong.values()):
            return f"{missed}its groups are best kept so"
        return f"{missed}this host has the most room"


def place(guests: Iterable[Guest], room: Room) -> Places | None:
    """Return a host for each guest, biggest first; None if not all fit.

    If the guests do not fit otherwise, affinity rules are ignored, unless they are strict; and then other combinations are
    tried, for a limited number of steps.
    """
    as_given = biggest_first = sorted(guests, key=lambda guest: guest.need, reverse=True)
    places, homeless = place_most(biggest_first, room)
    if not homeless:
        return places
    if any(guest.preferred or guest.ties for guest in biggest_first):
        biggest_first = [_undemanding(guest) for guest in biggest_first]
        places, homeless = place_most(biggest_first, room)
        if not homeless:
            return places
    found = _Search(biggest_first, room.without()).run()
    if found is None and room.avoided:
        # The search is limited, and must not miss the placement on which the failover plan relies.
        return place(as_given, replace(room, avoided=frozenset()))
    return found


def _undemanding(guest: Guest) -> Guest:
    return replace(guest, preferred=(), ties=tuple(tie for tie in guest.ties if tie.is_strict))


def place_all_or_most(guests: Iterable[Guest], room: Room) -> Places:
    """Return a host for every guest, or for as many as possible."""
    biggest_first = sorted(guests, key=lambda guest: guest.need, reverse=True)
    return place(biggest_first, room) or place_most(biggest_first, room)[0]


def place_most(biggest_first: Iterable[Guest], room: Room) -> tuple[Places, list[Guest]]:
    """Place guests in this order, each on its best host; return the hosts, and guests without one."""
    room, places, homeless = room.without(), Places(), []
    for guest in biggest_first:
        host = room.choose(guest)
        if host is None:
            homeless.append(guest)
        else:
            room.take(guest, host)
            places[guest.vm] = host
    return places, homeless


class _Search:
    """Backtracking search for a placement. Exact within the limit of steps; beyond it, it reports that there is none."""

    def __init__(self, biggest_first: list[Guest], room: Room) -> None:
        self._guests = biggest_first
        self._room = room
        self._hosts = sorted(room.memory, key=lambda host: host in room.avoided)
        self._groups = dict.fromkeys(tie.group for guest in biggest_first for tie in guest.ties)
        self._places = Places()
        self._steps = SEARCH_STEPS_MAX

    def run(self) -> Places | None:
        free = sum(free for free in self._room.memory.values() if free > 0)
        if sum(guest.need for guest in self._guests) > free:
            return None
        return self._places if self._fits(0) else None

    def _fits(self, number: int) -> bool:
        if number == len(self._guests):
            return True
        guest, seen = self._guests[number], []
        for host in self._hosts:
            self._steps -= 1
            if self._steps < 0:
                return False
            kind = self._kind(host, number)
            if kind in seen or not self._room.takes(guest, host):
                continue
            seen.append(kind)
            self._room.take(guest, host)
            self._places[guest.vm] = host
            if self._fits(number + 1):
                return True
            self._room.take(guest, host, -1)
        return False

    def _kind(self, host: HostRef, number: int) -> tuple[object, ...]:
        """Return what makes a host different from others for the guests from this number on."""
        members = self._room.members
        return (
            self._room.memory[host],
            tuple(host in guest.may_boot_on for guest in self._guests[number:]),
            tuple(members.get(group, {}).get(host, 0) for group in self._groups),
        )
