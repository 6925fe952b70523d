"""The pool counts only usable backups, and has all of them scrubbed each month."""

from datetime import timedelta

import pytest

from pool_master.core.log import events as ev
from pool_master.core.protection.backup.scrubs import decide_scrub, overdue_scrubs
from pool_master.core.state.protection.backup import BackupJobRecord
from pool_master.shell.metrics.prometheus import ReplicaCollector
from shared.protocol.codec import datetime_from_us
from shared.xenapi.errors import InvalidValue, OperationNotAllowed
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT
from tests.support.facts import VM_UUID
from tests.support.spec import Example
from tests.unit.pool_master.core.protection.backup.schedules import (
    AT_ONE,
    DAY_S,
    TARGET,
    context,
    overdue,
    scheduled,
)

OTHER_UUID = "1e6f3a52-6c1f-4a53-8f0e-6f5a5d1d9f10"


def introduce(example: Example, days: int = 0, uuid: str = VM_UUID, **details: str) -> str:
    made = f"{datetime_from_us(example.now_us) + timedelta(days=days):{RESTORE_POINT_FORMAT}}"
    known = ({made: "untested"}, "", {made: {"sequence": "1", **details}})
    example.when_called("VM_backup.introduce", uuid, "web", *known).then_apply()
    return made


@pytest.mark.parametrize(
    ("days", "damage", "problem"), [(0, "truncated", "is damaged"), (30, "", "in the future")]
)
def test_a_backup_that_is_damaged_or_dated_in_the_future_does_not_count_as_recent(
    days: int, damage: str, problem: str
) -> None:
    example = scheduled(AT_ONE, name_label="web").after(DAY_S)
    introduce(example, days, damage=damage)
    now = datetime_from_us(example.now_us)

    assert overdue(example) == ["web"]
    (copy,) = example.answer("VM.get_all_protection_statuses")
    assert "snapshot_time" not in copy
    assert problem in copy["error"]
    samples = [
        x for family in ReplicaCollector(example.pool, now).collect() for x in family.samples
    ]
    assert [(x.name, x.value) for x in samples] == [("vmpool_vm_restore_point_missing", 1)]


def test_the_status_says_whether_the_latest_backup_was_quiesced() -> None:
    example = scheduled(AT_ONE, name_label="web")
    introduce(example, quiescence="failed")
    assert [copy["quiescence"] for copy in example.answer("VM.get_all_protection_statuses")] == [
        "failed"
    ]


def test_invalid_details_are_refused() -> None:
    made = "2020-01-01T00-00-00Z"
    known = ({made: "untested"}, "", {made: {"sequence": "many"}})
    refusal = scheduled(TARGET).when_called("VM_backup.introduce", VM_UUID, "web", *known).refusal
    assert isinstance(refusal, InvalidValue)


def test_a_foreign_backup_is_not_changed_and_is_not_restored_in_place_of_an_own_one() -> None:
    example, own, foreign = scheduled(TARGET), "2020-01-01T00-00-00Z", "2020-01-02T00-00-00Z"
    known = (dict.fromkeys((own, foreign), "untested"), "", {foreign: {"foreign": "true"}})
    example.when_called("VM_backup.introduce", VM_UUID, "web", *known).then_apply()
    (ref,) = example.pool.vm_backups
    for method, *arguments in (("restore",), ("unpin", foreign), ("delete", [own, foreign])):
        refusal = example.when_called(f"VM_backup.{method}", ref, *arguments).refusal
        assert isinstance(refusal, OperationNotAllowed), method
    example.when_called("VM_backup.restore", ref, foreign).then_apply()


def test_a_foreign_backup_does_not_hide_that_the_own_backups_have_stopped() -> None:
    example, own = scheduled(AT_ONE, name_label="web").after(DAY_S), "2020-01-01T00-00-00Z"
    foreign = introduce(example, foreign="true")
    assert overdue(example) == ["web"]

    known = (dict.fromkeys((own, foreign), "untested"), "", {foreign: {"foreign": "true"}})
    example.when_called("VM_backup.introduce", VM_UUID, "web", *known).then_apply()
    assert overdue(example) == ["web"]
    (copy,) = example.answer("VM.get_all_protection_statuses")
    assert str(copy["snapshot_time"]).startswith("2020")


def begin_scrub(example: Example) -> list[BackupJobRecord]:
    """Let the leader begin a scrub if one is due; return the work in progress."""
    example.record(decide_scrub(example.pool, context(example, "scrub"), ""))
    return list(example.pool.in_flight(BackupJobRecord).values())


def test_a_scrub_is_due_after_three_weeks_continues_where_it_stopped_and_becomes_overdue() -> None:
    example = scheduled(TARGET)
    for uuid in (VM_UUID, OTHER_UUID):
        introduce(example, uuid=uuid)
    assert begin_scrub(example.after(20 * DAY_S)) == []
    introduce(example)
    (work,) = begin_scrub(example.after(DAY_S + 1))
    assert work.vms == (VM_UUID, OTHER_UUID)

    example.when_called("VM_backup.report_scrub", VM_UUID).then_apply()
    (work,) = begin_scrub(example.after(60))
    assert work.vms == (OTHER_UUID,), "a new leader's machine gets only these"
    example.record([ev.TaskFailed(task=work.task, error_info=("BACKUP_FAILED", "no share"))])
    assert begin_scrub(example) == []
    assert overdue_scrubs(example.pool, "", datetime_from_us(example.now_us)) == []

    (work,) = begin_scrub(example.after(10 * DAY_S))
    assert work.vms == (OTHER_UUID,)
    assert overdue_scrubs(example.pool, "", datetime_from_us(example.now_us)) == ["web"]


def test_scrubs_on_s3_leave_time_for_a_prune_between_them() -> None:
    example = scheduled({"target": "s3:https://s3.example.com/bucket/path"})
    introduce(example)
    introduce(example.after(5 * DAY_S), uuid=OTHER_UUID)
    (work,) = begin_scrub(example.after(17 * DAY_S))
    example.after(10 * DAY_S).when_called("VM_backup.report_scrub", VM_UUID).then_apply()
    example.record([ev.TaskFailed(task=work.task, error_info=("BACKUP_FAILED", "damage"))])
    assert begin_scrub(example.after(DAY_S)) == []
    assert [x.vms for x in begin_scrub(example.after(DAY_S))] == [(OTHER_UUID,)]
