"""The public Python interface to a pool's events: in order, without gaps, from a stored position.

    from vmpool.events import follow

    for event in follow(after=stored_position):
        handle(event)
        store(event.position)

Problem: a consumer must see every event, although it restarts, the leader changes, and NATS retains
only recent events.

Mechanism: `follow` long-polls `event.get_log`, which reads the permanent event log. Every request
contains the position of the last delivered event, so the pool stores nothing about a consumer.

Safety: the leader checks in each request that its log contains exactly that event, so a replaced
log is noticed even between two polls. The sequence numbers of all events are checked here too.

docs/how-to/consume-events.md is the guide. See also docs/design/monitoring.md#consumers.
"""

import json
import logging
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from os import PathLike
from pathlib import Path
from typing import Any, Final

from shared.process.backoff import Backoff
from shared.xenapi.positions import position_of, sequence_in
from vmpool.client.errors import (
    ApiError,
    ClientError,
    OperationError,
    Unreachable,
    UsageError,
    is_leader_unavailable,
)
from vmpool.client.pool_client import PoolClient
from vmpool.client.settings import GlobalOptions, Target, options_from_directory, resolve_target

__all__ = ["ApiError", "ClientError", "Event", "PositionNotFound", "Unreachable", "follow"]

log = logging.getLogger(__name__)

PAGE_EVENTS_MAX: Final = 1_000
LONG_POLL_TIMEOUT_S: Final = 10
# A master that is silent for this long counts as hung, and the other masters are tried.
RESPONSE_TIMEOUT_S: Final = 30.0
RETRY_DELAY_S_MIN: Final = 0.25
RETRY_DELAY_S_MAX: Final = 5.0
RETRY_TIMEOUT_S: Final = 7 * 24 * 3_600.0
# The temporary errors of a leader. `event.get_log` is not allowed while the audit index is built.
TEMPORARY_CODES: Final = ("OPERATION_NOT_ALLOWED", "SESSION_INVALID")


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """One event of the pool. Names are those that the objects had at the time of the event.

    Attributes:
        position: Store this text, and pass it to `follow` to resume after this event.
        sequence: The event's number. The first event is 1, and no number is skipped.
        time: The time in UTC. It decreases only at a `ClockStepped` event.
        type: The event type, such as "VmStarted". Ignore types that you do not know.
        detail: The fields of that type. A field that has its default value is absent, and so are
            secrets. docs/reference/event-types.md lists the fields and their defaults.
        message: A sentence for people. Its wording can change.
        actor: Who caused the event, such as "user:anna" or "host:UUID".
        initiator: The actor whose request led to the event, such as the user who started the VM.
        category: "authentication", "authorization", "data-access", "change" or "system".
        outcome: "success", "requested", "failure" or "denied".
        object_class: The XenAPI class of the event's main object, such as "VM".
        vm_uuid: The VM to which the main object belongs, or "". For a snapshot, this is the
            original VM.
        entry: The whole entry of `event.get_log`, in which all values are strings.
    """

    position: str
    sequence: int
    time: datetime
    type: str
    detail: Mapping[str, Any]
    message: str
    actor: str
    initiator: str
    category: str
    outcome: str
    object_class: str
    object_ref: str
    object_uuid: str
    object_name: str
    vm_ref: str
    vm_uuid: str
    vm_name: str
    entry: Mapping[str, str] = field(repr=False)

    @classmethod
    def from_entry(cls, entry: Mapping[str, str]) -> Event:
        """Return the event for an entry of `event.get_log`, or for a decoded NATS message."""
        converted: dict[str, Any] = {
            **entry,
            "position": position_of(entry),
            "sequence": int(entry["sequence"]),
            "time": datetime.fromisoformat(entry["time"]),
            "detail": json.loads(entry["detail"]),
            "entry": entry,
        }
        return cls(**{name: converted[name] for name in cls.__dataclass_fields__})


class PositionNotFound(ClientError):
    """The stored position is from another pool, or from history that a pool restore discarded."""


