"""Setters and constructors refuse numbers outside their ranges, and imports clamp them."""

from collections.abc import Iterator
from typing import Any, get_args

import pytest

from pool_master.core.api.classes import CLASS_BY_NAME, CLASSES, method_table
from pool_master.core.rules.copying.derivation import Derivation, derive_config
from pool_master.core.schema.datamodel import ApiMethod, Field, Kind, Parameter, Qualifier, WireType
from pool_master.core.schema.default_records import PLAIN_VM
from pool_master.core.schema.marshal import constructor_type
from pool_master.core.schema.ranges import CREATING_METHODS
from shared.limits.ranges import EVENT_TIMEOUT_RANGE, TIME_MIN
from shared.settings.definitions import HA_STORM_FRACTION, READY_WAIT, SETTINGS
from shared.xenapi.errors import InvalidValue
from shared.xenapi.refs import NULL
from tests.support.facts import HOST, POOL, VM, a_pool, config, vm_created
from tests.support.spec import bind, given

HUGE = 10**12


@pytest.mark.parametrize(
    "call",
    [
        ("VM.set_start_delay", VM, 601),
        ("VM.set_shutdown_delay", VM, HUGE),
        ("VM.set_order", VM, -HUGE),
        ("VM.replicate", VM, NULL, NULL, 60, HUGE),
        ("VM.add_to_other_config", VM, "ready-wait-s", "1201"),
        ("VM.create", PLAIN_VM | {"start_delay": HUGE}),
        ("VM.create", PLAIN_VM | {"shutdown_delay": -1}),
        ("VM.create", PLAIN_VM | {"order": HUGE}),
        ("VM.create", PLAIN_VM | {"other_config": {"ready-wait-s": "99999"}}),
        ("VM.create", PLAIN_VM | {"other_config": {"ready-port": "0"}}),
        ("pool.set_ha_host_failures_to_tolerate", POOL, HUGE),
        ("pool.add_to_other_config", POOL, "return-after-s", "999999"),
        ("pool.add_to_other_config", POOL, "ha-storm-share", "1.5"),
        ("VM.set_memory_static_max", VM, 1 << 62),
        ("VM.set_VCPUs_max", VM, HUGE),
        ("VM.set_HVM_shadow_multiplier", VM, 1e308),
        ("VM.create", PLAIN_VM | {"memory_dynamic_min": -1}),
        ("VM.create", PLAIN_VM | {"platform": {"videoram": "4096"}}),
        ("VM.add_to_platform", VM, "timeoffset", "inf"),
        ("VM.set_VCPUs_params", VM, {"mask": "0-99999999999"}),
        ("network.create", {"MTU": 1}),
        ("pool.add_to_other_config", POOL, "replication-keep-days", "999999"),
        ("pool.set_backup_schedule", POOL, {"target": "/backups", "keep_daily": str(HUGE)}),
        ("host.evacuate", HOST, NULL, HUGE),
    ],
)
def test_a_number_outside_its_range_is_refused_with_the_range(call: tuple[Any, ...]) -> None:
    refusal = given(*a_pool(2), vm_created()).when_called(*call).refusal
    assert refusal is not None
    assert refusal.code == "INVALID_VALUE"
    assert " to " in refusal.parameters[1]


def test_the_bounds_of_a_range_are_valid() -> None:
    example = given(*a_pool(1), vm_created())
    for delay in (600, 0):
        example.when_called("VM.set_start_delay", VM, delay).then_apply()
        assert example.vm().config.start_delay == delay


@pytest.mark.parametrize("number", [-(2**63), 2**63 - 1])
def test_numbers_that_are_only_stored_accept_all_64_bits(number: int) -> None:
    example = given(*a_pool(1), vm_created())
    for field in ("user_version", "hardware_platform_version"):
        example.when_called(f"VM.set_{field}", VM, str(number)).then_apply()
        assert getattr(example.vm().config, field) == number
    example.when_called(
        "message.create", "own", str(number), "VM", example.vm().uuid, ""
    ).then_apply()
    assert [x.priority for x in example.pool.alerts.values() if x.name == "own"] == [number]


def test_every_field_with_a_range_has_a_setter_that_enforces_it() -> None:
    for model in CLASSES:
        setters = {message.name: message for message in model.methods}
        for field in (field for field in model.fields if field.range):
            if (model.name, field.name) not in {("VIF", "MTU"), ("VDI", "virtual_size")}:
                assert setters[f"set_{field.name}"].parameters[-1].range == field.range


def is_numeric(kind: WireType | None) -> bool:
    if kind is None:
        return False
    return kind.kind in {Kind.INT, Kind.FLOAT} or is_numeric(kind.item) or is_numeric(kind.key)


def parameters() -> Iterator[tuple[str, ApiMethod, Parameter]]:
    for name, (_, message) in method_table().items():
        yield from ((name, message, parameter) for parameter in message.parameters)


