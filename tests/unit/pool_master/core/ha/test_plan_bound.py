"""Large pools get a failover plan up to nearly the memory usage that really fits."""

import random
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import cache
from typing import Final

import pytest

from pool_master.core.ha.plan_bound import KINDS_MAX, PlanBound
from pool_master.core.ha.planner import SIMULATION_STEPS_MAX, Layout, plan_exists, simulation_steps
from pool_master.core.rules.scheduling.scheduler import GroupRule, Guest, HostCapacity
from shared.xenapi.refs import HostRef, VmGroupRef, VmRef

# The percentage of VMs of each size in GiB.
SIZES: Final = {2: 20, 4: 35, 8: 25, 16: 14, 32: 5, 64: 1}
EQUAL: Final = (512,)
UNEQUAL: Final = (256, 512, 768)
MARGIN_PERCENT: Final = 15


def filled(
    hosts: int, percent: int, *, gibs: tuple[int, ...], largest: int, pairs: tuple[int, int]
) -> Layout:
    """Return a pool with this memory usage, and `pairs` strict anti-affinity and affinity pairs."""
    memory = {HostRef(f"h{n}"): gibs[n % len(gibs)] for n in range(hosts)}
    capacity, anywhere = HostCapacity(dict(memory)), frozenset(memory)
    guests = dict.fromkeys(memory, tuple[Guest, ...]())
    sizes = random.Random(1).choices(list(SIZES), list(SIZES.values()), k=100 * hosts)
    left = sum(memory.values()) * percent // 100
    for number, size in enumerate([largest, *sizes]):
        pair = number // 2
        rule = GroupRule(VmGroupRef(f"pair{pair}"), is_apart=pair < pairs[0], is_strict=True)
        guest = Guest(VmRef(f"vm{number}"), size, anywhere, ties=(rule,) * (pair < sum(pairs)))
        if left > 0 and (host := capacity.choose(guest)):
            capacity.assign(guest, host)
            guests[host] += (guest,)
            left -= size
    return Layout(capacity, guests)


@pytest.mark.parametrize(
    ("hosts", "failures", "gibs", "largest", "pairs", "percent"),
    [
        (12, 2, EQUAL, 64, (0, 0), 70),
        (16, 2, EQUAL, 128, (0, 0), 65),
        (16, 2, EQUAL, 64, (8, 0), 75),
        (16, 2, EQUAL, 64, (8, 8), 73),
        (18, 2, UNEQUAL, 64, (8, 8), 70),
        (32, 1, EQUAL, 64, (16, 0), 85),
        (32, 1, UNEQUAL, 128, (16, 8), 75),
        (32, 4, EQUAL, 64, (16, 0), 75),
    ],
)
def test_a_plan_exists_within_15_points_of_the_usage_that_fits(
    *,
    hosts: int,
    failures: int,
    gibs: tuple[int, ...],
    largest: int,
    pairs: tuple[int, int],
    percent: int,
) -> None:
    planned, too_full = (
        filled(hosts, x, gibs=gibs, largest=largest, pairs=pairs)
        for x in (percent, percent + MARGIN_PERCENT)
    )
    assert plan_exists(planned, failures)
    by_size = sorted(too_full.guests, key=lambda x: -max(g.need for g in too_full.guests[x]))
    by_load = sorted(too_full.guests, key=lambda x: -sum(g.need for g in too_full.guests[x]))
    cases = (too_full.without_hosts(order[:failures]) for order in (by_size, by_load))
    assert not all(case.with_all_placed() for case in cases)


def with_pinned_vm(layout: Layout, name: str, hosts: list[HostRef]) -> Layout:
    """Return the layout with a small VM on the first of `hosts`, which can run only on these."""
    pinned = Guest(VmRef(name), 2, frozenset(hosts))
    return replace(layout, guests={**layout.guests, hosts[0]: (*layout.guests[hosts[0]], pinned)})


