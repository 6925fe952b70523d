"""Only typed methods write the state of jobs and replicas, and copies never carry it (I36)."""

from datetime import timedelta
from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.rules.managed_state import set_state
from pool_master.core.state.protection.replication import FailoverRequest
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.state.vm import Vm
from pool_master.core.vm.working_snapshots import decide_working_snapshots
from shared.backup.managed_state import HeldReplica, OwningJob, WorkingSnapshot
from shared.backup.resume_point import ResumePoint
from shared.xenapi.enums import JobPurpose, Role, SnapshotPurpose, VmOperation
from shared.xenapi.refs import SrRef, VdiRef, VmRef
from tests.support.facts import (
    GIB,
    OTHER_VM,
    POOL,
    VM,
    VM_UUID,
    a_pool,
    host_ref,
    host_uuid,
    vm_created,
)
from tests.support.spec import Example, given
from tests.support.storage import (
    OTHER_VBD,
    SECOND,
    VDI,
    a_disk,
    an_sr,
    host_succeeded,
    record,
    vbd_created,
    vdi_created,
    vdi_record,
)

UUID: Final = "11111111-2222-3333-4444-555555555555"
JOB: Final = OwningJob(JobPurpose.RESTORE, UUID)
FOR_SITE: Final = ("site_replication", "attic")
REPLICA: Final = set_state(VM, "held_replica", HeldReplica(source="home"))
STATE: Final = {
    "job": JOB,
    "working_snapshot": WorkingSnapshot(SnapshotPurpose.BACKUP, UUID),
    "held_replica": HeldReplica(source="home", copied=UUID, number=7),
    "resume_points": {"0": ResumePoint(base=UUID)},
    "failover_request": FailoverRequest(id=UUID, action="test-failover"),
    "replicates": UUID,
}
# The keys by which the backups and exports of builds before 0.2.0 show that state.
OLD_KEYS: Final = dict.fromkeys(
    (
        *("backup-check", "backup-restore", "replicates", "replica-of-pool"),
        *("site-replica-wanted", "site-replica-snapshot", "site-replica-holds-0"),
    ),
    UUID,
)


def call(example: Example, *request: Any) -> Example:
    return example.when_called(*request).then_apply()


def refusal(example: Example, *request: Any, role: Role = Role.POOL_ADMIN) -> str:
    example.actor = ev.Actor(ev.ActorKind.USER, "user", role=role)
    error = example.when_called(*request).refusal
    return error.code if error else ""


def newest(example: Example) -> Vm:
    return [*example.guests.values()][-1]


def state_of(vm: Vm) -> dict[str, object]:
    return {field: value for field in STATE if (value := getattr(vm, field))}


def replicated() -> Example:
    return call(given(*a_pool(1), vm_created()), "VM.replicate_to_pool", VM, "attic")


def a_working_snapshot(*, is_resumable: bool = True) -> tuple[Example, VmRef]:
    example = call(replicated(), "VM.create_working_snapshot", VM, *FOR_SITE, is_resumable)
    return example, newest(example).ref


def shown(example: Example, snapshot: VmRef) -> dict[str, str]:
    return dict(record(example, "VM", snapshot)["working_snapshot"])


def a_complete_replica() -> tuple[Example, VmRef]:
    example = given(*a_pool(1), vm_created(), REPLICA)
    call(example, "VM.complete_replica", VM, UUID, example.next_context("").now)
    return example, newest(example).ref


def test_a_working_snapshot_is_incomplete_until_its_transfer_has_finished() -> None:
    example, snapshot = a_working_snapshot()
    owner = {"purpose": "site_replication", "target": "attic"}
    assert shown(example, snapshot) == owner | {"state": "incomplete"}
    assert refusal(example, "VM.convert_to_replica", snapshot) == "OPERATION_NOT_ALLOWED"
    call(example, "VM.complete_working_snapshot", snapshot)
    assert shown(example, snapshot) == owner | {"state": "complete"}
    example.when_called("VM.complete_working_snapshot", snapshot).then_nothing_new()


