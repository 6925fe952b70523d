"""The headline of an action names what the user has asked for, and not the pool's first step."""

import re

import pytest

from pool_master.core.api.change_sets import is_edit
from pool_master.core.api.classes import method_table
from pool_master.core.schema.datamodel import MethodKind
from pool_master.core.state.protection.backup import BackupAction
from pool_master.shell.audit.headlines import INTRODUCTIONS, MAIN_EVENTS, METHOD_PHRASES
from pool_master.shell.audit.method_phrases import template_of
from pool_master.shell.audit.phrases import _BACKUP_PHRASES
from pool_master.shell.log.event_descriptions import describe
from shared.xenapi.advice import ADVICE, describe_error
from shared.xenapi.refs import NULL
from tests.support.scopes import SECRET, two_teams
from vmpool.client.changes import Changes


def test_every_method_with_a_task_has_a_phrase():
    methods = {name: x for name, (_, x) in method_table().items()}
    for name in (name for name, x in methods.items() if x.has_async):
        for has_object in (True, False):
            template = METHOD_PHRASES.get(name) or template_of(name, has_object=has_object)
            assert template.count("|") == 2, name
    assert {*METHOD_PHRASES, *MAIN_EVENTS, *INTRODUCTIONS} <= methods.keys()
    assert _BACKUP_PHRASES.keys() == {*BackupAction}


@pytest.mark.parametrize("code", ADVICE)
def test_the_cause_of_an_error_has_neither_its_code_nor_advice(code):
    cause = describe_error([code, *"abcdefgh"], str)
    assert not re.search(r"`|vmpool |[A-Z]+_[A-Z]+|\byour?\b", cause)


@pytest.fixture
def teams():
    with two_teams() as teams:
        teams.pool.call("VM.start", teams.web, False, False)
        yield teams


def headlines(teams, method, *values):
    after = str(teams.pool.call("event.get_current_id"))
    teams.pool.call(method, *values)
    teams.pool.wait(5.0)
    rows = teams.pool.call("event.search_log", {"after": after, "user": "root"})
    return [row["message"] for row in rows if row["row"] == "action"]


def test_a_change_of_a_running_guest_is_named_after_the_request(teams):
    (vif,) = teams.pool.call("VM.get_VIFs", teams.web)
    assert headlines(teams, "VIF.set_disconnected", vif, True) == [
        "changed the link state of network interface 0 of web"
    ]
    assert headlines(teams, "VM.resize", teams.web, 0, 2) == ["resized web"]


def test_a_refused_operation_has_its_verb(teams):
    (headline,) = headlines(teams, "Async.VM.unpause", teams.web)
    assert headline == "failed to unpause web: web is running, but must be paused"
    (headline,) = headlines(teams, "Async.VDI.destroy", teams.disk_of(teams.web))
    assert headline == "failed to delete the disk web: web is in use"


def test_a_setting_is_named_by_its_label(teams):
    assert headlines(teams, "VM.set_name_description", teams.web, "shop") == [
        "the description of web was set to shop"
    ]
    assert headlines(teams, "VM.set_name_description", teams.web, "shop") == [
        "the description of web was already shop"
    ]


def test_one_request_with_several_changes_is_one_row_with_all_values(teams):
    changes = Changes()
    changes.add("VM.set_order", teams.web, 3)
    changes.set_key("VM", teams.web, "other_config:folder", "/shop")
    assert headlines(teams, *changes.call) == [
        "the start order of web was changed from 0 to 3; the setting folder of web was set to /shop"
    ]


def test_a_change_that_a_long_headline_omits_is_a_step_of_its_search(teams):
    changes = Changes()
    for number in range(9):
        changes.set_key("VM", teams.web, f"other_config:k{number}", "x")
    (headline,) = headlines(teams, *changes.call)
    assert headline.endswith("; and 3 more")
    *rows, _ = teams.pool.call("event.search_log", {"search": "k8"})
    assert [x["message"] for x in rows] == [headline, "the setting k8 of web was set to x"]


def test_a_users_own_backup_run_is_one_row(teams):
    def back_up(*vms):
        call, store = teams.pool.call, "034d141b-43e0-42e2-9051-ab95db19e2f6"
        for vm in vms:
            snapshot = call("VM.create_working_snapshot", vm, "backup", store, False)
            name, uuid = call("VM.get_name_label", vm), call("VM.get_uuid", vm)
            call("message.create", "VM_BACKED_UP", 5, "VM", uuid, f"{name} was backed up.")
            call("VM.destroy", snapshot)

    after = str(teams.pool.call("event.get_current_id"))
    back_up(teams.web, teams.db)
    back_up(teams.web)
    teams.pool.call("VM.destroy", teams.pool.call("VM.snapshot", teams.web, "own"))
    *rows, _ = teams.pool.call("event.search_log", {"after": after, "user": "root"})
    assert [x["message"] for x in rows if x["row"] == "action"] == [
        "own (snapshot of web) was deleted",
        "took a snapshot of web as own",
        "web was backed up",
        f"web was backed up; {SECRET} was backed up",
    ]


