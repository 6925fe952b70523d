"""Suspend and resume: at every moment a domain or an image, whoever dies between any two steps."""

from typing import Any, Final

import pytest
from msgspec.structs import replace

from pool_master.core.log import events as ev
from pool_master.core.reconciler.commands import plan_all_commands
from pool_master.core.state.task import Operation
from pool_master.core.vm.suspend import STEP_RESTORE
from shared.protocol.messages import (
    CommitResume,
    DestroyDomain,
    DiscardImage,
    DomainState,
    IncomingVmPermit,
    ResumeDomain,
    SuspendDomain,
)
from shared.xenapi.enums import PowerState
from shared.xenapi.refs import NULL_HOST
from tests.support.facts import (
    HOST,
    HOST_2,
    VM,
    VM_UUID,
    a_pool,
    domain_observation,
    host_described,
    inventory,
    running,
    task,
)
from tests.support.spec import Example, given

IMAGE: Final = f"{VM_UUID}.1"
DONE: Final = ev.TaskSucceeded(task=task(1))
SUSPENDED: Final = ev.VmSuspended(vm=VM, image=IMAGE)
RESUMED: Final = ev.VmResumed(
    vm=VM,
    host=HOST_2,
    incarnation=2,
    domid=9,
    power_state=PowerState.PAUSED,
    memory_actual=domain_observation().memory_actual,
    vcpus=1,
)
STANDING: Final = domain_observation(DomainState.PAUSED, incarnation=2, domid=9)


def a_guest(**changes: Any) -> Example:
    return given(*a_pool(2), *running(**changes))


def a_suspended_vm(**changes: Any) -> Example:
    flags = {"vendor": "GenuineIntel"}
    begun = ev.VmStarted(vm=VM, host=HOST, incarnation=1, domid=7, cpu_flags=flags)
    return given(*a_pool(2), *running(**changes), begun, SUSPENDED)


def told(example: Example) -> tuple[str, object]:
    ((host, command),) = plan_all_commands(example.pool)
    return host, command.action


def test_a_suspend_is_recorded_after_the_host_has_saved_and_stopped_the_guest() -> None:
    example = a_guest().when_called("VM.suspend", VM).then_apply()
    assert told(example) == (HOST, SuspendDomain(image=IMAGE))
    example.when_done(1).then(SUSPENDED, DONE)
    vm = example.vm()
    assert (vm.power_state, vm.resident_on, vm.domid, vm.incarnation) == (
        PowerState.SUSPENDED,
        NULL_HOST,
        -1,
        0,
    )
    assert example.pool.residents_of(HOST) == ()
    assert example.answer("VM.get_boot_record", VM)["power_state"] == "Suspended"


def test_a_suspend_that_failed_leaves_the_guest_running() -> None:
    example = a_guest().when_called("VM.suspend", VM).then_apply()
    example.when_failed(1, "INTERNAL_ERROR", "no space", observation=domain_observation()).then(
        ev.TaskFailed(task=task(1), error_info=("INTERNAL_ERROR", "no space"))
    )
    assert example.vm().power_state is PowerState.RUNNING


def test_a_suspend_that_lost_the_guest_says_halted_and_not_suspended() -> None:
    example = a_guest().when_called("VM.suspend", VM).then_apply()
    example.when_failed(1, "INTERNAL_ERROR", "killed").then_apply()
    assert example.vm().power_state is PowerState.HALTED


def test_a_host_that_dies_while_it_suspends_has_no_image_that_counts() -> None:
    example = a_guest().when_called("VM.suspend", VM).then_apply()
    example.when_lost().then_apply()
    vm = example.vm()
    assert (vm.power_state, vm.suspend_image) == (PowerState.RUNNING, "")
    example.when_called("VM.power_state_reset", VM).then_apply()
    assert example.vm().power_state is PowerState.HALTED


def test_a_resume_runs_only_after_the_log_has_its_domain() -> None:
    example = a_suspended_vm()
    example.when_called("VM.resume_on", VM, HOST_2, False, False).then_apply()
    assert told(example) == (
        HOST_2,
        ResumeDomain(image=IMAGE, own=IncomingVmPermit(vm_uuid=VM_UUID, source="", vm_ref=VM)),
    )
    assert example.pool.residents_of(HOST_2) == (VM,)
    example.when_done(1, STANDING, number=2).then(
        RESUMED, ev.OperationAdvanced(task=task(1), step=STEP_RESTORE + 1, host=HOST_2)
    )
    assert (example.vm().power_state, example.vm().suspend_image) == (PowerState.PAUSED, "")
    assert told(example) == (HOST_2, CommitResume(image=IMAGE, start_paused=False))
    example.when_done(1, domain_observation(incarnation=2, domid=9), number=2).then(
        ev.VmUnpaused(vm=VM), DONE
    )
    assert example.vm().resident_on == HOST_2


