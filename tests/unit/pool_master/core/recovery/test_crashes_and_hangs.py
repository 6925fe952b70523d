"""The pool restarts crashed guests with backoff, and reports watchdog resets and silent agents."""

from typing import Any

import pytest
from msgspec.structs import replace

from pool_master.core.apply.alert_store import GUEST_ALERTS_MAX
from pool_master.core.log import events as ev
from pool_master.core.log.halt_causes import HaltCause
from pool_master.core.log.live_events import VmFellAsleep, VmWokeUp
from pool_master.core.reconciler.guest_reports import decide_sleep
from pool_master.core.recovery.restarts import decide_restarts
from pool_master.core.state.task import Operation
from shared.protocol.guest_limits import RESTARTS
from shared.protocol.messages import CommandSucceeded, DomainChange, DomainChanged, DomainState
from shared.xenapi.enums import OnCrashBehaviour, OnNormalExit, PowerState
from tests.support.controllers import alerts, run_until_stable
from tests.support.facts import (
    VM,
    VM_UUID,
    a_pool,
    domain_observation,
    inventory,
    master_elected,
    running,
)
from tests.support.spec import Example, given
from tests.unit.pool_master.core.recovery.crashes import finish_start
from vmpool.client.vm_record import vm_record

SILENT, RESPONDS = "VM_GUEST_AGENT_UNRESPONSIVE", "VM_GUEST_AGENT_RECOVERED"


def a_guest(**changes: Any) -> Example:
    settings: dict[str, Any] = {
        "platform": vm_record(name="a")["platform"],
        "actions_after_crash": OnCrashBehaviour.RESTART,
    }
    return given(master_elected(), *a_pool(1), *running(**settings | changes))


def crash(example: Example) -> None:
    ended = domain_observation(DomainState.CRASHED, incarnation=example.vm().incarnation, domid=-1)
    report = DomainChanged(change=DomainChange.CRASHED, observation=ended)
    example.when_host_reports(report).then_apply()


def seconds_until_restart(example: Example) -> int:
    for waited_s in range(0, 2 * int(RESTARTS.interval_s), 10):
        run_until_stable(example, decide_restarts)
        if finish_start(example):
            run_until_stable(example, decide_restarts)
            return waited_s
        example.after(10)
    raise AssertionError("the VM was not restarted")


def report_agent(
    example: Example, *, responds: bool | None, state: DomainState = DomainState.RUNNING
) -> None:
    agents = {} if responds is None else {VM_UUID: responds}
    report = inventory(1, domain_observation(state), guest_agents=agents)
    example.when_host_reports(report).then_apply()


def test_the_cli_creates_vms_that_restart_unless_the_record_says_otherwise() -> None:
    assert vm_record(name="a")["actions_after_crash"] == "restart"
    given_record = {"actions_after_crash": "destroy"}
    assert vm_record(name="a", base=given_record)["actions_after_crash"] == "destroy"


def test_a_crash_loop_is_restarted_with_a_bounded_backoff_that_is_forgotten_later() -> None:
    example, delays = a_guest(), []
    for _ in range(15):
        crash(example.after(5))
        delays.append(seconds_until_restart(example))
    assert delays[:5] == [10, 20, 40, 80, 160]
    assert RESTARTS.interval_s / 2 <= min(delays[5:]) <= max(delays) == RESTARTS.interval_s
    assert len(alerts(example, "VM_CRASHED")) == GUEST_ALERTS_MAX
    crash(example.after(86_400))
    assert seconds_until_restart(example) == 0
    crash(example.after(5))
    assert seconds_until_restart(example) == 20


@pytest.mark.parametrize("is_reported_first", [True, False])
@pytest.mark.parametrize("uptime_s", [5, 3_600])
def test_a_panic_that_a_sysrq_key_causes_is_a_crash(
    uptime_s: int, *, is_reported_first: bool
) -> None:
    example = a_guest().after(uptime_s).when_called("VM.send_sysrq", VM, "c").then_apply()
    (sysrq,) = example.pool.in_flight(Operation).values()
    if is_reported_first:
        crash(example)
    result = CommandSucceeded(
        command_id=sysrq.command_id,
        task=sysrq.task,
        vm_uuid=VM_UUID,
        incarnation=sysrq.incarnation,
        observation=domain_observation(DomainState.CRASHED, domid=-1),
    )
    example.when_host_reports(result).then_apply()
    assert len(alerts(example, "VM_CRASHED")) == 1
    assert seconds_until_restart(example) == (10 if uptime_s == 5 else 0)
    assert example.vm().power_state is PowerState.RUNNING


@pytest.mark.parametrize("action", ["restart", "coredump_and_restart", "preserve"])
def test_an_oom_kill_is_not_reported_as_a_crash_of_the_guest(action: str) -> None:
    example = a_guest(actions_after_crash=OnCrashBehaviour(action)).after(3_600)
    killed = domain_observation(DomainState.CRASHED, is_oom_killed=True)
    outcome = example.when_host_reports(
        DomainChanged(change=DomainChange.CRASHED, observation=killed)
    )
    halted = outcome.events[0]
    assert isinstance(halted, ev.VmHalted)
    assert halted.cause is HaltCause.OOM_KILLED
    outcome.then_apply()
    assert (len(alerts(example, "VM_OOM_KILLED")), len(alerts(example, "VM_CRASHED"))) == (1, 0)
    assert bool(example.vm().current_operations) == (action != "preserve")


