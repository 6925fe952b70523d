"""Runs series of checks concurrently, and turns their outcomes into the rows of a report.

Any step of a check can hang: an API call, a transfer, a console, or a write to the backup store. A
hanging host must neither stop the checks of the other hosts nor the validation as a whole.

Each check therefore runs in a thread that the runner can abandon. When the time limit expires or
the validation is cancelled, the runner revokes the series' client, and cancels its tasks. This is
safe because a revoked client makes no further call, so the abandoned thread cannot start another
operation in the pool.
"""

import re
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import suppress
from functools import partial
from threading import Event, Thread
from typing import Any, Final, TypeVar

from shared.backup.managed_state import OwningJob
from shared.process.control_characters import sanitize_text
from shared.xenapi.validation import CheckResult, Outcome
from vmpool.client.alerts import describe_error
from vmpool.client.errors import (
    ApiError,
    ClientError,
    Interrupted,
    OperationError,
    is_leader_unavailable,
)
from vmpool.client.pool_client import PoolClient
from vmpool.client.settings import Target
from vmpool.validation.checks import Check, CheckFailed, CheckSkipped, Context, Series

T = TypeVar("T")

SERIES_MAX: Final = 6
SERIES_PER_HOST_MAX: Final = 2
POLL_INTERVAL_S: Final = 0.25
# Bounds the time limits that grow with the size of the pool.
TIMEOUT_S_MAX: Final = 3 * 3_600.0
CLEANUP_TIMEOUT_S: Final = 180.0
# The wait for the cancellation of a revoked client's tasks, and for its thread to notice that.
REVOKE_TIMEOUT_S: Final = 5.0
REASON_CHARACTERS_MAX: Final = 500
# A reference may be that of a session, and the query of a URL may contain a ticket.
SECRETS: Final = re.compile(r"OpaqueRef(:|%3A)[\w-]+|(?<=\?)\w+=\S+|(?<=://)[^/\s]+(?=@)")

_FREE_MEMORY: Final = "Stop or migrate a VM to free some memory, and validate again."
_FREE_SPACE: Final = "Free some space on the SR, and validate again."
_ENABLE_HOST: Final = "Validate again when the host is back in service."
# The reason and the remedy for each refusal by which the pool protects its VMs.
# These are not faults. The client's usual advice would suggest overrides and other hosts.
REFUSALS: Final = {
    "HOST_NOT_ENOUGH_FREE_MEMORY": ("the host has no free memory for a test VM", _FREE_MEMORY),
    "HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN": (
        "a test VM would take memory that the failover plan needs",
        _FREE_MEMORY,
    ),
    "SR_FULL": ("the SR has too little free space above its reserve", _FREE_SPACE),
    "SR_SUSPEND_SPACE_INSUFFICIENT": ("the SR for suspend images is too full", _FREE_SPACE),
    "HOST_DISABLED": ("a host of this check has been disabled", _ENABLE_HOST),
    "HOST_EVACUATE_IN_PROGRESS": ("a host of this check is being evacuated", _ENABLE_HOST),
    "VM_NO_SUSPEND_SR": (
        "the host has no SR for suspend images",
        "Set the pool's suspend_image_SR to a directory or NFS SR.",
    ),
}


class RevocableClient(PoolClient):
    """A client that remembers its tasks, and that another thread can disable.

    Attributes:
        parent: The client whose revocation also disables this one.
        tasks: The references of the tasks that it has created and not yet destroyed.
        last_task_method: The operation of its latest task, for the message after a timeout.
        leader_error: The last error that showed that the leader was unavailable.
    """

    def __init__(self, target: Target) -> None:
        super().__init__(target)
        self.is_revoked = False
        self.parent: RevocableClient | None = None
        self.tasks: list[str] = []
        self.last_task_method = ""
        self.leader_error: ClientError | None = None

    def call(self, method: str, *parameters: Any) -> Any:
        """Call an API method like `PoolClient.call`. Raise `Interrupted` once revoked."""
        is_disabled = self.is_revoked or (self.parent is not None and self.parent.is_revoked)
        if is_disabled and method != "task.destroy":
            raise Interrupted("the check was stopped")
        try:
            result = super().call(method, *parameters)
        except ClientError as error:
            if is_leader_unavailable(error):
                self.leader_error = error
            raise
        if method.startswith("Async.") or method == "task.create":
            self.tasks.append(result)
            self.last_task_method = (
                method.removeprefix("Async.") if method != "task.create" else "a transfer"
            )
        elif method == "task.destroy" and parameters[0] in self.tasks:
            self.tasks.remove(parameters[0])
        return result


