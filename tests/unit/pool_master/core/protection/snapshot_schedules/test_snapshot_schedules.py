"""VMSS: snapshots at set times, of which the old ones are deleted.

Examples begin on a Saturday at 12:00.
"""

from typing import Any

import pytest

from pool_master.core.log import events as ev
from pool_master.core.protection.snapshot_schedules.runs import BUSY_TIMEOUT, decide_snapshots
from pool_master.core.state.schedule import SnapshotRun
from shared.xenapi.enums import TaskStatus, VmOperation
from shared.xenapi.refs import NULL
from tests.support.controllers import alerts, run_until_stable
from tests.support.facts import OTHER_VM, VM, operation_accepted, task
from tests.support.storage import record
from tests.unit.pool_master.core.protection.snapshot_schedules.runs import (
    HOUR_S,
    HOURLY,
    VMSS,
    hours,
    names,
    scheduled,
    snapshots,
    work,
)


def test_one_snapshot_is_taken_for_each_time() -> None:
    example = scheduled()
    work(example.after(HOUR_S - 1))
    assert names(example) == []
    work(example.after(1))
    work(example.after(60))
    assert names(example) == ["20 13:00"]
    assert record(example, "VM", snapshots(example)[0].ref)["is_vmss_snapshot"] is True
    assert example.pool.in_flight(SnapshotRun) == {}


def test_a_weekly_schedule_runs_on_its_days() -> None:
    example = scheduled(frequency="weekly", schedule={"days": "Monday", "hour": "3"})
    hours(example, 72)
    assert names(example) == ["22 03:00"]


def test_old_snapshots_are_deleted_with_their_disks() -> None:
    example = scheduled()
    hours(example, 4)
    assert names(example) == ["20 15:00", "20 16:00"]
    assert sum(vdi.is_a_snapshot for vdi in example.pool.vdis.values()) == 2


def test_manual_blocked_and_other_schedules_snapshots_are_not_deleted() -> None:
    example = scheduled(retained_snapshots="1")
    example.when_called("VM.snapshot", VM, "mine", []).then_apply()
    work(example)
    hours(example, 1)
    example.when_called("VMSS.create", HOURLY | {"retained_snapshots": "1"}).then_apply()
    (other,) = (ref for ref in example.pool.snapshot_schedules if ref != VMSS)
    example.when_called("VM.set_snapshot_schedule", VM, other).then_apply()
    hours(example, 1)
    pinned = snapshots(example)[-1].ref
    example.when_called("VM.add_to_blocked_operations", pinned, "destroy", "keep").then_apply()
    hours(example, 2)
    assert names(example) == ["mine", "20 13:00", "20 14:00", "20 16:00"]
    assert alerts(example, "VMSS_SNAPSHOT_FAILED") == []


def test_retention_deletes_the_snapshots_of_a_vm_with_deletion_protection() -> None:
    example = scheduled(retained_snapshots="1")
    example.when_called("VM.add_to_blocked_operations", VM, "destroy", "keep").then_apply()
    hours(example, 3)
    assert names(example) == ["20 15:00"]
    assert sum(vdi.is_a_snapshot for vdi in example.pool.vdis.values()) == 1
    assert alerts(example, "VMSS_SNAPSHOT_FAILED") == []


def test_a_failure_deletes_nothing_raises_an_alert_and_does_not_block_other_vms() -> None:
    example = scheduled()
    hours(example, 2)
    example.when_called("VMSS.set_retained_snapshots", VMSS, "1").then_apply()
    example.when_called("VM.set_snapshot_schedule", OTHER_VM, VMSS).then_apply()
    work(example.after(HOUR_S), fails_with="SR_FULL")
    assert (names(example), names(example, OTHER_VM)) == (["20 13:00", "20 14:00"], ["20 15:00"])
    assert alerts(example, "VMSS_SNAPSHOT_FAILED") == [
        "Schedule often: no snapshot of vm was taken: SR_FULL"
    ]


def test_one_run_catches_up_on_missed_times_with_an_alert() -> None:
    example = scheduled()
    work(example.after(5.5 * HOUR_S))
    assert (names(example), len(alerts(example, "VMSS_SNAPSHOT_MISSED_EVENT"))) == (["20 17:30"], 1)


def test_times_missed_while_disabled_are_not_caught_up() -> None:
    example = scheduled(enabled=False)
    hours(example, 2)
    work(example.after(60).when_called("VMSS.set_enabled", VMSS, True).then_apply())
    assert (names(example), alerts(example, "VMSS_SNAPSHOT_MISSED_EVENT")) == ([], [])


