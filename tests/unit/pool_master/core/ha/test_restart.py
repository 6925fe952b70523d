"""High availability: what is restarted, where, in which order, and what is left alone."""

import pytest

from pool_master.core.ha.restart_attempts import ATTEMPTS_MAX, LATE_ATTEMPTS_MAX, LATE_RETRY_DELAY_S
from pool_master.core.log import events as ev
from pool_master.core.recovery.crashes import CRASH_LOOP_WINDOW_S
from pool_master.core.recovery.restarts import BACKOFF_INITIAL_S, BACKOFF_MAX_S, STORM_STARTS_MAX
from shared.protocol.messages import DomainChange, DomainChanged, DomainState
from shared.xenapi.enums import OnCrashBehaviour, OnNormalExit, PowerState, VmOperation
from shared.xenapi.refs import NULL_HOST
from tests.support.facts import (
    GIB,
    HOST,
    HOST_2,
    HOST_3,
    POOL,
    VM,
    a_pool,
    domain_changed,
    domain_observation,
    host_ref,
    inventory,
    operation_accepted,
    running,
    task,
    vm_created,
)
from tests.support.spec import given, request_for
from tests.unit.pool_master.core.ha.restarts import (
    BEST_EFFORT,
    ENABLED,
    NO_ROOM,
    PROTECTED,
    a_loss,
    begun,
    failed_there,
    guest,
    kinds,
    look,
    memory,
    started_there,
    vm_ref,
)


def test_a_protected_vm_is_reset_and_started_elsewhere_once_its_host_is_declared_dead() -> None:
    example = a_loss(*running(**PROTECTED))
    events = look(example)
    assert kinds(events) == [
        "VmPowerStateReset",
        "VmRestartScheduled",
        "OperationAccepted",
        "VmRestartAttempted",
    ]
    start = events[2]
    assert isinstance(start, ev.OperationAccepted)
    assert (start.operation, start.incarnation) == (VmOperation.START_ON, 2)
    assert start.host in {HOST_2, HOST_3}
    assert look(example) == []


def test_vms_are_not_restarted_until_their_host_is_declared_dead() -> None:
    example = given(*a_pool(3), ENABLED, *running(**PROTECTED)).after(1_000_000)
    assert look(example) == []


def test_without_high_availability_nothing_is_restarted() -> None:
    example = given(*a_pool(3), *running(**PROTECTED)).when_lost(HOST).then_apply()
    assert look(example) == []
    assert example.vm().power_state is PowerState.RUNNING


def test_without_a_live_host_no_vm_is_reset_before_a_returning_host_reports() -> None:
    example = given(*a_pool(1), ENABLED, *running(**PROTECTED)).when_lost(HOST).then_apply()
    assert look(example) == []
    example.when_host_reports(inventory(1, domain_observation())).then_apply()
    assert look(example) == []
    assert example.vm().power_state is PowerState.RUNNING


def test_an_unprotected_vm_that_its_host_had_to_stop_starts_again() -> None:
    """It had not been told yet that the VM may run on."""
    example = a_loss(*running())
    events = look(example)
    assert kinds(events) == [
        "VmPowerStateReset",
        "VmRestartScheduled",
        "OperationAccepted",
        "VmRestartAttempted",
    ]


def test_a_vm_that_is_being_stopped_is_not_kept_running() -> None:
    example = (
        given(*a_pool(), ENABLED, *running())
        .when(request_for("VM.clean_shutdown", vm=VM))
        .then_apply()
    )
    example.when_called("VM.set_ha_restart_priority", VM, "restart").then_apply()
    assert not example.vm().config.ha_always_run


def test_a_restart_ends_when_the_vm_runs() -> None:
    example = a_loss(*running(**PROTECTED))
    look(example)
    started_there(example)
    assert look(example) == [ev.VmRestartEnded(vm=VM, reason="it is Running")]
    assert not example.pool.restarts


def test_a_new_leader_continues_the_scheduled_restarts() -> None:
    example = a_loss(*running(**PROTECTED))
    first = look(example)
    again = given(*(recorded.event for recorded in example.log)).after(1_000)
    assert list(again.pool.restarts) == list(example.pool.restarts) == [VM]
    again.record([ev.MasterElected(term=2, master="master-2", address="192.0.2.2")])
    assert look(again) == []
    assert begun(first)


def test_a_vm_whose_migration_continues_on_a_live_host_is_not_restarted() -> None:
    example = given(
        *a_pool(3),
        ENABLED,
        *running(**PROTECTED),
        operation_accepted(VmOperation.POOL_MIGRATE, destination=HOST_2),
        ev.OperationAdvanced(task=task(1), step=1, host=HOST_2),
    )
    example.when_lost(HOST).then_apply()
    assert look(example) == []
    assert example.vm().power_state is PowerState.RUNNING