def test_vms_with_a_single_failover_host_leave_a_large_pool_its_plan() -> None:
    layout = filled(32, 70, gibs=EQUAL, largest=64, pairs=(0, 0))
    hosts = list(layout.guests)
    layout = with_pinned_vm(with_pinned_vm(layout, "a", hosts[:2]), "b", hosts[2:4])
    assert plan_exists(layout, 1)
    assert not plan_exists(layout, 2)


@pytest.mark.parametrize(
    ("hosts", "failures", "usable", "percent"),
    [(12, 2, 3, 70), (16, 3, 4, 68), (100, 2, 3, 85), (100, 2, 6, 85), (100, 2, 14, 80)],
)
def test_vms_that_few_hosts_can_take_do_not_lower_the_usage_that_has_a_plan(
    hosts: int, failures: int, usable: int, percent: int
) -> None:
    layout = filled(hosts, percent, gibs=EQUAL, largest=64, pairs=(4, 0))
    names = list(layout.guests)
    for first in (0, 2, 5):
        layout = with_pinned_vm(layout, f"pinned{first}", names[first : first + usable])
    assert plan_exists(layout, failures)


def test_vms_that_fit_only_on_the_largest_hosts_have_a_plan_for_two_failures() -> None:
    layout = filled(100, 80, gibs=EQUAL, largest=64, pairs=(0, 0))
    large = [HostRef(f"large{n}") for n in range(4)]
    anywhere = frozenset((*layout.guests, *large))
    guests = {
        host: tuple(replace(x, may_boot_on=anywhere) for x in own)
        for host, own in layout.guests.items()
    }
    for number, host in enumerate(large):
        sizes = [800] * (number < 2) + [32] * 40
        guests[host] = tuple(Guest(VmRef(f"{host}.{n}"), x, anywhere) for n, x in enumerate(sizes))
    free = {x: 3_072 - sum(guest.need for guest in guests[x]) for x in large}
    assert plan_exists(Layout(HostCapacity(layout.capacity.memory | free), guests), 2)


def test_memory_that_is_held_for_a_restricted_vm_is_not_counted_for_others() -> None:
    hosts = [HostRef(f"h{n}") for n in range(8)]
    guests = dict.fromkeys(hosts, tuple[Guest, ...]())
    guests[hosts[0]] = tuple(
        Guest(VmRef(f"vm{len(x)}"), 4, frozenset(x)) for x in (hosts, hosts[:3])
    )
    for host in hosts[3:]:
        # These make the hosts large enough for both VMs, although they have no free memory.
        guests[host] = (Guest(VmRef(host), 4, frozenset(hosts)),)
    capacity = HostCapacity(dict.fromkeys(hosts, 0) | dict.fromkeys(hosts[1:3], 8))
    capacity.charge(hosts[2], 1)
    assert PlanBound(guests).unproven_hosts(capacity, 2)


def test_a_plan_remains_after_restarts_have_taken_all_but_the_held_memory() -> None:
    """Otherwise best-effort VMs would take that memory, because they protect only a proven plan."""
    hosts = [HostRef(f"h{n}") for n in range(100)]
    guests = dict.fromkeys(hosts, tuple[Guest, ...]())
    guests[hosts[0]] = (Guest(VmRef("small"), 4, frozenset(hosts[:4])),)
    guests[hosts[4]] = (Guest(VmRef("large"), 64, frozenset(hosts[4:8])),)
    guests[hosts[8]] = tuple(
        Guest(VmRef(f"rival{x}"), 96, frozenset(hosts), preferred=(x,)) for x in hosts[1:4]
    )
    layout = Layout(HostCapacity(dict.fromkeys(hosts, 400) | dict.fromkeys(hosts[:4], 100)), guests)
    assert plan_exists(layout, 3)
    after = layout.without_hosts([hosts[8]]).with_all_placed()
    assert after is not None
    assert plan_exists(after, 2)


def test_restarts_leave_memory_for_a_restricted_vm_that_is_not_due_yet() -> None:
    hosts = [HostRef(f"h{n}") for n in range(4)]
    due = Guest(VmRef("due"), 4, frozenset(hosts), preferred=(hosts[0],))
    later = Guest(VmRef("later"), 4, frozenset(hosts[:1]))
    layout = Layout(HostCapacity(dict.fromkeys(hosts, 6)), dict.fromkeys(hosts, ()), (due, later))
    assert layout.choose_hosts({due.vm}) == {due.vm: hosts[1]}