def test_a_resume_that_is_to_stay_paused_does() -> None:
    example = a_suspended_vm()
    example.when_called("VM.resume_on", VM, HOST_2, True, False).then_apply()
    example.when_done(1, STANDING, number=2).then_apply()
    assert told(example) == (HOST_2, CommitResume(image=IMAGE, start_paused=True))
    example.when_done(1, STANDING, number=2).then(DONE)
    assert example.vm().power_state is PowerState.PAUSED


def test_a_resume_that_failed_leaves_the_image_and_can_be_tried_elsewhere() -> None:
    example = a_suspended_vm()
    example.when_called("VM.resume_on", VM, HOST_2, False, False).then_apply()
    example.when_failed(1, "INTERNAL_ERROR", "x").then(
        ev.TaskFailed(task=task(1), error_info=("INTERNAL_ERROR", "x"))
    )
    vm = example.vm()
    assert (vm.power_state, vm.suspend_image) == (PowerState.SUSPENDED, IMAGE)
    assert example.pool.residents_of(HOST_2) == ()
    example.when_called("VM.resume_on", VM, HOST, False, False).then_apply()
    (again,) = example.pool.in_flight(Operation).values()
    assert again.incarnation == 3


def test_a_host_that_dies_before_the_log_has_the_domain_leaves_the_image() -> None:
    example = a_suspended_vm()
    example.when_called("VM.resume_on", VM, HOST_2, False, False).then_apply()
    example.when_lost(HOST_2).then(
        ev.HostDeclaredDead(host=HOST_2, evidence="lease expired"),
        ev.TaskFailed(task=task(1), error_info=("HOST_OFFLINE", HOST_2)),
        ev.StaleDomainFound(
            host=HOST_2, vm_uuid=VM_UUID, incarnation=2
        ),  # It may have restored it unheard.
    )
    vm = example.vm()
    assert (vm.power_state, vm.suspend_image) == (PowerState.SUSPENDED, IMAGE)
    example.when_called("VM.resume", VM, False, False).then_apply()
    assert told(example) == (
        HOST,
        ResumeDomain(image=IMAGE, own=IncomingVmPermit(vm_uuid=VM_UUID, source="", vm_ref=VM)),
    )


def test_a_domain_left_by_an_earlier_attempt_is_removed_when_reported() -> None:
    example = a_suspended_vm()
    example.when_called("VM.resume_on", VM, HOST_2, False, False).then_apply()
    example.when_failed(1, "HOST_NOT_LIVE").then_apply()
    example.when_host_reports(inventory(2, STANDING), number=2).then_apply()
    ((host, command),) = plan_all_commands(example.pool)
    assert (host, command.incarnation) == (HOST_2, 2)
    assert example.vm().power_state is PowerState.SUSPENDED


def test_a_cpu_that_lacks_what_the_guest_was_booted_with_is_refused_unless_forced() -> None:
    flags = {"vendor": "AuthenticAMD"}
    begun = ev.VmStarted(vm=VM, host=HOST, incarnation=1, domid=7, cpu_flags=flags)
    example = given(*a_pool(2), *running(), begun, SUSPENDED)
    example.when_called("VM.resume_on", VM, HOST_2, False, False).then_refused(
        "VM_INCOMPATIBLE_WITH_THIS_HOST", VM, HOST_2, "CPUs of different vendors"
    )
    example.when_called("VM.resume", VM, False, False).then_refused("NO_HOSTS_AVAILABLE")
    example.when_called("VM.resume_on", VM, HOST_2, False, True).then_apply()


def test_a_missing_feature_is_named() -> None:
    flags = {"vendor": "GenuineIntel", "features": "avx sse sse2", "machine": "pc"}
    begun = ev.VmStarted(vm=VM, host=HOST, incarnation=1, domid=7, cpu_flags=flags)
    described = host_described(2)
    there = replace(described, cpu_info=described.cpu_info | {"features_hvm": "sse2"})
    example = given(*a_pool(2), there, *running(), begun, SUSPENDED)
    example.when_called("VM.resume_on", VM, HOST_2, False, False).then_refused(
        "VM_INCOMPATIBLE_WITH_THIS_HOST", VM, HOST_2, "the CPU lacks avx sse"
    )


