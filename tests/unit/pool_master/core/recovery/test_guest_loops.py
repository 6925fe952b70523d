"""A guest that keeps resetting, crashing or powering off causes few restarts, alerts and dumps."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from pool_master.core.apply.alert_store import GUEST_ALERTS_MAX
from pool_master.core.log import events as ev
from pool_master.core.log.storage_events import CrashdumpFailed
from pool_master.core.recovery.crashes import CRASH_LOOP_WINDOW_S, DUMPS_MAX
from pool_master.core.recovery.restarts import decide_restarts
from shared.protocol import messages as says
from shared.protocol.guest_limits import RESTARTS
from shared.protocol.messages import DomainChange, DomainState
from shared.xenapi.enums import OnCrashBehaviour, OnNormalExit, PowerState
from tests.support.controllers import alerts, run_until_stable
from tests.support.facts import (
    VM,
    VM_UUID,
    a_pool,
    domain_observation,
    host_uuid,
    master_elected,
    running,
    vm_started,
)
from tests.support.spec import given
from tests.unit.pool_master.core.recovery.crashes import (
    DESTROY,
    a_guest,
    answered,
    crashed,
    finish_start,
)


@pytest.mark.parametrize(
    ("change", "uptime_s"),
    [
        (DomainChange.POWERED_OFF, 5.0),
        (DomainChange.REBOOTED, 5.0),
        (DomainChange.CRASHED, CRASH_LOOP_WINDOW_S),
    ],
)
def test_restarts_are_rate_limited_and_every_halt_is_recorded(
    change: DomainChange, uptime_s: float
) -> None:
    restarting = running(
        actions_after_shutdown=OnNormalExit.RESTART, actions_after_crash=OnCrashBehaviour.RESTART
    )
    example = given(master_elected(), *a_pool(1), *restarting)
    began, delays = example.now_us, 0
    for _ in range(30):
        ended = domain_observation(
            DomainState.SHUTOFF, incarnation=example.vm().incarnation, domid=-1
        )
        example.after(uptime_s)
        outcome = example.when_host_reports(says.DomainChanged(change=change, observation=ended))
        example.record(outcome.events, actor=ev.Actor(ev.ActorKind.HOST, host_uuid(1)))
        assert example.vm().power_state is PowerState.HALTED
        for _ in range(25):
            run_until_stable(example, decide_restarts)
            if finish_start(example):
                break
            delays += 1
            example.after(60)
        assert example.vm().power_state is PowerState.RUNNING
        assert not delays or example.vm().incarnation > RESTARTS.burst
        run_until_stable(example, decide_restarts)
    assert (example.now_us - began) / 1e6 >= (30 - RESTARTS.burst - 1) * RESTARTS.interval_s
    assert len(alerts(example, "VM_CRASHED")) <= GUEST_ALERTS_MAX
    assert len(alerts(example, "VM_SHUTDOWN")) <= GUEST_ALERTS_MAX
    # One more is from the first start, which a user has requested.
    assert len(alerts(example, "VM_STARTED")) <= GUEST_ALERTS_MAX + 1


@pytest.mark.parametrize(
    ("name", "events"),
    [
        ("VM_REBOOTED", [ev.VmRebooted(vm=VM)]),
        ("VM_CRASHED", [ev.VmPaused(vm=VM, is_crash=True), ev.VmUnpaused(vm=VM)]),
        ("VM_DISK_ERROR", [ev.VmPaused(vm=VM, disk_error="vda: I/O error"), ev.VmUnpaused(vm=VM)]),
    ],
)
def test_a_guest_causes_few_alerts_per_day(name: str, events: list[ev.Event]) -> None:
    example = given(*a_pool(1), *running())
    created = set(example.pool.alerts)
    before = len(created)
    for _ in range(200):
        created |= example.after(10).and_given(*events).pool.alerts.keys()
    assert len(created) - before == GUEST_ALERTS_MAX * len(events)
    assert "repeatedly" in alerts(example, name)[-1]
    example.after(timedelta(days=1).total_seconds()).and_given(*events)
    assert "repeatedly" not in alerts(example, name)[-1]
    assert len(alerts(example, name)) == GUEST_ALERTS_MAX


def test_a_guest_cannot_fill_an_sr_with_crash_dumps() -> None:
    example = a_guest(DESTROY)
    for _ in range(DUMPS_MAX):
        answered(answered(crashed(example).then_apply()).then_apply()).then_apply()
        example.and_given(vm_started())
    answered(crashed(example).then_apply()).then_apply()
    assert len(example.pool.crashdumps) == len(example.pool.vdis) == DUMPS_MAX
    assert sum(isinstance(x.event, CrashdumpFailed) for x in example.log) == 1
    assert example.vm().power_state is PowerState.HALTED


def test_the_leader_sanitizes_what_a_host_reports() -> None:
    example = given(*a_pool(1), *running())
    report = says.GuestChanged(vm_uuid=VM_UUID, incarnation=1, guest=says.GuestInfo())
    hostile = replace(report, guest=says.GuestInfo(hostname="a\0b"))
    example.when_host_reports(hostile).then_apply()
    metrics = example.pool.vm_guest_metrics[example.vm().guest_metrics]
    assert metrics.other == {"host_name": "a\N{REPLACEMENT CHARACTER}b"}