def test_a_row_has_the_object_that_its_headline_names(teams):
    call, record = teams.pool.call, {"name_label": "new", "memory_static_max": str(256 << 20)}
    call("VM.install", NULL, record, [{"virtual_size": str(8 << 20)}], [], [], {}, {})
    host = call("host.get_all")[0]
    call("SR.create", host, {"location": "/spare"}, 0, "spare", "", "file", "user", False, {})
    *rows, _ = call("event.search_log", {"user": "root", "limit": "2"})
    objects = [(x["object_class"], x["object_name"]) for x in rows if x["row"] == "action"]
    assert objects == [("SR", "spare"), ("VM", "new")]


def test_a_network_is_named_instead_of_one_hosts_interface(teams):
    pif = teams.pool.call("PIF.get_all")[0]
    created = headlines(teams, "network.create_with_VLAN", {"name_label": "v10"}, pif, 10)
    assert created == ["the network v10 was created"]
    deleted = headlines(
        teams, "network.uninstall", *teams.pool.call("network.get_by_name_label", "v10")
    )
    assert deleted == ["the network v10 is being deleted on all hosts"]


def test_a_failover_is_not_named_after_its_snapshot(teams):
    call = teams.pool.call
    other = next(x for x in call("host.get_all") if x != call("VM.get_resident_on", teams.web))
    sr = call("SR.create", other, {"location": "/spare"}, 0, "spare", "", "file", "user", False, {})
    call("VM.replicate", teams.web, other, sr, 3_600, 0)
    teams.pool.wait(40.0)
    call("VM.hard_shutdown", teams.web)
    (replica,) = (
        x for x in call("VM.get_snapshots", teams.web) if " on " in call("VM.get_name_label", x)
    )
    (headline,) = headlines(teams, "VM.fail_over", replica)
    assert headline.startswith("failed over web to its replica")


def test_a_schedule_is_described_with_its_days_vms_and_retention():
    fields = {"target": "/b", "time": "02:00", "days": "mon", "tags": "web", "keep_monthly": 3}
    assert describe("BackupScheduleSet", {"name": "night", "schedule": fields}, str) == (
        "the backup schedule night was set: to /b, at 02:00 UTC on mon, for the tags web, "
        "keeping 7 daily, 4 weekly, 3 monthly"
    )


def test_a_change_of_the_machines_names_those_that_have_joined_or_left():
    old, new = ({x: {"name": f"host{x}", "needed": ""} for x in keys} for keys in ("12", "23"))
    fields = {"object_class": "pool", "ref": "p", "field": "machines", "old": old, "value": new}
    assert describe("FieldSet", fields, str) == (
        "the list of machines now has host3, and no longer has host1"
    )


def test_deletion_protection_is_called_by_its_name(teams):
    block = teams.web, "destroy"
    assert [
        *headlines(teams, "VM.add_to_blocked_operations", *block, "deletion protection is on"),
        *headlines(teams, "VM.remove_from_blocked_operations", *block),
    ] == [f"deletion protection was turned {x} for web" for x in ("on", "off")]


def test_a_changed_rule_is_named_however_many_rules_its_group_has(teams):
    rules = [f"in tcp {port},443" for port in range(10, 30)]
    group = teams.pool.call("security_group.create", {"name_label": "shop", "rules": rules})
    assert headlines(teams, "security_group.add_rules", group, "in udp 53") == [
        'the security group shop now allows "in udp 53"'
    ]
    assert headlines(teams, "security_group.set_rules", group, [*rules, "in icmp"]) == [
        'the security group shop now allows "in icmp", and no longer has "in udp 53"'
    ]


def test_a_setting_of_a_nic_names_its_vm_and_separates_the_members_of_a_list(teams):
    for name in ("a b", "c"):
        teams.pool.call("security_group.create", {"name_label": name})
    (vif,) = teams.pool.call("VM.get_VIFs", teams.db)
    assert headlines(teams, "VIF.set_security_groups", vif, ["a b", "c"]) == [
        f"the list of security groups of network interface 0 of {SECRET} was set to a b, c"
    ]


def test_no_setter_of_a_running_nic_is_called_a_connection():
    setters = {
        name
        for name, (_, x) in method_table().items()
        if name.startswith("VIF.") and is_edit(x) and x.kind is MethodKind.OPERATION
    }
    assert "VIF.set_security_groups" in setters
    assert setters - METHOD_PHRASES.keys() == set()


def test_a_refused_private_network_has_a_title(teams):
    (headline,) = headlines(teams, "Async.network.create_private", {"name_label": "back"})
    assert headline.startswith("failed to create a private network: ")


def test_a_vm_with_a_blank_name_is_shown_by_its_uuid(teams):
    teams.pool.call("VM.set_name_label", teams.web, " ")
    uuid = teams.pool.call("VM.get_uuid", teams.web)
    assert headlines(teams, "VM.pause", teams.web)[0].startswith(f"paused {uuid}")
