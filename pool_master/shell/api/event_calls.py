"""Handlers for the API class `event`: change notifications and event log queries.

`event.from` is computed from the pool state and its sequence numbers, so tokens stay valid across
sessions and masters. A waiting call ends when its session ends.

A response to a subscription to whole classes is delayed briefly, so that a burst of changes arrives
as one batch. There is no delay for a subscription to single objects, such as a task that a client
is waiting for.
"""

import asyncio
from asyncio import FIRST_COMPLETED
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Final, NamedTuple

from pool_master.core.api.accounts.session import (
    EventClasses,
    EventFrom,
    EventGetLog,
    EventGetLogStatus,
    EventGetProof,
    EventGetReasons,
    EventGetTables,
    EventGetTaskTitles,
    EventInject,
    EventSearchLog,
    EventVerifyLog,
    Session,
)
from pool_master.core.api.classes import RECORD_BUILDERS
from pool_master.core.api.event_from import (
    Change,
    Subscription,
    change_batches,
    changes_since,
    is_recent,
    parse_subscription,
    sequence_of,
    token_fingerprint,
    token_of,
    valid_ref_counts,
)
from pool_master.core.api.guards.visibility import (
    VisibleObjects,
    grants_fingerprint,
    visible_changes,
)
from pool_master.core.api.tables import known_fields, tables_of
from pool_master.core.explain.reasons import reasons_of
from pool_master.core.log import events as ev
from pool_master.core.rules.access.rights import Rights
from pool_master.core.schema.datamodel import EMPTY_MAP
from pool_master.core.schema.marshal import assert_storable
from pool_master.core.schema.streaming import (
    RECORDS_PER_PART,
    Part,
    Streamed,
    list_part,
    map_with,
    record_cost,
)
from pool_master.core.state.pool import TABLE_OF_CLASS, Pool
from pool_master.shell.api.caller import Caller, LeaderServices, restricted_view_of
from pool_master.shell.api.large_reads import Read
from pool_master.shell.api.redaction import objects_in_scope, redact_in_parts, scoped_log_query
from pool_master.shell.api.visibility_cache import VisibilityCache
from pool_master.shell.audit.queries import AuditLog, AuditScope
from pool_master.shell.audit.search import log_users, search_log
from pool_master.shell.audit.task_titles import task_titles
from pool_master.shell.http.calls import LONG_POLL_METHODS, Call, WireInt
from pool_master.shell.log.changes import ANY
from pool_master.shell.sessions.sessions import EventRegistration, Sessions
from shared.xenapi.enums import EventOperation
from shared.xenapi.errors import (
    HandleInvalid,
    HostStillBooting,
    SessionInvalid,
    SessionNotRegistered,
)

EVENT_FROM_TIMEOUT_MAX_S: Final = 3_600.0
EVENT_NEXT_TIMEOUT_S: Final = 60.0
BATCH_DELAY_S: Final = 0.05

# The fields that a client has requested, by lower-case class name.
Fields = Mapping[str, tuple[str, ...]]
HasChanges = Callable[[], Awaitable[bool]]


class _Poll(NamedTuple):
    """The parameters of `event.from`, or their equivalents for `event.next`."""

    subscription: Subscription
    token: str
    timeout_s: float
    fields: Fields


def long_poll_timeout_s(call: Call) -> float | None:
    """Return how long an `event.from` or `event.next` call may wait for a leader.

    This is EVENT_NEXT_TIMEOUT_S, or the call's own timeout if that is shorter. The result is None
    for other methods.
    """
    if call.method not in LONG_POLL_METHODS:
        return None
    match call.parameters:
        case [_, _, _, int() | float() as timeout, *_]:
            return min(max(timeout, 0.0), EVENT_NEXT_TIMEOUT_S)
        case _:
            return EVENT_NEXT_TIMEOUT_S


