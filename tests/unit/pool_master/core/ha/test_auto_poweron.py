"""After a power failure, only VMs with auto_poweron start when their hosts return."""

from typing import Any, Final

import pytest

from pool_master.core.ha.restart_attempts import ATTEMPTS_MAX, LATE_RETRY_DELAY_S
from pool_master.core.log import events as ev
from shared.protocol.messages import DomainChange, DomainState
from shared.xenapi.enums import PowerState
from shared.xenapi.refs import TaskRef, derive_ref
from tests.support.facts import (
    HOST,
    HOST_2,
    OTHER_VM,
    VM,
    a_pool,
    domain_observation,
    inventory,
    running,
)
from tests.support.spec import Example, given, request_for
from tests.unit.pool_master.core.ha.restarts import (
    POOL_ON,
    begun,
    failed_there,
    kinds,
    look,
    started_there,
)

ON: Final[dict[str, Any]] = {"other_config": {"auto_poweron": "true"}}


def after_power_failure(*facts: ev.Event) -> Example:
    """A host is back, and runs nothing."""
    return given(*a_pool(1), *facts).after(1_000).when_host_reports(inventory(1)).then_apply()


def test_a_vm_with_auto_poweron_runs_again_once_its_host_is_back() -> None:
    example = after_power_failure(POOL_ON, *running(**ON))
    assert example.vm().power_state is PowerState.HALTED
    assert list(begun(look(example))) == [VM]
    started_there(example)
    assert look(example) == [ev.VmRestartEnded(vm=VM, reason="it is Running")]


def test_the_reason_for_a_wait_is_logged_once() -> None:
    example = after_power_failure(POOL_ON, *running(**ON), ev.HostDisabled(host=HOST))
    (waits,) = look(example)
    assert isinstance(waits, ev.VmRestartScheduled)
    reason = example.pool.restarts[VM].reason
    assert reason == "its host was down; no host can start it yet: NO_HOSTS_AVAILABLE"
    assert look(example) == []
    example.record([ev.HostEnabled(host=HOST)])
    assert list(begun(look(example))) == [VM]


def test_a_vm_starts_even_if_its_storage_returns_hours_after_its_host() -> None:
    example = after_power_failure(POOL_ON, *running(**ON))
    seen_kinds = []
    for _ in range(ATTEMPTS_MAX + 6):
        seen_kinds += kinds(events := look(example.after(LATE_RETRY_DELAY_S)))
        if begun(events):
            failed_there(example)
    assert seen_kinds.count("VmRestartAbandoned") == 1  # which raises an alert
    assert list(begun(look(example.after(LATE_RETRY_DELAY_S)))) == [VM]
    started_there(example)
    assert look(example) == [ev.VmRestartEnded(vm=VM, reason="it is Running")]


@pytest.mark.parametrize("facts", [running(**ON), [POOL_ON, *running()]], ids=["VM", "pool"])
def test_auto_poweron_must_be_set_on_both_the_pool_and_the_vm(facts: list[ev.Event]) -> None:
    example = after_power_failure(*facts)
    assert example.vm().power_state is PowerState.HALTED
    assert look(example) == []


def test_a_vm_that_its_user_had_shut_down_stays_down() -> None:
    example = (
        given(*a_pool(1), POOL_ON, *running(**ON))
        .when(request_for("VM.hard_shutdown", vm=VM))
        .then_apply()
    )
    (operation,) = example.pool.operations_of(example.vm())
    example.record([ev.VmHalted(vm=VM, reason=""), ev.TaskSucceeded(task=operation.task)])
    example.when_host_reports(inventory(1)).then_apply()
    assert look(example) == []


def test_a_vm_whose_guest_had_powered_off_stays_down() -> None:
    example = given(*a_pool(1), POOL_ON, *running(**ON)).after(1_000)
    off = domain_observation(DomainState.SHUTOFF, ended=DomainChange.POWERED_OFF)
    example.when_host_reports(inventory(1, off)).then_apply()
    assert example.vm().power_state is PowerState.HALTED
    assert look(example) == []


def test_auto_poweron_follows_the_start_order_and_delays() -> None:
    first = running(OTHER_VM, order=1, start_delay=30, **ON)
    example = after_power_failure(POOL_ON, *running(order=2, **ON), *first)
    assert list(begun(look(example))) == [OTHER_VM]
    started_there(example, OTHER_VM)
    assert look(example.after(29)) == []
    assert list(begun(look(example.after(2)))) == [VM]


def test_no_vm_starts_while_a_host_is_evacuated() -> None:
    example = after_power_failure(POOL_ON, *running(**ON))
    task = TaskRef(derive_ref("evacuation", "task"))
    begins = ev.EvacuationAccepted(
        task=task, task_uuid="t", name_label="host.evacuate", host=HOST_2, batch_size=1
    )
    example.record([begins])
    assert look(example) == []
    example.record([ev.TaskSucceeded(task=task)])
    assert list(begun(look(example))) == [VM]