class Runner:
    """Runs the series of one validation."""

    def __init__(self, new_client: Callable[[], RevocableClient], job: OwningJob) -> None:
        self._new_client, self._job = new_client, job
        self._stopped = Event()

    def run(
        self, planned: Sequence[Series], on_progress: Callable[[float, str], None]
    ) -> list[list[CheckResult]]:
        """Run all series, and return the rows of each, in the order of `planned`.

        Args:
            on_progress: Receives the completed fraction and the oldest running check, in the
                calling thread. If it raises an error, the validation stops.

        Raises:
            ClientError: The leader was lost. No check is running any more.
        """
        rows: list[list[CheckResult]] = [[] for _ in planned]
        waiting, running = [*range(len(planned))], dict[Future[None], int]()
        total, shown = sum(len(each.checks) for each in planned), None
        try:
            while waiting or running:
                while (index := _next_series(planned, waiting, [*running.values()])) is not None:
                    waiting.remove(index)
                    running[_in_thread(partial(self._run_series, planned[index], rows[index]))] = (
                        index
                    )
                pending = (x for i in running.values() for x in planned[i].checks[len(rows[i]) :])
                step = next((f"{x.subject}: {x.name}" for x in pending), "Deleting test VMs")
                if (state := (sum(map(len, rows)) / total, step)) != shown:
                    on_progress(*(shown := state))
                for future in wait(running, POLL_INTERVAL_S, FIRST_COMPLETED).done:
                    del running[future]
                    future.result()
        except BaseException:
            self._stopped.set()
            wait(running, 3 * REVOKE_TIMEOUT_S)
            raise
        return rows

    def _run_series(self, series: Series, rows: list[CheckResult]) -> None:
        """Append a row for each check to `rows`, and then run the series' cleanups."""
        client = self._new_client()
        context = Context(client=client, job=self._job, isolate=partial(self._isolate, client))
        latest: dict[str, CheckResult] = {}
        expired: CheckResult | None = None
        try:
            for check in series.checks:
                unmet = (latest[x] for x in check.needs if latest[x].outcome is not Outcome.PASSED)
                if blocker := expired or next(unmet, None):
                    row = _blocked_row(check, blocker)
                else:
                    row = self._run_check(check, context, client)
                    expired = row if client.is_revoked else None
                latest[check.name] = row
                rows.append(row)
        finally:
            if not client.is_revoked:
                client.logout()
            self._clean_up(context.cleanups)

    def _run_check(self, check: Check, context: Context, client: RevocableClient) -> CheckResult:
        started_at, timeout_s = time.monotonic(), min(check.timeout_s, TIMEOUT_S_MAX)
        client.last_task_method = ""
        ended = self._within(timeout_s, client, partial(_attempt, check, context, client))
        timeout = _describe_timeout(timeout_s, client)
        outcome, reason, remedy = ended or (Outcome.FAILED, timeout, check.remedy)
        return CheckResult(
            area=check.area,
            subject=check.subject,
            check=check.name,
            outcome=outcome,
            reason=printable(reason),
            remedy=printable(remedy),
            duration_s=round(time.monotonic() - started_at, 1),
        )

    def _isolate(
        self, parent: RevocableClient, step: Callable[[PoolClient], str], timeout_s: float
    ) -> str:
        """Implement `Context.isolate` for the series whose client is `parent`."""
        client = self._new_client()
        client.parent = parent
        try:
            result = self._within(timeout_s, client, partial(step, client))
        finally:
            if not client.is_revoked:
                client.logout()
        if result is None:
            raise OperationError(_describe_timeout(timeout_s, client))
        return result

    def _clean_up(self, cleanups: Sequence[Callable[[PoolClient], object]]) -> None:
        client = self._new_client()

        def run_all() -> None:
            for cleanup in reversed([*cleanups]):
                with suppress(ClientError, OSError):
                    cleanup(client)

        # After a stop, only the local resources are released. The job removes the pool's objects.
        client.is_revoked = self._stopped.is_set()
        with suppress(Interrupted):
            self._within(CLEANUP_TIMEOUT_S, client, run_all)
        if not client.is_revoked:
            client.logout()

    def _within(self, timeout_s: float, client: RevocableClient, work: Callable[[], T]) -> T | None:
        """Return the result of `work`, or revoke its client and return None after the timeout.

        Raises:
            Interrupted: The validation was stopped.
        """
        if self._stopped.is_set():
            client.is_revoked = True
        deadline, future = time.monotonic() + timeout_s, _in_thread(work)
        while not self._stopped.is_set() and time.monotonic() < deadline:
            if wait([future], POLL_INTERVAL_S).done:
                return future.result()
        client.is_revoked = True
        wait([_in_thread(partial(self._cancel_tasks, client))], REVOKE_TIMEOUT_S)
        future.add_done_callback(lambda _: client.logout())
        wait([future], min(REVOKE_TIMEOUT_S, timeout_s))
        if self._stopped.is_set():
            raise Interrupted("the validation was stopped")
        return None

    def _cancel_tasks(self, revoked: RevocableClient) -> None:
        client = self._new_client()
        for task in [*revoked.tasks]:
            with suppress(ClientError):
                client.call("task.cancel", task)
        client.logout()


