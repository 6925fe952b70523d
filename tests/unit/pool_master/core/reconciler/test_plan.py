"""Pending commands are derived from the state alone, and none outlives its operation."""

from typing import Final

import pytest
from hypothesis import given as given_any
from hypothesis import strategies as st

from pool_master.core.log import events as ev
from pool_master.core.migration.hand_over import MIGRATION_OPERATIONS
from pool_master.core.reconciler.commands import (
    plan_all_commands,
    plan_commands,
    plan_stale_removals,
)
from pool_master.core.state import arguments as args
from pool_master.core.vm.boot import domain_config
from pool_master.core.vm.saga import SAGAS
from pool_master.core.vm.shutdown import SHUTDOWN_TIMEOUT_S
from shared.protocol.messages import (
    CancelCommand,
    DestroyDomain,
    ForgetDomain,
    HostCommand,
    PauseDomain,
    RestartDomain,
    ShutdownDomain,
    StartDomain,
    UnpauseDomain,
)
from shared.xenapi.enums import OnNormalExit, VmOperation
from shared.xenapi.errors import ValueNotSupported
from shared.xenapi.refs import NULL_HOST
from tests.support.facts import (
    HOST,
    HOST_2,
    MIB,
    VM,
    VM_UUID,
    a_pool,
    domain_observation,
    host_uuid,
    master_elected,
    operation_accepted,
    paused,
    running,
    task,
    vm_created,
)
from tests.support.spec import Example, given

HOSTED: Final = tuple(sorted(SAGAS))  # They register in the order of imports, which can vary.
# Of operations that need some.
TOO_LARGE: Final = ValueNotSupported("the command", "9 MB long", "8 are the most")


def facts_for(operation: VmOperation) -> list[ev.Event]:
    match operation:
        case VmOperation.START | VmOperation.START_ON:
            return [vm_created()]
        case VmOperation.UNPAUSE:
            return paused()
        case VmOperation.RESUME | VmOperation.RESUME_ON:
            return [*running(), ev.VmSuspended(vm=VM, image=f"{VM_UUID}.1")]
        case _:
            return running()


def in_flight(operation: VmOperation) -> Example:
    destination = HOST_2 if operation in MIGRATION_OPERATIONS else NULL_HOST
    promised = operation_accepted(operation, incarnation=3, destination=destination)
    return given(*a_pool(2), *facts_for(operation), promised)


def only_command(example: Example) -> HostCommand:
    ((host, command),) = plan_all_commands(example.pool)
    assert host == HOST
    return command


@pytest.mark.parametrize("operation", HOSTED)
def test_every_operation_in_flight_is_one_command_to_its_host(operation: VmOperation) -> None:
    example = in_flight(operation)
    command = only_command(example)
    assert (command.task, command.vm_uuid, command.incarnation) == (task(1), VM_UUID, 3)
    assert plan_commands(example.pool, [task(1)]) == plan_all_commands(example.pool)


@pytest.mark.parametrize("operation", HOSTED)
def test_another_leader_plans_the_same_under_the_same_id(operation: VmOperation) -> None:
    example = in_flight(operation)
    first = only_command(example)
    example.and_given(master_elected(term=2))
    second = only_command(example)
    assert (first.command_id, first.action) == (second.command_id, second.action)
    assert (first.term, second.term) == (1, 2)


@pytest.mark.parametrize("operation", HOSTED)
def test_a_finished_operation_has_no_command(operation: VmOperation) -> None:
    for end in (
        ev.TaskSucceeded(task=task(1)),
        ev.TaskFailed(task=task(1), error_info=("INTERNAL_ERROR",)),
    ):
        example = in_flight(operation).and_given(end)
        assert plan_all_commands(example.pool) == []
        assert plan_commands(example.pool, [task(1)]) == []


@pytest.mark.parametrize("operation", HOSTED)
def test_a_command_that_cannot_be_sent_fails_and_leaves_the_vm_as_it_was(
    operation: VmOperation,
) -> None:
    example = in_flight(operation)
    before = example.vm()
    example.when_unsendable(TOO_LARGE).then_apply()
    assert example.pool.tasks[task(1)].error_info == tuple(TOO_LARGE.description)
    after = example.vm()
    assert (after.power_state, after.resident_on) == (before.power_state, before.resident_on)
    assert after.current_operations == {}
    assert plan_all_commands(example.pool) == []


@pytest.mark.parametrize(
    ("operation", "action"),
    [
        (VmOperation.PAUSE, PauseDomain()),
        (VmOperation.UNPAUSE, UnpauseDomain()),
        (VmOperation.CLEAN_SHUTDOWN, ShutdownDomain(timeout_s=SHUTDOWN_TIMEOUT_S)),
        (VmOperation.HARD_SHUTDOWN, DestroyDomain()),
    ],
)
def test_each_operation_maps_to_its_host_action(operation: VmOperation, action: object) -> None:
    assert only_command(in_flight(operation)).action == action


@pytest.mark.parametrize("is_clean", [True, False])
def test_a_reboot_tells_whether_the_guest_is_asked(is_clean: bool) -> None:
    operation = VmOperation.CLEAN_REBOOT if is_clean else VmOperation.HARD_REBOOT
    action = only_command(in_flight(operation)).action
    assert isinstance(action, RestartDomain)
    assert (action.clean, action.config.incarnation) == (is_clean, 3)


