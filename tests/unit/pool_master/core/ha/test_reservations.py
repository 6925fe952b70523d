"""The failover plan is true: reservations, headroom for further failures, and VMs that cannot
restart.
"""

from typing import Any, Final

import pytest

from pool_master.core.explain.reasons import reasons_of
from pool_master.core.ha import headroom
from pool_master.core.ha.headroom import Headroom
from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import (
    FenceDeviceVerified,
    HostUnresponsive,
    HostWatchdogChanged,
)
from pool_master.core.schema.restart_causes import HELD_BACK_TEXT, RestartCause
from shared.xenapi.enums import PlacementPolicy, VmOperation
from shared.xenapi.errors import HaOperationWouldBreakFailoverPlan
from shared.xenapi.refs import NULL_HOST, TaskRef, derive
from tests.support.facts import (
    GIB,
    HOST,
    HOST_2,
    HOST_3,
    POOL,
    a_pool,
    host_described,
    host_ref,
    memory_overcommit_set,
)
from tests.support.spec import Example, given
from tests.unit.pool_master.core.ha.reservations import (
    APP,
    BATCH,
    DB,
    OTHER,
    PLAIN,
    grouped,
    halted,
    refusal,
    setting,
    tolerating,
)
from tests.unit.pool_master.core.ha.restarts import (
    BEST_EFFORT,
    ENABLED,
    POOL_ON,
    a_loss,
    begun,
    failed_there,
    guest,
    look,
    memory,
    vm_ref,
)
from tests.unit.pool_master.core.networks.interfaces import with_vif

SPARE: Final[dict[str, Any]] = {**PLAIN, **BEST_EFFORT}
WITH_HOST: Final[dict[str, Any]] = {**PLAIN, "other_config": {"auto_poweron": "true"}}
NO_MEMORY: Final = "HOST_NOT_ENOUGH_FREE_MEMORY"


def plan_for_first_host(example: Example, *vms: str) -> Any:
    return example.answer("pool.ha_compute_vm_failover_plan", [HOST], list(vms))


def app_waits_for_db(*facts: ev.Event, hosts: int = 2) -> Example:
    """Host 1 is lost with both VMs. db is not protected, so app waits in vain for `ready-wait-s`."""
    needs = {"needs": derive("db", "VM")}
    app = guest("app", other_config=needs, **memory(5))
    return a_loss(*guest("db", **PLAIN), *app, *facts, hosts=hosts)


# --- reservations


@pytest.mark.parametrize("kind", [SPARE, WITH_HOST])
def test_automatic_starts_leave_the_memory_of_a_waiting_vm(kind: dict[str, Any]) -> None:
    example = app_waits_for_db(POOL_ON, *guest("batch", **kind, **memory(5)))
    example.record([ev.HostDeclaredDead(host=HOST, evidence="again", survivors=(DB,))])
    assert begun(look(example)) == {}
    assert begun(look(example.after(301))) == {APP: HOST_2}


def app_waits_for_its_order(*facts: ev.Event, hosts: int = 2) -> Example:
    """Host 1 is lost. db is being started, and app has 5 GiB reserved."""
    example = a_loss(*guest("db"), *guest("app", order=1, **memory(5)), *facts, hosts=hosts)
    assert list(begun(look(example))) == [DB]
    return example


def test_users_cannot_take_reserved_memory_until_the_vm_is_no_longer_protected() -> None:
    small = guest("batch", HOST_2, **PLAIN, memory_static_max=5 * GIB)
    example = app_waits_for_its_order(
        halted("other", 5), *small, memory_overcommit_set(5 * GIB, BATCH)
    )
    assert refusal(example, "VM.set_memory_overcommit", BATCH, 0) == NO_MEMORY
    assert refusal(example, "VM.start", OTHER, *(False, False)) == NO_MEMORY
    assert refusal(example, "VM.start_on", OTHER, HOST_2, *(False, False)) == NO_MEMORY
    assert refusal(example, "VM.set_memory_dynamic_range", BATCH, 5 * GIB, 5 * GIB) == NO_MEMORY
    assert refusal(example, "VM.start", APP, *(False, False)) == ""
    example.when_called("VM.set_ha_restart_priority", APP, "").then_apply()
    assert refusal(example, "VM.start", OTHER, *(False, False)) == ""


