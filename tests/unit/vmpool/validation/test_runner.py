"""The runner isolates, limits and reports checks, whatever they do."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from threading import Barrier, Event, Lock
from typing import Any, Final

import pytest

from shared.backup.managed_state import OwningJob
from shared.xenapi.enums import JobPurpose
from shared.xenapi.validation import Area, CheckResult, Outcome
from vmpool.client.errors import ApiError, ClientError, NoResponse, Unreachable
from vmpool.client.pool_client import PoolClient
from vmpool.client.settings import Target
from vmpool.validation.checks import Check, CheckFailed, CheckSkipped, Context, Series
from vmpool.validation.runner import (
    REASON_CHARACTERS_MAX,
    SERIES_MAX,
    SERIES_PER_HOST_MAX,
    RevocableClient,
    Runner,
)

TARGET: Final = Target(
    servers=("http://pool",), user="", password="", ca_file="", is_insecure=False
)
WAIT_TIMEOUT_S: Final = 60.0
Action = Callable[[Context], str]


class MemoryPool:
    """Answers the runner's own calls, and has one task, which ends only if it is cancelled."""

    def __init__(self) -> None:
        self.has_leader, self.calls = True, list[str]()
        self.started, self.cancelled = Event(), Event()

    def answer(self, method: str) -> Any:
        if not self.has_leader:
            raise NoResponse("the leader does not respond")
        self.calls.append(method)
        if method == "task.cancel":
            self.cancelled.set()
        if method == "event.get_tables":
            tables = defaultdict[str, Any](lambda: defaultdict(list))
            tables["host"] = {"ref": ["OpaqueRef:1"], "name_label": ["host1"]}
            return {"tables": tables}
        return "OpaqueRef:task"

    def hang(self, context: Context) -> str:
        context.defer(lambda client: client.call("VM.destroy", "vm"))
        context.client.call("Async.VM.start", "vm")
        self.started.set()
        assert self.cancelled.wait(WAIT_TIMEOUT_S)
        return str(context.client.call("VM.suspend", "vm"))

    def run(self, *planned: Series, on_progress: Any = lambda *_: None) -> list[CheckResult]:
        pool = self

        class Client(RevocableClient):
            def login(self) -> None:
                pass

            def _call(self, method: str, _parameters: object, key: str = "") -> Any:
                return pool.answer(method)

        runner = Runner(lambda: Client(TARGET), OwningJob(JobPurpose.VALIDATION, "job"))
        return [row for rows in runner.run(planned, on_progress) for row in rows]


@pytest.fixture
def pool() -> Iterator[MemoryPool]:
    pool = MemoryPool()
    yield pool
    pool.cancelled.set()


def check(name: str, action: Action = lambda _: "seen", **fields: Any) -> Check:
    return Check(area=Area.HOST, subject="host1", name=name, action=action, remedy="Fix.", **fields)


def raising(error: Exception) -> Action:
    def action(_context: Context) -> str:
        raise error

    return action


@pytest.mark.parametrize(
    ("error", "outcome", "reason", "remedy"),
    [
        (CheckFailed("wrong"), Outcome.FAILED, "wrong", "Fix."),
        (CheckFailed("wrong", "Other."), Outcome.FAILED, "wrong", "Other."),
        (CheckSkipped("absent", "Add."), Outcome.SKIPPED, "absent", "Add."),
        (OSError(28, "No space left"), Outcome.FAILED, "No space left", "Fix."),
        # The transfer port of a host, while the leader responds.
        (Unreachable("host1 does not respond"), Outcome.FAILED, "host1 does not", "Fix."),
        (ApiError(["HOST_OFFLINE", "OpaqueRef:1"]), Outcome.FAILED, "host1 does not", "Fix."),
        (ApiError(["HOST_NOT_ENOUGH_FREE_MEMORY", "2", "1"]), Outcome.SKIPPED, "memory", "Stop"),
        (ApiError(["HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN"]), Outcome.SKIPPED, "HA_", "Stop"),
        (ApiError(["SR_FULL", "2", "1"]), Outcome.SKIPPED, "reserve", "Free"),
    ],
)
def test_an_error_becomes_a_row_and_skips_only_the_checks_that_need_it(
    pool: MemoryPool, error: Exception, outcome: Outcome, reason: str, remedy: str
) -> None:
    checks = check("a", raising(error)), check("b", needs=("a",)), check("c", needs=("b",))
    first, second, third, independent = pool.run(Series((*checks, check("d"))))
    assert first.outcome is outcome
    assert reason in first.reason
    assert first.remedy.startswith(remedy)
    assert "overcommit" not in first.reason
    assert {second.outcome, third.outcome} == {Outcome.SKIPPED}
    assert second.reason == third.reason
    assert second.reason == (
        first.reason if outcome is Outcome.SKIPPED else 'the check "a" has failed'
    )
    assert (independent.outcome, independent.reason) == (Outcome.PASSED, "seen")


