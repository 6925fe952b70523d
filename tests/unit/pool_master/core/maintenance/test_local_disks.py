"""Evacuations that move local disks: what is copied, when, and what a removal would lose."""

from typing import Final

import pytest
from msgspec.structs import replace

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.maintenance import local_disks
from pool_master.core.maintenance.evacuation_steps import COPIES_MAX, EJECTIONS_MAX, FORCED_WAIT_MAX
from pool_master.core.maintenance.reboot import decide_system_shutdown
from pool_master.core.migration.disk_migration import STORAGE_MIGRATION_CAPABILITY
from pool_master.core.rules.managed_state import set_state
from pool_master.core.state.ejection import KEY_REVOCATION_PROGRESS
from pool_master.core.state.evacuation import Evacuation
from shared.backup.managed_state import HeldReplica
from shared.xenapi.enums import TaskStatus, VdiType, VmOperation
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.refs import NULL, NULL_VDI, HostRef, SrRef, TaskRef, VbdRef, VdiRef, derive_ref
from tests.support.call_counts import count_calls
from tests.support.facts import GIB, HOST, HOST_2, HOST_3, POOL, a_pool, host_uuid, task
from tests.support.spec import Example, given
from tests.support.storage import VDI, an_sr, vbd_created, vdi_created
from tests.unit.pool_master.core.maintenance.evacuations import failed, guest, look, vm_ref
from tests.unit.pool_master.core.migration.local_storage import CD, LIBRARY

LOCAL: Final = {number: SrRef(derive_ref(f"local{number}", "SR")) for number in (1, 2, 3)}
MACHINES: Final = {host_uuid(1): {"name": "n1", "needed": ""}}


def local_pool(*facts: ev.Event) -> Example:
    """Three hosts with a local SR of 100 GiB each."""
    srs = (x for n, sr in LOCAL.items() for x in an_sr(n, sr=sr, type="file"))
    return given(*a_pool(3, capabilities=("hvm", STORAGE_MIGRATION_CAPABILITY)), *srs, *facts)


def disk(name: str, gib: int = 1) -> list[ev.Event]:
    """An unattached disk on the first host, which is full of data."""
    vdi, size = VdiRef(derive_ref(name, "VDI")), gib * GIB
    return [
        vdi_created(vdi, sr=LOCAL[1], name_label=name, virtual_size=size),
        sev.VdiMeasured(vdi=vdi, virtual_size=size, physical_utilisation=size, missing=False),
    ]


def local_vm(
    name: str, gib: int = 1, *, memory_gib: int = 1, is_running: bool = True
) -> list[ev.Event]:
    created, started = guest(name, memory_gib, name_label=name)
    vbd, vdi = VbdRef(derive_ref(name, "VBD")), VdiRef(derive_ref(name, "VDI"))
    drive = vbd_created(vbd, vm=vm_ref(name), vdi=vdi)
    return [*disk(name, gib), created, drive, *([started] if is_running else [])]


def copies(example: Example) -> dict[str, HostRef]:
    (evacuation,) = example.pool.in_flight(Evacuation).values()
    return {copy.ref: copy.destination for copy in evacuation.copies.values()}


def filled(number: int, gib: int) -> sev.SrMeasured:
    return sev.SrMeasured(sr=LOCAL[number], physical_size=100 * GIB, physical_utilisation=gib * GIB)


@pytest.mark.parametrize("is_configured", [False, True])
@pytest.mark.parametrize("method", ["host.evacuate", "host.reboot", "systemctl reboot"])
def test_an_unattended_evacuation_copies_disks_only_if_configured(
    method: str, *, is_configured: bool
) -> None:
    example = local_pool(*local_vm("web"), *local_vm("old", is_running=False))
    if is_configured:
        setting = (POOL, "evacuation-moves-disks", "on")
        example.when_called("pool.add_to_other_config", *setting).then_apply()
    if method == "systemctl reboot":
        example.record(decide_system_shutdown(example.pool, HOST, example.next_context(method)))
    else:
        outcome = example.when_called(method, HOST, *(["default"] * (method == "host.reboot")))
        if not is_configured:
            outcome.then_refused("VM_REQUIRES_SR", vm_ref("web"), LOCAL[1])
            return
        outcome.then_apply()
    assert [*copies(example)] == [vm_ref("web")] * is_configured


