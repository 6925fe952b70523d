"""VMs start at their `start-at` and stop at their `stop-at`, once for each time.

Examples begin on a Saturday at 12:00.
"""

from typing import Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.rules.managed_state import set_state
from pool_master.core.state.protection.replication import SiteReplication
from shared.backup.managed_state import HeldReplica
from shared.xenapi.enums import PowerState
from tests.support.controllers import alerts
from tests.support.facts import HOST
from tests.support.spec import Example
from tests.unit.pool_master.core.ha.power_schedules import acting, scheduled
from tests.unit.pool_master.core.ha.restarts import ENABLED, PROTECTED, started_there, vm_ref
from tests.unit.pool_master.core.rules.scheduling.dependent_vms import agent_answers, halted, runs

HOUR_S: Final = 3_600
TIMES: Final = {"start-at": "13:00", "stop-at": "15:00"}
APP: Final = vm_ref("app")


def stopped(example: Example, name: str) -> None:
    (task,) = example.vm(vm_ref(name)).current_operations
    example.record([ev.VmHalted(vm=vm_ref(name), reason="x"), ev.TaskSucceeded(task=task)])


def test_a_vm_starts_and_stops_at_its_times_day_after_day() -> None:
    example = scheduled(halted("app", keys=TIMES))
    for _ in range(2):
        assert acting(example.after(HOUR_S - 1)) == []
        assert acting(example.after(1)) == ["start_on app"]
        started_there(example, APP)
        assert acting(example.after(2 * HOUR_S - 1)) == []
        assert acting(example.after(1)) == ["shutdown app"]
        stopped(example, "app")
        assert acting(example) == []
        example.after(21 * HOUR_S)
    assert alerts(example, "VM_SCHEDULE_FAILED") == []


def test_a_scheduled_action_is_not_repeated_after_a_user_has_undone_it() -> None:
    example = scheduled(halted("app", keys=TIMES))
    acting(example.after(HOUR_S))
    started_there(example, APP)  # No leader looks at it while it runs.
    example.record([ev.VmHalted(vm=APP, reason="by its user")])
    assert acting(example.after(60)) == []


def test_past_times_and_other_days_do_not_trigger_a_schedule() -> None:
    example = scheduled(
        halted("a", keys={"start-at": "11:59"}), halted("b", keys={"start-at": "Mon-Fri 13:00"})
    )
    assert acting(example.after(HOUR_S)) == []


def test_a_time_missed_without_a_leader_is_caught_up_within_an_hour() -> None:
    assert acting(scheduled(halted("app", keys=TIMES)).after(2 * HOUR_S)) == ["start_on app"]


def test_a_time_missed_for_longer_is_skipped_with_an_alert() -> None:
    example = scheduled(halted("app", keys=TIMES))
    assert acting(example.after(2 * HOUR_S + 1)) == []
    assert alerts(example, "VM_SCHEDULE_FAILED") == [
        "app was not started as scheduled for 2024-04-20 13:00 UTC: the pool had no leader at that time."
    ]


def test_of_several_missed_times_only_the_last_counts() -> None:
    example = scheduled(halted("app", keys={"start-at": "13:00", "stop-at": "13:10"}))
    assert acting(example.after(1.5 * HOUR_S)) == []
    assert alerts(example, "VM_SCHEDULE_FAILED") == []


def test_a_start_waits_for_a_host_for_an_hour() -> None:
    example = scheduled(ev.HostDisabled(host=HOST), halted("app", keys=TIMES))
    assert acting(example.after(HOUR_S)) == []
    assert acting(example.after(HOUR_S).and_given(ev.HostEnabled(host=HOST))) == ["start_on app"]


def test_a_start_without_a_host_is_abandoned_with_an_alert() -> None:
    example = scheduled(ev.HostDisabled(host=HOST), halted("app", keys=TIMES))
    acting(example.after(HOUR_S))
    acting(example.after(HOUR_S + 1))
    (told,) = alerts(example, "VM_SCHEDULE_FAILED")
    assert "NO_HOSTS_AVAILABLE" in told
    assert acting(example.and_given(ev.HostEnabled(host=HOST))) == []


def test_a_stop_ends_a_start_that_still_waits() -> None:
    times = {"start-at": "13:00", "stop-at": "13:10"}
    example = scheduled(ev.HostDisabled(host=HOST), halted("app", keys=times))
    acting(example.after(HOUR_S))
    acting(example.after(600))
    assert acting(example.and_given(ev.HostEnabled(host=HOST))) == []


def test_vms_start_after_their_dependencies_and_stop_before_them() -> None:
    example = scheduled(
        halted("app", "db", keys=TIMES, shutdown_delay=20), halted("db", keys=TIMES)
    )
    assert acting(example.after(HOUR_S)) == ["start_on db"]
    started_there(example, vm_ref("db"))
    assert acting(example) == []
    agent_answers(example, "db")
    assert acting(example) == ["start_on app"]
    started_there(example, APP)
    assert acting(example.after(2 * HOUR_S)) == ["shutdown app"]
    stopped(example, "app")
    assert acting(example.after(19)) == []
    assert acting(example.after(1)) == ["shutdown db"]


def test_ha_protects_a_vm_from_its_scheduled_start_to_its_stop() -> None:
    example = scheduled(ENABLED, halted("app", keys=TIMES, **{**PROTECTED, "ha_always_run": False}))
    acting(example.after(HOUR_S))
    started_there(example, APP)
    acting(example)
    assert example.vm(APP).config.ha_always_run
    acting(example.after(2 * HOUR_S))
    stopped(example, "app")
    assert acting(example) == []
    assert example.vm(APP).power_state is PowerState.HALTED


def test_a_blocked_operation_is_skipped_with_an_alert() -> None:
    example = scheduled(
        halted("a", keys={"start-at": "13:00"}, blocked_operations={"start": "no"}),
        *runs("b", keys={"stop-at": "13:00"}, blocked_operations={"clean_shutdown": "no"}),
    )
    assert acting(example.after(HOUR_S)) == []
    assert ["OPERATION_BLOCKED" in told for told in alerts(example, "VM_SCHEDULE_FAILED")] == [
        True,
        True,
    ]


@pytest.mark.parametrize("is_template", [False, True])
def test_no_template_is_started_and_no_replica_of_another_pools_vm(*, is_template: bool) -> None:
    example = scheduled(halted("app", keys=TIMES, is_a_template=is_template))
    if not is_template:
        example.and_given(set_state(APP, "held_replica", HeldReplica(source="rome")))
    assert (acting(example.after(HOUR_S)), len(example.pool.restarts)) == ([], 0)


def test_the_schedule_state_is_deleted_with_its_vm() -> None:
    example = scheduled(halted("app", keys=TIMES)).and_given(ev.VmDestroyed(vm=APP))
    assert (acting(example), len(example.pool.power_schedules)) == ([], 0)


def test_a_vm_that_another_pool_has_taken_over_is_not_started() -> None:
    order = SiteReplication(pool="rome", is_running_remotely=True)
    example = scheduled(
        halted("app", keys=TIMES), ev.VmSiteReplicationAdvanced(vm=APP, replication=order)
    )
    assert (acting(example.after(HOUR_S)), len(alerts(example, "VM_SCHEDULE_FAILED"))) == ([], 1)
