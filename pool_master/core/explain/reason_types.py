"""The types behind `vmpool why`: a state, the events that caused it, and advice.

A reason only describes which events explain it. shell/audit/queries.py looks them up in the event
log.
"""

from collections.abc import Mapping, Sequence
from datetime import datetime
from enum import StrEnum
from typing import Final, NamedTuple

from pool_master.core.state.alert import Alert

CHAIN_MAX: Final = 10
# The events that create a VM, or change its power state or host.
VM_TRANSITIONS: Final = (
    *(
        "VmStarted",
        "VmResumed",
        "VmMigrated",
        "VmHalted",
        "VmSuspended",
        "VmPowerStateReset",
        "VmCreated",
    ),
    *("VmPaused", "VmUnpaused"),
)
_RESTARTS: Final = ("VmRestartScheduled", "VmRestartAttempted", "VmRestartAbandoned")


class Topic(StrEnum):
    """The `topic` of a reason, by which the web UI selects the reasons that a view shows."""

    BACKUP = "backup"
    HIGH_AVAILABILITY = "high_availability"
    # A colon and the name of the host follow these two.
    HOST_CONDITION = "host_condition"
    HOST_UNAVAILABLE = "host_unavailable"
    MASTER = "master"
    UPDATE = "update"


class EventSelector(NamedTuple):
    """Selects the last event of the type `kind` about the object `ref`.

    If `contains` is set, only events with that text in their detail or cause match.
    """

    kind: str
    ref: str
    contains: str = ""


class Reason(NamedTuple):
    """The explanation of one state of an object.

    Attributes:
        state: a sentence that describes the state. It should begin with the object's name.
        advice: what the operator can do about the state.
        caused_by: candidate events, of which the latest caused the state.
        has_history: whether to add the VM events that led to that event.
        preceded_by: event types, for a state that depends on the whole pool. The last such event
            before the causing event is added.
        related: further events to show, such as the one that set a policy that is not met.
        topic: a `Topic`, or "".
        stable_state: `state` without its countdown, or "" if it has none.
        short_state: `state` for a view that already names the object, or "" if it is the same.
        short_state_time: a time that completes `short_state`, which clients show in their zone.
    """

    state: str
    advice: str
    caused_by: tuple[EventSelector, ...] = ()
    has_history: bool = False
    preceded_by: tuple[str, ...] = ()
    related: tuple[EventSelector, ...] = ()
    topic: str = ""
    stable_state: str = ""
    short_state: str = ""
    short_state_time: datetime | None = None


def last_events(ref: str, *kinds: str) -> tuple[EventSelector, ...]:
    """Return selectors for the last event of each type in `kinds` about the object `ref`."""
    return tuple(EventSelector(kind, ref) for kind in kinds)


def last_transitions(vm: str) -> tuple[EventSelector, ...]:
    """Return selectors for the events that may have put a VM into its current state.

    VmCreated must be the VM's own, because the creation of a snapshot also refers to the VM.
    """
    vm_field = f'"vm":"{vm}"'
    return tuple(
        EventSelector(kind, vm, vm_field if kind == "VmCreated" else "") for kind in VM_TRANSITIONS
    )


def last_field_change(ref: str, field: str) -> EventSelector:
    """Return a selector for the last event that set a field of an object."""
    return EventSelector("FieldSet", ref, f'"field":"{field}"')


def alert_selector(alert: Alert | None) -> tuple[EventSelector, ...]:
    """Return a selector for the event that raised an alert, or () for None."""
    return () if alert is None else last_events(alert.ref, "AlertRaised")


def causal_chain(events: Sequence[Mapping[str, str]]) -> list[Mapping[str, str]]:
    """Return the last of a VM's events and the events that led to it, newest first.

    `events` are in the format of `event.get_log`, oldest first. The chain ends at a user's call, at
    the event that stopped a guest that was then restarted, or at CHAIN_MAX events. Only
    transitions, restart events and OperationAccepted are included as causes. `events` must not be
    empty.
    """
    chain = [events[-1]]
    for event in reversed(events[:-1]):
        is_transition = event["type"] in VM_TRANSITIONS
        is_complete = is_transition and chain[-1]["type"] not in _RESTARTS
        if is_complete or chain[-1]["actor"].startswith("user:") or len(chain) == CHAIN_MAX:
            break
        if is_transition or event["type"] in {"OperationAccepted", *_RESTARTS}:
            chain.append(event)
    return chain
