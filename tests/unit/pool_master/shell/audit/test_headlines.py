"""The headline of an action names what the user has asked for, and not the pool's first step."""

import pytest

from pool_master.core.api.classes import method_table
from pool_master.core.schema.datamodel import MethodKind
from pool_master.core.state.protection.backup import BackupAction
from pool_master.shell.audit.headlines import INTRODUCTIONS, MAIN_EVENTS, METHOD_PHRASES
from pool_master.shell.audit.phrases import _BACKUP_PHRASES, _VERBS
from pool_master.shell.log.event_descriptions import describe
from tests.support.scopes import two_teams

# These methods accept an operation that has its own phrase, under another name.
SAME_AS = {
    "clone": "clone_live clone_replica clone_for_conversion",
    "snapshot": "create_working_snapshot",
    "create": "create_for_job create_for_restore",
    "restore": "complete_restore",
    "resize": "resize_online",
    "scan": "update",
    "unplug": "unplug_force",
    "pool_migrate": "apply_balance_recommendation",
}
OWN_EVENTS = ("VM_backup.", "VMSS.snapshot_now", "pool.eject", "host.evacuate")


def test_every_operation_has_a_phrase():
    verbs = {*_VERBS, *" ".join(SAME_AS[x] for x in SAME_AS if x in _VERBS).split()}
    methods = {name: x for name, (_, x) in method_table().items()}
    operations = [name for name, x in methods.items() if x.kind is MethodKind.OPERATION]
    others = [x for x in operations if x not in METHOD_PHRASES and not x.startswith(OWN_EVENTS)]
    assert [name for name in others if methods[name].name not in verbs] == []
    assert {*METHOD_PHRASES, *MAIN_EVENTS, *INTRODUCTIONS} <= methods.keys()
    assert _BACKUP_PHRASES.keys() == {*BackupAction}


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
    assert headline.startswith("failed to unpause web: ")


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
