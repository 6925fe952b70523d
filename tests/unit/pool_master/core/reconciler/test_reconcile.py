"""Reconciling drift: guest-initiated changes, inventories and lost hosts."""

from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log.halt_causes import HaltCause
from pool_master.core.reconciler.commands import plan_stale_removals
from pool_master.core.schema.restart_causes import RestartCause
from pool_master.core.state import arguments as args
from shared.protocol.messages import DomainChange, DomainState, ForgetDomain
from shared.xenapi.enums import OnCrashBehaviour, OnNormalExit, PowerState, VmOperation
from shared.xenapi.refs import HostRef, TaskRef, VmRef, derive, derive_ref
from tests.support.facts import (
    GIB,
    HOST,
    HOST_2,
    MIB,
    OTHER_VM,
    OTHER_VM_UUID,
    VM,
    VM_UUID,
    a_pool,
    domain_changed,
    domain_observation,
    host_described,
    inventory,
    operation_accepted,
    paused,
    running,
    task,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, Outcome, assert_halted, given

RESTART: Final = OnNormalExit.RESTART
DESTROY: Final = OnNormalExit.DESTROY
OFF: Final = DomainChange.POWERED_OFF
LATER_S: Final = 121.0
OWED: Final = ev.VmRestartScheduled(
    vm=VM, cause=RestartCause.HOST_SELF_FENCED, is_unconditional=True
)


def restart_of(
    vm: VmRef = VM, uuid: str = VM_UUID, command: int = 1, incarnation: int = 2
) -> ev.OperationAccepted:
    """The restart of a VM that a report makes: with a task of the report and the VM."""
    wish = f"c{command}/{uuid}"
    return ev.OperationAccepted(
        task=TaskRef(derive_ref(wish, "task")),
        task_uuid=derive(wish, "task"),
        name_label="report",
        operation=VmOperation.START_ON,
        vm=vm,
        host=HOST,
        incarnation=incarnation,
        arguments=args.Start(),
    )


def when_labelled(example: Example, outcome: Outcome) -> list[ev.Event]:
    """The events, with the label of their tasks made the same."""
    told = outcome.main_events()
    outcome.then_apply()
    return [
        event
        if not isinstance(event, ev.OperationAccepted)
        else ev.OperationAccepted(
            task=event.task,
            task_uuid=event.task_uuid,
            name_label="report",
            operation=event.operation,
            vm=event.vm,
            host=event.host,
            incarnation=event.incarnation,
            arguments=event.arguments,
        )
        for event in told
    ]


CAUSES: Final = {
    "the guest powered itself off": HaltCause.POWERED_OFF,
    "the guest rebooted, which ends its domain": HaltCause.REBOOTED,
    "stopped outside the pool": HaltCause.DESTROYED,
    "the storage server revoked its disk locks, so its host had to stop it": HaltCause.LOCKS_REVOKED,
    "its host no longer runs it": HaltCause.NOT_FOUND,
    "its host could not reach the pool, and stopped it by self-fencing": HaltCause.HOST_SELF_FENCED,
    "it stopped while host-1 was unreachable": HaltCause.HOST_WAS_UNREACHABLE,
}


def halted(reason: str, left: int = 0) -> ev.VmHalted:
    cause = HaltCause.CRASHED if "crashed" in reason else CAUSES.get(reason, HaltCause.OTHER)
    return ev.VmHalted(vm=VM, reason=reason, cause=cause, incarnation_left=left)


def ended(reason: str) -> ev.VmHalted:
    """The guest stopped on its own, so its host still has the domain's definition."""
    return halted(reason, left=1)


BY_ITSELF: Final = ended("the guest powered itself off")


def living(**changes: Any) -> Example:
    return given(*a_pool(), *running(**changes)).after(LATER_S)


# --- guests that act by themselves


def test_a_guest_that_powers_itself_off_is_halted() -> None:
    example = living(actions_after_shutdown=DESTROY)
    example.when_host_reports(domain_changed(OFF)).then(BY_ITSELF)
    assert_halted(example)


def test_what_a_guest_that_ended_by_itself_leaves_is_dropped_whatever_becomes_of_its_vm() -> None:
    example = (
        living(actions_after_shutdown=DESTROY).when_host_reports(domain_changed(OFF)).then_apply()
    )
    example.and_given(ev.VmDestroyed(vm=VM))
    ((host, command),) = plan_stale_removals(example.pool)
    assert (host, command.vm_uuid, command.incarnation) == (HOST, VM_UUID, 1)
    assert isinstance(command.action, ForgetDomain)


def test_a_guest_that_is_to_restart_after_shutdown_starts_on_its_host() -> None:
    example = living(actions_after_shutdown=RESTART)
    told = when_labelled(example, example.when_host_reports(domain_changed(OFF)))
    assert told == [BY_ITSELF, restart_of()]
    assert example.pool.residents_of(HOST) == (VM,)


def test_a_guest_that_rebooted_has_a_new_start_time_and_the_same_domain() -> None:
    example = living()
    example.when_host_reports(domain_changed(DomainChange.REBOOTED, domain_observation())).then(
        ev.VmRebooted(vm=VM)
    )
    vm = example.vm()
    assert (vm.incarnation, vm.domid) == (1, 7)
    assert example.pool.vm_metrics[vm.metrics].start_time == vm.booted_at


def test_a_guest_that_is_to_end_at_reboot_is_halted() -> None:
    example = living(actions_after_reboot=DESTROY)
    example.when_host_reports(domain_changed(DomainChange.REBOOTED)).then(
        ended("the guest rebooted, which ends its domain")
    )


CRASH: Final = domain_changed(DomainChange.CRASHED, domain_observation(DomainState.CRASHED))
CRASHED: Final = ended("the guest crashed")


@pytest.mark.parametrize(
    ("action", "is_restarted"),
    [
        (OnCrashBehaviour.DESTROY, False),
        (OnCrashBehaviour.RESTART, True),
        (OnCrashBehaviour.RENAME_RESTART, True),
    ],
)
def test_a_crash_does_what_the_vm_is_to_do_after_crashes(
    action: OnCrashBehaviour, is_restarted: bool
) -> None:
    example = living(actions_after_crash=action)
    told = when_labelled(example, example.when_host_reports(CRASH))
    assert told == ([CRASHED, restart_of()] if is_restarted else [CRASHED])


def test_a_crashed_guest_that_is_to_be_preserved_is_kept() -> None:
    example = living(actions_after_crash=OnCrashBehaviour.PRESERVE)
    example.when_host_reports(CRASH).then(ev.VmPaused(vm=VM, is_crash=True))
    example.when_host_reports(CRASH).then_nothing_new()
    example.when_host_reports(
        inventory(1, domain_observation(DomainState.CRASHED))
    ).then_nothing_new()
    assert example.vm().resident_on == HOST


@pytest.mark.parametrize(("seconds", "is_restarted"), [(119.0, False), (120.0, True)])
def test_a_guest_that_crashes_within_two_minutes_is_not_restarted(
    seconds: float, is_restarted: bool
) -> None:
    example = given(*a_pool(), *running(actions_after_crash=OnCrashBehaviour.RESTART))
    example.after(seconds)
    told = example.when_host_reports(CRASH).main_events()
    reason = "the guest crashed within 120 s of its boot, so it is not restarted"
    assert (told == [ended(reason)]) == (not is_restarted)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (DomainChange.DESTROYED, "stopped outside the pool"),
        (DomainChange.FENCED, "its host could not reach the pool, and stopped it by self-fencing"),
    ],
)
def test_a_guest_that_was_killed_starts_again_only_if_its_host_did_it(
    change: DomainChange, reason: str
) -> None:
    example = living(actions_after_shutdown=RESTART)
    told = example.when_host_reports(domain_changed(change)).main_events()
    assert told == [ended(reason), *([OWED] if change is DomainChange.FENCED else [])]


