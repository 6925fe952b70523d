"""Even the highest scoped role cannot change or discover VMs outside its scope (I32).

It learns neither their references, UUIDs nor names. API methods and HTTP routes come from the API's
registries, so new ones are tested automatically. An object counts as foreign if the test created it
for another user, however the product classifies it.
"""

import asyncio
from collections.abc import Iterator
from typing import Final

import pytest
from starlette.routing import Route

from pool_master.core.api.accounts.roles import HTTP_ROLES
from pool_master.core.api.classes import method_table
from pool_master.core.api.guards.scoped_access import SCOPED_PERMISSIONS
from pool_master.core.state.pool import TABLE_OF_CLASS
from pool_master.shell.http.calls import Success
from shared.xenapi.enums import Role
from tests.fuzz.scope_attacks import LEFT_OUT, Attack, at_once, calls_of
from tests.fuzz.site_attacks import CALLS, all_of_http, asked
from tests.support.scopes import WEB, two_teams

PARAMETERS: Final = ("ref", "uuid", "vm", "vdi")


@pytest.fixture
def attack() -> Iterator[Attack]:
    with two_teams() as teams:
        made = Attack(teams)
        teams.learn()
        yield made


@pytest.mark.parametrize("prefix", ["", "Async."])
def test_no_method_changes_or_discloses_foreign_objects(attack: Attack, prefix: str) -> None:
    told, answered, own = [], set(), attack.own()
    for name, (_, message) in method_table().items():
        if name in LEFT_OUT or (prefix and not message.has_async):
            continue
        for values in calls_of(attack, message, own):
            answer = attack.anna.try_call(prefix + name, *values)
            if isinstance(answer, Success):
                answered.add(name)
            if found := attack.told(answer, values):
                told.append((name, values, found))
        if name in SCOPED_PERMISSIONS and (prefix or message.decide is not None):
            attack.teams.pool.wait(5.0)
            assert attack.told(attack.anna.call("task.get_all_records"), "") == [], name
            own = attack.own()
    assert told == []
    assert {"VM.start", "VM.clone", "VBD.destroy"} <= answered
    # Nor may her calls have ordered anything that the pool or a job does later.
    attack.teams.pool.wait(60.0)
    assert attack.teams.pool.call("task.get_jobs") == []
    assert not any(record.get("job") for _, record in attack.objects().values())
    after = attack.of_others()
    assert after == attack.before
    attack.teams.assert_well("Anna's calls")


def test_no_list_event_or_log_contains_foreign_objects(attack: Attack) -> None:
    anna = attack.anna
    anna.call("VM.start", attack.teams.web, False, False)
    answers = {name: anna.call(f"{name}.get_all_records") for name in TABLE_OF_CLASS}
    answers["events"] = anna.call("event.from", ["*"], "", 0.0)
    answers["tables"] = anna.call("event.get_tables", {name: [] for name in TABLE_OF_CLASS})
    answers["log"] = anna.call("event.get_log", {"limit": "1000"})
    assert {name: found for name, x in answers.items() if (found := attack.told(x, ""))} == {}
    assert all(attack.teams.web in str(answers[x]) for x in ("host", "events", "tables", "log"))


def test_a_scoped_user_gets_no_inclusion_proof(attack: Attack) -> None:
    """A proof contains the stored event, which cannot be redacted."""
    (*_, own) = attack.anna.call("event.get_log", {"ref": attack.teams.web})
    assert "RBAC_PERMISSION_DENIED" in str(attack.anna.try_call("event.get_proof", own["sequence"]))


def test_no_route_changes_or_discloses_foreign_objects(
    attack: Attack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(asyncio, "to_thread", at_once)
    teams, app = attack.teams, all_of_http(attack.teams)
    routes = [each for each in app.routes if isinstance(each, Route) and each.path not in CALLS]
    assert len(routes) > 15
    foreign = [x for ref, (_, record) in attack.foreign.items() for x in (ref, record["uuid"])]
    # An import that breaks off spoils its disk, so that is not the one of the VM that is exported.
    own = {"vdi": attack.own()["VDI"], "vm": teams.web, "ref": teams.web}
    plain = {"session_id": attack.anna.session, "start": "0", "host": "true", "host_uuid": "all"}
    answered = set()
    for route in routes:
        for method in (route.methods or {"GET"}) - {"HEAD", "OPTIONS"}:
            for query in ({}, {"all": "true"}, own):
                status, body = teams.pool.run(asked(app, method, route.path, plain | query))
                assert attack.told(body, "") == [], f"{method} {route.path} {query}"
                answered.add((route.path, status))
            for victim in foreign:
                named = dict.fromkeys(PARAMETERS, victim)
                for query in (
                    named,
                    {**own, "base": victim},
                    {"vm_uuid": victim},
                    {**own, "task_id": victim},
                ):
                    status, body = teams.pool.run(asked(app, method, route.path, plain | query))
                    assert attack.told(body, victim) == [], f"{method} {route.path} {query}"
                    if query is named and status < 400:
                        public = teams.pool.run(asked(app, method, route.path, {}))
                        assert public[0] == status, f"{method} {route.path} {query}"
    assert {("/export_metadata", 200), ("/rrd_updates", 200), ("/metrics", 403)} <= answered
    assert attack.of_others() == attack.before


def test_every_method_that_scoped_roles_may_call_exists() -> None:
    assert SCOPED_PERMISSIONS - {*method_table(), *HTTP_ROLES} == set()


def test_a_scoped_user_can_import_a_nic_but_cannot_create_its_network() -> None:
    with two_teams() as teams:
        anna = teams.user("anna", Role.VM_ADMIN, WEB)
        known = teams.pool.record("network", teams.network)["name_label"]
        anna.call("VM.import_VIF", teams.web, "1", {"name_label": known})
        refusal = anna.refusal("VM.import_VIF", teams.web, "2", {"name_label": "dmz"})
        assert "creating the network dmz" in refusal[-1]
