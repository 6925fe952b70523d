"""The single writer of the event log, through which every change of the pool state passes.

Problem: concurrent API calls and reports must be linearizable (I11), and no client may see a change
that could still be lost (I2), even if the leader changes.

Mechanism: the writer handles proposals in batches (group commit). Each proposal is:

1. Queued in a bounded queue, until the writer takes the waiting proposals as one batch.
2. Decided or refused, against a private fork of the pool state that includes the earlier proposals.
3. Appended, in one log record with all events of the batch. Nothing else is decided meanwhile.
4. Applied, passed to all listeners, and completed, without yielding to the event loop in between.

Safety:
- Readers see only state that is in the log.
- If only one nats-server stores the log, the record is also written to the master's own disk before
  any reader can see it (write_ahead.py). One failed disk therefore cannot lose it.
- The writer is deposed when an append conflicts with another master's, or when its authority
  expires while the log is unavailable. The record that the log has at that position then determines
  the batch's outcome (unconfirmed.py). Queued proposals fail with `ProposalDropped`, and never
  reach the log.
- A failing listener affects no other component. A failure in `apply` or in `on_commit`, which
  updates the log replica, is fatal, because the state depends on them.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

import structlog

from pool_master.core.api.guards.size_limits import assert_within_limits
from pool_master.core.apply.operation_task import AcceptanceEvent
from pool_master.core.apply.transaction import Transaction
from pool_master.core.log.clock_events import ClockStepped
from pool_master.core.log.codec import event_to_plain
from pool_master.core.log.context import Context
from pool_master.core.log.events import Actor, ActorKind, Event, RecordedEvent
from pool_master.core.log.hash_chain import ChainBreak, Tail, UnsealedRecord, seal, verify_next
from pool_master.core.rules.internal_errors import describe_exception, internal_error_alert
from pool_master.core.state.pool import Pool
from pool_master.shell.log.event_descriptions import describe_cause
from pool_master.shell.log.pool_clock import PoolClock
from pool_master.shell.log.rate_limit import WriteRateLimiter
from pool_master.shell.log.stream import EventLog, LogConflict, LogUnavailable
from pool_master.shell.process.metrics import Metrics
from shared.process.background import shield
from shared.process.event_loop import loop_time
from shared.process.internal_errors import InternalErrorHandler
from shared.protocol.codec import datetime_from_us, encode
from shared.xenapi.errors import HostStillBooting, InternalError, XenApiError
from shared.xenapi.wording import format_size

log = structlog.get_logger(__name__)

INBOX_PROPOSALS_MAX: Final = 10_000
BATCH_PROPOSALS_MAX: Final = 500
# No further proposal is decided after this time, because leases wait meanwhile. The limit is not a
# number of proposals, because their costs differ by a factor of a thousand.
BATCH_DECISIONS_S_MAX: Final = 0.03
CAPACITY_POLL_INTERVAL_S: Final = 0.01
BATCH_EVENTS_MAX: Final = 2_000
# nats-server accepts messages of up to 8 MiB.
RECORD_BYTES_MAX: Final = 7 * 1024 * 1024
# The estimated size of an event in a record, apart from its content, actor, command ID and cause.
EVENT_OVERHEAD_BYTES: Final = 100
FOREIGN_READ_BATCH: Final = 100


class Deposed(Exception):
    """Another master is or may be the leader, so this writer's state may be stale."""


class ProposalDropped(HostStillBooting):
    """The proposal is not in the log and never will be, so the caller may safely retry it."""


@dataclass(slots=True)
class Proposal:
    """A requested change of the pool, which the writer decides against the current state.

    Attributes:
        decide: returns the events, or raises a XenApiError. If it returns no events, nothing is
            written.
        actor: who caused the change.
        command_id: the ID that the events are recorded with.
        cause: the name of the API method or report that led to the change.
        fallback: returns replacement events if `decide` fails with an internal error, or if its
            events do not fit into a record.
        done: yields the recorded events; set by `Writer.enqueue`.
    """

    decide: Callable[[Pool], list[Event]]
    actor: Actor
    command_id: str
    cause: str
    fallback: Callable[[Pool, InternalError], list[Event]] | None = None
    done: asyncio.Future[list[RecordedEvent]] = field(init=False)

    @staticmethod
    def from_context(context: Context, decide: Callable[[Pool], list[Event]]) -> Proposal:
        """Return a proposal with the actor, command ID and label (as the cause) of `context`."""
        return Proposal(decide, context.actor, context.command_id, context.label)


