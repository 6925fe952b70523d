"""Deletion protection keeps a VM and its disks, and hinders nothing else (I54).

The tests run a whole simulated pool with its controllers, and call it as a pool-admin.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from shared.xenapi.enums import Role
from shared.xenapi.refs import NULL
from tests.fuzz.method_calls import calls_on
from tests.fuzz.pools import NEW_DISK, NEW_DRIVE
from tests.support.facts import VM
from tests.support.scopes import Teams, two_teams
from tests.support.storage import VBD, VDI, a_disk
from vmpool.simulator.clients.client import NEW_VM, Refused

BLOCK: Final = {"destroy": "precious"}
UUID: Final = "11111111-2222-3333-4444-555555555555"
SETTLING_S: Final = 20.0


@pytest.fixture
def teams() -> Iterator[Teams]:
    """A pool whose halted VM `web` has deletion protection."""
    with two_teams() as made:
        made.pool.call("VM.set_blocked_operations", made.web, BLOCK)
        yield made
        made.assert_well("deletion protection")


def refusal(teams: Teams, *request: Any) -> list[str]:
    with pytest.raises(Refused) as refused:
        teams.pool.call(*request)
    return list(refused.value.description)


def blocks_of(teams: Teams, vm: str) -> dict[str, str]:
    return dict(teams.pool.record("VM", vm)["blocked_operations"])


def disks_in_pool(teams: Teams) -> set[str]:
    teams.pool.wait(SETTLING_S)
    return {ref for ref, vdi in teams.pool.records("VDI").items() if vdi["managed"]}


def delete_with_disk(teams: Teams, vm: str) -> None:
    teams.pool.call("VDI.destroy", teams.disk_of(vm))
    teams.pool.call("VM.destroy", vm)


def local_sr(teams: Teams, host: str) -> str:
    arguments: Any = ("0", "local", "", "file", "user", False, {})
    return str(teams.pool.call("SR.create", host, {"location": f"/{host[-8:]}"}, *arguments))


@pytest.mark.parametrize("kind", ["VM", "snapshot", "template"])
def test_no_method_removes_a_protected_vm_or_its_disk(teams: Teams, kind: str) -> None:
    call, vm = teams.pool.call, teams.web
    if kind == "snapshot":
        vm = call("VM.snapshot", vm, "kept")
        call("VM.set_blocked_operations", teams.web, {})
        call("VM.set_blocked_operations", vm, BLOCK)
    elif kind == "template":
        call("VM.set_is_a_template", vm, True)
    (vbd,), disk = teams.pool.record("VM", vm)["VBDs"], teams.disk_of(vm)
    parts = {"VM": vm, "VBD": vbd, "VDI": disk, "SR": teams.pool.sr}
    for name, *values in calls_on(teams, parts, {*parts}, Role.POOL_ADMIN):
        if "blocked_operations" not in name and name != "VM.revert":
            with suppress(Refused):
                call(name, *values)
            drive = teams.pool.records("VBD").get(vbd, {})
            assert (drive.get("VM"), drive.get("VDI"), drive.get("type")) == (vm, disk, "Disk"), (
                name
            )
    assert disk in disks_in_pool(teams)


def test_each_way_to_lose_a_disk_is_refused_until_the_protection_is_off(teams: Teams) -> None:
    call, vm, disk = teams.pool.call, teams.web, teams.disk_of(teams.web)
    (vbd,), blocked = teams.pool.record("VM", vm)["VBDs"], ["OPERATION_BLOCKED", vm, "precious"]
    call("VM.start", vm, False, False)
    assert refusal(teams, "VBD.unplug", vbd) == refusal(teams, "VBD.unplug_force", vbd) == blocked
    call("VM.hard_shutdown", vm)
    call("VBD.set_mode", vbd, "RO")
    vtpm = call("VTPM.create", vm, False)
    requests: list[tuple[Any, ...]] = [("VDI.forget", disk), ("VBD.set_type", vbd, "CD")]
    deletions = [("VTPM.destroy", vtpm), ("VBD.destroy", vbd), ("VDI.destroy", disk)]
    requests.append(("VM.uninstall", vm, call("VM.get_uninstalled_objects", vm)))
    for request in (*requests, *deletions, ("VM.destroy", vm)):
        assert refusal(teams, *request) == blocked, request

    call("VM.remove_from_blocked_operations", vm, "destroy")

    for request in (*deletions, ("VM.destroy", vm)):
        call(*request)


def test_an_sr_with_a_protected_disk_is_not_forgotten(teams: Teams) -> None:
    call, sr = teams.pool.call, teams.pool.sr
    for pbd in teams.pool.record("SR", sr)["PBDs"]:
        call("PBD.unplug", pbd)
    assert refusal(teams, "SR.forget", sr) == ["OPERATION_BLOCKED", teams.web, "precious"]
    assert refusal(teams, "SR.destroy", sr) == ["SR_NOT_EMPTY"]
    assert "forget" not in teams.pool.record("SR", sr)["allowed_operations"]

    call("VM.set_blocked_operations", teams.web, {})

    assert "forget" in teams.pool.record("SR", sr)["allowed_operations"]
    call("SR.forget", sr)


def test_clients_learn_that_the_allowed_operations_of_a_disk_have_changed(teams: Teams) -> None:
    call, disk = teams.pool.call, teams.disk_of(teams.db)
    (vbd,) = teams.pool.record("VM", teams.db)["VBDs"]
    for blocks in (BLOCK, {}):
        token = call("event.from", ["vdi", "vbd"], "", 0.0)["token"]
        call("VM.set_blocked_operations", teams.db, blocks)
        events = {x["ref"]: x for x in call("event.from", ["vdi", "vbd"], token, 0.0)["events"]}
        assert events.keys() == {disk, vbd}
        assert ("destroy" in events[disk]["snapshot"]["allowed_operations"]) == (not blocks)


def test_another_vm_can_detach_a_shared_disk_but_not_delete_it(teams: Teams) -> None:
    call, disk = teams.pool.call, teams.disk_of(teams.web)
    drive = {**NEW_DRIVE, "VM": teams.db, "VDI": disk, "userdevice": "1"}
    call("VBD.destroy", call("VBD.create", drive))
    call("VBD.create", drive)
    assert refusal(teams, "VDI.destroy", disk)[:2] == ["OPERATION_BLOCKED", teams.web]


def test_a_protected_vm_can_return_a_cd_and_the_disk_of_a_snapshot(teams: Teams) -> None:
    call = teams.pool.call
    cd = call("VDI.create", {**NEW_DISK, "SR": teams.pool.sr})
    saved = teams.disk_of(call("VM.snapshot", teams.db, "for a backup appliance"))
    for vdi, kind in ((cd, "CD"), (saved, "Disk")):
        drive = {"VM": teams.web, "VDI": vdi, "userdevice": "1", "mode": "RO", "type": kind}
        call("VBD.destroy", call("VBD.create", NEW_DRIVE | drive))


@pytest.mark.parametrize("method", ["snapshot", "clone", "copy", "template", "import", "check"])
def test_copies_do_not_inherit_the_protection(teams: Teams, method: str) -> None:
    call, vm = teams.pool.call, teams.web
    if method in {"import", "check"}:
        copy = call("VM.import_record", call("VM.get_record", vm), [], [], {}, "", method)
        call("VM.destroy", copy)
        return
    if method == "template":
        call("VM.set_is_a_template", vm, True)
    name = "clone" if method == "template" else method
    copy = call(f"VM.{name}", vm, "copy", *([NULL] if method == "copy" else []))
    assert (blocks_of(teams, vm), blocks_of(teams, copy)) == (BLOCK, {})
    delete_with_disk(teams, copy)


def test_the_block_of_a_snapshot_keeps_the_snapshot_and_is_not_inherited(
    teams: Teams,
) -> None:
    call, snapshot = teams.pool.call, teams.pool.call("VM.snapshot", teams.db, "evidence")
    call("VM.set_blocked_operations", snapshot, BLOCK)
    assert blocks_of(teams, call("VM.install", snapshot, {"name_label": "new"})) == {}
    call("VM.revert", snapshot)
    assert blocks_of(teams, teams.db) == {}
    confirmed = call("VM.get_uninstalled_objects", teams.db)
    assert refusal(teams, "VM.uninstall", teams.db, confirmed)[:2] == [
        "OPERATION_BLOCKED",
        snapshot,
    ]


def test_a_deletion_that_an_earlier_release_accepted_is_replayed() -> None:
    block = ev.FieldSet(object_class="VM", ref=VM, field="blocked_operations", value=BLOCK)
    pool = a_disk(block, sev.VdiDestroyed(vdi=VDI), sev.VbdDestroyed(vbd=VBD)).pool
    assert (len(pool.vdis), len(pool.vbds)) == (0, 0)


def test_a_vm_that_is_restored_in_place_of_its_original_is_protected_again(teams: Teams) -> None:
    call = teams.pool.call
    record = {**call("VM.get_record", teams.web), "uuid": UUID}
    assert blocks_of(teams, call("VM.import_record", record, [], [], {}, "", "preserve")) == BLOCK


def test_a_revert_that_would_detach_a_protected_disk_names_it_and_is_refused(teams: Teams) -> None:
    call, snapshot = teams.pool.call, teams.pool.call("VM.snapshot", teams.web, "before")
    disk = call("VDI.create", {**NEW_DISK, "SR": teams.pool.sr, "name_label": "data"})
    call("VBD.create", {**NEW_DRIVE, "userdevice": "1", "VM": teams.web, "VDI": disk})
    assert "would detach the disk data" in refusal(teams, "VM.revert", snapshot)[1]
    call("VM.remove_from_blocked_operations", teams.web, "destroy")
    call("VM.revert", snapshot)


def test_a_revert_keeps_the_protection_and_deletes_the_replaced_disk(teams: Teams) -> None:
    call, old = teams.pool.call, teams.disk_of(teams.web)
    call("VM.set_blocked_operations", teams.web, {})
    snapshot = call("VM.snapshot", teams.web, "from before the protection")
    call("VM.set_blocked_operations", teams.web, BLOCK)
    call("VM.start", teams.web, False, False)

    call("VM.revert", snapshot)

    assert old not in disks_in_pool(teams)
    assert refusal(teams, "VDI.destroy", teams.disk_of(teams.web))[0] == "OPERATION_BLOCKED"


@pytest.mark.parametrize("is_running", [False, True])
def test_a_protected_disk_is_merged_and_moved(teams: Teams, is_running: bool) -> None:
    call, before = teams.pool.call, len(teams.pool.records("VDI"))
    sr = local_sr(teams, teams.thief_ref)
    call("VM.start_on", teams.web, teams.thief_ref, False, False)
    snapshot = call("VM.snapshot", teams.web, "merged")
    if not is_running:
        call("VM.hard_shutdown", teams.web)
    delete_with_disk(teams, snapshot)
    teams.pool.wait(SETTLING_S)
    assert len(teams.pool.records("VDI")) == before

    moved = call("VDI.pool_migrate", teams.disk_of(teams.web), sr, {})

    teams.pool.wait(SETTLING_S)
    assert (len(teams.pool.records("VDI")), teams.disk_of(teams.web)) == (before, moved)
    assert refusal(teams, "VDI.destroy", moved)[0] == "OPERATION_BLOCKED"


def test_a_protected_vm_is_replicated_and_fails_over(teams: Teams) -> None:
    call, vm = teams.pool.call, teams.web
    here, there = (local_sr(teams, host) for host in teams.pool.records("host"))
    call("VDI.pool_migrate", teams.disk_of(vm), here, {})
    call("VM.start", vm, False, False)
    call("VM.replicate", vm, NULL, there, "20", "0")
    teams.pool.wait(70.0)
    call("VM.hard_shutdown", vm)
    teams.pool.wait(SETTLING_S)
    snapshots = {x: teams.pool.record("VM", x) for x in teams.pool.record("VM", vm)["snapshots"]}
    assert [x["blocked_operations"] for x in snapshots.values()] == [{}, {}], "older ones are gone"

    call("VM.fail_over", next(ref for ref, x in snapshots.items() if x["replicates"]))

    assert teams.pool.record("VDI", teams.disk_of(vm))["SR"] == there
    assert refusal(teams, "VDI.destroy", teams.disk_of(vm))[0] == "OPERATION_BLOCKED"


def test_the_working_snapshot_of_a_protected_vm_is_deleted(teams: Teams) -> None:
    before = disks_in_pool(teams)
    delete_with_disk(
        teams, teams.pool.call("VM.create_working_snapshot", teams.web, "backup", UUID)
    )
    assert disks_in_pool(teams) == before


def test_a_site_replica_follows_its_protected_source_and_is_protected_after_a_failover(
    teams: Teams,
) -> None:
    call, before = teams.pool.call, disks_in_pool(teams)
    call("VM.prepare_replica", UUID, {**NEW_VM, "blocked_operations": BLOCK}, "attic", False)
    vm = call("VM.get_by_uuid", UUID)
    for size in (4 << 20, 8 << 20):
        call("VM.set_replica_disks", vm, {"0": {"size": str(size)}})
    call("VTPM.destroy", call("VTPM.create", vm, False))
    assert disks_in_pool(teams) - before == {teams.disk_of(vm)}
    complete = call("VM.complete_replica", vm, UUID, "20260101T00:00:00Z")
    assert blocks_of(teams, complete) == {}

    call("VM.revert", complete)
    call("VM.promote_replica", vm)

    assert blocks_of(teams, vm) == BLOCK
