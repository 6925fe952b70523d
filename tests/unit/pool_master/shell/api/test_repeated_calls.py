"""A call that is retried on the next leader gets the first call's result, once."""

from datetime import timedelta
from typing import Final

import pytest
from msgspec.structs import replace

from pool_master.core.api.accounts.session import Session
from pool_master.core.log import events as ev
from pool_master.shell.api.repeated_calls import (
    RETRY_WINDOW,
    RepeatedCalls,
    find_task_by_idempotency_key,
    id_with_call_digests,
    id_with_idempotency_key,
)
from shared.protocol.codec import datetime_from_us
from shared.xenapi.enums import Role, VmOperation
from shared.xenapi.refs import SessionRef, TaskRef, derive_ref
from tests.support.facts import VM, a_pool, operation_accepted, task, vm_created, vm_started
from tests.support.spec import Example, given

START: Final = ("VM.start", [VM, False, False])


def session(user: str) -> Session:
    return Session(
        ref=SessionRef(user),
        uuid=user,
        role=Role.POOL_ADMIN,
        address="192.0.2.1",
        auth_user_name=user,
    )


CALL: Final = id_with_call_digests("1", session("alice"), *START)
TASK: Final = TaskRef(derive_ref(CALL, "task"))


def started(*, is_takeover: bool, under: TaskRef = TASK) -> Example:
    """A start that was in flight when another master became the leader."""
    example = given(*a_pool(1), vm_created())
    example.record([replace(operation_accepted(VmOperation.START), task=under)], command_id=CALL)
    elected = ev.MasterElected(term=2, master="m2", address="m2", is_takeover=is_takeover)
    return example.and_given(elected)


def taken(example: Example, calls: RepeatedCalls, user: str = "alice") -> TaskRef | None:
    again = id_with_call_digests("2", session(user), *START)
    now = datetime_from_us(example.now_us)
    found = calls.take(example.pool, again, now, method=START[0], target=VM)
    return None if found is None else found.ref


def test_only_one_retry_gets_the_original_result() -> None:
    example = started(is_takeover=True)
    calls = RepeatedCalls(example.pool)
    example.and_given(vm_started(), ev.TaskSucceeded(task=TASK))
    assert taken(example, calls, "bob") is None
    assert taken(example, calls) == TASK
    assert taken(example, calls) is None


def test_a_call_that_its_own_leader_answers_matches_no_retry() -> None:
    example = started(is_takeover=False)
    assert taken(example, RepeatedCalls(example.pool)) is None
    # Nor what began or ended under a leader that then died.
    example.and_given(ev.TaskSucceeded(task=TASK))
    example.and_given(ev.MasterElected(term=3, master="m3", address="m3", is_takeover=True))
    assert taken(example, RepeatedCalls(example.pool)) is None


def test_a_call_is_recognized_when_the_next_leader_has_failed_too() -> None:
    example = started(is_takeover=True).and_given(vm_started(), ev.TaskSucceeded(task=TASK))
    example.and_given(ev.MasterElected(term=3, master="m3", address="m3", is_takeover=True))
    assert taken(example, RepeatedCalls(example.pool)) == TASK


def test_a_follow_up_task_does_not_match_a_retry() -> None:
    """Such as deleting the image of a suspended guest's memory: hard_shutdown was answered before."""
    example = started(is_takeover=True, under=task(1))
    assert taken(example, RepeatedCalls(example.pool)) is None


@pytest.mark.parametrize("target", [VM, "OpaqueRef:another"])
def test_after_another_operation_on_the_vm_the_same_call_means_a_new_one(target: str) -> None:
    example = started(is_takeover=True)
    calls = RepeatedCalls(example.pool)
    example.and_given(vm_started(), ev.TaskSucceeded(task=TASK))
    calls.forget(id_with_call_digests("3", session("bob"), "VM.hard_shutdown", [target]))
    assert (taken(example, calls) is None) == (target == VM)


@pytest.mark.parametrize("is_overdue", [False, True])
def test_a_call_after_the_retry_window_is_a_new_call(is_overdue: bool) -> None:
    example = started(is_takeover=True)
    calls = RepeatedCalls(example.pool)
    example.and_given(vm_started(), ev.TaskSucceeded(task=TASK))
    example.after((RETRY_WINDOW + timedelta(seconds=1 if is_overdue else -1)).total_seconds())
    assert (taken(example, calls) is None) == is_overdue


@pytest.mark.parametrize("may_be_answered", [False, True])
def test_a_start_that_may_be_answered_is_a_new_one_once_the_guest_has_ended(
    may_be_answered: bool,
) -> None:
    """Else its client, who sees a halted VM, would be told that it has started."""
    example = started(is_takeover=True)
    calls = RepeatedCalls(example.pool)
    example.and_given(vm_started(), ev.TaskSucceeded(task=TASK))
    example.and_given(ev.VmHalted(vm=VM, reason="the guest powered itself off"))
    if may_be_answered:
        example.and_given(ev.MasterElected(term=3, master="m3", address="m3", is_takeover=True))
        calls = RepeatedCalls(example.pool)
    assert (taken(example, calls) is None) == may_be_answered


def test_a_call_with_the_same_key_is_the_first_one_if_the_same_user_sends_it() -> None:
    first = id_with_idempotency_key("1", session("alice"), "key")
    created = ev.TaskCreated(
        task=TASK, uuid="uuid", name_label="Async.VM.start", method="VM.start", parameters=()
    )
    example = given(*a_pool(1))
    example.record([created], command_id=first)

    assert (
        find_task_by_idempotency_key(
            example.pool, id_with_idempotency_key("2", session("alice"), "key")
        )
        == TASK
    )
    for other in (
        id_with_idempotency_key("2", session("bob"), "key"),
        id_with_idempotency_key("2", session("alice"), ""),
        "1",
    ):
        assert find_task_by_idempotency_key(example.pool, other) is None
