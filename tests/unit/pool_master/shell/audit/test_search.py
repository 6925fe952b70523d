"""`event.search_log` searches the whole log, and gives each action the same headline everywhere."""

from datetime import datetime, timedelta

import pytest

from pool_master.core.rules.access.rights import Rights
from pool_master.shell.audit import index, queries, search
from shared.xenapi.enums import Role
from shared.xenapi.refs import NULL, role_ref
from tests.support.scopes import SECRET, WEB, two_teams
from vmpool.simulator.clients.client import Refused


@pytest.fixture(scope="module")
def teams():
    """A pool in which `bob` has renamed and deleted a VM, before much routine work."""
    with two_teams() as teams:
        call, bob = teams.pool.call, teams.user("bob", Role.POOL_ADMIN)
        doomed = bob.call("VM.clone", teams.db, "shop-2")
        bob.call("VM.set_name_label", doomed, "Old Shop")
        bob.call("VM.destroy", doomed)
        bob.call("VM.start", teams.web, False, False)
        assert bob.refusal("VM.start", teams.web, False, False)
        bob.call("Async.VM.pause", teams.db)
        call("VM.set_affinity", teams.web, NULL)
        here = call("VM.get_resident_on", teams.web)
        other = next(x for x in call("host.get_all") if x != here)
        sr = call(
            "SR.create", other, {"location": "/spare"}, 0, "spare", "", "file", "user", False, {}
        )
        call("VM.replicate", teams.web, other, sr, 60, 0)
        teams.pool.wait(400.0)
        yield teams


def rows(client, **filters):
    *found, end = client.call("event.search_log", filters)
    return found, end


def headlines(client, **filters):
    return [x["message"] for x in rows(client, **filters)[0] if x["row"] == "action"]


@pytest.mark.parametrize(
    "filters",
    [
        {"search": "OLD shop"},
        {"search": "sho, dele"},
        {"search": "bob deleted"},
        {"object": "shop-2"},
        {"object": "old shop", "user": "bob", "category": "change", "outcome": "success"},
    ],
)
def test_a_deleted_vm_is_found_on_the_first_page(teams, filters):
    assert "Old Shop was deleted" in headlines(teams.pool, limit="3", **filters)[:1]


@pytest.mark.parametrize("filters", [{"search": "hop"}, {"object": "shop"}, {"user": "bo"}])
def test_other_words_and_names_find_nothing(teams, filters):
    assert rows(teams.pool, **filters)[0] == []


def test_an_action_has_one_headline_under_every_filter(teams):
    (headline,) = (x for x in headlines(teams.pool) if x.startswith("started web"))
    for filters in ({"user": "bob"}, {"search": "running"}, {"outcome": "requested"}):
        assert headline in headlines(teams.pool, **filters)
    (failed,) = headlines(teams.pool, user="bob", outcome="failure")
    assert failed in headlines(teams.pool, user="bob")


def test_routine_work_is_counted_unless_it_is_asked_for_or_searched(teams):
    found, _ = rows(teams.pool, limit="500")
    collapsed = [x for x in found if x["row"] == "routine"]
    listed = {x["action"] for x in rows(teams.pool, routine="only", limit="500")[0]}
    shown = {x["action"] for x in found if x["row"] == "action"}
    assert sum(int(x["count"]) for x in collapsed) == len(listed) > 5
    assert listed.isdisjoint(shown)
    assert sum("snapshot" in x for x in headlines(teams.pool)) == 0
    assert sum("snapshot" in x for x in headlines(teams.pool, search="web")) > 5


def test_a_period_selects_its_actions(teams):
    (row, *_), _ = rows(teams.pool, search="old shop deleted")
    time, second = datetime.fromisoformat(row["time"]), timedelta(seconds=1)
    assert row["message"] in headlines(teams.pool, since=str(time), until=str(time + second))
    assert row["message"] not in headlines(teams.pool, since=str(time + second))
    assert headlines(teams.pool, until=str(time - timedelta(days=1))) == []


