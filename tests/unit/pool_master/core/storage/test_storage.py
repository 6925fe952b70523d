"""SRs, VDIs and VBDs: API calls, host reports and their effects."""

from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.reconciler.commands import plan_all_commands, plan_commands
from pool_master.core.reconciler.storage.overcommit import decide_overcommit
from pool_master.core.reconciler.storage.scans import has_pending_scans
from pool_master.core.rules.storage.unknown_disks import repeat_for_drafts
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.vdi import LIVE_RESIZE_CAPABILITY
from shared.protocol.storage import (
    AttachStorage,
    CreateDisks,
    DeleteDisk,
    DetachStorage,
    ResizeDisk,
    ScanStorage,
)
from shared.xenapi.refs import VdiRef, derive, derive_ref
from tests.support.controllers import active_alerts
from tests.support.facts import GIB, HOST, HOST_2, VM, a_pool, host_described, task, vm_started
from tests.support.spec import Example, given
from tests.support.storage import (
    OTHER_VDI,
    SR,
    VDI,
    a_disk,
    action_of,
    an_sr,
    disk_observation,
    host_failed,
    host_succeeded,
    pbd_ref,
    record,
    storage_observation,
    vdi_created,
    vdi_record,
)

MASTER: Final = ev.Actor(ev.ActorKind.MASTER, "master1")

# --- SRs


SR_CREATE: tuple[Any, ...] = (
    HOST,
    {"location": "/srv/disks"},
    "0",
    "disks",
    "all",
    "nfs",
    "user",
    True,
    {},
)


def test_an_sr_is_recorded_once_its_host_has_attached_it_and_then_other_hosts_attach_it() -> None:
    example = given(*a_pool(2)).when_called("SR.create", *SR_CREATE).then_apply()
    assert list(example.pool.srs) == []
    action = action_of(example, 1)
    assert isinstance(action, AttachStorage)
    assert action.is_new
    assert action.storage.device_config == {"location": "/srv/disks"}

    example = host_succeeded(example, 1).then_apply()

    sr = derive_ref("c1", "SR")
    assert record(example, "SR", sr)["physical_size"] == 100 * GIB
    assert example.pool.tasks[task(1)].result == f"<value>{sr}</value>"
    pbds = record(example, "SR", sr)["PBDs"]
    assert [example.pool.pbds[x].currently_attached for x in pbds] == [True, False]
    ((host, command),) = plan_all_commands(example.pool)
    assert host == HOST_2
    assert isinstance(command.action, AttachStorage)
    assert not command.action.is_new
    assert command.action.storage.sr_uuid == action.storage.sr_uuid


def test_an_sr_that_could_not_be_made_leaves_nothing() -> None:
    example = given(*a_pool(1)).when_called("SR.create", *SR_CREATE).then_apply()
    host_failed(example, 1, "SR_BACKEND_FAILURE", "", "", "no").then(
        ev.TaskFailed(task=task(1), error_info=("SR_BACKEND_FAILURE", "", "", "no"))
    )
    assert not example.pool.srs
    assert not example.pool.in_flight(StorageOperationRecord)


def test_an_nfs_sr_without_a_location_is_refused() -> None:
    given(*a_pool(1)).when_called("SR.create", HOST, {}, *SR_CREATE[2:]).then_refused(
        "INVALID_VALUE", "device_config:server", ""
    )


@pytest.mark.parametrize("location", ["relative", "/", "/a/../b", "/a\nb"])
def test_an_sr_needs_a_plain_absolute_path(location: str) -> None:
    arguments = (HOST, {"location": location}, *SR_CREATE[2:])
    given(*a_pool(1)).when_called("SR.create", *arguments).then_refused(
        "INVALID_VALUE", "device_config:location", location
    )


def test_an_sr_of_an_unknown_type_is_refused() -> None:
    arguments = (*SR_CREATE[:5], "smb", *SR_CREATE[6:])
    given(*a_pool(1)).when_called("SR.create", *arguments).then_refused("SR_UNKNOWN_DRIVER", "smb")