def test_restarts_follow_the_start_order_with_negative_values_last() -> None:
    names = {"first": 0, "second": 1, "last": -1}
    example = a_loss(
        *(x for name, order in names.items() for x in guest(name, order=order)),
    )
    for name in names:
        assert list(begun(look(example))) == [vm_ref(name)]
        assert begun(look(example)) == {}
        started_there(example, vm_ref(name))


def test_a_start_delay_holds_back_the_next_order() -> None:
    example = a_loss(*guest("db", order=0, start_delay=30), *guest("web", order=1))
    look(example)
    started_there(example, vm_ref("db"))
    assert look(example.after(29)) == []
    assert list(begun(look(example.after(2)))) == [vm_ref("web")]


def test_best_effort_vms_restart_after_protected_vms_and_not_if_found_halted() -> None:
    example = a_loss(*guest("maybe", **BEST_EFFORT, ha_always_run=False), *guest("must"))
    assert list(begun(look(example))) == [vm_ref("must")]
    started_there(example, vm_ref("must"))
    assert list(begun(look(example))) == [vm_ref("maybe")]
    halted = given(*a_pool(2), ENABLED, vm_created(**BEST_EFFORT))
    assert look(halted) == []


def test_a_best_effort_vm_leaves_the_capacity_of_a_waiting_protected_vm() -> None:
    example = a_loss(
        *guest("huge", **memory(7)),
        *guest("maybe", **BEST_EFFORT, ha_always_run=False),
        *guest("there", HOST_2, **memory(2)),
        hosts=2,
    )
    assert begun(look(example)) == {}
    example.record(
        [ev.VmHalted(vm=vm_ref("there"), reason="its user"), ev.VmDestroyed(vm=vm_ref("there"))]
    )
    assert list(begun(look(example))) == [vm_ref("huge")]
    started_there(example, vm_ref("huge"))
    assert list(begun(look(example))) == [vm_ref("maybe")]


def test_a_failed_start_is_tried_on_each_other_host_and_then_after_a_pause() -> None:
    example = a_loss(*running(**PROTECTED))
    look(example)
    first = failed_there(example)
    assert set(begun(look(example)).values()) == {HOST_2, HOST_3} - {first}
    failed_there(example)
    assert look(example) == []
    assert look(example.after(BACKOFF_INITIAL_S - 1)) == []
    assert begun(look(example.after(2)))


def test_a_start_that_fails_everywhere_for_a_while_is_not_abandoned_in_a_large_pool() -> None:
    """A disk on NFS stays locked by its dead host for 90 s, whichever host tries."""
    example = a_loss(*running(**PROTECTED), hosts=30)
    for _ in range(90):
        if begun(look(example)):
            failed_there(example)
        example.after(1)
    assert example.pool.restarts[VM].attempts < ATTEMPTS_MAX
    assert any(begun(look(example.after(1))) for _ in range(int(BACKOFF_MAX_S)))


def test_a_start_that_always_fails_is_reported_once_and_tried_for_another_day() -> None:
    example = a_loss(*running(**PROTECTED))
    for _ in range(ATTEMPTS_MAX):
        assert begun(look(example))
        failed_there(example)
        example.after(BACKOFF_MAX_S + 1)
    assert kinds(look(example)) == ["VmRestartAbandoned"]
    for _ in range(LATE_ATTEMPTS_MAX - ATTEMPTS_MAX):
        assert begun(look(example.after(LATE_RETRY_DELAY_S)))
        failed_there(example)
    assert look(example.after(100_000)) == [ev.VmRestartMemoryReserved(vm=VM, host=NULL_HOST)]


def test_lack_of_capacity_delays_a_restart_without_counting_as_an_attempt() -> None:
    example = a_loss(*running(**PROTECTED), NO_ROOM, hosts=2)
    # The second says what the first waits for.
    assert kinds(look(example)) == ["VmPowerStateReset", "VmRestartScheduled", "VmRestartScheduled"]
    assert look(example.after(100_000)) == []
    example.record([ev.HostBecameLive(host=HOST)])
    assert begun(look(example)) == {VM: HOST}


def test_small_vms_that_start_first_leave_capacity_for_the_large_one() -> None:
    big, small = {**memory(6), "order": 5}, memory(2)
    example = a_loss(
        *guest("a", **small), *guest("big", **big), *guest("b", **small), memory_total=9 * GIB
    )
    where = begun(look(example))
    assert list(where) == [vm_ref("a"), vm_ref("b")]
    for name in ("a", "b"):
        started_there(example, vm_ref(name))
    assert list(begun(look(example))) == [vm_ref("big")]