@dataclass(frozen=True, slots=True)
class Commit:
    """A log record that has been appended and applied, as listeners receive it.

    Attributes:
        position: the record's position in the log.
        data: the record's bytes.
        tail: the end of the log after this record.
        events: its events. Empty for a foreign message, which no master wrote and which changes
            nothing.
        touched: for each event, the (class, reference) of the objects that it changed.
    """

    position: int
    data: bytes
    tail: Tail
    events: tuple[RecordedEvent, ...]
    touched: tuple[list[tuple[str, str]], ...]


@dataclass(frozen=True, slots=True)
class _Decisions:
    """A batch of proposals, decided but not yet appended, and the state that would result."""

    transaction: Transaction
    decided: list[tuple[Proposal, list[RecordedEvent]]] = field(default_factory=list)
    refused: list[tuple[Proposal, XenApiError]] = field(default_factory=list)


@dataclass(slots=True)
class UnconfirmedAppend:
    """An append that has not been acknowledged, with its decided and refused proposals.

    The record that the log has at `position` determines their outcome.
    """

    position: int
    data: bytes
    decided: list[tuple[Proposal, list[RecordedEvent]]]
    refused: list[tuple[Proposal, XenApiError]]

    def resolve(self, stored: bytes) -> None:
        """Complete the proposals if `stored` is this append's record; otherwise drop them all."""
        if stored == self.data:
            _resolve(self.decided, self.refused)
        else:
            self.fail(ProposalDropped())

    def fail(self, error: XenApiError) -> None:
        """Fail all proposals with `error`."""
        for proposal, _ in (*self.decided, *self.refused):
            _refuse(proposal, error)


