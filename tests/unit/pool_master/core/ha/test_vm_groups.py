"""VM groups: membership, and anti-affinity, which spreads VMs but never refuses a start."""

from typing import Any, Final

from pool_master.core.ha.planner import Layout, plan_exists
from pool_master.core.log import events as ev
from pool_master.core.log import vm_group_events as gev
from pool_master.core.maintenance.evacuation_plan import plan_evacuation
from pool_master.core.rules.capacity.placement import choose_host
from pool_master.core.rules.scheduling.scheduler import GroupRule, Guest, HostCapacity, place_all
from shared.xenapi.enums import PlacementPolicy
from shared.xenapi.refs import HostRef, VmGroupRef, derive
from tests.support.facts import (
    GIB,
    HOST,
    HOST_2,
    HOST_3,
    VM,
    a_pool,
    host_described,
    running,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given
from tests.unit.pool_master.core.ha.restarts import ENABLED, PROTECTED, begun, look
from tests.unit.pool_master.core.ha.vm_groups import GROUP, made, vm_ref

OTHER: Final = VmGroupRef("OpaqueRef:other-group")


def member(name: str, host: HostRef | None = None, **config: Any) -> list[ev.Event]:
    """A VM of the group, running where a host is named."""
    vm = vm_ref(name)
    facts: list[ev.Event] = [
        vm_created(vm, derive(name, "VM"), **config),
        gev.VmGroupsSet(vm=vm, groups=(GROUP,)),
    ]
    return facts if host is None else [*facts, vm_started(vm, host)]


def chosen(example: Example, name: str) -> HostRef:
    """Start it where the pool would put it, chance left out."""
    host = choose_host(example.pool, example.vm(vm_ref(name)), 0.0)
    example.record([vm_started(vm_ref(name), host)])
    return host


# --- who is in one


def test_a_group_can_be_created_and_named_and_lists_its_vms() -> None:
    example = given(*a_pool(1), *running())
    record = {"name_label": "web", "placement": "anti_affinity"}
    example.when_called("VM_group.create", record).then_apply()
    (group,) = example.pool.vm_groups
    example.when_called("VM.set_groups", VM, [group]).then(gev.VmGroupsSet(vm=VM, groups=(group,)))
    example.when_called("VM.set_groups", VM, [group]).then_nothing_new()
    example.when_called("VM_group.set_name_description", group, "behind the proxy").then_apply()
    shown = example.answer("VM_group.get_record", group)
    assert shown["VMs"] == [VM]
    assert (shown["placement"], shown["name_description"]) == ("anti_affinity", "behind the proxy")
    assert example.answer("VM.get_groups", VM) == [group]


def test_the_default_placement_policy_is_normal() -> None:
    example = given(*a_pool(1)).when_called("VM_group.create", {}).then_apply()
    (group,) = example.pool.vm_groups
    assert example.answer("VM_group.get_placement", group) == "normal"


def test_a_vm_can_join_several_groups_but_no_unknown_group() -> None:
    example = given(*a_pool(1), *running(), made(), made(OTHER))
    nowhere = example.when_called("VM.set_groups", VM, ["OpaqueRef:gone"])
    nowhere.then_refused("HANDLE_INVALID", "VM_group", "OpaqueRef:gone")
    example.when_called("VM.set_groups", VM, [GROUP, OTHER]).then_apply()
    assert example.answer("VM_group.get_VMs", GROUP) == [VM]
    example.when_called("VM.set_groups", VM, [OTHER]).then_apply()
    assert example.answer("VM_group.get_VMs", GROUP) == []
    assert example.answer("VM_group.get_VMs", OTHER) == [VM]


def test_destroying_a_group_or_a_vm_ends_only_the_membership() -> None:
    example = given(*a_pool(1), made(), *member("a"), *member("b"))
    example.when_called("VM.destroy", vm_ref("a")).then_apply()
    assert example.answer("VM_group.get_VMs", GROUP) == [vm_ref("b")]
    example.when_called("VM_group.destroy", GROUP).then_apply()
    assert example.vm(vm_ref("b")).groups == ()
    example.when_called("VM_group.destroy", GROUP).then_refused("HANDLE_INVALID", "VM_group", GROUP)


def test_a_template_is_in_no_group() -> None:
    example = given(*a_pool(1), made(), *member("a"))
    example.when_called("VM.set_is_a_template", vm_ref("a"), True).then_apply()
    assert example.answer("VM_group.get_VMs", GROUP) == []


# --- where they go


def test_a_start_prefers_the_host_with_the_fewest_group_members() -> None:
    roomy = host_described(1, memory_total=64 * GIB)
    example = given(*a_pool(3), roomy, made(), *member("a"), *member("b"), *member("c"))
    hosts = [chosen(example, name) for name in ("a", "b", "c")]
    assert sorted(hosts) == sorted((HOST, HOST_2, HOST_3))
    assert hosts[0] == HOST


def test_vms_of_a_normal_group_are_placed_as_if_there_were_none() -> None:
    roomy = host_described(1, memory_total=64 * GIB, cpu_count=64)
    group = made(placement=PlacementPolicy.NORMAL)
    example = given(*a_pool(3), roomy, group, *member("a"), *member("b"))
    assert [chosen(example, "a"), chosen(example, "b")] == [HOST, HOST]


def test_host_affinity_and_lack_of_capacity_override_anti_affinity() -> None:
    sizes: dict[str, Any] = {
        "memory_static_max": 6 * GIB,
        "memory_dynamic_max": 6 * GIB,
        "memory_dynamic_min": GIB,
    }
    full = running(
        memory_static_max=7 * GIB, memory_dynamic_max=7 * GIB, memory_dynamic_min=7 * GIB
    )
    group_counts = [
        made(),
        *member("a", HOST_2),
        *member("b", **sizes),
        *member("c", affinity=HOST_2),
    ]
    example = given(*a_pool(2), *full, *group_counts)
    assert chosen(example, "b") == HOST_2
    assert chosen(example, "c") == HOST_2


def test_an_evacuation_spreads_a_group_if_possible_and_moves_it_regardless() -> None:
    facts = [made(), *member("a", HOST), *member("b", HOST), *member("c", HOST_2)]
    example = given(*a_pool(4), *facts)
    places = plan_evacuation(example.pool, HOST).destinations
    assert len({*places.values(), HOST_2}) == 3
    narrow = given(*a_pool(2), *facts)
    assert set(plan_evacuation(narrow.pool, HOST).destinations.values()) == {HOST_2}


def test_restarts_of_a_lost_host_are_spread() -> None:
    facts = [made(), *member("a", HOST, **PROTECTED), *member("b", HOST, **PROTECTED)]
    roomy = host_described(2, memory_total=64 * GIB)
    example = given(*a_pool(3), roomy, ENABLED, *facts).after(1_000).when_lost(HOST).then_apply()
    assert sorted(begun(look(example)).values()) == sorted((HOST_2, HOST_3))


def test_placement_ignores_anti_affinity_if_the_vms_would_not_fit_otherwise() -> None:
    hosts = frozenset({HOST, HOST_2})
    guests = [
        Guest(vm_ref(str(n)), need, hosts, ties=(GroupRule(GROUP),))
        for n, need in enumerate((4, 2, 2))
    ]
    # Spread, each host would have one of the first two, and nowhere were room for the third.
    assert place_all(guests, HostCapacity({HOST: 4, HOST_2: 4})) is not None


def test_the_planner_spreads_as_restarts_do() -> None:
    everywhere = frozenset({HOST, HOST_2, HOST_3})
    small = tuple(Guest(vm_ref(str(n)), 2, everywhere, ties=(GroupRule(GROUP),)) for n in range(2))
    layout = Layout(
        capacity=HostCapacity({HOST: 4, HOST_2: 4, HOST_3: 9}),
        guests={HOST: small, HOST_2: (), HOST_3: ()},
    )
    placed = layout.without_hosts([HOST]).with_all_placed()
    assert placed is not None
    assert placed.capacity.memory == {HOST_2: 2, HOST_3: 7}
    assert placed.capacity.members == {GROUP: {HOST_2: 1, HOST_3: 1}}
    assert plan_exists(layout, 2)