@pytest.mark.parametrize("is_in_time", [True, False])
def test_a_busy_vm_is_waited_for_up_to_a_limit(is_in_time: bool) -> None:
    example = scheduled().and_given(operation_accepted(VmOperation.START, 90))
    hours(example, 1)
    work(example.after(BUSY_TIMEOUT.total_seconds() - (60 if is_in_time else 0)))
    work(example.and_given(ev.TaskFailed(task=task(90), error_info=("INTERNAL_ERROR",))))
    assert (len(names(example)), len(alerts(example, "VMSS_SNAPSHOT_FAILED"))) == (
        is_in_time,
        not is_in_time,
    )


def test_snapshot_now_waits_for_the_snapshots_and_does_not_shift_the_schedule() -> None:
    example = scheduled().after(60).when_called("VMSS.snapshot_now", VMSS).then_apply()
    again = example.when_called("VMSS.snapshot_now", VMSS).refusal
    assert again is not None
    assert again.code == "OTHER_OPERATION_IN_PROGRESS"
    work(example)
    assert example.pool.tasks[task(3)].status is TaskStatus.SUCCESS
    hours(example, 1)
    assert names(example) == ["20 12:01", "20 13:01"]


def test_a_run_that_is_cancelled_begins_with_no_further_vm() -> None:
    example = scheduled().when_called("VMSS.snapshot_now", VMSS).then_apply()
    example.when_called("VM.set_snapshot_schedule", OTHER_VM, VMSS).then_apply()
    run_until_stable(example, decide_snapshots)
    work(example.when_called("task.cancel", task(3)).then_apply())
    assert (len(names(example)), names(example, OTHER_VM)) == (1, [])
    assert example.pool.tasks[task(3)].status is TaskStatus.CANCELLED


def test_a_schedule_is_destroyed_only_without_vms_and_its_snapshots_stay() -> None:
    example = scheduled()
    hours(example, 1)
    example.when_called("VMSS.destroy", VMSS).then_refused("VMSS_HAS_VM")
    example.when_called("VM.set_snapshot_schedule", VM, NULL).then_apply()
    hours(example.when_called("VMSS.destroy", VMSS).then_apply(), 3)
    assert names(example) == ["20 13:00"]


def test_templates_have_no_schedule() -> None:
    example = scheduled()
    refused = example.when_called("VM.set_is_a_template", VM, True)
    refused.then_refused("VM_ASSIGNED_TO_SNAPSHOT_SCHEDULE", VM, VMSS)
    example.when_called("VM.set_is_a_template", OTHER_VM, True).then_apply()
    assert example.when_called("VM.set_snapshot_schedule", OTHER_VM, VMSS).refusal is not None


def test_another_frequency_gets_the_keys_that_it_needs() -> None:
    example = scheduled(schedule={"min": "15"})
    example.when_called("VMSS.set_frequency", VMSS, "weekly").then_apply()
    example.when_called("VMSS.remove_from_schedule", VMSS, "days").then_apply()
    example.when_called("VMSS.add_to_schedule", VMSS, "days", "friday,Monday").then_apply()
    wanted = {"hour": "0", "min": "15", "days": "Monday,Friday"}
    assert record(example, "VMSS", VMSS)["schedule"] == wanted


@pytest.mark.parametrize(
    ("method", "values", "code"),
    [
        ("set_schedule", [{"hour": "24"}], "INVALID_VALUE"),
        ("set_schedule", [{"days": ""}], "INVALID_VALUE"),
        ("add_to_schedule", ["second", "1"], "INVALID_VALUE"),
        ("add_to_schedule", ["min", "1"], "MAP_DUPLICATE_KEY"),
        ("set_retained_snapshots", ["0"], "INVALID_VALUE"),
        ("set_retained_snapshots", ["11"], "INVALID_VALUE"),
        ("set_type", ["snapshot_with_quiesce"], "VALUE_NOT_SUPPORTED"),
        ("create", [HOURLY | {"schedule": {"min": "60"}}], "INVALID_VALUE"),
        ("create", [HOURLY | {"type": "snapshot_with_quiesce"}], "VALUE_NOT_SUPPORTED"),
    ],
)
def test_invalid_settings_are_refused(method: str, values: list[Any], code: str) -> None:
    own = [] if method == "create" else [VMSS]
    refusal = scheduled().when_called(f"VMSS.{method}", *own, *values).refusal
    assert refusal is not None
    assert refusal.code == code
