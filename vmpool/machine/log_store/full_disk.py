"""Restarts nats-server after a full disk has free space again.

A clustered nats-server disables JetStream when its disk is full, and keeps running without it until
the next start. Meanwhile the event log has one replica fewer, and the machine's master lags.
"""

import asyncio
from pathlib import Path
from typing import Final

import structlog

from shared.storage.space_reserve import measure_space
from vmpool.machine.config.nats_config import CLIENT_PORT
from vmpool.machine.log_store.server_version import read_greeting
from vmpool.machine.system.services import NATS, ServiceManager

POLL_INTERVAL_S: Final = 5.0

log = structlog.get_logger(__name__)


async def restart_after_full_disk(
    address: str, store: Path, services: ServiceManager, *, port: int = CLIENT_PORT
) -> None:
    """Until cancelled, restart the local nats-server if JetStream is off and space is free.

    JetStream must be off in two consecutive polls, and there must be space in `store`, the directory
    of the server's log store.
    """
    was_off = False
    while True:
        is_off = await _is_jetstream_disabled(address, port)
        # Require two observations, because JetStream is also off while a server starts.
        if is_off and was_off and _has_space(store):
            log.warning(
                "store.restarting_server", why="its disk was full, and has free space again"
            )
            await asyncio.to_thread(services.restart, NATS)
            is_off = False
        was_off = is_off
        await asyncio.sleep(POLL_INTERVAL_S)


def _has_space(store: Path) -> bool:
    """Return whether the server can work for a while. One file of the ballast is enough for that."""
    space = measure_space(store)
    return space.free >= space.system_minimum // 4


async def _is_jetstream_disabled(address: str, port: int) -> bool:
    """Return whether a server responds, and its INFO message shows JetStream as disabled."""
    greeting = await asyncio.to_thread(read_greeting, address, port)
    return greeting is not None and not greeting.get("jetstream")
