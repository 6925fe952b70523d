"""Generated accessors: the fields determine which exist, and all behave alike."""

from typing import Final

import pytest

from pool_master.core.api.accessors import AccessorRequest
from pool_master.core.api.classes import CLASS_BY_NAME, method_names, method_table
from pool_master.core.apply.control_domain import control_domain_of
from pool_master.core.log import events as ev
from pool_master.core.schema.datamodel import Kind, MethodKind, Qualifier
from pool_master.core.schema.default_records import IMPLIED_ENTRIES
from pool_master.core.state.pool import TABLE_OF_CLASS
from shared.xenapi.enums import Role, VmOperation
from shared.xenapi.errors import HandleInvalid, InvalidValue, UuidInvalid
from shared.xenapi.refs import NULL, VmRef, derive
from tests.support.facts import (
    HOST,
    OTHER_VM,
    OTHER_VM_UUID,
    VM,
    VM_UUID,
    a_pool,
    running,
    task,
    vm_created,
)
from tests.support.spec import Example, given

STORED: Final = [CLASS_BY_NAME[name] for name in TABLE_OF_CLASS]
NAMES: Final = [model.name for model in STORED]


def example() -> Example:
    return given(*a_pool(1), vm_created(), vm_created(OTHER_VM, OTHER_VM_UUID))


@pytest.mark.parametrize("name", NAMES)
def test_every_class_has_the_lookups_that_clients_count_on(name: str) -> None:
    table = method_table()
    for message in (
        "get_all",
        "get_all_records",
        "get_all_records_where",
        "get_record",
        "get_by_uuid",
        "get_uuid",
    ):
        assert f"{name}.{message}" in table


def test_every_class_with_a_name_can_be_found_by_it() -> None:
    for model in STORED:
        has_name = model.field("name_label") is not None
        assert (f"{model.name}.get_by_name_label" in method_table()) == has_name


# Messages of their own, which check more than a type.
CHECKED_ADDERS = (
    *("add_to_NVRAM", "remove_from_NVRAM", "add_purpose", "remove_purpose"),
    *("add_ipv4_allowed", "remove_ipv4_allowed", "add_ipv6_allowed", "remove_ipv6_allowed"),
    *("add_trunks", "remove_trunks", "add_to_schedule", "remove_from_schedule"),
    *("add_rules", "remove_rules"),
)


def test_every_field_has_a_getter_and_only_writable_ones_have_setters() -> None:
    table = method_table()
    for model in STORED:
        for field in model.fields:
            assert f"{model.name}.get_{field.name}" in table
            is_settable = field.qualifier is Qualifier.RW
            if is_settable:
                assert f"{model.name}.set_{field.name}" in table
            adders = {
                Kind.MAP: (f"add_to_{field.name}", f"remove_from_{field.name}"),
                Kind.SET: (f"add_{field.name}", f"remove_{field.name}"),
            }.get(field.type.kind, ())
            for adder in adders:
                implied = table.get(f"{model.name}.{adder}")
                assert (implied is not None) == (is_settable or adder in CHECKED_ADDERS)


# What they are given or return must not get into the log, where tasks are.
SECRETS = {
    *("VTPM.get_contents", "VTPM.set_contents", "subject.set_password", "subject.create_token"),
    *("subject.create_consumer", "subject.create_user"),
    *("VDI.get_nbd_info", "host.migrate_receive", "pool.set_alert_secrets", "VM.get_console_log"),
    *("pool.set_backup_secrets", "pool.get_backup_secrets"),
    *("pool.set_http_proxy", "pool.get_proxy_credentials"),
    *("pool.set_site_account", "pool.get_site_account", "pool.create_join_token"),
    *("pool.enable_external_auth", "pool.disable_external_auth"),
    *("host.get_findings", "pool.get_findings", "host.get_package_status", "host.get_service_log"),
}


def test_every_method_except_accessors_has_an_async_form() -> None:
    without = {
        name
        for name, (model, message) in method_table().items()
        if message.request is AccessorRequest
        or model.name in {"session", "event"}
        or name in {"task.create", "pool.validate"}  # These return a task themselves.
    }
    names = {*method_names()}
    for name, (_, message) in method_table().items():
        is_there = name not in {
            *without,
            *SECRETS,
            "pool.step_down_master",
            "pool.set_totp_required",
            "pool.get_last_failover",  # A task would store the whole report in the event log.
        }
        assert message.has_async == is_there, name
        assert (f"Async.{name}" in names) == (is_there and not message.is_hidden), name
    assert {"VDI.list_changed_blocks", "host.call_plugin", "VM.start"}.isdisjoint(without)
    assert {"VM.get_name_label", "VM.set_name_label", "VM.get_all_records"} < without


def test_hidden_methods_are_not_listed_and_nothing_is_listed_twice() -> None:
    names = method_names()
    assert "host.create" not in names
    assert len(set(names)) == len(names)


