"""A lost host scans its SRs when it returns, and the event log records the contents."""

from typing import Final

import pytest

from pool_master.core.apply.storage_operation import SCAN_RETRY_DELAY
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.reconciler.storage.scans import decide_scans, has_pending_scans
from pool_master.core.rules.storage.disks import may_have_unknown_child
from pool_master.core.state.storage import StorageOperationRecord, StorageTask
from pool_master.core.state.with_changes import with_changes
from shared.protocol.messages import CommandSucceeded
from shared.protocol.storage import DiskObservation
from shared.xenapi.refs import VdiRef
from tests.support.controllers import alerts
from tests.support.facts import GIB, HOST, a_pool, task
from tests.support.spec import Example, given
from tests.support.storage import (
    OTHER_VDI,
    SR,
    VDI,
    a_disk,
    an_sr,
    disk_observation,
    host_failed,
    host_lost_while_cloning,
    host_succeeded,
    pbd_ref,
    record,
    storage_observation,
    vdi_created,
)

MASTER: Final = ev.Actor(ev.ActorKind.MASTER, "master1")


def look(example: Example) -> Example:
    """The leader looks once for what is owed; what it decides becomes true under the next command's task."""
    context = example.next_context("storage")
    example.record(decide_scans(example.pool, context), MASTER)
    return example


def kinds(example: Example) -> list[StorageTask]:
    return [operation.kind for operation in example.pool.in_flight(StorageOperationRecord).values()]


def lost_while(
    method: str, *arguments: object, migrate_command: tuple[ev.Event, ...] = ()
) -> Example:
    """The only host that reaches the SR is lost while it does this, and is back."""
    example = a_disk(*migrate_command, hosts=1).when_called(method, *arguments).then_apply()
    example = example.when_lost().then_apply()
    assert has_pending_scans(example.pool)
    assert kinds(look(example)) == []
    return example.and_given(ev.HostBecameLive(host=HOST))


def disk(location: str, backing: str = "") -> DiskObservation:
    return DiskObservation(
        location=location, virtual_size=GIB, physical_utilisation=4096, backing=backing
    )


def test_a_host_that_died_during_an_operation_scans_the_sr_on_return() -> None:
    example = look(lost_while("VDI.destroy", VDI))
    assert kinds(example) == [StorageTask.SCAN]
    assert example.pool.tasks[task(4)].name_label == "SR.scan"

    example = host_succeeded(example, 4).then_apply()

    assert record(example, "VDI", VDI)["missing"]
    assert not has_pending_scans(example.pool)
    assert kinds(look(example)) == []


def test_a_failed_scan_is_retried() -> None:
    example = look(lost_while("VDI.destroy", VDI))
    example = host_failed(example, 4, "SR_BACKEND_FAILURE", "", "", "not mounted").then_apply()
    assert kinds(look(example)) == []
    assert kinds(look(example.after(SCAN_RETRY_DELAY.total_seconds()))) == [StorageTask.SCAN]


def test_a_scan_waits_for_other_operations_on_the_sr() -> None:
    example = lost_while("VDI.destroy", VDI).when_called("VDI.destroy", VDI).then_apply()
    assert kinds(look(example)) == [StorageTask.DESTROY]


def test_a_host_that_died_while_idle_needs_no_scan() -> None:
    example = given(*a_pool(1), *an_sr(1)).when_called("SR.scan", SR).then_apply()
    assert not has_pending_scans(example.when_lost().then_apply().pool)


def test_an_unplugged_sr_is_scanned_when_it_is_plugged_again() -> None:
    example = lost_while("VDI.destroy", VDI).and_given(sev.PbdDetached(pbd=pbd_ref(1)))
    assert kinds(look(example)) == []
    assert kinds(look(example.and_given(sev.PbdAttached(pbd=pbd_ref(1))))) == [StorageTask.SCAN]


def abandoned_location(example: Example) -> str:
    (location,) = (vdi.location for vdi in example.pool.vdis.values() if vdi.is_incomplete)
    return location


