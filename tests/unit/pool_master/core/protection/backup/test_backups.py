"""VM backups: due once across leaders, overdue if missed, and with a recorded outcome."""

from typing import Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.protection.backup.schedules import (
    backup_that_resolves_alert,
    next_due,
)
from pool_master.core.rules.managed_state import set_state
from pool_master.core.state.protection.backup import BackupAction, BackupJobRecord
from shared.backup.managed_state import OwningJob
from shared.protocol.codec import datetime_from_us
from shared.xenapi.enums import BackupState, JobPurpose, TaskStatus
from shared.xenapi.errors import OperationNotAllowed, ValueNotSupported
from shared.xenapi.jobs import BackupTargetJob, JobStatus
from shared.xenapi.refs import TaskRef
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT
from tests.support.facts import POOL, VM, VM_UUID, a_pool, task, vm_created
from tests.support.jobs import end_first_job, queued_jobs
from tests.support.spec import Example, given
from tests.support.storage import SR_UUID, an_sr
from tests.unit.pool_master.core.protection.backup.schedules import (
    AT_ONE,
    DAY_S,
    HOUR_S,
    TARGET,
    due,
    overdue,
    scheduled,
)


def seen(example: Example, state: str = "untested", schedule: str = "") -> str:
    """Let a backup of the VM be made now; return when that is."""
    made = f"{datetime_from_us(example.now_us):{RESTORE_POINT_FORMAT}}"
    example.when_called("VM_backup.introduce", VM_UUID, "web", {made: state}, schedule).then_apply()
    return made


def test_backups_are_due_at_their_time_each_day_and_once() -> None:
    example = scheduled(AT_ONE)
    assert due(example) == [], "that of yesterday was before the schedule"
    (begun,) = due(example.after(HOUR_S + 1))
    assert due(example.after(HOUR_S)) == [], "it is being done"
    example.record([ev.TaskSucceeded(task=begun)])
    assert due(example) == [], "it was done"
    assert len(due(example.after(DAY_S))) == 1


def test_without_a_time_backups_are_made_only_on_demand() -> None:
    example = scheduled(TARGET)
    assert due(example.after(2 * DAY_S)) == []
    example.when_called("VM_backup.run", [VM]).then_apply()
    (work,) = example.pool.in_flight(BackupJobRecord).values()
    assert (work.action, work.vms, work.is_scheduled) == (BackupAction.RUN, (VM_UUID,), False)


def test_a_store_is_scanned_after_each_deletion_and_return_of_a_vm() -> None:
    example = end_first_job(scheduled(TARGET), BackupTargetJob)
    example.record([ev.VmDestroyed(vm=VM), vm_created()])
    assert queued_jobs(example, BackupTargetJob) == [], "it has no backups"
    seen(example)
    example.record([ev.VmDestroyed(vm=VM)])
    (first,) = queued_jobs(example, BackupTargetJob)
    example.record([vm_created()])
    (second,) = queued_jobs(example, BackupTargetJob)
    assert (first.action, second.action, first.id != second.id) == ("scan", "scan", True)
    assert queued_jobs(end_first_job(example, BackupTargetJob), BackupTargetJob) == []


def test_the_job_worker_reports_progress_and_ends_the_task() -> None:
    example = end_first_job(scheduled(TARGET), BackupTargetJob).skip_commands(0)
    example.when_called("VM_backup.run", []).then_apply()
    (work,) = queued_jobs(example, BackupTargetJob)
    assert (work.task, work.action, work.status) == (task(1), "run", JobStatus.RUNNING)
    for progress in ((0.25, "60000"), (0.5, "120000")):
        example.after(60).when_called("task.set_progress", task(1), *progress).then_apply()
    record = example.pool.tasks[task(1)]
    assert (record.bytes_per_second, record.remaining_seconds) == pytest.approx((1_000, 120), 0.1)
    example.when_called("task.cancel", task(1)).then_apply()
    (work,) = queued_jobs(example, BackupTargetJob)
    assert work.status is JobStatus.CANCELLING
    end_first_job(example, BackupTargetJob, "", "TASK_CANCELLED", task(1))
    shown = example.pool.tasks[task(1)]
    assert (shown.status, shown.progress) == (TaskStatus.CANCELLED, 0.5)
    assert queued_jobs(example, BackupTargetJob) == []


def test_a_backup_is_overdue_if_a_previously_backed_up_vm_misses_a_day() -> None:
    example = scheduled(AT_ONE, name_label="web")
    seen(example)
    (begun,) = due(example.after(2 * HOUR_S))

    def late() -> list[str]:
        return overdue(example)

    assert late() == []
    example.after(5 * HOUR_S)
    assert late() == ["web"]
    seen(example)
    assert late() == []
    example.after(DAY_S - 3 * HOUR_S)
    assert late() == [], "the next ones have just become due"
    assert due(example) == [], "the first have not ended"
    example.after(7 * HOUR_S)
    assert late() == ["web"]
    assert begun in example.pool.operations