def test_a_guest_that_was_paused_or_resumed_by_hand_is_shown_so() -> None:
    example = living()
    by_hand = domain_changed(DomainChange.PAUSED, domain_observation(DomainState.PAUSED))
    example.when_host_reports(by_hand).then(ev.VmPaused(vm=VM))
    example.when_host_reports(by_hand).then_nothing_new()
    example.when_host_reports(domain_changed(DomainChange.RESUMED, domain_observation())).then(
        ev.VmUnpaused(vm=VM)
    )
    example.when_host_reports(
        domain_changed(DomainChange.STARTED, domain_observation())
    ).then_nothing_new()


def test_a_guest_that_acts_during_an_operation_is_left_to_the_operation() -> None:
    example = living(actions_after_shutdown=RESTART)
    example.and_given(operation_accepted(VmOperation.CLEAN_SHUTDOWN))
    example.when_host_reports(domain_changed(OFF)).then()
    assert example.vm().power_state is PowerState.RUNNING


def test_a_report_of_a_dead_host_restarts_nothing() -> None:
    example = living(actions_after_shutdown=RESTART)
    example.and_given(ev.HostDeclaredDead(host=HOST, evidence=""))
    example.when_host_reports(domain_changed(OFF)).then(BY_ITSELF)


def test_a_change_of_an_incarnation_that_is_past_changes_nothing() -> None:
    example = given(*a_pool(), vm_created(), vm_started(incarnation=2))
    example.when_host_reports(
        domain_changed(OFF, domain_observation(DomainState.SHUTOFF, incarnation=1))
    ).then()


