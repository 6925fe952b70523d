"""A client that sets a value without an effect succeeds, and is told so."""

from typing import Any

import pytest

from pool_master.core.schema.ignored_values import describe_ignored
from pool_master.core.vm.templates import TEMPLATES
from tests.support.facts import VM, VM_UUID
from tests.support.spec import Example
from tests.unit.pool_master.core.devices.vifs import a_vm_with_a_vif


def notices(example: Example) -> list[tuple[str, str]]:
    alerts = example.pool.alerts.values()
    return [(x.obj_uuid, x.about) for x in alerts if x.name == "SETTING_HAS_NO_EFFECT"]


@pytest.mark.parametrize(
    ("method", "values"),
    [
        ("VM.add_to_platform", ["hpet", "true"]),
        ("VM.set_domain_type", ["pv"]),
        ("VM.set_xenstore_data", [{"vm-data/a": "b"}]),
        ("VIF.set_qos_algorithm_type", ["ionice"]),
        ("VIF.add_to_other_config", ["ethtool-tx", "off"]),
    ],
)
def test_an_ignored_value_raises_a_notice_for_the_vm(method: str, values: list[Any]) -> None:
    example, vif = a_vm_with_a_vif()
    example.when_called(method, VM if method.startswith("VM") else vif, *values).then_apply()
    assert notices(example) == [(VM_UUID, method.replace("set_", "").replace("add_to_", ""))]


def test_an_object_has_one_notice_per_field() -> None:
    example, _ = a_vm_with_a_vif()
    pool = example.pool.record
    for value in (True, False, True):
        example.when_called("pool.set_wlb_enabled", pool.ref, value).then_apply()
    assert notices(example) == [(pool.uuid, "pool.wlb_enabled")]


def test_create_raises_the_notice_too() -> None:
    example, vif = a_vm_with_a_vif()
    network = example.pool.vifs[vif].config.network
    record = {"device": "1", "network": network, "VM": VM, "MAC": "02:00:00:00:00:0b"}
    example.when_called("VIF.create", record | {"MTU": "9000"}).then_apply()
    assert notices(example) == [(VM_UUID, "VIF.MTU")]


def test_a_nic_with_the_mtu_of_its_network_raises_no_notice() -> None:
    """Xen Orchestra and Ansible copy the network's MTU into every new VIF."""
    example, _ = a_vm_with_a_vif()
    jumbo = {"name_label": "jumbo", "MTU": "9000", "other_config": {}}
    example.when_called("network.create", jumbo).then_apply()
    (network,) = (x.ref for x in example.pool.networks.values() if x.config.MTU == 9000)
    record = {"device": "1", "network": network, "VM": VM, "MAC": "02:00:00:00:00:0b"}
    example.when_called("VIF.create", record | {"MTU": "9000"}).then_apply()
    assert notices(example) == []


def test_only_new_values_without_an_effect_are_reported() -> None:
    old = {"hpet": "true"}
    assert not describe_ignored("VM", "platform", old | {"nx": "false"}, old=old)
    assert not describe_ignored("VM", "domain_type", "hvm")
    assert not describe_ignored("VM", "xenstore_data", {"vm-data": ""})
    assert not any(describe_ignored("VM", "platform", dict(x.platform)) for x in TEMPLATES)
    assert "(sched)" in describe_ignored(
        "VBD", "qos_algorithm_params", {"sched": "be", "iops": "1"}
    )
