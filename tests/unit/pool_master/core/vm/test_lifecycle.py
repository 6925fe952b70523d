"""Start, pause, shutdown and reboot: accepted calls, refusals and resulting states."""

from dataclasses import replace

import pytest

from pool_master.core.log import events as ev
from pool_master.core.reconciler.commands import plan_commands
from pool_master.core.state import arguments as args
from pool_master.core.state.with_changes import with_changes
from shared.xenapi.enums import PowerState, TaskStatus, VmOperation
from shared.xenapi.errors import VmIsImmobile
from shared.xenapi.refs import NULL_HOST, HostRef, VmRef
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
    host_described,
    host_joined,
    live_host,
    operation_accepted,
    paused,
    pool_created,
    running,
    task,
    vm_created,
    vm_started,
)
from tests.support.spec import assert_halted, given, request_for

START_ON = request_for("VM.start_on", vm=VM, host=HOST, start_paused=False, force=False)
START = request_for("VM.start", vm=VM, start_paused=False, force=False)


def test_start_on_accepts_the_next_incarnation_on_that_host() -> None:
    given(*a_pool(), vm_created()).when(START_ON).then(operation_accepted(VmOperation.START_ON))


def test_a_second_start_has_a_new_incarnation() -> None:
    given(*a_pool(), *running(), ev.VmHalted(vm=VM, reason="")).when(START_ON).then(
        operation_accepted(VmOperation.START_ON, incarnation=2)
    )


def test_an_incarnation_is_never_given_twice_even_when_its_start_failed() -> None:
    example = given(*a_pool(), vm_created()).when(START_ON).then_apply()
    example.when_failed(1, "INTERNAL_ERROR", "x").then(
        ev.TaskFailed(task=task(1), error_info=("INTERNAL_ERROR", "x"))
    )
    example.skip_commands(9).when(START_ON).then(
        operation_accepted(VmOperation.START_ON, 10, incarnation=2)
    )


def test_start_paused_is_recorded_for_the_host() -> None:
    given(*a_pool(), vm_created()).when(replace(START_ON, start_paused=True)).then(
        operation_accepted(VmOperation.START_ON, arguments=args.Start(start_paused=True))
    )


def test_start_chooses_the_host_with_the_most_free_memory() -> None:
    example = given(*a_pool(), *running(), vm_created(OTHER_VM, OTHER_VM_UUID))
    # The second command's chance is on the side of the best host.
    example.skip_commands(1).when(replace(START, vm=OTHER_VM)).then(
        operation_accepted(VmOperation.START, 2, vm=OTHER_VM, host=HOST_2)
    )


def test_a_start_reserves_its_memory_immediately() -> None:
    big = 5 * GIB
    example = given(
        *a_pool(1),
        vm_created(memory_static_max=big, memory_dynamic_max=big, memory_dynamic_min=big),
        vm_created(
            VmRef("OpaqueRef:b"),
            "b",
            memory_static_max=big,
            memory_dynamic_max=big,
            memory_dynamic_min=big,
        ),
    )
    example.when(START_ON).then_apply()
    overhead = 64 * MIB + big // 128
    example.when(replace(START_ON, vm=VmRef("OpaqueRef:b"))).then_refused(
        "HOST_NOT_ENOUGH_FREE_MEMORY", str(big + overhead), str(3 * GIB - overhead)
    )


def test_a_started_vm_runs_where_the_host_shows_it() -> None:
    example = given(*a_pool(), vm_created()).when(START_ON).then_apply()
    assert example.vm().scheduled_to_be_resident_on == HOST
    example.when_done(1, domain_observation(console_rfb="192.0.2.11:5900")).then(
        vm_started(console_rfb="192.0.2.11:5900"), ev.TaskSucceeded(task=task(1))
    )
    vm = example.vm()
    assert (vm.power_state, vm.resident_on, vm.domid) == (PowerState.RUNNING, HOST, 7)
    assert vm.scheduled_to_be_resident_on == NULL_HOST
    assert vm.current_operations == {}
    assert len(vm.consoles) == 1
    assert example.pool.vm_metrics[vm.metrics].memory_actual == 512 * MIB
    assert example.pool.tasks[task(1)].status is TaskStatus.SUCCESS


def test_a_running_vm_has_its_hosts_architecture() -> None:
    example = given(*a_pool(0), *live_host(1), vm_created())
    told = with_changes(host_described(1), cpu_info={"arch": "x86_64"})
    example.and_given(told)
    assert example.answer("VM.get_domarch", VM) == ""

    example.and_given(vm_started())

    assert example.answer("VM.get_domarch", VM) == "x86_64"