def test_restarts_after_many_host_failures_run_a_few_at_a_time() -> None:
    guests = [x for n in range(8) for x in guest(f"vm{n}", host_ref(1 + n % 2))]
    example = given(*a_pool(5), ENABLED, *guests)
    for number in (1, 2):
        example.when_lost(host_ref(number)).then_apply()
    assert len(begun(look(example))) == STORM_STARTS_MAX
    assert begun(look(example)) == {}
    tolerant = ev.FieldSet(
        object_class="pool", ref=POOL, field="ha_host_failures_to_tolerate", value=2
    )
    assert len(begun(look(example.and_given(tolerant)))) == 8 - STORM_STARTS_MAX


def test_no_restart_begins_while_restarts_are_suspended() -> None:
    example = given(*a_pool(), ENABLED, *running(**PROTECTED))
    example.when_called("pool.ha_prevent_restarts_for", "60").then_apply()
    example.when_lost(HOST).then_apply()
    assert begun(look(example)) == {}
    assert begun(look(example.after(61))) == {VM: HOST_2}


def test_a_protected_vm_that_crashes_runs_again_but_not_in_a_tight_loop() -> None:
    example = given(
        *a_pool(1), ENABLED, *running(**PROTECTED, actions_after_crash=OnCrashBehaviour.DESTROY)
    )
    example.when_host_reports(
        domain_changed(DomainChange.CRASHED, domain_observation(DomainState.CRASHED))
    ).then_apply()
    assert example.pool.restarts[VM].reason == "it crashed"
    assert look(example.after(BACKOFF_MAX_S - 1)) == [ev.VmRestartMemoryReserved(vm=VM, host=HOST)]
    assert begun(look(example.after(2))) == {VM: HOST}


def test_a_protected_vm_that_its_watchdog_halts_runs_again_but_not_in_a_tight_loop() -> None:
    example = given(
        *a_pool(1), ENABLED, *running(**PROTECTED, actions_after_reboot=OnNormalExit.DESTROY)
    )
    halted = domain_observation(DomainState.SHUTOFF, domid=-1)
    example.when_host_reports(
        DomainChanged(change=DomainChange.REBOOTED, observation=halted, is_by_watchdog=True)
    ).then_apply()
    assert begun(look(example.after(CRASH_LOOP_WINDOW_S - 1))) == {}
    assert begun(look(example.after(2))) == {VM: HOST}


@pytest.mark.parametrize(
    "request_", [request_for("VM.clean_shutdown", vm=VM), request_for("VM.hard_shutdown", vm=VM)]
)
def test_a_vm_that_its_user_shuts_down_stays_down(request_: object) -> None:
    example = given(*a_pool(2), ENABLED, *running(**PROTECTED)).when(request_).then_apply()
    example.when_done(1).then_apply()
    assert example.vm().power_state is PowerState.HALTED
    assert look(example.after(10_000)) == []


def test_a_guest_that_powers_itself_off_stays_down() -> None:
    example = given(*a_pool(2), ENABLED, *running(**PROTECTED))
    example.when_host_reports(domain_changed(DomainChange.POWERED_OFF)).then_apply()
    assert look(example.after(10_000)) == []


def test_a_powered_off_guest_stays_down_if_an_inventory_reports_it_first() -> None:
    example = given(*a_pool(2), ENABLED, *running(**PROTECTED))
    off = domain_observation(DomainState.SHUTOFF, ended=DomainChange.POWERED_OFF)
    example.when_host_reports(inventory(1, off)).then_apply()
    assert look(example.after(10_000)) == []


@pytest.mark.parametrize("change", [DomainChange.DESTROYED, DomainChange.FENCED])
def test_a_vm_that_was_stopped_from_outside_the_pool_is_restarted(change: DomainChange) -> None:
    example = given(*a_pool(2), ENABLED, *running(**PROTECTED)).after(1_000)
    example.when_host_reports(domain_changed(change)).then_apply()
    assert begun(look(example))


def test_a_shutdown_that_fails_leaves_the_vm_protected() -> None:
    example = given(*a_pool(2), ENABLED, *running(**PROTECTED))
    example.when(request_for("VM.clean_shutdown", vm=VM)).then_apply()
    assert not example.vm().config.ha_always_run
    example.when_failed(1, "VM_SHUTDOWN_TIMEOUT", observation=domain_observation()).then_apply()
    assert example.vm().config.ha_always_run


def test_a_failed_shutdown_overtaken_by_a_hard_one_leaves_always_run_cleared() -> None:
    example = given(*a_pool(2), ENABLED, *running(**PROTECTED))
    example.when(request_for("VM.clean_shutdown", vm=VM)).then_apply()
    example.when(request_for("VM.hard_shutdown", vm=VM)).then_apply()
    example.when_failed(1, "TASK_CANCELLED", observation=domain_observation()).then_apply()
    assert not example.vm().config.ha_always_run