class Writer:
    """The only writer of the event log during one leader's term.

    Args:
        event_log: the log to append to.
        pool: the pool state at the end of the log, which the writer updates in place.
        tail: the end of the log.
        term: the leader's term.
        wall_clock_us: returns the machine's UTC time in microseconds.
        has_authority: returns whether this master may still lead. It is checked while the log is
            unavailable.
        is_current: returns whether it is certain that no other master leads. If not, a batch that
            writes nothing is dropped, because only an append would reveal that the state is stale.
        on_unconfirmed: receives the append whose outcome is unknown when the writer stops, if any.
        on_commit: receives each commit before the `listeners` do.
        write_ahead: stores a record on local disk before it is appended. Its arguments are the
            sequence number of the first event and the record's bytes.
        is_alone: returns whether no other master reads the log. In that case `write_ahead` runs
            concurrently with the append.
        metrics: the master's metrics.
        applied_at: the loop time at which the last event was applied. If this master followed the
            previous leader, the pool's time continues from there.
    """

    def __init__(
        self,
        event_log: EventLog,
        pool: Pool,
        tail: Tail,
        *,
        term: int,
        wall_clock_us: Callable[[], int],
        has_authority: Callable[[], bool] = lambda: True,
        is_current: Callable[[], bool] = lambda: True,
        on_unconfirmed: Callable[[UnconfirmedAppend], None] = lambda unconfirmed_append: (
            unconfirmed_append.fail(HostStillBooting())
        ),
        on_commit: Callable[[Commit], None] = lambda _commit: None,
        write_ahead: Callable[[int, bytes], Awaitable[None]] | None = None,
        is_alone: Callable[[], bool] = lambda: False,
        metrics: Metrics | None = None,
        applied_at: float | None = None,
    ) -> None:
        self.pool = pool
        self.tail = tail
        self.term = term
        self.listeners: list[Callable[[Commit], None]] = []
        self.internal_errors = InternalErrorHandler(self._alert_internal_error)
        self._log = event_log
        self._has_authority = has_authority
        self.is_current = is_current
        self._on_unconfirmed = on_unconfirmed
        self._on_commit = on_commit
        self._write_ahead = write_ahead
        self._is_alone = is_alone
        self._metrics = metrics or Metrics()
        self._rate_limiter = WriteRateLimiter()
        self._unconfirmed: UnconfirmedAppend | None = None
        self._inbox: asyncio.Queue[Proposal] = asyncio.Queue(INBOX_PROPOSALS_MAX)
        applied_at = loop_time() if applied_at is None else applied_at
        self._clock = PoolClock(wall_clock_us, pool, applied_at)
        self._is_step_queued = False
        self.is_clock_compared = True
        self.is_open = True

    def now_us(self) -> int:
        """Return the pool's time in microseconds since 1970.

        A step of the wall clock takes effect with the next batch, which this call queues if
        necessary.
        """
        now_us = self._clock.now_us()
        if self._clock.has_stepped and not self._is_step_queued:
            self._is_step_queued = True
            with contextlib.suppress(XenApiError):  # Any other batch records the step, too.
                self.enqueue(self._empty_proposal())
        return now_us

    async def record_clock_step(self) -> None:
        """Record a step of the wall clock in the event log, if there was one.

        Raises:
            XenApiError: the writer stopped first, or its queue is full.
        """
        self._clock.now_us()
        if self._clock.has_stepped:
            await self.submit(self._empty_proposal())

    def _empty_proposal(self) -> Proposal:
        """Return a proposal without events, which forces a batch that can record a clock step."""
        return Proposal(lambda _pool: [], Actor(ActorKind.MASTER, self.pool.master), "", "clock")

    def context(self, command_id: str, label: str, actor: Actor | None = None) -> Context:
        """Return a context for a command at the current pool time; `actor` defaults to the leader."""
        actor = actor or Actor(ActorKind.MASTER, self.pool.master)
        now = datetime_from_us(self.now_us())
        return Context(
            command_id=command_id,
            now=now,
            actor=actor,
            label=label,
            is_clock_compared=self.is_clock_compared,
        )

    async def wait_for_capacity(self, count: int) -> None:
        """Wait until `count` proposals fit into half of the queue, or the writer has stopped.

        The other half is left for other callers.
        """
        while self.is_open and self._inbox.qsize() + count > INBOX_PROPOSALS_MAX // 2:  # noqa: ASYNC110 - this wait is rare
            await asyncio.sleep(CAPACITY_POLL_INTERVAL_S)

    def enqueue(self, proposal: Proposal) -> asyncio.Future[list[RecordedEvent]]:
        """Queue a proposal, and return a future that yields its events once they are in the log.

        Raises:
            ProposalDropped: the writer has stopped.
            InternalError: the queue is full.
        """
        if not self.is_open:
            raise ProposalDropped()
        proposal.done = asyncio.get_running_loop().create_future()
        try:
            self._inbox.put_nowait(proposal)
        except asyncio.QueueFull:
            raise InternalError(
                f"the leader is overloaded: more than {INBOX_PROPOSALS_MAX} requests are queued"
            ) from None
        return proposal.done

    async def submit(self, proposal: Proposal) -> list[RecordedEvent]:
        """Queue a proposal, wait until its events are in the log, and return them.

        Raises:
            XenApiError: the proposal was refused, or the queue is full.
            ProposalDropped: the writer stopped first, or this master may no longer be the leader.
                The events are not in the log.
            HostStillBooting: the writer stopped first, and the outcome is unknown.
        """
        # A queued proposal is decided even if its caller is cancelled.
        return await shield(self.enqueue(proposal))

    async def run(self) -> None:
        """Commit queued proposals in batches until cancelled or deposed.

        Raises:
            Deposed: another master has written, or the authority expired while the log was
                unavailable.
        """
        batch: list[Proposal] = []
        try:
            while True:
                batch = [await self._inbox.get()]
                while len(batch) < BATCH_PROPOSALS_MAX and not self._inbox.empty():
                    batch.append(self._inbox.get_nowait())
                await self._commit(batch)
                batch = []
                if not self._inbox.empty():
                    await asyncio.sleep(0)  # A batch without events has not yielded.
        finally:
            self.is_open = False
            self._abandon(batch)

    def _abandon(self, batch: list[Proposal]) -> None:
        """Fail the proposals in `batch` and in the queue with ProposalDropped, as the writer stops.

        An append whose outcome is unknown is instead passed to `on_unconfirmed`, with its
        proposals.
        """
        if self._unconfirmed is not None:
            # Its proposals belong to the unconfirmed append, or are back in the queue.
            batch = []
            self._on_unconfirmed(self._unconfirmed)
        while not self._inbox.empty():
            batch.append(self._inbox.get_nowait())
        for proposal in batch:
            _refuse(proposal, ProposalDropped())

    async def _commit(self, batch: list[Proposal]) -> None:
        """Decide a batch, append and apply its events, and complete its proposals.

        If the batch has no events and another master may be the leader, its proposals fail with
        ProposalDropped.

        Raises:
            Deposed: the append failed.
        """
        decisions = self._decide(batch)
        decided, refused = decisions.decided, decisions.refused
        if events := decisions.transaction.recorded:
            data = seal(
                UnsealedRecord(
                    term=self.term,
                    first_sequence=self.tail.next_sequence,
                    previous_hash=self.tail.hash,
                    events=[event_to_plain(recorded) for recorded in events],
                )
            )
            self._unconfirmed = UnconfirmedAppend(self.tail.position + 1, data, decided, refused)
            with self._metrics.appends.time():
                await self._store(data)
            self._apply(data, decisions.transaction)
            self._unconfirmed = None
        elif not self.is_current():
            for proposal in batch:
                _refuse(proposal, ProposalDropped())
            return
        _resolve(decided, refused)

    def _decide(self, batch: list[Proposal]) -> _Decisions:
        """Decide as many proposals as fit into one record and one step, and requeue the others.

        Each proposal is charged to its user's rate limit, and refused if it exceeds that. A pending
        clock step is added to the transaction too.
        """
        transaction = Transaction(self.pool, term=self.term, now_us=self._clock.now_us())
        self._record_step(transaction, self._clock.take_first_step())
        decisions, bytes_left = _Decisions(transaction), RECORD_BYTES_MAX
        deadline = loop_time() + BATCH_DECISIONS_S_MAX
        for number, proposal in enumerate(batch):
            if len(transaction.recorded) >= BATCH_EVENTS_MAX or (number and loop_time() > deadline):
                self._requeue(batch[number:])
                break
            try:
                events, size = _decide_with_fallback(transaction.pool, proposal)
                if size <= bytes_left:
                    self._rate_limiter.charge(proposal.actor, events, size, loop_time())
            except XenApiError as error:
                decisions.refused.append((proposal, error))
                continue
            if size > bytes_left:
                self._requeue(batch[number:])
                break
            bytes_left -= size
            recorded = transaction.record(
                events,
                actor=proposal.actor,
                command_id=proposal.command_id,
                cause=proposal.cause,
            )
            decisions.decided.append((proposal, recorded))
        # A queued proposal carries a time from before the clock step, so it must be decided first.
        if self._inbox.empty():
            self._is_step_queued = False
            self._record_step(transaction, self._clock.take_step())
        return decisions

    def _record_step(self, transaction: Transaction, step: ClockStepped | None) -> None:
        """Add the clock step `step`, if any, to the transaction, and switch it to the new time."""
        if step is not None:
            log.warning("writer.clock_stepped", by_s=step.by_us / 1_000_000)
            transaction.now_us = self._clock.now_us()
            actor = Actor(ActorKind.MASTER, transaction.pool.master)
            command_id = f"clock/{self.term}/{transaction.pool.sequence}"
            transaction.record([step], actor=actor, command_id=command_id, cause="clock")

    def _requeue(self, proposals: list[Proposal]) -> None:
        """Return proposals to the front of the queue."""
        waiting = [self._inbox.get_nowait() for _ in range(self._inbox.qsize())]
        for proposal in [*proposals, *waiting]:
            self._inbox.put_nowait(proposal)

    async def _store(self, data: bytes) -> None:
        """Append a record to the log, and write it ahead to local disk if that is configured."""
        if self._write_ahead is None:
            return await self._append(data)
        ahead = self._write_ahead(self.tail.next_sequence, data)
        if not self._is_alone():
            await ahead
            return await self._append(data)
        writing = asyncio.ensure_future(ahead)
        try:
            await self._append(data)
        finally:
            await writing

    async def _append(self, data: bytes) -> None:
        """Append a record, retrying while this master has authority; raise Deposed on failure."""
        while True:
            try:
                await self._append_after_foreign(data)
            except LogConflict as error:
                raise Deposed(str(error)) from error
            except LogUnavailable as error:
                # The record may be in the log, so only the same bytes may be sent again, at the
                # same position.
                if not self._has_authority():
                    raise Deposed(
                        "the leader's authority expired while the event log was unavailable: "
                        f"{error}"
                    ) from error
                log.warning("writer.log_unavailable", position=self.tail.position, why=str(error))
            else:
                return

    async def _append_after_foreign(self, data: bytes) -> None:
        """Append a record, skipping any foreign messages at the end of the log.

        Raises:
            LogConflict: another master has written at this position.
            LogUnavailable: the outcome is unknown.
        """
        while True:
            try:
                await self._log.append(data, expected_position=self.tail.position)
            except LogConflict:
                if not await self._skip_foreign():
                    raise
            else:
                return

    async def _skip_foreign(self) -> bool:
        """Advance the tail past foreign messages, and return whether there were any.

        Listeners receive each one as a commit without events, and the unconfirmed append moves to
        the position after them.
        """
        assert self._unconfirmed is not None
        before = self.tail.position
        for stored in await self._log.read(after=before, limit=FOREIGN_READ_BATCH):
            verified = verify_next(self.tail, stored.sequence, stored.data)
            if isinstance(verified, ChainBreak) or verified[1] is not None:
                break
            self.tail = verified[0]
            self._unconfirmed.position = self.tail.position + 1
            log.error("writer.foreign_record", position=stored.sequence)
            self._notify_listeners(Commit(stored.sequence, stored.data, self.tail, (), ()))
        return self.tail.position > before

    def _apply(self, data: bytes, transaction: Transaction) -> None:
        """Apply the transaction of the appended record `data`, and notify the listeners."""
        verified = verify_next(self.tail, self.tail.position + 1, data)
        assert isinstance(verified, tuple), verified
        self.tail = verified[0]
        transaction.commit()
        events, touched = tuple(transaction.recorded), tuple(transaction.touched)
        self._notify_listeners(Commit(self.tail.position, data, self.tail, events, touched))

    def _notify_listeners(self, commit: Commit) -> None:
        self._on_commit(commit)
        for listener in self.listeners:
            with self.internal_errors.isolate(listener.__qualname__):
                listener(commit)

    def _alert_internal_error(self, step: str, error: Exception) -> None:
        """Queue an alert for an internal error in `step`, a component that uses this writer."""
        text, actor = describe_exception(error), Actor(ActorKind.MASTER, self.pool.master)

        def decide(pool: Pool) -> list[Event]:
            return internal_error_alert(pool, step, text)

        with contextlib.suppress(XenApiError):  # The error is in the service log anyway.
            self.enqueue(
                Proposal(decide, actor, f"defect/{step}/{self.tail.position}", "internal error")
            )


