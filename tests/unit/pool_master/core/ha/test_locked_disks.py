"""A restart that finds a disk locked is postponed, and does not count as an attempt."""

from datetime import timedelta
from typing import Any, Final

import pytest

from pool_master.core.explain.reasons import reasons_of
from pool_master.core.ha.restart_attempts import BEST_EFFORT_ATTEMPTS_MAX
from pool_master.core.log import events as ev
from pool_master.core.log.halt_causes import HaltCause, describe_halt
from pool_master.core.recovery.downtime_causes import cause_of
from pool_master.core.recovery.locked_disks import (
    EXPECTED_RELEASE_S,
    LATE_RETRY_DELAY_S,
    LOCK_TIMEOUT_S,
    RETRY_DELAY_S,
    postpone_if_locked,
)
from pool_master.core.recovery.restarts import STORM_STARTS_MAX
from pool_master.core.state.with_changes import with_changes
from shared.protocol.codec import datetime_from_us, datetime_to_us
from shared.protocol.messages import CommandFailed, DomainChange, DomainChanged, DomainState
from shared.storage.disk_locks import lock_error
from shared.xenapi.errors import DiskLocked, InternalError, XenApiError
from shared.xenapi.refs import VmRef
from tests.support.facts import HOST_2, VM, a_pool, domain_observation, running, task
from tests.support.spec import Example, given
from tests.unit.pool_master.core.ha.restarts import (
    BEST_EFFORT,
    PROTECTED,
    a_loss,
    begun,
    guest,
    look,
    memory,
    vm_ref,
)

IMAGE: Final = "/srv/vms/a.qcow2"
QEMU_TEXT: Final = (
    "internal error: process exited while connecting to monitor: qemu-system-x86_64: -device virtio-blk-pci:"
    f' Failed to get "write" lock\nIs another process using the image [{IMAGE}]?'
)
LOCKED: Final = DiskLocked(IMAGE, QEMU_TEXT)


def fail_start(example: Example, vm: VmRef = VM, error: XenApiError = LOCKED) -> None:
    """Let the host report that the VM's start has failed."""
    (operation,) = example.pool.operations_of(example.vm(vm))
    answer = CommandFailed(
        command_id=operation.command_id,
        task=operation.task,
        vm_uuid=example.vm(vm).uuid,
        incarnation=operation.incarnation,
        code=error.code,
        parameters=error.parameters,
    )
    example.when_host_reports(answer, number=example._number_of(operation.host)).then_apply()


@pytest.mark.parametrize(
    ("text", "image"),
    [
        (QEMU_TEXT, IMAGE),
        ("Could not open 'a': Failed to get shared \"write\" lock", ""),
        ('Failed to get "consistent read" lock: Resource temporarily unavailable', ""),
        ("Failed to lock byte 100", ""),
        (f"resource busy: Lockspace resource '{IMAGE}' is locked", IMAGE),
        ("Failed to lock byte 100: No locks available", None),
        ("Timed out during operation: cannot acquire state change lock", None),
        (f"Could not open '{IMAGE}': Device or resource busy", None),
    ],
)
def test_only_conflicting_image_locks_are_recognised(text: str, image: str | None) -> None:
    error = lock_error(text)
    assert (error and error.parameters[1:]) == (None if image is None else (image, text))


@pytest.mark.parametrize("priority", [PROTECTED, BEST_EFFORT])
def test_a_locked_disk_is_retried_without_counting_attempts_or_keeping_tasks(
    priority: dict[str, Any],
) -> None:
    example = a_loss(*running(**priority))
    for _ in range(15):
        assert VM in begun(look(example))
        fail_start(example)
        assert look(example) == []
        example.after(RETRY_DELAY_S)
    assert (example.pool.restarts[VM].attempts, len(example.pool.tasks)) == (0, 0)


