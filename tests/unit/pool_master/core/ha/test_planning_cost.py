"""The work of planning follows the change, and not the number of VMs."""

import pytest

from pool_master.core.apply import condition_alerts
from pool_master.core.ha import planner, queries, restart_plan
from pool_master.core.ha.storage_loss import StorageLosses
from pool_master.core.log import events as ev
from pool_master.core.log.host_events import HostConditionBegan
from pool_master.core.maintenance import evacuation_plan
from pool_master.core.reconciler.host_death import decide_declare_dead, decide_host_dead
from pool_master.core.recovery import (
    downtime_alerts,
    power_schedules,
    restart_queue,
    restart_search,
    restarts,
    storage_loss,
)
from pool_master.core.recovery.restarts import STARTS_MAX, WAITING_CHECKS_MAX, prepare_restarts
from pool_master.core.rules import host_conditions
from pool_master.core.rules.capacity import placement
from pool_master.core.rules.storage import disks
from pool_master.core.schema.restart_causes import RestartCause
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.hardware.host_conditions import Dependency, Failure
from shared.xenapi.enums import VbdMode, VbdType
from shared.xenapi.errors import NoHostsAvailable
from shared.xenapi.refs import NULL_HOST, HostRef, VbdRef, derive_ref
from tests.support.call_counts import count_calls
from tests.support.controllers import alerts, context_of
from tests.support.facts import GIB, HOST, MASTER, POOL, a_pool, host_ref, vm_created
from tests.support.spec import Example, given
from tests.support.storage import SR, VDI, an_sr, vbd_created, vdi_created
from tests.unit.pool_master.core.ha.power_schedules import scheduled
from tests.unit.pool_master.core.ha.restarts import (
    BEST_EFFORT,
    ENABLED,
    PROTECTED,
    a_loss,
    begun,
    guest,
    kinds,
    look,
    memory,
    started_there,
    vm_ref,
)
from tests.unit.pool_master.core.protection.host_replication.steps import go_on, ordered
from tests.unit.pool_master.core.recovery.storage_losses import a_san_pool, disk, loses


def a_prepared_pool(hosts: int, vms_per_host: int) -> Example:
    names = ((f"vm{h}-{n}", host_ref(h + 1)) for h in range(hosts) for n in range(vms_per_host))
    field = "ha_host_failures_to_tolerate"
    tolerates = ev.FieldSet(object_class="pool", ref=POOL, field=field, value=1)
    vms = (event for name, host in names for event in guest(name, host))
    example = given(*a_pool(hosts, memory_total=512 * GIB), ENABLED, tolerates, *vms).after(1_000)
    list(prepare_restarts(example.pool))
    return example


def test_a_start_plans_only_for_the_vms_of_its_host(monkeypatch: pytest.MonkeyPatch) -> None:
    example = a_prepared_pool(10, 5).and_given(vm_created(vm_ref("new"), "new", **PROTECTED))
    facts, guests = (count_calls(monkeypatch, planner, x) for x in ("_resident", "Guest"))
    example.when_called("VM.start", vm_ref("new"), False, False).then_apply()
    assert 0 < len(facts) <= 2
    assert len(guests) <= 10


def test_a_failure_examines_only_the_lost_vms_and_their_reserved_hosts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    example = a_prepared_pool(10, 5)
    facts = count_calls(monkeypatch, planner, "_resident")
    checks = count_calls(monkeypatch, placement, "host_error")
    assert len(begun(look(example.when_lost(HOST).then_apply()))) == 5
    assert len(facts) <= 3 * 5
    assert len(checks) == 5


def test_a_decision_examines_few_of_the_restarts_that_wait_for_a_slot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    example = a_prepared_pool(3, 100).when_lost(HOST).then_apply()
    examined, started = count_calls(monkeypatch, restarts, "needs_deadline"), 0
    for _ in range(4):
        examined.clear()
        for vm in begun(look(example)):
            started_there(example, vm)
            started += 1
        assert 0 < len(examined) <= STARTS_MAX + WAITING_CHECKS_MAX
    assert started == 100
    assert example.pool.record.ha_plan_exists_for == 1


