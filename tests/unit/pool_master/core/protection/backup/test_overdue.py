"""A VM without a recent backup or replica has an alert, whatever else happens."""

from typing import Any, Final

import pytest

from pool_master.core.log.events import HostForgotten
from pool_master.core.protection.backup.overdue import decide_overdue_backups
from pool_master.core.protection.status import decide_overdue_replicas
from pool_master.core.rules.managed_state import change_replica
from pool_master.core.state.alert import Alert, new_alert_event
from shared.alerts import catalog
from shared.protocol.codec import datetime_from_us
from shared.xenapi.enums import MessageClass
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT
from tests.support.controllers import active_alerts, run_until_stable
from tests.support.facts import (
    HOST_2,
    OTHER_VM,
    OTHER_VM_UUID,
    POOL,
    VM,
    VM_UUID,
    a_pool,
    vm_created,
)
from tests.support.spec import Example, given
from tests.unit.pool_master.core.protection.backup.schedules import (
    AT_ONE,
    DAY_S,
    HOUR_S,
    overdue,
    scheduled,
)
from tests.unit.pool_master.core.protection.host_replication.steps import go_on, ordered

EDITS: Final = [
    {"time": "11:00"},
    {"time": ""},
    {"days": "Sun"},
    {"time_zone": "Asia/Tokyo"},
    {"VMs": VM_UUID},
    {"tags": "other"},
    {"excluded_VMs": VM_UUID},
    {"target": "/srv/elsewhere"},
]


def call(example: Example, method: str, *arguments: Any) -> Example:
    example.when_called(method, *arguments).then_apply()
    run_until_stable(example, decide_overdue_backups, decide_overdue_replicas)
    return example


def back_up(example: Example, uuid: str = VM_UUID, schedule: str = "") -> Example:
    made = f"{datetime_from_us(example.after(1).now_us):{RESTORE_POINT_FORMAT}}"
    return call(example, "VM_backup.introduce", uuid, "vm", {made: "untested"}, schedule)


def alerts(example: Example, name: str) -> list[Alert]:
    run_until_stable(example, decide_overdue_backups, decide_overdue_replicas)
    return active_alerts(example, name)


@pytest.mark.parametrize("edit", EDITS, ids=str)
def test_no_edit_ends_the_alert(edit: dict[str, str]) -> None:
    example = back_up(scheduled(AT_ONE)).after(8 * HOUR_S)
    assert overdue(example) == ["vm"]
    assert overdue(call(example, "pool.set_backup_schedule", POOL, edit)) == ["vm"]
    call(example, "pool.set_backup_schedule", POOL, {"VMs": VM_UUID, "excluded_VMs": ""})
    assert overdue(back_up(example)) == []


@pytest.mark.parametrize("edit", EDITS, ids=str)
def test_no_edit_makes_a_recent_backup_overdue(edit: dict[str, str]) -> None:
    example = back_up(scheduled(AT_ONE).after(9 * DAY_S + 2 * HOUR_S)).after(20 * HOUR_S)
    assert overdue(call(example, "pool.set_backup_schedule", POOL, edit).after(60)) == []


def test_a_windows_vm_is_told_its_step_once_when_a_schedule_covers_it() -> None:
    kind, windows = catalog.VM_BACKUP_WINDOWS_STEP.name, {"viridian": "true"}
    assert alerts(scheduled(AT_ONE, platform=windows, quiesce=False), kind) == []
    example = scheduled(AT_ONE | {"tags": "kept"}, tags=("kept",))
    example.and_given(vm_created(OTHER_VM, OTHER_VM_UUID, platform=windows))
    assert alerts(example, kind) == []
    call(example, "VM.add_tags", OTHER_VM, "kept")
    (alert,) = alerts(example.after(2 * DAY_S), kind)
    assert (alert.obj_uuid, "/v VssOption /t REG_DWORD /d 5" in alert.body) == (OTHER_VM_UUID, True)


def test_edits_that_keep_skipping_the_run_do_not_hide_an_old_backup() -> None:
    example = back_up(scheduled(AT_ONE))
    for time in ("11:00", "23:00") * 2:
        assert overdue(call(example, "pool.set_backup_schedule", POOL, {"time": time})) == []
        example.after(12 * HOUR_S)
    assert overdue(example) == ["vm"]