def test_an_explicit_method_replaces_the_generated_accessor() -> None:
    _, message = method_table()["VM.set_is_a_template"]
    assert message.operation is VmOperation.MAKE_INTO_TEMPLATE


def test_only_what_reads_or_concerns_the_caller_alone_needs_no_role() -> None:
    """Every user may call a method that names no role, so each addition here must be deliberate."""
    free = {name for name, (_, row) in method_table().items() if row.role is Role.READ_ONLY}
    reads = {name for name, (_, row) in method_table().items() if row.kind is MethodKind.QUERY}
    assert reads <= free
    beyond = {name for name in free - reads if not name.startswith("task.") and ".get_" not in name}
    assert beyond == {
        *("event.from", "event.inject", "event.next", "event.register", "event.unregister"),
        *("host.query_data_source", "VM.query_data_source"),
        *("session.change_password", "session.login_with_password", "session.logout"),
        *("session.create_historical", "pool.ha_compute_quorum_loss", "event.search_log"),
        *("session.begin_totp_enrolment", "session.confirm_totp_enrolment", "session.disable_totp"),
    }


# --- lookups


@pytest.mark.parametrize("name", NAMES)
def test_a_null_reference_is_no_object(name: str) -> None:
    for method in ("get_record", "get_uuid"):
        with pytest.raises(HandleInvalid) as refused:
            example().answer(f"{name}.{method}", NULL)
        assert refused.value.parameters == (name, NULL)


@pytest.mark.parametrize("name", NAMES)
def test_an_unknown_uuid_is_named(name: str) -> None:
    with pytest.raises(UuidInvalid) as refused:
        example().answer(f"{name}.get_by_uuid", "nope")
    assert refused.value.parameters == (name, "nope")


def test_objects_are_found_by_uuid_by_name_and_all_together() -> None:
    now = example()
    assert now.answer("VM.get_by_uuid", VM_UUID) == VM
    assert now.answer("VM.get_uuid", VM) == VM_UUID
    assert now.answer("VM.get_by_name_label", "vm") == [VM, OTHER_VM]
    assert now.answer("VM.get_by_name_label", "nobody") == []
    assert set(now.answer("VM.get_all")) - set(now.guests) == {control_domain_of(HOST)}
    records = now.answer("VM.get_all_records")
    assert list(records) == now.answer("VM.get_all")
    assert records[VM] == now.answer("VM.get_record", VM)


def test_objects_are_found_by_expression() -> None:
    now = example().when_called("VM.set_name_label", VM, "web").then_apply()
    where = 'field "name_label" = "web"'
    assert list(now.answer("VM.get_all_records_where", where)) == [VM]
    assert now.answer("VM.get_all_where", where) == [VM]
    with pytest.raises(InvalidValue):
        now.answer("VM.get_all_where", "field")


def test_getters_return_wire_values() -> None:
    now = given(*a_pool(1), *running())
    assert now.answer("VM.get_power_state", VM) == "Running"
    assert now.answer("VM.get_resident_on", VM) == HOST
    assert now.answer("VM.get_VBDs", VM) == []
    assert now.answer("VM.get_allowed_operations", VM)[0] == "changing_dynamic_range"
    assert now.answer("host.get_resident_VMs", HOST) == [VM]
    assert now.answer("host.get_API_version_major", HOST) == 2


# --- maps


def test_a_key_is_added_once_and_removed_at_will() -> None:
    now = example()
    now.when_called("VM.add_to_other_config", VM, "k", "v").then(
        ev.MapKeySet(object_class="VM", ref=VM, field="other_config", key="k", value="v")
    )
    duplicate = ("MAP_DUPLICATE_KEY", "VM", "other_config", VM, "k")
    now.when_called("VM.add_to_other_config", VM, "k", "w").then_refused(*duplicate)
    # Even the very same pair.
    now.when_called("VM.add_to_other_config", VM, "k", "v").then_refused(*duplicate)
    now.when_called("VM.remove_from_other_config", VM, "k").then(
        ev.MapKeyRemoved(object_class="VM", ref=VM, field="other_config", key="k")
    )
    now.when_called("VM.remove_from_other_config", VM, "k").then_nothing_new()
    assert now.vm().config.other_config == {"mac_seed": "seed"}


def test_an_empty_key_is_refused() -> None:
    refusal = ("INVALID_VALUE", "other_config", "an empty key")
    example().when_called("VM.add_to_other_config", VM, "", "v").then_refused(*refusal)
    example().when_called("VM.set_other_config", VM, {"a": "b", "": "v"}).then_refused(*refusal)
    example().when_called("VM.remove_from_other_config", VM, "").then_nothing_new()


def test_a_map_is_replaced_as_a_whole() -> None:
    now = example().when_called("VM.set_other_config", VM, {"a": "b"}).then_apply()
    assert now.vm().config.other_config == {"a": "b"}
    now.when_called("VM.set_other_config", VM, {}).then_apply()
    assert now.vm().config.other_config == {}