def test_migrations_and_evacuations_cannot_take_reserved_memory() -> None:
    example = app_waits_for_its_order(*guest("other", HOST_3, **PLAIN, **memory(5)), hosts=3)
    assert refusal(example, "VM.pool_migrate", OTHER, HOST_2, {}) == NO_MEMORY
    assert refusal(example, "host.evacuate", HOST_3) == NO_MEMORY


def test_the_memory_is_safe_before_the_leader_has_reserved_it() -> None:
    example = a_loss(tolerating(1), *guest("app", **memory(5)), halted("other", 5), hosts=2)
    code = refusal(example, "VM.start", OTHER, *(False, False))
    assert code == HaOperationWouldBreakFailoverPlan.code


def test_the_memory_stays_reserved_between_attempts() -> None:
    example = a_loss(*guest("app", **memory(5)), *guest("batch", **SPARE, **memory(5)), hosts=2)
    assert begun(look(example)) == {APP: HOST_2}
    failed_there(example, APP)
    assert begun(look(example)) == {}
    assert begun(look(example.after(16))) == {APP: HOST_2}


def test_a_waiting_vm_keeps_its_place_in_a_strict_group() -> None:
    apart = grouped(PlacementPolicy.STRICT_ANTI_AFFINITY, "app", "other")
    example = app_waits_for_its_order(halted("other", 1), *apart)
    assert refusal(example, "VM.start", OTHER, *(False, False)) == "VM_INCOMPATIBLE_WITH_THIS_HOST"


def test_a_waiting_vm_keeps_its_internal_network_on_its_reserved_host() -> None:
    example = given(*a_pool(3, capabilities=("internal-networks",)), ENABLED, *guest("db"))
    example.when_called("network.create", {"name_label": "internal"}).then_apply()
    created, started = guest("app", order=1)
    with_vif(example.and_given(created), vm=APP)
    with_vif(example.and_given(started, halted("other", 1)), mac="02:00:00:00:00:02", vm=OTHER)
    look(example.when_lost(HOST).then_apply())
    reserved = example.pool.restarts[APP].host
    (elsewhere,) = {HOST_2, HOST_3} - {reserved}
    assert (
        refusal(example, "VM.start_on", OTHER, elsewhere, *(False, False)) == "VM_REQUIRES_NETWORK"
    )
    assert refusal(example, "VM.start_on", OTHER, reserved, *(False, False)) == ""
    assert refusal(example, "VM.start_on", APP, elsewhere, *(False, False)) == ""


def test_a_reservation_moves_when_its_host_is_disabled() -> None:
    example = app_waits_for_its_order(hosts=3)
    first = example.pool.restarts[APP].host
    look(example.and_given(ev.HostDisabled(host=first)))
    assert {first, example.pool.restarts[APP].host} == {HOST_2, HOST_3}


def test_vms_that_are_kept_together_leave_a_failing_host_together() -> None:
    together = grouped(PlacementPolicy.STRICT_AFFINITY, "db", "app")
    example = app_waits_for_its_order(*together, hosts=3)
    failed = failed_there(example, DB)
    assert begun(look(example))[DB] == example.pool.restarts[APP].host != failed


def test_an_unresponsive_host_is_not_avoided_at_the_cost_of_the_plan() -> None:
    """app has to wait for host 2, because db fits only on host 3, and app could then use host 4."""
    sizes = (host_described(2, memory_total=16 * GIB), host_described(4, memory_total=4 * GIB))
    vms = (*guest("app", **memory(3)), *guest("db", HOST_2, **memory(6)))
    example = a_loss(*sizes, tolerating(2), *vms, HostUnresponsive(host=HOST_2), hosts=4)
    assert begun(look(example)) == {APP: HOST_2}
    look(example.when_lost(HOST_2).then_apply())
    assert example.vm(DB).scheduled_to_be_resident_on == HOST_3
    assert example.vm(APP).scheduled_to_be_resident_on == host_ref(4)


