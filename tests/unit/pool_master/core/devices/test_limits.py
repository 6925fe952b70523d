"""A running guest gets every change of its rate limits, whenever the change is made."""

import pytest

from pool_master.core.devices.limits import RETRY_DELAY_S, decide_limits
from pool_master.core.reconciler.commands import plan_all_commands
from pool_master.core.state.savepoint import decode_pool, encode_pool
from shared.protocol.devices import NO_LIMIT, AttachNic, DeviceLimit, SetDeviceLimits
from tests.support.facts import VM, domain_observation
from tests.support.spec import Example
from tests.unit.pool_master.core.devices.vifs import (
    MAC,
    a_vm_with_a_vif,
    answered,
    plugged,
    plugging,
)

SEEN = domain_observation(nics=(MAC,))


def set_limit(example: Example, vif: str, kbps: int) -> None:
    example.when_called("VIF.set_qos_algorithm_params", vif, {"kbps": str(kbps)}).then_apply()
    example.when_called("VIF.set_qos_algorithm_type", vif, "ratelimit").then_apply()


def sent(example: Example) -> list[DeviceLimit]:
    """Run the controller, and return the limits that a new leader would send to the host."""
    example.record(decide_limits(example.pool, example.next_context("rate limits")))
    actions = (x.action for _, x in plan_all_commands(decode_pool(encode_pool(example.pool))))
    return [x.limits[MAC] for x in actions if isinstance(x, SetDeviceLimits)]


def test_a_limit_is_sent_once_and_so_is_its_removal() -> None:
    example, vif = plugged()
    set_limit(example, vif, 100)
    assert sent(example) == [DeviceLimit(kib_per_s=100)]
    answered(example, SEEN)
    assert sent(example.after(3_600)) == []
    example.when_called("VIF.remove_from_qos_algorithm_params", vif, "kbps").then_apply()
    assert sent(example) == [NO_LIMIT]


def test_parameters_without_the_type_limit_nothing() -> None:
    example, vif = plugged()
    example.when_called("VIF.add_to_qos_algorithm_params", vif, "kbps", "100").then_apply()
    assert sent(example) == []


@pytest.mark.parametrize("value", ["-1", "fast", "1.5", str(2**32)])
def test_an_invalid_limit_is_refused(value: str) -> None:
    example, vif = plugged()
    outcome = example.when_called("VIF.add_to_qos_algorithm_params", vif, "kbps", value)
    assert outcome.refusal is not None
    assert outcome.refusal.code == "INVALID_VALUE"


def test_a_change_during_an_attempt_is_sent_afterwards() -> None:
    example, vif = plugged()
    set_limit(example, vif, 100)
    sent(example)
    set_limit(example, vif, 50)
    assert len(sent(example)) == 1
    answered(example, SEEN)
    assert sent(example) == [DeviceLimit(kib_per_s=50)]


def test_a_new_nic_has_its_limit_from_the_start() -> None:
    example, vif = a_vm_with_a_vif()
    set_limit(example, vif, 100)
    example.when_called("VIF.plug", vif).then_apply()
    ((_, command),) = plan_all_commands(example.pool)
    assert isinstance(command.action, AttachNic)
    assert command.action.limit == DeviceLimit(kib_per_s=100)


def test_a_change_during_a_hot_plug_is_sent_afterwards() -> None:
    example, vif = plugging()
    set_limit(example, vif, 100)
    assert sent(example) == []
    answered(example, SEEN)
    assert sent(example) == [DeviceLimit(kib_per_s=100)]


def test_a_success_does_not_count_while_the_domain_is_being_replaced() -> None:
    example, vif = plugged()
    set_limit(example, vif, 100)
    sent(example)
    example.when_called("VM.hard_reboot", VM).then_apply()
    answered(example, SEEN)
    assert example.vm().pending_limits is not None


def test_a_failure_is_retried_with_backoff_and_reported_once() -> None:
    example, vif = plugged()
    set_limit(example, vif, 100)
    for delay_s in (RETRY_DELAY_S, 2 * RETRY_DELAY_S):
        assert sent(example)
        answered(example, SEEN, code="OPERATION_NOT_ALLOWED")
        assert sent(example.after(delay_s - 1)) == []
        example.after(1)
    assert [x.name for x in example.pool.alerts.values()].count("VM_LIMITS_NOT_APPLIED") == 1
