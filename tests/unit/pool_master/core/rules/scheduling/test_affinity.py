"""Affinity rules apply equally to starts, restarts and evacuations."""

from typing import Any

import pytest

from pool_master.core.log import events as ev
from pool_master.core.maintenance.evacuation_plan import plan_evacuation
from pool_master.core.rules.capacity.placement import choose_host
from shared.xenapi.enums import PlacementPolicy
from shared.xenapi.refs import HostRef, derive
from tests.support.facts import (
    GIB,
    HOST,
    HOST_2,
    HOST_3,
    VM,
    a_pool,
    host_described,
    host_ref,
    host_uuid,
    running,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given
from tests.unit.pool_master.core.ha.restarts import ENABLED, PROTECTED, begun, look
from tests.unit.pool_master.core.ha.vm_groups import vm_ref
from tests.unit.pool_master.core.rules.scheduling.affinity_rules import grouped, wishing

HOST_4 = host_ref(4)


def where_it_starts(*facts: ev.Event, **config: Any) -> HostRef:
    example = given(*a_pool(4), *facts, vm_created(**config))
    return choose_host(example.pool, example.vm(), 0.0)


def where_it_restarts(*facts: ev.Event, **config: Any) -> HostRef:
    example = given(*a_pool(4), *facts, ENABLED, *running(**PROTECTED, **config))
    return begun(look(example.after(1_000).when_lost(HOST).then_apply()))[VM]


def where_it_is_evacuated_to(*facts: ev.Event, **config: Any) -> HostRef:
    example = given(*a_pool(4), *facts, *running(**config))
    return plan_evacuation(example.pool, HOST).destinations[VM]


PLANNERS = pytest.mark.parametrize(
    "where", [where_it_starts, where_it_restarts, where_it_is_evacuated_to]
)


@PLANNERS
def test_placement_tries_the_affinity_host_and_then_the_preferred_hosts_in_order(
    where: Any,
) -> None:
    wishes = {"affinity": HOST_4, **wishing(preferred_hosts=(3, 2))}
    roomy = host_described(2, memory_total=64 * GIB)
    assert where(roomy, **wishes) == HOST_4
    assert where(roomy, ev.HostDisabled(host=HOST_4), **wishes) == HOST_3
    gone = [ev.HostDisabled(host=host) for host in (HOST_4, HOST_3)]
    assert where(roomy, *gone, **wishes) == HOST_2


@PLANNERS
def test_a_vm_never_runs_outside_of_the_hosts_that_are_allowed(where: Any) -> None:
    roomy = host_described(2, memory_total=64 * GIB)
    assert where(roomy, **wishing(allowed_hosts=(1, 3))) in {HOST, HOST_3}
    assert where(roomy, affinity=HOST_2, **wishing(allowed_hosts=(3,))) == HOST_3


def test_a_host_that_is_not_allowed_is_refused_for_every_caller() -> None:
    example = given(*a_pool(3), *running(**wishing(allowed_hosts=(1,))))
    reason = (
        "VM_INCOMPATIBLE_WITH_THIS_HOST",
        VM,
        HOST_2,
        "the host is not in the VM's allowed-hosts",
    )
    example.when_called("VM.pool_migrate", VM, HOST_2, {}).then_refused(*reason)
    assert example.answer("host.get_vms_which_prevent_evacuation", HOST) == {VM: reason}
    example.and_given(ev.VmHalted(vm=VM, reason=""), ev.HostDisabled(host=HOST))
    example.when_called("VM.start_on", VM, HOST_2, False, False).then_refused(*reason)
    example.when_called("VM.start", VM, False, False).then_refused(*reason)


@PLANNERS
def test_cpu_load_ranks_before_free_memory(where: Any) -> None:
    """Host 2 has by far the most memory, and each of its processors runs two busy VCPUs."""
    roomy = host_described(2, memory_total=64 * GIB)
    busy = [
        fact
        for number in range(16)
        for fact in (
            vm_created(vm_ref(f"busy{number}"), derive(f"busy{number}", "VM"), VCPUs_max=1),
            vm_started(vm_ref(f"busy{number}"), HOST_2),
        )
    ]
    assert where(roomy) == HOST_2
    assert where(roomy, *busy) != HOST_2


def test_placement_uses_the_measured_load_of_guests() -> None:
    roomy = host_described(2, memory_total=64 * GIB)
    facts = [*a_pool(3), roomy, *running(host=HOST_2, VCPUs_max=8)]
    new = vm_created(vm_ref("new"), derive("new", "VM"))
    example = given(*facts, new)

    def chosen() -> HostRef:
        return choose_host(example.pool, example.vm(vm_ref("new")), 0.0)

    assert chosen() != HOST_2
    example.and_given(ev.VmLoadReported(vm=VM, vcpus=(0.1,) * 8))
    assert chosen() == HOST_2
    example.and_given(ev.VmLoadReported(vm=VM, vcpus=(1.0,) * 8))
    assert chosen() != HOST_2


def starting(example: Example, name: str) -> Any:
    return example.when_called("VM.start", vm_ref(name), False, False)


def test_vms_that_must_be_apart_never_share_a_host() -> None:
    policy = PlacementPolicy.STRICT_ANTI_AFFINITY
    example = given(*a_pool(2), *grouped(policy, HOST, HOST_2, None))
    reason = "a strict VM group excludes this host"
    refused = starting(example, "vm2")
    refused.then_refused("VM_INCOMPATIBLE_WITH_THIS_HOST", vm_ref("vm2"), HOST, reason)
    moved = example.when_called("VM.pool_migrate", vm_ref("vm0"), HOST_2, {})
    moved.then_refused("VM_INCOMPATIBLE_WITH_THIS_HOST", vm_ref("vm0"), HOST_2, reason)
    assert plan_evacuation(example.pool, HOST).destinations == {}


@pytest.mark.parametrize("policy", [PlacementPolicy.AFFINITY, PlacementPolicy.STRICT_AFFINITY])
def test_vms_that_belong_together_start_and_leave_together(policy: PlacementPolicy) -> None:
    roomy = host_described(1, memory_total=64 * GIB)
    example = given(*a_pool(3), roomy, *grouped(policy, HOST_2, HOST_2, None))
    assert choose_host(example.pool, example.vm(vm_ref("vm2")), 0.0) == HOST_2
    assert set(plan_evacuation(example.pool, HOST_2).destinations.values()) == {HOST}


def test_a_plan_explains_each_placement() -> None:
    example = given(*a_pool(3), ENABLED, *running(**PROTECTED, affinity=HOST_3))
    plan = example.answer("pool.ha_compute_vm_failover_plan", [HOST], [])
    assert plan[VM] == {"host": HOST_3, "reason": "it prefers this host"}
    moves = example.answer("host.retrieve_wlb_evacuate_recommendations", HOST)
    assert moves[VM] == ("WLB", host_uuid(3), "it prefers this host")


def test_a_migrating_vm_excludes_both_hosts_for_its_strict_anti_affinity_group() -> None:
    """The migration can fail, and the VM then stays on its source."""
    example = given(*a_pool(3), *grouped(PlacementPolicy.STRICT_ANTI_AFFINITY, HOST, HOST_2, None))
    example.when_called("VM.pool_migrate", vm_ref("vm0"), HOST_3, {}).then_apply()
    code, reason = "VM_INCOMPATIBLE_WITH_THIS_HOST", "a strict VM group excludes this host"
    for host in (HOST, HOST_3):
        moved = example.when_called("VM.pool_migrate", vm_ref("vm1"), host, {})
        moved.then_refused(code, vm_ref("vm1"), host, reason)
        started = example.when_called("VM.start_on", vm_ref("vm2"), host, *(False, False))
        started.then_refused(code, vm_ref("vm2"), host, reason)
