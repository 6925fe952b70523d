"""VM.uninstall deletes a VM with its snapshots and disks, or nothing (I53)."""

from typing import Any

import pytest
from msgspec.structs import replace

from pool_master.core.log import events as ev
from pool_master.core.rules.replica_queries import replicas_of
from pool_master.core.rules.storage.disks import DISKS_MAX
from pool_master.core.rules.storage.merges import cancel_blocking_merges, merges_in_flight
from pool_master.core.schema.sizes import SNAPSHOTS_MAX
from pool_master.core.state.protection.host_replication import CopyingReplication
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.vm.uninstallation import UNINSTALLED_OBJECTS_MAX
from pool_master.shell.log.writer import RECORD_BYTES_MAX, Proposal, encoded_size
from shared.xenapi.enums import VbdMode, VbdType, VmOperation
from shared.xenapi.refs import VbdRef, VdiRef, VmRef, derive, derive_ref
from tests.support.facts import ALICE, HOST_2, OTHER_VM, VM, vm_created, vm_started
from tests.support.merges import an_image, coalesce
from tests.support.spec import Example, Outcome
from tests.support.storage import (
    OTHER_VBD,
    OTHER_VDI,
    VDI,
    a_disk,
    an_sr,
    vbd_created,
    vdi_created,
)
from tests.unit.pool_master.core.protection.host_replication.steps import (
    THERE,
    go_on,
    ordered,
    step,
    work,
)

SNAPSHOT = VmRef(derive_ref("snapshot", "VM"))
HALTED = ev.VmHalted(vm=VM, reason="shut down")


def a_snapshot(ref: VmRef = SNAPSHOT, **settings: Any) -> ev.Event:
    created = vm_created(ref, derive(ref, "VM"), is_a_template=True, **settings)
    return replace(created, snapshot_of=VM)


def other_disk(vm: VmRef = VM, **settings: Any) -> list[ev.Event]:
    vbd = vbd_created(OTHER_VBD, vm=vm, vdi=OTHER_VDI, userdevice="1", **settings)
    return [vdi_created(OTHER_VDI, name_label="data"), vbd]


def listed(example: Example, vm: VmRef = VM) -> dict[str, list[str]]:
    return {x: [*disks] for x, disks in example.answer("VM.get_uninstalled_objects", vm).items()}


def uninstall(example: Example, vm: VmRef = VM) -> Outcome:
    return example.when_called("VM.uninstall", vm, listed(example, vm))


def test_one_decision_destroys_the_vm_and_its_snapshots_and_accepts_each_deletion() -> None:
    example = a_disk(a_snapshot(), *other_disk(SNAPSHOT))
    assert listed(example) == {VM: [VDI], SNAPSHOT: [OTHER_VDI]}
    uninstall(example).then_apply()
    assert [*example.guests] == [OTHER_VM]
    assert [x.vdi for x in example.pool.in_flight(StorageOperationRecord).values()] == [
        VDI,
        OTHER_VDI,
    ]
    work(example)
    assert not example.pool.vdis


def test_a_snapshot_is_uninstalled_alone_also_after_its_vm_is_gone() -> None:
    example = a_disk(a_snapshot(), *other_disk(SNAPSHOT))
    assert listed(example, SNAPSHOT) == {SNAPSHOT: [OTHER_VDI]}
    work(uninstall(example.when_called("VM.destroy", VM).then_apply(), SNAPSHOT).then_apply())
    assert [*example.pool.vdis] == [VDI]


@pytest.mark.parametrize(
    ("events", "is_deleted"),
    [
        pytest.param(other_disk(mode=VbdMode.RO), False, id="read-only"),
        pytest.param(other_disk(mode=VbdMode.RO, other_config={"owner": ""}), True, id="marked"),
        pytest.param(other_disk(SNAPSHOT, mode=VbdMode.RO), True, id="copy of a read-only disk"),
        pytest.param(other_disk(type=VbdType.CD, other_config={"owner": ""}), False, id="CD"),
        pytest.param(
            [*other_disk(), vbd_created(VbdRef("shared"), vm=OTHER_VM, vdi=OTHER_VDI)],
            False,
            id="shared",
        ),
        pytest.param(
            [
                vdi_created(OTHER_VDI),
                replace(vbd_created(OTHER_VBD, vm=SNAPSHOT, vdi=OTHER_VDI), is_added=True),
            ],
            False,
            id="attached to a snapshot later",
        ),
        pytest.param(
            [*an_sr(1, sr=THERE, type="iso"), vdi_created(OTHER_VDI, sr=THERE), other_disk()[1]],
            False,
            id="ISO",
        ),
    ],
)
def test_only_the_vms_own_disks_are_deleted(events: list[ev.Event], is_deleted: bool) -> None:
    example = a_disk(a_snapshot(), *events)
    work(uninstall(example).then_apply())
    assert [*example.pool.vdis] == ([] if is_deleted else [OTHER_VDI])


@pytest.mark.parametrize(
    ("events", "name"),
    [(other_disk(), "the disk data"), ([a_snapshot(name_label="late")], "late")],
)
def test_an_object_that_is_not_confirmed_refuses_the_call(
    events: list[ev.Event], name: str
) -> None:
    example = a_disk()
    confirmed = listed(example)
    refusal = example.and_given(*events).when_called("VM.uninstall", VM, confirmed).refusal
    assert refusal is not None
    assert f"because {name} is not in the confirmed list" in refusal.description[1]


