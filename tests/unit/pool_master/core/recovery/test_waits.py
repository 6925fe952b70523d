"""One VM's settings, errors and hanging operations delay other VMs only for a limited time."""

from collections.abc import Callable
from types import ModuleType
from typing import Any, Final

import pytest

from pool_master.core.balancing.affinity_moves import decide_moves
from pool_master.core.ha import planner
from pool_master.core.ha.planner import layout_of, plan_exists
from pool_master.core.log import events as ev
from pool_master.core.maintenance import evacuation_steps
from pool_master.core.recovery import power_schedules, restart_queue, restarts
from pool_master.core.recovery.restarts import STORM_STARTS_MAX
from pool_master.core.state.evacuation import Evacuation
from pool_master.core.state.vm import Vm
from shared.xenapi.enums import PowerState, VmOperation
from tests.support.controllers import alerts, context_of
from tests.support.facts import (
    GIB,
    HOST,
    HOST_2,
    a_pool,
    host_described,
    host_ref,
    operation_accepted,
    vm_started,
)
from tests.support.spec import Example, given
from tests.unit.pool_master.core.ha.restarts import ENABLED, a_loss, guest, memory, vm_ref
from tests.unit.pool_master.core.recovery.controller_steps import busy, finish_operations, protected
from tests.unit.pool_master.core.rules.scheduling.dependent_vms import after_power_failure, runs

MINUTE_S: Final = 60
HUGE: Final = 10**12
STOP_AT_13: Final = {"stop-at": "13:00"}


def minutes_until_all(example: Example, state: PowerState) -> int:
    """Let every operation succeed, and return after how many minutes all VMs have this state."""
    for minute in range(0, 60, 5):
        while busy(example):
            finish_operations(example)
        assert alerts(example, "INTERNAL_ERROR") == []
        if all(vm.power_state is state for vm in example.guests.values()):
            return minute
        example.after(5 * MINUTE_S)
    raise AssertionError(f"not all VMs are {state} after an hour")


def slow_vms(make: Callable[..., list[ev.Event]], count: int, **config: Any) -> list[ev.Event]:
    """Return VMs of different orders, with delays that only an old log can hold."""
    delays = {"start_delay": HUGE, "shutdown_delay": HUGE}
    return [x for n in range(count) for x in make(f"vm{n}", order=n, **delays, **config)]


@pytest.mark.parametrize(("count", "minutes"), [(2, 10), (8, 30)])
def test_start_delays_hold_restarts_for_a_limited_time(count: int, minutes: int) -> None:
    example = a_loss(*slow_vms(protected, count))
    assert minutes_until_all(example, PowerState.RUNNING) == minutes


@pytest.mark.parametrize(("count", "minutes"), [(2, 10), (8, 30)])
def test_shutdown_delays_hold_scheduled_stops_for_a_limited_time(count: int, minutes: int) -> None:
    example = given(*a_pool(1), *slow_vms(runs, count, keys=STOP_AT_13))
    busy(example)
    assert minutes_until_all(example.after(60 * MINUTE_S), PowerState.HALTED) == minutes


@pytest.mark.parametrize(("count", "stop", "back"), [(2, 10, 10), (8, 30, 55)])
def test_delays_hold_a_reboot_and_the_return_for_a_limited_time(
    count: int, stop: int, back: int
) -> None:
    example = given(*a_pool(1), *slow_vms(runs, count))
    example.when_called("host.shutdown", HOST, "shutdown").then_apply()
    assert minutes_until_all(example, PowerState.HALTED) == stop
    example.record([ev.TaskSucceeded(task=x) for x in list(example.pool.in_flight(Evacuation))])
    example.record([ev.HostEnabled(host=HOST)])
    assert minutes_until_all(example, PowerState.RUNNING) == back


def test_the_order_still_counts_when_no_host_could_start_the_vms_for_hours() -> None:
    vms = [*protected("db", start_delay=20), *protected("web", order=1)]
    example = a_loss(ev.HostDisabled(host=HOST_2), *vms, hosts=2)
    for _ in range(3):
        assert busy(example.after(60 * MINUTE_S)) == []
    assert busy(example.and_given(ev.HostEnabled(host=HOST_2))) == ["db"]


def test_a_needed_vm_that_keeps_rebooting_is_awaited_for_a_limited_time() -> None:
    example = after_power_failure(*runs("app", "db"), *runs("db"))
    busy(example)
    finish_operations(example)
    for incarnation in range(3, 18):
        assert busy(example) == []
        example.after(2 * MINUTE_S).record([vm_started(vm_ref("db"), HOST, incarnation)])
    assert busy(example) == ["app"]


def test_starts_that_hang_hold_neither_later_orders_nor_their_slots() -> None:
    hanging = [x for number in range(STORM_STARTS_MAX) for x in protected(f"vm{number}")]
    example = a_loss(*hanging, *protected("web", order=1), hosts=5)
    example.when_lost(HOST_2).then_apply()
    busy(example)
    assert "web" not in busy(example.after(3 * MINUTE_S - 1))
    assert "web" in busy(example.after(1))


