"""VM.pool_migrate: the order of commands, and the guest's location after each failure."""

from typing import Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.reconciler.commands import (
    plan_all_commands,
    plan_commands,
    plan_stale_removals,
)
from pool_master.core.state import arguments as args
from shared.protocol.messages import CancelCommand, CommitMigration, DomainState, MigrateDomain
from shared.xenapi.enums import PowerState, TaskStatus, VmOperation
from shared.xenapi.refs import NULL_HOST, HostRef
from tests.support.facts import (
    GIB,
    HOST,
    HOST_2,
    HOST_3,
    MIB,
    VM,
    VM_UUID,
    a_pool,
    domain_observation,
    host_described,
    live_host,
    operation_accepted,
    running,
    task,
    vm_created,
)
from tests.support.spec import Example, assert_halted, given, request_for

MIGRATE: Final = request_for("VM.pool_migrate", vm=VM, host=HOST_2)
COPY: Final = ev.StaleDomainFound(host=HOST_2, vm_uuid=VM_UUID, incarnation=1)
NOWHERE: Final = ("VM_MIGRATE_FAILED", VM, HOST, HOST_2, "the guest did not arrive")


def migrating(hosts: int = 3) -> Example:
    return given(*a_pool(hosts), *running()).when(MIGRATE).then_apply()


def settling() -> Example:
    return migrating().when_done(1).then_apply()


def test_a_migration_is_accepted_with_its_source_and_destination() -> None:
    given(*a_pool(), *running()).when(MIGRATE).then(
        operation_accepted(VmOperation.POOL_MIGRATE, destination=HOST_2)
    )


def test_memory_is_reserved_on_both_sides_until_the_end() -> None:
    example = migrating()
    assert example.pool.residents_of(HOST) == (VM,)
    assert example.pool.residents_of(HOST_2) == (VM,)
    example.when_done(1).then_apply()
    assert example.pool.residents_of(HOST_2) == (VM,)
    example.when_done(1, domain_observation()).then_apply()
    assert example.pool.residents_of(HOST) == ()
    assert example.pool.residents_of(HOST_2) == (VM,)
    assert example.vm().scheduled_to_be_resident_on == NULL_HOST


def test_the_source_sends_and_the_destination_resumes_the_guest() -> None:
    example = migrating()
    ((host, command),) = plan_commands(example.pool, [task(1)])
    assert host == HOST
    assert isinstance(command.action, MigrateDomain)
    assert command.action.destination_uri == "test://h2/"
    example.when_done(1).then(ev.OperationAdvanced(task=task(1), step=1, host=HOST_2))
    ((host, settle),) = plan_commands(example.pool, [task(1)])
    assert host == HOST_2
    assert isinstance(settle.action, CommitMigration)
    assert settle.command_id != command.command_id
    example.when_done(1, domain_observation(domid=9, console_rfb="there")).then(
        ev.VmMigrated(vm=VM, host=HOST_2, domid=9, console_rfb="there"),
        ev.TaskSucceeded(task=task(1)),
    )
    vm = example.vm()
    assert (vm.resident_on, vm.power_state, vm.incarnation) == (HOST_2, PowerState.RUNNING, 1)
    assert len(vm.consoles) == 1


def test_a_guest_that_arrived_paused_is_paused() -> None:
    settling().when_done(1, domain_observation(DomainState.PAUSED)).then(
        ev.VmMigrated(vm=VM, host=HOST_2, domid=7),
        ev.VmPaused(vm=VM),
        ev.TaskSucceeded(task=task(1)),
    )


def test_a_migration_that_failed_at_the_source_leaves_the_guest_there() -> None:
    example = migrating()
    example.when_failed(1, "INTERNAL_ERROR", "x", observation=domain_observation()).then(
        ev.TaskFailed(task=task(1), error_info=("INTERNAL_ERROR", "x")), COPY
    )
    assert example.vm().resident_on == HOST
    assert example.pool.residents_of(HOST_2) == ()
    # It may have a whole copy, if only its answer was lost.
    assert [host for host, _ in plan_stale_removals(example.pool)] == [HOST_2]


@pytest.mark.parametrize("said", [(), ("a", "b", "c", "no route")])
def test_a_hosts_migration_error_is_translated_to_the_pools_references(
    said: tuple[str, ...],
) -> None:
    migrating().when_failed(1, "VM_MIGRATE_FAILED", *said, observation=domain_observation()).then(
        ev.TaskFailed(
            task=task(1),
            error_info=("VM_MIGRATE_FAILED", VM, HOST, HOST_2, said[-1] if said else ""),
        ),
        COPY,
    )


