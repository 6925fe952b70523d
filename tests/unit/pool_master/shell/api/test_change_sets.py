"""pool.apply_changes makes all its changes or none, each with the checks of its own method."""

import json
from collections.abc import Iterator
from typing import Any, Final

import pytest

from pool_master.core.api.change_sets import CHANGES_MAX, is_combinable
from pool_master.core.api.classes import CLASS_BY_NAME, method_table
from pool_master.core.log import events as ev
from pool_master.shell.api.caller import Caller
from pool_master.shell.http.calls import Failure
from shared.xenapi.enums import Role
from shared.xenapi.errors import XenApiError
from shared.xenapi.methods import APPLY_CHANGES
from tests.fuzz.method_calls import calls_on
from tests.support.facts import GIB, POOL, VM, a_pool, domain_observation, vm_created
from tests.support.scopes import WEB, Teams, two_teams
from tests.support.spec import Example, Outcome, bind, given
from tests.support.storage import (
    OTHER_VDI,
    SR,
    an_sr,
    vbd_created,
    vbd_record,
    vdi_created,
)
from tests.unit.pool_master.core.devices.vifs import a_vm_with_a_vif, answered
from tests.unit.pool_master.shell.api.callers import SESSION
from vmpool.client.changes import Changes

DENIED: Final = "RBAC_PERMISSION_DENIED"
RENAME: Final = ("VM.set_name_label", VM, "new")
PROTECT: Final = ("VM.set_ha_restart_priority", VM, "restart")


def request(*calls: tuple[Any, ...], expected: Any = (), force: bool = False) -> tuple[Any, ...]:
    changes = Changes(force)
    for call in calls:
        changes.add(*call)
    for each in expected:
        changes.expect(*each)
    return changes.call


def when(example: Example, *calls: tuple[Any, ...], **options: Any) -> Outcome:
    _, *values = request(*calls, **options)
    (model, _), (method, parameters) = method_table()[APPLY_CHANGES], bind(APPLY_CHANGES, *values)
    names: Any = {"method": APPLY_CHANGES, "label": APPLY_CHANGES, "command_id": ""}
    decide = Caller(session=SESSION, model=model, api_method=method, values=values, **names).decide
    assert decide is not None
    try:
        return Outcome(example, decide(example.pool, parameters, example.next_context("")), None)
    except XenApiError as error:
        return Outcome(example, [], error)


def code_of(outcome: Outcome) -> str:
    return outcome.refusal.wire_code if outcome.refusal else ""


@pytest.fixture
def teams() -> Iterator[Teams]:
    with two_teams() as made:
        yield made


def test_a_refused_change_leaves_the_earlier_ones_unmade(teams: Teams) -> None:
    admin, vm = teams.user("root2", Role.POOL_ADMIN), teams.web
    admin.call("VM.add_to_blocked_operations", vm, "destroy", "on")
    before, unprotect = admin.call("VM.get_record", vm), ("VM.remove_from_blocked_operations", vm)

    assert admin.refusal(*request((*unprotect, "destroy"), ("VM.resize", vm, 0, 2000)))
    assert admin.call("VM.get_record", vm) == before

    admin.call(*request((*unprotect, "destroy"), ("VM.resize", vm, 0, 2)))
    after = admin.call("VM.get_record", vm)
    assert (after["blocked_operations"], after["VCPUs_max"]) == ({}, 2)


def test_the_audit_log_has_a_line_for_each_change_even_if_a_host_completes_the_last(
    teams: Teams,
) -> None:
    admin, vm = teams.user("root2", Role.POOL_ADMIN), teams.web
    admin.call("VM.add_to_other_config", vm, "folder", "/old")
    admin.call("VM.start", vm, False, False)
    (vif,) = admin.call("VM.get_VIFs", vm)
    calls = (
        ("VM.add_to_other_config", vm, "folder", "/new"),
        ("VM.set_name_description", vm, "noted"),
        ("VIF.set_disconnected", vif, True),
    )

    admin.call(*request(*calls))

    entries = [
        x for x in admin.call("event.get_log", {"limit": "1000"}) if x["cause"] == APPLY_CHANGES
    ]
    lines = [x["message"] for x in entries if x["part"] == "start"]
    assert "the setting folder of web was changed from /old to /new" in lines
    assert any("the description of web" in line and "noted" in line for line in lines)