def _decide_with_fallback(pool: Pool, proposal: Proposal) -> tuple[list[Event], int]:
    """Return a proposal's events and their size in bytes; use its fallback after an internal error.

    Raises:
        XenApiError: the proposal is refused.
    """
    try:
        return _decide_and_check(pool, proposal, proposal.decide)
    except InternalError as error:
        if proposal.fallback is None:
            raise
        fallback, cause = proposal.fallback, error
    return _decide_and_check(pool, proposal, lambda pool: fallback(pool, cause))


def _decide_and_check(
    pool: Pool, proposal: Proposal, decide: Callable[[Pool], list[Event]]
) -> tuple[list[Event], int]:
    """Run `decide` on the pool, and return its events and their encoded size in bytes.

    Raises:
        XenApiError: `decide` refuses. A user's proposal is also refused if it exceeds the limits,
            or starts an operation while a restored pool waits for its hosts.
        InternalError: an unexpected exception occurred, or the events do not fit into a record.
    """
    try:
        events = decide(pool)
        if proposal.actor.is_client:
            _check_hosts_confirmed(pool, events)
            assert_within_limits(pool, events, proposal.actor.name)
        return events, encoded_size(proposal, events)
    except XenApiError:
        raise
    except Exception as error:
        # A bug in one decision must not fail the other proposals or the writer.
        log.exception("writer.decision_failed", cause=proposal.cause)
        raise InternalError(f"{describe_cause(proposal.cause)}: {type(error).__name__}") from error