def follow(
    after: str | None = None,
    *,
    start: int = 1,
    wait: bool = True,
    data: str | PathLike[str] | None = None,
    retry_timeout_s: float = RETRY_TIMEOUT_S,
) -> Iterator[Event]:
    """Yield every event after a position, once and in order.

    Leader changes, hung masters, expired sessions and outages are retried. Each retry is logged as
    a warning.

    Args:
        after: The `position` of the last event that was handled. None or "" if there is none yet.
        start: The sequence number of the first event, if `after` is empty.
        wait: Whether to wait for new events. If false, the iteration ends with the last event.
        data: The directory that `vmpool consumer create` has written. By default, the pool and the
            credentials are those of the `vmpool` command, which reads VMPOOL_DATA.
        retry_timeout_s: How long one outage may last.

    Raises:
        PositionNotFound: The pool's log does not contain the event at `after`. This is also raised
            if a pool restore discards an event that this iteration has delivered.
        ApiError: The token is invalid (SESSION_AUTHENTICATION_FAILED), or has only a scoped role
            (RBAC_PERMISSION_DENIED).
        Unreachable: The pool did not deliver events within `retry_timeout_s`.
        ClientError: An argument is invalid, a file is unreadable, or the leader's log replica is
            damaged. This is the base class of the other errors.
    """
    position, last = "" if after is None else after, _last_sequence(after, start)
    client = PoolClient(_find_pool(data), response_timeout_s=RESPONSE_TIMEOUT_S)
    wait_s = LONG_POLL_TIMEOUT_S if wait else 0
    page = {"complete": "true", "limit": str(PAGE_EVENTS_MAX), "wait": str(wait_s)}
    try:
        while True:
            page |= {"after": str(last), "after_position": position}
            entries = _fetch_with_retry(client, page, retry_timeout_s)
            if not (entries or wait):
                return
            for event in map(Event.from_entry, entries):
                if event.sequence != last + 1:
                    raise OperationError(
                        f"{client.server} omitted event {last + 1}, so its log replica is damaged: "
                        "run `vmpool log verify` on that master"
                    )
                position, last = event.position, event.sequence
                yield event
    finally:
        client.logout()


def _find_pool(data: str | PathLike[str] | None) -> Target:
    """Return the servers and credentials in a data directory, or those of the `vmpool` command."""
    options = GlobalOptions() if data is None else options_from_directory(Path(data))
    try:
        return resolve_target(options, may_prompt=False)
    except UsageError as error:
        raise UsageError(
            "cannot find a pool and its credentials: run `vmpool consumer create NAME`, and pass "
            f"the new directory as `data` or in VMPOOL_DATA ({error})"
        ) from error


def _last_sequence(after: object, start: int) -> int:
    """Return the sequence number before the first event to deliver, or raise UsageError."""
    if after is None or after == "":
        if start < 1:
            raise UsageError(f"start={start} is invalid: the first event has the number 1")
        return start - 1
    sequence = sequence_in(after) if isinstance(after, str) else None
    if sequence is None:
        raise UsageError(f"{after!r:.100} is not a position: store and pass `event.position`")
    return sequence


def _fetch_with_retry(
    client: PoolClient, query: dict[str, str], timeout_s: float
) -> list[dict[str, str]]:
    """Call `event.get_log`, and retry temporary errors with backoff for up to `timeout_s`."""
    backoff = Backoff(initial_s=RETRY_DELAY_S_MIN, max_s=RETRY_DELAY_S_MAX)
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            entries: list[dict[str, str]] = client.call("event.get_log", query)
        except (ApiError, Unreachable) as error:
            code = error.code if isinstance(error, ApiError) else ""
            if code == "EVENTS_LOST":
                raise _position_not_found(client, query) from None
            if is_leader_unavailable(error):
                client.disconnect()
            elif code not in TEMPORARY_CODES:
                raise
            failure = f"cannot read the events after event {query['after']}"
            if time.monotonic() >= deadline:
                raise Unreachable(f"{failure} within {timeout_s:.0f} s: {error}") from error
            log.warning("%s, retrying: %s", failure, error)
            time.sleep(backoff.next_delay_s())
        else:
            return entries


def _position_not_found(client: PoolClient, query: Mapping[str, str]) -> PositionNotFound:
    """Return the error for a rejected position. It names the restores that can be the cause."""
    cause = "it is from another pool, or a pool restore has discarded it"
    # A restore that discarded the event has at most that event's sequence number.
    earlier = {"type": "PoolRestored", "before": str(int(query["after"]) + 1), "limit": "3"}
    with suppress(ClientError):
        restores = [
            f"event {x['sequence']} ({x['time']})" for x in client.call("event.get_log", earlier)
        ]
        cause = (
            f"{cause}; the pool was restored at {', '.join(restores)}"
            if restores
            else "no pool restore precedes it, so it is probably from another pool"
        )
    return PositionNotFound(
        f"the event log at {client.server} does not contain the position "
        f"{query['after_position']}: {cause}. Check the server, or delete the consumer's data and "
        "position so that it starts again"
    )