def test_a_plugged_sr_is_neither_forgotten_nor_destroyed() -> None:
    example = given(*a_pool(1), *an_sr(1))
    example.when_called("SR.forget", SR).then_refused("SR_HAS_PBD", SR)
    example.when_called("SR.destroy", SR).then_refused("SR_HAS_PBD", SR)


def test_an_unplugged_sr_is_forgotten_with_its_dependent_records() -> None:
    example = a_disk(hosts=1).and_given(sev.PbdDetached(pbd=pbd_ref(1)))
    example.when_called("SR.destroy", SR).then_refused("SR_NOT_EMPTY")
    example = example.when_called("SR.forget", SR).then(sev.SrForgotten(sr=SR))
    for table in ("srs", "pbds", "vdis", "vbds"):
        assert not getattr(example.pool, table), table
    assert list(example.pool.links) == [("host.host_CPUs", HOST)]


def test_an_sr_is_destroyed_by_a_host_with_a_pbd_for_it() -> None:
    example = given(*a_pool(1), *an_sr(1), sev.PbdDetached(pbd=pbd_ref(1)))
    example = example.when_called("SR.destroy", SR).then_apply()
    assert action_of(example, 1) == DetachStorage(
        storage=action_of(example, 1).storage, is_final=True
    )
    example = host_succeeded(example, 1).then_apply()
    assert not example.pool.srs


def test_nothing_begins_on_a_host_from_the_moment_its_pbd_is_unplugged() -> None:
    example = a_disk(hosts=1).when_called("PBD.unplug", pbd_ref(1)).then_apply()
    example.when_called("VM.start", VM, False, False).then_refused("VM_REQUIRES_SR", VM, SR)
    example = host_failed(example, 1, "SR_BACKEND_FAILURE").then_apply()
    assert example.pool.pbds[pbd_ref(1)].currently_attached


def test_a_pbd_is_not_unplugged_while_a_guest_uses_it() -> None:
    example = a_disk(vm_started())
    example.when_called("PBD.unplug", pbd_ref(1)).then_refused("VDI_IN_USE", VDI, "unplug")
    example.when_called("PBD.unplug", pbd_ref(2)).then_apply()


def test_a_shared_sr_is_under_the_same_path_on_every_host() -> None:
    example = given(*a_pool(2), *an_sr(1, shared=True))
    new_disk = {"host": HOST_2, "SR": SR, "device_config": {"location": "/other"}}
    example.when_called("PBD.create", new_disk).then_refused(
        "INVALID_VALUE", "device_config:location", "/other"
    )
    new_disk["device_config"] = {"location": "/srv/disks"}
    example.when_called("PBD.create", new_disk).then_apply()
    example.when_called("PBD.create", new_disk).then_refused(
        "PBD_EXISTS", SR, HOST_2, derive_ref("c2", "PBD")
    )


def test_a_scan_marks_missing_disks() -> None:
    example = a_disk(hosts=1).when_called("SR.scan", SR).then_apply()
    example = host_succeeded(example, 1).then_apply()
    assert record(example, "VDI", VDI)["missing"]
    example.when_called("VM.start", VM, False, False).then_refused("VDI_MISSING", SR, VDI)
    example = example.when_called("SR.scan", SR).then_apply()
    number = 3
    example = host_succeeded(
        example, number + 1, disk_observation(example.pool.vdis[VDI].location)
    ).then_apply()
    assert not record(example, "VDI", VDI)["missing"]


def test_a_scan_is_repeated_until_no_abandoned_draft_remains() -> None:
    example = a_disk(hosts=1).when_called("SR.scan", SR).then_apply()
    example = host_succeeded(example, 1, drafts=("abandoned.qcow2",)).then_apply()
    assert has_pending_scans(example.pool)
    example = example.when_called("SR.scan", SR).then_apply()
    example = host_succeeded(example, 3, drafts=("abandoned.qcow2",)).then_apply()
    assert has_pending_scans(example.pool)
    example = example.when_called("SR.scan", SR).then_apply()
    assert not has_pending_scans(host_succeeded(example, 5).then_apply().pool)


