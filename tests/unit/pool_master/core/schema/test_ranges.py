"""Setters and constructors refuse numbers outside their ranges, and imports clamp them."""

from typing import Any

import pytest

from pool_master.core.api.classes import CLASSES
from pool_master.core.rules.remaking import Way, remade
from pool_master.core.schema.plain import PLAIN_VM
from shared.protocol.settings import READY_WAIT, STORM_SHARE
from shared.xenapi.refs import NULL
from tests.support.facts import HOST, POOL, VM, a_pool, config, vm_created
from tests.support.spec import given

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
        example.when_called("VM.set_start_delay", VM, delay).then_so()
        assert example.vm().config.start_delay == delay


def test_every_field_with_a_range_has_a_setter_that_enforces_it() -> None:
    for model in CLASSES:
        setters = {message.name: message for message in model.messages}
        for field in (field for field in model.fields if field.range):
            assert setters[f"set_{field.name}"].parameters[-1].range == field.range


@pytest.mark.parametrize("way", Way)
def test_a_copy_or_import_has_only_valid_numbers(way: Way) -> None:
    keys = {"ready-wait-s": str(HUGE), "ready-port": "70000"}
    old = config(start_delay=HUGE, shutdown_delay=-1, order=HUGE, other_config=keys)
    new = remade(way, old, pool=given(*a_pool(1)).pool, identity="copy", own=old)
    assert new.start_delay in {0, 600}
    assert new.order in {0, 2**31 - 1}
    assert new.shutdown_delay == 0
    assert new.other_config["ready-wait-s"] == "1200"
    assert "ready-port" not in new.other_config


def test_a_stored_setting_outside_its_range_is_clamped() -> None:
    assert READY_WAIT.of({"ready-wait-s": "999999"}) == 1200
    assert STORM_SHARE.of({"ha-storm-share": "1e308"}) == 1