def test_a_failed_start_leaves_no_reservation_and_no_mark() -> None:
    example = given(*a_pool(), vm_created()).when(START_ON).then_apply()
    example.when_failed(1, "BOOTLOADER_FAILED", VM, "no kernel").then(
        ev.TaskFailed(task=task(1), error_info=("BOOTLOADER_FAILED", VM, "no kernel"))
    )
    assert example.vm().scheduled_to_be_resident_on == NULL_HOST
    assert example.vm().current_operations == {}
    assert example.pool.residents_of(HOST) == ()
    assert example.pool.tasks[task(1)].status is TaskStatus.FAILURE


def test_start_on_a_host_that_does_not_live_is_refused() -> None:
    given(pool_created(), host_joined(1), vm_created()).when(START_ON).then_refused("HOST_NOT_LIVE")


def test_start_on_a_disabled_host_is_refused() -> None:
    given(*a_pool(), ev.HostDisabled(host=HOST), vm_created()).when(START_ON).then_refused(
        "HOST_DISABLED", HOST
    )


def test_start_on_an_unknown_host_is_refused() -> None:
    nowhere = HostRef("OpaqueRef:nowhere")
    given(*a_pool(), vm_created()).when(replace(START_ON, host=nowhere)).then_refused(
        "HANDLE_INVALID", "host", nowhere
    )


def test_start_without_a_live_host_is_refused() -> None:
    given(pool_created(), host_joined(1), vm_created()).when(START).then_refused(
        "NO_HOSTS_AVAILABLE"
    )


@pytest.mark.parametrize(
    "request_",
    [
        START,
        START_ON,
        request_for("VM.pause", vm=VM),
        request_for("VM.unpause", vm=VM),
        request_for("VM.clean_shutdown", vm=VM),
        request_for("VM.hard_reboot", vm=VM),
    ],
)
def test_a_vm_that_does_not_exist_is_named_in_the_refusal(request_: object) -> None:
    given(*a_pool()).when(request_).then_refused("HANDLE_INVALID", "VM", VM)


@pytest.mark.parametrize(
    ("request_", "operation", "incarnation"),
    [
        (request_for("VM.pause", vm=VM), VmOperation.PAUSE, 1),
        (request_for("VM.clean_shutdown", vm=VM), VmOperation.CLEAN_SHUTDOWN, 1),
        (request_for("VM.hard_shutdown", vm=VM), VmOperation.HARD_SHUTDOWN, 1),
        (request_for("VM.clean_reboot", vm=VM), VmOperation.CLEAN_REBOOT, 2),
        (request_for("VM.hard_reboot", vm=VM), VmOperation.HARD_REBOOT, 2),
    ],
)
def test_an_operation_on_a_running_vm_goes_to_its_host(
    request_: object, operation: VmOperation, incarnation: int
) -> None:
    given(*a_pool(), *running(host=HOST_2)).when(request_).then(
        operation_accepted(operation, host=HOST_2, incarnation=incarnation)
    )


@pytest.mark.parametrize(
    "request_",
    [
        request_for("VM.pause", vm=VM),
        request_for("VM.clean_shutdown", vm=VM),
        request_for("VM.clean_reboot", vm=VM),
        request_for("VM.hard_shutdown", vm=VM),
    ],
)
def test_an_operation_on_a_vm_whose_host_is_lost_is_refused(request_: object) -> None:
    lost = ev.HostDeclaredDead(host=HOST, evidence="")
    given(*a_pool(), *running(), lost).when(request_).then_refused("HOST_OFFLINE", HOST)


def test_pause_and_unpause_there_and_back() -> None:
    example = given(*a_pool(), *running()).when(request_for("VM.pause", vm=VM)).then_apply()
    example.when_done(1).then(ev.VmPaused(vm=VM), ev.TaskSucceeded(task=task(1)))
    assert example.vm().power_state is PowerState.PAUSED
    example.skip_commands(2).when(request_for("VM.unpause", vm=VM)).then(
        operation_accepted(VmOperation.UNPAUSE, 3)
    )
    example.when_done(3).then(ev.VmUnpaused(vm=VM), ev.TaskSucceeded(task=task(3)))
    assert example.vm().power_state is PowerState.RUNNING


@pytest.mark.parametrize(
    "request_", [request_for("VM.clean_shutdown", vm=VM), request_for("VM.hard_shutdown", vm=VM)]
)
def test_a_shut_down_vm_has_nothing_of_its_domain_left(request_: object) -> None:
    example = given(*a_pool(), *running()).when(request_).then_apply()
    example.when_done(1).then_apply()
    assert_halted(example)
    assert example.pool.residents_of(HOST) == ()