def test_a_waiting_restart_is_cancelled_with_the_setting() -> None:
    example = a_guest()
    crash(example)
    example.when_called("VM.set_actions_after_crash", VM, "destroy").then_apply()
    run_until_stable(example.after(3_600), decide_restarts)
    assert not finish_start(example)
    assert not example.pool.restarts


@pytest.mark.parametrize("is_by_watchdog", [True, False])
@pytest.mark.parametrize("action", OnNormalExit)
def test_only_a_reset_by_the_watchdog_raises_its_alert(
    action: OnNormalExit, *, is_by_watchdog: bool
) -> None:
    example, is_reset = a_guest(actions_after_reboot=action), action is OnNormalExit.RESTART
    seen = domain_observation() if is_reset else domain_observation(DomainState.SHUTOFF, domid=-1)
    report = DomainChanged(
        change=DomainChange.REBOOTED, observation=seen, is_by_watchdog=is_by_watchdog
    )
    example.when_host_reports(report).then_apply()
    assert len(alerts(example, "VM_WATCHDOG_RESET")) == is_by_watchdog
    assert example.vm().power_state is (PowerState.RUNNING if is_reset else PowerState.HALTED)


def test_a_silence_is_reported_once_and_so_is_its_end() -> None:
    example = a_guest().and_given(ev.VmGuestInfoReported(vm=VM, live=True))
    # None is what a restarted or older host agent reports.
    for responds in (True, None, False, False, None, False):
        report_agent(example, responds=responds)
    assert (len(alerts(example, SILENT)), len(alerts(example, RESPONDS))) == (1, 0)
    for _ in range(2):
        report_agent(example, responds=True)
    assert (len(alerts(example, SILENT)), len(alerts(example, RESPONDS))) == (1, 1)
    for turn in range(40):
        report_agent(example.after(300), responds=turn % 2 == 1)
    assert len(alerts(example, SILENT)) == len(alerts(example, RESPONDS)) == GUEST_ALERTS_MAX


def test_a_guest_without_an_agent_or_that_is_paused_or_busy_is_not_silent() -> None:
    example = a_guest()
    report_agent(example, responds=False)
    example.and_given(ev.VmGuestInfoReported(vm=VM, live=True))
    report_agent(example, responds=False, state=DomainState.PAUSED)
    report_agent(example, responds=None)
    example.when_called("VM.clean_reboot", VM).then_apply()
    report_agent(example, responds=False)
    assert alerts(example, SILENT) == []


def test_falling_asleep_and_waking_are_each_recorded_once() -> None:
    example, awake = a_guest(), domain_observation()
    for observed, event in ((replace(awake, is_asleep=True), VmFellAsleep), (awake, VmWokeUp)):
        assert decide_sleep(example.vm(), observed) == [event(vm=VM)]
        example.when_host_reports(inventory(1, observed)).then_apply()
        assert decide_sleep(example.vm(), observed) == []


@pytest.mark.parametrize("method", ["VM.clean_shutdown", "VM.shutdown"])
@pytest.mark.parametrize("action", list(OnCrashBehaviour))
def test_a_crash_during_a_shutdown_is_reported_and_the_vm_stays_halted(
    method: str, action: OnCrashBehaviour
) -> None:
    example = a_guest(actions_after_crash=action).when_called(method, VM).then_apply()
    ended = domain_observation(DomainState.SHUTOFF, ended=DomainChange.CRASHED)
    example.when_done(1, ended).then_apply()
    run_until_stable(example, decide_restarts)
    assert len(alerts(example, "VM_CRASHED")) == 1
    assert example.vm().power_state is PowerState.HALTED
    assert not any((example.pool.operations, example.pool.restarts, example.pool.stale_domains))


@pytest.mark.parametrize(
    ("end", "disk_error", "cause"),
    [
        (DomainChange.POWERED_OFF, "", HaltCause.OTHER),
        (DomainChange.DESTROYED, "", HaltCause.DESTROYED),
        (DomainChange.FENCED, "", HaltCause.HOST_SELF_FENCED),
        (DomainChange.FENCED, "locks lost", HaltCause.LOCKS_REVOKED),
    ],
)
def test_a_guest_that_is_killed_during_a_shutdown_has_not_shut_down_cleanly(
    end: DomainChange, disk_error: str, cause: HaltCause
) -> None:
    example = a_guest().when_called("VM.clean_shutdown", VM).then_apply()
    ended = domain_observation(DomainState.SHUTOFF, ended=end, disk_error=disk_error)
    events = example.when_done(1, ended).events
    assert [x.cause for x in events if isinstance(x, ev.VmHalted)] == [cause]


def test_a_crash_that_fails_an_operation_is_reported() -> None:
    example = a_guest().when_called("VM.pause", VM).then_apply()
    ended = domain_observation(DomainState.CRASHED)
    example.when_failed(1, "VM_BAD_POWER_STATE", observation=ended).then_apply()
    assert len(alerts(example, "VM_CRASHED")) == 1
