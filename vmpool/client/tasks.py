"""Starts XenAPI tasks and waits for them. Ctrl-C ends the wait, but not the task.

A task runs in the pool, so a lost connection does not affect it. The wait continues across a leader
change. A task is destroyed once its result has been read, and its history remains in the event log.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from vmpool.client.errors import (
    ApiError,
    ClientError,
    Interrupted,
    NotFound,
    Unreachable,
    is_leader_unavailable,
)
from vmpool.client.pool_client import LEADER_RETRY_DELAY_S, LEADER_WAIT_TIMEOUT_S, PoolClient
from vmpool.client.progress import Meter, Progress, describe_task

EVENT_TIMEOUT_S: Final = 20.0
# Shown if a guest has not reacted for EVENT_TIMEOUT_S. A guest without an operating system never
# will.
GUEST_NOT_RESPONDING_HINT: Final = (
    "The guest has not responded yet. If it has no operating system that can, press Ctrl-C "
    "and repeat the command with --force."
)
METHODS_NEEDING_GUEST: Final = ("VM.clean_shutdown", "VM.clean_reboot")


@dataclass(frozen=True, slots=True)
class TaskResult:
    """The result of a successful task.

    `task` is its reference, and `seconds` is the time that the client waited for it.
    """

    task: str
    uuid: str
    result: str
    seconds: float

    @property
    def value(self) -> str:
        """The result without its XML-RPC wrapper, for example the reference of a new object."""
        return self.result.removeprefix("<value>").removesuffix("</value>")


def start_task(client: PoolClient, method: str, *parameters: Any) -> str:
    """Call an API method asynchronously, and return the task's reference.

    A leader change neither loses the call nor starts a second task (see `PoolClient.call`).
    """
    return str(client.call(f"Async.{method}", *parameters))


def run_task(
    client: PoolClient, progress: Progress, method: str, *parameters: Any, label: str
) -> TaskResult:
    """Call an API method asynchronously, and wait for its task. `label` labels the progress.

    The finished task is destroyed.

    Raises:
        ApiError: The call was rejected, or the task failed.
        Interrupted: The wait was interrupted. The task continues.
    """
    return follow_task(
        client, progress, method, start_task(client, method, *parameters), label=label
    )


def follow_task(
    client: PoolClient, progress: Progress, method: str, task: str, *, label: str
) -> TaskResult:
    """Wait for the task of an API method, and report its progress under `label`.

    The finished task is destroyed. If a clean shutdown or reboot stalls, a hint about --force is
    reported.

    Raises:
        ApiError: The task failed.
        Interrupted: The user pressed Ctrl-C. The task continues.
    """
    on_stall = (
        partial(progress.notify, GUEST_NOT_RESPONDING_HINT)
        if method in METHODS_NEEDING_GUEST
        else None
    )
    try:
        with progress.track_task(label) as meter:
            return wait_for_task(client, task, meter, on_stall)
    except KeyboardInterrupt:
        client.disconnect()
        raise Interrupted(_still_running_message(client, task, label)) from None


def wait_for_task(
    client: PoolClient,
    task: str,
    meter: Meter,
    on_stall: Callable[[], None] | None = None,
    *,
    on_poll: Callable[[], None] = lambda: None,
) -> TaskResult:
    """Wait for a task to finish, destroy it, and return its result.

    Args:
        meter: Receives the task's progress and status text.
        on_stall: Is called the first time that the task does not change for EVENT_TIMEOUT_S.
        on_poll: Is called after each response of the leader.

    Raises:
        ApiError: The task failed or was cancelled.
        NotFound: The task was destroyed before its result was read.
        Unreachable: No leader responded within LEADER_WAIT_TIMEOUT_S. The task may continue.
    """
    started_at = time.monotonic()
    token, record = "", None
    while record is None or record["status"] in {"pending", "cancelling"}:
        batch = _next_task_events(client, task, token, meter)
        token, record = batch["token"], None if "is_reset" in batch else record
        on_poll()
        if on_stall is not None and not batch["events"]:
            on_stall()
            on_stall = None
        for event in batch["events"]:
            if event["operation"] == "del":
                raise NotFound(
                    "the task was destroyed before its result was read: see `vmpool audit`"
                )
            record = event["snapshot"]
        if record is None:
            raise NotFound("the task no longer exists: see `vmpool audit` for its result")
        meter(float(record["progress"]), describe_task(record))
    with suppress(ClientError):
        client.call("task.destroy", task)
    if record["status"] != "success":
        raise ApiError(list(record["error_info"]) or ["TASK_CANCELLED", task], record["name_label"])
    return TaskResult(task, record["uuid"], record["result"], time.monotonic() - started_at)


def _next_task_events(client: PoolClient, task: str, token: str, meter: Meter) -> Any:
    """Return the next batch of events for a task, retrying during a leader change.

    Each retry is reported to `meter`. After LEADER_WAIT_TIMEOUT_S, the last error is raised.
    """
    unavailable_since = 0.0
    while True:
        try:
            return client.next_events([f"task/{task}"], token, EVENT_TIMEOUT_S)
        except (Unreachable, ApiError) as error:
            if not is_leader_unavailable(error):
                raise
            unavailable_since = unavailable_since or time.monotonic()
            overdue_s = time.monotonic() - unavailable_since - LEADER_WAIT_TIMEOUT_S
            if overdue_s > 0 and not client.extends_leader_wait(overdue_s):
                raise
            meter(0.0, "waiting for the leader, which is unreachable")
            client.disconnect()
            time.sleep(LEADER_RETRY_DELAY_S)


def _still_running_message(client: PoolClient, task: str, label: str) -> str:
    name = task
    with suppress(ClientError):
        name = client.call("task.get_uuid", task)
    return (
        f"{label} continues in the background: see `vmpool task list`, or cancel it with "
        f"`vmpool task cancel {name}`"
    )
