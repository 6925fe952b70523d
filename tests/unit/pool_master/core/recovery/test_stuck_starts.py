"""Stuck starts are cancelled if that helps, and the errors name the way out."""

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import HostBootAccepted, HostWatchdogChanged
from pool_master.core.recovery.stuck_starts import decide_stuck_starts
from shared.hardware.host_conditions import Dependency, Failure
from shared.protocol.machine import MachineIdentity
from tests.support.controllers import run_until_stable
from tests.support.facts import HOST, HOST_2, POOL, VM, a_pool, condition_began, task, vm_created
from tests.support.spec import Example, given


def starting(*conditions: ev.Event) -> Example:
    example = given(*a_pool(2), vm_created()).when_called("VM.start_on", VM, HOST, False, False)
    stuck = example.then_apply().and_given(*conditions)
    run_until_stable(stuck, decide_stuck_starts)
    return stuck


@pytest.mark.parametrize(
    ("conditions", "is_cancelled"),
    [
        ([condition_began()], True),
        ([condition_began(), condition_began(HOST_2)], False),
        ([condition_began(), ev.HostDisabled(host=HOST_2)], False),
        ([condition_began(HOST, Dependency.MEMORY, Failure.FULL)], False),
        ([condition_began(HOST, Dependency.PROCESSES, Failure.HANGS)], True),
        ([condition_began(HOST, Dependency.SYSTEM_DISK, Failure.FULL)], True),
    ],
)
def test_a_start_is_cancelled_only_if_it_is_stuck_and_another_host_can_take_it(
    conditions: list[ev.Event], is_cancelled: bool
) -> None:
    assert starting(*conditions).operation().is_cancelling is is_cancelled


@pytest.mark.parametrize(
    "call", [("task.cancel", task(1)), ("VM.hard_shutdown", VM), ("VM.power_state_reset", VM)]
)
def test_a_call_that_cannot_end_a_stuck_start_names_the_command_that_can(
    call: tuple[str, str],
) -> None:
    refusal = starting(condition_began()).when_called(*call).refusal
    assert refusal is not None
    assert "`vmpool host recover " in refusal.parameters[-1]


@pytest.mark.parametrize(
    "events", [a_pool(1), [*a_pool(2), HostWatchdogChanged(host=HOST, has_watchdog=False)]]
)
def test_a_fencing_that_could_never_prove_anything_is_refused(events: list[ev.Event]) -> None:
    refusal = given(*events).when_called("host.fence", HOST).refusal
    assert refusal is not None
    assert "declare-dead" in refusal.parameters[0]


@pytest.mark.parametrize(
    "end",
    [
        ev.HostDeclaredDead(host=HOST, evidence="no lease"),
        HostBootAccepted(host=HOST, machine=MachineIdentity("another boot")),
        ev.PoolRestored(pool=POOL, hosts=(HOST, HOST_2)),
    ],
)
def test_a_fenced_host_may_return(end: ev.Event) -> None:
    example = given(*a_pool(2)).when_called("host.fence", HOST).then_apply()
    assert example.host().is_fencing_requested
    assert not example.and_given(end).host().is_fencing_requested