def test_a_change_of_one_vm_or_its_cd_does_not_affect_other_vms_with_that_cd(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    example = a_prepared_pool(3, 5).and_given(*an_sr(1, 2, 3), vdi_created(read_only=True))
    vms = [vm.ref for vm in example.pool.vms.values() if planner.is_protected(vm)]
    for vm in vms:
        drive = VbdRef(derive_ref(vm, "VBD"))
        example.record([vbd_created(drive, vm=vm, mode=VbdMode.RO, type=VbdType.CD)])
    planner.layout_of(example.pool)
    facts = count_calls(monkeypatch, planner, "_resident")
    example.record([ev.VmPaused(vm=vms[0])])
    planner.layout_of(example.pool)
    assert len(facts) == 1
    example.when_called("VDI.set_name_label", VDI, "renamed").then_apply()
    planner.layout_of(example.pool)
    assert len(facts) == 1


def test_a_change_of_the_pool_record_does_not_affect_vms_with_a_max_loss(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    example = ordered(max_loss=600)
    go_on(example)
    planner.guest_of(example.pool, example.vm())
    facts = count_calls(monkeypatch, planner, "_resident")
    example.record([ev.FieldSet(object_class="pool", ref=POOL, field="name_label", value="new")])
    planner.guest_of(example.pool, example.vm())
    assert not facts


def test_finding_the_hosts_of_a_local_sr_examines_no_other_host(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The plan has this result for each replicated VM, and records every row that it reads."""
    example = given(*a_pool(10), *an_sr(1))
    examined = count_calls(monkeypatch, disks, "pbd_of")
    assert disks.hosts_with_access(example.pool, [SR]) == [HOST]
    assert len(examined) <= 1


def test_a_hypothetical_plan_repeats_no_work_when_the_pool_changes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    example = a_prepared_pool(3, 5)
    facts = count_calls(monkeypatch, planner, "_resident")
    priorities = {vm_ref("vm0-0"): planner.RESTART}
    for _ in queries.ha_compute_hypothetical_max_host_failures_to_tolerate(
        example.pool, priorities
    ):
        example.record([ev.FieldSet(object_class="pool", ref=POOL, field="name_label", value="")])
    assert not facts


def test_a_decision_summarizes_only_the_restarts_that_have_changed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    example = a_prepared_pool(3, 100).when_lost(HOST).then_apply()
    first, *_ = begun(look(example))
    list(prepare_restarts(example.pool))
    summaries = count_calls(monkeypatch, restart_queue, "start_order")
    started_there(example, first)
    assert len(begun(look(example))) == 1
    assert 0 < len(summaries) <= 3


def test_the_preparation_recomputes_one_vm_in_each_step(monkeypatch: pytest.MonkeyPatch) -> None:
    example = a_prepared_pool(3, 10)
    refs = [vm_ref(f"vm{host}-{n}") for host in range(3) for n in range(10)]
    renames = [ev.FieldSet(object_class="VM", ref=x, field="name_label", value="x") for x in refs]
    example.and_given(*renames[:10])
    facts, counts = count_calls(monkeypatch, planner, "_resident"), []
    for _ in prepare_restarts(example.pool):
        counts.append(len(facts))
        facts.clear()
        if sum(counts) == 1:
            example.and_given(*renames[10:])
    assert (max(counts), sum(counts)) == (1, 30)


def test_many_dead_hosts_are_reset_in_several_decisions_before_any_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(restarts, "RESET_EVENTS_MAX", 2)
    example = a_prepared_pool(5, 2)
    for number in (1, 2, 3):
        example.record(decide_host_dead(example.pool, host_ref(number), "off"))
    decisions = [look(example) for _ in range(4)]
    assert [kinds(x).count("VmPowerStateReset") for x in decisions] == [2, 2, 2, 0]
    assert not any(map(begun, decisions[:2]))
    assert any(map(begun, decisions[2:]))


def test_a_host_that_is_declared_dead_is_reset_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restarts, "RESET_EVENTS_MAX", 2)
    example = a_prepared_pool(5, 2).and_given(*guest("last", host_ref(3), **BEST_EFFORT))
    example.record(decide_host_dead(example.pool, HOST, "off"))
    example.record(decide_declare_dead(example.pool, host_ref(3), "", context_of(example)))
    assert vm_ref("last") in example.pool.restarts


def test_a_decision_searches_hosts_for_few_vms_without_a_reservation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(restarts, "HOST_CHECKS_MAX", 3)
    example = a_loss(*(event for n in range(5) for event in guest(f"vm{n}", **BEST_EFFORT)))
    assert [len(begun(look(example))) for _ in range(3)] == [2, 2, 1]


def a_loss_of_vms_that_fit_nowhere(count: int) -> Example:
    vms = (event for number in range(count) for event in guest(f"vm{number}", **memory(400)))
    others = (x for n in range(2, 5) for x in guest(f"other{n}", host_ref(n), **memory(400)))
    example = given(*a_pool(4, memory_total=512 * GIB), ENABLED, *vms, *others).after(1_000)
    return example.when_lost(HOST).then_apply()


def test_vms_that_fit_nowhere_are_not_all_checked_against_each_host(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(restarts, "HOST_CHECKS_MAX", 4)
    example, checks = (
        a_loss_of_vms_that_fit_nowhere(20),
        count_calls(monkeypatch, placement, "host_error"),
    )
    for _ in range(10):
        checks.clear()
        look(example)
        assert len(checks) <= 6 * 4
    assert [bool(x.obstacle) for x in example.pool.restarts.values()] == [True] * 20


def a_loss_while_no_host_can_start(count: int) -> Example:
    """All hosts are blocked, so the failover plan still reserves memory on them."""
    example = a_loss_of_small_vms(count)
    for number in range(2, 5):
        broken = HostConditionBegan(
            host=host_ref(number), dependency=Dependency.HYPERVISOR, failure=Failure.FAILS
        )
        example.record([broken])
    return example.when_lost(HOST).then_apply()


def a_loss_of_small_vms(count: int) -> Example:
    vms = (event for number in range(count) for event in guest(f"vm{number}"))
    return given(*a_pool(4, memory_total=512 * GIB), ENABLED, *vms).after(1_000)


def test_vms_that_are_blocked_on_all_hosts_are_not_checked_against_each_host(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    example = a_loss_while_no_host_can_start(20)
    look(example)
    assert all(x.host != NULL_HOST and x.obstacle for x in example.pool.restarts.values())
    checks = count_calls(monkeypatch, placement, "host_error")
    scans = count_calls(monkeypatch, host_conditions, "_own_conditions")
    assert not look(example.after(3_600))
    assert not checks
    assert len(scans) <= 2 * 4


def test_searches_that_find_no_host_are_limited_and_starve_no_other_vm(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(restarts, "HOST_CHECKS_MAX", 4)
    example, last, searched = a_loss_of_small_vms(20), vm_ref("vm19"), list[str]()

    def find_host_for_last_vm(_pool: Pool, vm: Vm) -> list[HostRef]:
        searched.append(vm.ref)
        return [host_ref(2)] if vm.ref == last else []

    monkeypatch.setattr(restart_search, "possible_hosts", find_host_for_last_vm)
    monkeypatch.setattr(restarts, "boot_error", lambda *_: NoHostsAvailable())
    example.when_lost(HOST).then_apply()
    for _ in range(60):
        searched.clear()
        look(example.after(1))
        assert len(searched) <= 3 * 2
    assert example.vm(last).scheduled_to_be_resident_on == host_ref(2)


def a_loss_with_obstacles(*facts: ev.Event) -> Example:
    """All restarts have waited for a host. With `few_searches`, 20 of them still find none."""
    stuck = (x for n in range(20) for x in guest(f"stuck{n}", order=0))
    example = a_loss(*stuck, *facts, memory_total=512 * GIB)
    cause, code = RestartCause.HOST_DEAD, NoHostsAvailable.code
    for vm in (x.ref for x in example.guests.values() if x.resident_on == HOST):
        scheduled_again = ev.VmRestartScheduled(vm=vm, cause=cause, obstacle=code)
        example.record([ev.VmHalted(vm=vm, reason=""), scheduled_again])
    return example


@pytest.fixture
def few_searches(monkeypatch: pytest.MonkeyPatch) -> None:
    """VMs whose name begins with "stuck" get no reservation and find no host."""
    plan, find = restart_plan.plan_restarts, placement.possible_hosts
    stuck = {vm_ref(f"stuck{n}") for n in range(20)}
    monkeypatch.setattr(restarts, "HOST_CHECKS_MAX", 3)
    monkeypatch.setattr(
        restarts, "plan_restarts", lambda pool, vms: plan(pool, [x for x in vms if x not in stuck])
    )
    monkeypatch.setattr(
        restart_search, "possible_hosts", lambda pool, vm: [] if vm.ref in stuck else find(pool, vm)
    )


@pytest.mark.usefixtures("few_searches")
def test_vms_that_find_no_host_do_not_disturb_the_start_order_of_others() -> None:
    example = a_loss_with_obstacles(*guest("first", order=1), *guest("second", order=2))
    assert list(begun(look(example))) == [vm_ref("first")]


@pytest.mark.usefixtures("few_searches")
def test_a_vm_that_lacks_memory_claims_it_although_other_vms_find_no_host(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    others = (x for n in (2, 3) for x in guest(f"other{n}", host_ref(n), **memory(400)))
    large = guest("large", order=1, **memory(400))
    example = a_loss_with_obstacles(*others, *large, *guest("small", **BEST_EFFORT))
    example.record([ev.VmRestartScheduled(vm=vm_ref("small"), cause=RestartCause.HOST_DEAD)])
    claim = placement.hosts_if_memory_freed
    monkeypatch.setattr(
        restart_search.HostSearch,
        "lacking_memory",
        lambda _, vm, _known: claim(example.pool, vm) if vm.ref == vm_ref("large") else (),
    )
    assert not any(begun(look(example.after(1))) for _ in range(5))


def test_a_decision_checks_few_scheduled_starts_and_takes_them_in_order() -> None:
    orders = range(2 * power_schedules.START_CHECKS_MAX, 0, -1)
    at_one = {"start-at": "13:00"}
    example = scheduled(*(guest(f"vm{n}", order=n, other_config=at_one)[0] for n in orders))
    example.after(3_600)
    for count in (len(orders) // 2, len(orders)):
        example.record(power_schedules.decide_power_schedules(example.pool, context_of(example)))
        assert set(example.pool.restarts) == {vm_ref(f"vm{n + 1}") for n in range(count)}


def test_scheduled_stops_are_spread_over_decisions_and_keep_their_order(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    at_one = {"stop-at": "13:00"}
    vms = (x for n in range(12) for x in guest(f"vm{n}", order=n // 6, other_config=at_one))
    example = scheduled(*vms).after(3_600)
    monkeypatch.setattr(power_schedules, "EVENTS_MAX", 4)
    for _ in range(10):
        events = power_schedules.decide_power_schedules(example.pool, context_of(example))
        example.record(events)
        assert len(events) < 8
    stopping = {vm.ref for vm in example.guests.values() if vm.current_operations}
    assert stopping == {vm_ref(f"vm{n}") for n in range(6, 12)}


def test_a_storage_loss_searches_hosts_for_few_vms_and_starves_none(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    large = (x for n in range(9) for x in (*guest(f"vm{n}", **memory(900)), *disk(f"vm{n}")))
    example = a_san_pool(*large)
    example.record(loses(1))
    monkeypatch.setattr(storage_loss, "HOST_CHECKS_MAX", 2)
    searches = count_calls(monkeypatch, StorageLosses, "_place")
    for _ in range(30):
        searches.clear()
        context = context_of(example.after(400))
        example.record(storage_loss.decide_storage_losses(example.pool, context))
        assert len(searches) <= 3 * 2
    assert example.vm(vm_ref("db")).current_operations


def test_the_alert_for_one_network_ignores_the_conditions_of_other_networks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    *earlier, last = (
        HostConditionBegan(
            host=HOST, dependency=Dependency.NETWORK, failure=Failure.FAILS, subject=f"br{n}"
        )
        for n in range(20)
    )
    example = given(*a_pool(1), *earlier)
    keys = count_calls(monkeypatch, condition_alerts, "_alert_key")
    example.record([last])
    assert 0 < len(keys) < 10


def test_a_decision_explains_the_downtime_of_few_vms_and_all_get_their_turn(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(downtime_alerts, "HOST_CHECKS_MAX", 4)
    example, causes = (
        a_loss_of_vms_that_fit_nowhere(20),
        count_calls(monkeypatch, downtime_alerts, "cause_of"),
    )
    look(example)
    for _ in range(11):
        causes.clear()
        example.record(
            downtime_alerts.decide_downtime_alerts(example.pool, context_of(example)), MASTER
        )
        example.after(60)
        assert len(causes) <= 2
    assert len(alerts(example, "HA_PROTECTED_VM_DOWN")) == 20


def test_an_evacuation_plan_does_not_check_each_guest_against_each_host(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    example = a_prepared_pool(10, 5)
    checks = count_calls(monkeypatch, evacuation_plan, "destination_error")
    assert len(evacuation_plan.plan_evacuation(example.pool, HOST).destinations) == 5
    assert not checks
