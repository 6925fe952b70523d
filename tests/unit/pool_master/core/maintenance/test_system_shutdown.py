"""`systemctl reboot` on a host: each guest leaves in the best way that is possible for it."""

import cProfile
from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.maintenance.evacuation import BATCH_SIZE_DEFAULT
from pool_master.core.maintenance.evacuation_plan import FORCED_ATTEMPTS_MAX, plan_evacuation
from pool_master.core.maintenance.evacuation_steps import (
    ATTEMPTS_WITHOUT_BACKOFF,
    decide_evacuations,
)
from pool_master.core.state.task import Operation
from pool_master.core.state.with_changes import with_changes
from shared.protocol.messages import MachineStopping
from shared.settings.definitions import GUESTS_AT_HOST_STOP
from shared.xenapi.enums import VmOperation
from tests.support.controllers import context_of
from tests.support.facts import GIB, HOST, HOST_2, POOL, a_pool, host_ref, task, vm_started
from tests.support.spec import Example, given
from tests.support.storage import VDI, an_sr, vbd_created, vdi_created
from tests.unit.pool_master.core.maintenance.evacuations import arrived, failed, guest, vm_ref
from tests.unit.pool_master.core.maintenance.reboots import BOOTED, answered, boots, look

MIGRATE, SHUTDOWN = VmOperation.POOL_MIGRATE, VmOperation.SHUTDOWN
A, B, C = map(vm_ref, "abc")
PINNED: Final[dict[str, Any]] = {"blocked_operations": {"pool_migrate": "pinned"}}
SUSPEND_BY_DEFAULT: Final = ev.MapKeySet(
    object_class="pool",
    ref=POOL,
    field="other_config",
    key=GUESTS_AT_HOST_STOP.key,
    value="suspend",
)


def two_hosts(*facts: ev.Event) -> Example:
    return given(*a_pool(2), BOOTED, *facts)


def shutting_down(*facts: ev.Event) -> Example:
    return two_hosts(*facts).when_host_reports(MachineStopping()).then_apply()


def operations(example: Example) -> dict[str, VmOperation]:
    """Run the controllers until they are idle, and return the operation of each busy VM."""
    while look(example):
        pass
    return {each.vm: each.kind for each in example.pool.in_flight(Operation).values()}


def halt(example: Example, name: str) -> None:
    (shutdown,) = example.vm(vm_ref(name)).current_operations
    example.record([ev.VmHalted(vm=vm_ref(name), reason="x"), ev.TaskSucceeded(task=shutdown)])


@pytest.mark.parametrize(
    "immobile",
    [
        guest("b", **PINNED),
        guest("b", platform={"nomigrate": "true"}),
        [*guest("b"), ev.VmPaused(vm=B)],
        [*guest("b"), *an_sr(1), vdi_created(), vbd_created(vm=B)],
        [*guest("b", 4), *guest("c", 5, HOST_2)],
    ],
    ids=["blocked", "nomigrate", "paused", "local disk", "too large"],
)
def test_only_the_guest_that_cannot_migrate_is_shut_down_and_both_return(
    immobile: list[ev.Event],
) -> None:
    example = shutting_down(*guest("a"), *immobile)
    assert operations(example) == {A: MIGRATE, B: SHUTDOWN}
    arrived(example, A)
    halt(example, "b")
    look(example)
    answered(example)
    boots(example)
    assert operations(example) == {A: MIGRATE, B: VmOperation.START_ON}


@pytest.mark.parametrize(("high", "low"), [("restart", "best-effort"), ("best-effort", "")])
def test_scarce_memory_goes_to_the_higher_restart_priority(high: str, low: str) -> None:
    example = shutting_down(
        *guest("a", 2, ha_restart_priority=high),
        *guest("b", 3, ha_restart_priority=low),
        *guest("c", 4, HOST_2),
    )
    assert operations(example) == {A: MIGRATE, B: SHUTDOWN}


def test_a_guest_that_is_shutting_down_takes_no_memory_from_a_migration() -> None:
    example = shutting_down(*guest("a", 2), *guest("b", 3, **PINNED), *guest("c", 4, HOST_2))
    failed(example, A)
    assert operations(example) == {A: MIGRATE, B: SHUTDOWN}


def test_a_busy_pinned_guest_takes_no_memory_from_a_migration() -> None:
    example = two_hosts(*guest("a", 2), *guest("b", 3, **PINNED), *guest("c", 4, HOST_2))
    example.when_called("VM.clean_reboot", B).then_apply()
    example.when_host_reports(MachineStopping()).then_apply()
    assert operations(example) == {A: MIGRATE, B: VmOperation.CLEAN_REBOOT}


def test_shutdowns_take_no_migration_slots() -> None:
    pinned = (x for number in range(BATCH_SIZE_DEFAULT) for x in guest(str(number), **PINNED))
    example = shutting_down(*guest("a"), *pinned)
    failed(example, A)
    assert operations(example)[A] is MIGRATE


