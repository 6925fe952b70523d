"""The suspend image VDI: recorded in advance, retained while needed, and then deleted."""

from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.storage_events import VbdDestroyed
from pool_master.core.reconciler.commands import plan_all_commands
from pool_master.core.state.storage import StorageOperationRecord, StorageTask, VdiConfig
from pool_master.core.state.task import Operation
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.suspend_images import delete_unused_memory_images, suspend_image_size
from shared.protocol import messages as says
from shared.protocol.messages import (
    CommitResume,
    DomainState,
    ForgetDomain,
    ResumeDomain,
    SuspendDomain,
)
from shared.protocol.storage import DeleteDisk, DiskObservation
from shared.xenapi.enums import PowerState, VdiType
from shared.xenapi.refs import NULL, NULL_VDI, SrRef, VdiRef, derive, derive_ref
from tests.support.facts import (
    HOST,
    HOST_2,
    VM,
    VM_UUID,
    a_pool,
    domain_observation,
    inventory,
    running,
    task,
)
from tests.support.spec import Example, given
from tests.support.storage import (
    OTHER_VDI,
    SR,
    SR_UUID,
    VDI,
    an_sr,
    host_succeeded,
    pbd_ref,
    record,
    storage_observation,
    vbd_created,
    vbd_record,
    vdi_created,
)
from tests.unit.pool_master.core.storage.suspend_images import FILE, saved

IMAGE: Final = VdiRef(derive_ref("c1", "suspend_VDI"))
STANDING: Final = domain_observation(DomainState.PAUSED, incarnation=2, domid=9)
OTHER_SR: Final = SrRef(derive_ref("other", "SR"))
DEFAULT: Final = ev.FieldSet(
    object_class="pool", ref=derive_ref("pool", "pool"), field="default_SR", value=SR
)


def a_guest(*plugged: int, **changes: Any) -> Example:
    """Two hosts, a guest that runs on the first, and an SR that is for images, plugged on these."""
    return given(*a_pool(2), *an_sr(*(plugged or (1, 2))), DEFAULT, *running(**changes))


def suspended(*plugged: int, **changes: Any) -> Example:
    example = a_guest(*plugged, **changes).when_called("VM.suspend", VM).then_apply()
    return saved(example).then_apply()


def removal(example: Example) -> tuple[str, object]:
    """What is told to whom of the one storage operation in flight."""
    (operation,) = example.pool.in_flight(StorageOperationRecord).values()
    assert (operation.kind, operation.vdi) == (StorageTask.DESTROY, IMAGE)
    ((host, command),) = [
        owed for owed in plan_all_commands(example.pool) if owed[1].task == operation.task
    ]
    return host, command.action


def removed(example: Example) -> Example:
    """The host has done it."""
    (operation,) = example.pool.in_flight(StorageOperationRecord).values()
    body = says.CommandSucceeded(
        command_id=operation.command_id,
        task=operation.task,
        vm_uuid="",
        incarnation=0,
        storage=storage_observation(),
    )
    number = 1 if operation.host == HOST else 2
    return example.when_host_reports(body, number=number).then_apply()


def test_the_vdi_exists_from_acceptance_and_is_assigned_once_saved() -> None:
    example = a_guest().when_called("VM.suspend", VM).then_apply()
    image = record(example, "VDI", IMAGE)
    room = suspend_image_size(example.vm())
    assert (image["type"], image["SR"], image["virtual_size"]) == ("suspend", SR, room)
    assert record(example, "VM", VM)["suspend_VDI"] == NULL_VDI
    ((host, command),) = plan_all_commands(example.pool)
    assert host == HOST
    told = command.action
    assert isinstance(told, SuspendDomain)
    assert (told.image, told.required_bytes) == (FILE, room)
    assert told.storage is not None
    assert told.storage.sr_uuid == SR_UUID
    example = saved(example).then(
        ev.VmSuspended(vm=VM, vdi=IMAGE),
        ev.TaskSucceeded(task=task(1)),
        sev.VdiMeasured(vdi=IMAGE, virtual_size=99, physical_utilisation=9),
    )
    assert record(example, "VM", VM)["suspend_VDI"] == IMAGE
    assert example.vm().power_state is PowerState.SUSPENDED