@pytest.mark.parametrize("limit", ["EVENTS_READ_MAX", "INDEX_PAGES_MAX"])
def test_a_search_that_is_cut_short_says_so_and_can_be_continued(teams, monkeypatch, limit):
    filters = {"search": "web", "category": "change"}
    end = {"before": str(teams.pool.call("event.get_current_id"))}
    expected, found, cuts = {*headlines(teams.pool, limit="500", **end, **filters)}, set(), []
    monkeypatch.setattr(index, "SEARCH_PAGE_EVENTS", 5)
    monkeypatch.setattr(search, limit, 3)
    while end["before"]:
        page, end = rows(teams.pool, before=end["before"], **filters)
        found |= {x["message"] for x in page if x["row"] == "action"}
        cuts.append(end["is_cut_short"])
    assert (found, cuts[0], cuts[-1]) == (expected, "true", "false")


def test_headlines_do_not_depend_on_the_size_of_a_read(teams, monkeypatch):
    end = str(teams.pool.call("event.get_current_id"))
    expected = rows(teams.pool, before=end)
    monkeypatch.setattr(search, "AUDIT_ROWS_MAX", 7)
    assert rows(teams.pool, before=end) == expected


def test_a_search_is_refused_instead_of_showing_incomplete_actions(teams, monkeypatch):
    monkeypatch.setattr(search, "ACTION_EVENTS_READ_MAX", 7)
    with pytest.raises(Refused, match="use a lower limit"):
        rows(teams.pool)
    assert headlines(teams.pool, limit="1")


def test_a_scoped_user_finds_only_visible_text(teams):
    anna = teams.user("anna", Role.VM_ADMIN, WEB)
    assert any(x.startswith("started web") for x in headlines(anna, search="web start"))
    nothing = rows(anna, search="unheard")
    for filters in ({"search": "shop"}, {"search": "db"}, {"object": "db"}, {"object": "shop-2"}):
        assert rows(anna, **filters) == nothing
    assert anna.refusal("event.get_log_status")


def test_a_scoped_user_sees_the_outcomes_of_visible_requests():
    with two_teams() as teams:
        call, anna = teams.pool.call, teams.user("anna", Role.VM_POWER_ADMIN, WEB)
        tasks = [call("Async.VM.start", vm, False, False) for vm in (teams.web, teams.db)]
        teams.pool.wait(10.0)
        tasks += [anna.call("Async.VM.unpause", teams.web), call("Async.VM.unpause", teams.db)]
        for task in tasks:  # As clients do.
            call("task.destroy", task)
        assert headlines(anna, search="start")[0].startswith("started web on ")
        assert headlines(anna, outcome="failure") == [
            "failed to unpause web: web is running, but must be paused"
        ]
        logged = anna.call("event.get_log", {"vm": teams.web, "type": "TaskSucceeded"})
        assert logged[-1]["message"].startswith("started web on ")
        everything = str([rows(anna, show=x, limit="500") for x in ("events", "steps")])
        assert SECRET not in everything
        assert teams.db not in everything


def test_a_scoped_user_sees_the_own_steps_of_a_hidden_action():
    with two_teams() as teams:
        call, anna = teams.pool.call, teams.user("anna", Role.VM_ADMIN, WEB)
        host = call("host.get_all")[0]
        for vm in (teams.web, teams.db, teams.new_vm("web2", tags=["web"])):
            call("VM.start_on", vm, host, False, False)
        call("host.evacuate", host)
        (headline,) = headlines(anna, search="migrate")
        assert sorted(x.split(" from ")[0] for x in headline.split("; ")) == [
            "migrated web",
            "migrated web2",
        ]
        found = [x["message"] for x in rows(anna, search="now runs")[0]]
        assert sorted(x.split()[0] for x in found if "now runs" in x) == ["web", "web2"]
        assert SECRET not in str(rows(anna, show="steps"))


def test_all_users_are_listed(teams):
    assert {"bob", "root"} <= {*teams.pool.call("event.get_log_status")["users"].split("\n")}