def test_the_draft_of_a_running_operation_causes_no_further_scan() -> None:
    example = given(*a_pool(1), *an_sr(1)).when_called("VDI.create", vdi_record()).then_apply()
    scan = with_changes(
        example.pool.in_flight(StorageOperationRecord)[task(1)], task=task(2), new_disks=()
    )
    for draft, count in (action_of(example, 1).specs[0].name, 0), ("other.qcow2", 1):
        observed = with_changes(storage_observation(), drafts=(draft,))
        assert len(repeat_for_drafts(example.pool, scan, observed)) == count


# --- disks


@pytest.mark.parametrize(("code", "is_unknown"), [("HOST_NOT_LIVE", True), ("SR_FULL", False)])
def test_a_host_scans_the_sr_after_losing_its_lease_during_an_operation(
    code: str, is_unknown: bool
) -> None:
    """It ends what it had begun, as others may use its disks meanwhile."""
    example = given(*a_pool(1), *an_sr(1)).when_called("VDI.create", vdi_record()).then_apply()
    example = host_failed(example, 1, code).then_apply()
    assert has_pending_scans(example.pool) is is_unknown


def test_a_disk_is_recorded_only_when_it_is_complete() -> None:
    example = given(*a_pool(1), *an_sr(1)).when_called("VDI.create", vdi_record()).then_apply()
    assert not example.pool.vdis
    assert record(example, "SR", SR)["current_operations"] == {task(1): "vdi_create"}
    action = action_of(example, 1)
    uuid = derive("c1", "VDI/0")
    assert isinstance(action, CreateDisks)
    assert [(x.name, x.size, x.source) for x in action.specs] == [(f"{uuid}.qcow2", GIB, "")]

    example = host_succeeded(example, 1, disk_observation(f"{uuid}.qcow2")).then_apply()

    vdi = derive_ref("c1", "VDI/0")
    made = record(example, "VDI", vdi)
    assert (made["location"], made["virtual_size"]) == (f"{uuid}.qcow2", GIB)
    assert record(example, "SR", SR)["VDIs"] == [vdi]
    assert record(example, "SR", SR)["virtual_allocation"] == GIB
    assert record(example, "SR", SR)["current_operations"] == {}
    assert example.pool.tasks[task(1)].result == f"<value>{vdi}</value>"


def test_a_disk_may_exceed_its_sr_unless_it_is_thick_provisioned() -> None:
    size = 101 * GIB
    wanted = vdi_record(virtual_size=str(size))
    given(*a_pool(1), *an_sr(1)).when_called("VDI.create", wanted).then_apply()
    thick = given(*a_pool(1), *an_sr(1, type="lvm"))
    thick.when_called("VDI.create", wanted).then_refused("SR_FULL", str(size), str(100 * GIB))


def test_sr_overcommitment_raises_one_alert_until_it_ends() -> None:
    def looked(example: Example) -> list[tuple[str, str]]:
        example.record(decide_overcommit(example.pool, example.next_context("look")), MASTER)
        assert decide_overcommit(example.pool, example.next_context("look")) == []
        return [(alert.name, alert.obj_uuid) for alert in active_alerts(example)]

    disk = vdi_created(virtual_size=60 * GIB)
    snapshot = with_changes(vdi_created(OTHER_VDI, virtual_size=60 * GIB), snapshot_of=VDI)
    example = given(*a_pool(1), *an_sr(1), disk, snapshot)
    assert looked(example) == []
    example.and_given(vdi_created(VdiRef("OpaqueRef:third"), virtual_size=60 * GIB))
    told = looked(example)
    assert told == [("SR_OVERCOMMITTED", record(example, "SR", SR)["uuid"])]
    (alert,) = example.pool.alerts.values()
    assert "can grow to 120 GiB, but its capacity is 100 GiB" in alert.body
    example.when_called("message.destroy", alert.ref).then_apply()
    assert looked(example) == []
    example.and_given(sev.VdiDestroyed(vdi=VDI))
    assert looked(example) == []
    example.and_given(disk)
    assert looked(example) == told
    example.and_given(sev.VdiDestroyed(vdi=VDI))
    assert looked(example) == []