def test_a_change_at_another_host_is_not_the_vms() -> None:
    example = given(*a_pool(), *running())
    example.when_host_reports(domain_changed(OFF), number=2).then()
    assert example.vm().power_state is PowerState.RUNNING


# --- inventories

STALE: Final = ev.StaleDomainFound(host=HOST, vm_uuid=VM_UUID, incarnation=1)


def test_an_inventory_that_agrees_says_nothing_new() -> None:
    example = given(*a_pool(), *running())
    example.when_host_reports(inventory(1, domain_observation())).then()


def test_a_balloon_that_went_on_after_its_command_is_seen_by_the_inventory() -> None:
    example = given(*a_pool(), *running())
    less = inventory(1, domain_observation(memory_actual=384 * MIB))
    example.when_host_reports(less).then(
        ev.VmResourcesChanged(vm=VM, memory_actual=384 * MIB, vcpus=1)
    )
    metrics = example.pool.vm_metrics[example.vm().metrics]
    assert (metrics.memory_actual, metrics.VCPUs_number) == (384 * MIB, 1)
    assert example.vm().memory_target == 512 * MIB
    example.when_host_reports(less).then()
    # A host that does not say changes nothing.
    example.when_host_reports(inventory(1, domain_observation(memory_actual=0))).then()


def test_a_guest_that_is_missing_from_its_host_is_halted() -> None:
    example = given(*a_pool(), *running())
    example.when_host_reports(inventory(1)).then(halted("its host no longer runs it"))
    assert_halted(example)


def test_a_guest_of_another_incarnation_is_not_the_vms_and_is_dropped() -> None:
    example = given(*a_pool(), vm_created(), vm_started(incarnation=2))
    example.when_host_reports(inventory(1, domain_observation(incarnation=1))).then(
        halted("its host no longer runs it"), STALE
    )
    ((host, command),) = plan_stale_removals(example.pool)
    assert (host, command.incarnation) == (HOST, 1)
    assert isinstance(command.action, ForgetDomain)


def test_a_guest_whose_vm_lives_elsewhere_is_dropped_once() -> None:
    example = given(*a_pool(), *running(host=HOST_2))
    example.when_host_reports(inventory(1, domain_observation())).then(STALE)
    example.when_host_reports(inventory(1, domain_observation())).then_nothing_new()
    assert example.vm().resident_on == HOST_2


def test_a_guest_of_a_halted_vm_is_dropped() -> None:
    example = given(*a_pool(), *running(), halted(""))
    example.when_host_reports(inventory(1, domain_observation())).then(STALE)


@pytest.mark.parametrize("state", [DomainState.SHUTOFF, DomainState.CRASHED])
def test_a_stale_domain_that_does_not_run_is_dropped_where_it_is_still_defined(
    state: DomainState,
) -> None:
    example = given(*a_pool(), *running(), halted(""))
    example.when_host_reports(
        domain_changed(DomainChange.DESTROYED, domain_observation(state))
    ).then()
    example.when_host_reports(inventory(1, domain_observation(state))).then(STALE)