def test_a_map_of_operations_holds_operations() -> None:
    now = example()
    now.when_called("VM.add_to_blocked_operations", VM, "start", "because").then_apply()
    assert list(now.vm().config.blocked_operations) == [VmOperation.START]
    assert now.answer("VM.get_record", VM)["blocked_operations"] == {"start": "because"}
    now.when_called("VM.start", VM, False, False).then_refused("OPERATION_BLOCKED", VM, "because")
    now.when_called("VM.add_to_blocked_operations", VM, "fly", "x").then_refused(
        "INVALID_VALUE", "key", "fly"
    )


# --- sets


def test_a_member_is_added_once_and_removed_at_will() -> None:
    now = example()
    now.when_called("VM.add_tags", VM, "a").then_apply()
    now.when_called("VM.add_tags", VM, "a").then_nothing_new()
    now.when_called("VM.add_tags", VM, "b").then_apply()
    assert now.vm().config.tags == ("a", "b")
    now.when_called("VM.remove_tags", VM, "a").then_apply()
    now.when_called("VM.remove_tags", VM, "a").then_nothing_new()
    assert now.vm().config.tags == ("b",)


# --- setters


@pytest.mark.parametrize(
    ("method", "value", "refusal"),
    [
        ("VM.set_actions_after_shutdown", "explode", ["INVALID_VALUE", "value", "explode"]),
        ("VM.set_user_version", "x", ["FIELD_TYPE_ERROR", "value"]),
        ("VM.set_tags", "x", ["FIELD_TYPE_ERROR", "value"]),
        ("VM.set_name_label", 1, ["FIELD_TYPE_ERROR", "value"]),
    ],
)
def test_a_setter_refuses_what_is_not_of_its_type(
    method: str, value: object, refusal: list[str]
) -> None:
    example().when_called(method, VM, value).then_refused(*refusal)


@pytest.mark.parametrize("name", NAMES)
def test_every_setter_of_a_class_stores_what_it_is_given(name: str) -> None:
    """Written, through the log, and read again."""
    samples = {
        Kind.STRING: "text",
        Kind.INT: "7",
        Kind.FLOAT: 1.5,
        Kind.BOOL: True,
        Kind.REF: "OpaqueRef:x",
        Kind.SET: ["one"],
        Kind.MAP: {"k": "v"},
    }
    now = given(
        *a_pool(1),
        *running(),
        ev.VmStarted(vm=VM, host=HOST, incarnation=2, domid=8, console_rfb="x"),
        ev.TaskCreated(task=task(1), uuid=derive("t", "t"), name_label="t"),
    ).skip_commands(2)
    model = next(model for model in STORED if model.name == name)
    refs = list(now.pool.tables[name])
    for field in model.fields if refs else ():
        is_special = field.name in {"is_a_template", "blocked_operations"}
        if field.qualifier is not Qualifier.RW or is_special:
            continue
        is_enum = field.type.enum is not None
        value = list(field.type.enum)[-1].value if field.type.enum else samples[field.type.kind]
        if field.type.kind is Kind.REF:
            value = next(iter(now.pool.tables[field.type.name]), NULL)
        value = "0000:03:00.0" if field.name == "PCI_bus" else value
        now.when_called(f"{name}.set_{field.name}", refs[0], value).then_apply()
        read = now.answer(f"{name}.get_{field.name}", refs[0])
        if isinstance(value, dict):
            value = IMPLIED_ENTRIES.get(field.name, {}) | value
        assert read == (int(str(value)) if field.type.kind is Kind.INT else value), field.name
        assert is_enum or read is not None


def test_a_setter_of_an_object_that_is_gone_is_refused() -> None:
    nobody = VmRef("OpaqueRef:nobody")
    for method, arguments in (
        ("VM.set_name_label", ("x",)),
        ("VM.add_to_other_config", ("a", "b")),
        ("VM.remove_from_other_config", ("a",)),
        ("VM.add_tags", ("a",)),
        ("VM.remove_tags", ("a",)),
    ):
        example().when_called(method, nobody, *arguments).then_refused(
            "HANDLE_INVALID", "VM", nobody
        )


def test_a_field_of_an_object_that_is_gone_by_then_changes_nothing() -> None:
    """The log may hold a wish about a VM that was destroyed a moment before: applying it never refuses."""
    now = example().and_given(ev.VmDestroyed(vm=VM))
    for event in (
        ev.FieldSet(object_class="VM", ref=VM, field="name_label", value="x"),
        ev.MapKeySet(object_class="VM", ref=VM, field="other_config", key="a", value="b"),
        ev.MapKeyRemoved(object_class="VM", ref=VM, field="other_config", key="a"),
    ):
        now.and_given(event)
    assert list(now.guests) == [OTHER_VM]