class EventCalls:
    """Executes the methods of the API class `event`."""

    def __init__(self, sessions: Sessions, audit: AuditLog) -> None:
        self._sessions = sessions
        self._audit = audit
        self._visibility = VisibilityCache(audit)

    async def execute(self, caller: Caller, request: Any, services: LeaderServices) -> Any:  # noqa: PLR0911 - one per method
        """Execute a method of the class `event`, and return its result, redacted for the caller.

        `event.from` and `event.next` block until there are changes or their timeout expires.
        """
        match request:
            case EventFrom():
                return await self._event_from(caller, request, services)
            case EventGetTables():
                return await self._get_tables(caller, request, services.writer.pool)
            case EventInject():
                return await self._inject(caller, request, services)
            case EventClasses():
                return await self._update_registration(caller, request, services)
            case EventGetLog() | EventSearchLog() | EventGetReasons():
                return await self._query_log(caller, request, services)
            case EventGetTaskTitles():
                _, scope = await self._scoped(caller, {}, services)
                await self._audit.wait_for_replica(services.writer.tail.position)
                return await task_titles(self._audit, request.tasks, scope)
            case EventGetLogStatus():
                return self._audit.verification.status() | {"users": await log_users(self._audit)}
            case EventVerifyLog():
                return self._audit.verification.request()
            case EventGetProof():
                return await self._audit.prove(request.sequence, services.writer)
            case _:
                is_next = caller.api_method.name == "next"
                pool = services.writer.pool
                return await self._event_next(caller, services) if is_next else pool.sequence

    async def _scoped(
        self, caller: Caller, log_filter: dict[str, str], services: LeaderServices
    ) -> tuple[dict[str, str], AuditScope | None]:
        """Return the filter of a query of the audit log, and its scope if the caller has one."""
        pool, read = services.writer.pool, _read_of(caller)
        if (user := restricted_view_of(caller.session, pool)) is None:
            return log_filter, None
        async with read.brief_view(pool) as view:
            rights, visible = await self._rights_in(view, user, read)
            own_refs = await read.pacer.run(objects_in_scope(rights, visible))
        return scoped_log_query(log_filter, user, visible, own_refs=own_refs)

    async def _query_log(
        self,
        caller: Caller,
        request: EventGetLog | EventSearchLog | EventGetReasons,
        services: LeaderServices,
    ) -> list[dict[str, str]]:
        """Return the audit log entries for `event.get_log`, `search_log` or `get_reasons`.

        The first two select entries by a filter, among those that the user may see. The third
        returns the events that explain an object's current state.
        """
        writer, read = services.writer, _read_of(caller)
        if not isinstance(request, EventGetReasons):
            log_filter, scope = await self._scoped(caller, request.filter, services)
            if isinstance(request, EventGetLog):
                return await self._audit.find(log_filter, services.changes, writer, scope)
            await self._audit.wait_for_replica(writer.tail.position)
            return await search_log(self._audit, log_filter, scope)
        await read.pacer.wait()
        reasons = reasons_of(writer.pool, request.ref, services.heartbeats.statuses())
        sequence = writer.pool.sequence
        await self._audit.wait_for_replica(writer.tail.position)
        return await self._audit.explain(reasons, sequence)

    async def _event_from(
        self, caller: Caller, request: EventFrom, services: LeaderServices
    ) -> Any:
        """Execute `event.from`, limited to the objects that the user may see."""
        timeout_s = min(max(request.timeout, 0.0), EVENT_FROM_TIMEOUT_MAX_S)
        subscription = parse_subscription(request.classes)
        poll = _Poll(subscription, request.token, timeout_s, known_fields(request.fields))
        return map_with(await self._next_batch(caller, poll, services))

    async def _get_tables(self, caller: Caller, request: EventGetTables, pool: Pool) -> Any:
        """Execute `event.get_tables`: return the visible objects' fields, and an event token.

        Each class is returned as a table, with one list of values per field.
        """
        user, read = restricted_view_of(caller.session, pool), _read_of(caller)
        if user is None:
            return await read.evaluate(pool, lambda state: tables_of(state, request))
        await read.admit()
        rights, visible = await self._rights_in(read.hold(pool), user, read)
        self._visibility.remember(rights, visible)
        return tables_of(
            rights.pool,
            request,
            visible.classes,
            redact=partial(redact_in_parts, rights),
            fingerprint=_session_fingerprint(caller.session, pool),
        )

    async def _rights_in(
        self, view: Pool, user: Rights, read: Read
    ) -> tuple[Rights, VisibleObjects]:
        """Return the user's scoped rights in a view that was just opened, and the visible objects.

        The rights know those objects, which keeps redaction fast for records with many references:
        an SR lists thousands of disks.
        """
        visible = await self._visibility.current(Rights(view, user.user, user.grants), read.pacer)
        return Rights(view, user.user, user.grants, visible.classes), visible

    async def _next_batch(
        self, caller: Caller, poll: _Poll, services: LeaderServices
    ) -> dict[str, Any]:
        """Wait for changes that the user may see, and return the members of `event.from`'s result.

        The events may be streamed. There are none after a timeout.
        """
        pool, read = services.writer.pool, _read_of(caller)
        since = sequence_of(poll.token, _session_fingerprint(caller.session, pool))
        if user := restricted_view_of(caller.session, pool):
            before = await self._visibility.at_sequence(
                user, since, writer=services.writer, read=read
            )
            return await self._next_scoped_batch(caller, poll, services, user=user, before=before)

        async def has_changes() -> bool:
            nonlocal since
            await read.pacer.wait()
            subscription = poll.subscription
            if not is_recent(pool, subscription, since) or changes_since(pool, subscription, since):
                return True
            since = pool.sequence
            return False

        await self._wait_for_changes(caller.session, poll, has_changes, services)
        batch: dict[str, Any] = {}

        def compute(state: Pool) -> Any:
            _assert_token_current(poll, caller.session, state)
            batch.update(_batch_members(state, poll.subscription, since, poll.fields))
            return batch["events"]

        await read.evaluate(pool, compute)
        return batch

    async def _next_scoped_batch(
        self,
        caller: Caller,
        poll: _Poll,
        services: LeaderServices,
        *,
        user: Rights,
        before: VisibleObjects,
    ) -> dict[str, Any]:
        """Do the work of `_next_batch` for a user who could see the objects `before` at the token."""
        pool, read = services.writer.pool, _read_of(caller)

        async def has_changes() -> bool:
            nonlocal before
            async with read.brief_view(pool) as view:
                await read.pacer.wait()
                rights, now = await self._rights_in(view, user, read)
                for changes in visible_changes(rights, poll.subscription, before, now):
                    if changes:
                        return True
                    await read.pacer.wait()
            before = now
            return False

        await self._wait_for_changes(caller.session, poll, has_changes, services)
        await read.admit()
        rights, now = await self._rights_in(read.hold(pool), user, read)
        _assert_token_current(poll, caller.session, pool)
        self._visibility.remember(rights, now)
        await read.pacer.wait()
        counts = {name.lower(): count for name, count in Counter(now.classes.values()).items()}
        changes = visible_changes(rights, poll.subscription, before, now)
        return {
            "events": Streamed(False, _redacted_parts(rights, changes, poll.fields)),
            "valid_ref_counts": {x: WireInt(counts.get(x, 0)) for x in valid_ref_counts(pool)},
            "token": token_of(now.sequence, _session_fingerprint(caller.session, pool)),
        }

    async def _wait_for_changes(
        self, session: Session, poll: _Poll, has_changes: HasChanges, services: LeaderServices
    ) -> None:
        """Wait until `has_changes` returns True, or the poll's timeout expires.

        Changes that end the wait are followed by BATCH_DELAY_S, unless the subscription names only
        single objects.
        """
        if poll.timeout_s <= 0:
            return
        # Register before checking for changes, so that no change in between is missed.
        change = services.changes.next_change(ANY)
        try:
            if await has_changes():
                return
            has_changed = await self._wait_until_changed(
                session, has_changes, services, change=change, timeout_s=poll.timeout_s
            )
        finally:
            change.cancel()
        if has_changed and not poll.subscription.names_only_objects:
            await asyncio.sleep(BATCH_DELAY_S)

    async def _wait_until_changed(
        self,
        session: Session,
        has_changes: HasChanges,
        services: LeaderServices,
        *,
        change: asyncio.Future[None],
        timeout_s: float,
    ) -> bool:
        """Check `has_changes` after `change` and each later commit. Return False after the timeout.

        Raises:
            SessionInvalid: the session has ended.
            HostStillBooting: this master has stopped leading.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        session_end = asyncio.create_task(self._sessions.logout_event(session.ref).wait())
        try:
            while (remaining_s := deadline - loop.time()) > 0:
                either: set[asyncio.Future[Any]] = {session_end, change}
                if not services.changes.has_ended:
                    await asyncio.wait(either, timeout=remaining_s, return_when=FIRST_COMPLETED)
                if session_end.done():
                    raise SessionInvalid(session.ref)
                if services.changes.has_ended:
                    raise HostStillBooting()
                change.cancel()
                change = services.changes.next_change(ANY)
                if await has_changes():
                    return True
        finally:
            session_end.cancel()
            change.cancel()
        return False

    async def _inject(self, caller: Caller, request: EventInject, services: LeaderServices) -> str:
        """Mark an object as modified, and return the token from just before that event.

        See docs/reference/xenapi.md#events.

        Raises:
            HandleInvalid: the class or the object does not exist.
        """
        names = {name.lower(): name for name in TABLE_OF_CLASS}
        object_class = names.get(request.cls.lower(), "")

        def decide(pool: Pool) -> list[ev.Event]:
            if not object_class or request.ref not in pool.tables[object_class]:
                raise HandleInvalid(request.cls, request.ref)
            return [ev.ObjectTouched(object_class=object_class, ref=request.ref)]

        recorded = await services.writer.submit(caller.proposal(decide))
        return token_of(
            recorded[0].sequence - 1, _session_fingerprint(caller.session, services.writer.pool)
        )

    # --- event.register and event.next, the older interface without tokens

    async def _update_registration(
        self, caller: Caller, request: EventClasses, services: LeaderServices
    ) -> None:
        """Execute `event.register` or `event.unregister`."""
        parse_subscription(request.classes)
        pool, read = services.writer.pool, _read_of(caller)
        sequence = pool.sequence
        if user := restricted_view_of(caller.session, pool):
            async with read.brief_view(pool) as view:
                self._visibility.remember(*await self._rights_in(view, user, read))
                sequence = view.sequence
        current = self._sessions.event_registration(caller.session.ref)
        classes = current.classes if current else ()
        fingerprint = _session_fingerprint(caller.session, pool)
        token = current.token if current else token_of(sequence, fingerprint)
        if caller.api_method.name == "register":
            classes = tuple(dict.fromkeys((*classes, *request.classes)))
            assert_storable(classes, "classes")
        else:
            classes = tuple(name for name in classes if name not in request.classes)
        registration = EventRegistration(classes, token) if classes else None
        self._sessions.set_event_registration(caller.session.ref, registration)

    async def _event_next(self, caller: Caller, services: LeaderServices) -> Any:
        """Execute `event.next`, and advance the session's position past the returned events.

        The list is empty if nothing changes within EVENT_NEXT_TIMEOUT_S.

        Raises:
            SessionNotRegistered: the session is not registered for any class.
        """
        session = caller.session
        registration = self._sessions.event_registration(session.ref)
        if registration is None:
            raise SessionNotRegistered(session.ref)
        subscription = parse_subscription(registration.classes)
        poll = _Poll(subscription, registration.token, EVENT_NEXT_TIMEOUT_S, EMPTY_MAP)
        batch = await self._next_batch(caller, poll, services)
        self._sessions.set_event_registration(
            session.ref, EventRegistration(registration.classes, batch["token"])
        )
        return batch["events"]


def _assert_token_current(poll: _Poll, session: Session, pool: Pool) -> None:
    """Raise EventsLost if the log has turned out to be rewound while the poll was waiting."""
    if pool.record.restore_id:
        sequence_of(poll.token, _session_fingerprint(session, pool))


def _read_of(caller: Caller) -> Read:
    assert caller.read is not None, "the methods of the class `event` have no Async form"
    return caller.read


def _session_fingerprint(session: Session, pool: Pool) -> int:
    """Return the fingerprint that ties event tokens to the log, and to the user's scoped roles."""
    if restricted_view_of(session, pool):
        return token_fingerprint(pool, grants_fingerprint(session.auth_user_name, session.grants))
    return token_fingerprint(pool)


