"""Queries the event log through `event.get_log` and `event.search_log`.

Responses are paginated by sequence number. Only an empty page is the end, because a scoped user can
get a short one before that. The master resolves references to names.
"""

import json
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain, groupby, islice
from typing import Final

from pool_master.shell.log.event_descriptions import split_actor
from shared.xenapi.log_rows import Row
from vmpool.client.errors import NotFound
from vmpool.client.lookup import find
from vmpool.client.pool_client import PoolClient

PAGE_SIZE: Final = 1_000
ROWS_PER_REQUEST: Final = 500
REQUESTS_MAX: Final = 250
END_OF_LOG: Final = 2**62

LogEvent = dict[str, str]
Filter = dict[str, str]


def read_pages(client: PoolClient, query: Filter, *, after: int) -> Iterator[list[LogEvent]]:
    """Yield pages of the matching events after the sequence number `after`, oldest first."""
    limit = {"limit": str(PAGE_SIZE)}
    while found := client.call("event.get_log", query | limit | {"after": str(after)}):
        yield found
        after = int(found[-1]["sequence"])


def read_backwards(client: PoolClient, query: Filter, *, page_size: int) -> Iterator[LogEvent]:
    """Yield the matching events, newest first. Pages grow from `page_size` to PAGE_SIZE."""
    before = END_OF_LOG
    while True:
        page_size = min(page_size, PAGE_SIZE)
        found = client.call(
            "event.get_log", {**query, "before": str(before), "limit": str(page_size)}
        )
        if not found:
            return
        yield from reversed(found)
        before, page_size = int(found[0]["sequence"]), 2 * page_size


def newest_events(
    client: PoolClient, query: Filter, *, limit: int, include_bookkeeping: bool
) -> list[LogEvent]:
    """Return the last `limit` events that match `query`, oldest first.

    Bookkeeping events are skipped unless `include_bookkeeping` is set.
    """
    query = query if include_bookkeeping else {**query, "bookkeeping": "false"}
    return list(islice(read_backwards(client, query, page_size=limit), limit))[::-1]


def search_rows(
    client: PoolClient, query: Filter, *, limit: int
) -> tuple[list[list[LogEvent]], LogEvent]:
    """Return the rows of `event.search_log` for each of the last `limit` matches, and its last row.

    The matches are newest first. A search that the pool cuts short is continued, up to REQUESTS_MAX
    times.
    """
    groups, matches = list[list[LogEvent]](), dict[str, list[LogEvent]]()
    end = {"before": str(END_OF_LOG)}
    for _ in range(REQUESTS_MAX):
        page = {"before": end["before"], "limit": str(min(limit - len(matches), ROWS_PER_REQUEST))}
        *found, end = client.call("event.search_log", query | page)
        for key, rows in groupby(found, _match_of):
            if key in matches:
                _add_earlier_part(matches[key], [*rows], shows_steps=query.get("show") == "steps")
                continue
            groups.append([*rows])
            if key:
                matches[key] = groups[-1]
        if len(matches) >= limit or not end["before"]:
            break
    is_cut_short = bool(end["before"]) and len(matches) < limit
    return groups, end | {"is_cut_short": str(is_cut_short).lower()}


def _match_of(row: LogEvent) -> str:
    """Return the number of the event or the action that a row belongs to, or "" for routine work."""
    return row.get("sequence" if row["row"] == Row.EVENT else "action", "")


def _add_earlier_part(rows: list[LogEvent], earlier: list[LogEvent], *, shows_steps: bool) -> None:
    """Add the rows that the next response has for the same action, which repeats its headlines."""
    headlines = [row for row in rows if row["row"] != Row.STEP]
    headlines[0]["sequences"] += f" {earlier[0]['sequences']}"
    parts = [[row for row in part if row["row"] == Row.STEP] for part in (earlier, rows)]
    # A part without steps means that the headline matches, which makes the steps needless.
    rows[:] = [*headlines, *(chain(*parts) if shows_steps or all(parts) else ())]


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
