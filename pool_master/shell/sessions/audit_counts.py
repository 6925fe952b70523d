"""Records logins, logouts, denials and reads of the audit log, and counts their repeats.

Problem: a client can repeat these actions at will, and the event log is retained forever.

Mechanism: the first occurrence of an action is written immediately. Repeats by the same user from
the same address are counted for an hour, and then written as one event. Pending counts are also
written when the leader steps down. Counts of failures (failed logins and denials) are written
earlier: when their total reaches 10, 100, 1,000 and so on, and before a login from their address.
A correct password without its one-time code is counted like a failure, but raises no alert.

Safety: each user has a separate limit on distinct actions per hour, and further actions are counted
together. One user can therefore neither flood the log nor hide the denials of another. Failed
logins share one limit, because anybody can claim a name. Recording never blocks and never fails.

Counts that the event log has not received go to the service log. Those of failures are also written
when this master leads again, so that an outage of the event log does not hide an attack.

Only the counts of failures are written early, or a client that follows the log would keep adding
events.

See docs/design/monitoring.md#disclosures-and-denials.
"""

import asyncio
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

import structlog

from pool_master.core.log.access_events import AccessDenied, CountedEvent
from pool_master.core.log.events import Actor, ActorKind, LoginFailed, RecordedEvent
from pool_master.core.log.subject_events import LoginCodeRequested
from pool_master.core.state.with_changes import with_changes
from pool_master.shell.log.writer import Proposal, ProposalDropped, Writer
from shared.limits.quotas import owner_of
from shared.xenapi.errors import XenApiError

log = structlog.get_logger(__name__)

AGGREGATION_PERIOD_S: Final = 3_600.0
# The limits per user, event type and period: on distinct objects, and on further combinations of
# address, method and object.
OBJECTS_MAX: Final = 100
COMBINATIONS_MAX: Final = 200
# How often per period logins can cause one count to be written. Without a limit, a client that
# alternates between failures and logins would write an event each time.
EARLY_WRITES_MAX: Final = 10
WRITE_TIMEOUT_S: Final = 1.0
# The number of events that wait for the next term. They must fit into the writer's queue.
POSTPONED_MAX: Final = 1_000

_RefusedLogin = LoginFailed | LoginCodeRequested
_Failure = _RefusedLogin | AccessDenied


class _Action(NamedTuple):
    """The values that are the same for all repeats. `target` is the object as the client named it."""

    event: CountedEvent
    actor: Actor
    target: str = ""


@dataclass(slots=True, kw_only=True)
class _Count:
    """The occurrences of one action in its current period.

    Attributes:
        session: the UUID of the session of the first occurrence.
        written: the part of `total` that has been passed to the writer.
        write_at: the total at which the count is written next; 0 for the end of the period.
        total_at_login: the total at the last login from the action's address.
    """

    writer: Writer
    cause: str
    session: str
    timer: asyncio.TimerHandle
    total: int = 0
    written: int = 0
    write_at: int = 1
    total_at_login: int = 0
    early_writes: int = 0


@dataclass(slots=True)
class _Quota:
    """The actions that are being counted for one user and event type, in all and by target."""

    actions: int = 0
    targets: Counter[str] = field(default_factory=Counter)

    def admits(self, target: str) -> bool:
        """Return whether another action on `target` ("" for none) can be counted separately."""
        if target and target not in self.targets:
            return len(self.targets) < OBJECTS_MAX
        return self.actions - len(self.targets) < COMBINATIONS_MAX


