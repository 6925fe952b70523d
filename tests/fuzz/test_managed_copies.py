"""No user below pool-operator can change a replica or a job's working snapshot (I51)."""

from collections.abc import Iterator
from typing import Any, Final

import pytest

from pool_master.core.log.context import Context
from pool_master.core.state.subject import Actor, ActorKind
from pool_master.core.storage.transfers import DiskTransfer, decide_import
from shared.protocol.codec import EPOCH
from shared.xenapi.enums import Role
from shared.xenapi.errors import XenApiError
from shared.xenapi.refs import NULL, VdiRef
from shared.xenapi.start_blocks import handover_block_reason
from tests.fuzz.method_calls import calls_on
from tests.fuzz.pools import NEW_DISK, NEW_DRIVE
from tests.support.scopes import WEB, Teams, two_teams
from vmpool.simulator.clients.client import NEW_VM

UUID: Final = "11111111-2222-3333-4444-555555555555"
DENIED: Final = "RBAC_PERMISSION_DENIED"
MAC, OTHER_MAC = "02:00:00:00:00:01", "02:00:00:00:00:02"
# The fields that users may change, and those that follow from clones and snapshots.
HARMLESS: Final = (
    *("name_label", "name_description", "other_config", "blocked_operations", "groups"),
    *("snapshots", "children", "parent", "physical_utilisation", "sm_config"),
    *("allowed_operations", "current_operations", "cbt_enabled"),
)


@pytest.fixture
def teams() -> Iterator[Teams]:
    with two_teams() as made:
        yield made


def site_replica(teams: Teams) -> tuple[str, str]:
    """Return the replica of another pool's VM, with a disk and a VIF, and its complete replica."""
    call = teams.pool.call
    call("VM.prepare_replica", UUID, {**NEW_VM, "tags": ["web"]}, "attic", False)
    vm = str(call("VM.get_by_uuid", UUID))
    call("VM.set_replica_disks", vm, {"0": {"size": NEW_DISK["virtual_size"]}})
    call("VIF.create", {"VM": vm, "network": teams.network, "device": "0", "MAC": MAC})
    call("VM.replicate_to_pool", vm, "attic", 0, [3])
    return vm, str(call("VM.complete_replica", vm, UUID, "20260101T00:00:00Z"))


def working_snapshot(teams: Teams) -> str:
    return str(teams.pool.call("VM.create_working_snapshot", teams.web, "backup", UUID))


def host_replica(teams: Teams) -> str:
    call = teams.pool.call
    snapshot = call("VM.snapshot", teams.web, "copied")
    disks = {teams.disk_of(snapshot): call("VDI.create", {**NEW_DISK, "SR": teams.pool.sr})}
    return str(call("VM.add_replica", snapshot, "replica", disks))


def parts_of(teams: Teams, vm: str) -> dict[str, str]:
    record = teams.pool.record("VM", vm)
    return {"VM": vm, "VBD": record["VBDs"][0], "VIF": record["VIFs"][0], "VDI": teams.disk_of(vm)}


def state_of(teams: Teams, parts: dict[str, str]) -> dict[str, Any]:
    records = {name: teams.pool.record(name, ref) for name, ref in parts.items()}
    return {
        f"{name}.{field}": value
        for name, record in records.items()
        for field, value in record.items()
        if field not in HARMLESS and (name, field) != ("VDI", "tags")
    }


def drive(vm: str, vdi: str, mode: str = "RW") -> dict[str, Any]:
    return {**NEW_DRIVE, "VM": vm, "VDI": vdi, "mode": mode, "userdevice": "5"}


def import_error(teams: Teams, vdi: str, role: Role) -> str:
    """Return the code with which the pool refuses PUT /import_raw_vdi, or ""."""
    actor = Actor(ActorKind.USER, "user", role=role.value)
    context = Context(command_id=UUID, now=EPOCH, actor=actor, label="http/put_import_raw_vdi")
    services = teams.api.leader.services
    assert services is not None
    try:
        decide_import(services.writer.pool, DiskTransfer(vdi=VdiRef(vdi)), context)
    except XenApiError as error:
        return error.wire_code
    return ""