@pytest.mark.parametrize(
    ("role", "scope"),
    [
        (Role.VM_OPERATOR, ()),
        (Role.VM_ADMIN, ()),
        (Role.VM_OPERATOR, (WEB,)),
        (Role.VM_ADMIN, (WEB,)),
    ],
)
def test_a_change_is_denied_exactly_like_its_own_call(
    teams: Teams, role: Role, scope: tuple[str, ...]
) -> None:
    user, denials = teams.user("anna", role, *scope), set()
    for vm in (teams.web, teams.db) if scope else (teams.web,):
        record = teams.pool.record("VM", vm)
        parts = {"VM": vm, "VIF": record["VIFs"][0], "VBD": record["VBDs"][0]}
        parts |= {"pool": next(iter(teams.pool.records("pool"))), "network": teams.network}
        for name, *values in calls_on(teams, parts, {*parts}, Role.POOL_ADMIN):
            model, method = method_table()[name]
            direct = user.try_call(name, *values) if is_combinable(model.name, method) else None
            if isinstance(direct, Failure) and direct.description[0] in {DENIED, "HANDLE_INVALID"}:
                assert user.refusal(*request((name, *values))) == [*direct.description], name
                denials.add(name)
    assert {"VM.set_affinity", "VM.set_ha_restart_priority", "pool.set_default_SR"} <= denials


def test_a_scoped_user_changes_own_vms_but_cannot_leave_the_scope_or_probe_others(
    teams: Teams,
) -> None:
    anna, web, db = teams.user("anna", Role.VM_ADMIN, WEB), teams.web, teams.db
    teams.pool.call(
        "VM.add_to_other_config", web, "needs", uuid := teams.pool.record("VM", db)["uuid"]
    )
    rename, shown = (
        ("VM.set_name_label", web, "mine"),
        anna.call("VM.get_other_config", web)["needs"],
    )

    assert anna.refusal(*request(rename, ("VM.set_tags", web, [])))[0] == DENIED
    probe = request(rename, expected=[("VM", db, "power_state", "Halted")])
    assert anna.refusal(*probe) == ["HANDLE_INVALID", "VM", db]
    guess = request(rename, expected=[("VM", web, "other_config:needs", uuid)])
    assert anna.refusal(*guess)[0] == "CONCURRENT_CHANGE"
    assert anna.call("VM.get_name_label", web) == "web"

    anna.call(*request(rename, expected=[("VM", web, "other_config:needs", shown)]))
    assert anna.call("VM.get_name_label", web) == "mine"


@pytest.mark.parametrize(
    ("path", "shown", "is_current"),
    [
        ("tags", ["b", "a"], True),
        ("tags", ["a"], False),
        ("VCPUs_max", "2", True),
        ("VCPUs_max", 1, False),
        ("other_config:folder", "/shop", True),
        ("other_config:folder", None, False),
        ("other_config:absent", None, True),
        ("other_config:absent", "x", False),
    ],
)
def test_nothing_changes_unless_the_expected_values_are_current(
    path: str, shown: Any, *, is_current: bool
) -> None:
    vm = vm_created(tags=("a", "b"), VCPUs_max=2, other_config={"folder": "/shop"})
    outcome = when(given(*a_pool(), vm), RENAME, expected=[("VM", VM, path, shown)])
    if is_current:
        assert outcome.then_apply().vm().config.name_label == "new"
    else:
        outcome.then_refused("CONCURRENT_CHANGE", VM, path)