def encoded_size(proposal: Proposal, events: list[Event]) -> int:
    """Return an estimate of the bytes that the events occupy in a log record.

    Raises:
        InternalError: the events do not fit into one record. Appending them would stop this master,
            and the same report would then stop its successor.
    """
    if not events:
        return 0
    head = encode((proposal.actor, proposal.command_id, proposal.cause))
    size = len(encode(events)) + len(events) * (len(head) + EVENT_OVERHEAD_BYTES)
    if size > RECORD_BYTES_MAX:
        raise InternalError(f"a change of {format_size(size)} is too large for the event log")
    return size


def _check_hosts_confirmed(pool: Pool, events: list[Event]) -> None:
    """Raise HostStillBooting if the events start an operation while a restored pool awaits hosts."""
    if pool.unconfirmed_hosts and any(isinstance(x, AcceptanceEvent) for x in events):
        raise HostStillBooting()


def _resolve(
    decided: list[tuple[Proposal, list[RecordedEvent]]], refused: list[tuple[Proposal, XenApiError]]
) -> None:
    """Complete the futures of decided proposals with their events, and fail the refused ones."""
    for proposal, recorded in decided:
        if not proposal.done.done():
            proposal.done.set_result(recorded)
    for proposal, error in refused:
        _refuse(proposal, error)


def _refuse(proposal: Proposal, error: XenApiError) -> None:
    if not proposal.done.done():
        proposal.done.set_exception(error)
        proposal.done.exception()  # Otherwise asyncio logs an error if the caller was cancelled.
