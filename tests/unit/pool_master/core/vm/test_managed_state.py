"""The pool's own state comes from trusted values only, and copies never carry it (I36)."""

from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.rules.managed_state import set_state, state_keys
from pool_master.core.state.protection.replication import HeldReplica
from shared.xenapi import vm_keys as keys
from shared.xenapi.jobs import FailoverJob
from shared.xenapi.refs import SrRef, VdiRef, VmRef
from tests.support.facts import OTHER_VM, VM, a_pool, vm_created
from tests.support.jobs import queued_jobs
from tests.support.spec import Example, given
from tests.support.storage import (
    OTHER_VBD,
    SECOND,
    VDI,
    a_disk,
    an_sr,
    record,
    vbd_created,
    vdi_created,
)

UUID: Final = "11111111-2222-3333-4444-555555555555"
REPLICA: Final = {keys.REPLICA_OF: "home"}
WANTED: Final = {keys.SITE_FAILOVER_REQUEST: "test-failover 2026"}
COMPLETE: Final = {
    keys.SITE_SOURCE_SNAPSHOT: UUID,
    keys.SITE_TIMESTAMP: "2026-01-01T00:00:00Z",
    keys.SITE_SEQUENCE_NUMBER: "7",
    keys.SITE_RETAINED_UNTIL: "2026-01-02T00:00:00Z",
}
FOR_SITE: Final = "for the replica in pool attic"
INCOMPLETE: Final = f"{FOR_SITE}, which is being made"
DELETING: Final = f"{INCOMPLETE}, which is being deleted"


def logged(example: Example, role: str, cause: str, *events: ev.Event) -> Example:
    example.record(events, ev.Actor(ev.ActorKind.USER, "user", role=role), cause=cause)
    return example


def whole_map(value: dict[str, str]) -> ev.FieldSet:
    return ev.FieldSet(object_class="VM", ref=VM, field="other_config", value=value)


def one_key(key: str, value: str) -> ev.MapKeySet:
    return ev.MapKeySet(object_class="VM", ref=VM, field="other_config", key=key, value=value)


def a_replica() -> Example:
    mark = set_state(VM, "held_replica", HeldReplica(source="home"))
    return logged(given(*a_pool(1)), "replicator", "VM.ha_replica", vm_created(), mark)


def a_snapshot(name: str, **config: Any) -> ev.VmCreated:
    made = vm_created(VmRef("snapshot"), UUID, name_label=name, **config)
    return ev.VmCreated(
        vm=made.vm, uuid=UUID, config=made.config, metrics="m", metrics_uuid="m", snapshot_of=VM
    )


@pytest.mark.parametrize(("role", "count"), [("pool-operator", 1), ("vm-power-admin", 0)])
def test_a_request_counts_only_if_an_operator_made_it(role: str, count: int) -> None:
    example = logged(a_replica(), role, "VM.add_to_other_config", one_key(*WANTED.copy().popitem()))
    # An administrator and the other pool later wrote the whole map back.
    logged(example, "pool-admin", "VM.set_other_config", whole_map(REPLICA | WANTED | {"a": "b"}))
    logged(example, "replicator", "VM.ha_replica", whole_map(REPLICA | WANTED))
    assert [(x.action, x.restore_point) for x in queued_jobs(example, FailoverJob)] == count * [
        ("test-failover", "2026")
    ]
    assert example.vm().held_replica == HeldReplica(source="home")


def test_a_vm_that_a_user_stopped_being_a_replica_is_not_overwritten_as_one() -> None:
    example = logged(a_replica(), "vm-admin", "VM.set_other_config", whole_map({}))
    assert example.vm().held_replica is None


@pytest.mark.parametrize("role", ["pool-admin", "vm-admin"])
@pytest.mark.parametrize("cause", ["VM.import_record", "VM.create"])
def test_a_stored_key_does_not_make_a_new_vm_a_boot_check(role: str, cause: str) -> None:
    name = "db (backup check)"
    made = vm_created(name_label=name, other_config={keys.BACKUP_CHECK: "store"})
    assert logged(given(*a_pool(1)), role, cause, made).vm().job == ""


def test_a_working_snapshot_that_a_user_has_renamed_is_not_the_jobs_any_more() -> None:
    label = FOR_SITE
    example = logged(
        given(*a_pool(1), vm_created()), "pool-admin", "VM.snapshot", a_snapshot(label)
    )
    assert example.vm(VmRef("snapshot")).job == label
    for name in ("keep this", label):
        renamed = ev.FieldSet(object_class="VM", ref="snapshot", field="name_label", value=name)
        logged(example, "vm-admin", "VM.set_name_label", renamed)
        assert example.vm(VmRef("snapshot")).job == ""


@pytest.mark.parametrize(
    ("old", "new", "job"),
    [
        (INCOMPLETE, FOR_SITE, FOR_SITE),
        (INCOMPLETE, DELETING, DELETING),
        (INCOMPLETE, "for the replica in pool cellar", ""),
        (INCOMPLETE, f"backup for store {UUID}", ""),
        (FOR_SITE, INCOMPLETE, ""),
        # A transfer may finish just after the pool has begun to delete its snapshot.
        (DELETING, FOR_SITE, DELETING),
        (DELETING, "keep this", DELETING),
    ],
)
def test_a_rename_neither_changes_the_target_nor_hides_a_deletion(
    old: str, new: str, job: str
) -> None:
    example = logged(given(*a_pool(1), vm_created()), "pool-admin", "VM.snapshot", a_snapshot(old))
    renamed = ev.FieldSet(object_class="VM", ref="snapshot", field="name_label", value=new)
    assert (
        logged(example, "pool-admin", "VM.set_name_label", renamed).vm(VmRef("snapshot")).job == job
    )


@pytest.mark.parametrize(
    ("role", "name", "purpose"),
    [
        ("pool-admin", f"backup for store {UUID}", "backup"),
        ("pool-admin", INCOMPLETE, "site_replication"),
        ("pool-admin", "backup for store x", ""),
        ("vm-power-admin", FOR_SITE, ""),
    ],
)
def test_clients_see_the_purpose_of_working_snapshots_only(
    role: str, name: str, purpose: str
) -> None:
    example = logged(given(*a_pool(1), vm_created()), role, "VM.snapshot", a_snapshot(name))
    assert record(example, "VM", "snapshot")["snapshot_purpose"] == purpose


@pytest.mark.parametrize("method", ["VM.clone", "VM.snapshot", "import", "restore", "preserve"])
def test_no_copy_of_a_vm_has_the_pools_state(method: str) -> None:
    state = REPLICA | COMPLETE | WANTED | {keys.REPLICATES: UUID}
    example = logged(a_replica(), "pool-admin", "VM.set_other_config", whole_map(state))
    assert state_keys(example.vm()) == state
    if method.startswith("VM."):
        example.when_called(method, VM, "copy").then_apply()
    else:
        forged = state | dict.fromkeys(keys.JOB_KEYS, UUID)
        exported = {**record(example, "VM", VM), "other_config": forged}
        example.when_called("VM.import_record", exported, [], [], {}, "", method).then_apply()
    (copy,) = (vm for vm in example.guests.values() if vm.ref != VM)
    assert state_keys(copy) == {}
    assert not any(map(keys.is_state_key, copy.config.other_config))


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