def test_another_operation_on_a_restarted_vm_does_not_hold_later_orders() -> None:
    example = a_loss(*protected("db"), *protected("web", order=1))
    busy(example)
    finish_operations(example)
    db = example.vm(vm_ref("db"))
    example.record([operation_accepted(VmOperation.PAUSE, 99, vm=db.ref, host=db.resident_on)])
    assert "web" in busy(example)


def test_a_protected_vm_that_no_host_can_run_does_not_hold_best_effort_vms() -> None:
    stuck = protected("stuck", VCPUs_max=1_000, VCPUs_at_startup=1_000)
    assert busy(a_loss(*stuck, *protected("batch", ha_restart_priority="best-effort"))) == ["batch"]


def test_a_protected_vm_that_is_larger_than_every_host_does_not_hold_best_effort_vms() -> None:
    huge = protected("huge", **memory(1_000))
    assert busy(a_loss(*huge, *protected("batch", ha_restart_priority="best-effort"))) == ["batch"]


def big_vm_lacks_memory_on_second_host(*facts: ev.Event, hosts: int) -> Example:
    other = guest("other", HOST_2, ha_restart_priority="", **memory(3))
    batch = protected("batch", ha_restart_priority="best-effort")
    return a_loss(*protected("big", **memory(6)), *other, *batch, *facts, hosts=hosts)


def test_best_effort_vms_use_hosts_that_are_too_small_for_the_waiting_protected_vm() -> None:
    example = big_vm_lacks_memory_on_second_host(host_described(3, memory_total=3 * GIB), hosts=3)
    assert busy(example) == ["batch"]
    assert example.vm(vm_ref("batch")).scheduled_to_be_resident_on == host_ref(3)


def test_a_protected_vm_without_memory_holds_best_effort_vms_for_a_limited_time() -> None:
    example = big_vm_lacks_memory_on_second_host(hosts=2)
    for _ in range(6):
        assert busy(example) == []
        example.after(5 * MINUTE_S)
    assert busy(example) == ["batch"]


def test_a_restart_that_never_succeeds_does_not_stop_affinity_moves() -> None:
    stuck = protected("stuck", blocked_operations={VmOperation.START: "no"})
    example = a_loss(*stuck, *protected("web", HOST_2, affinity=host_ref(3)))
    busy(example)
    assert decide_moves(example.after(29 * MINUTE_S).pool, context_of(example)) == []
    assert decide_moves(example.after(MINUTE_S).pool, context_of(example)) != []


def break_for_one_vm(patch: pytest.MonkeyPatch, module: ModuleType, name: str) -> None:
    """Make a function fail whenever it is called with the VM named "bad"."""
    original = getattr(module, name)

    def broken(*arguments: Any, **keywords: Any) -> Any:
        if any(isinstance(x, Vm) and x.config.name_label == "bad" for x in arguments):
            raise OverflowError
        return original(*arguments, **keywords)

    patch.setattr(module, name, broken)


@pytest.mark.parametrize(
    "function", ["decide_automatic_failover", "_obsolete_reason", "_resident", "accept_restart"]
)
def test_an_internal_error_about_one_vm_does_not_stop_other_restarts(
    function: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    break_for_one_vm(monkeypatch, planner if function == "_resident" else restarts, function)
    break_for_one_vm(monkeypatch, restart_queue, "has_replica_or_cd")
    example = a_loss(*protected("bad"), *protected("good"))
    assert "good" in busy(example)
    assert len(alerts(example, "INTERNAL_ERROR")) == 1


def test_an_internal_error_about_one_vm_does_not_stop_the_shutdown_of_a_host(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    example = given(*a_pool(1), *runs("bad"), *runs("good"), *runs("first", order=-1))
    example.when_called("host.shutdown", HOST, "shutdown").then_apply()
    break_for_one_vm(monkeypatch, evacuation_steps, "unpause_and_shut_down")
    finish_operations(example)
    assert busy(example) == ["good"]


def test_an_internal_error_about_one_vm_does_not_stop_an_evacuation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    break_for_one_vm(monkeypatch, evacuation_steps, "accept_migration")
    example = given(*a_pool(2), *runs("bad"), *runs("good"))
    example.record(example.when_called("host.evacuate", HOST).events)
    assert busy(example) == ["good"]


def test_an_internal_error_about_one_vm_does_not_stop_other_scheduled_stops(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    break_for_one_vm(monkeypatch, power_schedules, "shutdown")
    example = given(*a_pool(1), *runs("bad", keys=STOP_AT_13), *runs("good", keys=STOP_AT_13))
    busy(example)
    assert busy(example.after(60 * MINUTE_S)) == ["good"]


def test_the_planner_answers_quickly_for_many_failures_in_a_large_pool() -> None:
    vms = [x for n in range(1, 101) for x in guest(f"vm{n}", host_ref(n), **memory(3))]
    assert not plan_exists(layout_of(given(*a_pool(100), ENABLED, *vms).pool), 99)
