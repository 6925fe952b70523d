"""The protected VMs of one host, and the summaries of them that the failover planner reuses."""

from functools import cached_property
from typing import NamedTuple

from pool_master.core.rules.scheduling.scheduler import (
    DeviceDemand,
    GroupRule,
    Guest,
    HostCapacity,
    colocated_units,
    merge_guests,
    violates_strict_group,
)
from shared.xenapi.refs import HostRef, PciGroupRef


class Demand(NamedTuple):
    """A summary of the protected VMs of one host.

    Attributes:
        memory: their total memory, in bytes.
        vm_count: their number.
        largest: the size of the largest VM, by eligible hosts, strict anti-affinity groups and
            PCI devices.
        strict: the number of VMs in each strict group.
        by_hosts: their memory, by eligible hosts.
        reach: the hosts that any of them may use.
        devices: the number of PCI devices that they need from each group.
    """

    memory: int
    vm_count: int
    largest: dict[tuple[frozenset[HostRef], tuple[GroupRule, ...], DeviceDemand], int]
    strict: dict[GroupRule, int]
    by_hosts: dict[frozenset[HostRef], int]
    reach: set[HostRef]
    devices: dict[PciGroupRef, int]


class _Claim(NamedTuple):
    """The needs of one kind of VM after a failure of only its host.

    Attributes:
        hosts: its other eligible hosts.
        ties: its strict anti-affinity groups.
        size: the size of the largest such VM, in bytes.
        ahead: the most memory that other VMs can take on `hosts` before that VM is placed.
        devices: its PCI devices, or None if another VM of its host competes for them.
    """

    hosts: tuple[HostRef, ...]
    ties: tuple[GroupRule, ...]
    size: int
    ahead: int
    devices: DeviceDemand | None

    def is_met(self, capacity: HostCapacity) -> bool:
        """Return whether some host still has enough memory. That covers smaller VMs too."""
        hosts, ties, size, ahead, devices = self
        if devices is None:
            return False
        if devices:
            hosts = tuple(host for host in hosts if capacity.spare_devices(devices, host) >= 0)
        for host in hosts:
            free = capacity.memory.get(host, 0)
            if free >= size and not (ties and violates_strict_group(ties, capacity.members, host)):
                ahead -= free - size + 1
                if ahead < 0:
                    return True
        return False


class HostGuests(tuple[Guest, ...]):
    """The protected VMs of one host, with a summary that is computed only once."""

    @classmethod
    def of(cls, guests: tuple[Guest, ...]) -> HostGuests:
        """Return the guests as an instance, and keep their summary if they already are one."""
        return guests if isinstance(guests, HostGuests) else cls(guests)

    @cached_property
    def are_all_mobile(self) -> bool:
        """Whether each VM has several eligible hosts, so that none is tied to its own."""
        return all(len(guest.may_boot_on) > 1 for guest in self)

    @cached_property
    def demand(self) -> Demand:
        """The summary, in which VMs that must share a host count as one."""
        units = [merge_guests(unit) for unit in colocated_units(self)]
        demand = Demand(sum(unit.need for unit in units), len(units), {}, {}, {}, set(), {})
        for unit in units:
            strict = [tie for tie in unit.ties if tie.is_strict] if unit.ties else ()
            apart = tuple(tie for tie in strict if tie.is_apart) if strict else ()
            key = unit.may_boot_on, apart, unit.devices
            for group, number in unit.devices:
                demand.devices[group] = demand.devices.get(group, 0) + number
            demand.largest[key] = max(unit.need, demand.largest.get(key, 0))
            for tie in strict:
                demand.strict[tie] = demand.strict.get(tie, 0) + 1
            demand.by_hosts[unit.may_boot_on] = unit.need + demand.by_hosts.get(unit.may_boot_on, 0)
        demand.reach.update(*demand.by_hosts)
        return demand

    @cached_property
    def _claims(self) -> dict[HostRef, list[_Claim]]:
        return {}

    def claims(self, home: HostRef) -> list[_Claim]:
        """Return the claims of the VMs if their host `home` fails. They are computed only once."""
        if home not in self._claims:
            claims = []
            for (eligible, ties, devices), size in self.demand.largest.items():
                # After the failure, a set of eligible hosts may have lost `home`, and so come first.
                hosts, rank = eligible - {home}, len(eligible) + 1
                rivals = self.demand.by_hosts.items()
                total = sum(n for x, n in rivals if len(x) <= rank and not hosts.isdisjoint(x))
                is_alone = all(self.demand.devices[group] == n for group, n in devices)
                own = devices if is_alone else None
                claims.append(_Claim(tuple(hosts), ties, size, total - size, own))
            self._claims[home] = claims
        return self._claims[home]
