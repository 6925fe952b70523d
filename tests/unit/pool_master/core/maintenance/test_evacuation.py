"""host.evacuate: placement, concurrency, waiting and outcomes."""

from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.maintenance.evacuation_steps import (
    ATTEMPTS_WITHOUT_BACKOFF,
    BACKOFF_MAX_S,
    decide_evacuations,
)
from pool_master.core.state.evacuation import Evacuation
from pool_master.core.state.savepoint import decode_pool, encode_pool
from pool_master.core.state.task import Operation
from shared.protocol.codec import datetime_from_us
from shared.xenapi.enums import TaskStatus, VmOperation
from shared.xenapi.refs import NULL, HostRef, VmRef
from tests.support.facts import (
    GIB,
    HOST,
    HOST_2,
    HOST_3,
    MASTER,
    POOL,
    VM,
    VM_UUID,
    a_pool,
    host_described,
    operation_accepted,
    running,
    task,
    task_uuid,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given
from tests.unit.pool_master.core.maintenance.evacuations import arrived, failed, guest, look, vm_ref

EVACUATION: Final = task(1)


def guests(count: int, gib: int = 1) -> list[ev.Event]:
    return [fact for number in range(count) for fact in guest(f"vm{number}", gib)]


def evacuating(*facts: ev.Event, hosts: int = 3, batch_size: int = 0) -> Example:
    """A pool whose first host is being emptied, under the task of command 1."""
    example = given(*a_pool(hosts), *facts)
    return example.when_called("host.evacuate", HOST, NULL, batch_size).then_apply()


def moving(example: Example) -> dict[VmRef, HostRef]:
    """Which VMs move, and where to."""
    return {x.vm: x.destination for x in example.pool.in_flight(Operation).values()}


def waits_for(example: Example) -> str:
    return example.pool.tasks[EVACUATION].name_description


def outcome(example: Example) -> tuple[TaskStatus, tuple[str, ...]]:
    ended = example.pool.tasks[EVACUATION]
    return ended.status, ended.error_info


# --- how it begins


def test_an_evacuation_disables_the_host_and_starts_migrating_its_guests() -> None:
    example = given(*a_pool(3), *running())
    events = example.when_called("host.evacuate", HOST, NULL, 0).events
    assert events[:2] == [
        ev.HostDisabled(host=HOST, until_boot=True),
        ev.EvacuationAccepted(
            task=EVACUATION,
            task_uuid=task_uuid(1),
            name_label="host.evacuate",
            host=HOST,
            batch_size=10,
            guests=(VM,),
        ),
    ]
    (move,) = events[2:]
    assert isinstance(move, ev.OperationAccepted)
    assert (move.operation, move.vm, move.host) == (VmOperation.POOL_MIGRATE, VM, HOST)
    assert move.destination in {HOST_2, HOST_3}
    assert move.subtask_of == EVACUATION


def test_no_more_guests_move_at_once_than_was_asked_for() -> None:
    example = evacuating(*guests(5), batch_size=2)
    assert len(moving(example)) == 2
    assert look(example) == []
    arrived(example, next(iter(moving(example))))
    look(example)
    assert len(moving(example)) == 2


def test_the_default_batch_size_is_ten() -> None:
    assert len(moving(evacuating(*guests(12)))) == 10


def test_a_host_under_evacuation_accepts_no_guests_and_cannot_be_enabled() -> None:
    example = evacuating(*guests(2), *guest("elsewhere", host=HOST_2), vm_created())
    busy = ("OTHER_OPERATION_IN_PROGRESS", "host", HOST, "evacuate", EVACUATION)
    start = example.when_called("VM.start_on", VM, HOST, False, False)
    start.then_refused("HOST_EVACUATE_IN_PROGRESS", HOST)
    move = example.when_called("VM.pool_migrate", vm_ref("elsewhere"), HOST, {})
    move.then_refused("HOST_EVACUATE_IN_PROGRESS", HOST)
    example.when_called("host.enable", HOST).then_refused(*busy)
    example.when_called("host.evacuate", HOST, NULL, 0).then_refused(*busy)


def test_all_guests_fit_together_or_none_is_moved() -> None:
    facts = [*guest("five", 5), *guest("four", 4), *guest("three", 3)]
    roomy = [host_described(number, memory_total=7 * GIB) for number in (2, 3)]
    tight = [host_described(number, memory_total=6 * GIB) for number in (2, 3)]
    packed = given(*a_pool(3, memory_total=20 * GIB), *facts, *roomy)
    packed.when_called("host.evacuate", HOST, NULL, 0).then_apply()
    where = moving(packed)
    assert where[vm_ref("four")] == where[vm_ref("three")] != where[vm_ref("five")]
    refused = given(*a_pool(3, memory_total=20 * GIB), *facts, *tight)
    outcome = refused.when_called("host.evacuate", HOST, NULL, 0)
    outcome.then_refused("HOST_NOT_ENOUGH_FREE_MEMORY", vm_ref("three"))
    assert refused.host().enabled


# --- who cannot go


def test_a_vm_that_cannot_migrate_prevents_the_evacuation_and_is_named_with_a_reason() -> None:
    facts = [
        *guest("fine"),
        *guest("nailed", platform={"nomigrate": "true"}),
        *guest("paused"),
        ev.VmPaused(vm=vm_ref("paused")),
        *guest("wide", VCPUs_max=99),
    ]
    example = given(*a_pool(2), *facts)
    assert example.answer("host.get_vms_which_prevent_evacuation", HOST) == {
        vm_ref("nailed"): ("VM_IS_IMMOBILE", vm_ref("nailed")),
        vm_ref("paused"): ("VM_BAD_POWER_STATE", vm_ref("paused"), "running", "paused"),
        vm_ref("wide"): ("HOST_NOT_ENOUGH_PCPUS", "99", "8"),
    }
    evacuate = example.when_called("host.evacuate", HOST, NULL, 0)
    evacuate.then_refused("VM_IS_IMMOBILE", vm_ref("nailed"))
    reasons = "|".join(
        (
            f"VM_IS_IMMOBILE,{vm_ref('nailed')}",
            f"VM_BAD_POWER_STATE,{vm_ref('paused')},running,paused",
            "HOST_NOT_ENOUGH_PCPUS,99,8",
        )
    )
    may = example.when_called("host.assert_can_evacuate", HOST)
    may.then_refused("CANNOT_EVACUATE_HOST", reasons)


def test_the_refusal_says_so_if_no_other_host_accepts_guests() -> None:
    example = given(*a_pool(2), *running(), ev.HostDisabled(host=HOST_2))
    prevent = example.answer("host.get_vms_which_prevent_evacuation", HOST)
    assert prevent == {VM: ("NO_HOSTS_AVAILABLE", VM)}
    alone = example.when_called("host.evacuate", HOST, NULL, 0)
    alone.then_refused("NO_HOSTS_AVAILABLE", VM)


def test_no_vm_prevents_evacuation_if_the_host_is_empty_or_all_guests_fit() -> None:
    example = given(*a_pool(2), *running())
    assert example.answer("host.get_vms_which_prevent_evacuation", HOST) == {}
    assert example.answer("host.get_vms_which_prevent_evacuation", HOST_2) == {}
    places = example.answer("host.retrieve_wlb_evacuate_recommendations", HOST)
    assert places == {VM: ("WLB", example.pool.hosts[HOST_2].uuid, "no other host can take it")}
    example.when_called("host.assert_can_evacuate", HOST).then()


def test_a_dead_host_and_an_unknown_network_are_refused() -> None:
    example = given(*a_pool(2), *running()).when_lost(HOST_2).then_apply()
    example.when_called("host.evacuate", HOST_2, NULL, 0).then_refused("HOST_OFFLINE", HOST_2)
    unknown = example.when_called("host.evacuate", HOST, "OpaqueRef:lan", 0)
    unknown.then_refused("HANDLE_INVALID", "network", "OpaqueRef:lan")


def test_an_evacuation_that_would_break_the_failover_plan_is_refused_and_predicted() -> None:
    wish: dict[str, Any] = {"ha_restart_priority": "restart", "ha_always_run": True}
    tolerates = ev.FieldSet(
        object_class="pool", ref=POOL, field="ha_host_failures_to_tolerate", value=1
    )
    facts = [*guest("a", 5, **wish), *guest("b", 5, host=HOST_2, **wish)]
    example = given(*a_pool(3), ev.HaEnabled(pool=POOL), tolerates, *facts)
    refused = example.when_called("host.evacuate", HOST, NULL, 0)
    refused.then_refused("HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN")
    before = example.when_called("host.assert_can_evacuate", HOST)
    before.then_refused("HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN")
    assert example.host().enabled


@pytest.mark.parametrize(
    ("method", "parameters"),
    [("disable", [True]), ("assert_can_evacuate", []), ("evacuate", [NULL, 0])],
)
def test_allow_overcommit_permits_maintenance_in_a_protected_pool_of_two(
    method: str, parameters: list[Any]
) -> None:
    wish: dict[str, Any] = {"ha_restart_priority": "restart", "ha_always_run": True}
    tolerates = ev.FieldSet(
        object_class="pool", ref=POOL, field="ha_host_failures_to_tolerate", value=1
    )
    facts = [*guest("a", **wish), *guest("b", host=HOST_2, **wish)]
    example = given(*a_pool(2), ev.HaEnabled(pool=POOL), tolerates, *facts)
    refused = example.when_called(f"host.{method}", HOST, *parameters)
    refused.then_refused("HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN")
    assert example.when_called(f"host.{method}", HOST, *parameters, True).refusal is None


@pytest.mark.parametrize(
    ("hosts", "failures", "code"),
    [(3, 0, "HOST_NOT_ENOUGH_FREE_MEMORY"), (4, 1, "HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN")],
)
def test_two_evacuations_cannot_count_on_the_same_memory(
    hosts: int, failures: int, code: str
) -> None:
    wish: dict[str, Any] = {"ha_restart_priority": "restart", "ha_always_run": True}
    tolerates = ev.FieldSet(
        object_class="pool", ref=POOL, field="ha_host_failures_to_tolerate", value=failures
    )
    facts = [ev.HaEnabled(pool=POOL), tolerates, *guest("other", 3, host=HOST_2, **wish)]
    facts += [fact for number in range(6) for fact in guest(f"vm{number}", 1, **wish)]
    example = evacuating(*facts, hosts=hosts, batch_size=1)
    refusal = example.when_called("host.evacuate", HOST_2, NULL, 0).refusal
    assert refusal is not None
    assert refusal.wire_code == code
    assert example.when_called("host.assert_can_evacuate", HOST_2).refusal is not None
    larger = evacuating(*facts, hosts=hosts + 1, batch_size=1)
    assert larger.when_called("host.evacuate", HOST_2, NULL, 0).refusal is None


# --- how it goes on


def test_progress_is_the_share_of_guests_that_have_left() -> None:
    example = evacuating(*guests(4), batch_size=1)
    seen = []
    while example.pool.in_flight(Evacuation):
        arrived(example, next(iter(moving(example))))
        look(example)
        seen.append(example.pool.tasks[EVACUATION].progress)
    assert seen == [0.25, 0.5, 0.75, 1.0]
    assert outcome(example) == (TaskStatus.SUCCESS, ())
    assert not example.host().enabled


def test_an_empty_host_is_evacuated_at_once() -> None:
    assert outcome(evacuating()) == (TaskStatus.SUCCESS, ())


def test_migrations_are_subtasks_of_the_evacuation() -> None:
    example = evacuating(*guests(2))
    moves = list(example.pool.in_flight(Operation))
    assert [example.pool.tasks[move].subtask_of for move in moves] == [EVACUATION] * 2
    assert example.answer("task.get_subtasks", EVACUATION) == moves
    assert example.answer("task.get_subtask_of", moves[0]) == EVACUATION
    for vm in list(moving(example)):
        arrived(example, vm)
    look(example)
    example.when_called("task.destroy", moves[0]).then_apply()
    assert example.answer("task.get_subtasks", EVACUATION) == moves[1:]


def test_the_evacuation_waits_for_a_guest_with_another_operation() -> None:
    rebooting = operation_accepted(VmOperation.CLEAN_REBOOT, 90, incarnation=2)
    example = evacuating(*running(), rebooting)
    assert moving(example) == {VM: NULL}
    assert look(example) == []
    example.record([vm_started(VM, HOST, 2), ev.TaskSucceeded(task=task(90))])
    look(example)
    assert moving(example)[VM] in {HOST_2, HOST_3}


def test_a_guest_that_was_starting_there_is_moved_once_it_runs() -> None:
    example = evacuating(vm_created(), operation_accepted(VmOperation.START_ON, 90))
    assert look(example) == []
    example.record([vm_started(VM, HOST), ev.TaskSucceeded(task=task(90))])
    look(example)
    arrived(example, VM)
    look(example)
    assert outcome(example) == (TaskStatus.SUCCESS, ())


def test_a_guest_that_powers_off_counts_as_evacuated() -> None:
    example = evacuating(*guests(1))
    failed(example, vm_ref("vm0"))
    example.record([ev.VmHalted(vm=vm_ref("vm0"), reason="it powered itself off")])
    look(example)
    assert outcome(example) == (TaskStatus.SUCCESS, ())


def test_a_guest_that_did_not_arrive_is_tried_elsewhere() -> None:
    example = evacuating(*guests(1))
    first = failed(example, vm_ref("vm0"))
    look(example)
    assert moving(example)[vm_ref("vm0")] not in {first, HOST}
    arrived(example, vm_ref("vm0"))
    look(example)
    assert outcome(example) == (TaskStatus.SUCCESS, ())


def test_a_failed_migration_is_retried_with_backoff() -> None:
    example = evacuating(*guests(2), batch_size=1)
    bad, good = vm_ref("vm0"), vm_ref("vm1")
    tried = 0
    while bad in moving(example) or good in moving(example):
        if bad in moving(example):
            failed(example, bad, "VM_MIGRATE_FAILED", bad, HOST, HOST_2, "no route")
            tried += 1
        else:
            arrived(example, good)
        look(example)
    assert tried == ATTEMPTS_WITHOUT_BACKOFF
    assert waits_for(example) == "waiting for vm (VM_MIGRATE_FAILED: no route; retrying)"
    pauses_s = []
    for _ in range(6):
        began = example.now_us
        while bad not in moving(example):
            look(example.after(5))
        pauses_s.append((example.now_us - began) // 1_000_000)
        failed(example, bad)
    assert pauses_s == [15, 30, 60, 120, 120, 120]
    look(example.after(BACKOFF_MAX_S))
    arrived(example, bad)
    look(example)
    assert outcome(example) == (TaskStatus.SUCCESS, ())
    assert waits_for(example) == ""


def test_cancelling_one_migration_does_not_cancel_the_evacuation() -> None:
    example = evacuating(*guests(1))
    for _ in range(ATTEMPTS_WITHOUT_BACKOFF):
        failed(example, vm_ref("vm0"), "TASK_CANCELLED", task(9))
        look(example)
    assert outcome(example) == (TaskStatus.PENDING, ())
    look(example.after(BACKOFF_MAX_S))
    assert vm_ref("vm0") in moving(example)


def test_a_guest_that_has_become_immobile_is_waited_for_and_named() -> None:
    example = evacuating(*guests(2), batch_size=1)
    (first,) = moving(example)
    (other,) = (vm for vm in (vm_ref("vm0"), vm_ref("vm1")) if vm != first)
    example.record([ev.VmPaused(vm=other)])
    arrived(example, first)
    look(example)
    name = example.vm(other).config.name_label
    assert waits_for(example) == f"waiting for {name} (VM_BAD_POWER_STATE)"
    assert look(example.after(10_000)) == []
    example.record([ev.VmUnpaused(vm=other)])
    look(example)
    arrived(example, other)
    look(example)
    assert outcome(example) == (TaskStatus.SUCCESS, ())


def test_the_evacuation_waits_for_memory_that_was_taken_meanwhile() -> None:
    example = evacuating(*guests(2, gib=3), hosts=2, batch_size=1)
    (first,) = moving(example)
    (other,) = (vm for vm in (vm_ref("vm0"), vm_ref("vm1")) if vm != first)
    example.record(guest("intruder", 3, HOST_2))
    arrived(example, first)
    look(example)
    name = example.vm(other).config.name_label
    assert waits_for(example) == f"waiting for {name} (HOST_NOT_ENOUGH_FREE_MEMORY)"
    example.record([ev.VmHalted(vm=vm_ref("intruder"), reason="it powered itself off")])
    look(example)
    assert moving(example) == {other: HOST_2}


def test_a_stale_domain_on_the_destination_is_dropped_first() -> None:
    stale = ev.StaleDomainFound(host=HOST_2, vm_uuid=VM_UUID, incarnation=1)
    example = evacuating(*running(), stale, hosts=2)
    assert (moving(example), look(example)) == ({}, [])
    example.record([ev.StaleDomainRemoved(host=HOST_2, vm_uuid=VM_UUID, incarnation=1)])
    look(example)
    assert moving(example) == {VM: HOST_2}


# --- how it is stopped


def test_cancelling_starts_no_more_migrations_and_lets_running_ones_finish() -> None:
    example = evacuating(*guests(3), batch_size=1)
    (first,) = moving(example)
    example.when_called("task.cancel", EVACUATION).then(ev.CancelRequested(task=EVACUATION))
    example.record([ev.CancelRequested(task=EVACUATION)])
    assert look(example) == []
    assert moving(example) == {first: example.pool.operations_of(example.vm(first))[0].destination}
    arrived(example, first)
    look(example)
    assert outcome(example) == (TaskStatus.CANCELLED, ("TASK_CANCELLED", EVACUATION))
    assert moving(example) == {}
    assert not example.host().enabled


def test_an_evacuation_cancelled_during_an_unrelated_migration_ends_as_cancelled() -> None:
    """That migration may still fail, so the host must not be reported as empty."""
    leaving = operation_accepted(VmOperation.POOL_MIGRATE, 90, destination=HOST_2)
    example = evacuating(*running(), leaving)
    example.record([ev.CancelRequested(task=EVACUATION)])
    look(example)
    assert outcome(example) == (TaskStatus.CANCELLED, ("TASK_CANCELLED", EVACUATION))


def test_the_evacuation_waits_for_an_unrelated_migration_off_the_host() -> None:
    leaving = operation_accepted(VmOperation.POOL_MIGRATE, 90, destination=HOST_2)
    example = evacuating(*running(), leaving)
    assert look(example) == []
    arrived(example, VM)
    look(example)
    assert outcome(example) == (TaskStatus.SUCCESS, ())


def test_an_evacuation_that_is_cancelled_too_late_succeeds() -> None:
    example = evacuating(*guests(1))
    example.record([ev.CancelRequested(task=EVACUATION)])
    arrived(example, vm_ref("vm0"))
    look(example)
    assert outcome(example) == (TaskStatus.SUCCESS, ())


def test_an_evacuation_fails_after_the_loss_of_its_host_once_its_migrations_end() -> None:
    example = evacuating(*guests(2), batch_size=1)
    (first,) = moving(example)
    (move,) = example.pool.in_flight(Operation)
    example.and_given(ev.OperationAdvanced(task=move, step=1, host=moving(example)[first]))
    example.when_lost(HOST).then_apply()
    assert [x for x in look(example) if isinstance(x, ev.TaskFailed)] == []
    arrived(example, first)
    look(example)
    assert outcome(example) == (TaskStatus.FAILURE, ("HOST_OFFLINE", HOST))


def test_a_destination_that_is_lost_is_replaced_by_another() -> None:
    example = evacuating(*guests(1))
    (there,) = moving(example).values()
    example.when_lost(there).then_apply()
    failed(example, vm_ref("vm0"), "TASK_CANCELLED", task(9))
    look(example)
    assert moving(example)[vm_ref("vm0")] not in {there, HOST}


def test_the_next_leader_continues_the_evacuation_from_the_log() -> None:
    example = evacuating(*guests(3), batch_size=1)
    failed(example, next(iter(moving(example))))
    again = decode_pool(encode_pool(example.pool))
    assert again.in_flight(Evacuation) == example.pool.in_flight(Evacuation)
    context = Context(
        command_id="evacuation/2/9", now=datetime_from_us(0), actor=MASTER, label="evacuation"
    )
    assert decide_evacuations(again, context) == decide_evacuations(example.pool, context) != []


def test_the_current_and_allowed_operations_of_a_host_reflect_its_evacuation() -> None:
    example = evacuating(*guests(1))
    assert example.answer("host.get_allowed_operations", HOST) == []
    assert example.answer("host.get_current_operations", HOST) == {EVACUATION: "evacuate"}
    arrived(example, vm_ref("vm0"))
    look(example)
    assert example.answer("host.get_allowed_operations", HOST) == [
        *("evacuate", "shutdown", "reboot", "enable")
    ]
    assert example.answer("host.get_current_operations", HOST) == {}
    example.when_called("host.enable", HOST).then_apply()
    every = ["provision", "evacuate", "vm_start", "vm_resume", "vm_migrate"]
    assert example.answer("host.get_allowed_operations", HOST) == every


def test_other_tasks_have_no_subtasks() -> None:
    example = given(*a_pool(2), *running(), operation_accepted(VmOperation.PAUSE, 90))
    assert example.answer("task.get_subtasks", task(90)) == []