def test_the_snapshot_for_a_site_raises_no_alert() -> None:
    example, _ = a_working_snapshot()
    assert "VM_SNAPSHOTTED" not in {alert.name for alert in example.pool.alerts.values()}


def test_a_working_snapshot_that_a_user_has_renamed_is_not_the_jobs_any_more() -> None:
    example, snapshot = a_working_snapshot()
    for name in ("keep this", example.vm(snapshot).config.name_label):
        call(example, "VM.set_name_label", snapshot, name)
        call(example, "VM.complete_working_snapshot", snapshot)
        assert shown(example, snapshot) == {}


def test_neither_a_rename_nor_a_finished_transfer_hides_a_deletion() -> None:
    example, snapshot = a_working_snapshot()
    call(example, "VM.replicate_to_pool", VM, "")
    example.and_given(*decide_working_snapshots(example.pool, example.next_context("clean up")))
    call(example, "VM.complete_working_snapshot", snapshot)
    call(example, "VM.set_name_label", snapshot, "keep this")
    assert shown(example, snapshot)["state"] == "deleting"


@pytest.mark.parametrize("name", [f"backup for store {UUID}", "for the replica in pool attic"])
def test_no_name_makes_a_working_snapshot(name: str) -> None:
    assert state_of(newest(call(replicated(), "VM.snapshot", VM, name))) == {}


@pytest.mark.parametrize(
    ("role", "arguments", "code"),
    [
        (Role.VM_POWER_ADMIN, ("backup", VM_UUID), ""),
        (Role.VM_POWER_ADMIN, ("backup", VM_UUID, True), "RBAC_PERMISSION_DENIED"),
        (Role.VM_POWER_ADMIN, ("backup", UUID), "RBAC_PERMISSION_DENIED"),
        (Role.VM_POWER_ADMIN, FOR_SITE, "RBAC_PERMISSION_DENIED"),
        (Role.POOL_OPERATOR, ("backup", UUID), ""),
        (Role.POOL_OPERATOR, ("backup", "x"), "INVALID_VALUE"),
        (Role.POOL_OPERATOR, ("site_replication", "x" * 64), "INVALID_VALUE"),
    ],
)
def test_only_an_operator_takes_the_working_snapshots_that_the_pools_jobs_use(
    role: Role, arguments: tuple[object, ...], code: str
) -> None:
    example = replicated()
    call(example, "pool.set_backup_schedule", POOL, {"target": "/srv/backups", "time": "02:00"})
    call(example, "VM_backup.set_store", "", UUID)
    assert refusal(example, "VM.create_working_snapshot", VM, *arguments, role=role) == code


def test_a_working_snapshot_becomes_a_replica_once() -> None:
    example, snapshot = a_working_snapshot(is_resumable=False)
    replica = call(example, "VM.convert_to_replica", snapshot).vm(snapshot)
    as_of = replica.snapshot_time.replace(microsecond=0)
    held = HeldReplica(copied=replica.uuid, snapshot_time=as_of, number=1)
    assert state_of(replica) == {"held_replica": held}
    example.when_called("VM.convert_to_replica", snapshot).then_nothing_new()


def test_the_retention_of_a_replica_is_only_extended() -> None:
    example, replica = a_complete_replica()
    until = example.next_context("").now + timedelta(days=300)
    held = call(example, "VM.retain_replica", replica, 300 * 86_400).vm(replica).held_replica
    assert held is not None
    assert abs(held.kept_until - until) < timedelta(minutes=1)
    example.when_called("VM.retain_replica", replica, 60).then_nothing_new()
    assert refusal(example, "VM.retain_replica", replica, 2**62) == "INVALID_VALUE"
    assert refusal(example, "VM.retain_replica", VM, 60) == "OPERATION_NOT_ALLOWED"


def test_only_a_test_failovers_clone_of_a_replica_belongs_to_a_job() -> None:
    example, replica = a_complete_replica()
    assert state_of(newest(call(example, "VM.clone", replica, "web (test failover)"))) == {}
    clone = newest(call(example, "VM.clone_replica", replica, "test"))
    assert state_of(clone) == {"job": OwningJob(JobPurpose.BOOT_TEST, VM_UUID)}
    assert refusal(example, "VM.clone_replica", VM, "test") == "OPERATION_NOT_ALLOWED"