def event_batch(
    pool: Pool, subscription: Subscription, since: int, fields: Fields = EMPTY_MAP
) -> Any:
    """Return the unredacted result of `event.from` for the changes after sequence `since`.

    A large result is streamed. `fields` limits the records of some classes to the named fields.
    """
    return map_with(_batch_members(pool, subscription, since, known_fields(fields)))


def _batch_members(
    pool: Pool, subscription: Subscription, since: int, fields: Fields
) -> dict[str, Any]:
    """Return the members of `event_batch`, of which `events` may be streamed."""
    found = change_batches(pool, subscription, since)
    events: Any = Streamed(False, _event_parts(pool, found, fields))
    if is_recent(pool, subscription, since):
        changes = next(found)
        events = Streamed(False, _event_parts(pool, [changes], fields))
        if sum(record_cost(change.object_class) for change in changes) <= RECORDS_PER_PART:
            events = [_event_record(pool, change, fields) for change in changes]
    counts = {name: WireInt(count) for name, count in valid_ref_counts(pool).items()}
    token = token_of(pool.sequence, token_fingerprint(pool))
    return {"events": events, "valid_ref_counts": counts, "token": token}


def _event_parts(pool: Pool, found: Iterable[list[Change]], fields: Fields) -> Iterator[Part]:
    """Yield the unredacted event records for these batches of changes."""
    for changes in found:
        part, cost = list[Any](), 0
        for change in changes:
            part.append(_event_record(pool, change, fields))
            cost += record_cost(change.object_class)
            if cost >= RECORDS_PER_PART:
                yield part
                part, cost = [], 0
        yield part


def _redacted_parts(
    rights: Rights, found: Iterable[list[Change]], fields: Fields
) -> Iterator[Part]:
    """Yield the event records for these batches of changes, with redacted snapshots."""
    for changes in found:
        yield []
        for change in changes:
            event = _event_record(rights.pool, change, fields)
            if "snapshot" in event:
                event["snapshot"] = redact_in_parts(rights, event["snapshot"])
            yield list_part(map_with(event))


def _event_record(pool: Pool, change: Change, fields: Fields) -> dict[str, Any]:
    """Return a change as a XenAPI event record."""
    event: dict[str, Any] = {
        "id": change.sequence,
        "timestamp": "0.0",
        "class": change.object_class.lower(),
        "operation": change.operation.value,
        "ref": change.ref,
        "obj_uuid": "",
    }
    if change.operation is not EventOperation.DEL:
        record = pool.tables[change.object_class][change.ref]
        snapshot = RECORD_BUILDERS[change.object_class](pool, record)
        names = fields.get(event["class"])
        event["snapshot"] = snapshot if names is None else snapshot.select_fields(names)
        event["obj_uuid"] = record.uuid
    return event