# --- headroom for further failures


def batch_competes_with_the_second_failure(kind: dict[str, Any], *facts: ev.Event) -> Example:
    """batch has lost host 1, and fits only on host 3. So would db, if host 2 failed."""
    vms = (*guest("batch", **kind, **memory(5)), *guest("db", HOST_2, **memory(5)))
    return a_loss(POOL_ON, tolerating(2), *vms, *facts)


@pytest.mark.parametrize("kind", [SPARE, WITH_HOST])
def test_an_unprotected_vm_is_held_back_with_a_reason_until_there_is_capacity(
    kind: dict[str, Any],
) -> None:
    example = batch_competes_with_the_second_failure(kind)
    example.record([ev.VmPowerStateReset(vm=BATCH, evidence="lost", incarnation_left=1)])
    example.record([ev.VmRestartScheduled(vm=BATCH, cause=RestartCause.HOST_DEAD)])
    assert begun(look(example)) == {}
    assert look(example.after(1_000)) == []
    assert example.pool.record.ha_plan_exists_for == 1
    assert HELD_BACK_TEXT in reasons_of(example.pool, BATCH)[0].advice
    example.record([host_described(2, memory_total=12 * GIB)])
    assert begun(look(example)) == {BATCH: HOST_2}


def test_a_vm_held_back_after_a_failed_attempt_has_a_reason_and_keeps_its_count() -> None:
    example = batch_competes_with_the_second_failure(SPARE)
    example.record([ev.VmPowerStateReset(vm=BATCH, evidence="lost", incarnation_left=1)])
    example.record([ev.VmRestartScheduled(vm=BATCH, cause=RestartCause.HOST_DEAD)])
    example.record([ev.VmRestartAttempted(vm=BATCH, host=HOST, task=TaskRef("OpaqueRef:failed"))])
    assert begun(look(example)) == {}
    assert HELD_BACK_TEXT in reasons_of(example.pool, BATCH)[0].advice
    assert example.pool.restarts[BATCH].attempts == 1


@pytest.mark.parametrize("fact", [tolerating(1), setting("ha_allow_overcommit", value=True)])
def test_nothing_is_held_back_if_no_further_failure_must_be_survived(fact: ev.Event) -> None:
    assert begun(look(batch_competes_with_the_second_failure(SPARE, fact))) == {BATCH: HOST_3}


def test_a_vm_that_cannot_restart_does_not_end_the_headroom_of_the_others() -> None:
    blocked = guest("app", HOST_2, blocked_operations={VmOperation.START: "no"})
    assert begun(look(batch_competes_with_the_second_failure(SPARE, *blocked))) == {}


@pytest.mark.parametrize(("gib", "host"), [(8, None), (12, HOST_2)])
def test_the_plan_applies_the_headroom_to_best_effort_vms(gib: int, host: str | None) -> None:
    vms = (*guest("batch", **SPARE, **memory(5)), *guest("db", HOST_2, **memory(5)))
    size = host_described(2, memory_total=gib * GIB)
    example = given(*a_pool(3), ENABLED, tolerating(2), size, *vms)
    entry = plan_for_first_host(example, BATCH)[BATCH]
    assert entry.get("host") == host
    assert entry.get("error_code") == (None if host else HaOperationWouldBreakFailoverPlan.code)
    assert begun(look(example.when_lost(HOST).then_apply())).get(BATCH) == host


def test_users_may_use_the_capacity_for_the_remaining_failures() -> None:
    example = batch_competes_with_the_second_failure(SPARE, halted("other", 5))
    assert refusal(example, "VM.start", OTHER, *(False, False)) == ""