def test_a_start_sets_always_run_for_the_restart_priority() -> None:
    example = given(*a_pool(2), vm_created(ha_restart_priority="restart"))
    example.when(request_for("VM.start", vm=VM, start_paused=False, force=False)).then_apply()
    assert example.vm().config.ha_always_run
    plain = given(*a_pool(2), vm_created())
    plain.when(request_for("VM.start", vm=VM, start_paused=False, force=False)).then_apply()
    assert not plain.vm().config.ha_always_run


@pytest.mark.parametrize("call", [("VM.resume", VM), ("VM.resume_on", VM, HOST_2)])
def test_a_suspended_vm_is_left_alone_and_a_resume_sets_always_run(
    call: tuple[str, ...],
) -> None:
    example = given(*a_pool(2), ENABLED, *running(**PROTECTED))
    example.when_called("VM.suspend", VM).then_apply()
    assert not example.vm().config.ha_always_run
    suspended = ev.VmSuspended(vm=VM, image="image")
    example.record([suspended, ev.TaskSucceeded(task=task(1))])
    assert look(example.after(1_000)) == []
    example.when_called(*call, False, True).then_apply()
    assert example.vm().config.ha_always_run
    # The caller has been told that the operation failed, and the VM is still suspended.
    example.when_lost(example.operation(2).host).then_apply()
    assert not example.vm().config.ha_always_run


def test_protecting_a_running_vm_sets_always_run_and_unprotecting_clears_it() -> None:
    example = given(*a_pool(2), *running())
    example.when_called("VM.set_ha_restart_priority", VM, "restart").then_apply()
    assert example.vm().config.ha_always_run
    example.when_called("VM.set_ha_restart_priority", VM, "").then_apply()
    assert not example.vm().config.ha_always_run
    example.when_called("VM.set_ha_restart_priority", VM, "always").then_refused(
        "INVALID_VALUE", "ha_restart_priority", "always"
    )


def test_a_scheduled_restart_ends_when_always_run_is_cleared() -> None:
    example = a_loss(*running(**PROTECTED), NO_ROOM, hosts=2)
    look(example)
    example.when_called("VM.set_ha_restart_priority", VM, "").then_apply()
    assert kinds(look(example)) == ["VmRestartEnded"]


def test_high_availability_is_switched_on_once_and_only_while_all_hosts_live() -> None:
    example = given(*a_pool(2), vm_created(ha_always_run=True))
    example.when_called("pool.disable_ha").then_refused("HA_NOT_ENABLED")
    example.when_called("pool.enable_ha", [], {"timeout": "60"}).then_apply()
    assert example.pool.record.ha_enabled
    assert example.pool.record.ha_configuration == {"timeout": "60"}
    example.when_called("pool.enable_ha", [], {}).then_refused("HA_IS_ENABLED")
    example.when_called("pool.disable_ha").then_apply()
    assert not example.pool.record.ha_enabled
    example.when_lost(HOST_2).then_apply()
    example.when_called("pool.enable_ha", [], {}).then_refused("HOST_OFFLINE", HOST_2)


def test_disabling_ha_drops_scheduled_restarts() -> None:
    example = a_loss(*running(**PROTECTED), NO_ROOM, hosts=2)
    look(example)
    example.when_called("pool.disable_ha").then_apply()
    assert not example.pool.restarts


def test_a_returning_host_must_remove_the_domains_of_restarted_vms() -> None:
    example = a_loss(*running(**PROTECTED), hosts=2)
    look(example)
    started_there(example)
    example.when_host_reports(inventory(1, domain_observation(incarnation=1))).then_apply()
    assert [stale.host for stale in example.pool.stale_domains.values()] == [HOST]


def test_a_dead_host_is_removed_while_high_availability_is_on() -> None:
    example = a_loss(*running(**PROTECTED), hosts=2)
    example.when_called("host.destroy", HOST).then_refused("HOST_HAS_RESIDENT_VMS", HOST)
    look(example)
    started_there(example)
    example.when_called("host.destroy", HOST).then_apply()
    assert example.vm().resident_on == HOST_2


def test_delays_are_not_negative_and_orders_may_be() -> None:
    example = given(*a_pool(1), vm_created())
    example.when_called("VM.set_start_delay", VM, "-1").then_refused(
        "INVALID_VALUE", "start_delay", "-1 (the range is 0 to 600 seconds)"
    )
    example.when_called("VM.set_order", VM, "-1").then_apply()
    assert example.vm().config.order == -1