@pytest.mark.parametrize("named", ["VM", "pool", "pool's default", "host", "nobody"])
def test_the_first_configured_suspend_sr_that_is_plugged_is_used(named: str) -> None:
    unplugged, shared = an_sr(2, sr=OTHER_SR), SrRef(derive_ref("shared", "SR"))
    here = {"VM": 0, "pool": 1, "pool's default": 2, "host": 3, "nobody": 9}[named]
    pool = derive_ref("pool", "pool")
    fields = [
        ("VM", VM, "suspend_SR"),
        ("pool", pool, "suspend_image_SR"),
        ("pool", pool, "default_SR"),
        ("host", HOST, "suspend_image_sr"),
    ]
    names = [
        ev.FieldSet(object_class=name, ref=ref, field=field, value=SR if i == here else OTHER_SR)
        for i, (name, ref, field) in enumerate(fields)
    ]
    example = given(*a_pool(2), *an_sr(1), *unplugged, *an_sr(1, 2, sr=shared), *running(), *names)
    example = example.when_called("VM.suspend", VM).then_apply()
    places = [vdi.config.SR for vdi in example.pool.vdis.values()]
    assert places == [shared if named == "nobody" else SR]
    ((_, command),) = plan_all_commands(example.pool)
    assert isinstance(command.action, SuspendDomain)
    # Without an SR, the image goes to the host's own directory, if there is one.
    assert command.action.storage is not None


def test_a_suspend_that_failed_leaves_no_vdi() -> None:
    example = a_guest().when_called("VM.suspend", VM).then_apply()
    example.when_failed(
        1, "SR_SUSPEND_SPACE_INSUFFICIENT", SR_UUID, observation=domain_observation()
    ).then(
        ev.TaskFailed(task=task(1), error_info=("SR_SUSPEND_SPACE_INSUFFICIENT", SR)),
        sev.VdiDestroyed(vdi=IMAGE),
    )
    vm = record(example, "VM", VM)
    assert (vm["power_state"], vm["suspend_VDI"]) == ("Running", NULL_VDI)
    assert IMAGE not in example.pool.vdis


def test_the_image_of_a_dead_host_is_removed_by_another_host() -> None:
    example = a_guest().when_called("VM.suspend", VM).then_apply()
    example = example.when_lost().then_apply()
    host, action = removal(example)
    assert host == HOST_2
    assert isinstance(action, DeleteDisk)
    assert action.location == FILE
    assert IMAGE not in removed(example).pool.vdis


def test_a_returning_host_removes_its_image_if_no_other_host_could() -> None:
    example = a_guest(1).when_called("VM.suspend", VM).then_apply()
    example = example.when_lost().then_apply()
    assert list(example.pool.in_flight(StorageOperationRecord)) == []
    example = example.when_host_reports(inventory(1), journal="j2").then_apply()
    host, _ = removal(example)
    assert host == HOST
    assert IMAGE not in removed(example).pool.vdis


def test_a_scan_starts_the_removal_of_an_image_that_no_host_could_remove() -> None:
    example = suspended(1)
    example = example.and_given(
        sev.PbdDetached(pbd=pbd_ref(1)),
        ev.VmHalted(vm=VM, reason="test"),
        sev.PbdAttached(pbd=pbd_ref(1)),
    )
    example = example.when_called("SR.scan", SR).then_apply()
    image = DiskObservation(location=FILE, virtual_size=99, physical_utilisation=9, format="raw")
    example = host_succeeded(example, 3, image).then_apply()
    host, _ = removal(example)
    assert host == HOST