class AuditCounts:
    """Counts the repeated actions of the last hour on the leader, and writes their events."""

    def __init__(self, new_id: Callable[[], str]) -> None:
        self._new_id = new_id
        self._counts: dict[_Action, _Count] = {}
        self._quotas = defaultdict[tuple[type, str], _Quota](_Quota)
        self._failures_by_address = defaultdict[str, dict[_Action, _Count]](dict)
        self._last_write: asyncio.Future[list[RecordedEvent]] | None = None
        self._postponed = deque[tuple[CountedEvent, Actor, str]](maxlen=POSTPONED_MAX)

    def record(
        self, writer: Writer, event: CountedEvent, actor: Actor, *, cause: str, target: str = ""
    ) -> bool:
        """Count one occurrence of `event`, and return whether that has queued an event.

        Args:
            cause: the API method or route.
            target: the reference or UUID that the client has named. It is not written.
        """
        count = self._counts[self._count(writer, _Action(event, actor, target), cause)]
        return count.written == count.total

    def total_of(self, event: CountedEvent, actor: Actor, *, target: str) -> int:
        """Return the occurrences so far in the count to which `record` would add this one."""
        count = self._counts.get(self._counted_as(_Action(event, actor, target)))
        return count.total if count else 0

    def record_login(
        self, writer: Writer, event: CountedEvent, actor: Actor, *, cause: str
    ) -> None:
        """Record a successful login, after the pending counts of failures from its address.

        A login that follows refused ones is written immediately, even if it is a repeat.
        """
        follows_failed_login = False
        for action, count in self._failures_by_address.get(actor.address, {}).items():
            if count.total > count.total_at_login and count.early_writes < EARLY_WRITES_MAX:
                count.total_at_login = count.total
                count.early_writes += 1
                follows_failed_login |= isinstance(action.event, _RefusedLogin)
                self._write(action, count)
        login = self._count(writer, _Action(event, actor), cause)
        if follows_failed_login:
            self._write(login, self._counts[login])

    async def wait_until_written(self) -> None:
        """Wait for the queued events to reach the event log, for at most WRITE_TIMEOUT_S."""
        if self._last_write is not None and not self._last_write.done():
            await asyncio.wait([self._last_write], timeout=WRITE_TIMEOUT_S)

    async def flush(self) -> None:
        """Write all pending counts, and wait for at most WRITE_TIMEOUT_S."""
        for action, count in self._counts.items():
            self._write(action, count)
        await self.wait_until_written()

    def begin_term(self, writer: Writer) -> None:
        """Write the failures that could not be written in this master's earlier terms."""
        while self._postponed and self._enqueue(writer, *self._postponed[0]):
            self._postponed.popleft()

    def end_term(self) -> None:
        """Forget all counts, because this master no longer leads. Pending ones are postponed."""
        for action in list(self._counts):
            self._forget(action)

    def _count(self, writer: Writer, action: _Action, cause: str) -> _Action:
        """Add one occurrence, and return the action under which it was counted."""
        session, action = action.actor.session, self._counted_as(action)
        count = self._counts.get(action) or self._begin_period(writer, action, cause, session)
        count.writer = writer
        count.total += 1
        if 0 < count.write_at <= count.total:
            self._write(action, count)
        return action

    def _counted_as(self, action: _Action) -> _Action:
        """Return the action without its session, or the overflow if it exceeds its quota."""
        action = action._replace(actor=with_changes(action.actor, session=""))
        quota = self._quotas.get(_quota_key(action))
        is_admitted = action in self._counts or quota is None or quota.admits(action.target)
        return action if is_admitted else _overflow_of(action)

    def _begin_period(self, writer: Writer, action: _Action, cause: str, session: str) -> _Count:
        loop = asyncio.get_running_loop()
        timer = loop.call_later(AGGREGATION_PERIOD_S, self._end_period, action)
        count = _Count(writer=writer, cause=cause, session=session, timer=timer)
        self._counts[action] = count
        quota = self._quotas[_quota_key(action)]
        quota.actions += 1
        if action.target:
            quota.targets[action.target] += 1
        if _is_failure(action):
            self._failures_by_address[action.actor.address][action] = count
        return count

    def _end_period(self, action: _Action) -> None:
        self._write(action, self._counts[action])
        self._forget(action)

    def _forget(self, action: _Action) -> None:
        count, actor = self._counts.pop(action), action.actor
        count.timer.cancel()
        if count.total > count.written:
            self._postpone(*_pending_part(action, count))
        quota = self._quotas[_quota_key(action)]
        quota.actions -= 1
        quota.targets -= Counter([action.target])
        if not quota.actions:
            del self._quotas[_quota_key(action)]
        if _is_failure(action):
            del self._failures_by_address[actor.address][action]
            if not self._failures_by_address[actor.address]:
                del self._failures_by_address[actor.address]

    def _write(self, action: _Action, count: _Count) -> None:
        """Queue the pending part of a count, if any. It stays pending if the writer refuses it."""
        if count.total > count.written and self._enqueue(
            count.writer, *_pending_part(action, count)
        ):
            count.written = count.total
            count.write_at = 10 ** len(str(count.total)) if _is_failure(action) else 0

    def _enqueue(self, writer: Writer, event: CountedEvent, actor: Actor, cause: str) -> bool:
        """Queue an event, and return whether the writer has accepted it."""
        try:
            write = writer.enqueue(Proposal(lambda _pool: [event], actor, self._new_id(), cause))
        except XenApiError:
            return False
        write.add_done_callback(partial(self._check_write, event, actor, cause))
        self._last_write = write
        return True

    def _check_write(
        self,
        event: CountedEvent,
        actor: Actor,
        cause: str,
        write: asyncio.Future[list[RecordedEvent]],
    ) -> None:
        """Postpone an event that the writer has dropped.

        After another error, the event may be in the event log, so it is not written again.
        """
        error = None if write.cancelled() else write.exception()
        if isinstance(error, ProposalDropped):
            self._postpone(event, actor, cause)
        elif error is not None:
            _log_unrecorded(event, actor)

    def _postpone(self, event: CountedEvent, actor: Actor, cause: str) -> None:
        """Write an event to the service log, and retain it for `begin_term` if it is a failure."""
        _log_unrecorded(event, actor)
        if isinstance(event, _Failure):
            self._postponed.append((event, actor, cause))


def _pending_part(action: _Action, count: _Count) -> tuple[CountedEvent, Actor, str]:
    """Return the event, actor and cause for the occurrences that have not been written."""
    event = with_changes(action.event, count=count.total - count.written)
    if isinstance(event, LoginFailed) and count.written:
        event = with_changes(event, total=count.total)
    # Repeats may come from different sessions.
    actor = with_changes(action.actor, session=count.session if count.total == 1 else "")
    return event, actor, count.cause


def _log_unrecorded(event: CountedEvent, actor: Actor) -> None:
    log.warning("audit.not_recorded", user=actor.name, at=actor.address, what=repr(event))


def _is_failure(action: _Action) -> bool:
    return isinstance(action.event, _Failure)


def _quota_key(action: _Action) -> tuple[type, str]:
    is_shared = isinstance(action.event, LoginFailed)
    return type(action.event), "" if is_shared else owner_of(action.actor.name)


def _overflow_of(action: _Action) -> _Action:
    """Return the action under which everything above the quota of `action` is counted."""
    event, actor = action.event, action.actor
    if isinstance(event, LoginFailed):
        return _Action(LoginFailed(), Actor(ActorKind.USER, ""))
    # The other types have only a few different values.
    event = AccessDenied() if isinstance(event, AccessDenied) else event
    return _Action(event, Actor(actor.kind, actor.name))