def test_a_new_vm_is_overdue_after_its_first_run_although_others_succeed() -> None:
    example = scheduled(AT_ONE).after(5 * DAY_S + 2 * HOUR_S)
    back_up(example.and_given(vm_created(OTHER_VM, OTHER_VM_UUID, name_label="new")))
    assert overdue(example.after(DAY_S)) == []
    assert overdue(back_up(example).after(6 * HOUR_S)) == ["new"]
    assert overdue(back_up(example)) == ["new"]


def test_a_vm_that_changes_its_schedule_stays_overdue_until_its_next_backup() -> None:
    example = scheduled({**AT_ONE, "tags": "a"}, tags=("a",)).after(DAY_S)
    call(example, "pool.set_backup_schedule", POOL, {**AT_ONE, "tags": "b"}, "second")
    assert overdue(call(example, "VM.set_tags", VM, ["b"])) == ["vm"]
    assert overdue(back_up(example, schedule="second")) == []


def test_a_dismissed_alert_returns_only_while_a_schedule_covers_the_vm() -> None:
    example = scheduled(AT_ONE).after(DAY_S)
    for expected in (["vm"], []):
        (alert,) = alerts(example, "VM_BACKUP_OVERDUE")
        assert overdue(call(example, "message.destroy", alert.ref)) == expected
        call(example, "pool.set_backup_schedule", POOL, {"excluded_VMs": VM_UUID})


def test_a_clock_that_was_ahead_leaves_no_alert() -> None:
    example = back_up(scheduled(AT_ONE))
    assert overdue(example.after(300 * DAY_S)) == ["vm"]
    assert overdue(example.after(-300 * DAY_S)) == []


def test_a_vm_that_fails_over_to_a_site_without_a_schedule_has_an_alert() -> None:
    example = given(*a_pool(1), vm_created())
    example.and_given(change_replica(example.vm(), source="cellar"))
    (alert,) = alerts(call(example, "VM.promote_replica", VM), "VM_BACKUP_UNSCHEDULED")
    assert "has come from another pool" in alert.body
    call(example, "pool.set_backup_schedule", POOL, AT_ONE)
    assert not alerts(example, "VM_BACKUP_UNSCHEDULED")


def test_the_alert_of_the_previous_release_about_a_lost_schedule_stays() -> None:
    kind, cls = catalog.VM_BACKUP_UNSCHEDULED, MessageClass.VM
    example = scheduled({**AT_ONE, "tags": "prod"})
    example.and_given(new_alert_event("old", kind, "text", cls=cls, obj_uuid=VM_UUID))
    assert len(alerts(example, kind.name)) == 1


def a_site_replica() -> Example:
    return call(given(*a_pool(1), vm_created()), "VM.replicate_to_pool", VM, "attic", 900, [1])


def report_replica(example: Example) -> Example:
    now = f"{datetime_from_us(example.now_us):%Y%m%dT%H:%M:%SZ}"
    return call(example, "VM.report_site_replica", VM, "", "", now, 4096, -1)


@pytest.mark.parametrize("site", ["attic", "garage"])
def test_only_a_new_replica_ends_the_alert_about_an_overdue_one(site: str) -> None:
    example, name = report_replica(a_site_replica()).after(HOUR_S), "VM_REPLICATION_OVERDUE"
    (alert,) = alerts(example, name)
    assert alerts(call(example, "message.destroy", alert.ref), name)
    assert alerts(call(example, "VM.replicate_to_pool", VM, site, 86_400, [1]), name)
    assert not alerts(report_replica(example), name)


def test_a_first_replica_that_never_ends_is_overdue_after_a_day() -> None:
    example = a_site_replica().after(DAY_S - 60)
    assert not alerts(example, "VM_REPLICATION_OVERDUE")
    assert alerts(example.after(120), "VM_REPLICATION_OVERDUE")


def test_an_overdue_vm_that_becomes_a_template_keeps_an_alert() -> None:
    example = scheduled(AT_ONE).after(DAY_S)
    assert overdue(example) == ["vm"]
    assert alerts(call(example, "VM.set_is_a_template", VM, True), "VM_BACKUP_UNSCHEDULED")


def test_a_replica_that_has_vanished_with_its_host_is_reported_immediately() -> None:
    go_on(example := ordered())
    assert not alerts(example, "VM_REPLICATION_OVERDUE")
    (alert,) = alerts(example.and_given(HostForgotten(host=HOST_2)), "VM_REPLICATION_OVERDUE")
    assert "is lost" in alert.body