def test_a_resume_reads_the_image_and_removes_it_when_the_guest_runs() -> None:
    example = suspended()
    example = example.when_called("VM.resume_on", VM, HOST_2, False, True).then_apply()
    operation = next(iter(example.pool.in_flight(Operation).values()))
    ((host, command),) = plan_all_commands(example.pool)
    assert host == HOST_2
    assert isinstance(command.action, ResumeDomain)
    assert command.action.image == FILE
    assert command.action.storage is not None
    number = _number(operation.task)
    example = example.when_done(number, STANDING, number=2).then_apply()
    assert record(example, "VM", VM)["suspend_VDI"] == NULL_VDI
    ((_, command),) = plan_all_commands(example.pool)
    assert command.action == CommitResume(image="", start_paused=False)
    example.when_called("VDI.destroy", IMAGE).then_refused("VDI_IN_USE", IMAGE, "destroy")
    now = domain_observation(incarnation=2, domid=9)
    example = example.when_done(number, now, number=2).then_apply()
    assert example.vm().power_state is PowerState.RUNNING
    removal(example)
    assert IMAGE not in removed(example).pool.vdis


def test_a_failed_resume_keeps_the_image() -> None:
    example = suspended()
    example = example.when_called("VM.resume_on", VM, HOST_2, False, True).then_apply()
    number = _number(next(iter(example.pool.operations)))
    example = example.when_failed(number, "SR_BACKEND_FAILURE", "", "", "x").then_apply()
    assert record(example, "VM", VM)["suspend_VDI"] == IMAGE
    assert list(example.pool.in_flight(StorageOperationRecord)) == []
    example = example.when_called("VM.resume_on", VM, HOST_2, False, True).then_apply()
    example = example.when_lost(HOST_2).then_apply()
    assert record(example, "VM", VM)["suspend_VDI"] == IMAGE
    assert list(example.pool.in_flight(StorageOperationRecord)) == []


def _number(wanted: str) -> int:
    return next(number for number in range(1, 20) if task(number) == wanted)


def test_a_host_that_dies_after_a_recorded_resume_leaves_no_image_behind() -> None:
    example = suspended()
    example = example.when_called("VM.resume_on", VM, HOST_2, False, True).then_apply()
    number = _number(next(iter(example.pool.operations)))
    example = example.when_done(number, STANDING, number=2).then_apply()
    example = example.when_lost(HOST_2).then_apply()
    host, _ = removal(example)
    assert host == HOST


def test_only_a_host_with_the_sr_of_the_image_resumes_the_vm() -> None:
    example = suspended(1)
    example.when_called("VM.resume_on", VM, HOST_2, False, True).then_refused(
        "VM_REQUIRES_SR", VM, SR
    )
    example = example.when_called("VM.resume", VM, False, True).then_apply()
    (operation,) = example.pool.in_flight(Operation).values()
    assert operation.host == HOST


@pytest.mark.parametrize("method", ["hard_shutdown", "shutdown", "destroy", "power_state_reset"])
def test_discarding_a_suspended_vm_deletes_its_suspend_vdi(method: str) -> None:
    example = suspended().when_called(f"VM.{method}", VM).then_apply()
    assert not example.pool.in_flight(Operation)
    removal(example)
    if method != "destroy":
        vm = record(example, "VM", VM)
        assert (vm["power_state"], vm["suspend_VDI"]) == ("Halted", NULL_VDI)
    assert IMAGE not in removed(example).pool.vdis


def test_a_suspended_vm_can_be_halted_although_no_host_can_reach_its_image() -> None:
    example = suspended(1).when_lost().then_apply()
    example = example.when_called("VM.hard_shutdown", VM).then_apply()
    assert example.vm().power_state is PowerState.HALTED
    example = example.when_host_reports(inventory(1), journal="j2").then_apply()
    removal(example)


@pytest.mark.parametrize("method", ["destroy", "power_state_reset"])
def test_an_image_in_the_hosts_suspend_directory_is_deleted_too(method: str) -> None:
    suspended_to_a_folder = ev.VmSuspended(vm=VM, image=f"{VM_UUID}.1")
    example = given(*a_pool(2), *running(), suspended_to_a_folder)
    example = example.when_called(f"VM.{method}", VM).then_apply()
    told = plan_all_commands(example.pool)
    assert [(host, x.incarnation, x.action) for host, x in told] == [
        (HOST, 1, ForgetDomain()),
        (HOST_2, 1, ForgetDomain()),
    ]