@pytest.mark.parametrize(
    "values",
    [
        [["["]],
        [["[]"]],
        [["[[]]"]],
        [["[" * 100_000]],
        [[json.dumps(["VM.start", VM, False, False])]],
        [[json.dumps([APPLY_CHANGES, []])]],
        [[json.dumps(["PBD.set_device_config", VM, {}])]],
        [[], ['["VM"]']],
        [[], [json.dumps(["VM", VM, "record", {}])]],
        [[], [json.dumps(["VM", VM, "tags:a", ""])]],
    ],
)
def test_a_malformed_request_is_invalid(values: list[Any]) -> None:
    model, (method, parameters) = CLASS_BY_NAME["pool"], bind(APPLY_CHANGES, *values)
    names: Any = {"method": APPLY_CHANGES, "label": APPLY_CHANGES, "command_id": ""}
    decide = Caller(session=SESSION, model=model, api_method=method, values=values, **names).decide
    example = given(*a_pool(), vm_created())
    assert decide is not None
    with pytest.raises(XenApiError, match=r"^INVALID_VALUE"):
        decide(example.pool, parameters, example.next_context(""))


def test_the_number_of_changes_is_limited() -> None:
    calls = [RENAME] * (CHANGES_MAX + 1)
    assert code_of(when(given(*a_pool(), vm_created()), *calls)) == "VALUE_NOT_SUPPORTED"


def test_only_the_last_change_may_need_a_host() -> None:
    example, vif = a_vm_with_a_vif()
    assert code_of(when(example, ("VIF.plug", vif), RENAME)) == "INVALID_VALUE"
    assert code_of(when(example, RENAME, ("VIF.plug", vif))) == ""


@pytest.mark.parametrize(
    ("code", "is_kept"), [("INTERNAL_ERROR", False), ("VM_PCI_BUS_FULL", True)]
)
def test_a_new_device_that_cannot_be_plugged_is_removed(code: str, *, is_kept: bool) -> None:
    example, vif = a_vm_with_a_vif()
    record = {"VM": VM, "network": example.pool.vifs[vif].config.network, "device": "1"}
    when(
        example, ("VIF.create", record | {"MAC": "02:00:00:00:00:0b"}), ("VIF.plug", "$0")
    ).then_apply()

    answered(example, domain_observation(), code)

    assert len(example.pool.vifs) == 1 + is_kept
    assert vif in example.pool.vifs


def a_vm_on_local_storage() -> Example:
    return given(*a_pool(), vm_created(), *an_sr(1), vdi_created(), vbd_created())


@pytest.mark.parametrize(
    ("call", "reason"),
    [
        (("VM.resize", VM, 0, 64), "host-1 has too few CPUs"),
        (("VM.resize", VM, 512 * GIB, 0), "host-1 has too little memory"),
        (("VBD.create", vbd_record(vdi=OTHER_VDI, userdevice="1")), "host-1 cannot access"),
        (
            ("VM.add_to_HVM_boot_params", VM, "firmware", "uefi"),
            "host-1 refuses the VM (the host has no UEFI",
        ),
    ],
)
def test_a_change_that_takes_the_last_host_needs_force(call: tuple[Any, ...], reason: str) -> None:
    far: Any = f"{SR}-far"
    example = a_vm_on_local_storage().and_given(*an_sr(2, sr=far), vdi_created(OTHER_VDI, sr=far))

    refusal = when(example, call).refusal

    assert refusal is not None
    assert refusal.description[:2] == ["VM_WOULD_NOT_START", VM]
    assert refusal.description[2].startswith(reason)
    when(example, call, force=True).then_apply()
    assert example.when_called("VM.start", VM, False, False).refusal is not None
    when(example, RENAME).then_apply()  # A VM that cannot start can still be edited.


@pytest.mark.parametrize("is_protected_first", [False, True])
def test_high_availability_does_not_make_a_halted_vm_unstartable(
    *, is_protected_first: bool
) -> None:
    example = a_vm_on_local_storage().and_given(ev.HaEnabled(pool=POOL, configuration={}))
    tolerate = ("pool.set_ha_host_failures_to_tolerate", POOL, 1)
    first, second = (PROTECT, tolerate) if is_protected_first else (tolerate, PROTECT)
    when(example, first).then_apply()

    assert code_of(when(example, second)) == "VM_WOULD_NOT_START"

    example.when_called(*second).then_apply()  # XenAPI's own method has no such check.
    assert example.when_called("VM.start", VM, False, False).refusal is not None