@pytest.mark.parametrize("is_paused", [True, False])
def test_a_start_tells_whether_the_guest_stays_paused(is_paused: bool) -> None:
    promised = operation_accepted(VmOperation.START, arguments=args.Start(start_paused=is_paused))
    action = only_command(given(*a_pool(1), vm_created(), promised)).action
    assert isinstance(action, StartDomain)
    assert action.start_paused == is_paused


def test_the_domain_is_as_the_vm_is_configured() -> None:
    example = given(
        *a_pool(1),
        vm_created(
            name_label="web",
            memory_static_max=256 * MIB,
            memory_dynamic_max=512 * MIB,
            VCPUs_max=4,
            VCPUs_at_startup=2,
            PV_kernel="/k",
            PV_ramdisk="/r",
            PV_args="quiet",
            HVM_boot_params={"order": "nc"},
            actions_after_reboot=OnNormalExit.DESTROY,
            platform={"acpi": "0"},
        ),
        operation_accepted(VmOperation.START),
    )
    config = domain_config(example.pool, example.vm(), example.operation())
    assert (config.name_label, config.kernel, config.ramdisk) == ("web", "/k", "/r")
    assert (config.memory_static_max, config.memory_target) == (256 * MIB, 256 * MIB)
    assert (config.vcpus_max, config.vcpus_at_startup) == (4, 2)
    assert (config.kernel_args, config.boot_order, config.platform) == (
        "quiet",
        "nc",
        {"acpi": "0"},
    )
    assert config.actions_after_reboot is OnNormalExit.DESTROY


def test_a_vm_without_a_boot_order_boots_from_disk_then_cd() -> None:
    example = given(*a_pool(1), vm_created(), operation_accepted(VmOperation.START))
    assert domain_config(example.pool, example.vm(), example.operation()).boot_order == "cd"


def test_a_cancel_names_the_command_that_it_cancels() -> None:
    example = in_flight(VmOperation.CLEAN_SHUTDOWN)
    example.and_given(ev.CancelRequested(task=task(1)))
    command, cancel = (command for _, command in plan_commands(example.pool, [task(1)]))
    assert cancel.action == CancelCommand(cancelled_command_id=command.command_id)
    assert cancel.command_id != command.command_id


def test_hosts_that_are_not_live_get_no_commands_yet() -> None:
    example = in_flight(VmOperation.PAUSE).and_given(ev.HostDeclaredDead(host=HOST, evidence=""))
    assert plan_all_commands(example.pool) == []
    example.and_given(ev.HostBecameLive(host=HOST))
    assert len(plan_all_commands(example.pool)) == 1


def test_what_is_unknown_plans_nothing() -> None:
    example = given(*a_pool(1))
    assert plan_commands(example.pool, [task(1)]) == []


def test_a_stale_domain_is_dropped_by_name_and_incarnation_until_it_is() -> None:
    example = given(
        *a_pool(1),
        vm_created(),
        ev.StaleDomainFound(host=HOST, vm_uuid=VM_UUID, incarnation=5),
    )
    ((host, command),) = plan_all_commands(example.pool)
    assert (host, command.vm_uuid, command.incarnation) == (HOST, VM_UUID, 5)
    assert isinstance(command.action, ForgetDomain)
    assert plan_stale_removals(example.pool) == plan_all_commands(example.pool)
    example.and_given(ev.StaleDomainRemoved(host=HOST, vm_uuid=VM_UUID, incarnation=5))
    assert plan_all_commands(example.pool) == []


def test_a_forgotten_host_gets_no_commands_and_stops_no_plan() -> None:
    example = given(
        *a_pool(2),
        *running(host=HOST_2),
        ev.StaleDomainFound(host=HOST, vm_uuid=VM_UUID, incarnation=1),
        operation_accepted(VmOperation.PAUSE, host=HOST_2),
        ev.HostDeclaredDead(host=HOST, evidence=""),
    )
    example.skip_commands(1).when_called("host.destroy", HOST).then_apply()
    assert [host for host, _ in plan_all_commands(example.pool)] == [HOST_2]
    # What a late word of it would have us drop is not dropped by anybody.
    assert example.pool.host_of_uuid(host_uuid(1)) is None


@given_any(order=st.permutations([1, 2, 3]))
def test_the_order_in_which_tasks_are_named_is_the_order_of_commands(order: list[int]) -> None:
    example = given(
        *a_pool(1),
        *running(),
        *(operation_accepted(kind, number) for number, kind in enumerate(HOSTED[2:5], 1)),
    )
    tasks = [task(number) for number in order]
    assert [command.task for _, command in plan_commands(example.pool, tasks)] == tasks


def test_a_step_that_is_over_is_not_told_again() -> None:
    example = in_flight(VmOperation.POOL_MIGRATE)
    before = only_command(example).command_id
    example.and_given(ev.OperationAdvanced(task=task(1), step=1, host=HOST_2))
    ((host, command),) = plan_all_commands(example.pool)
    assert host == HOST_2
    assert command.command_id != before
    example.when_done(1, domain_observation(incarnation=3)).then_apply()
    assert plan_all_commands(example.pool) == []
    assert example.vm(VM).resident_on == HOST_2