def _next_series(planned: Sequence[Series], waiting: list[int], running: list[int]) -> int | None:
    """Return the index of the first waiting series that the limits on concurrency admit."""
    if len(running) >= SERIES_MAX:
        return None
    load = Counter(host for index in running for host in planned[index].hosts)
    admitted = (i for i in waiting if all(load[x] < SERIES_PER_HOST_MAX for x in planned[i].hosts))
    return next(admitted, None)


def _attempt(check: Check, context: Context, client: RevocableClient) -> tuple[Outcome, str, str]:
    """Perform a check, and return its outcome, reason and remedy.

    Raises:
        ClientError: The leader was lost, which says nothing about the subject of the check.
    """
    client.leader_error = None
    try:
        return Outcome.PASSED, check.action(context), ""
    except CheckSkipped as skip:
        return Outcome.SKIPPED, str(skip), skip.remedy
    except (ClientError, OSError) as error:
        # A lost leader also closes consoles and transfers, so any error may be due to it.
        client.call("pool.get_all")
        if client.leader_error is not None:
            raise client.leader_error from error
        if isinstance(error, ApiError) and error.code in REFUSALS:
            reason, remedy = REFUSALS[error.code]
            return Outcome.SKIPPED, f"{error.code}: {reason}", remedy
        reason = describe_error(client, error) if isinstance(error, ClientError) else str(error)
        remedy = error.remedy if isinstance(error, CheckFailed) else ""
        return Outcome.FAILED, reason, remedy or check.remedy


def _describe_timeout(timeout_s: float, client: RevocableClient) -> str:
    text = f"it did not finish within {timeout_s:.0f} s, and was cancelled"
    method = client.last_task_method
    return f"{text}; its last operation was {method}" if method else text


def _blocked_row(check: Check, blocker: CheckResult) -> CheckResult:
    """Return the row of a check that is skipped because `blocker` has not passed."""
    has_failed = blocker.outcome is Outcome.FAILED
    subject = "" if blocker.subject == check.subject else f" of {blocker.subject}"
    return CheckResult(
        area=check.area,
        subject=check.subject,
        check=check.name,
        outcome=Outcome.SKIPPED,
        reason=f'the check "{blocker.check}"{subject} has failed' if has_failed else blocker.reason,
        remedy="Correct that failure, and validate again." if has_failed else blocker.remedy,
    )


def printable(text: str) -> str:
    """Return a text for the report: one line of limited length, without secrets."""
    line = " ".join(sanitize_text(SECRETS.sub("...", text)).split())
    excess = len(line) - REASON_CHARACTERS_MAX
    # The cause is often at the end of a long error, so the middle is omitted.
    half = REASON_CHARACTERS_MAX // 2
    return line if excess <= 0 else f"{line[: half - 3]}...{line[-half:]}"


def _in_thread[T](work: Callable[[], T]) -> Future[T]:
    """Start `work` in a daemon thread, which does not delay the exit of the process if it hangs."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            result = work()
        except BaseException as error:  # noqa: BLE001 - the future raises it
            future.set_exception(error)
        else:
            future.set_result(result)

    Thread(target=run, daemon=True).start()
    return future
