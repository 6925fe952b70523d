"""An internal error fails only its own operation, under this and every later leader.

The tests use operations that no host executes and no API call can start, so planning them raises an
exception.
"""

from pool_master.core.log import events as ev
from pool_master.core.reconciler.commands import plan_all_commands
from pool_master.core.rules.internal_errors import (
    ALERTS_MAX,
    contain_errors,
    has_internal_error,
    internal_error_alert,
    step_of_vm,
)
from pool_master.core.state.alert import AlertRaised
from shared.protocol.messages import DomainState, FailCommand, PauseDomain
from shared.xenapi.enums import PowerState, VmOperation
from tests.support.facts import (
    OTHER_VM,
    OTHER_VM_UUID,
    VM,
    a_pool,
    domain_observation,
    operation_accepted,
    running,
    task,
)
from tests.support.spec import Example, given


def broken_beside_a_sound_one() -> Example:
    """Two running VMs; what is to be done with the first one is unknown, the other is to be paused."""
    return given(
        *a_pool(1),
        *running(),
        *running(OTHER_VM),
        operation_accepted(VmOperation.CLONE, 1),
        operation_accepted(VmOperation.PAUSE, 2, vm=OTHER_VM),
    )


def alerts(events: list[ev.Event]) -> list[str]:
    return [event.body for event in events if isinstance(event, AlertRaised)]


def failures(events: list[ev.Event]) -> dict[str, str]:
    return {event.task: event.error_info[0] for event in events if isinstance(event, ev.TaskFailed)}


def test_a_command_that_cannot_be_planned_is_sent_as_one_that_fails() -> None:
    broken, sound = (command for _, command in plan_all_commands(broken_beside_a_sound_one().pool))
    assert isinstance(broken.action, FailCommand)
    assert "clone" in broken.action.reason
    assert "sagas.py" in broken.action.reason
    assert isinstance(sound.action, PauseDomain)


def test_an_answer_that_cannot_be_decided_ends_its_operation_by_what_the_host_shows() -> None:
    example = broken_beside_a_sound_one()
    answered = example.when_done(1, domain_observation())
    assert failures(answered.events) == {task(1): "INTERNAL_ERROR"}
    (text,) = alerts(answered.events)
    assert text.startswith("VM.clone of ")
    example.record(answered.events)
    assert example.vm().power_state is PowerState.RUNNING
    assert not example.vm().current_operations
    paused = domain_observation(DomainState.PAUSED, uuid=OTHER_VM_UUID)
    example.when_done(2, paused).then_apply()


def test_a_host_is_lost_with_all_its_operations_whatever_one_of_them_is() -> None:
    example = broken_beside_a_sound_one()
    lost = example.when_lost()
    assert failures(lost.events) == {task(1): "INTERNAL_ERROR", task(2): "HOST_OFFLINE"}
    example.record(lost.events)
    assert not example.pool.operations


def test_internal_error_alerts_are_deduplicated_and_limited() -> None:
    example = given(*a_pool(1))

    def fail() -> None:
        raise LookupError("unforeseen\n" * 1_000)

    told = [contain_errors(example.pool, "restart of web1", fail)]
    example.record(told[0])
    told.append(contain_errors(example.pool, "restart of web1", fail))
    told.append(contain_errors(example.pool, "restart of web2", fail))
    assert [len(events) for events in told] == [1, 0, 1]
    assert len(alerts(told[0])[0]) < 1_000
    for number in range(ALERTS_MAX):
        example.record(internal_error_alert(example.pool, f"restart of vm{number}", "text"))
    known = [alert for alert in example.pool.alerts.values() if alert.name == "INTERNAL_ERROR"]
    assert len(known) == ALERTS_MAX


def test_an_internal_error_belongs_to_its_vm_whatever_the_names_are() -> None:
    example = given(
        *a_pool(1), *running(name_label="copy of db"), *running(OTHER_VM, name_label="db")
    )
    example.record(internal_error_alert(example.pool, step_of_vm("restart", example.vm()), "text"))
    example.when_called("VM.set_name_label", VM, "renamed").then_apply()
    assert has_internal_error(example.pool, example.vm())
    assert not has_internal_error(example.pool, example.vm(OTHER_VM))
