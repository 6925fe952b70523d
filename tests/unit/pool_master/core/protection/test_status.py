"""One list shows each VM's replicas and backups, and their locations."""

from pool_master.core.log import events as ev
from pool_master.core.state.protection.replication import SiteReplication
from shared.protocol.codec import datetime_from_us
from shared.schedules.recurrence import DAYS
from shared.xenapi.refs import derive
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT
from tests.support.facts import OTHER_VM, POOL, VM, VM_UUID, a_pool, vm_created
from tests.support.spec import given
from tests.unit.pool_master.core.protection.backup.schedules import overdue

HOUR_S = 3_600.0


def test_one_list_has_all_replicas_and_backups_and_the_vms_without_any() -> None:
    example = given(*a_pool(1), vm_created(name_label="db"))
    schedule = {"target": "/srv/backups", "time": "13:00", "VMs": VM_UUID}
    example.when_called("pool.set_backup_schedule", POOL, schedule).then_apply()
    now = datetime_from_us(example.now_us)
    made = {f"{now:{RESTORE_POINT_FORMAT}}": "untested"}
    example.when_called("VM_backup.introduce", VM_UUID, "db", made).then_apply()
    assert not overdue(example)
    order = SiteReplication(pool="attic", every_s=60, snapshot_time=now, size=4096, is_overdue=True)
    bare = vm_created(OTHER_VM, derive(OTHER_VM, "VM"), name_label="web")
    example.after(7 * HOUR_S).and_given(
        ev.VmSiteReplicationConfigured(vm=VM, replication=order), bare
    )

    assert overdue(example) == ["db"]
    in_attic, backups, nothing = example.answer("VM.get_all_protection_statuses")

    about = {"name_label": "db", "uuid": VM_UUID, "snapshot_time": f"{now:%Y-%m-%dT%H:%M:%SZ}"}
    next_copy = {"next": f"{now:%Y-%m-%dT%H}:01:00Z", "size": "4096"}
    assert in_attic == {**about, **next_copy, "location": "in pool attic", "is_overdue": "true"}
    next_backup = f"{now:%Y-%m}-{now.day + 1:02}T13:00:00Z"
    assert backups.pop("is_backup") == "true"
    assert backups == {**about, "next": next_backup, "location": "Backups", "is_overdue": "true"}
    assert nothing == {"name_label": "web", "uuid": derive(OTHER_VM, "VM")}
    assert example.answer("VM.get_protections") == {}, "overdue copies are no protection"


def test_a_backup_protects_a_vm_for_two_days_if_no_schedule_repeats_it() -> None:
    example = given(*a_pool(1), vm_created(name_label="db"))
    example.when_called("pool.set_backup_schedule", POOL, {"target": "/srv/backups"}).then_apply()
    made = {f"{datetime_from_us(example.now_us):{RESTORE_POINT_FORMAT}}": "untested"}
    example.when_called("VM_backup.introduce", VM_UUID, "db", made).then_apply()
    assert example.answer("VM.get_protections", [VM, OTHER_VM]) == {VM: ["backup"]}
    assert example.answer("VM.get_all_protection_statuses")[0]["is_current"] == "true"

    example.after(49 * HOUR_S).and_given(ev.ObjectTouched(object_class="VM", ref=VM))
    assert example.answer("VM.get_protections") == {}
    assert "is_current" not in example.answer("VM.get_all_protection_statuses")[0]


def test_a_weekly_backup_protects_until_it_is_overdue_whatever_is_edited() -> None:
    example = given(*a_pool(1), vm_created(name_label="db"))
    now = datetime_from_us(example.now_us)
    weekly = {"target": "/srv/backups", "time": f"{now:%H:%M}", "days": DAYS[now.weekday()]}
    example.when_called("pool.set_backup_schedule", POOL, weekly).then_apply()
    made = {f"{now:{RESTORE_POINT_FORMAT}}": "untested"}
    example.when_called("VM_backup.introduce", VM_UUID, "db", made).then_apply()
    touched = ev.ObjectTouched(object_class="VM", ref=VM)
    assert not overdue(example)

    example.after((7 * 24 + 5) * HOUR_S).and_given(touched)
    assert example.answer("VM.get_protections") == {VM: ["backup"]}
    assert overdue(example.after(2 * HOUR_S)) == ["db"]
    assert example.answer("VM.get_protections") == {}

    example.when_called("pool.set_backup_schedule", POOL, {"excluded_VMs": "other"}).then_apply()
    assert example.answer("VM.get_all_protection_statuses")[0]["is_overdue"] == "true"

    example.after(24 * HOUR_S)
    example.when_called("pool.set_backup_schedule", POOL, {"VMs": VM_UUID}).then_apply()
    assert example.answer("VM.get_protections") == {}, "an edit makes no backup newer"