def test_a_vm_admin_cannot_promote_a_replica_or_run_the_protocol_between_sites(
    teams: Teams,
) -> None:
    user, (vm, _) = teams.user("admin", Role.VM_POWER_ADMIN), site_replica(teams)
    teams.pool.call("VM.replicate_to_pool", teams.web, "attic", 0, [1])
    requests: tuple[tuple[Any, ...], ...] = (
        ("VM.promote_replica", vm),
        ("VM.prepare_replica", UUID, NEW_VM, "cellar"),
        ("VM.set_replica_disks", vm, {}),
        ("VM.complete_replica", vm, UUID, "20260101T00:00:00Z"),
        ("VM.switch_over", teams.web, True),
        ("VM.report_site_replica", teams.web, "", "", "20260101T00:00:00Z"),
    )
    for request in requests:
        assert user.refusal(*request)[0] == DENIED, request
    assert user.refusal("VM.start", vm, False, False)[0] == "OPERATION_BLOCKED"


def test_a_vm_admin_cannot_unblock_a_vm_during_its_switchover(teams: Teams) -> None:
    user, blocks = teams.user("admin", Role.VM_POWER_ADMIN), {"start": handover_block_reason("b")}
    teams.pool.call("VM.set_blocked_operations", teams.web, blocks)
    assert user.refusal("VM.remove_from_blocked_operations", teams.web, "start")[0] == DENIED
    assert user.refusal("VM.set_blocked_operations", teams.web, {"start": "mine"})[0] == DENIED
    user.call("VM.add_to_blocked_operations", teams.web, "suspend", "mine")
    teams.pool.call("VM.remove_from_blocked_operations", teams.web, "start")


@pytest.mark.parametrize("is_complete", [False, True])
def test_no_method_changes_a_site_replica(teams: Teams, is_complete: bool) -> None:
    user, (vm, complete) = teams.user("admin", Role.VM_POWER_ADMIN), site_replica(teams)
    both = [parts_of(teams, each) for each in (vm, complete)]
    parts, spare = both[is_complete], teams.disk_of(teams.web)
    before = [state_of(teams, each) for each in both]
    for request in calls_on(teams, parts, {"VM", "VBD", "VIF", "VDI", "VTPM"}):
        user.try_call(*request)
        assert [state_of(teams, each) for each in both] == before, request
    for request in (
        ("VBD.create", drive(teams.web, parts["VDI"], "RO")),
        ("VBD.create", drive(parts["VM"], spare)),
        (
            "VIF.create",
            {"VM": parts["VM"], "network": teams.network, "device": "1", "MAC": OTHER_MAC},
        ),
        ("VDI.copy", spare, NULL, NULL, parts["VDI"]),
        ("VDI.revert", both[1]["VDI"]),
        ("VM.revert", complete),
        ("VM.add_to_blocked_operations", parts["VM"], "reverting", "mine"),
    ):
        assert user.refusal(*request)[0] == DENIED, request
    assert import_error(teams, parts["VDI"], Role.VM_POWER_ADMIN) == DENIED


@pytest.mark.parametrize("create", [working_snapshot, host_replica])
def test_no_method_changes_the_disks_of_a_managed_snapshot(teams: Teams, create: Any) -> None:
    user, snapshot = teams.user("anna", Role.VM_POWER_ADMIN, WEB), create(teams)
    parts = {name: ref for name, ref in parts_of(teams, snapshot).items() if name in {"VBD", "VDI"}}
    before = state_of(teams, parts)
    for request in calls_on(teams, parts, {*parts}):
        if request[0] != "VDI.destroy":
            user.try_call(*request)
            assert state_of(teams, parts) == before, request
    spare = teams.disk_of(teams.web)
    for request in (
        ("VDI.set_read_only", parts["VDI"], False),
        ("VBD.create", drive(teams.web, parts["VDI"], "RO")),
        ("VBD.create", drive(snapshot, spare)),
        ("VDI.copy", spare, NULL, NULL, parts["VDI"]),
    ):
        assert user.refusal(*request)[0] == DENIED, request
    assert import_error(teams, parts["VDI"], Role.VM_POWER_ADMIN) == DENIED
    assert import_error(teams, user.call("VDI.clone", parts["VDI"], {}), Role.VM_ADMIN) == ""


