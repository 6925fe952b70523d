"""The whole event log stays readable and verifiable after old records are archived.

Archiving removes them from the stream and from the log replica's table.
"""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from pool_master.core.apply.record import apply_record
from pool_master.core.log.codec import event_to_plain
from pool_master.core.log.events import RecordedEvent, RecordsArchived
from pool_master.core.log.hash_chain import GENESIS_HASH, UnsealedRecord, hash_of, seal
from pool_master.core.state.pool import Pool
from pool_master.core.state.savepoint import encode_pool
from pool_master.shell.audit.past_state import PoolHistory
from pool_master.shell.leader.archiving import archive_old_records
from pool_master.shell.log.archived_records import LogWithArchive, serve_old_records
from pool_master.shell.log.follower import Follower, HistoryBroken, decode_events
from pool_master.shell.log.replica import LogReplica, LogReplicaError
from pool_master.shell.log.replica_verify import verify_derived_data
from pool_master.shell.log.restore import plan_restore, restore, skip_archived_records
from pool_master.shell.log.stream import JetStreamLog, LogUnavailable
from pool_master.shell.log.verify import verify
from shared.messaging.bus import StoredMessage
from shared.messaging.streams import WrongStream
from shared.messaging.topics import Topics
from tests.integration.log.checkpoints import checkpoint
from tests.integration.log.followers import an_example, copy_in, records_of
from tests.support.facts import BEGINNING_US, MASTER
from tests.support.nats import connected, running_nats
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus

TOPICS = Topics("archive")
KEPT = 2
FILE_RECORDS = 3


def with_statement(records: list[bytes], up_to: int) -> list[bytes]:
    """Return the log after its leader has written up to where it is archived."""
    sequence = len(records) + 1
    event = RecordedEvent(sequence, 9, BEGINNING_US, MASTER, "", "", RecordsArchived(record=up_to))
    record = UnsealedRecord(
        term=9,
        first_sequence=sequence,
        previous_hash=hash_of(records[-1]) if records else GENESIS_HASH,
        events=[event_to_plain(event)],
    )
    return [*records, seal(record)]


class World:
    """A stream in memory, with a log of which the first records are archived."""

    def __init__(self) -> None:
        self.records = records_of(an_example())
        # With the one that states it.
        self.archived = (len(self.records) + 1 - KEPT) // FILE_RECORDS * FILE_RECORDS
        assert self.archived > FILE_RECORDS, "the archive has several files"
        self.broker = MemoryBroker(random.Random(1))
        self.broker.ensure_streams(TOPICS)
        self.bus = MemoryBus(self.broker, "master1")
        self.stream = JetStreamLog(self.bus, TOPICS)
        self.log = LogWithArchive(self.stream, self.bus, TOPICS)

    async def write(self, *, is_stated: bool = True) -> None:
        if is_stated:
            self.records = with_statement(self.records, self.archived)
        for position, data in enumerate(self.records):
            await self.stream.append(data, expected_position=position)

    async def follow(self, copy: LogReplica) -> Follower:
        follower = Follower(self.log, copy)
        await follower.load()
        await follower.flush_batch()
        return follower

    @asynccontextmanager
    async def serving(self, copy: LogReplica) -> AsyncIterator[None]:
        serving = asyncio.create_task(serve_old_records(self.bus, TOPICS, copy))
        await asyncio.sleep(0.01)
        try:
            yield
        finally:
            serving.cancel()
            await asyncio.gather(serving, return_exceptions=True)


@pytest.fixture
async def world() -> World:
    return World()


async def all_of(copy: LogReplica) -> list[bytes]:
    found: list[bytes] = []
    while read := await copy.records(after=len(found), limit=100):
        found += [record.data for record in read]
    return found


async def test_a_replica_reads_the_same_before_and_after_archiving(
    world: World, tmp_path: Path
) -> None:
    await world.write()
    async with copy_in(tmp_path) as copy:
        await world.follow(copy)
        assert (
            await archive_old_records(copy, retained=KEPT, file_records=FILE_RECORDS)
            == world.archived
        )
        await world.bus.discard(TOPICS.log_stream, up_to=world.archived)

        assert await all_of(copy) == world.records
        pool, position = Pool(), world.archived - 1
        for data in world.records[:position]:
            apply_record(pool, decode_events(data))
        assert await PoolHistory(copy).query_at(position, encode_pool) == encode_pool(pool)
        assert await verify_derived_data(copy) == []
        report = await verify(world.stream, copy)
        assert report.is_intact, report.summary
        assert report.stream == report.replica
    async with copy_in(tmp_path) as copy:
        again = await world.follow(copy)
    assert again.pool.sequence == len(world.records)


async def test_a_new_master_follows_from_the_first_record_on(world: World, tmp_path: Path) -> None:
    await world.write()
    async with copy_in(tmp_path / "old") as old, copy_in(tmp_path / "new") as new:
        await world.follow(old)
        await archive_old_records(old, retained=KEPT, file_records=FILE_RECORDS)
        await world.bus.discard(TOPICS.log_stream, up_to=world.archived)
        with pytest.raises(LogUnavailable, match="record 1 is only in the masters' archives"):
            await Follower(world.log, new).load()
        async with world.serving(old):
            await world.follow(new)
        assert await all_of(new) == world.records


