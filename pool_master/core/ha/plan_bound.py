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
`scheduler.placing_greedily`. A failed host adds no demand if none of its VMs may use the VM's hosts.

A VM that needs PCI devices also loses a host if other VMs take the host's spare devices. Both counts
then put a price on a device. A host supplies at most the price of the devices that would have to be
taken, and each device of another VM adds its price to the demand. That is safe for any price.

Both counts fail for a VM with very few eligible hosts, such as a replicated VM. A third count covers
such VMs for a single failure. As a last resort, `placing_greedily` starts with the VMs that have the
fewest eligible hosts. Only the VMs that come before the VM, and that share a host with it, can then
take its memory.

For several failures, restarts leave memory free for such restricted VMs (restricted_vms.py). The
first two counts are then made separately for the restricted VMs and for the others.

The bound leaves up to the largest protected VM's size unused on each host. With hosts of 512 GiB
and VMs of up to 128 GiB, it finds a plan to within 15 points of the memory usage that fits. No
memory is held for a VM that is not restricted, so its remaining hosts need room for all protected
VMs of the failed ones. The same holds if the failures could change which VMs have few hosts.
"""

from collections.abc import Mapping
from functools import partial
from itertools import chain, filterfalse, islice
from operator import attrgetter
from typing import Final, NamedTuple

from pool_master.core.ha.host_guests import Demand, HostGuests
from pool_master.core.ha.restricted_vms import Restrictions
from pool_master.core.rules.scheduling.scheduler import DeviceDemand, GroupRule, Guest, HostCapacity
from shared.xenapi.refs import HostRef, PciGroupRef

# The limit on the kinds of VMs that one check examines. VMs of further kinds count as unproven.
KINDS_MAX: Final = 200
# The check of one claim takes about as long as the examination of this many hosts.
STEPS_PER_CLAIM: Final = 4

# The eligible hosts of a VM, and the PCI devices that it needs.
_Reach = tuple[frozenset[HostRef], DeviceDemand]


class _Kind(NamedTuple):
    """A VM's size in bytes, the number of hosts that strict groups can rule out, and its devices."""

    size: int
    barred: int
    devices: DeviceDemand