def test_a_backup_failure_alert_is_followed_by_one_recovery_alert() -> None:
    example = scheduled(AT_ONE, name_label="web")

    def again() -> str:
        return backup_that_resolves_alert(example.pool, "", datetime_from_us(example.now_us))

    def said(name: str, schedule: str = "") -> None:
        uuid = example.pool.record.uuid
        example.after(1).when_called(
            "message.create", name, 4, "Pool", uuid, "said", schedule
        ).then_apply()

    seen(example)
    assert again() == "", "nobody was told anything"
    said("VM_BACKUP_FAILED")
    said("VM_BACKED_UP", "weekly")
    assert again() == "", "the last one was made before"
    example.after(1)
    made = seen(example)
    assert again() == made
    said("VM_BACKED_UP")
    seen(example.after(1))
    assert again() == "", "they know"


@pytest.mark.parametrize(
    ("schedule", "is_meant"),
    [
        (TARGET, True),
        ({**TARGET, "tags": "daily,nightly"}, True),
        ({**TARGET, "tags": "weekly"}, False),
        ({**TARGET, "VMs": VM_UUID}, True),
        ({**TARGET, "VMs": "another"}, False),
        ({**TARGET, "VMs": "another", "tags": "nightly"}, True),
    ],
)
def test_a_schedule_is_for_vms_by_tag_by_uuid_or_for_all(
    schedule: dict[str, str], *, is_meant: bool
) -> None:
    example = scheduled(schedule, tags=("nightly",))
    assert example.answer("VM_backup.get_scheduled_VMs") == ((VM,) if is_meant else ())


def test_a_schedule_with_weekdays_runs_only_on_them() -> None:
    example, weekdays = scheduled({**AT_ONE, "days": "sat-Sun"}), []
    assert example.answer("pool.get_backup_schedules", POOL)[""]["days"] == "Saturday,Sunday"
    settings = example.pool.record.schedules[""].settings
    moment = datetime_from_us(example.now_us)
    for _ in range(4):
        moment = next_due(settings, moment)
        weekdays.append(moment.weekday())
    assert sorted(weekdays) == [5, 5, 6, 6]


def test_a_boot_test_vm_is_not_backed_up() -> None:
    example = scheduled(TARGET).and_given(
        set_state(VM, "job", OwningJob(JobPurpose.BOOT_TEST, "store"))
    )
    assert example.answer("VM_backup.get_scheduled_VMs") == ()


@pytest.mark.parametrize(
    "wrong",
    [
        {"target": "srv/backups"},
        {"time": "13:00"},
        {**TARGET, "time": "13 pm"},
        {**TARGET, "time": "24:00"},
        {**TARGET, "keep_daily": "some"},
        {**TARGET, "keep_daily": "0", "keep_weekly": "0"},
        {**TARGET, "verify": "-1"},
        {**TARGET, "password": "secret"},
        {**TARGET, "every_hours": "5"},
        {**TARGET, "days": "Mon,Someday"},
        {"target": "s3:bucket"},
    ],
)
def test_an_invalid_schedule_is_refused(wrong: dict[str, str]) -> None:
    example = given(*a_pool(1))
    refusal = example.when_called("pool.set_backup_schedule", POOL, wrong).refusal
    assert isinstance(refusal, ValueNotSupported)


def test_the_pool_forgets_its_backups_with_their_target() -> None:
    example = scheduled(TARGET)
    made = seen(example, "booted")
    (known,) = example.pool.vm_backups.values()
    assert known.backups == {made: BackupState.BOOTED}
    again = ("VM_backup.introduce", VM_UUID, "web", {made: "booted"})
    example.when_called(*again).then()
    upwards = ("VM_backup.introduce", "../*", "web", {made: "booted"})
    example.when_called(*upwards).then_refused("INVALID_VALUE", "uuid", "../*")
    example.when_called("pool.set_backup_schedule", POOL, AT_ONE).then_apply()
    assert list(example.pool.vm_backups.values()) == [known]

    example.when_called("VM_backup.run", []).then_apply()
    elsewhere = {"target": "nas:/backups"}
    refusal = example.when_called("pool.set_backup_schedule", POOL, elsewhere).refusal
    assert isinstance(refusal, OperationNotAllowed), "some are being made"
    (work,) = example.pool.in_flight(BackupJobRecord)
    example.record([ev.TaskSucceeded(task=work)])
    example.when_called("pool.set_backup_schedule", POOL, elsewhere).then_apply()
    assert not example.pool.vm_backups


def test_a_vm_is_restored_only_from_an_existing_backup() -> None:
    example = scheduled(TARGET)
    made = seen(example)
    (ref,) = example.pool.vm_backups
    example.when_called("VM_backup.restore", ref, "2020-01-01T00-00-00Z").then_refused(
        "INVALID_VALUE", "restore_point", "2020-01-01T00-00-00Z"
    )
    example.skip_commands(10).when_called("VM_backup.restore", ref, made, "new").then_apply()
    work = example.pool.in_flight(BackupJobRecord)[task(11)]
    assert (work.action, work.vms, work.restore_point) == (BackupAction.RESTORE, (VM_UUID,), made)