@pytest.mark.parametrize(
    "arguments",
    [
        ("9", UUID),
        ("0", "x"),
        ("0", UUID, "x"),
        ("0", UUID, "", "x"),
        ("0", UUID, "", "", 1),
        ("0", UUID, "", UUID, -1),
        ("0", UUID, "", UUID, 1_024 * GIB),
    ],
)
def test_a_resume_point_must_fit_a_disk_of_a_replica(arguments: tuple[object, ...]) -> None:
    example = a_disk()
    assert refusal(example, "VM.set_resume_point", VM, "0", UUID) == "OPERATION_NOT_ALLOWED"
    call(example.and_given(REPLICA), "VM.set_resume_point", VM, "0", "", "", UUID, 1)
    assert refusal(example, "VM.set_resume_point", VM, *arguments) == "INVALID_VALUE"


def test_a_revert_restores_a_replicas_data_but_neither_makes_nor_unmakes_a_replica() -> None:
    example = call(given(*a_pool(1), vm_created()), "VM.snapshot", VM, "local")
    local = newest(example).ref
    example.and_given(REPLICA, set_state(VM, "resume_points", STATE["resume_points"]))
    complete = newest(call(example, "VM.complete_replica", VM, UUID, example.next_context("").now))
    reverted = call(example, "VM.revert", local).vm()
    assert state_of(reverted) == {"held_replica": HeldReplica(source="home")}
    call(example, "VM.promote_replica", VM)
    reverted = call(example, "VM.revert", complete.ref).vm()
    assert reverted.held_replica is not None
    assert (reverted.held_replica.source, reverted.held_replica.copied) == ("", UUID)
    assert reverted.resume_points == STATE["resume_points"]


@pytest.mark.parametrize(
    ("role", "mode", "job_id", "code"),
    [
        (Role.POOL_OPERATOR, "restore", UUID, ""),
        (Role.VM_POWER_ADMIN, "restore", UUID, "RBAC_PERMISSION_DENIED"),
        (Role.POOL_OPERATOR, "import", UUID, "INVALID_VALUE"),
        (Role.POOL_OPERATOR, "check", "x", "INVALID_VALUE"),
    ],
)
def test_only_an_operator_imports_a_vm_for_a_job(
    role: Role, mode: str, job_id: str, code: str
) -> None:
    example = given(*a_pool(1), vm_created())
    exported = record(example, "VM", VM)
    request: tuple[Any, ...] = ("VM.import_record", exported, [], [], {}, "", mode, job_id)
    assert refusal(example, *request, role=role) == code
    if not code:
        assert newest(call(example, *request)).job == JOB


def test_a_disk_and_a_network_belong_to_their_job_from_their_creation() -> None:
    example = call(a_disk(hosts=1), "VDI.create_for_job", vdi_record(), "restore", UUID)
    host_succeeded(example, 1).then_apply()
    assert [vdi.job for vdi in example.pool.vdis.values()] == [None, JOB]
    network: dict[str, Any] = {"other_config": {}}
    call(example, "network.create_for_job", network, "restore", UUID)
    assert [*example.pool.networks.values()][-1].job == JOB
    assert refusal(example, "network.create_for_job", network, "restore", "x") == "INVALID_VALUE"
    huge = network | {"MTU": 1 << 40}
    assert refusal(example, "network.create_for_job", huge, "restore", UUID) == "INVALID_VALUE"


def test_a_finished_restore_releases_its_vm_and_disks_together() -> None:
    owned = {"object_class": "VDI", "ref": VDI, "field": "job"}
    mark = set_state(VM, "job", JOB)
    example = call(a_disk(mark, ev.FieldSet(**owned, value=mark.value)), "VM.release_from_job", VM)
    assert (example.vm().job, example.pool.vdis[VDI].job) == (None, None)
    example.when_called("VM.release_from_job", VM).then_nothing_new()