@pytest.mark.parametrize("is_by_user", [False, True])
def test_a_machine_that_shuts_down_ends_a_slow_copy_in_time_to_shut_its_guest_down(
    is_by_user: bool,
) -> None:
    example, web = local_pool(*local_vm("web")), vm_ref("web")
    example.when_called(
        "pool.add_to_other_config", POOL, "evacuation-moves-disks", "on"
    ).then_apply()
    if is_by_user:
        moves = {VdiRef(derive_ref("web", "VDI")): LOCAL[2]}
        example.when_called(
            "VM.migrate_send", web, {"host": HOST_2}, True, moves, {}, {}, {}
        ).then_apply()
    example.record(decide_system_shutdown(example.pool, HOST, example.next_context("shutdown")))
    look(example.after(FORCED_WAIT_MAX.total_seconds() - 1))
    (copy,) = example.vm(web).current_operations
    assert example.pool.tasks[copy].status is TaskStatus.PENDING

    look(example.after(1))
    assert example.pool.tasks[copy].status is TaskStatus.CANCELLING
    assert not look(example)
    failed(example, web, "TASK_CANCELLED", copy)
    look(example)
    assert [*example.vm(web).current_operations.values()] == [VmOperation.SHUTDOWN]


@pytest.mark.parametrize("source", ["", "home"])
def test_a_vm_that_was_reverted_to_a_replica_moves_but_a_replica_stays(source: str) -> None:
    state = set_state(vm_ref("db"), "held_replica", HeldReplica(source=source, copied="x"))
    example = local_pool(*local_vm("db", is_running=False), state)
    assert local_disks.stored_objects(example.pool, HOST) == ([] if source else [vm_ref("db")])


