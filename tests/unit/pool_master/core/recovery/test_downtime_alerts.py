"""A protected VM that stays down raises one alert with its name and the reason."""

from typing import Any, Final

import pytest

from pool_master.core.explain.reasons import reasons_of
from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import HostBecameUnreachable
from pool_master.core.recovery import downtime_alerts
from pool_master.core.recovery.downtime_alerts import decide_downtime_alerts
from pool_master.core.recovery.restarts import decide_restarts
from pool_master.core.state.alert import AlertsDismissed
from shared.xenapi.enums import VmOperation
from tests.support.controllers import alerts, context_of, run_until_stable
from tests.support.facts import HOST, HOST_2, HOST_3, MASTER, a_pool
from tests.support.spec import Example, given
from tests.support.storage import an_sr, vbd_created, vdi_created
from tests.unit.pool_master.core.ha.restarts import (
    BEST_EFFORT,
    ENABLED,
    a_loss,
    failed_there,
    guest,
    memory,
    started_there,
    vm_ref,
)
from tests.unit.pool_master.core.rules.scheduling.dependent_vms import uuid

ERP: Final = vm_ref("erp")
BLOCKED: Final = {VmOperation.START: "ask first"}
SILENT: Final = HostBecameUnreachable(host=HOST, evidence="no watchdog")


def erp(**config: Any) -> list[ev.Event]:
    return guest("erp", name_label="erp", **config)


def after(example: Example, seconds: float) -> list[str]:
    """Run the controllers before and after this time, and return the alerts about VMs that are down."""
    for step in (0, seconds):
        run_until_stable(example.after(step), decide_restarts, decide_downtime_alerts)
    return alerts(example, "HA_PROTECTED_VM_DOWN")


def assert_one_alert(example: Example, seconds: float, reason: str) -> None:
    assert after(example, seconds - 1) == []
    (body,) = after(example, 1)
    assert body.startswith("The protected VM erp has been down since")
    assert reason in body


def test_a_blocked_start_is_reported_once_even_if_the_alert_is_dismissed() -> None:
    example = a_loss(*erp(blocked_operations=BLOCKED))
    assert_one_alert(example, 30, 'Its start is blocked ("ask first")')
    example.record([AlertsDismissed(messages=tuple(example.pool.alerts))])
    assert after(example, 86_400) == []


def test_a_lack_of_memory_is_reported() -> None:
    example = a_loss(*erp(**memory(10_000)), hosts=2)
    assert_one_alert(example, 30, "No host can start it: host-2 has too little free memory")
    assert "host-2 has too little free memory" in reasons_of(example.pool, ERP)[0].advice


def test_missing_storage_is_reported() -> None:
    example = a_loss(*an_sr(1), *erp(), vdi_created(), vbd_created(vm=ERP))
    assert_one_alert(example, 30, "host-2 cannot access")


def test_failed_starts_are_reported_with_their_error() -> None:
    example = a_loss(*erp(), hosts=2)
    after(example, 0)
    example.after(29)
    failed_there(example, ERP)
    example.record(decide_downtime_alerts(example.after(1).pool, context_of(example)), MASTER)
    assert (
        "Attempt 1 to start it has failed with INTERNAL_ERROR no."
        in alerts(example, "HA_PROTECTED_VM_DOWN")[0]
    )


def test_a_host_that_may_still_run_the_vm_is_reported() -> None:
    assert_one_alert(given(*a_pool(3), ENABLED, *erp(), SILENT), 30, "may still be running it")


def test_a_pause_is_reported() -> None:
    example = given(*a_pool(3), ENABLED, *erp()).when_called("pool.pause_ha", 3_600).then_apply()
    assert_one_alert(example.and_given(SILENT), 30, "high availability is paused")


def test_held_restarts_are_reported() -> None:
    example = a_loss(*erp()).when_called("pool.ha_prevent_restarts_for", 3_600).then_apply()
    assert_one_alert(example, 30, "holds all restarts until")


def test_the_wait_after_many_host_failures_is_reported() -> None:
    example = given(*a_pool(3), ENABLED, *erp())
    example.and_given(
        *(ev.HostDeclaredDead(host=host, evidence="no lease") for host in (HOST, HOST_2))
    )
    assert_one_alert(example, 30, "other hosts failed simultaneously")


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        ({"other_config": {"needs": uuid("db")}}, "a VM that it needs."),
        ({"order": 1}, "earlier in the start order."),
    ],
)
def test_a_wait_for_another_vm_is_reported_later(config: dict[str, Any], reason: str) -> None:
    example = a_loss(*erp(**config), *guest("db", name_label="db", start_delay=600))
    after(example, 0)
    started_there(example, vm_ref("db"))
    assert_one_alert(example, 120, reason)
    assert "db" not in alerts(example, "HA_PROTECTED_VM_DOWN")[0], (
        "it may be outside the reader's scope"
    )
    assert "not ready: db." in reasons_of(example.pool, ERP)[0].advice


def test_a_start_that_hangs_is_reported() -> None:
    example = a_loss(*erp())
    assert_one_alert(example, 120, "start_on operation is in progress")
    assert "has not finished" in after(example, 300)[1]


def test_the_alert_depends_neither_on_restarts_nor_on_finding_the_cause(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(downtime_alerts, "cause_of", lambda *_: 1 // 0)
    example = a_loss(*erp())
    for seconds in (0, 120):
        example.record(
            decide_downtime_alerts(example.after(seconds).pool, context_of(example)), MASTER
        )
    assert "the cause is not known" in alerts(example, "HA_PROTECTED_VM_DOWN")[0]


def test_a_cause_that_keeps_changing_is_reported_a_limited_number_of_times() -> None:
    example = a_loss(*erp(), ev.HostDisabled(host=HOST_2), ev.HostDisabled(host=HOST_3))
    after(example, 30)
    for count in (2, 3, 4, 5, 5):
        blocked = {} if example.vm(ERP).config.blocked_operations else {"start": "ask first"}
        example.when_called("VM.set_blocked_operations", ERP, blocked).then_apply()
        assert len(after(example, 299)) <= count - (count < 5)
        assert len(after(example, 1)) == count


def test_the_end_is_reported_only_after_an_alert() -> None:
    example = a_loss(*erp(), *guest("web"))
    after(example, 10)
    started_there(example, vm_ref("web"))
    assert len(after(example, 120)) == 1
    started_there(example, ERP)
    after(example, 0)
    assert alerts(example, "HA_PROTECTED_VM_DOWNTIME_ENDED") == [
        "The protected VM erp is running again."
    ]
    assert example.vm(ERP).downtime is None


@pytest.mark.parametrize("config", [BEST_EFFORT, {"ha_always_run": False}])
def test_a_vm_that_is_not_protected_raises_no_alert(config: dict[str, Any]) -> None:
    assert after(a_loss(*erp(blocked_operations=BLOCKED, **config)), 3_600) == []


def test_a_large_outage_is_reported_in_portions() -> None:
    vms = [event for number in range(120) for event in guest(f"vm{number}")]
    example = given(*a_pool(2), ENABLED, *vms, SILENT)
    assert len(after(example, 30)) == 100
    assert len(after(example, 300)) == 120
