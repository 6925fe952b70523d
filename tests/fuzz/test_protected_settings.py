"""No API method lets a role change a setting whose setter refuses that role (I37).

The settings and methods come from the API's registries, so new ones are tested automatically.
"""

import random
from collections.abc import Iterator
from typing import Any, Final, get_origin

import pytest

from pool_master.core.api.classes import CLASS_BY_NAME, CLASSES, method_table
from pool_master.core.rules.access.protected_settings import (
    RESTRICTIONS,
    ProtectedSetting,
    protected_settings,
)
from pool_master.core.schema.datamodel import MANDATORY, ApiMethod, Kind, Parameter
from pool_master.core.schema.default_records import IMPORTED_RECORD
from pool_master.core.schema.marshal import constructor_type
from pool_master.core.state.network import VifConfig
from pool_master.core.state.vm import VmConfig
from pool_master.shell.http.calls import Success
from shared.xenapi.enums import Role
from shared.xenapi.refs import NULL, derive
from tests.fuzz.pools import typed
from tests.support.scopes import WEB, Teams, User, two_teams
from vmpool.simulator.clients.client import NEW_VM

DENIED: Final = "RBAC_PERMISSION_DENIED"
SETTINGS: Final = {
    name: [x for x in protected_settings(record) if x.default is not MANDATORY]
    for name, record in (("VM", VmConfig), ("VIF", VifConfig))
}
# Power operations maintain this field, and every constructor clears it.
MAINTAINED: Final = {("VM", "ha_always_run")}

# The settings that these methods take from no role.
NEVER_COPIED: Final = {
    "VM.import_record": ("PCI_bus", "other_config:pci"),
    "VM.prepare_replica": ("affinity", "PCI_bus", "other_config:pci", "other_config:pci-groups"),
}


@pytest.fixture(scope="module")
def teams() -> Iterator[Teams]:
    with two_teams() as running:
        yield running


def record_parameters(message: ApiMethod) -> Iterator[tuple[Parameter, str]]:
    """Yield the parameters that are records or sets of records, each with its class."""
    for parameter in message.parameters:
        item = parameter.type.item or parameter.type
        if item.kind is Kind.RECORD:
            yield parameter, item.name


def test_a_field_declares_the_role_of_its_setter_if_a_lower_role_can_pass_the_field() -> None:
    undeclared = set()
    for _, message in method_table().values():
        for parameter, class_name in record_parameters(message):
            assert message.request is not None
            record = constructor_type(message.request, parameter.name)
            if get_origin(record) is dict:  # VM.install passes it to VM.create and the setters.
                continue
            for name in getattr(record, "__args__", (record,))[0].__struct_fields__:
                field = CLASS_BY_NAME[class_name].field(name)
                setters = (f"{class_name}.{verb}_{name}" for verb in ("set", "add", "add_to"))
                roles = [method_table()[x][1].role for x in setters if x in method_table()]
                assert field is not None
                if roles and not message.role.includes(roles[0]) and field.role is not roles[0]:
                    undeclared.add((class_name, name))
    assert undeclared == MAINTAINED


def test_a_setter_has_the_role_that_its_field_declares() -> None:
    for model in CLASSES:
        for field in model.fields:
            if field.role and (found := method_table().get(f"{model.name}.set_{field.name}")):
                assert found[1].role is field.role, field.name


def test_a_user_who_may_order_a_restore_may_set_everything_that_it_restores() -> None:
    """The job runner restores as a pool-admin, so it must give this user nothing more."""
    role = method_table()["VM_backup.restore"][1].role
    assert all(role.includes(x.role) for settings in SETTINGS.values() for x in settings)


def unusual(teams: Teams, class_name: str, setting: ProtectedSetting) -> Any:
    """Return a valid value of a setting that differs from its default."""
    host, record = next(iter(teams.pool.records("host").items()))
    if not teams.pool.records("PCI_group"):
        teams.pool.call("PCI_group.create", {"name_label": "GPUs"})
    if not teams.pool.records("security_group"):
        teams.pool.call("security_group.create", {"name_label": "web"})
    known = {
        "security_groups": ["web"],
        "PCI_bus": "0000:03:00.0",
        "other_config:pci": "0/0000:04:00.0",
        "other_config:pci-groups": next(iter(teams.pool.records("PCI_group").values()))["uuid"],
        "affinity": host,
        "other_config:preferred-hosts": record["uuid"],
        "other_config:allowed-hosts": record["uuid"],
        "other_config:needs": teams.pool.record("VM", teams.web)["uuid"],
        "other_config:balance": "off",
        "other_config:ready-address": "192.0.2.9",
        "ha_restart_priority": "best-effort",
        "locking_mode": "locked",
        "ipv4_allowed": ["192.0.2.9"],
        "ipv6_allowed": ["2001:db8::9"],
        "frame_filter_allowed": ["192.0.2.9"],
    }
    field = CLASS_BY_NAME[class_name].field(setting.field)
    assert field is not None
    by_type = {Kind.INT: "7", Kind.FLOAT: 2.0, Kind.BOOL: not setting.default}
    return known[setting.name] if setting.name in known else by_type[field.type.kind]