class PlanBound:
    """The condition for one placement of the protected VMs, with any state of free capacity.

    `steps` is the cost of all checks so far, in examined hosts.
    """

    def __init__(self, guests: Mapping[HostRef, tuple[Guest, ...]]) -> None:
        self.steps = 0
        self._guests = {host: HostGuests.of(own) for host, own in guests.items()}
        self._demands = {host: own.demand for host, own in self._guests.items()}
        sizes = chain.from_iterable(x.largest.values() for x in self._demands.values())
        self._slot_size = max(sizes, default=1)
        self._homes: dict[GroupRule, dict[HostRef, int]] = {}
        for host, demand in self._demands.items():
            for tie, count in demand.strict.items():
                self._homes.setdefault(tie, {})[host] = count

    def unproven_hosts(self, capacity: HostCapacity, failures: int) -> list[HostRef]:
        """Return the hosts whose protected VMs might not be restarted after `failures` failures.

        A plan exists if there are none. `failures` must be between 1 and the number of hosts.
        """
        unproven = self._unproven_together(capacity, failures)
        is_proven = unproven and failures > 1 and self._is_proven_apart(capacity, failures)
        return [] if is_proven else unproven

    def _is_proven_apart(self, capacity: HostCapacity, failures: int) -> bool:
        """Return whether the counts hold for the restricted VMs and, separately, for the others.

        The others are counted without the memory that is held for restricted VMs. They are
        therefore placed only on hosts that can still take every restricted VM. A restricted VM
        fails only if all its hosts were filled by restricted VMs.
        """
        if self._has_too_many_kinds():
            return False
        restrictions = Restrictions(capacity, self._guests)
        split = restrictions.split(failures)
        self.steps += restrictions.steps
        if split is None:
            return False
        restricted, others = map(PlanBound, split)
        if not restricted._device_groups().isdisjoint(others._device_groups()):
            return False
        for tie in restricted._homes.keys() & others._homes.keys():
            # Each count sees the other members only as occupied hosts, one member on each.
            if not tie.is_apart or max(capacity.members.get(tie.group, {}).values(), default=0) > 1:
                return False
        # The second count still holds after other VMs have taken all but the held memory.
        is_proven = any(
            not restricted._unproven_together(each, failures)
            for each in (capacity, restrictions.with_unlimited_memory(capacity))
        ) and not others._unproven_together(restrictions.without_held_memory(capacity), failures)
        self.steps += restricted.steps + others.steps
        return is_proven

    def _unproven_together(self, capacity: HostCapacity, failures: int) -> list[HostRef]:
        """Return `unproven_hosts` for any placement, in which no memory is held."""
        barred: dict[GroupRule, int] = {}
        spread: set[HostRef] = set()  # No count covers a strict affinity group on several hosts.
        for tie, homes in self._homes.items():
            members = capacity.members.get(tie.group, {})
            others = len([host for host, n in members.items() if n and host not in homes])
            barred[tie] = others + sum(homes.values()) - 1
            if barred[tie] and not tie.is_apart:
                spread.update(homes)
        hosts = list(filterfalse(spread.__contains__, self._demands))
        checks = [partial(self._unproven_by_kind, barred=barred, failures=failures)]
        if failures == 1:
            # The order affects the cost: checks by kind are cheaper unless there are many kinds.
            checks.insert(0 if self._has_too_many_kinds() else 1, partial(self._unproven_alone))
        for check in checks:
            hosts = check(capacity, hosts)
        unproven = spread.union(hosts)
        return list(filter(unproven.__contains__, self._demands))

    def _device_groups(self) -> frozenset[PciGroupRef]:
        return frozenset(group for demand in self._demands.values() for group in demand.devices)

    def _has_too_many_kinds(self) -> bool:
        return len({x for demand in self._demands.values() for x in demand.by_hosts}) > KINDS_MAX

    def _unproven_alone(self, capacity: HostCapacity, hosts: list[HostRef]) -> list[HostRef]:
        """Return the `hosts` for which the count for a single failure does not hold."""
        unproven = []
        for host in hosts:
            claims = self._guests[host].claims(host)
            self.steps += STEPS_PER_CLAIM * len(claims)
            # Members of a strict group that fail together can bar further hosts for each other.
            has_mates = any(n > 1 for n in self._demands[host].strict.values())
            if has_mates or not all(claim.is_met(capacity) for claim in claims):
                unproven.append(host)
        return unproven

    def _unproven_by_kind(
        self,
        capacity: HostCapacity,
        hosts: list[HostRef],
        *,
        barred: dict[GroupRule, int],
        failures: int,
    ) -> list[HostRef]:
        """Return the `hosts` with a VM for which neither the bytes nor the slots suffice.

        `barred` is the number of hosts that each strict group can rule out for a member.
        """
        unproven: set[HostRef] = set()
        limit = self.steps + KINDS_MAX * len(self._demands)
        for (eligible, devices), kinds in self._kinds(hosts, barred).items():
            doubtful = {host for homes in kinds.values() for host in homes} - unproven
            if not doubtful or self.steps >= limit:
                unproven |= doubtful
                continue
            free = {host: n for host, n in capacity.memory.items() if host in eligible}
            if devices:
                free = {x: n for x, n in free.items() if capacity.spare_devices(devices, x) >= 0}
            check = partial(self._unproven, capacity, free, failures=failures)
            if len(kinds) > 1:
                # In most pools, one check of the worst size with the worst groups proves all kinds.
                worst = _Kind(max(x.size for x in kinds), max(x.barred for x in kinds), devices)
                doubtful = check(worst, doubtful)
            for kind, homes in kinds.items():
                left = doubtful.intersection(homes) - unproven
                if left and self.steps < limit:
                    left = check(kind, left)
                unproven |= left
        return list(filter(unproven.__contains__, hosts))

    def _kinds(
        self, hosts: list[HostRef], barred: dict[GroupRule, int]
    ) -> dict[_Reach, dict[_Kind, list[HostRef]]]:
        """Return the `hosts` that run each kind of VM, by the VMs' eligible hosts and devices."""
        kinds: dict[_Reach, dict[_Kind, list[HostRef]]] = {}
        for host in hosts:
            for (eligible, ties, devices), size in self._demands[host].largest.items():
                kind = _Kind(size, sum(map(barred.__getitem__, ties)) if ties else 0, devices)
                kinds.setdefault((eligible, devices), {}).setdefault(kind, []).append(host)
        return kinds

    def _unproven(
        self,
        capacity: HostCapacity,
        free: dict[HostRef, int],
        kind: _Kind,
        homes: set[HostRef],
        *,
        failures: int,
    ) -> set[HostRef]:
        """Return the `homes` for which neither count proves that a VM of this kind finds a host.

        `free` is the free memory of the hosts on which the VM may boot.
        """
        self.steps += len(self._demands)
        usable = {host: n - kind.size + 1 for host, n in free.items() if n >= kind.size}
        if not usable:
            return homes
        demands = self._decisive(usable, homes, failures) if kind.devices else self._demands
        rivals = {host: x for host, x in demands.items() if not x.reach.isdisjoint(usable)}
        memory = dict.fromkeys(demands, 0) | {host: x.memory for host, x in rivals.items()}
        short_hosts = partial(_short_hosts, barred=kind.barred, failures=failures)
        if kind.devices:
            self.steps += 2 * len(demands)
            wanted = {
                host: sum(x.devices.get(group, 0) for group, _ in kind.devices)
                for host, x in rivals.items()
                if x.devices
            }
            spare = {host: capacity.spare_devices(kind.devices, host) for host in usable}
            devices = _DeviceCounts(sum(n for _, n in kind.devices), wanted, spare)
            short_hosts = partial(
                _short_with_devices, devices, barred=kind.barred, failures=failures
            )
        if homes := homes & short_hosts(memory, usable):
            slots = {host: free[host] // self._slot_size for host in usable}
            counts = {host: rivals[host].vm_count if host in rivals else 0 for host in memory}
            homes &= short_hosts(counts, slots)
        return homes

    def _decisive(
        self, usable: dict[HostRef, int], homes: set[HostRef], failures: int
    ) -> dict[HostRef, Demand]:
        """Return the demands on which the counts for a VM with PCI devices depend.

        Most hosts neither supply nor need a device. Only the `failures` largest of them can be among
        the worst failures.
        """
        found = {
            host: x
            for host, x in self._demands.items()
            if x.devices or host in usable or host in homes
        }
        for size_of in (attrgetter("memory"), attrgetter("vm_count")):
            sizes = dict(zip(self._demands, map(size_of, self._demands.values()), strict=True))
            largest = sorted(sizes, key=sizes.__getitem__, reverse=True)
            rivals = (x for x in largest if not self._demands[x].reach.isdisjoint(usable))
            found |= {host: self._demands[host] for host in islice(rivals, failures)}
        return found


class _DeviceCounts(NamedTuple):
    """The devices of a VM's PCI groups.

    Attributes:
        own: the number that the VM needs.
        wanted: the number that the protected VMs of each host need, including the VM.
        spare: the number that other VMs can take on each usable host without excluding the VM.
    """

    own: int
    wanted: dict[HostRef, int]
    spare: dict[HostRef, int]


def _short_with_devices(
    devices: _DeviceCounts,
    demand: dict[HostRef, int],
    supply: dict[HostRef, int],
    *,
    barred: int,
    failures: int,
) -> set[HostRef]:
    """Return `_short_hosts` for a VM with PCI devices, at the better of two prices for a device."""
    prices = [n // (devices.spare[host] + 1) for host, n in supply.items()]
    short = set(demand)
    for price in dict.fromkeys((min(prices), max(prices))):
        priced = {host: n + price * devices.wanted.get(host, 0) for host, n in demand.items()}
        capped = {host: min(n, price * (devices.spare[host] + 1)) for host, n in supply.items()}
        credit = price * devices.own  # The VM does not compete with itself.
        short &= _short_hosts(priced, capped, barred=barred, failures=failures, credit=credit)
    return short


def _short_hosts(
    demand: dict[HostRef, int],
    supply: dict[HostRef, int],
    *,
    barred: int,
    failures: int,
    credit: int = 0,
) -> set[HostRef]:
    """Return the hosts whose failure, with the worst other ones, leaves less supply than demand.

    A failed host adds its demand and removes its supply. The `barred` largest supplies do not count.
    `credit` is a part of the demand that needs no supply.
    """
    total = credit + sum(sorted(supply.values(), reverse=True)[barred:])
    costs = {host: n + supply.get(host, 0) for host, n in demand.items()}
    *others, last = sorted(costs.values(), reverse=True)[:failures]
    left = total - sum(others)
    return {host for host, cost in costs.items() if cost > left} if last > left else set()
