"""Encodes and decodes the events in a commit record.

An event is stored as the list [type, version, time_us, actor kind, actor name, session, command ID,
cause, payload]. If a user caused it, the user's role and address follow. Its sequence and term come
from the enclosing record. Events of older versions are upcast when they are read.
"""

import functools
from collections.abc import Callable
from operator import or_
from typing import Any, Final, Literal

import msgspec
from msgspec import Raw, Struct

from pool_master.core.log.events import (
    EVENT_TYPES,
    Actor,
    ActorKind,
    Event,
    OperationAccepted,
    RecordedEvent,
    RecordsArchived,
    TaskCreated,
)
from pool_master.core.log.hash_chain import CommitRecord
from pool_master.core.log.upcast import EVENT_VERSIONS, upcast
from pool_master.core.state.arguments import Incoming, Outgoing
from shared.protocol.codec import DecodeError, decode, encode
from shared.xenapi.refs import NULL

EVENT_VERSION_DEFAULT: Final = 1
# A migration ticket is a secret: a reader of the log could use it to make another pool run a guest.
_TICKET: Final = "ticket"


class UnknownEvent(DecodeError):
    """The event type is unknown to this version, because a newer master wrote it."""


def event_to_plain(recorded: RecordedEvent) -> list[Any]:
    """Return the event as the list of plain values that a commit record stores."""
    name, actor = type(recorded.event).__name__, recorded.actor
    plain = [
        name,
        EVENT_VERSIONS.get(name, EVENT_VERSION_DEFAULT),
        recorded.time_us,
        actor.kind.value,
        actor.name,
        actor.session,
        recorded.command_id,
        recorded.cause,
        msgspec.to_builtins(recorded.event),
    ]
    return [*plain, actor.role, actor.address] if actor.role or actor.address else plain


class _StoredEvent(Struct, array_like=True, gc=False):
    """An event as stored in a commit record, with its payload still encoded."""

    type: str
    version: int
    time_us: int
    actor_kind: str
    actor: str
    session: str
    command_id: str
    cause: str
    payload: Raw
    role: str = ""
    address: str = ""


_unpack: Final = msgspec.msgpack.Decoder(_StoredEvent).decode


def event_from_bytes(data: bytes | Raw, *, sequence: int, term: int) -> RecordedEvent:
    """Decode one event of a commit record, upcasting it if it has an older version.

    Raises:
        UnknownEvent: a newer version introduced the event's type.
        DecodeError: the data is not a valid event.
    """
    try:
        stored = _unpack(data)
        name, payload = stored.type, stored.payload
        if stored.version != EVENT_VERSIONS.get(name, EVENT_VERSION_DEFAULT):
            payload = Raw(encode(upcast(name, stored.version, decode(payload, dict[str, Any]))))
        event = _decoder_of(name)(payload)
    except DecodeError:
        raise
    except Exception as error:  # Any error means that the data is not a valid event.
        raise DecodeError(
            f"cannot decode event {sequence}: {type(error).__name__}: {error}"
        ) from error
    actor = _actor(stored.actor_kind, stored.actor, stored.session, stored.role, stored.address)
    return RecordedEvent(
        sequence, term, stored.time_us, actor, stored.command_id, stored.cause, event
    )


def stored_payload(data: bytes | Raw) -> Any:
    """Return the payload of a valid stored event as plain values, exactly as it was written."""
    return msgspec.msgpack.decode(_unpack(data).payload)


@functools.cache
def _decoder_of(name: str) -> Callable[[Raw], Event]:
    if name not in EVENT_TYPES:
        raise UnknownEvent(f"event type {name} was written by a newer version of vmpool")
    return msgspec.msgpack.Decoder(EVENT_TYPES[name]).decode


@functools.lru_cache(maxsize=4096)
def _actor(kind: str, name: str, session: str, role: str, address: str) -> Actor:
    return Actor(ActorKind(kind), name, session, role, address)


def _current_version_struct(name: str, event: type[Event]) -> type[Struct]:
    """Return a variant of `_StoredEvent` for the current version of one event type.

    The type name is the Struct's tag, so the payload is decoded in the same pass.
    """
    version = EVENT_VERSIONS.get(name, EVENT_VERSION_DEFAULT)
    texts = ("actor_kind", "actor", "session", "command_id", "cause")
    return msgspec.defstruct(
        name,
        [
            ("version", Literal[version]),
            ("time_us", int),
            *((text, str) for text in texts),
            ("event", event),
            ("role", str, ""),
            ("address", str, ""),
        ],
        array_like=True,
        tag=name,
        gc=False,
    )


_CURRENT_EVENT_UNION: Final = functools.reduce(
    or_, map(_current_version_struct, EVENT_TYPES, EVENT_TYPES.values(), strict=False)
)
_BODY: Final = (int, int, int, bytes, list.__class_getitem__(_CURRENT_EVENT_UNION))
_unpack_current: Final = msgspec.msgpack.Decoder(tuple.__class_getitem__(_BODY)).decode


def events_of(record: CommitRecord | None) -> list[RecordedEvent]:
    """Decode the events of a commit record; empty if `record` is None (a foreign message).

    Raises:
        UnknownEvent: a newer version introduced the type of an event.
        DecodeError: an event is invalid.
    """
    if record is None:
        return []
    try:
        # Fast path for replay: decode all events in one pass.
        *_, events = _unpack_current(record.body)
    except msgspec.DecodeError:  # An event has another version, or is invalid.
        return [
            event_from_bytes(data, sequence=sequence, term=record.term)
            for sequence, data in enumerate(record.events, record.first_sequence)
        ]
    return [
        RecordedEvent(
            sequence,
            record.term,
            x.time_us,
            _actor(x.actor_kind, x.actor, x.session, x.role, x.address),
            x.command_id,
            x.cause,
            x.event,
        )
        for sequence, x in enumerate(events, record.first_sequence)
    ]


def archived_position(record: CommitRecord) -> int:
    """Return the highest position that the record's `RecordsArchived` events name; 0 for none."""
    events = (recorded.event for recorded in events_of(record))
    return max((event.record for event in events if isinstance(event, RecordsArchived)), default=0)


def without_secrets(event: Event) -> Event:
    """Return the event without its secrets, for display and export.

    This removes the hashes of passwords and tokens, migration tickets, and the URLs that give
    access to the disks of a migrating VM.
    """
    replace = msgspec.structs.replace
    if isinstance(event, OperationAccepted):
        arguments = event.arguments
        if isinstance(arguments, Outgoing):
            return replace(event, arguments=replace(arguments, ticket=""))
        return (
            replace(event, arguments=replace(arguments, contents={}))
            if isinstance(arguments, Incoming)
            else event
        )
    if isinstance(event, TaskCreated):
        return replace(event, parameters=tuple(without_ticket(each) for each in event.parameters))
    if not getattr(event, "credential", ""):
        return event
    return replace(event, credential="")


def without_ticket(value: Any) -> Any:
    """Return a call's parameter without the migration ticket that it may contain."""
    is_secret = isinstance(value, dict) and _TICKET in value
    return {key: x for key, x in value.items() if key != _TICKET} if is_secret else value


def refs_of(event: Event) -> tuple[str, ...]:
    """Return the distinct non-null references that are top-level fields of the event.

    They are used for the audit index. References inside tuples or nested values are not included.
    """
    return tuple(
        dict.fromkeys(
            [
                value
                for value in msgspec.structs.astuple(event)
                if isinstance(value, str) and value[:10] == "OpaqueRef:" and value != NULL
            ]
        )
    )
