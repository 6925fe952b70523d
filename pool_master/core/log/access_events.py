"""Events that record disclosures and denials. The rules in events.py apply.

They change no state. The user and the address are those of the event's actor. The events name a
method and an object, but never contain a call's arguments or its result.

Attributes that the events share:
    method: an API method such as "VDI.get_nbd_info", or a route such as "http/get_export".
    ref: the object of the request. It is null if the request names no existing object.
    vm: the VM that the object is or belongs to, or null. A snapshot belongs to its VM.
    count: the number of occurrences since the previous event of the same kind. The sum of the
        counts is therefore the total.
"""

from pool_master.core.log.subject_events import LoginCodeRequested, LoginFailed, LoginSucceeded
from pool_master.core.schema.event import Event
from shared.xenapi.refs import NULL, NULL_VM, VmRef


class DataRead(Event, frozen=True, kw_only=True):
    """The actor was given a guest's data, or access to it."""

    method: str
    ref: str = NULL
    vm: VmRef = NULL_VM


class SecretRead(Event, frozen=True, kw_only=True):
    """The actor was given a secret, such as a password, a token or the state of a TPM.

    `name` is the backup schedule or the other pool to which stored credentials belong.
    """

    method: str
    ref: str = NULL
    vm: VmRef = NULL_VM
    name: str = ""


class HostLogsRead(Event, frozen=True, kw_only=True):
    """The actor was given the service logs of the host `ref`."""

    method: str
    ref: str = NULL


class AuditLogRead(Event, frozen=True, kw_only=True):
    """The actor read the event log, or a past state of the pool."""

    method: str
    count: int = 1


class ActionRequested(Event, frozen=True, kw_only=True):
    """The actor requested a change outside the pool's state, such as new contents for a TPM.

    The event precedes the change, which may still fail.
    """

    method: str
    ref: str = NULL
    vm: VmRef = NULL_VM


class AccessDenied(Event, frozen=True, kw_only=True):
    """A request of the actor was denied with the XenAPI error code `error`.

    `method` and `error` are empty in the event that counts the denials above a user's hourly limit.
    """

    method: str = ""
    error: str = ""
    ref: str = NULL
    vm: VmRef = NULL_VM
    count: int = 1


class LoggedOut(Event, frozen=True, kw_only=True):
    """The actor logged out."""

    count: int = 1


# The events whose repeats are counted (shell/sessions/audit_counts.py).
CountedEvent = (
    LoginSucceeded | LoginFailed | LoginCodeRequested | LoggedOut | AuditLogRead | AccessDenied
)
AccessEvent = (
    DataRead | SecretRead | HostLogsRead | AuditLogRead | ActionRequested | AccessDenied | LoggedOut
)
