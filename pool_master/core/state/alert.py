"""Alerts (XenAPI class `message`): the record, and the events that raise, end and send them."""

from datetime import datetime
from typing import Annotated, Final

from msgspec import Struct

from pool_master.core.schema.datamodel import runtime
from pool_master.core.schema.event import Event
from shared.alerts.alert_type import AlertType
from shared.protocol.codec import EPOCH
from shared.xenapi.enums import AlertStatus, MessageClass
from shared.xenapi.refs import HostRef, MessageRef, derive, derive_ref

# Beyond this number, old alerts are deleted, and those about current problems last.
ALERTS_MAX: Final = 1_000


class Alert(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """An alert: a notification for operators from the pool or a client (XenAPI class `message`)."""

    ref: MessageRef
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    name: Annotated[str, runtime("the name of the message")]
    priority: Annotated[int, runtime("the priority, from 1 (critical) to 5 (informational)")] = 5
    cls: Annotated[MessageClass, runtime("the class of the affected object")] = MessageClass.POOL
    obj_uuid: Annotated[str, runtime("the UUID of the affected object")] = ""
    timestamp: Annotated[datetime, runtime("the time at which the alert was raised")] = EPOCH
    body: Annotated[str, runtime("the text of the alert")] = ""
    about: Annotated[
        str,
        runtime(
            "vmpool extension: the affected part of the object, such as a UUID, name or location"
        ),
    ] = ""
    status: Annotated[
        AlertStatus,
        runtime("vmpool extension: whether the alert needs attention, or no longer does"),
    ]
    resolved_at: Annotated[
        datetime, runtime("vmpool extension: the time at which the alert was resolved, if it was")
    ] = EPOCH
    # For an active alert about a VM, the VM's host and incarnation when the alert was raised.
    domain: tuple[HostRef, int] | None = None

    @property
    def is_active(self) -> bool:
        """Whether the alert needs attention."""
        return self.status is AlertStatus.ACTIVE


class AlertRaised(Event, frozen=True, kw_only=True):
    """A client or the leader raised an alert explicitly. Other alerts derive from other events."""

    message: MessageRef
    uuid: str
    name: str
    priority: int
    object_class: MessageClass
    obj_uuid: str
    body: str = ""
    about: str = ""


class AlertsResolved(Event, frozen=True, kw_only=True):
    """The problems that these alerts report have ended."""

    messages: tuple[MessageRef, ...]


class AlertsDismissed(Event, frozen=True, kw_only=True):
    """These alerts were deleted."""

    messages: tuple[MessageRef, ...]


class AlertNotificationStarted(Event, frozen=True, kw_only=True):
    """A notification channel is about to send all alerts up to `sequence` in one notification.

    A new leader sends the same batch.
    """

    channel: str
    sequence: int


class AlertNotificationSent(Event, frozen=True, kw_only=True):
    """A channel has sent all alerts up to `sequence`, and its daily summary for `day` if set."""

    channel: str
    sequence: int
    day: str = ""


def new_alert_event(
    identity: str,
    alert_type: AlertType,
    body: str,
    *,
    cls: MessageClass,
    obj_uuid: str,
    about: str = "",
    priority: int | None = None,
) -> AlertRaised:
    """Return the event that raises an alert about an object.

    The alert's reference and UUID are derived from `identity`, so the same identity gives the same
    alert. `priority` overrides that of the catalog. The other arguments are the fields of `Alert`.
    """
    return AlertRaised(
        message=MessageRef(derive_ref(identity, "message")),
        uuid=derive(identity, "message"),
        name=alert_type.name,
        priority=priority or alert_type.priority,
        object_class=cls,
        obj_uuid=obj_uuid,
        body=body,
        about=about,
    )
