"""Background execution of `Async.` calls that cannot start immediately.

The task of such a call is in the event log, so a new leader resumes the call.
"""

import asyncio
import contextlib
from collections.abc import Coroutine
from functools import partial
from typing import Any, Final

from pool_master.core.api.classes import method_table
from pool_master.core.rules.internal_errors import describe_exception
from pool_master.core.state.task import Task
from pool_master.shell.api.access_audit import AccessAudit
from pool_master.shell.api.caller import LeaderServices, ShellCallHandler, caller_of_task
from pool_master.shell.api.leader import LEADER_POLL_INTERVAL_S, LeaderTracker
from pool_master.shell.api.obstacles import remove_obstacle
from pool_master.shell.api.outcomes import outcome_decision, outcome_of, task_failed_event
from pool_master.shell.api.requests import parse_request
from pool_master.shell.api.task_decisions import task_decision
from pool_master.shell.http.calls import Failure
from pool_master.shell.log.changes import ChangeNotifier
from pool_master.shell.log.writer import Proposal
from shared.process.backoff import Backoff
from shared.xenapi.errors import (
    HostStillBooting,
    InternalError,
    XenApiError,
)

# A conflicting call is retried when the object that blocks it changes. That change can be missed if
# it happens while the call is being rejected, so the call is also retried with exponential backoff
# between these limits.
RETRY_DELAY_MIN_S: Final = 0.5
RETRY_DELAY_MAX_S: Final = 20.0


class AsyncCalls:
    """Runs and retries, in the background, the `Async.` calls that have not started yet."""

    def __init__(
        self, leader: LeaderTracker, shell_calls: ShellCallHandler, audit: AccessAudit
    ) -> None:
        self._audit = audit
        self._leader = leader
        self._shell_calls = shell_calls
        self._running: set[asyncio.Task[None]] = set()

    def resume_all(self, services: LeaderServices) -> None:
        """Resume the calls that were still waiting under the previous leader."""
        for task in list(services.writer.pool.tasks.values()):
            if task.method:
                self.resume(task, services)

    def resume(self, task: Task, services: LeaderServices) -> None:
        """Run the task's call in the background, unless it has finished or has an operation."""
        if _is_waiting(task, services):
            self.run_in_background(self._run(task, services))

    def run_in_background(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` until it returns, or until `cancel_all` is called."""
        running = asyncio.create_task(work)
        self._running.add(running)
        running.add_done_callback(self._running.discard)

    def cancel_all(self) -> None:
        """Cancel all background calls. Their tasks stay pending for the next leader to resume."""
        for running in self._running:
            running.cancel()

    async def _run(self, task: Task, services: LeaderServices) -> None:
        """Run a waiting call, and mark its task as failed if the call raises an error.

        Otherwise every later leader would find the task and try it again. Only HostStillBooting
        leaves the task pending, for the next leader. An unexpected exception is also reported as an
        internal error.
        """
        failure: XenApiError | None = None
        try:
            await self._retry_until_accepted(task, services)
        except HostStillBooting:
            return  # The next leader resumes the call.
        except XenApiError as error:
            failure = error
        except Exception as error:  # noqa: BLE001 - no caller would see the error
            services.writer.internal_errors.report(task.name_label, error)
            failure = InternalError(describe_exception(error))
        if failure is None:
            return
        failed_event = task_failed_event(task.ref, failure)
        with contextlib.suppress(XenApiError):
            proposal = Proposal(
                lambda _: [failed_event], task.owner, task.command_id, task.name_label
            )
            await services.writer.submit(proposal)

    async def _retry_until_accepted(self, task: Task, services: LeaderServices) -> None:
        """Submit the call of a pending task until it is accepted or has failed.

        Also returns if this master stops leading, the task is no longer waiting, or its method is
        unknown. A method without a decision function is executed once, and only its outcome is
        submitted. Background merges that block the call are cancelled.

        Raises:
            XenApiError: the parameters are invalid, or a conflict has outlasted its retry timeout.
        """
        definition = method_table().get(task.method)
        if definition is None:
            return
        caller = caller_of_task(task, *definition)
        request = parse_request(task.method, caller.api_method, caller.values)
        decide = caller.decide
        if decide is None:  # The method is implemented in the shell.
            handler = partial(self._shell_calls.execute, caller, services)
            result = self._audit.execute(caller, services.writer, handler)
            decide = outcome_decision(await outcome_of(task.method, result))
        started_at = asyncio.get_running_loop().time()
        backoff = Backoff(initial_s=RETRY_DELAY_MIN_S, max_s=RETRY_DELAY_MAX_S)
        while self._leader.services is services and (
            current := services.writer.pool.tasks.get(task.ref)
        ):
            if not _is_waiting(current, services):
                return
            try:
                proposal = caller.proposal(task_decision(caller, request, decide, services.now))
                recorded = await services.writer.submit(proposal)
            except HostStillBooting:
                # Leadership is uncertain. Soon this master is either deposed or able to write
                # again.
                await asyncio.sleep(LEADER_POLL_INTERVAL_S)
            except InternalError as error:
                # For example, the result is too large for the event log.
                decide = outcome_decision(Failure(error.description))
            except XenApiError as error:
                await remove_obstacle(error, services.writer, caller.actor)
                await wait_before_retry(error, services.changes, backoff, started_at)
            else:
                self._audit.record_failed_task(caller, services.writer, recorded)
                return


async def wait_before_retry(
    error: XenApiError, changes: ChangeNotifier, backoff: Backoff, started_at: float
) -> None:
    """Wait until the object that blocks a call changes, or for the backoff delay.

    The delay is doubled if it elapses without a change.

    Args:
        started_at: the event loop's time of the first attempt.

    Raises:
        XenApiError: `error` itself, once its `retry_timeout_s` has passed since `started_at`.
    """
    remaining_s = started_at + error.retry_timeout_s - asyncio.get_running_loop().time()
    if remaining_s <= 0:
        raise error
    if not await changes.wait(error.blocking_object, min(backoff.delay_s, remaining_s)):
        backoff.increase()


def _is_waiting(task: Task, services: LeaderServices) -> bool:
    """Return whether the task is unfinished and has no operation in progress."""
    return not task.is_finished and task.ref not in services.writer.pool.operations
