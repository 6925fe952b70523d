"""Restarts nats-server after a full disk has free space again.

nats-server 2.15 never recovers from a write that has failed for lack of space. Until its next
start, the event log has one replica fewer. If that was the only replica, the pool is down.

The server shows the failure in one of three ways:

- It disables JetStream, which its greeting shows.
- Its health check reports the error of a replicated stream or of the Raft meta group.
- It silently drops the messages of a stream with one replica. A server with such streams is
  therefore restarted whenever its disk has been full.

A very short shortage can go unnoticed with one replica.
"""

import asyncio
import errno
import math
import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import structlog

from shared.messaging.bus import BusUnavailable
from shared.messaging.nats_bus import Credentials, connect
from shared.process.event_loop import loop_time
from shared.storage.space_reserve import Space
from vmpool.machine.log_store.server_version import read_greeting
from vmpool.machine.log_store.system_disk import BALLAST
from vmpool.machine.system.services import ServiceManager

POLL_INTERVAL_S: Final = 5.0
# The health check needs a connection, so it normally runs at this interval. It runs in every poll
# for as long after a sign of a full disk, because it shows no stream during an election.
HEALTH_INTERVAL_S: Final = 60.0
RESPONSE_TIMEOUT_S: Final = 5.0
# ext4 shows this much as free, but keeps it for its own metadata.
_UNUSABLE_BYTES: Final = 16 << 20
# The health check has no code for the cause. It quotes the system's error in lower case.
_NO_SPACE_TEXTS: Final = [os.strerror(x).lower().encode() for x in (errno.ENOSPC, errno.EDQUOT)]

log = structlog.get_logger(__name__)


class LocalServer(NamedTuple):
    """A nats-server of this machine. `has_only_replica` means that its streams have no other."""

    service: str
    address: str
    port: int
    has_only_replica: bool = False


class DiskState(NamedTuple):
    """Whether a server could write to its disk for a while, and how many ballast files it has."""

    has_space: bool
    ballast_files: int


async def restart_after_full_disk(
    servers: Sequence[LocalServer],
    services: ServiceManager,
    *,
    read_disk: Callable[[], DiskState],
    has_failed_write: Callable[[str], Awaitable[bool]],
) -> None:
    """Until cancelled, restart each server that a full disk may have stopped, once there is space.

    `has_failed_write` runs the health check of the server with this ID.
    """
    stopped: set[LocalServer] = set()
    health_due_at = suspect_until = -math.inf
    disk, was_full = await asyncio.to_thread(read_disk), False
    while True:
        previous, disk, now = disk, await asyncio.to_thread(read_disk), loop_time()
        # The ballast may have ended the shortage between two polls.
        was_full |= not disk.has_space or disk.ballast_files < previous.ballast_files
        if stopped or was_full:
            suspect_until = now + HEALTH_INTERVAL_S
        if is_due := now < suspect_until or now >= health_due_at:
            health_due_at = now + HEALTH_INTERVAL_S
        check = has_failed_write if is_due else None
        before, stopped = stopped, {x for x in servers if await _is_stopped(x, check)}
        for server in servers if disk.has_space else ():
            # Require two observations, because JetStream is also off while a server starts.
            if server in stopped & before or (was_full and server.has_only_replica):
                log.warning("store.restarting_server", name=server.service, why="its disk was full")
                await asyncio.to_thread(services.restart, server.service)
                stopped.discard(server)
        was_full &= not disk.has_space
        await asyncio.sleep(POLL_INTERVAL_S)


async def _is_stopped(
    server: LocalServer, has_failed_write: Callable[[str], Awaitable[bool]] | None
) -> bool:
    """Return whether a server responds, and shows that it has stopped storing messages."""
    greeting = await asyncio.to_thread(read_greeting, server.address, server.port)
    if greeting is None or not greeting.get("jetstream"):
        return greeting is not None
    return has_failed_write is not None and await has_failed_write(str(greeting.get("server_id")))


def read_disk_state(store: Path) -> DiskState:
    """Return the state of the log store's disk. The server may use the blocks reserved for root."""
    files = 0
    with suppress(FileNotFoundError):
        files = sum(x.name.isdecimal() for x in (store.parent / BALLAST).iterdir())
    try:
        status = os.statvfs(store)
    except FileNotFoundError:  # The server has not started yet, or its store is being replaced.
        status = os.statvfs(store.parent)
    space = Space(status.f_blocks * status.f_frsize, status.f_bfree * status.f_frsize)
    # One file of the ballast is enough.
    return DiskState(space.free >= _UNUSABLE_BYTES + space.system_minimum // 4, files)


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