def test_the_domain_of_a_suspended_guest_is_dropped_and_its_memory_kept() -> None:
    suspended = ev.VmSuspended(vm=VM, image=f"{VM_UUID}.1")
    example = given(*a_pool(), *running(), suspended)
    example.when_host_reports(inventory(1, domain_observation(DomainState.SHUTOFF))).then(STALE)
    ((_, command),) = plan_stale_removals(example.pool)
    assert command.action == ForgetDomain(keeps_image=True)


def test_a_guest_of_a_vm_that_was_destroyed_meanwhile_is_shown_and_never_touched() -> None:
    example = given(*a_pool(), *running(), halted(""), ev.VmDestroyed(vm=VM))
    example.when_host_reports(inventory(1, domain_observation())).then_apply()
    assert example.host().unknown_domains == (VM_UUID,)
    assert list(example.pool.stale_domains) == []


def test_a_guest_that_the_pool_did_not_make_is_shown_and_never_touched() -> None:
    example = given(*a_pool())
    example.when_host_reports(inventory(1, unknown_domains=("somebody's",))).then_apply()
    assert example.host().unknown_domains == ("somebody's",)
    assert list(example.pool.stale_domains) == []


def test_an_incarnation_that_the_log_has_not_reached_is_shown_and_never_touched() -> None:
    """A log that was restored from an older copy knows less than the hosts."""
    example = given(*a_pool(), vm_created())
    example.when_host_reports(inventory(1, domain_observation(incarnation=5))).then_apply()
    assert example.host().unknown_domains == (VM_UUID,)
    assert list(example.pool.stale_domains) == []


def test_a_guest_in_an_operation_is_left_to_the_operation() -> None:
    example = given(
        *a_pool(), *running(), operation_accepted(VmOperation.POOL_MIGRATE, destination=HOST_2)
    )
    example.when_host_reports(inventory(1)).then()
    example.when_host_reports(inventory(2, domain_observation()), number=2).then()
    starting = given(*a_pool(), vm_created(), operation_accepted(VmOperation.START))
    starting.when_host_reports(inventory(1, domain_observation())).then()
    starting.when_host_reports(inventory(2, domain_observation()), number=2).then(
        ev.StaleDomainFound(host=HOST_2, vm_uuid=VM_UUID, incarnation=1)
    )


def test_an_inventory_shows_what_a_guest_did_while_nobody_listened() -> None:
    for state, action, reason in (
        (DomainState.SHUTOFF, DESTROY, "the guest powered itself off"),
        (DomainState.CRASHED, DESTROY, "the guest crashed"),
    ):
        example = living(
            actions_after_shutdown=action, actions_after_crash=OnCrashBehaviour.DESTROY
        )
        example.when_host_reports(inventory(1, domain_observation(state))).then(ended(reason))
    living().when_host_reports(inventory(1, domain_observation(DomainState.PAUSED))).then(
        ev.VmPaused(vm=VM)
    )
    given(*a_pool(), *paused()).when_host_reports(inventory(1, domain_observation())).then(
        ev.VmUnpaused(vm=VM)
    )


@pytest.mark.parametrize(
    ("ended", "reason"),
    [
        (DomainChange.FENCED, "its host could not reach the pool, and stopped it by self-fencing"),
        (DomainChange.DESTROYED, "stopped outside the pool"),
        (DomainChange.MIGRATED_OUT, "stopped outside the pool"),
    ],
)
def test_an_inventory_before_the_change_report_has_the_same_effect_on_killed_guests(
    ended: DomainChange, reason: str
) -> None:
    example = living(actions_after_shutdown=RESTART)
    found = inventory(1, domain_observation(DomainState.SHUTOFF, ended=ended))
    told = example.when_host_reports(found).main_events()
    assert told == [halted(reason, left=1), *([OWED] if ended is DomainChange.FENCED else [])]


def test_several_guests_that_one_inventory_restarts_have_a_task_each() -> None:
    example = given(
        *a_pool(),
        *running(actions_after_shutdown=RESTART),
        *running(OTHER_VM, actions_after_shutdown=RESTART),
    )
    off = DomainState.SHUTOFF
    both = inventory(1, domain_observation(off), domain_observation(off, uuid=OTHER_VM_UUID))
    told = when_labelled(example, example.when_host_reports(both))
    assert told == [
        BY_ITSELF,
        restart_of(),
        ev.VmHalted(
            vm=OTHER_VM, reason=BY_ITSELF.reason, cause=BY_ITSELF.cause, incarnation_left=1
        ),
        restart_of(OTHER_VM, OTHER_VM_UUID),
    ]
    assert len(example.pool.operations) == 2