def test_a_guest_whose_disk_is_busy_migrates_afterwards() -> None:
    created, _ = guest("a")
    example = two_hosts(created, *an_sr(1, 2), vdi_created(), vbd_created(vm=A))
    example.when_called("VDI.resize", VDI, str(2 * GIB)).then_apply().and_given(vm_started(A, HOST))
    example.when_host_reports(MachineStopping()).then_apply()
    assert operations(example) == {}
    example.and_given(ev.TaskSucceeded(task=task(1)))
    assert operations(example) == {A: MIGRATE}


@pytest.mark.parametrize(
    ("settings", "preferred"), [((), MIGRATE), ((SUSPEND_BY_DEFAULT,), VmOperation.SUSPEND)]
)
def test_a_guest_that_repeatedly_fails_to_leave_is_shut_down(
    settings: tuple[ev.Event, ...], preferred: VmOperation
) -> None:
    example = shutting_down(*settings, *guest("a"), *guest("b"))
    for expected, count in ((preferred, FORCED_ATTEMPTS_MAX), (SHUTDOWN, ATTEMPTS_WITHOUT_BACKOFF)):
        for _ in range(count):
            assert operations(example) == {A: preferred, B: expected}
            failed(example, B)
    assert operations(example) == {A: preferred}, "failed shutdowns are retried with backoff"


def test_only_the_guest_that_cannot_be_suspended_is_shut_down() -> None:
    example = shutting_down(SUSPEND_BY_DEFAULT, *guest("a"), *guest("b"), ev.VmPaused(vm=B))
    assert operations(example) == {A: VmOperation.SUSPEND, B: SHUTDOWN}


def test_a_guest_that_can_neither_migrate_nor_shut_down_delays_no_other() -> None:
    blocked = {"pool_migrate": "no", "shutdown": "no"}
    stuck = guest("c", blocked_operations=blocked, name_label="stuck")
    example = shutting_down(*guest("a"), *guest("b", **PINNED), *stuck)
    assert operations(example) == {A: MIGRATE, B: SHUTDOWN}
    remarks = [each.name_description for each in example.pool.tasks.values()]
    assert "waiting for stuck (OPERATION_BLOCKED)" in remarks


def test_pinned_guests_stop_in_reverse_order_without_waiting_for_migrations() -> None:
    example = shutting_down(
        *guest("a", order=3), *guest("b", order=2, **PINNED), *guest("c", order=1, **PINNED)
    )
    assert operations(example) == {A: MIGRATE, B: SHUTDOWN}
    halt(example, "b")
    assert operations(example) == {A: MIGRATE, C: SHUTDOWN}


@pytest.mark.parametrize("has_halted", [False, True], ids=["ignored", "shutdown_delay"])
def test_the_order_leaves_each_guest_half_of_the_machines_wait(*, has_halted: bool) -> None:
    example = shutting_down(
        *guest("a", order=3, shutdown_delay=600, **PINNED),
        *guest("b", order=2, **PINNED),
        *guest("c", order=1, **PINNED),
    )
    if has_halted:
        halt(example, "a")
    assert C not in operations(example.after(200))
    assert operations(example.after(100))[C] is SHUTDOWN


def test_a_step_without_events_plans_each_forced_evacuation_once() -> None:
    numbers = range(1, 5)
    guests = (x for n in numbers for x in guest(str(n), host=host_ref(n), order=n, **PINNED))
    example = given(*a_pool(5), *(with_changes(BOOTED, host=host_ref(n)) for n in numbers), *guests)
    for number in reversed(numbers):
        example.when_host_reports(MachineStopping(), number=number).then_apply()
    assert operations(example) == {vm_ref("4"): SHUTDOWN}

    with cProfile.Profile() as profile:
        assert decide_evacuations(example.pool, context_of(example)) == []

    plans = [x.callcount for x in profile.getstats() if x.code is plan_evacuation.__code__]
    assert plans == [len(numbers)]


def test_an_earlier_evacuation_stops_waiting_for_a_guest_that_cannot_migrate() -> None:
    example = two_hosts(*guest("a"), *guest("b")).when_called("host.evacuate", HOST).then_apply()
    failed(example, B)
    assert operations(example.and_given(ev.VmPaused(vm=B))) == {A: MIGRATE}
    example.when_host_reports(MachineStopping()).then_apply()
    assert operations(example) == {A: MIGRATE, B: SHUTDOWN}


@pytest.mark.parametrize(
    "call", [("host.evacuate", HOST), ("host.reboot", HOST, "migrate")], ids=lambda call: call[0]
)
def test_an_api_call_is_refused_instead_of_shutting_a_guest_down(call: tuple[str, ...]) -> None:
    example = two_hosts(*guest("a"), *guest("b"), ev.VmPaused(vm=B))
    example.when_called(*call).then_refused("VM_BAD_POWER_STATE", B, "running", "paused")
