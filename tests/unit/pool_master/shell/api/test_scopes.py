"""What users with scoped roles can do, and who can change their scopes (I32)."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

import msgspec
import pytest

from pool_master.core.log.events import Event
from pool_master.core.log.ha_events import VmRestartScheduled
from pool_master.core.rules.access.rights import effective_scoped_grants
from pool_master.core.schema.restart_causes import RestartCause
from pool_master.core.state.subject import Grant
from pool_master.shell.log.writer import Proposal
from shared.forecast.summary import (
    CaseSummary,
    ForecastReport,
    ForecastSummary,
    VmPrediction,
    vm_key,
)
from shared.protocol.codec import datetime_from_us
from shared.xenapi.enums import Role
from shared.xenapi.refs import NULL, VmRef, role_ref
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT
from tests.fuzz.pools import NEW_DISK, NEW_DRIVE
from tests.support.facts import ALICE
from tests.support.scopes import WEB, Teams, User, two_teams
from vmpool.simulator.clients.client import NEW_VM, Refused

DENIED: Final = "RBAC_PERMISSION_DENIED"
NOTHING: Final = "OpaqueRef:0e6f3a52-6c1f-4a53-8f0e-6f5a5d1d9f10"


@pytest.fixture
def teams() -> Iterator[Teams]:
    with two_teams() as made:
        yield made


def vms_of(user: User) -> set[str]:
    records = user.call("VM.get_all_records").items()
    return {ref for ref, x in records if not (x["is_default_template"] or x["is_control_domain"])}


def with_grants(teams: Teams, *grants: Grant) -> User:
    """Return a user who has these roles, as if from several groups of an LDAP directory."""
    user = teams.user("carl", Role.READ_ONLY)
    held = teams.api.sessions._entries[user.session]  # type: ignore[index]
    limited = effective_scoped_grants(grants)
    held.session = replace(held.session, role=limited[0].role, grants=limited)
    return user


def new_group(teams: Teams) -> tuple[str, str]:
    group = teams.pool.call("VM_group.create", {"name_label": "shop", "placement": "normal"})
    return group, f"group:{teams.pool.call('VM_group.get_uuid', group)}"


def test_the_role_limits_the_methods_and_the_scope_the_objects(teams: Teams) -> None:
    anna = teams.user("anna", Role.VM_OPERATOR, WEB)
    anna.call("VM.start", teams.web, False, False)
    assert vms_of(anna) == {teams.web}
    assert anna.refusal("VM.destroy", teams.web)[0] == DENIED
    assert anna.refusal("host.add_tags", teams.thief_ref, "mine")[0] == DENIED
    permissions = anna.call("session.get_rbac_permissions", anna.session)
    assert "vm.start" in permissions
    assert {"host.add_tags", "session.create_historical"}.isdisjoint(permissions)


def test_a_hidden_vm_is_answered_like_one_that_does_not_exist(teams: Teams) -> None:
    anna, uuid = teams.user("anna", Role.VM_OPERATOR, WEB), teams.pool.call("VM.get_uuid", teams.db)
    for ref in (teams.db, NOTHING):
        assert anna.refusal("VM.get_record", ref) == ["HANDLE_INVALID", "VM", ref]
        assert anna.refusal("VM.start", ref, False, False) == ["HANDLE_INVALID", "VM", ref]
        task = anna.call("Async.VM.start", ref, False, False)
        assert anna.call("task.get_error_info", task)[:2] == ["HANDLE_INVALID", "VM"]
    assert anna.refusal("VM.get_by_uuid", uuid) == ["UUID_INVALID", "VM", uuid]


def test_a_folder_includes_those_below_it_and_no_others(teams: Teams) -> None:
    paths = ("/shop", "/shop/web/", "/shopping", "/other/shop")
    made = [teams.new_vm(path, other_config={"folder": path}) for path in paths]
    anna = teams.user("anna", Role.VM_OPERATOR, "folder:shop/")
    assert vms_of(anna) == {*made[:2]}
    anna.call(
        "VM.set_other_config",
        made[0],
        {**anna.call("VM.get_other_config", made[0]), "folder": "/shop/db"},
    )


def test_tasks_alerts_and_snapshots_go_with_their_vm(teams: Teams) -> None:
    call, anna = teams.pool.call, teams.user("anna", Role.READ_ONLY, "tag:db")
    snapshot = call("VM.snapshot", teams.web, "before")
    task = call("Async.VM.start", teams.web, False, False)
    alert = call("message.create", "NOTE", "3", "VM", call("VM.get_uuid", teams.web), "")
    parts = {"VM": snapshot, "task": task, "message": alert, "VDI": teams.disk_of(snapshot)}
    assert not any(ref in anna.call(f"{name}.get_all") for name, ref in parts.items())
    call("VM.add_tags", teams.web, "db")
    assert all(ref in anna.call(f"{name}.get_all") for name, ref in parts.items())


@pytest.mark.parametrize("scope", [(), (WEB,)], ids=["pool-wide", "scoped"])
def test_an_administrator_of_vms_cannot_resolve_an_alert(
    teams: Teams, scope: tuple[str, ...]
) -> None:
    call, anna = teams.pool.call, teams.user("anna", Role.VM_ADMIN, *scope)
    uuid = call("VM.get_uuid", teams.web)
    alert = call("message.create", "VM_FILESYSTEM_FULL", "3", "VM", uuid, "")
    for request in (
        ("message.create", "VM_FILESYSTEM_OK", "4", "VM", uuid, ""),
        ("message.resolve", "VM_FILESYSTEM_FULL", uuid),
    ):
        assert anna.refusal(*request)[0] == "RBAC_PERMISSION_DENIED"
    assert call("message.get_record", alert)["status"] == "active"


def test_only_a_pool_admin_changes_the_fields_that_define_scopes(teams: Teams) -> None:
    (group, selector), web, db = new_group(teams), teams.web, teams.db
    anna = teams.user("anna", Role.VM_ADMIN, WEB, "folder:/shop", selector)
    loose = anna.call("VDI.create", {**NEW_DISK, "SR": teams.pool.sr})
    operator = teams.user("otto", Role.POOL_OPERATOR)
    changes: list[tuple[Any, ...]] = [
        ("VM.add_tags", db, "web"),
        ("VM.set_tags", web, []),
        ("VM.add_to_other_config", db, "folder", "/shop/db"),
        ("VM.set_other_config", db, {"folder": "//shop"}),
        ("VM.set_groups", db, [group]),
        ("VM_group.destroy", group),
        ("VDI.remove_from_other_config", loose, "scope"),
    ]
    assert {operator.refusal(*change)[0] for change in changes} == {DENIED}
    assert anna.refusal("VM.remove_tags", web, "web")[0] == DENIED
    anna.call("VM.add_tags", web, "other")
    operator.call("VM.add_to_other_config", db, "folder", "/elsewhere")
    teams.user("root2", Role.POOL_ADMIN).call("VM.add_tags", db, "web")
    assert vms_of(anna) == {web, db}


def test_a_scope_does_not_include_nested_tags(teams: Teams) -> None:
    teams.pool.call("VM.add_tags", teams.db, "web/db")
    assert vms_of(teams.user("anna", Role.VM_OPERATOR, WEB)) == {teams.web}


def test_a_revert_changes_nobodys_rights(teams: Teams) -> None:
    call, anna = teams.pool.call, teams.user("anna", Role.VM_OPERATOR, WEB, "folder:/shop")
    call("VM.add_to_other_config", teams.web, "folder", "/shop")
    snapshot = call("VM.snapshot", teams.web, "while it was Anna's")
    call("VM.remove_from_other_config", teams.web, "folder")
    call("VM.set_tags", teams.web, ["db"])
    bert = teams.user("bert", Role.VM_POWER_ADMIN, "tag:db")
    bert.call("VM.revert", snapshot)
    assert vms_of(anna) == set()
    assert teams.web in vms_of(bert)


def test_a_revert_deletes_no_disk_that_was_taken_away(teams: Teams) -> None:
    anna, disk = teams.user("anna", Role.VM_POWER_ADMIN, WEB), teams.disk_of(teams.web)
    snapshot = anna.call("VM.snapshot", teams.web, "before")
    teams.pool.call("VBD.destroy", *teams.pool.call("VM.get_VBDs", teams.web))
    assert anna.refusal("VM.revert", snapshot)[0] == DENIED
    assert disk in teams.pool.records("VDI")


@pytest.mark.parametrize("kind", ["tag", "folder", "group"])
def test_new_vms_are_only_in_the_scope_of_their_creator(teams: Teams, kind: str) -> None:
    selector = {"tag": "tag:new", "folder": "folder:/new", "group": new_group(teams)[1]}[kind]
    anna = teams.user("anna", Role.VM_ADMIN, selector)
    bert = teams.user("bert", Role.VM_ADMIN, "tag:db", "folder:/db")
    first = anna.call("VM.create", {**NEW_VM, "tags": ["db"], "other_config": {"folder": "/db"}})
    disk = anna.call("VDI.create", {**NEW_DISK, "SR": teams.pool.sr})
    anna.call("VBD.create", {**NEW_DRIVE, "VM": first, "VDI": disk})
    assert vms_of(bert) == {teams.db}
    teams.pool.call("VM.add_tags", first, "db")
    template = next(x for x in teams.templates if teams.pool.call("VM.get_is_default_template", x))
    made = {anna.call("VM.clone", template, "fresh"), anna.call("VM.clone", first, "second")}
    assert vms_of(anna) == {first, *made}
    assert vms_of(bert) == {teams.db, first}


def test_a_detached_disk_stays_in_scope_until_another_vm_has_it(teams: Teams) -> None:
    call, anna = teams.pool.call, teams.user("anna", Role.VM_ADMIN, WEB)
    disk = teams.disk_of(teams.web)
    anna.call("VM.destroy", teams.web)
    copy = anna.call("VDI.clone", disk, {})
    assert {*anna.call("VDI.get_all")} == {disk, copy}
    assert anna.call("VDI.get_parent", copy) == NULL
    call(
        "VBD.destroy",
        call("VBD.create", {**NEW_DRIVE, "userdevice": "1", "VM": teams.db, "VDI": disk}),
    )
    assert anna.call("VDI.get_all") == [copy]
    anna.call("VDI.destroy", copy)


def test_uninstalling_needs_the_role_for_each_confirmed_object(teams: Teams) -> None:
    anna = with_grants(teams, Grant(Role.VM_ADMIN, (WEB,)), Grant(Role.READ_ONLY))
    own = anna.call("VM.get_uninstalled_objects", teams.web)
    disks = [*own[teams.web], teams.disk_of(teams.db)]
    for foreign in ({teams.db: disks[:0]}, {teams.web: disks}):
        assert anna.refusal("VM.uninstall", teams.web, own | foreign)[0] == DENIED
    ((disk, task),) = anna.call("VM.uninstall", teams.web, own).items()
    teams.pool.wait(10.0)
    assert anna.call("task.get_status", task) == "success"
    assert disk not in teams.pool.records("VDI")


def test_a_disk_that_an_uninstalled_vm_shared_with_its_snapshot_stays_in_scope(
    teams: Teams,
) -> None:
    anna, disk = teams.user("anna", Role.VM_POWER_ADMIN, WEB), teams.disk_of(teams.web)
    snapshot = anna.call("VM.snapshot", teams.web, "before")
    teams.pool.call("VBD.create", {**NEW_DRIVE, "userdevice": "1", "VM": snapshot, "VDI": disk})
    anna.call("VM.uninstall", teams.web, anna.call("VM.get_uninstalled_objects", teams.web))
    teams.pool.wait(10.0)
    assert anna.call("VDI.get_all") == [disk]


def test_a_disk_shared_with_a_hidden_vm_is_read_only(teams: Teams) -> None:
    anna, disk = teams.user("anna", Role.VM_ADMIN, WEB), teams.disk_of(teams.web)
    (own,) = anna.call("VDI.get_VBDs", disk)
    anna.call("VBD.set_mode", own, "RO")
    teams.pool.call("VBD.create", {**NEW_DRIVE, "userdevice": "1", "VM": teams.db, "VDI": disk})
    assert anna.refusal("VBD.set_mode", own, "RW")[0] == DENIED
    assert len(anna.call("VDI.get_VBDs", disk)) == 1
    assert anna.refusal("VDI.resize", disk, "8388608")[0] == DENIED


def test_each_role_counts_in_its_own_scope(teams: Teams) -> None:
    carl = with_grants(teams, Grant(Role.VM_OPERATOR, ("tag:db",)), Grant(Role.VM_ADMIN, (WEB,)))
    carl.call("VM.set_name_label", teams.web, "renamed")
    carl.call("VM.add_to_other_config", teams.db, "XenCenter.CustomFields.owner", "carl")
    drive = {**NEW_DRIVE, "userdevice": "1", "VM": teams.web, "VDI": teams.disk_of(teams.db)}
    assert carl.refusal("VBD.create", drive)[0] == DENIED
    assert carl.refusal("VM.add_to_other_config", teams.db, "auto_poweron", "true")[0] == DENIED


def test_pool_wide_read_access_combines_with_a_scoped_role(teams: Teams) -> None:
    carl = with_grants(teams, Grant(Role.READ_ONLY), Grant(Role.VM_OPERATOR, (WEB,)))
    assert teams.db in vms_of(carl)
    carl.call("SR.get_usage", teams.pool.sr)
    carl.call("VM.start", teams.web, False, False)
    assert carl.refusal("VM.start", teams.db, False, False)[0] == DENIED
    assert carl.refusal("SR.add_tags", teams.pool.sr, "mine")[0] == DENIED


def test_a_waiting_call_is_authorized_again_when_it_runs(teams: Teams) -> None:
    call, anna = teams.pool.call, teams.user("anna", Role.VM_OPERATOR, WEB)
    anna.call("VM.start", teams.web, False, False)
    anna.call("Async.VM.clean_reboot", teams.web)
    task = anna.call("Async.VM.pause", teams.web)
    assert teams.pool.record("task", task)["status"] == "pending"
    teams.user("root2", Role.POOL_ADMIN).call("VM.set_tags", teams.web, [])
    teams.pool.wait(60.0)
    assert call("task.get_error_info", task)[0] == "HANDLE_INVALID"
    assert call("VM.get_power_state", teams.web) == "Running"


def test_a_scope_is_checked_and_ends_the_sessions(teams: Teams) -> None:
    call, anna = teams.pool.call, teams.user("anna", Role.VM_OPERATOR, WEB)
    (subject,) = anna.call("subject.get_all")
    for wrong in ("web", "tag:", "folder:/", "group:shop"):
        with pytest.raises(Refused, match="INVALID_VALUE"):
            call("subject.set_scope", subject, [wrong])
    with pytest.raises(Refused, match="OPERATION_NOT_ALLOWED"):
        call("subject.add_to_roles", subject, role_ref(Role.POOL_OPERATOR))
    with pytest.raises(Refused, match="OPERATION_NOT_ALLOWED"):
        teams.user("otto", Role.POOL_OPERATOR, WEB)
    token = anna.call("event.from", ["vm"], "", 0.0)["token"]
    for scope in (["tag:db"], []):
        call("subject.set_scope", subject, scope)
        assert anna.refusal("VM.get_all")[0] == "SESSION_INVALID"
        anna.log_in()
        assert anna.refusal("event.from", ["vm"], token, 0.0) == ["EVENTS_LOST"]


def test_the_log_names_no_hidden_vm_that_has_used_a_visible_disk(teams: Teams) -> None:
    call, anna = teams.pool.call, teams.user("anna", Role.READ_ONLY, WEB)
    call("VM.set_name_label", teams.db, "secret-project")
    call("VM.set_name_description", teams.web, teams.db)
    (vbd,) = [x for x in call("VM.get_VBDs", teams.web) if call("VBD.get_type", x) == "Disk"]
    record = call("VBD.get_record", vbd)
    call("VBD.destroy", call("VBD.create", record | {"VM": teams.db, "userdevice": "5"}))
    call("VDI.set_name_description", record["VDI"], "shared")
    uuid = call("VM.get_uuid", teams.db)

    assert "secret-project" in str(call("event.get_log", {"ref": record["VDI"]})[-1])
    seen = str(anna.call("event.get_log", {"limit": "1000"}))
    assert "shared" in seen
    assert not [each for each in ("secret-project", uuid, teams.db) if each in seen]
    for vm in (uuid, teams.db):
        assert call("event.get_log", {"vm": vm})
        assert anna.call("event.get_log", {"vm": vm}) == []


def test_the_log_is_read_in_full_pages_of_visible_entries(teams: Teams) -> None:
    anna = teams.user("anna", Role.READ_ONLY, WEB)
    for number in range(5):
        for vm in (teams.web, teams.db):
            teams.pool.call("VM.set_name_description", vm, str(number))
    last = anna.call("event.get_log", {"before": str(10**9), "limit": "3"})
    assert [event["refs"] for event in last] == [teams.web] * 3
    assert anna.call("event.get_log", {"after": last[0]["sequence"]}) == last[1:]
    assert anna.call("event.get_log", {"ref": teams.db}) == []


def test_the_daily_forecast_shows_only_the_vms_in_the_scope(teams: Teams) -> None:
    vms = tuple(VmPrediction(vm_key(vm), 30, 60) for vm in (teams.web, teams.db))
    summary = ForecastSummary(machines=(CaseSummary("host1", vms),))
    pool = teams.pool.call("pool.get_all")[0]
    teams.pool.call("pool.enable_ha", [], {})
    teams.pool.call("pool.ha_request_forecast")
    (job,) = teams.pool.call("task.get_jobs")
    result = msgspec.json.encode(ForecastReport(summary=summary)).decode()
    teams.pool.call("task.end_job", job["id"], "", [], result)
    anna = teams.user("anna", Role.VM_OPERATOR, WEB)
    assert teams.pool.call("pool.ha_get_forecast").keys() == {pool, teams.web, teams.db}
    assert anna.call("pool.ha_get_forecast").keys() == {pool, teams.web}
    assert anna.refusal("pool.ha_request_forecast")[0] == DENIED


def test_the_pending_restarts_are_those_of_the_vms_in_the_scope(teams: Teams) -> None:
    anna, services = teams.user("anna", Role.VM_OPERATOR, WEB), teams.api.leader.services
    assert services is not None
    events: list[Event] = [
        VmRestartScheduled(
            vm=VmRef(vm), cause=RestartCause.CRASH, not_before_us=2**52, is_unconditional=True
        )
        for vm in (teams.web, teams.db)
    ]
    teams.pool.run(services.writer.submit(Proposal(lambda _: events, ALICE, "crashes", "test")))
    assert teams.pool.call("pool.ha_get_pending_restarts").keys() == {teams.web, teams.db}
    assert anna.call("pool.ha_get_pending_restarts").keys() == {teams.web}


def test_a_vm_admin_changes_the_mac_addresses_of_own_vms_only(teams: Teams) -> None:
    anna, mac = teams.user("anna", Role.VM_ADMIN, WEB), "02:00:00:00:00:77"
    own, hidden = (teams.pool.record("VM", vm)["VIFs"][0] for vm in (teams.web, teams.db))
    anna.call("VIF.set_MAC", own, mac)
    assert anna.refusal("VIF.set_MAC", hidden, mac) == ["HANDLE_INVALID", "VIF", hidden]
    teams.pool.call("VIF.set_locking_mode", own, "locked")
    assert anna.refusal("VIF.set_MAC", own, "")[0] == DENIED
    assert anna.call("VIF.get_MAC", own) == mac


def test_the_protection_of_a_hidden_vm_is_hidden(teams: Teams) -> None:
    (pool,) = teams.pool.records("pool")
    teams.pool.call("pool.set_backup_schedule", pool, {"target": "/srv/backups"})
    made = {
        f"{datetime_from_us(teams.pool.cluster.masters[0].pool.time_us):{RESTORE_POINT_FORMAT}}": "untested"
    }
    for vm in (teams.web, teams.db):
        teams.pool.call("VM_backup.introduce", teams.pool.call("VM.get_uuid", vm), "x", made)
    anna = teams.user("anna", Role.VM_OPERATOR, WEB)
    assert {*teams.pool.call("VM.get_protections")} == {teams.web, teams.db}
    for asked in ([], [teams.web, teams.db]):
        assert anna.call("VM.get_protections", asked) == {teams.web: ["backup"]}
    assert anna.refusal("pool.get_last_failover")[0] == DENIED