def settings_of(teams: Teams, vm: str) -> dict[str, Any]:
    """Return the protected settings of a VM and of its first VIF that differ from their defaults."""
    record = teams.pool.record("VM", vm)
    records = [("VM", record), *(("VIF", teams.pool.record("VIF", x)) for x in record["VIFs"][:1])]
    found = {}
    for class_name, held in records:
        for x in SETTINGS[class_name]:
            value = held[x.field].get(x.key) if x.key else held[x.field]
            if value and str(value) != str(x.default):
                found[x.name] = value
    return found


def protect(teams: Teams, vm: str) -> dict[str, Any]:
    """Change every protected setting of a VM and its VIF as root, and return the settings."""
    refs = {"VM": vm, "VIF": teams.pool.record("VM", vm)["VIFs"][0]}
    for class_name, ref in refs.items():
        for x in SETTINGS[class_name]:
            verb, key = ("add_to", [x.key]) if x.key else ("set", [])
            value = unusual(teams, class_name, x)
            teams.pool.call(f"{class_name}.{verb}_{x.field}", ref, *key, value)
    return settings_of(teams, vm)


def reported(teams: Teams, vm: str) -> str:
    """Return the text of the messages about a VM's adjusted settings."""
    about = "VM_SETTINGS_ADJUSTED", teams.pool.record("VM", vm)["uuid"]
    alerts = teams.pool.records("message").values()
    return " ".join(x["body"] for x in alerts if (x["name"], x["obj_uuid"]) == about)


def new_records(teams: Teams, class_name: str, setting: ProtectedSetting) -> dict[str, Any]:
    """Return records for a new VM and a new VIF, one of which has this setting."""
    records = {
        "VM": {**NEW_VM, "uuid": ""},
        "VIF": {"device": "0", "MAC": "02:00:00:00:00:07", "network": teams.network, "VM": ""},
    }
    value = unusual(teams, class_name, setting)
    records[class_name][setting.field] = {setting.key: value} if setting.key else value
    return records


def call_with(teams: Teams, user: User, method: str, records: dict[str, Any]) -> str | None:
    """Call a message that takes records, and return the VM that it has created or changed."""
    uuid, vm = derive(str(len(teams.pool.records("VM"))), "replica"), ""
    if method == "VIF.create":
        vm = user.call("VM.create", NEW_VM)
    values = {
        "VM.create": [records["VM"]],
        "VM.install": [NULL, {"name_label": "installed", **records["VM"]}],
        "VIF.create": [{**records["VIF"], "VM": vm}],
        "VM.import_record": [records["VM"], [], [records["VIF"]], {}, "", "preserve"],
        "VM.prepare_replica": [uuid, records["VM"], "rome"],
    }[method]
    answer = user.try_call(method, *values)
    if not isinstance(answer, Success):
        assert answer is not None
        assert answer.description[0] == DENIED
        return None
    return str(vm or answer.value or teams.pool.call("VM.get_by_uuid", uuid))


@pytest.mark.parametrize("role", [Role.VM_ADMIN, Role.VM_POWER_ADMIN, Role.POOL_OPERATOR])
def test_a_record_parameter_gives_exactly_the_settings_of_the_role(
    teams: Teams, role: Role
) -> None:
    user = teams.user(f"creator {role}", role)
    for method, (_, message) in method_table().items():
        if not role.includes(message.least_role):
            continue
        for _, class_name in record_parameters(message):
            for setting in SETTINGS.get(class_name, ()):
                vm = call_with(teams, user, method, new_records(teams, class_name, setting))
                case = f"{method} {setting.name}"
                if method.endswith((".create", ".install")):
                    assert (vm is not None) == role.includes(setting.role), case
                    continue
                assert vm is not None, case
                if setting.name in NEVER_COPIED.get(method, ()):
                    assert setting.name not in settings_of(teams, vm), case
                else:
                    is_allowed = role.includes(setting.role)
                    assert (setting.name in settings_of(teams, vm)) == is_allowed, case
                    assert (setting.name in reported(teams, vm)) != is_allowed, case


