"""Queries the event log through `event.get_log`, and groups its events into actions.

Responses are paginated by sequence number. The master resolves references to names.
"""

import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Final

from pool_master.shell.audit.categories import Part
from pool_master.shell.log.event_descriptions import split_actor
from vmpool.client.errors import ApiError, NotFound
from vmpool.client.lookup import find
from vmpool.client.output.advice import explain
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import PoolClient

PAGE_SIZE: Final = 1_000
# The number of actions that one request may name.
ACTIONS_PER_REQUEST: Final = 200
# The limit on the events that one search for actions holds in memory.
EVENTS_MAX: Final = 100_000
END_OF_LOG: Final = 2**62

LogEvent = dict[str, str]
Filter = dict[str, str]


def read_pages(client: PoolClient, query: Filter, *, after: int) -> Iterator[list[LogEvent]]:
    """Yield pages of the matching events after the sequence number `after`, oldest first."""
    while True:
        found = client.call(
            "event.get_log", {**query, "after": str(after), "limit": str(PAGE_SIZE)}
        )
        if found:
            yield found
        if len(found) < PAGE_SIZE:
            return
        after = int(found[-1]["sequence"])


def read_backwards(client: PoolClient, query: Filter, *, page_size: int) -> Iterator[LogEvent]:
    """Yield the matching events, newest first. Pages grow from `page_size` to PAGE_SIZE."""
    before = END_OF_LOG
    while True:
        page_size = min(page_size, PAGE_SIZE)
        found = client.call(
            "event.get_log", {**query, "before": str(before), "limit": str(page_size)}
        )
        yield from reversed(found)
        if len(found) < page_size:
            return
        before, page_size = int(found[0]["sequence"]), 2 * page_size


def newest_events(
    client: PoolClient, query: Filter, *, limit: int, include_bookkeeping: bool
) -> list[LogEvent]:
    """Return the last `limit` events that match `query`, oldest first.

    Bookkeeping events are skipped unless `include_bookkeeping` is set.
    """
    query = query if include_bookkeeping else {**query, "bookkeeping": "false"}
    return list(islice(read_backwards(client, query, page_size=limit), limit))[::-1]


@dataclass(frozen=True, slots=True)
class Action:
    """One thing that an actor did.

    Attributes:
        start: the event that started it, or its first known event if that one is hidden.
        results: the events that ended it. An export of several disks has one for each disk.
        matches: its events that match the user's filter.
    """

    start: LogEvent
    results: list[LogEvent]
    matches: list[LogEvent]


def newest_actions(client: PoolClient, query: Filter, *, limit: int) -> tuple[list[Action], bool]:
    """Return the last `limit` actions with an event that matches `query`, oldest first.

    The second value tells whether earlier matches were left out. That also happens after EVENTS_MAX
    events. Bookkeeping events are ignored.
    """
    matches: dict[str, list[LogEvent]] = {}
    is_partial = False
    events = read_backwards(client, {**query, "bookkeeping": "false"}, page_size=4 * limit)
    for count, event in enumerate(events):
        action = event["action"]
        if is_partial := count == EVENTS_MAX or (action not in matches and len(matches) == limit):
            break
        matches.setdefault(action, []).append(event | {"detail": ""})
    main = _main_events(client, list(matches))
    actions = [
        Action(
            start=(main.get(action) or found[::-1])[0],
            results=[each for each in main.get(action, ()) if each["part"] == Part.RESULT],
            matches=found[::-1],
        )
        for action, found in sorted(matches.items(), key=lambda item: int(item[0]))
    ]
    return actions, is_partial


def _main_events(client: PoolClient, actions: list[str]) -> dict[str, list[LogEvent]]:
    """Return the start and the results of each action; none while the audit index is being built."""
    main: dict[str, list[LogEvent]] = {}
    try:
        for first in range(0, len(actions), ACTIONS_PER_REQUEST):
            query = {"action": ",".join(actions[first : first + ACTIONS_PER_REQUEST])}
            for page in read_pages(client, {**query, "steps": "false"}, after=0):
                for event in page:
                    main.setdefault(event["action"], []).append(event | {"detail": ""})
    except ApiError as refusal:
        if refusal.code != "OPERATION_NOT_ALLOWED":
            raise
        Terminal(is_json=False).print_note(f"names may be missing: {explain(refusal)}", "yellow")
    return main


def vm_filter(client: PoolClient, vm: str) -> Filter:
    """Return the event filter for a VM's name, UUID or reference, or {} if `vm` is empty.

    A deleted VM is looked up in the log, by its last name or else by its first. If several had this
    name, the latest one is used.

    Raises:
        NotFound: Neither the pool nor the log has such a VM.
    """
    if not vm:
        return {}
    try:
        found = find(client, "VM", vm)
    except NotFound:
        if not (found := _deleted_vm(client, vm)):
            raise
    return {"vm": found}


def _deleted_vm(client: PoolClient, vm: str) -> str:
    """Return the UUID of the deleted VM with this name, UUID or reference; "" if there is none.

    If the leader has not indexed the VM yet, the result is a reference.
    """
    for event_type in ("VmDestroyed", "VmCreated", "VmBackupsReported"):
        for event in read_backwards(client, {"type": event_type}, page_size=100):
            ref, uuid = event["refs"].partition(" ")[0], event["object_uuid"]
            names = [ref, uuid, event["object_name"]]
            if event_type == "VmCreated":  # The event itself has these, even without the index.
                detail = json.loads(event["detail"])
                names += [detail.get("uuid"), detail.get("config", {}).get("name_label")]
            if vm in names:
                return uuid or ref or vm
    return ""


def actor_filter(client: PoolClient, actor: str) -> Filter:
    """Return the event filter for a user, master or host, or {} if `actor` is empty.

    NAME or host:NAME is converted to the host's UUID if the pool has such a host. Any other value
    is used unchanged.
    """
    if not actor:
        return {}
    kind, name = split_actor(actor)
    if kind in {"", "host"}:
        with suppress(NotFound):
            return {"actor": client.call("host.get_uuid", find(client, "host", name))}
    return {"actor": actor}