@pytest.mark.parametrize("method", ["destroy", "clone", "copy", "snapshot", "resize"])
def test_operations_on_a_suspend_vdi_are_refused(method: str) -> None:
    example = suspended()
    more: dict[str, tuple[object, ...]] = {
        "clone": ({},),
        "copy": (SR, NULL_VDI, NULL_VDI),
        "snapshot": ({},),
        "resize": ("1000000000",),
    }
    outcome = example.when_called(f"VDI.{method}", IMAGE, *more.get(method, ()))
    outcome.then_refused("VDI_IN_USE", IMAGE, method)
    assert record(example, "VDI", IMAGE)["allowed_operations"] == []
    disk = vbd_record(vdi=IMAGE)
    example.when_called("VBD.create", disk).then_refused("VDI_IN_USE", IMAGE, "attach")


def test_a_pbd_is_not_unplugged_while_memory_is_written_to_its_sr() -> None:
    example = a_guest().when_called("VM.suspend", VM).then_apply()
    example.when_called("PBD.unplug", pbd_ref(1)).then_refused("VDI_IN_USE", IMAGE, "unplug")


def test_a_scan_does_not_mark_an_image_that_is_being_written_as_missing() -> None:
    example = a_guest(1).when_called("VM.suspend", VM).then_apply()
    example = example.when_called("SR.scan", SR).then_apply()
    example = host_succeeded(example, 2).then_apply()
    assert not record(example, "VDI", IMAGE)["missing"]


def test_a_vm_whose_sr_was_forgotten_reports_that_its_image_is_missing() -> None:
    example = suspended().and_given(sev.SrForgotten(sr=SR))
    assert record(example, "VM", VM)["suspend_VDI"] == NULL_VDI
    example.when_called("VM.resume", VM, False, True).then_refused(
        "VM_HAS_NO_SUSPEND_VDI", "VM", VM
    )
    example = example.when_called("VM.hard_shutdown", VM).then_apply()
    assert example.vm().power_state is PowerState.HALTED


def test_a_suspend_vdi_that_a_user_created_is_not_deleted() -> None:
    config = VdiConfig(SR=SR, virtual_size=1, type=VdiType.SUSPEND)
    uuid = derive("users", "VDI")
    made = sev.VdiCreated(vdi=IMAGE, uuid=uuid, config=config, location="x.raw", format="raw")
    example = a_guest(1).and_given(made)
    example = example.when_called("SR.scan", SR).then_apply()
    example = host_succeeded(example, 1).then_apply()
    assert list(example.pool.in_flight(StorageOperationRecord)) == []


@pytest.mark.parametrize("mark", [{"image_of": VM}, {"is_temporary": True}], ids=str)
def test_a_disk_that_awaits_its_deletion_gets_no_new_data(mark: dict[str, Any]) -> None:
    example = a_guest().and_given(with_changes(vdi_created(), **mark), vdi_created(OTHER_VDI))
    for call in (("VBD.create", vbd_record(vdi=VDI)), ("VDI.copy", OTHER_VDI, NULL, NULL, VDI)):
        refusal = example.when_called(*call).refusal
        assert refusal is not None
        assert "the pool deletes it" in refusal.parameters[0]


def test_a_leftover_that_release_0_2_0_let_a_user_attach_outlasts_its_vbd() -> None:
    example = a_guest().and_given(with_changes(vdi_created(), image_of=VM))
    assert delete_unused_memory_images(example.pool, "cleanup")
    example.and_given(attached := vbd_created(), VbdDestroyed(vbd=attached.vbd))
    assert not delete_unused_memory_images(example.pool, "cleanup")
    assert example.when_called("VBD.create", vbd_record(vdi=VDI)).refusal is None
