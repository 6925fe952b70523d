"""A sufficient condition for a failover plan, for pools that are too large to simulate.

The number of ways in which hosts can fail grows too quickly to try them all. `PlanBound` instead
shows that no VM can be left without a host, wherever the scheduler has put the VMs before it.

The scheduler fails to place a VM only if no host that the VM may use has enough memory left. The
VMs that were restarted before it must have filled all these hosts. That is impossible if either of
two counts holds for the worst choice of failed hosts:

- Bytes: a host takes the VM until less than the VM's size is free. The memory above that mark, on
  all remaining hosts, is at least the memory of the protected VMs of the failed hosts.
- Slots: a slot has the size of the largest protected VM, so a restart takes at most one. There is
  a slot for each protected VM of the failed hosts. This count is better if VMs have similar sizes.

A VM that is restarted twice occupies only one remaining host, so both counts also cover successive
failures. For each VM that a strict anti-affinity group keeps apart from the VM, the host with the
most free memory does not count. VMs that strict affinity groups tie together count as one VM, as in
`scheduler.placing_greedily`.
"""

from collections.abc import Mapping
from functools import cached_property
from typing import Final, NamedTuple

from pool_master.core.rules.scheduling.scheduler import (
    GroupRule,
    Guest,
    HostCapacity,
    colocated_units,
    merge_guests,
)
from shared.xenapi.refs import HostRef

# The limit on the kinds of VMs that one check examines. VMs of further kinds count as unproven.
KINDS_MAX: Final = 200


class _Demand(NamedTuple):
    """A summary of the protected VMs of one host.

    Attributes:
        memory: their total memory, in bytes.
        vm_count: their number.
        largest: the size of the largest VM, by eligible hosts and strict anti-affinity groups.
        strict: the number of VMs in each strict group.
    """

    memory: int
    vm_count: int
    largest: dict[tuple[frozenset[HostRef], tuple[GroupRule, ...]], int]
    strict: dict[GroupRule, int]


class HostGuests(tuple[Guest, ...]):
    """The protected VMs of one host, with a summary that is computed only once."""

    @classmethod
    def of(cls, guests: tuple[Guest, ...]) -> "HostGuests":
        """Return the guests as an instance, and keep their summary if they already are one."""
        return guests if isinstance(guests, HostGuests) else cls(guests)

    @cached_property
    def are_all_mobile(self) -> bool:
        """Whether each VM has several eligible hosts, so that none is tied to its own."""
        return all(len(guest.may_boot_on) > 1 for guest in self)

    @cached_property
    def demand(self) -> _Demand:
        """The summary, in which VMs that must share a host count as one."""
        units = [merge_guests(unit) for unit in colocated_units(self)]
        demand = _Demand(sum(unit.need for unit in units), len(units), {}, {})
        for unit in units:
            strict = [tie for tie in unit.ties if tie.is_strict] if unit.ties else ()
            key = unit.may_boot_on, tuple(tie for tie in strict if tie.is_apart) if strict else ()
            demand.largest[key] = max(unit.need, demand.largest.get(key, 0))
            for tie in strict:
                demand.strict[tie] = demand.strict.get(tie, 0) + 1
        return demand


class _Kind(NamedTuple):
    """A VM's size in bytes, and the number of hosts that its strict groups can rule out."""

    size: int
    barred: int


class PlanBound:
    """The condition for one placement of the protected VMs, with any state of free capacity.

    `steps` counts the hosts that all checks so far have examined.
    """

    def __init__(self, guests: Mapping[HostRef, tuple[Guest, ...]]) -> None:
        self.steps = 0
        self._demands = {host: HostGuests.of(own).demand for host, own in guests.items()}
        self._memory = {host: demand.memory for host, demand in self._demands.items()}
        self._counts = {host: demand.vm_count for host, demand in self._demands.items()}
        self._slot_size = max(
            (n for x in self._demands.values() for n in x.largest.values()), default=1
        )
        self._homes: dict[GroupRule, dict[HostRef, int]] = {}
        for host, demand in self._demands.items():
            for tie, count in demand.strict.items():
                self._homes.setdefault(tie, {})[host] = count

    def unproven_hosts(self, capacity: HostCapacity, failures: int) -> list[HostRef]:
        """Return the hosts whose protected VMs might not be restarted after `failures` failures.

        A plan exists if there are none. `failures` must be between 1 and the number of hosts.
        """
        unproven: set[HostRef] = set()
        limit = self.steps + KINDS_MAX * len(self._demands)
        for eligible, kinds in self._kinds(capacity, unproven).items():
            # In most pools, one check of the worst size with the worst groups proves all kinds.
            worst = _Kind(max(x.size for x in kinds), max(x.barred for x in kinds))
            doubtful = {host for homes in kinds.values() for host in homes} - unproven
            if not doubtful:
                continue
            free = {host: n for host, n in capacity.memory.items() if host in eligible}
            if len(kinds) > 1 and self.steps < limit:
                doubtful = self._unproven(free, worst, doubtful, failures=failures)
            for kind, homes in kinds.items():
                hosts = doubtful.intersection(homes) - unproven
                if hosts and self.steps < limit:
                    hosts = self._unproven(free, kind, hosts, failures=failures)
                unproven |= hosts
        return [host for host in self._demands if host in unproven]

    def _kinds(
        self, capacity: HostCapacity, unproven: set[HostRef]
    ) -> dict[frozenset[HostRef], dict[_Kind, list[HostRef]]]:
        """Return the hosts that run each kind of VM, by the VMs' eligible hosts.

        The hosts of a strict affinity group that is spread over several are added to `unproven`.
        """
        barred: dict[GroupRule, int] = {}
        for tie, homes in self._homes.items():
            members = capacity.members.get(tie.group, {})
            others = len([host for host, n in members.items() if n and host not in homes])
            barred[tie] = others + sum(homes.values()) - 1
            if barred[tie] and not tie.is_apart:
                unproven.update(homes)
        kinds: dict[frozenset[HostRef], dict[_Kind, list[HostRef]]] = {}
        for host, demand in self._demands.items():
            for (eligible, ties), size in demand.largest.items():
                kind = _Kind(size, sum(map(barred.__getitem__, ties)))
                kinds.setdefault(eligible, {}).setdefault(kind, []).append(host)
        return kinds

    def _unproven(
        self, free: dict[HostRef, int], kind: _Kind, homes: set[HostRef], *, failures: int
    ) -> set[HostRef]:
        """Return the `homes` for which neither count proves that a VM of this kind finds a host.

        `free` is the free memory of the hosts on which the VM may boot.
        """
        self.steps += len(self._demands)
        usable = {host: n - kind.size + 1 for host, n in free.items() if n >= kind.size}
        if homes := homes & _short_hosts(self._memory, usable, kind.barred, failures=failures):
            slots = {host: free[host] // self._slot_size for host in usable}
            homes &= _short_hosts(self._counts, slots, kind.barred, failures=failures)
        return homes


def _short_hosts(
    demand: dict[HostRef, int], supply: dict[HostRef, int], barred: int, *, failures: int
) -> set[HostRef]:
    """Return the hosts whose failure, with the worst other ones, leaves less supply than demand.

    A failed host adds its demand and removes its supply. The `barred` largest supplies do not count.
    """
    total = sum(sorted(supply.values(), reverse=True)[barred:])
    costs = {host: n + supply.get(host, 0) for host, n in demand.items()}
    *others, last = sorted(costs.values(), reverse=True)[:failures]
    left = total - sum(others)
    return {host for host, cost in costs.items() if cost > left} if last > left else set()
