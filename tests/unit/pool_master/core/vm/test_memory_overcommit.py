"""Hosts reserve all the memory that a guest can use, unless an operator allows less (ADR 75)."""

from typing import Any, Final

import pytest

from pool_master.core.ha.planner import layout_of, max_failures
from pool_master.core.log import events as ev
from pool_master.core.recovery.restarts import decide_restarts
from pool_master.core.rules.capacity.memory_update import (
    NUMA_UNCOUNTED,
    OVERCOMMITTED,
    unreserved_memory_alerts,
)
from pool_master.core.rules.capacity.placement import (
    committed_memory,
    guaranteed_memory,
    memory_overhead,
)
from pool_master.core.state.savepoint import decode_pool, encode_pool
from pool_master.core.state.with_changes import with_changes
from shared.limits.ranges import MEMORY_RANGE
from shared.protocol.requests.found_domains import HARDWARE
from shared.xenapi.enums import Role
from tests.support.controllers import alerts, run_until_stable
from tests.support.facts import (
    GIB,
    HOST,
    HOST_2,
    MIB,
    OTHER_VM,
    OTHER_VM_UUID,
    POOL,
    VM,
    a_pool,
    domain_observation,
    master_elected,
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
NUMA: Final = "<domain><cpu><numa><cell cpus='0' memory='2' unit='GiB'/></numa></cpu></domain>"


def elect_updated_master(example: Example, term: int = 2) -> Example:
    """Record the events that a master of this version writes at its election."""
    election = with_changes(master_elected(term), reserves_static_max=True)
    return example.and_given(election, *unreserved_memory_alerts(example.pool))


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


# --- the update from 0.1.0


def test_an_updated_pool_keeps_its_reservations_and_still_fails_over() -> None:
    guests = *running(**WIDE, **PROTECTED), *running(OTHER_VM, HOST_2, name_label="db", **WIDE)
    example = given(*a_pool(2), *guests, ev.HaEnabled(pool=POOL))
    assert committed_memory(example.pool, HOST) > 5 * GIB
    elect_updated_master(example)
    assert committed_memory(example.pool, HOST) < 2 * GIB
    assert [guaranteed_memory(vm) for vm in example.guests.values()] == [GIB, GIB]
    (text,) = alerts(example, OVERCOMMITTED)
    assert "vm, db." in text
    example.when_lost(HOST).then_apply()
    run_until_stable(example, decide_restarts)
    assert example.vm().scheduled_to_be_resident_on == HOST_2


def test_later_elections_grant_no_overcommit() -> None:
    example = elect_updated_master(given(*a_pool(1), vm_created(**WIDE)))
    example.when_called("VM.set_memory_overcommit", VM, 0).then_apply()
    example.and_given(vm_created(OTHER_VM, OTHER_VM_UUID, **WIDE))
    assert unreserved_memory_alerts(decode_pool(encode_pool(example.pool))) == []
    elect_updated_master(example, term=3)
    assert [vm.memory_overcommit for vm in example.guests.values()] == [0, 0]


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, 0),
        ({**WIDE, "is_a_template": True}, 0),
        ({"memory_static_min": GIB}, 0),
        ({"memory_static_max": 2**63 - 1, "memory_static_min": -(2**63)}, MEMORY_RANGE.maximum),
    ],
)
def test_the_update_grants_only_what_was_unreserved(
    settings: dict[str, Any], expected: int
) -> None:
    example = elect_updated_master(given(*a_pool(1), vm_created(**settings)))
    assert example.vm().memory_overcommit == expected
    assert len(alerts(example, OVERCOMMITTED)) == bool(expected)


def test_the_update_reports_guests_that_were_started_with_numa_cells() -> None:
    platform = {HARDWARE: NUMA}
    example = given(
        *a_pool(1),
        *running(name_label="large", platform=platform),
        ev.FieldSet(object_class="VM", ref=VM, field="platform", value={}),
        vm_created(OTHER_VM, OTHER_VM_UUID, name_label="halted", platform=platform),
    )
    (text,) = alerts(elect_updated_master(example), NUMA_UNCOUNTED)
    assert ": large." in text