@pytest.mark.parametrize("method", ["hard_shutdown", "shutdown"])
def test_the_end_of_a_suspended_vm_is_the_end_of_its_image(method: str) -> None:
    example = a_suspended_vm().when_called(f"VM.{method}", VM).then_apply()
    assert told(example) == (HOST, DiscardImage(image=IMAGE))
    example.when_done(1).then(ev.VmHalted(vm=VM, reason=f"{method} of a suspended VM"), DONE)
    assert example.vm().suspend_image == ""


def test_a_host_that_cannot_remove_the_image_leaves_the_vm_suspended() -> None:
    example = a_suspended_vm().when_called("VM.hard_shutdown", VM).then_apply()
    example.when_failed(1, "INTERNAL_ERROR", "x").then_apply()
    assert example.vm().power_state is PowerState.SUSPENDED


def two_shutdowns() -> Example:
    example = a_suspended_vm().when_called("VM.shutdown", VM).then_apply()
    return example.when_called("VM.hard_shutdown", VM).then_apply()


@pytest.mark.parametrize(("first", "second"), [(1, 2), (2, 1)])
def test_two_shutdowns_of_a_suspended_vm_end_with_its_image(first: int, second: int) -> None:
    kind = "shutdown" if first == 1 else "hard_shutdown"
    two_shutdowns().when_done(first).then(
        ev.VmHalted(vm=VM, reason=f"{kind} of a suspended VM"),
        ev.TaskSucceeded(task=task(first)),
        ev.TaskSucceeded(task=task(second)),
    )


def test_two_shutdowns_of_a_suspended_vm_end_with_the_host_that_was_to_remove_its_image() -> None:
    example = two_shutdowns()
    example.when_lost(HOST).then_apply()
    assert example.vm().power_state is PowerState.HALTED
    assert [example.pool.tasks[task(number)].status for number in (1, 2)] == ["success"] * 2


def test_a_vm_whose_image_was_being_removed_on_a_lost_host_is_never_resumed_from_it() -> None:
    example = a_suspended_vm().when_called("VM.hard_shutdown", VM).then_apply()
    dropped = [ev.StaleDomainFound(host=h, vm_uuid=VM_UUID, incarnation=1) for h in (HOST, HOST_2)]
    example.when_lost(HOST).then(
        ev.HostDeclaredDead(host=HOST, evidence="lease expired"),
        *dropped,
        ev.VmHalted(vm=VM, reason="hard_shutdown of a suspended VM"),
        DONE,
    )


def test_a_suspended_vm_takes_no_memory_and_can_be_reset() -> None:
    example = a_suspended_vm()
    assert example.pool.residents_of(HOST) == ()
    example.when_called("VM.power_state_reset", VM).then_apply()
    assert (example.vm().power_state, example.vm().suspend_image) == (PowerState.HALTED, "")


@pytest.mark.parametrize(
    ("method", "arguments"),
    [("start", (False, False)), ("suspend", ()), ("pool_migrate", (HOST_2, {})), ("pause", ())],
)
def test_a_suspended_vm_refuses_operations_for_running_or_halted_vms(
    method: str, arguments: tuple[Any, ...]
) -> None:
    outcome = a_suspended_vm().when_called(f"VM.{method}", VM, *arguments)
    assert outcome.refusal is not None
    assert outcome.refusal.code == "VM_BAD_POWER_STATE"


def test_a_vm_that_must_not_move_is_not_suspended() -> None:
    a_guest(platform={"nomigrate": "true"}).when_called("VM.suspend", VM).then_refused(
        "VM_IS_IMMOBILE", VM
    )


def test_a_hard_shutdown_waits_for_the_outcome_of_the_pending_operation() -> None:
    example = a_guest().when_called("VM.suspend", VM).then_apply()
    example.when_called("VM.hard_shutdown", VM).then_refused(
        "OTHER_OPERATION_IN_PROGRESS", "VM", VM, "suspend", task(1)
    )
    example.when_done(1).then_apply()
    example.when_called("VM.hard_shutdown", VM).then_apply()
    assert told(example) == (HOST, DiscardImage(image=IMAGE))


def test_what_was_resumed_is_shut_down_as_any_other() -> None:
    example = a_suspended_vm()
    example.when_called("VM.resume_on", VM, HOST_2, False, False).then_apply()
    example.when_done(1, STANDING, number=2).then_apply()
    example.when_done(1, domain_observation(incarnation=2, domid=9), number=2).then_apply()
    example.when_called("VM.hard_shutdown", VM).then_apply()
    assert told(example) == (HOST_2, DestroyDomain())
