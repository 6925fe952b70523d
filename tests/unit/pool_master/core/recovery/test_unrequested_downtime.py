"""A protected VM that its owner did not stop starts again, or raises an alert."""

from typing import Any

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log.storage_events import PbdDetached
from pool_master.core.maintenance.evacuation_steps import decide_evacuations
from pool_master.core.maintenance.failback import decide_returns
from pool_master.core.recovery.downtime_alerts import decide_downtime_alerts
from pool_master.core.recovery.restarts import decide_restarts
from pool_master.core.state.evacuation import Evacuation
from pool_master.core.state.task import Operation
from shared.protocol.messages import DomainChange
from shared.xenapi.enums import OnNormalExit, VmOperation
from tests.support.controllers import alerts, run_until_stable
from tests.support.facts import HOST, POOL, VM, a_pool, domain_changed, vm_created, vm_started
from tests.support.spec import Example, given
from tests.support.storage import an_sr, pbd_ref, vbd_created, vdi_created
from tests.unit.pool_master.core.ha.restarts import ENABLED, PROTECTED, guest, started_there


def after(example: Example, seconds: float) -> list[str]:
    """Run the controllers after this time, and return the alerts about VMs that are down."""
    run_until_stable(
        example.after(seconds), decide_restarts, decide_returns, decide_downtime_alerts
    )
    return alerts(example, "HA_PROTECTED_VM_DOWN")


def stopped_for_maintenance(**config: Any) -> Example:
    example = given(*a_pool(3), ENABLED, vm_created(**config), vm_started())
    example.when_called("host.shutdown", HOST, "shutdown").then_apply()
    run_until_stable(example, decide_evacuations)
    (stop,) = example.pool.in_flight(Operation)
    example.record([ev.VmHalted(vm=VM, reason="shut down"), ev.TaskSucceeded(task=stop)])
    run_until_stable(example, decide_evacuations)
    (evacuation,) = example.pool.in_flight(Evacuation)
    example.record([ev.TaskSucceeded(task=evacuation)])
    assert VM in example.host().evacuated
    return example


def test_a_host_that_does_not_return_is_reported() -> None:
    example = stopped_for_maintenance(**PROTECTED)
    assert after(example, 299) == []
    (body,) = after(example, 1)
    assert "maintenance of host-1, which is not back in service" in body
    example.record([ev.HostEnabled(host=HOST)])
    after(example, 0)
    started_there(example, VM)
    assert after(example, 600) == [body]
    assert alerts(example, "HA_PROTECTED_VM_DOWNTIME_ENDED")[0].endswith("is running again.")


def test_an_unprotected_vm_is_not_reported() -> None:
    assert after(stopped_for_maintenance(), 3_600) == []


def test_a_return_that_is_refused_and_then_expires_is_reported() -> None:
    example = stopped_for_maintenance(**PROTECTED, blocked_operations={VmOperation.START_ON: "no"})
    example.record([ev.HostEnabled(host=HOST)])
    assert after(example, 119) == []
    assert "refused with OPERATION_BLOCKED" in after(example, 1)[0]
    _, last = after(example, 3_600)
    assert "the pool no longer tries to start it" in last
    assert (len(after(example, 3_600)), alerts(example, "HA_PROTECTED_VM_DOWNTIME_ENDED")) == (
        2,
        [],
    )


@pytest.mark.parametrize("action", [OnNormalExit.RESTART, OnNormalExit.DESTROY])
@pytest.mark.parametrize(
    ("change", "setting"),
    [
        (DomainChange.REBOOTED, "actions_after_reboot"),
        (DomainChange.POWERED_OFF, "actions_after_shutdown"),
    ],
)
def test_a_guest_that_its_host_cannot_restart_starts_elsewhere(
    change: DomainChange, setting: str, action: OnNormalExit
) -> None:
    config: dict[str, Any] = {**PROTECTED, setting: action}
    vm = (vm_created(**config), vdi_created(), vbd_created(), vm_started())
    example = given(*a_pool(3), ENABLED, *an_sr(1, 2, 3), *vm, PbdDetached(pbd=pbd_ref(1)))
    after(example.when_host_reports(domain_changed(change)).then_apply(), 0)
    assert bool(example.vm().current_operations) == (action is OnNormalExit.RESTART)


def test_a_lower_number_of_failures_to_tolerate_raises_no_alert() -> None:
    example = given(*a_pool(3), ENABLED, *guest("erp"))
    for count in (2, 1, 0):
        example.when_called("pool.set_ha_host_failures_to_tolerate", POOL, count).then_apply()
        after(example, 0)
        assert example.pool.record.ha_plan_exists_for == count
    assert alerts(example, "HA_POOL_DROP_IN_PLAN_EXISTS_FOR") == []