# The offset of the only failover host of a host's nth VM, or 0 if the VM can run anywhere.
REPLICA_OFFSETS: Final[dict[str, Callable[[int], int]]] = {
    "one VM of each host": lambda n: int(n == 3),
    "a third of the VMs": lambda n: 0 if n % 3 else 1 + n // 3 % 4,
    "all VMs, to different hosts": lambda n: 1 + n,
    "all VMs, to two hosts": lambda n: 1 + n % 2,
}


def hundred_hosts(
    eligible: Callable[[int, int], Iterable[int]], free: Callable[[int], int]
) -> Layout:
    """Return 100 hosts with 50 VMs of 8 GiB each. The functions take the numbers of host and VM."""
    hosts = [HostRef(f"h{n}") for n in range(100)]
    sets = cache(lambda numbers: frozenset(hosts[x % 100] for x in numbers))
    guests = {
        host: tuple(Guest(VmRef(f"{h}.{n}"), 8, sets(tuple(eligible(h, n)))) for n in range(50))
        for h, host in enumerate(hosts)
    }
    return Layout(HostCapacity({host: free(h) for h, host in enumerate(hosts)}), guests)


@pytest.mark.parametrize(
    ("shape", "gib"), list(zip(REPLICA_OFFSETS, (15, 40, 8, 200), strict=True))
)
def test_5000_vms_with_replicas_have_a_plan_if_the_replicas_fit(shape: str, gib: int) -> None:
    def eligible(host: int, vm: int) -> Iterable[int]:
        offset = REPLICA_OFFSETS[shape](vm)
        return (host, host + offset) if offset else range(100)

    assert plan_exists(hundred_hosts(eligible, lambda _: gib), 1)
    assert not plan_exists(hundred_hosts(eligible, lambda _: gib // 8 * 8 - 1), 1)


def test_failures_in_one_cluster_need_no_memory_in_another() -> None:
    layout = hundred_hosts(lambda h, _: range(8) if h < 8 else range(8, 100), lambda _: 100)
    small = {host: own[:25] for host, own in list(layout.guests.items())[:8]}
    assert plan_exists(replace(layout, guests={**layout.guests, **small}), 2)


def test_one_failover_host_is_too_few_for_two_members_of_a_strict_group() -> None:
    home, other, rule = HostRef("a"), HostRef("b"), GroupRule(VmGroupRef("dns"), is_strict=True)
    mates = tuple(Guest(VmRef(x), 1, frozenset((home, other)), ties=(rule,)) for x in "xy")
    capacity = HostCapacity({home: 8, other: 8}, members={rule.group: {home: 2}})
    assert PlanBound({home: mates, other: ()}).unproven_hosts(capacity, 1) == [home]


def test_the_work_of_a_check_is_limited_however_different_the_vms_are() -> None:
    layout = filled(32, 10, gibs=EQUAL, largest=64, pairs=(0, 0))
    hosts, rng = list(layout.guests), random.Random(1)
    for number in range(2 * KINDS_MAX):
        layout = with_pinned_vm(layout, f"pinned{number}", rng.sample(hosts, 16))
    bound = PlanBound(layout.guests)
    assert bound.unproven_hosts(layout.capacity, 2)
    assert bound.steps <= KINDS_MAX * len(hosts)
    assert plan_exists(layout, 1)


def test_two_failures_among_many_hosts_are_not_simulated_even_for_one_vm() -> None:
    layout = filled(100, 0, gibs=EQUAL, largest=2, pairs=(0, 0))
    hosts = list(layout.guests)[-2:]
    layout = with_pinned_vm(layout, "a", hosts)
    assert simulation_steps(layout, 2, hosts[:1]) > SIMULATION_STEPS_MAX
    assert plan_exists(layout, 1)
