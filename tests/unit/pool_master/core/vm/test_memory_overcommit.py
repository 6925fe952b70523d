"""Hosts reserve all the memory that a guest can use, unless an operator allows less.

See docs/design/placement.md#memory.
"""

from typing import Any, Final

from pool_master.core.ha.planner import layout_of, max_failures
from pool_master.core.log import events as ev
from pool_master.core.rules.capacity.placement import (
    committed_memory,
    guaranteed_memory,
    memory_overhead,
)
from shared.xenapi.enums import Role
from tests.support.facts import (
    GIB,
    HOST,
    HOST_2,
    MIB,
    OTHER_VM,
    OTHER_VM_UUID,
    VM,
    a_pool,
    domain_observation,
    memory_overcommit_set,
    running,
    vm_created,
)
from tests.support.spec import Example, bind, given

# Two such guests fit on a host of 8 GiB only if they obey their balloons.
WIDE: Final[dict[str, Any]] = {
    "memory_dynamic_min": GIB,
    "memory_dynamic_max": GIB,
    "memory_static_max": 5 * GIB,
}
PROTECTED: Final[dict[str, Any]] = {"ha_restart_priority": "restart", "ha_always_run": True}


def assert_lacks_memory(example: Example, method: str, *arguments: Any) -> None:
    """Assert that the call is refused because a host cannot reserve two `WIDE` VMs."""
    needed = 5 * GIB + memory_overhead(example.vm())
    refusal = "HOST_NOT_ENOUGH_FREE_MEMORY", str(needed), str(8 * GIB - needed)
    example.when_called(method, *arguments).then_refused(*refusal)


def test_a_start_needs_the_static_maximum_unless_an_operator_allows_less() -> None:
    example = given(*a_pool(1), *running(**WIDE), vm_created(OTHER_VM, OTHER_VM_UUID, **WIDE))
    assert_lacks_memory(example, "VM.start", OTHER_VM, False, False)
    example.when_called("VM.set_memory_overcommit", VM, 4 * GIB).then_apply()
    example.when_called("VM.start", OTHER_VM, False, False).then_apply()


def test_a_resume_needs_the_static_maximum() -> None:
    suspended = *running(OTHER_VM, **WIDE), ev.VmSuspended(vm=OTHER_VM, image="image")
    example = given(*a_pool(1), *suspended, *running(**WIDE))
    assert_lacks_memory(example, "VM.resume", OTHER_VM, False, False)


def test_a_migration_needs_the_static_maximum() -> None:
    example = given(*a_pool(2), *running(**WIDE), *running(OTHER_VM, HOST_2, **WIDE))
    assert_lacks_memory(example, "VM.pool_migrate", VM, HOST_2, {})


def test_the_failover_plan_counts_the_static_maximum() -> None:
    example = given(*a_pool(2), *running(**WIDE, **PROTECTED), *running(OTHER_VM, HOST_2, **WIDE))
    assert max_failures(layout_of(example.pool)) == 0
    example.when_called("VM.set_memory_overcommit", OTHER_VM, 4 * GIB).then_apply()
    assert max_failures(layout_of(example.pool)) == 1


def test_a_lower_balloon_target_frees_no_memory_for_other_vms() -> None:
    example = given(*a_pool(1), *running(**WIDE))
    before = committed_memory(example.pool, HOST)
    example.when_called("VM.set_memory_dynamic_range", VM, 256 * MIB, 256 * MIB).then_apply()
    example.when_done(1, domain_observation(memory_actual=256 * MIB)).then_apply()
    assert (example.vm().memory_target, committed_memory(example.pool, HOST)) == (256 * MIB, before)


def test_only_a_pool_operator_sets_the_overcommit() -> None:
    message, _ = bind("VM.set_memory_overcommit", VM, GIB)
    assert message.role is Role.POOL_OPERATOR


def test_other_memory_settings_cannot_increase_the_unreserved_amount() -> None:
    example = given(*a_pool(1), vm_created(**WIDE), memory_overcommit_set(GIB))
    example.when_called("VM.set_memory_limits", VM, MIB, 64 * GIB, 2 * MIB, 2 * MIB).then_apply()
    assert guaranteed_memory(example.vm()) == 63 * GIB


def test_a_clone_does_not_inherit_the_overcommit() -> None:
    example = given(*a_pool(1), vm_created(**WIDE), memory_overcommit_set(GIB))
    example.when_called("VM.clone", VM, "clone").then_apply()
    assert sorted(vm.memory_overcommit for vm in example.guests.values()) == [0, GIB]


def test_the_overcommit_is_not_lowered_beyond_the_hosts_memory() -> None:
    example = given(
        *a_pool(1), *running(**WIDE), memory_overcommit_set(4 * GIB), *running(OTHER_VM, **WIDE)
    )
    assert_lacks_memory(example, "VM.set_memory_overcommit", VM, 0)
    example.when_called("VM.set_memory_overcommit", VM, 3 * GIB).then_apply()