def test_a_guest_that_powered_off_during_its_migration_is_halted() -> None:
    example = migrating()
    example.when_failed(
        1, "INTERNAL_ERROR", observation=domain_observation(DomainState.SHUTOFF)
    ).then_apply()
    assert_halted(example)


def test_a_source_failure_without_a_domain_means_that_the_guest_has_left() -> None:
    migrating().when_failed(1, "INTERNAL_ERROR").then(
        ev.OperationAdvanced(task=task(1), step=1, host=HOST_2)
    )


def test_the_destination_instance_never_runs_if_the_source_dies() -> None:
    """Its answer may have been lost: then the guest has gone on at the source, and written to its disks."""
    example = migrating()
    example.when_lost(HOST).then(
        ev.HostDeclaredDead(host=HOST, evidence="lease expired"),
        ev.TaskFailed(task=task(1), error_info=("HOST_OFFLINE", HOST)),
        COPY,
    )
    assert [host for host, _ in plan_stale_removals(example.pool)] == [HOST_2]
    assert example.vm().resident_on == HOST


def test_a_source_that_dies_after_the_commit_point_changes_nothing() -> None:
    example = settling()
    example.when_lost(HOST).then(ev.HostDeclaredDead(host=HOST, evidence="lease expired"))
    example.when_done(1, domain_observation()).then_apply()
    assert (example.vm().resident_on, example.vm().power_state) == (HOST_2, PowerState.RUNNING)


def test_a_guest_that_is_at_neither_side_is_halted() -> None:
    example = settling()
    example.when_done(1).then(
        ev.VmHalted(vm=VM, reason="lost in migration"),
        ev.TaskFailed(task=task(1), error_info=NOWHERE),
        COPY,
    )
    assert_halted(example)


@pytest.mark.parametrize("state", [DomainState.SHUTOFF, DomainState.CRASHED])
def test_a_guest_that_stopped_at_the_destination_is_halted(state: DomainState) -> None:
    example = settling()
    example.when_done(1, domain_observation(state)).then_apply()
    assert_halted(example)


def test_a_migration_to_a_destination_that_is_lost_meanwhile_ends() -> None:
    example = (
        migrating()
        .when_lost(HOST_2)
        .then(
            ev.HostDeclaredDead(host=HOST_2, evidence="lease expired"),
            # The host's guests count as dead from now on, so no guest may migrate to it.
            ev.CancelRequested(task=task(1)),
        )
    )
    example.when_done(1).then(
        ev.VmHalted(vm=VM, reason="lost in migration"),
        ev.TaskFailed(task=task(1), error_info=NOWHERE),
    )


def test_a_destination_that_dies_after_the_commit_point_ends_the_migration() -> None:
    settling().when_lost(HOST_2).then(
        ev.HostDeclaredDead(host=HOST_2, evidence="lease expired"),
        ev.VmHalted(vm=VM, reason="lost in migration"),
        ev.TaskFailed(task=task(1), error_info=("HOST_OFFLINE", HOST_2)),
        COPY,
    )


def test_a_failed_resume_on_the_destination_is_retried_with_a_new_id() -> None:
    example = settling()
    first = plan_all_commands(example.pool)[0][1].command_id
    example.when_failed(1, "INTERNAL_ERROR").then(
        ev.OperationAdvanced(task=task(1), step=2, host=HOST_2)
    )
    ((host, again),) = plan_all_commands(example.pool)
    assert (host, isinstance(again.action, CommitMigration)) == (HOST_2, True)
    assert again.command_id != first
    example.when_failed(1, "INTERNAL_ERROR", observation=domain_observation()).then(
        ev.VmMigrated(vm=VM, host=HOST_2, domid=7), ev.TaskSucceeded(task=task(1))
    )


def test_a_guest_that_cannot_resume_on_the_destination_stays_paused() -> None:
    paused = domain_observation(DomainState.PAUSED)
    settling().when_failed(1, "INTERNAL_ERROR", "its disk is locked", observation=paused).then(
        ev.VmMigrated(vm=VM, host=HOST_2, domid=7),
        ev.VmPaused(vm=VM),
        ev.TaskFailed(task=task(1), error_info=("INTERNAL_ERROR", "its disk is locked")),
    )


def test_the_commit_is_retried_while_the_destination_has_no_lease() -> None:
    settling().when_failed(
        1, "HOST_NOT_LIVE", observation=domain_observation(DomainState.PAUSED)
    ).then(ev.OperationAdvanced(task=task(1), step=2, host=HOST_2))


def test_a_repeated_result_from_the_source_is_ignored() -> None:
    example = migrating()
    moved = example.operation()
    example.when_done(1).then_apply()
    example.when_done(1, command_id=f"{moved.task}/0", number=1).then()


