"""A leader that sends alerts, and a channel in memory."""

import asyncio
import socketserver
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from datetime import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from pool_master.core.api.alerts.notifications import Notification
from pool_master.core.log import events as ev
from pool_master.core.log.events import Actor, ActorKind
from pool_master.shell.leader import notifier
from pool_master.shell.leader.alert_settings import AlertSettings
from pool_master.shell.leader.channels import DeliveryFailed
from pool_master.shell.log.changes import ChangeNotifier
from pool_master.shell.log.follower import Follower
from pool_master.shell.log.replica import LogReplica
from pool_master.shell.log.writer import Proposal, Writer
from tests.support.facts import BEGINNING_US, a_pool
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords

ME = Actor(ActorKind.MASTER, "master-1")


class Receiver:
    """A recipient of alerts. `refusals` is the number of upcoming deliveries that it refuses."""

    priority_max = 4
    summary_at: time | None = None
    summary_time_zone: str = "UTC"

    def __init__(self) -> None:
        self.got: list[Notification] = []
        self.refusals = 0
        self.has_got = asyncio.Event()
        self._loop = asyncio.get_running_loop()

    def send(self, notice: Notification, _now_s: int) -> None:
        if self.refusals:
            self.refusals -= 1
            raise DeliveryFailed("not now")
        self.got.append(notice)
        self._loop.call_soon_threadsafe(self.has_got.set)


@asynccontextmanager
async def leading(
    records: MemoryRecords, settings: AlertSettings, path: Path
) -> AsyncIterator[Writer]:
    """A leader that sends alerts, on a log that others may have led."""
    log = MemoryLog(records)
    replica = await LogReplica.open(path)
    follower = Follower(log, replica)
    await follower.load()
    term = follower.tail.term + 1
    writer = Writer(
        log, follower.pool, follower.tail, term=term, wall_clock_us=lambda: BEGINNING_US
    )
    changes = ChangeNotifier()
    writer.listeners.append(changes.on_commit)
    sending = notifier.Notifier(writer, changes, settings, lambda: BEGINNING_US)
    tasks = [asyncio.create_task(writer.run())]
    if not writer.pool.pools:
        await write(writer, *a_pool())
    tasks.append(asyncio.create_task(sending.run()))
    try:
        yield writer
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await replica.close()


async def write(writer: Writer, *events: ev.Event) -> None:
    await writer.submit(Proposal(lambda _: list(events), ME, "test", "test"))


async def until_recorded(writer: Writer, sequence: int) -> None:
    while writer.pool.record.alerts_sent.get("chat", -1) < sequence:  # noqa: ASYNC110 - no event
        await asyncio.sleep(0)


@contextmanager
def serving(handler: type[socketserver.BaseRequestHandler]) -> Iterator[int]:
    server = (
        HTTPServer if issubclass(handler, BaseHTTPRequestHandler) else socketserver.TCPServer
    )(("127.0.0.1", 0), handler)
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    try:
        yield server.server_address[1]
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
