"""VM.power_state_reset: Halted only once it is proven that the guest is dead."""

from typing import Final

import pytest
from msgspec.structs import replace

from pool_master.core.log import events as ev
from pool_master.core.reconciler.commands import plan_stale_removals
from shared.protocol.messages import HostInventory
from shared.xenapi.enums import TaskStatus, VmOperation
from shared.xenapi.refs import NULL_HOST
from tests.support.facts import (
    HOST,
    HOST_2,
    VM,
    VM_UUID,
    a_pool,
    domain_observation,
    inventory,
    paused,
    running,
    task,
    vm_created,
    vm_started,
)
from tests.support.spec import assert_halted, given, request_for

RESET: Final = request_for("VM.power_state_reset", vm=VM)
PROVEN: Final = ev.VmPowerStateReset(vm=VM, evidence="host-1 was declared dead", incarnation_left=1)


@pytest.mark.parametrize("facts", [running(), paused()], ids=["running", "paused"])
def test_a_vm_of_a_host_that_lives_is_not_reset(facts: list[ev.Event]) -> None:
    given(*a_pool(), *facts).when(RESET).then_refused("HOST_IS_LIVE", HOST)


def test_a_vm_is_reset_once_its_host_is_lost() -> None:
    example = given(*a_pool(), *running())
    example.when(RESET).then_refused("HOST_IS_LIVE", HOST)
    example.when_lost(HOST).then_apply()
    example.when(RESET).then(PROVEN)
    assert_halted(example)
    assert example.pool.residents_of(HOST) == ()


def test_a_reset_vm_starts_elsewhere_as_a_new_incarnation_and_the_old_one_is_dropped() -> None:
    example = given(*a_pool(), *running()).when_lost(HOST).then_apply()
    example.when(RESET).then_apply()
    example.when(
        request_for("VM.start_on", vm=VM, host=HOST_2, start_paused=False, force=False)
    ).then_apply()
    example.when_done(3, domain_observation(incarnation=2)).then(
        vm_started(host=HOST_2, incarnation=2), ev.TaskSucceeded(task=task(3))
    )
    assert example.vm().incarnation == 2


def test_a_halted_vm_has_nothing_to_reset() -> None:
    given(*a_pool(), vm_created()).when(RESET).then_nothing_new()


def test_a_vm_that_starts_on_a_host_that_lives_is_not_reset() -> None:
    example = given(*a_pool(1), vm_created())
    example.when(request_for("VM.start", vm=VM, start_paused=False, force=False)).then_apply()
    example.when(RESET).then_refused("HOST_IS_LIVE", HOST)


def test_a_vm_that_its_source_has_let_go_of_is_not_reset_while_its_destination_lives() -> None:
    example = (
        given(*a_pool(), *running())
        .when(request_for("VM.pool_migrate", vm=VM, host=HOST_2))
        .then_apply()
    )
    example.when_done(1).then_apply()
    example.when_lost(HOST).then_apply()
    example.when(RESET).then_refused("HOST_IS_LIVE", HOST_2)
    example.when_lost(HOST_2).then_apply()
    assert_halted(example)


def test_a_host_that_may_have_the_guest_before_the_log_knows_keeps_it_from_a_reset() -> None:
    """Whatever has become of the reservation: who carries out an operation may have a domain of it."""
    example = (
        given(*a_pool(), *running())
        .when(request_for("VM.pool_migrate", vm=VM, host=HOST_2))
        .then_apply()
    )
    example.and_given(vm_started(domid=8), ev.HostDeclaredDead(host=HOST, evidence=""))
    assert example.vm().scheduled_to_be_resident_on == NULL_HOST
    example.when(RESET).then_refused("HOST_IS_LIVE", HOST_2)


def test_a_reset_ends_what_was_in_flight() -> None:
    example = given(*a_pool(), *running()).when(request_for("VM.hard_shutdown", vm=VM)).then_apply()
    # A log that knows of the loss, but not yet of what it means for the operation.
    example.and_given(ev.HostDeclaredDead(host=HOST, evidence=""))
    example.when(RESET).then(
        ev.TaskFailed(task=task(1), error_info=("HOST_OFFLINE", HOST, "power_state_reset")),
        PROVEN,
    )
    assert example.vm().current_operations == {}
    assert example.pool.tasks[task(1)].status is TaskStatus.FAILURE


def test_a_template_can_be_reset_and_a_control_domain_cannot() -> None:
    given(*a_pool(), vm_created(is_a_template=True)).when(RESET).then()
    example = given(*a_pool(), vm_created())
    example.pool.vms[VM] = replace(example.vm(), is_control_domain=True)
    example.when(RESET).then_refused("CANNOT_RESET_CONTROL_DOMAIN", VM)


def test_a_blocked_reset_is_refused() -> None:
    blocked = {VmOperation.POWER_STATE_RESET: "no"}
    given(*a_pool(), vm_created(blocked_operations=blocked)).when(RESET).then_refused(
        "OPERATION_BLOCKED", VM, "no"
    )


def test_a_vm_that_does_not_exist_cannot_be_reset() -> None:
    given(*a_pool()).when(RESET).then_refused("HANDLE_INVALID", "VM", VM)


def test_the_host_that_comes_back_is_told_to_drop_what_was_reset_even_of_a_vm_that_is_gone() -> (
    None
):
    example = given(*a_pool(), *running()).when_lost(HOST).then_apply()
    example.when(RESET).then_apply().and_given(ev.VmDestroyed(vm=VM))
    assert plan_stale_removals(example.pool) == []
    example.when_host_reports(inventory_of(1)).then_apply()
    ((host, command),) = plan_stale_removals(example.pool)
    assert (host, command.vm_uuid, command.incarnation) == (HOST, VM_UUID, 1)


def inventory_of(incarnation: int) -> HostInventory:
    return inventory(1, domain_observation(incarnation=incarnation))
