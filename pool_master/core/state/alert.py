"""message: notifications for operators, written by the pool or by clients; the record, and the events that clients cause."""

from datetime import datetime
from typing import Annotated, Final

from msgspec import Struct

from pool_master.core.schema.datamodel import runtime
from pool_master.core.schema.event import Event
from shared.protocol.codec import EPOCH
from shared.xenapi.enums import MessageClass
from shared.xenapi.refs import MessageRef, derive, derive_ref

# Beyond this number the oldest are deleted; those of priority 5 first.
ALERTS_MAX: Final = 1_000


class Alert(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A XenAPI `message`. Named Alert because a message here is a call of the API."""

    ref: MessageRef
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    name: Annotated[str, runtime("the name of the message")]
    priority: Annotated[int, runtime("1 is critical, 5 is information")] = 5
    cls: Annotated[MessageClass, runtime("the class of the object it is about")] = MessageClass.POOL
    obj_uuid: Annotated[str, runtime("the uuid of the object it is about")] = ""
    timestamp: Annotated[datetime, runtime("when it was made")] = EPOCH
    body: Annotated[str, runtime("what there is to say")] = ""
    about: Annotated[
        str, runtime("vmpool's own: what of that object it is about: a uuid, name or place")
    ] = ""


class AlertRaised(Event, frozen=True, kw_only=True):
    """A client created a message, or a master one about its log. All other alerts are derived from other events."""

    message: MessageRef
    uuid: str
    name: str
    priority: int
    object_class: MessageClass
    obj_uuid: str
    body: str = ""
    about: str = ""


class AlertsDismissed(Event, frozen=True, kw_only=True):
    """These messages were deleted."""

    messages: tuple[MessageRef, ...]


class AlertsDue(Event, frozen=True, kw_only=True):
    """A channel is about to send all alerts up to this position as one notice; whoever leads sends these together."""

    channel: str
    sequence: int


class AlertsSent(Event, frozen=True, kw_only=True):
    """A channel has sent all alerts up to this position of the log, and on `day` (if any) its daily summary."""

    channel: str
    sequence: int
    day: str = ""


def alert_raised(
    identity: str,
    name: str,
    body: str,
    *,
    priority: int,
    cls: MessageClass,
    obj_uuid: str,
    about: str = "",
) -> AlertRaised:
    """Return the event for a new message about an object; the same `identity` yields the same message."""
    return AlertRaised(
        message=MessageRef(derive_ref(identity, "message")),
        uuid=derive(identity, "message"),
        name=name,
        priority=priority,
        object_class=cls,
        obj_uuid=obj_uuid,
        body=body,
        about=about,
    )