@pytest.mark.parametrize(
    ("wrong", "refusal"),
    [
        ({"virtual_size": "0"}, ("INVALID_VALUE", "virtual_size", "0")),
        ({"SR": "OpaqueRef:none"}, ("HANDLE_INVALID", "SR", "OpaqueRef:none")),
        (
            {"sm_config": {"type": "vhd"}},
            ("VALUE_NOT_SUPPORTED", "sm_config:type", "vhd", "qcow2 or raw"),
        ),
    ],
)
def test_an_invalid_disk_is_refused(wrong: Any, refusal: Any) -> None:
    example = given(*a_pool(1), *an_sr(1))
    example.when_called("VDI.create", vdi_record(**wrong)).then_refused(*refusal)


def test_the_storage_operations_of_a_lost_host_fail_exactly_once() -> None:
    example = given(*a_pool(1), *an_sr(1)).when_called("VDI.create", vdi_record()).then_apply()
    outcome = example.when_lost()
    failures = [x for x in outcome.events if isinstance(x, ev.TaskFailed)]
    assert failures == [ev.TaskFailed(task=task(1), error_info=("HOST_OFFLINE", HOST))]
    example = outcome.then_apply()
    assert not example.pool.in_flight(StorageOperationRecord)
    assert record(example, "SR", SR)["current_operations"] == {}
    assert plan_all_commands(example.pool) == []


def test_a_disk_that_a_lost_host_was_to_destroy_is_destroyed_by_another() -> None:
    """The dead host may have deleted the disk, but cannot report that."""
    example = a_disk().when_called("VDI.destroy", VDI).then_apply()
    lost = example.pool.in_flight(StorageOperationRecord)[task(1)].host
    other = HOST_2 if lost == HOST else HOST
    example = example.when_lost(lost).then(
        ev.HostDeclaredDead(host=lost, evidence="lease expired"),
        sev.StorageOperationAdvanced(task=task(1), step=1, vdi=VDI, host=other),
    )
    ((host, command),) = plan_all_commands(example.pool)
    assert host == other
    assert isinstance(command.action, DeleteDisk)
    assert example.pool.tasks[task(1)].resident_on == other
    example = host_succeeded(example, 1, host=2 if other == HOST_2 else 1).then_apply()
    assert not example.pool.vdis
    assert example.pool.tasks[task(1)].status == "success"


def test_a_disk_that_no_other_host_could_destroy_stays_in_the_log() -> None:
    example = a_disk(hosts=1).when_called("VDI.destroy", VDI).then_apply()
    example = example.when_lost().then(
        ev.HostDeclaredDead(host=HOST, evidence="lease expired"),
        ev.TaskFailed(task=task(1), error_info=("HOST_OFFLINE", HOST)),
    )
    assert list(example.pool.vdis) == [VDI]


def test_a_cancellation_is_sent_to_the_executing_host() -> None:
    example = given(*a_pool(1), *an_sr(1)).when_called("VDI.create", vdi_record()).then_apply()
    example = example.when_called("task.cancel", task(1)).then_apply()
    _, (_, cancel) = plan_commands(example.pool, [task(1)])
    assert cancel.command_id == f"{task(1)}/0/cancel"
    example = host_failed(example, 1, "TASK_CANCELLED", task(1)).then_apply()
    assert example.pool.tasks[task(1)].status == "cancelled"
    assert not example.pool.vdis


