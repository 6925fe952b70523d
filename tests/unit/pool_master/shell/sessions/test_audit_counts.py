"""Repeated logins, denials and reads are counted exactly, in a bounded number of events."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, cast

from pool_master.core.log.access_events import AccessDenied, AuditLogRead, CountedEvent
from pool_master.core.log.events import Actor, ActorKind, LoginFailed, LoginSucceeded
from pool_master.shell.log.rate_limit import BURST_BYTES, WriteRateLimiter
from pool_master.shell.log.writer import Proposal, ProposalDropped, Writer
from pool_master.shell.sessions.audit_counts import (
    AGGREGATION_PERIOD_S,
    COMBINATIONS_MAX,
    EARLY_WRITES_MAX,
    AuditCounts,
)
from shared.xenapi.errors import HostStillBooting, InternalError
from vmpool.simulator.world.virtual_time import run_virtual

ANNA = Actor(ActorKind.USER, "anna", address="192.0.2.1")
BERT = Actor(ActorKind.USER, "bert", address="192.0.2.2")
DENIED = AccessDenied(method="VM.destroy", error="RBAC_PERMISSION_DENIED")


class Recorder:
    """An `AuditCounts` with a writer that stores the events in `written`."""

    def __init__(self) -> None:
        self.counts = AuditCounts(lambda: "id")
        self.written: list[tuple[Actor, Any]] = []
        self.is_overloaded = False
        self.failure: HostStillBooting | None = None

    def enqueue(self, proposal: Proposal) -> asyncio.Future[Any]:
        if self.is_overloaded:
            raise InternalError("overloaded")
        done = asyncio.Future[Any]()
        if self.failure is None:
            self.written += [(proposal.actor, x) for x in proposal.decide(cast("Any", None))]
            done.set_result([])
        else:
            done.set_exception(self.failure)
        return done

    def record(self, event: CountedEvent, actor: Actor = ANNA, target: str = "") -> None:
        self.counts.record(cast("Writer", self), event, actor, cause="test", target=target)

    def log_in(self, actor: Actor = ANNA) -> None:
        self.counts.record_login(cast("Writer", self), LoginSucceeded(), actor, cause="test")

    @property
    def events(self) -> list[Any]:
        return [event for _, event in self.written]


def after_an_hour(actions: Callable[[Recorder], Awaitable[None]]) -> Recorder:
    """Run `actions`, let their period end, and check that no state is left."""
    recorder = Recorder()

    async def run() -> None:
        await actions(recorder)
        await asyncio.sleep(AGGREGATION_PERIOD_S + 1)

    run_virtual(run())
    counts = recorder.counts
    assert (counts._counts, counts._quotas, counts._failures_by_address) == ({}, {}, {})
    return recorder


def test_failed_logins_are_written_before_the_success_that_follows_them() -> None:
    async def actions(recorder: Recorder) -> None:
        recorder.log_in()
        for _ in range(15):
            recorder.record(LoginFailed())
        recorder.log_in(BERT)
        recorder.log_in()
        assert recorder.events == [
            *(LoginSucceeded(), LoginFailed(), LoginFailed(count=9, total=10)),
            *(LoginSucceeded(), LoginFailed(count=5, total=15), LoginSucceeded()),
        ]
        recorder.log_in()
        assert len(recorder.events) == 6

    assert after_an_hour(actions).events[6:] == [LoginSucceeded()]


def test_100_000_repeats_of_a_denial_take_at_most_20_events_despite_logins() -> None:
    async def actions(recorder: Recorder) -> None:
        for number in range(100_000):
            recorder.record(DENIED, target="web")
            if number % 1_000 == 500:
                recorder.log_in()

    counts = [x.count for x in after_an_hour(actions).events if isinstance(x, AccessDenied)]
    assert counts[:3] == [1, 9, 90]
    assert sum(counts) == 100_000
    assert len(counts) <= 20


def test_alternating_failures_and_logins_do_not_write_an_event_each() -> None:
    async def actions(recorder: Recorder) -> None:
        for _ in range(500):
            recorder.record(LoginFailed())
            recorder.log_in()

    events = after_an_hour(actions).events
    assert sum(event.count for event in events) == 1_000
    assert len(events) <= 2 * EARLY_WRITES_MAX + 3


def test_the_first_100_objects_of_a_user_are_named_and_other_users_are_unaffected() -> None:
    async def actions(recorder: Recorder) -> None:
        for number in range(1_000):  # Other methods do not use up the quota for objects.
            recorder.record(AccessDenied(method=f"method {number}"), target="0")
        for number in range(1, 1_000):
            recorder.record(AccessDenied(method="VM.start", ref=str(number)), target=str(number))
        recorder.record(DENIED, BERT, "web")
        assert recorder.written[-1] == (BERT, DENIED)

    written = [(actor, x) for actor, x in after_an_hour(actions).written if actor.name == "anna"]
    assert [x.ref for _, x in written if x.method == "VM.start"] == [*map(str, range(1, 100))]
    assert sum(event.count for _, event in written) == 1_999
    assert len(written) <= 100 + COMBINATIONS_MAX + 5


def test_failed_logins_from_many_addresses_are_counted_together() -> None:
    async def actions(recorder: Recorder) -> None:
        for number in range(2_000):
            recorder.record(LoginFailed(), Actor(ActorKind.USER, f"{number}", address=f"{number}"))

    written = after_an_hour(actions).written
    assert sum(1 for actor, _ in written if actor.address) == 200
    assert [x.count for actor, x in written if not actor.address] == [1, 9, 90, 900, 800]


def test_reads_from_several_sessions_are_two_events_per_hour() -> None:
    async def actions(recorder: Recorder) -> None:
        for number in range(900):
            actor = Actor(ActorKind.USER, "anna", session=f"session {number}")
            recorder.record(AuditLogRead(method="event.get_log"), actor)

    written = after_an_hour(actions).written
    assert [(actor.session, x.count) for actor, x in written] == [("session 0", 1), ("", 899)]


def test_a_denial_stays_pending_while_the_writer_is_overloaded() -> None:
    async def actions(recorder: Recorder) -> None:
        recorder.is_overloaded = True
        recorder.record(DENIED)
        recorder.is_overloaded = False
        recorder.record(DENIED)
        assert [event.count for event in recorder.events] == [2]

    after_an_hour(actions)


def test_a_user_cannot_hide_denials_by_exhausting_the_rate_limit() -> None:
    limiter = WriteRateLimiter()
    limiter.charge(ANNA, [cast("Any", None)], BURST_BYTES, 0.0)
    limiter.charge(ANNA, [DENIED], 200, 0.0)


def test_failures_that_a_term_could_not_write_are_written_once_in_the_next_term() -> None:
    async def actions(recorder: Recorder) -> None:
        for _ in range(3):
            recorder.record(LoginFailed())
        recorder.failure = ProposalDropped()
        recorder.record(DENIED)
        recorder.failure = HostStillBooting()  # This event may have reached the log.
        recorder.record(DENIED, BERT)
        recorder.failure = None
        await asyncio.sleep(0)
        for _ in range(2):
            recorder.counts.end_term()
            recorder.counts.begin_term(cast("Writer", recorder))

    expected = [LoginFailed(), DENIED, LoginFailed(count=2, total=3)]
    assert after_an_hour(actions).written == [(ANNA, event) for event in expected]