def given_fields() -> Iterator[tuple[str, Field]]:
    """Yield each field that a client can give in a record, with the name of its message."""
    for name, message, parameter in parameters():
        kind = parameter.type.item or parameter.type
        # VM.install passes its record to VM.create and to the setters.
        if kind.kind is Kind.RECORD and name != "VM.install":
            assert message.request is not None
            record = constructor_type(message.request, parameter.name)
            members = (get_args(record) or (record,))[0].__struct_fields__
            yield from ((name, x) for x in CLASS_BY_NAME[kind.name].fields if x.name in members)


def test_every_numeric_parameter_and_field_has_a_range() -> None:
    given: list[tuple[str, Field | Parameter]] = [
        *((name, x) for name, _, x in parameters()),
        *given_fields(),
    ]
    assert [f"{name}: {x.name}" for name, x in given if is_numeric(x.type) and not x.range] == []


def test_every_method_that_takes_a_record_refuses_or_clamps_its_numbers() -> None:
    """A `create` refuses through `with_ranges`. Any other message must call `adjust_record`."""
    others = {name for name, _ in given_fields() if name.split(".")[1] not in CREATING_METHODS}
    assert others == {"VM.import_record", "VM.prepare_replica", "VM.stage_restore"}


def test_every_numeric_setting_has_a_range() -> None:
    for setting in (x for x in SETTINGS if not x.is_internal):
        is_number = isinstance(setting.value_in({setting.key: "1"}), int | float)
        assert bool(setting.values.range) == is_number, setting.key


# The pool and its hosts read no number from these maps, or a message of their own checks it.
MAPS_WITHOUT_KEY_RULES = {
    *("gui_config", "health_check_config", "logging", "guest_VCPUs_params", "software_version"),
    *("HVM_boot_params", "xenstore_data", "blocked_operations", "NVRAM", "bios_strings"),
    *("last_boot_CPU_flags", "sm_config", "device_config", "schedule", "other_config"),
}


def test_every_writable_string_map_has_key_rules_or_is_listed() -> None:
    maps = {
        f"{model.name}.{x.name}"
        for model in CLASSES
        for x in model.fields
        if x.type.kind is Kind.MAP and x.qualifier is not Qualifier.RUNTIME
        if not x.keys and x.name not in MAPS_WITHOUT_KEY_RULES
    }
    assert maps == set()


def test_a_stored_value_outside_its_range_does_not_block_other_changes() -> None:
    old = {"timeoffset": str(HUGE)}
    example = given(*a_pool(1), vm_created(platform=old))
    example.when_called("VM.set_platform", VM, old | {"videoram": "8"}).then_apply()


def test_an_import_clamps_numbers_and_reports_them() -> None:
    maps = {"platform": {"timeoffset": str(HUGE)}, "VCPUs_params": {"weight": "nan"}}
    record = PLAIN_VM | maps | {"uuid": "", "memory_static_max": 1 << 62, "VCPUs_max": HUGE}
    example = given(*a_pool(1)).when_called("VM.import_record", record, [], [], {}).then_apply()
    (new,) = (vm.config for vm in example.guests.values())
    assert (new.memory_static_max, new.VCPUs_max, new.VCPUs_params) == (1 << 50, 1024, {})
    assert new.platform == {"timeoffset": "999999999"}
    (text,) = (x.body for x in example.pool.alerts.values() if x.name == "VM_SETTINGS_ADJUSTED")
    assert f"VCPUs_max was changed from {HUGE} to 1024: the range is 0 to 1024 VCPUs." in text
    assert "VCPUs_params:weight was removed" in text


def test_queries_and_calls_outside_the_log_enforce_their_ranges() -> None:
    for method in ("pool.ha_failover_plan_exists", "pool.ha_compute_quorum_loss"):
        with pytest.raises(InvalidValue):
            bind(method, HUGE)
    assert bind("event.from", [], "", 1e308)[1].timeout == EVENT_TIMEOUT_RANGE.maximum
    assert bind("message.get_since", "0001-01-01T00:00+23:59")[1].since == TIME_MIN


@pytest.mark.parametrize("way", Derivation)
def test_a_copy_or_import_has_only_valid_numbers(way: Derivation) -> None:
    keys = {"ready-wait-s": str(HUGE), "ready-port": "70000"}
    old = config(start_delay=HUGE, shutdown_delay=-1, order=HUGE, other_config=keys)
    new = derive_config(way, old, pool=given(*a_pool(1)).pool, identity="copy", own=old)
    assert new.start_delay in {0, 600}
    assert new.order in {0, 2**31 - 1}
    assert new.shutdown_delay == 0
    assert new.other_config["ready-wait-s"] == "1200"
    assert "ready-port" not in new.other_config


def test_a_stored_setting_outside_its_range_is_clamped() -> None:
    assert READY_WAIT.value_in({"ready-wait-s": "999999"}) == 1200
    assert HA_STORM_FRACTION.value_in({"ha-storm-share": "1e308"}) == 1