def test_a_hanging_check_is_cancelled_and_cleaned_up_while_others_pass(pool: MemoryPool) -> None:
    hanging = Series((check("a", pool.hang, timeout_s=1.0), check("b")), ("host1",))
    rows = pool.run(hanging, Series((check("c"),), ("host2",)))
    assert [x.outcome for x in rows] == [Outcome.FAILED, Outcome.SKIPPED, Outcome.PASSED]
    assert "did not finish within 1 s" in rows[0].reason
    assert pool.calls == ["Async.VM.start", "task.cancel", "VM.destroy"]


def test_a_check_that_is_skipped_after_a_timeout_names_the_subject_that_hung(
    pool: MemoryPool,
) -> None:
    hanging = check("write", pool.hang, timeout_s=0.1)
    _, row = pool.run(Series((hanging, replace(check("write"), subject="host2"))))
    assert row.reason == 'the check "write" of host1 has failed'


def test_an_isolated_step_makes_no_call_after_its_check_has_timed_out(pool: MemoryPool) -> None:
    ended = Event()

    def step(client: PoolClient) -> str:
        try:
            assert pool.cancelled.wait(WAIT_TIMEOUT_S)
            return str(client.call("VM.clone"))
        finally:
            ended.set()

    def action(context: Context) -> str:
        context.client.call("Async.VM.start", "vm")
        return context.isolate(step, WAIT_TIMEOUT_S)

    pool.run(Series((check("a", action, timeout_s=1.0),)))
    assert ended.wait(WAIT_TIMEOUT_S)
    assert "VM.clone" not in pool.calls


def test_an_interruption_cancels_the_tasks_and_starts_nothing_more(pool: MemoryPool) -> None:
    def interrupt(*_: object) -> None:
        assert pool.started.wait(WAIT_TIMEOUT_S)
        raise KeyboardInterrupt

    later = check("b", lambda context: str(context.client.call("VM.clone")))
    with pytest.raises(KeyboardInterrupt):
        pool.run(Series((check("a", pool.hang), later)), on_progress=interrupt)
    assert pool.calls == ["Async.VM.start", "task.cancel"]


@pytest.mark.parametrize("has_returned", [False, True])
def test_a_lost_leader_is_not_a_failed_check(pool: MemoryPool, has_returned: bool) -> None:
    def lose_leader(context: Context) -> str:
        pool.has_leader = False
        with suppress(ClientError):
            context.client.call("VM.get_consoles")
        pool.has_leader = has_returned
        raise CheckFailed("the console was closed")

    with pytest.raises(NoResponse):
        pool.run(Series((check("a", lose_leader),)))


def test_the_number_of_series_is_limited_overall_and_on_each_host(pool: MemoryPool) -> None:
    lock, running, peaks = Lock(), Counter[str](), Counter[str]()
    all_slots_used = Barrier(SERIES_MAX, timeout=WAIT_TIMEOUT_S)

    def series(host: str) -> Series:
        def action(_context: Context) -> str:
            nonlocal peaks
            with lock:
                running.update((host, "all"))
                peaks |= running
            all_slots_used.wait()
            with lock:
                running.subtract((host, "all"))
            return ""

        return Series((check("a", action),), (host,))

    hosts = ["crowded"] * 2 * SERIES_PER_HOST_MAX
    hosts += [f"host{number}" for number in range(2 * SERIES_MAX - len(hosts))]
    pool.run(*map(series, hosts))
    assert (peaks["all"], peaks["crowded"]) == (SERIES_MAX, SERIES_PER_HOST_MAX)


def test_a_reason_is_one_short_line_without_secrets(pool: MemoryPool) -> None:
    url = "https://user:secret@host1/export?session_id=OpaqueRef%3Asecret&ticket=secret"
    error = CheckFailed(f"{url}\n\x1b[2J OpaqueRef:secret {'x' * 9_000} Permission denied")
    (row,) = pool.run(Series((check("a", raising(error)),)))
    assert "secret" not in row.reason
    assert row.reason.isprintable()
    assert len(row.reason) <= REASON_CHARACTERS_MAX
    assert row.reason.endswith("Permission denied")
