"""The checks of API responses against the event log and against each other.

Simulated pools and `make faults` both use these checks.
"""

from typing import Any, Final

from pool_master.core.log import events as ev
from pool_master.shell.http.calls import Failure, Success
from shared.xenapi.enums import VmOperation
from tests.support.facts import (
    ALICE,
    HOST,
    OTHER_VM_UUID,
    VM,
    VM_UUID,
    a_pool,
    operation_accepted,
    running,
    task,
    vm_created,
    vm_started,
)
from tests.support.spec import given
from vmpool.simulator.checks.log_checks import Guest, LogChecks
from vmpool.simulator.checks.responses import check_responses
from vmpool.simulator.world.history import CallRecord, History

DONE: Final = Success(None)
NOBODY_KNOWS: Final = Failure(["SESSION_INVALID", "OpaqueRef:session"])


def call(method: str, *values: Any, at: float, answer: Success | Failure = DONE) -> CallRecord:
    return CallRecord(method, [VM, *values], at, "master1", at + 1.0, answer)


def wrong(
    *calls: CallRecord, log: list[ev.RecordedEvent] | None = None, begins_after: int = 0
) -> list[str]:
    checks = LogChecks(float, History(list(calls), begins_after=begins_after))
    checks.recorded = log or []
    checks.origins = [(1, 0.0) for _ in checks.recorded]
    check_responses(checks)
    return [text.partition(" ")[2] for text in checks.violations]


CREATED: Final = CallRecord("VM.create", [{}], 0.0, "master1", 0.5, Success(VM))


def test_retried_call_may_get_the_error_of_its_first_attempt() -> None:
    halted = Failure(["VM_BAD_POWER_STATE", VM, "running", "halted"])
    started = call("VM.start", False, False, at=3.0)
    late = call("VM.pool_migrate", HOST, {}, at=5.0, answer=halted)
    first = call("VM.pool_migrate", HOST, {}, at=1.0, answer=NOBODY_KNOWS)
    assert wrong(CREATED, first, started, late) == []
    (text,) = wrong(CREATED, started, late)
    assert "11 API calls are linearizable" in text


def started(number: int) -> list[ev.Event]:
    return [
        operation_accepted(VmOperation.START, number),
        ev.TaskSucceeded(task=task(number), result=""),
    ]


def test_call_is_not_executed_more_often_than_it_was_accepted() -> None:
    log = [
        ev.RecordedEvent(sequence, 1, 0, ALICE, f"c{sequence}", "VM.start", event)
        for sequence, event in enumerate([*started(1), *started(2)], 1)
    ]
    known, unknown = call("VM.start", at=1.0), call("VM.start", at=3.0, answer=NOBODY_KNOWS)
    refused = call("VM.start", at=5.0, answer=Failure(["HOST_NOT_LIVE", HOST]))
    assert wrong(CREATED, known, unknown, log=log) == []
    (text,) = wrong(CREATED, known, refused, log=log)
    assert f"VM.start of {VM} was called 1 times, but executed 2 times" in text


def test_events_before_the_history_need_no_call() -> None:
    """`make faults` starts a new history after each injection."""
    accepted, succeeded = started(1)
    events = [(1, vm_created()), (2, accepted), (3, vm_started()), (3, succeeded)]
    log = [
        ev.RecordedEvent(sequence, 1, 0, ALICE, f"c{command}", "VM.start", event)
        for sequence, (command, event) in enumerate(events, 1)
    ]
    read = call("VM.get_power_state", at=1.0, answer=Success("Running"))
    assert wrong(read, log=log, begins_after=len(log)) == []
    assert len(wrong(read, log=log)) == 2


def test_pool_and_hosts_are_compared_both_ways() -> None:
    class Hosts(LogChecks):
        has: tuple[Guest, ...] = ()

        def guests(self) -> tuple[Guest, ...]:
            return self.has

    checks = Hosts(float, History())
    checks.pool = given(*a_pool(1), *running()).pool
    assert any("only the pool has" in text for text in checks.recovery_problems())
    checks.has = (Guest("host-1", VM_UUID, 1),)
    assert checks.recovery_problems() == []
    checks.has += (Guest("host-1", OTHER_VM_UUID, 1),)
    assert any("only the hosts have" in text for text in checks.recovery_problems())


def test_two_clients_that_retry_one_call_may_both_get_its_success() -> None:
    first, second = (
        call("VM.start", False, False, at=at, answer=NOBODY_KNOWS) for at in (1.0, 1.5)
    )
    told, told_too = (call("VM.start", False, False, at=at) for at in (3.0, 5.0))
    assert wrong(CREATED, first, second, told, told_too) == []
    assert wrong(CREATED, first, told, told_too)
    assert wrong(CREATED, told, told_too)
