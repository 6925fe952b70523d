"""Restarts nats-server after a full disk has free space again.

nats-server never recovers from a write that has failed for lack of space. It either disables
JetStream, which its greeting shows, or silently drops all further messages of the affected stream,
which only its health check shows. Until its next start, the event log has one replica fewer. If
that was the only replica, the pool is down.
"""

import asyncio
import errno
import math
import os
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Final

import structlog

from shared.messaging.bus import BusUnavailable
from shared.messaging.nats_bus import Credentials, connect
from shared.process.event_loop import loop_time
from shared.storage.space_reserve import Space, measure_space
from vmpool.machine.log_store.server_version import read_greeting
from vmpool.machine.system.services import ServiceManager

POLL_INTERVAL_S: Final = 5.0
# The health check needs a connection. It runs in every poll only around a shortage of space.
HEALTH_INTERVAL_S: Final = 60.0
RESPONSE_TIMEOUT_S: Final = 5.0
# The health check has no code for the cause. It quotes the system's error in lower case.
_NO_SPACE_TEXTS: Final = tuple(
    os.strerror(x).lower().encode() for x in (errno.ENOSPC, errno.EDQUOT)
)

log = structlog.get_logger(__name__)


async def restart_after_full_disk(
    servers: Mapping[str, tuple[str, int]],
    store: Path,
    services: ServiceManager,
    *,
    has_failed_write: Callable[[str], Awaitable[bool]],
) -> None:
    """Until cancelled, restart each local server that a full disk has stopped, once there is space.

    Args:
        servers: the address and client port of each server that may exist, by its service's name.
        store: the directory of the log store.
        has_failed_write: returns whether the server with this ID has failed to write.
    """
    stopped: set[str] = set()
    health_due_at = -math.inf
    while True:
        space = await asyncio.to_thread(_measure_store, store)
        is_short, is_due = space.free < space.system_reserve, loop_time() >= health_due_at
        before, stopped = stopped, set()
        for name, endpoint in servers.items():
            greeting = await asyncio.to_thread(read_greeting, *endpoint)
            if greeting is not None and (
                not greeting.get("jetstream")
                or (is_due and await has_failed_write(str(greeting.get("server_id"))))
            ):
                stopped.add(name)
        if is_short or stopped:
            health_due_at = -math.inf
        elif is_due:
            health_due_at = loop_time() + HEALTH_INTERVAL_S
        # Require two observations, because JetStream is also off while a server starts. One file of
        # the ballast is enough space.
        for name in sorted(stopped & before) if space.free >= space.system_minimum // 4 else ():
            log.warning("store.restarting_server", server=name, why="its disk was full")
            await asyncio.to_thread(services.restart, name)
            stopped.remove(name)
        await asyncio.sleep(POLL_INTERVAL_S)


def _measure_store(store: Path) -> Space:
    try:
        return measure_space(store)
    except FileNotFoundError:  # The server has not started yet, or its store is being replaced.
        return measure_space(store.parent)


async def query_failed_write(url: str, system: Credentials, server_id: str) -> bool:
    """Return whether a server's health check reports a write that has failed for lack of space.

    `url` is any server of the cluster, and `system` is a login to its system account. The result is
    False if there is no response.
    """
    subject, timeout_s = f"$SYS.REQ.SERVER.{server_id}.HEALTHZ", RESPONSE_TIMEOUT_S
    try:
        bus = await connect([url], name="vmpool-machine", credentials=system, timeout_s=timeout_s)
        try:
            health = await bus.request(subject, b'{"details":true}', timeout_s=timeout_s)
        finally:
            await bus.close()
    except BusUnavailable:
        return False
    return any(text in health for text in _NO_SPACE_TEXTS)
