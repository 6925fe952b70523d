"""The audit API: event.get_log, event.get_reasons and /audit_log.

event.get_log limits the size of its response, event.get_reasons finds the events that led to a
state, and /audit_log has one line per event.
"""

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from pool_master.core.explain.reasons import reasons_of
from pool_master.core.log import events as ev
from pool_master.core.log.backup_events import BackupScheduleSet
from pool_master.core.state.protection.backup import BackupSchedule
from pool_master.core.state.with_changes import with_changes
from pool_master.shell.audit.queries import DETAILS_BYTES_MAX, AuditLog
from pool_master.shell.audit.text import audit_text
from pool_master.shell.log.changes import ChangeNotifier
from shared.xenapi.enums import VmOperation
from tests.integration.log.followers import copy_in, follow_and_save, records_of
from tests.support.facts import (
    HOST,
    HOST_2,
    MASTER,
    OTHER_VM,
    OTHER_VM_UUID,
    POOL,
    VM,
    a_pool,
    operation_accepted,
    running,
    task,
    task_uuid,
    vm_created,
)
from tests.support.spec import Example, given


async def test_many_large_events_are_returned_without_their_excess_content(
    tmp_path: Path,
) -> None:
    text = "x" * (DETAILS_BYTES_MAX // 4)
    noted = [ev.FieldSet(object_class="VM", ref=VM, field="PV_args", value=text)] * 6
    records = records_of(given(*a_pool(1), vm_created(), *noted))
    await follow_and_save(tmp_path, records, len(records))
    writer = cast("Any", SimpleNamespace(tail=SimpleNamespace(position=len(records)), is_open=True))
    async with copy_in(tmp_path) as replica:
        told = await AuditLog(replica).find({"type": "FieldSet"}, ChangeNotifier(), writer)
        last = told[-1]["sequence"]
        (alone,) = await AuditLog(replica).find(
            {"type": "FieldSet", "after": str(int(last) - 1)}, ChangeNotifier(), writer
        )
    assert [text in event["detail"] for event in told] == [True] * 3 + [False] * 3
    assert (told[-1]["detail"], text in alone["detail"]) == ("{}", True)


async def test_a_reason_names_the_event_that_caused_it(tmp_path: Path) -> None:
    again = [ev.HostDisabled(host=HOST), ev.HostEnabled(host=HOST), ev.HostDisabled(host=HOST)]
    renamed = ev.FieldSet(object_class="host", ref=HOST, field="name_label", value="other")
    example = given(*a_pool(1), *again, renamed)
    records = records_of(example)
    await follow_and_save(tmp_path, records, len(records))
    async with copy_in(tmp_path) as replica:
        audit, reasons = AuditLog(replica), reasons_of(example.pool, HOST)
        (event,) = await audit.explain(reasons, example.pool.sequence)
        (earlier,) = await audit.explain(reasons, int(event["sequence"]) - 1)
    assert (event["state"], event["type"]) == (
        "other is disabled and accepts no new VMs",
        "HostDisabled",
    )
    assert int(earlier["sequence"]) == int(event["sequence"]) - 2


async def led_to(folder: Path, example: Example, ref: str, state: str) -> list[str]:
    """The types of the events by which a state is explained."""
    return [event["type"] for event in await explained(folder, example, ref, state)]


async def explained(folder: Path, example: Example, ref: str, state: str) -> list[dict[str, str]]:
    """The events by which a state is explained."""
    records = records_of(example)
    await follow_and_save(folder, records, len(records))
    async with copy_in(folder) as replica:
        told = await AuditLog(replica).explain(reasons_of(example.pool, ref), example.pool.sequence)
    return [event for event in told if event["state"] == state]


async def test_a_lack_of_capacity_is_explained_by_the_events_that_used_it_up(
    tmp_path: Path,
) -> None:
    short = ev.FailoverPlanned(pool=POOL, plan_exists_for=0, is_overcommitted=True)
    example = given(*a_pool(3), ev.HaEnabled(pool=POOL), ev.HostDisabled(host=HOST), short)
    state = "High availability cannot protect all VMs"
    assert await led_to(tmp_path, example, POOL, state) == ["FailoverPlanned", "HostDisabled"]


async def test_a_vm_that_has_left_its_host_is_explained_by_the_evacuation(
    tmp_path: Path,
) -> None:
    emptied = ev.EvacuationAccepted(
        task=task(1), task_uuid=task_uuid(1), name_label="", host=HOST, batch_size=1
    )
    migration = operation_accepted(VmOperation.POOL_MIGRATE, 2, destination=HOST_2)
    leaves = with_changes(migration, subtask_of=task(1))
    moved = ev.VmMigrated(vm=VM, host=HOST_2, domid=1)
    example = given(*a_pool(), *running(), emptied)
    for event in (leaves, moved):
        example.record([event], actor=MASTER)
    found = await led_to(tmp_path, example, VM, "vm is Running on host-2")
    assert found == ["VmMigrated", "OperationAccepted", "EvacuationAccepted"]


async def test_a_halted_vm_is_explained_by_its_failed_start(tmp_path: Path) -> None:
    failed = ev.TaskFailed(task=task(1), error_info=("SR_BACKEND_FAILURE", "", "", "it is gone"))
    example = given(*a_pool(), vm_created(), operation_accepted(VmOperation.START), failed)
    found = await led_to(tmp_path, example, VM, "vm is Halted")
    assert found == ["TaskFailed", "OperationAccepted", "VmCreated"]


@pytest.mark.parametrize("name", ["", "own"])
async def test_a_missing_backup_is_explained_by_who_has_set_the_schedule(
    tmp_path: Path, name: str
) -> None:
    schedule = BackupSchedule(target="/srv/backups", time="02:00")
    scheduled = [BackupScheduleSet(name=each, schedule=schedule) for each in ("", "own", "other")]
    example = given(*a_pool(), vm_created(), *scheduled)
    whose = f" under the schedule {name}" if name else ""
    (found,) = await explained(tmp_path, example, VM, f"vm has no backup{whose}")
    assert (found["type"], found["topic"]) == ("BackupScheduleSet", "backup")
    assert json.loads(found["detail"]).get("name", "") == name


async def test_a_snapshot_is_not_listed_as_a_cause_of_its_vms_state(tmp_path: Path) -> None:
    snapshot = vm_created(OTHER_VM, OTHER_VM_UUID, name_label="snapshot")
    events = [vm_created(name_label="web"), with_changes(snapshot, snapshot_of=VM)]
    example = given(*a_pool(1), *events)
    records = records_of(example)
    await follow_and_save(tmp_path, records, len(records))
    async with copy_in(tmp_path) as replica:
        reasons = reasons_of(example.pool, VM)
        (event,) = await AuditLog(replica).explain(reasons, example.pool.sequence)
    assert f'"vm":"{VM}"' in event["detail"]


async def test_no_user_can_inject_lines_into_the_text_of_the_audit_log(
    tmp_path: Path,
) -> None:
    forged = "2026-01-01T00:00:00.000+00:00 root: the VM is destroyed"
    renamed = ev.FieldSet(object_class="host", ref=HOST, field="name_label", value=f"a\n{forged}")
    example = given(*a_pool(1), renamed)
    reporter = ev.Actor(ev.ActorKind.HOST, example.host().uuid)
    example.record([ev.HostDisabled(host=HOST)], actor=reporter)
    records = records_of(example)
    await follow_and_save(tmp_path, records, len(records))
    tail = SimpleNamespace(position=len(records))
    writer = cast("Any", SimpleNamespace(tail=tail, is_open=True, pool=example.pool))
    async with copy_in(tmp_path) as replica:
        text = await audit_text(AuditLog(replica), "", ChangeNotifier(), writer)
    lines = text.splitlines()
    assert f" a {forged}: " in lines[-1]
    assert not [line for line in lines if line.startswith(forged)]