@pytest.mark.parametrize(
    "method", ["VM.clone", "VM.snapshot", "VM.create", "import", "restore", "preserve", "check"]
)
def test_no_copy_of_a_vm_has_the_pools_state(method: str) -> None:
    marks = (set_state(VM, field, value) for field, value in STATE.items())
    example = given(*a_pool(1), vm_created(other_config=OLD_KEYS), *marks)
    assert state_of(example.vm()) == STATE
    exported = record(example, "VM", VM)
    if method == "VM.create":
        call(example, method, exported)
    elif method.startswith("VM."):
        call(example, method, VM, "copy")
    else:
        call(example, "VM.import_record", exported, [], [], {}, "", method)
    (copy,) = (vm for vm in example.guests.values() if vm.ref != VM)
    assert state_of(copy) == {}


def test_a_backup_of_an_earlier_build_is_restored_without_its_state() -> None:
    example = given(*a_pool(1), vm_created(other_config=OLD_KEYS))
    saved = {key: x for key, x in record(example, "VM", VM).items() if key not in STATE}
    saved |= {"job": f"backup-restore {UUID}", "snapshot_purpose": ""}
    call(example, "VM.import_record", saved, [], [], {}, "", "restore")
    assert state_of(newest(example)) == {}


def test_an_iso_or_a_shared_disk_is_never_a_vms_own() -> None:
    library, iso = SrRef("library"), VdiRef("iso")
    example = a_disk(
        *an_sr(1, sr=library, type="iso"),
        vdi_created(iso, sr=library),
        vbd_created(SECOND, vdi=iso, userdevice="1"),
    )
    assert example.answer("VM.get_own_disks", VM) == (VDI,)
    assert (
        example.and_given(vbd_created(OTHER_VBD, vm=OTHER_VM)).answer("VM.get_own_disks", VM) == ()
    )


def test_the_primary_site_cannot_block_a_failover() -> None:
    example, replica = a_complete_replica()
    settings = record(example, "VM", VM) | {"blocked_operations": dict.fromkeys(VmOperation, "no")}
    call(example, "VM.prepare_replica", VM_UUID, settings, "home")
    call(example, "VM.clone_replica", replica, "test")
    call(example, "VM.revert", replica)
    call(example, "VM.promote_replica", VM)
    assert "start" in record(example, "VM", VM)["allowed_operations"]
    assert example.vm().config.blocked_operations[VmOperation.DESTROY] == "no"


def test_a_complete_replica_is_neither_promoted_nor_overwritten() -> None:
    example, replica = a_complete_replica()
    overwrite = ("VM.prepare_replica", example.vm(replica).uuid, record(example, "VM", VM), "home")
    for request in (("VM.promote_replica", replica), overwrite, (*overwrite, True)):
        assert refusal(example, *request) == "OPERATION_NOT_ALLOWED", request


@pytest.mark.parametrize("number", range(1, 6))
def test_the_host_under_test_creates_and_deletes_the_disk_of_a_validation(number: int) -> None:
    example = given(*a_pool(5), *an_sr(*range(1, 6)))
    call(example, "VDI.create_for_job", vdi_record(), "validation", host_uuid(number))
    host_succeeded(example, 1, host=number).then_apply()
    call(example, "VDI.destroy", *example.pool.vdis)
    (deletion,) = example.pool.in_flight(StorageOperationRecord).values()
    assert deletion.host == host_ref(number)


def test_the_snapshot_of_an_export_that_was_killed_is_deleted_after_a_day() -> None:
    example = call(replicated(), "VM.create_working_snapshot", VM, "export", VM_UUID)
    snapshot = newest(example)
    assert snapshot.config.name_label == example.vm().config.name_label
    assert not snapshot.config.is_a_template
    for hours, state in ((23, "complete"), (1, "deleting")):
        context = example.after(hours * 3600).next_context("clean up")
        example.and_given(*decide_working_snapshots(example.pool, context))
        assert shown(example, snapshot.ref)["state"] == state