def test_a_user_who_takes_a_working_snapshot_over_still_cannot_write_to_it(teams: Teams) -> None:
    user, snapshot = teams.user("anna", Role.VM_POWER_ADMIN, WEB), working_snapshot(teams)
    disk = teams.disk_of(snapshot)
    user.call("VM.set_name_label", snapshot, "mine")
    assert user.refusal("VDI.set_read_only", disk, False)[0] == DENIED
    teams.pool.call("VDI.set_read_only", disk, False)
    assert import_error(teams, disk, Role.VM_POWER_ADMIN) == DENIED
    assert user.refusal("VBD.create", drive(teams.web, disk))[0] == DENIED
    vbd = user.call("VBD.create", drive(teams.web, disk, "RO"))
    assert user.refusal("VBD.set_mode", vbd, "RW")[0] == DENIED


def test_not_even_an_operator_can_write_to_the_base_of_the_next_backup(teams: Teams) -> None:
    user, disk = teams.user("operator", Role.POOL_OPERATOR), teams.disk_of(working_snapshot(teams))
    assert import_error(teams, disk, Role.POOL_ADMIN) == "OPERATION_NOT_ALLOWED"
    assert user.refusal("VDI.set_read_only", disk, False)[0] == "OPERATION_NOT_ALLOWED"
    user.call("VBD.create", drive(teams.db, disk, "RO"))


@pytest.mark.parametrize("create", [working_snapshot, host_replica])
def test_a_snapshot_that_loses_a_disk_is_no_longer_used(teams: Teams, create: Any) -> None:
    user, snapshot = teams.user("anna", Role.VM_POWER_ADMIN, WEB), create(teams)
    user.call("VDI.destroy", teams.disk_of(snapshot))
    record = teams.pool.record("VM", snapshot)
    assert (record["working_snapshot"], record["replicates"]) == ({}, "")
    user.call("VM.destroy", snapshot)


def test_users_can_still_revert_to_a_working_snapshot_and_fail_over_to_another_host(
    teams: Teams,
) -> None:
    user = teams.user("admin", Role.VM_POWER_ADMIN)
    snapshot = working_snapshot(teams)
    user.call("VM.revert", snapshot)
    user.call("VM.fail_over", host_replica(teams))
    user.call("VM.destroy", snapshot)


def test_a_user_cannot_replace_the_tpm_of_a_site_replica(teams: Teams) -> None:
    user, (vm, _) = teams.user("anna", Role.VM_ADMIN, WEB), site_replica(teams)
    teams.pool.call("VM.set_HVM_boot_params", vm, {"firmware": "uefi"})
    vtpm = teams.pool.call("VTPM.create", vm, False)
    assert user.refusal("VTPM.set_contents", vtpm, "")[0] == DENIED
    assert user.refusal("VTPM.destroy", vtpm)[0] == DENIED


@pytest.mark.parametrize("is_complete", [False, True])
def test_only_an_operator_can_uninstall_a_site_replica(teams: Teams, is_complete: bool) -> None:
    vm = site_replica(teams)[is_complete]
    request = ("VM.uninstall", vm, teams.pool.call("VM.get_uninstalled_objects", vm))
    for name, role in (("admin", Role.VM_POWER_ADMIN), ("attic", Role.REPLICATOR)):
        assert teams.user(name, role).refusal(*request)[0] == DENIED
    teams.user("operator", Role.POOL_OPERATOR).call(*request)
    assert vm not in teams.pool.records("VM")


@pytest.mark.parametrize("create", [working_snapshot, host_replica])
def test_a_user_can_uninstall_a_vm_with_its_managed_snapshots(teams: Teams, create: Any) -> None:
    others = {*teams.pool.records("VDI")} - {teams.disk_of(teams.web)}
    user, _ = teams.user("anna", Role.VM_ADMIN, WEB), create(teams)
    user.call("VM.uninstall", teams.web, user.call("VM.get_uninstalled_objects", teams.web))
    teams.pool.wait(10.0)
    assert {*teams.pool.records("VDI")} == others
