"""Migrating running VMs to satisfy affinity rules: which VMs move, and when."""

from typing import Any, Final

import pytest
from hypothesis import given as given_any
from hypothesis import strategies as st

from pool_master.core.log import events as ev
from pool_master.core.log import vm_group_events as gev
from pool_master.core.migration.pool_migration import pool_migrate
from pool_master.core.rules.capacity.placement import memory_needed
from pool_master.core.state.task import Operation
from pool_master.core.state.vm_group import VmGroupConfig
from shared.xenapi.enums import PlacementPolicy
from shared.xenapi.errors import VmIncompatibleWithThisHost
from shared.xenapi.refs import NULL, NULL_HOST, HostRef, VmGroupRef, VmRef, derive
from tests.support.facts import (
    GIB,
    HOST,
    HOST_2,
    HOST_3,
    POOL,
    VM,
    a_pool,
    host_described,
    host_uuid,
    running,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given
from tests.unit.pool_master.core.balancing.affinity_moves import WAIT_S, look
from tests.unit.pool_master.core.ha.vm_groups import vm_ref
from tests.unit.pool_master.core.maintenance.evacuations import guest
from tests.unit.pool_master.core.maintenance.evacuations import look as look_at_evacuations
from tests.unit.pool_master.core.rules.scheduling.affinity_rules import LICENCE, grouped, wishing

PREFERS_2: Final[dict[str, Any]] = {"affinity": HOST_2}


def arrived(example: Example) -> None:
    for operation in list(example.pool.in_flight(Operation).values()):
        there = ev.VmMigrated(vm=operation.vm, host=operation.destination, domid=1)
        example.record([there, ev.TaskSucceeded(task=operation.task)])


def settle(example: Example) -> None:
    """Look until nothing moves any more."""
    for _ in range(20):
        if not look(example.after(WAIT_S)):
            return
        arrived(example)
    raise AssertionError("the moves do not end")


def try_to_move(example: Example, vm: VmRef, host: HostRef) -> None:
    """As a user, who may be refused."""
    try:
        events = pool_migrate(
            example.pool, example.next_context("move"), example.vm(vm), example.host(host)
        )
    except VmIncompatibleWithThisHost:
        return
    example.record(events)
    arrived(example)


HOSTS = st.sampled_from((HOST, HOST_2, HOST_3))
PLACES = given_any(
    places=st.lists(HOSTS, min_size=6, max_size=6),
    preferred=st.lists(st.one_of(HOSTS, st.just(NULL_HOST)), min_size=6, max_size=6),
    moved=st.lists(st.tuples(st.integers(0, 5), HOSTS), min_size=1, max_size=4),
)


def test_a_vm_returns_to_its_preferred_host_once_that_has_been_healthy_for_a_while() -> None:
    example = given(*a_pool(3), ev.HostDisabled(host=HOST_2), *running(**PREFERS_2))
    example.after(2 * WAIT_S)
    assert look(example) == {}
    example.when_called("host.enable", HOST_2).then_apply()
    assert look(example.after(WAIT_S // 2)) == {}
    assert look(example.after(WAIT_S // 2)) == {VM: HOST_2}
    arrived(example)
    assert look(example.after(2 * WAIT_S)) == {}


@pytest.mark.parametrize(
    ("hosts", "sources", "destinations", "moves"),
    [(16, 6, 6, 2), (32, 6, 6, 4), (32, 1, 6, 2), (32, 6, 1, 2)],
)
def test_a_larger_pool_moves_more_vms_but_no_host_does(
    hosts: int, sources: int, destinations: int, moves: int
) -> None:
    example = given(*a_pool(hosts))
    refs = list(example.pool.hosts)
    for number in range(6):
        source, destination = refs[number % sources], refs[6 + number % destinations]
        example.and_given(*guest(f"vm{number}", 1, host=source, affinity=destination))
    assert len(look(example.after(WAIT_S))) == moves


def test_a_move_that_failed_is_tried_again_later() -> None:
    example = given(*a_pool(3), *running(**PREFERS_2)).after(WAIT_S)
    assert look(example) == {VM: HOST_2}
    (task,) = example.pool.in_flight(Operation)
    example.record([ev.TaskFailed(task=task, error_info=("X",))])
    assert look(example) == {}
    assert look(example.after(WAIT_S)) == {VM: HOST_2}


def test_a_manual_migration_overrides_the_preferred_host() -> None:
    example = given(*a_pool(3), *running(host=HOST_2, **PREFERS_2)).after(WAIT_S)
    example.when_called("VM.pool_migrate", VM, HOST_3, {}).then_apply()
    arrived(example)
    assert look(example.after(2 * WAIT_S)) == {}
    example.when_called("host.evacuate", HOST_3, NULL, 0).then_apply()
    assert example.pool.vms[VM].scheduled_to_be_resident_on == HOST_2
    arrived(example)
    look_at_evacuations(example)
    example.when_called("host.enable", HOST_3).then_apply()
    assert look(example.after(WAIT_S)) == {VM: HOST_3}


def test_a_rule_created_after_a_manual_migration_applies() -> None:
    example = given(*a_pool(3), *running()).after(WAIT_S)
    example.when_called("VM.pool_migrate", VM, HOST_3, {}).then_apply()
    arrived(example)
    allowed = wishing(allowed_hosts=(2,))["other_config"]
    example.when_called("VM.set_other_config", VM, allowed).then_apply()
    assert look(example.after(2 * WAIT_S)) == {VM: HOST_2}


@pytest.mark.parametrize(
    "wish",
    [
        ("VM.set_affinity", HOST_2),
        ("VM.set_other_config", wishing(preferred_hosts=(2,))["other_config"]),
        ("VM.add_to_other_config", "preferred-hosts", host_uuid(2)),
        ("VM.set_groups", [LICENCE]),
    ],
    ids=lambda wish: wish[0],
)
def test_a_preference_set_after_a_manual_migration_applies(wish: tuple[str, Any]) -> None:
    friends = grouped(PlacementPolicy.AFFINITY, HOST_2, HOST_2)
    example = given(*a_pool(3), *running(), *friends).after(WAIT_S)
    example.when_called("VM.pool_migrate", VM, HOST_3, {}).then_apply()
    arrived(example)
    method, *values = wish
    example.when_called(method, VM, *values).then_apply()
    assert look(example.after(2 * WAIT_S)) == {VM: HOST_2}
    arrived(example)
    assert look(example.after(2 * WAIT_S)) == {}


@pytest.mark.parametrize("wished", [1, 2, 3])
def test_a_strict_group_moves_to_a_preferred_host_as_a_whole_or_not_at_all(
    wished: int,
) -> None:
    together = grouped(PlacementPolicy.STRICT_AFFINITY, HOST, HOST, HOST)
    example = given(*a_pool(2), *together)
    for number in range(wished):
        example.when_called("VM.set_affinity", vm_ref(f"vm{number}"), HOST_2).then_apply()
    small = host_described(2, memory_total=2 * memory_needed(example.vm(vm_ref("vm0"))))
    example.and_given(small).after(WAIT_S)
    assert look(example) == {}
    example.and_given(host_described(2))
    settle(example)
    assert {vm.resident_on for vm in example.guests.values()} == {HOST_2}


def test_a_strict_group_follows_the_member_that_a_user_moved_last() -> None:
    example = given(*a_pool(3), *grouped(PlacementPolicy.STRICT_AFFINITY, HOST, HOST, HOST))
    for name, host in (("vm0", HOST_2), ("vm2", HOST_3), ("vm1", HOST_2)):
        example.after(1).when_called("VM.pool_migrate", vm_ref(name), host, {}).then_apply()
        arrived(example)
        settle(example)
        assert {vm.resident_on for vm in example.guests.values()} == {host}


@PLACES
def test_moves_stop_with_all_strict_groups_satisfied(
    places: list[HostRef], preferred: list[HostRef], moved: list[tuple[int, HostRef]]
) -> None:
    """Two groups of three that are each together; the first of one and the first of the other are apart."""
    policies = (PlacementPolicy.STRICT_AFFINITY,) * 2 + (PlacementPolicy.STRICT_ANTI_AFFINITY,)
    one, other, apart = (VmGroupRef(f"OpaqueRef:{name}") for name in ("one", "other", "apart"))
    example = given(*a_pool(3))
    for group, placement in zip((one, other, apart), policies, strict=True):
        config = VmGroupConfig(placement=placement)
        example.and_given(gev.VmGroupCreated(group=group, uuid=group, config=config))
    vms = [vm_ref(f"vm{number}") for number in range(6)]
    for number, vm in enumerate(vms):
        groups = ((one, other)[number // 3], *((apart,) if number % 3 == 0 else ()))
        created = vm_created(vm, derive(vm, "VM"), affinity=preferred[number])
        started = vm_started(vm, places[number])
        example.and_given(created, started, gev.VmGroupsSet(vm=vm, groups=groups))
    settle(example)
    for number, host in moved:
        if example.vm(vms[number]).resident_on != host:
            try_to_move(example, vms[number], host)
        settle(example)
        first, second = ({example.vm(vm).resident_on for vm in x} for x in (vms[:3], vms[3:]))
        assert (len(first), len(second)) == (1, 1)
        assert first != second


@pytest.mark.parametrize("policy", [PlacementPolicy.AFFINITY, PlacementPolicy.STRICT_AFFINITY])
def test_an_affinity_group_gathers_on_one_host_and_follows_a_manual_migration(
    policy: Any,
) -> None:
    example = given(*a_pool(3), *grouped(policy, HOST, HOST_2, HOST_2)).after(WAIT_S)
    assert look(example) == {vm_ref("vm0"): HOST_2}
    arrived(example)
    assert look(example.after(WAIT_S)) == {}
    example.when_called("VM.pool_migrate", vm_ref("vm1"), HOST_3, {}).then_apply()
    arrived(example)
    for _ in range(4):
        look(example.after(WAIT_S))
        arrived(example)
    places = {example.vm(vm_ref(f"vm{number}")).resident_on for number in range(3)}
    assert places == {HOST_3}


@pytest.mark.parametrize(
    "policy", [PlacementPolicy.ANTI_AFFINITY, PlacementPolicy.STRICT_ANTI_AFFINITY]
)
def test_anti_affinity_separates_vms_once(policy: Any) -> None:
    example = given(*a_pool(3), *grouped(policy, HOST, HOST, HOST))
    for _ in range(3):
        look(example.after(WAIT_S))
        arrived(example)
    places = [example.vm(vm_ref(f"vm{number}")).resident_on for number in range(3)]
    assert sorted(places) == sorted((HOST, HOST_2, HOST_3))
    assert look(example.after(WAIT_S)) == {}


def test_failback_waits_for_memory_and_can_be_disabled() -> None:
    small = host_described(2, memory_total=GIB // 4)
    example = given(*a_pool(2), small, *running(**PREFERS_2)).after(WAIT_S)
    assert look(example) == {}
    example.and_given(host_described(2))
    setting = ("pool.add_to_other_config", POOL, "return-after-s")
    example.when_called(*setting, "0").then_apply()
    assert look(example) == {}
    example.when_called("pool.remove_from_other_config", POOL, "return-after-s").then_apply()
    assert look(example) == {VM: HOST_2}