async def test_a_deleted_replica_is_rebuilt_from_its_own_archive(
    world: World, tmp_path: Path
) -> None:
    await world.write()
    async with copy_in(tmp_path) as copy:
        await world.follow(copy)
        await archive_old_records(copy, retained=KEPT, file_records=FILE_RECORDS)
        await world.bus.discard(TOPICS.log_stream, up_to=world.archived)
    (tmp_path / "log.sqlite").unlink()
    async with copy_in(tmp_path) as copy, world.serving(copy):
        await world.follow(copy)
        assert await all_of(copy) == world.records


async def test_a_stream_that_begins_later_than_the_log_says_has_lost_records(
    world: World, tmp_path: Path
) -> None:
    await world.write(is_stated=False)
    async with copy_in(tmp_path) as copy:
        await world.follow(copy)
        await world.bus.discard(TOPICS.log_stream, up_to=world.archived)
        (finding,) = (await verify(world.stream, copy)).findings
    assert (finding.where, finding.position) == ("stream", 1)
    assert "position gap" in finding.error


async def test_checkpoints_for_missing_archived_records_are_counted(world: World) -> None:
    await world.write()
    await world.bus.discard(TOPICS.log_stream, up_to=world.archived)
    report = await verify(world.stream, None, checkpoints=[checkpoint(1)])
    assert (report.confirmed, report.skipped) == (0, 1)


class Overtaken(JetStreamLog):
    """A log whose first records are removed once a reader has reached the second."""

    async def read(self, *, after: int, limit: int) -> list[StoredMessage]:
        """Return a single record."""
        if after == 2:
            await self._bus.discard(TOPICS.log_stream, up_to=FILE_RECORDS + 1)
        return await super().read(after=after, limit=1)


async def test_records_that_leave_the_stream_while_it_is_verified_are_not_lost(
    world: World, tmp_path: Path
) -> None:
    await world.write()
    stream = Overtaken(world.bus, TOPICS)
    async with copy_in(tmp_path) as copy:
        await world.follow(copy)
        for each in (copy, None):
            report = await verify(stream, each)
            assert report.is_intact, report.summary
            assert report.archived == FILE_RECORDS + 1
            assert report.stream.position == len(world.records)


class Uneven(JetStreamLog):
    """A stream of which one server has removed more than the others."""

    async def read(self, *, after: int, limit: int) -> list[StoredMessage]:
        """Return records; the server that answers has removed the second to the fourth."""
        found = await super().read(after=after, limit=limit)
        return [each for each in found if not 2 <= each.sequence <= 4] if after else found[:1]


async def test_a_new_master_follows_where_servers_have_removed_different_records(
    world: World, tmp_path: Path
) -> None:
    await world.write()
    async with copy_in(tmp_path / "old") as old, copy_in(tmp_path / "new") as new:
        await world.follow(old)
        world.log = LogWithArchive(Uneven(world.bus, TOPICS), world.bus, TOPICS)
        with pytest.raises(HistoryBroken):  # Without a master that has them, they are lost.
            await world.follow(new)
        async with world.serving(old):
            await world.follow(new)
        assert await all_of(new) == world.records


async def test_without_a_replica_the_streams_records_are_verified(world: World) -> None:
    await world.write()
    await world.bus.discard(TOPICS.log_stream, up_to=world.archived)
    report = await verify(world.stream, None)
    assert report.is_intact, report.summary
    assert report.stream.position == len(world.records)


async def test_a_damaged_record_is_not_archived(world: World, tmp_path: Path) -> None:
    await world.write()
    async with copy_in(tmp_path) as copy:
        await world.follow(copy)
        damage = "UPDATE records SET data = x'9200' WHERE position = 5"
        await copy._write(lambda connection: connection.execute(damage).rowcount)
        with pytest.raises(LogReplicaError, match="damaged at position 5"):
            await archive_old_records(copy, retained=KEPT, file_records=FILE_RECORDS)
        assert await copy.archive_end() == FILE_RECORDS


@pytest.mark.nats
async def test_a_lost_stream_is_restored_without_the_archived_records(
    world: World, tmp_path: Path
) -> None:
    await world.write()
    async with (
        running_nats(tmp_path) as server,
        connected(server) as bus,
        copy_in(tmp_path) as copy,
    ):
        await world.follow(copy)
        await archive_old_records(copy, retained=KEPT, file_records=FILE_RECORDS)
        await bus.ensure_streams(TOPICS)
        log = JetStreamLog(bus, TOPICS)
        plan = await skip_archived_records(log, copy, await plan_restore(log, [copy]))
        await bus.begin_log_after(TOPICS, plan.stream.position)
        assert await restore(log, copy, plan) == len(world.records) - world.archived
        report = await verify(log, copy)
        with pytest.raises(WrongStream):
            await bus.begin_log_after(TOPICS, 1)
        await bus.ensure_streams(TOPICS)
    assert report.is_intact, report.summary
    assert (report.archived, report.stream) == (world.archived, report.replica)