def test_default_values_and_records_that_were_read_are_accepted(teams: Teams) -> None:
    user, original = teams.user("reader", Role.VM_ADMIN, WEB), teams.new_vm("read", tags=["web"])
    empty = {"affinity": "", "order": "0", "ha_restart_priority": "", "HVM_shadow_multiplier": 0.0}
    assert not reported(teams, user.call("VM.create", {**NEW_VM, **empty, "uuid": ""}))
    names = protect(teams, original)
    record = user.call("VM.get_record", original)
    vm = user.call("VM.create", record)
    user.call("VIF.create", {**user.call("VIF.get_record", record["VIFs"][0]), "VM": vm})
    assert settings_of(teams, vm) == {}
    assert [name for name in names if name not in reported(teams, vm)] == []
    assert user.refusal("VM.create", {**record, "order": "8"})[0] == DENIED
    from_ovf = user.call("VM.create", {**NEW_VM, **IMPORTED_RECORD, "order": "8"})
    assert (settings_of(teams, from_ovf), "order" in reported(teams, from_ovf)) == ({}, True)


def test_the_copy_of_a_disabled_vif_is_disconnected(teams: Teams) -> None:
    user, original = teams.user("copier", Role.VM_ADMIN), teams.new_vm("quarantined")
    (vif,) = teams.pool.record("VM", original)["VIFs"]
    teams.pool.call("VIF.set_locking_mode", vif, "disabled")
    record = {**user.call("VIF.get_record", vif), "VM": user.call("VM.create", NEW_VM)}
    assert teams.pool.record("VIF", user.call("VIF.create", record))["disconnected"]


def parameters_for(teams: Teams, message: ApiMethod, own: dict[str, str]) -> list[Any]:
    """Return parameters that name the user's objects, and that clear or change a setting."""
    chance = random.Random(message.name)
    plain: dict[Kind, Any] = {Kind.STRING: "", Kind.MAP: {}, Kind.SET: [], Kind.INT: "1"}

    def value(parameter: Parameter) -> Any:
        kind = parameter.type
        if parameter.name == "snapshot":
            return own["snapshot"]
        if kind.kind is Kind.REF and kind.name in own:
            return own[kind.name]
        return plain[kind.kind] if kind.kind in plain else typed(teams, chance, kind)

    return [value(parameter) for parameter in message.parameters]


def test_no_method_changes_the_protected_settings_of_an_existing_vm(teams: Teams) -> None:
    user, vm = teams.user("changer", Role.VM_ADMIN), teams.new_vm("protected")
    snapshot = teams.pool.call("VM.snapshot", vm, "unprotected")
    expected, record = protect(teams, vm), teams.pool.record("VM", vm)
    network = teams.pool.call("network.create", {"name_label": "other"})
    own = {"VM": vm, "VIF": record["VIFs"][0], "snapshot": snapshot, "network": network}
    for method, (model, message) in method_table().items():
        is_callable = message.decide and Role.VM_ADMIN.includes(message.least_role)
        if is_callable and model.name in {"VM", "VIF"} and method != "VM.destroy":
            user.try_call(method, *parameters_for(teams, message, own))
            assert settings_of(teams, vm) == expected, method
    assert teams.pool.record("VIF", own["VIF"])["network"] == teams.network
    teams.assert_well("the calls of a vm-admin")


def test_a_locked_vif_cannot_be_replaced_or_bypassed(teams: Teams) -> None:
    user, vm = teams.user("bypasser", Role.VM_POWER_ADMIN, WEB), teams.new_vm("x", tags=["web"])
    (vif,) = teams.pool.record("VM", vm)["VIFs"]
    network = teams.pool.call("network.create", {"name_label": "closed"})
    second = user.call("VIF.create", {"VM": vm, "device": "1", "network": network})
    teams.pool.call("VIF.set_locking_mode", vif, "disabled")
    for method, *values in (
        ("VIF.destroy", vif),
        ("VIF.move", vif, network),
        ("VIF.set_MAC", vif, "02:00:00:00:00:77"),
        ("VIF.move", second, teams.network),
        ("VIF.create", {"VM": vm, "device": "2", "network": teams.network}),
    ):
        assert user.refusal(method, *values)[0] == DENIED, method
    # An explicitly unlocked VIF would ignore the default locking mode of another network.
    teams.pool.call("VIF.set_locking_mode", vif, "unlocked")
    assert user.refusal("VIF.move", vif, network)[0] == DENIED
    teams.pool.call("VIF.set_locking_mode", vif, "locked")
    user.call("VM.destroy", vm)


