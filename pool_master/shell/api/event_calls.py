"""Handlers for the API class `event`: change notifications and event log queries.

`event.from` is computed from the pool state and its sequence numbers, so tokens stay valid across
sessions and masters. A waiting call ends when its session ends.

A response to a subscription to whole classes is delayed briefly, so that a burst of changes arrives
as one batch. There is no delay for a subscription to single objects, such as a task that a client
is waiting for.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from pool_master.core.api.accounts.session import (
    EventClasses,
    EventFrom,
    EventGetLog,
    EventGetProof,
    EventGetReasons,
    EventGetTables,
    EventInject,
    Session,
)
from pool_master.core.api.classes import RECORD_BUILDERS
from pool_master.core.api.event_from import (
    Change,
    Subscription,
    changes_since,
    parse_subscription,
    sequence_of,
    token_of,
    valid_ref_counts,
)
from pool_master.core.api.guards.visibility import (
    VisibleObjects,
    grants_fingerprint,
    visible_changes,
)
from pool_master.core.api.tables import tables_of
from pool_master.core.explain.reasons import reasons_of
from pool_master.core.log import events as ev
from pool_master.core.rules.access.rights import Rights
from pool_master.core.schema.datamodel import EMPTY_MAP
from pool_master.core.schema.marshal import assert_storable
from pool_master.core.state.pool import TABLE_OF_CLASS, Pool
from pool_master.shell.api.caller import Caller, LeaderServices, restricted_view_of
from pool_master.shell.api.redaction import visible_log_entries
from pool_master.shell.api.visibility_cache import VisibilityCache
from pool_master.shell.audit.queries import AuditLog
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
                return await self._event_from(caller.session, request, services)
            case EventGetTables():
                return self._get_tables(caller.session, request, services.writer.pool)
            case EventInject():
                return await self._inject(caller, request, services)
            case EventClasses():
                return self._update_registration(caller, request, services)
            case EventGetLog() | EventGetReasons():
                return await self._query_log(caller.session, request, services)
            case EventGetProof():
                return await self._audit.prove(request.sequence, services.writer)
            case _:
                is_next = caller.api_method.name == "next"
                pool = services.writer.pool
                return (
                    await self._event_next(caller.session, services) if is_next else pool.sequence
                )

    async def _query_log(
        self, session: Session, request: EventGetLog | EventGetReasons, services: LeaderServices
    ) -> list[dict[str, str]]:
        """Return the audit log entries for `event.get_log` or `event.get_reasons`.

        The first method selects entries by a filter, among those that the user may see. The second
        returns the events that explain an object's current state.
        """
        writer = services.writer
        if isinstance(request, EventGetLog):
            if rights := restricted_view_of(session, writer.pool):
                visible = self._visibility.current(rights)
                return await visible_log_entries(
                    self._audit, request.filter, rights, visible, services
                )
            return await self._audit.find(request.filter, services.changes, writer)
        reasons = reasons_of(writer.pool, request.ref, services.heartbeats.statuses())
        sequence = writer.pool.sequence
        await self._audit.wait_for_replica(writer.tail.position)
        return await self._audit.explain(reasons, sequence)

    async def _event_from(
        self, session: Session, request: EventFrom, services: LeaderServices
    ) -> dict[str, Any]:
        """Execute `event.from`, limited to the objects that the user may see."""
        timeout_s = min(max(request.timeout, 0.0), EVENT_FROM_TIMEOUT_MAX_S)
        subscription, pool = parse_subscription(request.classes), services.writer.pool
        changes = await self._wait_for_changes(
            session, subscription, request.token, services, timeout_s
        )
        rights = self._cached_view(session, pool)
        if rights is None:
            return _build_batch(pool, changes, request.fields)
        counts = Counter(name.lower() for name in self._visibility.current(rights).classes.values())
        return {
            "events": [_event_record(pool, change, request.fields, rights) for change in changes],
            "valid_ref_counts": {name: WireInt(counts[name]) for name in valid_ref_counts(pool)},
            "token": self._issue_token(session, pool),
        }

    def _get_tables(self, session: Session, request: EventGetTables, pool: Pool) -> dict[str, Any]:
        """Execute `event.get_tables`: return the visible objects' fields, and an event token.

        Each class is returned as a table, with one list of values per field.
        """
        rights = self._cached_view(session, pool)
        if rights is None:
            return tables_of(pool, request)
        unredacted = tables_of(pool, request, self._visibility.current(rights).classes)["tables"]
        tables = {
            name: {field: [*map(rights.redact, column)] for field, column in table.items()}
            for name, table in unredacted.items()
        }
        return {"tables": tables, "token": self._issue_token(session, pool)}

    def _cached_view(self, session: Session, pool: Pool) -> Rights | None:
        """Return the user's scoped rights with the cached visible objects; None if all are visible.

        The cache keeps redaction fast for records with many references: an SR lists thousands of
        disks.
        """
        rights = restricted_view_of(session, pool)
        return rights and Rights(
            pool, rights.user, rights.grants, self._visibility.current(rights).classes
        )

    def _issue_token(self, session: Session, pool: Pool) -> str:
        """Return the event token for the current state.

        If objects are hidden from the user, the currently visible ones are cached for that token.
        """
        if rights := restricted_view_of(session, pool):
            self._visibility.remember(rights)
        return token_of(pool.sequence, _token_fingerprint(session, pool))

    async def _wait_for_changes(
        self,
        session: Session,
        subscription: Subscription,
        token: str,
        services: LeaderServices,
        timeout_s: float,
    ) -> list[Change]:
        """Return the changes visible to the user since `token`, waiting up to `timeout_s`.

        The list is empty after a timeout. Changes that end the wait are returned after
        BATCH_DELAY_S, unless the subscription names only single objects.
        """
        pool = services.writer.pool
        since = sequence_of(token, _token_fingerprint(session, pool))
        find: Callable[[], list[Change]] = partial(changes_since, pool, subscription, since)
        if rights := restricted_view_of(session, pool):
            before = await self._visibility.at_sequence(rights, since, services.writer)
            find = self._change_finder(rights, subscription, before)
        if not find():
            has_changed = await self._wait_until_changed(session, find, services, timeout_s)
            if has_changed and not subscription.names_only_objects:
                await asyncio.sleep(BATCH_DELAY_S)
        return find()

    def _change_finder(
        self, user: Rights, subscription: Subscription, before: VisibleObjects
    ) -> Callable[[], list[Change]]:
        """Return a function that finds the changes visible to a user since `before`.

        Whenever the function finds no changes, its next call starts from the state that it has just
        checked.
        """

        def find() -> list[Change]:
            nonlocal before
            rights = Rights(user.pool, user.user, user.grants)
            visible = self._visibility.current(rights)
            changes = visible_changes(rights, subscription, before, visible)
            before = before if changes else visible
            return changes

        return find

    async def _wait_until_changed(
        self,
        session: Session,
        find: Callable[[], list[Change]],
        services: LeaderServices,
        timeout_s: float,
    ) -> bool:
        """Wait until `find` returns changes. Return False if the timeout expires first.

        Raises:
            SessionInvalid: the session has ended.
            HostStillBooting: this master has stopped leading.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        session_end = asyncio.create_task(self._sessions.logout_event(session.ref).wait())
        # Register each wait before checking for changes, so that no change in between is missed.
        change = services.changes.next_change(ANY)
        try:
            while (remaining_s := deadline - loop.time()) > 0:
                either: set[asyncio.Future[Any]] = {session_end, change}
                await asyncio.wait(either, timeout=remaining_s, return_when=asyncio.FIRST_COMPLETED)
                if session_end.done():
                    raise SessionInvalid(session.ref)
                if services.changes.has_ended:
                    raise HostStillBooting()
                change.cancel()
                change = services.changes.next_change(ANY)
                if find():
                    return True
        finally:
            session_end.cancel()
            change.cancel()
        return False

    async def _inject(self, caller: Caller, request: EventInject, services: LeaderServices) -> str:
        """Mark an object as modified, and return the token from just before that event.

        See XenAPI reference 4.6.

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
            recorded[0].sequence - 1, _token_fingerprint(caller.session, services.writer.pool)
        )

    # --- event.register and event.next, the older interface without tokens

    def _update_registration(
        self, caller: Caller, request: EventClasses, services: LeaderServices
    ) -> None:
        """Execute `event.register` or `event.unregister`."""
        parse_subscription(request.classes)
        current = self._sessions.event_registration(caller.session.ref)
        classes = current.classes if current else ()
        token = (
            current.token if current else self._issue_token(caller.session, services.writer.pool)
        )
        if caller.api_method.name == "register":
            classes = tuple(dict.fromkeys((*classes, *request.classes)))
            assert_storable(classes, "classes")
        else:
            classes = tuple(name for name in classes if name not in request.classes)
        registration = EventRegistration(classes, token) if classes else None
        self._sessions.set_event_registration(caller.session.ref, registration)

    async def _event_next(self, session: Session, services: LeaderServices) -> list[dict[str, Any]]:
        """Execute `event.next`, and advance the session's position past the returned events.

        The list is empty if nothing changes within EVENT_NEXT_TIMEOUT_S.

        Raises:
            SessionNotRegistered: the session is not registered for any class.
        """
        registration = self._sessions.event_registration(session.ref)
        if registration is None:
            raise SessionNotRegistered(session.ref)
        subscription = parse_subscription(registration.classes)
        changes = await self._wait_for_changes(
            session, subscription, registration.token, services, EVENT_NEXT_TIMEOUT_S
        )
        pool = services.writer.pool
        rights = self._cached_view(session, pool)
        events = [_event_record(pool, change, rights=rights) for change in changes]
        self._sessions.set_event_registration(
            session.ref, EventRegistration(registration.classes, self._issue_token(session, pool))
        )
        return events


def _token_fingerprint(session: Session, pool: Pool) -> int:
    """Return a hash of the user's name and scoped roles, which ties event tokens to them.

    The result is 0 if the user can see all objects.
    """
    return (
        grants_fingerprint(session.auth_user_name, session.grants)
        if restricted_view_of(session, pool)
        else 0
    )


def event_batch(
    pool: Pool, subscription: Subscription, since: int, fields: Fields = EMPTY_MAP
) -> dict[str, Any]:
    """Return the unredacted result of `event.from` for the changes after sequence `since`.

    `fields` limits the records of some classes to the named fields.
    """
    return _build_batch(pool, changes_since(pool, subscription, since), fields)


def _build_batch(pool: Pool, changes: list[Change], fields: Fields) -> dict[str, Any]:
    """Return the unredacted result of `event.from` for these changes."""
    return {
        "events": [_event_record(pool, change, fields) for change in changes],
        "valid_ref_counts": {
            name: WireInt(count) for name, count in valid_ref_counts(pool).items()
        },
        "token": token_of(pool.sequence),
    }


def _event_record(
    pool: Pool, change: Change, fields: Fields = EMPTY_MAP, rights: Rights | None = None
) -> dict[str, Any]:
    """Return a change as a XenAPI event record, redacted if `rights` is given."""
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
        snapshot = snapshot.select_fields(names) if names else snapshot
        event["snapshot"] = rights.redact(snapshot) if rights else snapshot
        event["obj_uuid"] = record.uuid
    return event