def test_the_lock_is_shown_until_an_attempt_fails_for_another_reason() -> None:
    example = a_loss(*running(**PROTECTED))
    look(example)
    fail_start(example)
    example.after(RETRY_DELAY_S)
    look(example)
    waiting = f"waiting for the storage to release the lock on {IMAGE}"
    assert example.answer("pool.ha_get_pending_restarts")[VM].endswith(
        f"was declared dead; {waiting}"
    )
    assert waiting in reasons_of(example.pool, VM)[0].advice
    assert waiting in cause_of(example.pool, example.vm(), datetime_from_us(example.now_us)).text

    fail_start(example, error=InternalError("no"))
    assert example.answer("pool.ha_get_pending_restarts")[VM].endswith("was declared dead")
    assert example.pool.restarts[VM].attempts == 1


def test_a_lock_that_outlasts_the_timeout_counts_as_a_failure() -> None:
    example = a_loss(*running(**BEST_EFFORT))
    look(example)
    fail_start(example)
    example.after(LOCK_TIMEOUT_S)
    for _ in range(BEST_EFFORT_ATTEMPTS_MAX):
        look(example)
        fail_start(example)
    assert look(example) == [ev.VmRestartAbandoned(vm=VM, error_info=tuple(LOCKED.description))]


def test_later_orders_wait_for_a_locked_vm_only_while_the_release_is_expected() -> None:
    db, app, batch = map(vm_ref, ("db", "app", "batch"))
    example = a_loss(*guest("db", order=1), *guest("app", order=2), *guest("batch", **BEST_EFFORT))
    assert [*begun(look(example))] == [db]
    fail_start(example, db)
    assert [*begun(look(example))] == [batch]

    example.after(EXPECTED_RELEASE_S)
    assert [*begun(look(example))] == [db, app]
    fail_start(example, db)
    example.after(RETRY_DELAY_S)
    assert db not in begun(look(example))
    example.after(LATE_RETRY_DELAY_S)
    assert db in begun(look(example))


def test_a_protected_vm_keeps_its_memory_while_its_disk_is_locked() -> None:
    db = guest("db", **memory(5))
    example = a_loss(*db, *guest("batch", **BEST_EFFORT, **memory(5)), hosts=2)
    for _ in range(3):
        assert [*begun(look(example))] == [vm_ref("db")]
        fail_start(example, vm_ref("db"))
        assert not begun(look(example))
        example.after(RETRY_DELAY_S)


def test_retries_take_turns_and_leave_a_slot_for_other_vms() -> None:
    names = [f"locked{number}" for number in range(2 * STORM_STARTS_MAX)]
    guests = [event for name in names for event in guest(name)]
    example = a_loss(*guests, hosts=5).after(60).when_lost(HOST_2).then_apply()
    attempts: list[VmRef] = []
    started: list[VmRef] = []
    for _ in range(5):
        started = [*begun(look(example))]
        for vm in started:
            fail_start(example, vm)
        attempts += started
        example.after(RETRY_DELAY_S)
    assert len(started) == STORM_STARTS_MAX - 1
    assert all(attempts.count(vm_ref(name)) >= 2 for name in names)


def test_a_guest_that_was_killed_for_revoked_locks_is_started_again_without_ha() -> None:
    killed = domain_observation(DomainState.SHUTOFF, disk_error="locks lost")
    report = DomainChanged(change=DomainChange.FENCED, observation=killed)
    example = given(*a_pool(2), *running()).when_host_reports(report).then_apply()
    reason = describe_halt(HaltCause.LOCKS_REVOKED)
    assert any(reason in alert.body for alert in example.pool.alerts.values())
    assert VM in begun(look(example))


def test_only_the_restarts_own_attempt_is_postponed() -> None:
    example = a_loss(*running(**PROTECTED))
    look(example)
    (attempt,) = example.pool.operations_of(example.vm())
    failure = ev.TaskFailed(task=attempt.task, error_info=tuple(LOCKED.description))
    context = example.next_context("report")
    postponed, _ = postpone_if_locked(example.pool, attempt, failure, context)
    due_us = datetime_to_us(context.now + timedelta(seconds=RETRY_DELAY_S))
    assert postponed == ev.VmRestartPostponed(
        vm=VM, host=attempt.host, image=IMAGE, not_before_us=due_us
    )
    for other in (with_changes(attempt, task=task(9)), with_changes(attempt, vm=vm_ref("other"))):
        assert postpone_if_locked(example.pool, other, failure, context) == []