def test_every_vm_and_host_is_checked_eventually_if_the_work_is_limited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(headroom, "CHECK_STEPS_MAX", 0)
    roomy = host_described(2, memory_total=12 * GIB)
    example = batch_competes_with_the_second_failure(SPARE, roomy)
    hosts = [
        Headroom(example.pool, [OTHER, BATCH], chance=x).admit(example.vm(BATCH), [HOST_3, HOST_2])
        for x in (0.1, 0.4, 0.6, 0.9)
    ]
    assert hosts == [NULL_HOST, NULL_HOST, NULL_HOST, HOST_2]


# --- VMs that cannot restart


def test_the_plan_reports_a_blocked_start() -> None:
    blocked = guest("db", name_label="db", blocked_operations={VmOperation.START: "ask first"})
    example = given(*a_pool(2), ENABLED, tolerating(1), *blocked, *guest("app"))
    plan = plan_for_first_host(example)
    assert (plan[DB]["error_code"], plan[APP]["host"]) == ("OPERATION_BLOCKED", HOST_2)
    look(example)
    assert example.pool.record.ha_overcommitted
    assert any("unblock the start of db" in x.advice for x in reasons_of(example.pool, POOL))
    assert begun(look(example.when_lost(HOST).then_apply())) == {APP: HOST_2}
    assert "OPERATION_BLOCKED" in reasons_of(example.pool, DB)[0].advice


def test_blocking_start_on_affects_neither_the_plan_nor_the_restart() -> None:
    blocked = guest("db", blocked_operations={VmOperation.START_ON: "ask first"})
    example = given(*a_pool(2), ENABLED, *blocked)
    assert plan_for_first_host(example)[DB]["host"] == HOST_2
    assert begun(look(example.when_lost(HOST).then_apply())) == {DB: HOST_2}


def test_the_plan_warns_if_only_an_operator_could_confirm_the_failure() -> None:
    example = given(*a_pool(2), *guest("db"), HostWatchdogChanged(host=HOST, has_watchdog=False))
    assert plan_for_first_host(example)[DB]["awaits_confirmation"] == "true"
    example.record([FenceDeviceVerified(host=HOST, fingerprint="ipmi")])
    assert "awaits_confirmation" not in plan_for_first_host(example)[DB]


def test_the_plan_places_protected_vms_before_the_others_that_it_is_asked_about() -> None:
    example = given(*a_pool(2), *guest("db", **memory(4)), *guest("other", **PLAIN, **memory(6)))
    plan = plan_for_first_host(example, DB, OTHER)
    assert (plan[DB]["host"], plan[OTHER]) == (HOST_2, {"error_code": NO_MEMORY})


def test_a_vm_that_remains_on_the_lost_host_does_not_hold_back_its_strict_group() -> None:
    together = grouped(PlacementPolicy.STRICT_AFFINITY, "db", "other")
    example = given(*a_pool(2), ENABLED, *guest("db"), *guest("other", **PLAIN), *together)
    assert plan_for_first_host(example)[DB]["host"] == HOST_2
    example.record([ev.HostDeclaredDead(host=HOST, evidence="no lease", survivors=(OTHER,))])
    assert begun(look(example)) == {DB: HOST_2}


def test_vms_on_an_internal_network_must_fit_on_one_host() -> None:
    example = given(*a_pool(3, capabilities=("internal-networks",)), ENABLED)
    example.when_called("network.create", {"name_label": "internal"}).then_apply()
    example.record([*guest("a", HOST_2, **PLAIN, **memory(3)), *guest("b", HOST_3, **memory(3))])
    for number, name in enumerate(("db", "app")):
        created, started = guest(name, **memory(3))
        with_vif(example.and_given(created), vm=vm_ref(name), mac=f"02:00:00:00:00:0{number}")
        example.record([started])
    assert example.answer("pool.ha_compute_max_host_failures_to_tolerate") == 0
    example.record([ev.VmHalted(vm=vm_ref("a"), reason="shut down")])
    assert example.answer("pool.ha_compute_max_host_failures_to_tolerate") == 1
    assert begun(look(example.when_lost(HOST).then_apply())) == {DB: HOST_2, APP: HOST_2}