def test_a_rebooted_vm_is_a_new_incarnation_on_its_host() -> None:
    example = given(*a_pool(), *running()).when(request_for("VM.clean_reboot", vm=VM)).then_apply()
    example.when_done(1, domain_observation(incarnation=2, domid=8)).then(
        vm_started(incarnation=2, domid=8), ev.TaskSucceeded(task=task(1))
    )
    assert (example.vm().incarnation, example.vm().resident_on) == (2, HOST)


def test_a_reboot_that_failed_before_the_guest_stopped_leaves_it_running() -> None:
    example = given(*a_pool(), *running()).when(request_for("VM.clean_reboot", vm=VM)).then_apply()
    example.when_failed(
        1, "VM_SHUTDOWN_TIMEOUT", VM, "1200", observation=domain_observation()
    ).then(ev.TaskFailed(task=task(1), error_info=("VM_SHUTDOWN_TIMEOUT", VM, "1200")))
    assert example.vm().power_state is PowerState.RUNNING


def test_a_reboot_that_failed_after_the_guest_stopped_leaves_it_halted() -> None:
    example = given(*a_pool(), *running()).when(request_for("VM.hard_reboot", vm=VM)).then_apply()
    example.when_failed(1, "INTERNAL_ERROR").then_apply()
    assert_halted(example)


# --- what goes over what


def test_hard_shutdown_cancels_a_clean_shutdown_that_waits_for_the_guest() -> None:
    example = (
        given(*a_pool(), *running()).when(request_for("VM.clean_shutdown", vm=VM)).then_apply()
    )
    example.when(request_for("VM.hard_shutdown", vm=VM)).then(
        ev.CancelRequested(task=task(1)), operation_accepted(VmOperation.HARD_SHUTDOWN, 2)
    )
    assert example.operation(1).is_cancelling
    assert example.pool.tasks[task(1)].status is TaskStatus.CANCELLING


def test_what_is_being_cancelled_is_not_cancelled_again() -> None:
    example = (
        given(*a_pool(), *running()).when(request_for("VM.clean_shutdown", vm=VM)).then_apply()
    )
    example.and_given(ev.CancelRequested(task=task(1)))
    example.when(request_for("VM.hard_shutdown", vm=VM)).then(
        operation_accepted(VmOperation.HARD_SHUTDOWN, 2)
    )


def test_a_late_clean_shutdown_does_not_halt_the_incarnation_that_hard_reboot_made() -> None:
    example = (
        given(*a_pool(), *running()).when(request_for("VM.clean_shutdown", vm=VM)).then_apply()
    )
    example.when(request_for("VM.hard_reboot", vm=VM)).then_apply()
    example.when_done(2, domain_observation(incarnation=2, domid=8)).then_apply()
    example.when_done(1).then(ev.TaskSucceeded(task=task(1)))
    assert example.vm().power_state is PowerState.RUNNING
    assert example.vm().incarnation == 2


def test_hard_reboot_starts_what_a_clean_shutdown_had_halted() -> None:
    example = (
        given(*a_pool(), *running()).when(request_for("VM.clean_shutdown", vm=VM)).then_apply()
    )
    example.when(request_for("VM.hard_reboot", vm=VM)).then_apply()
    example.when_done(1).then_apply()
    assert_halted(example)
    example.when_done(2, domain_observation(incarnation=2, domid=8)).then_apply()
    assert example.vm().power_state is PowerState.RUNNING


def test_what_hard_reboot_will_start_keeps_its_memory_while_halted() -> None:
    example = (
        given(*a_pool(), *running()).when(request_for("VM.clean_shutdown", vm=VM)).then_apply()
    )
    example.when(request_for("VM.hard_reboot", vm=VM)).then_apply()
    example.when_done(1).then_apply()
    assert example.pool.residents_of(HOST) == (VM,)
    example.when_failed(2).then_apply()
    assert example.pool.residents_of(HOST) == ()


def test_hard_shutdown_over_a_reboot_waits_and_halts_what_the_reboot_has_started() -> None:
    example = given(*a_pool(), *running()).when(request_for("VM.hard_reboot", vm=VM)).then_apply()
    example.when(request_for("VM.hard_shutdown", vm=VM)).then(
        ev.CancelRequested(task=task(1)), operation_accepted(VmOperation.HARD_SHUTDOWN, 2)
    )
    assert [command.task for _, command in plan_commands(example.pool, [task(2)])] == []
    example.when_done(1, domain_observation(incarnation=2, domid=8)).then(
        vm_started(incarnation=2, domid=8),
        ev.TaskSucceeded(task=task(1)),
        ev.OperationAdvanced(task=task(2), step=1, host=HOST),
    )
    assert [command.incarnation for _, command in plan_commands(example.pool, [task(2)])] == [2]
    example.when_done(2).then_apply()
    assert_halted(example)