def test_a_cancel_goes_to_the_source_and_never_to_the_destination() -> None:
    example = migrating().and_given(ev.CancelRequested(task=task(1)))
    told = [command.action for _, command in plan_commands(example.pool, [task(1)])]
    assert [type(action) for action in told] == [MigrateDomain, CancelCommand]
    example.when_done(1).then_apply()
    told = [command.action for _, command in plan_commands(example.pool, [task(1)])]
    assert [type(action) for action in told] == [CommitMigration]


# --- hard operations over a migration


def test_hard_shutdown_follows_the_guest_to_the_destination() -> None:
    example = (
        migrating()
        .when(request_for("VM.hard_shutdown", vm=VM))
        .then(ev.CancelRequested(task=task(1)), operation_accepted(VmOperation.HARD_SHUTDOWN, 2))
    )
    assert [command.task for _, command in plan_all_commands(example.pool)] == [task(1), task(1)]
    example.when_done(1).then_apply()
    assert [command.task for _, command in plan_all_commands(example.pool)] == [task(1)]
    example.when_done(1, domain_observation()).then(
        ev.VmMigrated(vm=VM, host=HOST_2, domid=7),
        ev.TaskSucceeded(task=task(1)),
        ev.OperationAdvanced(task=task(2), step=1, host=HOST_2),
    )
    assert [(host, command.task) for host, command in plan_all_commands(example.pool)] == [
        (HOST_2, task(2))
    ]
    example.when_done(2).then(
        ev.VmHalted(vm=VM, reason="hard_shutdown"), ev.TaskSucceeded(task=task(2))
    )


def test_hard_reboot_never_starts_beside_a_guest_that_has_moved_away() -> None:
    example = migrating().when(request_for("VM.hard_reboot", vm=VM)).then_apply()
    example.when_done(1).then_apply()
    example.when_done(1, domain_observation()).then_apply()
    ((host, command),) = plan_all_commands(example.pool)
    assert (host, command.incarnation) == (HOST_2, 2)


def test_hard_reboot_stays_where_a_cancelled_migration_left_the_guest() -> None:
    example = migrating().when(request_for("VM.hard_reboot", vm=VM)).then_apply()
    example.when_failed(1, "TASK_CANCELLED", observation=domain_observation()).then(
        ev.TaskFailed(task=task(1), error_info=("TASK_CANCELLED",)),
        ev.OperationAdvanced(task=task(2), step=1, host=HOST),
        COPY,
    )
    assert example.vm().scheduled_to_be_resident_on == NULL_HOST


def test_hard_reboot_starts_a_guest_that_was_lost_on_the_way() -> None:
    example = migrating().when(request_for("VM.hard_reboot", vm=VM)).then_apply()
    example.when_done(1).then_apply()
    example.when_done(1).then_apply()
    assert example.vm().scheduled_to_be_resident_on == HOST
    example.when_done(2, domain_observation(incarnation=2)).then_apply()
    assert (example.vm().resident_on, example.vm().incarnation) == (HOST, 2)


def test_hard_shutdown_succeeds_if_the_guest_was_lost_in_transit() -> None:
    example = migrating().when(request_for("VM.hard_shutdown", vm=VM)).then_apply()
    example.when_done(1).then_apply()
    example.when_done(1).then(
        ev.VmHalted(vm=VM, reason="lost in migration"),
        ev.TaskFailed(task=task(1), error_info=NOWHERE),
        ev.TaskSucceeded(task=task(2)),
        COPY,
    )


def test_waiting_operations_end_if_the_source_dies_with_the_guest() -> None:
    example = migrating().when(request_for("VM.hard_shutdown", vm=VM)).then_apply()
    example.when_lost(HOST).then(
        ev.HostDeclaredDead(host=HOST, evidence="lease expired"),
        ev.TaskFailed(task=task(1), error_info=("HOST_OFFLINE", HOST)),
        COPY,
        ev.TaskFailed(task=task(2), error_info=("HOST_OFFLINE", HOST)),
    )


def test_a_reboot_that_waited_goes_back_to_the_source_when_the_destination_is_lost() -> None:
    example = migrating().when(request_for("VM.hard_reboot", vm=VM)).then_apply()
    example.when_done(1).then_apply()
    example.when_lost(HOST_2).then(
        ev.HostDeclaredDead(host=HOST_2, evidence="lease expired"),
        ev.VmHalted(vm=VM, reason="lost in migration"),
        ev.TaskFailed(task=task(1), error_info=("HOST_OFFLINE", HOST_2)),
        ev.OperationAdvanced(task=task(2), step=1, host=HOST),
        COPY,
    )