def test_the_first_inventory_describes_the_host_and_makes_it_live() -> None:
    example = given(
        *a_pool(1), ev.HostJoined(host=HOST_2, uuid=derive("host-2", "host"), name_label="h")
    )
    example.when_host_reports(inventory(2), number=2).then(
        host_described(2), ev.HostBecameLive(host=HOST_2)
    )
    assert example.pool.may_run_guests(HOST_2)


def test_a_host_description_is_logged_only_when_it_changed() -> None:
    example = given(*a_pool())
    example.when_host_reports(inventory(1, memory_total=4 * GIB)).then(
        host_described(1, memory_total=4 * GIB)
    )
    example.when_host_reports(inventory(1, memory_total=4 * GIB)).then_nothing_new()


# --- lost hosts


def test_a_host_is_lost_once() -> None:
    example = given(*a_pool())
    example.when_lost(HOST).then(ev.HostDeclaredDead(host=HOST, evidence="lease expired"))
    example.when_lost(HOST).then_nothing_new()


def test_vms_of_a_lost_host_stay_as_they_are() -> None:
    example = given(*a_pool(), *running())
    example.when_lost(HOST).then_apply()
    assert (example.vm().power_state, example.vm().resident_on) == (PowerState.RUNNING, HOST)


@pytest.mark.parametrize(
    ("facts", "operation"),
    [
        ([vm_created()], VmOperation.START),
        (running(), VmOperation.PAUSE),
        (running(), VmOperation.CLEAN_SHUTDOWN),
        (running(), VmOperation.HARD_REBOOT),
    ],
)
def test_what_a_lost_host_was_to_do_has_failed(
    facts: list[ev.Event], operation: VmOperation
) -> None:
    """When the host returns, it removes any domain that it created but did not report.

    It does so regardless of the VM's state by then.
    """
    example = given(*a_pool(), *facts, operation_accepted(operation))
    made = example.operation().incarnation
    is_making = operation in {VmOperation.START, VmOperation.HARD_REBOOT}
    stale = [ev.StaleDomainFound(host=HOST, vm_uuid=VM_UUID, incarnation=made)] if is_making else []
    example.when_lost(HOST).then(
        ev.HostDeclaredDead(host=HOST, evidence="lease expired"),
        ev.TaskFailed(task=task(1), error_info=("HOST_OFFLINE", HOST)),
        *stale,
    )
    assert example.vm().scheduled_to_be_resident_on == HostRef("OpaqueRef:NULL")
    assert list(example.pool.operations) == []


def test_operations_on_other_hosts_continue() -> None:
    example = given(
        *a_pool(), *running(host=HOST_2), operation_accepted(VmOperation.PAUSE, host=HOST_2)
    )
    example.when_lost(HOST).then(ev.HostDeclaredDead(host=HOST, evidence="lease expired"))


def test_a_lost_host_that_returns_lives_again() -> None:
    example = given(*a_pool(), *running()).when_lost(HOST).then_apply()
    example.when_host_reports(inventory(1)).then(
        halted("it stopped while host-1 was unreachable"), ev.HostBecameLive(host=HOST)
    )


def test_the_halt_reason_names_the_outage_of_the_host() -> None:
    example = given(*a_pool(), *running())
    example.when_host_reports(inventory(1, domain_observation(), boot_id="before")).then_apply()
    example.when_lost(HOST).then_apply()
    ended = domain_observation(DomainState.SHUTOFF, ended=DomainChange.DESTROYED)
    example.when_host_reports(inventory(1, ended, boot_id="after")).then_apply()
    assert example.vm().power_state is PowerState.HALTED
    alert = next(each for each in example.pool.alerts.values() if each.name == "VM_SHUTDOWN")
    assert alert.body == "vm is halted: host-1 lost power or was restarted."
    assert alert.priority == 4, "it is not just for information"
