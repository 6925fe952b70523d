"""Queries between the masters' machines about the health of their log stores.

NATS cannot provide this information. It still counts a server that has lost records as up to date,
and for several seconds also a wiped server, or one whose catch-up has stalled.
"""

import asyncio
from typing import Final

import msgspec
from msgspec import Struct

from shared.messaging.bus import Bus, BusUnavailable
from shared.messaging.stream_replicas import fetch_replica_status, fetch_replicas_and_ends
from shared.messaging.topics import Topics

# The key in the leader bucket that names the machine whose store is being repaired, if any. All
# versions must use the same key.
REPAIR_KEY: Final = "mending"
URGENT: Final = b"urgent"


class StoreState(Struct, kw_only=True):
    """The on-disk state of one nats-server's store.

    Attributes:
        damage: A description of the damage, or "" if there is none.
        ends: The last sequence number of each stream, by name.
    """

    damage: str = ""
    ends: dict[str, int] = {}
    # The files were not read, because the version of nats-server is not supported. `damage` then
    # has the reason, so that a machine with an older vmpool does not rely on this store either.
    is_unsupported: bool = False


async def fetch_store_state(
    bus: Bus,
    topics: Topics,
    name: str,
    *,
    is_urgent: bool = False,
    log_end: int = 0,
    timeout_s: float,
) -> StoreState:
    """Ask the machine of the master `name` for the state of its log store.

    The result is from the machine's last check, or from a new check if `is_urgent` is set.
    Otherwise, an event log that has not reached the sequence number `log_end` counts as damage. A
    machine of 0.3.0 ignores that number.

    Raises:
        BusUnavailable: The machine does not respond in time, or its response is invalid.
    """
    request = URGENT if is_urgent else b"%d" % log_end if log_end else b""
    response = await bus.request(topics.store(name), request, timeout_s=timeout_s)
    try:
        return msgspec.msgpack.decode(response, type=StoreState)
    except msgspec.MsgspecError as error:
        raise BusUnavailable(f"{name} sent an invalid response: {error}") from error


async def fetch_store_completeness(
    bus: Bus, topics: Topics, *, timeout_s: float
) -> dict[str, bool]:
    """Return, by nats-server name, whether its store is intact and has the whole event log.

    NATS and the server's machine must agree. NATS alone decides if no machine service responds, as
    with `vmpool up`. The result is empty for a standalone server.

    Raises:
        BusUnavailable: NATS does not list its streams.
    """
    status, ends = await fetch_replicas_and_ends(bus, timeout_s=timeout_s)

    async def is_confirmed(name: str) -> bool:
        end = ends.get(topics.log_stream, 0)
        try:
            store = await fetch_store_state(bus, topics, name, log_end=end, timeout_s=timeout_s)
        except BusUnavailable:
            return True
        return not store.damage

    current = [name for name in status if status[name]]
    return status | dict(
        zip(current, await asyncio.gather(*map(is_confirmed, current)), strict=True)
    )


async def fetch_all_store_states(
    bus: Bus, topics: Topics, local_name: str, *, timeout_s: float
) -> dict[str, StoreState | None]:
    """Return the current store state of each nats-server that has streams, by server name.

    The state is None if no machine service responds for a server, as with `vmpool up`. A standalone
    server does not report its name, so it is listed as `local_name`, the name of the calling
    master.

    The machines are queried one after another, each for a new check and with its own `timeout_s`.

    Raises:
        BusUnavailable: NATS does not list its servers.
    """
    found: dict[str, StoreState | None] = {}
    for name in await fetch_replica_status(bus, timeout_s=timeout_s) or [local_name]:
        try:
            found[name] = await fetch_store_state(
                bus, topics, name, is_urgent=True, timeout_s=timeout_s
            )
        except BusUnavailable:
            found[name] = None
    return found
