"""Deduplicates calls that clients retry after the leader has failed.

If the leader fails during a synchronous call, the client repeats the call at the new leader.
Executing it again could, for example, clone a VM twice.

The command ID of such a call ends with two digests: one of the target object, and one of the user,
address, method and parameters. These IDs are in the event log, so the new leader can match a retry
to the original task and return that task's result. An `Async.` call is matched only by its
idempotency key.

Safety: a new call must not be mistaken for a retry.

- Only operations that were in progress at an unplanned takeover are matched. The former leader has
  not answered those calls and never will (`Api._wait_for_task`).
- A call whose operation had finished before the leader failed, or that needed no operation, is not
  matched, because its response may have arrived.
- A call is new if another operation on the same object has started since.
- A start of a VM is new if the guest has stopped since, and an intermediate leader may have
  answered the original call.
"""

from datetime import datetime, timedelta
from hashlib import sha256
from typing import Any, Final

from pool_master.core.api.accounts.session import Session
from pool_master.core.state.derived import Index
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Task
from shared.xenapi.enums import PowerState, TaskStatus
from shared.xenapi.refs import TaskRef, VmRef, derive_ref

# How long after an operation has finished an identical call still counts as a retry.
RETRY_WINDOW: Final = timedelta(minutes=1)
# Precedes the digest of an idempotency key in a command ID.
KEY_PREFIX: Final = "/key:"
START_METHODS: Final = ("VM.start", "VM.start_on")
_TASKS_BY_KEY: Final = Index[Task]("tasks", lambda task: _key_digest(task.command_id))


def id_with_call_digests(
    new_id: str, session: Session, method: str, values: list[Any], *, waits: bool = True
) -> str:
    """Return a command ID that lets a later leader recognize a retry of the call.

    The format is `new_id/target digest/call digest`. The call digest covers the user, address,
    method and parameters. It is empty unless the client `waits` for the operation to finish.
    """
    call = (session.auth_user_name, session.address, method, values)
    return f"{new_id}/{_digest(values[:1])}/{_digest(call) if waits else ''}"


def id_with_idempotency_key(command_id: str, session: Session, key: str) -> str:
    """Return the command ID with a digest of the user and the idempotency key appended."""
    return f"{command_id}{KEY_PREFIX}{_digest((session.auth_user_name, key))}"


def find_task_by_idempotency_key(pool: Pool, command_id: str) -> TaskRef | None:
    """Return the task of the earlier call that has the same idempotency key as this ID.

    The result is None if the ID has no key, or if no such task is in the pool. Once the pool has
    deleted the task, a retry is a new call with its own ID, so the objects that it creates do not
    replace those of the first call.
    """
    key = _key_digest(command_id)
    return next(iter(_TASKS_BY_KEY.refs(pool, key)), None) if key else None


def _key_digest(command_id: str) -> str:
    """Return the part of a command ID after KEY_PREFIX; "" if it has no idempotency key."""
    _, prefix, key = command_id.rpartition(KEY_PREFIX)
    return key if prefix else ""


def _digest(value: Any) -> str:
    return sha256(repr(value).encode()).hexdigest()[:16]


def _target_digest(command_id: str) -> str:
    """Return the digest of the target object from a command ID; "" if it has none."""
    return command_id.partition("/")[2].partition("/")[0]


def _has_stopped_since(pool: Pool, start: Task, target: str) -> bool:
    """Return whether the start task has succeeded and the VM `target` is halted again."""
    vm = pool.vms.get(VmRef(target))
    is_halted = vm is not None and vm.power_state is PowerState.HALTED
    return is_halted and start.status is TaskStatus.SUCCESS


class RepeatedCalls:
    """The calls that earlier leaders left unanswered, each of which matches one retry.

    `pool` is the state at the beginning of this leader's term.
    """

    def __init__(self, pool: Pool) -> None:
        self._unanswered: dict[TaskRef, str] = {}
        # An earlier leader may already have answered a retry for these tasks.
        self._finished_before_term = {task.ref for task in pool.tasks.values() if task.is_finished}
        for task in pool.tasks.values():
            self.forget(task.call)
            # No client waits for a call's follow-up tasks, such as the deletion of a suspend image.
            if task.taken_over and task.ref == derive_ref(task.call, "task"):
                self._unanswered[task.ref] = task.call

    def take(
        self, pool: Pool, command_id: str, now: datetime, *, method: str, target: str
    ) -> Task | None:
        """Return the task of the original call if this call is a retry, otherwise None.

        The match is consumed, so a second identical call is a new call. A matching call is also new
        if the task has been deleted or finished more than RETRY_WINDOW ago, or if it is a start
        that succeeded before this term and the VM is halted again.

        Args:
            command_id: this call's ID, from `id_with_call_digests`.
            target: the reference of the call's object.
        """
        digests = command_id.partition("/")[2]
        for ref, call in self._unanswered.items():
            if digests and call.partition("/")[2] == digests:
                del self._unanswered[ref]
                task = pool.tasks.get(ref)
                if task and task.is_finished and now - task.finished > RETRY_WINDOW:
                    return None
                may_be_answered = ref in self._finished_before_term and method in START_METHODS
                if task and may_be_answered and _has_stopped_since(pool, task, target):
                    return None
                return task
        return None

    def forget(self, command_id: str) -> None:
        """Discard the unanswered calls for the object of a newly started operation.

        `command_id` is that operation's ID, which contains the digest of the object.
        """
        if target := _target_digest(command_id):
            for ref in [
                ref for ref, call in self._unanswered.items() if _target_digest(call) == target
            ]:
                del self._unanswered[ref]
