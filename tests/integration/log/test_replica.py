"""The SQLite log replica: records, audit queries, savepoints and damaged files."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiosqlite
import pytest

from pool_master.core.log.hash_chain import (
    Tail,
    unseal,
)
from pool_master.shell.archive.records import ReplicaRecord
from pool_master.shell.log.follower import Follower
from pool_master.shell.log.replica import (
    IndexRow,
    LogReplica,
    LogReplicaDamaged,
    LogReplicaError,
)
from pool_master.shell.log.writer import Commit
from tests.support.replicas import history
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords

EVENTS_EACH = 2


@asynccontextmanager
async def open_replica(folder: Path) -> AsyncIterator[LogReplica]:
    replica = await LogReplica.open(folder / "copy" / "log.sqlite")
    try:
        yield replica
    finally:
        await replica.close()


async def test_appends_at_the_same_time_do_not_mix(tmp_path: Path) -> None:
    records = history(40)
    async with open_replica(tmp_path) as replica, asyncio.TaskGroup() as group:
        for record in records:
            group.create_task(replica.append([record], []))
    async with open_replica(tmp_path) as replica:
        assert await replica.records(after=0, limit=100) == records


async def test_other_users_of_a_machine_read_no_log(tmp_path: Path) -> None:
    async with open_replica(tmp_path):
        assert (tmp_path / "copy").stat().st_mode & 0o777 == 0o700


async def test_a_cancelled_append_leaves_no_transaction_open(tmp_path: Path) -> None:
    records = history(3)
    async with open_replica(tmp_path) as replica:
        async with asyncio.TaskGroup() as group:
            appending = group.create_task(replica.append(records, []))
            await asyncio.sleep(0)
            appending.cancel()
        tail = await replica.tail()
        await replica.append(records[3:] if tail else records, [])
        assert await replica.records(after=0, limit=10) == records


async def test_a_file_that_is_no_database_says_so(tmp_path: Path) -> None:
    path = tmp_path / "log.sqlite"
    path.write_bytes(b"this is not SQLite" * 100)
    with pytest.raises(LogReplicaDamaged):
        await LogReplica.open(path)


async def test_a_replica_of_an_earlier_build_is_refused_untouched(tmp_path: Path) -> None:
    path = tmp_path / "log.sqlite"
    async with aiosqlite.connect(path) as connection:
        await connection.execute("PRAGMA user_version = 2")
    before = path.read_bytes()
    with pytest.raises(LogReplicaError, match=r"before vmpool 0\.2\.0") as refusal:
        await LogReplica.open(path)
    assert not isinstance(refusal.value, LogReplicaDamaged), "damaged replicas are deleted"
    assert path.read_bytes() == before


async def test_a_replica_of_another_version_is_refused(tmp_path: Path) -> None:
    async with open_replica(tmp_path):
        pass
    async with aiosqlite.connect(tmp_path / "copy" / "log.sqlite") as connection:
        await connection.execute("PRAGMA user_version = 99")
        await connection.commit()
    with pytest.raises(LogReplicaDamaged):
        await LogReplica.open(tmp_path / "copy" / "log.sqlite")


async def test_records_that_do_not_fit_into_the_replica_are_copied_once_there_is_space(
    tmp_path: Path,
) -> None:
    async with open_replica(tmp_path) as replica:
        disk = FillingDisk(replica)
        follower = Follower(MemoryLog(MemoryRecords([])), disk)  # type: ignore[arg-type]
        for record in history(3):
            tail = Tail(position=record.position, head=unseal(record.data).head)
            follower.on_commit(Commit(record.position, record.data, tail, (), ()))
        disk.is_full = True
        with pytest.raises(LogReplicaError):
            await follower.flush_batch()
        disk.is_full = False
        await follower.flush_batch()
        assert await replica.records(after=0, limit=10) == history(3)


class FillingDisk:
    """A copy on a disk that may be full."""

    def __init__(self, replica: LogReplica) -> None:
        self.is_full = False
        self._replica = replica

    async def append(self, records: list[ReplicaRecord], rows: list[IndexRow]) -> None:
        if self.is_full:
            raise LogReplicaError("database or disk is full")
        await self._replica.append(records, rows)