def test_files_are_read_only_from_an_existing_backup() -> None:
    example = scheduled(TARGET)
    made = seen(example)
    (ref,) = example.pool.vm_backups
    read = ("VM_backup.read_files", ref)
    example.when_called(*read, "2020-01-01T00-00-00Z", "", False).then_refused(
        "INVALID_VALUE", "restore_point", "2020-01-01T00-00-00Z"
    )
    example.when_called(*read, made, "x" * 5_000, False).then_refused(
        "INVALID_VALUE", "path", "x" * 4_096
    )
    example.skip_commands(10).when_called(*read, made, "sda1/etc", True).then_apply()
    (work,) = example.pool.in_flight(BackupJobRecord).values()
    assert (work.action, work.restore_point, work.path) == (BackupAction.DOWNLOAD, made, "sda1/etc")


def test_without_a_target_there_are_no_backups() -> None:
    example = scheduled(TARGET)
    example.when_called("pool.set_backup_schedule", POOL, {}).then_apply()
    assert isinstance(example.when_called("VM_backup.run", []).refusal, OperationNotAllowed)
    assert overdue(example.after(9 * DAY_S)) == []


HOURLY: Final = {**TARGET, "time": "00:00", "every_hours": "1", "keep_hourly": "48", "tags": "db"}


def two_schedules() -> Example:
    """A pool whose VM is backed up each hour, and once a day elsewhere."""
    example = scheduled(AT_ONE, name_label="web", tags=("db",))
    return example.when_called("pool.set_backup_schedule", POOL, HOURLY, "databases").then_apply()


def test_each_schedule_has_its_own_directory_tasks_and_backups() -> None:
    example = two_schedules()
    schedules = example.answer("pool.get_backup_schedules", POOL)
    targets = {name: each["target"] for name, each in schedules.items()}
    assert targets == {"": "/srv/backups", "databases": "/srv/backups/databases"}

    example.after(HOUR_S + 1)
    assert len(due(example)) == len(due(example, "databases")) == 1, "neither waits for the other"
    works = queued_jobs(example, BackupTargetJob)
    assert [work.schedule for work in works if work.task] == ["", "databases"]
    made = seen(example, schedule="databases")
    seen(example)
    both = example.pool.vm_backups.values()
    assert [(each.schedule, each.VM_uuid) for each in both] == [
        ("databases", VM_UUID),
        ("", VM_UUID),
    ]
    assert len({each.uuid for each in both}) == 2

    (task_done,) = (TaskRef(x.task) for x in works if x.task and x.schedule == "databases")
    example.record([ev.TaskSucceeded(task=TaskRef(task_done))])
    example.when_called("pool.set_backup_schedule", POOL, {}, "databases").then_apply()
    (left,) = example.pool.vm_backups.values()
    assert (left.schedule, {*left.backups}) == ("", {made})


def test_an_hourly_schedule_is_due_each_hour_and_overdue_an_hour_later() -> None:
    example = two_schedules()
    seen(example, schedule="databases")

    def late() -> list[str]:
        return overdue(example, "databases")

    assert late() == []
    for expected in ([], ["web"]):
        (begun,) = due(example.after(HOUR_S), "databases")
        assert due(example, "databases") == []
        example.record([ev.TaskSucceeded(task=begun)])
        assert late() == expected
    seen(example, schedule="databases")
    assert late() == []


def test_no_two_schedules_share_a_target() -> None:
    example = two_schedules()
    there = {"target": "/srv/backups/databases"}
    refusal = example.when_called("pool.set_backup_schedule", POOL, there).refusal
    assert isinstance(refusal, ValueNotSupported)
    example.when_called("pool.set_backup_schedule", POOL, {**HOURLY, **there}, "databases").then()
    s3 = {"target": "s3:https://s3.example.com:9000/bucket/path"}
    example.when_called("pool.set_backup_schedule", POOL, s3, "offsite").then_apply()
    schedules = example.answer("pool.get_backup_schedules", POOL)
    assert schedules["offsite"]["target"] == f"{s3['target']}/offsite"


@pytest.mark.parametrize(
    ("device_config", "folder"),
    [
        ({"location": "/mnt/vms"}, "/mnt/vms/nightly"),
        ({"server": "nas", "serverpath": "/vms"}, "nas:/vms/nightly"),
    ],
)
def test_backups_are_kept_on_storage_that_the_hosts_share(
    device_config: dict[str, str], folder: str
) -> None:
    example = given(*a_pool(2), *an_sr(1, 2, device_config=device_config))
    wanted = {"target": SR_UUID}
    refusal = example.when_called("pool.set_backup_schedule", POOL, wanted).refusal
    assert isinstance(refusal, ValueNotSupported), "its folder would hold disks, too"
    example.when_called("pool.set_backup_schedule", POOL, wanted, "nightly").then_apply()
    (schedule,) = example.answer("pool.get_backup_schedules", POOL).values()
    assert schedule["target"] == folder