def test_operations_that_wait_for_a_reboot_on_a_dead_host_end_once() -> None:
    """The guest has migrated and stopped meanwhile, so no host can continue the shutdown."""
    example = given(*a_pool(), *running()).when(request_for("VM.hard_reboot", vm=VM)).then_apply()
    example.when(request_for("VM.hard_shutdown", vm=VM)).then_apply()
    example.and_given(ev.VmHalted(vm=VM, reason="lost in migration"))
    example.when_lost(HOST).then(
        ev.HostDeclaredDead(host=HOST, evidence="lease expired"),
        ev.TaskFailed(task=task(1), error_info=("HOST_OFFLINE", HOST)),
        ev.StaleDomainFound(host=HOST, vm_uuid=VM_UUID, incarnation=2),
        ev.TaskFailed(task=task(2), error_info=("HOST_OFFLINE", NULL_HOST)),
    )


# --- refusals


def test_migration_to_where_it_is_succeeds_with_nothing_done() -> None:
    example = given(*a_pool(), *running())
    example.when(request_for("VM.pool_migrate", vm=VM, host=HOST)).then_apply()
    assert plan_all_commands(example.pool) == []
    assert example.pool.tasks[task(1)].status is TaskStatus.SUCCESS
    assert (example.vm().current_operations, example.vm().chosen_host) == ({}, HOST)


def test_migration_of_a_halted_vm_is_refused() -> None:
    given(*a_pool(), vm_created()).when(MIGRATE).then_refused(
        "VM_BAD_POWER_STATE", VM, "running", "halted"
    )


def test_migration_to_an_unknown_host_is_refused() -> None:
    nowhere = HostRef("OpaqueRef:nowhere")
    given(*a_pool(), *running()).when(
        request_for("VM.pool_migrate", vm=VM, host=nowhere)
    ).then_refused("HANDLE_INVALID", "host", nowhere)


def test_migration_from_a_lost_host_is_refused() -> None:
    given(*a_pool(), *running(), ev.HostDeclaredDead(host=HOST, evidence="")).when(
        MIGRATE
    ).then_refused("HOST_OFFLINE", HOST)


def test_migration_to_a_lost_host_is_refused() -> None:
    given(*a_pool(), *running(), ev.HostDeclaredDead(host=HOST_2, evidence="")).when(
        MIGRATE
    ).then_refused("HOST_NOT_LIVE")


def test_migration_to_a_full_host_is_refused() -> None:
    size = 5 * GIB
    example = given(
        *a_pool(2),
        *running(memory_static_max=size, memory_dynamic_max=size, memory_dynamic_min=size),
    )
    example.and_given(host_described(2, memory_total=4 * GIB))
    needed = size + 64 * MIB + size // 128
    example.when(MIGRATE).then_refused("HOST_NOT_ENOUGH_FREE_MEMORY", str(needed), str(4 * GIB))


def test_migration_to_a_cpu_of_another_vendor_needs_force() -> None:
    example = given(*a_pool(1), *live_host(2, vendor="AuthenticAMD"), *running())
    example.when(MIGRATE).then_refused(
        "VM_INCOMPATIBLE_WITH_THIS_HOST", VM, HOST_2, "CPUs of different vendors"
    )
    example.skip_commands(1).when(
        request_for("VM.pool_migrate", vm=VM, host=HOST_2, options={"force": "true"})
    ).then(
        operation_accepted(
            VmOperation.POOL_MIGRATE,
            2,
            destination=HOST_2,
            arguments=args.Migration(options={"force": "true"}),
        )
    )


def test_a_clients_options_cannot_override_internal_parameters() -> None:
    options = {"host": "x", "incarnation": "9", "kind": "y", "context": "z"}
    example = given(*a_pool(), *running())
    example.when(request_for("VM.pool_migrate", vm=VM, host=HOST_2, options=options)).then_apply()
    operation = example.operation()
    assert (operation.host, operation.incarnation) == (HOST, 1)
    assert operation.arguments == args.Migration(options=options)


def test_a_host_with_a_stale_domain_of_the_vm_is_refused_as_destination() -> None:
    """Its order to drop names VM and incarnation, which a migrated guest keeps: it would be the one that is dropped."""
    stale = ev.StaleDomainFound(host=HOST_2, vm_uuid=VM_UUID, incarnation=1)
    example = given(*a_pool(3), *running(), stale)
    example.when(MIGRATE).then_refused(
        "OPERATION_NOT_ALLOWED",
        "the destination host has not yet removed a stale domain of the VM; try again later",
    )
    example.skip_commands(1).when(request_for("VM.pool_migrate", vm=VM, host=HOST_3)).then(
        operation_accepted(VmOperation.POOL_MIGRATE, 2, destination=HOST_3)
    )