def test_the_disks_of_all_guests_must_fit_together() -> None:
    example = local_pool(*local_vm("a", 60), *local_vm("b", 20), *local_vm("c", 20), filled(3, 50))
    preview = example.answer("host.preview_evacuation", HOST, "running")
    assert {x["text"]: (x["host"], int(x["size"]) // GIB) for x in preview}[
        "disks of the VM a"
    ] == (
        HOST_2,
        60,
    )
    assert HOST_3 in {x["host"] for x in preview}

    example.and_given(filled(3, 90))
    refusal = example.when_called("host.evacuate", HOST, NULL, 0, False, "running").refusal
    assert refusal is not None
    assert refusal.code == "SR_FULL"


def test_an_evacuation_that_may_break_the_failover_plan_still_copies() -> None:
    protected = guest("db", 4, HOST_2, ha_restart_priority="restart", ha_always_run=True)
    example = local_pool(*local_vm("web", memory_gib=5), *protected)
    example.when_called("pool.enable_ha", [], {}).then_apply()
    example.when_called("pool.set_ha_host_failures_to_tolerate", POOL, 1).then_apply()
    example.when_called("host.evacuate", HOST, NULL, 0, False, "running").then_refused(
        "HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN"
    )
    example.when_called("host.evacuate", HOST, NULL, 0, True, "running").then_apply()
    look(example)
    assert copies(example) == {vm_ref("web"): HOST_3}


def test_few_copies_run_at_once_and_a_failed_one_is_retried_elsewhere() -> None:
    example = local_pool(*(fact for name in "abcd" for fact in disk(name)))
    example.when_called("host.evacuate", HOST, NULL, 0, False, "all").then_apply()
    look(example)
    assert len(copies(example)) == COPIES_MAX

    example = local_pool(*disk("a"))
    example.when_called("host.evacuate", HOST, NULL, 0, False, "all").then_apply()
    first, (subtask,) = copies(example), example.pool.linked_refs("task.subtasks", task(1))
    example.record([ev.TaskFailed(task=TaskRef(subtask), error_info=("SR_FULL", "1", "0"))])
    look(example)
    assert {*first.values(), *copies(example).values()} == {HOST_2, HOST_3}


def test_an_object_that_can_no_longer_move_delays_the_evacuation() -> None:
    example = local_pool(*(fact for name in "abc" for fact in disk(name, 10)))
    example.when_called("host.evacuate", HOST, NULL, 1, False, "all").then_apply()
    (subtask,) = example.pool.linked_refs("task.subtasks", task(1))
    failure = ev.TaskFailed(task=TaskRef(subtask), error_info=("SR_FULL", "1", "0"))
    example.record([filled(2, 99), filled(3, 99), failure])
    look(example)
    waiting = example.pool.tasks[task(1)]
    assert waiting.status is TaskStatus.PENDING
    assert "the unattached disk b (SR_FULL)" in waiting.name_description


def test_a_removal_is_refused_with_the_name_of_an_object_that_cannot_move() -> None:
    example = local_pool(*disk("large", 50), filled(2, 60), filled(3, 60))
    example.when_called("pool.set_machines", POOL, MACHINES).then_apply()
    refusal = example.when_called("pool.eject", HOST, "all").refusal
    assert "the unattached disk large cannot move" in str(refusal and refusal.description)
    with pytest.raises(OperationNotAllowed, match="SR_FULL"):
        example.answer("host.preview_evacuation", HOST, "all")


def test_a_removal_names_whatever_it_does_not_move() -> None:
    example = local_pool(*local_vm("web"), *local_vm("old", is_running=False), *disk("spare"))

    def losses(move_disks: str) -> list[str]:
        return [x["text"] for x in example.answer("host.preview_removal", HOST, move_disks)]

    assert losses("all") == []
    assert losses("running") == ["disks of the VM old", "the unattached disk spare"]
    example.when_lost().then_apply()
    assert losses("all") == ["disks of the VM web", *losses("running")[1:]]


def test_a_removal_keeps_the_keys_of_a_host_that_has_got_a_new_disk() -> None:
    example = local_pool().when_called("pool.set_machines", POOL, MACHINES).then_apply()
    example.when_called("pool.eject", HOST, "all").then_apply().and_given(*disk("late"))
    report = (task(2), KEY_REVOCATION_PROGRESS, "revoking its keys")
    refusal = example.when_called("pool.report_ejection", *report).refusal
    assert "still has the unattached disk late" in str(refusal and refusal.description)

    example.when_called("host.evacuate", HOST, NULL, 0).then_apply()  # As the removal's job does.
    assert [*copies(example)] == [derive_ref("late", "VDI")]


def test_a_removal_keeps_the_keys_if_a_guest_stops_before_it_has_moved() -> None:
    example = local_pool(*local_vm("web"), *local_vm("old", is_running=False))
    example.when_called("pool.set_machines", POOL, MACHINES).then_apply()
    example.when_called("pool.eject", HOST, "running").then_apply()
    example.and_given(ev.VmHalted(vm=vm_ref("web"), reason="poweroff"))
    report = (task(2), KEY_REVOCATION_PROGRESS, "revoking its keys")
    refusal = example.when_called("pool.report_ejection", *report).refusal
    assert "still has disks of the VM web; remove" in str(refusal)


def test_a_removal_keeps_the_keys_if_it_would_lose_more_than_was_confirmed() -> None:
    example = (
        local_pool(*disk("spare")).when_called("pool.set_machines", POOL, MACHINES).then_apply()
    )
    confirmed = [x["id"] for x in example.answer("host.preview_removal", HOST, "none")]
    example.when_called("pool.eject", HOST, "none", confirmed).then_apply()
    report = ("pool.report_ejection", task(2), KEY_REVOCATION_PROGRESS, "revoking its keys")
    assert example.when_called(*report).refusal is None
    example.and_given(*disk("late"))
    assert "the loss of the unattached disk late:" in str(example.when_called(*report).refusal)


def test_a_host_that_has_died_since_the_preview_is_not_removed_with_its_disks() -> None:
    example = local_pool(*local_vm("old", is_running=False))
    example.when_called("pool.set_machines", POOL, MACHINES).then_apply()
    assert not example.answer("host.preview_removal", HOST, "all")
    example.when_lost().then_apply()
    assert "cannot move" in str(example.when_called("pool.eject", HOST, "all").refusal)
    example.when_called("pool.eject", HOST, "none").then_apply()


def test_memory_in_a_suspend_directory_is_named_or_refuses_the_removal() -> None:
    saved = [ev.VmSuspended(vm=vm_ref(x), image=f"{x}.1") for x in ("web", "diskless")]
    example = local_pool(*local_vm("web"), *guest("diskless", name_label="diskless"), *saved)
    assert [x["text"] for x in example.answer("host.preview_removal", HOST, "all")] == [
        "the memory image of the VM diskless, if this host has it"
    ]
    evacuate = ("host.evacuate", HOST, NULL, 0, False, "all")
    assert "`vmpool vm resume`" in str(example.when_called(*evacuate).refusal)
    example.and_given(ev.VmHalted(vm=vm_ref("web"), reason="test"), guest("web")[1])
    assert copies(example.when_called(*evacuate).then_apply()).keys() == {vm_ref("web")}


def test_an_emptied_host_ejects_its_isos_last_and_names_them_first() -> None:
    names = [f"vm{number}" for number in range(EJECTIONS_MAX + 1)]
    drives = [vbd_created(VbdRef(derive_ref(x, "VBD")), vm=vm_ref(x), vdi=VDI, **CD) for x in names]
    example = local_pool(
        *an_sr(1, sr=LIBRARY, type="iso", device_config={"location": "/isos"}),
        *(vdi_created(sr=LIBRARY, name_label="a.iso"), *disk("spare")),
        *(*(guest(x, name_label=x)[0] for x in names), *drives),
    )
    assert not example.answer("host.preview_evacuation", HOST, "running")
    preview = example.answer("host.preview_evacuation", HOST, "all")
    assert [x["text"] for x in preview[1:]] == [f"a.iso from the VM {x}" for x in names]

    example.when_called("host.evacuate", HOST, NULL, 0, False, "all").then_apply()
    assert {x.config.VDI for x in example.pool.vbds.values()} == {VDI}
    (subtask,) = example.pool.linked_refs("task.subtasks", task(1))
    example.record([ev.TaskFailed(task=TaskRef(subtask), error_info=("SR_FULL", "1", "0"))])
    example.record([sev.VdiDestroyed(vdi=VdiRef(derive_ref("spare", "VDI")))])
    for status in (TaskStatus.PENDING, TaskStatus.SUCCESS):
        look(example)
        assert example.pool.tasks[task(1)].status is status
    assert {x.config.VDI for x in example.pool.vbds.values()} == {NULL_VDI}


def test_a_disk_without_data_is_named_as_lost_and_does_not_stall_the_evacuation() -> None:
    example = local_pool(vdi_created(sr=LOCAL[1], name_label="cbt", type=VdiType.CBT_METADATA))
    assert [x["ref"] for x in example.answer("host.preview_removal", HOST, "all")] == [VDI]
    example.when_called("host.evacuate", HOST, NULL, 0, False, "all").then_apply()
    assert example.pool.tasks[task(1)].status is TaskStatus.SUCCESS


@pytest.mark.parametrize("is_full", [False, True])
def test_a_plan_does_not_try_each_object_on_each_host(
    monkeypatch: pytest.MonkeyPatch, *, is_full: bool
) -> None:
    srs = {n: SrRef(derive_ref(f"local{n}", "SR")) for n in range(1, 11)}
    example = given(
        *a_pool(len(srs), capabilities=("hvm", STORAGE_MIGRATION_CAPABILITY)),
        *(x for n, sr in srs.items() for x in an_sr(n, sr=sr, type="file")),
        *(x for name in "abcd" for x in local_vm(name, is_running=name < "c")),
    )
    example.when_called("host.evacuate", HOST, NULL, 1, False, "all").then_apply()
    (subtask,) = example.pool.linked_refs("task.subtasks", task(1))
    example.record([ev.TaskFailed(task=TaskRef(subtask), error_info=("SR_FULL", "1", "0"))])
    tried, ranked = (
        count_calls(monkeypatch, local_disks, x) for x in ("plan_migration", "host_error")
    )
    if is_full:
        example.record([replace(filled(1, 100), sr=sr) for sr in srs.values()])
        look(example)
        assert example.pool.tasks[task(1)].name_description.count("SR_FULL") == 4
    else:
        assert len(example.answer("host.preview_evacuation", HOST, "all")) == 4
    assert (len(tried), len(ranked)) == (4, 2)


def test_a_host_is_not_removed_with_the_disks_of_a_protected_vm() -> None:
    example = local_pool(*local_vm("old", is_running=False))
    example.when_called("pool.set_machines", POOL, MACHINES).then_apply()
    example.when_called("VM.add_to_blocked_operations", vm_ref("old"), "destroy", "x").then_apply()
    (loss,) = example.answer("host.preview_removal", HOST, "none")
    assert "the VM old has deletion protection" in loss["blocker"]
    assert not example.answer("host.preview_removal", HOST, "all")
    assert loss["blocker"] in str(example.when_called("pool.eject", HOST, "none").refusal)
    example.when_lost().then_apply()
    assert loss["blocker"] in str(example.when_called("host.destroy", HOST, [loss["id"]]).refusal)