@pytest.mark.parametrize(
    "filters",
    [
        {"words": "x"},
        {"show": "all"},
        {"search": "a b c d e f g h i"},
        {"search": "***"},
        {"limit": "-1"},
    ],
)
def test_an_invalid_filter_is_refused(teams, filters):
    with pytest.raises(Refused, match="INVALID_VALUE"):
        rows(teams.pool, **filters)


@pytest.mark.parametrize("has_disks", [True, False])
def test_an_installation_is_one_action_with_its_settings_as_steps(has_disks):
    with two_teams() as teams:
        call, bob = teams.pool.call, teams.user("bob", Role.POOL_ADMIN)
        for vbd in () if has_disks else call("VM.get_VBDs", teams.db):
            call("VBD.destroy", vbd)
        call("VM.set_is_a_template", teams.db, True)
        record = {"name_label": "fresh", "name_description": "payroll"}
        bob.call("VM.install", teams.db, record, [], [], [], {}, {})
        (headline,) = headlines(teams.pool, user="bob", category="change")
        assert headline.endswith(" as fresh" if has_disks else "fresh was created")
        assert headlines(teams.pool, search="payroll") == [headline]
        bob.call("VM.install", teams.db, {"name_label": "plain"}, [], [], [], {}, {})
        assert len(headlines(teams.pool, user="bob", category="change")) == 2


def test_the_disks_and_the_seed_of_an_installation_are_its_steps():
    with two_teams() as teams:
        bob, seed = teams.user("bob", Role.POOL_ADMIN), {"user_data": "I2Nsb3VkLWNvbmZpZw=="}
        disks, options = [{"virtual_size": str(8 << 20)}], {"detect_OS": "true"}
        record = {"name_label": "new", "memory_static_max": str(256 << 20)}
        vm = bob.call("VM.install", NULL, record, disks, [], [], options, seed)
        assert headlines(teams.pool, user="bob") == ["new was created", "logged in"]
        steps = [x["message"] for x in rows(teams.pool, user="bob", show="steps")[0]]
        assert {"imported data into the disk new cloud-init", "inspected the disk new disk"} < {
            *steps
        }
        assert headlines(teams.pool, user="bob", category="data-access") == []
        bob.call("VDI.resize", teams.disk_of(vm), 16 << 20)
        assert headlines(teams.pool, user="bob")[0].startswith("resized the disk")


@pytest.mark.parametrize(
    ("broken", "expected"),
    [
        ("actions.phrase_of", "ran VM.start on web"),
        ("entries.describe", "VmStarted of web (no description, because of an internal error)"),
    ],
)
def test_a_description_that_raises_is_reported_and_its_entry_is_listed(
    monkeypatch, broken, expected
):
    with two_teams() as teams:
        monkeypatch.setattr(f"pool_master.shell.audit.{broken}", lambda *_: {}["missing"])
        teams.pool.call("VM.start", teams.web, False, False)
        found, end = rows(teams.pool, object="web", show="steps")
        assert expected in [x["message"] for x in found]
        assert not end["note"]
        teams.pool.wait(1.0)
        alerts = [x["body"] for x in teams.pool.records("message").values()]
        assert any("in the audit log: failed because of an internal error" in x for x in alerts)


def test_a_user_with_a_weak_password_is_neither_created_nor_deleted(teams):
    with pytest.raises(Refused):
        teams.pool.call("subject.create_user", "weakling", "password", role_ref(Role.READ_ONLY))
    assert headlines(teams.pool, search="weakling") == []


def test_a_scoped_listing_fails_instead_of_ending_early(teams, monkeypatch):
    anna = teams.user("berta", Role.VM_ADMIN, WEB)
    assert anna.call("event.get_log", {"limit": "5"})
    monkeypatch.setattr(queries, "SETTINGS_READ_MAX", 5)
    monkeypatch.setattr(queries, "SCOPED_READ_MAX", 10)
    monkeypatch.setattr(Rights, "hides", lambda _self, _ref: True)
    assert "outside your scope" in anna.refusal("event.get_log", {"vm": teams.web, "limit": "5"})[1]
