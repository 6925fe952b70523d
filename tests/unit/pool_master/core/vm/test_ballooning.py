"""Ballooning: VMs start while their minimums fit, and the other guests release memory."""

from typing import Any

from pool_master.core.log import events as ev
from pool_master.core.reconciler.commands import plan_all_commands
from pool_master.core.rules.capacity.balloons import balloon_share, balloon_target
from pool_master.core.rules.capacity.placement import MIB, memory_overhead
from pool_master.core.state.task import Operation
from pool_master.core.vm.ballooning import decide_balloons
from shared.protocol.messages import SetDomainMemory, StartDomain
from shared.xenapi.refs import TaskRef
from tests.support.facts import (
    GIB,
    HOST,
    OTHER_VM,
    OTHER_VM_UUID,
    VM,
    a_pool,
    memory_overcommit_set,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given

MASTER = ev.Actor(ev.ActorKind.MASTER, "master1")
DYNAMIC: dict[str, Any] = {
    "memory_static_min": GIB,
    "memory_dynamic_min": GIB,
    "memory_dynamic_max": 7 * GIB,
    "memory_static_max": 7 * GIB,
}


def a_full_host(**other: Any) -> Example:
    """A guest with dynamic memory has most of a host of 8 GiB, and another VM is to start there."""
    return given(
        *a_pool(1),
        vm_created(**DYNAMIC),
        memory_overcommit_set(6 * GIB),
        vm_started(memory_actual=7 * GIB),
        vm_created(OTHER_VM, OTHER_VM_UUID, **(DYNAMIC | other)),
        memory_overcommit_set(6 * GIB, OTHER_VM),
    )


def balanced(example: Example) -> dict[str, int]:
    """What guests are told to have once the leader has looked, and carried out at once."""
    example.record(decide_balloons(example.pool, example.next_context("look")), MASTER)
    told = {}
    for _, command in plan_all_commands(example.pool):
        if isinstance(command.action, SetDomainMemory):
            told[command.vm_uuid] = command.action.target
            example.and_given(ev.TaskSucceeded(task=TaskRef(command.task)))
    assert decide_balloons(example.pool, example.next_context("look")) == []
    return told


def test_a_vm_starts_with_its_share_and_the_others_give_that_back() -> None:
    example = a_full_host()
    assert balanced(example) == {}
    example = example.when_called("VM.start", OTHER_VM, False, False).then_apply()
    ((_, command),) = plan_all_commands(example.pool)
    assert isinstance(command.action, StartDomain)
    begins = command.action.config.memory_target
    assert GIB < begins < 4 * GIB
    (running,) = balanced(example).values()
    assert running == begins
    overhead = sum(memory_overhead(vm) for vm in example.pool.vms.values())
    assert running + begins + overhead <= 8 * GIB

    (started,) = (x.task for x in example.pool.in_flight(Operation).values())
    example.and_given(vm_started(vm=OTHER_VM, memory_actual=begins), ev.TaskSucceeded(task=started))
    assert balanced(example) == {}
    example.and_given(ev.VmHalted(vm=OTHER_VM, reason="test"))
    assert list(balanced(example).values()) == [7 * GIB]


def test_where_only_minimums_fit_each_guest_has_its_own() -> None:
    large = dict.fromkeys(DYNAMIC, 6900 * MIB)
    example = a_full_host(**large).when_called("VM.start", OTHER_VM, False, False).then_apply()
    ((_, command),) = plan_all_commands(example.pool)
    assert isinstance(command.action, StartDomain)
    assert command.action.config.memory_target == 6900 * MIB
    assert list(balanced(example).values()) == [GIB]


def test_a_balloon_never_takes_memory_that_is_reserved_for_its_guest() -> None:
    example = a_full_host(memory_dynamic_max=3 * GIB, memory_static_max=3 * GIB)
    example.and_given(vm_started(vm=OTHER_VM, memory_actual=GIB))
    example.when_called("VM.set_memory_overcommit", OTHER_VM, 0).then_apply()
    share = balloon_share(example.pool, HOST)
    assert balloon_target(example.vm(OTHER_VM), share) == 3 * GIB
    assert GIB < balloon_target(example.vm(), share) < 5 * GIB


def test_memory_that_is_not_dynamic_is_left_alone() -> None:
    static: dict[str, Any] = dict.fromkeys(DYNAMIC, 3 * GIB)
    example = given(*a_pool(1), vm_created(**static), vm_started(memory_actual=2 * GIB))
    assert balanced(example) == {}
    assert example.vm(VM).memory_target == 2 * GIB