def test_a_confirmed_object_that_does_not_belong_to_the_vm_is_kept() -> None:
    example = a_disk(*other_disk(OTHER_VM))
    confirmed = {VM: [VDI, OTHER_VDI], OTHER_VM: [OTHER_VDI], SNAPSHOT: []}
    work(example.when_called("VM.uninstall", VM, confirmed).then_apply())
    assert ([*example.guests], [*example.pool.vdis]) == ([OTHER_VM], [OTHER_VDI])


@pytest.mark.parametrize(
    ("events", "code"),
    [
        ([vm_started()], "VM_BAD_POWER_STATE"),
        ([a_snapshot(blocked_operations={VmOperation.DESTROY: "keep"})], "OPERATION_BLOCKED"),
        (
            [
                *(*an_sr(2, sr=THERE), vdi_created(OTHER_VDI, sr=THERE), other_disk()[1]),
                ev.HostDeclaredDead(host=HOST_2, evidence="no lease"),
            ],
            "SR_HAS_NO_PBDS",
        ),
    ],
)
def test_one_object_that_cannot_be_deleted_refuses_the_call(
    events: list[ev.Event], code: str
) -> None:
    refusal = uninstall(a_disk(*events)).refusal
    assert refusal is not None
    assert refusal.code == code


def test_all_merges_are_cancelled_together_and_the_call_waits_for_them() -> None:
    example = a_disk()
    for number, name in enumerate(("a", "b"), start=1):
        example.and_given(
            an_image(f"{name}-base", size=1),
            an_image(f"{name}-middle", f"{name}-base", size=1),
            an_image(name, f"{name}-middle", managed=True, size=1),
            vbd_created(VbdRef(name), vdi=VdiRef(name), userdevice=str(number)),
        )
    merges = merges_in_flight(coalesce(coalesce(example)).pool)
    assert len(merges) == 2
    refusal = uninstall(example).refusal
    assert refusal is not None
    assert refusal.retry_timeout_s
    assert cancel_blocking_merges(example.pool, refusal) == [
        ev.CancelRequested(task=merge.task) for merge in merges
    ]


def test_the_last_replica_is_kept_until_its_retention_ends() -> None:
    example = ordered()
    go_on(example)
    (replica,) = replicas_of(example.pool, example.vm())
    go_on(uninstall(example.and_given(HALTED)).then_apply())
    assert [*example.guests] == [replica.ref]
    assert [x.config.SR for x in example.pool.vdis.values() if x.managed] == [THERE]
    go_on(example.after(8 * 24 * 3600))
    assert (example.guests, dict(example.pool.vdis)) == ({}, {})


@pytest.mark.parametrize("steps", [2, 3])
def test_an_unfinished_first_replica_leaves_nothing(steps: int) -> None:
    example = ordered()
    for _ in range(steps):
        step(example)
        work(example)
    assert isinstance(example.vm().replication, CopyingReplication)
    go_on(uninstall(example.and_given(HALTED)).then_apply())
    assert (example.guests, dict(example.pool.vdis)) == ({}, {})


def _with_snapshots(*disk_counts: int) -> Example:
    """Return an example whose VM has one disk, and a snapshot for each number of disks."""
    example = a_disk()
    for number, count in enumerate(disk_counts):
        ref = VmRef(derive_ref(str(number), "VM"))
        example.and_given(a_snapshot(ref, name_label="n" * 4096))
        for device in range(count):
            vdi, vbd = (derive_ref(f"{number}/{device}", x) for x in ("VDI", "VBD"))
            created = vbd_created(VbdRef(vbd), vm=ref, vdi=VdiRef(vdi), userdevice=str(device))
            example.and_given(vdi_created(VdiRef(vdi)), created)
    return example


@pytest.mark.parametrize(
    "disk_counts",
    [(0,) * (UNINSTALLED_OBJECTS_MAX - 2), (DISKS_MAX, UNINSTALLED_OBJECTS_MAX - DISKS_MAX - 4)],
    ids=["snapshots with the longest names", "disks"],
)
def test_the_largest_call_fits_into_a_log_record(disk_counts: tuple[int, ...]) -> None:
    example = _with_snapshots(*disk_counts)
    events = uninstall(example).events
    assert len(events) == UNINSTALLED_OBJECTS_MAX
    # The other half is for the events of TPMs, saved memory and scopes.
    proposal = Proposal(lambda _: events, ALICE, "c" * 200, "Async.VM.uninstall")
    assert encoded_size(proposal, events) < RECORD_BYTES_MAX / 2


def test_a_vm_with_the_most_snapshots_is_uninstalled_in_one_log_record() -> None:
    events = uninstall(_with_snapshots(*(1,) * SNAPSHOTS_MAX)).events
    assert sum(isinstance(x, ev.VmReplicationAdvanced) for x in events) == SNAPSHOTS_MAX
    proposal = Proposal(lambda _: events, ALICE, "c" * 200, "Async.VM.uninstall")
    assert encoded_size(proposal, events) < RECORD_BYTES_MAX * 0.75