def test_hard_shutdown_succeeds_after_a_reboot_that_left_no_guest() -> None:
    example = given(*a_pool(), *running()).when(request_for("VM.clean_reboot", vm=VM)).then_apply()
    example.when(request_for("VM.hard_shutdown", vm=VM)).then_apply()
    example.when_failed(1, "TASK_CANCELLED", task(1)).then(
        ev.VmHalted(vm=VM, reason="clean_reboot failed and left no domain"),
        ev.TaskFailed(task=task(1), error_info=("TASK_CANCELLED", task(1))),
        ev.TaskSucceeded(task=task(2)),
    )
    assert example.pool.tasks[task(1)].status is TaskStatus.CANCELLED


def test_each_operation_waits_for_the_previous_one() -> None:
    example = given(*a_pool(), *running()).when(request_for("VM.clean_reboot", vm=VM)).then_apply()
    example.when(request_for("VM.hard_reboot", vm=VM)).then_apply()
    example.when(request_for("VM.hard_shutdown", vm=VM)).then_apply()
    tasks = [task(number) for number in (1, 2, 3)]
    assert dict.fromkeys(command.task for _, command in plan_commands(example.pool, tasks)) == {
        task(1): None
    }
    example.when_failed(1, "TASK_CANCELLED", task(1), observation=domain_observation()).then(
        ev.TaskFailed(task=task(1), error_info=("TASK_CANCELLED", task(1))),
        ev.OperationAdvanced(task=task(2), step=1, host=HOST),
    )
    example.when_done(2, domain_observation(incarnation=3, domid=9)).then_apply()
    assert example.operation(3).incarnation == 3


@pytest.mark.parametrize(
    "first", [request_for("VM.pause", vm=VM), request_for("VM.clean_shutdown", vm=VM)]
)
def test_an_observation_from_before_a_hard_shutdown_does_not_revive_the_vm(first: object) -> None:
    example = given(*a_pool(), *running()).when(first).then_apply()
    example.when(request_for("VM.hard_shutdown", vm=VM)).then_apply()
    example.when_done(2).then_apply()
    assert_halted(example)
    example.when_failed(1, "TASK_CANCELLED", task(1), observation=domain_observation()).then_apply()
    assert_halted(example)


def test_a_late_pause_result_does_not_affect_a_halted_vm() -> None:
    example = given(*a_pool(), *running()).when(request_for("VM.pause", vm=VM)).then_apply()
    example.when(request_for("VM.hard_shutdown", vm=VM)).then_apply()
    example.when_done(2).then_apply()
    example.when_done(1).then(ev.TaskSucceeded(task=task(1)))
    assert_halted(example)


def test_a_late_pause_does_not_pause_the_next_incarnation() -> None:
    example = given(*a_pool(), *running()).when(request_for("VM.pause", vm=VM)).then_apply()
    example.when(request_for("VM.hard_reboot", vm=VM)).then_apply()
    example.when_done(2, domain_observation(incarnation=2, domid=8)).then_apply()
    example.when_done(1).then(ev.TaskSucceeded(task=task(1)))
    assert example.vm().power_state is PowerState.RUNNING


def test_hard_shutdown_of_a_paused_vm() -> None:
    example = given(*a_pool(), *paused()).when(request_for("VM.hard_shutdown", vm=VM)).then_apply()
    example.when_done(1).then_apply()
    assert_halted(example)


def test_metrics_record_the_platform_restrictions_at_boot() -> None:
    example = given(*a_pool(1), *running(platform={"nomigrate": "true"}))
    example.when_called("VM.set_platform", VM, {"nested-virt": "1"}).then_apply()
    metrics = example.pool.vm_metrics[example.vm().metrics]
    assert (metrics.nomigrate, metrics.nested_virt) == (True, False)


@pytest.mark.parametrize("key", ["nomigrate", "nested-virt"])
def test_a_guest_stays_immobile_as_it_was_booted_until_it_is_halted(key: str) -> None:
    example = given(*a_pool(), *running(platform={key: "true"}))
    example.when_called("VM.set_platform", VM, {}).then_apply()
    assert "pool_migrate" not in example.answer("VM.get_allowed_operations", VM)
    example.when_called("VM.pool_migrate", VM, HOST_2, {}).then_refused(VmIsImmobile.code, VM)

    example.when_called("VM.hard_shutdown", VM).then_apply()
    example.when_done(3).then_apply()
    assert "migrate_send" in example.answer("VM.get_allowed_operations", VM)
