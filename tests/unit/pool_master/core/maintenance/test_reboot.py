"""host.reboot and host.shutdown: handling of guests, timing, and the return afterwards."""

from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.maintenance.failback import RETRY_DELAY_S
from pool_master.core.rules.scheduling.wait_limits import OPERATION_WAIT_MAX
from pool_master.core.state.evacuation import Evacuation
from pool_master.core.state.task import Operation
from pool_master.core.state.with_changes import with_changes
from shared.protocol.messages import (
    MachineStopping,
    StopMachine,
)
from shared.settings.definitions import GUESTS_AT_HOST_STOP
from shared.xenapi.enums import PowerState, TaskStatus, VmOperation
from shared.xenapi.refs import NULL, derive
from tests.support.facts import (
    HOST,
    HOST_2,
    HOST_3,
    POOL,
    VM,
    a_pool,
    host_described,
    running,
    task,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given
from tests.unit.pool_master.core.ha.vm_groups import vm_ref
from tests.unit.pool_master.core.maintenance.reboots import (
    BOOTED,
    answered,
    arrived,
    boots,
    look,
    told,
)

REBOOT: Final = task(1)


def stopping(
    *facts: ev.Event, guests: str = "default", method: str = "reboot", hosts: int = 3
) -> Example:
    """A host with one guest that is told to stop."""
    example = given(*a_pool(hosts), BOOTED, *running(), *facts)
    return example.when_called(f"host.{method}", HOST, guests).then_apply()


def stopped(example: Example, *events: ev.Event) -> VmOperation:
    """The guest's operation ends with these events."""
    (operation,) = example.pool.in_flight(Operation).values()
    example.record([*events, ev.TaskSucceeded(task=operation.task)])
    return operation.kind


def status(example: Example) -> TaskStatus:
    return example.pool.tasks[REBOOT].status


# --- as in XenServer


def test_without_the_guests_parameter_the_host_must_be_disabled_and_empty() -> None:
    example = given(*a_pool(2), BOOTED, *running())
    example.when_called("host.reboot", HOST).then_refused("HOST_NOT_DISABLED")
    example.and_given(ev.HostDisabled(host=HOST))
    example.when_called("host.shutdown", HOST).then_refused("HOST_IN_USE", HOST, "VM", VM)
    assert "reboot" not in example.answer("host.get_allowed_operations", HOST)
    example.and_given(ev.VmHalted(vm=VM, reason="test"))
    assert "reboot" in example.answer("host.get_allowed_operations", HOST)
    example.when_called("host.reboot", HOST).then_apply()
    (command,) = told(example)
    assert command.action == StopMachine(reboots=True, boot_id="before")
    assert example.answer("host.get_current_operations", HOST) == {command.task: "reboot"}
    again = example.when_called("host.shutdown", HOST)
    busy = ("host", HOST, "reboot", command.task)
    again.then_refused("OTHER_OPERATION_IN_PROGRESS", *busy)


# --- what becomes of the guests


def test_guests_migrate_away_before_the_reboot_and_return_afterwards() -> None:
    example = stopping()
    assert told(example) == []
    assert arrived(example) in {HOST_2, HOST_3}
    look(example)
    assert status(example) is TaskStatus.PENDING
    answered(example)
    assert status(example) is TaskStatus.SUCCESS
    example.when_lost(HOST).then_apply()
    assert look(example) == []
    boots(example)
    look(example)
    assert arrived(example) == HOST
    look(example)
    assert (look(example), example.host().evacuated) == ([], {})


def test_clients_see_at_once_which_guests_are_to_come_back() -> None:
    """Their records are kept until an event names the host (I10)."""
    example = stopping()

    def returning() -> object:
        return example.answer("host.get_record", HOST)["failback_VMs"]

    (move,) = example.pool.in_flight(Operation).values()
    example.and_given(ev.VmMigrated(vm=VM, host=move.destination, domid=1))
    assert returning() == []
    example.and_given(ev.TaskSucceeded(task=move.task))
    assert returning() == [VM]
    example.and_given(ev.VmHalted(vm=VM, reason="test"))
    assert returning() == [VM]
    example.and_given(ev.VmDestroyed(vm=VM))
    assert returning() == []


@pytest.mark.parametrize(
    ("guests", "way", "end", "back"),
    [
        ("shutdown", VmOperation.SHUTDOWN, ev.VmHalted(vm=VM, reason="x"), VmOperation.START_ON),
        ("suspend", VmOperation.SUSPEND, ev.VmSuspended(vm=VM, image="i"), VmOperation.RESUME_ON),
    ],
)
def test_stopped_guests_wait_for_their_host(
    guests: str, way: VmOperation, end: ev.Event, back: VmOperation
) -> None:
    booted_here = with_changes(vm_started(VM, HOST), cpu_flags={"vendor": "GenuineIntel"})
    example = stopping(booted_here, guests=guests, hosts=1)
    assert stopped(example, end) is way
    look(example)
    answered(example)
    assert look(example.after(600)) == []
    boots(example)
    look(example)
    assert stopped(example, vm_started(VM, HOST, 2)) is back
    look(example)
    assert (example.vm().power_state, example.host().evacuated) == (PowerState.RUNNING, {})


def test_guests_default_uses_the_pool_setting() -> None:
    setting = ev.MapKeySet(
        object_class="pool",
        ref=POOL,
        field="other_config",
        key=GUESTS_AT_HOST_STOP.key,
        value="shutdown",
    )
    example = stopping(setting)
    (operation,) = example.pool.in_flight(Operation).values()
    assert operation.kind is VmOperation.SHUTDOWN
    wrong = given(*a_pool(2)).when_called("host.reboot", HOST, "dance")
    wrong.then_refused("INVALID_VALUE", "guests", "dance")


def test_a_guest_that_cannot_migrate_prevents_the_reboot_before_anything_changes() -> None:
    alone = given(*a_pool(1), *running()).when_called("host.reboot", HOST, "migrate")
    alone.then_refused("NO_HOSTS_AVAILABLE", VM).when_called("host.enable", HOST).then()
    paused = given(*a_pool(1), *running(), ev.VmPaused(vm=VM))
    refused = paused.when_called("host.reboot", HOST, "suspend")
    refused.then_refused("VM_BAD_POWER_STATE", VM, "running", "paused")


# --- in which order they stop and start


NAMES: Final = ("nas", "db", "app", "last")


def in_order(**config: Any) -> Example:
    """Two hosts whose guests depend on each other: nas and app run on the first one."""
    example = given(*a_pool(2), BOOTED, with_changes(host_described(2), boot_id="before"))
    for name, order, host in zip(NAMES, (0, 1, 2, -1), (HOST, HOST_2, HOST, HOST_2), strict=True):
        created = vm_created(vm_ref(name), derive(name, "VM"), order=order, **config)
        example.and_given(created, vm_started(vm_ref(name), host))
    return example


def acting(example: Example) -> list[str]:
    """Look until nothing more begins; return which VMs are being stopped or started now."""
    while look(example):
        pass
    return [name for name in NAMES if example.vm(vm_ref(name)).current_operations]


def done(example: Example, name: str, *events: ev.Event) -> None:
    (task,) = example.vm(vm_ref(name)).current_operations
    example.record([*events, ev.TaskSucceeded(task=task)])


def test_guests_of_all_stopping_hosts_shut_down_in_reverse_start_order() -> None:
    example = in_order(shutdown_delay=20)
    for host in (HOST_2, HOST):
        example.when_called("host.shutdown", host, "shutdown").then_apply()
    for name in reversed(NAMES):
        assert acting(example) == [name]
        done(example, name, ev.VmHalted(vm=vm_ref(name), reason="x"))
        assert acting(example.after(19)) == []
        example.after(1)


def test_guests_start_in_their_start_order_once_their_hosts_are_back() -> None:
    example = in_order(start_delay=20)
    for host in (HOST_2, HOST):
        example.when_called("host.shutdown", host, "shutdown").then_apply()
    for name in reversed(NAMES):
        acting(example)
        done(example, name, ev.VmHalted(vm=vm_ref(name), reason="x"))
    acting(example)
    for evacuation in list(example.pool.in_flight(Evacuation)):
        example.record([ev.TaskSucceeded(task=evacuation)])
    example.record([ev.HostEnabled(host=HOST), ev.HostEnabled(host=HOST_2)])
    for name in NAMES:
        assert acting(example) == [name]
        home = example.vm(vm_ref(name)).scheduled_to_be_resident_on
        done(example, name, vm_started(vm_ref(name), home, 2))
        assert acting(example.after(19)) == []
        example.after(1)


def test_a_guest_that_does_not_stop_delays_the_next_for_a_limited_time() -> None:
    example = in_order()
    for host in (HOST_2, HOST):
        example.when_called("host.shutdown", host, "shutdown").then_apply()
    assert acting(example.after(OPERATION_WAIT_MAX.total_seconds() - 1)) == ["last"]
    assert acting(example.after(1)) == ["app", "last"]
    done(example, "app", ev.VmHalted(vm=vm_ref("app"), reason="x"))
    example.and_given(
        ev.MapKeySet(
            object_class="VM",
            ref=vm_ref("db"),
            field="blocked_operations",
            key="shutdown",
            value="no",
        )
    )
    assert acting(example) == ["nas", "last"]


# --- where the machine's own system stops it


def test_a_system_shutdown_evacuates_the_host_as_far_as_possible() -> None:
    roomy = given(*a_pool(3), BOOTED, *running()).when_host_reports(MachineStopping()).then_apply()
    (operation,) = roomy.pool.in_flight(Operation).values()
    assert operation.kind is VmOperation.POOL_MIGRATE
    example = given(*a_pool(1), BOOTED, *running())
    example.when_host_reports(MachineStopping()).then_apply()
    example.when_host_reports(MachineStopping()).then()
    stopped(example, ev.VmHalted(vm=VM, reason="x"))
    look(example)
    answered(example)
    boots(example)
    look(example)
    assert stopped(example, vm_started(VM, HOST, 2)) is VmOperation.START_ON


def test_a_host_that_boots_before_its_evacuation_ends_is_not_stopped_again() -> None:
    example = stopping(hosts=2)
    (move,) = example.pool.in_flight(Operation).values()
    example.record([ev.TaskFailed(task=move.task, error_info=("X",))])
    boots(example)
    look(example)
    assert status(example) is TaskStatus.FAILURE
    assert (told(example), example.host().enabled) == ([], True)


# --- how it goes on


def test_a_host_that_boots_while_it_is_evacuated_takes_no_guests_before_it_is_empty() -> None:
    example = given(*a_pool(3), BOOTED, *running()).when_called("host.evacuate", HOST).then_apply()
    boots(example)
    assert not example.host().enabled


def test_a_failed_host_stop_is_reported_and_the_guests_return_when_it_is_enabled() -> None:
    example = stopping()
    arrived(example)
    look(example)
    answered(example, "OPERATION_NOT_ALLOWED")
    assert status(example) is TaskStatus.FAILURE
    assert (told(example), look(example)) == ([], [])
    example.when_called("host.enable", HOST).then_apply()
    look(example)
    assert arrived(example) == HOST


def test_a_stop_succeeds_if_the_host_is_lost_before_it_responds() -> None:
    example = stopping(method="shutdown")
    arrived(example)
    look(example)
    example.when_lost(HOST).then_apply()
    assert status(example) is TaskStatus.SUCCESS


def test_a_planned_stop_is_not_a_host_failure_but_a_later_loss_is() -> None:
    example = stopping()
    arrived(example)
    look(example)
    answered(example)
    example.when_lost(HOST).then_apply()
    boots(example)
    names = [alert.name for alert in example.pool.alerts.values()]
    assert "HOST_STOPPED" in names
    assert "HA_HOST_FAILED" not in names
    example.when_lost(HOST).then_apply()
    assert "HA_HOST_FAILED" in [alert.name for alert in example.pool.alerts.values()]


# --- who does not come back


@pytest.mark.parametrize(
    "meanwhile",
    [
        ev.VmMigrated(vm=VM, host=HOST_3, domid=1),
        ev.VmHalted(vm=VM, reason="its user has shut it down"),
        ev.VmDestroyed(vm=VM),
    ],
)
def test_a_guest_that_a_user_has_moved_or_stopped_does_not_return(meanwhile: ev.Event) -> None:
    example = given(*a_pool(3), BOOTED, *running(), ev.HostDisabled(host=HOST_3))
    example.when_called("host.evacuate", HOST, NULL, 0).then_apply()
    assert arrived(example) == HOST_2
    look(example)
    example.record([meanwhile])
    example.when_called("host.enable", HOST).then_apply()
    assert look(example) == [ev.FailbackEnded(host=HOST, vms=(VM,))]


def test_a_failed_return_is_retried_for_an_hour() -> None:
    example = given(*a_pool(2), BOOTED, *running())
    example.when_called("host.evacuate", HOST, NULL, 0).then_apply()
    arrived(example)
    look(example)
    example.when_called("host.enable", HOST).then_apply()
    look(example)
    (operation,) = example.pool.in_flight(Operation).values()
    example.record([ev.TaskFailed(task=operation.task, error_info=("X",))])
    assert look(example) == []
    assert look(example.after(RETRY_DELAY_S))
    (operation,) = example.pool.in_flight(Operation).values()
    example.record([ev.TaskFailed(task=operation.task, error_info=("X",))])
    assert look(example.after(3_600)) == [ev.FailbackEnded(host=HOST, vms=(VM,))]


def test_migrating_a_guest_to_its_current_host_cancels_its_return() -> None:
    example = stopping()
    place = arrived(example)
    look(example)
    answered(example)
    boots(example)
    example.when_called("VM.pool_migrate", VM, place, {}).then_apply()
    assert not example.vm().current_operations
    example.when_called("host.enable", HOST).then_apply()
    look(example)
    assert (example.vm().current_operations, example.host().evacuated) == ({}, {})


def test_a_guest_that_is_evacuated_twice_returns_to_its_original_host() -> None:
    example = given(*a_pool(3), BOOTED, *running(), ev.HostDisabled(host=HOST_3))
    example.when_called("host.evacuate", HOST, NULL, 0).then_apply()
    arrived(example)
    look(example)
    example.record([ev.HostEnabled(host=HOST_3)])
    example.when_called("host.evacuate", HOST_2, NULL, 0).then_apply()
    assert arrived(example) == HOST_3
    look(example)
    example.when_called("host.enable", HOST_2).then_apply()
    assert look(example) == []
    example.when_called("host.enable", HOST).then_apply()
    look(example)
    assert arrived(example) == HOST


def test_a_guest_that_is_evacuated_to_its_original_host_counts_as_returned() -> None:
    example = given(*a_pool(3), BOOTED, *running(), ev.HostDisabled(host=HOST_3))
    example.when_called("host.evacuate", HOST, NULL, 0).then_apply()
    assert arrived(example) == HOST_2
    look(example)
    example.when_called("host.enable", HOST).then_apply()
    example.when_called("host.evacuate", HOST_2, NULL, 0).then_apply()
    assert arrived(example) == HOST
    look(example)
    assert not example.pool.in_flight(Operation)
    assert not example.pool.hosts[HOST].evacuated


def test_a_guest_that_two_hosts_have_shut_down_starts_only_on_the_last_one() -> None:
    """A user has started the VM elsewhere between the two shutdowns."""
    example = stopping(guests="shutdown")
    for home in (HOST, HOST_2):
        stopped(example, ev.VmHalted(vm=VM, reason="its host stops"))
        look(example)
        (maintenance,) = example.pool.in_flight(Evacuation)
        example.record([ev.TaskSucceeded(task=maintenance)])
        if home == HOST:
            example.record([vm_started(VM, HOST_2, 2)])
            example.when_called("host.reboot", HOST_2, "shutdown").then_apply()
    example.record([ev.HostEnabled(host=HOST), ev.HostEnabled(host=HOST_2)])
    starts = [each for each in look(example) if isinstance(each, ev.OperationAccepted)]
    assert [(each.operation, each.host) for each in starts] == [(VmOperation.START_ON, HOST_2)]