def locations_after_deletions(example: Example) -> set[str]:
    """Let the host complete each deletion, and return the locations of the remaining images."""
    while operations := list(example.pool.in_flight(StorageOperationRecord).values()):
        assert operations[0].kind is StorageTask.DESTROY
        report = CommandSucceeded(
            command_id=operations[0].command_id,
            task=operations[0].task,
            vm_uuid="",
            incarnation=0,
            storage=storage_observation(),
        )
        example = example.when_host_reports(report).then_apply()
    return {vdi.location for vdi in example.pool.vdis.values()}


def test_an_unreported_clone_is_deleted_without_the_data_of_its_source() -> None:
    """Both share a base now, of which the log must know that the source needs it, too."""
    example = lost_while("VDI.clone", VDI, {})
    source, clone = example.pool.vdis[VDI].location, abandoned_location(example)
    seen = disk(source, "b.qcow2"), disk("b.qcow2"), disk(clone, "b.qcow2")
    example = host_succeeded(look(example), 4, *seen).then_apply()

    assert example.pool.vdis[example.pool.vdis[VDI].parent].location == "b.qcow2"
    # The disk may have been written to since then.
    assert not example.pool.vdis[VDI].is_pristine
    assert locations_after_deletions(example) == {source, "b.qcow2"}


def test_a_base_that_only_an_unreported_clone_uses_is_deleted_with_it() -> None:
    example = lost_while("VDI.clone", VDI, {}).when_called("VDI.destroy", VDI).then_apply()
    example = look(host_succeeded(example, 4).then_apply())
    seen = disk("b.qcow2"), disk(abandoned_location(example), "b.qcow2")

    assert locations_after_deletions(host_succeeded(example, 6, *seen).then_apply()) == set()


@pytest.mark.parametrize("child_found", ["none", "abandoned", "other"])
def test_a_base_is_retained_until_the_interrupted_host_has_scanned_the_sr(child_found: str) -> None:
    base, child = VdiRef("OpaqueRef:base"), VdiRef("OpaqueRef:child")
    there = with_changes(vdi_created(base), managed=False), vdi_created(child, parent=base)
    example = lost_while("VDI.snapshot", child, {}, migrate_command=there)
    example = example.when_called("VDI.destroy", child).then_apply()
    example = look(host_succeeded(example, 4).then_apply())
    assert {child, base} & set(example.pool.vdis) == {base}
    assert kinds(example) == [StorageTask.SCAN]

    own, below = (example.pool.vdis[vdi].location for vdi in (VDI, base))
    names = {"none": [], "abandoned": [abandoned_location(example)], "other": ["s.qcow2"]}
    built = (disk(name, below) for name in names[child_found])
    example = host_succeeded(example, 6, disk(own), disk(below), *built).then_apply()

    assert not may_have_unknown_child(example.pool, example.pool.vdis[base])
    kept = {below, "s.qcow2"} if child_found == "other" else set()
    assert locations_after_deletions(example) == {own, *kept}


def test_a_scan_by_another_host_does_not_replace_that_of_the_dead_host() -> None:
    base = with_changes(vdi_created(OTHER_VDI), managed=False)
    example = a_disk(base, hosts=1).and_given(*host_lost_while_cloning(2, OTHER_VDI))
    example = example.when_called("SR.scan", SR).then_apply()
    there = [disk(vdi.location) for vdi in example.pool.vdis.values()]
    example = host_succeeded(example, 1, *there).then_apply()
    assert kinds(example) == []


@pytest.mark.parametrize("skipped", [(), ("damaged.qcow2",)])
def test_a_scan_names_the_images_that_it_skips_and_deletes_no_base(
    skipped: tuple[str, ...],
) -> None:
    example = given(*a_pool(1), *an_sr(1), with_changes(vdi_created(), managed=False))
    seen = with_changes(
        storage_observation(disk_observation(example.pool.vdis[VDI].location)), skipped=skipped
    )
    for _ in range(2 if skipped else 1):
        example.when_called("SR.scan", SR).then_apply()
        (scan,) = example.pool.in_flight(StorageOperationRecord).values()
        answer = CommandSucceeded(
            command_id=scan.command_id, task=scan.task, vm_uuid="", incarnation=0, storage=seen
        )
        example.when_host_reports(answer).then_apply()
    assert kinds(example) == ([] if skipped else [StorageTask.DESTROY])
    named = ["damaged.qcow2" in body for body in alerts(example, "SR_SCAN_INCOMPLETE")]
    assert named == ([True] if skipped else [])