def test_security_groups_cannot_be_escaped(teams: Teams) -> None:
    user, vm, call = teams.user("escaper", Role.VM_POWER_ADMIN), teams.new_vm("x"), teams.pool.call
    group = call("security_group.create", {"name_label": "closed", "rules": []})
    network = call("network.create", {"name_label": "dmz", "default_security_groups": ["closed"]})
    older, (vif,) = user.call("VM.snapshot", vm, "open"), teams.pool.record("VM", vm)["VIFs"]
    user.call("VIF.move", vif, network)
    second = user.call("VIF.create", {"VM": vm, "device": "1", "network": network})
    for method, *values in (
        ("security_group.add_rules", group, "in any"),
        ("security_group.create", {"name_label": "own"}),
        ("network.set_default_security_groups", network, []),
        ("VIF.set_security_groups", vif, []),
        ("VIF.destroy", second),
        ("VIF.move", vif, teams.network),
        ("VIF.create", {"VM": vm, "device": "2", "network": teams.network}),
    ):
        assert user.refusal(method, *values)[0] == DENIED, method
    clone = user.call("VM.clone", older, "clone")
    user.call("VM.revert", older)
    for each in (vm, clone):
        vifs = [teams.pool.record("VIF", x) for x in teams.pool.record("VM", each)["VIFs"]]
        assert vifs
        assert all(x["security_groups"] == ["closed"] for x in vifs)


@pytest.mark.parametrize("has_disk", [True, False])
def test_clones_and_reverts_keep_restrictions_and_grant_no_privileges(
    teams: Teams, *, has_disk: bool
) -> None:
    user = teams.user(f"cloner {has_disk}", Role.VM_POWER_ADMIN, WEB)
    vm = teams.new_vm("source", tags=["web"])
    if not has_disk:
        teams.pool.call("VBD.destroy", teams.pool.record("VM", vm)["VBDs"][0])
    older = user.call("VM.snapshot", vm, "before the restrictions")
    settings = protect(teams, vm)
    restrictions = {name: value for name, value in settings.items() if name in RESTRICTIONS}
    for method, source in (("VM.clone", vm), ("VM.copy", vm), ("VM.clone", older)):
        assert settings_of(teams, user.call(method, source, "copy")) == restrictions, method
    assert "ha_restart_priority" in settings_of(teams, teams.pool.call("VM.clone", vm, "root's"))

    newer = user.call("VM.snapshot", vm, "with the privileges")
    user.call("VM.revert", older)
    # The user may set these, so the snapshot's values apply.
    own = (
        "affinity",
        "other_config:preferred-hosts",
        "HVM_shadow_multiplier",
    )
    assert settings_of(teams, vm) == {k: v for k, v in settings.items() if k not in own}
    teams.pool.call("VM.set_start_delay", vm, "0")
    user.call("VM.revert", newer)
    assert "start_delay" not in settings_of(teams, vm)


def test_a_checkpoint_does_not_resume_without_a_later_vif_lock(teams: Teams) -> None:
    vm = teams.new_vm("running")
    teams.pool.call("VM.start", vm, False, False)
    checkpoint = teams.pool.call("VM.checkpoint", vm, "unlocked")
    teams.pool.call("VIF.set_locking_mode", teams.pool.record("VM", vm)["VIFs"][0], "disabled")
    teams.pool.call("VM.revert", checkpoint)
    assert teams.pool.record("VM", vm)["power_state"] == "Halted"
    assert settings_of(teams, vm) == {"locking_mode": "disabled"}
    assert "memory state" in reported(teams, vm)


def test_only_a_pool_operator_makes_a_vm_of_a_template_with_a_pci_device(teams: Teams) -> None:
    template = teams.new_vm("GPU template")
    teams.pool.call("VM.set_PCI_bus", template, "0000:03:00.0")
    teams.pool.call("VM.set_is_a_template", template, True)
    for role in (Role.VM_POWER_ADMIN, Role.POOL_OPERATOR):
        teams.user(f"converter {role}", role).try_call("VM.set_is_a_template", template, False)
        is_converted = not teams.pool.record("VM", template)["is_a_template"]
        assert is_converted == (role is Role.POOL_OPERATOR)
