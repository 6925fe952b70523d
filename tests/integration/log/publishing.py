"""A leader in memory that writes events and publishes them."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from random import Random
from typing import Final, cast

import msgspec

from pool_master.core.log import events as ev
from pool_master.shell.audit.publisher import EventPublisher
from pool_master.shell.audit.queries import AuditLog
from pool_master.shell.log.follower import Follower
from pool_master.shell.log.replica import LogReplica
from pool_master.shell.log.writer import Proposal, Writer
from shared.messaging.topics import Topics
from tests.support.facts import MASTER
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords
from vmpool.simulator.memory.replica import MemoryLogReplica, MemoryReplicaDisk

NOW_US: Final = 1_713_614_400 * 1_000_000
EVENTS_MAX: Final = 100_000


class Stage:
    """A broker, an event log, and the current leader's writer, audit log and publisher."""

    writer: Writer
    audit: AuditLog
    publishing: asyncio.Task[None]

    def __init__(self) -> None:
        self.broker, self.topics = MemoryBroker(Random(1)), Topics("pool")
        self.broker.ensure_streams(self.topics)
        self.event_log, self.disk = MemoryLog(MemoryRecords()), MemoryReplicaDisk()
        self.term = AsyncExitStack()
        self._term_number = 0

    async def restart(self) -> None:
        """Replace the leader by one that starts from a savepoint, and has an empty audit index."""
        await self.term.aclose()
        self._term_number += 1
        replica = cast("LogReplica", MemoryLogReplica(self.disk))
        follower = Follower(self.event_log, replica)
        await follower.load()
        self.term.push_async_callback(follower.end_term)
        self.audit = AuditLog(replica)
        self.term.enter_context(self.audit.feed.holding_open())
        self.writer = Writer(
            self.event_log,
            follower.pool,
            follower.tail,
            term=self._term_number,
            wall_clock_us=lambda: NOW_US,
            on_commit=follower.on_commit,
        )
        bus = MemoryBus(self.broker, "leader")
        publisher = EventPublisher(bus, self.topics, self.audit, self.writer)
        group = await self.term.enter_async_context(asyncio.TaskGroup())
        self.publishing = group.create_task(publisher.run())
        others = map(group.create_task, (self.writer.run(), follower.maintain_replica()))
        for task in (self.publishing, *others):
            self.term.callback(task.cancel)

    async def happens(self, *events: ev.Event, actor: ev.Actor = MASTER) -> None:
        """Write the events as one command."""
        await self.writer.submit(Proposal(lambda _: list(events), actor, "facts", "facts"))

    def published(self) -> list[tuple[str, dict[str, str]]]:
        """Return the subject and the content of each message in the stream."""
        messages = self.broker.read(self.topics.event_stream, 0, EVENTS_MAX)
        return [(message.subject, msgspec.json.decode(message.data)) for message in messages]

    def heard(self) -> list[int]:
        """Return the sequence numbers of the events in the stream."""
        return [int(entry["sequence"]) for _, entry in self.published()]

    def all_of_them(self) -> list[int]:
        """Return the sequence numbers of the events in the log."""
        return list(range(1, self.writer.pool.sequence + 1))

    def lose_last(self, count: int) -> None:
        """Drop the stream's last messages, as a killed server may."""
        self.broker.lose_last(self.topics.event_stream, count)


@asynccontextmanager
async def stage() -> AsyncIterator[Stage]:
    """Yield a leader with an empty log."""
    leader = Stage()
    async with leader.term:
        await leader.restart()
        yield leader