def test_a_disk_grows_and_never_shrinks() -> None:
    example = a_disk()
    example.when_called("VDI.resize", VDI, str(GIB // 2)).then_refused(
        "INVALID_VALUE", "size", str(GIB // 2)
    )
    example = example.when_called("VDI.resize", VDI, str(2 * GIB)).then_apply()
    action = action_of(example, 2)
    assert isinstance(action, ResizeDisk)
    assert action.size == 2 * GIB
    host = 1 if example.pool.in_flight(StorageOperationRecord)[task(2)].host == HOST else 2
    example = host_succeeded(example, 2, disk_observation("x", 2 * GIB), host=host).then_apply()
    assert record(example, "VDI", VDI)["virtual_size"] == 2 * GIB


@pytest.mark.parametrize("method", ["resize", "resize_online"])
def test_a_disk_is_resized_online_if_the_host_supports_it(method: str) -> None:
    able = host_described(1, capabilities=(LIVE_RESIZE_CAPABILITY,))
    example = a_disk(able, vm_started(), hosts=1)
    assert method in record(example, "VDI", VDI)["allowed_operations"]
    example = example.when_called(f"VDI.{method}", VDI, str(2 * GIB)).then_apply()
    action = action_of(example, 1)
    assert isinstance(action, ResizeDisk)
    assert (action.vm_uuid, action.incarnation) == (example.vm().uuid, 1)
    assert (action.device, action.size) == ("vda", 2 * GIB)
    example = host_succeeded(example, 1, disk_observation("x", 2 * GIB)).then_apply()
    assert record(example, "VDI", VDI)["virtual_size"] == 2 * GIB


def test_a_suspended_guest_does_not_resume_while_its_disk_is_resized() -> None:
    example = a_disk(vm_started(), ev.VmSuspended(vm=VM, image="memory"), hosts=1)
    example.when_called("VDI.resize", VDI, str(2 * GIB)).then_apply()
    action = action_of(example, 1)
    assert isinstance(action, ResizeDisk)
    assert not action.vm_uuid
    refusal = example.when_called("VM.resume_on", VM, HOST, False, False).refusal
    assert refusal is not None
    assert refusal.code == "OTHER_OPERATION_IN_PROGRESS"


@pytest.mark.parametrize(
    ("method", "arguments", "word"),
    [
        ("VDI.destroy", (), "destroy"),
        ("VDI.resize", (str(2 * GIB),), "resize"),
    ],
)
def test_operations_on_a_disk_in_use_are_refused_and_not_advertised(
    method: str, arguments: tuple[Any, ...], word: str
) -> None:
    example = a_disk(vm_started())
    example.when_called(method, VDI, *arguments).then_refused("VDI_IN_USE", VDI, word)
    allowed = ["clone", "copy", "resize", "resize_online", "snapshot"]
    assert record(example, "VDI", VDI)["allowed_operations"] == allowed
    example.and_given(ev.VmHalted(vm=VM, reason="test"))
    assert word in record(example, "VDI", VDI)["allowed_operations"]
    example.when_called(method, VDI, *arguments).then_apply()
    assert record(example, "VDI", VDI)["current_operations"] == {task(2): word}


def test_a_destroyed_disk_is_taken_out_of_its_vm() -> None:
    example = a_disk(hosts=1).when_called("VDI.destroy", VDI).then_apply()
    assert isinstance(action_of(example, 1), DeleteDisk)
    example = host_succeeded(example, 1).then_apply()
    assert record(example, "VM", VM)["VBDs"] == []
    assert not example.pool.vdis
    example.when_called("VM.destroy", VM).then_apply()
    left = [("host.host_CPUs", HOST), ("SR.PBDs", SR), ("host.PBDs", HOST)]
    assert list(example.pool.links) == left


def test_a_destroyed_vm_leaves_its_disk() -> None:
    example = a_disk(hosts=1).when_called("VM.destroy", VM).then_apply()
    assert record(example, "VDI", VDI)["VBDs"] == []
    assert not example.pool.vbds
    example.when_called("VDI.destroy", VDI).then_apply()


def test_a_disk_can_be_updated_even_if_it_is_missing() -> None:
    begun = a_disk(hosts=1).when_called("VDI.update", VDI).then_apply()
    assert isinstance(action_of(begun, 1), ScanStorage)
    assert list(record(begun, "VDI", VDI)["current_operations"].values()) == ["update"]
    assert record(begun, "VDI", VDI)["allowed_operations"] == []

    ended = host_succeeded(
        begun, 1, disk_observation(begun.pool.vdis[VDI].location, 2 * GIB)
    ).then_apply()

    found = record(ended, "VDI", VDI)
    assert (found["virtual_size"], found["current_operations"]) == (2 * GIB, {})
    gone = host_succeeded(ended.when_called("VDI.update", VDI).then_apply(), 3).then_apply()
    assert record(gone, "VDI", VDI)["missing"] is True
    assert record(gone, "VDI", VDI)["allowed_operations"] == ["destroy", "forget", "update"]
    a_disk(vm_started()).when_called("VDI.update", VDI).then_refused("VDI_IN_USE", VDI, "update")
